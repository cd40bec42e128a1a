//! Watches that survive the failure of the node that serves them.
//!
//! A watch keeps the resume token of everything it has returned. If its stream breaks, another node
//! continues from that token, so no event is missed or returned twice.
//!
//! Each range (shard) counts its own revisions, so the token has a position for each of them. Keys
//! with the same `{tag}` (the part in braces) are in one range.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use holdfast_model::{RangeId, Revision, position};
use holdfast_runtime::{Elapsed, timeout};
use holdfast_wire::v1;
use prost::Message as _;
use tokio::sync::oneshot;
use tonic::Streaming;

use crate::call::{Limit, Prefer};
use crate::client::{Client, check_deadline};
use crate::error::Error;
use crate::method;
use crate::options::with_deadline;
use crate::spawned::SpawnedAttempt;
use crate::streams::{StreamError, StreamRouter, shared_position};
use crate::transport::Failure;
use crate::types::Entry;

/// Time limit of one attempt to reopen a broken watch; the watch itself never gives up.
const REOPEN_TIMEOUT: Duration = Duration::from_secs(5);
/// Id of the watch; each stream carries only one.
const WATCH_ID: u64 = 1;
/// Maximum size of a revision that arrives in several messages, which are buffered until the last
/// one. It exceeds the largest possible deletion, which has 100,000 of the longest keys.
const JOINED_BYTES_MAX: usize = 1024 * 1024 * 1024;

impl Client {
    /// Watches one key for changes.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let mut watch = client.watch_prefix("config/").start().await?;
    /// while let Ok(batch) = watch.next().await {
    ///     for event in batch.events {
    ///         println!("{:?} {:?}", event.kind, event.entry.key);
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn watch(&self, key: impl Into<Bytes>) -> WatchBuilder {
        self.watch_with(key.into(), false)
    }

    /// Watches every key that starts with `prefix`. An empty prefix matches all keys.
    pub fn watch_prefix(&self, prefix: impl Into<Bytes>) -> WatchBuilder {
        self.watch_with(prefix.into(), true)
    }

    fn watch_with(&self, key: Bytes, prefix: bool) -> WatchBuilder {
        // `parts` allows the server to split a large revision over several messages.
        let (watch_id, parts) = (WATCH_ID, true);
        let create = v1::WatchCreate { watch_id, key, prefix, parts, ..Default::default() };
        WatchBuilder { client: self.clone(), create, progress: false, grouped: false }
    }
}

/// A builder for a watch. Created by [`Client::watch`] and [`Client::watch_prefix`].
#[derive(Clone, Debug)]
#[must_use = "a watch does nothing until it is started"]
pub struct WatchBuilder {
    client: Client,
    create: v1::WatchCreate,
    progress: bool,
    grouped: bool,
}

impl WatchBuilder {
    with_deadline!();

    /// Starts at `revision` instead of at the current state.
    ///
    /// Use this only for one key, one `{tag}` or one range.
    ///
    /// **Deprecated for other prefixes**, and logged as a warning if the keyspace can have several
    /// ranges. Each range counts its own revisions, so such a watch skips changes or fails with
    /// [`Error::FutureRevision`]. Use [`collect_and_watch`](crate::ScanBuilder::collect_and_watch)
    /// or [`WatchBuilder::resume`] instead.
    pub fn from_revision(mut self, revision: Revision) -> Self {
        self.create.from_revision = revision.0;
        self
    }

    /// Resumes an earlier watch after the batch that returned `token`, or starts after the scan
    /// whose [`watch_token`](crate::Scan::watch_token) it is.
    pub fn resume(mut self, token: impl Into<Bytes>) -> Self {
        self.create.resume_token = token.into();
        self
    }

    /// Includes the previous entry in every event.
    pub fn previous(mut self) -> Self {
        self.create.previous = true;
        self
    }

    /// Omits puts.
    pub fn no_puts(mut self) -> Self {
        self.create.no_puts = true;
        self
    }

