//! Runs read-only transactions without a log entry or a lock.
//!
//! Example: a transaction reads `a` in range 1 and `b` in range 2. Round 1 reads `a` at revision 40
//! and `b` at revision 17. Round 2 then asks both ranges whether these keys have changed since. If
//! not, both values existed at one *moment* between the rounds, and this node evaluates the
//! transaction on them. Otherwise it starts again. If one range (shard) has all keys, round 1
//! suffices. It also does if a compare fails and the failure branch is empty: the compare failed at
//! the moment at which its range was read, whatever the other ranges had then.
//!
//! After at most three attempts, it falls back to an ordinary transaction. It also does if the
//! results are too large, so that only the state machine reports that limit as an error.
//!
//! Terms:
//! * A key's *position* is its hash. If it contains a `{tag}` in braces, only the tag is hashed.
//! * A [`RangeSpan`] is a range with its *span*, the interval of positions that it owns.
//! * The *home* is the range of the transaction's first key.
//! * A *point* is the revision and time at which a range was read.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{Either, ready, select};
use holdfast_access::Interval;
use holdfast_env::{defect, sometimes};
use holdfast_kv as kv;
use holdfast_kv::command::{
    Compare, RangeRead, RangeReadPoint, Txn, TxnOperation, TxnStep, tag_position,
};
use holdfast_model::limits::{REQUEST_BYTES_MAX, SCAN_PAGE_KEYS_MAX};
use holdfast_model::{Revision, Span, position};
use holdfast_runtime::{Deadline, stall_point};
use holdfast_wire::v1::ErrorCode;

use super::{CONTENTION_VERSION, TxnService};
use crate::merge::{digest_interval, read_interval};
use crate::query::{Query, QueryResult, ReadSpec, UnchangedQuery};
use crate::router::fan_out;
use crate::topology::{Locator, RangeSpan};
use crate::types::{ApiError, CallContext, Header, HistoryPoint, TxnEvent};

/// Maximum number of attempts.
const ATTEMPTS_MAX: usize = 3;
/// Time after which a read without compares makes no further attempt. It has waited for claims,
/// and its keys would change again. With compares, the next attempt probably finds that they fail.
const ATTEMPTS_TIME: Duration = Duration::from_millis(250);

/// The keys that the compares and both branches of a transaction read.
struct ReadSet<'a> {
    keyspace: &'a str,
    keys: Vec<Bytes>,
    /// Each interval, with a position of the only range in which it is read; `None` = all ranges.
    intervals: Vec<((Bytes, Bytes), Option<u64>)>,
    /// The position of the first key on the hash ring.
    home: u64,
    /// Whether a key interval is read in all ranges, or only in the home. It does not apply to an
    /// interval within one `{tag}`, which one range has.
    reads_all_ranges: bool,
    /// Whether the request has already passed the keyspace's rate limit.
    passed_rate_limit: bool,
}

/// The result of an atomic read, with the header of its home.
pub(crate) type AtomicRead = (Header, kv::TxnOutcome);

/// The result of round 1. Once it is confirmed, its entries all existed at the same moment.
#[derive(Default)]
struct View {
    /// The requests of round 2; empty if it is not needed.
    checks: Vec<(RangeSpan, UnchangedQuery)>,
    /// Each range, with the header that has the revision and time at which it was read.
    ranges: Vec<(RangeSpan, Header)>,
    /// The single keys that exist.
    entries: BTreeMap<Bytes, kv::Entry>,
}

impl TxnService {
    /// Runs `txn`, which has passed the checks of permissions and limits. Returns `None` if it has
    /// to run as an ordinary transaction.
    pub(crate) async fn read_atomically(
        &self,
        call: &CallContext,
        keyspace: &str,
        txn: &Txn,
        home: u64,
    ) -> Result<Option<AtomicRead>, ApiError> {
        let Some(reads) = self.read_set(keyspace, txn, home) else { return Ok(None) };
        let age_ms = self.now_ms();
        let read = self.read_eventually(call, reads, txn).await;
        if !matches!(read, Ok(Some(_))) {
            // The time that it has waited counts if this node runs it as an ordinary transaction.
            let payload = kv::Operation::Txn(txn.clone()).payload_hash();
            self.memory.keep_age((None, payload), age_ms);
        }
        read
    }

    /// Does the same for the coordinator of a larger transaction, which has applied the rate limit.
    pub(super) async fn read_for_home(
        &self,
        call: &CallContext,
        keyspace: &str,
        txn: &Txn,
        home: u64,
    ) -> Result<Option<AtomicRead>, ApiError> {
        let Some(reads) = self.read_set(keyspace, txn, home) else { return Ok(None) };
        self.read_eventually(call, ReadSet { passed_rate_limit: true, ..reads }, txn).await
    }

