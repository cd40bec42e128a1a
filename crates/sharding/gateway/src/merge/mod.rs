//! Scans an interval of keys in several ranges, and merges the results in key order.
//!
//! A *range* is a shard, and owns a *span* of the ring of key hashes. Keys are spread by hash, so
//! every range may hold keys of the interval.
//!
//! Terms:
//! * A *cursor* is the state of the scan in one range: buffered entries, and what is left to read.
//! * A *chunk* is the result of one read from a range. A *page* is one response to the client.
//! * A *point* identifies one state of a range, by its revision and the clock for its TTLs. The
//!   first chunk *pins* it, unless a resume token supplies it. Later chunks are read at that point,
//!   from any replica that has reached it.
//! * With a delimiter, a *common prefix* such as `a/b/` stands for all its keys; see [`folding`].
//!
//! Example: range 1 has buffered `a, d`, and range 2 has buffered `b`. The page gets `a` and `b`.
//! Range 2 must then be read again before `d` is returned, because it may hold `c`.
//!
//! Ranges run out of entries at about the same time, so all that are low are read in one round.
//! Chunks begin small and grow with the scan, which may be abandoned after any page. Each common
//! prefix can require another read of every range, so a page with common prefixes may end before it
//! is full. If a range splits, both halves continue at its point and after its last key.
//!
//! Memory: every range buffers one chunk. The more ranges there are, the smaller the chunks. A
//! value that is longer than a chunk is read only when it is the next one of all ranges.

mod folding;

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use holdfast_access::Interval;
use holdfast_kv as kv;
use holdfast_kv::command::RangeRead;
use holdfast_model::limits::{SCAN_PAGE_BYTES_MAX, SCAN_PAGE_KEYS_MAX};
use holdfast_model::{KeysDigest, KeyspaceId, RangeId, Span, millis, position};
use holdfast_runtime::Deadline;

use crate::local::PageUsage;
use crate::query::{Page, Query, QueryResult, ReadResponse, ReadSpec, ScanQuery, query_limit};
use crate::router::{RangeScan, Router};
use crate::timing::RequestTimer;
use crate::token::{Kind, SpanPosition, Token};
use crate::topology::{Locator, RangeSpan, Topology, no_keyspace};
use crate::types::{
    ApiError, CallContext, Header, HistoryPoint, ReadLevel, ReadOptions, Scan, Staleness,
};
pub(crate) use folding::{Folding, skip_past_prefix};

/// Minimum number of keys of a chunk, so that many ranges do not mean many round trips per key.
const CHUNK_KEYS_MIN: usize = 16;
/// Number of keys that are read ahead for each key that the scan has returned.
const READ_AHEAD_FACTOR: usize = 16;
/// Maximum number of keys that are read ahead in all ranges together.
const READ_AHEAD_KEYS_MAX: usize = 65_536;
/// Minimum number of bytes of a chunk.
pub(crate) const CHUNK_BYTES_MIN: usize = 64 * 1024;
/// Limit on that minimum times the number of ranges. With very many ranges, chunks are smaller.
const CHUNKS_BYTES_MAX: usize = 256 * CHUNK_BYTES_MIN;
/// Maximum number of bytes that an encoded page has besides entries, ranges and the last key: its
/// header, its staleness, and the fixed fields of its two tokens, which continue the scan and start
/// a watch after it.
const PAGE_HEAD_BYTES: usize = 224;
/// Maximum size of a range in an encoded page in bytes: its point and its time, and its span in
/// both tokens.
const PAGE_RANGE_BYTES: usize = 114;
/// Maximum number of bytes of an encoded entry besides its key and value: five numbers, three
/// lengths.
const ENTRY_HEAD_BYTES: usize = 72;

