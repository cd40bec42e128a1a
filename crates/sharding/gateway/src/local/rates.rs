//! Applies the rate limits of keyspaces to the operations that this node serves.
//!
//! An operation waits until its keyspace's *budget* *admits* it, and pays for its request then. Its
//! response is *charged* afterwards. The budgets are in `access` (`rates`).
//!
//! A *command* is a write, and a *query* is a read. A query with `ReadSpec::passed_rate_limit`
//! continues a request that was already admitted, so it is charged but does not wait. A *range* is
//! a shard of a keyspace. A *session* is the state with which a range deduplicates a client's
//! retries.
//!
//! Invariants:
//! * Deletions, releases of locks, renewals of locks and leases, and session operations are
//!   *exempt*: they never wait. They are charged, but never more than what is left. A delete or
//!   transaction above 64 KiB is not exempt.
//! * Keys and values in a response are always charged in full. An exempt operation that turns out
//!   to have only read, such as a delete whose condition failed, is subject to the limit after all.
//! * A transaction across ranges waits once, at its coordinator, before it locks any key. Its
//!   *shares*, the commands for single ranges, do not wait.
//! * A scan of several ranges waits at the node that has received it, which is also charged for it.
//!   A debt on another node would not delay the next scan. If it is a snapshot, the transaction
//!   that claims its keys does not wait again.
//! * If no keyspace has a rate, an operation costs a comparison of two numbers.

use std::sync::Arc;
use std::time::Duration;

use holdfast_env::Clock;
use holdfast_kv as kv;
use holdfast_model::limits::TRANSACTION_OPERATIONS_MAX;
use holdfast_model::{KeyspaceId, RangeId};
use holdfast_replica::adds_data;
use holdfast_runtime::account::{Accounts, Resource};
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::peer::v1::RateDemand;
use prost::Message;

use crate::auth::Identity;
use crate::charges::{
    bytes_of_entries, bytes_of_etcd_results, bytes_of_outcome, is_read, was_read,
};
use crate::disk::ReadKind;
use crate::forward::ForwardSender;
use crate::parts::GatewayParts;
use crate::query::{ItemResult, Query, QueryResult, ReadResponse, ReadSpec};
use crate::rates::{Admitted, Budget, OperationKind, RateEnvironment, RateExceeded, RateLimits};
use crate::topology::Topology;
use crate::types::{ApiError, ApiResponse, Observer};

/// Maximum size of an exempt delete or transaction. It is replicated whole, although it stores
/// nothing.
const EXEMPT_BYTES_MAX: usize = 64 * 1024;

/// Applies the rates of keyspaces to the operations that this node serves.
pub(crate) struct RateLimiter {
    budgets: RateLimits,
    topology: Arc<Topology>,
    observer: Arc<dyn Observer>,
    accounts: Accounts,
}

/// The use of its keyspace's rate by the current page of a scan of several ranges.
#[derive(Default)]
pub(crate) struct PageUsage {
    admitted: Option<Admitted>,
    /// The budget that was charged for reads, and their bytes.
    charged: Option<(Arc<Budget>, u64)>,
}

struct ThisNode {
    clock: Arc<dyn Clock>,
    peers: Arc<dyn ForwardSender>,
}

impl RateEnvironment for ThisNode {
    fn now(&self) -> Duration {
        self.clock.monotonic()
    }

    fn peer_demands(&self, keyspace: KeyspaceId) -> Vec<RateDemand> {
        self.peers.rate_demands(keyspace)
    }
}

impl RateLimiter {
    pub(super) fn new(parts: &GatewayParts, topology: Arc<Topology>) -> Self {
        let node = ThisNode { clock: parts.clock.clone(), peers: parts.forward.clone() };
        Self {
            budgets: RateLimits::new(Arc::new(node)),
            topology,
            observer: parts.observer.clone(),
            accounts: parts.accounts.clone(),
        }
    }

    /// Returns the budget to which operations of `who` on `range` are charged; `None` if its
    /// keyspace has no rate.
    pub(crate) fn budget(&self, range: RangeId, who: &Identity) -> Option<Arc<Budget>> {
        if self.budgets.are_unlimited(self.topology.map.revision()) || who.is_system() {
            return None;
        }
        self.budgets.of(&self.topology.map.peek(), range)
    }

