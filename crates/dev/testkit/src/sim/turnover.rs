//! *Turnover*: nodes join, leave and are replaced while clients work and faults happen.
//!
//! Participants in a membership change are sometimes killed in the middle of it: the leader of the
//! range, the nodes that get or lose a replica, or the *driver*. That is the leader of range 0 (the
//! cluster's metadata), which plans the moves of replicas.
//!
//! Reports a violation if the cluster does not become *calm* afterwards, with no change pending, or
//! does not stay calm for ten minutes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_env::sim::Random;
use holdfast_gateway::api::CallContext;
use holdfast_gateway::auth::Identity;
use holdfast_model::{LogIndex, NodeId, RangeId, ReplicaId};
use holdfast_replica::MembershipInfo;
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::v1::{DrainNodeRequest, RemoveNodeRequest};
use parking_lot::Mutex;

use super::cluster::{Cluster, Violation};
use super::invariants::Invariants;
use super::joint::{self, Loss};
use super::machine::{Companion, MachineState, Process};
use super::margin::Moves;
use super::nemesis::Nemesis;
use super::options::Options;
use super::system::System;
use super::trace::Trace;

/// Nodes that remain when others have left.
const NODES_MIN: usize = 3;
/// Interval between readings of range 0.
const READING: Duration = Duration::from_millis(500);
/// Pause between two administrative requests through a node.
const ORDER_PAUSE: Duration = Duration::from_millis(400);
/// Deadline of such a request.
const ORDER_MAX: Duration = Duration::from_secs(4);
/// Probability that a node is killed when members have changed.
const STRIKE_PERCENT: u8 = 25;
/// Longest time until a killed process starts again, in milliseconds.
const DOWN_MAX_MS: u64 = 3_000;
/// Longest time from the last fault until nothing moves any more.
const SETTLING_MAX: Duration = Duration::from_secs(1_200);
/// Time for which nothing may move then.
const QUIET: Duration = Duration::from_secs(60);
/// The same in a brief run: a few rounds of the driver.
const QUIET_BRIEF: Duration = Duration::from_secs(4);
/// Time for which no members may change at the very end, after a keyspace was created.
const CALM: Duration = Duration::from_secs(600);
/// Longest time until that keyspace exists.
const CREATION_MAX: Duration = Duration::from_secs(60);
/// Longest duration of a change of voters without faults.
pub(super) const JOINT_MAX: Duration = Duration::from_secs(10);
/// Number of times that a removed node is rejected before its machine is shut down permanently.
const REFUSALS: u32 = 2;
/// A substring of the error with which a removed node is rejected.
const REFUSAL: &str = "was removed from the cluster";

/// A change of the cluster's nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// An empty machine joins.
    Join(usize),
    /// A node leaves permanently.
    Leave,
    /// A machine loses its data. It joins as a new node, and the old one is removed.
    Replace,
}

/// The removals of nodes that the operators request, through every node at once.
#[derive(Debug, Default)]
struct Orders {
    /// Ids of the nodes that are to leave.
    leaving: BTreeSet<u64>,
    /// The ids of those that were removed.
    removed: BTreeSet<u64>,
}

impl Orders {
    fn pending(&self) -> Vec<u64> {
        self.leaving.difference(&self.removed).copied().collect()
    }
}

/// The changes of a run's nodes.
pub(super) struct Turnover {
    random: Random,
    actions: VecDeque<Action>,
    /// Time of the next one.
    next: Duration,
    /// Longest pause between two, in milliseconds.
    pause_max_ms: u64,
    orders: Arc<Mutex<Orders>>,
    /// Machines whose node is to leave, and how many times it was refused since.
    leaving: BTreeMap<usize, u32>,
    /// Killed machines, each with the time at which it starts again.
    killed: Vec<(Duration, usize)>,
    /// The last position seen at the leader of each range.
    positions: BTreeMap<RangeId, LogIndex>,
    /// The changes of voters in progress, with the times at which they were first seen.
    joint: BTreeMap<(RangeId, LogIndex), Duration>,
    next_reading: Duration,
    /// The reason why the cluster is not calm; `None` if it is.
    unrest: Option<String>,
    moves: Moves,
    /// The newest state of range 0 that was read. Later readings may come from replicas that lag.
    newest: LogIndex,
    /// Whether a voter is still to be lost in a change of voters after the storm.
    may_lose: bool,
    /// That voter, while it is down.
    loss: Option<Loss>,
    /// Whether the run ends soon after the last move.
    is_brief: bool,
}

