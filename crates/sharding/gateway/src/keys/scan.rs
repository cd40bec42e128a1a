//! Scans: each range is read at one pinned point, and the results are merged by key into pages.
//!
//! The first part of every range is read at the requested level, which pins the range's read point;
//! all later parts are read at that point, from any replica that has reached it. So a scan shows
//! each range as it was at one moment, however long the client takes. The token of a page carries
//! the points; a resumed scan continues at them, until their history is compacted.
//!
//! With a delimiter, all keys of a folder count as one, and the scan goes on behind them. Each
//! folder can take another look at every range, so a page may end before it is full.
//!
//! If a range splits, both halves continue at its point and behind its last key.
//!
//! Memory: every range buffers one part. The more ranges there are, the smaller the parts, and a
//! value that is longer than a part is read only when it is the next one of all ranges.

use std::cmp::Ordering;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use holdfast_access::Interval;
use holdfast_kv as kv;
use holdfast_model::{KeyspaceId, millis};
use holdfast_runtime::Deadline;

use super::KvService;
use super::folding::{Folding, beyond};
use crate::api::{
    ApiError, Call, Header, Items, Operation, Point, ReadLevel, ReadOptions, Scan, ScanPage,
    Staleness,
};
use crate::auth::{Keys, Verb};
use crate::limits::at_most;
use crate::query::{Page, Query, ReadAnswer, ReadSpec, Reply, ScanQuery};
use crate::router::fan_out;
use crate::token::{Kind, SpanPosition, Token, fingerprint};
use crate::topology::{Locator, Part, keyspace_of, position_of_prefix};
use crate::validation::check_options;

/// Minimum number of keys of a part, so that many ranges do not mean many round trips per key.
const PART_KEYS_MIN: usize = 16;
/// Minimum number of bytes of a part.
const PART_BYTES_MIN: usize = 64 * 1024;
/// Maximum number of bytes that this minimum adds up to; with more ranges, it is lower.
const PARTS_BYTES_MAX: usize = 256 * PART_BYTES_MIN;
/// Maximum number of bytes that an encoded page has besides entries, ranges and the last key: its
/// header, its staleness, and the head of its token.
const PAGE_HEAD_BYTES: usize = 192;
/// Maximum size of a range in an encoded page in bytes: its point and its time, and its span in
/// the token.
const PAGE_RANGE_BYTES: usize = 82;
/// Maximum number of bytes of an encoded entry besides its key and value: five numbers, three
/// lengths.
const ENTRY_HEAD_BYTES: usize = 72;

impl KvService {
    /// Serves [`crate::api::Gateway::scan`].
    pub(crate) fn pages(self: &Arc<Self>, call: &Call, request: Scan) -> Items<ScanPage> {
        let service = self.clone();
        let call = call.clone();
        let time = call.deadline.remaining();
        let begin = Stage::Begin(Box::new(request));
        stream::unfold(begin, move |stage| {
            let service = service.clone();
            let mut call = call.clone();
            async move {
                call.deadline = Deadline::after(time);
                let started = service.timer.now();
                let mut merge = match stage {
                    Stage::Begin(request) => match Merge::begin(&service, &call, *request).await {
                        Ok(merge) => merge,
                        Err(error) => {
                            service.timer.finished(Operation::Scan, None, Some(&error), started);
                            return Some((Err(error), Stage::End));
                        }
                    },
                    Stage::Going(merge) => *merge,
                    Stage::End => return None,
                };
                let level = Some(merge.read.level);
                let page = merge.page(&service, &call).await;
                service.timer.finished(Operation::Scan, level, page.as_ref().err(), started);
                match page {
                    Ok(page) if merge.is_over() => Some((Ok(page), Stage::End)),
                    Ok(page) => Some((Ok(page), Stage::Going(Box::new(merge)))),
                    Err(error) => Some((Err(error), Stage::End)),
                }
            }
        })
        .boxed()
    }
}

enum Stage {
    Begin(Box<Scan>),
    Going(Box<Merge>),
    End,
}

