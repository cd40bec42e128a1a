//! The decisions of a recovery after a range (one shard) has permanently lost a majority of its
//! voters.
//!
//! Raft cannot continue then. So a *coordinator* picks the remaining replica with the newest log,
//! the *survivor*, and *forces* the range: it makes the survivor the only member, outside Raft. For
//! example, if only nodes 1 and 2 of five remain, and 1 has the newer log:
//!
//! 1. Both nodes durably store a *fence*. From then on they refuse the three lost nodes, in case
//!    those come back, and the coordinators of earlier attempts. They also *hold* the range: they
//!    drop its Raft messages, so that its logs no longer change.
//! 2. The replica on node 1 becomes the only member, and node 2 discards its replica.
//! 3. The coordinator repairs the cluster's metadata in range 0: it rewrites the records there to
//!    match the replicas that now exist.
//! 4. Normal rebalancing adds further replicas.
//!
//! The progress of a recovery is not stored. The next step follows from what the remaining nodes
//! report, so any node can continue it. `docs/internals/recovery.md` explains the protocol.
//!
//! * `fate` decides what happens to one range, given its remaining replicas.
//! * `spans` works out which key hashes each range owns, if the nodes disagree about splits.
//! * `mend` computes the repaired records for range 0.
//! * `step` chooses the coordinator's next action.
//!
//! Invariants:
//! * A survivor is chosen only after every remaining node refuses the lost ones and holds the
//!   range.
//! * A range that was held once is always forced, and ends with the survivor as its only replica.
//! * Replicas are discarded only after the survivor is durably the only member.
//! * Range 0 is repaired from the replicas, never the other way round.

mod fate;
mod mend;
mod spans;
mod step;

pub use fate::{Condition, EntryId, Fate, RangeRemains, RemainingReplica, Survivor};
pub use mend::{next_unused, repaired_records};
pub use spans::{KnownRange, RecoveredSpan, RemainingData, divide_ring};
pub use step::{NodeFence, RecoveryStep, RecoveryView, recovery_step};
