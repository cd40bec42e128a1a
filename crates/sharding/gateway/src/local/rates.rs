//! Enforces the rate limits of keyspaces, in operations and bytes per second.
//!
//! The size of a response is known only after the operation has run. So an operation is *admitted*
//! unless the keyspace's *budget* (a token bucket) is used up, and is *charged* afterwards. For
//! example, a large scan is admitted, returns more bytes than the budget has, and leaves a debt.
//! Later requests are rejected until that is paid off. The budgets are in `access` (`rates.rs`).
//!
//! A *command* is a write, and a *query* is a read. A query with `ReadSpec::passed_rate_limit`
//! continues a request that has already passed the limit, so it is charged but not rejected. A
//! *range* is a shard of a keyspace. A *session* is the state with which a range deduplicates a
//! client's retries.
//!
//! Invariants:
//! * Deletions, releases of locks, renewals of locks and leases, and session operations are
//!   *exempt*: never rejected. They are charged, but never more than what is left.
//! * Keys and values in a response are always charged in full. An exempt operation that turns out
//!   to have only read, such as a delete whose condition failed, is subject to the limit after all.
//! * If no keyspace has a rate, an operation costs a comparison of two numbers.

use std::sync::Arc;

use holdfast_env::Clock;
use holdfast_kv as kv;
use holdfast_model::RangeId;
use holdfast_model::limits::TRANSACTION_OPERATIONS_MAX;
use holdfast_replica::adds_data;
use holdfast_runtime::Deadline;
use holdfast_runtime::stages::{self, Stage};
use prost::Message;
use tokio::sync::SemaphorePermit;

use crate::auth::Identity;
use crate::charges::{
    bytes_of_entries, bytes_of_etcd_results, bytes_of_outcome, is_read, was_read,
};
use crate::parts::GatewayParts;
use crate::query::{ItemResult, Query, QueryResult, ReadSpec};
use crate::rates::{Admitted, Budget, RateExceeded, RateLimits};
use crate::topology::Topology;
use crate::types::{ApiError, Observer};

/// An etcd range read with at most this `limit` is admitted like reads of single keys. Larger ones
/// are *lists*. A list waits until the keyspace's earlier lists are charged, so that many cannot be
/// admitted on the same budget.
const FEW_KEYS_MAX: i64 = 8;

/// Applies the rates of keyspaces to the operations that this node serves.
pub(super) struct RateLimiter {
    budgets: RateLimits,
    topology: Arc<Topology>,
    observer: Arc<dyn Observer>,
    clock: Arc<dyn Clock>,
}

impl RateLimiter {
    pub(super) fn new(parts: &GatewayParts, topology: Arc<Topology>) -> Self {
        let (observer, clock) = (parts.observer.clone(), parts.clock.clone());
        Self { budgets: RateLimits::default(), topology, observer, clock }
    }

    /// Returns the budget to which operations of `who` on `range` are charged; `None` if its
    /// keyspace has no rate.
    pub(super) fn budget(&self, range: RangeId, who: &Identity) -> Option<Arc<Budget>> {
        if self.budgets.are_unlimited(self.topology.map.revision()) || who.is_system() {
            return None;
        }
        self.budgets.of(&self.topology.map.peek(), range)
    }

    /// Admits an operation of at least `amounts` (operations, bytes), unless its keyspace has used
    /// up its rate.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`].
    fn admit(&self, budget: &Arc<Budget>, amounts: [u64; 2]) -> Result<Admitted, ApiError> {
        let admitted =
            budget.admit(self.clock.monotonic(), amounts, |ranges| self.count_leaders(ranges));
        admitted.map_err(|RateExceeded { unit, per_second, wait }| {
            let keyspace = budget.keyspace();
            self.observer.limited(keyspace, unit);
            let what =
                format!("keyspace {keyspace:?} is limited to {per_second} {unit} per second");
            ApiError::Overloaded { what, retry_after: wait }
        })
    }

    /// Rejects `command` if it adds or reads data and its keyspace has used up its rate. Keep the
    /// result while the command is in flight.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`].
    pub(super) fn admit_command(
        &self,
        budget: Option<&Arc<Budget>>,
        command: &kv::Command,
    ) -> Result<Option<Admitted>, ApiError> {
        let budget = budget.filter(|_| is_refusable(command));
        budget.map(|budget| self.admit(budget, amounts_of(command))).transpose()
    }

    /// Does the same for `query`, whose bytes are not known yet.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`].
    pub(super) fn admit_query(
        &self,
        budget: Option<&Arc<Budget>>,
        spec: &ReadSpec,
        query: &Query,
    ) -> Result<Option<Admitted>, ApiError> {
        let budget = budget.filter(|_| !spec.passed_rate_limit && !query.is_about_users());
        budget.map(|budget| self.admit(budget, [operations_of(query), 0])).transpose()
    }

