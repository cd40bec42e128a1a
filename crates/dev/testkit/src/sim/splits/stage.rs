//! The interface through which a scripted test drives a simulated run. While the script waits, the
//! usual clients work, and the invariants are checked at every step.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::Client;
use holdfast_model::{ClusterMap, RangeId};
use holdfast_replica::HostedReplica;
use holdfast_runtime::sleep;
use parking_lot::Mutex;

use super::fault::SplitStep;
use super::{newest_map, settle};
use crate::sim::buggify::Trap;
use crate::sim::cluster::{Cluster, Violation};
use crate::sim::invariants::Invariants;
use crate::sim::ledgers::Ledgers;
use crate::sim::run::HEALING_MAX;

/// Deadline of the requests of a script's clients.
const DEADLINE: Duration = Duration::from_secs(20);
/// Longest wait for anything.
const PATIENCE: Duration = HEALING_MAX.saturating_mul(2);
/// Pause between two attempts of an operator.
const PAUSE: Duration = Duration::from_millis(200);

/// A cluster under load, with the checks of its run.
pub struct Stage<'a> {
    /// The cluster. Its own methods that let time pass skip some of the checks.
    pub cluster: &'a mut Cluster,
    pub(in crate::sim) invariants: &'a mut Invariants,
    pub(in crate::sim) ledgers: Option<&'a mut Ledgers>,
}

impl std::fmt::Debug for Stage<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.cluster.fmt(f)
    }
}

/// The future result of a client.
#[derive(Debug)]
pub struct Pending<T> {
    /// The client's number as an end of network links.
    pub end: usize,
    result: Arc<Mutex<Option<T>>>,
}

/// Each method that lets time pass returns the first [`Violation`] of an invariant, or one that
/// describes the condition on which it timed out.
#[allow(clippy::missing_errors_doc)]
impl Stage<'_> {
    /// Runs until `holds`, which is called at every step.
    pub fn until(
        &mut self,
        what: &str,
        mut holds: impl FnMut(&Cluster) -> bool,
    ) -> Result<(), Violation> {
        let end = self.cluster.elapsed() + PATIENCE;
        while !holds(self.cluster) {
            if self.cluster.elapsed() >= end {
                return Err(Violation(format!(
                    "within {PATIENCE:?} it never came true that {what}"
                )));
            }
            step(self.cluster, self.invariants, self.ledgers.as_deref_mut())?;
        }
        Ok(())
    }

    /// Runs for `duration`.
    pub fn wait(&mut self, duration: Duration) -> Result<(), Violation> {
        let end = self.cluster.elapsed() + duration;
        self.until("time passes", |cluster| cluster.elapsed() >= end)
    }

    /// Runs until nothing is left of any split.
    pub fn settle(&mut self) -> Result<(), Violation> {
        let Self { cluster, invariants, ledgers } = self;
        let out: Vec<bool> = (0..cluster.nodes()).map(|m| !cluster.belongs(m)).collect();
        settle(cluster, (&out, !out.contains(&true)), |cluster| {
            step(cluster, invariants, ledgers.as_deref_mut())
        })
    }

    /// Starts `work` with a new client, on a machine of its own.
    pub fn begin<T: 'static>(
        &mut self,
        work: impl AsyncFnOnce(Client) -> T + 'static,
    ) -> Pending<T> {
        let pending = Pending { end: self.cluster.ends(), result: Arc::default() };
        let result = pending.result.clone();
        self.cluster.run_client(&format!("s{}", pending.end), DEADLINE, |client| async move {
            let value = work(client).await;
            *result.lock() = Some(value);
        });
        pending
    }

    /// Runs until a client has finished, and returns its result.
    pub fn finish<T>(&mut self, pending: Pending<T>) -> Result<T, Violation> {
        let what = format!("client s{} finishes", pending.end);
        self.until(&what, |_| pending.result.lock().is_some())?;
        let result = pending.result.lock().take();
        result.ok_or(Violation(what))
    }

    /// Runs `work` with a new client, and returns its result.
    pub fn ask<T: 'static>(
        &mut self,
        work: impl AsyncFnOnce(Client) -> T + 'static,
    ) -> Result<T, Violation> {
        let pending = self.begin(work);
        self.finish(pending)
    }

    /// Returns the newest map of any running node.
    pub fn map(&self) -> Arc<ClusterMap> {
        newest_map(self.cluster)
    }

    /// Has an operator request the split of the range at `position`, and returns that range. No
    /// time passes.
    pub fn request_split(&mut self, keyspace: &str, position: u64) -> Result<RangeId, Violation> {
        request_split(self.cluster, keyspace, position)
    }

    /// Runs until the split of `parent` has just reached `step` on any node. No other range may be
    /// splitting.
    pub fn reach(&mut self, step: SplitStep, parent: RangeId) -> Result<(), Violation> {
        self.reach_with(step, parent, |_| Trap::default())
    }

    /// Like [`Stage::reach`], on one machine.
    pub fn reach_on(
        &mut self,
        step: SplitStep,
        parent: RangeId,
        machine: usize,
    ) -> Result<(), Violation> {
        self.reach_with(step, parent, |_| Trap { on: vec![machine], ..Trap::default() })
    }

    /// Like [`Stage::reach`], with the trap that `trap` returns before each step.
    pub(super) fn reach_with(
        &mut self,
        step: SplitStep,
        parent: RangeId,
        mut trap: impl FnMut(&Cluster) -> Trap,
    ) -> Result<(), Violation> {
        self.until(&format!("the split of {parent} is at {step:?}"), |cluster| {
            step.is_reached(cluster, parent, &mut trap)
        })?;
        self.cluster.say(format_args!("the split of {parent} is at {step:?}"));
        Ok(())
    }

    /// Runs until a map gives `keyspace` at least `count` ranges.
    pub fn await_ranges(&mut self, keyspace: &str, count: u32) -> Result<(), Violation> {
        self.until(&format!("{keyspace} has {count} ranges"), |cluster| {
            newest_map(cluster).keyspace(keyspace).is_ok_and(|known| known.ranges >= count)
        })
    }

    /// Returns the machines of the voters of `range` once it has a leader, that one first.
    pub fn voters(&mut self, range: RangeId) -> Result<Vec<usize>, Violation> {
        self.until(&format!("{range} has a leader"), |cluster| leader(cluster, range).is_some())?;
        Ok(voters(self.cluster, range))
    }
}

