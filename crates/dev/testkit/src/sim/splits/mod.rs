//! Simulated runs in which ranges split: on random requests, under one targeted fault, or by a
//! script.
//!
//! Every such run checks the [invariants] of splits, and records its final ranges in the clients'
//! history for the checkers. The *swarm* is the default family of random runs, and the *storm* is a
//! run's period with random faults.

mod fault;
mod invariants;
mod splitter;
mod stage;

use std::sync::Arc;
use std::time::Duration;

use holdfast_env::sim::Random;
use holdfast_model::ClusterMap;

use super::cluster::Cluster;
use super::faults::FaultKind;
use super::options::{CHECK_INTERVAL, COARSE_TICK, Options};
use crate::workload::Kind;

pub use fault::{FaultInSplit, Harm, SplitParty, SplitStep};
pub(super) use invariants::{Observer, is_empty_child, settle};
pub(super) use splitter::Splitter;
pub(super) use stage::request_split;
pub use stage::{Pending, Stage};

/// Percentage of the seeds of the swarm in which ranges split during the storm.
const SPLITS_PERCENT: u64 = 20;
/// Percentage of its seeds with a split that is abandoned, which takes longer than a storm.
const VOID_PERCENT: u64 = 1;
/// Minimum length of a storm with splits.
const STORM_MIN: Duration = Duration::from_secs(8);

/// The cause of the splits in a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Splitting {
    /// An operator requests splits of random ranges.
    ByHand,
    /// An operator raises the number of ranges.
    ToRanges,
    /// Ranges exceed a small range size.
    BySize,
    /// One range splits, and this fault replaces the storm.
    Under(FaultInSplit),
    /// A [script](super::run_scripted) requests them.
    Scripted,
}

impl Splitting {
    /// Whether splits happen at random times, beside the storm.
    pub(super) fn is_random(self) -> bool {
        matches!(self, Self::ByHand | Self::ToRanges | Self::BySize)
    }
}

impl Options {
    /// Returns the configuration for a [script](super::run_scripted): three nodes, one range that
    /// may split, every kind of work, and no faults. A script that injects some must list them.
    pub fn scripted(seed: u64) -> Self {
        Self {
            nodes: 3,
            ranges: 1,
            splits: Some(Splitting::Scripted),
            clients: 2,
            workloads: Kind::ALL.to_vec(),
            processes: 2,
            keys: 8,
            pause_max: Duration::from_millis(200),
            faults: Vec::new(),
            network_latency_max: Duration::from_millis(4),
            disk_latency_max: Duration::from_millis(2),
            memtable_bytes: 64 << 10,
            segment_bytes: 512 << 10,
            retention_bytes: 2 << 20,
            value_bytes: 64,
            check_interval: CHECK_INTERVAL,
            is_brief: true,
            tick: COARSE_TICK,
            ..Self::drawn(seed)
        }
    }

    /// Returns the configuration of a run in which one range splits under `fault`.
    pub fn with_fault_in_split(seed: u64, fault: FaultInSplit) -> Self {
        let drawn = Self::drawn(seed);
        // The split waits for half a minute before it gives up on a node.
        let pause_max = Duration::from_millis(if fault.harm == Harm::Outage { 600 } else { 200 });
        Self {
            nodes: if seed.is_multiple_of(3) { 5 } else { 3 },
            splits: Some(Splitting::Under(fault)),
            faults: vec![FaultKind::Kill],
            pause_max,
            network_latency_max: drawn.network_latency_max,
            disk_latency_max: drawn.disk_latency_max,
            memtable_bytes: drawn.memtable_bytes,
            value_bytes: drawn.value_bytes,
            audits_disks: true,
            ..Self::scripted(seed)
        }
    }