impl Turnover {
    /// Prepares the changes. Must be called before the nodes start.
    pub(super) fn begin(
        cluster: &mut Cluster,
        seed: u64,
        options: &Options,
        trace: &Trace,
    ) -> Self {
        let mut random = Random::new(seed ^ 0x70_7a11);
        let all = options.nodes + options.spares;
        let mut actions: VecDeque<Action> = (options.nodes..all).map(Action::Join).collect();
        if all > NODES_MIN {
            actions.push_back(Action::Leave);
        }
        // A keyspace that is created while most nodes are down has a single replica at first.
        if !options.has_churn && random.chance(50) {
            actions.push_back(Action::Replace);
        }
        let orders = Arc::<Mutex<Orders>>::default();
        let given = orders.clone();
        let trace = trace.clone();
        let companion: Companion = Arc::new(move |process| -> BoxFuture<'static, ()> {
            Box::pin(operate(process, given.clone(), trace.clone()))
        });
        cluster.set_companion(&companion);
        let pause_max_ms = options.storm.as_millis() as u64 / all as u64;
        Self {
            random,
            actions,
            next: Duration::ZERO,
            pause_max_ms,
            orders,
            leaving: BTreeMap::new(),
            killed: Vec::new(),
            positions: BTreeMap::new(),
            joint: BTreeMap::new(),
            next_reading: Duration::ZERO,
            unrest: Some("range 0 was not read yet".into()),
            moves: Moves::default(),
            newest: LogIndex::default(),
            may_lose: !options.faults.is_empty(),
            loss: None,
            is_brief: options.is_brief,
        }
    }

    /// Continues the turnover during the random faults. Called at every step.
    pub(super) fn poll(
        &mut self,
        cluster: &mut Cluster,
        nemesis: &Nemesis,
        invariants: &mut Invariants,
    ) -> Result<(), Violation> {
        self.strike(cluster, nemesis);
        self.advance(cluster, invariants).map(drop)
    }

    /// Carries out what is left, without faults, and waits until nothing moves any more.
    pub(super) fn finish(
        &mut self,
        cluster: &mut Cluster,
        invariants: &mut Invariants,
    ) -> Result<(), Violation> {
        // The end of the storm has started all machines.
        self.killed.clear();
        let end = cluster.elapsed() + SETTLING_MAX;
        let mut quiet_since = cluster.elapsed();
        let mut before = BTreeMap::new();
        let quiet = if self.is_brief { QUIET_BRIEF } else { QUIET };
        while cluster.elapsed() < quiet_since + quiet {
            if cluster.elapsed() >= end {
                let why = self.unrest.as_deref().unwrap_or("members change again and again");
                return Err(Violation(format!("the cluster does not become calm: {why}")));
            }
            cluster.step()?;
            invariants.poll(cluster, |machine| cluster.is_excused(machine))?;
            self.lose_a_voter(cluster)?;
            if !self.advance(cluster, invariants)? {
                continue;
            }
            self.time_changes(cluster)?;
            let now = invariants.members.positions();
            let is_changed = |(range, position): (&RangeId, &LogIndex)| {
                before.get(range).is_some_and(|known| known != position)
            };
            let is_done = self.actions.is_empty() && self.is_calm(cluster);
            if !is_done || now.iter().any(is_changed) {
                quiet_since = cluster.elapsed();
            }
            before = now;
        }
        cluster.say("nothing moves any more");
        Ok(())
    }

    /// Creates a keyspace in a cluster whose clients have gone, and checks that the members of no
    /// range change for ten minutes.
    pub(super) fn stay_calm(
        &mut self,
        cluster: &mut Cluster,
        invariants: &mut Invariants,
    ) -> Result<(), Violation> {
        if self.is_brief {
            return Ok(());
        }
        // Clients may have dropped keyspaces since the cluster was calm.
        self.may_lose = false;
        self.finish(cluster, invariants)?;
        let mut before = invariants.members.positions();
        let created = Arc::new(Mutex::new(None));
        let answer = created.clone();
        cluster.run_client("latecomer", CREATION_MAX, async move |client| {
            let outcome = client.cluster().create_keyspace("late", 4, 0, None).await;
            *answer.lock() = Some(outcome.map(drop));
        });
        cluster.run_until("a keyspace is created", CREATION_MAX, |_| created.lock().is_some())?;
        if let Some(Err(error)) = created.lock().take() {
            return Err(Violation(format!("a calm cluster creates no keyspace: {error}")));
        }
        let end = cluster.elapsed() + CALM;
        while cluster.elapsed() < end {
            cluster.run_for(READING)?;
            invariants.poll(cluster, |machine| cluster.is_excused(machine))?;
            for (range, position) in invariants.members.positions() {
                if *before.entry(range).or_insert(position) != position {
                    return Err(Violation(format!("members of {range} change in a calm cluster")));
                }
            }
        }
        Ok(())
    }

    /// Kills a voter in the first change of voters that can do without it, and keeps it down until
    /// the range has continued.
    fn lose_a_voter(&mut self, cluster: &mut Cluster) -> Result<(), Violation> {
        if let Some(loss) = self.loss {
            self.loss = (!loss.heal(cluster)?).then_some(loss);
        }
        if !self.may_lose {
            return Ok(());
        }
        let Some((range, _, membership)) = self.new_members(cluster) else { return Ok(()) };
        let Some(position) = membership.position.filter(|_| membership.is_joint()) else {
            return Ok(());
        };
        let hosts = membership.members.iter().map(|(id, node)| (id, machine_of(cluster, *node)));
        let hosts: Option<BTreeMap<_, _>> = hosts.map(|(id, host)| Some((*id, host?))).collect();
        // Without a host, a member is lost already.
        let Some(hosts) = hosts else { return Ok(()) };
        let victims: Vec<ReplicaId> = joint::dispensable(&membership).into_iter().collect();
        if !victims.is_empty() {
            let victim = victims[self.random.below(victims.len() as u64) as usize];
            self.loss = Some(Loss::cause(cluster, range, position.index, hosts[&victim]));
            self.may_lose = false;
        }
        Ok(())
    }

    /// Checks that no change of voters takes long.
    fn time_changes(&mut self, cluster: &Cluster) -> Result<(), Violation> {
        let now = cluster.elapsed();
        let mut joint = BTreeMap::new();
        for node in (0..cluster.nodes()).filter_map(|machine| cluster.node(machine)) {
            for (range, hosted) in node.registry().hosted().iter().filter(|(_, h)| h.leads()) {
                let membership = hosted.replica.membership();
                let position = membership.position.filter(|_| membership.is_joint());
                let Some(position) = position else { continue };
                let key = (*range, position.index);
                let since = self.joint.get(&key).copied().unwrap_or(now);
                if now > since + JOINT_MAX {
                    return Err(Violation(format!("{range} stays between voters: {membership:?}")));
                }
                joint.insert(key, since);
            }
        }
        self.joint = joint;
        Ok(())
    }

    /// Whether the changes that were begun are over, and all ranges are whole.
    fn is_calm(&self, cluster: &Cluster) -> bool {
        let mut staying = (0..cluster.nodes()).filter(|machine| cluster.belongs(*machine));
        self.unrest.is_none()
            && self.leaving.is_empty()
            && self.orders.lock().pending().is_empty()
            && staying.all(|machine| id_of(cluster, machine).is_some())
    }

    /// Does what is due. Returns whether range 0 was read.
    fn advance(
        &mut self,
        cluster: &mut Cluster,
        invariants: &mut Invariants,
    ) -> Result<bool, Violation> {
        let now = cluster.elapsed();
        let due = self.killed.extract_if(.., |(at, _)| *at <= now);
        for (_, machine) in due {
            if cluster.state(machine) == MachineState::Down {
                cluster.start(machine);
            }
        }
        self.retire_removed(cluster);
        if now >= self.next {
            self.next = now + self.below_ms(self.pause_max_ms);
            self.begin_next(cluster);
        }
        if now < self.next_reading {
            return Ok(false);
        }
        self.next_reading = now + READING;
        let Some(system) = System::read(cluster) else { return Ok(false) };
        system.check(&mut invariants.members)?;
        if !invariants.members.has_damage && system.index >= self.newest {
            self.newest = system.index;
            self.moves.poll(cluster, &system, &self.orders.lock().leaving)?;
        }
        self.unrest = system.unrest();
        Ok(true)
    }

    /// Restarts removed nodes, which must be rejected every time, and then shuts them down.
    fn retire_removed(&mut self, cluster: &mut Cluster) {
        self.leaving.retain(|machine, refusals| {
            let MachineState::Ended(reason) = cluster.state(*machine) else { return true };
            *refusals += u32::from(reason.contains(REFUSAL));
            if *refusals >= REFUSALS {
                cluster.dismiss(*machine);
                return false;
            }
            cluster.kill(*machine);
            cluster.start(*machine);
            true
        });
    }

    /// Begins the next change if it is possible now.
    fn begin_next(&mut self, cluster: &mut Cluster) {
        let Some(action) = self.actions.front().copied() else { return };
        if let Action::Join(machine) = action {
            self.actions.pop_front();
            return cluster.take_in(machine);
        }
        let members = (0..cluster.nodes()).filter(|machine| cluster.belongs(*machine));
        let members = members.filter_map(|machine| Some((machine, id_of(cluster, machine)?)));
        let members: Vec<(usize, u64)> = members.collect();
        let is_possible = match action {
            // Others must have everything that the machine loses.
            Action::Replace => self.is_calm(cluster),
            _ => members.len() > NODES_MIN,
        };
        if !is_possible {
            return;
        }
        let (machine, id) = members[self.random.below(members.len() as u64) as usize];
        self.actions.pop_front();
        self.orders.lock().leaving.insert(id);
        if action == Action::Leave {
            cluster.let_go(machine);
            self.leaving.insert(machine, 0);
        } else {
            cluster.kill(machine);
            cluster.wipe(machine);
            cluster.start(machine);
        }
    }

    /// Sometimes kills one of the participants in a change that has just been proposed.
    fn strike(&mut self, cluster: &mut Cluster, nemesis: &Nemesis) {
        let Some((_, leader, membership)) = self.new_members(cluster) else { return };
        if !self.killed.is_empty() || !self.random.chance(STRIKE_PERCENT) {
            return;
        }
        let is_changing =
            |id: &ReplicaId| !membership.voters.iter().all(|voters| voters.contains(id));
        let changing = membership.members.iter().filter(|(id, _)| is_changing(id));
        let hosts = changing.filter_map(|(_, node)| machine_of(cluster, *node));
        let driver = (0..cluster.nodes()).find(|machine| leads(cluster, *machine, RangeId(0)));
        let mut victims: Vec<usize> = hosts.chain([leader]).chain(driver).collect();
        victims.retain(|machine| nemesis.is_free(cluster, *machine));
        if victims.is_empty() {
            return;
        }
        let victim = victims[self.random.below(victims.len() as u64) as usize];
        cluster.say(format_args!("struck while members change: {membership:?}"));
        cluster.kill(victim);
        let later = self.below_ms(DOWN_MAX_MS);
        self.killed.push((cluster.elapsed() + later, victim));
    }

    /// Returns a range, the machine of its leader and a membership that no leader had before, if
    /// some replicas of it do not vote, or not in both sets.
    fn new_members(&mut self, cluster: &Cluster) -> Option<(RangeId, usize, MembershipInfo)> {
        for machine in 0..cluster.nodes() {
            let Some(node) = cluster.node(machine) else { continue };
            for (range, hosted) in node.registry().hosted().iter().filter(|(_, h)| h.leads()) {
                let membership = hosted.replica.membership();
                let Some(position) = membership.position.map(|position| position.index) else {
                    continue;
                };
                if self.positions.insert(*range, position) == Some(position) {
                    continue;
                }
                let voters = membership.voters.first().map_or(0, BTreeSet::len);
                if membership.is_joint() || voters < membership.members.len() {
                    return Some((*range, machine, membership));
                }
            }
        }
        None
    }

    fn below_ms(&mut self, max: u64) -> Duration {
        Duration::from_millis(1 + self.random.below(max.max(1)))
    }
}

