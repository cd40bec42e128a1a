//! The reads from which one large response is built.
//!
//! A first pass measures the response, and a second pass sends it. All reads are pinned to the
//! revision that the request has seen, so both passes get the same entries. As in etcd, a *range*
//! is a read of an interval, except in `Header.range`, which is the keyspace's shard.

use std::time::Duration;

use bytes::Bytes;
use holdfast_gateway::api::{ApiError, Gateway, Header, HistoryPoint, ReadOptions};
use holdfast_kv::command::{EtcdOperation, EtcdRange, EtcdSort, EtcdTxn};
use holdfast_kv::{Entry, EtcdOutcome, EtcdResult};
use holdfast_runtime::Deadline;

use crate::call::{RequestContext, RequestError, Service, read_options, unexpected};
use crate::kv::single_range_txn;

/// Size of a page of the first pass, without its last entry.
const PAGE_BYTES: u64 = 2 << 20;

/// Reads the state that a request has seen, from any replica that has reached it.
#[derive(Clone)]
pub(super) struct PinnedReader {
    service: Service,
    context: RequestContext,
    /// The header of the response.
    header: Header,
    /// Whether the request has created the revision in the header.
    has_changed: bool,
    /// Time limit of each read. A response takes as long as its client needs to receive it.
    timeout: Duration,
}

/// The result of one read of a range.
pub(super) struct Page {
    pub entries: Vec<Entry>,
    more: bool,
    count: u64,
}

/// The entries that a range has before it is sorted and truncated, in pages in key order.
pub(super) struct PagedScan<'a> {
    range: &'a EtcdRange,
    /// The first page, if it was read already.
    first: Option<Page>,
    /// The key at which the next page starts; `None` at the end.
    next: Option<Bytes>,
    /// Number of entries still needed, including one that shows that the limit is exceeded.
    wanted: Option<usize>,
}

impl PinnedReader {
    pub fn new(
        service: &Service,
        context: &RequestContext,
        header: Header,
        has_changed: bool,
    ) -> Self {
        let timeout =
            context.call.deadline.remaining().max(service.gateway.limits().deadline(None));
        Self { service: service.clone(), context: context.clone(), header, has_changed, timeout }
    }

    pub fn gateway(&self) -> &Gateway {
        &self.service.gateway
    }

    /// Returns the deadline of a step that begins now.
    pub fn deadline(&self) -> Deadline {
        Deadline::after(self.timeout)
    }

    /// Returns a failure as the client must see it. If the request has written, that is an unknown
    /// outcome, because any other error would imply that nothing changed.
    pub fn client_error(&self, failure: RequestError) -> RequestError {
        if !self.has_changed {
            return failure;
        }
        let reason = tonic::Status::from(failure).message().to_owned();
        ApiError::OutcomeUnknown { reason, deadline: false }.into()
    }

    /// Returns the number of keys in a range, before its filters and limit.
    pub async fn count(&self, range: &EtcdRange) -> Result<i64, RequestError> {
        let page = self.page(EtcdRange { count_only: true, ..range.clone() }).await?;
        Ok(page.count.cast_signed())
    }

    /// Reads a range with a single read.
    pub async fn page(&self, range: EtcdRange) -> Result<Page, RequestError> {
        Page::of(self.run(single_range_txn(self.pinned(range))).await?)
    }

    /// Returns the entry that each key has at `revision`.
    pub async fn look_up(
        &self,
        keys: &[Bytes],
        revision: i64,
    ) -> Result<Vec<Option<Entry>>, RequestError> {
        let step = |key: &Bytes| {
            let range = EtcdRange { key: key.clone(), revision, ..EtcdRange::default() };
            EtcdOperation::Range(self.pinned(range)).into()
        };
        let mut found = Vec::with_capacity(keys.len());
        for keys in keys.chunks(self.gateway().limits().transaction_operations_max) {
            let txn = EtcdTxn { success: keys.iter().map(step).collect(), ..EtcdTxn::default() };
            for result in self.run(txn).await?.results {
                found.push(Page::of_result(Some(result))?.entries.pop());
            }
        }
        Ok(found)
    }

