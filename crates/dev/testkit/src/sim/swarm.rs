//! The *swarm*: the configuration of the default random runs, which are many and short, and each
//! have few kinds of faults. The *storm* is a run's period with faults.
//!
//! A run with all kinds of faults repeats none of them often enough, and each kind that a checker
//! must tolerate weakens it for the whole run. So most seeds draw one to four kinds.
//!
//! Most runs inject faults for 5 or 12 s. These shares of the seeds add further conditions:
//! * 40 %: nodes join, leave and are replaced.
//! * 25 %: nodes keep [reading](super::readers) from their replicas, and a leader is isolated
//!   together with its learner.
//! * 25 %: nodes pause or lose power in rare states, tasks stall, and threads or file descriptors
//!   run out.
//! * 20 %: ranges split during the faults; in another 1 %, a split is abandoned.
//! * 20 %: one or all wall clocks are off by 1 s, 1 hour or 1 year from before the bootstrap, and
//!   are stepped back later.
//! * 20 %: clocks run 10 % fast and slow, and leaders are isolated.
//! * 20 %: nodes are killed, lose power or are isolated during the bootstrap.
//! * 15 %: followers fall so far behind that they need snapshots.
//! * 10 %: a backup schedule runs, and every point in its backups is restored.
//! * 10 %: a clock stops.
//! * 10 %: one disk is corrupted.
//! * 10 %: one of the initial nodes loses its disk, and is asked to bootstrap again.
//! * 10 %: a node is isolated for up to a minute, and must reconnect within 5 s.
//! * 5 %: the operator of `make operator` replaces all other faults.
//! * 3 %: only kills occur, and every range must have a leader again after each.
//! * 2 %: each fault lasts for minutes, while the majority must remain available.
//!
//! A third of the seeds replace most clients by [transactions across ranges](Options::transacting).
//! They have more splits, fewer moves and no faults of the bootstrap, and some lose a majority.
//!
//! Instead of all this, 15 % of the seeds have [zones and steady slowness](Options::steady).
//!
//! Stalls affect the tasks that move, create or destroy replicas, and last for seconds between a
//! read and the write that depends on it. When nodes join and leave, no move may needlessly give a
//! zone a majority. A range that loses a voter during a membership change must continue within
//! 10 s. Stalls between the steps of a split can block requests, so no progress is required while
//! one lasts.
//!
//! Source: Groce et al., Swarm Testing (ISSTA 2012).

use std::time::Duration;

use holdfast_env::sim::Random;

use super::faults::FaultKind::{self, *};
use super::options::{CHECK_INTERVAL, COARSE_TICK, Options};

/// The kinds of faults that any run may draw, with their weights.
const WEIGHTS: &[(FaultKind, u64)] = &[
    (Isolate, 4),
    (IsolateLeader, 4),
    (Halves, 2),
    (Minority, 6),
    (MajorityRing, 2),
    (Bridge, 2),
    (OneWay, 3),
    (OneWayAll, 3),
    (Firewall, 4),
    (Hold, 4),
    (Latency, 4),
    (Flap, 3),
    (ClientCut, 3),
    (Kill, 3),
    (KillLeader, 4),
    (KillQuorum, 6),
    (KillInRecovery, 2),
    (PowerCut, 3),
    (PowerCutAll, 2),
    (Restart, 2),
    (RestartAll, 3),
    (Pause, 2),
    (PauseLeader, 4),
    (Transfer, 1),
    (TransferStorm, 3),
    (ClockRate, 5),
    (ClockJump, 4),
    (DiskError, 3),
    (DiskFull, 3),
    (SyncFails, 3),
    (SlowDisk, 4),
    (HungDisk, 3),
];
/// The kinds that destroy data.
const DAMAGE: [FaultKind; 5] = [BitFlip, BadSector, StrayWrite, SyncLies, Wipe];
/// The kinds after which nodes have little else than their wall clocks to go by.
const OUTAGES: [FaultKind; 5] = [RestartAll, KillQuorum, PowerCutAll, Isolate, Minority];
/// Maximum number of kinds that a narrow run draws by weight.
const KINDS_MAX: u64 = 4;
/// Number of kinds that a broad run draws.
const KINDS_BROAD: u64 = 16;
/// Length of the storm in most runs.
const STORM: Duration = Duration::from_secs(5);
/// Length of the storm if faults last for seconds, or replicas must fall behind or move.
const LONG_STORM: Duration = Duration::from_secs(12);
/// Longest pause between two requests of a process under a light load.
const LIGHT_PAUSE: Duration = Duration::from_millis(300);
/// Time for which clients work before and after the storm of a brief run.
const MARGIN: Duration = Duration::from_millis(1_500);