    /// Omits deletes.
    pub fn no_deletes(mut self) -> Self {
        self.create.no_deletes = true;
        self
    }

    /// Watches only keys stored in this range. If it splits later, the watch follows both halves.
    pub fn range_id(mut self, range: RangeId) -> Self {
        self.create.range_id = range.0;
        self
    }

    /// Also returns batches without events, which report the revision that the watch has reached in
    /// a range.
    pub fn progress(mut self) -> Self {
        self.progress = true;
        self
    }

    /// Makes each batch contain exactly one revision of one range: the changes that one write or
    /// transaction made there. By default, a batch can contain several revisions.
    ///
    /// A batch's resume token never skips a change, but resuming from it can repeat the batch and
    /// those that arrived with it.
    pub fn grouped(mut self) -> Self {
        self.grouped = true;
        self
    }

    /// Returns whether this watch starts at one revision although it can cover several ranges, now
    /// or after a split. See [`WatchBuilder::from_revision`].
    pub fn may_skip_changes(&self) -> bool {
        let v1::WatchCreate { key, prefix, from_revision, resume_token, range_id, .. } =
            &self.create;
        let is_wide = *prefix && *range_id == 0 && shared_position(key).is_none();
        let routes = self.client.inner.cache.routes();
        let keyspace = routes.map.keyspace(self.client.keyspace_name());
        let is_one_range = keyspace.is_ok_and(|of| of.ranges == 1 && !of.splits.may_split());
        is_wide && !is_one_range && *from_revision > 1 && resume_token.is_empty()
    }

    /// Starts the watch.
    ///
    /// The watch sees every change that is made after this method returns. It may also see changes
    /// that were made shortly before, including this client's own.
    ///
    /// # Errors
    /// * [`Error::Compacted`] if the start revision has been compacted. The first [`Watch::next`]
    ///   may report this instead.
    /// * [`Error::Deadline`] if no node accepted the watch in time.
    /// * Other errors if the request is rejected.
    pub async fn start(self) -> Result<Watch, Error> {
        check_deadline(self.client.deadline)?;
        if self.may_skip_changes() {
            tracing::warn!(
                "from_revision is deprecated for a prefix without a {{tag}}, because it can skip \
                 changes; resume from the watch token of a scan"
            );
        }
        let limit = self.client.limit();
        let mut watch = self.unopened();
        let mut last = "no node responded".to_owned();
        while !limit.deadline.has_passed() {
            match limit.deadline.limit(watch.open(limit)).await {
                Ok(Ok(())) => return Ok(watch),
                Ok(Err(StreamError::Retryable(error))) if !watch.client.inner.config.direct => {
                    last = error.to_string();
                }
                Ok(Err(end)) => return Err(end.into_error()),
                Err(Elapsed) => break,
            }
        }
        Err(Error::Deadline { deadline: limit.total, last })
    }

    /// Returns a watch that opens its stream when it is first read, as if it resumed.
    pub(crate) fn unopened(self) -> Watch {
        let Self { client, mut create, progress, grouped } = self;
        create.keyspace = client.wire_keyspace();
        create.direct = client.inner.config.direct;
        Watch {
            client,
            create,
            progress,
            grouped,
            groups: Groups::default(),
            opening: None,
            messages: None,
            parts: PartialRevision::default(),
            router: StreamRouter::new(Prefer::Leader),
            interruption: None,
            is_done: false,
        }
    }
}

/// The kind of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EventKind {
    /// The key was written.
    Put,
    /// The key was deleted or has expired.
    Delete,
}

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// The kind of the change.
    pub kind: EventKind,
    /// The entry after a put. For a delete, only the key and the revision are set.
    pub entry: Entry,
    /// The entry before the change, if it existed and was requested.
    pub previous: Option<Entry>,
}

