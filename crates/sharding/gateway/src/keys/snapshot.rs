//! Makes a scan of several ranges (shards) show a single moment.
//!
//! Each range counts its own revisions, and the ranges are read at slightly different times. A scan
//! could thus see a transfer's debit in one range, and miss its credit in another. So it looks for
//! one *read point* (a revision and a time) per range, such that together they are consistent:
//!
//! 1. Round 1 reads every range and *pins* its point, say revision 40 in range 1 and 75 in range 2.
//!    All later pages are read at these points.
//! 2. Round 2 begins when round 1 is complete. It checks linearizably that the scanned keys have
//!    not changed since 40 and 75. If so, the points show the moment between the rounds.
//! 3. Otherwise the scan starts again. After two failed attempts it takes a *cut*: the cluster
//!    briefly holds back the commands of all ranges, and reports their points.
//!
//! A transaction that committed before that moment cannot be missed. In each range it has either
//! written its keys, or still holds locks on them, for which round 2 waits.
//!
//! A `MergingScan` combines one `Cursor` per range in key order, and a cursor's `pinned` is its
//! read point. `MergingScan::pin` is round 1, and `MergingScan::fill` returns a page of results.
//! Their last argument, `passed_rate_limit`, means that the request has passed its rate limit and
//! is not rejected again.

use holdfast_access::Interval;
use holdfast_env::{defect, sometimes};
use holdfast_kv as kv;
use holdfast_model::{KeyspaceId, Revision, Span};
use holdfast_runtime::stall_point;

use super::KvService;
use crate::merge::{Cursor, MergingScan, PageBuilder, replaced};
use crate::query::{Query, QueryResult, ReadSpec, UnchangedQuery};
use crate::router::fan_out;
use crate::topology::{Locator, RangeSpan};
use crate::transactions::TRANSACTIONS_VERSION;
use crate::types::{ApiError, CallContext, HistoryPoint, ReadLevel, Scan, TxnEvent, level_name};

/// Number of attempts in two rounds before a scan takes a cut.
const ATTEMPTS_WITHOUT_CUT: usize = 2;
/// Maximum number of attempts. A cut is repeated if it is compacted before the first page is read.
const ATTEMPTS_MAX: usize = 5;

/// Refuses a snapshot scan that is not linearizable.
pub(super) fn check_level(request: &Scan) -> Result<(), ApiError> {
    if request.snapshot && request.read.level != ReadLevel::Linearizable {
        let level = level_name(request.read.level);
        let text = format!("a snapshot scan requires the read level linearizable, got {level}");
        return Err(ApiError::Invalid(text));
    }
    Ok(())
}

impl KvService {
    /// Fixes the read points of all ranges of `merge`, a scan that has read nothing yet, at one
    /// moment. Returns the first page.
    pub(super) async fn begin_snapshot(
        &self,
        call: &CallContext,
        request: &Scan,
        interval: &Interval,
        merge: &mut MergingScan,
    ) -> Result<PageBuilder, ApiError> {
        let mut attempts = 0;
        loop {
            // Cursors that are pinned in advance come from a cut, and need no second round.
            let is_cut = merge.cursors.iter().all(|cursor| cursor.pinned.is_some());
            let page = async {
                // The replicas check permissions and rates here, before the scan can cause a cut.
                merge.pin(call, self.scan_context(), attempts > 0).await?;
                match is_cut || self.is_one_moment(call, request, interval, merge).await? {
                    true => merge.fill(call, self.scan_context(), true).await.map(Some),
                    false => Ok(None),
                }
            };
            match page.await {
                Ok(Some(page)) => return Ok(page),
                Ok(None) => {}
                Err(ApiError::Compacted { .. }) if attempts + 1 < ATTEMPTS_MAX => {}
                Err(error) => return Err(error),
            }
            attempts += 1;
            // The entries of the failed attempt are released before the wait for a cut.
            let unread = |cursor: Cursor| Cursor::new(cursor.range_span, None, interval);
            let mut cursors: Vec<_> = merge.cursors.drain(..).map(unread).collect();
            if attempts >= ATTEMPTS_WITHOUT_CUT {
                cursors = self.at_cut(call, &request.keyspace, interval, &cursors).await?;
            }
            *merge = MergingScan::new(request, cursors, self.validator.limits.scan_page_bytes_max);
        }
    }

    /// Runs the second round of a scan, unless it has only one range.
    async fn is_one_moment(
        &self,
        call: &CallContext,
        request: &Scan,
        interval: &Interval,
        merge: &MergingScan,
    ) -> Result<bool, ApiError> {
        if merge.cursors.len() == 1 {
            return Ok(true);
        }
        // The cluster version is raised only after all nodes were upgraded. So once this node has
        // reached this one, all nodes can serve the second round.
        if self.topology.local.version() < TRANSACTIONS_VERSION {
            let what = "a snapshot scan of several ranges";
            self.topology.require_version(TRANSACTIONS_VERSION, what)?;
        }
        let intervals = vec![(interval.start.clone(), interval.end.clone())];
        let keys = kv::KeySet { keys: Vec::new(), intervals };
        let read = |cursor: &Cursor| {
            Some((cursor.range_span, UnchangedQuery { since: cursor.pinned?, keys: keys.clone() }))
        };
        let reads = merge.cursors.iter().filter_map(read).collect();
        self.confirm(call, &request.keyspace, reads).await
    }

    /// Runs the second round: returns whether all `reads` of the first one are still current.
    pub(super) async fn confirm(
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

    /// Returns cursors for the spans of `unread`, at the points of the next cut.
    async fn at_cut(
        &self,
        call: &CallContext,
        keyspace: &str,
        interval: &Interval,
        unread: &[Cursor],
    ) -> Result<Vec<Cursor>, ApiError> {
        let (first, last) = match unread {
            [first, .., last] => (first.range_span, last.range_span),
            _ => return Ok(unread.to_vec()),
        };
        self.observer.transaction(TxnEvent::SnapshotCut);
        let id = first.keyspace;
        let name = self.topology.keyspace_with_id(id).ok_or_else(|| replaced(keyspace))?;
        stall_point("scan asks for a cut").await;
        let cut = self.cluster.shared_cut(call, &name).await?;
        sometimes!(SNAPSHOT_READ_CUT);
        let whole = Span { start: first.span.start, end: last.span.end };
        let mut points = Vec::new();
        for marked in &cut.spans {
            let point = marked.point.filter(|_| KeyspaceId(marked.keyspace_id) == id);
            let point = point.ok_or_else(|| replaced(&name))?;
            let point =
                HistoryPoint { revision: Revision(point.revision), clock_ms: point.clock_ms };
            points.push((Span { start: marked.start, end: marked.end }, point));
        }
        points.retain(|(span, _)| whole.contains(span.start));
        Cursor::at_points(&self.router, call, (keyspace, id), &points, interval).await
    }
}
