//! The methods of [`Gateway`] for keys and values: reads, writes, scans and watches.
//!
//! The `Gateway` is the node's request router. Most methods pass the request to a service, and wrap
//! it twice:
//! * `with_metrics` counts it in the keyspace's metrics.
//! * `with_audit` writes the audit records that `auditor.prepare` has prepared from `Steps`, the
//!   request's operations and keys. Its second argument extracts their outcome from the response.
//!
//! A *range* is a shard of a keyspace. A *session* is the state with which a range recognizes a
//! retried write.

use std::collections::BTreeMap;

use futures_util::FutureExt;
use holdfast_access::Interval;
use holdfast_kv as kv;
use holdfast_model::{KeyspaceKind, RangeId, millis, position};

use super::Gateway;
use crate::audit::{Class, RequestOutcome, Steps};
use crate::auditing::{
    WithAudit, batch_get_outcome, batch_write_outcome, outcome_at_revision, outcome_if_changed,
    write_outcome,
};
use crate::keys::DistantLease;
use crate::meter::WithMetrics;
use crate::topology::Locator;
use crate::types::{
    self, ApiError, ApiFuture, ApiResponse, ApiStream, BatchGet, BatchWrite, CallContext,
    DeletePrefix, Deleted, EtcdRead, Get, GetResult, Header, History, ItemFound, ItemWritten,
    RangeRequest, Scan, ScanPage, Watch, WatchItem, Write,
};