/// Reads an interval for a transaction. `points` has the point for each span of the hash ring.
/// Returns the entries that fit into the limit of `read` and into `bytes_max`, and whether there
/// are more.
///
/// # Errors
/// [`ApiError::Compacted`] if a point is no longer readable.
pub(crate) async fn read_interval(
    router: &Router,
    call: &CallContext,
    keyspace: KeyspaceId,
    points: &[(Span, HistoryPoint)],
    read: &RangeRead,
    bytes_max: usize,
) -> Result<(Vec<kv::Entry>, bool), ApiError> {
    let interval = Interval { start: read.start.clone(), end: read.end.clone() };
    let limit = if read.limit == 0 { SCAN_PAGE_KEYS_MAX } else { read.limit as usize };
    // One further entry shows whether there are more.
    let (keys_only, page_keys) = (read.keys_only, limit + 1);
    let scan = Scan { keys_only, limit: page_keys as u64, page_keys, ..Scan::default() };
    let mut merge = merge_at(router, call, keyspace, points, &interval, scan).await?;
    let (mut entries, mut bytes) = (Vec::new(), 0);
    while !merge.is_finished() {
        for entry in merge.fill(call, ScanContext::of_transaction(router), true).await?.entries {
            bytes += entry.weight();
            if entries.len() == limit || bytes > bytes_max {
                return Ok((entries, true));
            }
            entries.push(entry);
        }
    }
    Ok((entries, false))
}

/// Returns the digest of the first `keys_max` keys of `interval` at `points`.
pub(crate) async fn digest_interval(
    router: &Router,
    call: &CallContext,
    keyspace: KeyspaceId,
    points: &[(Span, HistoryPoint)],
    interval: Interval,
    keys_max: u64,
) -> Result<KeysDigest, ApiError> {
    let page_keys = SCAN_PAGE_KEYS_MAX;
    let scan = Scan { keys_only: true, limit: keys_max, page_keys, ..Scan::default() };
    let mut merge = merge_at(router, call, keyspace, points, &interval, scan).await?;
    let mut digest = KeysDigest::default();
    while !merge.is_finished() {
        let page = merge.fill(call, ScanContext::of_transaction(router), true).await?;
        digest = digest + page.entries.iter().map(|it| KeysDigest::of(&it.key, it.revision)).sum();
    }
    Ok(digest)
}

/// Returns the merge of `interval` at `points`, with the limits of `scan`.
async fn merge_at(
    router: &Router,
    call: &CallContext,
    keyspace: KeyspaceId,
    points: &[(Span, HistoryPoint)],
    interval: &Interval,
    scan: Scan,
) -> Result<MergingScan, ApiError> {
    let name = router.topology().keyspace_with_id(keyspace).ok_or_else(|| no_keyspace(keyspace))?;
    let cursors = Cursor::at_points(router, call, (&name, keyspace), points, interval).await?;
    Ok(MergingScan::new(&Scan { keyspace: name, ..scan }, cursors, SCAN_PAGE_BYTES_MAX))
}

/// The error of a read during which another keyspace took over the name of its keyspace, as in a
/// restore.
pub(crate) fn replaced(keyspace: &str) -> ApiError {
    ApiError::NotHere(format!("keyspace {keyspace:?} was replaced while it was being read"))
}

/// The services that a merge reads with.
#[derive(Clone, Copy)]
pub(crate) struct ScanContext<'a> {
    pub router: &'a Router,
    /// Needed only for [`Cursor::now_ms`].
    pub timer: Option<&'a RequestTimer>,
    /// Whether this node applies the rate limit. A transaction waits for that of its home range.
    pub applies_rate_limit: bool,
}

impl<'a> ScanContext<'a> {
    fn of_transaction(router: &'a Router) -> Self {
        Self { router, timer: None, applies_rate_limit: false }
    }
}

/// One range of a scan.
#[derive(Clone)]
pub(crate) struct Cursor {
    /// The range, with its span of the hash ring.
    pub range_span: RangeSpan,
    /// Set by the first chunk, or by the resume token.
    pub pinned: Option<HistoryPoint>,
    /// The range's time when its last chunk was read, and this node's monotonic time then.
    clock: Option<(u64, Duration)>,
    /// Entries that were read but not delivered.
    buffer: VecDeque<kv::Entry>,
    /// The interval that is still to be read; `None` = nothing.
    rest: Option<Interval>,
    /// Whether the next entry, at the beginning of `rest`, was left out because it is long.
    long_entry: LongEntry,
}

