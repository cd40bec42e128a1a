//! The ranges without a leader, for a node that hosts no replica that would know.
//!
//! The map names the last known leader, whatever has become of it. The answers to the calls that
//! this node forwards tell more, but a call can fail although the range has a leader: because its
//! caller leaves it no time, or because a queue is full or a follower is down. So a range counts as
//! leaderless only if no voter is left that could lead it. Each of them has been away for a while,
//! or has said for a while that it finds no leader.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_model::{NodeId, RangeDescriptor, RangeId, ReplicaRole};
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::ForwardResponse;
use holdfast_wire::v1::ErrorCode;

use super::Router;

/// Time for which a voter has to find no leader. An election is over sooner.
const UNLED_MIN: Duration = Duration::from_secs(2);
/// Time for which its last such answer counts. After it, the next call asks again.
const ANSWER_COUNTS: Duration = Duration::from_secs(5);

/// The voters of other nodes that find no leader of their range.
#[derive(Debug, Default)]
pub(super) struct Leaderless {
    ranges: Mutex<BTreeMap<RangeId, BTreeMap<NodeId, Unled>>>,
}

/// A voter that has found no leader since it last gave another answer.
#[derive(Clone, Copy, Debug)]
struct Unled {
    /// The time from which one more such answer shows that this is no election.
    lasts_from: Deadline,
    /// Whether that answer has come.
    lasts: bool,
    /// The time until which its last answer counts.
    until: Deadline,
}

impl Leaderless {
    /// Notes what the answer of `node` to a call that needs a leader tells about `range`.
    pub fn note(&self, range: RangeId, node: NodeId, answer: &ForwardResponse) {
        let mut ranges = self.ranges.lock();
        let Some(error) = &answer.error else {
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
            ranges.retain(|_, voters| voters.values().any(|unled| !unled.until.has_passed()));
        }
        let until = Deadline::after(ANSWER_COUNTS);
        let first = Unled { lasts_from: Deadline::after(UNLED_MIN), lasts: false, until };
        let unled = ranges.entry(range).or_default().entry(node).or_insert(first);
        *unled = match unled.until.has_passed() {
            true => first,
            false => Unled { lasts: unled.lasts_from.has_passed(), until, ..*unled },
        };
    }

    /// Whether the voter of `range` on `node` has found no leader for a while.
    fn finds_none(&self, range: RangeId, node: NodeId) -> bool {
        let ranges = self.ranges.lock();
        let unled = ranges.get(&range).and_then(|voters| voters.get(&node));
        unled.is_some_and(|unled| unled.lasts && !unled.until.has_passed())
    }
}

impl Router {
    /// Serves [`crate::api::Gateway::is_cut_off`].
    pub(crate) fn is_cut_off(&self) -> bool {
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
        let (leaderless, range, node) = (Leaderless::default(), RangeId(1), NodeId(2));
        let says = |error: Option<ApiError>| {
            let error = error.map(|error| error.info());
            leaderless.note(range, node, &ForwardResponse { error, ..<_>::default() });
            leaderless.finds_none(range, node)
        };
        let unled = || Some(ApiError::NoQuorum("no leader".into()));
        let late = || Some(ApiError::Deadline("busy".into()));
        for other in [Some(ApiError::PermissionDenied), None] {
            assert!(!says(unled()));
            sleep(Duration::from_secs(3)).await;
            assert!(!says(late()), "it has said so once");
            assert!(says(unled()) && says(late()));
            assert!(!says(other.clone()) && !says(unled()), "{other:?}");
            sleep(Duration::from_secs(3)).await;
            assert!(says(unled()));
            sleep(Duration::from_secs(6)).await;
            assert!(!leaderless.finds_none(range, node) && !says(unled()));
            assert!(!says(None));
        }
    }
}
