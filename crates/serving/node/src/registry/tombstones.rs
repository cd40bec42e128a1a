//! The tombstones of replicas that were removed from this node and must not be created here again.
//!
//! A delayed request to create a replica may arrive after the replica was removed, destroyed, and
//! deleted from the cluster's metadata. Replica ids only grow, so it suffices to store the highest
//! removed id of each range (shard). A `GroupId` is a range's ID with a replica's ID, and `sealed`
//! reads and atomically replaces small checksummed files.
//!
//! Owns: the file `REMOVED`.
//! Invariant: an id is refused from the moment it is recorded, and permanently once that is saved.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use holdfast_env::Disk;
use holdfast_env::lock::Mutex;
use holdfast_journal::GroupId;
use holdfast_model::{RangeId, ReplicaId};
use holdfast_wire::system::v1::{RemovedReplica, RemovedReplicas};

use crate::sealed::{self, Kind, SealedError};

/// Maximum number of ranges remembered. Beyond that the oldest replica is forgotten: no request is
/// delayed by that many removals.
const RANGES_MAX: usize = 65_536;

/// The highest removed replica id of each range.
pub(super) struct Tombstones {
    disk: Arc<dyn Disk>,
    dir: PathBuf,
    // Never held while waiting for the disk.
    ids: Mutex<RemovedIds>,
    /// The number of changes that are on disk. Held across a write of the file, so that writes do
    /// not overtake each other.
    saved: Mutex<u64>,
}

#[derive(Default)]
struct RemovedIds {
    highest: BTreeMap<RangeId, ReplicaId>,
    /// The number of changes since the start.
    changes: u64,
}

impl Tombstones {
    /// Reads the file in `dir`, if there is one.
    pub(super) fn open(disk: Arc<dyn Disk>, dir: PathBuf) -> Result<Self, SealedError> {
        let record: Option<RemovedReplicas> = sealed::load(&*disk, &dir, Kind::Removed)?;
        let tombstones = record.unwrap_or_default().highest.into_iter();
        let highest =
            tombstones.map(|one| (RangeId(one.range_id), ReplicaId(one.replica_id))).collect();
        let ids = Mutex::new(RemovedIds { highest, changes: 0 });
        Ok(Self { disk, dir, ids, saved: Mutex::default() })
    }

    /// Returns the highest removed replica id of `range`.
    pub(super) fn highest(&self, range: RangeId) -> Option<ReplicaId> {
        self.ids.lock().highest.get(&range).copied()
    }

    /// Records a removal in memory. Pass the result to [`Tombstones::save`] to make it durable.
    pub(super) fn note(&self, group: GroupId) -> u64 {
        let mut ids = self.ids.lock();
        let known = ids.highest.get(&group.range);
        if known.is_none_or(|highest| *highest < group.replica) {
            ids.highest.insert(group.range, group.replica);
            ids.changes += 1;
            evict_oldest(&mut ids.highest, group.range, RANGES_MAX);
        }
        let highest = ids.highest.get(&group.range);
        assert!(highest >= Some(&group.replica), "a removed id is refused at once");
        ids.changes
    }

    /// Saves all changes up to `change`. Blocks for two syncs, unless another call has saved them.
    pub(super) fn save(&self, change: u64) -> Result<(), SealedError> {
        let mut saved = self.saved.lock();
        if *saved >= change {
            return Ok(());
        }
        let (record, changes) = self.record();
        sealed::store(&*self.disk, &self.dir, Kind::Removed, &record)?;
        *saved = changes;
        Ok(())
    }

    /// Returns all tombstones, and the number of changes that this reflects.
    pub(super) fn record(&self) -> (RemovedReplicas, u64) {
        let ids = self.ids.lock();
        let tombstones = ids.highest.iter();
        let tombstones =
            tombstones.map(|(range, id)| RemovedReplica { range_id: range.0, replica_id: id.0 });
        (RemovedReplicas { highest: tombstones.collect() }, ids.changes)
    }
}

/// Forgets the oldest replica if there are more than `count_max`, but not that of `latest`.
fn evict_oldest(highest: &mut BTreeMap<RangeId, ReplicaId>, latest: RangeId, count_max: usize) {
    if highest.len() <= count_max {
        return;
    }
    let others = highest.iter().filter(|(range, _)| **range != latest);
    let oldest = others.min_by_key(|(_, replica)| **replica).map(|(range, _)| *range);
    if let Some(range) = oldest {
        highest.remove(&range);
    }
}

#[cfg(test)]
mod tests {
    use holdfast_env::create_durably;
    use holdfast_env::sim::{Effect, Fault, Operation, SimDisk};

    use super::*;

    fn open(disk: SimDisk) -> (Arc<SimDisk>, Tombstones) {
        let disk = Arc::new(disk);
        create_durably(&*disk, "/n".as_ref()).unwrap();
        let tombstones = Tombstones::open(disk.clone(), "/n".into()).unwrap();
        (disk, tombstones)
    }

    fn group(range: u64, replica: u64) -> GroupId {
        GroupId { range: RangeId(range), replica: ReplicaId(replica) }
    }

    #[test]
    fn a_saved_id_is_still_noted_after_a_power_cut_and_never_gives_way_to_a_lower_one() {
        let (disk, tombstones) = open(SimDisk::new());
        for replica in [1_005, 1_002] {
            tombstones.save(tombstones.note(group(7, replica))).unwrap();
        }
        tombstones.save(tombstones.note(group(8, 1_001))).unwrap();
        tombstones.note(group(9, 1_009));
        let (_, tombstones) = open(disk.crash(0, 1));
        let found = [7, 8, 9].map(|range| tombstones.highest(RangeId(range)));
        assert_eq!(found, [Some(ReplicaId(1_005)), Some(ReplicaId(1_001)), None]);
    }

    #[test]
    fn one_write_saves_all_ids_noted_before_it() {
        let (disk, tombstones) = open(SimDisk::new());
        let changes = [1, 2, 3].map(|range| tombstones.note(group(range, 1_000 + range)));
        tombstones.save(changes[0]).unwrap();
        disk.inject(Fault::new(Operation::Rename, Effect::Eio));
        for change in changes {
            tombstones.save(change).unwrap();
        }
        let change = tombstones.note(group(4, 1_004));
        assert!(tombstones.save(change).is_err());
        tombstones.save(change).unwrap();
        assert_eq!(open(disk.crash(0, 1)).1.highest(RangeId(4)), Some(ReplicaId(1_004)));
    }

    #[test]
    fn the_oldest_replica_is_forgotten_once_there_are_too_many() {
        let ids = |pairs: &[(u64, u64)]| -> BTreeMap<_, _> {
            pairs.iter().map(|(range, id)| (RangeId(*range), ReplicaId(*id))).collect()
        };
        let mut highest = ids(&[(1, 30), (2, 20), (3, 10)]);
        evict_oldest(&mut highest, RangeId(3), 3);
        assert_eq!(highest.len(), 3);
        evict_oldest(&mut highest, RangeId(3), 2);
        assert_eq!(highest, ids(&[(1, 30), (3, 10)]));
    }
}
