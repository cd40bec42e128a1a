//! This node's side of a *recovery*, which rebuilds the ranges (shards) that have permanently lost
//! their Raft majority.
//!
//! Raft cannot change the members of such a range, so that is done outside the protocol, while the
//! range is paused. One node, the *coordinator*, sends the steps to all remaining nodes. Each of
//! its runs has a number, the *attempt*.
//!
//! For example, a range has replicas on nodes 1 to 5, and the operator declares 3, 4 and 5 *lost*:
//! 1. `Survey`: nodes 1 and 2 report the state of their replicas. Node 1 has the newer log.
//! 2. `Fence`: both durably store a *fence*, a record of the attempt, the lost nodes and the ranges
//!    to rebuild. They now reject the lost nodes, and *hold* the range: it exchanges no Raft
//!    messages.
//! 3. `Force`: node 1 makes its replica the only member of the range. If no replica had remained,
//!    `CreateEmpty` would create one without data.
//! 4. `Discard`: node 2 destroys its replica.
//! 5. `Release`: both delete the fence, and the range runs again. The lost nodes stay rejected.
//!
//! Owns: the rules by which a fence is accepted and released.
//! Must never know: how the plan is made.
//! Invariants:
//! * Steps run one at a time, and to their end even if the coordinator stops waiting.
//! * Replicas are forced, created and discarded only behind the fence of the same attempt, so a
//!   late step of an earlier coordinator changes nothing.
//! * Until the release, lost nodes and held ranges are only ever added.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};

use futures_util::stream::{self, StreamExt};
use holdfast_gateway::SeenRevisionsView;
use holdfast_model::{NodeId, RangeId, ReplicaId, millis};
use holdfast_replica::GroupId;
use holdfast_wire::peer::v1::force_result::Outcome;
use holdfast_wire::peer::v1::recover_request::Step;
use holdfast_wire::peer::v1::{
    CreateEmptyStep, DiscardStep, EntryId, ForceResult, ForceStep, HighestIds, NodeSilence,
    NodeSurvey, RecoverRequest, RecoverResponse, RecoveryFence, RecoveryRecord, ShownRevision,
};
use holdfast_wire::v1;

use crate::own_node::NodePhase;
use crate::shared::Context;
use crate::system_range::layout::Records;
use crate::versions::RECOVERY;

/// Maximum number of ranges that one step changes concurrently. They share the disk's syncs.
const RANGES_AT_ONCE: usize = 64;

/// Executes the steps of a recovery on this node, and sends them to others.
pub struct RecoveryParticipant {
    context: Arc<Context>,
    /// The highest revision of each range that this node has returned to its clients.
    shown: OnceLock<SeenRevisionsView>,
    /// Held during a step.
    step_lock: tokio::sync::Mutex<()>,
}

