//! Another node, for tests: it answers forwarded reads from memory.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use holdfast_kv as kv;
use holdfast_model::{LeaseId, NodeId, RangeId, Span, position};
use holdfast_runtime::{sleep, timeout};
use holdfast_wire::peer::v1::forward_read::Query as Asked;
use holdfast_wire::peer::v1::forward_request::Work;
use holdfast_wire::peer::v1::{self as peer, ForwardResponse};
use holdfast_wire::v1;

use crate::api::ApiError;
use crate::convert;
use crate::forward::{ForwardError, ForwardSender};

/// A node that hosts all ranges.
#[derive(Debug, Default)]
pub(crate) struct Elsewhere {
    /// The keys with their values.
    pub entries: BTreeMap<Bytes, Bytes>,
    /// The spans of the ranges from 1 on. Without them, a scan finds all keys in every range.
    pub spans: Vec<Span>,
    /// The clock of the read points, milliseconds.
    pub clock_ms: u64,
    /// The current time of all ranges, milliseconds. 0: like a node of an earlier release, it does
    /// not tell.
    pub now_ms: u64,
    /// Whether every earlier read point is compacted.
    pub keeps_no_history: bool,
    /// The leases of each range, by id.
    pub leases: BTreeMap<RangeId, Vec<LeaseId>>,
    /// The keys of every lease.
    pub lease_keys: Vec<Bytes>,
    /// The time that an answer takes.
    pub delay: Duration,
    /// Number of reads that the rate of the keyspace admits; `None` = all.
    pub admits: Option<usize>,
    /// Number of reads that were forwarded to it.
    pub reads: AtomicUsize,
    /// Number of requests that have carried these reads.
    pub requests: AtomicUsize,
    /// Bytes of the values that it has sent.
    pub value_bytes: AtomicUsize,
}

impl Elsewhere {
    fn read(&self, range: RangeId, read: peer::ForwardRead) -> ForwardResponse {
        let before = self.reads.fetch_add(1, Ordering::Relaxed);
        let is_refused = !read.admitted && self.admits.is_some_and(|most| before >= most);
        match read.query {
            _ if is_refused => refusal(),
            _ if self.keeps_no_history && read.at_clock_ms > 0 => {
                let error = Some(ApiError::Compacted { oldest: 1 }.info());
                ForwardResponse { error, ..ForwardResponse::default() }
            }
            Some(Asked::SizeFrom(start)) => self.size(&start),
            Some(Asked::Get(asked)) => self.get(&asked),
            Some(Asked::Scan(asked)) => self.scan(range, &asked),
            Some(Asked::Lease(_)) => self.lease(),
            Some(Asked::Leases(asked)) => self.list(range, &asked),
            _ => panic!("not part of any test"),
        }
    }

    fn scan(&self, range: RangeId, asked: &peer::ForwardScan) -> ForwardResponse {
        assert!(!asked.reverse, "not part of any test");
        let start = Bound::Included(asked.start.clone());
        let end = match asked.end.is_empty() {
            true => Bound::Unbounded,
            false => Bound::Excluded(asked.end.clone()),
        };
        let header = Some(v1::Header { clock_ms: self.clock_ms, ..v1::Header::default() });
        let mut answer = ForwardResponse { header, now_ms: self.now_ms, ..<_>::default() };
        let mut bytes = 0;
        let span = self.spans.get(range.0 as usize - 1).unwrap_or(&Span::ALL);
        let entries = self.entries.range::<Bytes, _>((start, end));
        for (key, value) in entries.filter(|(key, _)| span.contains(position(key))) {
            bytes += (key.len() + value.len()) as u64;
            let is_first = answer.entries.is_empty();
            let is_full = answer.entries.len() == asked.limit as usize || bytes > asked.bytes_max;
            if is_full && (asked.spares_long || !is_first) {
                (answer.resume_key, answer.next_is_long) = (Some(key.clone()), is_first);
                break;
            }
            self.value_bytes.fetch_add(value.len(), Ordering::Relaxed);
            let key = key.clone();
            let value = value.clone();
            answer.entries.push(convert::entry(kv::Entry { key, value, ..kv::Entry::default() }));
        }
        answer
    }

