//! A node from start to stop.
//!
//! Owns: the order in which the parts come up and go down, the listening sockets, the data
//! directory as a whole.
//! Must never know: what the parts do.
//! Invariants:
//! * Addresses are bound before the data is opened: a taken port costs nothing.
//! * Nothing is sent to peers before the boot counter on disk was raised.
//! * The node neither votes, acknowledges nor serves before its peers were asked to accept it.
//! * When `shutdown` returns, no task of the node runs and the journal is drained.

mod data_dir;
mod files;
mod formats;
mod introduce;
mod listen;
mod local;
mod options;
mod parts;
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
    /// A small file in it cannot be read.
    #[error(transparent)]
    File(#[from] SealedError),
    /// Journal or replicas cannot be opened.
    #[error(transparent)]
    Registry(#[from] RegistryError),
    /// An address cannot be bound.
    #[error("cannot listen on {address} ({key})")]
    Bind {
        /// The configuration key.
        key: &'static str,
        /// The address.
        address: String,
        /// The error; usually another process holds the port.
        source: std::io::Error,
    },
    /// The directory is outdated or a copy, or its node was removed. The cluster continues without
    /// it; see [`clear_refusal`].
    #[error("{0}")]
    Refused(String),
    /// The cluster is at a version that this program does not support. Start a newer one.
    #[error("{0}")]
    Outdated(String),
    /// The other nodes reach this one neither at its former address nor at the new one. Start it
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
    /// `--single` does not fit the data or the configuration.
    #[error("--single: {0}")]
    Single(String),
    /// The system provides no threads, or the build is broken.
    #[error("{0}")]
    System(String),
}

/// The platform that a node runs on, and the adapters it serves besides its own API.
#[derive(Clone)]
pub struct World {
    /// Files, clocks, randomness.
    pub environment: Environment,
    /// The network.
    pub net: Arc<dyn Net>,
    /// The encryption of connections over it.
    pub encryption: Encryption,
    /// Runs the work that waits for a disk or never ends.
    pub workers: Workers,
    /// Ends the process.
    pub fatal: Fatal,
    /// Other protocols on the client port.
    pub adapters: Vec<grpc::Adapter>,
    /// Further client ports.
    pub more_ports: Vec<grpc::ClientPort>,
    /// Settings for the users of keyspaces.
    pub users: users::Settings,
    /// The newest cluster version that the node supports: `versions::NEWEST`, or less if a test
    /// needs an older program.
    pub newest_version: u32,
}

/// A running node.
pub struct Node {
    config: Config,
    identity: Arc<Identity>,
    system: Arc<System>,
    registry: Registry,
    transport: Transport,
    gateway: Gateway,
    /// The same gateway, kept alive for the system part, which holds it weakly.
    kv: Arc<dyn Kv>,
    /// The same for leases.
    leases: Arc<dyn Lease>,
    metrics: Arc<Metrics>,
    map: Arc<MapCache>,
    tasks: Tasks,
    clients: Tasks,
    reactors: Reactors,
    pool: Pool,
    transfer_pool: Pool,
    stopping: Pool,
    client_address: SocketAddr,
    /// Whether the audit log has to go on in another file.
    is_audit_moved: Arc<AtomicBool>,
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

    /// Whether it can be used.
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

    /// Whether its reactors answer: replicas and connections run on them.
    ///
    /// # Errors
    /// Names a reactor that does not answer.
    pub fn liveness(&self) -> impl Future<Output = Result<(), String>> + Send + 'static {
        self.gateway.liveness()
    }

    /// Returns the reactors on which its replicas and connections run.
    pub fn reactors(&self) -> &Reactors {
        &self.reactors
    }

    /// Returns its metrics.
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

    /// Makes the audit log go on in another file of the same name, after its own was renamed.
    pub fn reopen_audit_log(&self) {
        self.is_audit_moved.store(true, Ordering::Relaxed);
    }

    /// The configuration it runs with.
    pub fn config(&self) -> &Config {
        &self.config
    }
}