    /// Pins a range that specifies no revision to the revision before the request's own changes.
    fn pinned(&self, range: EtcdRange) -> EtcdRange {
        let before = self.header.revision.0.cast_signed() - i64::from(self.has_changed);
        EtcdRange { revision: if range.revision > 0 { range.revision } else { before }, ..range }
    }

    async fn run(&self, txn: EtcdTxn) -> Result<EtcdOutcome, RequestError> {
        let mut context = self.context.clone();
        context.call.deadline = self.deadline();
        let Header { range, revision, .. } = self.header;
        // The read is serializable: any replica may respond once it has applied this revision.
        let min_points = vec![(range, HistoryPoint { revision, clock_ms: 0 })];
        // The rate limit does not delay these reads, because other responses wait for the memory.
        let read = ReadOptions { min_points, passed_rate_limit: true, ..read_options(true) };
        let (header, outcome) = Box::pin(self.service.run(&context, txn, Some(read))).await?;
        // Another keyspace may have taken the name, and has other data at the same revision.
        if header.range == range { Ok(outcome) } else { Err(history_changed()) }
    }
}

impl Page {
    /// Converts the outcome of a transaction whose only step is a range.
    pub fn of(mut outcome: EtcdOutcome) -> Result<Self, RequestError> {
        Self::of_result(outcome.results.pop())
    }

    fn of_result(result: Option<EtcdResult>) -> Result<Self, RequestError> {
        match result {
            Some(EtcdResult::Range { entries, more, count, .. }) => {
                Ok(Self { entries, more, count })
            }
            other => Err(unexpected("range", &other)),
        }
    }
}

impl<'a> PagedScan<'a> {
    pub fn of(range: &'a EtcdRange, first: Option<Page>) -> Self {
        let ends_early = is_in_key_order(range) || range.is_in_scan_order() && !range.is_filtered();
        let wanted = limit_of(range).filter(|_| ends_early).map(|limit| limit.saturating_add(1));
        Self { range, first, next: Some(range.key.clone()), wanted }
    }

    /// Returns the read of the next page.
    pub fn request(&self, part_bytes: u64) -> EtcdRange {
        let range = self.range;
        let wanted = self.wanted.filter(|_| !range.is_filtered());
        EtcdRange {
            key: self.next.clone().unwrap_or_default(),
            range_end: range.range_end.clone(),
            limit: wanted.and_then(|wanted| wanted.try_into().ok()).unwrap_or(0),
            revision: range.revision,
            keys_only: range.keys_only && range.sort() != EtcdSort::Value,
            part_bytes,
            ..EtcdRange::default()
        }
    }

    /// Whether no page is needed after this one, whose entries have passed the filters.
    pub fn ends_with(&self, page: &Page) -> bool {
        !page.more || self.wanted.is_some_and(|wanted| page.entries.len() >= wanted)
    }

    /// Returns the entries of the next page that pass the filters.
    pub async fn next(
        &mut self,
        reader: &PinnedReader,
    ) -> Result<Option<Vec<Entry>>, RequestError> {
        let mut page = match self.first.take() {
            Some(first) => first,
            None if self.next.is_none() => return Ok(None),
            None => reader.page(self.request(PAGE_BYTES)).await?,
        };
        let next = page.entries.last().map(|last| successor(&last.key));
        page.entries.retain(|entry| self.range.passes(entry));
        self.next = next.filter(|_| !self.ends_with(&page));
        if let Some(wanted) = &mut self.wanted {
            page.entries.truncate(*wanted);
            *wanted -= page.entries.len();
        }
        Ok(Some(page.entries))
    }
}

/// Whether the entries of a range are returned in ascending order of their keys.
pub(super) fn is_in_key_order(range: &EtcdRange) -> bool {
    range.is_in_scan_order() && range.sort() == EtcdSort::Key
}

pub(super) fn limit_of(range: &EtcdRange) -> Option<usize> {
    usize::try_from(range.limit).ok().filter(|limit| *limit > 0)
}

/// Returns the first key after `key`.
pub(super) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Returns the error for two reads of one revision that disagree. Clients retry after it.
pub(super) fn history_changed() -> RequestError {
    ApiError::NotReady("the keyspace's history changed while the response was read".into()).into()
}
