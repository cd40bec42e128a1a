//! The executor of splits: takes the steps of the planned splits whose parent or child is led here.
//!
//! The leader of the *parent*, the range that splits, creates the empty replicas of the new range,
//! the *child*. It then proposes the `Split` entry. The leader of the child *publishes* both halves
//! in the cluster map. If the parent's members change first, the split is *void*, and is cancelled.
//!
//! [`parent_step`] chooses the next step, and a step that fails is simply chosen again. What a
//! leader remembers about a split is only a cache: the next leader asks the nodes again.
//!
//! A *range* is a shard. `Records` is this node's copy of the cluster's metadata, where the
//! *planner*, which decides which ranges split, stores each planned split. `HostedReplica` is a
//! replica on this node.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_env::lock::Mutex;
use holdfast_env::sometimes;
use holdfast_kv::{Command, LogPosition, Operation};
use holdfast_model::{LogIndex, NodeId, RangeDescriptor, RangeEpoch, RangeId};
use holdfast_placement::split::{Parent, ParentStep, may_publish, parent_step};
use holdfast_replica::HostedReplica;
use holdfast_runtime::{Deadline, sleep, stall_point, timeout};
use holdfast_wire::peer::v1::CreateReplicaRequest;
use holdfast_wire::system::v1::ReplicaDescriptor;
use holdfast_wire::v1;

use super::status::SplitStatus;
use super::{eighths, writes};
use crate::control::{ControlLoop, TaskPool, Trigger};
use crate::keyspaces::ReplicaCreator;
use crate::own_node::NodePhase;
use crate::shared::Context;
use crate::system_range::POLL;
use crate::system_range::layout::Records;
use crate::system_range::store::ACCESS_TIMEOUT;
use crate::system_range::transaction::Transaction;

/// Pause of a split whose last step has failed.
const RETRY: Duration = Duration::from_millis(500);
/// Pause after a write to range 0 (the cluster's metadata), in which this node's copy usually gets
/// its result.
const AFTER_WRITE: Duration = Duration::from_millis(100);
/// Time a node has to create a child, per attempt.
const CREATE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for which steps must fail before that is reported. Many fail only during a leader change.
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// The two leaders that act on a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Side {
    Parent,
    Child,
}

/// A planned split, by the ID of its child, and the side of it that is led here.
type Task = (RangeId, Side);

/// One leader's in-memory state of a split.
#[derive(Debug, Default)]
struct SplitCache {
    /// The nodes that have confirmed that their child exists.
    created: BTreeSet<NodeId>,
    /// The latest problem, and the time of the first one since the split last made progress.
    problem: Option<(String, Duration)>,
}

/// The input of one step of one side.
struct StepInput {
    /// This node's copy of range 0.
    records: Arc<Records>,
    parent: RangeId,
    /// The replica that leads this side.
    hosted: Arc<HostedReplica>,
    cache: Arc<Mutex<SplitCache>>,
}

/// Takes the steps of splits for the ranges that this node leads.
pub(crate) struct SplitExecutor {
    /// The node's shared services: its own state (`own`), its replicas (`registry`), and its copy
    /// of the cluster's metadata (`system_range`).
    context: Arc<Context>,
    /// Asks nodes to create the replicas of a child.
    creator: Arc<ReplicaCreator>,
    status: Arc<SplitStatus>,
}

impl SplitExecutor {
    pub(crate) fn new(
        context: &Arc<Context>,
        creator: &Arc<ReplicaCreator>,
        status: &Arc<SplitStatus>,
    ) -> Self {
        Self { context: context.clone(), creator: creator.clone(), status: status.clone() }
    }

    pub(crate) fn into_loop(self) -> impl ControlLoop {
        SplitLoop { executor: Arc::new(self), tasks: TaskPool::new(), caches: BTreeMap::new() }
    }

