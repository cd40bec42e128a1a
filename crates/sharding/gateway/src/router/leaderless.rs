//! Detects that a range (a shard with its own Raft group) has no leader, on a node that hosts no
//! replica of it.
//!
//! The cluster map lists the last known leader, even if that has failed. The responses to forwarded
//! requests are better evidence. But a request can fail although the range has a leader: its
//! deadline may be too short, a queue full, or a follower down. So a range counts as leaderless
//! only if each of its voters has been unreachable for a while, or has been responding `NoQuorum`
//! for a while.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_model::{NodeId, RangeDescriptor, RangeId, ReplicaRole};
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::ForwardResponse;
use holdfast_wire::v1::ErrorCode;

use super::Router;

/// Time for which a voter must keep reporting that it has no leader. An election takes less.
const LEADERLESS_MIN: Duration = Duration::from_secs(2);
/// Time after which such a report expires. The next request then tries the voter again.
const REPORT_TTL: Duration = Duration::from_secs(5);

/// The voters on other nodes that have reported that their range has no leader.
#[derive(Debug, Default)]
pub(super) struct LeaderlessVoters {
    ranges: Mutex<BTreeMap<RangeId, BTreeMap<NodeId, NoLeaderReport>>>,
}

/// A voter whose recent responses have all reported that it has no leader.
#[derive(Clone, Copy, Debug)]
struct NoLeaderReport {
    /// The time from which one more such report shows that this is not just an election.
    persistent_from: Deadline,
    /// Whether that report has arrived.
    is_persistent: bool,
    /// The expiry of its last report.
    until: Deadline,
}

impl LeaderlessVoters {
    /// Records the response of `node` to a request that needs the leader of `range`.
    pub fn record(&self, range: RangeId, node: NodeId, response: &ForwardResponse) {
        let mut ranges = self.ranges.lock();
        let Some(error) = &response.error else {
            ranges.remove(&range);
            return;
        };
        if error.deadline_passed {
            return;
        }
        if error.code() != ErrorCode::NoQuorum {
            if let Some(voters) = ranges.get_mut(&range) {
                voters.remove(&node);
            }
            return;
        }
        if !ranges.contains_key(&range) {
            // This bounds the table: it holds the ranges that have failed within a few seconds.
            ranges.retain(|_, voters| voters.values().any(|report| !report.until.has_passed()));
        }
        let until = Deadline::after(REPORT_TTL);
        let first = NoLeaderReport {
            persistent_from: Deadline::after(LEADERLESS_MIN),
            is_persistent: false,
            until,
        };
        let report = ranges.entry(range).or_default().entry(node).or_insert(first);
        *report = if report.until.has_passed() {
            first
        } else {
            NoLeaderReport { is_persistent: report.persistent_from.has_passed(), until, ..*report }
        };
    }

    /// Whether the voter of `range` on `node` has found no leader for a while.
    fn finds_none(&self, range: RangeId, node: NodeId) -> bool {
        let ranges = self.ranges.lock();
        let report = ranges.get(&range).and_then(|voters| voters.get(&node));
        report.is_some_and(|report| report.is_persistent && !report.until.has_passed())
    }
}

impl Router {
    /// Whether this node reaches fewer than half of the cluster's nodes, including itself.
    pub(crate) fn is_cut_off(&self) -> bool {
        // `routes` is the cluster map. `reaches` holds if a node responds, or did a moment ago.
        let (here, map) = (self.topology.local.node(), self.topology.routes());
        let reached = map.nodes.keys().filter(|to| **to == here || self.forward.reaches(**to));
        2 * reached.count() < map.nodes.len()
    }

    /// Whether none of the voters that other nodes host can be the leader of `range`.
    pub(crate) fn is_leaderless(&self, range: &RangeDescriptor) -> bool {
        let here = self.topology.local.node();
        let voters = range.replicas.iter().filter(|replica| replica.role == ReplicaRole::Voter);
        let nodes = voters.map(|replica| replica.node).filter(|node| *node != here);
        let mut nodes = nodes.peekable();
        let cannot_lead =
            |node| !self.forward.reaches(node) || self.leaderless.finds_none(range.id, node);
        nodes.peek().is_some() && nodes.all(cannot_lead)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_runtime::sleep;

    use super::*;
    use crate::api::ApiError;

    #[tokio::test(start_paused = true)]
    async fn a_voter_is_believed_only_while_it_goes_on_finding_no_leader() {
        let (leaderless, range, node) = (LeaderlessVoters::default(), RangeId(1), NodeId(2));
        let says = |error: Option<ApiError>| {
            let error = error.map(|error| error.info());
            leaderless.record(range, node, &ForwardResponse { error, ..<_>::default() });
            leaderless.finds_none(range, node)
        };
        let report = || Some(ApiError::NoQuorum("no leader".into()));
        let late = || Some(ApiError::Deadline("busy".into()));
        for other in [Some(ApiError::PermissionDenied), None] {
            assert!(!says(report()));
            sleep(Duration::from_secs(3)).await;
            assert!(!says(late()), "it has said so once");
            assert!(says(report()) && says(late()));
            assert!(!says(other.clone()) && !says(report()), "{other:?}");
            sleep(Duration::from_secs(3)).await;
            assert!(says(report()));
            sleep(Duration::from_secs(6)).await;
            assert!(!leaderless.finds_none(range, node) && !says(report()));
            assert!(!says(None));
        }
    }
}
