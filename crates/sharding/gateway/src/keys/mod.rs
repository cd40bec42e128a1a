//! The key-value service: validates and authorizes reads, writes, scans and transactions, divides
//! them by range, and passes them to the router.
//!
//! A *keyspace* is a named set of keys, and a *range* is one of its shards. The less obvious
//! modules:
//! * `distant_leases` explains why a key cannot join a lease before cluster version 7.
//! * `guarded` has the writes that apply only while the client holds a lock.
//! * `pinned` has the conditional writes whose expected revision is valid only in a given range.
//! * `remote_leases` has the puts whose lease may be in another range.
//! * `snapshot` finds a revision of each range such that together they show one moment.

mod distant_leases;
mod guarded;
mod pinned;
mod read;
mod remote_leases;
mod scan;
mod snapshot;
mod transactions;
mod write;

use std::sync::Arc;

use bytes::Bytes;
use holdfast_model::{KeyspaceId, Span};

use crate::admission::Admission;
use crate::meter::Meter;
use crate::permissions::Authorizer;
use crate::router::Router;
use crate::shared_reads::SharedReads;
use crate::timing::RequestTimer;
use crate::topology::Topology;
use crate::transactions::{AtomicRead, TxnService};
use crate::types::{ClusterAdmin, HistoryPoint, Observer};
use crate::validation::Validator;

pub(crate) use distant_leases::DistantLease;

/// The reads that the concurrent requests of a node share, such as those of all followers of a
/// prefix.
#[derive(Default)]
pub(crate) struct SharedKeyReads {
    /// Transactions that only compare intervals, by their encoding.
    compares: SharedReads<(KeyspaceId, Vec<u8>), Option<AtomicRead>>,
    /// The points of snapshots of busy keys, by their interval.
    snapshots: SharedReads<(KeyspaceId, Bytes, Bytes), SpanPoints>,
}

/// The point of each range, with its span.
type SpanPoints = Vec<(Span, HistoryPoint)>;

/// Serves reads, writes and scans of keys.
pub(crate) struct KvService {
    pub shared: Arc<SharedKeyReads>,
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
