//! Executes the steps of a replica move for one range (shard) that this node leads.
//!
//! A *move* adds and removes replicas of the range. It is planned in range 0, the shard that stores
//! the cluster's metadata. A loop on the leader, the *executor*, runs it step by step. This module
//! connects that loop to the Raft group, to the nodes of the new replicas, and to range 0.
//!
//! For example, to move a replica from node 3 to node 4, the leader has node 4 create an empty
//! replica, and adds that as a learner. Once it has caught up, the leader changes the voters. It
//! then marks the old replica as removed in range 0, and deletes the move there. If node 4 lacks
//! disk space, the move waits, and operators see that `Reason` in the status of moves.
//!
//! A range's *records* (`RangeRecords`) are its planned move, and for each replica its node and
//! whether it was removed. A variable called `copy` has them from this node's cache of range 0,
//! which may lag. So a write to range 0 is conditional on every record that it was derived from.
//!
//! [`MoveCache`] is not stored: the next leader asks the nodes again. It also lets a range with
//! nothing to do *pause*, so that the executor skips it. The pause is shorter if the range makes
//! *progress*, which means that its leader or its applied log index changes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_env::lock::Mutex;
use holdfast_gateway::api::{ApiError, ReadLevel};
use holdfast_kv::command::{Compare, Delete, TxnOperation, TxnStep};
use holdfast_model::{LogIndex, NodeId, RangeId, ReplicaId};
use holdfast_placement::{
    Membership, MoveStep, Peer, RangeRecords, Reason, ReplicaRecord, disk_space_needed,
};
use holdfast_replica::{HostedReplica, Role};
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::{CreateReplicaRequest, NodeReport};
use holdfast_wire::system::v1::{RangeRecord, ReplicaDescriptor};
use holdfast_wire::v1;
use prost::Message;

use super::executor::LeaderView;
use crate::control::TICK;
use crate::shared::Context;
use crate::shared::cluster_view::FREE_BYTES_UNKNOWN;
use crate::shared::rounds::{IDLE_INTERVAL, ReplicaProgress, progress};
use crate::system_range::convert;
use crate::system_range::layout::{self, forget_plan, may_publish};
use crate::system_range::store::{ACCESS_TIMEOUT, at_revision, put_step};

/// Time a node has to create a replica, per attempt.
const CREATE_TIMEOUT: Duration = Duration::from_secs(20);
/// A new replica has caught up once it has the entries that were committed this long ago, or keeps
/// pace with the log.
const LAG_MAX: Duration = Duration::from_secs(1);

/// Time for which steps must fail before that is reported. Many fail only during a leader change.
const REPORT_AFTER: Duration = Duration::from_secs(5);

/// Time for which a reason to wait is reported. A range that still waits renews it much sooner, so
/// it only expires while a step is in progress.
const REASON_TTL: Duration = Duration::from_secs(3);

/// Pause of a range that had nothing to do, if entries are written to it.
const PAUSE_MIN: Duration = Duration::from_secs(1);
/// Its pause if nothing changes: until an idle node next runs its periodic background tasks.
const PAUSE_MAX: Duration = IDLE_INTERVAL.saturating_sub(TICK);

/// A transaction on range 0: the comparisons that must hold, and its writes.
type Writes = (Vec<Compare>, Vec<TxnStep>);

/// A leader's in-memory state of its range's move. The next leader does not need it.
#[derive(Debug, Default)]
pub(super) struct MoveCache {
    /// The reason why the range waited in its last step, and the time at which that expires.
    reason: Mutex<Option<(Reason, Deadline)>>,
    /// The error of the last step, if it failed, and the time from which it is reported.
    problem: Mutex<Option<(String, Deadline)>>,
    /// Replicas to add whose nodes have confirmed that they exist.
    created: Mutex<BTreeSet<ReplicaId>>,
    /// The recent commit indexes, against which a new replica's log is compared to see if it has
    /// caught up.
    commits: Mutex<CommitHistory>,
    /// The pause after a step that left nothing to do.
    pause: Mutex<Option<Pause>>,
}

