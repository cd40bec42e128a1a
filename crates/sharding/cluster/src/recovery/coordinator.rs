//! The coordinator of a recovery from a lost majority. It runs on the node that got the request.
//!
//! It works in rounds. Each round reads the system range (range 0, the shard with the cluster's
//! metadata) if that is available, *surveys* the replicas of all remaining nodes, and takes the
//! step that the `placement` crate chooses:
//!
//! 1. *Fence* the nodes, so that they reject the lost nodes and pause the affected ranges.
//! 2. *Force* each such range: make its newest replica, the *survivor*, the only member.
//! 3. *Discard* the other replicas, and *recreate* the ranges that have no survivor.
//! 4. *Repair* the records of range 0 to match the result, and *release* the nodes from the fence.
//!
//! For example, range 7 has voters on the nodes 1 to 5, of which 3, 4 and 5 are lost. The *plan*,
//! which the operator must confirm, lists these three and says that node 1 has the survivor. Nodes
//! 1 and 2 are fenced, node 1 forces the range, and node 2 discards its replica. The coordinator
//! stores no progress, so the same request to any node continues an interrupted recovery.
//!
//! A *decision* is a write to range 0 that also rewrites the record `sys/cluster`, and succeeds
//! only if that record is unchanged since it was read. Of two concurrent decisions, one thus fails.
//!
//! Invariants:
//! * No step is taken while the plan may lose more than the one that the operator confirmed.
//! * Range 0 is read before the surveys and written only if no decision was made since. A
//!   coordinator that has been superseded therefore cannot change it after the release.
//! * Nodes are released (resume normal operation) only when each has a copy of the repaired
//!   range 0.

use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use holdfast_gateway::api::{ApiError, ReadLevel};
use holdfast_kv::command::AUTH_TOKEN_KEY_BYTES;
use holdfast_model::{KeyspaceKind, NodeId, RangeId, ReplicaId, revision_floor};
use holdfast_placement::recovery::{RecoveryStep, RecoveryView, Survivor, recovery_step};
use holdfast_runtime::{Backoff, Deadline, sleep, stall_point, timeout};
use holdfast_wire::peer::v1::force_result::Outcome;
use holdfast_wire::peer::v1::recover_request::Step;
use holdfast_wire::peer::v1::{
    CreateEmptyStep, DiscardStep, EmptyRange, EntryId, ForceStep, ForcedRange, NodeSurvey,
    RecoveryFence, ReleaseStep, SurveyStep,
};
use holdfast_wire::system::v1::RemovedReplica;
use holdfast_wire::v1;
use prost::Message;

use super::inventory::Inventory;
use super::mend::{self, MetadataRepair, OPERATIONS_MAX};
use super::plan::{check_survivors, is_worse, plan, reported};
use super::surveys::{SYSTEM_RANGE, Surveys, listed};
use super::{RecoveryParticipant, backups};
use crate::shared::Context;
use crate::shared::first_placement::descriptors;
use crate::system_range::layout::{self, Records};
use crate::system_range::store::{ACCESS_TIMEOUT, put_step};
use crate::system_range::transaction::{Transaction, revision_of};
use crate::versions::STALE_LEASES;

/// The time for which a lost node must have been unreachable from all nodes, unless the setting
/// `dead_after`, after which a node's replicas are replaced, is shorter.
const DOWNTIME_MIN: Duration = Duration::from_secs(60);
/// Longest wait for one survey.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(4);
/// Attempts to get the survey of a node.
const SURVEY_ATTEMPTS: usize = 3;
/// Time limit of the first read of range 0. It is short, because a retry may know better which
/// nodes have that range.
const READ_MIN: Duration = Duration::from_secs(1);
/// Pause before something that has failed or is not ready is tried again.
const PAUSE: Duration = Duration::from_millis(100);
/// Terms that a forced range skips. Clients may know terms that only the lost nodes have reached.
const TERM_MARGIN: u64 = 1_000;

/// Serves the requests of the service `Recovery`.
pub(crate) struct RecoveryCoordinator {
    context: Arc<Context>,
    /// The time for which a lost node must have been unreachable.
    downtime_min: Duration,
    /// Executes the steps on this node, and sends them to the others.
    participant: Arc<RecoveryParticipant>,
    /// Held during a recovery, since nodes cannot tell two coordinators on one node apart.
    recovery_lock: tokio::sync::Mutex<()>,
}