impl RecoveryParticipant {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self {
            context: context.clone(),
            shown: OnceLock::new(),
            step_lock: tokio::sync::Mutex::default(),
        }
    }

    /// Sets the source of the highest revisions that this node has returned to its clients. Later
    /// calls change nothing.
    pub fn attach(&self, shown: SeenRevisionsView) {
        let _ = self.shown.set(shown);
    }

    /// Has `node` execute a step: this node itself, or the one at the peer address `address`, which
    /// need not be in the cluster's list of nodes. The caller sets the timeout.
    ///
    /// # Errors
    /// A text for operators. The step may have been executed, completely or in part.
    pub async fn send_step(
        self: &Arc<Self>,
        node: NodeId,
        address: &str,
        step: Step,
    ) -> Result<RecoverResponse, String> {
        let request = RecoverRequest {
            cluster_id: self.context.own.cluster().to_bytes().to_vec().into(),
            to_node: node.0,
            step: Some(step),
        };
        if node == self.context.own.id() {
            return self.clone().execute(request).await;
        }
        match self.context.transport.recover(address, request)?.await {
            Err(problem) if problem.is_empty() => Err("it runs an older version".into()),
            response => response,
        }
    }

    /// Executes a step on this node.
    pub(crate) async fn execute(
        self: Arc<Self>,
        request: RecoverRequest,
    ) -> Result<RecoverResponse, String> {
        let own = self.context.own.id().0;
        if request.to_node != own {
            return Err(format!("node {own} is responding at its address"));
        }
        if self.context.own.phase() != NodePhase::Serving {
            return Err(format!("the node is {}", self.context.own.phase().name()));
        }
        let step = request.step.ok_or("the node does not know this step; upgrade it")?;
        // A request that is cancelled while it waits here is not executed.
        let (begun, has_begun) = tokio::sync::oneshot::channel();
        let executed = holdfast_runtime::spawn(async move {
            let _guard = self.step_lock.lock().await;
            begun.send(()).map_err(|()| "the coordinator has stopped waiting")?;
            self.take_step(step).await
        });
        let _ = has_begun.await;
        executed.await.map_err(|error| error.to_string())?
    }

    async fn take_step(&self, step: Step) -> Result<RecoverResponse, String> {
        let mut response = RecoverResponse::default();
        match step {
            Step::Survey(step) => response.survey = Some(self.survey(&step.lost_node_ids).await),
            Step::Fence(fence) => {
                let lost = fence.lost_node_ids.clone();
                self.raise_fence(fence).await?;
                response.survey = Some(self.survey(&lost).await);
            }
            Step::Force(step) => response.results = self.force(step).await?,
            Step::CreateEmpty(step) => response.results = self.create_empty(step).await?,
            Step::Discard(step) => self.discard(step).await?,
            Step::Release(step) => self.release(step.attempt).await?,
        }
        Ok(response)
    }

    async fn survey(&self, lost: &[u64]) -> NodeSurvey {
        let mut replicas = self.context.recovering.survey().await;
        let records = self.context.system_range.load();
        for replica in &mut replicas {
            // A replica is distrusted if a consistency check has found that it differs from the
            // others.
            let distrusted = records.distrusted(RangeId(replica.range_id));
            replica.distrusted = distrusted == Some(ReplicaId(replica.replica_id));
        }
        let shown = self.shown.get().map(SeenRevisionsView::all).unwrap_or_default().into_iter();
        let shown = shown.map(|(range, at)| ShownRevision { range_id: range.0, revision: at.0 });
        // The time for which each lost node has been unreachable.
        let downtime = |node: &u64| NodeSilence {
            node_id: *node,
            connected: self.context.transport.is_connected(NodeId(*node)),
            silent_ms: millis(self.context.transport.unheard_for(NodeId(*node))),
        };
        let record = self.context.files.recovery();
        let node_id = self.context.own.id().0;
        let survey = NodeSurvey {
            node_id,
            wall_ms: millis(self.context.clock.wall()),
            cluster_version: self.context.versions.current(),
            newest_version: self.context.versions.newest(),
            replicas,
            shown: shown.collect(),
            map: Some(v1::MapResponse::from(&*self.context.map.load())),
            highest: None,
            silences: lost.iter().map(downtime).collect(),
            fence: record.fence.clone(),
            attempt: record.attempt,
            refused_node_ids: record.refused_node_ids.clone(),
            known: self.context.files.known_nodes(),
            removed: self.context.recovering.removed(),
            node: Some(v1::Node { id: node_id, ..self.context.description.clone() }),
            store_id: self.context.files.store().to_bytes().to_vec().into(),
            users_revision: self.context.roles.revision(),
            records_revision: records.revision,
        };
        NodeSurvey { highest: Some(highest_ids(&survey, &records)), ..survey }
    }

    async fn raise_fence(&self, fence: RecoveryFence) -> Result<(), String> {
        if let Some(problem) = self.context.versions.outdated(RECOVERY) {
            return Err(problem);
        }
        let stored = self.context.files.recovery();
        let next = fenced(&stored, fence, self.context.own.id())?;
        if stored.fence.is_none() {
            let lost = &next.refused_node_ids;
            tracing::warn!(?lost, "a recovery has begun; the lost nodes are permanently refused");
        }
        self.store(next).await?;
        // The transport leaves out the nodes that are refused now.
        self.context.metadata_watcher.connect();
        self.context.recovering.hold().await
    }

    async fn force(&self, step: ForceStep) -> Result<Vec<ForceResult>, String> {
        self.check_held(step.attempt, step.ranges.iter().map(|range| range.range_id))?;
        let forced = step.ranges.into_iter().map(|range| async move {
            result(range.range_id, self.context.recovering.force(range).await)
        });
        Ok(stream::iter(forced).buffered(RANGES_AT_ONCE).collect().await)
    }

    async fn create_empty(&self, step: CreateEmptyStep) -> Result<Vec<ForceResult>, String> {
        let id = |empty: &holdfast_wire::peer::v1::EmptyRange| {
            let range = empty.descriptor.as_ref().and_then(|replica| replica.range.as_ref());
            range.map_or(0, |range| range.id)
        };
        self.check_held(step.attempt, step.ranges.iter().map(id))?;
        let created = step.ranges.into_iter().map(|empty| async move {
            result(id(&empty), self.context.recovering.create_empty(empty).await.map(Some))
        });
        Ok(stream::iter(created).buffered(RANGES_AT_ONCE).collect().await)
    }

    async fn discard(&self, step: DiscardStep) -> Result<(), String> {
        self.check_held(step.attempt, step.replicas.iter().map(|replica| replica.range_id))?;
        let discarded = step.replicas.into_iter().map(|one| {
            let (range, replica) = (RangeId(one.range_id), ReplicaId(one.replica_id));
            self.context.recovering.discard(GroupId { range, replica })
        });
        let discarded = stream::iter(discarded).buffer_unordered(RANGES_AT_ONCE);
        discarded.collect::<Vec<_>>().await.into_iter().collect()
    }

    async fn release(&self, attempt: u64) -> Result<(), String> {
        let Some(next) = released(&self.context.files.recovery(), attempt)? else { return Ok(()) };
        // Restarts the replicas that a failed step has left stopped.
        self.context.recovering.hold().await?;
        self.store(next).await?;
        self.context.recovering.end_hold();
        tracing::info!("the recovery is finished on this node");
        Ok(())
    }

    /// Checks that the fence of `attempt` is stored, and that it holds `ranges`.
    fn check_held(
        &self,
        attempt: u64,
        mut ranges: impl Iterator<Item = u64>,
    ) -> Result<(), String> {
        let record = self.context.files.recovery();
        let fence = record.fence.as_ref().filter(|fence| fence.attempt == attempt);
        let fence = fence.ok_or_else(|| superseded(&record, attempt))?;
        match ranges.find(|range| !fence.held_range_ids.contains(range)) {
            Some(range) => Err(format!("range {range} is not part of the stored plan")),
            None => Ok(()),
        }
    }

    async fn store(&self, record: RecoveryRecord) -> Result<(), String> {
        assert!(self.step_lock.try_lock().is_err(), "the steps of a recovery run one at a time");
        assert_only_grows(&self.context.files.recovery(), &record);
        let files = self.context.files.clone();
        let stored = self.context.pool.run(move || {
            // An older binary would ignore the file, and admit the lost nodes.
            files.raise_version(RECOVERY)?;
            files.store_recovery(record)
        });
        let stored = stored.await.map_err(|error| error.to_string()).and_then(|stored| stored);
        stored.map_err(|problem| format!("cannot store the plan: {problem}"))
    }
}

