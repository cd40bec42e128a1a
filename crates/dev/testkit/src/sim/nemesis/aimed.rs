//! Faults of the nemesis (the random fault injector) that wait for a particular moment: a power cut
//! during a journal write, and the interruption of a snapshot transfer.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use super::super::cluster::{Cluster, LinkState};
use super::super::disks;
use super::super::faults::FaultKind;
use super::super::machine::MachineState;
use super::strikes::all;
use super::{Action, FAULT_MAX_MS, Nemesis};

/// Interval between checks whether the moment has come.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// Percentages of a torn write that may survive.
const TORN_PERCENTS: [u8; 3] = [5, 50, 95];
/// Longest wait for a write that can be torn.
const WRITE_WITHIN: Duration = Duration::from_secs(2);
/// Minimum time that a follower is cut off …
const AWAY_MIN: Duration = Duration::from_secs(4);
/// … and the longest random time added to it, in milliseconds.
const AWAY_MORE_MS: u64 = 4_000;
/// Longest wait for the snapshot of a follower that is connected again.
const TRANSFER_WITHIN: Duration = Duration::from_secs(6);
/// Maximum number of chunks that arrive before the transfer is interrupted.
const CHUNKS_MAX: u64 = 4;

/// A snapshot transfer that will be interrupted.
#[derive(Debug)]
pub(super) struct Transfer {
    /// The receiver.
    pub(super) machine: usize,
    /// Number of chunks that have arrived.
    arrived: Arc<AtomicU64>,
    /// Number of chunks after which the transfer is interrupted.
    after: u64,
    /// Time at which the fault gives up waiting for them.
    until: Duration,
}

impl Nemesis {
    /// Schedules a power cut during a write of the journal.
    pub(super) fn tear_write(&mut self, cluster: &mut Cluster, fault: u64, machine: usize) -> bool {
        let is_cut = disks::tear(&cluster.disk(machine), &mut self.random);
        let until = cluster.elapsed() + WRITE_WITHIN;
        self.plan(cluster, fault, Duration::ZERO, Action::CutInWrite(machine, is_cut, until));
        // The fault takes effect later, at the next large write.
        false
    }

    /// Cuts the power of a machine once its disk has lost power during a write.
    pub(super) fn cut_in_write(
        &mut self,
        cluster: &mut Cluster,
        fault: u64,
        (machine, is_cut, until): (usize, Arc<AtomicBool>, Duration),
    ) {
        if cluster.state(machine) != MachineState::Up {
            return cluster.disk(machine).unwatch();
        }
        if is_cut.load(Ordering::Relaxed) {
            let keep = TORN_PERCENTS[self.random.below(3) as usize];
            cluster.cut_power(machine, keep);
            self.note(cluster, fault, FaultKind::TornWrite);
            let later = self.below_ms(FAULT_MAX_MS);
            return self.plan(cluster, fault, later, Action::Start(machine));
        }
        if cluster.elapsed() >= until {
            return cluster.disk(machine).unwatch();
        }
        self.plan(cluster, fault, POLL_INTERVAL, Action::CutInWrite(machine, is_cut, until));
    }

    /// Cuts a machine off until the others have removed the log entries that it would need.
    pub(super) fn leave_behind(
        &mut self,
        cluster: &mut Cluster,
        fault: u64,
        machine: usize,
    ) -> bool {
        // With two followers cut off, writes could stop, and then neither would need a snapshot.
        if self.agenda.values().any(|(_, action)| matches!(action, Action::Return(_))) {
            return false;
        }
        self.cut_off(cluster, fault, machine);
        self.note(cluster, fault, FaultKind::Isolate);
        let away = AWAY_MIN + self.below_ms(AWAY_MORE_MS);
        self.plan(cluster, fault, away, Action::Return(machine));
        // The fault takes effect later, during the transfer.
        false
    }

    pub(super) fn cut_off(&mut self, cluster: &mut Cluster, fault: u64, machine: usize) {
        cluster.say(format_args!("n{} hears no other node", machine + 1));
        let others: Vec<usize> = (0..cluster.nodes()).filter(|other| *other != machine).collect();
        self.links.insert(fault, all(&[machine], &others, LinkState::Cut));
        self.apply_links(cluster);
    }

    /// Reconnects a machine, and interrupts the snapshot that it receives: either its disk refuses
    /// a chunk, or the network fails.
    pub(super) fn return_and_break_off(
        &mut self,
        cluster: &mut Cluster,
        fault: u64,
        machine: usize,
    ) {
        cluster.say(format_args!("links of fault {fault} are repaired"));
        self.links.remove(&fault);
        self.apply_links(cluster);
        if cluster.state(machine) != MachineState::Up {
            return;
        }
        let disk = cluster.disk(machine);
        let after = 1 + self.random.below(CHUNKS_MAX);
        // The initial data of a split's child is staged like a snapshot, but a node may exit if
        // that fails.
        if self.random.chance(50) && cluster.splits().is_none() {
            let planted = disks::refuse_snapshot(&disk, after);
            let end = Action::EndDisk(machine, planted, FaultKind::SnapshotCut);
            return self.plan(cluster, fault, TRANSFER_WITHIN, end);
        }
        let arrived = disks::count_staged(&disk);
        let until = cluster.elapsed() + TRANSFER_WITHIN;
        let transfer = Transfer { machine, arrived, after, until };
        self.plan(cluster, fault, Duration::ZERO, Action::CutTransfer(transfer));
    }

    /// Cuts a machine off once enough chunks of a snapshot have arrived there.
    pub(super) fn cut_transfer(&mut self, cluster: &mut Cluster, fault: u64, transfer: Transfer) {
        let is_up = cluster.state(transfer.machine) == MachineState::Up;
        let is_due = transfer.arrived.load(Ordering::Relaxed) >= transfer.after;
        if is_up && !is_due && cluster.elapsed() < transfer.until {
            return self.plan(cluster, fault, POLL_INTERVAL, Action::CutTransfer(transfer));
        }
        cluster.disk(transfer.machine).unwatch();
        if is_up && is_due {
            self.cut_off(cluster, fault, transfer.machine);
            self.note(cluster, fault, FaultKind::SnapshotCut);
            let later = self.below_ms(FAULT_MAX_MS).max(self.lossy_cut_min);
            self.plan(cluster, fault, later, Action::EndLinks);
            // The fault ends after the transfer has had time to continue.
            self.plan(cluster, fault, later + TRANSFER_WITHIN, Action::Over);
        }
    }
}
