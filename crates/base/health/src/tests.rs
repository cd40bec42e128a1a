//! Assessments of clusters in the situations that operators meet.

use std::collections::BTreeMap;

use holdfast_model::{
    ClusterId, ClusterMap, NodeDescriptor, NodeId, RangeDescriptor, RangeId, Revision,
};
use holdfast_wire::v1::{
    BackupSchedule, BackupSuccess, Range, Replica, ReplicaStatus, StatusResponse, VoterSet,
};

use super::*;
use crate::Availability::{DiskFull, NoQuorum, QuotaReached, Stalled, Unspecified, Writable};

/// A cluster whose nodes are all connected, and whose ranges are all led by their first voter.
struct Cluster {
    map: ClusterMap,
    statuses: BTreeMap<u64, StatusResponse>,
    nodes: u64,
}

impl Cluster {
    fn new(nodes: u64, ranges: &[&[u64]]) -> Self {
        let status = |id| StatusResponse {
            state: "serving".into(),
            connected_node_ids: (1..=nodes).filter(|other| *other != id).collect(),
            ..<_>::default()
        };
        let mut statuses: BTreeMap<_, _> = (1..=nodes).map(|id| (id, status(id))).collect();
        let mut map = ClusterMap::new(ClusterId(1), Revision(1));
        for (id, voters) in (1..).zip(ranges) {
            let replicas = voters.iter().map(|&id| Replica { id, node_id: id, voter: true });
            let range = Range { id, epoch: 1, replicas: replicas.collect(), ..Range::default() };
            map.put_range(RangeDescriptor { id: RangeId(id), ..range.try_into().unwrap() });
            for node in *voters {
                statuses.get_mut(node).unwrap().replicas.push(ReplicaStatus {
                    range_id: id,
                    role: if *node == voters[0] { "leader" } else { "follower" }.into(),
                    leader_node_id: voters[0],
                    fully_replicated: *node == voters[0],
                    availability: Writable.into(),
                    ..<_>::default()
                });
            }
        }
        Self { map, statuses, nodes }
    }

    /// Gives each node the zone that its letter in `zones` names.
    fn with_zones(mut self, zones: &str) -> Self {
        for (id, zone) in (1..).map(NodeId).zip(zones.chars()) {
            let node = NodeDescriptor {
                id,
                client_address: String::new(),
                peer_address: String::new(),
                http_address: String::new(),
                zone: zone.into(),
                weight_milli: 1_000,
            };
            self.map.nodes.insert(id, node);
        }
        self
    }

    fn node(&mut self, node: u64) -> &mut StatusResponse {
        self.statuses.get_mut(&node).unwrap()
    }

    fn replica(&mut self, node: u64, range: u64) -> &mut ReplicaStatus {
        self.node(node).replicas.iter_mut().find(|replica| replica.range_id == range).unwrap()
    }

    fn block(&mut self, from: &[u64], to: &[u64]) {
        for (_, status) in self.statuses.iter_mut().filter(|(id, _)| from.contains(id)) {
            status.connected_node_ids.retain(|node| !to.contains(node));
        }
    }

    fn kill(&mut self, node: u64) {
        self.statuses.remove(&node);
        self.block(&(1..=self.nodes).collect::<Vec<_>>(), &[node]);
    }

    fn observations(&self) -> Observations<'_> {
        let observe = |id| {
            let status = self.statuses.get(&id);
            (NodeId(id), Observation { status, error: status.is_none().then(|| "refused".into()) })
        };
        (1..=self.nodes).map(observe).collect()
    }

    fn assess(&self) -> Assessment {
        Assessment::of(&self.map, &self.observations())
    }
}

fn texts(assessment: &Assessment) -> Vec<&str> {
    assessment.findings.iter().map(|finding| finding.text.as_str()).collect()
}

/// Returns the nodes of which any one may fail.
fn may_fail(assessment: &Assessment) -> Vec<u64> {
    let nodes = assessment.nodes.keys().filter(|node| assessment.survives(&[**node].into()));
    nodes.map(|node| node.0).collect()
}

fn availability(assessment: &Assessment) -> Vec<Availability> {
    assessment.ranges.values().map(|range| range.availability).collect()
}

#[test]
fn a_cluster_without_findings_is_healthy() {
    let found = Cluster::new(3, &[&[1, 2, 3], &[2, 3, 1]]).assess();
    assert_eq!((found.level(), texts(&found)), (Level::Good, vec![]));
    assert_eq!(found.verdict(), "healthy: survives the loss of any one node");
    assert_eq!(Cluster::new(1, &[]).assess().verdict(), "critical: the cluster has no ranges yet");
}

