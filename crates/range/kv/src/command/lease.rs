//! The log commands for leases. A *lease* is a renewable TTL that several keys and locks share.
//!
//! TTLs count in *range time*, the replicated clock that log entries carry.

use bytes::Bytes;
use prost::Message;

/// Creates a lease.
#[derive(Clone, PartialEq, Message)]
pub struct LeaseGrant {
    /// Its id (see `model::LeaseId`); never 0. Refused if it already exists.
    #[prost(fixed64, tag = "1")]
    pub id: u64,
    /// Its time to live, milliseconds of range time; every renewal restarts it.
    #[prost(uint64, tag = "2")]
    pub ttl_ms: u64,
    /// The user who grants it; empty if there is none. It is only stored. It is set only once all
    /// nodes support cluster version 5, because earlier replicas would store the lease without it.
    #[prost(bytes = "bytes", tag = "3")]
    pub owner: Bytes,
}

impl LeaseGrant {
    /// Returns the grant of a lease without an owner.
    pub fn new(id: u64, ttl_ms: u64) -> Self {
        Self { id, ttl_ms, owner: Bytes::new() }
    }
}

/// Restarts the time to live of leases; an expired lease stays expired.
#[derive(Clone, PartialEq, Message)]
pub struct Renew {
    #[prost(fixed64, repeated, tag = "1")]
    pub leases: Vec<u64>,
}

/// Revokes a lease: all its keys are removed in one revision, and its locks go to their next
/// waiters.
#[derive(Clone, PartialEq, Message)]
pub struct LeaseRevoke {
    #[prost(fixed64, tag = "1")]
    pub id: u64,
}
