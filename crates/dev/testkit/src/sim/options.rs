//! The configuration of a simulated run, which depends only on its seed.
//!
//! The *storm* is the period with random faults. A *harsh* run adds reduced limits and further
//! kinds of clients. In a run with *turnover*, nodes join, leave and are replaced. Tests replay
//! particular low seeds, whose configuration must not change, so many additions apply only to
//! *later* seeds.

use std::time::Duration;

use holdfast_env::sim::Random;

use super::faults::FaultKind;
use super::lost_majority::MajorityLoss;
use super::splits::Splitting;
use super::steps::{self, KillInMove};
use crate::workload::Kind;

/// Default length of the storm, the simulated time under faults.
const STORM: Duration = Duration::from_secs(30);

/// Rate of a fast disk.
const DISK_BYTES_PER_SECOND: u64 = 64 << 20;

/// One in this many seeds is configured for snapshots.
const SNAPSHOTS_EVERY: u64 = 5;
/// Remainder of the seeds that are configured for snapshots.
const SNAPSHOTS_AT: u64 = 3;
/// Maximum number of ranges in the later ones of these seeds: more than the snapshots that a node
/// receives at a time.
const SNAPSHOT_RANGES_MAX: u32 = 4;
/// One in this many seeds is configured for each of the three cases below. Those with interrupted
/// transfers have the configuration for snapshots as well.
const AIMED_EVERY: u64 = 10;
/// Remainder of the seeds that are configured for power cuts during large writes.
const TORN_WRITES_AT: u64 = 4;
/// Remainder of the seeds that are configured for interrupted transfers of snapshots.
const SNAPSHOT_CUTS_AT: u64 = 8;
/// Remainder of the seeds whose faults last for minutes, in [`Options::harsh`].
const ENDURING_AT: u64 = 6;
/// Minimum length of their storm.
const ENDURING_STORM: Duration = Duration::from_secs(300);
/// Remainder of the later seeds in whose harsh runs processes end, and nothing else happens.
const KILLS_AT: u64 = 2;
/// Minimum number of ranges in these runs.
const KILLS_RANGES_MIN: u32 = 8;

/// From this seed on, time moves in coarse steps: such runs take about half the CPU time.
/// Earlier seeds keep the schedules for which some of them are replayed by every test run.
const COARSE_FROM: u64 = 1_000;
/// Percentage of the later seeds in whose harsh runs nodes join, leave and are replaced.
const TURNOVER_PERCENT: u8 = 20;
/// Percentage of these runs that begin with a single node.
const GROWTH_PERCENT: u8 = 40;
/// Interval at which nodes compare their replicas, in half of the later seeds.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const FINE_TICK: Duration = Duration::from_millis(1);
pub(super) const COARSE_TICK: Duration = Duration::from_millis(4);

/// From this seed on, harsh runs also differ in what those of earlier seeds have in common; see
/// [`Options::varied`]. Tests replay some of the seeds before it.
const VARIED_FROM: u64 = 1_100;
/// Maximum number of segments in a journal, and their number in the runs of earlier seeds.
const SEGMENTS_MAX: u64 = 32;
/// Minimum size of a journal, besides the two segments that it keeps in reserve. The smallest ones
/// of earlier seeds have this size, which is enough for what clients write until the log is purged
/// again: no write may be rejected for lack of space while the disk works.
const JOURNAL_BYTES_MIN: u64 = 8 << 20;

