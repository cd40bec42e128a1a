//! Executes reads and commands on a replica of this node: the last step of every request, local or
//! forwarded.
//!
//! Each operation is authorized, paced by the rate limit of its keyspace, executed and
//! counted. Nothing here can reach another node, so a forwarded operation is never forwarded again.
//!
//! A *range* is one shard of a keyspace, and a *command* is a write that is proposed to its Raft
//! log. [`GatewayParts`] holds the dependencies that the node provides.

mod backup;
mod backup_throttle;
mod bulk;
mod claims;
mod cutover;
mod epochs;
mod hot_keys;
mod leadership;
mod lock_wait;
mod rates;
mod read;
mod read_batching;
mod scans;
mod write;

use std::sync::Arc;

use holdfast_env::Clock;
use holdfast_model::RangeId;

use crate::disk::DiskReader;
use crate::parts::GatewayParts;
use crate::permissions::Authorizer;
use crate::topology::Topology;
use crate::types::{ApiError, Observer};
use backup_throttle::BackupThrottle;
use bulk::BulkQueue;
use read_batching::{BatchResult, ReadBatcher};

pub(crate) use epochs::compare_epochs;
pub(crate) use hot_keys::HotKeyCounter;
pub(crate) use leadership::{Leadership, leader_lost};
pub(crate) use lock_wait::step_deadline;
pub(crate) use rates::{PageUsage, RateLimiter};
pub(crate) use scans::LocalScan;

/// Maximum number of attempts to authorize a request while the keyspace's users keep changing.
const AUTHORIZATIONS_MAX: usize = 3;

/// Executes operations on the replicas of this node. Clones share their state.
#[derive(Clone)]
pub(crate) struct Executor {
    /// Finds ranges, and their replicas on this node.
    topology: Arc<Topology>,
    authorizer: Arc<Authorizer>,
    /// Runs reads on the threads that may wait for the disk.
    disk: Arc<DiskReader>,
    pub rates: Arc<RateLimiter>,
    /// Throttles the reads of backups.
    throttle: Arc<BackupThrottle>,
    /// Queues the etcd transactions that exceed the default limit on deleted keys.
    bulk: Arc<BulkQueue>,
    clock: Arc<dyn Clock>,
    /// Samples requests to find the most used keys.
    hot_keys: Arc<HotKeyCounter>,
    /// Receives the measurements for the metrics.
    observer: Arc<dyn Observer>,
    /// Groups reads that arrive together, so that one check that their replica is up to date serves
    /// all of them; `None` if reads are not batched.
    batcher: Option<Arc<ReadBatcher<BatchResult>>>,
}

impl Executor {
    pub(crate) fn new(
        parts: &GatewayParts,
        topology: Arc<Topology>,
        authorizer: Arc<Authorizer>,
        disk: Arc<DiskReader>,
        hot_keys: Arc<HotKeyCounter>,
    ) -> Self {
        let rates = Arc::new(RateLimiter::new(parts, topology.clone()));
        let observer = parts.observer.clone();
        let throttle =
            Arc::new(BackupThrottle::new(parts.backup_bytes_per_second, parts.clock.clone()));
        Self {
            topology,
            authorizer,
            disk,
            rates,
            throttle,
            bulk: Arc::default(),
            clock: parts.clock.clone(),
            hot_keys,
            observer,
            batcher: None,
        }
    }

    /// Returns a clone of the executor that batches the reads of one thread.
    pub(crate) fn for_one_thread(&self) -> Self {
        Self { batcher: Some(Arc::new(ReadBatcher::new())), ..self.clone() }
    }
}

fn no_leader(range: RangeId) -> ApiError {
    ApiError::NoQuorum(format!("range {} has no leader that can reach a quorum", range.0))
}

/// Returns the error for a request that timed out on the key locks of a transaction.
fn claim_timeout(range: RangeId) -> ApiError {
    ApiError::Deadline(format!(
        "waiting for a transaction that uses the same keys in range {} (`holdfast cluster status` \
         reports if it is blocked)",
        range.0
    ))
}

fn stopped(range: RangeId) -> ApiError {
    ApiError::NotHere(format!("the replica of range {} on this node has stopped", range.0))
}