/// The state of a *long* entry, one that is larger than a whole chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LongEntry {
    /// No such entry is known.
    No,
    /// The entry is not read until it is the next one.
    Deferred,
    /// The entry is the next one in the order of all ranges.
    Wanted,
}

impl Cursor {
    pub(crate) fn new(
        range_span: RangeSpan,
        pinned: Option<HistoryPoint>,
        rest: &Interval,
    ) -> Self {
        let rest = (!rest.is_empty()).then(|| rest.clone());
        Self {
            range_span,
            pinned,
            clock: None,
            buffer: VecDeque::new(),
            rest,
            long_entry: LongEntry::No,
        }
    }

    /// Returns a cursor for each of `ranges` that owns part of a span of the token.
    pub(crate) fn resumed(ranges: &[RangeSpan], rest: &Interval, token: &Token) -> Vec<Self> {
        let resumed = |range_span: &RangeSpan| {
            Some(Self::new(*range_span, Some(token.point_at(range_span.span.start)?), rest))
        };
        ranges.iter().filter_map(resumed).collect()
    }

    /// Returns a cursor for every range that owns part of a span in `points`.
    pub(crate) async fn at_points(
        router: &Router,
        call: &CallContext,
        keyspace: (&str, KeyspaceId),
        points: &[(Span, HistoryPoint)],
        interval: &Interval,
    ) -> Result<Vec<Self>, ApiError> {
        let mut seen: Vec<_> =
            points.iter().map(|&(span, point)| SpanPosition { span, point }).collect();
        seen.sort_unstable_by_key(|seen| seen.span.start);
        let token = Token { kind: Kind::Scan, fingerprint: 0, last_key: None, seen };
        let (name, id) = keyspace;
        let ranges = router.plan_ranges(call, name, RangeId(0), None, Some(&token)).await?;
        if ranges.iter().any(|range_span| range_span.keyspace != id) {
            return Err(replaced(name));
        }
        Ok(Self::resumed(&ranges, interval, &token))
    }

    /// Whether another chunk has to be read to know the next entry.
    fn needs_refill(&self) -> bool {
        self.buffer.is_empty() && self.rest.is_some() && self.long_entry != LongEntry::Deferred
    }

    /// Returns the bytes that the buffer lacks of a chunk of this size, if it is less than half
    /// full and more can be read.
    fn lacking_bytes(&self, keys_max: usize, bytes_max: usize) -> Option<usize> {
        if self.rest.is_none()
            || self.long_entry != LongEntry::No
            || self.buffer.len() >= keys_max / 2
        {
            return None;
        }
        let bytes: usize = self.buffer.iter().map(kv::Entry::weight).sum();
        (bytes < bytes_max / 2).then(|| bytes_max - bytes)
    }

    /// The sort key of the next entry, if it is known. In reverse, a long entry is just before it.
    fn next_sort_key(&self, reverse: bool) -> Option<&Bytes> {
        let rest = self.rest.as_ref().filter(|_| self.long_entry != LongEntry::No);
        let long_entry = rest.map(|rest| if reverse { &rest.end } else { &rest.start });
        self.buffer.front().map(|entry| &entry.key).or(long_entry)
    }

    /// Returns the common prefix of the next entry, if it has one. A long entry is not read for
    /// that.
    fn next_common_prefix(&self, folding: &Folding, reverse: bool) -> Option<Bytes> {
        let place = self.next_sort_key(reverse).filter(|_| folding.is_on())?;
        // In reverse, the sort key of a long entry is the successor of its key.
        let is_behind = reverse && self.buffer.is_empty();
        let key_bytes = place.len().saturating_sub(usize::from(is_behind));
        folding.common_prefix(&place.slice(..key_bytes))
    }

    pub(crate) fn is_done(&self) -> bool {
        self.buffer.is_empty() && self.rest.is_none()
    }

