//! Publishing the changes of a replica to its watches.
//!
//! A watch gets live events while its consumer keeps up, and history from the engine while it does
//! not; [`stream`] switches between the two. [`lock_waiters`] passes on the grants of locks.
//!
//! Owns: the watches and their filters, the bounded buffer of each watch.
//! Invariants:
//! * Revisions are delivered in order, whole, and exactly once.
//! * A full buffer ends live delivery for its watch: the events are in the engine, and the watch
//!   reads them there at its own pace. Nothing is lost until history itself is compacted, which the
//!   watch reports ([`HubItem::Canceled`]).
//! * A buffer may exceed its bound by one revision. All of them together hold a bounded number of
//!   bytes, and one revision for each watch whose buffer is empty: watches that are read are not
//!   held up by those that are not. Events that several watches wait for are stored once.
//! * Large revisions that wait take a bounded part of the node's memory. If it has no more room for
//!   them, their long values are read when their watch is next.
//! * A write touches only the watches of its keys. All others progress with the hub's own point.
//! * Progress never runs ahead of delivered events.
//! * What is read for a watch is not lost if its caller stops waiting and asks again.

mod feed;
mod index;
mod lock_waiters;
mod stream;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use holdfast_env::defect;
use holdfast_env::lock::Mutex;
use holdfast_kv::{Event, LockGrant, ReadPoint, RevisionEvents};
use holdfast_model::Revision;

use crate::error::WatchError;
use crate::history::ReplicaHistory;
use crate::outline::Outline;
use crate::shared::{ByKey, SharedRevision};
use index::Index;
use lock_waiters::LockWaiters;

pub use lock_waiters::LockWaiter;
pub use stream::WatchStream;

/// Fan-out from which a change counts as waking many watches.
const MANY_WATCHES: usize = 16;

/// An item that a watch delivers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum HubItem {
    /// The changes of one revision to the watched keys; revisions are never split.
    Events(RevisionEvents),
    /// Everything up to this point was delivered. Sent on request.
    Progress(ReadPoint),
    /// The watch is over.
    Canceled {
        /// First revision that was not delivered: resume there.
        resume: Revision,
        /// The reason.
        reason: WatchError,
    },
}

/// An item that waits to be delivered.
#[derive(Clone)]
enum Waiting {
    /// A revision of which the watch wants some events, and the bytes it counts with.
    Shared(Arc<SharedRevision>, usize),
    /// The events that the watch wants of a revision of history.
    Past(Outline),
    Item(HubItem),
}

/// All watches of one replica.
pub struct Hub {
    /// A lock, since watches begin on other threads than the one that applies; held only for
    /// operations on the index and the buffers.
    state: Mutex<HubState>,
    limits: WatchLimits,
    history: Arc<ReplicaHistory>,
    /// Bytes in all buffers.
    buffered: Arc<AtomicUsize>,
    /// Items in all buffers.
    items: Arc<AtomicUsize>,
    /// Whether the last changes were for many watches.
    wakes_many: AtomicBool,
}

/// Limits for the watches of one replica.
#[derive(Clone, Copy, Debug)]
pub struct WatchLimits {
    /// Events buffered for one watch, bytes; the last revision may exceed it.
    pub buffer_bytes_max: usize,
    /// Events buffered for all watches, bytes.
    pub total_bytes_max: usize,
}

#[derive(Default)]
struct HubState {
    live: Index,
    next_id: u64,
    watches: usize,
    /// Everything up to here was published.
    point: ReadPoint,
    stopped: bool,
    lock_waiters: LockWaiters,
}

impl Hub {
    /// Has no watches yet; everything up to `point` counts as published.
    pub fn new(limits: WatchLimits, history: ReplicaHistory, point: ReadPoint) -> Arc<Self> {
        let state = Mutex::new(HubState { point, ..HubState::default() });
        let (history, buffered, wakes_many) =
            (Arc::new(history), Arc::default(), AtomicBool::default());
        Arc::new(Self { state, limits, history, buffered, items: Arc::default(), wakes_many })
    }

