//! A cache of past changes for watches that are behind.
//!
//! The engine's tables are sorted by key, so the changes of a few revisions are scattered over all
//! of them. Reading a few revisions therefore costs about as much as reading many. So history is
//! read in large *segments* of consecutive revisions, which all watches of a replica share. Each
//! watch copies small *pages* of matching events out of a segment.
//!
//! For example, a thousand watches resume at revision 500. One of them reads the revisions 500 to
//! 9,000 as a segment, while the others wait. Then all take their pages from it.
//!
//! A *range* is a shard, and the *engine* is its LSM tree. A *live* watch is one that has caught
//! up. If a revision is *large* (has many bytes), the cache omits its long values. A *bulk
//! deletion* removes very many keys, and is packed into one event with a list of them, a *run*.
//!
//! Owns: the cached segments, for all replicas of a node.
//! Must never know: how a watch delivers its events.
//! Invariants:
//! * A segment holds every change of its revisions.
//! * All segments of a node together hold a bounded number of bytes; the least recently used one is
//!   evicted. A page does not keep its segment in memory.
//! * No segment or page holds the long values of a large revision. Those are read on delivery.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use holdfast_env::lock::Mutex;
use holdfast_kv::{ChangesPage, Event, Reader};
use holdfast_model::{RangeEpoch, Revision};
use holdfast_runtime::request::contain;
use holdfast_runtime::{Pool, spawn};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::buffered_events::BufferedEvents;
use crate::error::WatchError;
use crate::filter::WatchFilter;
use crate::memory_slots::MemorySlots;

/// Number of full-sized segments that fit into the cache.
const SEGMENTS_MIN: usize = 4;
/// Maximum number of segments, however small they are.
const SEGMENTS_MAX: usize = 256;
/// Bytes of bookkeeping per event, which are added to the event's own size.
const EVENT_BYTES: usize = size_of::<Event>() + size_of::<BufferedEvents>();
/// A filter that accepts at most one in this many events finds them through the index by key.
const SPARSE_DIVISOR: usize = 16;

/// The cache of history, shared by the watches of all replicas of a node.
pub struct WatchHistory {
    bytes_max: usize,
    /// The most recently used one is at the back. The lock is held only for lookups.
    segments: Mutex<VecDeque<Arc<Segment>>>,
    /// The next ID for a replica that uses the cache.
    next_cache_id: AtomicU64,
    /// Limits the watches of the node that load large revisions at the same time.
    memory_slots: MemorySlots,
    /// The memory budget of large revisions in the buffers of live watches, one permit per byte.
    live_budget: Arc<Semaphore>,
    /// One permit, so that only one bulk deletion that is larger than a segment is read at a time.
    bulk: Arc<Semaphore>,
}

impl std::fmt::Debug for WatchHistory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WatchHistory").field("bytes", &self.bytes()).finish_non_exhaustive()
    }
}

impl WatchHistory {
    /// Creates a cache for `bytes_max` bytes of history. Reading a segment takes about a quarter of
    /// that in addition, and large revisions that are buffered for live watches up to half of it.
    pub fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            bytes_max,
            segments: Mutex::default(),
            next_cache_id: AtomicU64::new(0),
            memory_slots: MemorySlots::default(),
            live_budget: Arc::new(Semaphore::new(bytes_max / 2)),
            bulk: Arc::new(Semaphore::new(1)),
        })
    }

    /// Returns the size of the cached segments, bytes.
    pub fn bytes(&self) -> usize {
        self.segments.lock().iter().map(|segment| segment.bytes).sum()
    }

    fn segment_bytes_max(&self) -> usize {
        self.bytes_max / SEGMENTS_MIN
    }

    /// Returns the segment of a replica that covers most of the history after `since`.
    fn find(&self, cache_id: u64, epoch: RangeEpoch, since: Revision) -> Option<Arc<Segment>> {
        let mut segments = self.segments.lock();
        let covers = |segment: &Segment| {
            (segment.cache_id, segment.epoch) == (cache_id, epoch)
                && (segment.since <= since && since < segment.complete_to)
        };
        let candidates = segments.iter().enumerate().filter(|(_, segment)| covers(segment));
        let (at, _) = candidates.max_by_key(|(_, segment)| segment.complete_to)?;
        let segment = segments.remove(at)?;
        segments.push_back(segment.clone());
        Some(segment)
    }

    fn insert(&self, segment: Arc<Segment>) {
        let mut segments = self.segments.lock();
        let is_within = |old: &Segment| {
            old.cache_id == segment.cache_id
                && segment.since <= old.since
                && old.complete_to <= segment.complete_to
        };
        segments.retain(|old| !is_within(old));
        segments.push_back(segment);
        let mut bytes: usize = segments.iter().map(|segment| segment.bytes).sum();
        while (bytes > self.bytes_max || segments.len() > SEGMENTS_MAX) && segments.len() > 1 {
            bytes -= segments.pop_front().map_or(0, |segment| segment.bytes);
        }
    }

    fn evict(&self, cache_id: u64) {
        self.segments.lock().retain(|segment| segment.cache_id != cache_id);
    }
}

