//! The log commands of the lock API.
//!
//! A lock has at most one holder and a FIFO queue of waiters. They are identified by `owner`, an ID
//! that the client chooses at random, so every operation can be retried. A holder or waiter has a
//! TTL of its own or depends on a *lease* (a renewable TTL that keys and locks share), never both.
//! TTLs count in *range time*, the replicated clock that log entries carry. Each grant has a
//! fencing *token*, which is greater than all earlier ones.

use bytes::Bytes;
use prost::Message;

/// Longest id of a lock's holder or waiter, bytes.
pub const LOCK_OWNER_BYTES_MAX: usize = 64;
/// Size of the secret that identifies an owner, and of the suffix that may follow it.
pub const LOCK_SECRET_BYTES: usize = 16;
/// Longest value of a lock, bytes.
pub const LOCK_VALUE_BYTES_MAX: usize = 1_024;
/// Maximum number of waiters of one lock; bounds the lock's record, which every change of the queue
/// rewrites.
pub const LOCK_WAITERS_MAX: usize = 256;

/// Takes a lock if it is free; otherwise queues for it or returns its holder.
///
/// Repeated by the holder, it returns the same token again; repeated by a waiter, its position.
#[derive(Clone, PartialEq, Message)]
pub struct LockAcquire {
    /// Name of the lock. It is hashed like a key to find its range (shard).
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    /// The id of the caller.
    #[prost(bytes = "bytes", tag = "2")]
    pub owner: Bytes,
    /// Time after which the lock, or the place in the queue, expires without a keep-alive,
    /// milliseconds of range time; 0 with a lease.
    #[prost(uint64, tag = "3")]
    pub ttl_ms: u64,
    /// The lease it depends on; 0 with a TTL.
    #[prost(fixed64, tag = "4")]
    pub lease: u64,
    /// Whether to queue if the lock is taken.
    #[prost(bool, tag = "5")]
    pub wait: bool,
    /// Text shown to clients that inspect the lock; at most [`LOCK_VALUE_BYTES_MAX`] bytes.
    #[prost(bytes = "bytes", tag = "6")]
    pub value: Bytes,
}

/// Restarts the TTL of the holder or of a waiter.
#[derive(Clone, PartialEq, Message)]
pub struct LockKeepAlive {
    /// Name of the lock.
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    /// The id of the holder or waiter.
    #[prost(bytes = "bytes", tag = "2")]
    pub owner: Bytes,
    /// The token of the grant to extend; 0 means any grant or queue entry of `owner`.
    #[prost(uint64, tag = "3")]
    pub token: u64,
}

/// Releases a lock or leaves its queue; a released lock goes to the first live waiter.
#[derive(Clone, PartialEq, Message)]
pub struct LockRelease {
    /// Name of the lock.
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    /// The id of the holder or waiter; may be empty if the token is given.
    #[prost(bytes = "bytes", tag = "2")]
    pub owner: Bytes,
    /// The token of the grant; 0 means any grant or queue entry of `owner`.
    #[prost(uint64, tag = "3")]
    pub token: u64,
    /// Whether only to leave the queue, and never release a held lock. A cancelled waiter sets
    /// this, so that it cannot release a lock that its own retry was granted in the meantime.
    #[prost(bool, tag = "4")]
    pub queue_only: bool,
}

/// Returns the part of `owner` that identifies it, the client's random secret. An owner of twice
/// [`LOCK_SECRET_BYTES`] is the secret followed by a *mark*, a hash of the user's name. The mark
/// decides which user may see the secret, and is never compared here. No API stores one before the
/// cluster is upgraded to version 5.
pub fn lock_secret(owner: &[u8]) -> &[u8] {
    match owner.split_at_checked(LOCK_SECRET_BYTES) {
        Some((secret, mark)) if mark.len() == LOCK_SECRET_BYTES => secret,
        _ => owner,
    }
}

/// Returns the number by which a *guard*, a transaction's condition that a lock is still held,
/// identifies `owner`. It does not reveal the secret.
pub fn owner_hash(owner: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(lock_secret(owner))
}