    /// Whether this node has a replica of the parent or the child of a planned split.
    fn is_involved(&self) -> bool {
        let (records, hosted) = (self.context.system_range.peek(), self.context.registry.hosted());
        let mut ranges = records.planned_splits().flat_map(|(id, child)| [id, RangeId(child.id)]);
        ranges.any(|range| hosted.contains_key(&range))
    }

    /// Returns the sides of planned splits that are led here, each with the parent and its leader.
    fn led(&self, records: &Records) -> BTreeMap<Task, (RangeId, Arc<HostedReplica>)> {
        let mut led = BTreeMap::new();
        // `recoveries` is `None` during a recovery from a lost majority.
        if self.context.own.phase() != NodePhase::Serving || self.context.own.recoveries().is_none()
        {
            return led;
        }
        let hosted = self.context.registry.hosted();
        for (parent, child) in records.planned_splits() {
            let child = RangeId(child.id);
            for (side, range) in [(Side::Parent, parent), (Side::Child, child)] {
                if let Some(hosted) = hosted.get(&range).filter(|hosted| hosted.leads()) {
                    led.insert((child, side), (parent, hosted.clone()));
                }
            }
        }
        led
    }

    fn failing_for(&self, cache: &SplitCache) -> Duration {
        let since = cache.problem.as_ref().map(|(_, since)| *since);
        since.map_or(Duration::ZERO, |since| self.context.clock.monotonic().saturating_sub(since))
    }

    fn lasting_problem(&self, cache: &Mutex<SplitCache>) -> Option<String> {
        let cache = cache.lock();
        let problem = cache.problem.as_ref().filter(|_| self.failing_for(&cache) >= REPORT_AFTER);
        problem.map(|(problem, _)| problem.clone())
    }

    async fn run_step(self: Arc<Self>, side: Side, input: StepInput) {
        let stepped = match side {
            Side::Parent => self.advance(&input).await,
            Side::Child => self.publish(&input).await,
        };
        let Err(problem) = stepped else { return };
        {
            let mut cache = input.cache.lock();
            let (last, since) = cache
                .problem
                .take()
                .unwrap_or_else(|| (String::new(), self.context.clock.monotonic()));
            if last != problem {
                tracing::info!(range = %input.parent, problem, "split cannot continue yet");
            }
            cache.problem = Some((problem, since));
        }
        drop(input);
        sleep(RETRY).await;
    }

    /// Takes the next step of the parent's leader. An error is a text for operators.
    async fn advance(&self, input: &StepInput) -> Result<(), String> {
        let Some(record) = input.records.splits.get(&input.parent) else { return Ok(()) };
        let Some(child) = &record.value.child else { return Ok(()) };
        let replica = &input.hosted.replica;
        let (position, _) = replica.membership_position();
        // In this order: a membership that follows the split must not be seen with the old epoch.
        let applied_membership = replica.applied_membership_index();
        let (Some(config), Some(position)) = (input.hosted.range_config(), position) else {
            return Ok(());
        };
        let step = {
            let mut cache = input.cache.lock();
            // A proposal that seemed to fail may have been applied after all.
            if config.epoch.0 > record.value.epoch {
                cache.problem = None;
            }
            let nodes = child.replicas.iter().map(|replica| NodeId(replica.node_id));
            parent_step(&Parent {
                planned_epoch: RangeEpoch(record.value.epoch),
                planned_on: LogIndex(record.value.planned_on),
                applied_membership,
                epoch: config.epoch,
                last_membership: Some(position.index),
                may_split: config.may_split,
                node: self.context.own.id(),
                unconfirmed: nodes.filter(|node| !cache.created.contains(node)).collect(),
                failing_for: self.failing_for(&cache),
            })
        };
        match step {
            ParentStep::Idle => Ok(()),
            ParentStep::Create(nodes) => self.create(input, child, nodes).await,
            ParentStep::Propose => {
                let is_automatic = writes::is_automatic(&record.value);
                propose(input, child, config.epoch, position, is_automatic).await
            }
            ParentStep::Fence => fence(input, position).await,
            ParentStep::Void => self.void(input).await,
        }
    }

