//! Access to the files of an engine, and the file of a table.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_env::sync::{AtomicBool, Ordering};
use holdfast_env::{Disk, File, OpenMode};

use crate::error::{Error, Result};
use crate::graveyard::{Grave, Graveyard};
use crate::sector::Probed;
use crate::shared::Shared;
use crate::table::parts::missing_is_corrupt;

/// The disk and the shared resources that tables and blob files need.
#[derive(Clone)]
pub(crate) struct Home {
    pub(crate) disk: Arc<dyn Disk>,
    pub(crate) shared: Arc<Shared>,
    pub(crate) graveyard: Arc<Graveyard>,
    /// The partitions of a table are preferred if they are together at most this long, bytes.
    pub(crate) resident_index_bytes: u64,
    is_destroyed: Arc<AtomicBool>,
}

impl Home {
    pub(crate) fn new(disk: Arc<dyn Disk>, shared: Arc<Shared>, resident_index_bytes: u64) -> Self {
        let (graveyard, is_destroyed) = (Arc::default(), Arc::default());
        Self { disk, shared, graveyard, resident_index_bytes, is_destroyed }
    }

    /// Whether the engine was destroyed: its files are deleted, or are about to be.
    pub(crate) fn is_destroyed(&self) -> bool {
        self.is_destroyed.load(Ordering::Acquire)
    }

    /// Marks the engine as destroyed; must be called before the first file is touched.
    pub(crate) fn set_destroyed(&self) {
        self.is_destroyed.store(true, Ordering::Release);
    }

    /// Opens a file that the manifest names.
    ///
    /// # Errors
    /// [`Error::Void`] if the engine was destroyed, [`Error::Corrupt`] if it was not and the file
    /// is missing; environment errors.
    pub(crate) fn open(&self, path: &Path) -> Result<Arc<dyn File>> {
        let mut opened = self.disk.open(path, OpenMode::Read);
        if opened.as_ref().is_err_and(holdfast_env::lacks_descriptor) {
            opened = holdfast_env::open_patiently(|| {
                // Files of other tables can be opened again, and are while this one waits.
                self.shared.close_files();
                self.disk.open(path, OpenMode::Read)
            });
        }
        let file = opened.map_err(|error| match self.is_destroyed() {
            true => Error::Void,
            false => missing_is_corrupt(error, path, "open"),
        })?;
        Ok(Arc::new(Probed { file, disk: self.disk.clone(), path: path.to_path_buf() }))
    }

    /// Returns the outcome of a read. If it has failed after the engine was destroyed,
    /// [`Error::Void`]: the files are then shortened, which looks like damage.
    pub(crate) fn judge<T>(&self, read: Result<T>) -> Result<T> {
        match read {
            Err(_) if self.is_destroyed() => Err(Error::Void),
            read => read,
        }
    }

    /// Returns the file opened as `opened_as`, opened again if it was closed to stay under the
    /// node's limit.
    pub(crate) fn file(&self, opened_as: u64, path: &Path) -> Result<Arc<dyn File>> {
        if let Some(file) = self.shared.open_file(opened_as) {
            return Ok(file);
        }
        let file = self.open(path)?;
        self.shared.keep_open(opened_as, file.clone());
        Ok(file)
    }
}

impl fmt::Debug for Home {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Home").finish_non_exhaustive()
    }
}

/// The file of a table. A table that moves out of level 0 is opened a second time while readers
/// may still hold the first opening; the file stays until both are gone.
#[derive(Debug)]
pub(crate) struct TableFile {
    home: Home,
    path: PathBuf,
    /// The number under which its blocks are cached and its handle is kept.
    opened_as: u64,
    is_obsolete: AtomicBool,
}

impl TableFile {
    pub(crate) fn new(home: Home, path: PathBuf, opened_as: u64) -> Arc<Self> {
        Arc::new(Self { home, path, opened_as, is_obsolete: AtomicBool::new(false) })
    }

    pub(super) fn home(&self) -> &Home {
        &self.home
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    pub(super) fn opened_as(&self) -> u64 {
        self.opened_as
    }

    /// Returns the open file.
    pub(super) fn get(&self) -> Result<Arc<dyn File>> {
        self.home.file(self.opened_as, &self.path)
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
        self.home.shared.forget(self.opened_as);
        if self.is_obsolete() {
            self.home.graveyard.bury(Grave::File(std::mem::take(&mut self.path)));
        }
    }
}