/// Asserts that a lost node stays refused, and that a fence loses no node or range until its
/// release.
fn assert_only_grows(old: &RecoveryRecord, new: &RecoveryRecord) {
    let keeps = |old: &[u64], new: &[u64]| old.iter().all(|id| new.contains(id));
    assert!(keeps(&old.refused_node_ids, &new.refused_node_ids), "a lost node stays refused");
    if let (Some(old), Some(new)) = (&old.fence, &new.fence) {
        assert!(keeps(&old.lost_node_ids, &new.lost_node_ids), "a fence keeps its lost nodes");
        assert!(keeps(&old.held_range_ids, &new.held_range_ids), "a fence keeps its ranges");
    }
}

/// Returns the record of node `own` with `fence`, or why it refuses that fence.
fn fenced(
    stored: &RecoveryRecord,
    fence: RecoveryFence,
    own: NodeId,
) -> Result<RecoveryRecord, String> {
    let coordinator = fence.coordinator_node_id;
    if stored.refused_node_ids.contains(&coordinator) {
        return Err(format!("node {coordinator} was declared lost by an earlier recovery"));
    }
    if fence.lost_node_ids.contains(&own.0) {
        return Err(format!("node {} is named as lost, but it is responding", own.0));
    }
    let is_repeated = stored.fence.as_ref().is_some_and(|known| {
        (known.attempt, known.coordinator_node_id) == (fence.attempt, coordinator)
    });
    if fence.attempt <= stored.attempt && !is_repeated {
        return Err(superseded(stored, fence.attempt));
    }
    if let Some(known) = &stored.fence {
        let missing = |old: &[u64], new: &[u64]| old.iter().copied().find(|id| !new.contains(id));
        if let Some(node) = missing(&known.lost_node_ids, &fence.lost_node_ids) {
            return Err(format!(
                "an unfinished recovery has already declared node {node} lost; add it to --lost"
            ));
        }
        if let Some(range) = missing(&known.held_range_ids, &fence.held_range_ids) {
            return Err(format!("another recovery has begun on range {range}; run this one again"));
        }
    }
    let refused = stored.refused_node_ids.iter().chain(&fence.lost_node_ids).copied();
    let refused_node_ids = refused.collect::<BTreeSet<_>>().into_iter().collect();
    Ok(RecoveryRecord { refused_node_ids, attempt: fence.attempt, fence: Some(fence) })
}