    /// Runs round 2: returns whether all `reads` of round 1 are still current.
    pub(crate) async fn confirm(
        &self,
        call: &CallContext,
        keyspace: &str,
        mut reads: Vec<(RangeSpan, UnchangedQuery)>,
    ) -> Result<bool, ApiError> {
        // Seeded bug, enabled only by tests: the second round checks only one range.
        if defect!(READ_CHECKS_ONE_RANGE) {
            reads.truncate(1);
        }
        let spec =
            &ReadSpec { passed_rate_limit: true, is_multi_range: true, ..ReadSpec::default() };
        let ask = |(range_span, query)| async move {
            // A simulation may pause the task here. In production, `stall_point` does nothing.
            stall_point("transaction reads").await;
            let query = Query::Unchanged(Box::new(query));
            self.router
                .read_for_scan(call, Locator::RangeSpan { keyspace, range_span }, spec, &query)
                .await
        };
        let requests: Vec<_> = reads.into_iter().map(ask).collect();
        let mut is_confirmed = true;
        for response in fan_out(requests).await {
            is_confirmed &= match response {
                Ok(served) => served.reply == QueryResult::Unchanged(true),
                Err(error) if error.is_split() => false,
                Err(error) => return Err(error),
            };
        }
        if is_confirmed {
            // `sometimes!` records for tests that this case was reached.
            sometimes!(SNAPSHOT_READ_CONFIRMED);
        } else {
            self.observer.transaction(TxnEvent::SnapshotRetried);
        }
        Ok(is_confirmed)
    }

    async fn read_eventually(
        &self,
        call: &CallContext,
        mut reads: ReadSet<'_>,
        txn: &Txn,
    ) -> Result<Option<AtomicRead>, ApiError> {
        // Forwarding is allowed even if the client forbade it: the other ranges may be on any node.
        let call = &CallContext { direct: false, ..call.clone() };
        let attempts_end = Deadline::after(ATTEMPTS_TIME);
        for _ in 0..ATTEMPTS_MAX {
            let view = self.read_confirmed_view(call, &reads, txn).await;
            reads.passed_rate_limit = true;
            let result = match view {
                Ok(Some((view, holds))) => self.run_at(call, &reads, txn, holds, &view).await,
                Ok(None) if attempts_end.has_passed() && txn.compares.is_empty() => break,
                Ok(None) => continue,
                Err(error) => Err(error),
            };
            match result {
                // A range has split, or has discarded the revision that was read. Try again.
                Err(ApiError::Split { .. } | ApiError::Compacted { .. }) => {}
                Err(error) if error.info().code() == ErrorCode::TooLarge => break,
                result => return result,
            }
        }
        Ok(None)
    }

    /// Runs the rounds that `txn` needs, and returns whether its compares hold. Returns `None` if
    /// round 2 finds a change.
    async fn read_confirmed_view(
        &self,
        call: &CallContext,
        reads: &ReadSet<'_>,
        txn: &Txn,
    ) -> Result<Option<(View, bool)>, ApiError> {
        let mut view = self.read_view(call, reads, txn.compares_digest()).await?;
        let checks = std::mem::take(&mut view.checks);
        let confirm = async {
            Ok::<_, ApiError>(
                checks.is_empty() || self.confirm(call, reads.keyspace, checks).await?,
            )
        };
        let compare = self.compares_hold(call, txn, &view);
        // Round 2 does not wait for a digest, because the keys could change meanwhile.
        let (holds, confirmed) = match select(Box::pin(compare), Box::pin(confirm)).await {
            Either::Left((holds, confirm)) => (holds?, Either::Left(confirm)),
            Either::Right((confirmed, holds)) => (holds.await?, Either::Right(ready(confirmed))),
        };
        let is_valid = !holds && txn.failure.is_empty() || confirmed.await?;
        Ok(is_valid.then_some((view, holds)))
    }

