//! Recovery after a lost majority: which replica survives, what is lost, and the coordinator's next
//! step. `docs/internals/recovery.md` explains the protocol.
//!
//! The progress of a recovery is not stored. The next step follows from what the remaining nodes
//! report, so any node can continue it.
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
