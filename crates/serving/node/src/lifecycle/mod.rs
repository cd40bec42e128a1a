//! Starts and stops a [`Node`].
//!
//! A start has three steps. `prepare` creates the threads, binds the sockets and opens the data
//! directory. `start` builds the components with the constructors in `components`. `introduce` asks
//! the peers whether they accept this node; only then are clients served.
//!
//! Owns: the order in which the components start and stop, the listening sockets, the data
//! directory as a whole.
//! Must never know: what the components do.
//! Invariants:
//! * Addresses are bound before the data is opened, so a port that is in use fails the start early.
//! * Nothing is sent to peers before the boot counter (the number of starts) was raised on disk.
//! * The node neither votes, acknowledges nor serves before its peers were asked to accept it.
//! * When `shutdown` returns, no task of the node runs and the write-ahead log is drained.

mod components;
mod data_dir;
mod files;
mod formats;
mod introduce;
mod listen;
mod local;
mod options;
mod ports;
mod prepare;
mod refusal;
mod start;
mod stop;

use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_cluster::System;
use holdfast_gateway::api::{Gateway, Kv, Lease};
use holdfast_gateway::{MapCache, users};
use holdfast_grpc as grpc;
use holdfast_runtime::net::Net;
use holdfast_runtime::{Pool, Reactors, Tasks, Workers};
use holdfast_wire::v1;

use crate::config::Config;
use crate::encryption::Encryption;
use crate::identity::Identity;
use crate::metrics::Metrics;
use crate::peers::Transport;
use crate::registry::{Environment, Fatal, Registry, RegistryError};
use crate::sealed::SealedError;

pub use data_dir::{DataDir, DataDirError};
pub use refusal::clear_refusal;

/// The reason why a node does not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// A command for an existing node was given a directory without one.
    #[error("{0} is not the data directory of a node; check --config or --data-dir")]
    NoNode(std::path::PathBuf),
    /// A small file of the data directory, such as `IDENTITY`, cannot be read.
    #[error(transparent)]
    File(#[from] SealedError),
    /// The write-ahead log or the replicas cannot be opened.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// An address cannot be bound.
    #[error("cannot listen on {address} ({key})")]
    Bind {
        /// The configuration key.
        key: &'static str,
        address: String,
        /// Usually, another process holds the port.
        source: std::io::Error,
    },
    /// The peers have refused this node, because its data directory was rolled back or copied, or
    /// the node was removed. The refusal is stored until [`clear_refusal`] deletes it.
    #[error("{0}")]
    Refused(String),
    /// The cluster is at a version that this binary does not support. Start a newer one.
    #[error("{0}")]
    Outdated(String),
    /// The other nodes reach this one neither at its previous address nor at the new one. Start it
    /// with an address at which they do.
    #[error(
        "the other nodes know this node as {known} and cannot reach it at its new peer address \
         {given}; correct listen.peer or advertise.peer"
    )]
    Moved {
        /// The address that the cluster has.
        known: String,
        /// The configured address.
        given: String,
    },
    /// The data directory belongs to another cluster than the configured one.
    #[error(
        "the data directory belongs to cluster {found}, but cluster.id is {expected}; correct \
         cluster.id or node.data_dir"
    )]
    OtherCluster {
        /// The cluster of the data directory.
        found: holdfast_model::ClusterId,
        /// The configured cluster.
        expected: holdfast_model::ClusterId,
    },
    /// `--single`, which bootstraps a one-node cluster, does not fit the data or the configuration.
    #[error("--single: {0}")]
    Single(String),
    /// Threads or other resources of the operating system are unavailable, or the build is broken.
    #[error("{0}")]
    System(String),
}

