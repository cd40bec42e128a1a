//! The basic types of Holdfast: identifiers, key hashes, the cluster map, and all limits.
//!
//! A *keyspace* is a named collection of keys. Each key is hashed to a *position* on a ring of 2^64
//! points. The keyspace is divided into *ranges*, its shards, each of which owns one *span* of the
//! ring and is replicated by one Raft group. Range 0, the *system range*, stores the cluster's own
//! metadata.
//!
//! Owns: the terms that all other crates use, every size limit with its unit, and the notation of
//! durations, sizes and other settings.
//! Must never know: protobuf, async, files, Raft.
//! Invariants:
//! * Identifiers are never reused; the newtypes keep them from being mixed up.
//! * The spans of one keyspace partition the ring.

mod duration;
mod evenness;
mod floor;
mod ids;
mod keys_digest;
pub mod limits;
mod map;
mod margin;
pub mod migration;
mod position;
mod prefix;
mod request_limits;
pub mod setting;
mod size;
mod span;

pub use duration::{DurationError, millis, parse_duration};
// Estimates from a sample the thousandths of a range that the smaller half of a split would get.
pub use evenness::smaller_half_milli;
// The revision at which a range continues after a restore, above all that clients may have seen.
pub use floor::revision_floor;
// A `RangeEpoch` increases with each split of a range, and a `StoreId` identifies a data directory.
pub use ids::{
    ClientId, ClusterId, KeyspaceId, LeaseId, LogIndex, NodeId, RangeEpoch, RangeId, ReplicaId,
    Revision, StoreId, Term,
};
pub use keys_digest::KeysDigest;
pub use map::{
    ClusterMap, Compaction, History, KeyspaceDescriptor, KeyspaceKind, KeyspaceLimits, MapError,
    NodeDescriptor, RangeDescriptor, ReplicaDescriptor, ReplicaRole, Splits, two_replicas_warning,
};
// The number of voters, and the zones, that a range can still lose without losing its quorum.
pub use margin::Margin;
pub use position::{hashed_part, position};
pub use prefix::prefix_end;
pub use request_limits::RequestLimits;
pub use size::{SIZE_UNITS, SizeError, parse_size};
pub use span::Span;

/// The keyspace of requests that name none.
pub const DEFAULT_KEYSPACE: &str = "default";
/// The default keyspace of the etcd v3 API.
pub const ETCD_KEYSPACE: &str = "etcd";
/// The keyspace of the system range; reserved, never created by users.
pub const SYSTEM_KEYSPACE: &str = "sys";
