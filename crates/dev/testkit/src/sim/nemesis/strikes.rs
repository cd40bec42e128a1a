//! Starts the faults of the nemesis (the random fault injector), and schedules their ends.
//!
//! Each function gets the number of the fault, and returns whether the fault has taken effect
//! already. A machine is *free* if it is up and has no other fault.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_checkers::liveness::STALL_MAX;

use super::super::cluster::{Cluster, LinkState};
use super::super::disks;
use super::super::faults::FaultKind;
use super::super::machine::MachineState;
use super::{Action, FAULT_MAX_MS, Nemesis};

/// Highest latency of a slow link, in milliseconds.
const LATENCY_MAX_MS: u64 = 400;
/// Longest time for a graceful shutdown.
const STOP_MAX: Duration = Duration::from_secs(15);
/// Longest pause of a process, in milliseconds.
const PAUSE_MAX_MS: u64 = 6_000;
/// Longest time that a flapping link is down or up, in milliseconds.
const FLAP_MAX_MS: u64 = 60;
/// Maximum number of times that links flap.
const FLAPS_MAX: u64 = 12;
/// A power cut during an operation happens within this many operations that change the disk …
const CUT_CALLS_MAX: u64 = 40;
/// … and within this time.
const CUT_WITHIN: Duration = Duration::from_millis(500);
/// Maximum number of leadership transfers in a storm of them.
const TRANSFERS_MAX: u64 = 12;
/// Largest slowdown of a disk, as a factor.
const SLOWNESS_MAX: u64 = 60;

impl Nemesis {
    /// Starts a fault of `kind`, unless no machine can have it now.
    pub(super) fn strike(&mut self, cluster: &mut Cluster, kind: FaultKind) {
        self.count += 1;
        let fault = self.count;
        self.begun.insert(fault, cluster.elapsed());
        let free: Vec<usize> =
            self.shuffled(cluster).into_iter().filter(|m| self.is_free(cluster, *m)).collect();
        cluster.say(format_args!("fault {fault}: {kind}"));
        let is_installed = match kind {
            FaultKind::Isolate
            | FaultKind::Halves
            | FaultKind::MajorityRing
            | FaultKind::Bridge
            | FaultKind::OneWay
            | FaultKind::Hold
            | FaultKind::ClientCut => self.partition_links(cluster, fault, kind),
            FaultKind::Minority | FaultKind::OneWayAll => {
                self.partition_for_long(cluster, fault, kind)
            }
            FaultKind::IsolateLeader => self.isolate_leader(cluster, fault),
            FaultKind::KillQuorum => self.kill_quorum(cluster, fault, free),
            FaultKind::RestartAll => self.restart_all(cluster, fault, &free),
            FaultKind::WallSkew => self.correct_skew(cluster),
            FaultKind::ClockRate if self.has_extreme_clocks => self.set_extreme_rates(cluster),
            FaultKind::Firewall => self.block(cluster, fault),
            FaultKind::Flap => self.flap(cluster, fault),
            FaultKind::Latency => self.slow_link(cluster, fault),
            FaultKind::PowerCutAll => self.crash_all(cluster, fault),
            FaultKind::TransferStorm => self.transfer_often(cluster, fault),
            kind => self.strike_machine(cluster, fault, kind, free),
        };
        // Pauses and disk faults take effect only once they delay or fail an operation.
        if is_installed {
            self.note(cluster, fault, kind);
        }
    }

    fn strike_machine(
        &mut self,
        cluster: &mut Cluster,
        fault: u64,
        kind: FaultKind,
        mut free: Vec<usize>,
    ) -> bool {
        if matches!(kind, FaultKind::KillLeader | FaultKind::PauseLeader | FaultKind::Transfer) {
            free.sort_by_key(|machine| std::cmp::Reverse(cluster.led_by(*machine)));
        }
        if kind == FaultKind::SnapshotCut {
            free.sort_by_key(|machine| cluster.led_by(*machine));
        }
        if kind.is_destructive() {
            free.retain(|machine| *machine == self.scapegoat);
        }
        let Some(&victim) = free.first() else {
            cluster.say("no machine to strike");
            return false;
        };
        match kind {
            FaultKind::Kill | FaultKind::KillLeader | FaultKind::PowerCut => {
                self.crash_some(cluster, fault, kind, free)
            }
            FaultKind::KillInRecovery => self.kill_in_recovery(cluster, fault, victim),
            FaultKind::Restart => self.restart(cluster, fault, victim),
            FaultKind::Pause
            | FaultKind::PauseLeader
            | FaultKind::SlowDisk
            | FaultKind::HungDisk => self.brake(cluster, fault, kind, victim),
            FaultKind::Transfer => {
                cluster.hand_over(victim);
                self.plan_within(cluster, fault, 500, Action::Over)
            }
            FaultKind::ClockRate | FaultKind::ClockJump | FaultKind::ClockFreeze => {
                self.disturb_clock(cluster, fault, kind, victim)
            }
            FaultKind::Wipe => self.wipe(cluster, fault, victim),
            FaultKind::TornWrite => self.tear_write(cluster, fault, victim),
            FaultKind::SnapshotCut => self.leave_behind(cluster, fault, victim),
            kind => self.inject_disk_fault(cluster, fault, kind, victim),
        }
    }

