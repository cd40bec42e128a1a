//! The health of a cluster, as reported by its nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::join_all;
use holdfast_model::{ClusterMap, NodeId, RangeDescriptor, ReplicaRole};
use holdfast_wire::v1::StatusResponse;

use crate::requests;

/// Maximum number of ranges that are named in one line.
const NAMED_MAX: usize = 8;

/// Statuses by node.
pub type Answers = BTreeMap<NodeId, Result<StatusResponse>>;

/// The health of a cluster, as reported by its nodes.
#[derive(Debug, Default)]
pub struct Health {
    /// The problems, in sentences for people; empty if there are none.
    pub problems: Vec<String>,
    /// Status of every node in the map.
    pub answers: Answers,
    /// Number of ranges in the map.
    pub ranges: usize,
    /// The ranges with one voter.
    pub single: BTreeSet<u64>,
}

/// Asks all nodes at once and compares their answers with the map. In a healthy cluster every node
/// does all of its work, and every range has a leader whose voters are all connected and caught up.
pub async fn health(endpoints: &[String], timeout: Duration) -> Health {
    let map = match requests::map(endpoints, timeout).await {
        Ok(map) => map,
        Err(error) => {
            return Health { problems: vec![format!("{error:#}")], ..Health::default() };
        }
    };
    let asked = map.nodes.values().map(async |node| {
        let status = requests::Member::of(&map, node).status(timeout).await;
        (node.id, status.and_then(|status| of_itself(node.id, status)))
    });
    let answers = join_all(asked).await.into_iter().collect();
    let single = map.ranges.values().filter(|range| voters(range).count() == 1);
    let single = single.map(|range| range.id.0).collect();
    Health { problems: problems(&map, &answers), ranges: map.ranges.len(), single, answers }
}

/// Returns the status of `node`, unless another node has taken its address: one that lost its data
/// and has joined as a new one.
fn of_itself(node: NodeId, status: StatusResponse) -> Result<StatusResponse> {
    let answers = status.node_id;
    ensure!(answers == 0 || answers == node.0, "its address is now used by node {answers}");
    Ok(status)
}

/// Returns the nodes whose replicas of a range vote. The others are on their way: the range does
/// not depend on them yet.
fn voters(range: &RangeDescriptor) -> impl Iterator<Item = NodeId> {
    let voters = range.replicas.iter().filter(|replica| replica.role == ReplicaRole::Voter);
    voters.map(|replica| replica.node)
}

fn problems(map: &ClusterMap, answers: &Answers) -> Vec<String> {
    let mut problems = Vec::new();
    if map.ranges.is_empty() {
        problems.push("the cluster has no ranges yet".into());
    }
    let mut ranges = Ranges::of(map, answers);
    for (node, answer) in answers {
        match answer {
            Ok(status) => {
                let of_node = of_node(status).into_iter();
                problems.extend(of_node.map(|problem| format!("node {}: {problem}", node.0)));
            }
            Err(error) => {
                let behind = ranges.behind.remove(&node.0).unwrap_or(0);
                let behind = match behind {
                    0 => String::new(),
                    count => format!("{} under-replicated, ", count_of(count)),
                };
                let served = match ranges.leaderless.len() {
                    0 => "all ranges available".to_owned(),
                    count => format!("{} unavailable", count_of(count)),
                };
                problems.push(format!("node {} is down: {behind}{served} ({error:#})", node.0));
            }
        }
    }
    problems.extend(ranges.problems());
    problems
}

/// Returns the first ranges of a list.
pub fn named(ranges: &[u64]) -> String {
    let mut named: Vec<_> = ranges.iter().take(NAMED_MAX).map(u64::to_string).collect();
    if ranges.len() > NAMED_MAX {
        named.push("…".to_owned());
    }
    named.join(", ")
}

fn count_of(ranges: usize) -> String {
    if ranges == 1 { "1 range".to_owned() } else { format!("{ranges} ranges") }
}

/// Returns the problems that a node reports about itself.
fn of_node(status: &StatusResponse) -> Vec<String> {
    let mut problems = Vec::new();
    if status.state != "serving" {
        problems.push(status.state.clone());
    }
    problems.extend(status.problems.iter().cloned());
    if status.disk_full && status.problems.is_empty() {
        // Older versions report no details.
        problems.push("disk full".into());
    }
    let failed = status.replicas.iter().filter(|replica| !replica.failure.is_empty());
    problems.extend(failed.map(|r| format!("replica of range {} {}", r.range_id, r.failure)));
    problems
}

/// The problems of ranges.
#[derive(Default)]
struct Ranges {
    /// Ranges that no answering node leads.
    leaderless: Vec<u64>,
    /// The number of ranges whose replica is behind, by node.
    behind: BTreeMap<u64, usize>,
    /// The number of ranges whose leader has an older version, which does not report the node of
    /// the replica that is behind.
    somewhere_behind: usize,
}