    /// Bytes of events that wait for their watchers.
    pub fn buffered_bytes(&self) -> usize {
        self.buffered.load(Ordering::Relaxed)
    }

    /// Whether there are watches or waiters for locks.
    pub fn is_watched(&self) -> bool {
        let state = self.state.lock();
        state.watches > 0 || !state.lock_waiters.is_empty()
    }

    /// Whether the last changes were for so many watches that the reactor is busy with them for a
    /// while. The next ones will usually be, too.
    pub fn wakes_many(&self) -> bool {
        self.wakes_many.load(Ordering::Relaxed)
    }

    /// Publishes the events of an apply, in order of revision, and its lock grants. Never waits.
    pub fn publish(&self, events: &[Event], grants: Vec<LockGrant>, point: ReadPoint) {
        let mut state = self.state.lock();
        let mut reached = 0;
        if state.live.count() > 0 {
            for (number, events) in Event::by_revision(events) {
                reached += self.deliver(&mut state, number, events);
            }
        }
        self.wakes_many.store(reached >= MANY_WATCHES, Ordering::Relaxed);
        state.point = point;
        state.lock_waiters.grant(grants);
    }

    /// Adds a revision to the buffers of the watches that want it; returns their number.
    fn deliver(&self, state: &mut HubState, number: Revision, events: &[Event]) -> usize {
        let mut interested = Vec::new();
        // Each watch searches the runs for its keys when it is read.
        let has_runs = events.iter().any(|event| event.run.is_some());
        if has_runs {
            state.live.all(&mut interested);
        } else if let [event] = events {
            state.live.find(&[&event.entry.key], &mut interested);
        } else {
            let mut keys: Vec<_> = events.iter().map(|event| &*event.entry.key).collect();
            keys.sort_unstable();
            state.live.find(&keys, &mut interested);
        }
        interested.retain(|feed| number >= feed.from);
        if interested.is_empty() {
            return 0;
        }
        let previous = interested.iter().any(|feed| feed.filter.previous);
        let room = self.history.live_room();
        let revision = SharedRevision::detached(number, events, previous, &self.buffered, room);
        let by_key = ByKey::new(&revision);
        let mut reached = 0;
        let mut full = Vec::new();
        for feed in interested {
            let share = if has_runs { Some(revision.whole()) } else { by_key.share(&feed.filter) };
            let Some(share) = share else { continue };
            // The total already includes the shared copy.
            let fits = self.buffered_bytes() <= self.limits.total_bytes_max;
            if feed.offer(share, if fits { self.limits.buffer_bytes_max } else { 0 }) {
                reached += 1;
            } else if !defect!(WATCH_LOSES_WHEN_FULL) {
                full.push(feed.clone());
            }
        }
        for feed in full {
            state.live.remove(&feed);
            feed.close(Revision(number.0 - 1));
        }
        reached
    }

    /// Makes live watches go on from history, because the state jumped: a snapshot was installed,
    /// or the range was suspended or advanced. They end if that history is not available.
    pub fn jumped(&self, point: ReadPoint) {
        let mut state = self.state.lock();
        // Every live watch is complete up to here, even one that had no event for long. It must not
        // go on from its last event: the history after that may be compacted.
        let complete_to = state.point.revision;
        state.live.drain(&|feed| feed.close(complete_to));
        state.point = point;
        // Callers that wait for a lock look at its state again.
        state.lock_waiters = LockWaiters::default();
    }

    /// Ends the watches and the waits for locks that began before the split at `point`. Call it
    /// after the split was applied.
    ///
    /// A watch first delivers what it has in memory, and then ends with [`WatchError::Split`] at a
    /// revision from which both halves can resume. A caller that waits for a lock looks at its
    /// state again, and so learns whether the lock has left the range.
    pub fn split(&self, point: ReadPoint) {
        // Each watch compares the range's epoch with its own before it continues. So it also
        // notices a split that came with a snapshot.
        self.jumped(point);
        self.history.forget();
    }

    /// Ends all watches.
    pub fn stop(&self) {
        let point = {
            let mut state = self.state.lock();
            state.stopped = true;
            state.point
        };
        self.jumped(point);
    }
}
