//! A generation: one directory of the LSM tree, with its manifest, its tables, and the state of its
//! job scheduler.
//!
//! Installing a Raft snapshot replaces the generation with another. The old one is *invalidated*:
//! jobs that began under it fail when they commit.
//!
//! The engine has no timers. Worker threads *poll* it for jobs a few times a second, so delays are
//! counted in polls. The *watermark* is the oldest revision that must stay readable, and a
//! *version* is the set of tables at one moment. The *split epoch* increases when the tree's shard
//! splits, after which compactions must drop the other half's keys. An *edit* is a record of the
//! manifest, and a *blob file* holds large values.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use holdfast_env::sync::{AtomicBool, AtomicU64, Mutex, Ordering};
use holdfast_model::LogIndex;

use crate::deletion_queue::{DeletionQueue, Obsolete};
use crate::error::{Error, Result};
use crate::jobs::{Compaction, DefragmentGoal, GapSearches, SpaceLimit, Surveys};
use crate::manifest::ManifestLog;

/// Name of the manifest in a generation's directory.
pub(crate) const MANIFEST_NAME: &str = "MANIFEST";
/// Name of the file that names the current generation, in the engine's directory.
pub(crate) const CURRENT_NAME: &str = "CURRENT";
const TABLE_SUFFIX: &str = ".tbl";
const BLOB_SUFFIX: &str = ".blob";
const GENERATION_PREFIX: &str = "gen-";

/// The work that running jobs have claimed, and what the scheduler remembers between polls.
#[derive(Default)]
pub(crate) struct SchedulerState {
    pub(crate) is_flushing: bool,
    /// Whether a compaction reads from level 0; only one may, or older data could overtake newer.
    pub(crate) is_compacting_level0: bool,
    /// Numbers of the tables that running compactions read.
    pub(crate) tables: BTreeSet<u64>,
    /// Compactions in progress.
    pub(crate) compactions: Vec<Arc<Compaction>>,
    /// Set after a compaction ran out of disk space: others must then fit into the free space.
    pub(crate) space_limit: Option<SpaceLimit>,
    /// The watermark at which a compaction ran out of space although its output was estimated to
    /// fit. At that watermark, the whole input of a compaction has to fit.
    pub(crate) underestimated_at: Option<u64>,
    /// Version, watermark, split epoch and whether level 0 was due, when there was last nothing to
    /// compact. Hundreds of trees are polled often, so this result is cached. It stays true until
    /// one of the four changes or a job releases its tables.
    pub(crate) no_compaction_at: Option<(u64, u64, u64, bool)>,
    /// Version and newest watermark at which a flush was last found to be useless, because no
    /// compaction would gain enough from that watermark. A cached result, like `no_compaction_at`.
    pub(crate) no_useful_flush_at: Option<(u64, u64)>,
    /// The last log entry in the active memtable, and how many polls in a row found it there. Many
    /// polls mean that writes have stopped.
    pub(crate) quiet: (LogIndex, u32),
    /// The version, and how many polls found that the log entry which set the newest watermark is
    /// not flushed. Compactions cannot use that watermark until it is, so a long wait can cause a
    /// flush.
    pub(crate) unflushed_watermark_polls: (u64, u32),
    /// The version, and how many polls during it found the memtable not empty while space was
    /// wanted.
    pub(crate) unflushed: (u64, u32),
    /// Whether the keyspace's quota is used up, so that even costly compactions should free dead
    /// data; see [`Engine::want_space`](crate::Engine::want_space).
    pub(crate) wants_space: bool,
    /// Whether compactions may write table format 3, which adds key counts and a list of the newest
    /// keys, as of the last choice of a compaction; see
    /// [`Shared::allow_summaries`](crate::Shared::allow_summaries).
    pub(crate) allows_summaries: bool,
    /// Whether disk space was low at the last choice of a compaction; see
    /// [`Shared::set_disk_low`](crate::Shared::set_disk_low).
    pub(crate) is_disk_low: bool,
    /// The jobs that estimate by sampling how many bytes compactions could free.
    pub(crate) surveys: Surveys,
    /// The jobs that find runs of deleted keys, which scans can skip.
    pub(crate) gap_searches: GapSearches,
    /// The goal of a manual compaction that is in progress.
    pub(crate) defragmenting: Option<DefragmentGoal>,
}

