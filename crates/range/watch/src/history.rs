//! History for watches that are behind, read in large parts that many of them share.
//!
//! Tables are sorted by key, so the changes of a few revisions are scattered over all of them:
//! reading a few costs about as much as reading many. So history is read in parts of many pages,
//! and every watch of the replica takes its pages out of them.
//!
//! Owns: the parts of history in memory, for all replicas of a node.
//! Must never know: how a watch delivers its events.
//! Invariants:
//! * A part holds every change of its revisions.
//! * All parts of a node together hold a bounded number of bytes; the least recently used one makes
//!   room. Pages taken out of a part do not keep it in memory.
//! * No part or page holds the long values of a large revision.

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

use crate::error::WatchError;
use crate::filter::WatchFilter;
use crate::memory_slots::MemorySlots;
use crate::outline::Outline;

/// Number of full-sized parts for which there is room.
const PARTS_MIN: usize = 4;
/// Maximum number of parts, however small they are.
const PARTS_MAX: usize = 256;
/// Bookkeeping per event, besides its weight, bytes.
const EVENT_BYTES: usize = size_of::<Event>() + size_of::<Outline>();
/// A filter that accepts at most one in this many events finds them by key.
const SPARSE_SHARE: usize = 16;

/// The parts of history in memory, shared by the watches of all replicas of a node.
pub struct WatchHistory {
    bytes_max: usize,
    /// The most recently used one is at the back. A lock, held for lookups only.
    parts: Mutex<VecDeque<Arc<HistoryPart>>>,
    owners: AtomicU64,
    /// Shared by all watches of the node, like the rest.
    memory_slots: MemorySlots,
    /// Room for large revisions that wait for live watches, a permit for each byte.
    live: Arc<Semaphore>,
    /// One permit, for reading a bulk deletion that is larger than a part.
    bulk: Arc<Semaphore>,
}

impl std::fmt::Debug for WatchHistory {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("WatchHistory").field("bytes", &self.bytes()).finish_non_exhaustive()
    }
}

impl WatchHistory {
    /// Creates room for `bytes_max` bytes of history. Reading a part takes about a quarter of that
    /// in addition, and large revisions that wait for live watches up to half of it.
    pub fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            bytes_max,
            parts: Mutex::default(),
            owners: AtomicU64::new(0),
            memory_slots: MemorySlots::default(),
            live: Arc::new(Semaphore::new(bytes_max / 2)),
            bulk: Arc::new(Semaphore::new(1)),
        })
    }

    /// Bytes of the parts that are held.
    pub fn bytes(&self) -> usize {
        self.parts.lock().iter().map(|part| part.bytes).sum()
    }

    fn part_bytes_max(&self) -> usize {
        self.bytes_max / PARTS_MIN
    }

    /// Returns the part of `owner` that covers most of the history after `since`.
    fn find(&self, owner: u64, epoch: RangeEpoch, since: Revision) -> Option<Arc<HistoryPart>> {
        let mut parts = self.parts.lock();
        let covers = |part: &HistoryPart| {
            (part.owner, part.epoch) == (owner, epoch)
                && (part.since <= since && since < part.complete_to)
        };
        let candidates = parts.iter().enumerate().filter(|(_, part)| covers(part));
        let (at, _) = candidates.max_by_key(|(_, part)| part.complete_to)?;
        let part = parts.remove(at)?;
        parts.push_back(part.clone());
        Some(part)
    }

    fn insert(&self, part: Arc<HistoryPart>) {
        let mut parts = self.parts.lock();
        let is_within = |old: &HistoryPart| {
            old.owner == part.owner
                && part.since <= old.since
                && old.complete_to <= part.complete_to
        };
        parts.retain(|old| !is_within(old));
        parts.push_back(part);
        let mut bytes: usize = parts.iter().map(|part| part.bytes).sum();
        while (bytes > self.bytes_max || parts.len() > PARTS_MAX) && parts.len() > 1 {
            bytes -= parts.pop_front().map_or(0, |part| part.bytes);
        }
    }

    fn forget(&self, owner: u64) {
        self.parts.lock().retain(|part| part.owner != owner);
    }
}

/// The changes of the revisions after `since`, up to `complete_to`.
struct HistoryPart {
    owner: u64,
    /// Epoch of the range's configuration with which it was read.
    epoch: RangeEpoch,
    since: Revision,
    complete_to: Revision,
    revisions: Vec<Outline>,
    /// Every event, sorted by key, as its indexes in `revisions` and in the events of
    /// that revision.
    by_key: Vec<(u32, u32)>,
    /// Whether `by_key` lacks keys, because it has only the first one of a run.
    has_runs: bool,
    bytes: usize,
}

/// Changes that a watch wants, in order.
pub(crate) struct Page {
    pub(crate) revisions: Vec<Outline>,
    /// All of them up to this revision are included.
    pub(crate) complete_to: Revision,
}

