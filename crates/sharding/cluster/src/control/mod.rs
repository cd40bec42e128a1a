//! The driver of this crate's control loops.
//!
//! A control loop compares the state of the cluster with the desired one, and does what is missing.
//! It implements [`ControlLoop`], whose `step` is one such pass. Each step returns the [`Trigger`]
//! of the next one, so a retry is just an earlier trigger. The [`Driver`] does the rest: it waits
//! for triggers, and ends the loop when the node stops.
//!
//! Example: the loop that follows the cluster version returns [`Trigger::Round`] while it is up to
//! date, and so adds no wake-ups to an idle node. If a peer is unreachable during an upgrade, the
//! step logs that and returns [`Trigger::After`] with its retry delay.
//!
//! Steps log their own errors, because operators filter the log by the module that wrote a line.
//!
//! A *round* is a signal that all loops share. Rounds are frequent after the node's state has
//! changed, and rare while it is idle. The *cluster map* lists the nodes, the ranges (shards) and
//! their replicas.
//!
//! Invariants:
//! * The steps of one loop never overlap.
//! * No wake-up is lost: a round or a change of the map during a step satisfies the next trigger
//!   that waits for one.

mod rounds;
mod task_pool;

use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use holdfast_gateway::MapCache;
use holdfast_model::ClusterMap;
use holdfast_runtime::{Stop, sleep, timeout};
use tokio::sync::watch;

use self::rounds::RoundSubscription;
pub(crate) use self::rounds::{Rounds, TICK};
pub(crate) use self::task_pool::TaskPool;

/// The event that starts the next step of a loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trigger {
    /// No wait.
    Now,
    /// The end of a delay.
    After(Duration),
    /// The end of a delay that is a multiple of [`TICK`]. It is rounded to the node's shared timer,
    /// so that an idle node wakes up once for all loops.
    Tick(Duration),
    /// The next round; see [`Rounds`].
    Round,
    /// The next round, or an earlier change of the cluster map.
    RoundOrMapChange,
    /// A change of the cluster map.
    MapChange,
    /// A change of the cluster map, or the end of a delay.
    MapChangeOrAfter(Duration),
    /// None: the loop has finished.
    Exit,
}

/// A loop that the [`Driver`] runs.
pub(crate) trait ControlLoop: Send + 'static {
    /// Returns the trigger of the first step.
    fn first_trigger(&self) -> Trigger;

    /// Makes one pass, and returns the trigger of the next. A stop of the node cancels it.
    fn step(&mut self) -> impl Future<Output = Trigger> + Send;

    /// Runs before each step, and is never cancelled. Writes to the node's files belong here, so
    /// that a node that stops waits for them.
    fn persist(&mut self) -> impl Future<Output = ()> + Send {
        ready(())
    }

    /// Runs while the loop waits, and is cancelled by the trigger. If it returns first, the step
    /// starts at once. This is the place for a [`TaskPool`], or for an event of the loop's own.
    fn while_waiting(&mut self) -> impl Future<Output = ()> + Send {
        pending()
    }
}

/// Runs control loops.
#[derive(Clone)]
pub(crate) struct Driver {
    rounds: Arc<Rounds>,
    map_changes: watch::Receiver<Arc<ClusterMap>>,
}

impl Driver {
    /// Every later change of `map` counts for each loop, even if the loop has not started yet.
    pub(crate) fn new(rounds: &Arc<Rounds>, map: &MapCache) -> Self {
        Self { rounds: rounds.clone(), map_changes: map.watch() }
    }

    /// Runs a loop until it exits or the node stops.
    pub(crate) async fn run(mut self, mut control: impl ControlLoop, stop: Stop) {
        let mut rounds = self.rounds.subscribe();
        let mut trigger = control.first_trigger();
        while trigger != Trigger::Exit {
            let triggered = async {
                tokio::select! {
                    biased;
                    () = control.while_waiting() => {}
                    () = self.wait(trigger, &mut rounds) => {}
                }
            };
            if stop.or(triggered).await.is_none() {
                return;
            }
            control.persist().await;
            trigger = stop.or(control.step()).await.unwrap_or(Trigger::Exit);
        }
    }

    /// Waits for `trigger`. Cancel safe.
    async fn wait(&mut self, trigger: Trigger, rounds: &mut RoundSubscription) {
        let map_change = async {
            if self.map_changes.changed().await.is_err() {
                // The map has been dropped, so it cannot change any more.
                pending().await
            }
        };
        match trigger {
            Trigger::Now | Trigger::Exit => {}
            Trigger::After(delay) => sleep(delay).await,
            Trigger::Tick(delay) => self.rounds.sleep_aligned(delay).await,
            Trigger::Round => rounds.due().await,
            Trigger::RoundOrMapChange => tokio::select! {
                biased;
                () = map_change => {}
                () = rounds.due() => {}
            },
            Trigger::MapChange => map_change.await,
            Trigger::MapChangeOrAfter(delay) => timeout(delay, map_change).await.unwrap_or(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_env::lock::Mutex;
    use holdfast_env::sim::{SimClock, SimTime};
    use holdfast_runtime::Tasks;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// A loop that follows the rounds. Its write and its step take two seconds each.
    struct Slow(Arc<Mutex<Vec<&'static str>>>);

    impl ControlLoop for Slow {
        fn first_trigger(&self) -> Trigger {
            Trigger::Now
        }

        async fn persist(&mut self) {
            sleep(2 * SECOND).await;
            self.0.lock().push("persisted");
        }

        async fn step(&mut self) -> Trigger {
            sleep(2 * SECOND).await;
            self.0.lock().push("stepped");
            Trigger::Round
        }
    }

    /// Runs [`Slow`] for a minute, calls `event` after `delay`, and returns what the loop has done.
    async fn run_with(delay: Duration, event: impl FnOnce(&Rounds, &Tasks)) -> Vec<&'static str> {
        let rounds = Arc::new(Rounds::new(Arc::new(SimClock::new(SimTime::new()))));
        let driver = Driver::new(&rounds, &MapCache::new(ClusterMap::default()));
        let done = Arc::new(Mutex::default());
        let tasks = Tasks::new();
        tasks.spawn(driver.run(Slow(done.clone()), tasks.stop_signal()));
        sleep(delay).await;
        event(&rounds, &tasks);
        sleep(60 * SECOND).await;
        done.lock().clone()
    }

    #[tokio::test(start_paused = true)]
    async fn round_during_a_step_causes_exactly_one_more_step() {
        let done = run_with(3 * SECOND, |rounds, _| rounds.begin()).await;
        assert_eq!(done, ["persisted", "stepped", "persisted", "stepped"]);
    }

    #[tokio::test(start_paused = true)]
    async fn stop_cancels_a_step_but_waits_for_a_write() {
        for delay in [SECOND, 3 * SECOND] {
            assert_eq!(run_with(delay, |_, tasks| tasks.ask_to_stop()).await, ["persisted"]);
        }
    }
}