/// All changes in one or more revisions of one range, in order.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchBatch {
    /// The range.
    pub range: RangeId,
    /// The revision that the watch has reached in this range.
    pub revision: Revision,
    /// The changes. A progress notification has none.
    pub events: Vec<Event>,
    /// A token that resumes the watch after this batch, even in another process.
    pub resume_token: Bytes,
}

/// An active watch. If its stream is interrupted, it reconnects without skipping or repeating
/// events.
#[derive(Debug)]
pub struct Watch {
    client: Client,
    create: v1::WatchCreate,
    progress: bool,
    grouped: bool,
    groups: Groups,
    /// The attempt to open a stream that is in flight. It also returns the updated `router`.
    opening: Option<SpawnedAttempt<(StreamRouter, Result<Opened, StreamError>)>>,
    messages: Option<Messages>,
    parts: PartialRevision,
    router: StreamRouter,
    /// The last error, while the watch has not resumed after it.
    interruption: Option<Error>,
    is_done: bool,
}

/// The messages of an open stream.
#[derive(Debug)]
struct Messages {
    received: Streaming<v1::WatchResponse>,
    /// Closes the request stream when it is dropped. Until then, HTTP/2 keeps the stream open
    /// although it is no longer read, and the node keeps buffering events for it.
    _requests: oneshot::Sender<v1::WatchRequest>,
}

/// An open stream, and the response that confirms the watch.
type Opened = (Messages, v1::WatchResponse);

/// The revisions of one message that a grouped watch has not returned yet.
#[derive(Debug, Default)]
struct Groups {
    batches: VecDeque<WatchBatch>,
    /// The resume token from before the message. Its own covers all of its revisions.
    token_before: Bytes,
}

impl Groups {
    fn of(whole: WatchBatch, token_before: Bytes) -> Self {
        let mut batches = VecDeque::<WatchBatch>::new();
        for event in whole.events {
            let revision = event.entry.revision;
            match batches.back_mut() {
                Some(last) if last.revision == revision => last.events.push(event),
                _ => {
                    let (range, resume_token) = (whole.range, token_before.clone());
                    let events = vec![event];
                    batches.push_back(WatchBatch { range, revision, events, resume_token });
                }
            }
        }
        if let Some(last) = batches.back_mut() {
            last.resume_token = whole.resume_token;
        }
        Self { batches, token_before }
    }
}

/// Events of a revision whose last part has not arrived yet.
#[derive(Debug, Default)]
struct PartialRevision {
    events: Vec<v1::WatchEvent>,
    bytes: usize,
}

impl PartialRevision {
    fn add(&mut self, message: v1::WatchResponse) -> Result<(), StreamError> {
        self.bytes += message.encoded_len();
        if self.bytes > JOINED_BYTES_MAX {
            let bound = JOINED_BYTES_MAX as u64;
            let message = format!("the events of one revision exceed the limit of {bound} bytes");
            return Err(StreamError::Final(Error::TooLarge { message, bound }));
        }
        self.events.extend(message.events);
        Ok(())
    }
}

impl Watch {
    /// Waits without a time limit for the next batch. This method is cancel safe.
    ///
    /// # Errors
    /// Any error stops the watch.
    /// * [`Error::Compacted`] if the watch has fallen too far behind. Start again with
    ///   [`collect_and_watch`](crate::ScanBuilder::collect_and_watch), which leaves no gap.
    /// * [`Error::StreamLost`] if the stream was interrupted before it had a resume token. Recover
    ///   in the same way.
    /// * [`Error::TooLarge`] if a server of an older version sent a revision that exceeds the
    ///   maximum message size.
    /// * [`Error::FailedPrecondition`] if another cluster has taken over all addresses.
    /// * Other errors if the request is rejected.
    pub async fn next(&mut self) -> Result<WatchBatch, Error> {
        loop {
            if let Some(batch) = self.advance().await? {
                return Ok(batch);
            }
        }
    }

