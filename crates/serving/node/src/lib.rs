//! One node of the cluster: hosts many replicas in one process, and connects them to their peers.
//!
//! A *range* is a shard of a keyspace, replicated by one Raft group. Range 0 stores the cluster's
//! metadata, of which each node caches a copy as the *cluster map*. [`Node`] is the entry point.
//!
//! Owns: the local replicas and their threads, the transport between nodes, TLS, the node's
//! identity, configuration, metrics and audit log, and its start and graceful shutdown.
//! Must never know: what a key means, what range 0 says, etcd, HTTP.
//! Invariants:
//! * Nothing is served, refused or deleted because of a copy of the cluster map, which may be
//!   stale. Only the last step of splitting a range in two waits for the map.
//! * A directory that was wiped or rolled back never participates under its old identity.
//!
//! Modules, from the top down. Each uses only those that are listed after it:
//! * `lifecycle`: starts and stops a node, and wires the other modules together.
//! * [`metrics`], `loads`: measure the node, for Prometheus and for splits and balancing.
//! * [`registry`]: the local replicas, with their storage engines and their shared write-ahead log
//!   (the *journal*).
//! * [`peers`]: the transport between nodes.
//! * `audit`: writes the audit log.
//! * [`identity`]: detects nodes whose data was wiped, rolled back or cloned.
//! * `encryption`: TLS.
//! * [`config`]: the configuration.
//! * [`sealed`]: the format of the small files in the data directory.
//! * `recent`: percentiles of recent latencies.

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
pub use lifecycle::{DataDir, DataDirError, Node, Platform, StartError, clear_refusal};