impl Gateway {
    /// Reads one key; see [`crate::api::Kv::get`].
    pub fn get<'a>(
        &'a self,
        call: &'a CallContext,
        request: Get,
    ) -> ApiFuture<'a, ApiResponse<GetResult>> {
        let steps = || Steps::Keys(Class::Read, "get", vec![request.key.clone()]);
        let measurement = self.shared.meter.read(call, &request.keyspace);
        let audit = self.shared.auditor.prepare(call, &request.keyspace, steps);
        let kv = &self.services.kv;
        audit.run(outcome_at_revision, || kv.get(call, request).with_metrics(measurement))
    }

    /// Reads many keys; see [`crate::api::Kv::batch_get`].
    pub fn batch_get<'a>(
        &'a self,
        call: &'a CallContext,
        request: BatchGet,
    ) -> ApiFuture<'a, ApiResponse<Vec<ItemFound>>> {
        let steps = || Steps::Keys(Class::Read, "get", request.keys.clone());
        let measurement = self.shared.meter.read(call, &request.keyspace);
        let audit = self.shared.auditor.prepare(call, &request.keyspace, steps);
        self.services
            .kv
            .batch_get(call, request)
            .with_metrics(measurement)
            .with_audit(audit, batch_get_outcome)
    }

    /// Carries out one mutation or transaction; see [`crate::api::Kv::write`].
    pub fn write<'a>(
        &'a self,
        call: &'a CallContext,
        request: Write,
    ) -> ApiFuture<'a, ApiResponse<kv::Outcome>> {
        let steps = || Steps::Operations(vec![request.operation.clone()]);
        let measurement = self.shared.meter.write(call, &request.keyspace);
        let audit = self.shared.auditor.prepare(call, &request.keyspace, steps);
        let kv = &self.services.kv;
        // A `DistantLease` hashes elsewhere than the key to attach, so the key's range may not have
        // it. If the write fails with "lease not found" although the lease is live,
        // `write_explained` returns an error with the real cause.
        if let Some(distant) = DistantLease::of(&request.keyspace, &request.operation) {
            let write = kv.write(call, request).boxed();
            return kv
                .write_explained(call, distant, write)
                .with_metrics(measurement)
                .with_audit(audit, write_outcome);
        }
        audit.run(write_outcome, || kv.write(call, request).with_metrics(measurement))
    }

    /// Does the same as [`Gateway::write`] for a conditional put or delete, but only in `range`. If
    /// its key belongs to another range, the condition fails.
    pub fn write_in_range<'a>(
        &'a self,
        call: &'a CallContext,
        request: Write,
        range: RangeId,
    ) -> ApiFuture<'a, ApiResponse<kv::Outcome>> {
        let steps = || Steps::Operations(vec![request.operation.clone()]);
        let measurement = self.shared.meter.write(call, &request.keyspace);
        let audit = self.shared.auditor.prepare(call, &request.keyspace, steps);
        let kv = &self.services.kv;
        if let Some(distant) = DistantLease::of(&request.keyspace, &request.operation) {
            let write = kv.write_in_range(call, request, range).boxed();
            return kv
                .write_explained(call, distant, write)
                .with_metrics(measurement)
                .with_audit(audit, write_outcome);
        }
        kv.write_in_range(call, request, range)
            .with_metrics(measurement)
            .with_audit(audit, write_outcome)
    }

    /// Does the same as [`Gateway::write`], or with a `range` as [`Gateway::write_in_range`], for a
    /// put, delete or increment that requires `guard`, the condition that the client still holds a
    /// lock. The request's session must be open in the lock's range.
    pub fn write_guarded<'a>(
        &'a self,
        call: &'a CallContext,
        request: Write,
        guard: kv::command::Compare,
        range: Option<RangeId>,
    ) -> ApiFuture<'a, ApiResponse<kv::Outcome>> {
        let steps = || Steps::Operations(vec![request.operation.clone()]);
        let measurement = self.shared.meter.write(call, &request.keyspace);
        let audit = self.shared.auditor.prepare(call, &request.keyspace, steps);
        let kv = &self.services.kv;
        let distant = DistantLease::of(&request.keyspace, &request.operation);
        let write = kv.write_guarded(call, request, guard, range).boxed();
        match distant {
            Some(distant) => kv
                .write_explained(call, distant, write)
                .with_metrics(measurement)
                .with_audit(audit, write_outcome),
            None => write.with_metrics(measurement).with_audit(audit, write_outcome),
        }
    }

    /// Deletes by prefix; see [`crate::api::Kv::delete_prefix`].
    pub fn delete_prefix<'a>(
        &'a self,
        call: &'a CallContext,
        request: DeletePrefix,
    ) -> ApiFuture<'a, ApiResponse<Deleted>> {
        let measurement = self.shared.meter.write(call, &request.keyspace);
        let audit = self.shared.auditor.prepare(call, &request.keyspace, || {
            let Interval { start, end } = Interval::prefix(&request.prefix);
            Steps::Interval(Class::Write, "delete", start, end)
        });
        self.services
            .kv
            .delete_prefix(call, request)
            .with_metrics(measurement)
            .with_audit(audit, deletion_outcome)
    }

    /// Carries out many writes; see [`crate::api::Kv::batch_write`].
    pub fn batch_write<'a>(
        &'a self,
        call: &'a CallContext,
        request: BatchWrite,
    ) -> ApiFuture<'a, ApiResponse<Vec<ItemWritten>>> {
        let steps = || {
            let operations = request.items.iter().map(|item| item.operation.clone());
            Steps::Operations(operations.collect())
        };
        let measurement = self.shared.meter.write(call, &request.keyspace);
        let audit = self.shared.auditor.prepare(call, &request.keyspace, steps);
        self.services
            .kv
            .batch_write_explained(call, request)
            .with_metrics(measurement)
            .with_audit(audit, batch_write_outcome)
    }

    /// Reads keys in order; see [`crate::api::Kv::scan`].
    pub fn scan(&self, call: &CallContext, request: Scan) -> ApiStream<ScanPage> {
        let audited = self.shared.auditor.audited(call, Some(&request.keyspace), || {
            let Interval { start, end } = match request.prefix.is_empty() {
                true => Interval { start: request.start.clone(), end: request.end.clone() },
                false => Interval::prefix(&request.prefix),
            };
            Steps::Interval(Class::Read, "scan", start, end)
        });
        self.shared.auditor.audit_stream(call, audited, self.services.kv.pages(call, request))
    }

    /// Follows changes; see [`crate::api::Kv::watch`].
    pub fn watch(&self, call: &CallContext, request: Watch) -> ApiStream<WatchItem> {
        let audited = self.shared.auditor.audited(call, Some(&request.keyspace), || {
            let key = request.key.clone();
            match (request.prefix, &request.end) {
                (true, _) => {
                    let Interval { start, end } = Interval::prefix(&key);
                    Steps::Interval(Class::Read, "watch", start, end)
                }
                (false, Some(end)) => Steps::Interval(Class::Read, "watch", key, end.clone()),
                (false, None) => Steps::Keys(Class::Read, "watch", vec![key]),
            }
        });
        let items = self.services.watches.follow(call, request);
        self.shared.auditor.audit_stream(call, audited, items)
    }

    /// Returns the range that holds `key`, for a session that is opened there.
    ///
    /// # Errors
    /// [`ApiError::UnknownKeyspace`]; [`ApiError::NotHere`] if this node does not know the range
    /// yet.
    pub async fn range_of_key(
        &self,
        call: &CallContext,
        keyspace: &str,
        key: &[u8],
    ) -> Result<RangeId, ApiError> {
        let reject_not_before = self.shared.authorizer.reject_not_before(&call.identity);
        if let Err(error) = self.services.admission.check_access(call, keyspace).await {
            return Err(self.shared.authorizer.delay_rejection(error, reject_not_before).await);
        }
        let locator = Locator::Position { keyspace, position: position(key) };
        self.services.router.current_range(call, locator).await
    }

    /// Whether the revisions of `range` continue those that `earlier` had for the same keys: it is
    /// that range, or may have been split off from it.
    pub fn continues_range(&self, range: RangeId, earlier: RangeId) -> bool {
        self.shared.topology.continues(range, earlier)
    }

    /// Whether the ranges of `keyspace` may split; false if this node does not know it.
    pub fn may_split(&self, keyspace: &str) -> bool {
        self.shared.topology.may_split(keyspace)
    }

    /// Returns the ranges that hold `key` in the suspended keyspaces other than `keyspace`, which
    /// may have had its name.
    pub fn replaced_ranges_of_key(&self, keyspace: &str, key: &[u8]) -> Vec<RangeId> {
        let map = self.shared.topology.map.peek();
        let own = map.keyspace(keyspace).ok().map(|own| own.id);
        let others = map.keyspaces.values().filter(|of| of.suspended && Some(of.id) != own);
        others.filter_map(|of| Some(map.lookup(&of.name, position(key)).ok()?.id)).collect()
    }

    /// Returns the current time in milliseconds of the range that responded with `header`, to
    /// compute the remaining TTL of what was read. The header's own clock stands still while
    /// nothing is written.
    ///
    /// `reported_ms` is the time that the range has reported; 0 if it is on a node of an earlier
    /// release. If the range is not hosted here, wall time is then used, although it may be ahead
    /// by the length of an outage.
    pub fn range_time_ms(&self, header: &Header, reported_ms: u64) -> u64 {
        if reported_ms > 0 {
            return reported_ms.max(header.clock_ms);
        }
        let wall = || millis(self.shared.parts.clock.wall());
        let here =
            self.shared.topology.local_voter(header.range).map(|replica| replica.range_time_ms());
        here.unwrap_or_else(wall).max(header.clock_ms)
    }

    /// Returns the time by which the wall clock is ahead of a range whose current time is
    /// `range_ms`, milliseconds: that for which the whole cluster was down, for example. 0 if
    /// `range_ms` is 0, which stands for an unknown time.
    pub fn ahead_ms(&self, range_ms: u64) -> i64 {
        let wall = millis(self.shared.parts.clock.wall());
        let ahead = wall.cast_signed().saturating_sub(range_ms.cast_signed());
        if range_ms == 0 { 0 } else { ahead }
    }

    /// Returns [`Gateway::ahead_ms`] as a function of the entries of a scan's first page, each of
    /// which counts by its own range. Every range is looked up once.
    pub fn ahead_of_entries(&self, page: &ScanPage) -> impl Fn(&kv::Entry) -> i64 + use<> {
        let map = self.shared.topology.routes();
        let ranges = page.points.iter().zip(&page.now_ms).filter_map(|((range, _), now_ms)| {
            Some((map.ranges.get(range)?.span.start, self.ahead_ms(*now_ms)))
        });
        let by_start: BTreeMap<u64, i64> = ranges.collect();
        move |entry: &kv::Entry| {
            let range = by_start.range(..=position(&entry.key)).next_back();
            range.map_or(0, |(_, ahead_ms)| *ahead_ms)
        }
    }
}