    /// Has `nodes` create their empty replicas of `child`.
    async fn create(
        &self,
        input: &StepInput,
        child: &v1::Range,
        nodes: BTreeSet<NodeId>,
    ) -> Result<(), String> {
        store_counts(&input.hosted).await;
        // A simulation may pause the task here.
        stall_point("parent creates its children").await;
        let members = input.hosted.replica.membership().members;
        let wanted = members.iter().filter(|(_, node)| nodes.contains(node));
        let requests = wanted.map(|(id, node)| async move {
            let descriptor = empty_child(&input.hosted.descriptor, child, *node, id.0);
            let descriptor = descriptor.ok_or("the split has no replica for it")?;
            self.create_on(*node, descriptor).await?;
            input.cache.lock().created.insert(*node);
            Ok::<(), String>(())
        });
        let results = join_all(requests).await;
        let mut cache = input.cache.lock();
        match nodes.iter().find(|node| !cache.created.contains(node)) {
            Some(NodeId(node)) => {
                let problem = results.into_iter().find_map(Result::err);
                let problem = problem.unwrap_or_else(|| "it has no replica of the range".into());
                Err(format!("node {node} has not created the new range: {problem}"))
            }
            None => {
                cache.problem = None;
                drop(cache);
                // Records that a simulation has reached this state.
                sometimes!(CHILDREN_CREATED);
                Ok(())
            }
        }
    }

    async fn create_on(&self, node: NodeId, replica: ReplicaDescriptor) -> Result<(), String> {
        let creating = async {
            if node == self.context.own.id() {
                return self.creator.create_here(vec![replica]).await;
            }
            if !self.context.transport.is_connected(node) {
                return Err("it is unreachable".into());
            }
            let cluster_id = replica.cluster_id.clone();
            let request =
                CreateReplicaRequest { cluster_id, replicas: vec![replica], from_node: 0 };
            self.context.transport.create_replicas(node, request)?.await
        };
        // The node continues after a timeout, and the next attempt finds the replica.
        let created = timeout(CREATE_TIMEOUT, creating).await;
        created.unwrap_or_else(|_| Err("the request timed out".into()))
    }

    async fn void(&self, input: &StepInput) -> Result<(), String> {
        let transaction = writes::end_void(&input.records, input.parent);
        if self.write(transaction, "parent voids its split").await? {
            tracing::info!(range = %input.parent, "cancelled the split: the members have changed");
            self.status.count_void();
            sometimes!(SPLIT_VOID);
        }
        sleep(AFTER_WRITE).await;
        Ok(())
    }

    /// Publishes both halves, as the leader of the child, once that is safe.
    async fn publish(&self, input: &StepInput) -> Result<(), String> {
        let child = &input.hosted;
        if !may_publish(child.leads(), child.replica.has_committed_since_split()) {
            return Ok(());
        }
        let copy = child.copy(self.context.own.id());
        let Some(transaction) = copy.and_then(|copy| writes::publish(&input.records, copy)) else {
            return Ok(());
        };
        if self.write(transaction, "child publishes its split").await? {
            tracing::info!(range = %input.parent, child = %child.group.range, "split the range");
            self.status.count_published();
            sometimes!(SPLIT_PUBLISHED);
        }
        sleep(AFTER_WRITE).await;
        Ok(())
    }

    /// Runs a transaction that allocates no IDs, and so need not conflict with the planners'
    /// decisions. Returns false if its records have changed, or a recovery has begun.
    async fn write(&self, transaction: Transaction, step: &'static str) -> Result<bool, String> {
        let recoveries = self.context.own.recoveries();
        stall_point(step).await;
        if recoveries.is_none() || self.context.own.recoveries() != recoveries {
            return Ok(false);
        }
        let Transaction { compares, steps, .. } = transaction;
        let deadline = Deadline::after(ACCESS_TIMEOUT);
        let written =
            async { self.context.system_range.store()?.transact(compares, steps, deadline).await };
        written
            .await
            .map_err(|error| format!("cannot write to the system range (range 0): {error}"))
    }
}

