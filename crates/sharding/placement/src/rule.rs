//! Switches for the safety rules of replica *moves*, which add and remove members of a Raft group.
//!
//! Tests disable one rule at a time, to show that the model checker in `explorer` then finds a
//! failing *schedule* (interleaving of events). Elsewhere all rules are enforced, unless a test
//! injects a bug that disables one.
//!
//! The rules guard against delayed messages and deposed leaders. A membership's *position*, its log
//! index, serves as its version number. A move is *planned on* the current position. A node
//! destroys a replica only on *evidence*: a later position without that replica, which the leader
//! has written to the cluster's metadata.
//!
//! For example, a move planned on position 100 is to add replica 9, and is cancelled. Replica 9 is
//! no member at 100, but a delayed proposal could still add it. So the leader first commits the
//! same voters again, at position 120 (`Rule::Fence`). The proposal requires 100 and now fails
//! (`Rule::Position`), so 120 is evidence against replica 9.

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
    /// A leader ignores a move that was planned on a later position than its own. Such a leader is
    /// deposed or behind, and the move's replica may have become a voter without its knowledge.
    Order,
    /// A node refuses to create a replica whose id is at most the highest one removed from it, so
    /// that a delayed request cannot bring back a destroyed replica.
    RemovedIds,
    /// A leader that the move removes transfers its leadership instead of finishing the joint
    /// membership.
    TransferLeadership,
    /// The voters that stay and respond are a majority of the new set.
    ReachableMajority,
}

/// Whether `rule` applies. `defect!` is true only if a test enables that seeded bug.
#[cfg(not(test))]
pub(crate) fn is_enforced(rule: Rule) -> bool {
    match rule {
        Rule::Fence => !defect!(EVIDENCE_WITHOUT_FENCE),
        Rule::Order => !defect!(POSITIONS_NOT_ORDERED),
        Rule::RemovedIds => !defect!(REMOVED_ID_FORGOTTEN),
        Rule::TransferLeadership => !defect!(OUTGOING_LEADER_FINISHES),
        Rule::Position | Rule::ReachableMajority => true,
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
