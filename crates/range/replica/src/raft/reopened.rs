//! Reopens the received files of a snapshot that was complete but not installed, so that the next
//! transfer can reuse them.
//!
//! The storage engine can only start *staging* (receiving) a snapshot in an empty directory, where
//! it creates every file. So it is given a wrapper of the disk on which emptying a directory does
//! nothing, and creating a file keeps its content.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::{Disk, DiskSpace, File, FileLock, OpenMode};
use holdfast_lsm::Staging;

use crate::error::{Error, Result};

/// Opens the staging area in `dir` again, and removes the files that `manifest`, the snapshot's
/// list of files, does not name. All that it names must be there. Waits for the disk.
///
/// # Errors
/// [`Error::Engine`], [`Error::Stopped`]: the files can no longer be used.
pub(crate) fn reopen(disk: &Arc<dyn Disk>, dir: &Path, manifest: &Bytes) -> Result<Staging> {
    let kept = Arc::new(PreservingDisk(disk.clone()));
    let staging = Staging::create(kept, dir, manifest.clone()).map_err(Error::Engine)?;
    let is_named = |path: &PathBuf| staging.files().any(|file| path.ends_with(&file.name));
    let others = disk.list(dir).and_then(|mut paths| {
        paths.retain(|path| !is_named(path));
        paths.iter().try_for_each(|path| disk.remove_file(path))
    });
    others.map_err(|error| {
        Error::Stopped(format!("cannot keep the staged snapshot files: {error}"))
    })?;
    Ok(staging)
}

/// A disk whose files survive when their directory is emptied and when they are created again.
#[derive(Debug)]
struct PreservingDisk(Arc<dyn Disk>);

impl Disk for PreservingDisk {
    fn open(&self, path: &Path, mode: OpenMode) -> io::Result<Arc<dyn File>> {
        match mode {
            OpenMode::CreateNew => self.0.open(path, OpenMode::CreateOrOpen),
            mode => self.0.open(path, mode),
        }
    }

    fn create_dir_all(&self, path: &Path) -> io::Result<()> {
        self.0.create_dir_all(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.rename(from, to)
    }

    fn hard_link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.0.hard_link(from, to)
    }

    fn remove_file(&self, path: &Path) -> io::Result<()> {
        self.0.remove_file(path)
    }

    fn remove_dir_all(&self, _: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        self.0.list(path)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.0.exists(path)
    }

    fn sync_dir(&self, path: &Path) -> io::Result<()> {
        self.0.sync_dir(path)
    }

    fn space(&self, path: &Path) -> io::Result<DiskSpace> {
        self.0.space(path)
    }

    fn lock(&self, path: &Path) -> io::Result<Box<dyn FileLock>> {
        self.0.lock(path)
    }
}
