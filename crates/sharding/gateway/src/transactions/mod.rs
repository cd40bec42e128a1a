//! Transactions across ranges (shards), by two-phase commit.
//!
//! Each range has its own Raft log, so one range could commit its writes while another fails. To
//! prevent that, the other ranges first lock their keys and vote. Then one range decides, and the
//! others follow. Locks and decisions are replicated, so a new leader can complete the work.
//!
//! Terms:
//! * The *home* is the range of the transaction's first key. Its leader is the *coordinator*.
//! * A *share* consists of the compares and steps that concern one range.
//! * A *part* is a share that a range other than the home stores until it learns the decision.
//! * A *claim* is the lock that a part holds on a key, an interval or a lease.
//! * An *attempt* is one run of the protocol. After a conflict, a request needs another attempt.
//!
//! Example: a transaction writes `alice` in range 1, the home, and `bob` in range 2.
//! 1. `Prepare`: range 2 claims `bob`, stores its part, and votes on whether its compares hold.
//! 2. `Decide`: range 1 writes `alice` and stores the decision. This is the commit point.
//! 3. `Finish`: range 2 writes `bob` and releases its claim. The client then gets the response.
//! 4. `Forget`: range 1 deletes the decision.
//!
//! If the coordinator dies, range 2 sends `Resolve` to the home's next leader. It finishes its part
//! if a decision is stored, and aborts it otherwise.
//!
//! The module `shares` divides a request, `coordinator` runs one `attempt` after another, and
//! `results` builds the response. The `resolver` completes what a coordinator leaves behind.
//! `atomic_read` runs transactions that only read, and `refutation` those whose compares have
//! failed. Neither needs claims. `losses` gives priority to the next request of such a loser.
//! `sweeps` deletes the keys of leases in other ranges. See also `docs/internals/transactions.md`.
//!
//! `wide_reads` reads the intervals that have keys in all ranges, and `single_range` runs
//! transactions within one range until the cluster is upgraded to version 6, which has this
//! protocol. `sessions` opens the client's *session*, by which a range recognizes a retry, at the
//! home.
//!
//! Invariants:
//! * An attempt counts as running from before its first `Prepare` until it can no longer decide.
//!   Only then are its parts aborted, or is `Resolve` proposed for it. No clock decides that.
//! * `Decide` is proposed only at the coordinator's own replica.
//! * `Prepare` is repeated only after it was rejected, never after an unknown outcome.
//! * A response is sent, and a decision is deleted, only after all parts have finished.
//! * Every error after the decision is reported to the client as an unknown outcome.

mod atomic_read;
mod attempt;
mod coordinator;
mod losses;
mod memory;
mod refutation;
mod resolver;
mod results;
mod running;
mod sessions;
mod shares;
mod single_range;
mod sweeps;
mod wide_reads;

use std::sync::Arc;
use std::time::Duration;

use holdfast_env::{Clock, Entropy, defect};
use holdfast_kv as kv;
use holdfast_kv::command::Txn;
use holdfast_model::{KeyspaceId, LeaseId, Term};
use holdfast_replica::{Replica, Role};
use holdfast_runtime::{BoxFuture, Deadline, Tasks};
use holdfast_wire::peer::v1::{ForwardRequest, ForwardResponse};

use crate::auth::Identity;
use crate::disk::DiskReader;
use crate::query::{Query, ReadResponse, ReadSpec};
use crate::router::{CoordinatorResult, Router};
use crate::topology::{Locator, Topology, no_keyspace};
use crate::types::{ApiError, CallContext, Header, Observer, SessionTag};
use crate::validation::Validator;

pub(crate) use atomic_read::AtomicRead;
pub(crate) use memory::CoordinatorMemory;
pub use resolver::{BlockedTransaction, BlockedTransactions};
pub(crate) use running::RunningAttempts;
pub(crate) use shares::{RingExtent, check_flat};

/// The first cluster version that has transactions across ranges.
pub(crate) const TRANSACTIONS_VERSION: u32 = 6;
/// The first cluster version in which transactions compare and replace intervals, are refuted
/// without claims, and serve snapshot scans.
pub(crate) const CONTENTION_VERSION: u32 = 7;

/// Coordinates and completes transactions across ranges.
pub(crate) struct TxnService {
    pub router: Arc<Router>,
    pub topology: Arc<Topology>,
    pub validator: Arc<Validator>,
    pub running: Arc<RunningAttempts>,
    pub memory: Arc<CoordinatorMemory>,
    /// The parts whose decision this node's leaders cannot learn.
    pub blocked: BlockedTransactions,
    pub disk: Arc<DiskReader>,
    pub tasks: Tasks,
    pub observer: Arc<dyn Observer>,
    pub clock: Arc<dyn Clock>,
    pub entropy: Arc<dyn Entropy>,
}