    /// The range's time, milliseconds, at the monotonic time `now` of this node; 0 if unknown.
    pub(crate) fn now_ms(&self, now: Duration) -> u64 {
        let Some((range_ms, at)) = self.clock else { return 0 };
        let since = millis(now.saturating_sub(at));
        range_ms.saturating_add(since)
    }

    /// Leaves out the keys of `common_prefix`, read or not.
    fn skip(&mut self, common_prefix: &Bytes, reverse: bool) {
        while self.buffer.front().is_some_and(|entry| entry.key.starts_with(common_prefix)) {
            self.buffer.pop_front();
        }
        let Some(rest) = self.rest.take() else { return };
        let left = skip_past_prefix(&rest, common_prefix, reverse);
        if left != rest {
            self.long_entry = LongEntry::No;
        }
        self.rest = (!left.is_empty()).then_some(left);
    }
}

/// The page that is being filled.
pub(crate) struct PageBuilder {
    pub entries: Vec<kv::Entry>,
    pub prefixes: Vec<Bytes>,
    bytes: usize,
    /// The common prefix at the end of the page; `None` if the last entry comes after it.
    common_prefix: Option<Bytes>,
}

impl PageBuilder {
    fn len(&self) -> usize {
        self.entries.len() + self.prefixes.len()
    }

    /// The last key or common prefix of the page.
    pub(crate) fn last(&self) -> Option<Bytes> {
        self.common_prefix.clone().or_else(|| self.entries.last().map(|entry| entry.key.clone()))
    }
}

/// A merge in progress.
pub(crate) struct MergingScan {
    keyspace: String,
    read: ReadOptions,
    keys_only: bool,
    reverse: bool,
    folding: Folding,
    /// Whether the last chunk of a range ended in a common prefix, or might have.
    was_folded: bool,
    /// In ring order.
    pub cursors: Vec<Cursor>,
    /// The indexes of `cursors`, in the order of their next entries. Kept between pages, because
    /// sorting it again then takes linear time.
    order: Vec<usize>,
    /// The number of entries that were returned.
    taken: usize,
    /// Keys that are left until the scan's limit.
    left: u64,
    page_keys: usize,
    page_bytes: usize,
    /// The header of the range, if there is only one.
    pub header: Option<Header>,
    pub staleness: Option<Staleness>,
    /// To be taken after each page.
    pub usage: PageUsage,
}

impl MergingScan {
    /// Begins the merge for `request`, whose `page_keys` must not be 0.
    pub(crate) fn new(request: &Scan, cursors: Vec<Cursor>, page_bytes: usize) -> Self {
        let folding = Folding::new(&request.prefix, request.delimiter.clone());
        Self {
            keyspace: request.keyspace.clone(),
            read: request.read.clone(),
            keys_only: request.keys_only,
            reverse: request.reverse,
            was_folded: folding.is_on(),
            folding,
            cursors,
            order: Vec::new(),
            taken: 0,
            left: if request.limit == 0 { u64::MAX } else { request.limit },
            page_keys: request.page_keys,
            page_bytes,
            header: None,
            staleness: None,
            usage: PageUsage::default(),
        }
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.left == 0 || self.cursors.iter().all(Cursor::is_done)
    }

    /// Reads the first chunk of every range that has no point yet.
    pub(crate) async fn pin(
        &mut self,
        call: &CallContext,
        context: ScanContext<'_>,
        mut passed_rate_limit: bool,
    ) -> Result<(), ApiError> {
        while self.cursors.iter().any(|cursor| cursor.pinned.is_none() && cursor.needs_refill()) {
            passed_rate_limit |= self.refill(call, context, passed_rate_limit).await?;
        }
        Ok(())
    }

