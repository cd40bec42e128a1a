//! The *coordinator* of a transaction whose keys are in several ranges (shards). It retries
//! two-phase commit until the transaction is decided.
//!
//! Take a transfer from `alice` in range 1 to `bob` in range 2. The range of the first key is the
//! *home*, so the coordinator runs at the leader of range 1. One *attempt* has these steps:
//! 1. The compares and writes are divided into one *share* per range.
//! 2. Range 2 stores its share as a prepared *part*, locks (*claims*) `bob`, and *votes*: it
//!    reports whether its compares hold.
//! 3. The home runs its own share and stores the decision, which commits the transaction.
//! 4. Range 2 *finishes* its part: it writes `bob` and releases the lock.
//!
//! Another attempt follows after a split, after a range was unavailable, or after the attempt *gave
//! way*: it aborted in favor of a conflicting request. Retries by the client itself are
//! deduplicated by its *session*, in which the home stores the result.
//!
//! The protocol needs a recent *cluster version*, the feature level that is raised once all nodes
//! are upgraded. Each range then adopts it by raising its `apply_version`.

use std::sync::Arc;
use std::time::Duration;

use holdfast_env::defect;
use holdfast_kv as kv;
use holdfast_kv::command::{Attempt, TRANSACTIONS_APPLY_VERSION, Txn};
use holdfast_model::{KeyspaceId, millis};
use holdfast_replica::Replica;
use holdfast_runtime::account::Scheduled;
use holdfast_runtime::stages::{self, Stage, during};
use holdfast_runtime::{Backoff, Deadline, sleep};
use tokio::sync::oneshot;

use super::attempt::{AttemptPlan, Decided, Failure};
use super::shares::{RangeShare, divide};
use super::{RingExtent, TRANSACTIONS_VERSION, TxnService, check_flat, not_committed, sessions};
use crate::local::compare_epochs;
use crate::router::{CoordinatorResult, RetryBackoff, response_deadline};
use crate::topology::{Locator, epoch_of, not_hosted};
use crate::types::{ApiError, CallContext, SessionTag};

/// Time in which a part that has not voted yet must show that it has a leader with a quorum. It
/// doubles with each attempt that fails for that reason.
const PROBE_WAIT: Backoff = Backoff::new(Duration::from_secs(1), Duration::MAX);
/// Growth of the pause with each conflict of a request. It is small, because only the first
/// request in the queue retries, and the others wait for it.
const CONFLICT_PAUSE_STEP: Duration = Duration::from_millis(1);
/// Longest pause after a conflict.
const CONFLICT_PAUSE_MAX: Duration = Duration::from_millis(250);

/// A transaction at its coordinator.
pub(super) struct TxnRequest {
    /// The caller. Its deadline leaves time to report that an attempt has changed nothing.
    pub call: CallContext,
    pub session: Option<SessionTag>,
    pub txn: Txn,
    /// The hash by which the client's session recognizes a retry of the transaction.
    pub payload: u64,
    /// An ID, since the name can pass to another keyspace meanwhile.
    pub keyspace: KeyspaceId,
    /// Whether a read of an interval without a hash tag (`{tag}`) covers all ranges, or only the
    /// home.
    pub reads_all_ranges: bool,
    /// This node's replica of the home.
    pub replica: Replica,
    /// The position of the first key on the hash ring.
    pub home: u64,
    /// Wall time of the first attempt. The older request wins a conflict, and later attempts keep
    /// this time, so that the request cannot starve.
    pub age_ms: u64,
}

impl TxnRequest {
    /// Returns the address by which the router finds the range that owns `position` in the
    /// request's keyspace.
    pub(super) fn at(&self, position: u64) -> Locator<'static> {
        Locator::PositionByKeyspaceId { keyspace: self.keyspace, position }
    }
}