    fn get(&self, asked: &peer::ForwardGet) -> ForwardResponse {
        let found = |key: &Bytes| {
            let value = self.entries.get(key).cloned();
            let entry = |value| kv::Entry { key: key.clone(), value, ..kv::Entry::default() };
            peer::ForwardFound { entry: value.map(entry).map(convert::entry) }
        };
        let found = asked.keys.iter().map(found).collect();
        ForwardResponse { found, now_ms: self.now_ms, ..ForwardResponse::default() }
    }

    /// Counts the first key from `start` on.
    fn size(&self, start: &Bytes) -> ForwardResponse {
        let mut rest = self.entries.range(start.clone()..);
        let (key, value) = rest.next().expect("a part begins at a key");
        let bytes = (key.len() + value.len()) as u64;
        ForwardResponse {
            header: Some(v1::Header { clock_ms: self.clock_ms, ..v1::Header::default() }),
            size: Some(peer::ForwardSize { keys: 1, bytes, stored_bytes: 100 }),
            resume_key: rest.next().map(|(key, _)| key.clone()),
            ..ForwardResponse::default()
        }
    }

    fn lease(&self) -> ForwardResponse {
        let keys = self.lease_keys.clone();
        let lease = peer::ForwardLeaseState { found: true, keys, ..<_>::default() };
        ForwardResponse { lease: Some(lease), ..ForwardResponse::default() }
    }

    fn list(&self, range: RangeId, asked: &peer::ForwardLeases) -> ForwardResponse {
        let leases = self.leases.get(&range).into_iter().flatten();
        let wanted = leases.filter(|id| id.0 > asked.after).take(asked.limit as usize);
        let listed = |id: &LeaseId| peer::ForwardRenewal { id: id.0, ttl_ms: 1, expires_at_ms: 1 };
        ForwardResponse { leases: wanted.map(listed).collect(), ..ForwardResponse::default() }
    }
}

/// Returns the response to a read or a list of reads, each of which `read` serves for its range.
pub(super) fn respond_to_reads(
    request: peer::ForwardRequest,
    mut read: impl FnMut(u64, peer::ForwardRead) -> ForwardResponse,
) -> ForwardResponse {
    match request.work {
        Some(Work::Read(one)) => read(request.range_id, one),
        Some(Work::Scans(list)) => {
            let scans = list.scans.into_iter().map(|one| read(one.range_id, one.read.unwrap()));
            ForwardResponse { scans: scans.collect(), ..ForwardResponse::default() }
        }
        _ => panic!("not part of any test"),
    }
}

fn refusal() -> ForwardResponse {
    let what = "its rate".to_owned();
    let retry_after = Duration::from_secs(1);
    let error = ApiError::Overloaded { what, retry_after };
    ForwardResponse { error: Some(error.info()), ..ForwardResponse::default() }
}

impl ForwardSender for Elsewhere {
    fn forward(
        &self,
        to: NodeId,
        request: peer::ForwardRequest,
        time: Duration,
    ) -> BoxFuture<'static, Result<ForwardResponse, ForwardError>> {
        self.requests.fetch_add(1, Ordering::Relaxed);
        let answer = respond_to_reads(request, |range, read| self.read(RangeId(range), read));
        let delay = self.delay;
        let late = ForwardError::Unknown(to, "late".to_owned());
        async move { timeout(time, sleep(delay)).await.map(|()| answer).map_err(|_| late) }.boxed()
    }

    fn watch(
        &self,
        to: NodeId,
        _: peer::ForwardWatchRequest,
    ) -> BoxFuture<'static, Result<BoxStream<'static, peer::ForwardWatchResponse>, ForwardError>>
    {
        async move { Err(ForwardError::NotSent(to, "not part of any test".to_owned())) }.boxed()
    }
}