/// One request for a recovery, while it runs.
struct RecoveryRun<'a> {
    coordinator: &'a RecoveryCoordinator,
    /// The plan that the operator has confirmed.
    confirmed: v1::RecoveryPlan,
    /// The operator's choice for ranges of which no usable replica remains.
    without_survivor: v1::WithoutSurvivor,
    deadline: Deadline,
    /// The attempt number of the last fence that it sent. Nodes reject steps of earlier attempts.
    attempt: Option<u64>,
    /// Whether range 0 is available.
    reads_system_range: bool,
    /// The ranges that it has forced.
    forced: BTreeSet<RangeId>,
    /// Whether it has written its last transaction.
    has_mended: bool,
    /// Its current activity, for the error message after a timeout.
    activity: String,
    /// The ranges that needed recovery, as they were before this request changed them.
    done: BTreeMap<u64, v1::RangeRecovery>,
    warnings: BTreeSet<String>,
}

/// The state that one round has found.
struct RoundState {
    /// Range 0, or this node's copy while it is unavailable.
    records: Arc<Records>,
    surveys: Surveys,
    /// The keyspaces and ranges that should exist, and their remaining replicas.
    inventory: Inventory,
}

impl RecoveryCoordinator {
    pub(crate) fn new(context: &Arc<Context>, participant: &Arc<RecoveryParticipant>) -> Self {
        Self {
            context: context.clone(),
            downtime_min: DOWNTIME_MIN.min(context.dead_after),
            participant: participant.clone(),
            recovery_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Returns the plan for the loss of some nodes. It changes nothing.
    ///
    /// # Errors
    /// [`ApiError::FailedPrecondition`]: no recovery may begin now, for the reason given.
    pub(crate) async fn plan(
        &self,
        request: v1::PlanRecoveryRequest,
        deadline: Deadline,
    ) -> Result<v1::RecoveryPlan, ApiError> {
        let planned = async {
            let backups = request.backups.as_ref();
            let records = self.context.system_range.load();
            let mut lost = request.lost_node_ids.clone();
            if request.find_lost {
                let (_, unreachable) = self.survey_all(&lost, backups, &records).await;
                lost.extend(
                    unreachable
                        .keys()
                        .filter(|node| **node != self.context.own.id())
                        .map(|node| node.0),
                );
            }
            let round = self.survey(&lost, backups, records, true).await?;
            Ok(plan(&round.records, &round.surveys, &round.inventory))
        };
        let planned = deadline.limit(planned).await;
        let late = |_| ApiError::Deadline("waiting for the remaining nodes".into());
        planned.map_err(late)?.map_err(ApiError::FailedPrecondition)
    }

    /// Carries out a confirmed plan, unless it has become worse.
    ///
    /// # Errors
    /// [`ApiError::FailedPrecondition`]: this request has changed nothing.
    /// [`ApiError::OutcomeUnknown`]: the recovery is not finished; repeat the request.
    pub(crate) async fn recover(
        &self,
        request: v1::RecoverRequest,
        deadline: Deadline,
    ) -> Result<v1::RecoverResponse, ApiError> {
        let without_survivor = request.without_survivor();
        let confirmed = request.plan.unwrap_or_default();
        if confirmed.cluster_id != self.context.own.cluster().to_bytes().as_slice() {
            return Err(ApiError::Invalid("the plan was made for another cluster".into()));
        }
        let mut run = RecoveryRun {
            coordinator: self,
            confirmed,
            without_survivor,
            deadline,
            attempt: None,
            reads_system_range: false,
            forced: BTreeSet::new(),
            has_mended: false,
            activity: "waiting for another recovery on this node".into(),
            done: BTreeMap::new(),
            warnings: BTreeSet::new(),
        };
        let (problem, is_late) = match deadline.limit(run.finish()).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(problem)) => (problem, false),
            Err(_) => (format!("timed out while {}", run.activity), true),
        };
        if run.attempt.is_none() {
            return Err(ApiError::FailedPrecondition(problem));
        }
        tracing::warn!(problem, "the recovery is not finished");
        let reason = format!("the recovery is not finished: {problem}; repeat it to continue");
        Err(ApiError::OutcomeUnknown { reason, deadline: is_late })
    }

