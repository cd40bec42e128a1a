//! The *resolver*: a background task that completes transactions, even if their coordinator died.
//!
//! In two-phase commit, one range (shard) is the *home* of the transaction, and stores the commit
//! *decision*. Every other range stores its prepared steps as a *part*, which locks their keys
//! until it learns the decision. The leader of a range runs a resolver while the range stores parts
//! or decisions. The resolver has three jobs:
//! * `Resolve`: ask the home of an old part for the decision, and finish or abort the part.
//! * `Finish`: send a stored decision to all its parts.
//! * `Forget`: delete the decisions that all parts have confirmed.
//!
//! It also runs the [sweeps and repairs](super::sweeps) of leases that have keys in other ranges.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::ops::Bound::{Excluded, Unbounded};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use holdfast_env::lock::Mutex;
use holdfast_env::{defect, sometimes};
use holdfast_kv as kv;
use holdfast_kv::command::{Finish, Forget, Resolve};
use holdfast_model::{KeyspaceId, LeaseId, RangeId};
use holdfast_replica::Replica;
use holdfast_runtime::{sleep, stall_point, timeout};

use super::sweeps::SWEEP_RETRY;
use super::{TxnService, system_call};
use crate::router::CoordinatorResult;
use crate::topology::Locator;
use crate::types::{ApiResponse, CallContext};

/// Interval between the rounds of a resolver. Finished decisions are batched for this long.
const ROUND: Duration = Duration::from_millis(100);
/// Age from which a part asks its home.
const RESOLVE_AFTER: Duration = Duration::from_millis(200);
/// Time limit of the first request for a part. It grows with the part's age.
const REQUEST_WAIT_MIN: Duration = Duration::from_secs(1);
/// Longest time limit of a request.
const REQUEST_WAIT_MAX: Duration = Duration::from_secs(10);
/// Maximum number of decisions that one `Forget` deletes.
const FORGOTTEN_MAX: usize = 16_384;
/// Maximum number of leases that a resolver sweeps concurrently.
const SWEEPS_MAX: usize = 256;

/// A part of a transaction that the leader of its range has failed to resolve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockedTransaction {
    /// The range that decides the transaction; `None` if this node's map lacks it.
    pub home: Option<RangeId>,
    /// The time for which this leader has known the part.
    pub age: Duration,
    /// The result of the last attempt to resolve it.
    pub cause: String,
}

/// The blocked parts of the ranges that a node leads. Clones share their state.
// It has an entry for each running resolver, and a lock because any thread may ask for the status.
#[derive(Clone, Debug, Default)]
pub struct BlockedTransactions(Arc<Mutex<BTreeMap<RangeId, Option<BlockedTransaction>>>>);

impl BlockedTransactions {
    /// Returns the oldest blocked part of `range`.
    pub fn of(&self, range: RangeId) -> Option<BlockedTransaction> {
        self.0.lock().get(&range)?.clone()
    }
}

/// A piece of work that a resolver runs at most once at a time. `attempt` is the ID of one run of
/// two-phase commit. `home` is a key hash that the home owns, which finds it even after splits.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Job {
    Resolve { attempt: u64, home: u64 },
    Finish { attempt: u64 },
    Forget,
    Sweep(LeaseId),
    Repair { floor: u64 },
}

/// The age and last failure of a job that is still needed.
#[derive(Default)]
struct Progress {
    age: Duration,
    failure: Option<BlockedTransaction>,
}

/// Chooses the leases to sweep in rotation, so that those which fail cannot starve the others.
#[derive(Default)]
struct SweepOrder {
    /// The leases that needed a sweep in the previous round. A revocation thus has one round in
    /// which to sweep its lease itself.
    known: Arc<BTreeSet<LeaseId>>,
    /// The lease whose sweep was started last.
    last: u64,
}

impl SweepOrder {
    /// Returns the sweeps to start in this round, beside the jobs that have `started`.
    fn next(&mut self, replica: &Replica, started: &BTreeSet<Job>) -> Vec<Job> {
        let known = std::mem::replace(&mut self.known, replica.reader().sweeps());
        let running = started.iter().filter(|job| matches!(job, Job::Sweep(_))).count();
        let free = if replica.reader().is_suspended() { 0 } else { SWEEPS_MAX - running };
        let last = LeaseId(self.last);
        let rotation = known.range((Excluded(last), Unbounded)).chain(known.range(..=last));
        let is_due = |id: &LeaseId| self.known.contains(id) && !started.contains(&Job::Sweep(*id));
        let due: Vec<LeaseId> = rotation.copied().filter(is_due).take(free).collect();
        self.last = due.last().map_or(self.last, |id| id.0);
        due.into_iter().map(Job::Sweep).collect()
    }
}

