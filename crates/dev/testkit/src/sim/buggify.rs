//! Injects faults at named [points](holdfast_env::buggify) in the product's code, like BUGGIFY in
//! FoundationDB.
//!
//! At a *mark*, which signals a rare state, a node may be paused or lose power. At a *stall point*
//! a task may be delayed, and at other points an operation may fail. Points fire only on machines
//! that the *nemesis*, the random fault injector, has *exposed* for the current step.
//!
//! Each run enables its own random half of the points, and each of those fires a few times at most,
//! so that frequent points do not crowd out rare ones. A run that targets splits enables all points
//! of splits. A script may also set a *trap*: it waits for a mark, and stops machines right there.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::buggify::{Hold, Simulator, Variant};
use holdfast_env::marks::{self, Mark};
use holdfast_env::sim::Random;

use super::barriers::Barriers;
use super::machine::Machine;
use super::options::Options;
use super::splits::SplitStep;
use super::trace::Trace;
use super::transactions::{Stalls, is_of_transactions};

/// Percentage of the points that a run enables.
const ENABLED_PERCENT: u8 = 50;
/// Probability that an enabled point fires when it is passed.
const FIRING_PERCENT: u8 = 30;
/// Maximum number of faults at one rare state in a run.
const FAULTS_MAX: u32 = 2;
/// Maximum number of stalls or failures at one point in a run.
const STALLS_MAX: u32 = 6;
/// Longest pause or stall, in milliseconds: longer than an election takes.
const DELAY_MAX_MS: u64 = 5_000;

/// A fault that has begun at a point; the nemesis must end it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Hit {
    /// The process is paused for this long.
    Pause(Duration),
    /// The disk has lost power, and the process can no longer use the network.
    PowerCut,
}

/// The machines on which a mark is awaited, and those that stop when it is passed.
#[derive(Clone, Debug, Default)]
pub(super) struct Trap {
    /// The machines on which the mark triggers the trap; all if this is empty.
    pub(super) on: Vec<usize>,
    /// The machines that are paused at once. The caller must then end their processes.
    pub(super) stops: Vec<usize>,
    /// Whether their disks also lose power at once.
    pub(super) cuts_power: bool,
}

/// Decides which points fire in a run.
pub(super) struct Buggify {
    is_on: bool,
    aims_at_splits: bool,
    has_slow_syncs: bool,
    has_tiny_watch_buffers: bool,
    is_brief: bool,
    machines: Vec<Arc<Machine>>,
    trace: Trace,
    state: RefCell<State>,
    pub(super) barriers: Barriers,
}

struct State {
    random: Random,
    /// The number of times that each point may still fire.
    left: BTreeMap<&'static str, u32>,
    /// The machines that may be disturbed now.
    exposed: Vec<usize>,
    hits: Vec<(usize, Hit)>,
    /// The mark that is awaited, and whether it was passed.
    trap: Option<(Mark, Trap)>,
    is_triggered: bool,
    /// The number of split children that each machine has seeded with their parent's data.
    seeds: BTreeMap<usize, u64>,
    /// The time at which the last stall in a split ends.
    split_stalled_until: Duration,
    /// Present if clients send transactions across ranges.
    stalls: Option<Stalls>,
}

impl Buggify {
    pub(super) fn new(
        seed: u64,
        options: &Options,
        machines: &[Arc<Machine>],
        trace: &Trace,
    ) -> Self {
        let random = Random::new(seed ^ 0xb0_661f);
        let state = State {
            random,
            left: BTreeMap::new(),
            exposed: Vec::new(),
            hits: Vec::new(),
            trap: None,
            is_triggered: false,
            seeds: BTreeMap::new(),
            split_stalled_until: Duration::ZERO,
            stalls: options.has_transactions.then(|| Stalls::new(seed)),
        };
        Self {
            is_on: options.is_buggified,
            aims_at_splits: options.aims_at_splits,
            has_slow_syncs: options.audits_disks,
            has_tiny_watch_buffers: options.has_tiny_watch_buffers,
            is_brief: options.is_brief,
            machines: machines.to_vec(),
            trace: trace.clone(),
            state: RefCell::new(state),
            barriers: Barriers::default(),
        }
    }

    /// Lets points fire on `machines`, if the run is buggified, until [`Buggify::take_hits`].
    pub(super) fn expose(&self, machines: impl Iterator<Item = usize>) {
        if self.is_on || self.aims_at_splits || self.state.borrow().stalls.is_some() {
            self.state.borrow_mut().exposed.extend(machines);
        }
    }

    /// Returns the faults that have begun, and lets no further point fire.
    pub(super) fn take_hits(&self) -> Vec<(usize, Hit)> {
        let mut state = self.state.borrow_mut();
        state.exposed.clear();
        std::mem::take(&mut state.hits)
    }

    /// Returns whether `mark` was passed since the last call. Otherwise sets the trap for it.
    pub(super) fn await_mark(&self, mark: Mark, trap: impl FnOnce() -> Trap) -> bool {
        if std::mem::take(&mut self.state.borrow_mut().is_triggered) {
            return true;
        }
        let trap = trap();
        self.state.borrow_mut().trap = Some((mark, trap));
        false
    }

    /// Returns the number of children that a machine has seeded, in a run that counts marks.
    pub(super) fn seeds(&self, machine: usize) -> u64 {
        self.state.borrow().seeds.get(&machine).copied().unwrap_or(0)
    }

    /// Whether a task stalls between two steps of a split at the time `now`.
    pub(super) fn is_split_stalled(&self, now: Duration) -> bool {
        now < self.state.borrow().split_stalled_until
    }

