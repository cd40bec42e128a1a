//! One node's side of a consistent cut: executes the coordinator's steps on the ranges it leads.
//!
//! A *cut* is one revision of each range (shard), which together are the state at one instant.
//! Asking each range for its revision is not enough: the cut could miss an order in range 1, and
//! include the invoice that the client then writes to range 2. So all ranges briefly pause their
//! writes at the same time.
//!
//! The coordinator is the leader of range 0, which stores the cluster's metadata. Its steps are:
//!
//! 1. *Prepare* confirms each leader, and *drains* its range: it holds back new commit decisions of
//!    cross-range transactions, and waits for the decided ones to finish. So the cut has no partial
//!    transaction.
//! 2. *Close* queues a *mark* command behind a closed *gate*, a barrier before the Raft log. All
//!    later commands wait behind the mark.
//! 3. *Open* follows once all gates are closed, and commits the marks. A mark's revision is that of
//!    its range in the cut, and the range can retain the data of that revision for a backup.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_env::defect;
use holdfast_env::lock::Mutex;
use holdfast_kv::command::Mark;
use holdfast_model::RangeId;
use holdfast_replica::{
    CutGate, DecisionHold, HostedReplica, MarkError, PendingMark, ReadLevel, ReadRequest,
};
use holdfast_runtime::{Deadline, stall_point};
use holdfast_wire::peer::v1::cut_step_request::Step;
use holdfast_wire::peer::v1::{
    CutClose, CutFailure, CutOpen, CutPrepare, CutRange, CutStepResponse,
};
use holdfast_wire::v1;

use super::pace::{HOLD_MAX, micros};
use crate::shared::Context;

/// Number of cuts that a node remembers. Earlier ones have long been abandoned.
const CUTS_REMEMBERED_MAX: usize = 16;

/// Executes the steps of cuts on this node's replicas.
pub(super) struct CutParticipant {
    /// The node's shared services. `registry` has its replicas, and `cut_pause` stops leader
    /// balancing during a cut.
    context: Arc<Context>,
    /// The latest cuts by ID, each with its gate while that is closed. Every cut has its own gate,
    /// so a late step of one cannot open or close another. A lock, because steps arrive on any
    /// thread.
    cuts: Mutex<VecDeque<(u64, Option<ClosedGate>)>>,
    /// The holds on decisions of the latest cuts, until their gates open.
    drains: Mutex<VecDeque<(u64, Vec<DecisionHold>)>>,
}

/// A closed gate with the marks that wait for it.
struct ClosedGate {
    gate: CutGate,
    /// The time of the close, on the monotonic clock.
    since: Duration,
    /// The time after which the gate opens by itself.
    hold: Duration,
    marks: Vec<(RangeId, PendingMark)>,
}