#[test]
fn a_node_that_is_down_is_one_finding_that_says_what_is_available() {
    let mut cluster = Cluster::new(4, &[&[1, 2, 3], &[3, 2, 1]]);
    cluster.kill(2);
    cluster.replica(1, 1).behind_node_ids = vec![2];
    let found = cluster.assess();
    let down =
        "node 2 is down or cut off: 2 ranges under-replicated, all ranges available (refused)";
    assert_eq!((found.level(), texts(&found)), (Level::Warn, vec![down]));
    let verdict = "degraded: node 2 is unreachable; does not survive the loss of any one of nodes \
                   1, 3: no voter can be spared in 2 of 2 ranges";
    assert_eq!((found.verdict().as_str(), may_fail(&found)), (verdict, vec![2, 4]));
    cluster.kill(4);
    let hints = |cluster: &Cluster| texts(&cluster.assess()).join("\n").matches("remove").count();
    assert!(texts(&cluster.assess())[2].contains("`holdfast cluster remove 4`"));
    assert_eq!(hints(&cluster), 1);
    cluster.map.is_partial = true;
    assert_eq!(hints(&cluster), 0);
}

#[test]
fn a_leader_without_a_quorum_does_not_count_whatever_its_version() {
    for reported in [NoQuorum, Unspecified] {
        let mut cluster = Cluster::new(5, &[&[1, 2, 3], &[2, 3, 4], &[4, 5, 2]]);
        cluster.kill(2);
        cluster.kill(3);
        cluster.replica(1, 1).set_availability(reported);
        let found = cluster.assess();
        assert_eq!(availability(&found), [NoQuorum, NoQuorum, Writable]);
        assert_eq!((found.led_by(NodeId(1)), found.level()), (0, Level::Bad));
        let outage = &texts(&found)[0];
        assert!(outage.starts_with("2 ranges (1, 2) are unavailable: no leader has a quorum; "));
        assert!(outage.contains("`holdfast cluster recover`"), "{outage}");
        let summary = "critical: 2 of 3 ranges unavailable; 2 of 5 nodes are unreachable";
        assert_eq!(found.verdict(), summary);
    }
}

#[test]
fn a_range_that_rejects_writes_is_never_called_available() {
    for (reported, kind, text) in [
        (DiskFull, Kind::Outage, "range 1 rejects writes: free disk space on node 2"),
        (Stalled, Kind::Outage, "range 1 is unavailable: replication is stalled"),
        (QuotaReached, Kind::Quota, "rejects writes: its quota is reached"),
    ] {
        let mut cluster = Cluster::new(3, &[&[1, 2, 3]]);
        cluster.kill(3);
        cluster.node(2).disk_full = true;
        cluster.replica(1, 1).set_availability(reported);
        let found = cluster.assess();
        assert_eq!((found.level(), found.findings[0].kind), (Level::Bad, kind));
        assert!(texts(&found)[0].contains(text), "{found:?}");
        assert!(!texts(&found).join("\n").contains("all ranges available"), "{found:?}");
        assert!(texts(&found).contains(&"node 2: disk full"), "{found:?}");
    }
}

#[test]
fn a_node_that_only_the_observer_cannot_reach_is_not_down() {
    let mut cluster = Cluster::new(4, &[&[3, 1, 2], &[3, 4, 1], &[3]]);
    let mut observations = cluster.observations();
    observations.get_mut(&NodeId(3)).unwrap().error = Some("refused".into());
    let found = Assessment::of(&cluster.map, &observations);
    assert_eq!(found.findings.iter().map(|one| one.kind).collect::<Vec<_>>(), [Kind::Warning]);
    assert_eq!(found.led_by(NodeId(3)), 3);

    // No node relays its status, so only the followers can tell.
    cluster.statuses.remove(&3);
    let found = cluster.assess();
    assert_eq!(availability(&found), [Writable, Writable, Unspecified]);
    assert_eq!(found.nodes[&NodeId(3)].presence, Presence::Unobserved);
    assert_eq!(found.verdict(), "critical: 1 of 3 ranges in an unknown state");
    assert!(!texts(&found).join("\n").contains("down"), "{found:?}");
}

#[test]
fn a_partition_names_both_sides_and_counts_each_leader_once() {
    let mut cluster = Cluster::new(5, &[&[1, 3, 4]]);
    cluster.block(&[1, 2], &[3, 4, 5]);
    let one_way = "nodes 1, 2 cannot reach nodes 3, 4, 5";
    assert_eq!(texts(&cluster.assess())[0], one_way);
    cluster.block(&[3, 4, 5], &[1, 2]);
    cluster.replica(1, 1).set_availability(NoQuorum);
    let new = cluster.replica(3, 1);
    (new.role, new.term, new.fully_replicated) = ("leader".into(), 2, true);
    let found = cluster.assess();
    let partition = "nodes 1, 2 and nodes 3, 4, 5 cannot reach each other";
    assert!(found.verdict().starts_with(&format!("degraded: {partition}; does not survive")));
    assert_eq!([1, 3].map(|node| found.led_by(NodeId(node))), [0, 1]);
    // Of two leaders that both believe in their quorum, the one of the later term has it.
    cluster.replica(1, 1).set_availability(Writable);
    assert_eq!(cluster.assess().ranges[&RangeId(1)].leader, Some(NodeId(3)));
}