    /// Waits until the keyspace's earlier lists (reads of many keys) are charged, and admits this
    /// one again. Keep the result until it is charged too.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`], [`ApiError::Deadline`].
    pub(super) async fn admit_list<'a>(
        &self,
        budget: &'a Arc<Budget>,
        spec: &ReadSpec,
        deadline: Deadline,
    ) -> Result<Option<SemaphorePermit<'a>>, ApiError> {
        let late = |_| ApiError::Deadline("earlier lists of the keyspace took too long".into());
        // Attributes the time from here on to a stage in the log of slow requests.
        let _wait = stages::wait(Stage::Admission);
        let permit = deadline.limit(budget.acquire_list_permit()).await.map_err(late)?;
        if !spec.passed_rate_limit {
            self.admit(budget, [0, 0])?;
        }
        Ok(permit)
    }

    /// Charges for a command that was executed with these `results`. A delete is admitted beyond
    /// the rate, but if its condition fails it has only read, and is rejected after all.
    pub(super) fn charge_command(
        &self,
        budget: &Arc<Budget>,
        command: &kv::Command,
        results: &mut [ItemResult],
    ) {
        // One range's share of a transaction is limited even if it only deletes or reads, since the
        // transaction may write elsewhere.
        let is_share = first_operation(command).and_then(kv::Operation::share).is_some();
        let is_refusable = is_share || is_refusable(command);
        let has_read = |result: &ItemResult| result.as_ref().is_ok_and(was_read);
        if !is_refusable
            && results.iter().any(has_read)
            && let Err(refusal) = self.admit(budget, [0, 0])
        {
            for result in results.iter_mut().filter(|result| has_read(result)) {
                *result = Err(refusal.clone());
            }
        }
        self.charge(budget, amounts_of(command), is_refusable);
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
        if returned > 0 {
            self.charge(budget, [0, returned], true);
        }
    }

    /// Charges for a query that was served.
    pub(super) fn charge_query(&self, budget: &Budget, query: &Query, reply: &QueryResult) {
        self.charge(budget, [operations_of(query), bytes_of(reply) as u64], true);
    }

    /// Charges for an etcd read that gave up after `bytes`, and will be read again in parts. Others
    /// would be admitted until the first of those is charged.
    pub(super) fn charge_attempt(&self, budget: &Budget, bytes: u64) {
        budget
            .charge(self.clock.monotonic(), [0, bytes], true, |ranges| self.count_leaders(ranges));
    }

    /// Admits a page of history that a client reads.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`].
    pub(super) fn admit_page(&self, budget: &Arc<Budget>) -> Result<Admitted, ApiError> {
        self.admit(budget, [1, 0])
    }

    /// Charges for such a page.
    pub(super) fn charge_page(&self, budget: &Budget, bytes: usize) {
        self.charge(budget, [1, bytes as u64], true);
    }

    fn charge(&self, budget: &Budget, amounts: [u64; 2], refusable: bool) {
        budget.charge(self.clock.monotonic(), amounts, refusable, |ranges| {
            self.count_leaders(ranges)
        });
        let [operations, bytes] = amounts;
        self.observer.served(budget.keyspace(), operations, bytes);
    }

    /// Returns how many of these ranges this node leads.
    fn count_leaders(&self, ranges: &[RangeId]) -> u64 {
        let replicas = ranges.iter().filter_map(|range| self.topology.local.replica(*range));
        replicas.filter(|replica| replica.is_leader()).count() as u64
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

/// Whether a query may return many keys for the etcd API. Unlike a scan, it need not have pages.
pub(super) fn is_list(query: &Query) -> bool {
    let Query::Etcd(txn) = query else { return false };
    txn.success.iter().chain(&txn.failure).any(|step| match &step.operation {
        Some(kv::command::EtcdOperation::Range(range)) => {
            let is_few = range.count_only || (1..=FEW_KEYS_MAX).contains(&range.limit);
            !range.range_end.is_empty() && !is_few
        }
        _ => false,
    })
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

/// Whether a command is refused while its keyspace has used up its rate.
fn is_refusable(command: &kv::Command) -> bool {
    adds_data(command)
        || command.items.iter().filter_map(|item| item.operation.as_ref()).any(is_read)
}

#[cfg(test)]
mod tests {
    use kv::command::{EtcdOperation, EtcdRange, EtcdTxn};

    use super::*;

    fn reads(steps: usize, limit: i64, count_only: bool) -> EtcdTxn {
        let range = EtcdRange { range_end: "z".into(), limit, count_only, ..EtcdRange::default() };
        EtcdTxn { success: vec![EtcdOperation::Range(range).into(); steps], ..EtcdTxn::default() }
    }

    #[test]
    fn counts_and_reads_of_few_keys_do_not_wait_for_lists() {
        let waits = |(limit, count_only)| is_list(&Query::Etcd(reads(1, limit, count_only)));
        assert_eq!(
            [(0, false), (500, false), (1, false), (0, true)].map(waits),
            [true, true, false, false]
        );
    }

    #[test]
    fn a_raised_limit_of_operations_does_not_multiply_the_rate() {
        for (steps, operations) in [(0, 1), (128, 1), (129, 2), (10_240, 80)] {
            let txn = reads(steps, 0, false);
            assert_eq!(amounts_of(&kv::Command::batch([txn.clone().into()]))[0], operations);
            assert_eq!(operations_of(&Query::Etcd(txn)), operations);
        }
    }
}