/// The configuration of a run.
#[derive(Clone, Debug)]
pub struct Options {
    /// Nodes, 3 to 7, or a single one if others join it.
    pub nodes: usize,
    /// Machines that are empty and switched off at first. If there are any, they join during the
    /// run, and other nodes leave or are replaced.
    pub spares: usize,
    /// The failure zone of each machine as one letter, or `-` for none. If this is empty, the
    /// machines of a run with spares take turns in three zones, and others have none.
    pub zones: &'static str,
    /// The replication factor; 0 = the default.
    pub replicas: u32,
    /// Whether episodes of steady slowness and lasting failures precede the storm.
    pub has_slowness: bool,
    /// The only fault of the run, instead of a storm, if it is a kill during a replica move.
    pub kill_in_move: Option<KillInMove>,
    /// Whether an automated operator works on the nodes, in place of a storm.
    pub has_operator: bool,
    /// Ranges of the keyspace, a power of two, 1 to 16.
    pub ranges: u32,
    /// The cause of splits; without one, no keyspace may split.
    pub splits: Option<Splitting>,
    /// Whether nodes are paused or lose power at the steps of splits, even if the run is not
    /// buggified.
    pub aims_at_splits: bool,
    /// Number of clients, each on a machine of its own.
    pub clients: usize,
    /// The kinds of work that clients do.
    pub workloads: Vec<Kind>,
    /// Logical clients (processes) of each kind of work, spread over the client machines.
    pub processes: u32,
    /// Keys of each kind of work.
    pub keys: u32,
    /// Longest pause of a process between two requests.
    pub pause_max: Duration,
    /// The kinds of faults to draw from.
    pub faults: Vec<FaultKind>,
    /// Length of the period with faults.
    pub storm: Duration,
    /// Whether each fault lasts for minutes, one at a time, while a majority has to serve.
    pub is_enduring: bool,
    /// Whether each fault waits until every range has a leader again, which must not take long.
    pub is_patient: bool,
    /// Whether each fault waits until all replicas have caught up after the last one.
    pub waits_for_all: bool,
    /// Whether the cluster must become idle after its clients have gone.
    pub must_rest: bool,
    /// Longest time between the starts of two faults.
    pub calm_max: Duration,
    /// Maximum number of simultaneous faults.
    pub overlap_max: usize,
    /// Maximum network latency of a segment; the minimum is 1 ms.
    pub network_latency_max: Duration,
    /// Maximum latency of a disk operation.
    pub disk_latency_max: Duration,
    /// Whether keyspaces are created and dropped during the run.
    pub has_churn: bool,
    /// Whether the logs of some ranges are replayed in a model, liveness is checked, keyspace names
    /// are reused, and some clients have no sessions.
    pub is_audited: bool,
    /// Whether clients compete in a leader election, and hold leases, during the run.
    pub has_offices: bool,
    /// Whether nodes keep reading from their replicas during the storm, which checks confirmations.
    pub has_readers: bool,
    /// Whether clients use the etcd API during the run, besides the native one.
    pub has_etcd: bool,
    /// Whether backups are created during the run, and every point in them is restored at its end.
    pub has_backups: bool,
    /// Whether clients send transactions across ranges.
    pub has_transactions: bool,
    /// The permanent loss of a majority during these transactions. The run then has its own nodes,
    /// and no storm.
    pub loss: Option<MajorityLoss>,
    /// Rate at which a disk reads and writes.
    pub disk_bytes_per_second: u64,
    /// Whether disks copy on write, so that nodes reserve space in a ballast file.
    pub copies_on_write: bool,
    /// Size at which a memtable is sealed.
    pub memtable_bytes: u64,
    /// Size of a journal segment.
    pub segment_bytes: u64,
    /// Maximum number of segments in a journal.
    pub segments_max: u64,
    /// Log kept for followers that are down, per range.
    pub retention_bytes: u64,
    /// Rate of a node's outgoing snapshots.
    pub snapshot_bytes_per_second: u64,
    /// Minimum size of values in bytes, if the workload allows any size.
    pub value_bytes: usize,
    /// Whether the product's limits and long timeouts are reduced, each of them in half of all
    /// seeds.
    pub is_squeezed: bool,
    /// Time within which the nodes compare the replicas of each range; zero = never.
    pub check_interval: Duration,
    /// Time without contact after which a node's replicas are replaced; `None` = the default.
    pub dead_after: Option<Duration>,
    /// Whether the nodes balance leaders. A script that places them itself switches that off.
    pub balances_leaders: bool,
    /// Whether syncs take time, and power-cut images of the disks are checked: for the votes and
    /// entries that replicas have promised, and for a recovery without damage.
    pub audits_disks: bool,
    /// Whether nodes are paused or lose power at rare states, and tasks stall between a read and
    /// the write that depends on it.
    pub is_buggified: bool,
    /// Whether the buffer of a watch holds a single revision.
    pub has_tiny_watch_buffers: bool,
    /// Whether nodes are killed, lose power or are cut off during the bootstrap.
    pub has_bootstrap_faults: bool,
    /// Whether an initial node loses its disk at the end of the run, and is bootstrapped again.
    pub repeats_bootstrap: bool,
    /// Whether a node is cut off for up to a minute after the clients have gone.
    pub has_long_outage: bool,
    /// Whether [`FaultKind::ClockRate`] sets all clocks to the lowest or the highest rate.
    pub has_extreme_clocks: bool,
    /// Whether the run is one of many short ones: it need not meet any of its faults, has few idle
    /// ranges, and does not watch a calm cluster for minutes.
    pub is_brief: bool,
    /// Step of simulated time.
    pub tick: Duration,
    /// Whether the trace's hash covers the network's segments.
    pub is_deep: bool,
}

