//! Serves scans as streams of pages, each with a token from which the client can resume.
//!
//! A scan shows each range (shard) at one *read point* (a revision and a time), however long the
//! client takes. In a *snapshot scan*, the points of all ranges also belong to the same moment. A
//! *cursor* is the state of the scan in one range, and [`crate::merge`] merges the cursors in key
//! order.
//!
//! The token of a page holds the last key and the read points. For example, if a page ends at `m`
//! and range 1 was read at revision 40, any node can continue after `m` at revision 40, until that
//! history is compacted.
//!
//! `timer` records latencies and slow requests, and `meter` the metrics of each keyspace.
//! `admission` checks that a keyspace or range exists and that the caller may use it, and
//! `authorizer` checks the permissions for keys.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use holdfast_access::Interval;
use holdfast_model::KeyspaceId;
use holdfast_runtime::Deadline;
use holdfast_runtime::stages;
use tonic::Code;

use super::KvService;
use super::snapshot::check_level;
use crate::auth::{Keys, Verb};
use crate::limits::at_most;
use crate::memory::{ReadGate, reserve_estimate};
use crate::merge::{Cursor, Folding, MergingScan, PageBuilder, ScanContext, skip_past_prefix};
use crate::timing::Outcome;
use crate::token::{Kind, SpanPosition, Token, WatchPosition, fingerprint};
use crate::topology::position_of_prefix;
use crate::types::{ApiError, ApiStream, CallContext, Operation, Scan, ScanPage};
use crate::validation::check_options;
use crate::watch::fingerprint_of_prefix;

impl KvService {
    /// Returns the pages of a scan, for [`crate::api::Gateway::scan`]. Each page gets the full time
    /// limit of the call.
    pub(crate) fn pages(
        self: &Arc<Self>,
        call: &CallContext,
        request: Scan,
    ) -> ApiStream<ScanPage> {
        let service = self.clone();
        let call = call.clone();
        let time = call.deadline.remaining();
        let begin = ScanState::Begin(Box::new(request));
        let name = ("page of a scan", stages::trace_id());
        stream::unfold(begin, move |state| {
            let service = service.clone();
            let mut call = call.clone();
            async move {
                call.deadline = Deadline::after(time);
                let outcome = |next: &Option<(Result<ScanPage, ApiError>, ScanState)>| {
                    next.as_ref().map_or(Outcome::Grpc(Code::Ok), |(page, _)| Outcome::of(page))
                };
                service.timer.step(name, service.next_page(&call, state), outcome).await
            }
        })
        .boxed()
    }

    /// Returns the next page of a scan, and the stage after it.
    async fn next_page(
        self: &Arc<Self>,
        call: &CallContext,
        state: ScanState,
    ) -> Option<(Result<ScanPage, ApiError>, ScanState)> {
        let started = self.timer.now();
        let measurement = self.meter.read(call, state.keyspace()?);
        let (mut scan, page) = match state {
            ScanState::Begin(request) => match self.first_page(call, *request).await {
                Ok(begun) => begun,
                Err(error) => {
                    self.timer.finished(Operation::Scan, None, Some(&error), started);
                    if let Some(measurement) = measurement {
                        measurement.finish(Some(&error));
                    }
                    return Some((Err(error), ScanState::End));
                }
            },
            ScanState::Running(mut scan) => {
                let page = scan.page(self, call).await;
                let gate = ReadGate::new(&call.identity, call.deadline);
                (*scan, gate.hold_later_page(bytes_of(&page)).and(page))
            }
            ScanState::End => return None,
        };
        let usage = std::mem::take(&mut scan.merge.usage);
        let page = match page {
            Ok(page) => self.router.rates().release_page(usage, call.deadline).await.map(|()| page),
            failed => failed,
        };
        let level = Some(scan.request.read.level);
        if let Some(measurement) = measurement {
            measurement.finish(page.as_ref().err());
        }
        self.timer.finished(Operation::Scan, level, page.as_ref().err(), started);
        match page {
            Ok(page) if scan.merge.is_finished() => Some((Ok(page), ScanState::End)),
            Ok(page) => Some((Ok(page), ScanState::Running(Box::new(scan)))),
            Err(error) => Some((Err(error), ScanState::End)),
        }
    }

