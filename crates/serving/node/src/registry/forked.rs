//! Preserves the files of forked replicas.
//!
//! A replica has *forked* if it committed log entries that its range's leader lacks, which can
//! happen after another node's disk was rolled back. The replica is *retired*: it never runs again.
//! Its files have the last copy of the writes that the range has lost, so they are kept for the
//! operator. A *range* is a shard, and a [`GroupId`] identifies one replica of it.
//!
//! The *journal* is the write-ahead log that holds the Raft logs of all replicas of the node. The
//! `Registry` holds those replicas, and `HostedReplica` is one that was opened. The *map* is the
//! node's cached list of nodes and ranges.
//!
//! Invariants:
//! * A directory with the file `FORKED` is deleted only by the operator, not when its replica is
//!   destroyed. The node reports it as a problem until then, also after a restart.
//! * The replica's Raft log is given up only after its storage engine has had time to flush, and
//!   `FORKED` is durable.
//! * No copy of a forked range 0 (the cluster's metadata) stays in use. The node's cached map and
//!   users may stem from it, and only ever move to higher revisions. So the process exits, and the
//!   next one distrusts the saved map.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use holdfast_env::Disk;
use holdfast_journal::GroupId;
use holdfast_model::{RangeId, ReplicaId};
use holdfast_replica::HostedReplica;

use super::{Registry, RegistryError};

/// The file that marks a directory as forked. It contains the reason, for the operator.
const MARKER: &str = "FORKED";
const SYSTEM_RANGE: RangeId = RangeId(0);

/// Returns the replica of a directory, if it has forked. Blocks for the disk.
pub(super) fn forked_in(disk: &dyn Disk, dir: &Path) -> Option<GroupId> {
    let group = group_of(dir)?;
    // A corrupt directory must not prevent the start.
    disk.exists(&dir.join(MARKER)).ok()?.then_some(group)
}

/// Whether a data directory has the files of a forked replica of range 0. Blocks for the disk.
pub(crate) fn has_forked_system_range(disk: &dyn Disk, data_dir: &Path) -> bool {
    let is_of_system = |dir: &&PathBuf| group_of(dir).is_some_and(|it| it.range == SYSTEM_RANGE);
    let dirs = disk.list(&data_dir.join("ranges")).unwrap_or_default();
    dirs.iter().filter(is_of_system).any(|dir| forked_in(disk, dir).is_some())
}

fn group_of(dir: &Path) -> Option<GroupId> {
    let (range, replica) = dir.file_name()?.to_str()?.split_once('-')?;
    Some(GroupId { range: RangeId(range.parse().ok()?), replica: ReplicaId(replica.parse().ok()?) })
}

impl Registry {
    /// Returns the forked replicas whose files are still here, each with a text for operators.
    pub fn forked(&self) -> Vec<(GroupId, String)> {
        let describe = |group: &GroupId| {
            let text = format!(
                "it committed log entries that its range lacks, so any acknowledged writes among \
                 them were lost; save what you need from {} with `holdfast inspect dir --live`, \
                 then delete that directory",
                self.inner.store.replica_dir(*group).display()
            );
            (*group, text)
        };
        self.inner.forked.lock().iter().map(describe).collect()
    }

    /// Keeps the files of a stopped replica if it has forked, and returns whether it has. The
    /// caller has its range's lock.
    pub(super) async fn keep_if_forked(&self, hosted: &HostedReplica) -> bool {
        let Some(failure) = hosted.replica.failure().filter(|it| it.is_fork) else { return false };
        let group = hosted.group;
        self.inner.range_locks.assert_taken(group.range);
        if let Err(error) = self.await_durable(hosted).await {
            tracing::error!(%group, %error, "cannot save the last writes of a forked replica");
        }
        let store = &self.inner.store;
        // Stops the flushes and compactions of its storage engine.
        store.jobs.remove(group);
        let disk = store.environment.disk.clone();
        let marker = store.replica_dir(group).join(MARKER);
        let text = format!("{failure}\n");
        let marked = self.inner.deps.pool.run(move || disk.replace(&marker, text.as_bytes())).await;
        self.inner.forked.lock().insert(group);
        match marked.map_err(|_| RegistryError::Stopped).and_then(|marked| Ok(marked?)) {
            Ok(()) if group.range == SYSTEM_RANGE => (self.inner.deps.fatal)(&format!(
                "the replica of the system range is {failure}; start this node again, so that it \
                 reloads the cluster map and the users"
            )),
            Ok(()) => store.journal.retire_group(group),
            Err(error) => tracing::error!(%group, %error, "cannot mark a forked replica's files"),
        }
        true
    }

    /// Retires those of the `forked` replicas that still exist, at the start of the node.
    pub(super) fn retire_forked(&self, forked: &BTreeSet<GroupId>) {
        let journal = &self.inner.store.journal;
        for group in journal.groups().into_iter().filter(|group| forked.contains(group)) {
            journal.retire_group(group);
            self.retire(group, "forked and retired: its log differed from its leader's");
        }
    }

    /// Stops reporting the directories that the operator has deleted. Does not wait for the disk.
    pub(super) fn forget_deleted_forks(&self) {
        let groups = self.inner.forked.lock().clone();
        if groups.is_empty() {
            return;
        }
        let registry = self.clone();
        let forget = move || {
            let store = &registry.inner.store;
            for group in groups {
                if matches!(store.environment.disk.exists(&store.replica_dir(group)), Ok(false)) {
                    registry.inner.forked.lock().remove(&group);
                }
            }
        };
        let pool = self.inner.deps.pool.clone();
        // If the pool is busy, the next call tries again.
        holdfast_runtime::spawn(async move { pool.try_run(forget).await });
    }
}
