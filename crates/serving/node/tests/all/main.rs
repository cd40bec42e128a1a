//! Tests of the node through its public parts: the transport on simulated networks, the API
//! through real sockets of a node in this process. Clusters of such nodes are tested in `long`.
// Outside of a `#[test]` clippy does not see that this is test code.
#![allow(clippy::unwrap_used, clippy::disallowed_methods)]

mod addressed;
mod connections;
mod data;
mod etcd;
mod formats;
#[allow(dead_code)] // The programs `all` and `long` each use a part of it.
mod harness;
mod hot_keys;
mod initial_ttls;
mod intervals;
mod messages;
mod net;
mod rates;
mod refusals;
mod remote_leases;
mod rig;
mod scans;
mod sessions;
mod sizes;
mod totals;
mod transacting;
mod transactions;
mod transport;