impl TxnService {
    /// Runs `txn` at the leader of the home, whose first key is at the ring position `home`.
    pub(crate) async fn submit(
        self: &Arc<Self>,
        call: &CallContext,
        keyspace: &str,
        txn: &Txn,
        home: u64,
        session: Option<SessionTag>,
    ) -> CoordinatorResult {
        let command = self.validator.single(call, session, txn.clone().into())?;
        let send = |position| {
            self.send_to_coordinator(call, Locator::Position { keyspace, position }, &command)
        };
        match send(home).await {
            // Seeded bug, enabled only by tests: the home is whichever range has the session.
            Err(ApiError::SessionExpired) if defect!(HOME_FOLLOWS_SESSION) => {
                send(sessions::written(txn).next().unwrap_or(home)).await
            }
            response => response,
        }
    }

    /// Serves a request that another node has forwarded to the coordinator.
    pub(crate) async fn serve_forwarded(
        self: Arc<Self>,
        request: ForwardRequest,
    ) -> Result<ForwardResponse, ApiError> {
        let here = |home, call, command| self.clone().serve(home, call, command);
        self.router.serve_coordinated(request, &here).await
    }

    /// Returns the term in which `home` leads.
    pub(crate) fn term_of(&self, home: &Replica) -> Result<Term, ApiError> {
        let known = home.leader();
        let range = home.options().range;
        match (known.role, known.leader) {
            (Role::Leader, _) => Ok(known.term),
            (_, Some((_, node))) => Err(self.topology.not_leader(range, Some(node))),
            (_, None) => Err(ApiError::NoQuorum(format!("range {} has no leader", range.0))),
        }
    }

    async fn send_to_coordinator(
        self: &Arc<Self>,
        call: &CallContext,
        locator: Locator<'_>,
        command: &kv::Command,
    ) -> CoordinatorResult {
        let here = |home, call, command| self.clone().serve(home, call, command);
        self.router.ask_coordinator(call, locator, command, &here).await
    }

    fn serve(
        self: Arc<Self>,
        home: Replica,
        call: CallContext,
        mut command: kv::Command,
    ) -> BoxFuture<'static, CoordinatorResult> {
        Box::pin(async move {
            self.term_of(&home)?;
            let kv::Item { seq, operation } = command.items.pop().unwrap_or_default();
            let session = command.session.and_then(|tag| {
                Some(SessionTag { client: tag.client_id()?, seq, watermark: tag.watermark })
            });
            match operation {
                Some(kv::Operation::Txn(txn)) => self.coordinate(home, call, txn, session).await,
                Some(kv::Operation::Resolve(resolve)) if call.identity.is_system() => {
                    self.serve_resolve(&home, &call, resolve).await
                }
                Some(kv::Operation::EndSweep(sweep)) if call.identity.is_system() => {
                    let sweep = call.deadline.limit(self.sweep(&home, LeaseId(sweep.lease))).await;
                    sweep.map_err(|_| ApiError::Deadline("the sweep is still running".into()))?
                }
                _ => Err(ApiError::PermissionDenied),
            }
        })
    }

    fn name_of(&self, keyspace: KeyspaceId) -> Result<String, ApiError> {
        self.topology.keyspace_with_id(keyspace).ok_or_else(|| no_keyspace(keyspace))
    }

    /// Executes an operation outside of any session. It is boxed to keep its callers small.
    fn execute<'a>(
        &'a self,
        call: &'a CallContext,
        locator: Locator<'a>,
        operation: kv::Operation,
    ) -> BoxFuture<'a, Result<(Header, kv::Outcome), ApiError>> {
        Box::pin(self.router.execute_operation(call, locator, None, operation))
    }

    /// Waits until the range of `locator` serves a linearizable read.
    async fn probe(
        &self,
        locator: Locator<'_>,
        deadline: Deadline,
    ) -> Result<ReadResponse, ApiError> {
        // `direct: false` allows forwarding to other nodes.
        let call = CallContext { identity: Identity::system(), deadline, direct: false };
        let (spec, query) = (ReadSpec::default(), Query::GetMany(Vec::new()));
        Box::pin(self.router.read(&call, locator, &spec, &query)).await
    }
}

/// Returns a `CallContext` with the cluster's own identity, which no change of permissions can
/// stop.
fn system_call(time: Duration) -> CallContext {
    CallContext { identity: Identity::system(), deadline: Deadline::after(time), direct: false }
}

/// Converts an error that a range other than the home returned before the decision. A client would
/// mistake its leader or epoch for the home's, and its unknown outcome for the transaction's.
fn not_committed(error: ApiError) -> ApiError {
    if !is_unavailable(&error) {
        return error;
    }
    ApiError::Deadline(format!("the transaction waited for another range ({})", cause_of(&error)))
}

/// Returns the text of the error of one step, without what it claims about the request's outcome.
pub(crate) fn cause_of(error: &ApiError) -> String {
    let cause = error.to_string();
    let cause = cause.trim_start_matches("outcome unknown: ");
    let cause = cause.trim_start_matches("deadline exceeded: ");
    cause.trim_end_matches("; nothing was proposed").to_owned()
}

/// Whether a range has failed to serve a request in time, as opposed to rejecting it.
fn is_unavailable(error: &ApiError) -> bool {
    *error != ApiError::Suspended
        && (error.may_retry_elsewhere() || error.is_late() || error.is_unknown())
}