/// The pause of a range that had nothing to do. It ends at once if the range's records change.
#[derive(Debug)]
struct Pause {
    /// The records and the progress of the range when its last step began.
    copy: RangeRecords,
    progress: ReplicaProgress,
    /// The end if the range has made progress since.
    end_with_progress: Deadline,
    /// The end if it has not.
    end_without_progress: Deadline,
}

impl MoveCache {
    /// Begins the pause of a range that had nothing to do with these records and this progress.
    fn pause(&self, copy: RangeRecords, progress: ReplicaProgress) {
        let end_with_progress = Deadline::after(PAUSE_MIN);
        let end_without_progress = Deadline::after(PAUSE_MAX);
        *self.pause.lock() =
            Some(Pause { copy, progress, end_with_progress, end_without_progress });
    }

    /// Whether a range with these records and this progress needs no step now.
    pub(super) fn is_paused(&self, copy: &RangeRecords, progress: ReplicaProgress) -> bool {
        self.pause.lock().as_ref().is_some_and(|pause| {
            let end = if pause.progress == progress {
                pause.end_without_progress
            } else {
                pause.end_with_progress
            };
            pause.copy == *copy && !end.has_passed()
        })
    }

    /// Returns the reason why the range waits.
    pub(super) fn reason(&self) -> Option<Reason> {
        let known = *self.reason.lock();
        known.filter(|(_, outdated_at)| !outdated_at.has_passed()).map(|(reason, _)| reason)
    }

    fn set_reason(&self, reason: Option<Reason>) {
        *self.reason.lock() = reason.map(|reason| (reason, Deadline::after(REASON_TTL)));
    }

    /// Records the error of the last step, if it failed. Returns the error if it has changed.
    fn note(&self, problem: Option<String>) -> Option<String> {
        let mut last = self.problem.lock();
        let has_changed = problem.as_ref() != last.as_ref().map(|(known, _)| known);
        let report_at = last.as_ref().map_or_else(|| Deadline::after(REPORT_AFTER), |(_, at)| *at);
        *last = problem.clone().map(|problem| (problem, report_at));
        problem.filter(|_| has_changed)
    }

    /// Returns the last problem if no step has succeeded for a while.
    pub(super) fn lasting_problem(&self) -> Option<String> {
        let problem = self.problem.lock().clone();
        problem.filter(|(_, report_at)| report_at.has_passed()).map(|(problem, _)| problem)
    }

    /// Returns the created replicas that the planned move in `copy` still adds, and forgets the
    /// rest.
    fn created(&self, copy: &RangeRecords) -> BTreeSet<ReplicaId> {
        let mut created = self.created.lock();
        created.retain(|id| {
            copy.planned_move.iter().any(|planned_move| planned_move.add.contains_key(id))
        });
        created.clone()
    }
}

/// The last committed entry at moments of the last two seconds, oldest first.
#[derive(Debug, Default)]
struct CommitHistory(VecDeque<(Duration, LogIndex)>);

impl CommitHistory {
    /// Records the last committed entry, and returns the one of a second ago. As long as that is
    /// unknown, it returns the current one: nothing older can be proven.
    fn note(&mut self, now: Duration, committed: LogIndex) -> LogIndex {
        let age = |noted: Duration| now.saturating_sub(noted);
        self.0.retain(|(noted, _)| age(*noted) < 2 * LAG_MAX);
        self.0.push_back((now, committed));
        let old = self.0.iter().rev().find(|(noted, _)| age(*noted) >= LAG_MAX);
        old.map_or(committed, |(_, index)| *index)
    }
}

/// A range that is led here, for one step.
pub(super) struct LocalRange {
    context: Arc<Context>,
    pub(super) hosted: Arc<HostedReplica>,
    /// This node's copy of range 0.
    known: Arc<layout::Records>,
    /// The records of this range in that copy.
    copy: RangeRecords,
    /// The range's progress before the step.
    progress: ReplicaProgress,
    cache: Arc<MoveCache>,
    /// The reports of the nodes that get a replica next; `None` for an unreachable one.
    reports: BTreeMap<NodeId, Option<NodeReport>>,
    /// Range 0 as it was read for this step.
    present: OnceLock<layout::Records>,
}