fn step(
    cluster: &mut Cluster,
    invariants: &mut Invariants,
    ledgers: Option<&mut Ledgers>,
) -> Result<(), Violation> {
    cluster.step()?;
    ledgers.map_or(Ok(()), |ledgers| ledgers.poll(cluster))?;
    invariants.poll(cluster, |machine| cluster.is_excused(machine))
}

/// Has an operator request the split of the range at `position` until that is accepted.
pub(in crate::sim) fn request_split(
    cluster: &mut Cluster,
    keyspace: &str,
    position: u64,
) -> Result<RangeId, Violation> {
    let map = newest_map(cluster);
    let range = map.lookup(keyspace, position).map_err(|error| Violation(error.to_string()))?;
    let (id, epoch, trace) = (range.id, range.epoch, cluster.trace().clone());
    let name = format!("s{}", cluster.ends());
    cluster.run_client(&name.clone(), DEADLINE, move |client| async move {
        // A range that is dropped or has split leaves nothing to request.
        let is_due = || client.map().ranges.get(&id).is_some_and(|range| range.epoch == epoch);
        loop {
            let requested = client.cluster().split_range(id, Some(epoch)).await;
            trace.say(&name, format_args!("split {id}: {requested:?}"));
            if requested.is_ok() || (client.cluster().map().await.is_ok() && !is_due()) {
                return;
            }
            sleep(PAUSE).await;
        }
    });
    Ok(id)
}

/// Returns the running replicas that `is_wanted` selects, with their machines.
pub(super) fn replicas(
    cluster: &Cluster,
    is_wanted: impl Fn(&HostedReplica) -> bool,
) -> Vec<(usize, Arc<HostedReplica>)> {
    let mut found = Vec::new();
    for (machine, node) in (0..cluster.nodes()).filter_map(|m| Some((m, cluster.node(m)?))) {
        let hosted = node.registry().hosted();
        let wanted = hosted.values().filter(|hosted| is_wanted(hosted));
        found.extend(wanted.map(|hosted| (machine, hosted.clone())));
    }
    found
}

/// Returns the machine of the latest leader of `range`.
pub(super) fn leader(cluster: &Cluster, range: RangeId) -> Option<usize> {
    let led = replicas(cluster, |hosted| hosted.group.range == range && hosted.leads());
    led.iter().max_by_key(|(_, hosted)| hosted.replica.leader().term).map(|(machine, _)| *machine)
}

/// Returns the machines with a running replica of `range`, that of its leader first.
pub(super) fn voters(cluster: &Cluster, range: RangeId) -> Vec<usize> {
    let all = replicas(cluster, |hosted| hosted.group.range == range);
    let mut machines: Vec<usize> = all.into_iter().map(|(machine, _)| machine).collect();
    let leader = leader(cluster, range);
    machines.sort_by_key(|machine| Some(*machine) != leader);
    machines
}
