//! Performs the scheduled steps of faults that the nemesis (the random fault injector) has started:
//! it repairs links, restarts machines, and so on. Each fault is identified by a number.

use std::time::Duration;

use super::super::cluster::{Cluster, LinkState, Violation};
use super::super::faults::FaultKind;
use super::super::machine::MachineState;
use super::{Action, KEEP_PERCENTS, Nemesis, Struck};

/// Interval between checks whether a node has stopped.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Nemesis {
    /// Performs a step of a fault, which lasts at least until now.
    pub(super) fn perform(
        &mut self,
        cluster: &mut Cluster,
        fault: u64,
        action: Action,
    ) -> Result<(), Violation> {
        let done = self.act(cluster, fault, action);
        let now = cluster.elapsed();
        let of_fault = self.struck.iter_mut().filter(|struck| struck.number == fault);
        of_fault.for_each(|struck| struck.to = now);
        done
    }

    fn act(&mut self, cluster: &mut Cluster, fault: u64, action: Action) -> Result<(), Violation> {
        match action {
            Action::EndLinks => {
                cluster.say(format_args!("links of fault {fault} are repaired"));
                self.links.remove(&fault);
                self.apply_links(cluster);
            }
            Action::CutLink(a, b, state) => {
                self.links.insert(fault, vec![(a, b, state)]);
                self.apply_links(cluster);
            }
            Action::Unblock(pairs) => {
                pairs.into_iter().for_each(|(from, to)| cluster.unblock_dialing(from, to));
            }
            Action::EndLatency(a, b) => {
                let usual = cluster.set_latency(a, b, Duration::from_millis(1));
                cluster.set_latency(a, b, usual);
            }
            Action::Start(machine) if cluster.state(machine) == MachineState::Down => {
                cluster.start(machine);
            }
            Action::Crash(machine, kind) => self.crash(cluster, machine, kind),
            Action::Stopped { machine, boots, until } => {
                return self.await_stop(cluster, fault, (machine, boots, until));
            }
            Action::HandOver(machine) => cluster.hand_over(machine),
            Action::Thaw(machine) => cluster.clock(machine).thaw(),
            Action::EndBrakes(machine, before, kind) => {
                self.end_brakes(cluster, fault, (machine, before, kind));
            }
            Action::EndDisk(machine, planted, kind) => {
                let is_met = planted.end();
                cluster.disk(machine).set_capacity(None);
                if is_met {
                    self.note(cluster, fault, kind);
                }
                cluster.say(format_args!("{kind} of n{} ends, met: {is_met}", machine + 1));
                self.forbid_exit(cluster, machine);
            }
            Action::CutAfterLies(machine) if cluster.state(machine) == MachineState::Up => {
                self.crash(cluster, machine, FaultKind::PowerCut);
                let later = self.below_ms(super::FAULT_MAX_MS);
                self.plan(cluster, fault, later, Action::Start(machine));
            }
            Action::CutMidway(machine, until) => self.cut_midway(cluster, fault, (machine, until)),
            Action::CutInWrite(machine, id, until) => {
                self.cut_in_write(cluster, fault, (machine, id, until));
            }
            Action::Return(machine) => self.return_and_break_off(cluster, fault, machine),
            Action::CutTransfer(transfer) => self.cut_transfer(cluster, fault, transfer),
            Action::Start(_) | Action::CutAfterLies(_) | Action::Over => {}
        }
        Ok(())
    }

    /// Ends a pause or the slowness of a disk. The fault took effect if it delayed any operation.
    pub(super) fn end_brakes(
        &mut self,
        cluster: &mut Cluster,
        fault: u64,
        (machine, before, kind): (usize, u64, FaultKind),
    ) {
        match kind {
            FaultKind::Pause | FaultKind::PauseLeader => cluster.resume(machine),
            FaultKind::SlowDisk => cluster.brakes(machine).slow_down(1),
            _ => {}
        }
        if cluster.brakes(machine).held_up() > before {
            self.note(cluster, fault, kind);
        }
    }

    /// Makes it a violation again if the machine's node exits by itself, unless its data may be
    /// damaged.
    fn forbid_exit(&self, cluster: &mut Cluster, machine: usize) {
        if !self.is_suspect(machine) && !matches!(cluster.state(machine), MachineState::Ended(_)) {
            cluster.excuse(machine, false);
        }
    }

    fn await_stop(
        &mut self,
        cluster: &mut Cluster,
        fault: u64,
        (machine, boots, until): (usize, u64, Duration),
    ) -> Result<(), Violation> {
        if cluster.boots(machine) != boots {
            return Ok(());
        }
        if cluster.state(machine) == MachineState::Down {
            // The process has ended; the next one starts with the disk as it was left.
            cluster.kill(machine);
            cluster.start(machine);
            return Ok(());
        }
        if cluster.elapsed() >= until {
            return Err(Violation(format!("n{} does not stop in order", machine + 1)));
        }
        self.plan(cluster, fault, POLL_INTERVAL, Action::Stopped { machine, boots, until });
        Ok(())
    }

    /// Cuts the power of a machine once its disk has lost power during an operation.
    fn cut_midway(
        &mut self,
        cluster: &mut Cluster,
        fault: u64,
        (machine, until): (usize, Duration),
    ) {
        if cluster.state(machine) == MachineState::Down {
            return;
        }
        let is_up = cluster.state(machine) == MachineState::Up;
        if is_up && !cluster.disk(machine).is_cut() && cluster.elapsed() < until {
            let again = Duration::from_millis(1);
            self.plan(cluster, fault, again, Action::CutMidway(machine, until));
            return;
        }
        self.crash(cluster, machine, FaultKind::PowerCut);
        let later = self.below_ms(super::FAULT_MAX_MS);
        self.plan(cluster, fault, later, Action::Start(machine));
    }

    /// Kills a process, or cuts the power of its machine.
    pub(super) fn crash(&mut self, cluster: &mut Cluster, machine: usize, kind: FaultKind) {
        if kind == FaultKind::PowerCut {
            let keep = KEEP_PERCENTS[self.random.below(5) as usize];
            cluster.cut_power(machine, keep);
        } else {
            cluster.kill(machine);
        }
    }

    /// Records that a fault took effect.
    pub(super) fn note(&mut self, cluster: &Cluster, fault: u64, kind: FaultKind) {
        let now = cluster.elapsed();
        let from = self.begun.get(&fault).copied().unwrap_or(now);
        self.struck.push(Struck { number: fault, kind, from, to: now });
    }

    /// Sets every link to the worst state that any fault demands.
    pub(super) fn apply_links(&mut self, cluster: &mut Cluster) {
        let mut wanted = std::collections::BTreeMap::new();
        for (a, b, state) in self.links.values().flatten() {
            let link = (*a.min(b), *a.max(b));
            let worst = wanted.entry(link).or_insert(LinkState::Up);
            *worst = worse(*worst, *state);
        }
        for a in 0..cluster.ends() {
            for b in a + 1..cluster.ends() {
                cluster.set_link(a, b, wanted.get(&(a, b)).copied().unwrap_or(LinkState::Up));
            }
        }
    }
}

/// Returns the state of a link that two faults affect.
fn worse(one: LinkState, other: LinkState) -> LinkState {
    match (one, other) {
        (LinkState::Up, state) | (state, LinkState::Up) => state,
        (LinkState::Held, LinkState::Held) => LinkState::Held,
        (one @ LinkState::OneWay { .. }, other) if one == other => one,
        _ => LinkState::Cut,
    }
}