impl LocalRange {
    pub(super) fn new(
        context: &Arc<Context>,
        hosted: Arc<HostedReplica>,
        known: Arc<layout::Records>,
        copy: RangeRecords,
        cache: Arc<MoveCache>,
    ) -> Self {
        let (reports, present) = (BTreeMap::new(), OnceLock::new());
        let progress = progress(&hosted);
        Self { context: context.clone(), hosted, known, copy, progress, cache, reports, present }
    }

    /// Whether the range's last step had to wait, or has failed.
    pub(super) fn is_blocked(&self) -> bool {
        let has_waited = self.cache.reason.lock().is_some();
        has_waited || self.cache.problem.lock().is_some()
    }

    /// Remembers why the range waits, or that it has nothing to do, and logs a problem that is new.
    pub(super) fn remember(&self, stepped: &Result<Option<MoveStep>, ApiError>) {
        match stepped {
            Ok(None | Some(MoveStep::Idle)) => self.cache.pause(self.copy.clone(), self.progress),
            _ => *self.cache.pause.lock() = None,
        }
        let reason = match stepped {
            // The first members of a range are not committed at once, and no move waits for that.
            Ok(Some(MoveStep::Wait(Reason::Uncommitted))) if self.copy.planned_move.is_none() => {
                None
            }
            Ok(Some(MoveStep::Wait(reason))) => Some(*reason),
            _ => None,
        };
        self.cache.set_reason(reason);
        if let Some(problem) = self.cache.note(stepped.as_ref().err().map(ToString::to_string)) {
            let range = self.hosted.group.range;
            tracing::info!(%range, problem, "replica move cannot continue yet");
        }
    }

    /// Asks the nodes that get a replica next whether they have a snapshot slot and disk space.
    pub(super) async fn ask_hosts(&mut self) {
        self.reports = self.reports_of_hosts().await;
    }

    async fn reports_of_hosts(&self) -> BTreeMap<NodeId, Option<NodeReport>> {
        let Some(planned_move) = &self.copy.planned_move else { return BTreeMap::new() };
        let membership = self.hosted.replica.membership();
        let is_planned_here =
            membership.position.is_some_and(|at| at.index == planned_move.planned_on);
        let newcomers = planned_move.add.iter().filter(|_| is_planned_here);
        let outside = newcomers.filter(|(id, _)| !membership.members.contains_key(id));
        let hosts: BTreeSet<NodeId> = outside.map(|(_, node)| *node).collect();
        let pending = hosts.into_iter();
        let pending =
            pending.map(|node| async move { (node, self.context.reporter.report_of(node).await) });
        join_all(pending).await.into_iter().collect()
    }

    fn peer(&self, node: NodeId, applied: Option<LogIndex>, is_created: bool) -> Peer {
        let connected_for = self.context.transport.connected_for(node);
        let peer = Peer {
            connected_for,
            applied: applied.unwrap_or_default(),
            is_created,
            ..Peer::default()
        };
        match self.reports.get(&node) {
            None => peer,
            Some(None) => Peer { connected_for: None, ..peer },
            Some(Some(report)) => Peer {
                has_slot: report.free_incoming > 0,
                has_disk_space: has_disk_space(report.room_bytes, self.hosted.stored_bytes()),
                ..peer
            },
        }
    }

    /// Runs a transaction on range 0.
    async fn transact(&self, transaction: Option<Writes>) -> Result<(), ApiError> {
        let changed = || ApiError::FailedPrecondition("the range's metadata has changed".into());
        let (compares, steps) = transaction.ok_or_else(changed)?;
        let deadline = Deadline::after(ACCESS_TIMEOUT);
        let is_written =
            self.context.system_range.store()?.transact(compares, steps, deadline).await?;
        if is_written { Ok(()) } else { Err(changed()) }
    }

    /// Returns the range as its members are now.
    fn range(&self) -> Result<v1::Range, ApiError> {
        let changing = || ApiError::FailedPrecondition("the range's membership is changing".into());
        self.hosted.copy(self.context.own.id()).ok_or_else(changing)
    }

