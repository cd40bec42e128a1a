//! One *attempt*: a single run of two-phase commit for a transaction across ranges (shards).
//!
//! The transaction is divided into one *share* for each range: the compares and steps on its keys.
//! The range of the first key is the *home*, and its leader runs the attempt. The shares of the
//! other ranges are the *parts*.
//!
//! For example, `if bob = 5 then put alice 1, put bob 4` has `alice` in range 1, the home, and
//! `bob` in range 2:
//! 1. `Prepare`: range 2 locks `bob`, stores its part and *votes*. It reports whether its compare
//!    holds, and the errors that each *branch* (`then` or `else`) would have.
//! 2. `Decide`: range 1 chooses the branch, writes `alice` and stores the decision. This commits
//!    the transaction.
//! 3. `Finish`: range 2 runs that branch, and unlocks `bob`. A `Finish` without a branch aborts.
//!
//! If an older request needs `bob` before step 2, the attempt *gives way*: it aborts, and the
//! transaction needs another attempt. If the home's leader crashes, range 2's *resolver*, a
//! background task, asks for the outcome and finishes or aborts the part. A `Registration` lists
//! the attempt as running on this node, so that a resolver is not told to abort it.
//!
//! A `RangeShare` is a share with its `RangeSpan`: the range, and its interval of *positions* (key
//! hashes).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join_all};
use futures_util::stream::{self, StreamExt, TryStreamExt};
use holdfast_env::{defect, sometimes};
use holdfast_kv as kv;
use holdfast_kv::command::{Attempt, Decide, Finish, Prepare, Vote};
use holdfast_model::{KeyspaceId, RangeEpoch, RangeId};
use holdfast_runtime::{Deadline, sleep, stall_point};
use prost::Message;
use tokio::sync::oneshot::Sender;

use super::coordinator::TxnRequest;
use super::running::Registration;
use super::shares::RangeShare;
use super::{TxnService, is_unavailable, system_call};
use crate::query::{Query, ReadSpec};
use crate::router::CoordinatorResult;
use crate::topology::{Locator, RangeSpan};
use crate::types::{ApiError, ApiResponse, Header, ReadLevel, TxnEvent};

/// Pause before each check of a part that has not voted yet.
const PROBE_PAUSE: Duration = Duration::from_millis(250);
/// Time limit for aborting parts, and the minimum time for finishing them. The resolver does the
/// rest.
const CLEANUP_WAIT: Duration = Duration::from_secs(1);
/// Time limit of one `Finish` of a decision.
const FINISH_WAIT: Duration = Duration::from_secs(10);
/// Pause before such a `Finish` is sent again.
const FINISH_PAUSE: Duration = Duration::from_millis(50);
/// Approximate limit on the bytes of an attempt's `Prepare`s in flight. Only key intervals that
/// cover many ranges reach it, because every range gets a copy of their bounds.
const PREPARING_BYTES_MAX: usize = 32 << 20;

/// An attempt with its shares.
pub(super) struct AttemptPlan {
    /// The attempt's random ID, its coordinator's Raft term, and its age, which sets its priority.
    pub attempt: Attempt,
    /// The home's epoch (split counter) when the shares were divided.
    pub epoch: RangeEpoch,
    pub home: RangeShare,
    pub parts: Vec<RangeShare>,
    /// Time limit of each check of a part that has not voted yet.
    pub probe_wait: Duration,
    /// Whether the attempt gives way if a compare seems to fail; see [`super::refutation`].
    pub may_be_refuted: bool,
}

/// A transaction that was committed, by this attempt or an earlier one, and has been finished.
pub(super) struct Decided {
    pub plan: Arc<AttemptPlan>,
    pub header: Header,
    /// The outcome of `Decide`.
    pub home: kv::TxnOutcome,
    /// For each part, the results that its `Finish` has returned.
    pub parts: Vec<Option<kv::TxnOutcome>>,
}

/// The reason why an attempt was not decided.
pub(super) enum Failure {
    /// It has given way.
    Conflict,
    /// A range has split, so the shares have to be divided again.
    Split,
    /// The range of a part is unavailable.
    Unavailable(ApiError),
    /// The request ends with this error. If that is an unknown outcome, `Decide` may be applied.
    Final(ApiError),
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        match error {
            ApiError::GaveWay => Self::Conflict,
            ApiError::Split { .. } => Self::Split,
            error => Self::Final(error),
        }
    }
}

