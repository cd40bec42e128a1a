//! The log commands for basic writes: put, delete, range delete and increment.
//!
//! Each applies to one *range* (shard), and returns an *outcome*. An *entry* is a key with its
//! value and metadata. A *lease* is a renewable TTL that several keys share. TTLs count in *range
//! time*, the replicated clock that log entries carry. A field that requires a *cluster version*
//! may be set only once all nodes support that version.

use bytes::Bytes;
use prost::Message;

/// A condition for a put or delete.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Condition {
    /// The key does not exist.
    #[prost(message, tag = "10")]
    IfAbsent(()),
    /// The key's newest revision is this one; 0 means the key does not exist.
    #[prost(uint64, tag = "11")]
    IfRevision(u64),
    /// The key exists and has this value.
    #[prost(bytes = "bytes", tag = "12")]
    IfValue(Bytes),
}

/// Stores a value under a key.
#[derive(Clone, PartialEq, Message)]
pub struct Put {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    /// Time to live in milliseconds of range time; 0 means forever.
    #[prost(uint64, tag = "3")]
    pub ttl_ms: u64,
    /// The lease the key is attached to; 0 means none, and detaches the key from an earlier one.
    #[prost(fixed64, tag = "4")]
    pub lease: u64,
    /// Whether the outcome carries the entry that was replaced.
    #[prost(bool, tag = "5")]
    pub return_previous: bool,
    /// Whether the key keeps its expiry and lease, and so must exist. Requires cluster version 6.
    #[prost(bool, tag = "6")]
    pub keeps_expiry: bool,
    /// In a transaction without `return_previous`: whether the result has the replaced entry
    /// without its value. Requires cluster version 6.
    #[prost(bool, tag = "7")]
    pub returns_metadata: bool,
    /// Whether `ttl_ms` applies only if the put creates the key. An existing key keeps its expiry
    /// and lease. Requires cluster version 7.
    #[prost(bool, tag = "8")]
    pub is_initial_ttl: bool,
    /// In a transaction across ranges: whether the lease is in another range, where a
    /// [`LeaseStep`](super::LeaseStep) attaches the key. Requires cluster version 7.
    #[prost(bool, tag = "9")]
    pub has_remote_lease: bool,
    /// The condition; none means always.
    #[prost(oneof = "Condition", tags = "10, 11, 12")]
    pub condition: Option<Condition>,
}

/// Removes a key; removing a missing key succeeds and changes nothing.
#[derive(Clone, PartialEq, Message)]
pub struct Delete {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// Whether the outcome carries the entry that was removed.
    #[prost(bool, tag = "2")]
    pub return_previous: bool,
    /// The condition; none means always.
    #[prost(oneof = "Condition", tags = "10, 11, 12")]
    pub condition: Option<Condition>,
}

/// Removes all keys of `[start, end)` in one revision.
///
/// It removes at most [`RANGE_DELETE_KEYS_MAX`](holdfast_model::limits::RANGE_DELETE_KEYS_MAX) keys
/// and then reports that more are left; in a transaction it is refused instead, and nothing is
/// removed.
#[derive(Clone, PartialEq, Message)]
pub struct DeleteRange {
    /// First key.
    #[prost(bytes = "bytes", tag = "1")]
    pub start: Bytes,
    /// First key after the interval; empty means to the end of the range.
    #[prost(bytes = "bytes", tag = "2")]
    pub end: Bytes,
    /// Whether a transaction's result carries the removed entries (limited in size, see `Refusal`).
    #[prost(bool, tag = "3")]
    pub return_previous: bool,
}

/// Adds to a number stored as decimal text; a missing key counts as 0.
///
/// The key keeps its lease, and its expiry unless `ttl_ms` gives another.
#[derive(Clone, PartialEq, Message)]
pub struct Increment {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The number to add.
    #[prost(sint64, tag = "2")]
    pub delta: i64,
    /// Time to live in milliseconds of range time; 0 keeps the key's expiry.
    #[prost(uint64, tag = "3")]
    pub ttl_ms: u64,
    /// Whether `ttl_ms` applies only if the increment creates the key. Requires cluster version 7.
    #[prost(bool, tag = "4")]
    pub is_initial_ttl: bool,
}
