//! The key-value service: validates and authorizes reads, writes, scans and transactions, divides
//! them by range, and passes them to the router.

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
    pub router: Arc<Router>,
    pub transactions: Arc<TxnService>,
    pub topology: Arc<Topology>,
    pub authorizer: Arc<Authorizer>,
    pub validator: Arc<Validator>,
    pub memory: Arc<ResponseMemory>,
    pub timer: Arc<RequestTimer>,
    pub cluster: Arc<dyn ClusterAdmin>,
    pub observer: Arc<dyn Observer>,
    pub meter: Arc<Meter>,
}
