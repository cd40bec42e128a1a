//! Simulates an automated operator, such as a Kubernetes controller, that restarts, replaces and
//! drains one node after another.
//!
//! It sees only whether nodes are ready and whether its commands succeed, and continues as soon as
//! all nodes are ready. This tests the readiness checks. A [`Witness`], which inspects the replicas
//! directly, reports a violation if a stop leaves a range without a majority that has its data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_env::sim::Random;
use holdfast_model::{LogIndex, NodeId, RangeId, ReplicaId};
use holdfast_replica::MembershipInfo;
use holdfast_runtime::sleep;

use super::cluster::{Cluster, Violation};
use super::faults::FaultKind;
use super::machine::MachineState;
use super::options::Options;
use super::splits::{Splitting, Stage};
use super::system::System;
use super::turnover::id_of;
use crate::workload::Kind;

/// One in this many seeds of the swarm (the default random runs) has the operator instead of random
/// faults.
const SWARM_EVERY: u64 = 20;
/// Number of operations in a run.
const OPERATIONS: usize = 3;
/// Longest time for which a node is down, in milliseconds.
const DOWN_MAX_MS: u64 = 8_000;
/// Time without contact after which the replicas of a node are replaced.
const DEAD_AFTER: Duration = Duration::from_secs(20);
/// Longest wait for an operation to finish.
const PATIENCE: Duration = Duration::from_secs(600);
/// Interval of probes.
const PROBE: Duration = Duration::from_millis(40);
/// Pause before a command that has failed is repeated.
const RETRY: Duration = Duration::from_millis(400);

impl Options {
    /// Returns the configuration of a run in which an operator restarts, replaces and drains nodes,
    /// while snapshots are slow and, in most seeds, ranges split.
    pub fn operated(seed: u64) -> Self {
        let mut random = Random::new(seed ^ 0x09e2_a702);
        let splits = [None, Some(Splitting::ByHand), Some(Splitting::ToRanges)];
        let drawn = Self::drawn(seed);
        Self {
            has_operator: true,
            nodes: [3, 3, 3, 3, 4, 5][random.below(6) as usize],
            spares: 1,
            splits: splits[random.below(3) as usize],
            workloads: vec![Kind::Registers, Kind::Counters, Kind::Batches],
            processes: 1,
            pause_max: Duration::from_millis(400),
            faults: vec![FaultKind::Kill],
            network_latency_max: drawn.network_latency_max,
            disk_latency_max: drawn.disk_latency_max,
            memtable_bytes: 16 << 10,
            segment_bytes: 256 << 10,
            retention_bytes: 16 << 10,
            value_bytes: 2 << 10,
            snapshot_bytes_per_second: 32 << (10 + random.below(3)),
            dead_after: Some(DEAD_AFTER),
            ..Self::scripted(seed)
        }
    }
}

/// Whether `seed` of the swarm has the operator. Tests replay the seeds below 100.
pub(super) fn is_in_swarm(seed: u64) -> bool {
    seed >= 100 && seed % SWARM_EVERY == SWARM_EVERY - 1
}

/// Carries out the operations of `seed`, and waits until the cluster is at rest.
pub(super) fn play(stage: &mut Stage<'_>, seed: u64) -> Result<(), Violation> {
    let random = Random::new(seed ^ 0x09e2_0b5e);
    let spare = Some(stage.cluster.nodes() - 1);
    let mut operator = Operator { stage, random, spare, witness: Witness::default(), last: None };
    let mut retired = Vec::new();
    for _ in 0..OPERATIONS {
        operator.await_readiness()?;
        retired.extend(operator.operate()?);
    }
    operator.await_readiness()?;
    retired.into_iter().try_for_each(|node| operator.remove(node))?;
    operator.until(RETRY, |cluster| match System::read(cluster) {
        Some(system) => system.unrest(),
        None => Some("range 0 cannot be read".into()),
    })
}

struct Operator<'a, 'b> {
    stage: &'a mut Stage<'b>,
    random: Random,
    /// The machine that is still unused.
    spare: Option<usize>,
    /// The machine that was started last.
    last: Option<usize>,
    witness: Witness,
}

impl Operator<'_, '_> {
    /// Works on one node. Returns it if it is gone, but has yet to be removed from the cluster.
    fn operate(&mut self) -> Result<Option<NodeId>, Violation> {
        let cluster = &*self.stage.cluster;
        let others: Vec<usize> = members(cluster).filter(|m| Some(*m) != self.last).collect();
        let machine = others[self.random.below(others.len() as u64) as usize];
        let node = NodeId(id_of(cluster, machine).expect("a ready node has an ID"));
        let choice = self.random.below(10);
        match (choice, self.spare.take_if(|_| choice < 3)) {
            // A new host replaces the old one, at another address and without a drain.
            (0, Some(spare)) => {
                self.stop(machine)?;
                self.stage.cluster.dismiss(machine);
                self.start(spare)?;
                return Ok(Some(node));
            }
            (_, Some(spare)) => {
                self.start(spare)?;
                self.await_readiness()?;
                self.stage.cluster.let_go(machine);
                self.remove(node)?;
                self.witness.check(self.stage.cluster, machine)?;
                self.stage.cluster.dismiss(machine);
            }
            (_, None) => {
                self.stop(machine)?;
                if choice.is_multiple_of(2) {
                    self.stage.cluster.wipe(machine);
                }
                self.start(machine)?;
            }
        }
        Ok(None)
    }