    /// Adds splits to some seeds of the swarm. They come from a separate generator, so that a seed
    /// keeps the rest of its configuration, and spare the seeds that tests replay.
    pub(super) fn with_random_splits(self, seed: u64) -> Self {
        let mut random = Random::new(seed ^ 0x5b_1175);
        let share = random.below(100);
        if super::swarm::is_replayed(seed) || share >= SPLITS_PERCENT + VOID_PERCENT {
            return self;
        }
        if share >= SPLITS_PERCENT {
            let (step, party) = (SplitStep::Planned, SplitParty::Follower);
            let fault = FaultInSplit { step, party, harm: Harm::Outage };
            return Self::with_fault_in_split(seed, fault);
        }
        let splitting = match random.below(5) {
            // Every cut would have to restore the data that makes a range large.
            0 if !self.has_backups => Splitting::BySize,
            0..3 => Splitting::ByHand,
            _ => Splitting::ToRanges,
        };
        Self {
            splits: Some(splitting),
            aims_at_splits: random.chance(60) && !self.is_enduring && !self.is_patient,
            storm: self.storm.max(STORM_MIN),
            ..self
        }
    }
}

/// Returns the newest map of any running node that is to stay in the cluster.
pub(super) fn newest_map(cluster: &Cluster) -> Arc<ClusterMap> {
    let machines = (0..cluster.nodes()).filter(|machine| cluster.belongs(*machine));
    let nodes = machines.filter_map(|machine| cluster.node(machine));
    let maps = nodes.map(|node| Arc::clone(&node.map().load()));
    maps.max_by_key(|map| map.revision).unwrap_or_default()
}

/// Adds the state of all ranges that may split to the trace, to explain a failure.
pub(super) fn describe(cluster: &Cluster) {
    let newest = newest_map(cluster);
    let may_split = |id| newest.keyspace_with_id(id).is_none_or(|one| one.splits.may_split());
    for range in newest.ranges.values().filter(|range| may_split(range.keyspace)) {
        let child = range.child.as_ref().map(|child| child.id);
        let (id, span, epoch) = (range.id, range.span, range.epoch.0);
        cluster.say(format_args!("map: {id} has {span}, epoch {epoch}, planned child {child:?}"));
    }
    for machine in 0..cluster.nodes() {
        let (name, state) = (&cluster.machine(machine).name, cluster.state(machine));
        let Some(node) = cluster.node(machine) else {
            cluster.say(format_args!("{name} is {state:?}"));
            continue;
        };
        let (revision, waits) = (node.map().load().revision, node.status().waits);
        let problems = node.problems();
        cluster.say(format_args!("{name} has map {revision:?}, waits {waits:?}, {problems:?}"));
        for hosted in node.registry().hosted().values().filter(|h| may_split(h.range.keyspace)) {
            let status = hosted.replica.status();
            cluster.say(format_args!(
                "{name} {}: {:?} in {:?}, log to {:?}, at {:?}, {:?}, {} foreign bytes",
                hosted.group,
                status.role,
                status.term,
                status.last_log,
                status.point,
                hosted.range_config().map(|config| (config.span.to_string(), config.epoch)),
                hosted.engine.stats().foreign_bytes,
            ));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swarm_splits_in_every_way_beside_everything_else() {
        // Runs with an operator choose their splits separately.
        let storms =
            (100..2_000).map(Options::without_transactions).filter(|options| !options.has_operator);
        let split: Vec<Options> = storms.filter(|options| options.splits.is_some()).collect();
        assert!((300..450).contains(&split.len()), "{}", split.len());
        let cases: [fn(&Options) -> bool; 9] = [
            |o| o.splits == Some(Splitting::ByHand),
            |o| o.splits == Some(Splitting::ToRanges),
            |o| o.splits == Some(Splitting::BySize),
            |o| matches!(o.splits, Some(Splitting::Under(_))),
            |o| o.aims_at_splits,
            |o| o.has_backups,
            |o| o.has_churn,
            |o| o.spares > 0,
            |o| o.faults.iter().any(|kind| kind.is_destructive()),
        ];
        for (number, case) in cases.iter().enumerate() {
            assert!(split.iter().any(case), "case {number}");
        }
        let mut replayed = (0..100).chain(1_000..1_100).map(Options::swarm);
        assert!(replayed.all(|options| options.splits.is_none() || options.has_operator));
    }
}