impl TxnService {
    /// Runs a transaction whose home `replica` leads. It must be *flat*: without nested
    /// transactions, and without compares of intervals.
    pub(super) async fn coordinate(
        self: &Arc<Self>,
        replica: Replica,
        call: CallContext,
        txn: Txn,
        session: Option<SessionTag>,
    ) -> CoordinatorResult {
        check_flat(&txn)?;
        let range = replica.options().range;
        let keyspace = self.topology.routes().keyspace_of_range(range).cloned();
        let known = keyspace.zip(replica.reader().range_config());
        let (keyspace, config) = known.ok_or_else(|| not_hosted(range))?;
        // The range still applies commands as the previous cluster version did, which requires all
        // keys in one range.
        if config.apply_version < TRANSACTIONS_APPLY_VERSION {
            // During an upgrade, a transaction that the previous version accepts runs without
            // two-phase commit, in the one range that has all its keys.
            if self.uses_single_range_path(&keyspace.name, &txn) {
                // `direct: true` forbids forwarding to other nodes.
                let call = CallContext { direct: true, ..call };
                return Box::pin(self.run_in_single_range(&call, &keyspace.name, &txn, session))
                    .await;
            }
            return Err(ApiError::NotReady(format!(
                "range {} accepts transactions across ranges once all nodes have reached cluster \
                 version {TRANSACTIONS_VERSION}",
                range.0
            )));
        }
        let reads_all_ranges = keyspace.splits.may_split() || txn.covers_all();
        let mut home = RingExtent::of(&txn, || reads_all_ranges)?.home;
        // Seeded bug, enabled only by tests: the home is whichever range has the session.
        if defect!(HOME_FOLLOWS_SESSION) && !config.span.contains(home) {
            home = sessions::written(&txn).next().unwrap_or(home);
        }
        let due = call.deadline;
        let request = Arc::new(TxnRequest {
            // `direct: false` allows forwarding to other nodes.
            call: CallContext {
                deadline: response_deadline(due.remaining()),
                direct: false,
                ..call
            },
            session,
            payload: kv::Operation::Txn(txn.clone()).payload_hash(),
            txn,
            keyspace: keyspace.id,
            reads_all_ranges,
            replica,
            home,
            age_ms: self.queue.age_of(session).unwrap_or_else(|| millis(self.clock.wall())),
        });
        let rates = self.router.rates();
        let Some(budget) = rates.budget(range, &request.call.identity) else {
            return self.run(&request, due).await;
        };
        let run = Box::pin(self.run(&request, due));
        rates.pace_transaction(&budget, &request.txn, request.call.deadline, run).await
    }

    /// Decides a transaction, and builds the response that is `due`.
    async fn run(self: &Arc<Self>, request: &Arc<TxnRequest>, due: Deadline) -> CoordinatorResult {
        let decided = self.decide_eventually(request, due).await;
        if matches!(decided, Err(ApiError::NoQuorum(_))) && request.replica.is_leader() {
            // Waits for a quorum: a leader that is cut off would otherwise claim the parts' keys
            // again at once.
            let _ = self.probe(request.at(request.home), request.call.deadline).await;
        }
        self.respond(request, decided?).await.map_err(|error| ApiError::OutcomeUnknown {
            reason: format!("the transaction was decided, but its results are missing: {error}"),
            deadline: error.is_late() || request.call.deadline.has_passed(),
        })
    }

    /// Divides the request among the ranges of the current routes.
    pub(super) fn shares_of(&self, request: &TxnRequest) -> Result<Vec<RangeShare>, ApiError> {
        let TxnRequest { keyspace, txn, home, reads_all_ranges, .. } = request;
        divide(&self.topology.routes(), *keyspace, txn, *home, *reads_all_ranges)
    }

