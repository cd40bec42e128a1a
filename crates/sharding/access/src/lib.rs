//! Access control for a node: authentication, authorization, limits and the audit log.
//!
//! Owns: identities, users of the cluster ([`roles`]) and of etcd keyspaces ([`users`]), limits and
//! errors of requests, the rate limits of keyspaces ([`rates`]), the check of cross-origin requests
//! ([`origin`]), request counts by key ([`hot_keys`]), audit records ([`audit`]).
//! Must never know: replicas, other nodes, how a request is routed.
//! Invariants:
//! * While the cluster has users, an unauthenticated caller may do nothing.
//! * No secret of a caller is logged or recorded.
//! * The memory that a single request or caller makes a node use is bounded.

pub mod arrivals;
pub mod audit;
pub mod auth;
mod call_history;
pub mod charges;
pub mod errors;
pub mod excerpt;
pub mod hot_keys;
mod interval;
pub mod limits;
pub mod lingering;
pub mod lock_owners;
pub mod origin;
pub mod rates;
mod reasons;
pub mod roles;
pub mod users;

pub use interval::Interval;
