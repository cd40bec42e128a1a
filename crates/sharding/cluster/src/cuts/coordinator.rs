//! The coordinator of consistent cuts, which runs on the leader of range 0, the cluster's metadata.
//!
//! Backups and snapshot scans need the state of all ranges (shards) at one instant, but each range
//! counts its own revisions. A *cut* is such a state, for example revision 40 of range 1 with
//! revision 17 of range 2. To get one, the coordinator briefly pauses writes everywhere.
//!
//! An *attempt* sends three *steps* to the leaders of the ranges:
//! 1. Prepare: each confirms its leadership, and *drains*: it delays new commit decisions of
//!    cross-range transactions, and waits for the decided ones to finish.
//! 2. Close: each holds back new writes at a barrier, its *gate*.
//! 3. Open: once all gates are closed, each commits a *mark* command and resumes its writes. The
//!    mark's revision is the range's revision in the cut.
//!
//! A gate also opens by itself after a timeout, the *hold*. An attempt is *valid* only if all gates
//! were closed at the same instant. Attempts run one at a time, until one is valid.
//!
//! `Context` gives access to this node's replicas and its copy of range 0.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use holdfast_gateway::api::ApiError;
use holdfast_kv::command::MARK_KEEP_MS;
use holdfast_model::{RangeId, Revision, millis};
use holdfast_replica::{HostedReplica, ReadLevel, ReadRequest};
use holdfast_runtime::{Backoff, Deadline, sleep};
use holdfast_wire::peer::v1::{CutClose, CutOpen, CutPrepare, CutRange};
use holdfast_wire::v1;
use tokio::sync::{Mutex, Semaphore};

use super::pace::{
    CutTimeouts, HOLD_MAX, RETRY_DELAYS, SPLIT_WAITS_MAX, STEP_TIMEOUTS, cut_time_ms, micros,
};
use super::scope::{CutScope, system_unavailable};
use super::steps::StepSender;
use crate::backups::marks_kept_ms;
use crate::shared::Context;
use crate::system_range::layout::Records;
use crate::system_range::past;
use crate::versions::SCHEDULE_CONDITIONS;

/// Maximum number of cuts in progress, including those that are queued.
const CUTS_WAITING_MAX: usize = 64;
/// Time that a client is asked to wait if there are more.
const RETRY_AFTER: Duration = Duration::from_millis(250);

/// Longest wait for an unavailable keyspace, if the request allows leaving such keyspaces out. It
/// outlasts an election with slow disks.
const UNAVAILABLE_MAX: Duration = Duration::from_secs(10);

/// Takes cuts while this node leads range 0.
pub(super) struct CutCoordinator {
    context: Arc<Context>,
    /// Sends the steps of an attempt to the leaders of the ranges.
    steps: Arc<StepSender>,
    /// Limits the cuts in progress to [`CUTS_WAITING_MAX`].
    permits: Semaphore,
    /// Held for a whole attempt, so that only one runs. It is released between attempts, so that a
    /// cut of an unavailable keyspace does not delay the cuts of others.
    attempt_lock: Mutex<SharedState>,
}

/// The use of a cut.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum CutPurpose {
    /// For each of its writes, the cut contains all writes that caused it. It also has the current
    /// value of each range's replicated clock, by which keys and leases expire.
    Backup,
    /// The cut is the state that reads saw at one instant. Writers pause for longer, since all
    /// ranges apply their earlier commands before a gate opens.
    Scan,
}

/// The state that carries over from one attempt to the next.
#[derive(Debug, Default)]
struct SharedState {
    /// The adaptive timeout after which closed gates open by themselves.
    timeouts: CutTimeouts,
    /// The wall-clock time of the last valid cut.
    wall_ms: u64,
}

/// The progress of one request.
struct CutJob<'a> {
    request: &'a v1::CutRequest,
    purpose: CutPurpose,
    deadline: Deadline,
    /// The number of failed attempts, except for those counted in `split_waits`.
    failures: u32,
    step_timeouts: Backoff,
    retry_delays: Backoff,
    /// The number of attempts that failed because a range was splitting, and whether the last one
    /// did.
    split_waits: u32,
    waits_for_split: bool,
    /// The time for which writes were held back, in microseconds.
    paused_us: u64,
    /// The time from which unavailable keyspaces are left out, if the request allows that.
    leaves_out_from: Option<Deadline>,
    /// The IDs of those keyspaces, and of the ones that the previous attempt found unavailable.
    left_out: BTreeSet<u64>,
    unavailable: BTreeSet<u64>,
}

/// The marks of an attempt in which all gates were closed at one instant.
struct Marks {
    id: u64,
    wall_ms: u64,
    ranges: Vec<CutRange>,
}

