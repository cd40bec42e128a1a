//! Keeps leases consistent with their *remote* keys, those in other ranges (shards).
//!
//! A lease lists its keys as *attachments*. If a remote key is overwritten or deleted, its
//! attachment stays, and is *stale*. The leader of a range has two jobs:
//! * A *sweep* of one of its leases. If the lease has ended, it deletes the keys that still name
//!   the lease, in transactions of [`PAGE_KEYS`]. Otherwise it drops the stale attachments.
//! * A *repair* of its keys, after a restore or a recovery has rolled back any range of the
//!   keyspace. It attaches each key to its remote lease again, or deletes it if that has ended.
//!
//! Every step is conditional, so a job can be repeated, or overlap with that of a previous leader.
//! The state machine's side is in `crates/range/kv/src/apply/remote_leases.rs`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use holdfast_env::{defect, sometimes};
use holdfast_kv as kv;
use holdfast_kv::command::{
    Compare, CompareTarget, Comparison, EndSweep, LeaseAction, LeaseStep, Repair, Txn,
    TxnOperation, TxnStep,
};
use holdfast_model::limits::{REQUEST_DEADLINE_MAX, TRANSACTION_OPERATIONS_MAX};
use holdfast_model::{KeyspaceId, LeaseId, position};
use holdfast_replica::Replica;
use holdfast_runtime::{sleep, stall_point};
use holdfast_wire::v1::ErrorCode;

use super::memory::Swept;
use super::{CONTENTION_VERSION, RingExtent, TxnService, system_call};
use crate::disk::ReadKind;
use crate::query::{Query, QueryResult, ReadSpec, ScanQuery, query_limit};
use crate::router::CoordinatorResult;
use crate::topology::{Locator, not_hosted};
use crate::types::{ApiError, ApiResponse, CallContext, Header};

/// Maximum number of keys that one transaction deletes or attaches, and that one request reads.
const PAGE_KEYS: usize = 1_000;
/// Maximum size of the keys that a repair reads at once, bytes.
const PAGE_BYTES: u64 = 1 << 20;
/// Time limit of each request of a job.
const REQUEST_WAIT: Duration = Duration::from_secs(10);
/// Pause after a request of a sweep or a repair has failed.
pub(super) const SWEEP_RETRY: Duration = Duration::from_secs(1);
/// Number of leases that a repair handles concurrently.
const REPAIRS_IN_FLIGHT: usize = 16;

type Result<T> = std::result::Result<T, ApiError>;

impl TxnService {
    /// Whether all nodes know how to attach a key to a lease of another range.
    pub(crate) fn allows_remote_leases(&self) -> bool {
        self.topology.local.common_version() >= CONTENTION_VERSION
    }

    /// Has the leader of a lease sweep it now. Returns the header of the sweep's end, and the
    /// number of stale attachments that this leader has found in an ended lease.
    pub(crate) async fn sweep_now(
        self: &Arc<Self>,
        call: &CallContext,
        keyspace: &str,
        lease: LeaseId,
    ) -> Result<(Header, u64)> {
        let locator = Locator::Position { keyspace, position: lease.position() };
        let command = kv::Command::single(EndSweep { lease: lease.0 });
        let call = system_call(call.deadline.remaining());
        let response = self.send_to_coordinator(&call, locator, &command).await?;
        match response.value {
            kv::Outcome::Lease(swept) => Ok((response.header, swept.keys_removed)),
            other => Err(ApiError::unexpected("revoke", &other)),
        }
    }