impl CutParticipant {
    pub(super) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone(), cuts: Mutex::default(), drains: Mutex::default() }
    }

    /// Executes a step by `deadline`. A range that the response does not list among its `ranges`
    /// has not taken the step.
    pub(super) async fn execute(&self, step: Step, deadline: Deadline) -> CutStepResponse {
        match step {
            Step::Prepare(prepare) => self.prepare(&prepare, deadline).await,
            Step::Close(close) => self.close(close, deadline).await,
            Step::Open(open) => self.open(open, deadline).await,
            // Requests to the coordinator for a whole cut, not steps of a participant.
            Step::Coordinate(_) | Step::Share(_) => CutStepResponse::default(),
        }
    }

    /// Confirms each leader with a quorum, so that no writer waits for a cut that cannot succeed,
    /// or for an idle range to wake up.
    async fn prepare(&self, prepare: &CutPrepare, deadline: Deadline) -> CutStepResponse {
        let began = self.context.clock.monotonic();
        let hosted = self.context.registry.hosted();
        let wanted = || prepare.range_ids.iter().filter_map(|id| hosted.get(&RangeId(*id)));
        // A leadership transfer would fail the cut: pause balancing, and wait for running
        // transfers.
        if wanted().any(|hosted| hosted.leads()) {
            self.context.cut_pause.begin();
        }
        self.context.cut_pause.await_transfers(&prepare.range_ids, deadline).await;
        // A `HostedReplica` is a replica on this node.
        let led: Vec<_> = wanted().filter(|hosted| hosted.leads()).collect();
        let request = ReadRequest::new(ReadLevel::Lease, deadline);
        let confirmed = join_all(led.iter().map(|hosted| hosted.replica.read(&request))).await;
        // After the reads, so that a new leader knows the decisions of earlier terms.
        // `defect!` is a seeded bug that only tests enable: the drain is skipped.
        if !led.is_empty() && !defect!(NO_DRAIN) {
            self.drain(prepare, &led, deadline).await;
        }
        let mut response = CutStepResponse::default();
        for (hosted, confirmed) in led.into_iter().zip(confirmed) {
            if let Ok(view) = confirmed
                && hosted.leads()
            {
                let span = hosted.range_config().map(|config| v1::CutSpan {
                    keyspace_id: config.keyspace.0,
                    start: config.span.start,
                    end: config.span.end,
                    ..v1::CutSpan::default()
                });
                response.ranges.push(CutRange { term: view.term.0, span, ..state_of(hosted) });
            }
        }
        response.elapsed_us = micros(self.context.clock.monotonic().saturating_sub(began));
        response
    }

    /// Holds back commit decisions (two-phase commit), and waits until the transactions that are
    /// decided have finished. If time runs out first, the marks show whether the cut is valid
    /// nevertheless.
    async fn drain(&self, prepare: &CutPrepare, led: &[&Arc<HostedReplica>], deadline: Deadline) {
        let until = Deadline::after(Duration::from_micros(prepare.drain_us).min(HOLD_MAX));
        let holds = led.iter().map(|hosted| hosted.replica.hold_decisions(until)).collect();
        {
            let mut drains = self.drains.lock();
            if drains.len() >= CUTS_REMEMBERED_MAX {
                drains.pop_front();
            }
            drains.push_back((prepare.cut_id, holds));
        }
        for hosted in led {
            hosted.replica.drain_decisions(until.min(deadline)).await;
        }
        // A simulation may pause the task here.
        stall_point("node has drained for a cut").await;
    }

    async fn close(&self, close: CutClose, deadline: Deadline) -> CutStepResponse {
        let mut response = CutStepResponse::default();
        if !self.remember(close.cut_id) {
            return response;
        }
        self.context.cut_pause.begin();
        let hold = Duration::from_micros(close.hold_us).min(HOLD_MAX);
        let since = self.context.clock.monotonic();
        let mut closed = ClosedGate { gate: CutGate::new(hold), since, hold, marks: Vec::new() };
        // The range retains the data at this mark for `keep_ms`, on behalf of the `holder`, a
        // backup schedule. Of that holder's other marks, it keeps only that of `retain_cut`.
        let kept = Mark {
            holder: close.holder.into(),
            cut: close.cut_id,
            keep_ms: close.keep_ms,
            retain_cut: close.retain_cut_id,
        };
        let hosted = self.context.registry.hosted();
        for range in close.range_ids.into_iter().map(RangeId) {
            // Range 0 need not retain data: no backup reads it at its mark later.
            let mark = if range == RangeId(0) { Mark::default() } else { kept.clone() };
            let pending = match hosted.get(&range) {
                Some(hosted) => deadline.limit(hosted.replica.close_gate(&closed.gate, mark)).await,
                None => Ok(Err(MarkError::LeaderChanged)),
            };
            match pending.unwrap_or(Err(MarkError::TimedOut)) {
                Ok(pending) => closed.marks.push((range, pending)),
                // Dropping the gate releases the other ranges.
                Err(error) => {
                    return CutStepResponse { failures: vec![failure(range, &error)], ..response };
                }
            }
        }
        // A cut that keeps nothing is for snapshot scans.
        for (range, mark) in closed.marks.iter_mut().filter(|_| close.keep_ms == 0) {
            if let Some(hosted) = hosted.get(range)
                && deadline.limit(mark.settle(hosted.replica.reader())).await.is_err()
            {
                response.failures.push(failure(*range, &MarkError::TimedOut));
                return response;
            }
        }
        let listed = |(range, _): &(RangeId, _)| CutRange { range_id: range.0, ..<_>::default() };
        response.ranges = closed.marks.iter().map(listed).collect();
        if let Some((_, slot)) = self.cuts.lock().iter_mut().find(|(id, _)| *id == close.cut_id) {
            *slot = Some(closed);
        }
        response
    }

    async fn open(&self, open: CutOpen, deadline: Deadline) -> CutStepResponse {
        let mut response = CutStepResponse::default();
        // Decisions that continue now are queued behind the marks.
        self.drains.lock().retain(|(id, _)| *id != open.cut_id);
        let Some(ClosedGate { gate, since, hold, marks }) = self.take(open.cut_id) else {
            return response;
        };
        response.elapsed_us =
            micros(self.context.clock.monotonic().saturating_sub(since).min(hold));
        if !open.mark {
            self.context.cut_pause.finish();
            return response;
        }
        gate.open();
        let (ranges, marks): (Vec<_>, Vec<_>) = marks.into_iter().unzip();
        let marks = join_all(marks.into_iter().map(|mark| mark.committed(deadline))).await;
        self.context.cut_pause.finish();
        let hosted = self.context.registry.hosted();
        for (range, marked) in ranges.into_iter().zip(marks) {
            match (marked, hosted.get(&range)) {
                (Ok(marked), Some(hosted)) => {
                    let point = v1::ReadPoint {
                        revision: marked.revision.0,
                        clock_ms: marked.clock_ms,
                        range_id: range.0,
                    };
                    let span = v1::CutSpan {
                        keyspace_id: hosted.range.keyspace.0,
                        start: marked.span.start,
                        end: marked.span.end,
                        point: Some(point),
                        data_bytes: hosted.data_bytes(),
                    };
                    response.ranges.push(CutRange {
                        term: hosted.replica.leader().term.0,
                        span: Some(span),
                        parts: marked.parts,
                        decisions: marked.decisions,
                        ..state_of(hosted)
                    });
                }
                (Ok(_), None) => response.failures.push(failure(range, &MarkError::LeaderChanged)),
                (Err(error), _) => response.failures.push(failure(range, &error)),
            }
        }
        response
    }

    /// Records a cut. Returns false if it is already known: its gate closes at most once, and never
    /// after the request to open it has overtaken the request to close it.
    fn remember(&self, id: u64) -> bool {
        let mut cuts = self.cuts.lock();
        if cuts.iter().any(|(known, _)| *known == id) {
            return false;
        }
        if cuts.len() >= CUTS_REMEMBERED_MAX {
            cuts.pop_front();
        }
        cuts.push_back((id, None));
        true
    }

    /// Removes the gate of a cut, if it is closed.
    fn take(&self, id: u64) -> Option<ClosedGate> {
        self.remember(id);
        self.cuts.lock().iter_mut().find(|(known, _)| *known == id)?.1.take()
    }
}

fn state_of(hosted: &HostedReplica) -> CutRange {
    CutRange {
        range_id: hosted.group.range.0,
        suspended: hosted.replica.reader().is_suspended(),
        ..CutRange::default()
    }
}

fn failure(range: RangeId, error: &MarkError) -> CutFailure {
    let expired = *error == MarkError::Expired;
    CutFailure { range_id: range.0, reason: error.to_string(), expired }
}