    /// Returns this node's demands, for the other nodes.
    pub(crate) fn demands(&self) -> Vec<RateDemand> {
        self.budgets.demands()
    }

    /// Waits until `command` is admitted, unless it is exempt. Keep the result until it is charged.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`].
    pub(super) async fn admit_command(
        &self,
        budget: &Arc<Budget>,
        command: &kv::Command,
        deadline: Deadline,
    ) -> Result<Option<Admitted>, ApiError> {
        if is_share(command) {
            return Ok(None);
        }
        if is_exempt(command) {
            budget.charge_exempt(amounts_of(command));
            return Ok(None);
        }
        self.admit(budget, OperationKind::Write, amounts_of(command), deadline).await.map(Some)
    }

    /// Charges for the `results` of a command. If an exempt command has only read, they are held
    /// back until it is admitted, or replaced by the rejection.
    pub(super) async fn charge_command(
        &self,
        budget: &Arc<Budget>,
        command: &kv::Command,
        results: &mut [ItemResult],
        deadline: Deadline,
    ) {
        let has_read = |result: &ItemResult| result.as_ref().is_ok_and(was_read);
        let mut _admitted = None;
        if results.iter().any(has_read) && !is_share(command) && is_exempt(command) {
            match self.admit(budget, OperationKind::Write, [0, 0], deadline).await {
                Ok(admitted) => _admitted = Some(admitted),
                Err(refusal) => {
                    for result in results.iter_mut().filter(|result| has_read(result)) {
                        *result = Err(refusal.clone());
                    }
                }
            }
        }
        let mut returned: u64 =
            results.iter().flatten().map(|one| bytes_of_outcome(one) as u64).sum();
        if let (Some(kv::Operation::Decide(decide)), [Ok(kv::Outcome::Txn(ran))]) =
            (first_operation(command), &*results)
        {
            // The other ranges of a transaction return their results to the cluster itself, which
            // has no budget, so they are charged here.
            let steps = decide.votes.iter().flat_map(|vote| &vote.dry_run(ran.succeeded).steps);
            returned += steps.map(|step| step.bytes).sum::<u64>();
        }
        budget.charge_response(OperationKind::Write, returned);
        let [operations, bytes] = amounts_of(command);
        self.observer.served(budget.keyspace(), operations, bytes + returned);
    }

    /// Runs a transaction across ranges once it is admitted.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`] if it has changed nothing, and those of `run`.
    pub(crate) async fn pace_transaction(
        &self,
        budget: &Arc<Budget>,
        txn: &kv::command::Txn,
        deadline: Deadline,
        run: impl Future<Output = Result<ApiResponse<kv::Outcome>, ApiError>>,
    ) -> Result<ApiResponse<kv::Outcome>, ApiError> {
        let admitted =
            self.admit_command(budget, &kv::Command::single(txn.clone()), deadline).await?;
        let response = run.await?;
        if admitted.is_none() && was_read(&response.value) {
            self.admit(budget, OperationKind::Write, [0, 0], deadline).await?;
        }
        Ok(response)
    }

    /// Like [`RateLimiter::admit_command`], for a query.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`].
    pub(super) async fn admit_query(
        &self,
        budget: &Arc<Budget>,
        spec: &ReadSpec,
        query: &Query,
        deadline: Deadline,
    ) -> Result<Option<Admitted>, ApiError> {
        let amounts = [operations_of(query), 0];
        if query.is_about_users() {
            budget.charge_exempt(amounts);
            return Ok(None);
        }
        if spec.passed_rate_limit {
            budget.charge(amounts);
            return Ok(None);
        }
        self.admit(budget, kind_of(query), amounts, deadline).await.map(Some)
    }