    pub(super) fn plan_within(
        &mut self,
        cluster: &Cluster,
        fault: u64,
        max_ms: u64,
        action: Action,
    ) -> bool {
        let later = self.below_ms(max_ms);
        self.plan(cluster, fault, later, action);
        true
    }

    pub(super) fn shuffled(&mut self, cluster: &Cluster) -> Vec<usize> {
        let mut machines: Vec<usize> = (0..cluster.nodes()).collect();
        for i in (1..machines.len()).rev() {
            machines.swap(i, self.random.below(i as u64 + 1) as usize);
        }
        machines
    }

    /// Changes the state of links for a while.
    fn partition_links(&mut self, cluster: &mut Cluster, fault: u64, kind: FaultKind) -> bool {
        let order = self.shuffled(cluster);
        let half = order.len() / 2;
        let (minority, majority) = order.split_at(half);
        let clients: Vec<usize> = (cluster.nodes()..cluster.ends()).collect();
        let mut links = match kind {
            FaultKind::Isolate => all(&order[..1], &order[1..], LinkState::Cut),
            FaultKind::Halves => all(minority, majority, LinkState::Cut),
            FaultKind::Bridge => all(minority, &majority[1..], LinkState::Cut),
            FaultKind::MajorityRing => ring(&order),
            FaultKind::OneWay => all(&order[..1], &order[1..2], LinkState::OneWay { to: order[0] }),
            FaultKind::ClientCut => all(&order[..1], &clients, LinkState::Cut),
            _ => all(&order[..1], &order[1..], LinkState::Held),
        };
        let names: Vec<_> = order.iter().map(|machine| format!("n{}", machine + 1)).collect();
        cluster.say(format_args!("{kind} with {}", names.join(" ")));
        let is_installed = !links.is_empty();
        let later = self.lasting(cluster, FAULT_MAX_MS);
        for link in &mut links {
            link.2 = self.state_for(cluster, *link, later);
        }
        self.links.insert(fault, links);
        self.apply_links(cluster);
        self.plan(cluster, fault, later, Action::EndLinks);
        is_installed
    }

    /// Blocks connections in one direction for a while.
    fn block(&mut self, cluster: &mut Cluster, fault: u64) -> bool {
        let order = self.shuffled(cluster);
        let Some((&victim, others)) = order.split_first() else { return false };
        let others = others.iter().copied();
        let pairs: Vec<_> = match self.random.below(4) {
            0 => others.take(1).map(|other| (other, victim)).collect(),
            1 => others.map(|other| (victim, other)).collect(),
            _ => others.map(|other| (other, victim)).collect(),
        };
        pairs.iter().for_each(|(from, to)| cluster.block_dialing(*from, *to));
        let is_installed = !pairs.is_empty();
        // Longer than the other nodes may take to serve every range again.
        let later = STALL_MAX + self.lasting(cluster, FAULT_MAX_MS);
        self.plan(cluster, fault, later, Action::Unblock(pairs));
        is_installed
    }

    fn flap(&mut self, cluster: &mut Cluster, fault: u64) -> bool {
        let ends = cluster.ends() as u64;
        let mut at = Duration::ZERO;
        for _ in 0..=self.random.below(FLAPS_MAX) {
            let a = self.random.below(ends) as usize;
            let b = self.random.below(ends) as usize;
            // Clients do not talk to each other.
            if a == b || a.min(b) >= cluster.nodes() {
                continue;
            }
            let down = self.below_ms(FLAP_MAX_MS);
            let state = self.state_for(cluster, (a, b, LinkState::Cut), down);
            self.plan(cluster, fault, at, Action::CutLink(a, b, state));
            at += down;
            self.plan(cluster, fault, at, Action::EndLinks);
            at += self.below_ms(FLAP_MAX_MS);
        }
        !at.is_zero()
    }