#[test]
fn ranges_that_lack_voters_or_have_lagging_ones_are_findings() {
    let mut cluster = Cluster::new(4, &[&[1], &[1, 2], &[1, 2, 3]]);
    cluster.replica(1, 1).missing_voters = 2;
    cluster.replica(1, 2).missing_voters = 1;
    // Node 4 has a learner, on which the range does not depend.
    cluster.replica(1, 3).behind_node_ids = vec![3, 4];
    let expected = [
        "node 3 is behind or cut off in 1 range",
        "range 1 still depends on one node",
        "range 2 is not fully replicated yet",
    ];
    assert_eq!(texts(&cluster.assess()), expected);
}

#[test]
fn cluster_that_has_what_it_asked_for_is_healthy_and_says_what_it_survives() {
    let verdict = |zones: &str, ranges: &[&[u64]]| {
        let found = Cluster::new(zones.len() as u64, ranges).with_zones(zones).assess();
        found.verdict().strip_prefix("healthy: ").expect("it is healthy").to_owned()
    };
    assert_eq!(verdict("abc", &[&[1, 2, 3]]), "survives the loss of any one node or zone");
    let five = verdict("aabbc", &[&[1, 2, 3, 4, 5]]);
    assert_eq!(five, "survives the loss of any 2 nodes or any one zone");
    let two_zones = "survives the loss of any one node, but not of zone \"a\", without which there \
                     is no majority in 1 of 1 range";
    assert_eq!(verdict("aab", &[&[1, 2, 3]]), two_zones);
    let single = "does not survive the loss of node 1: no voter can be spared in 1 of 1 range";
    assert_eq!(verdict("a", &[&[1]]), single);
    let cache = "does not survive the loss of node 2: no voter can be spared in 1 of 2 ranges; the \
                 others survive the loss of any one node or zone";
    assert_eq!(verdict("abc", &[&[1, 2, 3], &[2]]), cache);
}

#[test]
fn zone_with_a_majority_is_named_and_is_a_problem_if_the_nodes_allow_better() {
    let mut cluster = Cluster::new(6, &[&[1, 2, 3, 4, 6], &[1, 2, 4, 5, 6]]).with_zones("aaabbc");
    let survival = "survives the loss of any 2 nodes, but not of zone \"a\", without which there \
                    is no majority in 1 of 2 ranges";
    // A leader of version 0.3.0 asks for nothing, and its planner would not move a replica.
    assert_eq!(cluster.assess().verdict(), format!("healthy: {survival}"));
    (1..=2).for_each(|range| cluster.replica(1, range).wants_zone_tolerance = true);
    let found = cluster.assess();
    let problem = "range 1 has too many voters in one zone";
    assert_eq!(found.verdict(), format!("degraded: {problem}; {survival}"));
    let survives = |lost: &[u64]| found.survives(&lost.iter().copied().map(NodeId).collect());
    assert!(survives(&[4, 5]) && survives(&[1, 6]));
    assert!(!survives(&[1, 2, 3]) && !survives(&[4, 5, 6]));
}

#[test]
fn voter_that_does_not_sync_leaves_the_margin_whatever_the_reason() {
    let faults: [fn(&mut Cluster); 9] = [
        |cluster| cluster.kill(3),
        |cluster| cluster.node(3).disk_full = true,
        |cluster| cluster.block(&[3], &[1]),
        |cluster| cluster.block(&[2], &[3]),
        |cluster| cluster.node(3).problems = vec![DISK_HANGS.into()],
        |cluster| cluster.node(3).is_stalled = Some(true),
        |cluster| cluster.node(3).state = "draining".into(),
        |cluster| cluster.replica(3, 1).role = "stopped".into(),
        |cluster| cluster.replica(1, 1).behind_node_ids = vec![3],
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        let mut cluster = Cluster::new(3, &[&[1, 2, 3]]);
        assert_eq!(may_fail(&cluster.assess()), [1, 2, 3]);
        fault(&mut cluster);
        let found = cluster.assess();
        assert_eq!(may_fail(&found), [3], "fault {number}: {}", found.verdict());
        assert!(found.verdict().starts_with("degraded"), "fault {number}: {}", found.verdict());
    }
}

