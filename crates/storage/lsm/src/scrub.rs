//! The scrubber: reads all files again, slowly, to find damage in data that is rarely read.
//!
//! Otherwise a damaged block of cold data is found only when it is needed, and by then the other
//! replicas may be damaged, too. So every file is read from end to end now and then and compared
//! with its checksum in the manifest. The caller sets the rate, by how much one step reads.
//!
//! An *engine* is the LSM `Tree` of one replica. Its `version` is its current set of table and blob
//! files, and a `Generation` is their directory.

use std::fmt;
use std::sync::Arc;

use crate::checksum::FileChecksum;
use crate::error::{Error, Result};
use crate::generation::Generation;
use crate::snapshot::PinnedFile;
use crate::stats::Counters;
use crate::tree::Tree;

/// Bytes per read.
const READ_BYTES: u64 = 256 << 10;

/// Reads the files of one engine, round after round.
pub struct Scrubber {
    tree: Arc<Tree>,
    /// Files up to this number were read in this round.
    done: u64,
    current: Option<FileScrub>,
    buffer: Vec<u8>,
}

/// The result of one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scrubbed {
    /// Bytes read.
    pub bytes: u64,
    /// Files that were read to their end and found intact.
    pub files: u64,
    /// Whether all files of the engine have been read since the last round ended.
    pub is_round_done: bool,
}

/// A file that is being read; it is not deleted meanwhile.
struct FileScrub {
    file: PinnedFile,
    /// Keeps the directory from being deleted, too.
    _generation: Arc<Generation>,
    hasher: FileChecksum,
    offset: u64,
}

impl fmt::Debug for Scrubber {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Scrubber").field("done", &self.done).finish_non_exhaustive()
    }
}

impl Scrubber {
    pub(crate) fn new(tree: Arc<Tree>) -> Self {
        Self { tree, done: 0, current: None, buffer: Vec::new() }
    }

    /// Reads about `bytes_max` bytes more, or up to the end of the round. Waits for the disk; the
    /// cache is neither used nor filled.
    ///
    /// # Errors
    /// [`Error::Corrupt`] if a file is damaged: the replica must be replaced. After that, and after
    /// an error of the device, the next step begins with the next file. [`Error::Invalidated`] if
    /// the engine was destroyed. Other environment errors: the same file is tried again.
    pub fn step(&mut self, bytes_max: u64) -> Result<Scrubbed> {
        let mut scrubbed = Scrubbed::default();
        while scrubbed.bytes < bytes_max {
            let Some(mut scrub) = self.current.take().or_else(|| self.next_file()) else {
                self.done = 0;
                scrubbed.is_round_done = true;
                Counters::add(&self.tree.counters.scrub_rounds, 1);
                break;
            };
            let bytes = match scrub.advance(&mut self.buffer, bytes_max - scrubbed.bytes) {
                Err(_) if self.tree.context.is_destroyed() => return Err(Error::Invalidated),
                Err(error) if error.is_corruption() || error.is_fatal() => {
                    self.done = scrub.file.descriptor().number;
                    return Err(error);
                }
                outcome => outcome?,
            };
            scrubbed.bytes += bytes;
            Counters::add(&self.tree.counters.scrubbed_bytes, bytes);
            if scrub.offset < scrub.file.descriptor().bytes {
                self.current = Some(scrub);
                continue;
            }
            self.done = scrub.file.descriptor().number;
            scrub.compare()?;
            scrubbed.files += 1;
        }
        Ok(scrubbed)
    }

    /// Returns the table or blob file with the next higher number; `None` at the end of the round.
    fn next_file(&self) -> Option<FileScrub> {
        let version = self.tree.state.load().version.clone();
        let next = PinnedFile::all(&version)
            .into_iter()
            .filter(|file| file.descriptor().number > self.done)
            .min_by_key(|file| file.descriptor().number)?;
        let hasher = FileChecksum::new(next.descriptor().unique_id);
        let _generation = version.generation.clone();
        Some(FileScrub { file: next, _generation, hasher, offset: 0 })
    }
}

impl FileScrub {
    /// Reads the next part; returns the number of bytes read.
    fn advance(&mut self, buffer: &mut Vec<u8>, bytes_max: u64) -> Result<u64> {
        let left = self.file.descriptor().bytes - self.offset;
        let bytes = left.min(READ_BYTES).min(bytes_max);
        buffer.resize(usize::try_from(bytes).unwrap_or(0), 0);
        self.file.read_raw(self.offset, buffer)?;
        self.hasher.update(buffer);
        self.offset += bytes;
        Ok(bytes)
    }

    fn compare(self) -> Result<()> {
        if self.hasher.digest() == self.file.descriptor().checksum {
            return Ok(());
        }
        Err(Error::corrupt(self.file.path(), 0, "file checksum mismatch"))
    }
}