impl Options {
    /// Returns the configuration of `seed`: random settings, with a random subset of the workloads
    /// and of the faults (swarm testing).
    pub fn of(seed: u64) -> Self {
        let options = Self::drawn(seed);
        let is_for_snapshots = seed % SNAPSHOTS_EVERY == SNAPSHOTS_AT;
        let ranges_max = if seed < COARSE_FROM { 2 } else { SNAPSHOT_RANGES_MAX };
        let options = if is_for_snapshots { options.with_snapshots(ranges_max) } else { options };
        match seed % AIMED_EVERY {
            TORN_WRITES_AT => options.with_large_writes(),
            SNAPSHOT_CUTS_AT => options.with_slow_snapshots(),
            _ => options,
        }
    }

    /// Returns the configuration of `seed` with additions that expose problems a short run rarely
    /// meets: reduced limits, disks with a limited rate, keyspaces that are created and dropped,
    /// in one seed of ten faults that last for minutes, and in another one kills, after each of
    /// which every range must soon have a leader again. Those of later seeds also differ in the
    /// size of the journal, in the APIs that clients use, and in what is checked at the end.
    pub fn harsh(seed: u64) -> Self {
        let options = Self::harsher(seed);
        if seed < VARIED_FROM { options } else { options.varied(seed) }
    }

    pub(super) fn varied(self, seed: u64) -> Self {
        let mut random = Random::new(seed ^ 0x0d1f_fe12);
        let has_absences = random.chance(50) && self.is_enduring;
        let options = if has_absences { self.with_long_absences() } else { self };
        // Sets grow all the time, and an entry takes a quarter of a segment at most.
        let segment_min = if options.is_enduring { 1 << 20 } else { 0 };
        let options = Self { segment_bytes: options.segment_bytes.max(segment_min), ..options };
        let segments_min = (JOURNAL_BYTES_MIN / options.segment_bytes + 2).min(SEGMENTS_MAX);
        Self {
            segments_max: segments_min + random.below(SEGMENTS_MAX + 1 - segments_min),
            has_etcd: random.chance(50) && !options.is_patient,
            must_rest: random.chance(50),
            ..options
        }
    }

    /// Keeps so little of the log that replicas need a snapshot after a fault that lasts for
    /// minutes. Transfers then time out on a hung disk or a paused process. The next fault waits
    /// for all replicas, because one that lacks entries cannot replace the one that fails.
    fn with_long_absences(self) -> Self {
        let pause_max = self.pause_max;
        Self { pause_max, waits_for_all: true, ..self.with_snapshots(SNAPSHOT_RANGES_MAX) }
    }

    fn harsher(seed: u64) -> Self {
        // From a separate generator, so that a seed keeps the rest of its configuration.
        let mut random = Random::new(seed ^ 0x1a7e_0b71);
        let options = Self {
            disk_bytes_per_second: 1 << (20 + random.below(7)),
            has_churn: random.chance(50),
            has_offices: random.chance(50),
            is_squeezed: true,
            ..Self::of(seed)
        };
        let is_enduring = seed % AIMED_EVERY == ENDURING_AT;
        let options = if is_enduring { options.with_enduring_faults() } else { options };
        // From another generator again, and never for the seeds that tests replay.
        let mut random = Random::new(seed ^ 0x70_7a11);
        let has_turnover = random.chance(TURNOVER_PERCENT) && seed >= COARSE_FROM && !is_enduring;
        let is_checked = random.chance(50) && seed >= COARSE_FROM;
        let check_interval = if is_checked { CHECK_INTERVAL } else { Duration::ZERO };
        let options = Self { check_interval, ..options };
        if seed % AIMED_EVERY == KILLS_AT && seed >= COARSE_FROM {
            return options.with_kills();
        }
        if has_turnover { options.with_turnover(&mut random) } else { options }
    }

    /// Ends processes under transactions, retries and compactions. Everything that could delay the
    /// next leaders for another reason is left out.
    pub(super) fn with_kills(self) -> Self {
        use FaultKind::{Kill, KillInRecovery, KillLeader, PowerCut, PowerCutAll};
        Self {
            nodes: 3,
            ranges: self.ranges.max(KILLS_RANGES_MIN),
            workloads: vec![Kind::Registers, Kind::Counters, Kind::Bank, Kind::Batches],
            faults: vec![Kill, KillInRecovery, KillLeader, PowerCut, PowerCutAll],
            is_patient: true,
            calm_max: Duration::from_secs(2),
            overlap_max: 1,
            disk_bytes_per_second: DISK_BYTES_PER_SECOND,
            has_churn: false,
            has_offices: false,
            is_squeezed: false,
            ..self
        }
    }