    /// Runs attempts until one is decided and finished, or the response is `due`.
    /// The `ticket` is the request's place in the queue of conflicting requests, and `contested` is
    /// the range at which the previous attempt gave way.
    async fn decide_eventually(
        self: &Arc<Self>,
        request: &Arc<TxnRequest>,
        due: Deadline,
    ) -> Result<Decided, ApiError> {
        let deadline = request.call.deadline;
        let mut probe_wait = PROBE_WAIT;
        let mut retries = RetryBackoff::new(deadline);
        let mut may_open_session = true;
        let (mut conflicts, mut contested) = (0_u32, None);
        let mut ticket = self.queue.ticket(request);
        while ticket.wait_for_older().await {
            let plan = AttemptPlan { contested, ..self.plan(request, probe_wait.peek())? };
            let began = self.clock.monotonic();
            let result = if ticket.is_queued() && is_behind_older(&request.replica, &plan) {
                Err(Failure::Conflict(contested))
            } else {
                self.attempt(request, plan, due).await
            };
            let cause = match result {
                Ok(decided) => {
                    ticket.finish();
                    return Ok(decided);
                }
                Err(Failure::Final(ApiError::SessionExpired)) if may_open_session => {
                    may_open_session = false;
                    Box::pin(self.provide_session(request)).await?;
                    continue;
                }
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Conflict(range)) => {
                    ticket.join();
                    (conflicts, contested) = (conflicts + 1, range);
                    // Attempts slow down under load, which a fixed rate of retries would increase.
                    let took = self.clock.monotonic().saturating_sub(began);
                    let longest = (took + CONFLICT_PAUSE_STEP * conflicts).min(CONFLICT_PAUSE_MAX);
                    let pause = longest * (512 + (self.entropy.u64() % 512) as u32) / 1_024;
                    if pause >= deadline.remaining() {
                        break;
                    }
                    during(Stage::Claim, sleep(pause)).await;
                    continue;
                }
                Err(Failure::Split) => {
                    ApiError::Deadline("a range of the transaction is splitting".into())
                }
                Err(Failure::Unavailable(position, error)) => {
                    ticket.leave();
                    probe_wait.advance();
                    // Attempts that cannot succeed would keep the keys of healthy ranges claimed.
                    if !deadline.has_passed() {
                        self.probe(request.at(position), deadline).await.map_err(not_committed)?;
                    }
                    not_committed(error)
                }
            };
            if !retries.pause(false, &*self.entropy).await {
                return Err(cause);
            }
        }
        Err(ApiError::Deadline("other requests are using the transaction's keys".into()))
    }

    /// Plans the next attempt, if this replica can still decide it.
    fn plan(&self, request: &TxnRequest, probe_wait: Duration) -> Result<AttemptPlan, ApiError> {
        let replica = &request.replica;
        self.topology.local.check_serving()?;
        let term = self.term_of(replica)?.0;
        if replica.reader().is_suspended() {
            return Err(ApiError::Suspended);
        }
        let range = replica.options().range;
        let epoch = epoch_of(replica);
        let split = || self.router.learn_from_error(range, ApiError::Split { epoch });
        let mut parts = self.shares_of(request)?;
        let is_home = |of: &RangeShare| {
            of.range_span.range == range && of.range_span.span.contains(request.home)
        };
        let home = parts.remove(parts.iter().position(is_home).ok_or_else(split)?);
        let expected_epoch =
            self.topology.resolve(Locator::RangeSpanByKeyspaceId(home.range_span))?.epoch;
        compare_epochs(range, epoch, expected_epoch)
            .map_err(|e| self.router.learn_from_error(range, e))?;
        // The ID 0 stands for no attempt.
        let attempt = Attempt { age_ms: request.age_ms, id: self.entropy.u64().max(1), term };
        Ok(AttemptPlan { attempt, epoch: expected_epoch, home, parts, probe_wait, contested: None })
    }

    /// Runs one attempt in a task of its own, which continues if the client disconnects.
    async fn attempt(
        self: &Arc<Self>,
        request: &Arc<TxnRequest>,
        plan: AttemptPlan,
        due: Deadline,
    ) -> Result<Decided, Failure> {
        let registration = self.running.begin(plan.attempt.id)?;
        let (report, reported) = oneshot::channel();
        let running =
            self.clone().run_attempt(request.clone(), Arc::new(plan), registration, report);
        let (_delegation, running) = stages::delegate(Stage::Forwarding, Box::pin(running));
        let task = self.tasks.spawn_until_stop(Scheduled::inherit(running));
        let Ok(Ok(result)) = due.limit(reported).await else {
            let reason = "not all ranges of the transaction have confirmed it".into();
            return Err(ApiError::OutcomeUnknown {
                reason,
                deadline: request.call.deadline.has_passed(),
            }
            .into());
        };
        if matches!(result, Err(Failure::Conflict(_) | Failure::Split)) {
            // The next attempt would conflict with the parts of this one.
            let _ = request.call.deadline.limit(task).await;
        }
        result
    }
}

/// Whether an older attempt has claimed keys of the home's share. `Decide` would probably give way,
/// after the parts of `plan` have blocked other requests.
fn is_behind_older(home: &Replica, plan: &AttemptPlan) -> bool {
    let claims = kv::Claims::of(&kv::Operation::Txn(plan.home.share.txn.clone()));
    let parts = home.reader().parts();
    parts.conflicting(&claims).any(|prepared| prepared.attempt < plan.attempt)
}