    /// Has `node` create a replica that `range` lists; returns the problem if it has not.
    async fn create_on(
        &self,
        node: NodeId,
        replica: ReplicaId,
        range: v1::Range,
    ) -> Result<(), String> {
        let descriptor = learner_descriptor(&self.hosted.descriptor, range, replica, node);
        let cluster_id = descriptor.cluster_id.clone();
        let request = CreateReplicaRequest { cluster_id, replicas: vec![descriptor], from_node: 0 };
        let creating = self.context.transport.create_replicas(node, request)?;
        // The node continues after a timeout, and the next attempt finds the replica.
        let created = holdfast_runtime::timeout(CREATE_TIMEOUT, creating).await;
        created.unwrap_or_else(|_| Err("the request timed out".into()))
    }

    /// Returns the current state; `None` if this node no longer leads the range.
    pub(super) fn view(&self) -> Option<LeaderView> {
        let status = self.hosted.replica.status();
        let position = status.membership.position.filter(|_| status.role == Role::Leader)?;
        let arriving = self.copy.planned_move.iter().flat_map(|planned_move| &planned_move.add);
        let created = self.cache.created(&self.copy);
        let all = status.membership.members.iter().chain(arriving);
        let others = all.filter(|(id, _)| **id != self.hosted.group.replica);
        let peer = |(id, node): (&ReplicaId, &NodeId)| {
            let matched = status.followers.get(id).copied().flatten();
            (*id, self.peer(*node, matched, created.contains(id)))
        };
        let peers = others.map(peer).collect();
        let committed = status.committed.map_or(LogIndex(0), |position| position.index);
        let now = self.context.clock.monotonic();
        let recent = self.cache.commits.lock().note(now, committed);
        let steady = status.followers.iter().filter(|(id, _)| self.hosted.replica.keeps_pace(**id));
        let committed_before = steady.filter_map(|(_, matched)| *matched).fold(recent, Ord::min);
        Some(LeaderView {
            replica: self.hosted.group.replica,
            position,
            is_committed: status.membership.committed,
            copy: self.copy.clone(),
            peers,
            committed_before,
            has_slot: self.context.transport.free_slots().outgoing > 0,
            membership: Membership {
                position: position.index,
                voters: status.membership.voters,
                members: status.membership.members,
            },
        })
    }

    /// Reads the range's records from range 0, linearizably.
    pub(super) async fn read(&self) -> Result<RangeRecords, ApiError> {
        let store = self.context.system_range.store()?;
        let deadline = Deadline::after(ACCESS_TIMEOUT);
        let records = store.records(ReadLevel::Linearizable, deadline).await?;
        Ok(self.present.get_or_init(|| records).of_range(self.hosted.group.range))
    }

    /// Transfers leadership to a replica.
    pub(super) async fn transfer_leadership(&self, to: ReplicaId) -> Result<(), ApiError> {
        let replica = &self.hosted.replica;
        let host = replica.membership().members.get(&to).copied();
        // Without a host any voter would do, even one that leaves.
        let Some(host) = host else {
            let text = format!("replica {} is no longer a member of the range", to.0);
            return Err(ApiError::FailedPrecondition(text));
        };
        let transferred = replica.transfer_leader(Some(host)).await.map(drop);
        transferred.map_err(|error| ApiError::FailedPrecondition(error.to_string()))
    }

    /// Has the nodes create these replicas, empty. [`Peer::is_created`] is set afterwards.
    pub(super) async fn create(
        &self,
        replicas: BTreeMap<ReplicaId, NodeId>,
    ) -> Result<(), ApiError> {
        let range = with_learners(self.range()?, &replicas);
        let requests = replicas.into_iter().map(|(replica, node)| {
            let creating = self.create_on(node, replica, range.clone());
            async move { (replica, node, creating.await) }
        });
        let mut problems = Vec::new();
        for (replica, node, created) in join_all(requests).await {
            match created {
                Ok(()) => drop(self.cache.created.lock().insert(replica)),
                Err(problem) => {
                    let node = node.0;
                    let replica = replica.0;
                    problems
                        .push(format!("cannot create replica {replica} on node {node}: {problem}"));
                }
            }
        }
        if problems.is_empty() {
            Ok(())
        } else {
            Err(ApiError::FailedPrecondition(problems.join("; ")))
        }
    }

