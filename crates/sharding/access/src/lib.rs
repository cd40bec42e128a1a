//! Access control for a node: authentication, authorization, limits and the audit log.
//!
//! Less obvious modules: `arrivals` bounds the memory of requests that are still being received.
//! `charges` computes what an operation costs against a rate limit. `excerpt` shortens the input
//! that errors quote. `lingering` delays the close of an HTTP connection whose request was rejected
//! early. `lock_owners` hides the secret of a lock from other users. `reasons` identifies the
//! errors of other nodes. An *etcd keyspace* is a collection of keys that appears to its clients as
//! a separate etcd cluster.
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
pub mod charges;
pub mod errors;
pub mod excerpt;
pub mod hot_keys;
mod interval;
pub mod limits;
pub mod lingering;
pub mod lock_owners;
pub mod metered;
pub mod origin;
pub mod rates;
mod reasons;
mod request_history;
pub mod roles;
pub mod users;

pub use interval::Interval;
