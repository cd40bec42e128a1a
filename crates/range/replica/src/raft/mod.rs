//! openraft's interfaces as this crate implements them: types, storage and network. A *lease* is
//! the time for which followers promise to elect no other leader, and a *replication session* is
//! the stream of appends from a leader to one follower.
//!
//! The version of openraft is pinned, because this crate compensates for the following details of
//! its behavior. Each has a test in `tests/long`.
//! * openraft has separate switches for the heartbeat and election timers, so `timers.rs` owns
//!   both.
//! * openraft counts a lease from the time at which a heartbeat was due, not sent. A heartbeat that
//!   waited behind a slow round trip would give a shortened lease, so this crate replaces it with a
//!   new one.
//! * openraft sends each member one heartbeat at a time, so the heartbeat that confirms the leader
//!   for a read would queue behind an earlier one. Here it does not wait for that response, unless
//!   the lease would expire without it.
//! * openraft responds to a heartbeat without waiting for earlier entries to reach the disk. A
//!   follower whose disk hangs would thus support a leader that cannot commit, so here it rejects
//!   heartbeats.
//! * openraft's election timeout keeps running while votes are synced. On slow disks, a new
//!   election would abort each one in progress, so `votes.rs` holds back pre-votes meanwhile.
//! * openraft saves a vote a second time once its candidate has won, and sends nothing meanwhile.
//!   That record promises nothing new, so this crate does not wait for its sync.
//! * openraft reads a thousand committed entries ahead of apply. To bound their memory, a follower
//!   accepts no entries while 16 MiB are waiting to be applied.
//! * openraft reads a replication session to the end after closing it, so this crate terminates the
//!   session when its leader steps down or its member is removed.
//! * openraft skips the joint membership if the old and new quorums intersect. This crate always
//!   uses one.

pub(crate) mod acks;
pub(crate) mod catch_ups;
pub(crate) mod codec;
pub(crate) mod convert;
pub(crate) mod disk_wait;
#[cfg(test)]
mod lanes;
pub(crate) mod late_commits;
pub(crate) mod log_store;
pub(crate) mod machine;
pub(crate) mod network;
pub(crate) mod published;
pub(crate) mod queue;
pub(crate) mod reopened;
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
pub(crate) type RaftHandle = openraft::Raft<types::TypeConfig, machine::Machine>;
