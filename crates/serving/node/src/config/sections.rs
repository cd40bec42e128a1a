//! One struct for each section of the configuration file, with its defaults and valid ranges.
//!
//! Field names are the keys of the file, and end in their unit. A *range* is a shard of a keyspace,
//! replicated by one Raft group. The *journal* is the write-ahead log that all replicas of a node
//! share.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use holdfast_cluster::BootstrapSettings;
use holdfast_gateway::audit::{Level, Settings, ShownKeys, WhenFull};
use holdfast_model::limits::{PEER_MESSAGE_BYTES_MAX, WEIGHT_MILLI_MAX, ZONE_BYTES_MAX};
use holdfast_model::{ClusterId, Splits};
use holdfast_runtime::Reactors;
use holdfast_wire::cluster_id;
use serde::{Deserialize, Serialize};

use super::{ConfigError, check_reachable};

/// Maximum number of reactors, the threads that run replicas and serve connections.
pub const REACTORS_MAX: usize = 64;
pub(super) const MIB: u64 = 1024 * 1024;
const GIB: u64 = 1024 * MIB;
const TIB: u64 = 1024 * GIB;
const DAY_MS: u64 = 24 * 3_600 * 1_000;
/// Segments of the journal are whole pages.
const PAGE_BYTES: u64 = 4096;

fn within<T: PartialOrd + std::fmt::Display>(
    key: &str,
    value: T,
    min: T,
    max: T,
) -> Result<(), ConfigError> {
    if value >= min && value <= max {
        return Ok(());
    }
    Err(ConfigError::invalid(key, format!("must be between {min} and {max}, got {value}")))
}

/// The node's data directory and its place in the cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeSection {
    /// Data directory; created with mode 0700.
    pub data_dir: String,
    /// Failure zone; replicas of a range go to different zones while zones remain.
    pub zone: String,
    /// Relative share of the replicas that the node takes; 1.0 is usual, 0 takes none.
    pub weight: f64,
}

impl Default for NodeSection {
    fn default() -> Self {
        Self { data_dir: "holdfast-data".into(), zone: String::new(), weight: 1.0 }
    }
}

impl NodeSection {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        if self.data_dir.is_empty() {
            let problem = "must not be empty; use a directory such as /var/lib/holdfast";
            return Err(ConfigError::invalid("node.data_dir", problem));
        }
        if self.zone.len() > ZONE_BYTES_MAX {
            let bytes = self.zone.len();
            let problem = format!("must have at most {ZONE_BYTES_MAX} bytes, got {bytes}");
            return Err(ConfigError::invalid("node.zone", problem));
        }
        within("node.weight", self.weight, 0.0, f64::from(WEIGHT_MILLI_MAX) / 1000.0)
    }

    /// The weight in thousandths.
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss)]
    pub fn weight_milli(&self) -> u32 {
        (self.weight * 1000.0).round() as u32
    }
}

/// The addresses that the node listens on.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ListenSection {
    /// Client port (gRPC).
    pub client: String,
    /// Port for other nodes.
    pub peer: String,
    /// HTTP port (metrics, health, REST); empty = off.
    pub http: String,
    /// Host names by which the HTTP port can be reached, besides those of nodes.
    pub http_names: Vec<String>,
    /// Allows unencrypted connections on addresses that are not loopback.
    pub insecure: bool,
    /// Maximum number of client connections at once.
    pub connections_max: usize,
}

impl Default for ListenSection {
    fn default() -> Self {
        Self {
            client: "127.0.0.1:7401".into(),
            peer: "127.0.0.1:7411".into(),
            http: "127.0.0.1:7421".into(),
            http_names: Vec::new(),
            insecure: false,
            connections_max: 10_000,
        }
    }
}

/// The addresses that the node publishes for others to connect to; empty = the listening address.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AdvertiseSection {
    pub client: String,
    pub peer: String,
    pub http: String,
}

/// The values of `cluster.splits`: the initial ranges of the keyspace `default`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SplitsSetting {
    /// Eight ranges that never split.
    Never,
    /// One range that splits on request.
    Manual,
    /// One range that also splits by itself.
    Auto,
}

impl From<SplitsSetting> for Splits {
    fn from(setting: SplitsSetting) -> Self {
        match setting {
            SplitsSetting::Never => Self::Never,
            SplitsSetting::Manual => Self::Manual,
            SplitsSetting::Auto => Self::Auto,
        }
    }
}