    /// Sweeps a lease of the range that `replica` leads, if it needs that. The outcome counts the
    /// stale attachments of an ended lease.
    pub(super) async fn sweep(
        self: &Arc<Self>,
        replica: &Replica,
        id: LeaseId,
    ) -> CoordinatorResult {
        let config = config_of(replica)?;
        let swept = self.memory.sweep_of(config.keyspace, id);
        let mut swept = swept.lock().await;
        // A new leader may not have applied the end of the lease yet.
        self.probe(Locator::Id(config.range), system_call(REQUEST_WAIT).deadline).await?;
        let mut after = Bytes::new();
        let (ended_ms, mut keys) = self.attachments(replica, id, Bytes::new()).await?;
        let has_ended = ended_ms.is_some();
        if let Some(ended_ms) = ended_ms.filter(|ms| *ms != swept.ended_ms) {
            *swept = Swept { ended_ms, stale: 0 };
        }
        while let Some(last) = keys.last() {
            after.clone_from(last);
            stall_point("leader sweeps a lease").await;
            if has_ended {
                swept.stale += self.unbind(&config, id, keys).await?;
            } else {
                self.prune(&config, id, keys).await?;
            }
            keys = self.attachments(replica, id, after.clone()).await?.1;
        }
        let end = kv::Command::single(EndSweep { lease: id.0 });
        let ApiResponse { header, .. } =
            self.router.propose_at(replica, &system_call(REQUEST_WAIT), end).await?;
        // After a split during the sweep, the lease may have more remote keys.
        if has_ended && self.attachments(replica, id, Bytes::new()).await?.0.is_some() {
            return Err(ApiError::NotReady("the keys of the lease are still being deleted".into()));
        }
        let (keys_removed, revision) = (swept.stale, header.revision);
        let swept = kv::LeaseOutcome { id, ttl_ms: 0, expires_at_ms: 0, keys_removed, revision };
        Ok(ApiResponse { header, value: kv::Outcome::Lease(swept) })
    }

    /// Returns those of the attachments `keys` that are not stale, in the same order.
    pub(crate) async fn bound_keys(
        &self,
        call: &CallContext,
        keyspace: KeyspaceId,
        lease: LeaseId,
        mut keys: Vec<Bytes>,
    ) -> Result<Vec<Bytes>> {
        let name = self.name_of(keyspace)?;
        let at = |position| Locator::PositionByKeyspaceId { keyspace, position };
        let positions: Vec<_> = keys.iter().map(|key| position(key)).collect();
        let own = self.topology.resolve(at(lease.position()))?.range;
        let all: Vec<_> = (0..keys.len()).collect();
        let groups = self.topology.group(&name, &positions, &all).into_values();
        let mut unread: Vec<Vec<usize>> = groups
            .flat_map(|all| all.chunks(PAGE_KEYS).map(<[_]>::to_vec).collect::<Vec<_>>())
            .collect();
        let mut is_bound = vec![true; keys.len()];
        while let Some(mut group) = unread.pop() {
            let of_group = || group.iter().map(|index| positions[*index]);
            let (low, high) = (of_group().min().unwrap_or(0), of_group().max().unwrap_or(0));
            let locator =
                Locator::PositionInterval { keyspace: &name, low, high, checks_epoch: false };
            if self.topology.resolve(locator).is_ok_and(|target| target.range == own) {
                continue;
            }
            let query = Query::GetMany(group.iter().map(|index| keys[*index].clone()).collect());
            let spec = ReadSpec { passed_rate_limit: true, is_multi_range: true, ..<_>::default() };
            match self.router.read(call, locator, &spec, &query).await.map(|served| served.reply) {
                Ok(QueryResult::GetMany(entries)) => {
                    for (index, entry) in group.into_iter().zip(entries) {
                        is_bound[index] = entry.is_some_and(|entry| entry.lease == lease);
                    }
                }
                Ok(other) => return Err(ApiError::unexpected("lease", &other)),
                // The values do not fit into one response, or the range has split.
                Err(error)
                    if group.len() > 1
                        && (error.is_split() || error.info().code() == ErrorCode::TooLarge) =>
                {
                    unread.extend([group.split_off(group.len() / 2), group]);
                }
                Err(error) => return Err(error),
            }
        }
        let mut is_bound = is_bound.into_iter();
        keys.retain(|_| is_bound.next() == Some(true));
        Ok(keys)
    }