    /// Runs round 1.
    async fn read_view(
        &self,
        call: &CallContext,
        reads: &ReadSet<'_>,
        compares_digest: bool,
    ) -> Result<View, ApiError> {
        let keyspace = reads.keyspace;
        let by_range = self.keys_by_range(reads)?;
        // Earlier releases cannot wait for the claims on an interval without reading it.
        let is_one_round = by_range.len() == 1
            && (reads.intervals.is_empty()
                || self.topology.local.common_version() >= CONTENTION_VERSION);
        // The reads of all ranges share the size budget in `spec`. With `is_multi_range`, a read
        // waits for the transactions that hold locks on its keys when it begins, but not for later
        // ones.
        let spec = &ReadSpec { is_multi_range: !is_one_round, ..ReadSpec::default() };
        let read = |(range_span, keys): (RangeSpan, kv::KeySet)| async move {
            // A simulation may pause the task here. In production, `stall_point` does nothing.
            stall_point("transaction reads").await;
            let locator = Locator::RangeSpan { keyspace, range_span };
            // Only the read of the home can be rejected by the rate limit.
            let passed_rate_limit =
                reads.passed_rate_limit || !range_span.span.contains(reads.home);
            let mut spec = ReadSpec { passed_rate_limit, ..spec.clone() };
            if (is_one_round || compares_digest) && !keys.intervals.is_empty() {
                // Only the point of this query is needed, at which none of the keys is claimed.
                let since = HistoryPoint { revision: Revision(u64::MAX), clock_ms: 0 };
                let query = Query::Unchanged(UnchangedQuery { since, keys: keys.clone() }.into());
                let mut served = self.router.read(call, locator, &spec, &query).await?;
                if keys.keys.is_empty() {
                    served.reply = QueryResult::GetMany(Vec::new());
                    return Ok((range_span, keys, served));
                }
                (spec.at, spec.passed_rate_limit) = (Some(served.point()), true);
            }
            let query = Query::GetMany(keys.keys.clone());
            let served = self.router.read(call, locator, &spec, &query).await?;
            Ok::<_, ApiError>((range_span, keys, served))
        };
        let requests: Vec<_> = by_range.into_iter().map(read).collect();
        let mut moment = View::default();
        for response in fan_out(requests).await {
            let (range_span, keys, served) = response?;
            if !is_one_round {
                moment.checks.push((range_span, UnchangedQuery { since: served.point(), keys }));
            }
            moment.ranges.push((range_span, served.header));
            let QueryResult::GetMany(found) = served.reply else {
                return Err(ApiError::unexpected("transaction", &served.reply));
            };
            moment.entries.extend(found.into_iter().flatten().map(|one| (one.key.clone(), one)));
        }
        Ok(moment)
    }

    async fn compares_hold(
        &self,
        call: &CallContext,
        txn: &Txn,
        view: &View,
    ) -> Result<bool, ApiError> {
        let mut of_keys = txn.compares.iter().filter(|one| one.digest().is_none());
        let mut holds = of_keys.all(|one| one.holds(view.entries.get(&one.key)));
        for compare @ Compare { key, end, .. } in &txn.compares {
            if let Some(expected) = compare.digest().filter(|_| holds) {
                let points = view.points_at(tag_position(key, end));
                let interval = Interval { start: key.clone(), end: end.clone() };
                let (keyspace, keys_max) = (view.ranges[0].0.keyspace, expected.count + 1);
                let found =
                    digest_interval(&self.router, call, keyspace, &points, interval, keys_max);
                holds = found.await? == expected;
            }
        }
        Ok(holds)
    }