impl CutJob<'_> {
    /// Returns the deadline of a step that begins now.
    fn step(&self) -> Deadline {
        self.step_with(Duration::ZERO)
    }

    /// Returns the deadline of a step that begins now, and may have to `wait` for commits.
    fn step_with(&self, wait: Duration) -> Deadline {
        self.deadline.min(Deadline::after(self.step_timeouts.peek() + wait))
    }

    /// Records the keyspaces that an attempt has found unavailable. A keyspace that is unavailable
    /// in two consecutive attempts is left out, once the others have waited long enough.
    fn note_unavailable(&mut self, found: BTreeSet<u64>) {
        if self.leaves_out_from.is_some_and(|from| from.has_passed()) {
            self.left_out.extend(self.unavailable.intersection(&found));
        }
        self.unavailable = found;
    }

    /// Counts a failed attempt, and returns the pause before the next one.
    fn note_failure(&mut self) -> Duration {
        if std::mem::take(&mut self.waits_for_split) && self.split_waits < SPLIT_WAITS_MAX {
            self.split_waits += 1;
            return RETRY_DELAYS.peek();
        }
        self.failures += 1;
        self.step_timeouts.advance();
        self.retry_delays.advance()
    }
}

impl CutCoordinator {
    pub(super) fn new(context: &Arc<Context>, steps: &Arc<StepSender>) -> Self {
        Self {
            context: context.clone(),
            steps: steps.clone(),
            permits: Semaphore::new(CUTS_WAITING_MAX),
            attempt_lock: Mutex::default(),
        }
    }

    /// Takes a cut. Returns `None` if this node does not lead range 0, or no longer does.
    ///
    /// # Errors
    /// The reason why the last attempt before the deadline failed.
    pub(super) async fn cut(
        &self,
        request: &v1::CutRequest,
        purpose: CutPurpose,
        deadline: Deadline,
    ) -> Result<Option<v1::CutResponse>, ApiError> {
        let _permit = self.permits.try_acquire().map_err(|_| overloaded())?;
        let leave_out_deadline = Deadline::after(UNAVAILABLE_MAX.min(deadline.remaining() / 2));
        let may_leave_out = request.all_available && request.keyspaces.is_empty();
        let mut job = CutJob {
            request,
            purpose,
            deadline,
            failures: 0,
            step_timeouts: STEP_TIMEOUTS,
            retry_delays: RETRY_DELAYS,
            split_waits: 0,
            waits_for_split: false,
            paused_us: 0,
            leaves_out_from: may_leave_out.then_some(leave_out_deadline),
            left_out: BTreeSet::new(),
            unavailable: BTreeSet::new(),
        };
        let mut error = overloaded();
        while let Ok(mut shared) = deadline.limit(self.attempt_lock.lock()).await {
            let system = self.context.registry.hosted().get(&RangeId(0)).cloned();
            let Some(system) = system.filter(|system| system.leads()) else { return Ok(None) };
            match self.attempt(&system, &mut job, &mut shared).await {
                Ok(cut) => {
                    tracing::debug!(
                        failures = job.failures,
                        split_waits = job.split_waits,
                        "took a cut"
                    );
                    return Ok(Some(cut));
                }
                Err(failure) if !failure.is_retryable() => return Err(failure),
                // The previous error is more informative than one that the deadline caused.
                Err(_) if job.failures + job.split_waits > 0 && deadline.has_passed() => {}
                Err(failure) => error = failure,
            }
            drop(shared);
            tracing::debug!(%error, "an attempt to take a cut failed");
            let pause = job.note_failure();
            if deadline.remaining() <= pause {
                break;
            }
            sleep(pause).await;
        }
        Err(error)
    }

    async fn attempt(
        &self,
        system: &HostedReplica,
        job: &mut CutJob<'_>,
        shared: &mut SharedState,
    ) -> Result<v1::CutResponse, ApiError> {
        let current = system.replica.read(&ReadRequest::new(ReadLevel::Lease, job.step())).await;
        let current = current.map_err(|_| system_unavailable())?.point.revision;
        let records = self.records_at(system, current, job).await?;
        let planned = CutScope::of(&records, job.request, &job.left_out)?;
        let keep_ms = match job.purpose {
            CutPurpose::Backup => self.keep_ms(job.request, &records),
            CutPurpose::Scan => 0,
        };
        let marks = self.mark(&planned, keep_ms, job, &mut shared.timeouts).await?;
        let of_system = marks.ranges.iter().find(|range| range.range_id == 0);
        let point = of_system.and_then(|range| range.span?.point).ok_or_else(system_unavailable)?;
        let records = self.records_at(system, Revision(point.revision), job).await?;
        let scope = CutScope::of(&records, job.request, &job.left_out)?;
        let spans = scope.spans(&marks.ranges)?;
        let mut keyspaces = scope.keyspaces;
        for keyspace in &mut keyspaces {
            let up_to = |id: u64| spans.partition_point(|span| span.keyspace_id < id);
            let count = up_to(keyspace.id + 1) - up_to(keyspace.id);
            keyspace.ranges = u32::try_from(count).unwrap_or(u32::MAX);
        }
        shared.timeouts.note_valid(Duration::from_micros(job.paused_us));
        shared.wall_ms = cut_time_ms(shared.wall_ms, marks.wall_ms);
        Ok(v1::CutResponse {
            cluster_id: self.context.own.cluster().to_bytes().to_vec().into(),
            id: marks.id,
            wall_ms: shared.wall_ms,
            system_revision: point.revision,
            keyspaces,
            spans,
            paused_us: job.paused_us,
            recoveries: records.recoveries(),
            unavailable: scope.unavailable,
        })
    }