/// The changes of the revisions after `since`, up to `complete_to`.
struct Segment {
    /// The ID that the cache has assigned to the replica.
    cache_id: u64,
    /// The epoch of the range when it was read. A split increases the epoch, and changes which keys
    /// the range has.
    epoch: RangeEpoch,
    since: Revision,
    complete_to: Revision,
    /// The events of each revision, perhaps without their long values.
    revisions: Vec<BufferedEvents>,
    /// Every event, sorted by key, as its indexes in `revisions` and in the events of
    /// that revision.
    by_key: Vec<(u32, u32)>,
    /// Whether `by_key` lacks keys, because it has only the first key of a bulk deletion.
    has_runs: bool,
    bytes: usize,
}

/// Changes that match the filter of a watch, in order.
pub(crate) struct Page {
    pub(crate) revisions: Vec<BufferedEvents>,
    /// All of them up to this revision are included.
    pub(crate) complete_to: Revision,
}

impl Segment {
    fn new(cache_id: u64, epoch: RangeEpoch, since: Revision, page: ChangesPage) -> Self {
        let ChangesPage { revisions, complete_to } = page;
        let is_ordered = revisions.is_sorted_by(|a, b| a.revision < b.revision);
        assert!(is_ordered, "each revision is in one piece, in order");
        let revisions: Vec<_> =
            revisions.into_iter().map(BufferedEvents::without_long_values).collect();
        let events = (0..).zip(&revisions).map(|(at, buffered)| (at, &buffered.revision.events));
        let events = events.flat_map(|(at, list)| (0..).zip(list).map(move |(e, _)| (at, e)));
        let mut by_key: Vec<(u32, u32)> = events.collect();
        by_key.sort_by(|a, b| key_at(&revisions, *a).cmp(key_at(&revisions, *b)));
        let bytes = revisions.iter().map(|buffered| buffered.revision.weight()).sum::<usize>();
        let bytes = bytes + by_key.len() * EVENT_BYTES;
        let has_runs = revisions.iter().any(|buffered| buffered.revision.has_runs());
        Self { cache_id, epoch, since, complete_to, revisions, by_key, has_runs, bytes }
    }

    /// Returns the changes that `filter` accepts of the revisions after `since`: about `bytes_max`
    /// bytes, but at least one revision if there is one.
    fn page(&self, filter: &WatchFilter, since: Revision, bytes_max: usize) -> Page {
        let first = self.revisions.partition_point(|buffered| buffered.revision.revision <= since);
        let remaining = self.revisions.get(first..).unwrap_or_default();
        let matching = self.matching(filter);
        if self.has_runs || matching.len() > self.by_key.len() / SPARSE_DIVISOR {
            return self.fill(remaining.iter(), filter, bytes_max);
        }
        let mut indexes: Vec<usize> =
            matching.iter().map(|(revision, _)| *revision as usize).collect();
        indexes.retain(|index| *index >= first);
        indexes.sort_unstable();
        indexes.dedup();
        let sparse = indexes.iter().filter_map(|index| self.revisions.get(*index));
        self.fill(sparse, filter, bytes_max)
    }

    fn fill<'a>(
        &self,
        candidates: impl Iterator<Item = &'a BufferedEvents>,
        filter: &WatchFilter,
        bytes_max: usize,
    ) -> Page {
        let (mut revisions, mut bytes) = (Vec::new(), 0);
        for buffered in candidates {
            let Some(selected) = buffered.select(filter) else { continue };
            bytes += selected.revision.weight();
            let complete_to = selected.revision.revision;
            revisions.push(selected.detached());
            if bytes >= bytes_max {
                return Page { revisions, complete_to };
            }
        }
        Page { revisions, complete_to: self.complete_to }
    }

    /// Returns the events whose keys are in the filter's interval.
    fn matching(&self, filter: &WatchFilter) -> &[(u32, u32)] {
        let key = |index: &(u32, u32)| key_at(&self.revisions, *index);
        let from = self.by_key.partition_point(|index| filter.is_before(key(index)));
        let upto = self.by_key.partition_point(|index| !filter.is_after(key(index)));
        self.by_key.get(from..upto).unwrap_or_default()
    }
}