    /// Repairs the range that `replica` leads, for the restore or recovery with this `floor`.
    pub(super) async fn repair(self: &Arc<Self>, replica: &Replica, floor: u64) -> Result<()> {
        let config = config_of(replica)?;
        // Only the ranges that were rolled back know of it, so each range informs the next one.
        let next =
            Locator::PositionByKeyspaceId { keyspace: config.keyspace, position: config.span.end };
        let inform = async {
            let request = Repair { floor, is_complete: false };
            while self.execute(&system_call(REQUEST_WAIT), next, request.into()).await.is_err() {
                sleep(SWEEP_RETRY).await;
            }
        };
        let repair = async {
            self.repair_keys(&config).await;
            // A transaction that had the vote of a lease's range before it was rolled back can
            // still store its key, until its deadline.
            sleep(REQUEST_DEADLINE_MAX).await;
            self.repair_keys(&config).await;
        };
        join(inform, repair).await;
        let complete = kv::Command::single(Repair { floor, is_complete: true });
        self.router.propose_at(replica, &system_call(REQUEST_WAIT), complete).await.map(drop)
    }

    /// Checks all keys of the range once. It retries each page until the resolver stops.
    async fn repair_keys(self: &Arc<Self>, config: &kv::RangeConfig) {
        // `defect!` is true only if a test enables the seeded bug of that name.
        let mut next = (!defect!(NO_REPAIR)).then(Bytes::new);
        while let Some(start) = next.clone() {
            match self.repair_page(config, start).await {
                Ok(resume) => next = resume,
                Err(_) => sleep(SWEEP_RETRY).await,
            }
        }
    }

    /// Returns the start of the next page.
    async fn repair_page(
        self: &Arc<Self>,
        config: &kv::RangeConfig,
        start: Bytes,
    ) -> Result<Option<Bytes>> {
        let (limit, bytes_max) = (query_limit(PAGE_KEYS), PAGE_BYTES);
        let scan = ScanQuery { start, limit, bytes_max, keys_only: true, ..<_>::default() };
        let spec = ReadSpec { passed_rate_limit: true, is_multi_range: true, ..<_>::default() };
        let (call, locator) = (system_call(REQUEST_WAIT), Locator::Id(config.range));
        let page = match self.router.read(&call, locator, &spec, &Query::Scan(scan)).await?.reply {
            QueryResult::Page(page) => page,
            other => return Err(ApiError::unexpected("scan", &other)),
        };
        let mut by_lease: BTreeMap<LeaseId, Vec<Bytes>> = BTreeMap::new();
        for kv::Entry { key, lease, .. } in page.entries {
            if lease.0 != 0 && !config.span.contains(lease.position()) {
                by_lease.entry(lease).or_default().push(key);
            }
        }
        let repairs: Vec<_> =
            by_lease.into_iter().map(|(id, keys)| self.reattach(config, id, keys)).collect();
        stream::iter(repairs).buffer_unordered(REPAIRS_IN_FLIGHT).try_collect::<()>().await?;
        Ok(page.resume)
    }

    /// Attaches `keys` to a lease of another range, or deletes them if it has ended.
    async fn reattach(
        self: &Arc<Self>,
        config: &kv::RangeConfig,
        lease: LeaseId,
        keys: Vec<Bytes>,
    ) -> Result<()> {
        sometimes!(LEASES_REPAIRED);
        let success = keys.iter().map(|key| step(LeaseAction::Reattach, lease, key)).collect();
        let attach = Txn { success, ..Txn::default() };
        let at =
            Locator::PositionByKeyspaceId { keyspace: config.keyspace, position: lease.position() };
        match self.execute(&system_call(REQUEST_WAIT), at, attach.into()).await {
            Err(ApiError::LeaseNotFound) => self.unbind(config, lease, keys).await.map(drop),
            attached => attached.map(drop),
        }
    }

