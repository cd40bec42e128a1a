//! Ordered scans, which stream pages and resume after a failure where they stopped.
//!
//! The first page fixes a *read point* (a revision and a time) for each range (shard). Every page
//! except the last has a resume token, with which any node can continue the scan at these read
//! points.

use std::collections::btree_map::Entry as Slot;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use futures_util::{Stream, stream};
use holdfast_model::{RangeId, millis, position};
use holdfast_runtime::{Deadline, Elapsed, timeout};
use holdfast_wire::v1;
use tonic::Streaming;

use crate::call::Limit;
use crate::client::{Client, check_deadline};
use crate::error::Error;
use crate::method;
use crate::options::{with_deadline, with_read_options};
use crate::read::{linearize_if_too_many_points, prefer};
use crate::spawned::SpawnedAttempt;
use crate::streams::{StreamError, StreamRouter, open, shared_position};
use crate::transport::Failure;
use crate::types::{Entry, ReadLevel, ReadPoint, Staleness};
use crate::watch::WatchBuilder;

impl Client {
    /// Reads all keys that start with `prefix`, in key order. An empty prefix matches all keys.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let mut scan = client.scan("config/").limit(100).start()?;
    /// while let Some(entry) = scan.next().await? {
    ///     println!("{:?} = {:?}", entry.key, entry.value);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn scan(&self, prefix: impl Into<Bytes>) -> ScanBuilder {
        let request = v1::ScanRequest { prefix: prefix.into(), ..Default::default() };
        ScanBuilder { client: self.clone(), request, read: self.read_options() }
    }

    /// Reads the keys from `start` (inclusive) to `end` (exclusive), in key order. An empty `end`
    /// means no upper bound.
    pub fn scan_range(&self, start: impl Into<Bytes>, end: impl Into<Bytes>) -> ScanBuilder {
        let start = start.into();
        let end = end.into();
        let request = v1::ScanRequest { start, end, ..Default::default() };
        ScanBuilder { client: self.clone(), request, read: self.read_options() }
    }
}

/// A builder for a scan. Created by [`Client::scan`] and [`Client::scan_range`].
#[derive(Clone, Debug)]
#[must_use = "a scan does nothing until it is started"]
pub struct ScanBuilder {
    client: Client,
    request: v1::ScanRequest,
    read: v1::ReadOptions,
}

impl ScanBuilder {
    with_deadline!();
    with_read_options!();

    /// Stops after this many keys. 0 means no limit.
    pub fn limit(mut self, keys: u64) -> Self {
        self.request.limit = keys;
        self
    }

    /// Omits the values.
    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Reads from the last key to the first.
    pub fn reverse(mut self) -> Self {
        self.request.reverse = true;
        self
    }

    /// Reads all ranges as they were at one moment, so that every transaction appears whole or not
    /// at all. Otherwise, each range is read at a moment of its own.
    ///
    /// This makes the scan linearizable. If the keys change constantly, its first page can take a
    /// second longer. With a server that has no snapshots, it fails with [`Error::Unimplemented`].
    pub fn snapshot(mut self) -> Self {
        self.request.snapshot = true;
        self.level(ReadLevel::Linearizable)
    }

    /// Sets the maximum number of keys per page, from 1 to 1,000, where 0 means 1,000. A page is
    /// also limited to 4 MiB.
    pub fn page_keys(mut self, keys: u32) -> Self {
        self.request.page_keys = keys;
        self
    }

    /// Reads only keys stored in this range.
    ///
    /// The scan keeps the span (interval of key hashes) that the range has when it begins. To read
    /// a keyspace that may split range by range, check afterwards that no range has split: its
    /// epoch in the cluster map must be unchanged.
    pub fn range_id(mut self, range: RangeId) -> Self {
        self.request.range_id = range.0;
        self
    }

    /// Resumes an earlier scan after the page that returned `token`, at the same read points.
    pub fn resume(mut self, token: impl Into<Bytes>) -> Self {
        self.request.resume_token = token.into();
        self
    }

    /// Creates the scan. The first page is not requested until you call [`Scan::next`].
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if the deadline is zero or exceeds 60 s.
    pub fn start(self) -> Result<Scan, Error> {
        check_deadline(self.client.deadline)?;
        let Self { client, mut request, mut read } = self;
        linearize_if_too_many_points(&mut read);
        request.keyspace = client.wire_keyspace();
        // In direct mode, the first endpoint serves the request itself, without forwarding.
        request.direct = client.inner.config.direct;
        // The kind of replica to send the request to, which depends on the read level.
        let prefer = prefer(&read);
        request.read = Some(read);
        Ok(Scan {
            client,
            request,
            fetch: None,
            pages: None,
            buffered: VecDeque::new(),
            router: StreamRouter::new(prefer),
            // For converting expiry times: the lead of the local wall clock over each range's
            // clock, and whether the nodes have reported all these clocks.
            ahead_ms: BTreeMap::new(),
            is_timed: true,
            is_done: false,
            failure: None,
            watch_token: None,
        })
    }