impl HistoryPart {
    fn new(owner: u64, epoch: RangeEpoch, since: Revision, page: ChangesPage) -> Self {
        let ChangesPage { revisions, complete_to } = page;
        let is_whole = revisions.is_sorted_by(|a, b| a.revision < b.revision);
        assert!(is_whole, "each revision is in one piece, in order");
        let revisions: Vec<_> = revisions.into_iter().map(Outline::bare).collect();
        let events = (0..).zip(&revisions).map(|(at, outline)| (at, &outline.revision.events));
        let events = events.flat_map(|(at, list)| (0..).zip(list).map(move |(e, _)| (at, e)));
        let mut by_key: Vec<(u32, u32)> = events.collect();
        by_key.sort_by(|a, b| key_at(&revisions, *a).cmp(key_at(&revisions, *b)));
        let bytes = revisions.iter().map(|outline| outline.revision.weight()).sum::<usize>();
        let bytes = bytes + by_key.len() * EVENT_BYTES;
        let has_runs = revisions.iter().any(|outline| outline.revision.has_runs());
        Self { owner, epoch, since, complete_to, revisions, by_key, has_runs, bytes }
    }

    /// Returns the changes that `filter` accepts of the revisions after `since`: about `bytes_max`
    /// bytes, but at least one revision if there is one.
    fn page(&self, filter: &WatchFilter, since: Revision, bytes_max: usize) -> Page {
        let first = self.revisions.partition_point(|outline| outline.revision.revision <= since);
        let left = self.revisions.get(first..).unwrap_or_default();
        let wanted = self.wanted(filter);
        if self.has_runs || wanted.len() > self.by_key.len() / SPARSE_SHARE {
            return self.fill(left.iter(), filter, bytes_max);
        }
        let mut places: Vec<usize> =
            wanted.iter().map(|(revision, _)| *revision as usize).collect();
        places.retain(|place| *place >= first);
        places.sort_unstable();
        places.dedup();
        let sparse = places.iter().filter_map(|place| self.revisions.get(*place));
        self.fill(sparse, filter, bytes_max)
    }

    fn fill<'a>(
        &self,
        candidates: impl Iterator<Item = &'a Outline>,
        filter: &WatchFilter,
        bytes_max: usize,
    ) -> Page {
        let (mut revisions, mut bytes) = (Vec::new(), 0);
        for outline in candidates {
            let Some(cut) = outline.cut(filter) else { continue };
            bytes += cut.revision.weight();
            let complete_to = cut.revision.revision;
            revisions.push(cut.detached());
            if bytes >= bytes_max {
                return Page { revisions, complete_to };
            }
        }
        Page { revisions, complete_to: self.complete_to }
    }

    /// Returns the events whose keys are in the filter's interval.
    fn wanted(&self, filter: &WatchFilter) -> &[(u32, u32)] {
        let key = |place: &(u32, u32)| key_at(&self.revisions, *place);
        let from = self.by_key.partition_point(|place| filter.is_before(key(place)));
        let upto = self.by_key.partition_point(|place| !filter.is_behind(key(place)));
        self.by_key.get(from..upto).unwrap_or_default()
    }
}

fn key_at(revisions: &[Outline], (revision, event): (u32, u32)) -> &[u8] {
    let found = revisions.get(revision as usize);
    let found = found.and_then(|outline| outline.revision.events.get(event as usize));
    found.map_or(&[], |event: &Event| event.entry.key.as_ref())
}

/// The history of one replica.
pub struct ReplicaHistory {
    shared: Arc<WatchHistory>,
    owner: u64,
    /// Held while a part is read: the other watches usually find what they need in that part.
    reading: tokio::sync::Mutex<()>,
    waiters: Mutex<Waiters>,
}

/// The watches that wait for a part.
#[derive(Default)]
struct Waiters {
    /// The revisions after which watches want to continue, with the number of those watches.
    since: BTreeMap<Revision, usize>,
    /// Number of revisions in the last part.
    span: u64,
}

/// One watch that waits, until this is dropped: the caller may give up at any time.
struct Waiter<'a>(&'a Mutex<Waiters>, Revision);

impl<'a> Waiter<'a> {
    fn new(waiters: &'a Mutex<Waiters>, since: Revision) -> Self {
        *waiters.lock().since.entry(since).or_default() += 1;
        Self(waiters, since)
    }