/// One range of a scan.
#[derive(Clone)]
struct Cursor {
    part: Part,
    /// Set by the first part, or by the token.
    pinned: Option<Point>,
    /// The range's time when its last part was read, and this node's monotonic time then.
    clock: Option<(u64, Duration)>,
    /// Entries that were read but not delivered.
    buffer: VecDeque<kv::Entry>,
    /// The interval that is still to be read; `None` = nothing.
    rest: Option<Interval>,
    /// Whether the next entry, at the beginning of `rest`, was left out because it is long.
    long: Long,
}

/// An entry that is longer than a part.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Long {
    /// No such entry is known.
    No,
    /// The entry waits for its turn.
    Waits,
    /// The entry is the next one in the order of all ranges.
    Wanted,
}

impl Cursor {
    /// Whether another part has to be read to know the next entry.
    fn is_dry(&self) -> bool {
        self.buffer.is_empty() && self.rest.is_some() && self.long != Long::Waits
    }

    /// The place of the next entry in the order of keys, if it is known. In reverse, a long entry
    /// is just before this place.
    fn next_place(&self, reverse: bool) -> Option<&Bytes> {
        let rest = self.rest.as_ref().filter(|_| self.long != Long::No);
        let long = rest.map(|rest| if reverse { &rest.end } else { &rest.start });
        self.buffer.front().map(|entry| &entry.key).or(long)
    }

    /// Returns the folder of the next entry, if it is in one. A long entry is not read for that.
    fn next_folder(&self, folding: &Folding, reverse: bool) -> Option<Bytes> {
        let place = self.next_place(reverse).filter(|_| folding.is_on())?;
        // In reverse, the place of a long entry is the first one behind its key.
        let is_behind = reverse && self.buffer.is_empty();
        let key_bytes = place.len().saturating_sub(usize::from(is_behind));
        folding.folder(&place.slice(..key_bytes))
    }

    fn is_done(&self) -> bool {
        self.buffer.is_empty() && self.rest.is_none()
    }

    /// The range's time, milliseconds, at the monotonic time `now` of this node; 0 if unknown.
    fn now_ms(&self, now: Duration) -> u64 {
        let Some((range_ms, at)) = self.clock else { return 0 };
        let since = millis(now.saturating_sub(at));
        range_ms.saturating_add(since)
    }

    /// Leaves out the keys of `folder`, read or not.
    fn skip(&mut self, folder: &Bytes, reverse: bool) {
        while self.buffer.front().is_some_and(|entry| entry.key.starts_with(folder)) {
            self.buffer.pop_front();
        }
        let Some(rest) = self.rest.take() else { return };
        let left = beyond(&rest, folder, reverse);
        if left != rest {
            self.long = Long::No;
        }
        self.rest = (!left.is_empty()).then_some(left);
    }
}

/// The page that is being filled.
struct Filling {
    entries: Vec<kv::Entry>,
    prefixes: Vec<Bytes>,
    bytes: usize,
    /// The folder at the end of the page; `None` if the last entry comes after it.
    folder: Option<Bytes>,
}

impl Filling {
    fn len(&self) -> usize {
        self.entries.len() + self.prefixes.len()
    }

    /// The last key or folder of the page.
    fn last(&self) -> Option<Bytes> {
        self.folder.clone().or_else(|| self.entries.last().map(|entry| entry.key.clone()))
    }
}

/// A scan in progress.
struct Merge {
    keyspace: String,
    read: ReadOptions,
    keys_only: bool,
    reverse: bool,
    folding: Folding,
    /// Whether the last part of a range ended in a folder, or might have.
    was_folded: bool,
    fingerprint: u64,
    has_compact_tokens: bool,
    cursors: Vec<Cursor>,
    /// Keys that are left until the scan's limit.
    left: u64,
    page_keys: usize,
    page_bytes: usize,
    header: Header,
    staleness: Option<Staleness>,
    first: bool,
    last_key: Option<Bytes>,
}

