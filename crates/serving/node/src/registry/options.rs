//! The options of the registry, which hosts the replicas of a node.

use std::path::PathBuf;
use std::time::Duration;

use holdfast_journal::JournalOptions;
use holdfast_lsm::SharedOptions;
use holdfast_replica::Timings;

/// Options of [`Registry`](super::Registry).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegistryOptions {
    pub data_dir: PathBuf,
    /// Timings of every replica.
    pub timings: Timings,
    /// Number of the most recently written ranges that do not sleep.
    pub awake_ranges: usize,
    /// Maximum bytes of Raft proposals in flight, for all ranges (shards) of the node together.
    pub node_bytes_max: u64,
    /// Bytes of proposals in flight, per range.
    pub range_bytes_max: u64,
    /// Options of the write-ahead log that all replicas share.
    pub journal: JournalOptions,
    /// Options of the memory and caches that all engines share.
    pub memory: SharedOptions,
    /// The memtable of an engine is sealed at this size, bytes.
    pub memtable_bytes: u64,
    /// Threads for flushes and compactions.
    pub job_threads: usize,
    /// Rate at which files are reread to detect corruption; 0 turns this off.
    pub scrub_bytes_per_second: u64,
    /// Options of the monitoring of free disk space.
    pub space: SpaceOptions,
}

/// Options of [`Registry::monitor_disk`](super::Registry::monitor_disk).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SpaceOptions {
    /// Writes that add data are rejected below this much free space.
    pub read_only_below_bytes: u64,
    /// They are accepted again above this much free space.
    pub recover_above_bytes: u64,
    /// They are rejected below this many free inodes, and accepted again at twice as many.
    pub read_only_below_inodes: u64,
    /// Interval between two checks.
    pub check_interval: Duration,
}

impl SpaceOptions {
    /// Returns the number of free inodes from which writes that add data are accepted again.
    pub fn recover_above_inodes(&self) -> u64 {
        self.read_only_below_inodes.saturating_mul(2)
    }
}