    /// Marks a replica as removed, with the index of a membership without it as evidence, if its
    /// record has not changed since it was read.
    pub(super) async fn mark_removed(
        &self,
        replica: ReplicaId,
        removed_at: LogIndex,
    ) -> Result<(), ApiError> {
        let read = self.present.get();
        self.transact(read.and_then(|read| evidence(read, replica, removed_at))).await
    }

    /// Publishes the range's copy and deletes its planned move, in one transaction that compares
    /// both.
    pub(super) async fn end_move(&self) -> Result<(), ApiError> {
        self.transact(end(&self.known, self.range()?)).await
    }
}

/// Whether a node that reports `room_bytes` can take a new replica and what is written meanwhile.
/// A node that has not polled its disk yet cannot, because the disk may be full or hang.
fn has_disk_space(room_bytes: u64, data_bytes: u64) -> bool {
    room_bytes != FREE_BYTES_UNKNOWN && room_bytes > disk_space_needed(data_bytes)
}

/// Lists `learners` in a range, besides its members.
fn with_learners(mut range: v1::Range, learners: &BTreeMap<ReplicaId, NodeId>) -> v1::Range {
    let learner =
        |(id, node): (&ReplicaId, &NodeId)| v1::Replica { id: id.0, node_id: node.0, voter: false };
    range.replicas.extend(learners.iter().map(learner));
    range
}

/// Returns the descriptor of a replica that joins the range of the one created from `leader`.
fn learner_descriptor(
    leader: &ReplicaDescriptor,
    range: v1::Range,
    replica: ReplicaId,
    node: NodeId,
) -> ReplicaDescriptor {
    ReplicaDescriptor {
        range: Some(range),
        replica_id: replica.0,
        node_id: node.0,
        founder: false,
        // It gets its data by a snapshot, even if the leader got its own by a split.
        parent_range_id: 0,
        parent_replica_id: 0,
        ..leader.clone()
    }
}

/// Returns the writes that mark `replica` as removed, if neither its record nor the range's planned
/// move has changed since `read`. Returns `None` if the replica has no record.
///
/// The same transaction ends the attempts to create the replica. They must not end earlier: as long
/// as it is a member, the range counts on its vote.
pub(crate) fn evidence(
    read: &layout::Records,
    replica: ReplicaId,
    removed_at: LogIndex,
) -> Option<Writes> {
    let record = read.replicas.get(&replica)?;
    let known = convert::replica(&record.value);
    let planned_move = read.moves.get(&known.range).map_or(0, |planned_move| planned_move.revision);
    let key = layout::replica_key(replica);
    let mut compares = vec![
        at_revision(key.clone(), record.revision),
        at_revision(layout::move_key(known.range), planned_move),
    ];
    let removed = ReplicaRecord { removed_at: Some(removed_at), ..known };
    let mut steps = vec![put_step(key, convert::replica_record(&removed).encode_to_vec())];
    let mut keyspaces = read.keyspaces.iter();
    let asks = keyspaces.find(|(_, known)| known.value.unconfirmed_replicas.contains(&replica.0));
    if let Some((name, keyspace)) = asks {
        let key = layout::keyspace_key(name);
        let mut next = keyspace.value.clone();
        next.unconfirmed_replicas.retain(|id| *id != replica.0);
        forget_plan(&mut next);
        compares.push(at_revision(key.clone(), keyspace.revision));
        steps.push(put_step(key, next.encode_to_vec()));
    }
    Some((compares, steps))
}

/// Publishes `range` and deletes its planned move, if both records are still as in `known`. `None`
/// if one is missing, if a later leader has published newer members, or if the range has split and
/// its child is not published yet.
fn end(known: &layout::Records, range: v1::Range) -> Option<Writes> {
    let id = RangeId(range.id);
    let planned_move = known.moves.get(&id)?;
    let published = known.ranges.get(&id)?;
    if published.value.range.as_ref().is_some_and(|old| !may_publish(&range, old)) {
        return None;
    }
    let move_key = layout::move_key(id);
    let range_key = layout::range_key(id);
    let compares = vec![
        at_revision(move_key.clone(), planned_move.revision),
        at_revision(range_key.clone(), published.revision),
    ];
    let record = RangeRecord { range: Some(range) };
    let delete = TxnOperation::Delete(Delete { key: move_key, ..Delete::default() });
    let steps =
        vec![put_step(range_key, record.encode_to_vec()), TxnStep { operation: Some(delete) }];
    Some((compares, steps))
}

