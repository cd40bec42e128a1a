//! Runs read-only transactions across ranges (shards) without two-phase commit, and so without a
//! log entry or a lock.
//!
//! Example: a transaction reads `a` in range 1 and `b` in range 2. Round 1 reads `a` at revision 40
//! and `b` at revision 17. Round 2 then asks both ranges whether these keys have changed since. If
//! not, both values existed at one *moment* between the rounds, and this node evaluates the
//! transaction on them. Otherwise it starts again; see [`super::snapshot`].
//!
//! After three attempts, it falls back to two-phase commit. It also does if the results are too
//! large, so that only the state machine reports that limit as an error.
//!
//! Terms:
//! * A key's *position* is its hash. If it contains a `{tag}` in braces, only the tag is hashed.
//! * A [`RangeSpan`] is a range with its *span*, the interval of positions that it owns.
//! * The *home* is the range of the transaction's first key.
//! * A *point* is the revision and time at which a range was read.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_kv::command::{RangeRead, RangeReadPoint, Txn, TxnOperation, TxnStep, tag_position};
use holdfast_model::limits::{REQUEST_BYTES_MAX, SCAN_PAGE_KEYS_MAX};
use holdfast_model::{Span, position};
use holdfast_runtime::stall_point;
use holdfast_wire::v1::ErrorCode;

use super::KvService;
use crate::merge::read_interval;
use crate::query::{Query, QueryResult, ReadSpec, UnchangedQuery};
use crate::router::fan_out;
use crate::topology::{Locator, RangeSpan};
use crate::types::{ApiError, ApiResponse, CallContext, Header, HistoryPoint};

/// Maximum number of attempts.
const ATTEMPTS_MAX: usize = 3;

/// The keys that the compares and both branches of a transaction read.
struct ReadSet<'a> {
    keyspace: &'a str,
    keys: kv::KeySet,
    /// The position of the first key on the hash ring.
    home: u64,
    /// Whether a key interval is read in all ranges, or only in the home. It does not apply to an
    /// interval within one `{tag}`, which one range has.
    reads_all_ranges: bool,
}

/// The result of both rounds: entries that all existed at the same moment.
#[derive(Default)]
struct ConsistentView {
    /// Each range, with the header that has the revision and time at which it was read.
    ranges: Vec<(RangeSpan, Header)>,
    /// The single keys that exist.
    entries: BTreeMap<Bytes, kv::Entry>,
}

