//! Faults of the nemesis (the random fault injector) that affect many machines or links at once,
//! for longer than an election takes. A machine is *free* if it is up and has no other fault.

use std::cmp::Reverse;
use std::time::Duration;

use holdfast_replica::Role;

use super::super::cluster::{Cluster, LinkState};
use super::super::faults::FaultKind;
use super::super::turnover::machine_of;
use super::strikes::all;
use super::{Action, Nemesis};

/// Minimum duration of these faults …
const OUTAGE_MIN: Duration = Duration::from_secs(2);
/// … and the longest random time added to it, in milliseconds.
const OUTAGE_MORE_MS: u64 = 7_000;
/// Longest time between the starts of machines that went down together, in milliseconds.
const STAGGER_MAX_MS: u64 = 1_000;

impl Nemesis {
    /// Returns the same nemesis, which isolates a leader together with its learner if there is one.
    #[must_use]
    pub(in crate::sim) fn isolating_learners(self) -> Self {
        Self { isolates_learners: true, ..self }
    }

    /// Cuts a minority off, or all links of one machine in one direction.
    pub(super) fn partition_for_long(
        &mut self,
        cluster: &mut Cluster,
        fault: u64,
        kind: FaultKind,
    ) -> bool {
        let order = self.shuffled(cluster);
        let links = if kind == FaultKind::Minority {
            let (minority, majority) = order.split_at((order.len() - 1) / 2);
            all(minority, majority, LinkState::Cut)
        } else {
            let is_inbound = self.random.chance(50);
            let state = |other| LinkState::OneWay { to: if is_inbound { order[0] } else { other } };
            order[1..].iter().map(|other| (order[0], *other, state(*other))).collect()
        };
        cluster.say(format_args!("{kind} of {links:?}"));
        let is_installed = !links.is_empty();
        self.links.insert(fault, links);
        self.apply_links(cluster);
        let later = OUTAGE_MIN + self.below_ms(OUTAGE_MORE_MS);
        self.plan(cluster, fault, later, Action::EndLinks);
        is_installed
    }

    /// Cuts off the machine that leads most ranges, until the others have elected new leaders.
    pub(super) fn isolate_leader(&mut self, cluster: &mut Cluster, fault: u64) -> bool {
        if let Some(pair) = self.isolates_learners.then(|| leader_and_learner(cluster)).flatten() {
            let others: Vec<_> = (0..cluster.nodes()).filter(|it| !pair.contains(it)).collect();
            cluster.say(format_args!("machines {pair:?} hear only each other"));
            self.links.insert(fault, all(&pair, &others, LinkState::Cut));
            self.apply_links(cluster);
            self.plan(cluster, fault, OUTAGE_MIN, Action::EndLinks);
            return !others.is_empty();
        }
        let order = self.shuffled(cluster).into_iter();
        let Some(leader) = order.max_by_key(|machine| cluster.led_by(*machine)) else {
            return false;
        };
        self.slow_down_only(cluster, leader);
        self.cut_off(cluster, fault, leader);
        self.plan(cluster, fault, OUTAGE_MIN, Action::EndLinks);
        cluster.nodes() > 1
    }

    /// Takes down a majority or more of the `free` machines, among them the one that leads most.
    pub(super) fn kill_quorum(
        &mut self,
        cluster: &mut Cluster,
        fault: u64,
        mut free: Vec<usize>,
    ) -> bool {
        let quorum = cluster.nodes() / 2 + 1;
        let Some(more) = free.len().checked_sub(quorum) else { return false };
        free.sort_by_key(|machine| Reverse(cluster.led_by(*machine)));
        free.truncate(quorum + self.random.below(more as u64 + 1) as usize);
        let kind = if self.random.chance(50) { FaultKind::Kill } else { FaultKind::PowerCut };
        let outage = OUTAGE_MIN + self.below_ms(OUTAGE_MORE_MS);
        for machine in free {
            self.crash(cluster, machine, kind);
            let later = outage + self.below_ms(STAGGER_MAX_MS);
            self.plan(cluster, fault, later, Action::Start(machine));
        }
        true
    }

    /// Stops all `free` machines, gracefully or not, and starts them again.
    pub(super) fn restart_all(
        &mut self,
        cluster: &mut Cluster,
        fault: u64,
        free: &[usize],
    ) -> bool {
        let is_graceful = self.random.chance(50);
        for &machine in free {
            if is_graceful {
                self.restart(cluster, fault, machine);
            } else {
                cluster.kill(machine);
                self.plan_within(cluster, fault, STAGGER_MAX_MS, Action::Start(machine));
            }
        }
        !free.is_empty()
    }
}

/// Returns the machines of a range's leader and of its learner, if any range has a learner.
fn leader_and_learner(cluster: &Cluster) -> Option<[usize; 2]> {
    (0..cluster.nodes()).find_map(|leader| {
        let hosted = cluster.node(leader)?.registry().hosted();
        let mut led = hosted.values().filter(|it| it.replica.leader().role == Role::Leader);
        led.find_map(|led| {
            let membership = led.replica.membership();
            let votes = |id| membership.voters.iter().any(|voters| voters.contains(id));
            let (_, node) = membership.members.iter().find(|(id, _)| !votes(id))?;
            Some([leader, machine_of(cluster, *node)?])
        })
    })
}
