//! The witness: a small file that records which segments (log files) and records the journal must
//! have, so that recovery detects their loss.
//!
//! Owns: the layout below, the file.
//! Must never know: groups, batches.
//! Invariants:
//! * Everything it states was durable before it was written.
//! * While one of its two slots is written, the other one is intact.
//!
//! Damage to a segment is normally revealed by a later segment. Only a separate file can reveal
//! that the newest segment is missing or was rolled back. The same holds if both the last *batch*
//! (one write to the log) and its *mark* (the batch that proves it was synced) are damaged.
//!
//! Batches also record the oldest segment that is needed. No single fault may make a freed segment
//! look like a lost one. So a segment is freed only after a batch *and* the witness have durably
//! recorded that it is not needed (or both slots of the witness, until there is a batch).
//!
//! The witness is written after the first sync in a segment, before the records of that sync are
//! acknowledged; after every mark that ends a burst; before a segment is freed; to check that an
//! idle disk responds; and once per [`WITNESS_PERIOD`] while writing never pauses. Without an
//! intact slot no loss is detected, and the witness is created again.
//!
//! ```text
//! offset bytes field
//!      0     8 magic     "HFWITNES"
//!      8     4 version   1
//!     12     4 zero
//!     16     8 journal   random id of the journal, as in its segments
//!     24     8 count     times it was written: even counts in this slot, odd ones in the other
//!     32     8 oldest    sequence number of the oldest segment that is needed
//!     40     8 newest    of the newest segment that holds a durable batch
//!     48     8 records   below this sequence number were durable
//!     56     8 checksum  xxh3-64 of bytes 0..56, seeded with the offset of the slot
//!   4096       the other slot
//! ```

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::{Disk, File, OpenMode};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::batch::BLOCK_BYTES;
use crate::bytes_at::{u32_at, u64_at};
use crate::error::{Error, IoContext, Result};

/// Maximum age of the witness while writing never pauses.
pub(crate) const WITNESS_PERIOD: Duration = Duration::from_secs(1);
const NAME: &str = "witness";
const SLOTS: u64 = 2;
const FILE_BYTES: u64 = SLOTS * BLOCK_BYTES;
const SLOT_BYTES: usize = 64;
const CHECKED_BYTES: usize = 56;
const MAGIC: u64 = u64::from_le_bytes(*b"HFWITNES");
const VERSION: u32 = 1;

/// The content of the witness.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WitnessState {
    /// Random id of the journal.
    pub journal: u64,
    /// Number of times it was written.
    pub count: u64,
    /// Sequence number of the oldest segment that is needed.
    pub oldest: u32,
    /// Sequence number of the newest segment that holds a durable batch.
    pub newest: u32,
    /// Records below this sequence number were durable.
    pub records: u64,
}

