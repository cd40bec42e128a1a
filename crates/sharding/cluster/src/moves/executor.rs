//! The executor of moves: adds and removes the replicas of the ranges (shards) that this node
//! leads.
//!
//! A *move* is a planned change of a range's replicas, such as "add one on node 4, remove the one
//! on node 1". The planner stores it in range 0, which holds the cluster's metadata. That move
//! takes these steps: create an empty replica on node 4, add it as a learner, wait until it has
//! caught up, change the voters, and record that the old replica may be destroyed.
//!
//! The progress of a move is not stored. [`holdfast_placement::step()`] chooses each step by
//! comparing the range's Raft membership with its *records* in range 0 (`RangeRecords`): the move,
//! and the node and state of each replica. So a step that fails is simply chosen again.
//!
//! This module executes the step on a [`LocalRange`], a range that is led here. The steps `Idle`
//! (nothing to do) and `Wait` (blocked for now) change nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_gateway::api::ApiError;
use holdfast_kv::LogPosition;
use holdfast_model::{LogIndex, RangeId, ReplicaId};
use holdfast_placement::{Membership, MoveInputs, MoveStep, Peer, RangeRecords, step};
use holdfast_replica::HostedReplica;

use super::local_range::{LocalRange, MoveCache};
use super::waits::MoveWaitReasons;
use crate::control::{ControlLoop, TICK, TaskPool, Trigger};
use crate::own_node::NodePhase;
use crate::shared::Context;
use crate::shared::rounds::progress;
use crate::system_range::layout;

/// Pause of a range whose last step has failed.
const RETRY: Duration = Duration::from_secs(1);

/// The state of a range that this node leads, with everything that its next step depends on.
#[derive(Clone, Debug)]
pub(super) struct LeaderView {
    /// The replica that leads.
    pub(super) replica: ReplicaId,
    /// The log position of the latest membership. Every change is conditional on it.
    pub(super) position: LogPosition,
    /// The latest membership in the log.
    pub(super) membership: Membership,
    /// Whether that entry is committed.
    pub(super) is_committed: bool,
    /// The range's records in this node's copy of range 0.
    pub(super) copy: RangeRecords,
    /// The other replicas, those to add included.
    pub(super) peers: BTreeMap<ReplicaId, Peer>,
    /// The log index that a new replica must have reached to count as caught up. It is the commit
    /// index of a second ago, or a lower one for a slow replica that keeps pace with the log.
    pub(super) committed_before: LogIndex,
    /// Whether this node may send one more snapshot.
    pub(super) has_slot: bool,
}

impl LeaderView {
    /// Chooses the next step. `present` has the range's current records, read from range 0 itself,
    /// once a first call has asked for them with [`MoveStep::Read`].
    fn next(&self, present: Option<&RangeRecords>) -> MoveStep {
        step(&MoveInputs {
            replica: self.replica,
            membership: &self.membership,
            is_committed: self.is_committed,
            copy: &self.copy,
            present,
            peers: &self.peers,
            committed_before: self.committed_before,
            has_slot: self.has_slot,
        })
    }
}

/// Takes the next step of a range, and returns it; `None` if the range is not led here any more.
///
/// # Errors
/// The step was not taken, or its outcome is unknown: retry.
async fn advance(range: &LocalRange) -> Result<Option<MoveStep>, ApiError> {
    let Some(view) = range.view() else { return Ok(None) };
    let next = match view.next(None) {
        // The view may be older than these records. That is safe, because every change is
        // conditional on the membership's log position.
        MoveStep::Read => {
            // A simulation may pause the task at a stall point.
            holdfast_runtime::stall_point("mover reads the records").await;
            view.next(Some(&range.read().await?))
        }
        next => next,
    };
    if !matches!(next, MoveStep::Idle | MoveStep::Wait(_) | MoveStep::Read) {
        holdfast_runtime::stall_point("mover takes a step").await;
    }
    let replica = &range.hosted.replica;
    // Raft refuses each change unless the latest membership is still the one at this position.
    let at = view.position;
    let refused = |error: holdfast_replica::Error| ApiError::FailedPrecondition(error.to_string());
    match next.clone() {
        MoveStep::Idle | MoveStep::Wait(_) | MoveStep::Read => Ok(()),
        // Ends a joint consensus, so that only the new voters remain.
        MoveStep::Finish(_) => replica.finish_joint(at).await.map_err(refused),
        // A *fence* proposes the same voters again. That gives the membership a new log position,
        // so changes that were planned on the old one are refused.
        MoveStep::Fence(voters) | MoveStep::ChangeVoters(voters) => {
            replica.change_voters(voters, at).await.map_err(refused)
        }
        MoveStep::AddLearners(learners) => {
            replica.add_learners(learners, at).await.map_err(refused)
        }
        MoveStep::RemoveLearner(learner) => {
            replica.remove_learner(learner, at).await.map_err(refused)
        }
        MoveStep::TransferLeadership(to) => range.transfer_leadership(to).await,
        // Creates empty replicas on their nodes, to be added as learners.
        MoveStep::Create(replicas) => range.create(replicas).await,
        // Records in range 0 that the replica was removed, so that its node destroys it.
        MoveStep::MarkRemoved(replica) => range.mark_removed(replica, at.index).await,
        MoveStep::EndMove => range.end_move().await,
    }?;
    // `sometimes!` records that a simulation has reached a rare state.
    match next {
        MoveStep::ChangeVoters(_) => holdfast_env::sometimes!(VOTERS_CHANGED),
        MoveStep::Finish(_) => holdfast_env::sometimes!(JOINT_FINISHED_BY_ANOTHER),
        MoveStep::TransferLeadership(_) => holdfast_env::sometimes!(LEADER_LEFT),
        _ => {}
    }
    Ok(Some(next))
}

