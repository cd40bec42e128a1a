//! The stream of one watch, which switches between past and new events.
//!
//! A watch that is behind reads pages of *history* from the storage engine. Once it has caught up,
//! it becomes *live*: it registers a buffer (a *feed*) with the *hub*, which publishes the
//! replica's changes. If the hub closes that feed, the watch returns to history. It becomes live
//! under the hub's lock, and only if nothing newer was published, so no revision is missed.
//!
//! A watch is tied to one *epoch* of its range (shard). A split increases the epoch, and so cancels
//! the watch. A *suspended* range rejects clients, as during a restore. A watch can ask for the
//! *previous version* of each changed key, and for *progress*: a report of the revision up to which
//! everything was delivered. To load a large revision, a watch needs one of the node's few memory
//! *slots*.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use holdfast_env::defect;
use holdfast_kv::{Reader, RevisionEvents};
use holdfast_model::{RangeEpoch, Revision};
use holdfast_runtime::{BoxFuture, Pool};

use super::feed::Feed;
use super::{BufferedItem, Hub, HubItem, HubState};
use crate::buffered_events::{BufferedEvents, fill_previous};
use crate::error::WatchError;
use crate::filter::WatchFilter;
use crate::history::ReplicaHistory;

/// Bounds on the size of one page of history, bytes. Within them, a watch gets an equal share of
/// the memory for all watches.
const HISTORY_BYTES_MIN: usize = 4 << 10;
const HISTORY_BYTES_MAX: usize = 256 << 10;
/// Bytes of previous versions that a watch may read for one revision without a memory slot.
const PREVIOUS_INLINE_BYTES_MAX: usize = HISTORY_BYTES_MAX;
/// Maximum number of events of one revision that a watch filters on its own thread. More would take
/// milliseconds, and need a memory slot.
const INLINE_FILTER_EVENTS_MAX: usize = 1_000;

enum Mode {
    /// Reading past revisions.
    History(HistoryPage),
    Live(Arc<Feed>),
}

/// A page of history: the revisions that were read and not delivered yet, and the last one that it
/// covers.
#[derive(Default)]
struct HistoryPage {
    /// The events of each, perhaps without their long values.
    revisions: VecDeque<BufferedEvents>,
    complete_to: Revision,
}

/// Reads what one watch needs from the storage engine.
#[derive(Clone)]
struct StorageReader {
    history: Arc<ReplicaHistory>,
    /// Fails every read once the range has split.
    reader: Reader,
    pool: Pool,
    filter: Arc<WatchFilter>,
}

/// The result of a read.
enum ReadResult {
    /// The next page of history.
    FromHistory(HistoryPage),
    /// The next item; `None` if no event of the buffered revision matches.
    Item(Option<HubItem>),
}

/// One watch. Dropping it ends it.
pub struct WatchStream {
    hub: Arc<Hub>,
    source: StorageReader,
    /// First revision not delivered yet.
    next: Revision,
    mode: Mode,
    /// The read in progress for the next item. It is stored here for cancel safety, because the
    /// caller may drop the future of `next` at any time.
    reading: Option<BoxFuture<'static, Result<ReadResult, WatchError>>>,
    /// Whether progress was requested while history was read.
    progress: bool,
    ended: bool,
}

impl Hub {
    /// Starts a watch on the keys that the range has now, or at the epoch to which the caller has
    /// restricted `reader` with `Reader::planned_for`.
    ///
    /// # Errors
    /// [`WatchError::Split`] if the range is at another epoch, or has lost the watched key in a
    /// split. The others as described there.
    pub fn watch(
        self: &Arc<Self>,
        reader: Reader,
        pool: Pool,
        filter: WatchFilter,
    ) -> Result<WatchStream, WatchError> {
        let mut state = self.state.lock();
        // Under the lock, so that the revision is not from a later epoch.
        let reader = reader_for_epoch(&reader, &filter, state.point.revision)?;
        if state.stopped {
            return Err(WatchError::Stopped);
        }
        if reader.is_suspended() {
            return Err(WatchError::Suspended);
        }
        let next = filter.from.unwrap_or(Revision(state.point.revision.0 + 1));
        let oldest = reader.compacted();
        if next.0 < oldest.0 {
            // `sometimes!` records for the simulation that a rare state was reached.
            holdfast_env::sometimes!(WATCH_COMPACTED);
            return Err(WatchError::Compacted { oldest });
        }
        state.watches += 1;
        let filter = Arc::new(filter);
        // Register at once. After the next write, the watch would have to read history first.
        let feed = self.go_live(&mut state, &filter, next, false);
        drop(state);
        let mode = feed.map_or_else(|| Mode::History(HistoryPage::default()), Mode::Live);
        let source = StorageReader { history: self.history.clone(), reader, pool, filter };
        let hub = self.clone();
        let (progress, ended) = (false, false);
        Ok(WatchStream { hub, source, next, mode, reading: None, progress, ended })
    }