/// The discovery and bootstrap of the node's cluster, and the cluster's background work.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ClusterSection {
    /// Peer addresses of other nodes, which an empty node asks whether a cluster exists already.
    pub seeds: Vec<String>,
    /// Peer addresses of the *founders*: the nodes that bootstrap a cluster together, once all of
    /// them are up and empty.
    pub founders: Vec<String>,
    /// The ID of the only cluster that the node may belong to; empty = any.
    pub id: String,
    /// Whether a cluster that this node bootstraps begins with authentication enabled.
    pub initial_auth: bool,
    /// Whether the ranges of the keyspace `default` split, if the cluster is bootstrapped by its
    /// configuration and not by a command.
    pub splits: SplitsSetting,
    /// Largest difference of wall clocks assumed between nodes.
    pub max_clock_offset_ms: u64,
    /// Spread leaders over the nodes.
    pub balance_leaders: bool,
    /// Time for which a node must be unreachable before its replicas are re-created elsewhere.
    pub dead_after_ms: u64,
    /// Time within which the replicas of each range are compared once, 0 for never.
    pub check_interval_ms: u64,
    /// Maximum age of the node's copy of the users and roles, after which it is no longer used to
    /// authorize requests; 0 for no limit.
    pub auth_max_staleness_ms: u64,
}

impl Default for ClusterSection {
    fn default() -> Self {
        Self {
            seeds: Vec::new(),
            founders: Vec::new(),
            id: String::new(),
            initial_auth: false,
            splits: SplitsSetting::Auto,
            max_clock_offset_ms: 500,
            balance_leaders: true,
            dead_after_ms: 300_000,
            check_interval_ms: DAY_MS,
            auth_max_staleness_ms: 0,
        }
    }
}

impl ClusterSection {
    /// Returns the seeds, followed by the founders that are not among them.
    pub fn seeds_and_founders(&self) -> Vec<String> {
        let founders = self.founders.iter().filter(|founder| !self.seeds.contains(founder));
        self.seeds.iter().chain(founders).cloned().collect()
    }

    /// Returns the only cluster that the node may belong to; `None` = any.
    pub(crate) fn expected(&self) -> Option<ClusterId> {
        cluster_id::parse(self.id.as_bytes()).filter(|id| *id != cluster_id::NO_CLUSTER)
    }

    pub(crate) fn bootstrap(&self) -> BootstrapSettings {
        BootstrapSettings {
            splits: self.splits.into(),
            has_auth: self.initial_auth,
            expected: self.expected(),
        }
    }

    fn validate_founders(&self) -> Result<(), ConfigError> {
        const KEY: &str = "cluster.founders";
        within(KEY, self.founders.len(), 0, holdfast_cluster::BOOTSTRAP_NODES_MAX)?;
        for (i, founder) in self.founders.iter().enumerate() {
            check_reachable(KEY, founder)?;
            if self.founders.iter().take(i).any(|other| other.eq_ignore_ascii_case(founder)) {
                let problem = format!("{founder:?} is listed more than once; list each node once");
                return Err(ConfigError::invalid(KEY, problem));
            }
        }
        Ok(())
    }

    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        within("cluster.seeds", self.seeds.len(), 0, 1_000)?;
        self.seeds.iter().try_for_each(|seed| check_reachable("cluster.seeds", seed))?;
        self.validate_founders()?;
        if !self.id.is_empty() && self.expected().is_none() {
            let problem = format!(
                "must be the 32 hexadecimal digits that `holdfast cluster map` prints as \
                 \"cluster\", got {:?}",
                self.id
            );
            return Err(ConfigError::invalid("cluster.id", problem));
        }
        within("cluster.max_clock_offset_ms", self.max_clock_offset_ms, 1, 60_000)?;
        within("cluster.dead_after_ms", self.dead_after_ms, 10_000, 7 * DAY_MS)?;
        if self.check_interval_ms > 0 {
            within("cluster.check_interval_ms", self.check_interval_ms, 1_000, 366 * DAY_MS)?;
        }
        if self.auth_max_staleness_ms > 0 {
            within("cluster.auth_max_staleness_ms", self.auth_max_staleness_ms, 2_000, DAY_MS)?;
        }
        Ok(())
    }

    /// Returns [`Self::auth_max_staleness_ms`] as a duration; `None` for no limit.
    pub fn auth_staleness_max(&self) -> Option<Duration> {
        let max = Duration::from_millis(self.auth_max_staleness_ms);
        (!max.is_zero()).then_some(max)
    }
}

