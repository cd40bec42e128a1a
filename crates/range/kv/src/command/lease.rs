//! The log commands for leases. A *lease* is a renewable TTL that several keys and locks share.
//!
//! TTLs count in *range time*, the replicated clock that log entries carry.

use bytes::Bytes;
use holdfast_model::{LeaseId, position};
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

/// A step of a transaction that connects a key with a lease, possibly of another range, or
/// separates them. No public API has it. Requires cluster version 7.
#[derive(Clone, PartialEq, Message)]
pub struct LeaseStep {
    #[prost(enumeration = "LeaseAction", tag = "1")]
    pub action: i32,
    /// The ID of the lease.
    #[prost(fixed64, tag = "2")]
    pub lease: u64,
    #[prost(bytes = "bytes", tag = "3")]
    pub key: Bytes,
}

/// The action of a [`LeaseStep`]. `Unbind` runs in the range of the key, and all others in that of
/// the lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum LeaseAction {
    /// Adds the key to the attachments of the lease, which must be live and not full.
    Attach = 0,
    /// Does the same for a key that already names the lease, even if the lease is full.
    Reattach = 1,
    /// Removes the key from the attachments. Its result counts whether it was among them.
    Detach = 2,
    /// Refuses the transaction unless the lease has ended or does not exist. It has no key.
    RequireEnded = 3,
    /// Deletes the key if it names the lease.
    Unbind = 4,
}

impl LeaseStep {
    /// Returns the step with these fields.
    pub fn new(action: LeaseAction, lease: LeaseId, key: Bytes) -> Self {
        Self { action: action.into(), lease: lease.0, key }
    }

    /// Returns the position on the hash ring whose range runs it.
    pub fn position(&self) -> u64 {
        match self.action() {
            LeaseAction::Unbind => position(&self.key),
            _ => LeaseId(self.lease).position(),
        }
    }
}

/// Completes a *sweep*, which has examined the keys of a lease in other ranges. If the lease has
/// ended and has no such key left, this removes it. Requires cluster version 7.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct EndSweep {
    /// The ID of the lease.
    #[prost(fixed64, tag = "1")]
    pub lease: u64,
}

/// Requests or completes a *repair*: a check of the range's keys against their leases in other
/// ranges, after a restore or a recovery. Requires cluster version 7.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Repair {
    /// The revision floor of that event. A range repairs once for each higher floor.
    #[prost(uint64, tag = "1")]
    pub floor: u64,
    /// Whether the range has completed the repair.
    #[prost(bool, tag = "2")]
    pub is_complete: bool,
}