    /// Registers a live watch that has seen everything before `next`; `None` if there is newer
    /// history to read first.
    fn go_live(
        &self,
        state: &mut HubState,
        filter: &Arc<WatchFilter>,
        next: Revision,
        progress: bool,
    ) -> Option<Arc<Feed>> {
        if state.stopped || next <= state.point.revision {
            return None;
        }
        let feed = Feed::new(state.next_id, filter.clone(), next, self.items.clone());
        state.next_id += 1;
        if progress {
            feed.push_progress(state.point);
        }
        state.live.insert(feed.clone());
        assert!(state.live.count() <= state.watches, "every buffer belongs to a counted watch");
        if state.live.count() == state.watches {
            // All watches are live, so none needs the cached history.
            self.history.evict();
        }
        Some(feed)
    }

    /// Returns the first revision that was not published to a live watch; 0 if something waits in
    /// its buffer.
    fn next_revision_of(&self, feed: &Feed) -> Revision {
        // While it is locked, nothing is added to the buffer.
        let state = self.state.lock();
        Revision(feed.taken_to(state.point.revision).map_or(0, |taken| taken.0 + 1))
    }

    /// Returns how much history one watch may hold, bytes.
    fn history_bytes(&self) -> usize {
        let share = self.limits.total_bytes_max / self.state.lock().watches.max(1);
        share.clamp(HISTORY_BYTES_MIN, HISTORY_BYTES_MAX)
    }

    fn progress(&self, feed: &Feed) -> bool {
        // While it is locked, no later event can get ahead of the report.
        let state = self.state.lock();
        feed.push_progress(state.point)
    }
}

/// Returns a reader for the epoch at which a watch begins, in a range at the revision `now`.
fn reader_for_epoch(
    reader: &Reader,
    filter: &WatchFilter,
    now: Revision,
) -> Result<Reader, WatchError> {
    let config = reader.range_config();
    // `now` may be later than a split. The watch would then skip the other half's events up to it.
    if config.is_none() && filter.from.is_none() && now > Revision(1) {
        return Err(WatchError::Stopped);
    }
    // While a snapshot is installed the epoch is unknown. If it is higher, the watch ends at once.
    let current = config.map_or(RangeEpoch(1), |config| config.epoch);
    if let (Some(config), Some(key)) = (config, filter.single_key())
        && current > RangeEpoch(1)
        && !config.owns(key)
    {
        return Err(WatchError::Split { epoch: current });
    }
    let reader = reader.planned_for(reader.planned_epoch().unwrap_or(current));
    check_epoch(&reader).map(|()| reader)
}

/// Fails if the range is at another epoch than the one that `reader` is planned for.
fn check_epoch(reader: &Reader) -> Result<(), WatchError> {
    match reader.range_config().map(|config| config.epoch) {
        Some(epoch) if Some(epoch) != reader.planned_epoch() => Err(WatchError::Split { epoch }),
        _ => Ok(()),
    }
}

impl WatchStream {
    /// Returns the epoch of the span that the watch covers.
    pub fn epoch(&self) -> RangeEpoch {
        self.source.reader.planned_epoch().unwrap_or_default()
    }

    /// Returns the next item; `None` after a [`HubItem::Canceled`]. Cancel safe: the next call
    /// continues the read that this one started.
    pub async fn next(&mut self) -> Option<HubItem> {
        poll_fn(|context| self.poll_next(context)).await
    }

    /// Like [`WatchStream::next`], but returns early if `limit` completes while the item is being
    /// read from the engine. `limit` is polled only then.
    ///
    /// # Errors
    /// The result of `limit`. The next call continues the read.
    pub async fn next_within<E>(
        &mut self,
        limit: impl Future<Output = E>,
    ) -> Result<Option<HubItem>, E> {
        let mut limit = pin!(limit);
        poll_fn(|context| match self.poll_next(context) {
            Poll::Ready(item) => Poll::Ready(Ok(item)),
            Poll::Pending if self.reading.is_some() => limit.as_mut().poll(context).map(Err),
            Poll::Pending => Poll::Pending,
        })
        .await
    }

    /// Returns the next item if it is in memory. Starts no read: the caller may not poll again for
    /// a long time, and other watches would wait for that read.
    pub fn next_ready(&mut self) -> Option<HubItem> {
        match self.poll_in_memory(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(item) => item,
            Poll::Pending => None,
        }
    }

    /// Requests a [`HubItem::Progress`], which is delivered once all events up to now are.
    pub fn request_progress(&mut self) {
        match &self.mode {
            Mode::Live(feed) if self.hub.progress(feed) => {}
            _ => self.progress = true,
        }
    }

