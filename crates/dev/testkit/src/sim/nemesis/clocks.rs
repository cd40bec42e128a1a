//! Clock faults of the nemesis (the random fault injector) that exist from the start of a run, or
//! that affect all machines: wrong wall clocks, and extreme clock rates.

use std::time::Duration;

use holdfast_env::Clock;

use super::super::cluster::Cluster;
use super::super::faults::FaultKind;
use super::Nemesis;

/// Errors of a wall clock in seconds: a second, an hour and a year.
const SKEWS_SECONDS: [u64; 3] = [1, 3_600, 365 * 86_400];
/// The lowest and the highest rate of a clock, in thousandths.
const RATES_PERMILLE: [u32; 2] = [900, 1_100];
/// Largest error of a wall clock that is left alone when all faults end.
const TOLERANCE: Duration = Duration::from_millis(100);

/// An error of some wall clocks.
#[derive(Debug)]
pub(super) struct Skew {
    machines: Vec<usize>,
    by: Duration,
    is_ahead: bool,
}

impl Skew {
    fn apply(&self, cluster: &Cluster) {
        let direction = if self.is_ahead { "ahead" } else { "back" };
        for machine in &self.machines {
            cluster.say(format_args!("clock of n{} steps {direction} {:?}", machine + 1, self.by));
            let clock = cluster.clock(*machine);
            if self.is_ahead {
                clock.jump_wall_ahead(self.by)
            } else {
                clock.jump_wall_back(self.by)
            }
        }
    }
}

/// Steps the wall clocks to their median, as NTP would: nodes report a skew while it lasts.
pub(super) fn synchronize(cluster: &Cluster) {
    let walls: Vec<_> = (0..cluster.nodes()).map(|machine| cluster.clock(machine).wall()).collect();
    let mut sorted = walls.clone();
    sorted.sort();
    let median = sorted[sorted.len() / 2];
    for (machine, wall) in walls.into_iter().enumerate() {
        let by = wall.abs_diff(median);
        if by > TOLERANCE {
            Skew { machines: vec![machine], by, is_ahead: wall < median }.apply(cluster);
        }
    }
}

impl Nemesis {
    /// Gives the clocks the errors that they have before the bootstrap.
    pub(in crate::sim) fn prepare_clocks(&mut self, cluster: &Cluster, are_extreme: bool) {
        self.has_extreme_clocks = are_extreme;
        if are_extreme && self.kinds.contains(&FaultKind::ClockRate) {
            self.set_extreme_rates(cluster);
        }
        if !self.kinds.contains(&FaultKind::WallSkew) {
            return;
        }
        let by = Duration::from_secs(SKEWS_SECONDS[self.random.below(3) as usize]);
        let mut machines = self.shuffled(cluster);
        let is_single = self.random.chance(70);
        if is_single {
            machines.truncate(1);
        }
        // Clocks that are all behind are never corrected. If they all stepped ahead just before a
        // restart of the cluster, no node could tell that from an outage of the same length.
        let is_ahead = self.random.chance(if is_single { 50 } else { 80 });
        let skew = Skew { machines, by, is_ahead };
        skew.apply(cluster);
        self.note(cluster, 0, FaultKind::WallSkew);
        self.skew = (is_single || is_ahead).then_some(skew);
    }

    /// Steps the skewed clocks to the right time; returns whether there were any.
    pub(super) fn correct_skew(&mut self, cluster: &Cluster) -> bool {
        let Some(skew) = self.skew.take() else { return false };
        Skew { is_ahead: !skew.is_ahead, ..skew }.apply(cluster);
        true
    }

    /// Makes every clock run at the lowest or the highest rate.
    pub(super) fn set_extreme_rates(&mut self, cluster: &Cluster) -> bool {
        for machine in 0..cluster.nodes() {
            set_rate(cluster, machine, RATES_PERMILLE[self.random.below(2) as usize]);
        }
        true
    }

    /// Makes the clock of `slow` the only slow one, if the run has extreme rates.
    pub(super) fn slow_down_only(&self, cluster: &Cluster, slow: usize) {
        if self.has_extreme_clocks && self.kinds.contains(&FaultKind::ClockRate) {
            for machine in 0..cluster.nodes() {
                set_rate(cluster, machine, RATES_PERMILLE[usize::from(machine != slow)]);
            }
        }
    }
}

fn set_rate(cluster: &Cluster, machine: usize, permille: u32) {
    cluster.say(format_args!("clock of n{} at {permille} per mille", machine + 1));
    cluster.clock(machine).set_rate(permille);
}