impl Merge {
    async fn begin(service: &KvService, call: &Call, request: Scan) -> Result<Self, ApiError> {
        service.admission.enter(call, &request.keyspace).await?;
        check_options(&request.read)?;
        let interval = interval_of(service, &request)?;
        let keys = Keys::Interval { start: &interval.start, end: &interval.end };
        service.authorizer.allow(call, Verb::Read, &request.keyspace, keys)?;
        let keys_max = service.validator.limits.scan_page_keys_max;
        at_most("number of keys per page", keys_max, request.page_keys)?;
        if request.range.0 != 0 {
            let (keyspace, range) = (&request.keyspace, request.range);
            service.admission.find_range(call, keyspace, range, ApiError::Invalid).await?;
        }
        let (fingerprint, token) = token_of(service, &request, &interval)?;
        let (keyspace, at) = (&request.keyspace, position_of_prefix(&request.prefix));
        let ranges = service.router.plan(call, keyspace, request.range, at, token.as_ref()).await?;
        let folding = Folding::new(&request.prefix, request.delimiter);
        let (cursors, last_key) = match token {
            None => (ranges.iter().map(|part| cursor(*part, None, &interval)).collect(), None),
            Some(token) => {
                let mut rest = after(&interval, token.last_key.as_ref(), request.reverse);
                if let Some(folder) = token.last_key.as_ref().and_then(|key| folding.folder(key)) {
                    rest = beyond(&rest, &folder, request.reverse);
                }
                (resumed_cursors(&ranges, &rest, &token), token.last_key)
            }
        };
        Ok(Self {
            has_compact_tokens: service.topology.has_compact_tokens(&request.keyspace),
            keyspace: request.keyspace,
            read: request.read,
            keys_only: request.keys_only,
            reverse: request.reverse,
            was_folded: folding.is_on(),
            folding,
            fingerprint,
            cursors,
            left: if request.limit == 0 { u64::MAX } else { request.limit },
            page_keys: if request.page_keys == 0 { keys_max } else { request.page_keys },
            page_bytes: service.validator.limits.scan_page_bytes_max,
            header: service.topology.plain_header(),
            staleness: None,
            first: true,
            last_key,
        })
    }

    fn is_over(&self) -> bool {
        self.left == 0 || self.cursors.iter().all(Cursor::is_done)
    }

    /// Returns the next page, with at least one entry unless nothing is left. A page with folders
    /// takes about half of the call's time at most, and ends where the keyspace's rate does.
    async fn page(&mut self, service: &KvService, call: &Call) -> Result<ScanPage, ApiError> {
        let patience = Deadline::after(call.deadline.remaining() / 2);
        let bytes = PAGE_HEAD_BYTES + self.cursors.len() * PAGE_RANGE_BYTES;
        let mut page = Filling { entries: Vec::new(), prefixes: Vec::new(), bytes, folder: None };
        let mut is_admitted = false;
        loop {
            let goes_on = is_admitted && (page.len() == 0 || !self.folding.is_on());
            let ranges = self.cursors.len();
            let refilled = self.refill(service, call, goes_on).await;
            page.bytes += (self.cursors.len() - ranges) * PAGE_RANGE_BYTES;
            match refilled {
                Ok(has_read) => is_admitted |= has_read,
                Err(error) if page.len() > 0 && error.retry_after().is_some() => break,
                Err(error) => return Err(error),
            }
            let full = self.take(&mut page);
            let is_late = self.folding.is_on() && page.len() > 0 && patience.has_passed();
            if full || is_late || self.is_over() {
                break;
            }
        }
        if let Some(last) = page.last() {
            self.last_key = Some(last);
        }
        let told: &[Cursor] = if std::mem::take(&mut self.first) { &self.cursors } else { &[] };
        let points = told.iter().map(|c| (c.part.range, c.pinned.unwrap_or_default())).collect();
        let now_ms = told.iter().map(|cursor| cursor.now_ms(service.timer.now())).collect();
        let resume_token = self.token();
        let header = self.header;
        let staleness = self.staleness;
        let Filling { entries, prefixes, .. } = page;
        Ok(ScanPage { header, entries, prefixes, resume_token, points, now_ms, staleness })
    }

