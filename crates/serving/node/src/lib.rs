//! Many replicas in one process: a node of the cluster.
//!
//! Owns: the registry of replicas and their threads ([`registry`]), the transport between nodes
//! ([`peers`]), the encryption of connections ([`Encryption`]), the node's identity, configuration,
//! metrics, audit log, orderly start and stop ([`Node`]).
//! Must never know: what a key means, what range 0 says, etcd, HTTP.
//! Invariants:
//! * Nothing is served, refused or deleted because of a copy of the cluster map. Only the end of
//!   a split waits for it.
//! * A directory that was wiped or rolled back never speaks under its old identity.

mod audit;
pub mod config;
mod encryption;
pub mod identity;
mod lifecycle;
mod loads;
pub mod metrics;
pub mod peers;
mod recent;
pub mod registry;
pub mod sealed;

pub use encryption::Encryption;
pub use holdfast_cluster::versions;
pub use lifecycle::{DataDir, DataDirError, Node, StartError, World, clear_refusal};