    /// Surveys all nodes that are not `lost`, and returns why the others have not responded.
    async fn survey_all(
        &self,
        lost: &[u64],
        backups: Option<&v1::RecoveryBackups>,
        records: &Records,
    ) -> (Surveys, BTreeMap<NodeId, String>) {
        let own = self.context.own.id();
        let mut surveys = Surveys::new(lost.iter().copied().map(NodeId).collect());
        surveys.backups = backups.cloned().unwrap_or_default();
        let mut failed = BTreeMap::new();
        // Each survey may name further nodes. Every node is asked once, so this ends.
        let mut next = BTreeMap::from([(own, String::new())]);
        while !next.is_empty() {
            let requests =
                next.iter().map(|(node, address)| self.survey_node(*node, address, lost));
            for (node, surveyed) in next.keys().zip(join_all(requests).await) {
                match surveyed {
                    Ok(survey) => surveys.add(survey),
                    Err(problem) => drop(failed.insert(*node, problem)),
                }
            }
            next = surveys.members(records);
            next.retain(|node, _| !surveys.nodes.contains_key(node) && !failed.contains_key(node));
        }
        let members = surveys.members(records);
        failed.retain(|node, _| members.contains_key(node) || *node == own);
        (surveys, failed)
    }

    /// Surveys all nodes that are not `lost`. If `is_first`, checks that a recovery may begin.
    async fn survey(
        &self,
        lost: &[u64],
        backups: Option<&v1::RecoveryBackups>,
        records: Arc<Records>,
        is_first: bool,
    ) -> Result<RoundState, String> {
        let (surveys, failed) = self.survey_all(lost, backups, &records).await;
        if let Some(NodeId(node)) = surveys.nodes.keys().find(|node| surveys.gone().contains(node))
        {
            return Err(format!(
                "node {node} is declared lost, but it is responding; leave it out of --lost, or \
                 stop it permanently and ask a remaining node"
            ));
        }
        if let Some((NodeId(node), problem)) = failed.first_key_value() {
            // The remedy must not repeat a mistyped ID, but the missing node may know more nodes.
            if let (true, Some(NodeId(unknown))) = (is_first, surveys.unknown_lost_node()) {
                return Err(format!(
                    "no responding node knows node {unknown}, and node {node} does not take part \
                     ({problem}); check --lost, or start node {node}"
                ));
            }
            let all = surveys.lost.iter().chain(failed.keys()).copied().collect();
            return Err(format!(
                "every remaining node must take part, but node {node} does not ({problem}); start \
                 it, or if it is permanently lost as well, use --lost {}",
                listed(&all)
            ));
        }
        if is_first {
            surveys.check(self.downtime_min)?;
        }
        let inventory = Inventory::of(&records, &surveys)?;
        Ok(RoundState { records, surveys, inventory })
    }

    async fn survey_node(
        &self,
        node: NodeId,
        address: &str,
        lost: &[u64],
    ) -> Result<NodeSurvey, String> {
        let mut problem = "it does not respond".to_owned();
        let attempts = async {
            for _ in 0..SURVEY_ATTEMPTS {
                let step = Step::Survey(SurveyStep { lost_node_ids: lost.to_vec() });
                match self.participant.send_step(node, address, step).await {
                    Ok(response) => return response.survey,
                    Err(error) => problem = error,
                }
                sleep(PAUSE).await;
            }
            None
        };
        let survey = timeout(SURVEY_TIMEOUT, attempts).await.ok().flatten();
        survey.ok_or(problem)
    }