impl TxnService {
    /// Runs an attempt to its end, and sends the result to `report`. It sends nothing if a part
    /// does not confirm the decision.
    pub(super) async fn run_attempt(
        self: Arc<Self>,
        request: Arc<TxnRequest>,
        plan: Arc<AttemptPlan>,
        registration: Registration,
        report: Sender<Result<Decided, Failure>>,
    ) {
        let mut contacted = Vec::new();
        let result = self.vote_and_decide(&request, &plan, &mut contacted).await;
        // From here on the attempt cannot commit, so a part that asks for the outcome may be
        // aborted.
        registration.stop_running();
        let result = match result {
            Ok(decided) if !decided.home.across.as_ref().is_some_and(|of| of.is_duplicate) => {
                return self.commit(&request, decided, report).await;
            }
            result => result,
        };
        if matches!(result, Err(Failure::Conflict)) {
            // `sometimes!` records for tests that this case was reached.
            sometimes!(TXN_GAVE_WAY);
            self.observer.transaction(TxnEvent::Conflict);
        } else {
            self.observer.transaction(TxnEvent::Aborted);
        }
        let is_unknown = matches!(&result, Err(Failure::Final(error)) if error.is_unknown());
        // An attempt is a *duplicate* if the client has retried a request that was already
        // committed. Its result is reported at once: the votes prove that the first attempt's
        // writes are finished.
        let _ = report.send(result);
        // After an unknown outcome, the decision may still be applied, so the parts must stay.
        // `defect!` is true only if a test enables the seeded bug of that name.
        if !is_unknown || defect!(ABORT_AFTER_UNKNOWN) {
            self.abort(&request, plan.attempt.id, &contacted).await;
        }
    }

    /// Sends the `Finish` of a decision until it is confirmed, with the results if it ran the
    /// part. The caller bounds the wait.
    pub(super) async fn finish(
        &self,
        keyspace: KeyspaceId,
        finish: Finish,
    ) -> Option<kv::TxnOutcome> {
        let locator = Locator::PositionByKeyspaceId { keyspace, position: finish.position };
        loop {
            // A simulation may pause the task here. In production, `stall_point` does nothing.
            stall_point("home sends a finish").await;
            match self.execute(&system_call(FINISH_WAIT), locator, finish.into()).await {
                Ok((_, kv::Outcome::Txn(results))) => return Some(results),
                Ok(_) => return None,
                Err(_) => sleep(FINISH_PAUSE).await,
            }
        }
    }

    /// Takes the attempt's turn in all its ranges, and proposes `Decide`. Sets `contacted` to the
    /// parts that may be stored or queued.
    async fn vote_and_decide(
        &self,
        request: &TxnRequest,
        plan: &Arc<AttemptPlan>,
        contacted: &mut Vec<RangeSpan>,
    ) -> Result<Decided, Failure> {
        let (share, deadline) = (&plan.home.share.txn, request.call.deadline);
        let reserved = request.replica.reserve(plan.attempt, share, plan.may_be_refuted, deadline);
        let home = plan.home.range_span.range;
        let reservation =
            reserved.await.map_err(|error| self.router.proposal_error(home, error, deadline))?;
        contacted.extend(plan.parts.iter().map(|placed| placed.range_span));
        let votes = tokio::select! {
            biased;
            votes = self.collect_votes(request, plan) => votes,
            () = reservation.wounded() => Err((Failure::Conflict, None)),
        };
        let votes = votes.map_err(|(failure, refused_by)| {
            contacted.retain(|range_span| Some(range_span.range) != refused_by);
            failure
        })?;
        self.decide(request, plan, votes).await
    }

    /// Returns the votes of all parts, or the first failure.
    async fn collect_votes(
        &self,
        request: &TxnRequest,
        plan: &AttemptPlan,
    ) -> Result<Vec<Vote>, (Failure, Option<RangeId>)> {
        let is_running = self.running.is_running(plan.attempt.id);
        assert!(is_running, "an attempt must be running before its first Prepare");
        let bytes: usize = plan.parts.iter().map(|placed| placed.share.encoded_len()).sum();
        let at_once = plan.parts.len() / (1 + bytes / PREPARING_BYTES_MAX);
        let prepares: Vec<_> =
            plan.parts.iter().map(|placed| self.prepare(request, plan, placed)).collect();
        // Not in order, so that the first failure ends the wait.
        stream::iter(prepares).buffer_unordered(at_once.max(1)).try_collect().await
    }

    /// Returns the vote of a part. A failure names its range if that certainly stored nothing.
    async fn prepare(
        &self,
        request: &TxnRequest,
        plan: &AttemptPlan,
        RangeShare { range_span, share }: &RangeShare,
    ) -> Result<Vote, (Failure, Option<RangeId>)> {
        let locator = Locator::RangeSpanByKeyspaceId(*range_span);
        let error = loop {
            let AttemptPlan { attempt, may_be_refuted, .. } = *plan;
            let prepare =
                Prepare { attempt, home: request.home, share: share.clone(), may_be_refuted };
            let voted = tokio::select! {
                biased;
                voted = self.execute(&request.call, locator, prepare.into()) => voted,
                error = self.wait_for_outage(locator, plan.probe_wait) => Err(error),
            };
            match voted {
                Ok((_, kv::Outcome::Voted(vote))) => return Ok(*vote),
                Ok((_, other)) => break ApiError::unexpected("prepare", &other),
                Err(error) if request.call.deadline.has_passed() => break error,
                Err(error) if error.is_unknown() && defect!(PREPARE_RESENT) => {}
                Err(error) => break error,
            }
        };
        let refused_by = (!error.is_unknown()).then_some(range_span.range);
        match Failure::from(error) {
            Failure::Final(error) if is_unavailable(&error) => {
                self.memory.note_unavailable(range_span.range);
                Err((Failure::Unavailable(error), refused_by))
            }
            failure => Err((failure, refused_by)),
        }
    }