    /// Returns the next page, with at least one entry unless nothing is left. A page with common
    /// prefixes takes at most about half of the remaining time, and ends early at the keyspace's
    /// rate limit.
    pub(crate) async fn fill(
        &mut self,
        call: &CallContext,
        context: ScanContext<'_>,
        mut passed_rate_limit: bool,
    ) -> Result<PageBuilder, ApiError> {
        let soft_deadline = Deadline::after(call.deadline.remaining() / 2);
        let bytes = PAGE_HEAD_BYTES + self.cursors.len() * PAGE_RANGE_BYTES;
        let mut page =
            PageBuilder { entries: Vec::new(), prefixes: Vec::new(), bytes, common_prefix: None };
        loop {
            let is_continuation = passed_rate_limit && (page.len() == 0 || !self.folding.is_on());
            let ranges = self.cursors.len();
            let refilled = self.refill(call, context, is_continuation).await;
            page.bytes += (self.cursors.len() - ranges) * PAGE_RANGE_BYTES;
            match refilled {
                Ok(has_read) => passed_rate_limit |= has_read,
                Err(error) if page.len() > 0 && error.retry_after().is_some() => break,
                Err(error) => return Err(error),
            }
            let full = self.take(&mut page);
            let is_late = self.folding.is_on() && page.len() > 0 && soft_deadline.has_passed();
            if full || is_late || self.is_finished() {
                break;
            }
        }
        Ok(page)
    }

    /// Moves entries to the page in order, as long as the next entry of every range is known.
    /// Returns true if the page is full. An encoded page stays below its limit, which is the
    /// largest message that most gRPC clients accept.
    fn take(&mut self, page: &mut PageBuilder) -> bool {
        let folding = self.folding.clone();
        let reverse = self.reverse;
        self.was_folded = false;
        let mut is_known = self.sort();
        loop {
            if page.len() >= self.page_keys || self.left == 0 {
                return true;
            }
            let next = self.order.first().map(|index| &mut self.cursors[*index]);
            let Some(next) = next.filter(|next| is_known && !next.is_done()) else { return false };
            let common_prefix = next.next_common_prefix(&folding, reverse);
            let (key_bytes, value_bytes) = match (&common_prefix, next.buffer.front()) {
                (Some(common_prefix), _) => (common_prefix.len(), 0),
                (None, Some(head)) => (head.key.len(), head.value.len()),
                (None, None) => {
                    next.long_entry = LongEntry::Wanted;
                    return false;
                }
            };
            let weight = ENTRY_HEAD_BYTES + key_bytes + value_bytes;
            // The token repeats the last key.
            if page.len() > 0 && page.bytes + weight + key_bytes >= self.page_bytes {
                return true;
            }
            page.bytes += weight;
            self.left -= 1;
            if let Some(common_prefix) = &common_prefix {
                self.cursors.iter_mut().for_each(|cursor| cursor.skip(common_prefix, reverse));
                self.was_folded = true;
                page.prefixes.push(common_prefix.clone());
                is_known = self.sort();
            } else {
                page.entries.extend(next.buffer.pop_front());
                self.taken += 1;
                is_known = !next.needs_refill();
                self.sort_first();
            }
            page.common_prefix = common_prefix;
        }
    }

    /// Sorts the ranges by their next entries. Returns whether all of those are known.
    fn sort(&mut self) -> bool {
        let Self { order, cursors, reverse, .. } = self;
        order.extend(order.len()..cursors.len());
        let place = |index: &usize| cursors[*index].next_sort_key(*reverse);
        order.sort_by(|a, b| compare(place(a), place(b), *reverse));
        !cursors.iter().any(Cursor::needs_refill)
    }

    /// Restores the order after the first range has advanced, by binary search.
    fn sort_first(&mut self) {
        let Self { order, cursors, reverse, .. } = self;
        let place = |index: &usize| cursors[*index].next_sort_key(*reverse);
        let Some((first, others)) = order.split_first() else { return };
        let first = place(first);
        let before = others.partition_point(|other| compare(place(other), first, *reverse).is_lt());
        order[..=before].rotate_left(1);
    }

