//! Simulated runs with failure zones, lasting slowness and lasting failures.
//!
//! A run has a few *episodes*. In each, any subset of the nodes gets *handicaps* (slow disks or
//! links), or one node fails, or both. At a random moment after that, the run fails as many nodes
//! as the cluster's status claims to tolerate, and every range must stay available.
//! [Progress](super::progress) is checked throughout.
//!
//! A short *storm* of random faults follows, under the last handicaps. Afterwards the cluster must
//! regain its whole *margin*: the number of voters and zones that its ranges can lose.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use holdfast_env::sim::Random;
use holdfast_model::Margin;

use super::cluster::{Cluster, Violation};
use super::faults::FaultKind::*;
use super::health::{self, LASTED};
use super::invariants::Invariants;
use super::machine::{Companion, Process};
use super::margin::{Moves, Promise};
use super::options::Options;
use super::outage::{Failure, Outage};
use super::progress::Progress;
use super::run::HEALING_MAX;
use super::slowness::Slowness;
use super::splits::Splitting;
use super::swarm::pick;
use super::system::System;
use super::turnover::id_of;

/// Percentage of the seeds of the swarm that are such runs.
const SWARM_PERCENT: u8 = 15;
/// The zone of each machine (`-` for none), the number of machines that join later, and the
/// replicas of a range.
const LAYOUTS: [(&str, usize, u32); 10] = [
    ("---", 0, 3),
    ("abc", 0, 3),
    ("abc", 0, 3),
    ("abca", 0, 3),
    ("aabc", 1, 3),
    ("abcaa", 2, 3),
    ("abcab", 2, 3),
    ("abcab", 0, 5),
    ("abcabc", 0, 3),
    ("abcabcabc", 0, 5),
];
/// Number of episodes in a run.
const EPISODES: usize = 2;
/// The time for which settled leaders are observed.
const OBSERVED: Duration = Duration::from_secs(8);
/// Longest random pause, in milliseconds.
const PAUSE_MAX_MS: u64 = 8_000;
/// Time without contact after which a node's replicas are replaced, in the runs that wait for it.
const DEAD_AFTER: Duration = Duration::from_secs(20);
/// The time after which nodes that have joined have begun to get their voters.
const GROWTH: Duration = Duration::from_secs(75);
/// Longest time from the last fault until the margin is whole, and nothing moves any more.
const RECOVERY_MAX: Duration = Duration::from_secs(300);
/// Interval between readings of range 0.
const READING: Duration = Duration::from_millis(500);

/// Whether `seed` of the swarm is such a run, unless tests replay it.
pub(super) fn is_in_swarm(seed: u64) -> bool {
    Random::new(seed ^ 0x57_ead1).chance(SWARM_PERCENT)
}

impl Options {
    /// Returns the configuration of a run with zones, steady slowness and failures that last.
    pub fn steady(seed: u64) -> Self {
        let random = &mut Random::new(seed ^ 0x57_ead2);
        let (zones, spares, replicas) = pick(random, &LAYOUTS);
        let kinds = [KillLeader, PowerCut, IsolateLeader, PauseLeader, TransferStorm, Halves];
        let splits = random.chance(20).then_some(Splitting::ByHand);
        Self {
            has_slowness: true,
            nodes: zones.len() - spares,
            spares,
            zones,
            replicas,
            ranges: pick(random, &[1, 2, 4]),
            splits,
            workloads: Self::drawn(seed).workloads,
            processes: 1,
            pause_max: Duration::from_secs(1),
            faults: vec![pick(random, &kinds), pick(random, &kinds)],
            storm: Duration::from_secs(5),
            segment_bytes: 1 << 20,
            check_interval: Duration::ZERO,
            dead_after: random.chance(30).then_some(DEAD_AFTER),
            ..Self::scripted(seed)
        }
    }
}

