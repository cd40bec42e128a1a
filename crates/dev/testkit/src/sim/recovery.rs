//! Checks that every range soon has a leader again after nodes were killed.
//!
//! Every node must have a replica of every range, so that a majority of the nodes is also a
//! majority of each range. Crashes must be the only faults of the run.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_model::RangeId;

use super::cluster::{Cluster, Violation};
use super::machine::MachineState;

/// Longest time for which a range may have no leader.
const LEADERLESS_MAX: Duration = Duration::from_secs(10);
/// Interval between two checks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The checker, with the observations it needs.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    next_poll: Duration,
    /// Number of starts of each machine; `None` if no process runs there.
    boot_counts: Vec<Option<u64>>,
    /// All ranges that any node knew. After a start, no node may know a range that is lost.
    ranges: BTreeSet<RangeId>,
    /// A range without a leader, if there is one.
    leaderless: Option<RangeId>,
    /// The last time at which every range had a leader, a process ended, or no majority ran.
    since: Duration,
}

impl Recovery {
    /// Whether every range had a leader at the last check.
    pub(super) fn is_complete(&self) -> bool {
        !self.boot_counts.is_empty() && self.leaderless.is_none()
    }

    /// Checks the ranges if the interval has passed.
    ///
    /// # Errors
    /// [`Violation`]: a range has had no leader for too long, although a majority is running.
    pub(super) fn poll(&mut self, cluster: &Cluster) -> Result<(), Violation> {
        let now = cluster.elapsed();
        if now < self.next_poll {
            return Ok(());
        }
        self.next_poll = now + POLL_INTERVAL;
        let is_disturbed = self.is_disturbed(cluster);
        let leaderless = self.leaderless(cluster);
        let took = now.saturating_sub(self.since);
        if leaderless.is_none() && self.leaderless.is_some() {
            cluster.say(format_args!("every range has a leader again after {took:?}"));
        }
        self.leaderless = leaderless;
        if is_disturbed || leaderless.is_none() {
            self.since = now;
            return Ok(());
        }
        match leaderless {
            Some(range) if took > LEADERLESS_MAX => {
                Err(Violation(format!("{range} has had no leader for {took:?}")))
            }
            _ => Ok(()),
        }
    }

    /// Whether a process has ended since the last check, or no majority is running.
    fn is_disturbed(&mut self, cluster: &Cluster) -> bool {
        let life = |machine| {
            let state = cluster.state(machine);
            let is_running = matches!(state, MachineState::Starting | MachineState::Up);
            is_running.then(|| cluster.boots(machine))
        };
        let boot_counts: Vec<_> = (0..cluster.nodes()).map(life).collect();
        let mut pairs = self.boot_counts.iter().zip(&boot_counts);
        let has_ended = pairs.any(|(before, now)| before.is_some() && before != now);
        let has_majority = 2 * boot_counts.iter().flatten().count() > boot_counts.len();
        let is_first = self.boot_counts.is_empty();
        self.boot_counts = boot_counts;
        is_first || has_ended || !has_majority
    }

    /// Returns the first range without a leader.
    fn leaderless(&mut self, cluster: &Cluster) -> Option<RangeId> {
        let nodes = (0..cluster.nodes()).filter_map(|machine| cluster.node(machine));
        let mut hosted = Vec::new();
        for node in nodes {
            self.ranges.extend(node.map().load().ranges.keys());
            hosted.push(node.registry().hosted());
        }
        let is_led = |range: &RangeId| {
            hosted.iter().any(|hosted| hosted.get(range).is_some_and(|hosted| hosted.leads()))
        };
        self.ranges.iter().copied().find(|range| !is_led(range))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::cluster::LinkState;
    use crate::sim::options::Options;
    use crate::sim::scheduled::scheduled;

    /// Kills a leader and returns the verdict on the time after that, in which the other nodes may
    /// be cut off from each other.
    fn after_a_kill(link: LinkState) -> Result<(), Violation> {
        let (verdict, _) = scheduled(1, Options::coarse(1), move |cluster| {
            cluster.bootstrap(1)?;
            let mut recovery = Recovery::default();
            recovery.poll(cluster)?;
            let leader = (0..3).find(|machine| cluster.led_by(*machine) > 0);
            let leader = leader.expect("ranges were created");
            let others: Vec<usize> = (0..3).filter(|machine| *machine != leader).collect();
            cluster.set_links(&others, &others, link);
            cluster.kill(leader);
            let end = cluster.elapsed() + LEADERLESS_MAX + Duration::from_secs(1);
            while cluster.elapsed() < end {
                cluster.step()?;
                recovery.poll(cluster)?;
            }
            Ok(())
        });
        verdict
    }

    #[test]
    fn a_range_that_gets_no_leader_although_a_majority_runs_is_noticed() {
        assert_eq!(after_a_kill(LinkState::Up), Ok(()));
        let Violation(why) = after_a_kill(LinkState::Cut).unwrap_err();
        assert!(why.contains("has had no leader for 10."), "{why}");
    }
}
