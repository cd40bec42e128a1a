//! Checks the *margin* of ranges: how many voters, and which zones, a range can lose without losing
//! its quorum.
//!
//! A [`Promise`] is a failure that the cluster's status claims to survive; a run tests it by
//! causing that failure. [`Moves`] checks that replica moves never needlessly give one zone a
//! majority.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_env::sim::Random;
use holdfast_model::{Margin, RangeId};

use super::cluster::{Cluster, Violation};
use super::health;
use super::swarm::pick;
use super::system::System;
use super::turnover::id_of;

/// Probability that a zone fails, if nodes could fail as well.
const ZONE_PERCENT: u8 = 60;
/// The time for which a plan may still reflect a fault or an earlier set of nodes.
const MEMORY: Duration = Duration::from_secs(10);

/// A failure of machines, and the ranges that survive it according to the status.
#[derive(Debug)]
pub(super) struct Promise {
    pub(super) victims: Vec<usize>,
    pub(super) ranges: BTreeSet<RangeId>,
    /// The verdict for the operator.
    pub(super) verdict: String,
}

impl Promise {
    /// Asks all nodes, as `holdfast cluster status` does, and draws a failure of `running` machines
    /// that every range survives, or else some range. Returns `None` if there is no such failure.
    pub(super) fn draw(cluster: &Cluster, running: &[usize], random: &mut Random) -> Option<Self> {
        let assessment = health::assess(cluster);
        let margins = assessment.ranges.iter();
        let margins: Vec<_> =
            margins.filter_map(|(id, range)| Some((*id, &range.margin.as_ref()?.actual))).collect();
        let of_all = assessment.margin();
        let mut candidates = of_all.iter().chain(margins.iter().map(|(_, margin)| *margin));
        let victims = candidates.find_map(|one| draw_victims(cluster, one, running, random))?;
        let zones: BTreeSet<_> = victims.iter().map(|machine| cluster.zone(*machine)).collect();
        let survives = |margin: &Margin<String>| {
            margin.spare_voters >= Some(victims.len())
                || (zones.len() == 1 && zones.iter().all(|zone| may_lose(margin, zone)))
        };
        let surviving = margins.iter().filter(|(_, margin)| survives(margin));
        let ranges = surviving.map(|(id, _)| *id).collect();
        Some(Self { victims, ranges, verdict: assessment.verdict() })
    }
}

/// Draws as many of the `running` machines as `margin` can spare: a whole zone, or any nodes.
fn draw_victims(
    cluster: &Cluster,
    margin: &Margin<String>,
    running: &[usize],
    random: &mut Random,
) -> Option<Vec<usize>> {
    let spare = margin.spare_voters?;
    let mut running = running.to_vec();
    let zones = running.iter().map(|machine| cluster.zone(*machine));
    let zones: Vec<&str> = zones.filter(|zone| may_lose(margin, zone)).collect();
    if !zones.is_empty() && (spare == 0 || random.chance(ZONE_PERCENT)) {
        let zone = pick(random, &zones);
        running.retain(|machine| cluster.zone(*machine) == zone);
    } else {
        while running.len() > spare {
            running.swap_remove(random.below(running.len() as u64) as usize);
        }
    }
    (!running.is_empty()).then_some(running)
}

fn may_lose(margin: &Margin<String>, zone: &str) -> bool {
    margin.spare_voters.is_some() && !margin.critical_zones.iter().any(|critical| critical == zone)
}

/// The distribution of a range's voters over zones, as range 0 (the cluster's metadata) has it.
#[derive(Clone, Debug)]
pub(super) struct Spread {
    /// The nodes that have a voter, with their zones.
    pub(super) voters: BTreeMap<u64, String>,
    /// Whether a move is planned.
    pub(super) is_moving: bool,
}

impl Spread {
    pub(super) fn margin(&self) -> Margin<&str> {
        Margin::of(self.voters.values().map(|zone| (zone.as_str(), true)))
    }
}

/// Checks that a range whose voters all work keeps surviving the loss of any zone, as long as the
/// nodes allow that.
#[derive(Debug, Default)]
pub(super) struct Moves {
    /// The last spread of each range, and the time until which it may lose its margin.
    last: BTreeMap<u64, (Spread, Duration)>,
}

impl Moves {
    /// Compares a reading with the last one. The nodes in `leaving` count as gone.
    pub(super) fn poll(
        &mut self,
        cluster: &Cluster,
        system: &System,
        leaving: &BTreeSet<u64>,
    ) -> Result<(), Violation> {
        let faults = cluster.faults();
        let works = |machine: &usize| {
            !faults.nodes.contains(machine)
                && !faults.links.iter().any(|(a, b)| a == machine || b == machine)
        };
        let working = (0..cluster.nodes()).filter(works).filter_map(|m| id_of(cluster, m));
        let has_zones = system.margin_wanted(3, leaving).survives_any_zone();
        let working: BTreeSet<u64> = working.filter(|_| has_zones).collect();
        system.spreads().try_for_each(|(id, new)| self.note(cluster.elapsed(), id, new, &working))
    }

    fn note(
        &mut self,
        now: Duration,
        range: u64,
        new: Spread,
        working: &BTreeSet<u64>,
    ) -> Result<(), Violation> {
        let (old, excused_until) = self.last.entry(range).or_insert((new.clone(), now + MEMORY));
        let is_forced = old.voters.keys().any(|node| !working.contains(node));
        if is_forced || (old.is_moving && now < *excused_until) {
            *excused_until = now + MEMORY;
        }
        let is_lowered = old.margin().survives_any_zone() && !new.margin().survives_any_zone();
        if is_lowered && now >= *excused_until {
            return Err(Violation(format!(
                "margin: range {range} went from {:?} to {:?}, and no longer survives any zone",
                old.voters, new.voters
            )));
        }
        *old = new;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a range may be read like this, every 6 s. A reading has the voters, whether a move
    /// is planned, and a node that does not work. The nodes are in three zones, in turn.
    fn is_right(readings: &[(&[u64], bool, u64)]) -> bool {
        let mut moves = Moves::default();
        let first: &[(&[u64], _, _)] = &[(&[1, 2, 3][..], false, 0); 3];
        (0..).zip(first.iter().chain(readings)).all(|(number, (voters, is_moving, faulty))| {
            let voters = voters.iter().map(|id| (*id, (id % 3).to_string())).collect();
            let working = (1..10).filter(|node| node != faulty).collect();
            let spread = Spread { voters, is_moving: *is_moving };
            moves.note(Duration::from_secs(6 * number), 7, spread, &working).is_ok()
        })
    }

    #[test]
    fn neither_a_move_nor_growth_may_give_a_zone_a_majority() {
        assert!(is_right(&[(&[1, 2, 6], false, 0), (&[1, 2, 4, 5, 6], false, 0)]));
        assert!(!is_right(&[(&[1, 2, 4], false, 0)]));
        assert!(!is_right(&[(&[1, 2, 3, 4, 7], false, 0)]));
    }

    #[test]
    fn move_that_was_planned_during_a_fault_may_end_anywhere() {
        for is_moving in [false, true] {
            let waiting: (&[u64], _, _) = (&[1, 2, 3], is_moving, 0);
            let readings =
                [(waiting.0, is_moving, 3), waiting, waiting, (&[1, 2, 4][..], false, 0)];
            assert_eq!(is_right(&readings), is_moving);
        }
    }
}
