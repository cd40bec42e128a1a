//! The etcd API on a node in this process, called by generated clients.
//!
//! Single requests whose responses must equal etcd's belong in `tests/conformance/scripts`.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod audit;
mod cluster_users;
mod elections;
mod gateway;
mod harness;
mod health;
mod http2;
mod imports;
mod json;
mod keys;
mod keyspaces;
mod leases;
mod limits;
mod locks;
mod maintenance;
mod metrics;
mod operators;
mod quotas;
mod refusals;
mod users;
mod waits;
mod watches;