    /// Reads all entries into memory.
    ///
    /// # Errors
    /// See [`Scan::next_page`].
    pub async fn collect(self) -> Result<Vec<Entry>, Error> {
        self.start()?.remaining().await
    }

    /// Reads all entries into memory, and returns them with a watch that delivers exactly the later
    /// changes to keys with the prefix.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let (entries, changes) = client.scan("services/").collect_and_watch().await?;
    /// let mut changes = changes.start().await?;
    /// println!("{entries:?}, and then {:?}", changes.next().await?.events);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// See [`Scan::next_page`] and [`Scan::watch_token`].
    pub async fn collect_and_watch(self) -> Result<(Vec<Entry>, WatchBuilder), Error> {
        let watch = self.client.watch_prefix(self.request.prefix.clone());
        let watch = watch.range_id(RangeId(self.request.range_id));
        let mut scan = self.start()?;
        let entries = scan.remaining().await?;
        Ok((entries, watch.resume(scan.watch_token()?)))
    }
}

/// One page of a scan.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScanPage {
    /// The entries, in scan order.
    pub entries: Vec<Entry>,
    /// A token that resumes the scan after this page, even in another process. It is empty on the
    /// last page.
    pub resume_token: Bytes,
    /// The point in history at which each range is read. Set only on the first page.
    pub points: Vec<ReadPoint>,
    /// For a follower read, the bound on its staleness.
    pub staleness: Option<Staleness>,
}

/// An open stream.
type Pages = Streaming<v1::ScanResponse>;
/// The result of a fetch: the stream, the updated router, and the page (`None` after the last).
type Fetched = (Option<Pages>, StreamRouter, Result<Option<v1::ScanResponse>, StreamError>);

/// A scan in progress.
///
/// If its stream is interrupted, the scan resumes after the last page at the same read points, on
/// another node if necessary. No key is skipped or returned twice.
#[derive(Debug)]
pub struct Scan {
    client: Client,
    request: v1::ScanRequest,
    /// The fetch of the next page that is in flight. It owns `pages` and a copy of `router`
    /// meanwhile, and returns both.
    fetch: Option<SpawnedAttempt<Fetched>>,
    pages: Option<Pages>,
    buffered: VecDeque<Entry>,
    router: StreamRouter,
    /// The lead of this machine's wall clock over each range's clock, keyed by the start of the
    /// range's span. The child of a split that is not listed thus gets the value of its parent.
    ahead_ms: BTreeMap<u64, i64>,
    /// Whether the nodes have reported the current time of all these ranges.
    is_timed: bool,
    is_done: bool,
    /// The error that ended the scan before its last page.
    failure: Option<Error>,
    /// The watch token of the first page of a new prefix scan; empty if the server sent none.
    watch_token: Option<Bytes>,
}

impl Scan {
    /// Returns the next entry, or `None` when the scan is complete. This method is cancel safe.
    ///
    /// # Errors
    /// See [`Scan::next_page`].
    pub async fn next(&mut self) -> Result<Option<Entry>, Error> {
        while self.buffered.is_empty() {
            let Some(page) = self.next_page().await? else { return Ok(None) };
            self.buffered = page.entries.into();
        }
        Ok(self.buffered.pop_front())
    }

    /// Returns the next page, or `None` when the scan is complete. The deadline applies to each
    /// page separately. This method is cancel safe.
    ///
    /// Do not mix it with [`Scan::next`], because it skips the entries that `next` has buffered.
    ///
    /// # Errors
    /// * [`Error::Deadline`] if no page arrived in time. Call this method again to continue.
    /// * [`Error::Overloaded`] if the cluster is busy. Call it again after `retry_after`.
    /// * [`Error::Compacted`] if the state at the read points is no longer available.
    /// * Other errors if the request is rejected.
    ///
    /// An error that is not retryable stops the scan, and is returned again from then on.
    pub async fn next_page(&mut self) -> Result<Option<ScanPage>, Error> {
        if let Some(failure) = &self.failure {
            return Err(failure.clone());
        }
        if self.is_done {
            return Ok(None);
        }
        let limit = self.client.limit();
        let mut last = None;
        while !limit.deadline.has_passed() {
            match limit.deadline.limit(self.page(limit)).await {
                Ok(Ok(page)) => return Ok(page.map(|page| self.take(page))),
                Ok(Err(StreamError::Retryable(error))) if !self.client.inner.config.direct => {
                    self.pages = None;
                    let is_too_late = retries_after(&error, limit.deadline);
                    last = Some(error);
                    if is_too_late {
                        break;
                    }
                }
                Ok(Err(end)) => {
                    let error = end.into_error();
                    (self.pages, self.failure) = (None, Some(error.clone()));
                    return Err(error);
                }
                Err(Elapsed) => break,
            }
        }
        (self.pages, self.fetch) = (None, None);
        Err(match last {
            Some(error @ Error::Overloaded { .. }) => error,
            last => {
                let last = last.map(|error| error.to_string());
                let last = last.unwrap_or_else(|| "no page arrived in time".to_owned());
                Error::Deadline { deadline: limit.total, last }
            }
        })
    }