    /// Moves entries to the page in order, as long as the next entry of every range is known.
    /// Returns true if the page is full. An encoded page stays below its limit, which is the
    /// largest message that most gRPC clients accept.
    fn take(&mut self, page: &mut Filling) -> bool {
        let folding = self.folding.clone();
        let reverse = self.reverse;
        self.was_folded = false;
        loop {
            if page.len() >= self.page_keys || self.left == 0 {
                return true;
            }
            if self.cursors.iter().any(Cursor::is_dry) {
                return false;
            }
            let page_bytes = self.page_bytes;
            let Some(next) = self.next_cursor() else { return false };
            let folder = next.next_folder(&folding, reverse);
            let (key_bytes, value_bytes) = match (&folder, next.buffer.front()) {
                (Some(folder), _) => (folder.len(), 0),
                (None, Some(head)) => (head.key.len(), head.value.len()),
                (None, None) => {
                    next.long = Long::Wanted;
                    return false;
                }
            };
            let weight = ENTRY_HEAD_BYTES + key_bytes + value_bytes;
            // The token repeats the last key.
            if page.len() > 0 && page.bytes + weight + key_bytes >= page_bytes {
                return true;
            }
            if folder.is_none() {
                page.entries.extend(next.buffer.pop_front());
            }
            page.bytes += weight;
            self.left -= 1;
            if let Some(folder) = &folder {
                self.cursors.iter_mut().for_each(|cursor| cursor.skip(folder, reverse));
                self.was_folded = true;
                page.prefixes.push(folder.clone());
            }
            page.folder = folder;
        }
    }

    /// The range whose next key is first in the scan's order.
    fn next_cursor(&mut self) -> Option<&mut Cursor> {
        let reverse = self.reverse;
        let with_next = self.cursors.iter_mut().filter(|c| c.next_place(reverse).is_some());
        with_next.min_by(|a, b| -> Ordering {
            let order = a.next_place(reverse).cmp(&b.next_place(reverse));
            if reverse { order.reverse() } else { order }
        })
    }

    /// Returns the number of keys and of bytes that are read from a range at a time.
    fn part_size(&self) -> (usize, usize) {
        let count = self.cursors.len().max(1);
        let bytes_min = PART_BYTES_MIN.min(PARTS_BYTES_MAX / count);
        if self.was_folded {
            // Most keys of a long part could have the same prefix.
            return (PART_KEYS_MIN, bytes_min);
        }
        let keys_max = self.page_keys.max(PART_KEYS_MIN);
        let limit = (self.page_keys * 2 / count).clamp(PART_KEYS_MIN, keys_max);
        (limit, (self.page_bytes / count).max(bytes_min))
    }