impl TxnService {
    /// Starts the resolver of a replica that needs one, and lets the replica send wounds.
    pub(crate) fn start_resolver_if_needed(self: &Arc<Self>, replica: &Replica) {
        let range = replica.options().range;
        replica.send_wounds_with(|| {
            let service = Arc::downgrade(self);
            Box::new(move |keyspace, wound| {
                if let Some(service) = service.upgrade() {
                    service.tasks.spawn_until_stop(service.clone().send_wound(keyspace, wound));
                }
            })
        });
        if needs_resolver(replica) && !self.blocked.0.lock().contains_key(&range) {
            self.blocked.0.lock().insert(range, None);
            self.tasks.spawn_until_stop(self.clone().run_resolver(replica.clone()));
        }
    }

    /// Responds to a part with the decision, or with `Noop` while its attempt is running.
    pub(super) async fn serve_resolve(
        &self,
        home: &Replica,
        call: &CallContext,
        resolve: Resolve,
    ) -> CoordinatorResult {
        let is_running = self.running.is_running(resolve.attempt);
        if resolve.is_wound && is_running {
            sometimes!(TXN_WOUNDED);
            home.wound(resolve.attempt);
        }
        // `defect!` is true only if a test enables the seeded bug of that name. This one aborts an
        // attempt that may still commit.
        if resolve.is_wound || is_running && !defect!(ABORT_WHILE_RUNNING) {
            return Ok(ApiResponse {
                header: self.topology.header_of(home),
                value: kv::Outcome::Noop,
            });
        }
        self.router.propose_at(home, call, kv::Command::single(resolve)).await
    }

    /// Asks the coordinator of an attempt to abort it. The request that waits repeats a lost wound.
    async fn send_wound(self: Arc<Self>, keyspace: KeyspaceId, wound: Resolve) {
        let home = Locator::PositionByKeyspaceId { keyspace, position: wound.home };
        let command = kv::Command::single(wound);
        let _ = self.send_to_coordinator(&system_call(REQUEST_WAIT_MIN), home, &command).await;
    }

    async fn run_resolver(self: Arc<Self>, replica: Replica) {
        let range = replica.options().range;
        let mut needed: BTreeMap<Job, Progress> = BTreeMap::new();
        let (mut started, mut running) = (BTreeSet::new(), FuturesUnordered::new());
        let mut sweeps = SweepOrder::default();
        while needs_resolver(&replica) {
            let mut before = std::mem::take(&mut needed);
            for job in self.jobs_of(&replica) {
                let Progress { age, failure } = before.remove(&job).unwrap_or_default();
                let is_due = age >= RESOLVE_AFTER || !matches!(job, Job::Resolve { .. });
                if is_due && started.insert(job) {
                    running.push(self.run_job(&replica, job, age));
                }
                let failure = failure.map(|failure| BlockedTransaction { age, ..failure });
                needed.insert(job, Progress { age: age + ROUND, failure });
            }
            for job in sweeps.next(&replica, &started) {
                started.insert(job);
                running.push(self.run_job(&replica, job, Duration::ZERO));
            }
            let failures = needed.values().filter_map(|progress| progress.failure.as_ref());
            let oldest = failures.max_by_key(|failure| failure.age).cloned();
            self.blocked.0.lock().insert(range, oldest);
            let work = async {
                while let Some((job, failure)) = running.next().await {
                    started.remove(&job);
                    needed.entry(job).and_modify(|progress| progress.failure = failure);
                }
                pending::<()>().await;
            };
            let _ = timeout(ROUND, work).await;
        }
        self.blocked.0.lock().remove(&range);
    }

    /// Returns the jobs that the stored parts and decisions of a replica need.
    fn jobs_of(&self, replica: &Replica) -> BTreeSet<Job> {
        let mut jobs = BTreeSet::new();
        // Seeded bug: a part never asks its home.
        for part in replica.reader().parts().iter().filter(|_| !defect!(NO_RESOLVER)) {
            jobs.insert(Job::Resolve { attempt: part.attempt.id, home: part.home });
        }
        for &attempt in replica.reader().decisions().keys() {
            if may_forget(replica, attempt) {
                jobs.insert(Job::Forget);
            } else if !self.running.contains(attempt) {
                jobs.insert(Job::Finish { attempt });
            }
        }
        jobs.extend(replica.reader().repair_due().map(|floor| Job::Repair { floor }));
        jobs
    }