    /// Returns the time for which the marks of a cut are kept.
    fn keep_ms(&self, request: &v1::CutRequest, records: &Records) -> u64 {
        match (request.keep_ms, records.backups.get(&request.holder)) {
            (0, Some(schedule)) if self.context.versions.common() >= SCHEDULE_CONDITIONS => {
                marks_kept_ms(&schedule.value)
            }
            (0, _) => MARK_KEEP_MS,
            (keep_ms, _) => keep_ms,
        }
    }

    /// Closes the gates of all ranges of `scope`, and then commits a mark in each range.
    async fn mark(
        &self,
        scope: &CutScope,
        keep_ms: u64,
        job: &mut CutJob<'_>,
        timeouts: &mut CutTimeouts,
    ) -> Result<Marks, ApiError> {
        // A new ID for each attempt, so that a late step of an earlier one finds no gate.
        let cut_id = self.context.entropy.u64().max(1);
        let drain_us = micros(timeouts.for_drain());
        let prepare = CutPrepare { range_ids: Vec::new(), cut_id, drain_us };
        let leaders = self.steps.prepare(scope, prepare, job.step_with(timeouts.for_drain())).await;
        let assignment = leaders.assignment();
        let mut held = timeouts.for_attempt(leaders.round_trip);
        if job.purpose == CutPurpose::Scan {
            // Like a drain, it has to wait for commits.
            held = held.max(timeouts.for_drain());
        }
        let complete = scope.check_leaders(|id| leaders.state(id)).and_then(|()| {
            scope.check_splits(|id| leaders.state(id)).inspect_err(|_| job.waits_for_split = true)
        });
        if let Err(error) = complete {
            job.note_unavailable(scope.unavailable(|id| leaders.state(id)));
            // Attempts in quick succession would otherwise hold back decisions without a break.
            let deadline = job.step().min(Deadline::after(held));
            self.steps.open(&assignment, CutOpen { cut_id, mark: false }, deadline).await;
            return Err(error);
        }
        let request = job.request;
        let close = CutClose {
            cut_id,
            range_ids: Vec::new(),
            hold_us: micros(held),
            holder: request.holder.clone(),
            keep_ms,
            retain_cut_id: request.retain_cut_id,
        };
        let closed = self.steps.close(&assignment, &close, job.step_with(held)).await;
        // If no gate has failed to close, this is the instant of the cut.
        let wall =
            self.context.transport.agreed_wall().unwrap_or_else(|| self.context.clock.wall());
        let mark = closed.failures.is_empty();
        // Writers do not wait for the marks to commit, so another attempt would gain nothing.
        // Without marks, no writer is left to release after the hold.
        let deadline =
            if mark { job.step_with(HOLD_MAX) } else { job.step().min(Deadline::after(held)) };
        let opened = self.steps.open(&assignment, CutOpen { cut_id, mark }, deadline).await;
        job.paused_us = job.paused_us.max(opened.paused_us);
        scope.check_step(&closed.failures)?;
        if opened.failures.iter().any(|failure| failure.expired) {
            timeouts.note_expired(held);
        }
        scope.check_step(&opened.failures)?;
        scope.check_transactions(&opened.ranges).inspect_err(|_| timeouts.note_undrained())?;
        // Only a leader that took the first step is known to have applied all earlier terms.
        let is_new =
            |now: &CutRange| leaders.state(now.range_id).is_none_or(|it| it.term != now.term);
        if job.purpose == CutPurpose::Scan && opened.ranges.iter().any(is_new) {
            return Err(ApiError::NotReady("a leader changed during the cut".into()));
        }
        let wall_ms = millis(wall);
        Ok(Marks { id: cut_id, wall_ms, ranges: opened.ranges })
    }

    /// Returns the records of range 0 at `revision`, which are usually this node's copy.
    async fn records_at(
        &self,
        system: &HostedReplica,
        revision: Revision,
        job: &CutJob<'_>,
    ) -> Result<Arc<Records>, ApiError> {
        let copy = self.context.system_range.load();
        if copy.revision == revision.0 {
            return Ok(copy);
        }
        let reader = system.replica.reader().clone();
        let read = self.context.pool.run(move || past::records_at(&reader, revision));
        match job.deadline.limit(read).await {
            Ok(Ok(records)) => records.map(Arc::new),
            _ => Err(ApiError::NotReady("cannot read the system range (range 0) in time".into())),
        }
    }
}

fn overloaded() -> ApiError {
    let what = "too many cuts are in progress".into();
    ApiError::Overloaded { what, retry_after: RETRY_AFTER }
}
