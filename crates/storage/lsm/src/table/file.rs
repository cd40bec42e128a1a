//! Opens an engine's files through the node's cache of open files, and queues a table's file for
//! deletion after its last reader.
//!
//! An *engine* is the LSM tree of one replica. `Shared` holds the caches of all engines of the
//! node. A *blob file* stores large values outside the tables. `Error::Invalidated` means that the
//! files are gone on purpose, and not by damage.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_env::sync::{AtomicBool, Ordering};
use holdfast_env::{Disk, File, OpenMode};

use crate::deletion_queue::{DeletionQueue, Obsolete};
use crate::error::{Error, Result};
use crate::sector::SectorProbingFile;
use crate::shared::Shared;
use crate::table::parts::missing_is_corrupt;

/// The disk and the shared resources that tables and blob files need.
#[derive(Clone)]
pub(crate) struct FileContext {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) deletion_queue: Arc<DeletionQueue>,
    /// A table has priority for pinning its index and filter if they total at most this many bytes.
    pub(crate) resident_index_bytes: u64,
    is_destroyed: Arc<AtomicBool>,
}

impl FileContext {
    pub(crate) fn new(disk: Arc<dyn Disk>, shared: Arc<Shared>, resident_index_bytes: u64) -> Self {
        let (deletion_queue, is_destroyed) = (Arc::default(), Arc::default());
        Self { disk, shared, deletion_queue, resident_index_bytes, is_destroyed }
    }

    /// Whether the engine was destroyed: its files are deleted, or are about to be.
    pub(crate) fn is_destroyed(&self) -> bool {
        self.is_destroyed.load(Ordering::Acquire)
    }

    /// Marks the engine as destroyed; must be called before the first file is touched.
    pub(crate) fn set_destroyed(&self) {
        self.is_destroyed.store(true, Ordering::Release);
    }

    /// Opens a file that the manifest lists.
    ///
    /// # Errors
    /// [`Error::Invalidated`] if the engine was destroyed, [`Error::Corrupt`] if it was not and the
    /// file is missing; environment errors.
    pub(crate) fn open(&self, path: &Path) -> Result<Arc<dyn File>> {
        let mut opened = self.disk.open(path, OpenMode::Read);
        if opened.as_ref().is_err_and(holdfast_env::is_out_of_descriptors) {
            opened = holdfast_env::open_with_retries(|| {
                // Files of other tables can be opened again, and are while this one waits.
                self.shared.close_files();
                self.disk.open(path, OpenMode::Read)
            });
        }
        let file = opened.map_err(|error| {
            if self.is_destroyed() {
                Error::Invalidated
            } else {
                missing_is_corrupt(error, path, "open")
            }
        })?;
        // The wrapper distinguishes a bad sector from a failed disk when a read fails.
        Ok(Arc::new(SectorProbingFile { file, disk: self.disk.clone(), path: path.to_path_buf() }))
    }

    /// Returns the outcome of a read. If it has failed after the engine was destroyed,
    /// [`Error::Invalidated`]: the files are then truncated, which looks like damage.
    pub(crate) fn check_destroyed<T>(&self, read: Result<T>) -> Result<T> {
        match read {
            Err(_) if self.is_destroyed() => Err(Error::Invalidated),
            read => read,
        }
    }

    /// Returns the file with this id, opened again if it was closed to stay under the node's limit.
    pub(crate) fn file(&self, cache_id: u64, path: &Path) -> Result<Arc<dyn File>> {
        if let Some(file) = self.shared.open_file(cache_id) {
            return Ok(file);
        }
        let file = self.open(path)?;
        self.shared.keep_open(cache_id, file.clone());
        Ok(file)
    }
}

impl fmt::Debug for FileContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileContext").finish_non_exhaustive()
    }
}

/// The file of a table. A table that moves out of level 0 gets a second `Table` while readers may
/// still hold the first; the file stays until both are gone.
#[derive(Debug)]
pub(crate) struct TableFile {
    context: FileContext,
    path: PathBuf,
    /// The id under which its blocks and its open file are cached.
    cache_id: u64,
    is_obsolete: AtomicBool,
}

impl TableFile {
    pub(crate) fn new(context: FileContext, path: PathBuf, cache_id: u64) -> Arc<Self> {
        Arc::new(Self { context, path, cache_id, is_obsolete: AtomicBool::new(false) })
    }

    pub(super) fn context(&self) -> &FileContext {
        &self.context
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn cache_id(&self) -> u64 {
        self.cache_id
    }

    /// Returns the open file.
    pub(super) fn get(&self) -> Result<Arc<dyn File>> {
        self.context.file(self.cache_id, &self.path)
    }

    /// Marks the file to be deleted when the last table that reads it is gone.
    pub(super) fn mark_obsolete(&self) {
        self.is_obsolete.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_obsolete(&self) -> bool {
        self.is_obsolete.load(Ordering::Relaxed)
    }
}

impl Drop for TableFile {
    fn drop(&mut self) {
        // Closes the file.
        self.context.shared.forget(self.cache_id);
        if self.is_obsolete() {
            self.context.deletion_queue.push(Obsolete::File(std::mem::take(&mut self.path)));
        }
    }
}
