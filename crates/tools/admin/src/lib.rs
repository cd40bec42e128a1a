//! Administration of a cluster from outside: its certificates, requests to single nodes, health.
//!
//! Owns: `holdfast cert`, the process-wide TLS settings and authentication token, requests that go
//! to one named node instead of through the SDK, the definition of a healthy cluster.
//! Must never know: other commands, how a server works inside.
//! Invariants:
//! * The token, the endpoints and the encrypted network of a process are each set at most once.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod cert;
pub mod health;
pub mod network;
mod requests;
mod search;

pub use requests::{
    FetchedMap, Member, channel, cluster_at, connect, fetch_map, first_of, map, map_of, moves,
    show, status, with_token, within,
};
pub use search::use_endpoints;