    fn slow_link(&mut self, cluster: &mut Cluster, fault: u64) -> bool {
        let order = self.shuffled(cluster);
        let a = order[0];
        let b = order[1];
        let latency = self.below_ms(LATENCY_MAX_MS);
        cluster.say(format_args!("up to {latency:?} between n{} and n{}", a + 1, b + 1));
        cluster.set_latency(a, b, latency);
        self.plan_within(cluster, fault, FAULT_MAX_MS, Action::EndLatency(a, b))
    }

    /// Takes down one machine, or up to a minority, for a while.
    fn crash_some(
        &mut self,
        cluster: &mut Cluster,
        fault: u64,
        kind: FaultKind,
        mut victims: Vec<usize>,
    ) -> bool {
        let minority = (cluster.nodes() - 1) / 2;
        victims.truncate(1 + self.random.below(minority as u64) as usize);
        let later = self.below_ms(FAULT_MAX_MS);
        for machine in victims {
            if kind == FaultKind::PowerCut && self.random.chance(50) {
                let disk = cluster.disk(machine);
                let calls = 1 + self.random.below(CUT_CALLS_MAX);
                disk.cut_power_at(Some(disk.counters().mutations + calls));
                let until = cluster.elapsed() + CUT_WITHIN;
                self.plan(cluster, fault, Duration::ZERO, Action::CutMidway(machine, until));
            } else {
                self.crash(cluster, machine, kind);
                self.plan(cluster, fault, later, Action::Start(machine));
            }
        }
        true
    }

    /// Cuts the power of all machines, including those that other faults affect.
    fn crash_all(&mut self, cluster: &mut Cluster, fault: u64) -> bool {
        let (mine, others): (BTreeMap<_, _>, _) = std::mem::take(&mut self.agenda)
            .into_iter()
            .partition(|(_, (_, action))| action.machine().is_some());
        self.agenda = others;
        for (ended, action) in mine.into_values() {
            if let Action::EndBrakes(machine, before, kind) = action {
                self.end_brakes(cluster, ended, (machine, before, kind));
            } else if let Action::EndDisk(machine, planted, kind) = action {
                if planted.end() {
                    self.note(cluster, ended, kind);
                }
                cluster.disk(machine).set_capacity(None);
                if !self.is_suspect(machine) {
                    cluster.excuse(machine, false);
                }
            } else if let Action::Return(_) = action {
                self.links.remove(&ended);
                self.apply_links(cluster);
            }
        }
        let mut later = Duration::ZERO;
        for machine in self.shuffled(cluster) {
            if self.is_lost(machine) || cluster.state(machine) == MachineState::Absent {
                continue;
            }
            if cluster.state(machine) != MachineState::Down {
                self.crash(cluster, machine, FaultKind::PowerCut);
            }
            later += self.below_ms(500);
            self.plan(cluster, fault, later, Action::Start(machine));
        }
        true
    }

    fn kill_in_recovery(&mut self, cluster: &mut Cluster, fault: u64, machine: usize) -> bool {
        let kind = if self.random.chance(50) { FaultKind::PowerCut } else { FaultKind::Kill };
        self.crash(cluster, machine, kind);
        let mut later = Duration::from_millis(1);
        for _ in 0..=self.random.below(3) {
            self.plan(cluster, fault, later, Action::Start(machine));
            later += self.below_ms(100);
            self.plan(cluster, fault, later, Action::Crash(machine, kind));
            later += Duration::from_millis(1);
        }
        self.plan(cluster, fault, later, Action::Start(machine));
        true
    }

    pub(super) fn restart(&mut self, cluster: &mut Cluster, fault: u64, machine: usize) -> bool {
        cluster.ask_to_stop(machine);
        let boots = cluster.boots(machine);
        let until = cluster.elapsed() + STOP_MAX;
        self.plan(cluster, fault, Duration::ZERO, Action::Stopped { machine, boots, until });
        true
    }

    /// Pauses a process, or slows down or stops a disk. Whether the fault took effect is known at
    /// its end.
    fn brake(
        &mut self,
        cluster: &mut Cluster,
        fault: u64,
        kind: FaultKind,
        machine: usize,
    ) -> bool {
        let before = cluster.brakes(machine).held_up();
        let duration = self.lasting(cluster, PAUSE_MAX_MS);
        match kind {
            FaultKind::SlowDisk => {
                let factor = 2 + self.random.below(SLOWNESS_MAX) as u32;
                cluster.say(format_args!("disk of n{} {factor} times slower", machine + 1));
                cluster.brakes(machine).slow_down(factor);
            }
            FaultKind::HungDisk => {
                cluster.say(format_args!("disk of n{} hangs for {duration:?}", machine + 1));
                cluster.brakes(machine).hang(duration);
            }
            _ => cluster.pause(machine, duration),
        }
        self.plan(cluster, fault, duration, Action::EndBrakes(machine, before, kind));
        false
    }