    /// Returns once the range of `locator` has no leader with a quorum, with the unknown-outcome
    /// error for a command that was sent to it. A range that is only slow to sync or to apply still
    /// has a leader.
    async fn wait_for_outage(&self, locator: Locator<'_>, probe_wait: Duration) -> ApiError {
        let spec =
            ReadSpec { level: ReadLevel::Lease, passed_rate_limit: true, ..ReadSpec::default() };
        let query = Query::GetMany(Vec::new());
        loop {
            sleep(PROBE_PAUSE).await;
            let call = system_call(probe_wait);
            if let Err(error) = Box::pin(self.router.read(&call, locator, &spec, &query)).await
                && is_unavailable(&error)
            {
                return ApiError::OutcomeUnknown { reason: error.to_string(), deadline: false };
            }
        }
    }

    /// Proposes `Decide`, and waits until it is applied or withdrawn or the term is over.
    async fn decide(
        &self,
        request: &TxnRequest,
        plan: &Arc<AttemptPlan>,
        votes: Vec<Vote>,
    ) -> Result<Decided, Failure> {
        sometimes!(TXN_VOTED);
        stall_point("coordinator has all votes").await;
        if defect!(REFUSAL_NOT_DECIDED)
            && let Some(refusal) = votes.iter().find_map(|vote| vote.dry_run(vote.holds).refusal())
        {
            return Err(crate::query::refused(&refusal).into());
        }
        let TxnRequest { call, session, payload, replica, .. } = request;
        let is_running = self.running.is_running(plan.attempt.id);
        assert!(is_running || defect!(ATTEMPT_ENDS_BY_CLOCK), "only a running attempt may decide");
        assert_eq!(votes.len(), plan.parts.len(), "a decision needs the vote of every part");
        let share = plan.home.share.clone();
        let decide =
            Decide { attempt: plan.attempt, payload: *payload, share, votes, is_refuted: false };
        let ApiResponse { header, value } = if defect!(DECIDE_FORWARDED) {
            Box::pin(self.decide_anywhere(request, decide)).await?
        } else {
            let command = self.validator.single(call, *session, decide.into())?;
            self.router.propose_at(replica, call, command.planned_for(plan.epoch)).await?
        };
        let kv::Outcome::Txn(home) = value else {
            return Err(ApiError::unexpected("transaction", &value).into());
        };
        Ok(Decided { plan: plan.clone(), header, home, parts: vec![None; plan.parts.len()] })
    }

    /// The seeded defect that sends a decision to the current leader of the home.
    async fn decide_anywhere(&self, request: &TxnRequest, mut decide: Decide) -> CoordinatorResult {
        let (call, locator) = (&request.call, request.at(request.home));
        decide.attempt.term = self.probe(locator, call.deadline).await?.header.term.0;
        let operation = kv::Operation::from(decide);
        let decided =
            self.router.execute_operation(call, locator, request.session, operation).await;
        decided.map(|(header, value)| ApiResponse { header, value })
    }

    /// Finishes all parts of a decision, and then reports it.
    async fn commit(
        &self,
        request: &TxnRequest,
        mut decided: Decided,
        report: Sender<Result<Decided, Failure>>,
    ) {
        sometimes!(TXN_DECIDED);
        self.observer.transaction(TxnEvent::Committed);
        let attempt = decided.plan.attempt.id;
        let branch = Some(decided.home.succeeded);
        let until = request.call.deadline.max(Deadline::after(CLEANUP_WAIT));
        if !defect!(ANSWER_BEFORE_FINISH) {
            let finishes = decided.plan.parts.iter().map(|placed| {
                let finish = Finish { attempt, position: placed.range_span.span.start, branch };
                until.limit(self.finish(request.keyspace, finish))
            });
            let Ok(parts) = try_join_all(finishes).await else { return };
            request.replica.note_finished(attempt);
            decided.parts = parts;
        }
        let _ = report.send(Ok(decided));
    }

    /// Aborts the parts that may be stored.
    async fn abort(&self, request: &TxnRequest, attempt: u64, contacted: &[RangeSpan]) {
        assert!(!self.running.is_running(attempt), "an attempt that may still decide is aborted");
        let call = system_call(CLEANUP_WAIT);
        let mut aborts = Vec::new();
        for range_span in contacted {
            let position = range_span.span.start;
            let abort = Finish { attempt, position, branch: None };
            aborts.push(self.execute(&call, request.at(position), abort.into()));
        }
        join_all(aborts).await;
    }
}
