//! Options of the registry.

use std::path::PathBuf;
use std::time::Duration;

use holdfast_journal::JournalOptions;
use holdfast_lsm::SharedOptions;
use holdfast_replica::Timings;

/// Options of [`Registry`](super::Registry).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegistryOptions {
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// Timings of every replica.
    pub timings: Timings,
    /// Bytes of proposals in flight, all ranges of the node together.
    pub node_bytes_max: u64,
    /// Bytes of proposals in flight, per range.
    pub range_bytes_max: u64,
    /// Options of the journal.
    pub journal: JournalOptions,
    /// Options of the memory and caches that all engines share.
    pub memory: SharedOptions,
    /// The memtable of an engine is sealed at this size, bytes.
    pub memtable_bytes: u64,
    /// Threads for flushes and compactions.
    pub job_threads: usize,
    /// Bytes read again per second to find damage, 0 for none.
    pub scrub_bytes_per_second: u64,
    /// Options of the monitoring of free disk space.
    pub space: SpaceOptions,
}

/// Options of [`Registry::watch_space`](super::Registry::watch_space).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpaceOptions {
    /// Growth is refused below this much free space.
    pub read_only_below_bytes: u64,
    /// Growth is accepted again above this much free space.
    pub recover_above_bytes: u64,
    /// Growth is refused below this many free inodes, and accepted again at twice as many.
    pub read_only_below_inodes: u64,
    /// Interval between two checks.
    pub check_interval: Duration,
}

impl SpaceOptions {
    /// Returns the number of free inodes from which growth is accepted again.
    pub fn recover_above_inodes(&self) -> u64 {
        self.read_only_below_inodes.saturating_mul(2)
    }
}