    /// Returns a token for [`WatchBuilder::resume`], with which a watch of the same prefix delivers
    /// exactly the changes after this scan, even in another process.
    ///
    /// # Errors
    /// * [`Error::Invalid`] before the first page, and if the scan was resumed or has no prefix.
    /// * [`Error::Unimplemented`] if the server is too old to send a token.
    pub fn watch_token(&self) -> Result<Bytes, Error> {
        let text = "a watch token requires the first page of a prefix scan";
        match self.watch_token.clone() {
            None => Err(Error::Invalid(text.to_owned())),
            Some(token) if token.is_empty() => Err(needs_upgrade("watch tokens of scans")),
            Some(token) => Ok(token),
        }
    }

    /// Returns when an entry of this scan expires by this machine's wall clock, in milliseconds
    /// since the Unix epoch, or `None` if it does not expire.
    ///
    /// [`Entry::expires_at_ms`] uses the clock of the entry's range instead, which can lag behind
    /// wall time, for example after an outage.
    pub fn expires_at_wall_ms(&self, entry: &Entry) -> Option<u64> {
        let end = entry.expires_at_ms?;
        let ahead = self.ahead_ms.range(..=position(&entry.key)).next_back();
        Some(end.saturating_add_signed(ahead.map_or(0, |(_, ahead)| *ahead)))
    }

    /// Returns whether all nodes so far have reported the current time of their ranges.
    ///
    /// Older versions do not. In that case, the result of [`Scan::expires_at_wall_ms`] is too late
    /// by the time since the last write to the range.
    pub fn tells_present_time(&self) -> bool {
        self.is_timed
    }

    /// Converts the scan into a stream of entries.
    pub fn into_stream(self) -> impl Stream<Item = Result<Entry, Error>> + Send + Unpin {
        let step = |scan: Option<Self>| async move {
            let mut scan = scan?;
            match scan.next().await {
                Ok(Some(entry)) => Some((Ok(entry), Some(scan))),
                Ok(None) => None,
                Err(error) => Some((Err(error), None)),
            }
        };
        Box::pin(stream::unfold(Some(self), step))
    }

    async fn remaining(&mut self) -> Result<Vec<Entry>, Error> {
        let mut entries = Vec::new();
        while let Some(page) = self.next_page().await? {
            entries.extend(page.entries);
        }
        Ok(entries)
    }

    /// Returns the next page as it arrives; `None` at the end. A wait in progress continues.
    async fn page(&mut self, limit: Limit) -> Result<Option<v1::ScanResponse>, StreamError> {
        let fetch = self.fetch.get_or_insert_with(|| {
            let client = self.client.clone();
            let request = self.request.clone();
            let mut pages = self.pages.take();
            let mut router = self.router.clone();
            SpawnedAttempt::new(async move {
                let page = next_page(&client, &request, &mut pages, &mut router, limit).await;
                (pages, router, page)
            })
        });
        let ended = fetch.result().await;
        self.fetch = None;
        let (pages, router, page) = ended?;
        (self.pages, self.router) = (pages, router);
        let page = page?;
        if let Some(first) = page.as_ref().filter(|_| self.request.resume_token.is_empty()) {
            // Later pages are read at the same points, whichever node serves them.
            if self.request.snapshot && !first.snapshot {
                return Err(StreamError::Final(needs_upgrade("snapshot scans")));
            }
            let is_prefix = self.request.start.is_empty() && self.request.end.is_empty();
            self.watch_token = is_prefix.then(|| Bytes::copy_from_slice(&first.watch_token));
        }
        self.is_done |= page.is_none();
        Ok(page)
    }

