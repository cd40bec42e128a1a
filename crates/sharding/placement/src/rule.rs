//! Switches for the safety rules of replica moves.
//!
//! Tests disable one rule at a time, to show that the model checker in `explorer` notices.
//! Elsewhere all rules are enforced, unless a test injects a bug that disables one.
//!
//! Terms:
//! * A *move* adds and removes replicas of a Raft group.
//! * A *position* is the log index of a Raft membership. A move is *planned on* the position that
//!   is current when it is scheduled.
//! * *Evidence* is a position that proves that a replica was removed. A node destroys a replica
//!   only after the leader has written evidence to the cluster's metadata.
//! * A *schedule* is one interleaving of events that the model checker tries.

#[cfg(not(test))]
use holdfast_env::defect;

/// A rule without which some schedule destroys a voter, loses a quorum or never ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Rule {
    /// Before evidence is written, the membership advances beyond the position that the replica was
    /// planned on. A delayed proposal can then no longer add the replica.
    Fence,
    /// A replica is added only on the position it was planned on.
    Position,
    /// A leader ignores a move that was planned on a later position than its own.
    Order,
    /// A node refuses to create a replica whose id is at most the highest one removed from it.
    NotedIds,
    /// A leader that the move removes transfers its leadership instead of finishing the joint
    /// membership.
    HandOver,
    /// The voters that stay and respond are a majority of the new set.
    SilentVoters,
}

/// Whether `rule` applies. `defect!` is true only if a test enables that seeded bug.
#[cfg(not(test))]
pub(crate) fn is_enforced(rule: Rule) -> bool {
    match rule {
        Rule::Fence => !defect!(EVIDENCE_WITHOUT_FENCE),
        Rule::Order => !defect!(POSITIONS_NOT_ORDERED),
        Rule::NotedIds => !defect!(REMOVED_ID_FORGOTTEN),
        Rule::HandOver => !defect!(OUTGOING_LEADER_FINISHES),
        Rule::Position | Rule::SilentVoters => true,
    }
}

#[cfg(test)]
pub(crate) use switch::{is_enforced, without};

#[cfg(test)]
mod switch {
    use std::cell::Cell;

    use super::Rule;

    thread_local! {
        static LEFT_OUT: Cell<Option<Rule>> = const { Cell::new(None) };
    }

    pub(crate) fn is_enforced(rule: Rule) -> bool {
        LEFT_OUT.get() != Some(rule)
    }

    /// Runs `work` on this thread with `rule` left out.
    pub(crate) fn without<T>(rule: Rule, work: impl FnOnce() -> T) -> T {
        LEFT_OUT.set(Some(rule));
        let result = work();
        LEFT_OUT.set(None);
        result
    }
}