/// The episodes of a run, and their checkers.
pub(super) struct Steady {
    random: Random,
    progress: Progress,
    moves: Moves,
    next_reading: Duration,
    /// The reason why the cluster is not calm; `None` if it is.
    unrest: Option<String>,
    /// The time from which every node that has joined may have voters.
    grown_at: Duration,
    options: Options,
}

impl Steady {
    /// Installs the probes. No node may be up yet.
    pub(super) fn install(cluster: &Cluster, seed: u64, options: &Options) -> Self {
        let progress = Progress::new(options);
        let (probes, clock) = (progress.probes(), cluster.true_clock());
        let companion: Companion = Arc::new(move |process: Process| {
            let (probes, clock) = (probes.clone(), clock.clone());
            async move { probes.run(&process, &clock).await }.boxed()
        });
        cluster.add_companion(&companion);
        Self {
            random: Random::new(seed ^ 0x57_ead3),
            progress,
            moves: Moves::default(),
            next_reading: Duration::ZERO,
            unrest: None,
            grown_at: Duration::ZERO,
            options: options.clone(),
        }
    }

    /// Lets the spare machines join, and plays the episodes. Their last handicaps remain.
    pub(super) fn play(
        &mut self,
        cluster: &mut Cluster,
        invariants: &mut Invariants,
    ) -> Result<(), Violation> {
        for spare in self.options.nodes..cluster.nodes() {
            cluster.take_in(spare);
            self.grown_at = cluster.elapsed() + GROWTH;
        }
        cluster.run_until("all nodes have joined", HEALING_MAX, |cluster| {
            (0..cluster.nodes()).all(|machine| id_of(cluster, machine).is_some())
        })?;
        let mut run = Run { steady: self, cluster, invariants };
        (0..EPISODES).try_for_each(|_| run.episode())
    }

    /// Runs the checks; must be called at every step.
    pub(super) fn poll(&mut self, cluster: &Cluster) -> Result<(), Violation> {
        self.progress.poll(cluster, &cluster.faults())?;
        if cluster.elapsed() < self.next_reading {
            return Ok(());
        }
        self.next_reading = cluster.elapsed() + READING;
        let Some(system) = System::read(cluster) else { return Ok(()) };
        self.unrest = system.unrest();
        self.moves.poll(cluster, &system, &BTreeSet::new())
    }

    /// Waits until the ranges have the margin that their keyspaces ask for, and the status says so.
    /// All faults and handicaps must have ended.
    pub(super) fn finish(
        &mut self,
        cluster: &mut Cluster,
        invariants: &mut Invariants,
    ) -> Result<(), Violation> {
        let zones = (0..cluster.nodes()).map(|machine| cluster.zone(machine).to_owned());
        let wanted = Margin::wanted(3, zones);
        let end = cluster.elapsed() + RECOVERY_MAX;
        let mut run = Run { steady: self, cluster, invariants };
        run.wait_until(run.steady.grown_at)?;
        loop {
            run.wait(READING)?;
            let status = health::assess(run.cluster);
            let is_whole = status.margin().is_some_and(|margin| margin.covers(&wanted));
            let lack = run.steady.unrest.clone().or_else(|| (!is_whole).then(|| status.verdict()));
            let Some(lack) = lack else { return Ok(()) };
            if run.cluster.elapsed() >= end {
                return Err(Violation(format!("margin: it does not become whole: {lack}")));
            }
        }
    }
}

/// A cluster in which every step is checked.
struct Run<'a> {
    steady: &'a mut Steady,
    cluster: &'a mut Cluster,
    invariants: &'a mut Invariants,
}

