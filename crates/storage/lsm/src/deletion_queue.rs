//! Garbage that waits for a job to delete it: files and directories that nothing refers to any
//! more, their cached blocks, and flushed memtables.
//!
//! Any thread may be the last reader of an old version, even one that serves a request and must not
//! wait for the unlink of a large file; it only leaves the name here. Nor must it wait until a
//! memtable of a million records is freed: the memtable is held here until nothing else holds it.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_env::Disk;
use holdfast_env::sync::Mutex;

use crate::error::{Error, Result};
use crate::memtable::Memtable;
use crate::shared::Shared;
use crate::table::Leftover;

/// Looks for graves until those that could not be deleted are tried again: about a minute.
const RETRY_LOOKS: u32 = 512;

/// Something to delete.
#[derive(Debug)]
pub(crate) enum Grave {
    File(PathBuf),
    Directory(PathBuf),
    /// The blocks of a table that are still in the block cache.
    Cached(Leftover),
    /// Freed when the grave is dropped.
    Memtable(#[allow(dead_code, reason = "held to be dropped")] Arc<Memtable>),
}

impl Grave {
    fn is_file(&self) -> bool {
        matches!(self, Self::File(_))
    }

    /// Deletes it; succeeds if it is already gone.
    pub(crate) fn clear(&self, disk: &dyn Disk, shared: &Shared) -> Result<()> {
        let (path, outcome) = match self {
            Self::Cached(leftover) => {
                leftover.uncache(shared);
                return Ok(());
            }
            Self::Memtable(_) => return Ok(()),
            Self::File(path) => (path, disk.remove_file(path)),
            Self::Directory(path) => (path, disk.remove_dir_all(path)),
        };
        match outcome {
            Err(e) if e.kind() != io::ErrorKind::NotFound => {
                Err(Error::unreferenced("delete", path, e))
            }
            _ => Ok(()),
        }
    }
}

/// Everything that waits to be deleted.
#[derive(Debug, Default)]
pub(crate) struct Graveyard {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    graves: Vec<Grave>,
    /// Those that could not be deleted, and the looks for graves since the first of them.
    stuck: (Vec<Grave>, u32),
    /// Flushed memtables that may still be read: at most about as many as there are readers.
    retired: Vec<Arc<Memtable>>,
    /// Whether the next files are the input of a rewrite after a split.
    follows_rewrite: bool,
    /// The number of files that have become obsolete, and those that still exist, each with the
    /// number of files before it.
    obsolete_files: u64,
    undeleted: BTreeMap<PathBuf, u64>,
    filter_checks: u64,
    filter_useful: u64,
}

impl Graveyard {
    /// Adds something to be deleted. At most two per table or generation the engine ever had.
    pub(crate) fn bury(&self, grave: Grave) {
        self.inner.lock().graves.push(grave);
    }

    /// Notes a file that will be buried after its last reader.
    pub(crate) fn note_obsolete(&self, path: &Path) {
        let inner = &mut *self.inner.lock();
        inner.undeleted.insert(path.to_path_buf(), inner.obsolete_files);
        inner.obsolete_files += 1;
    }

    pub(crate) fn note_cleared(&self, grave: &Grave) {
        if let Grave::File(path) = grave {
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

    /// Adds what could not be deleted. It is taken again later, so that neither other graves nor
    /// other work wait for it: some files can never be deleted.
    pub(crate) fn set_aside(&self, graves: Vec<Grave>) {
        let mut inner = self.inner.lock();
        if inner.stuck.0.is_empty() {
            inner.stuck.1 = 0;
        }
        inner.stuck.0.extend(graves);
    }

    /// Adds the filter counters of a table that is being dropped.
    pub(crate) fn bury_counts(&self, checks: u64, useful: u64) {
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

    /// Notes that the input of a rewrite after a split is about to be buried.
    pub(crate) fn note_rewrite(&self) {
        self.inner.lock().follows_rewrite = true;
    }

    /// Takes the files that were buried after [`Graveyard::note_rewrite`].
    pub(crate) fn take_rewritten(&self) -> Vec<Grave> {
        let mut inner = self.inner.lock();
        if !std::mem::take(&mut inner.follows_rewrite) {
            return Vec::new();
        }
        inner.graves.extract_if(.., |grave| grave.is_file()).collect()
    }

    /// Takes everything buried so far, except memtables that are still read, graves that could not
    /// be deleted a moment ago, and those of [`Graveyard::take_rewritten`].
    pub(crate) fn take(&self) -> Vec<Grave> {
        let mut inner = self.inner.lock();
        let keeps_files = inner.follows_rewrite;
        let is_taken = |grave: &mut Grave| !(keeps_files && grave.is_file());
        let mut graves: Vec<_> = inner.graves.extract_if(.., is_taken).collect();
        let (stuck, looks) = &mut inner.stuck;
        *looks = looks.saturating_add(1);
        if *looks >= RETRY_LOOKS {
            graves.append(stuck);
        }
        // A memtable that is held only here stays so: no reader can find it any more.
        let unread = inner.retired.extract_if(.., |memtable| Arc::strong_count(memtable) == 1);
        graves.extend(unread.map(Grave::Memtable));
        graves
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_could_not_be_deleted_is_tried_again_although_more_keeps_coming() {
        let graveyard = Graveyard::default();
        let grave = |number: u32| vec![Grave::File(PathBuf::from(number.to_string()))];
        graveyard.set_aside(grave(0));
        for look in 1..RETRY_LOOKS {
            assert!(graveyard.take().is_empty(), "look {look}");
            graveyard.set_aside(grave(look));
        }
        assert_eq!(graveyard.take().len(), RETRY_LOOKS as usize);
        assert!(graveyard.take().is_empty());
    }
}
