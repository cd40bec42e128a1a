//! The measurements of each keyspace, from which the client APIs and the node render metrics.
//!
//! `activity` has the request counters of each keyspace. `figures` has the current state of the
//! node's host, disk, links to peers and replicas. A *range* is a shard; an idle one stops its own
//! heartbeats.
//!
//! Invariants:
//! * Only keyspaces in the cluster map have counters, and only after a client has used them here.
//! * A request counts only if its caller is known to have access to the keyspace, or it succeeds.
//! * Reading a measurement sends no message, so it never wakes an idle range.

mod activity;
mod figures;
mod histogram;

pub use activity::{Activities, Activity, Attribution, CODES, MethodCounts, RequestCounts, usage};
pub use figures::{DiskFigures, HostFigures, LinkFigures, MemberFigures};
pub use histogram::{Distribution, Histogram, REQUEST_BOUNDS};
pub use holdfast_replica::LogTraffic;