/// The platform that a node runs on, and its *adapters*: the protocols, such as etcd's, that it
/// serves besides its own API.
#[derive(Clone)]
pub struct Platform {
    /// Files, clocks, randomness.
    pub environment: Environment,
    pub net: Arc<dyn Net>,
    pub encryption: Encryption,
    /// Creates the threads for blocking and long-running work.
    pub workers: Workers,
    /// Exits the process after a fatal error.
    pub fatal: Fatal,
    /// Other protocols on the client port.
    pub adapters: Vec<grpc::Adapter>,
    /// Additional client ports.
    pub more_ports: Vec<grpc::ClientPort>,
    /// Settings for the users of keyspaces.
    pub users: users::Settings,
    /// The newest cluster version that the node supports: `versions::NEWEST`, or less if a test
    /// imitates an older binary.
    pub newest_version: u32,
}

/// A running node.
pub struct Node {
    config: Config,
    identity: Arc<Identity>,
    /// The cluster's control loops.
    system: Arc<System>,
    /// The local replicas.
    registry: Registry,
    transport: Transport,
    /// Routes client requests to their replicas.
    gateway: Gateway,
    /// The gateway again. This keeps it alive for `system`, which holds only a weak reference.
    kv: Arc<dyn Kv>,
    /// The same for leases.
    leases: Arc<dyn Lease>,
    metrics: Arc<Metrics>,
    map: Arc<MapCache>,
    tasks: Tasks,
    /// The tasks that serve the client ports. They stop before the other `tasks`.
    clients: Tasks,
    reactors: Reactors,
    pool: Pool,
    transfer_pool: Pool,
    /// A thread for the blocking steps of the shutdown.
    shutdown_pool: Pool,
    client_address: SocketAddr,
    /// Set when the audit log has been rotated, and must be reopened.
    is_audit_rotated: Arc<AtomicBool>,
    _data_dir: DataDir,
}

impl std::fmt::Debug for Node {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Node").field("id", &self.system.own.id()).finish_non_exhaustive()
    }
}

impl Node {
    /// Returns the node's identity, replicas and connections.
    pub fn status(&self) -> v1::StatusResponse {
        self.system.health.status()
    }

    /// Checks whether the node is ready to serve requests.
    ///
    /// # Errors
    /// The problem of the first check that fails.
    pub fn readiness(&self) -> Result<(), String> {
        self.system.health.readiness()
    }

    /// Returns the checks behind [`Node::readiness`] by name, each with its problem if it fails.
    pub fn checks(&self) -> Vec<(&'static str, Result<(), String>)> {
        self.system.health.checks()
    }

    /// Returns the problems that keep it from doing all of its work, a sentence each.
    pub fn problems(&self) -> Vec<String> {
        self.system.health.problems()
    }

    /// Returns its problems, the ranges that cannot be written through it, and its warnings.
    pub fn remarks(&self) -> Vec<String> {
        self.system.health.remarks()
    }

    /// Checks that the reactor threads, which run the replicas and connections, are responsive.
    ///
    /// # Errors
    /// Names a reactor that does not respond.
    pub fn liveness(&self) -> impl Future<Output = Result<(), String>> + Send + 'static {
        self.gateway.liveness()
    }

    /// Returns the reactors on which its replicas and connections run.
    pub fn reactors(&self) -> &Reactors {
        &self.reactors
    }

    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.metrics
    }

    /// Its API, for adapters in the same process.
    pub fn gateway(&self) -> &Gateway {
        &self.gateway
    }

    /// The replicas it hosts.
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Its copy of the map.
    pub fn map(&self) -> &Arc<MapCache> {
        &self.map
    }

    /// Returns the address at which clients reach it, with the port that was picked.
    pub fn client_address(&self) -> SocketAddr {
        self.client_address
    }

    /// Reopens the audit log at its configured path, after log rotation has renamed the file.
    pub fn reopen_audit_log(&self) {
        self.is_audit_rotated.store(true, Ordering::Relaxed);
    }

    /// The configuration it runs with.
    pub fn config(&self) -> &Config {
        &self.config
    }
}
