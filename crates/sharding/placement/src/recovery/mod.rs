//! The decisions of a recovery after a range (one shard) has permanently lost a majority of its
//! voters.
//!
//! Raft cannot continue then. So a *coordinator* picks the remaining replica with the newest log,
//! the *survivor*, and *forces* the range: it makes the survivor the only member. For example, if
//! only nodes 1 and 2 of five remain, and 1 has the newer log:
//!
//! 1. Both nodes store a *fence*, with which they refuse the lost nodes and earlier attempts.
//! 2. Node 1 is forced, and node 2 discards its replica.
//! 3. The coordinator *mends* range 0, the cluster's metadata, so that it agrees with the result.
//! 4. Ordinary moves add further replicas.
//!
//! The progress of a recovery is not stored. The next step follows from what the remaining nodes
//! report, so any node can continue it. `docs/internals/recovery.md` explains the protocol.
//!
//! Invariants:
//! * A survivor is chosen only from logs that cannot receive entries any more: every remaining node
//!   refuses the lost ones, and *holds* the range, which means that it drops its Raft messages.
//! * A range that was held once is always forced, and ends with the survivor as its only replica.
//! * Replicas are discarded only after the survivor is durably the only member.
//! * Range 0 is mended from the replicas, never the other way round.

mod fate;
mod mend;
mod spans;
mod step;

pub use fate::{Condition, EntryId, Fate, RangeRemains, Remnant, Survivor};
pub use mend::{mended_records, next_unused};
pub use spans::{Holding, KnownRange, Portion, divide_ring};
pub use step::{NodeFence, RecoveryStep, Situation, recovery_step};
