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
//! way*: it aborted in favor of an older request. Retries by the client itself are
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
use holdfast_runtime::{Backoff, Deadline};
use tokio::sync::oneshot;

use super::attempt::{AttemptPlan, Decided, Failure};
use super::losses::Contender;
use super::memory::{RequestId, Undecided};
use super::shares::{RangeShare, divide};
use super::{RingExtent, TRANSACTIONS_VERSION, TxnService, check_flat, not_committed, sessions};
use crate::local::compare_epochs;
use crate::router::{CoordinatorResult, RetryBackoff, response_deadline};
use crate::topology::{Locator, epoch_of, not_hosted};
use crate::types::{ApiError, ApiResponse, CallContext, SessionTag};

/// Time in which a part that has not voted yet must show that it has a leader with a quorum. It
/// doubles with each attempt that fails for that reason.
const PROBE_WAIT: Backoff = Backoff::new(Duration::from_secs(1), Duration::MAX);
/// The pauses after an attempt has given way. It keeps its age, and so its place in every queue,
/// but it may have given way to a lease that is about to end, or to an outage.
const CONFLICT_PAUSE: Backoff =
    Backoff::new(Duration::from_millis(1), Duration::from_millis(250)).immediate_first();
/// Number of atomic reads that may fail to refute a request before it takes its turn regardless.
const REFUTATIONS_MAX: usize = 3;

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
    /// Wall time of the first attempt, less the head start of its contender. The older request wins
    /// a conflict, and later attempts keep this time, so that the request cannot starve.
    pub age_ms: u64,
    /// Set if it has a session and compares revisions.
    pub contender: Option<Contender>,
}

/// The way in which a request was settled.
enum Verdict {
    Decided(Decided),
    /// Its compares fail, and this is its response.
    Refuted(ApiResponse<kv::Outcome>),
}

impl TxnRequest {
    /// Returns the address by which the router finds the range that owns `position` in the
    /// request's keyspace.
    pub(super) fn at(&self, position: u64) -> Locator<'static> {
        Locator::PositionByKeyspaceId { keyspace: self.keyspace, position }
    }
}

