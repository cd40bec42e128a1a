//! The coordination service: sessions (which deduplicate retried writes), leases and locks.

mod leases;
mod listing;
mod locks;
mod sessions;

use std::sync::Arc;

use holdfast_env::Entropy;

use crate::admission::Admission;
use crate::memory::ResponseMemory;
use crate::permissions::Authorizer;
use crate::router::Router;
use crate::topology::Topology;
use crate::validation::Validator;

/// Serves sessions, leases and locks.
pub(crate) struct CoordinationService {
    /// Checks that a keyspace exists, and that the caller may use it.
    pub admission: Arc<Admission>,
    pub router: Arc<Router>,
    pub topology: Arc<Topology>,
    pub authorizer: Arc<Authorizer>,
    pub validator: Arc<Validator>,
    pub memory: Arc<ResponseMemory>,
    pub entropy: Arc<dyn Entropy>,
}