    /// Runs a job. The next round starts it again if it is still needed.
    async fn run_job(
        self: &Arc<Self>,
        replica: &Replica,
        job: Job,
        age: Duration,
    ) -> (Job, Option<BlockedTransaction>) {
        let Some(config) = replica.reader().range_config() else { return (job, None) };
        match job {
            Job::Resolve { attempt, home } => {
                let locator =
                    Locator::PositionByKeyspaceId { keyspace: config.keyspace, position: home };
                let finish = Finish { attempt, position: config.span.start, branch: None };
                let wait = age.clamp(REQUEST_WAIT_MIN, REQUEST_WAIT_MAX);
                let resolve = Resolve { attempt, home, is_wound: false };
                if let Err(cause) = self.resolve(replica, locator, resolve, finish, wait).await {
                    let home = self.topology.resolve(locator).ok().map(|target| target.range);
                    return (job, Some(BlockedTransaction { home, age, cause }));
                }
            }
            Job::Finish { attempt } => {
                let decision = replica.reader().decisions().get(&attempt).cloned();
                let Some(decision) = decision else { return (job, None) };
                let branch = Some(decision.succeeded);
                let finish =
                    |position| self.finish(config.keyspace, Finish { attempt, position, branch });
                join_all(decision.parts.iter().copied().map(finish)).await;
                replica.note_finished(attempt);
            }
            Job::Forget => {
                stall_point("home forgets decisions").await;
                let mut attempts: Vec<u64> = replica.reader().decisions().keys().copied().collect();
                attempts.retain(|attempt| may_forget(replica, *attempt));
                attempts.truncate(FORGOTTEN_MAX);
                let forget = kv::Command::single(Forget { attempts });
                let _ =
                    self.router.propose_at(replica, &system_call(REQUEST_WAIT_MAX), forget).await;
            }
            Job::Sweep(lease) => {
                if Box::pin(self.sweep(replica, lease)).await.is_err() {
                    sleep(SWEEP_RETRY).await;
                }
            }
            Job::Repair { floor } => {
                if Box::pin(self.repair(replica, floor)).await.is_err() {
                    sleep(SWEEP_RETRY).await;
                }
            }
        }
        (job, None)
    }

    /// Asks the `home` for the decision, and finishes the part accordingly. The error explains why
    /// the part remains.
    async fn resolve(
        self: &Arc<Self>,
        replica: &Replica,
        home: Locator<'_>,
        resolve: Resolve,
        finish: Finish,
        wait: Duration,
    ) -> Result<(), String> {
        stall_point("part asks its home").await;
        let response =
            self.send_to_coordinator(&system_call(wait), home, &kv::Command::single(resolve)).await;
        let parts = replica.reader().parts();
        let is_snapshot = parts.get(resolve.attempt).is_some_and(|it| it.share.txn.is_snapshot());
        let branch = match response.map(|response| response.value) {
            Ok(kv::Outcome::Resolved(branch)) => branch,
            Ok(_) => return Err("its coordinator has not decided yet".into()),
            // A snapshot writes nothing, and its coordinator notices that the part has ended.
            Err(_) if is_snapshot => None,
            Err(error) => {
                replica.note_stuck(resolve.attempt);
                return Err(error.to_string());
            }
        };
        sometimes!(TXN_RESOLVED);
        let finish = kv::Command::single(Finish { branch, ..finish });
        let finished = self.router.propose_at(replica, &system_call(wait), finish).await;
        finished.map(drop).map_err(|error| error.to_string())
    }
}

fn needs_resolver(replica: &Replica) -> bool {
    let reader = replica.reader();
    let has_work = || {
        reader.has_parts()
            || !reader.decisions().is_empty()
            || !reader.sweeps().is_empty() && !reader.is_suspended()
            || reader.repair_due().is_some()
    };
    replica.is_leader() && has_work() && !replica.has_ended()
}

fn may_forget(replica: &Replica, attempt: u64) -> bool {
    replica.is_finished(attempt) || defect!(FORGOTTEN_EARLY)
}