/// The numbers of threads.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RuntimeSection {
    /// Single-threaded reactors the replicas are spread over; 0 = half the cores, rounded up.
    pub reactors: usize,
    /// Threads for flushes and compactions; 0 = half the cores, rounded up.
    pub job_threads: usize,
}

impl RuntimeSection {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        within("runtime.reactors", self.reactors, 0, REACTORS_MAX)?;
        within("runtime.job_threads", self.job_threads, 0, 64)
    }

    /// Returns the number of reactors to start on this machine.
    pub fn reactor_count(&self) -> usize {
        let half = Reactors::default_count();
        if self.reactors == 0 { half.min(REACTORS_MAX) } else { self.reactors }
    }

    /// Returns the number of job threads to start on this machine.
    pub fn job_thread_count(&self) -> usize {
        if self.job_threads == 0 { Reactors::default_count() } else { self.job_threads }
    }
}

/// Consensus timing.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RaftSection {
    /// Interval of a leader's heartbeats.
    pub heartbeat_ms: u64,
    /// Shortest election timeout.
    pub election_min_ms: u64,
    /// Longest election timeout; also the leader's lease.
    pub election_max_ms: u64,
    /// Number of the most recently written ranges of a node that do not sleep.
    pub awake_ranges: u64,
}

impl Default for RaftSection {
    fn default() -> Self {
        Self { heartbeat_ms: 250, election_min_ms: 500, election_max_ms: 700, awake_ranges: 16 }
    }
}

impl RaftSection {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        within("raft.awake_ranges", self.awake_ranges, 0, 256)?;
        within("raft.heartbeat_ms", self.heartbeat_ms, 10, 10_000)?;
        within("raft.election_min_ms", self.election_min_ms, 2 * self.heartbeat_ms, 60_000)?;
        within("raft.election_max_ms", self.election_max_ms, self.election_min_ms + 1, 120_000)
    }
}

/// Connections between nodes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PeersSection {
    /// Longest time that a heartbeat waits to be batched with those of other ranges.
    pub heartbeat_batch_ms: u64,
    /// A connection attempt takes at most this long.
    pub connect_timeout_ms: u64,
    /// Longest wait before the next attempt to connect.
    pub reconnect_max_ms: u64,
    /// Rate of all outgoing snapshots together, and that of all incoming ones.
    pub snapshot_bytes_per_second: u64,
    /// Snapshots sent at once.
    pub snapshots_out_max: usize,
    /// Snapshots received at once.
    pub snapshots_in_max: usize,
}

impl Default for PeersSection {
    fn default() -> Self {
        Self {
            heartbeat_batch_ms: 20,
            connect_timeout_ms: 1_000,
            reconnect_max_ms: 1_000,
            snapshot_bytes_per_second: 64 * MIB,
            snapshots_out_max: 2,
            snapshots_in_max: 2,
        }
    }
}

impl PeersSection {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        within("peers.heartbeat_batch_ms", self.heartbeat_batch_ms, 0, 1_000)?;
        within("peers.connect_timeout_ms", self.connect_timeout_ms, 10, 60_000)?;
        within("peers.reconnect_max_ms", self.reconnect_max_ms, 50, 60_000)?;
        within("peers.snapshot_bytes_per_second", self.snapshot_bytes_per_second, MIB, 100 * GIB)?;
        within("peers.snapshots_out_max", self.snapshots_out_max, 1, 64)?;
        within("peers.snapshots_in_max", self.snapshots_in_max, 1, 64)
    }

    /// [`Self::heartbeat_batch_ms`] as a duration.
    pub fn heartbeat_batch(&self) -> Duration {
        Duration::from_millis(self.heartbeat_batch_ms)
    }
}

/// The write-ahead log that all replicas of the node share.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct JournalSection {
    /// Size of one segment file under heavy writes.
    pub segment_bytes: u64,
    /// Maximum total size of the segments.
    pub limit_bytes: u64,
    /// Recent entries kept in memory.
    pub cache_bytes: u64,
    /// Log of one range kept for followers that are down; beyond it they get a snapshot.
    pub retention_range_bytes: u64,
}