/// One in this many seeds has transactions across ranges.
const TRANSACTIONS_EVERY: u64 = 3;

/// Whether tests replay `seed` of the swarm, which then has no splits, transactions or slowness.
pub(super) fn is_replayed(seed: u64) -> bool {
    matches!(seed, 0..100 | 1_000..1_100)
}

impl Options {
    /// The first seed for a search in the swarm. Many earlier ones have no splits and no
    /// transactions, because tests replay them.
    pub const SEARCH_FROM: u64 = 2_000;

    /// Returns the configuration of `seed` for undirected runs, such as those of a campaign.
    pub fn swarm(seed: u64) -> Self {
        if super::steady::is_in_swarm(seed) && !is_replayed(seed) {
            return Self::steady(seed);
        }
        let is_due = seed.is_multiple_of(TRANSACTIONS_EVERY) && !is_replayed(seed);
        let options =
            if is_due { Self::transacting(seed) } else { Self::without_transactions(seed) };
        if is_replayed(seed) { options } else { options.with_readers(seed) }
    }

    /// Adds readers to some runs. After a fault that destroys data, applied entries may be lost.
    fn with_readers(mut self, seed: u64) -> Self {
        let keeps_data = !self.faults.iter().any(|kind| kind.is_destructive());
        let is_suitable = keeps_data && self.has_storm() && !self.is_enduring;
        self.has_readers = is_suitable && Random::new(seed ^ 0x4ead_e125).chance(35);
        // While nodes join and leave, ranges have learners, which must not count for a read.
        if self.has_readers && self.spares > 0 {
            self.faults.extend([IsolateLeader, IsolateLeader]);
        }
        self
    }

    pub(super) fn without_transactions(seed: u64) -> Self {
        if super::operator::is_in_swarm(seed) {
            return Self { audits_disks: true, ..Self::operated(seed) };
        }
        Self::without_splits(seed).with_random_splits(seed)
    }

    fn without_splits(seed: u64) -> Self {
        let random = &mut Random::new(seed ^ 0x5a_a2a1);
        let options = Self::narrow(seed, random);
        let options = match random.below(100) {
            0..2 => return options.enduring(seed),
            2..5 => return Self { storm: LONG_STORM, ..options.with_kills() },
            5..9 => {
                Self { storm: 2 * LONG_STORM, ..options.with_snapshots(1).with_slow_snapshots() }
            }
            9..15 => options.with_large_writes(),
            15..27 => options.with_absences(random),
            _ => options,
        };
        let mut options = options.with_companions(seed, random).with_clock_faults(random);
        if random.chance(40) {
            options = options.with_light_turnover(seed, random);
        } else if random.chance(16) {
            options.faults.push(pick(random, &DAMAGE));
            // A keyspace that is created during faults may have too few replicas to lose one.
            options.has_bootstrap_faults = false;
        } else {
            options.repeats_bootstrap = random.chance(20);
            options.has_long_outage = random.chance(20);
            // A name can be reused too early only while its keyspace is out of reach.
            if options.has_churn && random.chance(70) {
                options.faults.extend([Minority, Minority]);
            }
        }
        if options
            .faults
            .iter()
            .any(|kind| matches!(kind, KillQuorum | Minority | OneWayAll | Firewall))
        {
            options.storm = options.storm.max(LONG_STORM);
        }
        options
    }

    /// Returns a small cluster with a short storm of few kinds of faults.
    fn narrow(seed: u64, random: &mut Random) -> Self {
        let kinds = if random.chance(10) { KINDS_BROAD } else { 1 + random.below(KINDS_MAX) };
        let faults: Vec<FaultKind> = (0..kinds).map(|_| weighted(random)).collect();
        let has_minority = faults.contains(&Minority) && random.chance(75);
        Self {
            nodes: if has_minority { 5 } else { pick(random, &[3, 3, 3, 3, 3, 3, 4, 5]) },
            ranges: pick(random, &[1, 1, 1, 2, 2, 2, 4, 8]),
            faults,
            storm: STORM,
            calm_max: Duration::from_millis(300 + random.below(2_000)),
            overlap_max: 1 + random.below(3) as usize,
            memtable_bytes: 16 << (10 + random.below(3)),
            segment_bytes: 256 << (10 + random.below(2)),
            audits_disks: true,
            is_audited: true,
            is_brief: true,
            tick: COARSE_TICK,
            ..Self::drawn(seed)
        }
    }

    /// Makes faults last for minutes, under a light load.
    fn enduring(self, seed: u64) -> Self {
        let ranges = self.ranges.min(2);
        let light =
            Self { ranges, processes: 1, pause_max: LIGHT_PAUSE, is_squeezed: true, ..self };
        light.with_enduring_faults().varied(seed)
    }