/// The loop that takes the steps of moves for the ranges that this node leads.
pub(crate) struct MoveExecutor {
    context: Arc<Context>,
    /// The reasons why ranges wait, for `cluster status`.
    waits: Arc<MoveWaitReasons>,
    /// The steps in progress. Each returns whether its range has nothing more to do.
    tasks: TaskPool<RangeId, bool>,
    /// Whether tasks were running after the previous pass.
    had_tasks: bool,
    /// Whether all tasks that have finished since then left nothing to do.
    are_all_idle: bool,
    /// The state that each range's move keeps between its steps, in memory only.
    caches: BTreeMap<RangeId, Arc<MoveCache>>,
    /// This node's copy of range 0 at the previous pass, and the same records grouped by range.
    known: Arc<layout::Records>,
    copies: BTreeMap<RangeId, RangeRecords>,
}

impl MoveExecutor {
    pub(crate) fn new(context: &Arc<Context>, waits: &Arc<MoveWaitReasons>) -> Self {
        Self {
            context: context.clone(),
            waits: waits.clone(),
            tasks: TaskPool::new(),
            had_tasks: false,
            are_all_idle: true,
            caches: BTreeMap::new(),
            known: Arc::default(),
            copies: BTreeMap::new(),
        }
    }

    /// Starts a task for the next step of each range that this node leads. A range that had nothing
    /// to do is skipped until something has changed.
    fn start_tasks(&mut self) {
        let records = self.context.system_range.load();
        if !Arc::ptr_eq(&records, &self.known) {
            self.copies = records.by_range();
            self.known = records;
        }
        let leading = self.movable(&self.known);
        self.caches.retain(|range, _| leading.contains_key(range));
        let reasons = self.caches.iter().filter_map(|(id, cache)| Some((*id, cache.reason()?)));
        self.waits.set_moving(reasons.collect());
        let lasting = self.caches.iter();
        let lasting = lasting.filter_map(|(id, cache)| Some((*id, cache.lasting_problem()?)));
        self.waits.set_failing(lasting.collect());
        let unknown = RangeRecords::default();
        for (id, hosted) in leading {
            let cache = self.caches.entry(id).or_default();
            let copy = self.copies.get(&id).unwrap_or(&unknown);
            if self.tasks.running().contains(&id) || cache.is_paused(copy, progress(&hosted)) {
                continue;
            }
            let known = self.known.clone();
            let range = LocalRange::new(&self.context, hosted, known, copy.clone(), cache.clone());
            self.tasks.start(id, run_step(range));
        }
    }

    /// Returns the ranges that are led here; none while replicas cannot move. A leader whose data
    /// has diverged is about to transfer its leadership, and must not add a replica before that.
    fn movable(&self, records: &layout::Records) -> BTreeMap<RangeId, Arc<HostedReplica>> {
        let is_serving = self.context.own.phase() == NodePhase::Serving
            && self.context.own.recoveries().is_some();
        if !is_serving || !records.allows_moves() {
            return BTreeMap::new();
        }
        let hosted = self.context.registry.hosted();
        let is_trusted = |hosted: &HostedReplica| {
            records.distrusted(hosted.group.range) != Some(hosted.group.replica)
        };
        let leading = hosted.iter().filter(|(_, hosted)| hosted.leads() && is_trusted(hosted));
        leading.map(|(range, hosted)| (*range, hosted.clone())).collect()
    }
}

impl ControlLoop for MoveExecutor {
    fn first_trigger(&self) -> Trigger {
        Trigger::Round
    }

    async fn while_waiting(&mut self) {
        self.tasks.drive(|is_idle| self.are_all_idle &= is_idle).await;
    }

    async fn step(&mut self) -> Trigger {
        let are_all_idle = std::mem::replace(&mut self.are_all_idle, true);
        // Without this check, ranges that receive writes would keep triggering passes forever.
        if !(self.had_tasks && are_all_idle && self.tasks.running().is_empty()) {
            self.start_tasks();
        }
        self.had_tasks = !self.tasks.running().is_empty();
        // A range that has taken a step may have more to do.
        if self.had_tasks { Trigger::Tick(TICK) } else { Trigger::Round }
    }
}

/// Takes the next step of a range. Returns whether it leaves nothing for another pass.
async fn run_step(mut range: LocalRange) -> bool {
    range.ask_hosts().await;
    let stepped = advance(&range).await;
    // Another pass is needed to report that the range no longer waits.
    let was_held_up = range.is_blocked();
    range.remember(&stepped);
    drop(range);
    if stepped.is_err() {
        holdfast_runtime::sleep(RETRY).await;
    }
    matches!(stepped, Ok(Some(MoveStep::Idle))) && !was_held_up
}