impl Default for JournalSection {
    fn default() -> Self {
        Self {
            segment_bytes: 128 * MIB,
            limit_bytes: 4 * GIB,
            cache_bytes: 64 * MIB,
            retention_range_bytes: 64 * MIB,
        }
    }
}

impl JournalSection {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        // An entry takes a quarter of a segment at most, and every request must fit.
        let segment_min = 4 * PEER_MESSAGE_BYTES_MAX as u64;
        within("journal.segment_bytes", self.segment_bytes, segment_min, GIB)?;
        if !self.segment_bytes.is_multiple_of(PAGE_BYTES) {
            let reason = format!("must be a multiple of {PAGE_BYTES}, got {}", self.segment_bytes);
            return Err(ConfigError::invalid("journal.segment_bytes", reason));
        }
        within("journal.limit_bytes", self.limit_bytes, 4 * self.segment_bytes, 1024 * GIB)?;
        within("journal.cache_bytes", self.cache_bytes, MIB, 64 * GIB)?;
        within(
            "journal.retention_range_bytes",
            self.retention_range_bytes,
            MIB,
            self.limit_bytes / 4,
        )
    }
}

/// The LSM trees.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EngineSection {
    /// A memtable of one tree is sealed at this size.
    pub memtable_bytes: u64,
    /// All memtables of the node together; above it the largest one is sealed.
    pub memtable_budget_bytes: u64,
    /// Cache of the node: an eighth for the rows of keys that were written, the rest for blocks.
    pub cache_bytes: u64,
    /// Filters and indexes kept outside the block cache: about 2.5 bytes per key. Those beyond this
    /// size go through the block cache.
    pub index_bytes: u64,
    /// Open table files of the node.
    pub open_files_max: usize,
    /// Bytes flushes may write and compactions may read and write per second, 0 for no limit.
    pub write_bytes_per_second: u64,
    /// Bytes that the rewrites after splits may read, write and free per second, 0 for no limit.
    pub rewrite_bytes_per_second: u64,
    /// Rate at which files are reread in the background to detect corruption; 0 turns this off.
    pub scrub_bytes_per_second: u64,
    /// Bytes read per second to compare replicas.
    pub check_bytes_per_second: u64,
}

impl Default for EngineSection {
    fn default() -> Self {
        Self {
            memtable_bytes: 64 * MIB,
            memtable_budget_bytes: 128 * MIB,
            cache_bytes: 256 * MIB,
            index_bytes: 256 * MIB,
            open_files_max: 1_000,
            write_bytes_per_second: 0,
            rewrite_bytes_per_second: 64 * MIB,
            scrub_bytes_per_second: 2 * MIB,
            check_bytes_per_second: 16 * MIB,
        }
    }
}

impl EngineSection {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        within("engine.memtable_bytes", self.memtable_bytes, MIB, GIB)?;
        within(
            "engine.memtable_budget_bytes",
            self.memtable_budget_bytes,
            self.memtable_bytes,
            1024 * GIB,
        )?;
        within("engine.cache_bytes", self.cache_bytes, MIB, 1024 * GIB)?;
        within("engine.index_bytes", self.index_bytes, 0, 1024 * GIB)?;
        within("engine.open_files_max", self.open_files_max, 64, 1_000_000)?;
        if self.write_bytes_per_second > 0 {
            let rate = self.write_bytes_per_second;
            within("engine.write_bytes_per_second", rate, MIB, 1024 * GIB)?;
        }
        if self.rewrite_bytes_per_second > 0 {
            let rate = self.rewrite_bytes_per_second;
            within("engine.rewrite_bytes_per_second", rate, MIB, 1024 * GIB)?;
        }
        within("engine.scrub_bytes_per_second", self.scrub_bytes_per_second, 0, GIB)?;
        within("engine.check_bytes_per_second", self.check_bytes_per_second, MIB, 100 * GIB)
    }
}

/// Back-pressure.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AdmissionSection {
    /// Bytes of proposals in flight, all ranges of the node together.
    pub node_bytes_max: u64,
    /// Bytes of proposals in flight, per range.
    pub range_bytes_max: u64,
    /// Memory for the open watches of the node.
    pub watch_bytes_max: u64,
}