    /// Returns the first revision that was not delivered yet, at which another watch could resume.
    /// Revisions without a matching event count as delivered.
    pub fn resume(&self) -> Revision {
        match &self.mode {
            Mode::Live(feed) if self.reading.is_none() && !self.ended => {
                self.next.max(self.hub.next_revision_of(feed))
            }
            _ => self.next,
        }
    }

    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<HubItem>> {
        loop {
            if let Some(reading) = &mut self.reading {
                let read = ready!(reading.as_mut().poll(context));
                self.reading = None;
                match read {
                    // It may contain imported versions, which are not events.
                    Ok(ReadResult::FromHistory(_)) if self.source.reader.is_suspended() => {
                        return Poll::Ready(Some(self.end(WatchError::Suspended)));
                    }
                    Ok(ReadResult::FromHistory(history)) => self.mode = Mode::History(history),
                    Ok(ReadResult::Item(None)) => {}
                    Ok(ReadResult::Item(Some(item))) => {
                        return Poll::Ready(Some(self.delivered(item)));
                    }
                    Err(reason) => return Poll::Ready(Some(self.end(reason))),
                }
            }
            let item = ready!(self.poll_in_memory(context));
            if item.is_some() || self.reading.is_none() {
                return Poll::Ready(item);
            }
        }
    }

    /// Returns the next item. Returns `None` if the watch has ended, or if it has started a read in
    /// `reading`.
    fn poll_in_memory(&mut self, context: &mut Context<'_>) -> Poll<Option<HubItem>> {
        while !self.ended && self.reading.is_none() {
            let pending = match &mut self.mode {
                Mode::Live(feed) => match ready!(feed.poll_take(context)) {
                    Ok(pending) => pending,
                    Err(complete_to) => {
                        self.next = self.next.max(Revision(complete_to.0 + 1));
                        // `defect!` is true only if a test enables a seeded bug, in which the watch
                        // restarts from its first revision.
                        if defect!(WATCH_REPLAYS_AFTER_SNAPSHOT) {
                            self.next = self.source.filter.from.unwrap_or(Revision(1));
                        }
                        self.mode = Mode::History(HistoryPage::default());
                        continue;
                    }
                },
                Mode::History(history) => match history.revisions.pop_front() {
                    Some(buffered) => BufferedItem::FromHistory(buffered),
                    None => {
                        self.next = self.next.max(Revision(history.complete_to.0 + 1));
                        match self.advance() {
                            Ok(()) => continue,
                            Err(reason) => return Poll::Ready(Some(self.end(reason))),
                        }
                    }
                },
            };
            if let Some(item) = self.resolve(pending) {
                return Poll::Ready(Some(self.delivered(item)));
            }
        }
        Poll::Ready(None)
    }

    /// Advances the position of the watch past `item`, and returns it.
    fn delivered(&mut self, item: HubItem) -> HubItem {
        let delivered = match &item {
            HubItem::Events(events) => {
                // Progress raises `next` too, so this also fails if it ran ahead of events.
                assert!(events.revision >= self.next, "revisions are delivered once, in order");
                events.revision
            }
            HubItem::Progress(point) => point.revision,
            HubItem::Canceled { .. } => Revision(0),
        };
        self.next = self.next.max(Revision(delivered.0 + 1));
        item
    }

    /// Ends the watch, and returns its last item.
    fn end(&mut self, reason: WatchError) -> HubItem {
        self.ended = true;
        // After a split every read fails, and each half has a history of its own.
        let reason = check_epoch(&self.source.reader).err().unwrap_or(reason);
        HubItem::Canceled { resume: self.next, reason }
    }

    /// Switches to live events, or starts to read the next page of history.
    fn advance(&mut self) -> Result<(), WatchError> {
        let filter = &self.source.filter;
        let feed = self.hub.go_live(&mut self.hub.state.lock(), filter, self.next, self.progress);
        if let Some(feed) = feed {
            self.progress = false;
            self.mode = Mode::Live(feed);
        }
        // Check only after registering: a split or a suspension that this misses will close the
        // feed.
        check_epoch(&self.source.reader)?;
        if self.source.reader.is_suspended() {
            return Err(WatchError::Suspended);
        }
        if matches!(self.mode, Mode::Live(_)) {
            return Ok(());
        }
        if self.hub.state.lock().stopped {
            return Err(WatchError::Stopped);
        }
        holdfast_env::sometimes!(WATCH_READ_HISTORY);
        let since = Revision(self.next.0.saturating_sub(1));
        let reading = self.source.clone().history_after(since, self.hub.history_bytes());
        self.reading = Some(Box::pin(reading));
        Ok(())
    }