impl Run<'_> {
    fn episode(&mut self) -> Result<(), Violation> {
        let mut outage = Outage::default();
        let kind = self.steady.random.below(10);
        if kind < 8 {
            self.slow_down();
        }
        if kind >= 6 {
            let random = &mut self.steady.random;
            let victim = pick(random, &outage.survivors(self.cluster));
            let failure = if random.chance(50) { Failure::HungDisk } else { Failure::draw(random) };
            outage.extend(self.cluster, &[victim], failure);
            self.wait(LASTED)?;
        }
        self.pause()?;
        if kind < 4 {
            self.wait_until(self.steady.progress.settled_at() + OBSERVED)?;
        }
        self.test_promise(&mut outage)?;
        if self.steady.random.chance(50) {
            self.wait(self.steady.options.dead_after.unwrap_or_default())?;
        }
        self.pause()?;
        outage.end(self.cluster);
        self.pause()
    }

    /// Gives one node, all nodes or a random subset a handicap, and clears those of the others.
    fn slow_down(&mut self) {
        let random = &mut self.steady.random;
        let one = random.below(self.cluster.nodes() as u64) as usize;
        let percent = pick(random, &[0, 0, 50, 100, 100]);
        let shared = random.chance(70).then(|| handicap(random));
        for machine in 0..self.cluster.nodes() {
            let is_slow = machine == one || random.chance(percent);
            let slowness = is_slow.then(|| shared.unwrap_or_else(|| handicap(random)));
            self.cluster.set_slowness(machine, slowness.unwrap_or_default());
        }
    }

    /// Causes a failure that the status claims to survive, and waits until the ranges have served
    /// requests.
    fn test_promise(&mut self, outage: &mut Outage) -> Result<(), Violation> {
        let Self { steady, cluster, .. } = self;
        let promise = Promise::draw(cluster, &outage.survivors(cluster), &mut steady.random);
        cluster.say(format_args!("the status promises {promise:?}"));
        let Some(Promise { victims, ranges, verdict }) = promise else { return Ok(()) };
        outage.extend(cluster, &victims, Failure::draw(&mut steady.random));
        let failed_at = cluster.elapsed();
        // The next probe of a range begins after a pause.
        let due = failed_at + steady.progress.pause();
        for range in ranges {
            while !self.steady.progress.has_served(range, failed_at) {
                self.step()?;
                if self.cluster.elapsed() > due + self.steady.progress.limit() {
                    return Err(Violation(format!(
                        "margin: {range} is unavailable without the machines {victims:?} (counted \
                         from 0), although the status said it would survive: {verdict}"
                    )));
                }
            }
        }
        let took = self.cluster.elapsed() - failed_at;
        self.cluster.say(format_args!("the promise has held after {took:?}"));
        Ok(())
    }

    fn pause(&mut self) -> Result<(), Violation> {
        let pause = Duration::from_millis(1 + self.steady.random.below(PAUSE_MAX_MS));
        self.wait(pause)
    }

    fn wait(&mut self, duration: Duration) -> Result<(), Violation> {
        self.wait_until(self.cluster.elapsed() + duration)
    }

    fn wait_until(&mut self, time: Duration) -> Result<(), Violation> {
        while self.cluster.elapsed() < time {
            self.step()?;
        }
        Ok(())
    }

    fn step(&mut self) -> Result<(), Violation> {
        self.cluster.step()?;
        self.steady.poll(self.cluster)?;
        self.invariants.poll(self.cluster, |machine| self.cluster.is_excused(machine))
    }
}

/// Draws the handicap of a machine.
fn handicap(random: &mut Random) -> Slowness {
    let mut ms = |all: &[u64]| Duration::from_millis(pick(random, all));
    let (sync, round_trip) = (ms(&[50, 150, 300, 400, 800, 1_000]), ms(&[40, 160, 160, 300]));
    match random.below(10) {
        0..4 => Slowness { sync, ..Slowness::NONE },
        4..7 => Slowness { round_trip, ..Slowness::NONE },
        7..9 => Slowness { loss_percent: pick(random, &[2, 5, 10, 20]), ..Slowness::NONE },
        _ => Slowness { bytes_per_second: Some(64 << (10 + random.below(5))), ..Slowness::NONE },
    }
}