    /// Records the clocks of the ranges. If the scan was continued, the ones that are known stay,
    /// so that all entries of a range are converted alike.
    fn take_clocks(&mut self, page: &v1::ScanResponse) {
        let wall_ms = millis(self.client.inner.environment.clock.wall());
        // A node of an earlier release only reports the clocks of the read points.
        let reported = page.now_ms.iter().copied().chain(std::iter::repeat(0));
        let routes = self.client.inner.cache.routes();
        for (point, now_ms) in page.points.iter().zip(reported) {
            let range_ms = now_ms.max(point.clock_ms);
            if let Some(range) = routes.range(RangeId(point.range_id)) {
                let Slot::Vacant(slot) = self.ahead_ms.entry(range.descriptor.span.start) else {
                    continue;
                };
                slot.insert(wall_ms.cast_signed().saturating_sub(range_ms.cast_signed()));
            }
            // The clock of a range begins with its first write.
            self.is_timed &= now_ms > 0 || range_ms == 0;
        }
    }

    /// Records the position after the page and returns the page.
    fn take(&mut self, page: v1::ScanResponse) -> ScanPage {
        self.take_clocks(&page);
        let count = page.entries.len() as u64;
        let is_last = page.resume_token.is_empty();
        self.request.resume_token = page.resume_token.clone();
        if self.request.limit > 0 {
            self.request.limit = self.request.limit.saturating_sub(count);
            self.is_done |= self.request.limit == 0;
        }
        self.is_done |= is_last;
        if self.is_done {
            self.pages = None;
        }
        ScanPage {
            entries: page.entries.into_iter().map(Entry::from).collect(),
            resume_token: page.resume_token,
            points: page.points.iter().map(ReadPoint::from).collect(),
            staleness: page.staleness.map(Staleness::from),
        }
    }
}

fn needs_upgrade(feature: &str) -> Error {
    Error::Unimplemented(format!("{feature} require a version after 0.2.0; upgrade the cluster"))
}

/// Returns the next page of `pages`, `None` at the end; opens the stream if there is none.
async fn next_page(
    client: &Client,
    request: &v1::ScanRequest,
    pages: &mut Option<Pages>,
    router: &mut StreamRouter,
    limit: Limit,
) -> Result<Option<v1::ScanResponse>, StreamError> {
    let pages = match pages {
        Some(pages) => pages,
        None => {
            let path = method::SCAN;
            let place = shared_position(&request.prefix);
            let requests = stream::iter([request.clone()]);
            pages.insert(router.open(client, path, place, requests, true, limit).await?)
        }
    };
    let message = pages.message();
    tokio::pin!(message);
    // A page may take long if it covers many deleted keys or the link is slow, but a node that
    // cannot reach one of the ranges never sends one. Reading a single key distinguishes the two
    // cases.
    let time_limit = router.time_limit().max(limit.deadline.remaining() * 3 / 5);
    let mut page = if client.inner.config.direct {
        Err(Elapsed)
    } else {
        timeout(time_limit, &mut message).await
    };
    if page.is_err() {
        let probe = is_served_elsewhere(client, router, request, limit);
        page = tokio::select! {
            page = &mut message => Ok(page),
            is_elsewhere = probe => if is_elsewhere {
                Err(Elapsed)
            } else {
                limit.deadline.limit(message).await
            },
        };
    }
    match page {
        Ok(Ok(page)) => {
            if page.is_some() {
                router.served();
            }
            Ok(page)
        }
        Ok(Err(status)) => Err(router.broke(client, Failure::Status(status))),
        Err(Elapsed) => Err(router.broke(client, Failure::TimedOut)),
    }
}

/// Whether an overloaded cluster asks for a retry only after `deadline`.
fn retries_after(error: &Error, deadline: Deadline) -> bool {
    let Error::Overloaded { retry_after, .. } = error else { return false };
    // With jitter, half of the time may be enough.
    *retry_after / 2 > deadline.remaining()
}

/// Whether the node that serves the scan cannot even return its next key, while another node can.
async fn is_served_elsewhere(
    client: &Client,
    router: &StreamRouter,
    scan: &v1::ScanRequest,
    limit: Limit,
) -> bool {
    let there = router.elsewhere(client, limit).await;
    let Some((here, there)) = router.contacted().zip(there) else { return false };
    let first = v1::ScanRequest {
        limit: 1,
        page_keys: 1,
        keys_only: true,
        snapshot: false,
        ..scan.clone()
    };
    let time_limit = router.time_limit().min(limit.deadline.remaining() / 2);
    let returns_page = async |connection| {
        let page = async {
            let requests = stream::iter([first.clone()]);
            let pages = open::<_, v1::ScanResponse>(connection, method::SCAN, requests, true);
            pages.await.ok()?.message().await.ok()?
        };
        timeout(time_limit, page).await.is_ok_and(|page| page.is_some())
    };
    let (is_here, is_there) = tokio::join!(returns_page(here), returns_page(&there));
    is_there && !is_here
}