    /// Records a mark that the running machine has passed, and triggers the trap if it awaits that
    /// mark.
    fn note(&self, mark: Mark) {
        let state = &mut *self.state.borrow_mut();
        let is_seed = mark == marks::CHILD_SEEDED;
        if !is_seed && state.trap.is_none() {
            return;
        }
        let Some(running) = self.trace.running_machine() else { return };
        *state.seeds.entry(running).or_default() += u64::from(is_seed);
        let is_due = |(awaited, trap): &mut (Mark, Trap)| {
            *awaited == mark && (trap.on.is_empty() || trap.on.contains(&running))
        };
        let Some((_, trap)) = state.trap.take_if(is_due) else { return };
        state.is_triggered = true;
        for machine in trap.stops.iter().map(|index| &self.machines[*index]) {
            if trap.cuts_power {
                machine.disk().cut_power();
            }
            machine.pause(Duration::ZERO);
        }
    }

    /// Returns the running machine and a delay if a step of a transaction stalls now.
    fn stalls_transaction(&self, point: &'static str) -> Option<(usize, Duration)> {
        let State { exposed, stalls, .. } = &mut *self.state.borrow_mut();
        let machine = self.trace.running_machine().filter(|machine| exposed.contains(machine))?;
        Some((machine, stalls.as_mut()?.draw(point)?))
    }

    /// Returns the running machine and a random delay if `point` fires now.
    fn fires(&self, point: &'static str, times_max: u32) -> Option<(usize, Duration)> {
        let State { random, left, exposed, .. } = &mut *self.state.borrow_mut();
        if exposed.is_empty() {
            return None;
        }
        let machine = self.trace.running_machine().filter(|machine| exposed.contains(machine))?;
        let is_targeted = self.aims_at_splits && is_of_splits(point);
        if !self.is_on && !is_targeted {
            return None;
        }
        let drawn = || if is_targeted || random.chance(ENABLED_PERCENT) { times_max } else { 0 };
        let left = left.entry(point).or_insert_with(drawn);
        if *left == 0 || !random.chance(FIRING_PERCENT) {
            return None;
        }
        *left -= 1;
        Some((machine, Duration::from_millis(1 + random.below(DELAY_MAX_MS))))
    }
}

/// Whether a point is a step of a split, or a stall between two of them.
fn is_of_splits(point: &str) -> bool {
    let mut steps = SplitStep::ALL.into_iter().filter_map(SplitStep::mark);
    steps.any(|mark| mark.name == point)
        || ["split", "parent", "child"].iter().any(|word| point.contains(word))
}

impl Simulator for Buggify {
    fn passes(&self, mark: Mark) {
        self.note(mark);
        let Some((index, delay)) = self.fires(mark.name, FAULTS_MAX) else { return };
        let mut state = self.state.borrow_mut();
        let machine = &self.machines[index];
        let hit = if state.random.chance(50) { Hit::Pause(delay) } else { Hit::PowerCut };
        self.trace.say(&machine.name, format_args!("{hit:?} at \"{}\"", mark.name));
        if hit == Hit::PowerCut {
            machine.disk().cut_power();
            machine.pause(Duration::ZERO);
        } else {
            machine.pause(delay);
        }
        state.exposed.retain(|exposed| *exposed != index);
        state.hits.push((index, hit));
    }

    fn delay(&self, point: &'static str) -> Option<Duration> {
        let (machine, delay) = match is_of_transactions(point) {
            true => self.stalls_transaction(point)?,
            false => self.fires(point, STALLS_MAX)?,
        };
        if is_of_splits(point) {
            let end = self.machines[machine].now() + delay;
            let mut state = self.state.borrow_mut();
            state.split_stalled_until = state.split_stalled_until.max(end);
        }
        let name = &self.machines[machine].name;
        self.trace.say(name, format_args!("stalls for {delay:?} at \"{point}\""));
        Some(delay)
    }

    fn hold(&self, point: &'static str) -> Option<Hold> {
        self.barriers.hold(point, || self.trace.running_machine())
    }

    fn fails(&self, point: &'static str) -> bool {
        let Some((machine, _)) = self.fires(point, STALLS_MAX) else { return false };
        self.trace.say(&self.machines[machine].name, format_args!("fails at \"{point}\""));
        true
    }

    fn chooses(&self, variant: Variant) -> bool {
        match variant {
            Variant::SlowSync => {
                self.has_slow_syncs || self.machines.iter().any(|one| one.syncs.are_slow())
            }
            Variant::TinyWatchBuffer => self.has_tiny_watch_buffers,
            Variant::SmallDefaultKeyspace => self.is_brief,
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::BoxFuture;
    use holdfast_runtime::{sleep, stall_point};

    use super::*;
    use crate::sim::machine::{Companion, Process};
    use crate::sim::scheduled::scheduled;

    async fn seed_forever() {
        loop {
            stall_point("parent seeds its child").await;
            sleep(Duration::from_millis(100)).await;
        }
    }

    #[test]
    fn no_progress_is_demanded_while_a_split_stalls() {
        let options = Options { aims_at_splits: true, ..Options::scripted(1) };
        let (verdict, _) = scheduled(1, options, |cluster| {
            let limit = Duration::from_secs(10);
            let companion: Companion =
                Arc::new(|_: Process| -> BoxFuture<'static, ()> { Box::pin(seed_forever()) });
            cluster.set_companion(&companion);
            cluster.run_until("all nodes are up", limit, |cluster| {
                (0..3).all(|machine| cluster.node(machine).is_some())
            })?;
            cluster.buggify().expose(0..1);
            cluster.run_until("all nodes are excused", limit, |c| c.faults().nodes.len() == 3)?;
            assert!(cluster.buggify().take_hits().is_empty());
            cluster.run_until("the stall ends", limit, |c| c.faults().nodes.is_empty())
        });
        assert_eq!(verdict, Ok(()));
    }
}
