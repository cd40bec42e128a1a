//! The measurements of each keyspace, from which the client APIs and the node render metrics.
//!
//! Invariants:
//! * Only keyspaces in the cluster map have counters, and only after a client has used them here.
//! * A request counts only if its caller is known to have access to the keyspace, or it succeeds.
//! * Reading a measurement sends no message, so it never wakes an idle range.

mod activity;
mod figures;
mod histogram;

pub use activity::{Activities, Activity, Attribution, CODES, MethodCounts, RequestCounts};
pub use figures::{DiskFigures, HostFigures, LinkFigures, MemberFigures};
pub use histogram::{Distribution, Histogram, REQUEST_BOUNDS};
pub use holdfast_replica::LogTraffic;
