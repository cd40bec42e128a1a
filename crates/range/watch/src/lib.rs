//! Watches on the changes of a range.
//!
//! Owns: the events of watches and their order, their buffers, the history for those that are
//! behind, waiting for locks.
//! Must never know: Raft, other nodes, the clients that watch.
//! Invariants:
//! * A watch gets each revision that it wants once, whole and in order, or an item that ends it.
//! * All watches of a replica together hold a bounded number of bytes, and one revision for each
//!   watch that has nothing else to deliver.
//! * A watch covers one span: it delivers no revision in part because its range has split.
//! * A watch that is not polled, because its client does not read, holds up no other one.

mod error;
mod filter;
mod history;
mod hub;
mod memory_slots;
mod outline;
mod shared;

pub use error::WatchError;
pub use filter::WatchFilter;
pub use history::{ReplicaHistory, WatchHistory};
pub use hub::{Hub, HubItem, LockWaiter, WatchLimits, WatchStream};
pub use memory_slots::MemorySlots;
pub use outline::HELD_IN_PLACE_BYTES;