    /// Returns a token that resumes the watch after all batches returned so far. It is empty if the
    /// server has not sent one yet.
    pub fn resume_token(&self) -> &Bytes {
        if self.groups.batches.is_empty() {
            &self.create.resume_token
        } else {
            &self.groups.token_before
        }
    }

    /// Converts the watch into a stream of batches, which finishes after the first error.
    pub fn into_stream(self) -> impl Stream<Item = Result<WatchBatch, Error>> + Send + Unpin {
        let step = |watch: Option<Self>| async move {
            let mut watch = watch?;
            match watch.next().await {
                Ok(batch) => Some((Ok(batch), Some(watch))),
                Err(error) => Some((Err(error), None)),
            }
        };
        Box::pin(stream::unfold(Some(self), step))
    }

    /// Like [`Watch::next`], but also returns, without a batch, if the stream breaks or resumes.
    pub(crate) async fn advance(&mut self) -> Result<Option<WatchBatch>, Error> {
        if let Some(batch) = self.groups.batches.pop_front() {
            return Ok(Some(batch));
        }
        if self.is_done {
            return Err(Error::StreamLost("the watch has stopped".to_owned()));
        }
        match self.step().await {
            Ok(batch) => Ok(batch),
            Err(StreamError::Retryable(reason)) if !self.client.inner.config.direct => {
                match self.messages.take() {
                    Some(_) => tracing::info!(%reason, "resuming a watch"),
                    None => tracing::debug!(%reason, "an attempt to resume a watch failed"),
                }
                self.interruption = Some(reason);
                let exists = self.client.inner.cache.check_not_replaced();
                exists.inspect_err(|_| self.is_done = true)?;
                Ok(None)
            }
            Err(end) => {
                self.is_done = true;
                self.messages = None;
                Err(end.into_error())
            }
        }
    }

    /// Returns the last error if the stream has broken and is not open again yet.
    pub(crate) fn interruption(&self) -> Option<&Error> {
        self.interruption.as_ref()
    }

    async fn step(&mut self) -> Result<Option<WatchBatch>, StreamError> {
        let Some(messages) = &mut self.messages else {
            return self.open(Limit::after(REOPEN_TIMEOUT)).await.map(|()| None);
        };
        let message = match messages.received.message().await {
            Ok(Some(message)) => message,
            Ok(None) => {
                let end = self.router.ended(&self.client, None);
                return Err(self.unless_lost(end));
            }
            Err(status) => {
                let end = self.router.broke(&self.client, Failure::Status(status));
                return Err(self.unless_lost(end));
            }
        };
        self.take(message)
    }

    /// Opens a stream at the watch's current position and waits until the server confirms it. An
    /// attempt in progress continues.
    async fn open(&mut self, limit: Limit) -> Result<(), StreamError> {
        let opening = self.opening.get_or_insert_with(|| {
            let client = self.client.clone();
            let mut router = self.router.clone();
            let create = self.create.clone();
            SpawnedAttempt::new(async move {
                let opened = open(&client, &mut router, create, limit).await;
                (router, opened)
            })
        });
        let ended = opening.result().await;
        self.opening = None;
        let (router, opened) = ended?;
        self.router = router;
        let (messages, first) = opened?;
        // Revisions that the broken stream left incomplete are sent again.
        self.parts = PartialRevision::default();
        self.establish(&first);
        self.router.established();
        self.messages = Some(messages);
        self.interruption = None;
        Ok(())
    }

    /// Records where the watch has started, so that a failure before the first event leaves no gap.
    fn establish(&mut self, created: &v1::WatchResponse) {
        if !created.resume_token.is_empty() {
            self.create.resume_token = created.resume_token.clone();
        }
        let is_open = self.create.resume_token.is_empty() && self.create.from_revision == 0;
        if let (true, Some(header)) = (is_open && !self.create.prefix, &created.header) {
            self.create.from_revision = header.revision + 1;
        }
    }