    fn stop(&mut self, machine: usize) -> Result<(), Violation> {
        self.witness.check(self.stage.cluster, machine)?;
        if self.random.chance(60) {
            self.stage.cluster.ask_to_stop(machine);
            self.stage.until("the node exits", |c| c.state(machine) == MachineState::Down)?;
        }
        self.stage.cluster.kill(machine);
        self.stage.wait(Duration::from_millis(self.random.below(DOWN_MAX_MS)))
    }

    /// Starts a node. Sometimes it crashes soon afterwards, and is started again.
    fn start(&mut self, machine: usize) -> Result<(), Violation> {
        self.last = Some(machine);
        self.witness.note(self.stage.cluster);
        self.stage.cluster.take_in(machine);
        if self.random.chance(20) {
            self.stage.wait(Duration::from_millis(self.random.below(DOWN_MAX_MS)))?;
            self.stage.cluster.kill(machine);
            self.stage.cluster.start(machine);
        }
        Ok(())
    }

    /// Drains and removes a node, repeating each command until it succeeds.
    fn remove(&mut self, node: NodeId) -> Result<(), Violation> {
        self.stage.ask(async move |client| {
            while client.cluster().drain_node(node).await.is_err() {
                sleep(RETRY).await;
            }
            while client.cluster().remove_node(node).await.is_err() {
                sleep(RETRY).await;
            }
        })
    }

    fn await_readiness(&mut self) -> Result<(), Violation> {
        self.until(PROBE, |cluster| {
            members(cluster).find_map(|machine| cluster.unready(machine, |_| true))
        })
    }

    /// Runs until there is no `obstacle`, which is called at every `interval`.
    fn until(
        &mut self,
        interval: Duration,
        obstacle: impl Fn(&Cluster) -> Option<String>,
    ) -> Result<(), Violation> {
        let end = self.stage.cluster.elapsed() + PATIENCE;
        while let Some(obstacle) = obstacle(self.stage.cluster) {
            if self.stage.cluster.elapsed() >= end {
                return Err(Violation(format!("the operator is stuck: {obstacle}")));
            }
            self.stage.wait(interval)?;
        }
        Ok(())
    }
}

fn members(cluster: &Cluster) -> impl Iterator<Item = usize> {
    (0..cluster.nodes()).filter(|machine| cluster.belongs(*machine))
}

/// The index that each range had applied when a node was last started.
#[derive(Default)]
struct Witness(BTreeMap<RangeId, LogIndex>);

impl Witness {
    fn note(&mut self, cluster: &Cluster) {
        for node in (0..cluster.nodes()).filter_map(|machine| cluster.node(machine)) {
            for (range, hosted) in node.registry().hosted().iter() {
                let known = self.0.entry(*range).or_default();
                *known = hosted.replica.reader().point().index.max(*known);
            }
        }
    }

    /// Checks that every range keeps a majority with the noted data if `stopped` stops.
    fn check(&self, cluster: &Cluster, stopped: usize) -> Result<(), Violation> {
        let mut newest: BTreeMap<RangeId, MembershipInfo> = BTreeMap::new();
        let mut fit: BTreeSet<ReplicaId> = BTreeSet::new();
        for (machine, node) in (0..cluster.nodes()).filter_map(|m| Some((m, cluster.node(m)?))) {
            for (range, hosted) in node.registry().hosted().iter() {
                let status = hosted.replica.status();
                let held = status.point.index.max(status.last_log.unwrap_or_default());
                if machine != stopped && self.0.get(range).is_none_or(|due| held >= *due) {
                    fit.insert(hosted.group.replica);
                }
                let index = |known: &MembershipInfo| known.position.map(|at| at.index);
                if index(&status.membership) > newest.get(range).and_then(index) {
                    newest.insert(*range, status.membership);
                }
            }
        }
        let lacks = |set: &BTreeSet<ReplicaId>| 2 * set.intersection(&fit).count() <= set.len();
        match newest.iter().find(|(_, membership)| membership.voters.iter().any(lacks)) {
            None => Ok(()),
            Some((range, membership)) => Err(Violation(format!(
                "all nodes are ready, but {range} has no quorum without n{}: {membership:?}",
                stopped + 1
            ))),
        }
    }
}