    /// Reads the next part of every range whose next entry is unknown, all at the same time.
    /// Returns whether any was read. If so, those that were refused for the keyspace's rate are
    /// left to the next attempt, unless they belong to a page that `is_admitted`.
    async fn refill(
        &mut self,
        service: &KvService,
        call: &Call,
        is_admitted: bool,
    ) -> Result<bool, ApiError> {
        let count = self.cursors.len().max(1);
        let (limit, bytes_max) = self.part_size();
        let mut level = None;
        let parts = self.cursors.iter().enumerate().filter(|(_, cursor)| cursor.is_dry());
        let reads = parts.map(|(index, cursor)| {
            let rest = cursor.rest.clone().unwrap_or_default();
            let query = Query::Scan(ScanQuery {
                start: rest.start,
                end: rest.end,
                limit,
                bytes_max,
                // With a single range, only one long entry is in memory at a time. One that may be
                // in a folder may not be needed.
                spares_long: (count > 1 || self.was_folded) && cursor.long != Long::Wanted,
                keys_only: self.keys_only,
                reverse: self.reverse,
            });
            let place = Locator::Part { keyspace: &self.keyspace, part: cursor.part };
            let spec = match cursor.pinned {
                None => {
                    let (topology, read) = (&service.topology, &self.read);
                    let level = *level.get_or_insert_with(|| topology.level_of(place, read));
                    ReadSpec { is_admitted, ..topology.spec_at_level(place, read, level, None) }
                }
                // An empty range at revision 0 has no point to read at, nor anything to return.
                pinned => ReadSpec {
                    level: ReadLevel::Follower,
                    max_staleness: None,
                    min: pinned,
                    at: pinned,
                    is_admitted,
                    ..ReadSpec::default()
                },
            };
            async move {
                let served = service.router.read_for_scan(call, place, &spec, &query).await;
                (index, served, service.timer.now())
            }
        });
        let reads: Vec<_> = reads.collect();
        let answers = fan_out(reads).await;
        let has_read = answers.iter().any(|(_, served, _)| served.is_ok());
        // From the last one, because a division moves the cursors behind it.
        for (index, served, at) in answers.into_iter().rev() {
            match served {
                Ok(served) => self.accept(index, served, at)?,
                Err(error) if has_read && !is_admitted && error.retry_after().is_some() => {}
                Err(error) => self.divide(service, index, error)?,
            }
        }
        Ok(has_read)
    }

    /// Replaces a cursor whose range has split by its halves. Returns any other `error`.
    fn divide(
        &mut self,
        service: &KvService,
        index: usize,
        error: ApiError,
    ) -> Result<(), ApiError> {
        // It was dry, so it has no entries that would have to be shared out.
        let Some(whole) = self.cursors.get(index).cloned() else { return Err(error) };
        let halves = service.topology.divide(&self.keyspace, whole.part, &error).ok_or(error)?;
        let half = |part| Cursor { part, long: Long::No, ..whole.clone() };
        self.cursors.splice(index..=index, halves.into_iter().map(half));
        Ok(())
    }

    /// Takes in the next part of a range, which was read at the monotonic time `at`.
    fn accept(&mut self, index: usize, served: ReadAnswer, at: Duration) -> Result<(), ApiError> {
        let single = self.cursors.len() == 1;
        let Some(cursor) = self.cursors.get_mut(index) else { return Ok(()) };
        // A node of an earlier release does not report the time.
        let now_ms = served.now_ms.max(served.header.clock_ms);
        cursor.clock = (served.now_ms > 0).then_some((now_ms, at));
        cursor.part = cursor.part.begun();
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
            self.header = Header { revision, clock_ms, ..served.header };
        }
        let Reply::Page(Page { entries, resume, next_is_long }) = served.reply else {
            return Err(ApiError::unexpected("scan", &served.reply));
        };
        let rest = cursor.rest.take().unwrap_or_default();
        cursor.rest = resume.map(|key| match self.reverse {
            true => Interval { start: rest.start, end: key },
            false => Interval { start: key, end: rest.end },
        });
        cursor.buffer.extend(entries);
        cursor.long = if next_is_long { Long::Waits } else { Long::No };
        Ok(())
    }

    /// The token at which the scan continues; empty if it is complete.
    fn token(&self) -> Bytes {
        let open = self.cursors.iter().filter(|cursor| !cursor.is_done());
        let seen: Vec<SpanPosition> = open
            .map(|cursor| SpanPosition {
                span: cursor.part.span,
                point: cursor.pinned.unwrap_or_default(),
            })
            .collect();
        if seen.is_empty() {
            return Bytes::new();
        }
        let fingerprint = self.fingerprint;
        let last_key = self.last_key.clone();
        Token { kind: Kind::Scan, fingerprint, last_key, seen }.encode_as(self.has_compact_tokens)
    }
}

