//! The fence with which a node enforces disaster recoveries (`holdfast cluster recover`).
//!
//! A recovery declares some nodes lost and rebuilds their ranges (shards) from the surviving
//! replicas. The fence makes this node refuse the lost nodes, so that they cannot return with their
//! old data. It also *isolates* the ranges that are being rebuilt: their Raft messages are dropped
//! until the recovery finishes. A [`RecoveryRecord`] lists both. Its field `fence` is set only
//! during a recovery. The module `sealed` reads and writes small files with a version and a
//! checksum.
//!
//! Owns: the file `RECOVERY`.
//! Invariants:
//! * The file is read before anything is sent to a peer, and written before it takes effect.
//! * A refused node is refused permanently.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use arc_swap::ArcSwap;
use holdfast_env::Disk;
use holdfast_model::{NodeId, RangeId};
use holdfast_wire::peer::v1::RecoveryRecord;

use crate::sealed::{self, Kind, SealedError};

/// The recovery record, in a form that is cheap enough to check for every message between nodes.
#[derive(Debug, Default)]
pub struct Fence {
    /// Its lists are sorted.
    record: ArcSwap<RecoveryRecord>,
    /// Whether the record refuses any node. Usually it does not, and a check need not load it.
    has_lost_nodes: AtomicBool,
    /// Whether a recovery is in progress.
    is_recovering: AtomicBool,
}

impl Fence {
    /// Reads the file in `dir`, if there is one.
    pub(super) fn open(disk: &dyn Disk, dir: &Path) -> Result<Self, SealedError> {
        let fence = Self::default();
        if let Some(record) = sealed::load(disk, dir, Kind::Recovery)? {
            fence.publish(record);
        }
        Ok(fence)
    }

    /// Replaces the record, on disk first. Blocks for two syncs; calls must not overlap.
    pub(super) fn store(
        &self,
        disk: &dyn Disk,
        dir: &Path,
        record: RecoveryRecord,
    ) -> Result<(), SealedError> {
        let is_kept = |node| record.refused_node_ids.contains(node);
        assert!(self.record().refused_node_ids.iter().all(is_kept), "a refusal is permanent");
        sealed::store(disk, dir, Kind::Recovery, &record)?;
        self.publish(record);
        Ok(())
    }

    fn publish(&self, mut record: RecoveryRecord) {
        record.refused_node_ids.sort_unstable();
        record.fence.iter_mut().for_each(|fence| fence.held_range_ids.sort_unstable());
        let has_lost_nodes = !record.refused_node_ids.is_empty();
        let is_recovering = record.fence.is_some();
        self.record.store(Arc::new(record));
        self.has_lost_nodes.store(has_lost_nodes, Ordering::Release);
        self.is_recovering.store(is_recovering, Ordering::Release);
    }

    /// Returns the record. Cost: a reference count.
    pub fn record(&self) -> Arc<RecoveryRecord> {
        self.record.load_full()
    }

    /// Whether `node` was declared lost. Cost: one atomic load, unless any node was.
    pub fn is_declared_lost(&self, node: NodeId) -> bool {
        self.has_lost_nodes.load(Ordering::Acquire)
            && self.record.load().refused_node_ids.binary_search(&node.0).is_ok()
    }

    /// Whether Raft messages of `range` are dropped. Cost: one atomic load outside a recovery.
    pub fn isolates(&self, range: RangeId) -> bool {
        self.is_recovering.load(Ordering::Acquire)
            && self
                .record
                .load()
                .fence
                .as_ref()
                .is_some_and(|fence| fence.held_range_ids.binary_search(&range.0).is_ok())
    }

    /// Returns the message for `node`, if it was declared lost.
    pub fn refusal(&self, node: NodeId) -> Option<String> {
        self.is_declared_lost(node).then(|| {
            format!(
                "node {} was declared lost by `holdfast cluster recover` and removed from the \
                 cluster; disable its service, or start it with an empty data directory to join as \
                 a new node",
                node.0
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use holdfast_env::create_durably;
    use holdfast_env::sim::SimDisk;
    use holdfast_wire::peer::v1::RecoveryFence;

    use super::*;

    fn record() -> RecoveryRecord {
        let fence = RecoveryFence {
            attempt: 3,
            coordinator_node_id: 1,
            lost_node_ids: vec![2, 3],
            started_at_ms: 1_798_000_000_000,
            plan: "plan".into(),
            held_range_ids: vec![0, 4],
        };
        RecoveryRecord { refused_node_ids: vec![2, 3], attempt: 3, fence: Some(fence) }
    }

    #[test]
    fn the_golden_recovery_file_of_version_1_is_what_is_written_and_read() {
        let golden = include_bytes!("../../tests/golden/recovery-v1.bin");
        assert_eq!(sealed::seal(Kind::Recovery, &record()), golden);
        assert_eq!(sealed::unseal::<RecoveryRecord>(Kind::Recovery, golden).unwrap(), record());
    }

    #[test]
    fn a_release_frees_the_ranges_and_keeps_the_refusal_over_restarts() {
        let (disk, dir) = (SimDisk::new(), Path::new("/n"));
        create_durably(&disk, dir).unwrap();
        let fence = Fence::open(&disk, dir).unwrap();
        assert!(!fence.is_declared_lost(NodeId(2)) && !fence.isolates(RangeId(0)));
        fence.store(&disk, dir, record()).unwrap();
        for fence in [&fence, &Fence::open(&disk, dir).unwrap()] {
            assert_eq!([1, 2, 3].map(|id| fence.is_declared_lost(NodeId(id))), [false, true, true]);
            assert_eq!([0, 1, 4].map(|id| fence.isolates(RangeId(id))), [true, false, true]);
        }
        fence.store(&disk, dir, RecoveryRecord { fence: None, ..record() }).unwrap();
        for fence in [&fence, &Fence::open(&disk, dir).unwrap()] {
            assert!(fence.refusal(NodeId(2)).unwrap().contains("empty data directory"));
            assert!(!fence.isolates(RangeId(0)));
        }
    }
}