impl TxnService {
    /// Runs a transaction whose home `replica` leads. It must be [flat](check_flat).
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
        let payload = kv::Operation::Txn(txn.clone()).payload_hash();
        let (age_ms, contender) = self.priority_of(session, keyspace.id, &txn, payload);
        let request = Arc::new(TxnRequest {
            // `direct: false` allows forwarding to other nodes.
            call: CallContext {
                deadline: response_deadline(due.remaining()),
                direct: false,
                ..call
            },
            session,
            payload,
            txn,
            keyspace: keyspace.id,
            reads_all_ranges,
            replica,
            home,
            age_ms,
            contender,
        });
        let rates = self.router.rates();
        // A snapshot scan has been admitted before it claims its interval.
        let budget = rates.budget(range, &request.call.identity);
        let Some(budget) = budget.filter(|_| !request.txn.is_snapshot()) else {
            return self.run(&request, due).await;
        };
        let run = Box::pin(self.run(&request, due));
        rates.pace_transaction(&budget, &request.txn, request.call.deadline, run).await
    }

    /// Returns the age of a request that arrives now.
    pub(super) fn now_ms(&self) -> u64 {
        millis(self.topology.local.agreed_wall().unwrap_or_else(|| self.clock.wall()))
    }

    /// Returns the age of a request, which depends on its earlier copies and on earlier losses.
    fn priority_of(
        &self,
        session: Option<SessionTag>,
        keyspace: KeyspaceId,
        txn: &Txn,
        payload: u64,
    ) -> (u64, Option<Contender>) {
        let now_ms = self.now_ms();
        // A loser that cannot be refuted takes claims, and must not do so ahead of others.
        let client = session.filter(|_| self.may_refute(txn)).map(|tag| tag.client);
        let contender =
            client.and_then(|it| self.memory.losses.contender(it, keyspace, txn, now_ms));
        let age_ms = now_ms.saturating_sub(contender.map_or(0, |it| it.head_start_ms));
        (self.memory.take_age(request_id(session, payload)).unwrap_or(age_ms), contender)
    }

    /// Decides a transaction, and builds the response that is `due`.
    async fn run(self: &Arc<Self>, request: &Arc<TxnRequest>, due: Deadline) -> CoordinatorResult {
        let TxnRequest { session, payload, age_ms, .. } = **request;
        let id = request_id(session, payload);
        let undecided = Undecided { memory: &self.memory, request: Some(id), age_ms };
        let verdict = self.decide_eventually(request, due).await;
        if matches!(verdict, Err(ApiError::NoQuorum(_))) && request.replica.is_leader() {
            // A leader that is cut off would otherwise claim the parts' keys again at once.
            self.memory.note_unavailable(request.replica.options().range);
        }
        let verdict = verdict?;
        undecided.decided();
        let has_won = matches!(&verdict, Verdict::Decided(decided) if decided.home.succeeded);
        if let Some(contender) = request.contender {
            self.memory.losses.record(contender, has_won, self.now_ms());
        }
        let decided = match verdict {
            Verdict::Decided(decided) => decided,
            Verdict::Refuted(response) => return Ok(response),
        };
        self.respond(request, decided).await.map_err(|error| ApiError::OutcomeUnknown {
            reason: format!("the transaction was decided, but its results are missing: {error}"),
            deadline: error.is_late() || request.call.deadline.has_passed(),
        })
    }

    /// Divides the request among the ranges of the current routes.
    pub(super) fn shares_of(&self, request: &TxnRequest) -> Result<Vec<RangeShare>, ApiError> {
        let TxnRequest { keyspace, txn, home, reads_all_ranges, .. } = request;
        let routes = self.topology.routes();
        divide(&routes, *keyspace, txn, *home, *reads_all_ranges, self.allows_remote_leases())
    }

    /// Runs attempts until the request is refuted, or is decided and finished, or the response is
    /// `due`.
    async fn decide_eventually(
        self: &Arc<Self>,
        request: &Arc<TxnRequest>,
        due: Deadline,
    ) -> Result<Verdict, ApiError> {
        let deadline = request.call.deadline;
        let (mut probe_wait, mut conflict_pause) = (PROBE_WAIT, CONFLICT_PAUSE);
        let mut retries = RetryBackoff::new(deadline);
        let mut may_open_session = true;
        let mut refutations = if self.may_refute(&request.txn) { REFUTATIONS_MAX } else { 0 };
        // No single range can tell whether the compare of an interval fails.
        let mut is_in_doubt = request.txn.compares_digest();
        loop {
            let mut plan = self.plan(request, probe_wait.peek())?;
            plan.may_be_refuted = refutations > 0;
            let result = if Box::pin(self.await_availability(request, &plan)).await? {
                continue;
            } else if std::mem::take(&mut is_in_doubt) && plan.may_be_refuted {
                refutations -= 1;
                match Box::pin(self.refute(request, &plan, &mut refutations)).await {
                    Ok(Some(response)) => return Ok(Verdict::Refuted(response)),
                    Ok(None) => continue,
                    Err(error) => Err(error.into()),
                }
            } else {
                self.attempt(request, plan, due).await
            };
            let cause = match result {
                Ok(decided) => return Ok(Verdict::Decided(decided)),
                Err(Failure::Final(ApiError::SessionExpired)) if may_open_session => {
                    may_open_session = false;
                    Box::pin(self.provide_session(request)).await?;
                    continue;
                }
                Err(Failure::Final(error)) => return Err(error),
                Err(Failure::Conflict) => {
                    is_in_doubt = true;
                    let pause = conflict_pause.sleep_within(deadline, &*self.entropy);
                    if during(Stage::Claim, pause).await {
                        continue;
                    }
                    return Err(keys_in_use());
                }
                Err(Failure::Split) => {
                    ApiError::Deadline("a range of the transaction is splitting".into())
                }
                Err(Failure::Unavailable(error)) => {
                    probe_wait.advance();
                    not_committed(error)
                }
            };
            if !retries.pause(false, &*self.entropy).await {
                return Err(cause);
            }
        }
    }

    /// Waits until the ranges of `plan` that were unavailable serve reads. An attempt that cannot
    /// succeed would keep the keys of healthy ranges claimed. Returns whether there were any.
    async fn await_availability(
        &self,
        request: &TxnRequest,
        plan: &AttemptPlan,
    ) -> Result<bool, ApiError> {
        let mut ranges = plan.parts.iter().chain([&plan.home]).map(|share| share.range_span);
        // `defect!` is true only if a test enables the seeded bug of that name.
        let unavailable = ranges.find(|it| self.memory.is_unavailable(it.range));
        let Some(it) = unavailable.filter(|_| !defect!(OUTAGE_FORGOTTEN)) else { return Ok(false) };
        self.probe(request.at(it.span.start), request.call.deadline)
            .await
            .map_err(not_committed)?;
        self.memory.note_available(it.range);
        Ok(true)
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
        Ok(AttemptPlan {
            attempt,
            epoch: expected_epoch,
            home,
            parts,
            probe_wait,
            may_be_refuted: false,
        })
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
        if matches!(result, Err(Failure::Conflict | Failure::Split)) {
            // The next attempt would conflict with the parts of this one.
            let _ = request.call.deadline.limit(task).await;
        }
        result
    }
}

fn request_id(session: Option<SessionTag>, payload: u64) -> RequestId {
    (session.map(|tag| (tag.client, tag.seq)), payload)
}

/// The error of a request that has waited for conflicting ones until its deadline.
fn keys_in_use() -> ApiError {
    ApiError::Deadline("other requests are using the transaction's keys".into())
}