/// Returns the record after the release of `attempt`; `None` if it is released already.
fn released(stored: &RecoveryRecord, attempt: u64) -> Result<Option<RecoveryRecord>, String> {
    match &stored.fence {
        None if stored.attempt > attempt => Ok(None),
        Some(fence) if fence.attempt == attempt => Ok(Some(RecoveryRecord {
            refused_node_ids: stored.refused_node_ids.clone(),
            attempt: attempt.saturating_add(1),
            fence: None,
        })),
        _ => Err(superseded(stored, attempt)),
    }
}

fn superseded(stored: &RecoveryRecord, attempt: u64) -> String {
    match &stored.fence {
        Some(fence) if fence.attempt >= attempt => format!(
            "node {} is coordinating another recovery; wait for it, or run this one again",
            fence.coordinator_node_id
        ),
        None if stored.attempt >= attempt => "another recovery has finished meanwhile".into(),
        _ => "the node has not stored the plan of this recovery; run it again".into(),
    }
}

fn result(range_id: u64, done: Result<Option<EntryId>, String>) -> ForceResult {
    let (outcome, membership, problem) = match done {
        Ok(Some(membership)) => (Outcome::Done, Some(membership), String::new()),
        Ok(None) => (Outcome::LogChanged, None, "the log of the replica has changed".into()),
        Err(problem) => (Outcome::Unspecified, None, problem),
    };
    ForceResult { range_id, outcome: outcome.into(), problem, membership }
}

/// Returns the highest IDs in a survey and in the node's copy of range 0.
fn highest_ids(survey: &NodeSurvey, records: &Records) -> HighestIds {
    let mut ids = HighestIds::default();
    if let Some(cluster) = records.cluster.as_ref().map(|cluster| &cluster.value) {
        ids.node_id = cluster.next_node_id.saturating_sub(1);
        ids.range_id = cluster.next_range_id.saturating_sub(1);
        ids.replica_id = cluster.next_replica_id.saturating_sub(1);
        ids.keyspace_id = cluster.next_keyspace_id.saturating_sub(1);
    }
    let map = survey.map.iter();
    let created = survey.replicas.iter().filter_map(|one| one.descriptor.as_ref()?.range.as_ref());
    let mapped = map.clone().flat_map(|map| &map.ranges);
    let planned = mapped.clone().filter_map(|range| range.child.as_deref());
    let ranges: Vec<&v1::Range> = mapped.chain(planned).chain(created).collect();
    let logged = survey.replicas.iter().filter_map(|one| one.membership.as_ref());
    let members = ranges.iter().flat_map(|range| &range.replicas);
    for member in members.chain(logged.flat_map(|membership| &membership.members)) {
        ids.replica_id = ids.replica_id.max(member.id);
        ids.node_id = ids.node_id.max(member.node_id);
    }
    for range in ranges {
        ids.range_id = ids.range_id.max(range.id);
        ids.keyspace_id = ids.keyspace_id.max(range.keyspace_id);
    }
    let here = survey.replicas.iter().map(|one| (one.range_id, one.replica_id));
    let removed = survey.removed.iter().map(|one| (one.range_id, one.replica_id));
    for (range, replica) in here.chain(removed) {
        ids.range_id = ids.range_id.max(range);
        ids.replica_id = ids.replica_id.max(replica);
    }
    let keyspaces = map.clone().flat_map(|map| &map.keyspaces).map(|keyspace| keyspace.id);
    ids.keyspace_id = keyspaces.fold(ids.keyspace_id, u64::max);
    let nodes = map.flat_map(|map| &map.nodes).map(|node| node.id);
    let nodes = nodes.chain(survey.known.iter().map(|node| node.node_id));
    let nodes = nodes.chain(survey.refused_node_ids.iter().copied());
    ids.node_id = nodes.fold(ids.node_id.max(survey.node_id), u64::max);
    ids
}

