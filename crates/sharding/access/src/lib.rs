//! Access to the cluster: who calls, what callers may do and how much, what is noted of calls.
//!
//! Owns: identities, users of the cluster ([`roles`]) and of etcd keyspaces ([`users`]), limits and
//! errors of requests, the rates of keyspaces ([`rates`]), the rule which web pages may call
//! ([`origin`]), the count of calls by key ([`hot_keys`]), the records of calls ([`audit`]).
//! Must never know: replicas, other nodes, the way of a call.
//! Invariants:
//! * While the cluster has users, a caller that is none may do nothing.
//! * No secret of a caller is logged or recorded.
//! * What a single request or caller makes a node keep in memory is bounded.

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