    fn transfer_often(&mut self, cluster: &mut Cluster, fault: u64) -> bool {
        let mut later = Duration::ZERO;
        for _ in 0..=self.random.below(TRANSFERS_MAX) {
            let machine = self.random.below(cluster.nodes() as u64) as usize;
            later += self.below_ms(200);
            self.plan(cluster, fault, later, Action::HandOver(machine));
        }
        true
    }

    fn disturb_clock(
        &mut self,
        cluster: &mut Cluster,
        fault: u64,
        kind: FaultKind,
        machine: usize,
    ) -> bool {
        let clock = cluster.clock(machine);
        match kind {
            FaultKind::ClockRate => {
                let rate = 900 + self.random.below(201) as u32;
                cluster.say(format_args!("clock of n{} at {rate} per mille", machine + 1));
                clock.set_rate(rate);
            }
            FaultKind::ClockJump => {
                let by = self.below_ms(3_600_000);
                let ahead = self.random.chance(50);
                cluster.say(format_args!("clock of n{} jumps {by:?}", machine + 1));
                if ahead { clock.jump_wall_ahead(by) } else { clock.jump_wall_back(by) }
            }
            _ => {
                cluster.say(format_args!("clock of n{} stands still", machine + 1));
                clock.freeze();
                self.plan_within(cluster, fault, FAULT_MAX_MS, Action::Thaw(machine));
            }
        }
        true
    }

    /// Restarts a machine with an empty disk; the others must not accept it as the node it was.
    fn wipe(&mut self, cluster: &mut Cluster, fault: u64, machine: usize) -> bool {
        (self.is_damaged, self.is_lost) = (true, true);
        cluster.excuse(machine, true);
        cluster.kill(machine);
        cluster.wipe(machine);
        self.plan_within(cluster, fault, FAULT_MAX_MS, Action::Start(machine))
    }

    /// Injects a disk fault that takes effect at a matching operation, or damages a file at once.
    fn inject_disk_fault(
        &mut self,
        cluster: &mut Cluster,
        fault: u64,
        kind: FaultKind,
        machine: usize,
    ) -> bool {
        let disk = cluster.disk(machine);
        if kind.is_destructive() {
            self.is_damaged = true;
        }
        cluster.machine(machine).audit.note_fault(kind);
        cluster.excuse(machine, true);
        if matches!(kind, FaultKind::BitFlip | FaultKind::BadSector) {
            let damage = disks::damage(kind, &disk, &mut self.random);
            cluster.say(format_args!("disk of n{}: {damage:?}", machine + 1));
            return damage.is_some();
        }
        let planted = match self.is_enduring && kind == FaultKind::DiskFull {
            true => disks::plant_full(&disk, &mut self.random),
            false => disks::plant(kind, &disk, &mut self.random),
        };
        let Some(planted) = planted else { return false };
        cluster.say(format_args!("disk of n{}: {planted:?}", machine + 1));
        let later = self.lasting(cluster, FAULT_MAX_MS);
        if kind == FaultKind::SyncLies {
            self.plan(cluster, fault, later, Action::CutAfterLies(machine));
        }
        self.plan(
            cluster,
            fault,
            later + Duration::from_millis(1),
            Action::EndDisk(machine, planted, kind),
        );
        false
    }
}

pub(super) fn all(
    some: &[usize],
    others: &[usize],
    state: LinkState,
) -> Vec<(usize, usize, LinkState)> {
    some.iter().flat_map(|a| others.iter().map(move |b| (*a, *b, state))).collect()
}

/// Cuts links so that each machine keeps only those to its nearest neighbours in a ring, which
/// together with it are a bare majority.
fn ring(order: &[usize]) -> Vec<(usize, usize, LinkState)> {
    let count = order.len();
    let reach = (count / 2).div_ceil(2);
    let mut cut = Vec::new();
    for i in 0..count {
        for j in i + 1..count {
            let distance = (j - i).min(count - (j - i));
            // In a ring of three every machine reaches both others, so one link must be cut.
            let is_cut = if count == 3 { (i, j) == (0, 2) } else { distance > reach };
            if is_cut {
                cut.push((order[i], order[j], LinkState::Cut));
            }
        }
    }
    cut
}