#[test]
fn verdict_promises_no_zone_while_a_voter_has_none() {
    let mut cluster = Cluster::new(3, &[&[1, 2, 3]]).with_zones("abc");
    assert!(cluster.assess().verdict().ends_with("any one node or zone"));
    cluster.map.nodes.get_mut(&NodeId(3)).unwrap().zone.clear();
    let verdict = cluster.assess().verdict();
    assert!(verdict.ends_with("survives the loss of any one node"), "{verdict}");
}

#[test]
fn range_whose_members_change_survives_only_what_each_set_of_voters_survives() {
    let mut cluster = Cluster::new(4, &[&[1, 2, 3, 4]]);
    let sets = [[1, 2, 3], [1, 2, 4]].map(|nodes| VoterSet { node_ids: nodes.into() });
    cluster.replica(1, 1).voter_sets = sets.into();
    assert_eq!(may_fail(&cluster.assess()), [1, 2, 3, 4]);
    cluster.kill(4);
    let found = cluster.assess();
    assert!(!found.survives(&[NodeId(1)].into()) && found.survives(&[NodeId(4)].into()));
    cluster.replica(1, 1).voter_sets.pop();
    assert_eq!(may_fail(&cluster.assess()), [1, 2, 3, 4]);
}

#[test]
fn recovery_is_not_suggested_while_most_voters_are_running() {
    let mut cluster = Cluster::new(3, &[&[1, 2, 3]]);
    cluster.kill(1);
    let found = cluster.assess();
    assert_eq!(availability(&found), [NoQuorum]);
    assert!(texts(&found)[0].contains("check their disks"), "{found:?}");
    assert!(!texts(&found).concat().contains("recover"), "{found:?}");
    assert_eq!((found.margin(), may_fail(&found)), (None, vec![]));
}

#[test]
fn the_problems_and_warnings_of_a_node_are_those_of_the_cluster() {
    let mut cluster = Cluster::new(3, &[&[1, 2, 3]]);
    cluster.node(1).warnings = vec!["the certificate expires".into()];
    cluster.node(2).unready = "the journal is full".into();
    cluster.node(2).problems = vec!["the journal is full".into(), "clock skew".into()];
    let expected = [
        "node 2: not ready: the journal is full",
        "node 2: clock skew",
        "node 1: the certificate expires",
    ];
    assert_eq!(texts(&cluster.assess()), expected);
}

#[test]
fn late_backup_is_one_warning_by_the_node_with_the_newest_records() {
    let mut cluster = Cluster::new(3, &[&[1, 2, 3]]);
    let late = BackupSchedule {
        name: "main".into(),
        interval_ms: 300_000,
        last: Some(BackupSuccess::default()),
        late: true,
        age_ms: 12_030_000,
        ..BackupSchedule::default()
    };
    (1..=3).for_each(|node| cluster.node(node).backups = vec![late.clone()]);
    let assessment = cluster.assess();
    let expected = "backup schedule \"main\" is late: the last backup is 3 h 20 min old, and one \
                    is expected every 5 min; no process is running it: start `holdfast backup run`";
    assert_eq!(texts(&assessment), [expected]);
    assert_eq!(assessment.findings[0].kind, crate::Kind::Warning);

    cluster.node(2).map_revision += 1;
    cluster.node(2).backups[0].late = false;
    assert!(cluster.assess().findings.is_empty());

    let first = BackupSchedule { last: None, runner: "host-7".into(), ..late };
    let text = crate::describe_backups(&first);
    assert!(text.contains("no backup has completed yet"), "{text}");
    assert!(text.contains("host-7 is still running it"), "{text}");
}

#[test]
fn another_node_at_the_same_address_does_not_speak_for_a_member() {
    let found = |node_id| impostor(NodeId(2), &StatusResponse { node_id, ..<_>::default() });
    assert_eq!(found(2), None);
    assert_eq!(found(4).unwrap(), "its address is now used by node 4");
    assert!(found(0).unwrap().ends_with("a node without data"));
}

#[test]
fn a_follower_reports_the_rejected_writes_that_an_older_leader_does_not() {
    let mut cluster = Cluster::new(3, &[&[1, 2, 3], &[1, 2, 3]]);
    for range in [1, 2] {
        cluster.replica(1, range).availability = Unspecified.into();
        cluster.replica(2, range).availability = DiskFull.into();
    }
    cluster.replica(2, 2).leader_node_id = 3;
    assert_eq!(availability(&cluster.assess()), [DiskFull, Writable]);
}

#[test]
fn a_partial_map_says_nothing_about_the_ranges_that_it_hides() {
    let mut cluster = Cluster::new(3, &[&[1, 2, 3]]);
    cluster.map.is_partial = true;
    cluster.kill(2);
    assert!(texts(&cluster.assess())[0].contains("all visible ranges available"));
    assert!(cluster.assess().verdict().ends_with("(judged by the visible ranges)"));
}