    /// Lets nodes join and leave. Moves take much longer than a storm, so the load is light.
    fn with_light_turnover(self, seed: u64, random: &mut Random) -> Self {
        let options = Self {
            storm: self.storm.max(LONG_STORM),
            ranges: self.ranges.min(2),
            processes: 1,
            pause_max: self.pause_max.max(LIGHT_PAUSE),
            has_churn: self.has_churn && random.chance(50),
            is_buggified: random.chance(40),
            ..self.with_turnover(random)
        };
        // Growth from a single node takes three times the CPU time of other changes.
        let is_too_long = options.nodes == 1 && Random::new(seed).chance(60);
        if is_too_long { Self { nodes: 3, spares: 1, ..options } } else { options }
    }

    /// Keeps replicas away while much is written, so that they need snapshots.
    fn with_absences(mut self, random: &mut Random) -> Self {
        self.faults.push(pick(random, &[Minority, Minority, Kill, PowerCut]));
        Self { storm: LONG_STORM, ..self.with_snapshots(2) }
    }

    /// Adds what happens besides the storm: other clients, reduced limits and other faults.
    fn with_companions(self, seed: u64, random: &mut Random) -> Self {
        Self {
            disk_bytes_per_second: 1 << (21 + random.below(6)),
            has_churn: random.chance(40),
            has_offices: random.chance(30),
            has_etcd: random.chance(15),
            has_backups: Random::new(seed ^ 0xbac_0b5).chance(10),
            is_squeezed: random.chance(75),
            must_rest: random.chance(4),
            check_interval: if random.chance(30) { CHECK_INTERVAL } else { Duration::ZERO },
            is_buggified: random.chance(15),
            has_tiny_watch_buffers: random.chance(40),
            has_bootstrap_faults: random.chance(20),
            ..self.varied(seed)
        }
    }

    fn with_clock_faults(mut self, random: &mut Random) -> Self {
        match random.below(100) {
            0..10 => self.faults.extend([ClockFreeze, pick(random, &[Isolate, Hold, PauseLeader])]),
            10..30 => {
                // More than one wrong clock at a time is beyond the promise for lifetimes.
                self.faults.retain(|kind| *kind != ClockJump);
                self.faults.extend([WallSkew, pick(random, &OUTAGES), pick(random, &OUTAGES)]);
            }
            30..50 => self.faults.extend([ClockRate, IsolateLeader, IsolateLeader]),
            _ => {}
        }
        Self { has_extreme_clocks: random.chance(70), ..self }
    }

    /// Returns the time for which clients work without faults before and after the storm.
    pub(super) fn calm_margin(&self) -> Duration {
        if self.is_brief { MARGIN } else { Duration::ZERO }
    }

    /// Whether the errors of a machine's clock outlast a power cut.
    pub(super) fn keeps_clock_errors(&self) -> bool {
        self.has_extreme_clocks || self.faults.contains(&WallSkew)
    }
}

pub(super) fn pick<T: Copy>(random: &mut Random, all: &[T]) -> T {
    all[random.below(all.len() as u64) as usize]
}

fn weighted(random: &mut Random) -> FaultKind {
    let mut left = random.below(WEIGHTS.iter().map(|(_, weight)| weight).sum());
    for (kind, weight) in WEIGHTS {
        match left.checked_sub(*weight) {
            Some(rest) => left = rest,
            None => return *kind,
        }
    }
    unreachable!("the number is below the sum of the weights")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    fn percent(holds: impl Fn(&Options) -> bool) -> usize {
        (0..2_000).map(Options::without_transactions).filter(holds).count() / 20
    }

    #[test]
    fn swarm_has_every_kind_of_fault() {
        let kinds: BTreeSet<_> = (0..2_000).flat_map(|seed| Options::swarm(seed).faults).collect();
        assert_eq!(kinds, FaultKind::ALL.iter().copied().collect());
    }

    #[test]
    fn most_seeds_are_narrow_and_few_weaken_the_checks() {
        assert!(percent(|o| BTreeSet::from_iter(&o.faults).len() <= 5) > 50);
        assert!((7..13).contains(&percent(|o| !o.trusts_clocks())));
        assert!((7..13).contains(&percent(|o| o.faults.iter().any(|k| k.is_destructive()))));
        assert!((20..30).contains(&percent(|o| o.is_buggified)));
        assert!((30..50).contains(&percent(|o| o.spares > 0)));
        assert_eq!(percent(|o| o.audits_disks), 100);
    }
}
