//! Serializes the splits and membership changes of a range (shard), and delays further changes and
//! snapshots until its last split is published.
//!
//! A split divides the *parent* range, and creates the *child*. It is *published* once the child
//! appears in this node's *cluster map*, the list of all ranges.
//!
//! Until the child has committed an entry, a majority has its data only because the replicas of the
//! parent can still *seed* it: each copies the data when it applies the `Split` entry. A replica
//! that installed a snapshot or was moved would skip that entry. So the parent does neither
//! meanwhile.
//!
//! The restriction ends when the map has the child, and needs no further entry of the parent.
//! Committing such an entry could need the very replica that waits for a snapshot.
//!
//! A replica's `lineage` is its split history, and names the child of its latest split. `LogTail`
//! tracks the last appended and committed log indexes; its `splits_end` is an index after which the
//! log has no `Split`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_env::defect;
use holdfast_kv::Reader;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::SplitHost;
use crate::error::{Error, Result};
use crate::membership::refused;
use crate::raft::tail::LogTail;
use crate::replica::ReplicaState;

/// The right to propose one `Split` or membership; it ends when it is dropped.
pub(crate) type ChangePermit = OwnedSemaphorePermit;

/// The state from which the restrictions of one replica follow.
pub(crate) struct SplitHolds {
    /// Access to the node's cluster map.
    pub(crate) split_host: Arc<dyn SplitHost>,
    reader: Reader,
    /// The single [`ChangePermit`].
    changes: Arc<Semaphore>,
    /// The end of the log when a publication was first seen; only a bug that tests enable on
    /// purpose uses it.
    published_at: AtomicU64,
}

impl SplitHolds {
    pub(crate) fn new(split_host: Arc<dyn SplitHost>, reader: Reader) -> Self {
        let changes = Arc::new(Semaphore::new(1));
        Self { split_host, reader, changes, published_at: AtomicU64::new(u64::MAX) }
    }

    /// Whether this replica has applied a split that the node's map lacks. The range's epoch
    /// increases with each split.
    pub(crate) fn is_unpublished(&self) -> bool {
        let has_split = self.reader.lineage().child.is_some();
        has_split
            && self.reader.range_config().is_some_and(|config| {
                self.split_host
                    .published_epoch(config.range)
                    .is_none_or(|epoch| epoch < config.epoch)
            })
    }

    /// Whether a snapshot that was taken before this call may be sent.
    pub(crate) fn allows_snapshot(&self, tail: &LogTail) -> bool {
        if self.is_unpublished() {
            // `defect!` is true only if a test enables a seeded bug, in which a snapshot is sent
            // before the split is published.
            return defect!(SNAPSHOT_BEFORE_PUBLISHED);
        }
        // Seeded bug: snapshots wait for a further entry of the parent.
        if defect!(RELEASED_BY_ENTRY) && self.reader.lineage().child.is_some() {
            return tail.last_committed()
                > self.published_at.fetch_min(tail.end(), Ordering::AcqRel);
        }
        true
    }
}

impl ReplicaState {
    /// Acquires the permit, and waits until every `Split` in the log is applied, even one that an
    /// earlier leader has proposed.
    pub(crate) async fn acquire_change_permit(&self) -> Result<ChangePermit> {
        let permit = self.network.split_holds.changes.clone().try_acquire_owned();
        let permit =
            permit.map_err(|_| refused("a split or a membership change is in progress"))?;
        let tail = &self.network.tail;
        let mut applied = self.progress.applied.subscribe();
        let stop = self.stop_signal();
        let waited = stop.or(applied.wait_for(|applied| *applied >= tail.splits_end())).await;
        if waited.is_some_and(|waited| waited.is_ok()) {
            Ok(permit)
        } else {
            Err(Error::Stopped("it is stopping".into()))
        }
    }

    /// Refuses to change the range again until its last split is published.
    pub(crate) fn check_published(&self) -> Result<()> {
        if self.network.split_holds.is_unpublished() {
            Err(refused("the last split of the range is not published yet"))
        } else {
            Ok(())
        }
    }
}
