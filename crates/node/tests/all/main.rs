//! Tests of the node through its public parts: the transport on simulated networks, the API
//! through real sockets of nodes in this process.
// Outside of a `#[test]` clippy does not see that this is test code.
#![allow(missing_docs, clippy::unwrap_used, clippy::disallowed_methods)]

mod addressed;
mod checks;
mod cluster;
mod connections;
mod coordination;
mod data;
mod etcd;
mod formats;
mod harness;
mod hot_keys;
mod idle;
mod joining;
mod moves;
mod net;
mod outside;
mod refusals;
mod returning;
mod rig;
mod roles;
mod scans;
mod sizes;
mod totals;
mod transport;
mod users;
mod watches;
