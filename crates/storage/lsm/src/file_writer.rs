//! The buffered, rate-limited writer of a new table or blob file. It writes from front to back,
//! before the manifest refers to the file. A *blob file* holds large values. `Shared` has the
//! resources of all engines of the node, including the I/O budget.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_env::{Disk, File, OpenMode};

use crate::budget::SplitRewriteStart;
use crate::checksum::{FileChecksum, UniqueId};
use crate::error::{Error, Result};
use crate::generation::Generation;
use crate::options::Compression;
use crate::shared::Shared;
use crate::table::{BlockHandle, FileDescriptor, store_block};

/// Bytes collected before they are written. The device gets no more at a time, because a sync of
/// the write-ahead log has to wait for them.
pub(crate) const WRITE_BYTES: usize = 256 << 10;
/// Space is reserved in steps of this size, so that a full disk is noticed here and not at
/// the sync.
pub(crate) const RESERVE_BYTES: u64 = 8 << 20;

/// A file being written.
pub(crate) struct FileWriter {
    file: Arc<dyn File>,
    path: PathBuf,
    /// The file's future entry in the manifest.
    descriptor: FileDescriptor,
    hasher: FileChecksum,
    pending: Vec<u8>,
    written: u64,
    reserved: u64,
    throttle: Throttle,
}

/// The rate limit of the I/O of a *job* (a flush or compaction), and whether the job waits for it.
#[derive(Clone)]
pub(crate) struct Throttle {
    pub(crate) shared: Arc<Shared>,
    /// The directory of LSM files that the job works on. It is invalidated, which cancels the job,
    /// when a Raft snapshot replaces it or the engine is destroyed.
    pub(crate) generation: Arc<Generation>,
    /// Whether the job waits for the rate limit. A flush does not.
    pub(crate) can_wait: bool,
    /// Set if the job only drops the keys that a split has given to another shard; a lower rate
    /// then applies.
    pub(crate) rewrite: Option<SplitRewriteStart>,
}

impl Throttle {
    /// Takes `bytes` from the budget; waits for them if the job can.
    ///
    /// # Errors
    /// [`Error::Invalidated`] if the generation has ended, even during the wait.
    pub(crate) fn take(&self, bytes: u64) -> Result<()> {
        let is_invalidated = || self.generation.is_invalidated();
        self.shared.take_io(bytes, self.can_wait, &is_invalidated);
        if let Some(start) = self.rewrite {
            self.shared.split_rewrites.wait_for(start, bytes, &is_invalidated);
        }
        self.generation.check()
    }
}

impl FileWriter {
    /// Creates the file; nothing refers to it before its descriptor is in a manifest.
    pub(crate) fn create(
        disk: &dyn Disk,
        path: &Path,
        number: u64,
        unique_id: UniqueId,
        throttle: Throttle,
    ) -> Result<Self> {
        let file =
            disk.open(path, OpenMode::CreateNew).map_err(|e| Error::io("create", path, e))?;
        Ok(Self {
            file,
            path: path.to_path_buf(),
            descriptor: FileDescriptor { number, bytes: 0, unique_id, checksum: 0 },
            hasher: FileChecksum::new(unique_id),
            pending: Vec::new(),
            written: 0,
            reserved: 0,
            throttle,
        })
    }

    /// Returns the random id of the file, which seeds its checksums.
    pub(crate) fn unique_id(&self) -> UniqueId {
        self.descriptor.unique_id
    }

    pub(crate) fn number(&self) -> u64 {
        self.descriptor.number
    }

    /// Returns the offset of the next byte.
    pub(crate) fn position(&self) -> u64 {
        self.written + self.pending.len() as u64
    }

    /// Appends plain bytes; call [`FileWriter::write_if_full`] now and then.
    pub(crate) fn append(&mut self, bytes: &[u8]) {
        self.pending.extend_from_slice(bytes);
    }

    /// Appends `content` as a block with its checksum trailer, and returns its location.
    pub(crate) fn append_block(&mut self, content: &[u8], compression: Compression) -> BlockHandle {
        let unique_id = self.unique_id();
        let offset = self.position();
        store_block(content, compression, unique_id, offset, &mut self.pending)
    }

    /// Writes the collected bytes if there are enough of them.
    pub(crate) fn write_if_full(&mut self) -> Result<()> {
        if self.pending.len() >= WRITE_BYTES { self.write(false) } else { Ok(()) }
    }

    fn write(&mut self, is_last: bool) -> Result<()> {
        let end = self.position();
        self.throttle.take(self.pending.len() as u64)?;
        if end > self.reserved {
            self.reserved = if is_last { end } else { end.next_multiple_of(RESERVE_BYTES) };
            self.file.allocate(self.reserved).map_err(|e| Error::io("reserve", &self.path, e))?;
        }
        self.file
            .write_all_at(&self.pending, self.written)
            .map_err(|e| Error::io("write", &self.path, e))?;
        // Starts the writeback without waiting, so that the final sync has little left to do.
        self.file.start_writeback(self.written, self.pending.len() as u64);
        self.hasher.update(&self.pending);
        self.written = end;
        self.pending.clear();
        Ok(())
    }

    /// Writes the rest and syncs the file; the caller syncs the directory.
    pub(crate) fn finish(mut self) -> Result<FileDescriptor> {
        self.write(true)?;
        self.file
            .set_len(self.written)
            .and_then(|()| self.file.sync_all())
            .map_err(|e| Error::io("sync", &self.path, e))?;
        let bytes = self.written;
        let checksum = self.hasher.digest();
        Ok(FileDescriptor { bytes, checksum, ..self.descriptor })
    }
}
