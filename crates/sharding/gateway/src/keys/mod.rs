//! Requests about keys and values: checked, split by range, and handed to the router.

mod folding;
mod pinned;
mod read;
mod scan;
mod transactions;
mod write;

use std::sync::Arc;

use crate::admission::Admission;
use crate::memory::AnswerMemory;
use crate::permissions::Authorizer;
use crate::router::Router;
use crate::timing::RequestTimer;
use crate::topology::Topology;
use crate::validation::Validator;

/// Serves reads, writes and scans of keys.
pub(crate) struct KvService {
    pub admission: Arc<Admission>,
    pub router: Arc<Router>,
    pub topology: Arc<Topology>,
    pub authorizer: Arc<Authorizer>,
    pub validator: Arc<Validator>,
    pub memory: Arc<AnswerMemory>,
    pub timer: Arc<RequestTimer>,
}
