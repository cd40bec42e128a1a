//! Deletes files gradually, by truncating them in small steps. It is used for the files of a
//! destroyed engine or of an aborted snapshot transfer. It is also used for the input files of a
//! *split rewrite*, the compaction that drops the other half's keys after a range (shard) has
//! split.
//!
//! A file system that is mounted with `discard` reports freed space to the device. Some devices do
//! nothing else until they have processed it, which may take a millisecond or two for each MiB. So
//! after the deletion of a large file every sync of the write-ahead log would wait, and with it
//! every write of every range. Here the space becomes free a little at a time. Each step is synced:
//! otherwise the file system would collect many of them and pass them on together.
//!
//! A file that has a second hard link belongs to another engine as well, so it is only unlinked. A
//! file with one link never gets another that is used (`links.rs`).

use std::ffi::OsStr;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_env::{Disk, OpenMode};

use crate::error::{Error, Result};
use crate::generation::{blob_number, is_generation_name, table_number};
use crate::open::{abandoned_path, parent_of};

/// Space that becomes free in one step, bytes.
const STEP_BYTES: u64 = 2 << 20;
/// The same for the files of a rewrite, whose range is serving writes.
pub(crate) const SPLIT_REWRITE_STEP_BYTES: u64 = 512 << 10;

/// Deletes the files of an engine after [`Engine::abandon`](crate::Engine::abandon), or those of a
/// snapshot that has arrived, after [`abandon_dir`](crate::abandon_dir).
pub struct GradualDeletion {
    disk: Arc<dyn Disk>,
    files: Vec<PathBuf>,
    step_bytes: u64,
}

impl GradualDeletion {
    /// Looks for the files that the engine in `dir` has left; there may be none.
    ///
    /// # Errors
    /// Environment errors.
    pub fn find(disk: Arc<dyn Disk>, dir: &Path) -> Result<Self> {
        // A destroyed engine's directory is renamed to `DIR.gone`.
        let gone = abandoned_path(dir);
        let failed = |error| Error::io("list", &gone, error);
        let mut files = Vec::new();
        let has_remains = disk.exists(&gone).map_err(failed)?;
        // `defect!` is true only if a test enables the seeded bug; here, the files are kept.
        if has_remains && !holdfast_env::defect!(DROPPED_DATA_KEPT) {
            // It may have been moved a moment ago. A power cut must not bring the engine back under
            // its old name with shorter files.
            disk.sync_dir(parent_of(&gone)).map_err(failed)?;
            for path in disk.list(&gone).map_err(failed)? {
                let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
                if is_generation_name(name) {
                    files.extend(disk.list(&path).map_err(failed)?);
                } else if table_number(name).or(blob_number(name)).is_some() {
                    // A file of a snapshot that was never installed, so it is in no `gen-`
                    // directory.
                    files.push(path);
                }
            }
        }
        Ok(Self { disk, files, step_bytes: STEP_BYTES })
    }

    /// Returns the deletion of a file that no manifest and no reader refers to any more.
    pub(crate) fn of_file(disk: Arc<dyn Disk>, file: PathBuf) -> Self {
        Self { disk, files: vec![file], step_bytes: SPLIT_REWRITE_STEP_BYTES }
    }

    /// Frees up to 2 MiB; returns whether more is left. Waits for the disk. Between two steps, let
    /// others use it for as long as the last one took.
    ///
    /// # Errors
    /// Environment errors: leave the rest to [`remove_abandoned`](crate::remove_abandoned), which
    /// also removes the directories.
    pub fn shrink(&mut self) -> Result<bool> {
        let mut left = self.step_bytes;
        while let Some(path) = self.files.pop() {
            let failed = |error| Error::io("shorten", &path, error);
            let file = self.disk.open(&path, OpenMode::Write).map_err(failed)?;
            let is_shared = file.links().map_err(failed)? > 1;
            if is_shared && !holdfast_env::defect!(LINKED_FILE_SHORTENED) {
                self.disk.remove_file(&path).map_err(failed)?;
                continue;
            }
            let length = file.len().map_err(failed)?;
            if length > left {
                file.set_len(length - left).and_then(|()| file.sync_all()).map_err(failed)?;
                self.files.push(path);
                return Ok(true);
            }
            // A reader may have the file open, which would keep its space after the removal.
            file.set_len(0).and_then(|()| self.disk.remove_file(&path)).map_err(failed)?;
            left -= length;
        }
        Ok(false)
    }
}

impl fmt::Debug for GradualDeletion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Remains").field("files", &self.files).finish_non_exhaustive()
    }
}
