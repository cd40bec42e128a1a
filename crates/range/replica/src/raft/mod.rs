//! openraft's interfaces as this crate implements them: types, storage and network. A *lease* is
//! the time for which followers promise to elect no other leader, and a *replication session* is
//! the stream of appends from a leader to one follower.
//!
//! The version of openraft is pinned, because this crate compensates for these details. Each has a
//! test in `tests/long`.
//! * It has separate switches for the heartbeat and election timers, so `timers.rs` owns both.
//! * It counts a lease from the time at which a heartbeat was due. One that became due during a
//!   slow round trip is therefore replaced with a new one.
//! * It sends each member one heartbeat at a time. A read does not wait for the response to an
//!   earlier one, unless the lease would expire without that response.
//! * It responds to a heartbeat without waiting for earlier entries. A follower whose disk hangs
//!   rejects heartbeats, so that it keeps no leader in office.
//! * Its election timeout runs while votes are synced, so `votes.rs` holds back pre-votes.
//! * It saves a vote again once its candidate has won, and sends nothing meanwhile. That record is
//!   not awaited.
//! * It reads a thousand committed entries ahead of apply, so a follower accepts no entries while
//!   16 MiB are waiting to be applied.
//! * It reads a replication session to the end after closing it, so the session is terminated when
//!   its leader steps down or its member is removed.
//! * It skips the joint membership if the old and new quorums intersect. This crate always uses
//!   one.

pub(crate) mod acks;
pub(crate) mod codec;
pub(crate) mod convert;
pub(crate) mod disk_wait;
#[cfg(test)]
mod lanes;
pub(crate) mod late_commits;
pub(crate) mod log_store;
pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod queue;
pub(crate) mod reopened;
pub(crate) mod restored;
pub(crate) mod runtime;
pub(crate) mod session;
pub(crate) mod snapshot;
pub(crate) mod staging;
#[cfg(test)]
mod suite;
pub(crate) mod tail;
pub(crate) mod timers;
pub(crate) mod transfers;
pub(crate) mod types;
pub(crate) mod values;
mod votes;

/// openraft's handle of one range.
pub(crate) type Group = openraft::Raft<types::TypeConfig, machine::Machine>;