impl WitnessState {
    /// Reads the newest intact slot. `None` if there is no file or no intact slot in it.
    ///
    /// # Errors
    /// [`Error::Io`] if the file exists but cannot be opened; [`Error::Newer`] if a newer
    /// binary wrote it.
    pub(crate) fn read(disk: &dyn Disk, directory: &Path) -> Result<Option<Self>> {
        let path = path(directory);
        let file = match disk.open(&path, OpenMode::Read) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file.at("open", &path)?,
        };
        let slot = |slot| {
            let offset = slot * BLOCK_BYTES;
            let mut bytes = [0; SLOT_BYTES];
            file.read_exact_at(&mut bytes, offset).ok()?;
            Some((version(&bytes, offset)?, Self::parse(&bytes, offset)))
        };
        let slots: Vec<_> = (0..SLOTS).filter_map(slot).collect();
        match slots.iter().map(|(version, _)| *version).max().filter(|newest| *newest > VERSION) {
            Some(found) => Err(Error::Newer { path, found, known: VERSION }),
            None => {
                Ok(slots.into_iter().filter_map(|(_, witnessed)| witnessed).max_by_key(|s| s.count))
            }
        }
    }

    /// Encodes the slot at `offset`.
    pub(crate) fn encode(&self, offset: u64) -> Vec<u8> {
        let words = [
            MAGIC,
            u64::from(VERSION),
            self.journal,
            self.count,
            u64::from(self.oldest),
            u64::from(self.newest),
            self.records,
        ];
        let mut bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
        bytes.extend_from_slice(&xxh3_64_with_seed(&bytes, offset).to_le_bytes());
        bytes
    }

    /// Reads and checks the slot at `offset`.
    pub(crate) fn parse(bytes: &[u8], offset: u64) -> Option<Self> {
        if version(bytes, offset)? != VERSION {
            return None;
        }
        Some(Self {
            journal: u64_at(bytes, 16)?,
            count: u64_at(bytes, 24)?,
            oldest: u32::try_from(u64_at(bytes, 32)?).ok()?,
            newest: u32::try_from(u64_at(bytes, 40)?).ok()?,
            records: u64_at(bytes, 48)?,
        })
    }

    /// Fails if the witness belongs to another journal than `journal`.
    pub(crate) fn check_journal(&self, directory: &Path, journal: u64) -> Result<()> {
        if self.journal == journal {
            return Ok(());
        }
        let what = "a witness of the same journal as the segments";
        Err(Error::Corrupt { path: path(directory), offset: 0, what })
    }
}

/// The format version in an undamaged slot. Every format keeps magic, version and checksum
/// at the same offsets.
fn version(bytes: &[u8], offset: u64) -> Option<u32> {
    let checked = bytes.get(..CHECKED_BYTES)?;
    let is_intact = u64_at(bytes, 0)? == MAGIC
        && u64_at(bytes, CHECKED_BYTES)? == xxh3_64_with_seed(checked, offset);
    if is_intact { u32_at(bytes, 8) } else { None }
}

/// The witness of an open journal.
#[derive(Debug)]
pub(crate) struct Witness {
    path: PathBuf,
    file: Arc<dyn File>,
    last: WitnessState,
}

impl Witness {
    /// Opens the file, durably creating or extending it if it is missing or too short. `last` is
    /// its current content.
    pub(crate) fn open(disk: &dyn Disk, directory: &Path, last: WitnessState) -> Result<Self> {
        let path = path(directory);
        let file = disk.open(&path, OpenMode::CreateOrOpen).at("open", &path)?;
        let bytes = file.len().at("measure", &path)?;
        if bytes < FILE_BYTES {
            let zeros = vec![0; usize::try_from(FILE_BYTES - bytes).expect("two blocks are small")];
            file.write_all_at(&zeros, bytes).at("write", &path)?;
            file.sync_all().at("sync", &path)?;
        }
        disk.sync_dir(directory).at("sync directory", directory)?;
        Ok(Self { path, file, last })
    }

    /// Returns its current content.
    pub(crate) fn last(&self) -> &WitnessState {
        &self.last
    }

    /// Writes its current content again.
    pub(crate) fn repeat(&mut self) -> Result<()> {
        self.write(self.last.oldest, self.last.newest, self.last.records)
    }

    /// Durably replaces its content. A whole block is written, because the kernel can write a part
    /// of one only after it has read the rest.
    pub(crate) fn write(&mut self, oldest: u32, newest: u32, records: u64) -> Result<()> {
        assert!(oldest <= newest, "the newest segment is always needed");
        let count = self.last.count.wrapping_add(1);
        let next = WitnessState { count, oldest, newest, records, ..self.last };
        let offset = count % SLOTS * BLOCK_BYTES;
        let mut block = next.encode(offset);
        block.resize(BLOCK_BYTES as usize, 0);
        self.file.write_all_at(&block, offset).at("write", &self.path)?;
        self.file.sync_data().at("sync", &self.path)?;
        self.last = next;
        Ok(())
    }
}

fn path(directory: &Path) -> PathBuf {
    directory.join(NAME)
}