    /// Executes a step on each node concurrently, and waits for all of them.
    async fn execute(
        &self,
        surveys: &Surveys,
        steps: impl IntoIterator<Item = (NodeId, Step)>,
    ) -> Result<(), String> {
        let executed = steps.into_iter().map(|(node, step)| async move {
            let described = surveys.nodes.get(&node).and_then(|survey| survey.node.as_ref());
            let address = described.map_or("", |described| &described.peer_address);
            let response = self.participant.send_step(node, address, step).await;
            let response = response.map_err(|problem| format!("node {}: {problem}", node.0))?;
            match response.results.iter().find(|result| result.outcome() != Outcome::Done) {
                Some(one) => {
                    Err(format!("range {} on node {}: {}", one.range_id, node.0, one.problem))
                }
                None => Ok(()),
            }
        });
        let executed: Vec<_> = executed.collect();
        join_all(executed).await.into_iter().collect()
    }
}

impl RecoveryRun<'_> {
    /// Takes steps until the nodes are released or the plan is worse. The deadline bounds the loop.
    async fn finish(&mut self) -> Result<v1::RecoverResponse, String> {
        let coordinator = self.coordinator;
        let _guard = coordinator.recovery_lock.lock().await;
        loop {
            let records = self.read_system_range().await;
            self.activity = "surveying the remaining nodes".into();
            let lost = &self.confirmed.lost_node_ids;
            let saved = self.confirmed.backups.as_ref();
            let round = coordinator.survey(lost, saved, records, self.attempt.is_none()).await?;
            let now = plan(&round.records, &round.surveys, &round.inventory);
            if is_worse(&now, &self.confirmed) {
                return Ok(v1::RecoverResponse { worse: true, plan: Some(now), ..<_>::default() });
            }
            backups::check(&now, self.without_survivor)?;
            check_survivors(&now, self.without_survivor)?;
            self.note(&now);
            stall_point("recovery takes a step").await;
            if self.take_step(&round, &now).await? {
                let ranges = self.take_done(&round.inventory);
                let silent_ms = self.confirmed.silent_ms;
                let plan = Some(v1::RecoveryPlan { ranges, silent_ms, unfinished: false, ..now });
                let warnings = std::mem::take(&mut self.warnings).into_iter().collect();
                return Ok(v1::RecoverResponse { plan, warnings, ..<_>::default() });
            }
        }
    }

    /// Keeps the last state of each range from before it was forced or created.
    fn note(&mut self, now: &v1::RecoveryPlan) {
        use v1::RecoveryAction::{Fill, Force, Recreate};
        for range in &now.ranges {
            let known = self.done.get(&range.range_id).map(v1::RangeRecovery::action);
            let replaces = match range.action() {
                Force => true,
                Recreate | Fill => known != Some(Recreate),
                _ => known.is_none(),
            };
            if replaces {
                self.done.insert(range.range_id, reported(range, &self.confirmed));
            }
        }
    }

    /// Returns the ranges that needed recovery, with their final spans.
    fn take_done(&mut self, inventory: &Inventory) -> Vec<v1::RangeRecovery> {
        let done = inventory.ranges().filter_map(|(_, range, _)| {
            Some(v1::RangeRecovery { end: range.end, ..self.done.remove(&range.id)? })
        });
        let mut done: Vec<_> = done.collect();
        done.sort_by_key(|range| range.range_id);
        done
    }

    /// Reads range 0 once it is available. Until then, returns this node's copy.
    async fn read_system_range(&mut self) -> Arc<Records> {
        let Context { system_range, metadata_watcher, .. } = &*self.coordinator.context;
        let mut timeouts = Backoff::new(READ_MIN, ACCESS_TIMEOUT);
        while self.reads_system_range {
            let deadline = self.deadline.min(Deadline::after(timeouts.advance()));
            let read =
                async { system_range.store()?.records(ReadLevel::Linearizable, deadline).await };
            match read.await {
                Ok(records) => {
                    metadata_watcher.publish(&records);
                    return Arc::new(records);
                }
                Err(error) => self.activity = format!("reading the system range ({error})"),
            }
            sleep(PAUSE).await;
        }
        system_range.load()
    }

    /// Takes the next step. Returns whether it was the last one.
    async fn take_step(
        &mut self,
        round: &RoundState,
        plan: &v1::RecoveryPlan,
    ) -> Result<bool, String> {
        let step = recovery_step(&RecoveryView {
            attempt: self.attempt,
            nodes: &round.surveys.node_fences(),
            ranges: &backups::without_outdated(&round.inventory, plan),
            has_read_system_range: self.reads_system_range,
        });
        let unsettled = round.inventory.unsettled(&round.surveys, &self.forced);
        match step {
            RecoveryStep::Stop => return Err("another recovery has taken over".into()),
            RecoveryStep::Fence { attempt, nodes, held } => {
                self.fence(&round.surveys, attempt, &nodes, &held).await?;
            }
            RecoveryStep::Read => self.reads_system_range = true,
            RecoveryStep::Force(survivors) => self.force(round, &survivors).await?,
            // These steps abandon the children of splits that are still empty.
            RecoveryStep::Discard(_) | RecoveryStep::Recreate(_) | RecoveryStep::RepairMetadata
                if self.reads_system_range && !unsettled.is_empty() =>
            {
                self.force(round, &unsettled).await?;
            }
            RecoveryStep::Discard(replicas) => self.discard(&round.surveys, &replicas).await?,
            RecoveryStep::Recreate(ranges) => self.recreate(round, &ranges).await?,
            RecoveryStep::RepairMetadata => return self.repair_metadata(round).await,
        }
        Ok(false)
    }

    async fn fence(
        &mut self,
        surveys: &Surveys,
        attempt: u64,
        nodes: &BTreeSet<NodeId>,
        held: &BTreeSet<RangeId>,
    ) -> Result<(), String> {
        self.activity = "fencing the remaining nodes".into();
        // Range 0 may be among the ranges that are held from now on.
        (self.attempt, self.reads_system_range) = (Some(attempt), false);
        let fence = RecoveryFence {
            attempt,
            coordinator_node_id: self.coordinator.context.own.id().0,
            lost_node_ids: surveys.lost.iter().map(|node| node.0).collect(),
            started_at_ms: surveys.started_at_ms().unwrap_or_else(|| surveys.wall_ms()),
            plan: surveys.next_notes().encode_to_vec().into(),
            held_range_ids: held.iter().map(|range| range.0).collect(),
        };
        let lost = listed(&surveys.lost);
        tracing::warn!(lost, attempt, ranges = held.len(), "coordinating a recovery");
        let steps = nodes.iter().map(|node| (*node, Step::Fence(fence.clone())));
        self.coordinator.execute(surveys, steps.collect::<Vec<_>>()).await
    }

    async fn force(
        &mut self,
        round: &RoundState,
        survivors: &[(RangeId, Survivor)],
    ) -> Result<(), String> {
        self.activity = "rebuilding ranges from their survivors".into();
        stall_point("recovery forces ranges").await;
        let starting_points = StartingPoints::of(round);
        let mut by_node: BTreeMap<NodeId, Vec<ForcedRange>> = BTreeMap::new();
        let divided = round.inventory.divided();
        let all = round.inventory.kept.values();
        let superseded =
            all.filter(|it| backups::is_superseded(it, &round.surveys, &round.inventory));
        let superseded: BTreeSet<_> = superseded.flat_map(|listed| listed.ranges.keys()).collect();
        for (range, Survivor { node, replica, last }) in survivors {
            let shape = divided.get(range).map(|range| (range.epoch, range.start, range.end));
            let (epoch, start, end) = shape.unwrap_or_default();
            by_node.entry(*node).or_default().push(ForcedRange {
                range_id: range.0,
                replica_id: replica.0,
                last: Some(EntryId { term: last.term, leader: last.leader, index: last.index }),
                term: starting_points.term(*range),
                floor: starting_points.floor(*range, true),
                outdates_leases: round.surveys.cluster_version() >= STALE_LEASES
                    && *range != SYSTEM_RANGE
                    && self.done.get(&range.0).is_none_or(|done| !done.lossless),
                suspended: superseded.contains(range),
                epoch,
                start,
                end,
            });
        }
        let attempt = self.attempt.unwrap_or(0);
        let step = |(node, ranges)| (node, Step::Force(ForceStep { attempt, ranges }));
        let steps: Vec<_> = by_node.into_iter().map(step).collect();
        self.coordinator.execute(&round.surveys, steps).await?;
        self.forced.extend(survivors.iter().map(|(range, _)| *range));
        Ok(())
    }

    async fn discard(
        &mut self,
        surveys: &Surveys,
        replicas: &[(RangeId, NodeId, ReplicaId)],
    ) -> Result<(), String> {
        self.activity = "deleting outdated replicas".into();
        stall_point("recovery discards replicas").await;
        let mut by_node: BTreeMap<NodeId, Vec<RemovedReplica>> = BTreeMap::new();
        for (range, node, replica) in replicas {
            let removed = RemovedReplica { range_id: range.0, replica_id: replica.0 };
            by_node.entry(*node).or_default().push(removed);
        }
        let attempt = self.attempt.unwrap_or(0);
        let step = |(node, replicas)| (node, Step::Discard(DiscardStep { attempt, replicas }));
        let steps: Vec<_> = by_node.into_iter().map(step).collect();
        self.coordinator.execute(surveys, steps).await
    }

    /// Allocates replica IDs in range 0, and creates as many of `ranges` as one transaction allows.
    async fn recreate(&mut self, round: &RoundState, ranges: &[RangeId]) -> Result<(), String> {
        self.activity = "creating ranges without a survivor".into();
        let RoundState { records, surveys, inventory } = round;
        if let Some((name, cancellation)) = mend::cancellation(records, inventory, ranges) {
            self.warnings.insert(format!(
                "keyspace {name:?} has lost a range, so its replacement of another one is canceled"
            ));
            self.decide(records, cancellation).await;
            return Ok(());
        }
        let mut transaction = Transaction::new(records);
        let mut next = mend::raised(&transaction.cluster, surveys).next_replica_id;
        let starting_points = StartingPoints::of(round);
        let cluster = Bytes::copy_from_slice(&self.coordinator.context.own.cluster().to_bytes());
        let hosts: Vec<NodeId> = surveys.nodes.keys().copied().collect();
        let mut missing: Vec<_> = inventory.ranges().collect();
        missing.retain(|(_, range, _)| ranges.contains(&RangeId(range.id)));
        missing.truncate(OPERATIONS_MAX);
        let mut by_node: BTreeMap<NodeId, Vec<EmptyRange>> = BTreeMap::new();
        for ((listed, range, _), node) in missing.into_iter().zip(hosts.iter().cycle()) {
            let id = RangeId(range.id);
            let is_filled = self.without_survivor == v1::WithoutSurvivor::Suspended;
            if is_filled && !listed.keyspace.suspended {
                transaction.steps.push(put_step(layout::unfilled_key(id), Vec::new()));
            } else if is_filled {
                self.warnings.insert(format!(
                    "keyspace {:?} is suspended, so its lost ranges are empty and were not \
                     restored; restore the whole keyspace instead",
                    listed.keyspace.name
                ));
            }
            let replicas = vec![v1::Replica { id: next, node_id: node.0, voter: true }];
            next += 1;
            let range = v1::Range { replicas, leader_node_id: 0, ..range.clone() };
            let keyspaces = slice::from_ref(&listed.keyspace);
            by_node.entry(*node).or_default().push(EmptyRange {
                descriptor: descriptors(&cluster, keyspaces, &[range], *node).pop(),
                term: starting_points.term(id),
                floor: starting_points.floor(id, is_filled),
                outdates_leases: surveys.cluster_version() >= STALE_LEASES,
                suspended: is_filled || listed.keyspace.suspended,
            });
        }
        transaction.cluster.next_replica_id = next;
        if !self.decide(records, transaction).await {
            return Ok(());
        }
        let attempt = self.attempt.unwrap_or(0);
        let step = |(node, ranges)| (node, Step::CreateEmpty(CreateEmptyStep { attempt, ranges }));
        let steps: Vec<_> = by_node.into_iter().map(step).collect();
        self.coordinator.execute(surveys, steps).await
    }

    /// Writes one transaction, or releases the nodes. Returns whether they are released.
    async fn repair_metadata(&mut self, round: &RoundState) -> Result<bool, String> {
        self.activity = "updating the system range".into();
        let RoundState { records, surveys, inventory } = round;
        let mending = MetadataRepair::new(records, surveys, inventory);
        self.warnings.extend(mending.warnings.iter().cloned());
        if let Some(transaction) = mending.next_transaction() {
            self.decide(records, transaction).await;
            return Ok(false);
        }
        if !self.has_mended {
            let mut key = [0; AUTH_TOKEN_KEY_BYTES];
            self.coordinator.context.entropy.fill(&mut key);
            let last = mend::last_transaction(records, surveys, Bytes::copy_from_slice(&key));
            self.has_mended = self.decide(records, last).await;
            return Ok(false);
        }
        // A leader carries out the moves in its node's copy, whose positions may be in use again.
        let mended = revision_of(records.cluster.as_ref());
        if let Some(behind) = surveys.nodes.values().find(|node| node.records_revision < mended) {
            self.activity = format!("waiting for node {} to read the system range", behind.node_id);
            sleep(PAUSE).await;
            return Ok(false);
        }
        self.warnings.extend(mend::remaining_problems(records, surveys, inventory));
        self.activity = "releasing the remaining nodes".into();
        stall_point("recovery releases nodes").await;
        let release = Step::Release(ReleaseStep { attempt: self.attempt.unwrap_or(0) });
        let steps: Vec<_> = surveys.nodes.keys().map(|node| (*node, release.clone())).collect();
        self.coordinator.execute(surveys, steps).await?;
        tracing::warn!(lost = listed(&surveys.lost), "the recovery is finished");
        Ok(true)
    }

    /// Writes a transaction that was derived from `records`, although this node is fenced. Returns
    /// whether it is known to be written. If not, the next round finds what is left to do.
    async fn decide(&mut self, records: &Records, transaction: Transaction) -> bool {
        stall_point("recovery mends range 0").await;
        let Transaction { cluster, compares, steps } = transaction;
        let known = (&cluster, revision_of(records.cluster.as_ref()));
        let (system_range, deadline) = (&self.coordinator.context.system_range, self.deadline);
        let decided =
            async { system_range.store()?.decide(known, compares, steps, deadline).await };
        match decided.await {
            Ok(is_written) => is_written,
            Err(error) => {
                self.activity = format!("updating the system range ({error})");
                sleep(PAUSE).await;
                false
            }
        }
    }
}

