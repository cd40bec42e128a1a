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
//! 3. Otherwise the scan starts again. After two failed attempts it runs a transaction that briefly
//!    *claims* (locks) the scanned interval in all ranges, and reads at the points of its votes.
//!    Before cluster version 7, it takes a *cut* of the whole keyspace instead.
//!
//! A transaction that committed before that moment cannot be missed. In each range it has either
//! written its keys, or still holds locks on them, for which round 2 waits.
//!
//! A `MergingScan` combines one `Cursor` per range in key order, and a cursor's `pinned` is its
//! read point. `MergingScan::pin` is round 1, and `MergingScan::fill` returns a page of results.
//! Their last argument, `passed_rate_limit`, means that the request has passed its rate limit, so
//! that its reads do not wait again.

use holdfast_access::Interval;
use holdfast_env::sometimes;
use holdfast_kv as kv;
use holdfast_kv::command::{RangeRead, RangeReadPoint, Txn, TxnOperation};
use holdfast_model::{KeyspaceId, Revision, Span, position};
use holdfast_runtime::stall_point;

use super::{KvService, SpanPoints};
use crate::merge::{Cursor, MergingScan, PageBuilder, replaced};
use crate::query::UnchangedQuery;
use crate::router::RetryBackoff;
use crate::transactions::{CONTENTION_VERSION, TRANSACTIONS_VERSION};
use crate::types::{ApiError, CallContext, HistoryPoint, ReadLevel, Scan, TxnEvent, level_name};

/// Number of attempts in two rounds before a scan makes its keys stand still.
const OPTIMISTIC_ATTEMPTS: usize = 2;
/// Maximum number of attempts. Points may be compacted before the first page is read.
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
            // Cursors that are pinned in advance need no second round.
            let is_fixed = merge.cursors.iter().all(|cursor| cursor.pinned.is_some());
            let page = async {
                // The scan is authorized and admitted here, before it can delay writers.
                let passed_rate_limit = attempts > 0 || request.read.passed_rate_limit;
                merge.pin(call, self.scan_context(), passed_rate_limit).await?;
                match is_fixed || self.is_one_moment(call, request, interval, merge).await? {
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
            // The entries of the failed attempt are released before the next one waits.
            let unread = |cursor: Cursor| Cursor::new(cursor.range_span, None, interval);
            let mut cursors: Vec<_> = merge.cursors.drain(..).map(unread).collect();
            if attempts >= OPTIMISTIC_ATTEMPTS {
                cursors = self.at_fixed_points(call, &request.keyspace, interval, &cursors).await?;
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
        self.transactions.confirm(call, &request.keyspace, reads).await
    }

    /// Returns cursors for the spans of `unread`, at points that need no second round.
    async fn at_fixed_points(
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
        // A simulation may pause the task here. In production, `stall_point` does nothing.
        stall_point("scan asks for a cut").await;
        let mut points = if self.topology.local.common_version() >= CONTENTION_VERSION {
            let key = (id, interval.start.clone(), interval.end.clone());
            let claim = self.points_of_claims(call, keyspace, id, interval);
            self.shared.snapshots.next(key, call.deadline, claim).await?
        } else {
            self.points_of_cut(call, keyspace, id).await?
        };
        let whole = Span { start: first.span.start, end: last.span.end };
        points.retain(|(span, _)| whole.contains(span.start));
        Cursor::at_points(&self.router, call, (keyspace, id), &points, interval).await
    }

    /// Returns the points of a transaction that claims `interval` in all its ranges.
    async fn points_of_claims(
        &self,
        call: &CallContext,
        keyspace: &str,
        id: KeyspaceId,
        interval: &Interval,
    ) -> Result<SpanPoints, ApiError> {
        let Interval { start, end } = interval.clone();
        let read = RangeRead { start, end, covers_all: true, is_snapshot: true, ..<_>::default() };
        let home = position(&read.start);
        let txn = Txn { success: vec![TxnOperation::Range(read).into()], ..Txn::default() };
        let call = &CallContext { direct: false, ..call.clone() };
        let mut retries = RetryBackoff::new(call.deadline);
        let ran = loop {
            match self.transactions.submit(call, keyspace, &txn, home, None).await {
                // The transaction writes nothing, so it can be repeated whatever its outcome.
                Err(error) if error.is_unknown() => {
                    let error = ApiError::NoQuorum("the snapshot was interrupted".into());
                    self.router.back_off_or_fail(call, &mut retries, error).await?;
                }
                ran => break ran?,
            }
        };
        let kv::Outcome::Txn(outcome) = &ran.value else {
            return Err(ApiError::unexpected("snapshot", &ran.value));
        };
        // Range IDs are never reused, unlike the names of keyspaces.
        let owner = self.topology.routes().keyspace_of_range(ran.header.range).map(|it| it.id);
        if owner != Some(id) {
            return Err(replaced(keyspace));
        }
        // `sometimes!` records for tests that this case was reached.
        sometimes!(SNAPSHOT_READ_CLAIMED);
        let point = |at: &RangeReadPoint| {
            (at.span(), HistoryPoint { revision: Revision(at.revision), clock_ms: at.clock_ms })
        };
        Ok(outcome.points().iter().map(point).collect())
    }

    /// Returns the points of the next cut. This can be deleted once no cluster version below 7 is
    /// supported.
    async fn points_of_cut(
        &self,
        call: &CallContext,
        keyspace: &str,
        id: KeyspaceId,
    ) -> Result<SpanPoints, ApiError> {
        let name = self.topology.keyspace_with_id(id).ok_or_else(|| replaced(keyspace))?;
        let cut = self.cluster.shared_cut(call, &name).await?;
        sometimes!(SNAPSHOT_READ_CUT);
        let mut points = Vec::new();
        for marked in &cut.spans {
            let point = marked.point.filter(|_| KeyspaceId(marked.keyspace_id) == id);
            let point = point.ok_or_else(|| replaced(&name))?;
            let point =
                HistoryPoint { revision: Revision(point.revision), clock_ms: point.clock_ms };
            points.push((Span { start: marked.start, end: marked.end }, point));
        }
        Ok(points)
    }
}