impl types::Kv for Gateway {
    fn get<'a>(
        &'a self,
        call: &'a CallContext,
        request: Get,
    ) -> ApiFuture<'a, ApiResponse<GetResult>> {
        Gateway::get(self, call, request)
    }

    fn history<'a>(
        &'a self,
        call: &'a CallContext,
        request: History,
    ) -> ApiFuture<'a, ApiResponse<kv::Versions>> {
        let steps = || Steps::Keys(Class::Read, "history", vec![request.key.clone()]);
        let measurement = self.shared.meter.read(call, &request.keyspace);
        let audit = self.shared.auditor.prepare(call, &request.keyspace, steps);
        self.services
            .kv
            .history(call, request)
            .with_metrics(measurement)
            .with_audit(audit, outcome_at_revision)
    }

    fn write<'a>(
        &'a self,
        call: &'a CallContext,
        request: Write,
    ) -> ApiFuture<'a, ApiResponse<kv::Outcome>> {
        Gateway::write(self, call, request)
    }

    fn etcd_read<'a>(
        &'a self,
        call: &'a CallContext,
        request: EtcdRead,
    ) -> ApiFuture<'a, ApiResponse<kv::EtcdOutcome>> {
        Gateway::etcd_read(self, call, request)
    }

    fn delete_prefix<'a>(
        &'a self,
        call: &'a CallContext,
        request: DeletePrefix,
    ) -> ApiFuture<'a, ApiResponse<Deleted>> {
        Gateway::delete_prefix(self, call, request)
    }

    fn batch_get<'a>(
        &'a self,
        call: &'a CallContext,
        request: BatchGet,
    ) -> ApiFuture<'a, ApiResponse<Vec<ItemFound>>> {
        Gateway::batch_get(self, call, request)
    }

    fn batch_write<'a>(
        &'a self,
        call: &'a CallContext,
        request: BatchWrite,
    ) -> ApiFuture<'a, ApiResponse<Vec<ItemWritten>>> {
        Gateway::batch_write(self, call, request)
    }

    fn command_range<'a>(
        &'a self,
        call: &'a CallContext,
        request: RangeRequest,
    ) -> ApiFuture<'a, ApiResponse<kv::Outcome>> {
        Box::pin(self.services.backup.command_range(call, request))
    }

    fn floor(&self, kind: KeyspaceKind, above: u64) -> Result<u64, ApiError> {
        self.services.backup.floor(kind, above)
    }

    fn scan(&self, call: &CallContext, request: Scan) -> ApiStream<ScanPage> {
        Gateway::scan(self, call, request)
    }

    fn watch(&self, call: &CallContext, request: Watch) -> ApiStream<WatchItem> {
        Gateway::watch(self, call, request)
    }
}

/// The audited outcome of a deletion by prefix.
fn deletion_outcome(response: &ApiResponse<Deleted>) -> RequestOutcome<'_> {
    outcome_if_changed(response, response.value.count > 0)
}