/// Returns the id of a machine's node; `None` if it is not up or belongs to no cluster.
pub fn id_of(cluster: &Cluster, machine: usize) -> Option<u64> {
    cluster.node(machine).map(|node| node.status().node_id).filter(|id| *id > 0)
}

pub(super) fn machine_of(cluster: &Cluster, node: NodeId) -> Option<usize> {
    (0..cluster.nodes()).find(|machine| id_of(cluster, *machine) == Some(node.0))
}

fn leads(cluster: &Cluster, machine: usize, range: RangeId) -> bool {
    let replica = cluster.node(machine).and_then(|node| node.registry().replica(range));
    replica.is_some_and(|replica| replica.is_leader())
}

/// Drains and removes the nodes in `orders` through the node of `process`. Every other node does
/// the same, so all of them decide at once.
async fn operate(process: Process, orders: Arc<Mutex<Orders>>, trace: Trace) {
    let gateway = process.node.gateway();
    loop {
        sleep(ORDER_PAUSE).await;
        let pending = orders.lock().pending();
        for node_id in pending {
            let deadline = Deadline::after(ORDER_MAX);
            let call = CallContext { identity: Identity::system(), deadline, direct: false };
            let Ok(moves) = gateway.moves(&call) else { break };
            let Some(node) = moves.nodes.iter().find(|node| node.node_id == node_id) else {
                continue;
            };
            let answer = match node.state.as_str() {
                "removed" => {
                    orders.lock().removed.insert(node_id);
                    continue;
                }
                "draining" if node.replicas > 0 => continue,
                "draining" => gateway.change(&call, RemoveNodeRequest { node_id }).await.map(drop),
                _ => {
                    let request = DrainNodeRequest { node_id, cancel: false };
                    gateway.change(&call, request).await.map(drop)
                }
            };
            let was = &node.state;
            trace.say(&process.name, format_args!("node {node_id}, {was}, leaves: {answer:?}"));
        }
    }
}
