//! The key-value service: validates and authorizes reads, writes, scans and transactions, divides
//! them by range, and passes them to the router.
//!
//! A *range* is one shard of a keyspace.

mod atomic_read;
mod distant_leases;
mod guarded;
mod pinned;
mod read;
mod scan;
mod snapshot;
mod transactions;
mod write;

use std::sync::Arc;

use crate::admission::Admission;
use crate::memory::ResponseMemory;
use crate::meter::Meter;
use crate::permissions::Authorizer;
use crate::router::Router;
use crate::timing::RequestTimer;
use crate::topology::Topology;
use crate::transactions::TxnService;
use crate::types::{ClusterAdmin, Observer};
use crate::validation::Validator;

pub(crate) use distant_leases::DistantLease;

/// Serves reads, writes and scans of keys.
pub(crate) struct KvService {
    /// Checks that a keyspace exists, and that the caller may use it.
    pub admission: Arc<Admission>,
    /// Sends an operation to a replica of its range, on this node or another.
    pub router: Arc<Router>,
    pub transactions: Arc<TxnService>,
    /// Finds the range of a key.
    pub topology: Arc<Topology>,
    pub authorizer: Arc<Authorizer>,
    /// Checks the size limits of requests.
    pub validator: Arc<Validator>,
    /// The memory budget that large responses share.
    pub memory: Arc<ResponseMemory>,
    pub timer: Arc<RequestTimer>,
    /// The cluster's control plane.
    pub cluster: Arc<dyn ClusterAdmin>,
    /// Receives every finished request, for the metrics.
    pub observer: Arc<dyn Observer>,
    /// Finds the counters to which a request is charged.
    pub meter: Arc<Meter>,
}