    /// Returns the number of keys and of bytes that are read from a range at a time.
    fn chunk_size(&self) -> (usize, usize) {
        let count = self.cursors.len().max(1);
        let bytes_min = CHUNK_BYTES_MIN.min(CHUNKS_BYTES_MAX / count);
        if self.was_folded {
            // Most keys of a large chunk could have the same prefix.
            return (CHUNK_KEYS_MIN, bytes_min);
        }
        let keys_max = self.page_keys.max(CHUNK_KEYS_MIN);
        let left = usize::try_from(self.left).unwrap_or(usize::MAX).max(1);
        let ahead = self.taken.saturating_mul(READ_AHEAD_FACTOR).min(READ_AHEAD_KEYS_MAX);
        // Twice the average share, since keys are not spread evenly.
        let keys = ahead.max(self.page_keys * 2).min(left.saturating_mul(2));
        let limit = (keys / count).clamp(CHUNK_KEYS_MIN, keys_max).min(left);
        (limit, (self.page_bytes / count).max(bytes_min))
    }

    /// Returns the ranges to read, each with its index and the limits of its chunk: those whose
    /// next entry is unknown, and with them those that are low.
    fn wanted(&self) -> Vec<(usize, usize, usize)> {
        if !self.cursors.iter().any(Cursor::needs_refill) {
            return Vec::new();
        }
        let (keys_max, bytes_max) = self.chunk_size();
        let wanted = |(index, cursor): (usize, &Cursor)| {
            let bytes = match cursor.needs_refill() {
                true => bytes_max,
                // The next common prefix may skip what is read ahead.
                false if self.was_folded => return None,
                false => cursor.lacking_bytes(keys_max, bytes_max)?,
            };
            Some((index, keys_max - cursor.buffer.len(), bytes))
        };
        self.cursors.iter().enumerate().filter_map(wanted).collect()
    }

    /// Reads the next chunk of every [wanted](Self::wanted) range, and returns whether any was
    /// read. Unless they `passed_rate_limit`, the reads wait for the keyspace's rate limit, and
    /// those that an overload rejects are left to the next attempt if another one has succeeded.
    async fn refill(
        &mut self,
        call: &CallContext,
        ScanContext { router, timer, applies_rate_limit }: ScanContext<'_>,
        passed_rate_limit: bool,
    ) -> Result<bool, ApiError> {
        let (wanted, rates) = (self.wanted(), router.rates());
        let budget = match &self.cursors[..] {
            [first, _, ..] if applies_rate_limit && !wanted.is_empty() => {
                rates.budget(first.range_span.range, &call.identity)
            }
            _ => None,
        };
        let reads = self.reads(router.topology(), &wanted, passed_rate_limit, budget.is_some());
        let now = || timer.map(RequestTimer::now).unwrap_or_default();
        let scan = || router.scan_ranges(call, &self.keyspace, &reads, &now);
        let responses = match &budget {
            Some(budget) => {
                let (rate, count, deadline) =
                    ((budget, &mut self.usage), reads.len(), call.deadline);
                Box::pin(rates.pace_scans(rate, count, passed_rate_limit, deadline, scan())).await?
            }
            None => scan().await,
        };
        let has_read = responses.iter().any(|(served, _)| served.is_ok());
        // From the last one, because a division moves the cursors behind it.
        for ((index, ..), (served, at)) in wanted.into_iter().zip(responses).rev() {
            match served {
                Ok(served) => self.accept(index, served, at)?,
                Err(error) if has_read && !passed_rate_limit && error.retry_after().is_some() => {}
                Err(error) => self.divide(router.topology(), index, error)?,
            }
        }
        Ok(has_read)
    }