    /// Lets nodes join, leave and be replaced. No fault destroys data then: each replacement costs
    /// a copy of it already.
    pub(super) fn with_turnover(mut self, random: &mut Random) -> Self {
        let is_single = random.chance(GROWTH_PERCENT);
        self.faults.retain(|kind| !kind.is_destructive() && !kind.is_aimed());
        self.faults.push(FaultKind::Kill);
        Self {
            nodes: if is_single { 1 } else { self.nodes.min(5) },
            spares: if is_single { 2 } else { 1 } + random.below(2) as usize,
            ranges: self.ranges.min(4),
            pause_max: self.pause_max.max(Duration::from_millis(100)),
            snapshot_bytes_per_second: self.snapshot_bytes_per_second.max(8 << 20),
            ..self
        }
    }

    /// Makes journal writes span many sectors, and cuts the power during some of them.
    pub(super) fn with_large_writes(self) -> Self {
        Self {
            workloads: vec![Kind::Registers, Kind::Batches],
            pause_max: Duration::from_millis(20),
            value_bytes: 4 << 10,
            ..self.aimed(FaultKind::TornWrite)
        }
    }

    /// Makes the log exceed its retention within seconds, with snapshots that take about as long
    /// and are sometimes interrupted. There are few but large values, so that the files of a
    /// snapshot still exist after the interruption.
    pub(super) fn with_slow_snapshots(self) -> Self {
        Self {
            ranges: 1,
            processes: 1,
            pause_max: Duration::from_millis(200),
            memtable_bytes: 256 << 10,
            // An entry may fill at most a quarter of a segment, and a batch has up to eight values.
            segment_bytes: 1 << 20,
            snapshot_bytes_per_second: 512 << 10,
            value_bytes: 16 << 10,
            ..self.aimed(FaultKind::SnapshotCut)
        }
    }

    /// Makes faults last for minutes, so that a client stuck at a bad node is not rescued by their
    /// end.
    pub(super) fn with_enduring_faults(self) -> Self {
        use FaultKind::{ClientCut, DiskFull, Firewall, HungDisk, Isolate, Pause};
        Self {
            nodes: 3,
            faults: vec![Isolate, ClientCut, HungDisk, DiskFull, Pause, Firewall],
            storm: ENDURING_STORM,
            calm_max: Duration::from_secs(10),
            overlap_max: 1,
            pause_max: self.pause_max.max(Duration::from_millis(100)),
            is_enduring: true,
            ..self
        }
    }

    /// Returns the same configuration with a storm of length `storm`, or longer if its faults need
    /// it.
    #[must_use]
    pub fn raging_for(self, storm: Duration) -> Self {
        let storm = if self.is_enduring { storm.max(ENDURING_STORM) } else { storm };
        Self { storm, ..self }
    }

    /// Makes about half of the faults `kind`.
    fn aimed(mut self, kind: FaultKind) -> Self {
        self.faults.extend(vec![kind; self.faults.len()]);
        self
    }

    /// Writes much to few ranges and retains little of the log, so that followers that were down
    /// need a snapshot.
    pub(super) fn with_snapshots(self, ranges_max: u32) -> Self {
        Self {
            ranges: self.ranges.min(ranges_max),
            workloads: vec![Kind::Registers, Kind::Counters, Kind::Batches],
            processes: 3,
            pause_max: Duration::from_millis(20),
            memtable_bytes: 16 << 10,
            segment_bytes: 256 << 10,
            retention_bytes: 16 << 10,
            value_bytes: 2 << 10,
            ..self
        }
    }

