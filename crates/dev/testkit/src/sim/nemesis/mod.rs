//! The nemesis: injects random faults into a simulated cluster, several at once, and ends each of
//! them. Starting a fault puts its later steps, such as a restart, on an *agenda*. The period with
//! faults is the *storm*; in an *enduring* storm each fault lasts for minutes.
//!
//! Faults stay survivable. Those that destroy data affect only one machine of a run, the
//! *scapegoat*, so a quorum of every range keeps an intact copy. All others may affect any machine.
//! All machines may lose power at once, since they start again.

mod actions;
mod aimed;
mod clocks;
mod many;
mod points;
mod short_cuts;
mod strikes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use holdfast_env::sim::Random;

use super::cluster::{Cluster, LinkState, Violation};
use super::disks::Planted;
use super::faults::FaultKind;
use super::machine::MachineState;
use super::recovery::Recovery;

/// Percentages of unsynced data that may survive a power cut.
const KEEP_PERCENTS: [u8; 5] = [0, 5, 50, 95, 100];
/// Longest duration of a fault, in milliseconds.
const FAULT_MAX_MS: u64 = 4_000;
/// Minimum duration of a fault in an enduring storm, unless the storm ends first …
const ENDURING_MIN: Duration = Duration::from_secs(60);
/// … and the longest random time added to it, in milliseconds.
const ENDURING_MORE_MS: u64 = 180_000;
/// Longest time until a node that was allowed to exit by itself is restarted, in milliseconds.
const DOWN_MAX_MS: u64 = 2_000;

/// A scheduled step of a fault.
#[derive(Debug)]
enum Action {
    /// Repairs the links that this fault cut.
    EndLinks,
    /// Sets the state of one link.
    CutLink(usize, usize, LinkState),
    /// Lets the first machine of each pair connect to the second again.
    Unblock(Vec<(usize, usize)>),
    /// Restores the latency of a link.
    EndLatency(usize, usize),
    /// Starts a machine.
    Start(usize),
    /// Kills or powers off a machine during its start.
    Crash(usize, FaultKind),
    /// Starts a node again that was asked to stop, or checks again later if it is still running.
    Stopped {
        machine: usize,
        boots: u64,
        until: Duration,
    },
    HandOver(usize),
    Thaw(usize),
    /// Ends a pause or the slowness of a disk. The number is how many operations had been delayed
    /// before.
    EndBrakes(usize, u64, FaultKind),
    EndDisk(usize, Planted, FaultKind),
    /// Cuts the power after syncs have reported success without effect.
    CutAfterLies(usize),
    /// Cuts the power during a disk operation, or at this time at the latest.
    CutMidway(usize, Duration),
    /// Cuts the power during a write, or gives up at this time.
    CutInWrite(usize, Arc<AtomicBool>, Duration),
    /// Reconnects a follower that was cut off.
    Return(usize),
    /// Interrupts the transfer of a snapshot.
    CutTransfer(aimed::Transfer),
    /// Does nothing, except to mark the end of the fault.
    Over,
}

impl Action {
    /// Returns the machine that this step affects; other faults leave it alone until then.
    fn machine(&self) -> Option<usize> {
        match self {
            Self::Start(machine)
            | Self::Crash(machine, _)
            | Self::Stopped { machine, .. }
            | Self::EndDisk(machine, ..)
            | Self::CutAfterLies(machine)
            | Self::CutMidway(machine, _)
            | Self::CutInWrite(machine, ..)
            | Self::Return(machine)
            | Self::CutTransfer(aimed::Transfer { machine, .. })
            | Self::EndBrakes(machine, _, FaultKind::Pause | FaultKind::PauseLeader) => {
                Some(*machine)
            }
            _ => None,
        }
    }
}

/// A fault that took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Struck {
    number: u64,
    pub(super) kind: FaultKind,
    pub(super) from: Duration,
    pub(super) to: Duration,
}