impl Default for AdmissionSection {
    fn default() -> Self {
        Self { node_bytes_max: 256 * MIB, range_bytes_max: 64 * MIB, watch_bytes_max: 2 * GIB }
    }
}

impl AdmissionSection {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        within("admission.watch_bytes_max", self.watch_bytes_max, MIB, 1024 * GIB)?;
        within("admission.range_bytes_max", self.range_bytes_max, 17 * MIB, GIB)?;
        within("admission.node_bytes_max", self.node_bytes_max, self.range_bytes_max, 64 * GIB)
    }
}

/// The thresholds of free disk space.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DiskSection {
    /// Below this much free space, the node rejects writes that add data.
    pub read_only_below_bytes: u64,
    /// Above this much free space, it accepts them again.
    pub recover_above_bytes: u64,
    /// Below this many free inodes, it rejects them until twice as many are free; 0 = never.
    pub read_only_below_inodes: u64,
    /// Interval between two checks.
    pub check_interval_ms: u64,
}

impl Default for DiskSection {
    fn default() -> Self {
        Self {
            read_only_below_bytes: 512 * MIB,
            recover_above_bytes: 768 * MIB,
            read_only_below_inodes: 1_024,
            check_interval_ms: 1_000,
        }
    }
}

impl DiskSection {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        within("disk.read_only_below_inodes", self.read_only_below_inodes, 0, 1 << 40)?;
        within("disk.read_only_below_bytes", self.read_only_below_bytes, MIB, 1024 * TIB)?;
        within(
            "disk.recover_above_bytes",
            self.recover_above_bytes,
            self.read_only_below_bytes,
            2048 * TIB,
        )?;
        within("disk.check_interval_ms", self.check_interval_ms, 10, 60_000)
    }
}

/// Reads for backups.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct BackupSection {
    /// Rate at which the node reads its replicas for all backups together.
    pub bytes_per_second: u64,
}

impl Default for BackupSection {
    fn default() -> Self {
        Self { bytes_per_second: 64 * MIB }
    }
}

impl BackupSection {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        within("backup.bytes_per_second", self.bytes_per_second, MIB, 100 * GIB)
    }
}

/// Logging.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LogSection {
    /// `error`, `warn`, `info` or `debug`, or a list like `info,holdfast_node=debug`.
    pub level: String,
}

impl Default for LogSection {
    fn default() -> Self {
        Self { level: "info".into() }
    }
}

impl LogSection {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];
        let known = |part: &str| LEVELS.contains(&part.rsplit('=').next().unwrap_or(part).trim());
        if self.level.split(',').all(known) {
            return Ok(());
        }
        let problem = "unknown log level; use error, warn, info or debug, or a list such as \
                       info,holdfast_node=debug";
        Err(ConfigError::invalid("log.level", problem))
    }
}

/// The audit log.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct AuditSection {
    /// The requests that are recorded.
    pub level: Level,
    /// Overrides `level` for these keyspaces.
    pub keyspaces: BTreeMap<String, Level>,
    /// The file; empty = `audit.log` in the data directory.
    pub file: String,
    /// The form in which keys appear in records.
    pub keys: ShownKeys,
    /// The treatment of requests while the file cannot be written.
    pub when_full: WhenFull,
}

impl AuditSection {
    /// The settings of the log besides its file.
    pub fn settings(&self) -> Settings {
        let level = self.level;
        let keyspaces = self.keyspaces.clone();
        Settings { level, keyspaces, keys: self.keys, when_full: self.when_full }
    }

    /// The file of a node with this data directory.
    pub fn path(&self, data_dir: &Path) -> PathBuf {
        match self.file.as_str() {
            "" => data_dir.join("audit.log"),
            file => file.into(),
        }
    }
}

/// Graceful shutdown.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ShutdownSection {
    /// Time limit for transferring leadership, completing in-flight requests and flushing.
    pub deadline_ms: u64,
}

impl Default for ShutdownSection {
    fn default() -> Self {
        Self { deadline_ms: 10_000 }
    }
}

impl ShutdownSection {
    pub(super) fn validate(&self) -> Result<(), ConfigError> {
        within("shutdown.deadline_ms", self.deadline_ms, 100, 600_000)
    }
}
