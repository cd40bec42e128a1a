//! The *hub*, which distributes the changes of one replica to its watches.
//!
//! A watch is *live* while its consumer keeps up. The hub then appends each matching revision to
//! the watch's buffer, its *feed*. Otherwise the watch reads *history*, the old versions in the
//! storage engine. For example:
//!
//! 1. A watch starts at revision 41, and the hub appends 41 to 90 to its feed.
//! 2. The client has stopped reading, and revision 91 does not fit. The hub closes the feed.
//! 3. When the client reads again, it gets 41 to 90 from the feed, and 91 onwards from history.
//! 4. Once the watch has reached the hub's latest revision, it registers a new feed.
//!
//! [`stream`] switches between the two modes. [`lock_waiters`] wakes the requests that wait for
//! locks. A `ReadPoint` is a state of the replica: its revision, log index and clock. To *publish*
//! changes is to pass them to the hub once they are applied.
//!
//! Owns: the watches and their filters, the bounded buffer of each watch.
//! Invariants:
//! * Revisions are delivered in order, whole, and exactly once.
//! * A full buffer loses no event. Only a compaction of history does, which the watch reports
//!   ([`HubItem::Canceled`]).
//! * A buffer may exceed its bound by one revision. All buffers together hold a bounded number of
//!   bytes, plus one revision for each watch whose buffer is empty, so that stalled watches do not
//!   block the others. Events for several watches are stored once.
//! * Large revisions in buffers take a bounded part of the node's memory. Beyond that, their long
//!   values are dropped, and read again on delivery.
//! * A write touches only the watches of its keys. The others progress with the hub's revision.
//! * A progress report never precedes the events that it covers.
//! * Data that was read for a watch is not lost if its caller cancels a poll and polls again.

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

use crate::buffered_events::BufferedEvents;
use crate::error::WatchError;
use crate::history::ReplicaHistory;
use crate::shared::{EventsByKey, SharedRevision};
use index::IntervalTree;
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
enum BufferedItem {
    /// A revision with some matching events, and the bytes that it counts for in the buffer.
    Shared(Arc<SharedRevision>, usize),
    /// The matching events of a revision from history, perhaps without their long values.
    FromHistory(BufferedEvents),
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
    has_high_fanout: AtomicBool,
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
    /// The feeds of the live watches, in an interval tree by key.
    live: IntervalTree,
    next_id: u64,
    watches: usize,
    /// Everything up to here was published.
    point: ReadPoint,
    stopped: bool,
    lock_waiters: LockWaiters,
}

impl Hub {
    /// Creates a hub without watches. Everything up to `point` counts as published.
    pub fn new(limits: WatchLimits, history: ReplicaHistory, point: ReadPoint) -> Arc<Self> {
        let state = Mutex::new(HubState { point, ..HubState::default() });
        let (history, buffered, has_high_fanout) =
            (Arc::new(history), Arc::default(), AtomicBool::default());
        Arc::new(Self { state, limits, history, buffered, items: Arc::default(), has_high_fanout })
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

    /// Whether the last changes were for so many watches that they keep the replica's thread busy
    /// for a while. The next ones usually will, too.
    pub fn has_high_fanout(&self) -> bool {
        self.has_high_fanout.load(Ordering::Relaxed)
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
        self.has_high_fanout.store(reached >= MANY_WATCHES, Ordering::Relaxed);
        state.point = point;
        state.lock_waiters.grant(grants);
    }

    /// Adds a revision to the buffers of the matching watches, and returns their number.
    fn deliver(&self, state: &mut HubState, number: Revision, events: &[Event]) -> usize {
        let mut interested = Vec::new();
        // A bulk deletion goes to every watch, which searches it for its keys when it is read.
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
        let budget = self.history.live_budget();
        let revision = SharedRevision::detached(number, events, previous, &self.buffered, budget);
        let by_key = EventsByKey::new(&revision);
        let mut reached = 0;
        let mut full = Vec::new();
        for feed in interested {
            let revision_ref =
                if has_runs { Some(revision.whole()) } else { by_key.select(&feed.filter) };
            let Some(revision_ref) = revision_ref else { continue };
            // The total already includes the shared copy.
            let fits = self.buffered_bytes() <= self.limits.total_bytes_max;
            if feed.try_push(revision_ref, if fits { self.limits.buffer_bytes_max } else { 0 }) {
                reached += 1;
            } else if !defect!(WATCH_LOSES_WHEN_FULL) {
                // `defect!` is true only if a test enables a seeded bug, in which events are
                // dropped if the buffer is full.
                full.push(feed.clone());
            }
        }
        for feed in full {
            state.live.remove(&feed);
            feed.close(Revision(number.0 - 1));
        }
        reached
    }

    /// Makes live watches continue from history, because the state changed without events: a
    /// snapshot was installed, or a restore suspended the range or raised its revision. The watches
    /// are cancelled if that history is not available.
    pub fn fall_back_to_history(&self, point: ReadPoint) {
        let mut state = self.state.lock();
        // Every live watch is complete up to here, even one that had no event for a long time. It
        // must not continue from its last event, because the history after that may be compacted.
        let complete_to = state.point.revision;
        state.live.drain(&|feed| feed.close(complete_to));
        state.point = point;
        // Callers that wait for a lock read its state again.
        state.lock_waiters = LockWaiters::default();
    }

    /// Ends the watches and the waits for locks that began before the split at `point`. Call it
    /// after the split was applied.
    ///
    /// A watch first delivers what it has in memory, and then ends with [`WatchError::Split`] at a
    /// revision from which both halves can resume. A caller that waits for a lock reads its state
    /// again, and so learns whether the lock has left the range.
    pub fn split(&self, point: ReadPoint) {
        // Each watch compares the range's epoch with its own before it continues. So it also
        // notices a split that came with a snapshot.
        self.fall_back_to_history(point);
        self.history.evict();
    }

    /// Ends all watches.
    pub fn stop(&self) {
        let point = {
            let mut state = self.state.lock();
            state.stopped = true;
            state.point
        };
        self.fall_back_to_history(point);
    }
}