    pub(super) fn drawn(seed: u64) -> Self {
        let mut random = Random::new(seed ^ 0x0b71_0e55);
        let nodes = [3, 3, 3, 3, 5, 5, 4, 7][random.below(8) as usize];
        Self {
            nodes,
            spares: 0,
            zones: "",
            replicas: 0,
            has_slowness: false,
            kill_in_move: None,
            has_operator: false,
            ranges: 1 << random.below(5),
            splits: None,
            aims_at_splits: false,
            clients: 2 + random.below(3) as usize,
            workloads: with_traffic(subset(&mut random, &Kind::ALL)),
            processes: 1 + random.below(3) as u32,
            keys: 1 + random.below(8) as u32,
            pause_max: Duration::from_millis(20 << random.below(4)),
            faults: subset(&mut random, &usual_faults()),
            storm: STORM,
            is_enduring: false,
            is_patient: false,
            waits_for_all: false,
            must_rest: false,
            calm_max: Duration::from_millis(500 + random.below(4_000)),
            overlap_max: 1 + random.below(4) as usize,
            network_latency_max: Duration::from_millis(2 + random.below(20)),
            disk_latency_max: Duration::from_millis(1 + random.below(8)),
            disk_bytes_per_second: DISK_BYTES_PER_SECOND,
            has_churn: false,
            is_audited: false,
            has_readers: false,
            has_offices: false,
            has_etcd: false,
            has_backups: false,
            has_transactions: false,
            loss: None,
            copies_on_write: false,
            memtable_bytes: 16 << (10 + random.below(6)),
            segment_bytes: 256 << (10 + random.below(4)),
            segments_max: SEGMENTS_MAX,
            retention_bytes: 16 << (10 + random.below(8)),
            snapshot_bytes_per_second: 64 << 20,
            value_bytes: 4 << random.below(8),
            is_squeezed: false,
            check_interval: Duration::ZERO,
            dead_after: None,
            balances_leaders: true,
            audits_disks: false,
            is_buggified: false,
            has_tiny_watch_buffers: false,
            has_bootstrap_faults: false,
            repeats_bootstrap: false,
            has_long_outage: false,
            has_extreme_clocks: false,
            is_brief: false,
            tick: if seed < COARSE_FROM { FINE_TICK } else { COARSE_TICK },
            is_deep: false,
        }
    }

    /// Returns the configuration of `seed` with faults in quick succession, for short runs.
    pub fn brisk(seed: u64) -> Self {
        let mut options = Self::of(seed);
        // A follower needs a snapshot only after an outage that is longer than a short run.
        options.faults.retain(|kind| *kind != FaultKind::SnapshotCut);
        let calm_max = options.calm_max.min(Duration::from_millis(1_000));
        Self { calm_max, ..options }
    }

    /// Returns a configuration without faults, with three nodes and every kind of work.
    pub fn calm(seed: u64) -> Self {
        Self {
            nodes: 3,
            workloads: Kind::ALL.to_vec(),
            faults: Vec::new(),
            storm: Duration::from_secs(5),
            ..Self::of(seed)
        }
    }

    /// Like [`Options::calm`], with coarse steps of time, which take less CPU time.
    pub fn coarse(seed: u64) -> Self {
        Self { tick: COARSE_TICK, ..Self::calm(seed) }
    }

    /// Returns the configuration of a run in which one replica moves, and one party of the move is
    /// killed at one of its steps.
    pub fn with_kill_in_move(seed: u64) -> Self {
        let plain = Self::drawn(seed);
        Self {
            nodes: steps::NODES,
            kill_in_move: Some(KillInMove::of(seed)),
            ranges: 1,
            clients: 2,
            workloads: vec![Kind::Registers, Kind::Counters, Kind::Sets, Kind::Watches],
            processes: 1,
            pause_max: Duration::from_millis(200),
            faults: vec![FaultKind::Kill],
            tick: COARSE_TICK,
            ..plain
        }
    }

    /// Returns the failure zone of a machine, which is empty if it has none.
    pub(super) fn zone(&self, machine: usize) -> &'static str {
        let zones = if self.zones.is_empty() && self.spares > 0 { "abc" } else { self.zones };
        let at = machine.checked_rem(zones.len());
        at.map_or("", |at| zones[at..=at].trim_matches('-'))
    }

    /// Whether reads may rely on clocks; they may not if clocks can stop.
    pub fn trusts_clocks(&self) -> bool {
        !self.faults.contains(&FaultKind::ClockFreeze)
    }
}

/// Adds a workload that sends requests all the time, unless there is one. The others produce little
/// evidence if many requests fail.
fn with_traffic(mut kinds: Vec<Kind>) -> Vec<Kind> {
    let sends_often =
        |kind: &Kind| matches!(kind, Kind::Registers | Kind::Counters | Kind::Batches);
    if !kinds.iter().any(sends_often) {
        kinds.push(Kind::Registers);
    }
    kinds
}

/// Returns the kinds of faults that any run may have.
fn usual_faults() -> Vec<FaultKind> {
    FaultKind::ALL.iter().copied().filter(|kind| !kind.is_aimed() && !kind.is_of_swarm()).collect()
}

/// Returns a random half of `all`, or all of them if the half is empty.
fn subset<T: Copy>(random: &mut Random, all: &[T]) -> Vec<T> {
    let drawn: Vec<T> = all.iter().copied().filter(|_| random.chance(50)).collect();
    if drawn.is_empty() { all.to_vec() } else { drawn }
}