    /// Begins a scan, and reads its first page once there is memory for it. The scan keeps that
    /// memory for its later pages.
    async fn first_page(
        self: &Arc<Self>,
        call: &CallContext,
        mut request: Scan,
    ) -> Result<(RunningScan, Result<ScanPage, ApiError>), ApiError> {
        let mut gate = ReadGate::new(&call.identity, call.deadline);
        let mut scan = RunningScan::begin(self, call, request.clone()).await?;
        // The reads of all ranges take memory before the size of the page is known.
        reserve_estimate(&call.identity, call.deadline).await?;
        loop {
            let page = scan.page(self, call).await;
            let bytes = bytes_of(&page);
            if gate.admits_first_page(bytes) {
                return Ok((scan, page));
            }
            drop((scan, page));
            gate.wait(bytes).await?;
            request.read.passed_rate_limit = true;
            scan = RunningScan::begin(self, call, request.clone()).await?;
        }
    }

    pub(super) fn scan_context(&self) -> ScanContext<'_> {
        ScanContext { router: &self.router, timer: Some(&self.timer), applies_rate_limit: true }
    }
}

/// The state of a scan's stream between two pages.
enum ScanState {
    Begin(Box<Scan>),
    Running(Box<RunningScan>),
    End,
}

impl ScanState {
    /// The keyspace of the next page, if there is one.
    fn keyspace(&self) -> Option<&str> {
        match self {
            Self::Begin(request) => Some(&request.keyspace),
            Self::Running(scan) => Some(&scan.request.keyspace),
            Self::End => None,
        }
    }
}

/// A scan in progress.
struct RunningScan {
    request: Scan,
    interval: Interval,
    merge: MergingScan,
    /// A hash of the request, which ties resume tokens to it.
    fingerprint: u64,
    /// Whether tokens use their second, shorter format.
    has_compact_tokens: bool,
    /// Whether no page has been returned yet.
    is_first: bool,
    last_key: Option<Bytes>,
}

impl RunningScan {
    async fn begin(
        service: &KvService,
        call: &CallContext,
        mut request: Scan,
    ) -> Result<Self, ApiError> {
        service.admission.check_access(call, &request.keyspace).await?;
        check_options(&request.read)?;
        check_level(&request)?;
        let interval = interval_of(service, &request)?;
        let keys = Keys::Interval { start: &interval.start, end: &interval.end };
        service.authorizer.allow(call, Verb::Read, &request.keyspace, keys)?;
        let keys_max = service.validator.limits.scan_page_keys_max;
        at_most("number of keys per page", keys_max, request.page_keys)?;
        if request.page_keys == 0 {
            request.page_keys = keys_max;
        }
        // The client has restricted the scan to one range.
        if request.range.0 != 0 {
            let (keyspace, range) = (&request.keyspace, request.range);
            service.admission.find_range(call, keyspace, range, ApiError::Invalid).await?;
        }
        let (fingerprint, token) = token_of(service, &request, &interval)?;
        // Only the `{tag}` of a key is hashed. If the prefix contains a whole one, all its keys
        // hash to `at`, and one range has them.
        let (keyspace, at) = (&request.keyspace, position_of_prefix(&request.prefix));
        let ranges =
            service.router.plan_ranges(call, keyspace, request.range, at, token.as_ref()).await?;
        // With a delimiter, keys with a common prefix are listed as one entry, like a directory.
        let folding = Folding::new(&request.prefix, request.delimiter.clone());
        let (cursors, last_key) = match token {
            None => (
                ranges.iter().map(|range_span| Cursor::new(*range_span, None, &interval)).collect(),
                None,
            ),
            Some(token) => {
                let mut rest = interval_after(&interval, token.last_key.as_ref(), request.reverse);
                if let Some(common_prefix) =
                    token.last_key.as_ref().and_then(|key| folding.common_prefix(key))
                {
                    rest = skip_past_prefix(&rest, &common_prefix, request.reverse);
                }
                (Cursor::resumed(&ranges, &rest, &token), token.last_key)
            }
        };
        Ok(Self {
            merge: MergingScan::new(
                &request,
                cursors,
                service.validator.limits.scan_page_bytes_max,
            ),
            has_compact_tokens: service.topology.has_compact_tokens(&request.keyspace),
            request,
            interval,
            fingerprint,
            is_first: true,
            last_key,
        })
    }

