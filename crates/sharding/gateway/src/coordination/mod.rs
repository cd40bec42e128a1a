//! The coordination service: sessions (which deduplicate retried writes), leases and locks.

mod leases;
mod listing;
mod locks;
mod sessions;

use std::sync::Arc;

use holdfast_env::Entropy;

use crate::admission::Admission;
use crate::permissions::Authorizer;
use crate::router::Router;
use crate::topology::Topology;
use crate::transactions::TxnService;
use crate::validation::Validator;

/// Serves sessions, leases and locks.
pub(crate) struct CoordinationService {
    /// Checks that a keyspace exists, and that the caller may use it.
    pub admission: Arc<Admission>,
    /// Sends each operation to a replica of its range (shard), and retries it.
    pub router: Arc<Router>,
    /// Handles the keys of a lease that are in other ranges.
    pub transactions: Arc<TxnService>,
    /// This node's view of the cluster: its nodes, keyspaces and ranges.
    pub topology: Arc<Topology>,
    /// Checks the caller's permissions.
    pub authorizer: Arc<Authorizer>,
    /// Checks requests against the size limits.
    pub validator: Arc<Validator>,
    pub entropy: Arc<dyn Entropy>,
}