    /// Returns the start of the next part: a little earlier than needed, if other
    /// watches wait there.
    fn start(&self) -> Revision {
        let waiters = self.0.lock();
        let earliest = Revision(self.1.0.saturating_sub(waiters.span / 2));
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
    /// Has no parts yet. They will be among those of `shared`.
    pub fn new(shared: Arc<WatchHistory>) -> Self {
        let owner = shared.owners.fetch_add(1, Ordering::Relaxed);
        Self { shared, owner, reading: tokio::sync::Mutex::new(()), waiters: Mutex::default() }
    }

    /// Drops the parts of this replica, because no watch is behind any more.
    pub(crate) fn forget(&self) {
        self.shared.forget(self.owner);
    }

    /// Returns the slots for which the watch of a large revision waits.
    pub(crate) fn memory_slots(&self) -> &MemorySlots {
        &self.shared.memory_slots
    }

    /// Returns the room for large revisions that wait for live watches of the node.
    pub(crate) fn live_room(&self) -> &Arc<Semaphore> {
        &self.shared.live
    }

    /// Returns the changes that `filter` accepts of the revisions after `since`, about
    /// `bytes_max` bytes. Cancel safe.
    ///
    /// A task reads what is missing: a watch is polled only while its client reads, and others wait
    /// for the same part.
    pub(crate) async fn page(
        self: &Arc<Self>,
        (reader, pool): (&Reader, &Pool),
        filter: &Arc<WatchFilter>,
        since: Revision,
        bytes_max: usize,
    ) -> Result<Page, WatchError> {
        if let Some(part) = self.find(reader, since)? {
            return Ok(part.page(filter, since, bytes_max));
        }
        let (mut answer, page) = oneshot::channel();
        let history = self.clone();
        let filter = filter.clone();
        let reader = reader.clone();
        let pool = pool.clone();
        spawn(contain(Box::pin(async move {
            // Not the part itself: a watch that is not polled would keep it in memory.
            let read = async {
                let part = history.part(&reader, &pool, since).await?;
                Ok::<_, WatchError>(part.page(&filter, since, bytes_max))
            };
            tokio::select! {
                page = read => drop(answer.send(page)),
                () = answer.closed() => {}
            }
        })));
        // Only a panic leaves the watch without an answer.
        page.await.unwrap_or(Err(WatchError::Failed { resume: Revision(since.0 + 1) }))
    }

    /// Returns a part with the history after `since`. Reads it if no other watch has done so.
    async fn part(
        &self,
        reader: &Reader,
        pool: &Pool,
        since: Revision,
    ) -> Result<Arc<HistoryPart>, WatchError> {
        let waiter = Waiter::new(&self.waiters, since);
        let _reading = self.reading.lock().await;
        if let Some(part) = self.find(reader, since)? {
            return Ok(part);
        }
        let oldest = Revision(reader.compacted().0.saturating_sub(1));
        let start = waiter.start().max(oldest).min(since);
        let together = match start < since {
            true => self.read(reader, pool, start).await.ok(),
            false => None,
        };
        // A part that begins earlier may be full too soon, or its history may be compacted by now.
        let part = match together.filter(|part| part.complete_to > since) {
            Some(part) => part,
            None => self.read(reader, pool, since).await?,
        };
        self.waiters.lock().span = part.complete_to.0.saturating_sub(part.since.0);
        Ok(part)
    }

    fn find(
        &self,
        reader: &Reader,
        since: Revision,
    ) -> Result<Option<Arc<HistoryPart>>, WatchError> {
        let oldest = reader.compacted();
        if since.0 + 1 < oldest.0 && !holdfast_env::defect!(WATCH_LOSES_COMPACTED) {
            return Err(WatchError::Compacted { oldest });
        }
        Ok(self.shared.find(self.owner, epoch_of(reader), since))
    }

    /// Reads a part of the history after `since`.
    async fn read(
        &self,
        reader: &Reader,
        pool: &Pool,
        since: Revision,
    ) -> Result<Arc<HistoryPart>, WatchError> {
        let mut bulk = None;
        loop {
            if let Some(part) = self.read_once(reader, pool, since, bulk).await? {
                return Ok(part);
            }
            // The semaphore is never closed.
            bulk = self.shared.bulk.clone().acquire_owned().await.ok();
        }
    }

    /// Returns `None` if the part begins with a bulk deletion, and `bulk` has no permit for it.
    async fn read_once(
        &self,
        reader: &Reader,
        pool: &Pool,
        since: Revision,
        bulk: Option<OwnedSemaphorePermit>,
    ) -> Result<Option<Arc<HistoryPart>>, WatchError> {
        let range = reader.range_config().map(|config| tracing::field::display(config.range));
        let reader = reader.clone();
        let shared = self.shared.clone();
        let owner = self.owner;
        let read = move || {
            let epoch = epoch_of(&reader);
            let upto = reader.point().revision;
            let page = match bulk.is_some() {
                true => reader.changes(since, upto, shared.part_bytes_max(), false)?,
                false => reader.changes_before_bulk(since, upto, shared.part_bytes_max())?,
            };
            if bulk.is_none() && since < upto && page.complete_to == since {
                return Ok(None);
            }
            let part = Arc::new(HistoryPart::new(owner, epoch, since, page));
            shared.insert(part.clone());
            Ok::<_, holdfast_kv::Error>(Some(part))
        };
        let resume = Revision(since.0 + 1);
        match pool.answer(move |_| read()).await {
            Ok(Ok(part)) => Ok(part),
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

/// Returns the epoch at which a watch reads. A part of a later one lacks half of its events.
fn epoch_of(reader: &Reader) -> RangeEpoch {
    reader.planned_epoch().unwrap_or_default()
}

impl Drop for ReplicaHistory {
    fn drop(&mut self) {
        self.forget();
    }
}