    fn take(&mut self, mut message: v1::WatchResponse) -> Result<Option<WatchBatch>, StreamError> {
        if message.canceled {
            let end = self.router.ended(&self.client, message.cancel_error.as_ref());
            return Err(self.unless_lost(end));
        }
        if message.more {
            self.parts.add(message)?;
            return Ok(None);
        }
        if !self.parts.events.is_empty() {
            let last = std::mem::take(&mut message.events);
            message.events = std::mem::take(&mut self.parts).events;
            message.events.extend(last);
        }
        let token_before = self.create.resume_token.clone();
        if !message.resume_token.is_empty() {
            self.create.resume_token = message.resume_token.clone();
        }
        if message.events.is_empty() && !(message.progress && self.progress) {
            return Ok(None);
        }
        if !message.events.is_empty() {
            self.router.served();
        }
        let events: Result<Vec<Event>, StreamError> =
            message.events.into_iter().map(event_of).collect();
        let header = message.header.unwrap_or_default();
        let batch = WatchBatch {
            range: RangeId(header.range_id),
            revision: Revision(header.revision),
            events: events?,
            resume_token: message.resume_token,
        };
        if !self.grouped || batch.events.is_empty() {
            return Ok(Some(batch));
        }
        self.groups = Groups::of(batch, token_before);
        Ok(None)
    }

    /// Makes a failure final if there is no revision or token to resume from, because a new stream
    /// would start at a later revision and miss events.
    fn unless_lost(&self, end: StreamError) -> StreamError {
        let can_resume = !self.create.resume_token.is_empty() || self.create.from_revision != 0;
        match end {
            StreamError::Retryable(error) if !can_resume => {
                StreamError::Final(Error::StreamLost(error.to_string()))
            }
            end => end,
        }
    }
}

/// Opens a stream for the watch `create` and waits until the server confirms it.
async fn open(
    client: &Client,
    router: &mut StreamRouter,
    create: v1::WatchCreate,
    limit: Limit,
) -> Result<Opened, StreamError> {
    let place =
        if create.prefix { shared_position(&create.key) } else { Some(position(&create.key)) };
    let create = v1::watch_request::Request::Create(create);
    let create = v1::WatchRequest { request: Some(create) };
    // The requests end only with the watch, because their end would cancel it.
    let (_requests, end) = oneshot::channel();
    let end = stream::once(end).filter_map(|end| std::future::ready(end.ok()));
    let requests = stream::iter([create]).chain(end);
    let mut received = router.open(client, method::WATCH, place, requests, false, limit).await?;
    let time_limit = router.open_time_limit(limit, client.inner.config.direct);
    let first: v1::WatchResponse = match timeout(time_limit, received.message()).await {
        Ok(Ok(Some(first))) => first,
        Ok(Ok(None)) => return Err(router.ended(client, None)),
        Ok(Err(status)) => return Err(router.broke(client, Failure::Status(status))),
        Err(Elapsed) => return Err(router.broke(client, Failure::TimedOut)),
    };
    if first.canceled {
        return Err(router.ended(client, first.cancel_error.as_ref()));
    }
    if !first.created {
        let text = "the first response does not confirm the watch".to_owned();
        return Err(StreamError::Final(Error::Malformed(text)));
    }
    Ok((Messages { received, _requests }, first))
}

fn event_of(event: v1::WatchEvent) -> Result<Event, StreamError> {
    let kind = match event.kind() {
        v1::watch_event::Kind::Put => EventKind::Put,
        v1::watch_event::Kind::Delete => EventKind::Delete,
        v1::watch_event::Kind::Unspecified => {
            let text = "a watch event has no type".to_owned();
            return Err(StreamError::Final(Error::Malformed(text)));
        }
    };
    let entry = event.entry.map(Entry::from).unwrap_or_default();
    Ok(Event { kind, entry, previous: event.previous.map(Entry::from) })
}