    /// Deletes those of `keys` that name a lease, if it has ended, and drops their attachments.
    /// Returns the number of stale ones.
    async fn unbind(
        self: &Arc<Self>,
        config: &kv::RangeConfig,
        lease: LeaseId,
        keys: Vec<Bytes>,
    ) -> Result<u64> {
        let mut success = vec![step(LeaseAction::RequireEnded, lease, &Bytes::new())];
        for key in &keys {
            // In the range of the lease, the first step has already dropped the attachment.
            success
                .extend([LeaseAction::Unbind, LeaseAction::Detach].map(|it| step(it, lease, key)));
        }
        let ran = self.run_own(config, Txn { success, ..Txn::default() }).await?;
        sometimes!(LEASE_SWEPT);
        let counts = ran.results.iter().skip(1).map(|result| match result {
            kv::TxnResult::Delete { count, .. } => *count,
            _ => 0,
        });
        let counts: Vec<u64> = counts.collect();
        Ok(counts.chunks(2).filter(|counts| *counts == [0, 1]).count() as u64)
    }

    /// Drops those of the attachments `keys` that are stale.
    async fn prune(
        self: &Arc<Self>,
        config: &kv::RangeConfig,
        lease: LeaseId,
        mut keys: Vec<Bytes>,
    ) -> Result<()> {
        // The values are read too, and may be long.
        let call = system_call(REQUEST_DEADLINE_MAX);
        let bound = self.bound_keys(&call, config.keyspace, lease, keys.clone()).await?;
        keys.retain(|key| bound.binary_search(key).is_err());
        for stale in keys.chunks(TRANSACTION_OPERATIONS_MAX) {
            stall_point("leader prunes a lease").await;
            // A key may have joined the lease again. Its attachment is then dropped another time.
            let has_left = |key: &Bytes| Compare {
                key: key.clone(),
                comparison: Comparison::NotEqual.into(),
                target: Some(CompareTarget::Lease(match defect!(PRUNED_UNCOMPARED) {
                    true => u64::MAX,
                    false => lease.0,
                })),
                ..Compare::default()
            };
            let compares = stale.iter().map(has_left).collect();
            let success = stale.iter().map(|key| step(LeaseAction::Detach, lease, key)).collect();
            self.run_own(config, Txn { compares, success, ..Txn::default() }).await?;
        }
        Ok(())
    }

    /// Returns when a lease has ended, if it has, and the next page of its keys after `after`.
    async fn attachments(
        &self,
        replica: &Replica,
        id: LeaseId,
        after: Bytes,
    ) -> Result<(Option<u64>, Vec<Bytes>)> {
        let read = move |reader: &kv::Reader| {
            let ended = reader.lease(id)?.filter(|lease| lease.has_ended);
            Ok((ended.map(|lease| lease.expires_at_ms), reader.lease_keys(id, &after, PAGE_KEYS)?))
        };
        let deadline = system_call(REQUEST_WAIT).deadline;
        self.disk.read_disk(ReadKind::Scan, deadline, replica.reader(), read).await
    }

    /// Runs a transaction of the cluster itself, in the keyspace of `config`.
    async fn run_own(
        self: &Arc<Self>,
        config: &kv::RangeConfig,
        txn: Txn,
    ) -> Result<kv::TxnOutcome> {
        let (keyspace, position) = (config.keyspace, RingExtent::of(&txn, || true)?.home);
        let (call, command) = (system_call(REQUEST_WAIT), kv::Command::single(txn));
        let home = Locator::PositionByKeyspaceId { keyspace, position };
        match self.send_to_coordinator(&call, home, &command).await?.value {
            kv::Outcome::Txn(outcome) => Ok(outcome),
            other => Err(ApiError::unexpected("transaction", &other)),
        }
    }
}

fn step(action: LeaseAction, lease: LeaseId, key: &Bytes) -> TxnStep {
    TxnOperation::Lease(LeaseStep::new(action, lease, key.clone())).into()
}

fn config_of(replica: &Replica) -> Result<kv::RangeConfig> {
    replica.reader().range_config().ok_or_else(|| not_hosted(replica.options().range))
}
