//! The administrative service: authorizes and validates requests about the cluster, and then passes
//! them to the `cluster` crate.

mod changes;
mod counting;
mod cuts;
mod inspection;
mod tenants;
mod users;
pub(crate) mod validation;

use std::sync::Arc;

use holdfast_env::{Clock, Entropy};

use crate::admission::Admission;
use crate::auditing::Auditor;
use crate::disk::DiskReader;
use crate::local::HotKeyCounter;
use crate::meter::Meter;
use crate::permissions::Authorizer;
use crate::topology::Topology;
use crate::types::{ApiError, CallContext, ClusterAdmin, Observer};

pub(crate) use changes::Scope;
pub(crate) use counting::{CountPermits, KeyCounter};
pub(crate) use users::steps_of;

/// Serves administration and the status of the cluster.
pub(crate) struct AdminService {
    /// Checks that a keyspace exists, and that the caller may use it.
    pub admission: Arc<Admission>,
    /// This node and its view of the cluster.
    pub topology: Arc<Topology>,
    pub authorizer: Arc<Authorizer>,
    /// Writes the audit log.
    pub auditor: Arc<Auditor>,
    /// Runs reads on threads that may wait for the disk.
    pub disk: Arc<DiskReader>,
    /// Counts this node's requests by key.
    pub hot_keys: Arc<HotKeyCounter>,
    /// Executes the requests; the `cluster` crate implements it.
    pub cluster: Arc<dyn ClusterAdmin>,
    /// Supplies the node's metrics.
    pub observer: Arc<dyn Observer>,
    /// Counts requests by keyspace.
    pub meter: Arc<Meter>,
    pub entropy: Arc<dyn Entropy>,
    pub clock: Arc<dyn Clock>,
}

impl AdminService {
    /// Authorizes a read of data that only administrators may see. Rejections are audited.
    fn allow_admin_read(&self, call: &CallContext, method: &'static str) -> Result<(), ApiError> {
        self.auditor.record_if_denied(call, method, self.authorizer.require_cluster_admin(call))
    }
}
