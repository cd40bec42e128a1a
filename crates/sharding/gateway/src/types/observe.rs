//! The interface through which the gateway reports finished requests to metrics.
//!
//! The *gateway* routes client requests to *ranges*, the shards of a keyspace (a named collection
//! of keys).

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use holdfast_replica::ReadLevel;
use holdfast_wire::v1;
use tonic::Code;

use crate::monitoring::{Activities, HostFigures};

/// The kinds of requests that metrics and logs distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Operation {
    Get,
    Put,
    Delete,
    Increment,
    Txn,
    BatchGet,
    BatchWrite,
    Scan,
    Watch,
    Session,
    Lease,
    Lock,
    Cluster,
}

impl Operation {
    /// Every kind, for registering metrics before the first request.
    pub const ALL: [Self; 13] = [
        Self::Get,
        Self::Put,
        Self::Delete,
        Self::Increment,
        Self::Txn,
        Self::BatchGet,
        Self::BatchWrite,
        Self::Scan,
        Self::Watch,
        Self::Session,
        Self::Lease,
        Self::Lock,
        Self::Cluster,
    ];

    /// Its name as a metric label.
    pub fn name(self) -> &'static str {
        match self {
            Self::Get => "get",
            Self::Put => "put",
            Self::Delete => "delete",
            Self::Increment => "increment",
            Self::Txn => "txn",
            Self::BatchGet => "batch_get",
            Self::BatchWrite => "batch_write",
            Self::Scan => "scan",
            Self::Watch => "watch",
            Self::Session => "session",
            Self::Lease => "lease",
            Self::Lock => "lock",
            Self::Cluster => "cluster",
        }
    }
}

/// A read level's name as a metric label.
pub fn level_name(level: ReadLevel) -> &'static str {
    match level {
        ReadLevel::Linearizable => "linearizable",
        ReadLevel::Lease => "lease",
        ReadLevel::Follower => "follower",
    }
}

/// An event of transactions across ranges, or of *snapshot* reads, which see several ranges at one
/// instant.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TxnEvent {
    /// A run of two-phase commit (an *attempt*) that this node coordinates has committed.
    Committed,
    /// Such an attempt was aborted in favor of a conflicting request.
    Conflict,
    /// Such an attempt was aborted for another reason, or its outcome is unknown.
    Aborted,
    /// A request waited on this node for the key locks of a transaction.
    Waited(Duration),
    /// A consistent read of several ranges found that its keys had changed, and must be repeated.
    SnapshotRetried,
    /// A snapshot scan had to make its keys stand still to get consistent revisions.
    SnapshotCut,
}

/// Receives every finished request on the thread that served it, so it must only count and return.
pub trait Observer: Send + Sync + Debug + 'static {
    /// Reports a finished request. `level` is set for reads. Streams report each page or cancelled
    /// watch.
    fn finished(
        &self,
        operation: Operation,
        level: Option<ReadLevel>,
        code: Code,
        elapsed: Duration,
    );

    /// A watch was opened.
    fn watch_opened(&self);

    /// A watch that was opened has ended.
    fn watch_closed(&self);

    /// Counts operations served in a keyspace with a rate limit, and the `bytes` of their keys and
    /// values.
    fn served(&self, _keyspace: &str, _operations: u64, _bytes: u64) {}

    /// An operation was refused because its keyspace has reached the limit called `limit`.
    fn limited(&self, _keyspace: &str, _limit: &'static str) {}

    /// Counts an event of transactions across ranges.
    fn transaction(&self, _event: TxnEvent) {}

    /// Returns the table in which the gateway is to count requests by keyspace. Called once.
    fn activities(&self) -> Arc<Activities> {
        Arc::default()
    }

    /// Returns the node-wide measurements: fsync latency, links to other nodes, and process
    /// metrics. It reads `/proc`, so it must not run on a thread that serves requests.
    fn host_figures(&self) -> HostFigures {
        HostFigures::default()
    }

    /// Returns the node's disk usage and its counters since it started, for its status; `None` if
    /// it keeps none. Must not wait for a disk.
    fn figures(&self) -> Option<v1::NodeFigures> {
        None
    }
}

/// An observer that ignores everything.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoopObserver;

impl Observer for NoopObserver {
    fn finished(&self, _: Operation, _: Option<ReadLevel>, _: Code, _: Duration) {}
    fn watch_opened(&self) {}
    fn watch_closed(&self) {}
}