/// Draws faults at random and injects them.
#[derive(Debug)]
pub struct Nemesis {
    random: Random,
    kinds: Vec<FaultKind>,
    calm_max: Duration,
    /// Maximum number of simultaneous faults.
    overlap_max: usize,
    /// The scheduled steps by their time, each with the number of its fault.
    agenda: BTreeMap<(Duration, u64), (u64, Action)>,
    count: u64,
    /// The link states that each fault demands.
    links: BTreeMap<u64, Vec<(usize, usize, LinkState)>>,
    /// Duration from which a cut between nodes loses segments.
    lossy_cut_min: Duration,
    /// The only machine that may lose its data.
    scapegoat: usize,
    /// Whether the scapegoat may have lost data.
    is_damaged: bool,
    /// Whether the scapegoat has left the cluster permanently.
    is_lost: bool,
    struck: Vec<Struck>,
    /// Start times of the faults.
    begun: BTreeMap<u64, Duration>,
    next: Duration,
    /// Whether faults last for minutes.
    is_enduring: bool,
    /// End of the storm.
    over: Duration,
    /// The check that every range has a leader again before the next fault, if there is one.
    recovery: Option<Recovery>,
    /// Whether the next fault waits until all replicas have caught up.
    waits_for_all: bool,
    isolates_learners: bool,
    /// Whether clocks run at the lowest or the highest rate only.
    has_extreme_clocks: bool,
    /// The error of wall clocks that is still to be corrected.
    skew: Option<clocks::Skew>,
}

impl Nemesis {
    /// Returns a nemesis that draws from `kinds`, with at most `overlap_max` faults at once and at
    /// most `calm_max` between the starts of two.
    pub fn new(seed: u64, kinds: &[FaultKind], calm_max: Duration, overlap_max: usize) -> Self {
        let mut random = Random::new(seed);
        Self {
            scapegoat: random.below(1 << 16) as usize,
            random,
            kinds: kinds.to_vec(),
            calm_max,
            overlap_max: overlap_max.max(1),
            agenda: BTreeMap::new(),
            count: 0,
            links: BTreeMap::new(),
            lossy_cut_min: Duration::ZERO,
            is_damaged: false,
            is_lost: false,
            struck: Vec::new(),
            begun: BTreeMap::new(),
            next: Duration::ZERO,
            is_enduring: false,
            over: Duration::ZERO,
            recovery: None,
            waits_for_all: false,
            isolates_learners: false,
            has_extreme_clocks: false,
            skew: None,
        }
    }

    /// Returns the same nemesis with faults that last for minutes.
    #[must_use]
    pub fn enduring(self) -> Self {
        Self { is_enduring: true, ..self }
    }

    /// Returns the same nemesis, which injects no fault before every range has a leader again, and
    /// reports a violation if that takes long. Its faults must do nothing but end processes.
    #[must_use]
    pub fn patient(self) -> Self {
        Self { recovery: Some(Recovery::default()), ..self }
    }

    /// Returns the same nemesis, which injects no fault before all replicas have caught up after
    /// the last one. Its faults must not destroy data.
    #[must_use]
    pub fn waiting_for_all(self) -> Self {
        Self { waits_for_all: true, ..self }
    }

    /// Returns the duration of a fault that usually lasts up to `usual_ms`.
    fn lasting(&mut self, cluster: &Cluster, usual_ms: u64) -> Duration {
        if !self.is_enduring {
            return self.below_ms(usual_ms);
        }
        let drawn = ENDURING_MIN + self.below_ms(ENDURING_MORE_MS);
        drawn.min(self.over.saturating_sub(cluster.elapsed()))
    }

    /// Returns the faults that took effect, in the order in which that became known.
    pub fn struck(&self) -> Vec<FaultKind> {
        self.struck.iter().map(|struck| struck.kind).collect()
    }

    /// Like [`Nemesis::struck`], with their times.
    pub(super) fn times(&self) -> &[Struck] {
        &self.struck
    }

    /// Whether a fault may have damaged the data of this machine.
    pub fn is_suspect(&self, machine: usize) -> bool {
        self.is_damaged && machine == self.scapegoat
    }

    /// Whether this machine has left the cluster permanently.
    pub fn is_lost(&self, machine: usize) -> bool {
        self.is_lost && machine == self.scapegoat
    }

