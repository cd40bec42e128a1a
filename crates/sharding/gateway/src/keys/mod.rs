//! The key-value service: validates and authorizes reads, writes, scans and transactions, divides
//! them by range, and passes them to the router.
//!
//! A *keyspace* is a named set of keys, and a *range* is one of its shards. The less obvious
//! modules:
//! * `atomic_read` runs read-only transactions across ranges without two-phase commit.
//! * `distant_leases` explains why a key's hash is too far from a lease's to attach the key to it.
//! * `guarded` has the writes that apply only while the client holds a lock.
//! * `pinned` has the conditional writes whose expected revision is valid only in a given range.
//! * `snapshot` finds a revision of each range such that together they show one moment.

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
    /// Runs the two-phase commit of transactions across ranges.
    pub transactions: Arc<TxnService>,
    /// Finds the range of a key.
    pub topology: Arc<Topology>,
    /// Checks the caller's permissions for keys.
    pub authorizer: Arc<Authorizer>,
    /// Checks the size limits of requests.
    pub validator: Arc<Validator>,
    /// Records latencies, and logs slow requests.
    pub timer: Arc<RequestTimer>,
    /// The cluster's control plane.
    pub cluster: Arc<dyn ClusterAdmin>,
    /// Receives every finished request, for the metrics.
    pub observer: Arc<dyn Observer>,
    /// Finds the keyspace's metric counters to which a request is charged.
    pub meter: Arc<Meter>,
}