#[cfg(test)]
mod tests {
    use holdfast_kv::command::CompareTarget;
    use holdfast_replica::LeaderInfo;
    use holdfast_wire::system::v1::MoveRecord;

    use super::*;
    use crate::system_range::layout::Versioned;

    const RANGE: RangeId = RangeId(7);
    const NEWCOMER: ReplicaId = ReplicaId(1_004);

    /// Returns range 7 as published on position 12, its planned move, and the record of replica
    /// 1004.
    fn records() -> layout::Records {
        let mut records = layout::Records::default();
        let range = Some(range(12));
        let published = Versioned { value: RangeRecord { range }, revision: 20 };
        records.ranges.insert(RANGE, published);
        records.moves.insert(RANGE, Versioned { value: MoveRecord::default(), revision: 21 });
        let planned = ReplicaRecord {
            range: RANGE,
            node: NodeId(4),
            planned_on: Some(LogIndex(12)),
            removed_at: None,
        };
        let planned = Versioned { value: convert::replica_record(&planned), revision: 22 };
        records.replicas.insert(NEWCOMER, planned);
        records
    }

    fn range(membership_index: u64) -> v1::Range {
        let replicas = vec![v1::Replica { id: 1_001, node_id: 1, voter: true }];
        v1::Range { id: RANGE.0, membership_index, replicas, ..v1::Range::default() }
    }

    fn revisions(compares: &[Compare]) -> Vec<Option<CompareTarget>> {
        compares.iter().map(|compare| compare.target.clone()).collect()
    }

    #[test]
    fn a_second_ago_is_known_only_to_a_leader_that_has_looked_before() {
        let mut commits = CommitHistory::default();
        let mut note = |ms, index| commits.note(Duration::from_millis(ms), LogIndex(index)).0;
        assert_eq!([note(0, 5), note(500, 6), note(1_000, 7), note(1_500, 8)], [5, 6, 5, 6]);
        assert_eq!(note(10_000, 9), 9, "it did not look for long");
        for round in 1..100 {
            note(10_000 + 250 * round, 9 + round);
        }
        assert!(commits.0.len() <= 8);
    }