impl KvService {
    /// Runs `txn`, which has passed the checks of permissions and limits. Returns `None` if it has
    /// to run as an ordinary transaction.
    pub(crate) async fn read_atomically(
        &self,
        call: &CallContext,
        keyspace: &str,
        txn: &Txn,
    ) -> Result<Option<ApiResponse<kv::Outcome>>, ApiError> {
        // The client can request all ranges. In a keyspace that may split, that is always the case.
        let reads_all_ranges = txn.covers_all() || self.topology.may_split(keyspace);
        let Some(reads) = ReadSet::of(keyspace, txn, reads_all_ranges) else { return Ok(None) };
        // Forwarding is allowed even if the client forbade it: the other ranges may be on any node.
        let call = &CallContext { direct: false, ..call.clone() };
        for attempt in 0..ATTEMPTS_MAX {
            let result = match self.read_consistent_view(call, &reads, attempt > 0).await {
                Ok(Some(moment)) => self.run_at(call, &reads, txn, &moment).await,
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

    /// Runs both rounds. Returns `None` if the second one finds a change. With `passed_rate_limit`,
    /// the request has already passed the keyspace's rate limit.
    async fn read_consistent_view(
        &self,
        call: &CallContext,
        reads: &ReadSet<'_>,
        passed_rate_limit: bool,
    ) -> Result<Option<ConsistentView>, ApiError> {
        let keyspace = reads.keyspace;
        // The reads of all ranges share the size budget in `spec`. With `is_multi_range`, a read
        // waits for the transactions that hold locks on its keys when it begins, but not for later
        // ones.
        let spec = &ReadSpec { is_multi_range: true, ..ReadSpec::default() };
        let read = |(range_span, keys): (RangeSpan, kv::KeySet)| async move {
            // A simulation may pause the task here. In production, `stall_point` does nothing.
            stall_point("transaction reads").await;
            // Only the read of the home can be rejected by the rate limit.
            let passed_rate_limit = passed_rate_limit || !range_span.span.contains(reads.home);
            let spec = ReadSpec { passed_rate_limit, ..spec.clone() };
            let query = Query::GetMany(keys.keys.clone());
            let served =
                self.router.read(call, Locator::RangeSpan { keyspace, range_span }, &spec, &query);
            (range_span, keys, served.await)
        };
        let requests: Vec<_> = self.keys_by_range(reads)?.into_iter().map(read).collect();
        let (mut moment, mut checks) = (ConsistentView::default(), Vec::new());
        for (range_span, keys, served) in fan_out(requests).await {
            let served = served?;
            checks.push((range_span, UnchangedQuery { since: served.point(), keys }));
            moment.ranges.push((range_span, served.header));
            let QueryResult::GetMany(found) = served.reply else {
                return Err(ApiError::unexpected("transaction", &served.reply));
            };
            moment.entries.extend(found.into_iter().flatten().map(|one| (one.key.clone(), one)));
        }
        // Round 2.
        Ok(self.confirm(call, keyspace, checks).await?.then_some(moment))
    }

    /// Divides the keys by range, in ring order.
    fn keys_by_range(&self, reads: &ReadSet<'_>) -> Result<Vec<(RangeSpan, kv::KeySet)>, ApiError> {
        let range_spans = self.topology.ranges_at(reads.keyspace, None)?;
        let index_of =
            |at: u64| range_spans.partition_point(|range_span| range_span.span.start <= at) - 1;
        let mut keys_by_range: BTreeMap<usize, kv::KeySet> = BTreeMap::new();
        for key in &reads.keys.keys {
            keys_by_range.entry(index_of(position(key))).or_default().keys.push(key.clone());
        }
        for interval @ (start, end) in &reads.keys.intervals {
            let only = reads.position_of(start, end).map(index_of);
            for index in only.map_or(0..range_spans.len(), |only| only..only + 1) {
                keys_by_range.entry(index).or_default().intervals.push(interval.clone());
            }
        }
        Ok(keys_by_range.into_iter().map(|(index, keys)| (range_spans[index], keys)).collect())
    }

    /// Runs `txn` at `moment`. Returns `None` if its results reach their limit.
    async fn run_at(
        &self,
        call: &CallContext,
        reads: &ReadSet<'_>,
        txn: &Txn,
        moment: &ConsistentView,
    ) -> Result<Option<ApiResponse<kv::Outcome>>, ApiError> {
        let home =
            moment.ranges.iter().find(|(range_span, _)| range_span.span.contains(reads.home));
        let Some(&(home, header)) = home else { return Ok(None) };
        let succeeded = txn.compares.iter().all(|one| one.holds(moment.entries.get(&one.key)));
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
        Ok(Some(ApiResponse { header, value: kv::Outcome::Txn(outcome) }))
    }
}

impl<'a> ReadSet<'a> {
    /// Returns `None` unless `txn` only compares single keys and reads.
    fn of(keyspace: &'a str, txn: &Txn, reads_all_ranges: bool) -> Option<Self> {
        let (mut keys, mut intervals) = (Vec::new(), Vec::new());
        for compare in &txn.compares {
            let is_of_key = compare.end.is_empty() && compare.grant().is_none();
            keys.push(is_of_key.then(|| compare.key.clone())?);
        }
        for step in txn.success.iter().chain(&txn.failure) {
            match step.operation.as_ref()? {
                TxnOperation::Get(get) => keys.push(get.key.clone()),
                TxnOperation::Range(read) => intervals.push((read.start.clone(), read.end.clone())),
                _ => return None,
            }
        }
        let home = position(keys.first().or(intervals.first().map(|(start, _)| start))?);
        keys.sort_unstable();
        keys.dedup();
        Some(Self { keyspace, keys: kv::KeySet { keys, intervals }, home, reads_all_ranges })
    }

    /// Returns a position of the only range in which an interval is read; `None` = all ranges.
    fn position_of(&self, start: &[u8], end: &[u8]) -> Option<u64> {
        tag_position(start, end).or((!self.reads_all_ranges).then_some(self.home))
    }
}

impl ConsistentView {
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