    async fn page(
        &mut self,
        service: &KvService,
        call: &CallContext,
    ) -> Result<ScanPage, ApiError> {
        let is_first = std::mem::take(&mut self.is_first);
        let Self { request, interval, merge, .. } = self;
        let is_new = is_first && request.resume_token.is_empty();
        let page = match is_new && request.snapshot {
            // In a box, so that the state of other scans stays small.
            true => Box::pin(service.begin_snapshot(call, request, interval, merge)).await?,
            false => {
                let passed_rate_limit = is_first && request.read.passed_rate_limit;
                merge.fill(call, service.scan_context(), passed_rate_limit).await?
            }
        };
        if let Some(last) = page.last() {
            self.last_key = Some(last);
        }
        let listed: &[Cursor] = if is_first { &self.merge.cursors } else { &[] };
        let PageBuilder { entries, prefixes, .. } = page;
        Ok(ScanPage {
            header: self.merge.header.unwrap_or_else(|| service.topology.plain_header()),
            entries,
            prefixes,
            resume_token: self.token(),
            points: listed
                .iter()
                .map(|c| (c.range_span.range, c.pinned.unwrap_or_default()))
                .collect(),
            now_ms: listed.iter().map(|cursor| cursor.now_ms(service.timer.now())).collect(),
            staleness: self.merge.staleness,
            watch_token: if is_new { self.watch_token(service)? } else { Bytes::new() },
            // A token does not say whether its points are of one moment.
            snapshot: self.request.snapshot && self.request.resume_token.is_empty(),
        })
    }

    /// Returns the token of a watch that begins after the points of all ranges, including those
    /// without keys; empty unless the scan is of a prefix.
    fn watch_token(&self, service: &KvService) -> Result<Bytes, ApiError> {
        let (Scan { start, end, prefix, range, .. }, cursors) =
            (&self.request, &self.merge.cursors);
        let Some(first) = cursors.first().filter(|_| start.is_empty() && end.is_empty()) else {
            return Ok(Bytes::new());
        };
        let reached =
            |cursor: &Cursor| (cursor.range_span.span, cursor.pinned.unwrap_or_default().revision);
        let fingerprint = fingerprint_of_prefix(first.range_span.keyspace, prefix, *range);
        let position = WatchPosition {
            fingerprint: service.topology.bind_to_cluster(fingerprint),
            reached: cursors.iter().map(reached).collect(),
            may_split: self.has_compact_tokens,
        };
        position.token()
    }

