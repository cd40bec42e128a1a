//! The queue of obsolete files, directories, cached blocks and flushed memtables that wait for a
//! background job to delete them.
//!
//! Any thread may be the last reader of an obsolete table, even one that serves a request and must
//! not wait for the unlink of a large file. It only queues the path here. Nor must it wait until a
//! memtable of a million records is freed, so the memtable is held here until nothing else holds
//! it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_env::Disk;
use holdfast_env::sync::Mutex;

use crate::error::{Error, Result};
use crate::memtable::Memtable;
use crate::shared::Shared;
use crate::table::CachedBlocks;

/// Failed deletions are retried after workers have polled for jobs this often: about a minute.
const RETRY_POLLS: u32 = 512;

/// Something to delete.
#[derive(Debug)]
pub(crate) enum Obsolete {
    File(PathBuf),
    Directory(PathBuf),
    /// The blocks of a table that are still in the block cache.
    Cached(CachedBlocks),
    /// Freed when this value is dropped.
    Memtable(#[allow(dead_code, reason = "held to be dropped")] Arc<Memtable>),
}

impl Obsolete {
    fn is_file(&self) -> bool {
        matches!(self, Self::File(_))
    }

    /// Deletes it; succeeds if it is already gone.
    pub(crate) fn clear(&self, disk: &dyn Disk, shared: &Shared) -> Result<()> {
        let (path, outcome) = match self {
            Self::Cached(blocks) => {
                blocks.uncache(shared);
                return Ok(());
            }
            Self::Memtable(_) => return Ok(()),
            Self::File(path) => (path, disk.remove_file(path)),
            Self::Directory(path) => (path, disk.remove_dir_all(path)),
        };
        match outcome {
            Err(e) if e.kind() != io::ErrorKind::NotFound => Err(Error::io("delete", path, e)),
            _ => Ok(()),
        }
    }
}

/// Everything that waits to be deleted.
#[derive(Debug, Default)]
pub(crate) struct DeletionQueue {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    items: Vec<Obsolete>,
    /// Items whose deletion failed, and the number of polls since the first failure.
    failed: (Vec<Obsolete>, u32),
    /// Flushed memtables that may still be read: at most about as many as there are readers.
    retired: Vec<Arc<Memtable>>,
    /// Whether the next files are the input of a *rewrite*: a compaction that drops the other
    /// half's keys after a range (shard) has split. These files are deleted gradually.
    follows_split_rewrite: bool,
    /// The number of files that have become obsolete so far.
    obsolete_files: u64,
    /// The obsolete files that still exist, each with the value of `obsolete_files` before it.
    undeleted: BTreeMap<PathBuf, u64>,
    /// Statistics of dropped tables: Bloom filter checks, and those that saved a search.
    filter_checks: u64,
    filter_useful: u64,
}

impl DeletionQueue {
    /// Adds something to be deleted. The queue is bounded: each table or directory that the engine
    /// ever had adds at most two items.
    pub(crate) fn push(&self, item: Obsolete) {
        self.inner.lock().items.push(item);
    }

    /// Records a file that will be queued after its last reader.
    pub(crate) fn note_obsolete(&self, path: &Path) {
        let inner = &mut *self.inner.lock();
        inner.undeleted.insert(path.to_path_buf(), inner.obsolete_files);
        inner.obsolete_files += 1;
    }

    pub(crate) fn note_deleted(&self, item: &Obsolete) {
        if let Obsolete::File(path) = item {
            self.inner.lock().undeleted.remove(path);
        }
    }

    /// Returns the number of files that have become obsolete so far.
    pub(crate) fn obsolete_files(&self) -> u64 {
        self.inner.lock().obsolete_files
    }

    /// Whether the first `files` of them are deleted.
    pub(crate) fn has_deleted(&self, files: u64) -> bool {
        self.inner.lock().undeleted.values().all(|before| *before >= files)
    }

    /// Queues items whose deletion failed for a later retry. Some files can never be deleted, and
    /// other work must not wait for them.
    pub(crate) fn retry_later(&self, items: Vec<Obsolete>) {
        let mut inner = self.inner.lock();
        if inner.failed.0.is_empty() {
            inner.failed.1 = 0;
        }
        inner.failed.0.extend(items);
    }

    /// Adds the filter counters of a table that is being dropped.
    pub(crate) fn add_filter_counts(&self, checks: u64, useful: u64) {
        let mut inner = self.inner.lock();
        inner.filter_checks += checks;
        inner.filter_useful += useful;
    }

    /// Returns the filter counters of all dropped tables.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let inner = self.inner.lock();
        (inner.filter_checks, inner.filter_useful)
    }

    /// Holds a memtable that new readers can no longer find until its current readers are done with
    /// it. If there are none, the caller frees it.
    pub(crate) fn retire(&self, memtable: &Arc<Memtable>) {
        if Arc::strong_count(memtable) > 1 {
            self.inner.lock().retired.push(memtable.clone());
        }
    }

    /// Records that the input of a rewrite after a split is about to be queued.
    pub(crate) fn note_split_rewrite(&self) {
        self.inner.lock().follows_split_rewrite = true;
    }

    /// Takes the files that were queued after [`DeletionQueue::note_split_rewrite`].
    pub(crate) fn take_split_rewrite_inputs(&self) -> Vec<Obsolete> {
        let mut inner = self.inner.lock();
        if !std::mem::take(&mut inner.follows_split_rewrite) {
            return Vec::new();
        }
        inner.items.extract_if(.., |item| item.is_file()).collect()
    }

    /// Takes everything queued so far, except memtables that are still read, items whose deletion
    /// failed recently, and the files of [`DeletionQueue::take_split_rewrite_inputs`].
    pub(crate) fn take(&self) -> Vec<Obsolete> {
        let mut inner = self.inner.lock();
        let keeps_files = inner.follows_split_rewrite;
        let is_taken = |item: &mut Obsolete| !(keeps_files && item.is_file());
        let mut items: Vec<_> = inner.items.extract_if(.., is_taken).collect();
        let (failed, polls) = &mut inner.failed;
        *polls = polls.saturating_add(1);
        if *polls >= RETRY_POLLS {
            items.append(failed);
        }
        // A memtable that is held only here stays so: no reader can find it any more.
        let unread = inner.retired.extract_if(.., |memtable| Arc::strong_count(memtable) == 1);
        items.extend(unread.map(Obsolete::Memtable));
        items
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_could_not_be_deleted_is_tried_again_although_more_keeps_coming() {
        let deletion_queue = DeletionQueue::default();
        let item = |number: u32| vec![Obsolete::File(PathBuf::from(number.to_string()))];
        deletion_queue.retry_later(item(0));
        for look in 1..RETRY_POLLS {
            assert!(deletion_queue.take().is_empty(), "look {look}");
            deletion_queue.retry_later(item(look));
        }
        assert_eq!(deletion_queue.take().len(), RETRY_POLLS as usize);
        assert!(deletion_queue.take().is_empty());
    }
}