    /// Returns `None` unless `txn` is flat, has no guard, and only reads.
    fn read_set<'a>(&self, keyspace: &'a str, txn: &Txn, home: u64) -> Option<ReadSet<'a>> {
        // The client can request all ranges. In a keyspace that may split, that is always the case.
        let reads_all_ranges = txn.covers_all() || self.topology.may_split(keyspace);
        let (keys, intervals, passed_rate_limit) = (Vec::new(), Vec::new(), false);
        let mut reads =
            ReadSet { keyspace, keys, intervals, home, reads_all_ranges, passed_rate_limit };
        for compare @ Compare { key, end, .. } in &txn.compares {
            if compare.digest().is_some() {
                reads.intervals.push(((key.clone(), end.clone()), tag_position(key, end)));
            } else {
                let is_of_key = !compare.is_of_interval() && compare.grant().is_none();
                reads.keys.push(is_of_key.then(|| key.clone())?);
            }
        }
        for step in txn.success.iter().chain(&txn.failure) {
            match step.operation.as_ref()? {
                TxnOperation::Get(get) => reads.keys.push(get.key.clone()),
                TxnOperation::Range(RangeRead { start, end, .. }) => {
                    let only = reads.position_of(start, end);
                    reads.intervals.push(((start.clone(), end.clone()), only));
                }
                _ => return None,
            }
        }
        reads.keys.sort_unstable();
        reads.keys.dedup();
        Some(reads)
    }

    /// Divides the keys by range, in ring order.
    fn keys_by_range(&self, reads: &ReadSet<'_>) -> Result<Vec<(RangeSpan, kv::KeySet)>, ApiError> {
        let range_spans = self.topology.ranges_at(reads.keyspace, None)?;
        let index_of =
            |at: u64| range_spans.partition_point(|range_span| range_span.span.start <= at) - 1;
        let mut keys_by_range: BTreeMap<usize, kv::KeySet> = BTreeMap::new();
        // The response has the header of the home, even if the home has only a guard.
        keys_by_range.entry(index_of(reads.home)).or_default();
        for key in &reads.keys {
            keys_by_range.entry(index_of(position(key))).or_default().keys.push(key.clone());
        }
        for (interval, only) in &reads.intervals {
            let only = only.map(index_of);
            for index in only.map_or(0..range_spans.len(), |only| only..only + 1) {
                keys_by_range.entry(index).or_default().intervals.push(interval.clone());
            }
        }
        Ok(keys_by_range.into_iter().map(|(index, keys)| (range_spans[index], keys)).collect())
    }

    /// Runs a branch of `txn` at `moment`. Returns `None` if its results reach their limit.
    async fn run_at(
        &self,
        call: &CallContext,
        reads: &ReadSet<'_>,
        txn: &Txn,
        succeeded: bool,
        moment: &View,
    ) -> Result<Option<AtomicRead>, ApiError> {
        let home =
            moment.ranges.iter().find(|(range_span, _)| range_span.span.contains(reads.home));
        let Some(&(home, header)) = home else { return Ok(None) };
        let (mut results, mut bytes) = (Vec::new(), 0);
        for TxnStep { operation } in txn.branch(succeeded) {
            results.push(match operation {
                Some(TxnOperation::Get(get)) => {
                    let entry = moment.entries.get(&get.key);
                    bytes += entry.map_or(0, kv::Entry::weight);
                    kv::TxnResult::Get(entry.cloned())
                }
                Some(TxnOperation::Range(read)) => {
                    let (read, left) = (limited(read), REQUEST_BYTES_MAX - bytes);
                    let points = moment.points_at(reads.position_of(&read.start, &read.end));
                    let (entries, more) =
                        read_interval(&self.router, call, home.keyspace, &points, &read, left)
                            .await?;
                    if more && entries.len() < read.limit as usize {
                        return Ok(None);
                    }
                    bytes += entries.iter().map(kv::Entry::weight).sum::<usize>();
                    kv::TxnResult::Range { entries, more }
                }
                _ => return Ok(None),
            });
            if bytes > REQUEST_BYTES_MAX {
                return Ok(None);
            }
        }
        let points = moment
            .ranges
            .iter()
            .map(|(range_span, header)| span_point(range_span, header))
            .collect();
        let outcome = kv::TxnOutcome {
            succeeded,
            revision: header.revision,
            changed: false,
            results,
            results_lost: false,
            across: Some(Box::new(kv::CrossRangeDetails {
                points,
                ..kv::CrossRangeDetails::default()
            })),
        };
        Ok(Some((header, outcome)))
    }
}

impl ReadSet<'_> {
    /// Returns a position of the only range in which an interval is read; `None` = all ranges.
    fn position_of(&self, start: &[u8], end: &[u8]) -> Option<u64> {
        tag_position(start, end).or((!self.reads_all_ranges).then_some(self.home))
    }
}

impl View {
    /// Returns the point of the range at `position`, or of all ranges.
    fn points_at(&self, position: Option<u64>) -> Vec<(Span, HistoryPoint)> {
        let points = self.ranges.iter().map(|&(range_span, Header { revision, clock_ms, .. })| {
            (range_span.span, HistoryPoint { revision, clock_ms })
        });
        points.filter(|(span, _)| position.is_none_or(|at| span.contains(at))).collect()
    }
}

/// Returns `read` with the limit that applies to it in a transaction.
fn limited(read: &RangeRead) -> RangeRead {
    let most = u32::try_from(SCAN_PAGE_KEYS_MAX).unwrap_or(u32::MAX);
    RangeRead { limit: if read.limit == 0 { most } else { read.limit.min(most) }, ..read.clone() }
}

fn span_point(range_span: &RangeSpan, header: &Header) -> RangeReadPoint {
    RangeReadPoint {
        range: range_span.range.0,
        span_start: range_span.span.start,
        span_end: range_span.span.end,
        revision: header.revision.0,
        clock_ms: header.clock_ms,
        ..RangeReadPoint::default()
    }
}