impl Ranges {
    fn of(map: &ClusterMap, answers: &Answers) -> Self {
        let replicas = answers.values().flatten().flat_map(|status| &status.replicas);
        let led: BTreeMap<u64, _> =
            replicas.filter(|r| r.role == "leader").map(|r| (r.range_id, r)).collect();
        let mut ranges = Self::default();
        for (id, range) in &map.ranges {
            match led.get(&id.0) {
                None => ranges.leaderless.push(id.0),
                Some(leader) if leader.fully_replicated => {}
                Some(leader) if leader.behind_node_ids.is_empty() => ranges.somewhere_behind += 1,
                Some(leader) => {
                    let behind = leader.behind_node_ids.iter();
                    let behind = behind.filter(|n| voters(range).any(|node| node.0 == **n));
                    behind.for_each(|n| *ranges.behind.entry(*n).or_insert(0) += 1);
                }
            }
        }
        ranges
    }

    fn problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        match self.leaderless.as_slice() {
            [] => {}
            [id] => problems.push(format!("range {id} has no leader")),
            ids => problems.push(format!("{} ranges have no leader ({})", ids.len(), named(ids))),
        }
        if self.somewhere_behind > 0 {
            problems.push(format!("replicas are behind in {}", count_of(self.somewhere_behind)));
        }
        let behind = self.behind.iter();
        let behind = behind.map(|(node, n)| format!("node {node} is behind in {}", count_of(*n)));
        problems.extend(behind);
        problems
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{ClusterId, RangeDescriptor, RangeId, Revision};
    use holdfast_wire::v1::{Range, Replica, ReplicaStatus};

    use super::*;

    /// A map of ranges with voters on three nodes and a learner on the fourth.
    fn map(ranges: u64) -> ClusterMap {
        let mut map = ClusterMap::new(ClusterId(1), Revision(1));
        let replica = |node_id| Replica { id: node_id, node_id, voter: node_id < 4 };
        for id in 0..ranges {
            let replicas = (1..=4).map(replica).collect();
            let range = Range { id, epoch: 1, replicas, ..Range::default() };
            map.put_range(RangeDescriptor { id: RangeId(id), ..range.try_into().unwrap() });
        }
        map
    }

    fn leader(range_id: u64, behind: &[u64]) -> ReplicaStatus {
        ReplicaStatus {
            range_id,
            role: "leader".into(),
            fully_replicated: behind.is_empty(),
            behind_node_ids: behind.to_vec(),
            ..ReplicaStatus::default()
        }
    }

    fn serving(replicas: Vec<ReplicaStatus>) -> StatusResponse {
        StatusResponse { state: "serving".into(), replicas, ..StatusResponse::default() }
    }

    #[test]
    fn a_node_is_down_if_another_one_answers_at_its_address() {
        let told = |node_id| of_itself(NodeId(2), StatusResponse { node_id, ..<_>::default() });
        assert!(told(2).is_ok() && told(0).is_ok(), "an empty node tells its state");
        let answers = Answers::from([(NodeId(2), told(4))]);
        let expected = "node 2 is down: all ranges available (its address is now used by node 4)";
        assert!(problems(&map(0), &answers).iter().any(|problem| problem == expected));
    }

    #[test]
    fn a_problem_that_a_node_tells_is_one_of_the_cluster() {
        let full = "disk full (20 MB free), 9 ranges refuse writes";
        let told = StatusResponse { problems: vec![full.into()], ..serving(vec![leader(0, &[])]) };
        let old = StatusResponse { disk_full: true, ..serving(Vec::new()) };
        let answers = Answers::from([(NodeId(1), Ok(old)), (NodeId(3), Ok(told))]);
        let expected = ["node 1: disk full".to_owned(), format!("node 3: {full}")];
        assert_eq!(problems(&map(1), &answers), expected);
    }

    #[test]
    fn replicas_behind_are_told_once_per_node() {
        let led = vec![leader(0, &[3]), leader(1, &[2, 3]), leader(2, &[])];
        let answers = Answers::from([(NodeId(1), Ok(serving(led)))]);
        let expected = [
            "range 3 has no leader",
            "node 2 is behind in 1 range",
            "node 3 is behind in 2 ranges",
        ];
        assert_eq!(problems(&map(4), &answers), expected);
    }

    #[test]
    fn a_replica_that_is_still_on_its_way_is_no_problem() {
        let answers = Answers::from([(NodeId(1), Ok(serving(vec![leader(0, &[4])])))]);
        assert_eq!(problems(&map(1), &answers), [""; 0]);
    }

    #[test]
    fn a_node_that_is_down_is_one_line_that_says_whether_everything_is_served() {
        let down = || Err(anyhow::anyhow!("127.0.0.1:7402: Connection refused"));
        let led = (0..74).map(|id| leader(id, &[2])).collect();
        let answers = Answers::from([(NodeId(1), Ok(serving(led))), (NodeId(2), down())]);
        let expected = "node 2 is down: 74 ranges under-replicated, all ranges available \
                        (127.0.0.1:7402: Connection refused)";
        assert_eq!(problems(&map(74), &answers), [expected]);
        let told = problems(&map(90), &answers);
        assert!(told[0].contains("16 ranges unavailable"), "{told:?}");
        assert_eq!(told[1], "16 ranges have no leader (74, 75, 76, 77, 78, 79, 80, 81, …)");
        assert_eq!(told.len(), 2);
    }
}