impl SchedulerState {
    /// Whether a quota or the disk is short of space, so that dead (overwritten or deleted) data is
    /// worth much rewriting.
    pub(crate) fn lacks_space(&self) -> bool {
        self.wants_space || self.is_disk_low
    }
}

impl fmt::Debug for SchedulerState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SchedulerState").field("tables", &self.tables).finish_non_exhaustive()
    }
}

/// A generation of the tree.
#[derive(Debug)]
pub(crate) struct Generation {
    number: u64,
    dir: PathBuf,
    next_file: AtomicU64,
    /// Held while an edit is written, synced and installed: edits have one order.
    pub(crate) manifest: Mutex<ManifestLog>,
    pub(crate) scheduler: Mutex<SchedulerState>,
    is_invalidated: AtomicBool,
    deletion_queue: Arc<DeletionQueue>,
}

impl Generation {
    pub(crate) fn new(
        number: u64,
        dir: PathBuf,
        next_file: u64,
        manifest: ManifestLog,
        deletion_queue: Arc<DeletionQueue>,
    ) -> Self {
        Self {
            number,
            dir,
            next_file: AtomicU64::new(next_file),
            manifest: Mutex::new(manifest),
            scheduler: Mutex::default(),
            is_invalidated: AtomicBool::new(false),
            deletion_queue,
        }
    }

    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// Returns a file number never used in this generation.
    pub(crate) fn take_file_number(&self) -> u64 {
        self.next_file.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns the first unused file number; all after it are unused, too.
    pub(crate) fn next_file(&self) -> u64 {
        self.next_file.load(Ordering::Relaxed)
    }

    pub(crate) fn table_path(&self, number: u64) -> PathBuf {
        self.dir.join(table_name(number))
    }

    pub(crate) fn blob_path(&self, number: u64) -> PathBuf {
        self.dir.join(blob_name(number))
    }

    /// Ends the generation: its jobs fail, and its directory is deleted after its last reader.
    pub(crate) fn end(&self) {
        self.is_invalidated.store(true, Ordering::Release);
        // No others follow: compactions begin under the same lock, while the generation is current.
        self.take_compactions().iter().for_each(|compaction| compaction.fail());
    }

    /// Removes the unfinished compactions, once no job will run their remaining parts. Their plans
    /// hold a version, which holds this generation, so they would otherwise leak.
    pub(crate) fn take_compactions(&self) -> Vec<Arc<Compaction>> {
        std::mem::take(&mut self.scheduler.lock().compactions)
    }

    pub(crate) fn is_invalidated(&self) -> bool {
        self.is_invalidated.load(Ordering::Acquire)
    }

    /// Returns [`Error::Invalidated`] once the generation has ended. Jobs call this while they
    /// work, so that the space of their files is freed soon.
    pub(crate) fn check(&self) -> Result<()> {
        if self.is_invalidated() {
            return Err(Error::Invalidated);
        }
        Ok(())
    }
}

impl Drop for Generation {
    fn drop(&mut self) {
        if self.is_invalidated() {
            self.deletion_queue.push(Obsolete::Directory(std::mem::take(&mut self.dir)));
        }
    }
}

/// File name of a table.
pub(crate) fn table_name(number: u64) -> String {
    format!("{number:010}{TABLE_SUFFIX}")
}

/// Returns the number in a table's file name; `None` if `name` is none.
pub(crate) fn table_number(name: &str) -> Option<u64> {
    name.strip_suffix(TABLE_SUFFIX)?.parse().ok()
}

/// File name of a blob file.
pub(crate) fn blob_name(number: u64) -> String {
    format!("{number:010}{BLOB_SUFFIX}")
}

/// Returns the number in a blob file's name; `None` if `name` is none.
pub(crate) fn blob_number(name: &str) -> Option<u64> {
    name.strip_suffix(BLOB_SUFFIX)?.parse().ok()
}

/// Directory name of a generation.
pub(crate) fn generation_name(number: u64) -> String {
    format!("{GENERATION_PREFIX}{number:010}")
}

/// Whether this is the name of a generation's directory.
pub(crate) fn is_generation_name(name: &str) -> bool {
    name.strip_prefix(GENERATION_PREFIX).is_some_and(|n| n.parse::<u64>().is_ok())
}