#[cfg(test)]
mod tests {
    use holdfast_wire::peer::v1::{ReplicaSurvey, SurveyedMembership};
    use holdfast_wire::system::v1::{KnownNode, RemovedReplica};

    use super::*;

    const OWN: NodeId = NodeId(1);

    fn fence(attempt: u64, coordinator: u64, lost: &[u64], held: &[u64]) -> RecoveryFence {
        RecoveryFence {
            attempt,
            coordinator_node_id: coordinator,
            lost_node_ids: lost.to_vec(),
            held_range_ids: held.to_vec(),
            ..RecoveryFence::default()
        }
    }

    #[test]
    fn a_fence_is_replaced_only_by_a_later_one_that_contains_it() {
        let stored = fenced(&RecoveryRecord::default(), fence(2, 1, &[4, 5], &[7]), OWN).unwrap();
        let accepts = |fence| fenced(&stored, fence, OWN).is_ok();
        assert!(accepts(fence(2, 1, &[4, 5], &[7, 8])), "its coordinator may extend it");
        assert!(accepts(fence(3, 2, &[3, 4, 5], &[7])));
        assert!(!accepts(fence(1, 1, &[4, 5], &[7])), "it is late");
        assert!(!accepts(fence(2, 2, &[4, 5], &[7])), "two coordinators have one attempt");
        assert!(!accepts(fence(3, 2, &[4], &[7])), "it leaves out a lost node");
        assert!(!accepts(fence(3, 2, &[4, 5], &[])), "it leaves out a held range");
        assert!(!accepts(fence(3, 4, &[4, 5], &[7])), "a lost node coordinates it");
        assert!(!accepts(fence(3, 2, &[1, 4, 5], &[7])), "it names this node");
    }

    #[test]
    fn a_release_keeps_the_refusals_and_refuses_late_fences() {
        let stored = fenced(&RecoveryRecord::default(), fence(2, 1, &[5, 4], &[7]), OWN).unwrap();
        assert!(released(&stored, 1).is_err() && released(&stored, 3).is_err());
        let after = released(&stored, 2).unwrap().unwrap();
        assert_eq!((&after.refused_node_ids, &after.fence), (&vec![4, 5], &None));
        assert_eq!(released(&after, 2), Ok(None));
        for late in [fence(2, 1, &[4, 5], &[7]), fence(3, 2, &[4, 5], &[7])] {
            assert!(fenced(&after, late, OWN).is_err());
        }
        let next = fenced(&after, fence(4, 1, &[3], &[]), OWN).unwrap();
        assert_eq!(next.refused_node_ids, [3, 4, 5]);
    }

    #[test]
    fn the_highest_ids_include_those_that_range_0_has_forgotten() {
        let members = vec![v1::Replica { id: 1_050, node_id: 8, voter: false }];
        let membership = Some(SurveyedMembership { members, ..SurveyedMembership::default() });
        let replica = ReplicaSurvey { range_id: 9, membership, ..ReplicaSurvey::default() };
        let keyspaces = vec![v1::Keyspace { id: 6, ..v1::Keyspace::default() }];
        let mut survey = NodeSurvey {
            replicas: vec![replica],
            map: Some(v1::MapResponse { keyspaces, ..v1::MapResponse::default() }),
            ..NodeSurvey::default()
        };
        let ids = |survey: &NodeSurvey| {
            let ids = highest_ids(survey, &Records::default());
            [ids.node_id, ids.range_id, ids.replica_id, ids.keyspace_id]
        };
        assert_eq!(ids(&survey), [8, 9, 1_050, 6]);
        survey.removed.push(RemovedReplica { range_id: 20, replica_id: 1_070 });
        survey.known.push(KnownNode { node_id: 11, ..KnownNode::default() });
        assert_eq!(ids(&survey), [11, 20, 1_070, 6]);
    }
}