fn key_at(revisions: &[BufferedEvents], (revision, event): (u32, u32)) -> &[u8] {
    let found = revisions.get(revision as usize);
    let found = found.and_then(|buffered| buffered.revision.events.get(event as usize));
    found.map_or(&[], |event: &Event| event.entry.key.as_ref())
}

/// The access of one replica to the cache.
pub struct ReplicaHistory {
    shared: Arc<WatchHistory>,
    cache_id: u64,
    /// Held while a segment is read, because the other watches usually find what they need in it.
    reading: tokio::sync::Mutex<()>,
    waiters: Mutex<Waiters>,
}

/// The watches that wait for a segment.
#[derive(Default)]
struct Waiters {
    /// The revisions after which watches want to continue, with the number of those watches.
    since: BTreeMap<Revision, usize>,
    /// Number of revisions in the last segment.
    last_segment_revisions: u64,
}

/// Registers a waiting watch until it is dropped, since the caller may cancel at any time.
struct Waiter<'a>(&'a Mutex<Waiters>, Revision);

impl<'a> Waiter<'a> {
    fn new(waiters: &'a Mutex<Waiters>, since: Revision) -> Self {
        *waiters.lock().since.entry(since).or_default() += 1;
        Self(waiters, since)
    }

    /// Returns the start of the next segment: a little earlier than needed, if other watches wait
    /// there.
    fn start(&self) -> Revision {
        let waiters = self.0.lock();
        let earliest = Revision(self.1.0.saturating_sub(waiters.last_segment_revisions / 2));
        waiters.since.range(earliest..).next().map_or(self.1, |(since, _)| *since)
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        let mut waiters = self.0.lock();
        if let Entry::Occupied(mut count) = waiters.since.entry(self.1) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

impl ReplicaHistory {
    /// Registers a replica with the cache `shared`.
    pub fn new(shared: Arc<WatchHistory>) -> Self {
        let cache_id = shared.next_cache_id.fetch_add(1, Ordering::Relaxed);
        Self { shared, cache_id, reading: tokio::sync::Mutex::new(()), waiters: Mutex::default() }
    }

    /// Evicts the segments of this replica, because no watch is behind any more.
    pub(crate) fn evict(&self) {
        self.shared.evict(self.cache_id);
    }

    /// Returns the slots that limit how many watches load a large revision at the same time.
    pub(crate) fn memory_slots(&self) -> &MemorySlots {
        &self.shared.memory_slots
    }

    /// Returns the node's budget for large revisions in the buffers of live watches.
    pub(crate) fn live_budget(&self) -> &Arc<Semaphore> {
        &self.shared.live_budget
    }

    /// Returns the changes that `filter` accepts of the revisions after `since`, about
    /// `bytes_max` bytes. Cancel safe.
    ///
    /// A separate task reads what is missing. A watch is polled only while its client reads, and
    /// would otherwise block the others that wait for the same segment.
    pub(crate) async fn page(
        self: &Arc<Self>,
        (reader, pool): (&Reader, &Pool),
        filter: &Arc<WatchFilter>,
        since: Revision,
        bytes_max: usize,
    ) -> Result<Page, WatchError> {
        if let Some(segment) = self.find(reader, since)? {
            return Ok(segment.page(filter, since, bytes_max));
        }
        let (mut sender, page) = oneshot::channel();
        let history = self.clone();
        let filter = filter.clone();
        let reader = reader.clone();
        let pool = pool.clone();
        spawn(contain(Box::pin(async move {
            // Send only the page. A watch that is not polled would keep a whole segment in memory.
            let read = async {
                let segment = history.segment(&reader, &pool, since).await?;
                Ok::<_, WatchError>(segment.page(&filter, since, bytes_max))
            };
            tokio::select! {
                page = read => drop(sender.send(page)),
                () = sender.closed() => {}
            }
        })));
        // Only a panic of the task closes the channel.
        page.await.unwrap_or(Err(WatchError::Failed { resume: Revision(since.0 + 1) }))
    }

    /// Returns a segment with the history after `since`. Reads it if no other watch has done so.
    async fn segment(
        &self,
        reader: &Reader,
        pool: &Pool,
        since: Revision,
    ) -> Result<Arc<Segment>, WatchError> {
        let waiter = Waiter::new(&self.waiters, since);
        let _reading = self.reading.lock().await;
        if let Some(segment) = self.find(reader, since)? {
            return Ok(segment);
        }
        let oldest = Revision(reader.compacted().0.saturating_sub(1));
        let start = waiter.start().max(oldest).min(since);
        let shared_segment =
            if start < since { self.read(reader, pool, start).await.ok() } else { None };
        // A segment that begins earlier may be full too soon, or its history may be compacted by
        // now.
        let segment = match shared_segment.filter(|segment| segment.complete_to > since) {
            Some(segment) => segment,
            None => self.read(reader, pool, since).await?,
        };
        self.waiters.lock().last_segment_revisions =
            segment.complete_to.0.saturating_sub(segment.since.0);
        Ok(segment)
    }

    fn find(&self, reader: &Reader, since: Revision) -> Result<Option<Arc<Segment>>, WatchError> {
        let oldest = reader.compacted();
        // `defect!` is true only if a test enables a seeded bug, in which compacted changes are
        // skipped silently.
        if since.0 + 1 < oldest.0 && !holdfast_env::defect!(WATCH_LOSES_COMPACTED) {
            return Err(WatchError::Compacted { oldest });
        }
        Ok(self.shared.find(self.cache_id, epoch_of(reader), since))
    }

    /// Reads a segment of the history after `since`.
    async fn read(
        &self,
        reader: &Reader,
        pool: &Pool,
        since: Revision,
    ) -> Result<Arc<Segment>, WatchError> {
        let mut bulk = None;
        loop {
            if let Some(segment) = self.read_once(reader, pool, since, bulk).await? {
                return Ok(segment);
            }
            // The semaphore is never closed.
            bulk = self.shared.bulk.clone().acquire_owned().await.ok();
        }
    }

    /// Returns `None` if the segment begins with a bulk deletion, and `bulk` has no permit for it.
    async fn read_once(
        &self,
        reader: &Reader,
        pool: &Pool,
        since: Revision,
        bulk: Option<OwnedSemaphorePermit>,
    ) -> Result<Option<Arc<Segment>>, WatchError> {
        let range = reader.range_config().map(|config| tracing::field::display(config.range));
        let reader = reader.clone();
        let shared = self.shared.clone();
        let cache_id = self.cache_id;
        let read = move || {
            let epoch = epoch_of(&reader);
            let upto = reader.point().revision;
            let page = if bulk.is_some() {
                reader.changes(since, upto, shared.segment_bytes_max(), false)?
            } else {
                reader.changes_before_bulk(since, upto, shared.segment_bytes_max())?
            };
            if bulk.is_none() && since < upto && page.complete_to == since {
                return Ok(None);
            }
            let segment = Arc::new(Segment::new(cache_id, epoch, since, page));
            shared.insert(segment.clone());
            Ok::<_, holdfast_kv::Error>(Some(segment))
        };
        let resume = Revision(since.0 + 1);
        match pool.answer(move |_| read()).await {
            Ok(Ok(segment)) => Ok(segment),
            Ok(Err(holdfast_kv::Error::Compacted { oldest })) => {
                Err(WatchError::Compacted { oldest })
            }
            Ok(Err(holdfast_kv::Error::WrongSpan { epoch })) if epoch.0 != 0 => {
                Err(WatchError::Split { epoch })
            }
            Ok(Err(error)) => {
                tracing::warn!(range, %error, "cannot read the range's history for a watch");
                Err(WatchError::Failed { resume })
            }
            Err(error) => {
                tracing::warn!(
                    range,
                    %error,
                    "temporarily cannot read the range's history for a watch"
                );
                Err(WatchError::Failed { resume })
            }
        }
    }
}

/// Returns the epoch at which a watch reads. A segment from after a split lacks half of its events.
fn epoch_of(reader: &Reader) -> RangeEpoch {
    reader.planned_epoch().unwrap_or_default()
}

impl Drop for ReplicaHistory {
    fn drop(&mut self) {
        self.evict();
    }
}
