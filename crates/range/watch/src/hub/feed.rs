//! A *feed*: the bounded buffer through which the hub, which publishes a replica's changes, passes
//! new events to one watch.
//!
//! The hub never waits. If the buffer is full, the hub closes it, and the watch catches up from the
//! history in the storage engine.
//!
//! Unlike a channel, it allocates no slots before the first event: most watches are idle.
//!
//! Each item in the buffer is a progress report, or a reference to the events of one revision,
//! which all watches share without copying.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use holdfast_env::lock::{Mutex, MutexGuard};
use holdfast_kv::ReadPoint;
use holdfast_model::Revision;

use super::{BufferedItem, HubItem};
use crate::filter::WatchFilter;
use crate::shared::RevisionRef;

/// Items that may wait in one buffer, in addition to the bound in bytes.
const ITEMS_MAX: usize = 4_096;
/// The same for all buffers of a replica. Shared events count once, but take a slot in each buffer.
const ITEMS_TOTAL_MAX: usize = 1 << 19;
/// Slots that an empty buffer keeps.
const IDLE_SLOTS_MAX: usize = 4;

/// The buffer and filter of one watch, shared by the hub and the watch's stream.
pub(super) struct Feed {
    /// Unique among the feeds of a hub.
    pub(super) id: u64,
    pub(super) filter: Arc<WatchFilter>,
    /// Revisions below this one were delivered from history.
    pub(super) from: Revision,
    /// A lock, since a watch is read on another thread than the one that applies entries. It is
    /// taken after the lock of the hub.
    buffer: Mutex<Buffer>,
    /// Items in all buffers of the hub.
    items_total: Arc<AtomicUsize>,
}

#[derive(Default)]
struct Buffer {
    /// Revisions and progress reports that the watch has not taken yet.
    items: VecDeque<BufferedItem>,
    bytes: usize,
    waker: Option<Waker>,
    /// Set when the feed is closed: everything up to this revision has been added.
    complete_to: Option<Revision>,
}

impl Feed {
    pub(super) fn new(
        id: u64,
        filter: Arc<WatchFilter>,
        from: Revision,
        items_total: Arc<AtomicUsize>,
    ) -> Arc<Self> {
        Arc::new(Self { id, filter, from, buffer: Mutex::default(), items_total })
    }

    /// Adds a revision, unless the buffer is full or has more than `bytes_max` bytes already.
    /// Returns whether it did. A buffer without events accepts any revision.
    ///
    /// The size of the new revision does not count. Otherwise a deletion of many keys would close
    /// every feed that is not empty, and each of those watches would read the revision again.
    pub(super) fn try_push(&self, revision_ref: RevisionRef, bytes_max: usize) -> bool {
        let mut buffer = self.buffer.lock();
        assert!(buffer.complete_to.is_none(), "no revision follows a gap in a feed");
        let is_full = buffer.bytes > bytes_max
            || buffer.items.len() >= ITEMS_MAX
            || self.items_total.load(Ordering::Relaxed) >= ITEMS_TOTAL_MAX;
        if is_full && buffer.bytes != 0 {
            return false;
        }
        buffer.bytes += revision_ref.bytes;
        self.push(buffer, BufferedItem::Shared(revision_ref.revision, revision_ref.bytes));
        true
    }

    /// Adds a progress report (everything up to `point` was delivered), or updates one that no
    /// event follows. Returns false if the feed is closed.
    pub(super) fn push_progress(&self, point: ReadPoint) -> bool {
        let mut buffer = self.buffer.lock();
        if buffer.complete_to.is_some() {
            return false;
        }
        match buffer.items.back_mut() {
            Some(BufferedItem::Item(HubItem::Progress(last))) => *last = point,
            _ => self.push(buffer, BufferedItem::Item(HubItem::Progress(point))),
        }
        true
    }

    /// Closes the feed. All events up to `complete_to` must have been added.
    pub(super) fn close(&self, complete_to: Revision) {
        let mut buffer = self.buffer.lock();
        buffer.complete_to = Some(complete_to);
        wake(buffer);
    }

    /// Takes the next item.
    ///
    /// # Errors
    /// The feed is closed, and everything up to the returned revision has been taken.
    pub(super) fn poll_take(&self, context: &Context<'_>) -> Poll<Result<BufferedItem, Revision>> {
        let mut buffer = self.buffer.lock();
        if let Some(pending) = buffer.items.pop_front() {
            self.items_total.fetch_sub(1, Ordering::Relaxed);
            if let BufferedItem::Shared(_, bytes) = &pending {
                buffer.bytes -= bytes;
            }
            return Poll::Ready(Ok(pending));
        }
        if let Some(complete_to) = buffer.complete_to {
            return Poll::Ready(Err(complete_to));
        }
        buffer.items.shrink_to(IDLE_SLOTS_MAX);
        buffer.waker = Some(context.waker().clone());
        Poll::Pending
    }

    /// Returns the revision up to which everything has been taken, in a hub that is at `published`;
    /// `None` if an item waits.
    pub(super) fn taken_to(&self, published: Revision) -> Option<Revision> {
        let buffer = self.buffer.lock();
        buffer.items.is_empty().then(|| buffer.complete_to.unwrap_or(published))
    }

    fn push(&self, mut buffer: MutexGuard<'_, Buffer>, pending: BufferedItem) {
        self.items_total.fetch_add(1, Ordering::Relaxed);
        buffer.items.push_back(pending);
        wake(buffer);
    }
}

impl Drop for Feed {
    fn drop(&mut self) {
        self.items_total.fetch_sub(self.buffer.lock().items.len(), Ordering::Relaxed);
    }
}

/// Unlocks the buffer and wakes its watch.
fn wake(mut buffer: MutexGuard<'_, Buffer>) {
    let waker = buffer.waker.take();
    drop(buffer);
    if let Some(waker) = waker {
        waker.wake();
    }
}
