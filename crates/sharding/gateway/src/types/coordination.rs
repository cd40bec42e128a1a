//! The requests, responses and service traits of sessions, leases and locks.
//!
//! A *session* lets a range recognize a retried write. A *lease* is a renewable TTL that several
//! keys share. *Range time* is the replicated clock by which leases and locks expire.
//!
//! A *range* is a shard, which owns an arc of the *ring* of key hashes. A `SessionTag` identifies a
//! write within its session.

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_model::{ClientId, LeaseId, RangeId, position};

use super::{ApiFuture, ApiResponse, CallContext, ReadOptions, SessionTag};

/// A session of one range.
#[derive(Clone, Debug)]
pub struct SessionInRange {
    /// Keyspace; empty = `default`.
    pub keyspace: String,
    pub range: RangeId,
    pub client: ClientId,
    /// For a keep-alive: the lowest sequence number that has no response yet; 0 = unchanged.
    pub watermark: u64,
}

/// A session in the range of a key or lease, for clients that do not know the ranges.
#[derive(Clone, Debug)]
pub struct SessionByKey {
    /// Keyspace; empty = `default`.
    pub keyspace: String,
    /// The key or lease that selects the range.
    pub subject: SessionSubject,
    pub client: ClientId,
}

/// Selects the range of a session. Neither the key nor the lease has to exist.
#[derive(Clone, Debug)]
pub enum SessionSubject {
    /// The range of a key.
    Key(Bytes),
    /// The range of a lease.
    Lease(LeaseId),
}

impl SessionSubject {
    /// Returns its position on the ring.
    pub(crate) fn position(&self) -> u64 {
        match self {
            Self::Key(key) => position(key),
            Self::Lease(id) => id.position(),
        }
    }
}

/// Exactly-once sessions of a range.
pub trait Session: Send + Sync + 'static {
    /// Opens a session; returns how long it may stay idle, milliseconds of range time. Idempotent.
    fn open<'a>(
        &'a self,
        call: &'a CallContext,
        session: SessionInRange,
    ) -> ApiFuture<'a, ApiResponse<u64>>;

    /// Like [`Session::open`]; the header of the response has the range.
    fn open_for<'a>(
        &'a self,
        call: &'a CallContext,
        session: SessionByKey,
    ) -> ApiFuture<'a, ApiResponse<u64>>;

    /// Keeps an idle session from ending.
    fn keep_alive<'a>(
        &'a self,
        call: &'a CallContext,
        session: SessionInRange,
    ) -> ApiFuture<'a, ApiResponse<u64>>;

    /// Ends a session; its id is never opened again in that range.
    fn close<'a>(
        &'a self,
        call: &'a CallContext,
        session: SessionInRange,
    ) -> ApiFuture<'a, ApiResponse<u64>>;
}

/// Grants a lease.
#[derive(Clone, Debug)]
pub struct LeaseGrant {
    /// Keyspace; empty = `default`.
    pub keyspace: String,
    /// Time to live, milliseconds.
    pub ttl_ms: u64,
    /// The lease is placed in the range of this key; may be empty if the keyspace has one range.
    pub key: Bytes,
    /// The requested id; 0 = the node chooses.
    pub id: LeaseId,
    /// Makes the grant happen exactly once.
    pub session: Option<SessionTag>,
}

/// The remaining time of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseRemaining {
    /// The lease.
    pub id: LeaseId,
    /// Remaining time according to the log, milliseconds; 0 = the lease does not exist (any more).
    pub ttl_ms: u64,
    /// The time to live it was granted with, milliseconds; 0 likewise.
    pub granted_ms: u64,
}

/// A lease in a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListedLease {
    /// The lease.
    pub id: LeaseId,
    /// The time to live it was granted with, milliseconds.
    pub ttl_ms: u64,
    /// Range time of its expiry, milliseconds.
    pub expires_at_ms: u64,
}

/// A lease as a read sees it.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LeaseState {
    /// The time to live it was granted with, milliseconds.
    pub ttl_ms: u64,
    /// Range time of its expiry, in milliseconds. The remaining time is this minus the clock in the
    /// response's header.
    pub expires_at_ms: u64,
    /// Its keys, if they were requested.
    pub keys: Vec<Bytes>,
}