    /// The token at which the scan continues; empty if it is complete.
    fn token(&self) -> Bytes {
        let open = self.merge.cursors.iter().filter(|cursor| !cursor.is_done());
        let seen: Vec<SpanPosition> = open
            .map(|cursor| SpanPosition {
                span: cursor.range_span.span,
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

/// Returns the memory of the entries of a page.
fn bytes_of(page: &Result<ScanPage, ApiError>) -> usize {
    page.iter().flat_map(|page| &page.entries).map(holdfast_kv::Entry::weight).sum()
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
    let token = (Kind::Scan, &request.resume_token);
    let (fingerprint, token) =
        service.topology.decode_resume_token(&request.keyspace, token, of)?;
    Ok((fingerprint, token.map(|token| token.within(interval)).transpose()?))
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
fn interval_after(interval: &Interval, last: Option<&Bytes>, reverse: bool) -> Interval {
    match last {
        None => interval.clone(),
        Some(last) if reverse => Interval { start: interval.start.clone(), end: last.clone() },
        Some(last) => Interval { start: Interval::one(last).end, end: interval.end.clone() },
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::sync::atomic::Ordering::Relaxed;
    use std::time::Duration;

    use futures_util::future::join_all;
    use holdfast_kv as kv;
    use holdfast_model::{Span, position};
    use holdfast_runtime::account::RequestMemory;

    use super::*;
    use crate::merge::CHUNK_BYTES_MIN;
    use crate::testing::{
        Elsewhere, call, gateway_beside, limit_rate, with_common_version, with_response,
        with_running_clock,
    };

    /// Returns 30 common prefixes with 20 keys each.
    fn stored(value: &Bytes) -> BTreeMap<Bytes, Bytes> {
        let key = |number: usize| Bytes::from(format!("{:02}/{:02}", number / 20, number % 20));
        (0..30 * 20).map(|number| (key(number), value.clone())).collect()
    }

    /// Lists all common prefixes; returns their number and that of the pages.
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
    async fn scan_of_many_ranges_takes_few_reads_and_rounds() {
        let key = |number| Bytes::from(format!("{number:05}"));
        let entries = (0..20_000).map(|number| (key(number), Bytes::new())).collect();
        let delay = Duration::from_millis(1);
        let spans = Span::split_ring(128);
        let elsewhere = Arc::new(Elsewhere { entries, spans, delay, ..Elsewhere::default() });
        let gateway = with_common_version(&gateway_beside(elsewhere.clone(), 128), 7);
        let end = Deadline::after(1_000 * delay);
        let pages: Vec<_> = gateway.scan(&call(), Scan::default()).collect().await;
        let found = pages.into_iter().flat_map(|page| page.unwrap().entries);
        assert!(found.map(|entry| entry.key).eq((0..20_000).map(key)));
        let (reads, rounds) = (elsewhere.reads.load(Relaxed), 1_000 - end.remaining().as_millis());
        assert!(reads <= 3 * 128 && rounds <= 4, "{reads} reads in {rounds} rounds");
    }

    #[tokio::test(start_paused = true)]
    async fn ranges_of_one_node_share_a_request_from_cluster_version_7_on() {
        for (version, ranges, requests) in [(7, 2, 1), (7, 64, 1), (7, 128, 2), (6, 64, 64)] {
            let (entries, spans) = (stored(&"v".into()), Span::split_ring(ranges));
            let elsewhere = Arc::new(Elsewhere { entries, spans, ..Elsewhere::default() });
            let gateway = with_common_version(&gateway_beside(elsewhere.clone(), ranges), version);
            let scan = Scan { prefix: "07/".into(), ..Scan::default() };
            let page = gateway.scan(&call(), scan).next().await.unwrap().unwrap();
            assert_eq!((page.entries.len(), elsewhere.requests.load(Relaxed)), (20, requests));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn scan_with_a_limit_reads_no_further() {
        let elsewhere = Elsewhere { entries: stored(&"v".into()), ..Elsewhere::default() };
        let elsewhere = Arc::new(elsewhere);
        let gateway = gateway_beside(elsewhere.clone(), 1);
        let page = gateway.scan(&call(), Scan { limit: 3, ..Scan::default() }).next().await;
        assert!(!page.unwrap().unwrap().resume_token.is_empty());
        assert_eq!(elsewhere.value_bytes.load(Relaxed), 3);
    }

    #[tokio::test(start_paused = true)]
    async fn long_values_in_folders_are_not_sent_for_a_listing() {
        let entries = stored(&Bytes::from(vec![0; 2 * CHUNK_BYTES_MIN]));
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
        let elsewhere = Arc::new(Elsewhere { entries, admits: Some(0), ..Elsewhere::default() });
        let gateway = with_common_version(&gateway_beside(elsewhere.clone(), 2), 7);
        limit_rate(&gateway, 2, 0);
        let mut pages = gateway.scan(&call(), Scan::default());
        // The page takes more than a part of each range.
        let page = pages.next().await.unwrap().unwrap();
        assert!(page.entries.len() > 130, "{} entries", page.entries.len());
        assert!(elsewhere.reads.load(Relaxed) > 2);
        let rest: Vec<_> = pages.collect().await;
        assert!(rest.len() < 3 && rest.last().unwrap().is_err(), "{} pages", rest.len());
    }

    #[tokio::test(start_paused = true)]
    async fn node_without_replicas_applies_the_rate_to_its_scans() {
        let elsewhere = Arc::new(Elsewhere::default());
        let gateway = with_common_version(&gateway_beside(elsewhere.clone(), 64), 7);
        limit_rate(&gateway, 10, 0);
        gateway.scan(&call(), Scan::default()).next().await.unwrap().unwrap();
        let refused = gateway.scan(&call(), Scan::default()).next().await.unwrap().unwrap_err();
        assert_eq!(refused.retry_after(), Some(Duration::from_millis(6_300)), "{refused}");
        assert_eq!(elsewhere.requests.load(Relaxed), 1);
    }

    /// Starts `count` scans of 64 ranges with one value at once, at 10,000 operations and 100 KB
    /// per second. Returns the milliseconds that each took, and the bytes that were read.
    async fn scan_together(
        count: usize,
        value_bytes: usize,
        delay_ms: u64,
    ) -> (Vec<Result<u128, ApiError>>, usize) {
        let entries = [("a".into(), vec![0; value_bytes].into())].into();
        let (spans, delay) = (Span::split_ring(64), Duration::from_millis(delay_ms));
        let elsewhere = Arc::new(Elsewhere { entries, spans, delay, ..Elsewhere::default() });
        let gateway = with_common_version(&gateway_beside(elsewhere.clone(), 64), 7);
        let gateway = with_running_clock(&gateway);
        limit_rate(&gateway, 10_000, 100_000);
        let call = call();
        let scan = async |_| {
            gateway.scan(&call, Scan::default()).next().await.unwrap()?;
            Ok(1_000 - call.deadline.remaining().as_millis())
        };
        (join_all((0..count).map(scan)).await, elsewhere.value_bytes.load(Relaxed))
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_scans_of_long_values_keep_to_the_rate() {
        let (scans, bytes) = scan_together(8, 500_000, 40).await;
        assert_eq!((scans.iter().flatten().count(), bytes), (1, 500_000), "{scans:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_scan_does_not_wait_for_later_ones() {
        let (scans, _) = scan_together(20, 10, 300).await;
        assert!(matches!(scans[0], Ok(300)), "{scans:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_scans_respond_at_the_rate_and_are_all_charged() {
        let (scans, _) = scan_together(3, 50_000, 300).await;
        let [Ok(300), Ok(550..=750), Err(rejected)] = &scans[..] else { panic!("{scans:?}") };
        assert!(rejected.retry_after() > Some(Duration::from_millis(800)), "{rejected}");
    }

    #[tokio::test(start_paused = true)]
    async fn slow_scan_does_not_wait_for_its_own_operations() {
        let (entries, spans) = (stored(&"v".into()), Span::split_ring(64));
        let delay = Duration::from_millis(200);
        let elsewhere = Arc::new(Elsewhere { entries, spans, delay, ..Elsewhere::default() });
        let gateway = with_common_version(&gateway_beside(elsewhere, 64), 7);
        limit_rate(&gateway, 10, 100_000);
        let page = gateway.scan(&call(), Scan::default()).next().await.unwrap().unwrap();
        assert_eq!(page.entries.len(), 600);
    }

    #[tokio::test(start_paused = true)]
    async fn range_that_rejects_its_first_read_does_not_fail_the_page() {
        let (entries, spans) = (stored(&"v".into()), Span::split_ring(2));
        let elsewhere = Elsewhere { entries, spans, admits: Some(1), ..Elsewhere::default() };
        let gateway = with_common_version(&gateway_beside(Arc::new(elsewhere), 2), 7);
        let page = gateway.scan(&call(), Scan::default()).next().await.unwrap().unwrap();
        assert_eq!(page.entries.len(), 600);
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

    #[tokio::test(start_paused = true)]
    async fn scans_whose_pages_grow_fail_if_the_pool_is_nearly_full() {
        let entries = [("a".into(), Bytes::new()), ("b".into(), vec![0; 300_000].into())].into();
        let gateway = gateway_beside(Arc::new(Elsewhere { entries, ..Elsewhere::default() }), 1);
        let mut open = Vec::new();
        for _ in 0..5 {
            let mut pages = gateway.scan(&call(), Scan { page_keys: 1, ..Scan::default() });
            let (first, request) = with_response(pages.next()).await;
            first.unwrap().unwrap();
            open.push((pages, request));
        }
        let mut refused = 0;
        for (pages, request) in &mut open {
            let second = RequestMemory::scope(Some(request.clone()), pages.next()).await;
            refused += usize::from(matches!(second, Some(Err(ApiError::Overloaded { .. }))));
        }
        assert_eq!(refused, 2);
    }
}