    /// Returns the reads of the `wanted` chunks.
    fn reads(
        &self,
        topology: &Topology,
        wanted: &[(usize, usize, usize)],
        passed_rate_limit: bool,
        is_charged: bool,
    ) -> Vec<RangeScan> {
        let count = self.cursors.len().max(1);
        let mut level = None;
        let reads = wanted.iter().map(|&(index, limit, bytes_max)| {
            let cursor = &self.cursors[index];
            let rest = cursor.rest.clone().unwrap_or_default();
            let query = Query::Scan(ScanQuery {
                start: rest.start,
                end: rest.end,
                limit: query_limit(limit),
                bytes_max: bytes_max as u64,
                // With a single range, only one long entry is in memory at a time. One that may be
                // in a common prefix may not be needed.
                spares_long: (count > 1 || self.was_folded)
                    && cursor.long_entry != LongEntry::Wanted,
                keys_only: self.keys_only,
                reverse: self.reverse,
            });
            let place =
                Locator::RangeSpan { keyspace: &self.keyspace, range_span: cursor.range_span };
            let spec = match cursor.pinned {
                None => {
                    let read = &self.read;
                    let level = *level.get_or_insert_with(|| topology.level_of(place, read));
                    let spec = topology.read_spec_at_level(place, read, level, None);
                    ReadSpec { is_multi_range: count > 1, ..spec }
                }
                // An empty range at revision 0 has no point to read at, nor anything to return.
                pinned => ReadSpec {
                    level: ReadLevel::Follower,
                    max_staleness: None,
                    min: pinned,
                    at: pinned,
                    ..ReadSpec::default()
                },
            };
            let passed_rate_limit = passed_rate_limit || is_charged;
            let spec = ReadSpec { passed_rate_limit, is_charged, ..spec };
            RangeScan { range_span: cursor.range_span, spec, query }
        });
        reads.collect()
    }

    /// Replaces a cursor whose range has split by its halves. Returns any other `error`.
    fn divide(
        &mut self,
        topology: &Topology,
        index: usize,
        error: ApiError,
    ) -> Result<(), ApiError> {
        let Some(whole) = self.cursors.get(index).cloned() else { return Err(error) };
        let halves = topology.divide(&self.keyspace, whole.range_span, &error).ok_or(error)?;
        let half = |range_span: RangeSpan| {
            let mut half = Cursor { range_span, long_entry: LongEntry::No, ..whole.clone() };
            half.buffer.retain(|entry| range_span.span.contains(position(&entry.key)));
            half
        };
        self.cursors.splice(index..=index, halves.into_iter().map(half));
        Ok(())
    }

    /// Buffers the next chunk of a range, which was read at the monotonic time `at`.
    fn accept(&mut self, index: usize, served: ReadResponse, at: Duration) -> Result<(), ApiError> {
        let single = self.cursors.len() == 1;
        let Some(cursor) = self.cursors.get_mut(index) else { return Ok(()) };
        // A node of an earlier release does not report the time.
        let now_ms = served.now_ms.max(served.header.clock_ms);
        cursor.clock = (served.now_ms > 0).then_some((now_ms, at));
        cursor.range_span = cursor.range_span.after_first_response();
        if cursor.pinned.is_none() {
            cursor.pinned = Some(served.point());
            self.staleness = match (self.staleness, served.staleness) {
                (Some(a), Some(b)) => Some(a.together_with(b)),
                (a, b) => a.or(b),
            };
        }
        if single {
            let pinned = cursor.pinned.unwrap_or_default();
            let revision = pinned.revision;
            let clock_ms = pinned.clock_ms;
            self.header = Some(Header { revision, clock_ms, ..served.header });
        }
        let QueryResult::Page(Page { entries, resume, next_is_long }) = served.reply else {
            return Err(ApiError::unexpected("scan", &served.reply));
        };
        let rest = cursor.rest.take().unwrap_or_default();
        cursor.rest = resume.map(|key| match self.reverse {
            true => Interval { start: rest.start, end: key },
            false => Interval { start: key, end: rest.end },
        });
        cursor.buffer.extend(entries);
        cursor.long_entry = if next_is_long { LongEntry::Deferred } else { LongEntry::No };
        Ok(())
    }
}

/// Compares two sort keys in the order of a scan. A range without one comes last.
fn compare(a: Option<&Bytes>, b: Option<&Bytes>, reverse: bool) -> Ordering {
    match (a, b) {
        (Some(a), Some(b)) if reverse => b.cmp(a),
        (Some(a), Some(b)) => a.cmp(b),
        _ => b.is_some().cmp(&a.is_some()),
    }
}