/// The terms and revisions at which rebuilt ranges continue.
struct StartingPoints {
    terms: BTreeMap<RangeId, u64>,
    revisions: BTreeMap<RangeId, u64>,
    kinds: BTreeMap<RangeId, KeyspaceKind>,
    wall: Duration,
}

impl StartingPoints {
    fn of(RoundState { records, surveys, inventory }: &RoundState) -> Self {
        let mut terms = surveys.seen_terms();
        for (id, known) in &records.ranges {
            let published = known.value.range.as_ref().map_or(0, |range| range.membership_term);
            let term = terms.entry(*id).or_default();
            *term = published.max(*term);
        }
        let mut revisions = surveys.seen_revisions();
        // The keys of a range may have had their revisions in any range that they belonged to.
        for listed in inventory.kept.values().filter(|listed| listed.has_split) {
            let all = listed.ranges.keys().chain(&listed.leftovers);
            let highest = all.filter_map(|id| revisions.get(id)).max().copied().unwrap_or(0);
            revisions.extend(listed.ranges.keys().map(|id| (*id, highest)));
        }
        let ranges = inventory.ranges();
        let kinds = ranges.map(|(of, range, _)| (RangeId(range.id), of.keyspace.kind().into()));
        let wall = Duration::from_millis(surveys.wall_ms());
        Self { terms, revisions, kinds: kinds.collect(), wall }
    }

    fn term(&self, range: RangeId) -> u64 {
        self.terms.get(&range).copied().unwrap_or(0).saturating_add(TERM_MARGIN)
    }

    /// Returns a revision that the lost replicas have not reached. If nothing shows their progress,
    /// it returns the floor of a native keyspace, which is the higher one.
    fn floor(&self, range: RangeId, has_data: bool) -> u64 {
        let seen = self.revisions.get(&range).copied().unwrap_or(0);
        let kind = self.kinds.get(&range).copied().filter(|_| has_data || seen > 0);
        revision_floor(kind.unwrap_or(KeyspaceKind::Native), self.wall, seen)
    }
}