    /// Charges for the reply to a query.
    pub(super) fn charge_query(
        &self,
        budget: &Budget,
        spec: &ReadSpec,
        query: &Query,
        reply: &QueryResult,
    ) {
        match (query, reply) {
            // It will be read again in parts. Others would be admitted until the first of those is
            // charged.
            (Query::Etcd(_), QueryResult::Etcd(Err(kv::Refusal::ResultTooLarge { limit })))
                if !spec.passed_rate_limit =>
            {
                budget.charge_response(OperationKind::Scan, *limit);
            }
            (_, QueryResult::Etcd(Err(_))) => {}
            _ => {
                let bytes = bytes_of(reply) as u64;
                budget.charge_response(kind_of(query), bytes);
                self.observer.served(budget.keyspace(), operations_of(query), bytes);
            }
        }
    }

    /// Runs the reads of a scan in `count` ranges once they are admitted, and charges for them.
    /// Reads that have `passed_rate_limit` do not wait. Pass `usage` to [`Self::release_page`].
    ///
    /// # Errors
    /// [`ApiError::Overloaded`] if nothing was read.
    pub(crate) async fn pace_scans<T>(
        &self,
        (budget, usage): (&Arc<Budget>, &mut PageUsage),
        count: usize,
        passed_rate_limit: bool,
        deadline: Deadline,
        read: impl Future<Output = Vec<(Result<ReadResponse, ApiError>, T)>>,
    ) -> Result<Vec<(Result<ReadResponse, ApiError>, T)>, ApiError> {
        let amounts = [count as u64, 0];
        if passed_rate_limit {
            budget.charge(amounts);
        } else {
            // It must not wait for its own reservation.
            usage.admitted = None;
            let admitted = self.admit(budget, OperationKind::Page, amounts, deadline).await?;
            usage.admitted = Some(admitted);
        }
        let responses = read.await;
        let served = responses.iter().filter_map(|(served, _)| served.as_ref().ok());
        let bytes = served.clone().map(|served| bytes_of(&served.reply) as u64).sum();
        budget.charge_response(OperationKind::Page, bytes);
        self.observer.served(budget.keyspace(), served.count() as u64, bytes);
        usage.charged.get_or_insert_with(|| (budget.clone(), 0)).1 += bytes;
        Ok(responses)
    }

    /// Waits until a complete page may be returned.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`].
    pub(crate) async fn release_page(
        &self,
        PageUsage { admitted, charged }: PageUsage,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        drop(admitted);
        let Some((budget, bytes)) = charged else { return Ok(()) };
        match budget.schedule_page(bytes, deadline) {
            Ok(Duration::ZERO) => Ok(()),
            scheduled => {
                let waiting = async {
                    sleep(scheduled?).await;
                    Ok(())
                };
                self.wait_for(&budget, waiting).await
            }
        }
    }

    /// Like [`RateLimiter::admit_query`], for a page of a range's history.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`].
    pub(super) async fn admit_history(
        &self,
        budget: &Arc<Budget>,
        deadline: Deadline,
    ) -> Result<Admitted, ApiError> {
        self.admit(budget, OperationKind::Scan, [1, 0], deadline).await
    }

    /// Charges for such a page.
    pub(super) fn charge_history(&self, budget: &Budget, bytes: usize) {
        budget.charge_response(OperationKind::Scan, bytes as u64);
        self.observer.served(budget.keyspace(), 1, bytes as u64);
    }

    async fn admit(
        &self,
        budget: &Arc<Budget>,
        kind: OperationKind,
        amounts: [u64; 2],
        deadline: Deadline,
    ) -> Result<Admitted, ApiError> {
        if let Some(admitted) = budget.try_admit(kind, amounts) {
            return Ok(admitted);
        }
        self.wait_for(budget, Box::pin(budget.admit(kind, amounts, deadline))).await
    }

    /// Runs `waiting`, and records its time and its rejection.
    async fn wait_for<T>(
        &self,
        budget: &Budget,
        waiting: impl Future<Output = Result<T, RateExceeded>>,
    ) -> Result<T, ApiError> {
        let keyspace = budget.keyspace();
        let _waiting = self.accounts.of(keyspace).waiting_for(Resource::Rate);
        // Attributes the time from here on to a stage in the log of slow requests.
        let _wait = stages::wait(Stage::Admission);
        waiting.await.map_err(|RateExceeded { unit, per_second, wait }| {
            self.observer.limited(keyspace, unit);
            let what =
                format!("keyspace {keyspace:?} is limited to {per_second} {unit} per second");
            ApiError::Overloaded { what, retry_after: wait }
        })
    }
}