/// The control loop of a [`SplitExecutor`].
struct SplitLoop {
    executor: Arc<SplitExecutor>,
    tasks: TaskPool<Task>,
    caches: BTreeMap<Task, Arc<Mutex<SplitCache>>>,
}

impl ControlLoop for SplitLoop {
    fn first_trigger(&self) -> Trigger {
        if self.executor.is_involved() { Trigger::After(POLL) } else { Trigger::RoundOrMapChange }
    }

    async fn while_waiting(&mut self) {
        self.tasks.drive(drop).await;
    }

    /// Starts a task for the next step of each side of each split that this node leads.
    async fn step(&mut self) -> Trigger {
        let executor = &self.executor;
        let records = executor.context.system_range.load();
        executor.status.note_applied(&records);
        let led = executor.led(&records);
        self.caches.retain(|task, _| led.contains_key(task));
        let mut problems = BTreeMap::new();
        for (task, (parent, hosted)) in led {
            let cache = self.caches.entry(task).or_default().clone();
            problems.extend(executor.lasting_problem(&cache).map(|problem| (parent, problem)));
            if !self.tasks.running().contains(&task) {
                let input = StepInput { records: records.clone(), parent, hosted, cache };
                self.tasks.start(task, executor.clone().run_step(task.1, input));
            }
        }
        executor.status.set_failing(problems);
        self.first_trigger()
    }
}

/// Has all replicas store their count for a quota, which they do only with an entry. One that
/// crashes during the split would otherwise replay it without the sizes of the halves.
async fn store_counts(parent: &HostedReplica) {
    if parent.replica.reader().counted().is_some() {
        let command = Command::single(Operation::Noop(()));
        // A range that is too busy for this has other entries.
        let _ = parent.replica.propose(&command, Deadline::after(RETRY)).await;
    }
}

/// Proposes the split, and waits until it is applied here.
async fn propose(
    input: &StepInput,
    child: &v1::Range,
    epoch: RangeEpoch,
    planned_on: LogPosition,
    is_automatic: bool,
) -> Result<(), String> {
    let replica = &input.hosted.replica;
    // Loose keys may have appeared since the plan, and the range would then reject the entry.
    eighths::check(replica.reader(), is_automatic).map_err(|wait| wait.to_string())?;
    let child = RangeDescriptor::try_from(child.clone()).map_err(|error| error.to_string())?;
    stall_point("parent proposes its split").await;
    replica.split(&child, epoch, planned_on, is_automatic).await.map_err(|error| match error {
        holdfast_replica::Error::Membership(reason) => reason,
        other => other.to_string(),
    })?;
    input.cache.lock().problem = None;
    Ok(())
}

/// Proposes the current voters again. Once that is applied, the split is void.
async fn fence(input: &StepInput, planned_on: LogPosition) -> Result<(), String> {
    let replica = &input.hosted.replica;
    let voters = replica.membership().voters.pop().unwrap_or_default();
    stall_point("parent fences its split").await;
    replica.change_voters(voters, planned_on).await.map_err(|error| error.to_string())
}

/// Returns the descriptor of the replica of `child` on `node`, where `parent_replica_id` seeds it.
/// `leader` is the descriptor of any replica of the parent.
pub(super) fn empty_child(
    leader: &ReplicaDescriptor,
    child: &v1::Range,
    node: NodeId,
    parent_replica_id: u64,
) -> Option<ReplicaDescriptor> {
    let replica = child.replicas.iter().find(|replica| replica.node_id == node.0)?;
    Some(ReplicaDescriptor {
        range: Some(child.clone()),
        replica_id: replica.id,
        node_id: node.0,
        founder: false,
        parent_range_id: leader.range.as_ref()?.id,
        parent_replica_id,
        ..leader.clone()
    })
}