    #[tokio::test(start_paused = true)]
    async fn a_range_with_nothing_to_do_takes_a_turn_once_something_changes_or_after_a_while() {
        let (cache, copy) = (MoveCache::default(), RangeRecords::default());
        let progress = |applied| (LeaderInfo::default(), LogIndex(applied));
        assert!(!cache.is_paused(&copy, progress(5)), "it has taken none yet");
        cache.pause(copy.clone(), progress(5));
        assert!(cache.is_paused(&copy, progress(5)) && cache.is_paused(&copy, progress(6)));
        let wanted = records().of_range(RANGE);
        assert!(!cache.is_paused(&wanted, progress(5)), "a planned move does not wait");
        holdfast_runtime::sleep(PAUSE_MIN).await;
        assert!(cache.is_paused(&copy, progress(5)) && !cache.is_paused(&copy, progress(6)));
        holdfast_runtime::sleep(IDLE_INTERVAL - PAUSE_MIN).await;
        assert!(!cache.is_paused(&copy, progress(5)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_problem_is_told_once_steps_have_failed_for_a_while() {
        let (cache, problem) = (MoveCache::default(), || Some("the disk is full".to_owned()));
        assert_eq!([cache.note(problem()), cache.note(problem())], [problem(), None]);
        holdfast_runtime::sleep(REPORT_AFTER / 2).await;
        cache.note(Some("the disk hangs".into()));
        assert_eq!(cache.lasting_problem(), None);
        holdfast_runtime::sleep(REPORT_AFTER / 2).await;
        assert_eq!(cache.lasting_problem(), Some("the disk hangs".into()));
        cache.note(None);
        cache.note(problem());
        assert_eq!(cache.lasting_problem(), None, "a step has succeeded meanwhile");
    }

    #[tokio::test(start_paused = true)]
    async fn a_reason_to_wait_is_not_reported_throughout_a_long_step() {
        let cache = MoveCache::default();
        cache.set_reason(Some(Reason::SourceIsBusy));
        holdfast_runtime::sleep(REASON_TTL / 2).await;
        assert_eq!(cache.reason(), Some(Reason::SourceIsBusy));
        holdfast_runtime::sleep(REASON_TTL).await;
        assert_eq!(cache.reason(), None);
    }

    #[test]
    fn a_node_gets_a_replica_only_once_it_knows_that_it_has_room() {
        assert!(has_disk_space(13, 10) && !has_disk_space(12, 10));
        assert!(!has_disk_space(FREE_BYTES_UNKNOWN, 0));
    }

    #[test]
    fn evidence_is_written_only_while_record_and_move_are_as_they_were_read() {
        let mut records = records();
        let (compares, steps) = evidence(&records, NEWCOMER, LogIndex(15)).unwrap();
        let at = |revision| Some(CompareTarget::Revision(revision));
        assert_eq!(revisions(&compares), [at(22), at(21)]);
        let [TxnStep { operation: Some(TxnOperation::Put(put)) }] = &steps[..] else {
            panic!("one put: {steps:?}")
        };
        records.set(&put.key, Some(&put.value), 23).unwrap();
        let written = records.of_range(RANGE).replicas[&NEWCOMER];
        assert_eq!(written.planned_on, Some(LogIndex(12)));
        assert_eq!(written.removed_at, Some(LogIndex(15)));
        records.moves.clear();
        let (compares, _) = evidence(&records, NEWCOMER, LogIndex(15)).unwrap();
        assert_eq!(revisions(&compares), [at(23), at(0)], "there must still be no planned move");
        assert_eq!(evidence(&records, ReplicaId(9), LogIndex(15)), None);
    }

    #[test]
    fn a_move_ends_with_the_publication_of_its_members_and_never_by_a_deposed_leader() {
        let mut records = records();
        let (compares, steps) = end(&records, range(14)).unwrap();
        let at = |revision| Some(CompareTarget::Revision(revision));
        assert_eq!(revisions(&compares), [at(21), at(20)]);
        for step in steps {
            let written = match step.operation {
                Some(TxnOperation::Put(put)) => records.set(&put.key, Some(&put.value), 23),
                Some(TxnOperation::Delete(delete)) => records.set(&delete.key, None, 23),
                other => panic!("neither put nor delete: {other:?}"),
            };
            written.unwrap();
        }
        assert_eq!(records.ranges[&RANGE].value.range, Some(range(14)));
        assert!(records.moves.is_empty());
        assert_eq!(end(&records, range(14)), None, "no move is planned");
        assert_eq!(end(&self::records(), range(11)), None, "newer members are published");
        let lower = v1::Range { epoch: 1, end: 1 << 63, ..range(12) };
        assert_eq!(end(&self::records(), lower), None, "the map would lack the upper half");
    }

    #[test]
    fn a_newcomer_is_listed_without_a_vote_and_never_founds_its_range() {
        let leader = ReplicaDescriptor {
            replica_id: 1_001,
            node_id: 1,
            founder: true,
            parent_range_id: 3,
            parent_replica_id: 900,
            keyspace: "a".into(),
            ..ReplicaDescriptor::default()
        };
        let range = with_learners(range(12), &[(NEWCOMER, NodeId(4))].into());
        let created = learner_descriptor(&leader, range, NEWCOMER, NodeId(4));
        assert_eq!((created.replica_id, created.node_id, created.founder), (NEWCOMER.0, 4, false));
        assert_eq!(created.keyspace, "a");
        assert_eq!((created.parent_range_id, created.parent_replica_id), (0, 0));
        let listed = created.range.unwrap().replicas;
        assert_eq!(
            listed.iter().map(|r| (r.id, r.voter)).collect::<Vec<_>>(),
            [(1_001, true), (1_004, false)]
        );
    }
}