/// Returns the operations in a command, and their bytes. A transaction counts at its home.
fn amounts_of(command: &kv::Command) -> [u64; 2] {
    match first_operation(command) {
        Some(kv::Operation::Prepare(prepare)) => [0, prepare.share.txn.encoded_len() as u64],
        Some(kv::Operation::Decide(decide)) => [1, decide.share.txn.encoded_len() as u64],
        Some(kv::Operation::Replay(_)) => [0, 0],
        Some(kv::Operation::Renew(renew)) => {
            [renew.leases.len() as u64, command.encoded_len() as u64]
        }
        Some(kv::Operation::Etcd(txn)) if command.items.len() == 1 => {
            [operations_of_etcd(txn), command.encoded_len() as u64]
        }
        _ => [command.items.len() as u64, command.encoded_len() as u64],
    }
}

fn first_operation(command: &kv::Command) -> Option<&kv::Operation> {
    command.items.first()?.operation.as_ref()
}

fn is_share(command: &kv::Command) -> bool {
    first_operation(command).and_then(kv::Operation::share).is_some()
}

fn kind_of(query: &Query) -> OperationKind {
    if query.read_kind() == ReadKind::Lookup { OperationKind::Lookup } else { OperationKind::Scan }
}

/// Returns the operations that a query counts as.
fn operations_of(query: &Query) -> u64 {
    match query {
        Query::GetMany(keys) => keys.len() as u64,
        Query::Unchanged(_) => 0,
        Query::Etcd(txn) => operations_of_etcd(txn),
        _ => 1,
    }
}

/// Returns the number of transactions within the default limit that `txn` amounts to.
fn operations_of_etcd(txn: &kv::command::EtcdTxn) -> u64 {
    txn.operations().div_ceil(TRANSACTION_OPERATIONS_MAX).max(1) as u64
}

/// Returns the bytes of keys and values in a reply.
fn bytes_of(reply: &QueryResult) -> usize {
    match reply {
        QueryResult::Get(entry) => bytes_of_entries(entry),
        QueryResult::GetMany(entries) => bytes_of_entries(entries.iter().flatten()),
        QueryResult::Page(page) => bytes_of_entries(&page.entries),
        QueryResult::Versions(versions) => {
            bytes_of_entries(versions.events.iter().map(|event| &event.entry))
        }
        QueryResult::Lease(Some(lease)) => lease.keys.iter().map(bytes::Bytes::len).sum(),
        QueryResult::Etcd(Ok(ran)) => bytes_of_etcd_results(&ran.results),
        _ => 0,
    }
}

/// Whether a command neither adds nor reads data, and carries no long values to compare.
fn is_exempt(command: &kv::Command) -> bool {
    let is_long = |operation: &kv::Operation| {
        use kv::Operation::{Delete, Etcd, Txn};
        matches!(operation, Delete(_) | Txn(_) | Etcd(_))
            && operation.encoded_len() > EXEMPT_BYTES_MAX
    };
    let mut operations = command.items.iter().filter_map(|item| item.operation.as_ref());
    !adds_data(command) && !operations.any(|operation| is_read(operation) || is_long(operation))
}

#[cfg(test)]
mod tests {
    use kv::command::{EtcdOperation, EtcdRange, EtcdTxn};

    use super::*;

    fn reads(steps: usize) -> EtcdTxn {
        let range = EtcdRange { range_end: "z".into(), ..EtcdRange::default() };
        EtcdTxn { success: vec![EtcdOperation::Range(range).into(); steps], ..EtcdTxn::default() }
    }

    #[test]
    fn a_raised_limit_of_operations_does_not_multiply_the_rate() {
        for (steps, operations) in [(0, 1), (128, 1), (129, 2), (10_240, 80)] {
            let txn = reads(steps);
            assert_eq!(amounts_of(&kv::Command::batch([txn.clone().into()]))[0], operations);
            assert_eq!(operations_of(&Query::Etcd(txn)), operations);
        }
    }
}