/// The keys that a scan covers.
fn interval_of(service: &KvService, request: &Scan) -> Result<Interval, ApiError> {
    let limits = &service.validator.limits;
    limits.prefix(&request.prefix)?;
    limits.bound("start key size in bytes", &request.start)?;
    limits.bound("end key size in bytes", &request.end)?;
    at_most("delimiter size in bytes", limits.key_bytes_max, request.delimiter.len())?;
    let is_interval = !request.start.is_empty() || !request.end.is_empty();
    if !request.delimiter.is_empty() && is_interval {
        return Err(ApiError::Invalid("cannot combine delimiter with start or end".into()));
    }
    if request.prefix.is_empty() {
        return Ok(Interval { start: request.start.clone(), end: request.end.clone() });
    }
    if !request.start.is_empty() || !request.end.is_empty() {
        return Err(ApiError::Invalid("cannot combine prefix with start or end".into()));
    }
    Ok(Interval::prefix(&request.prefix))
}

/// Returns the fingerprint of a scan, and its resume token if it has one.
fn token_of(
    service: &KvService,
    request: &Scan,
    interval: &Interval,
) -> Result<(u64, Option<Token>), ApiError> {
    let of = |keyspace| fingerprint_of(keyspace, request, interval);
    let fingerprint = of(keyspace_of(&service.topology.map.peek(), &request.keyspace)?.id);
    let bytes = &request.resume_token;
    if bytes.is_empty() {
        return Ok((fingerprint, None));
    }
    let predecessors = || service.topology.predecessors(&request.keyspace).into_iter().map(of);
    let token = Token::decode_after_replacement(bytes, Kind::Scan, fingerprint, predecessors)?;
    Ok((fingerprint, Some(token.within(interval)?)))
}

fn fingerprint_of(keyspace: KeyspaceId, request: &Scan, interval: &Interval) -> u64 {
    let keyspace = keyspace.0.to_le_bytes();
    let range = request.range.0.to_le_bytes();
    let reverse = [u8::from(request.reverse)];
    let mut parts: Vec<&[u8]> =
        vec![b"scan", &keyspace, &interval.start, &interval.end, &reverse, &range];
    // Tokens of scans without a delimiter stay valid.
    parts.extend((!request.delimiter.is_empty()).then_some(&request.delimiter[..]));
    fingerprint(&parts)
}

/// The rest of an interval after everything up to `last` has been delivered.
fn after(interval: &Interval, last: Option<&Bytes>, reverse: bool) -> Interval {
    match last {
        None => interval.clone(),
        Some(last) if reverse => Interval { start: interval.start.clone(), end: last.clone() },
        Some(last) => Interval { start: Interval::one(last).end, end: interval.end.clone() },
    }
}

/// A cursor for every range that owns part of a span of the token.
fn resumed_cursors(ranges: &[Part], rest: &Interval, token: &Token) -> Vec<Cursor> {
    let resumed = |part: &Part| Some(cursor(*part, Some(token.point_at(part.span.start)?), rest));
    ranges.iter().filter_map(resumed).collect()
}

