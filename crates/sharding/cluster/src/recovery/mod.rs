//! Recovery after a majority of a range's voters is permanently lost.
//!
//! Such a range cannot commit writes, and cannot replace its voters either. A recovery overrides
//! Raft, and may lose writes, so an operator must confirm its plan. It needs neither the system
//! range (range 0) nor any leader.
//!
//! # Terms
//!
//! * The *coordinator* is the node that gets the request. Every remaining node is a *participant*.
//! * A *survey* is a node's report on its replicas.
//! * The *survivor* of a range is its usable replica with the newest log. To *force* the range is
//!   to make the survivor its only member.
//! * The *fence* is the record by which a node rejects the lost nodes and earlier attempts. A
//!   fenced node *holds* the ranges to recover: they exchange no Raft messages.
//! * To *repair* range 0 is to make its records agree with the remaining nodes and replicas
//!   (`mend.rs`).
//!
//! # Example
//!
//! Range 7 has voters on the nodes 1 to 5, and 3, 4 and 5 are destroyed.
//!
//! 1. The coordinator surveys the nodes 1 and 2. The log on node 1 ends in the higher term, so that
//!    replica is the survivor. The plan warns that writes may be lost, and the operator confirms
//!    it.
//! 2. Both nodes store the fence, and hold range 7.
//! 3. Node 1 forces the range, and node 2 discards its replica.
//! 4. The coordinator repairs range 0, and releases the fences. Ordinary moves then add replicas.
//!
//! `docs/internals/recovery.md` has the complete protocol.

mod backups;
mod coordinator;
mod inventory;
mod mend;
mod participant;
mod plan;
mod splits;
mod surveys;
#[cfg(test)]
mod tests;

pub(crate) use coordinator::RecoveryCoordinator;
pub use participant::RecoveryParticipant;
