//! Serves the watches of one replica: streams of the changes to a key or an interval of keys.
//!
//! A *range* is one shard, and numbers its changes with *revisions*. Each replica has a [`Hub`], to
//! which it publishes every change that it applies. A watch that keeps up is *live*, and gets its
//! events from a bounded buffer. A watch that is behind reads *history*, the old versions in the
//! storage engine. The gateway (the request router) merges the watches of several ranges into one
//! stream for the client. A client that waits for a lock is notified through the same `Hub`.
//!
//! Owns: the events of watches and their order, their buffers, the cache of history, and the
//! notification of waiters for locks.
//! Must never know: Raft, other nodes, the clients that watch.
//! Invariants:
//! * A watch gets each revision that matches its filter once, whole and in order, or an item that
//!   cancels it.
//! * The buffers of all watches of a replica together are limited in bytes. Beyond that limit, a
//!   watch that has nothing else to deliver may hold the events of one revision.
//! * A watch covers the keys that its range had when it began. After a split it is cancelled, and
//!   never delivers only half of a revision.
//! * A watch that is not polled, because its client does not read, blocks no other one.

mod buffered_events;
mod error;
mod filter;
mod history;
mod hub;
mod memory_slots;
mod shared;

pub use buffered_events::ZERO_COPY_BYTES_MIN;
pub use error::WatchError;
pub use filter::WatchFilter;
pub use history::{ReplicaHistory, WatchHistory};
pub use hub::{Hub, HubItem, LockWaiter, WatchLimits, WatchStream};
pub use memory_slots::MemorySlots;