fn cursor(part: Part, pinned: Option<Point>, rest: &Interval) -> Cursor {
    let rest = (!rest.is_empty()).then(|| rest.clone());
    let buffer = VecDeque::new();
    Cursor { part, pinned, clock: None, buffer, rest, long: Long::No }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::atomic::Ordering::Relaxed;

    use holdfast_model::{Span, position};

    use super::*;
    use crate::testing::{Elsewhere, call, gateway_beside};

    /// Returns 30 folders with 20 keys each.
    fn stored(value: &Bytes) -> BTreeMap<Bytes, Bytes> {
        let key = |number: usize| Bytes::from(format!("{:02}/{:02}", number / 20, number % 20));
        (0..30 * 20).map(|number| (key(number), value.clone())).collect()
    }

    /// Lists all folders; returns the number of folders and of pages.
    async fn list(elsewhere: &Arc<Elsewhere>) -> (usize, usize) {
        let gateway = gateway_beside(elsewhere.clone(), 1);
        let (mut folders, mut pages, mut resume_token) = (0, 0, Bytes::new());
        loop {
            let scan = Scan { delimiter: "/".into(), resume_token, ..Scan::default() };
            let page = gateway.scan(&call(), scan).next().await.unwrap().unwrap();
            (folders, pages) = (folders + page.prefixes.len(), pages + 1);
            resume_token = page.resume_token;
            if resume_token.is_empty() {
                return (folders, pages);
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_listing_that_takes_long_returns_the_folders_that_it_has_found() {
        let (entries, delay) = (stored(&Bytes::new()), Duration::from_millis(100));
        let elsewhere = Elsewhere { entries, delay, ..Elsewhere::default() };
        let (folders, pages) = list(&Arc::new(elsewhere)).await;
        assert!(folders == 30 && pages > 2, "{folders} folders on {pages} pages");
    }

    #[tokio::test(start_paused = true)]
    async fn long_values_in_folders_are_not_sent_for_a_listing() {
        let entries = stored(&Bytes::from(vec![0; 2 * PART_BYTES_MIN]));
        let elsewhere = Arc::new(Elsewhere { entries, ..Elsewhere::default() });
        assert_eq!(list(&elsewhere).await, (30, 1));
        assert_eq!(elsewhere.value_bytes.load(Relaxed), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn the_time_of_the_last_write_is_not_told_as_the_present() {
        let elsewhere = Elsewhere { clock_ms: 60_000, ..Elsewhere::default() };
        let gateway = gateway_beside(Arc::new(elsewhere), 1);
        let page = gateway.scan(&call(), Scan::default()).next().await.unwrap().unwrap();
        let [(_, point)] = page.points[..] else { panic!("{page:?}") };
        assert_eq!((point.clock_ms, &page.now_ms[..]), (60_000, &[0][..]));
    }

    #[tokio::test(start_paused = true)]
    async fn an_entry_counts_by_the_time_of_its_own_range() {
        let gateway = gateway_beside(Arc::new(Elsewhere::default()), 2);
        let page = gateway.scan(&call(), Scan::default()).next().await.unwrap().unwrap();
        let ahead_ms = gateway.ahead_of_entries(&ScanPage { now_ms: vec![1_000, 5_000], ..page });
        let first = Span::split_ring(2)[0];
        for number in 0..20 {
            let key = Bytes::from(number.to_string());
            let now_ms = if first.contains(position(&key)) { 1_000 } else { 5_000 };
            let entry = kv::Entry { key, ..kv::Entry::default() };
            assert_eq!(ahead_ms(&entry), gateway.ahead_ms(now_ms), "{entry:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_page_is_admitted_as_a_whole() {
        let entries = stored(&Bytes::from(vec![0; 30_000]));
        let elsewhere = Elsewhere { entries, admits: Some(1), ..Elsewhere::default() };
        let elsewhere = Arc::new(elsewhere);
        let gateway = gateway_beside(elsewhere.clone(), 2);
        let mut pages = gateway.scan(&call(), Scan::default());
        // One of the ranges is refused at first, and the page takes more than a part of each.
        let page = pages.next().await.unwrap().unwrap();
        assert!(page.entries.len() > 130, "{} entries", page.entries.len());
        assert!(elsewhere.reads.load(Relaxed) > 3);
        let rest: Vec<_> = pages.collect().await;
        assert!(rest.len() < 3 && rest.last().unwrap().is_err(), "{} pages", rest.len());
    }

    #[tokio::test(start_paused = true)]
    async fn a_listing_returns_the_folders_that_it_has_found_before_it_is_refused() {
        let entries = stored(&Bytes::new());
        let elsewhere = Elsewhere { entries, admits: Some(3), ..Elsewhere::default() };
        let gateway = gateway_beside(Arc::new(elsewhere), 1);
        let mut pages = gateway.scan(&call(), Scan { delimiter: "/".into(), ..Scan::default() });
        assert_eq!(pages.next().await.unwrap().unwrap().prefixes, ["00/", "01/", "02/"]);
        let refused = pages.next().await.unwrap().unwrap_err();
        assert!(refused.retry_after().is_some(), "{refused}");
    }
}