/// Leases, which keep keys alive as long as clients renew them.
pub trait Lease: Send + Sync + 'static {
    /// Grants a lease.
    fn grant<'a>(
        &'a self,
        call: &'a CallContext,
        request: LeaseGrant,
    ) -> ApiFuture<'a, ApiResponse<kv::LeaseOutcome>>;

    /// Renews a lease for its full time to live. Renewals of many leases share a log entry.
    fn renew<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
        id: LeaseId,
    ) -> ApiFuture<'a, ApiResponse<LeaseRemaining>>;

    /// Revokes a lease and deletes its keys in one revision.
    fn revoke<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
        id: LeaseId,
        session: Option<SessionTag>,
    ) -> ApiFuture<'a, ApiResponse<kv::LeaseOutcome>>;

    /// Returns the state of a lease; `None` if it does not exist.
    fn get_lease<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
        id: LeaseId,
        keys: bool,
    ) -> ApiFuture<'a, ApiResponse<Option<LeaseState>>>;

    /// Lists at most `limit` leases with ids above `after`, by id, in a keyspace of one range.
    fn leases<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
        after: LeaseId,
        limit: usize,
    ) -> ApiFuture<'a, ApiResponse<Vec<ListedLease>>>;

    /// Lists at most `limit` leases of any keyspace with ids above `after`, by id, with their
    /// remaining time; also returns whether there may be more.
    fn remaining<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
        after: LeaseId,
        limit: usize,
    ) -> ApiFuture<'a, ApiResponse<(Vec<LeaseRemaining>, bool)>>;
}

/// A lock and the owner that a request acts for.
#[derive(Clone, Debug)]
pub struct LockName {
    /// Keyspace; empty = `default`.
    pub keyspace: String,
    /// Name; `{tag}` works as in keys.
    pub name: Bytes,
    /// Identifies the acquirer.
    pub owner: Bytes,
}

/// Takes a lock, or waits for it.
#[derive(Clone, Debug)]
pub struct LockAcquire {
    /// The lock and its future owner. A retry by the same owner gets the same response.
    pub lock: LockName,
    /// TTL in milliseconds of the lock and of the queue entry, without a keep-alive.
    pub ttl_ms: u64,
    /// Whether to stay in the queue until the lock is granted or the deadline passes. The entry is
    /// kept alive while the request is open, and removed when the request is dropped.
    pub wait: bool,
    /// Text that clients see when they inspect the lock.
    pub value: Bytes,
}

/// The result of a [`LockAcquire`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockAcquired {
    /// The fencing token; 0 = not acquired.
    pub token: u64,
    /// The current state of the lock.
    pub state: kv::LockState,
}

/// Renews a held lock.
#[derive(Clone, Debug)]
pub struct LockKeepAlive {
    /// The lock and its owner.
    pub lock: LockName,
    /// The token of the grant.
    pub token: u64,
}

/// Releases a lock.
#[derive(Clone, Debug)]
pub struct LockRelease {
    /// The lock and its owner, which holds it or waits for it.
    pub lock: LockName,
    /// The token of the grant; 0 = also leave the queue.
    pub token: u64,
}

/// Lists held locks by name.
#[derive(Clone, Debug, Default)]
pub struct LockList {
    /// Keyspace; empty = `default`.
    pub keyspace: String,
    /// The first bytes of their names; may be empty.
    pub prefix: Bytes,
    /// Only names after this one; empty = from the first.
    pub after: Bytes,
    /// Maximum number of locks; fewer may be returned although there are more.
    pub limit: usize,
}

/// A lock in a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedLock {
    pub name: Bytes,
    pub state: kv::LockState,
    /// The remaining time of its holder, milliseconds.
    pub ttl_ms: u64,
}

/// Part of a list of locks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListedLocks {
    /// The locks, by name.
    pub locks: Vec<ListedLock>,
    /// Whether there may be more after the last one.
    pub more: bool,
}

/// Locks with fencing tokens.
pub trait Lock: Send + Sync + 'static {
    /// Takes a lock.
    fn acquire<'a>(
        &'a self,
        call: &'a CallContext,
        request: LockAcquire,
    ) -> ApiFuture<'a, ApiResponse<LockAcquired>>;

    /// Renews a held lock for its full time to live; returns the remaining time, milliseconds.
    fn keep_alive<'a>(
        &'a self,
        call: &'a CallContext,
        request: LockKeepAlive,
    ) -> ApiFuture<'a, ApiResponse<u64>>;

    /// Releases a lock; returns whether the owner held it or waited for it.
    fn release<'a>(
        &'a self,
        call: &'a CallContext,
        request: LockRelease,
    ) -> ApiFuture<'a, ApiResponse<bool>>;

    /// Returns the state of a lock.
    fn inspect<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
        name: Bytes,
        read: ReadOptions,
    ) -> ApiFuture<'a, ApiResponse<kv::LockState>>;

    /// Lists held locks. All nodes that may serve the request must support it.
    fn list<'a>(
        &'a self,
        call: &'a CallContext,
        request: LockList,
    ) -> ApiFuture<'a, ApiResponse<ListedLocks>>;
}