    /// Injects faults until `storm` has passed, and calls `poll` at every step.
    ///
    /// # Errors
    /// Those of [`Cluster::step`] and `poll`; a range without a leader if the nemesis is
    /// [patient](Self::patient).
    pub fn rage(
        &mut self,
        cluster: &mut Cluster,
        storm: Duration,
        mut poll: impl FnMut(&mut Cluster, &Self) -> Result<(), Violation>,
    ) -> Result<(), Violation> {
        self.scapegoat %= cluster.nodes();
        let end = cluster.elapsed() + storm;
        self.over = end;
        self.next = cluster.elapsed() + self.below_ms(self.calm_max.as_millis() as u64);
        while cluster.elapsed() < end {
            self.restart_exited(cluster);
            self.run_due_actions(cluster)?;
            if cluster.elapsed() >= self.next {
                self.next = cluster.elapsed() + self.below_ms(self.calm_max.as_millis() as u64);
                let may_strike = self.recovery.as_ref().is_none_or(Recovery::is_complete)
                    && (!self.waits_for_all || cluster.replicas_are_level());
                if may_strike && self.active_faults() < self.overlap_max {
                    let index = self.random.below(self.kinds.len() as u64) as usize;
                    self.strike(cluster, self.kinds[index]);
                }
            }
            self.step_with_points(cluster)?;
            if let Some(recovery) = &mut self.recovery {
                recovery.poll(cluster)?;
            }
            poll(cluster, self)?;
        }
        Ok(())
    }

    /// Ends every fault, restores links and clocks, and starts the nodes that are down.
    ///
    /// # Errors
    /// Those of [`Cluster::step`].
    pub fn end(&mut self, cluster: &mut Cluster) -> Result<(), Violation> {
        for (_, (fault, action)) in std::mem::take(&mut self.agenda) {
            match action {
                Action::Crash(..) | Action::CutLink(..) | Action::HandOver(_) => {}
                Action::Return(_) | Action::CutTransfer(_) => {}
                action => self.perform(cluster, fault, action)?,
            }
        }
        self.correct_skew(cluster);
        self.links.clear();
        cluster.repair_links();
        for machine in 0..cluster.nodes() {
            cluster.clock(machine).set_rate(1_000);
            cluster.clock(machine).thaw();
        }
        // The steps above may have scheduled others; they run now.
        while let Some(((at, _), (fault, action))) = self.agenda.pop_first() {
            while cluster.elapsed() < at {
                cluster.step()?;
            }
            self.perform(cluster, fault, action)?;
        }
        clocks::synchronize(cluster);
        self.restart_exited(cluster);
        for machine in 0..cluster.nodes() {
            if !self.is_lost(machine) && cluster.state(machine) == MachineState::Down {
                cluster.start(machine);
            }
        }
        Ok(())
    }

    /// Whether a fault may strike a machine: its node is up and no other fault affects it.
    pub(super) fn is_free(&self, cluster: &Cluster, machine: usize) -> bool {
        let busy: BTreeSet<usize> =
            self.agenda.values().filter_map(|(_, action)| action.machine()).collect();
        cluster.state(machine) == MachineState::Up
            && !busy.contains(&machine)
            && !self.is_lost(machine)
    }

    fn active_faults(&self) -> usize {
        self.agenda.values().map(|(fault, _)| *fault).collect::<BTreeSet<_>>().len()
    }

    /// Schedules the restart of nodes that were allowed to exit by themselves and did. A node that
    /// exited because its data is gone stays down.
    fn restart_exited(&mut self, cluster: &mut Cluster) {
        for machine in 0..cluster.nodes() {
            let MachineState::Ended(reason) = cluster.state(machine) else { continue };
            cluster.kill(machine);
            let is_permanent = self.is_suspect(machine)
                && (reason.starts_with("does not start") || reason.starts_with("refused"));
            if is_permanent {
                cluster.say(format_args!("n{} is lost", machine + 1));
                self.is_lost = true;
                continue;
            }
            let later = self.below_ms(DOWN_MAX_MS);
            self.count += 1;
            self.plan(cluster, self.count, later, Action::Start(machine));
        }
    }

    fn run_due_actions(&mut self, cluster: &mut Cluster) -> Result<(), Violation> {
        while let Some(entry) = self.agenda.first_entry() {
            if entry.key().0 > cluster.elapsed() {
                break;
            }
            let (fault, action) = entry.remove();
            self.perform(cluster, fault, action)?;
        }
        Ok(())
    }

    fn plan(&mut self, cluster: &Cluster, fault: u64, later: Duration, action: Action) {
        self.count += 1;
        self.agenda.insert((cluster.elapsed() + later, self.count), (fault, action));
    }

    fn below_ms(&mut self, max: u64) -> Duration {
        Duration::from_millis(1 + self.random.below(max.max(1)))
    }
}
