//! The Raft state of a replica that other threads use to confirm reads, without openraft's task.
//!
//! openraft's metrics can be late, so the log store and the network publish each change before it
//! can have an effect on another replica.
//!
//! Invariants:
//! * A vote is published before it is saved, and so before it is granted.
//! * A commit is published before it is applied here or sent. openraft may send it first.
//! * A leader's change of membership is published before it is appended.
//!
//! `tests/models/reads.py` checks these rules.

use std::sync::Arc;

use holdfast_env::defect;
use holdfast_env::lock::Mutex;
use holdfast_model::{NodeId, ReplicaId};
use openraft::metrics::RaftServerMetrics;

use crate::raft::types::{LeaderId, LogId, TypeConfig};

/// A lock, because reads and the requests of peers arrive on any thread.
pub(crate) struct Published(Mutex<State>);

#[derive(Default)]
struct State {
    vote: Option<LeaderId>,
    /// The vote before it, for a seeded defect.
    previous_vote: Option<LeaderId>,
    committed: Option<LogId>,
    /// The last change of membership that was appended.
    membership: Option<LogId>,
    view: Option<Arc<GroupView>>,
}

/// The leader and the voters of a range that is neither electing nor changing its voters. It may be
/// outdated, which the leader notices.
#[derive(Debug)]
pub(crate) struct GroupView {
    pub leader: LeaderId,
    /// The entry that has the membership.
    pub membership: LogId,
    pub voters: Vec<(ReplicaId, NodeId)>,
    /// The number of voters that are a majority.
    pub quorum: usize,
}

impl GroupView {
    /// Returns the view of `own`, if it is a member and knows a leader that votes.
    pub(crate) fn of(metrics: &RaftServerMetrics<TypeConfig>, own: ReplicaId) -> Option<Self> {
        let (leader, members) = (metrics.vote.leader_id, metrics.membership_config.membership());
        let [voters] = members.get_joint_config().as_slice() else { return None };
        // After a restart, a replica still has the vote by which it led, but not its commit index.
        let is_led = metrics.current_leader == Some(leader.node_id)
            && (leader.node_id != own || metrics.state.is_leader());
        if !is_led || !voters.contains(&leader.node_id) || members.get_node(&own).is_none() {
            return None;
        }
        // `defect!` is true only if a test enables the seeded bug of that name.
        let counted =
            members.nodes().filter(|it| voters.contains(it.0) || defect!(LEARNER_COUNTED));
        Some(Self {
            leader,
            membership: (*metrics.membership_config.log_id())?,
            voters: counted.map(|(id, host)| (*id, host.0)).collect(),
            quorum: voters.len() / 2 + 1,
        })
    }
}

impl Published {
    /// Creates the state of a replica that is opened with `vote`.
    pub(crate) fn new(vote: Option<LeaderId>) -> Arc<Self> {
        Arc::new(Self(Mutex::new(State { vote, ..State::default() })))
    }

    pub(crate) fn set_vote(&self, vote: LeaderId) {
        let mut state = self.0.lock();
        if state.vote != Some(vote) {
            state.previous_vote = state.vote.replace(vote);
        }
    }

    pub(crate) fn vote(&self) -> Option<LeaderId> {
        self.0.lock().vote
    }

    /// Raises the commit index, and returns whether it was lower.
    pub(crate) fn raise_committed(&self, committed: Option<LogId>) -> bool {
        let mut state = self.0.lock();
        let was_lower = state.committed < committed;
        state.committed = state.committed.max(committed);
        was_lower
    }

    pub(crate) fn note_membership(&self, entry: LogId) {
        self.0.lock().membership = Some(entry);
    }

    pub(crate) fn set_view(&self, view: Option<GroupView>) {
        self.0.lock().view = view.map(Arc::new);
    }

    pub(crate) fn view(&self) -> Option<Arc<GroupView>> {
        self.0.lock().view.clone()
    }

    /// Whether this replica has voted for no later leader than `leader`.
    pub(crate) fn supports(&self, leader: LeaderId) -> bool {
        let state = self.0.lock();
        state.vote == Some(leader)
            || defect!(VOTE_PUBLISHED_LATE) && state.previous_vote == Some(leader)
    }

    /// Returns the commit index of this replica, which is `leader`, if it still has that vote and
    /// that `membership`. Until it has committed an entry, it does not know the earlier commits.
    pub(crate) fn commit_index(&self, leader: LeaderId, membership: LogId) -> Option<u64> {
        let state = self.0.lock();
        let view = state.view.as_ref()?;
        let is_changing = |entry: LogId| entry.leader_id == leader && entry > membership;
        let is_current = (state.vote, view.leader) == (Some(leader), leader)
            && view.membership == membership
            && !state.membership.is_some_and(is_changing);
        state.committed.filter(|id| is_current && id.leader_id == leader).map(|id| id.index)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::codec::log_id;

    /// Returns replica 1, which leads term 2 with the membership of index 3.
    fn leader() -> (Arc<Published>, LeaderId, LogId) {
        let (leader, membership) = (log_id(2, 1, 0).leader_id, log_id(1, 2, 3));
        let published = Published::new(Some(leader));
        published.set_view(Some(GroupView { leader, membership, voters: Vec::new(), quorum: 2 }));
        (published, leader, membership)
    }

    #[test]
    fn leader_reports_only_a_commit_of_its_own_term() {
        let (published, leader, membership) = leader();
        published.raise_committed(Some(log_id(1, 2, 7)));
        assert_eq!(published.commit_index(leader, membership), None);
        assert!(published.raise_committed(Some(log_id(2, 1, 9))));
        assert!(!published.raise_committed(Some(log_id(2, 1, 8))));
        assert_eq!(published.commit_index(leader, membership), Some(9));
    }

    #[test]
    fn late_view_confirms_nothing_after_a_vote_or_a_change_of_membership() {
        let changes: [fn(&Published); 2] = [
            |published| published.set_vote(log_id(2, 3, 0).leader_id),
            |published| published.note_membership(log_id(2, 1, 10)),
        ];
        for change in changes {
            let (published, leader, membership) = leader();
            published.raise_committed(Some(log_id(2, 1, 9)));
            assert_eq!(published.commit_index(leader, log_id(1, 2, 2)), None);
            change(&published);
            assert_eq!(published.commit_index(leader, membership), None);
        }
    }
}