    /// Returns the item to deliver. Returns `None` if no event matches, or if it has started a read
    /// in `reading`.
    fn resolve(&mut self, pending: BufferedItem) -> Option<HubItem> {
        let filter = &self.source.filter;
        let matching = match &pending {
            BufferedItem::Item(item) => return Some(item.clone()),
            BufferedItem::FromHistory(buffered) => Some(buffered.clone()),
            BufferedItem::Shared(revision, _) => {
                let buffered = revision.buffered();
                if buffered.revision.events.len() > INLINE_FILTER_EVENTS_MAX {
                    None
                } else {
                    Some(buffered.select(filter)?)
                }
            }
        };
        let events = match matching {
            Some(matching) if matching.is_complete(filter) => {
                return Some(HubItem::Events(matching.revision));
            }
            Some(matching) if !matching.is_partial() => Some(matching.revision),
            _ => None,
        };
        // Everything before it is delivered. If the read takes long, another watch can resume here.
        self.next = self.next.max(pending.revision());
        let reading = self.source.clone().item(pending, events, self.next);
        self.reading = Some(Box::pin(reading));
        None
    }
}

impl BufferedItem {
    /// Returns the revision whose events wait; 0 for other items.
    fn revision(&self) -> Revision {
        match self {
            Self::Shared(revision, _) => revision.buffered().revision.revision,
            Self::FromHistory(buffered) => buffered.revision.revision,
            Self::Item(_) => Revision(0),
        }
    }

    /// Returns the matching events, with everything that has to be read for them.
    fn read(
        &self,
        reader: &Reader,
        filter: &WatchFilter,
    ) -> holdfast_kv::Result<Option<RevisionEvents>> {
        let matching = match self {
            Self::Shared(revision, _) => revision.buffered().select(filter),
            Self::FromHistory(buffered) => Some(buffered.clone()),
            Self::Item(_) => None,
        };
        matching.map(|buffered| buffered.read(reader, filter)).transpose()
    }
}

impl StorageReader {
    /// Reads the next page of history, about `bytes_max` bytes after `since`.
    async fn history_after(
        self,
        since: Revision,
        bytes_max: usize,
    ) -> Result<ReadResult, WatchError> {
        let source = (&self.reader, &self.pool);
        let page = self.history.page(source, &self.filter, since, bytes_max).await?;
        let revisions = page.revisions.into();
        let complete_to = page.complete_to;
        Ok(ReadResult::FromHistory(HistoryPage { revisions, complete_to }))
    }

    /// Reads what is missing of a buffered revision. `events` are the matching ones, if they lack
    /// at most their previous versions.
    async fn item(
        self,
        pending: BufferedItem,
        events: Option<RevisionEvents>,
        next: Revision,
    ) -> Result<ReadResult, WatchError> {
        if let Some(events) = events
            && let Some(events) = self.load_previous_if_small(events).await?
        {
            return Ok(ReadResult::Item(Some(HubItem::Events(events))));
        }
        self.read_in_memory_slot(&pending, next).await.map(ReadResult::Item)
    }

    /// Adds the previous versions. Returns `None` if they are large, so that they are not kept in
    /// memory while the watch waits for a slot.
    async fn load_previous_if_small(
        &self,
        events: RevisionEvents,
    ) -> Result<Option<RevisionEvents>, WatchError> {
        let reader = self.reader.clone();
        let resume = events.revision;
        let read = move || {
            let (events, is_whole) = fill_previous(&reader, events, PREVIOUS_INLINE_BYTES_MAX)?;
            Ok::<_, holdfast_kv::Error>(is_whole.then_some(events))
        };
        match self.pool.answer(move |_| read()).await {
            Ok(Ok(events)) => Ok(events),
            Ok(Err(_)) | Err(_) => Err(WatchError::Failed { resume }),
        }
    }

    /// Reads a revision that takes much memory. Without slots, all watches would make their copies
    /// long before they can be sent.
    async fn read_in_memory_slot(
        &self,
        pending: &BufferedItem,
        next: Revision,
    ) -> Result<Option<HubItem>, WatchError> {
        let read = || {
            let pending = pending.clone();
            let pool = self.pool.clone();
            let reader = self.reader.clone();
            let filter = self.filter.clone();
            async move { pool.answer(move |_| pending.read(&reader, &filter)).await }
        };
        match self.history.memory_slots().run(read).await {
            Some(Ok(Ok(events))) => Ok(events.map(HubItem::Events)),
            Some(Ok(Err(holdfast_kv::Error::Compacted { oldest }))) => {
                Err(WatchError::Compacted { oldest })
            }
            // The reader reports damage to the replica, and the watch can resume at this revision.
            Some(Ok(Err(_)) | Err(_)) | None => Err(WatchError::Failed { resume: next }),
        }
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        let mut state = self.hub.state.lock();
        state.watches -= 1;
        if let Mode::Live(feed) = &self.mode {
            state.live.remove(feed);
        }
        if state.live.count() == state.watches {
            self.hub.history.evict();
        }
    }
}
