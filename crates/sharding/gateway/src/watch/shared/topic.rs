//! A *topic*: the state that watches with the same keyspace, keys and options share on one node.
//!
//! Such watches need the same events, so the node fetches them once for all of them.
//!
//! Terms:
//! * A *range* is a shard. A `Part` is a range with the interval of key hashes that a watch covers.
//! * A *feed* is a buffer of one part's recent revisions, and a *reader* is the position of one
//!   watch in one feed.
//! * The *inbox* of a watch lists the feeds that may have something new for it.
//! * A *progress report* tells a watch that it has all events up to a revision. A reader's
//!   `progress_owed` is the revision that a requested report has to reach.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::task::Waker;

use bytes::Bytes;
use holdfast_env::lock::Mutex;
use holdfast_model::{RangeId, Revision};

use super::feed::{Feed, Read, Reader};
use crate::topology::Part;
use crate::types::Point;
use crate::watch::WatchService;
use crate::watch::arm::Filter;

/// Bytes of events that the feeds of a topic keep together for readers that are behind.
const TOPIC_LOG_BYTES_MAX: usize = 16 << 20;
/// The same for one feed.
const FEED_LOG_BYTES_MAX: usize = 2 << 20;
/// Capacity that the queue of a watch keeps while it is empty.
const IDLE_QUEUE_MAX: usize = 16;

/// The keyspace, key interval and options of watches that can share feeds. The flags are those of
/// `key_of`.
pub(super) type TopicKey = (Arc<str>, Bytes, Bytes, [bool; 4]);
/// A range, and a number that is unique in the topic.
pub(super) type FeedId = (RangeId, u64);

/// All that equal watches share.
pub(super) struct Topic {
    pub service: Arc<WatchService>,
    pub keyspace: Arc<str>,
    pub filter: Filter,
    /// Lets one watch at a time open feeds, so that those that arrive with it can join them.
    pub opening: tokio::sync::Semaphore,
    /// Watches and feeds run on any thread. Events are copied outside the lock.
    state: Mutex<State>,
}

/// The feeds and watches of a topic.
#[derive(Default)]
pub(super) struct State {
    pub feeds: BTreeMap<FeedId, Box<Feed>>,
    inboxes: Inboxes,
    last_id: u64,
}

#[derive(Default)]
struct Inboxes {
    by_watch: BTreeMap<u64, Inbox>,
    /// The watches to wake once the lock is released.
    woken: Vec<Waker>,
}

#[derive(Default)]
struct Inbox {
    /// The feeds to poll, round-robin. It has at most one for each range.
    queue: VecDeque<FeedId>,
    waker: Option<Waker>,
}

impl Topic {
    /// Returns the topic of a watch, which is created if the node has none.
    pub fn of(service: &Arc<WatchService>, keyspace: &str, filter: &Filter) -> Arc<Self> {
        let keyspace: Arc<str> = keyspace.into();
        let mut topics = service.sharing.topics.lock();
        let known = topics.entry(key_of(&keyspace, filter)).or_default();
        known.upgrade().unwrap_or_else(|| {
            let (service, filter) = (service.clone(), filter.clone());
            let (opening, state) = (tokio::sync::Semaphore::new(1), Mutex::default());
            let topic = Arc::new(Self { service, keyspace, filter, opening, state });
            *known = Arc::downgrade(&topic);
            topic
        })
    }

    /// Applies `change`, and then wakes the watches that it concerns.
    pub fn with<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let woken = std::mem::take(&mut state.inboxes.woken);
        drop(state);
        woken.into_iter().for_each(Waker::wake);
        result
    }
}

impl Drop for Topic {
    fn drop(&mut self) {
        let key = key_of(&self.keyspace, &self.filter);
        let mut topics = self.service.sharing.topics.lock();
        // Another topic may have replaced it already.
        if topics.get(&key).map(Weak::strong_count) == Some(0) {
            topics.remove(&key);
        }
    }
}

fn key_of(keyspace: &Arc<str>, filter: &Filter) -> TopicKey {
    let Filter { interval, previous, no_puts, no_deletes, needs_leader } = filter.clone();
    (keyspace.clone(), interval.start, interval.end, [previous, no_puts, no_deletes, needs_leader])
}

impl State {
    pub fn add_watch(&mut self) -> u64 {
        self.last_id += 1;
        self.inboxes.by_watch.insert(self.last_id, Inbox::default());
        self.last_id
    }

    /// Removes a watch, and the feeds that only it has read.
    pub fn remove_watch(&mut self, watch: u64) {
        self.inboxes.by_watch.remove(&watch);
        self.feeds.retain(|_, feed| {
            feed.readers.remove(&watch);
            !feed.readers.is_empty()
        });
    }

    /// Adds a feed with its first reader.
    pub fn add_feed(&mut self, feed: Feed, watch: u64, reader: Reader) -> FeedId {
        self.last_id += 1;
        let id = (feed.part.range, self.last_id);
        self.feeds.insert(id, Box::new(feed));
        self.join(id, watch, reader);
        id
    }

    /// Returns the feeds of `part`, the oldest first.
    pub fn feeds_of(&self, part: Part) -> impl Iterator<Item = (FeedId, &Feed)> {
        let of_range = self.feeds.range((part.range, 0)..=(part.range, u64::MAX));
        of_range.filter(move |(_, feed)| feed.part == part).map(|(id, feed)| (*id, &**feed))
    }

    pub fn join(&mut self, id: FeedId, watch: u64, reader: Reader) {
        let feed = self.feeds.get_mut(&id).expect("the feed was found under the same lock");
        let mut reader = Reader { is_queued: false, ..reader };
        self.inboxes.enqueue(id, watch, &mut reader);
        feed.add(watch, reader);
        if let Some(progress_owed) = reader.progress_owed {
            feed.request_progress(progress_owed);
        }
    }

    /// The bytes that one feed may keep for readers that are behind.
    pub fn log_bytes_max(&self) -> usize {
        (TOPIC_LOG_BYTES_MAX / self.feeds.len().max(1)).min(FEED_LOG_BYTES_MAX)
    }

    /// Wakes the readers of a feed for which `concerns` returns true.
    pub fn notify(&mut self, id: FeedId, concerns: fn(&mut Reader) -> bool) {
        let Some(feed) = self.feeds.get_mut(&id) else { return };
        for (watch, reader) in &mut feed.readers {
            if concerns(reader) {
                self.inboxes.enqueue(id, *watch, reader);
            }
        }
    }

    /// Replaces a feed by another one of its range, if their logs have met.
    pub fn merge(&mut self, id: FeedId) -> Option<()> {
        let (feed, bytes_max) = (self.feeds.get(&id)?, self.log_bytes_max());
        let (into, _) = self
            .feeds_of(feed.part)
            .find(|(other, into)| *other != id && into.can_absorb(feed, bytes_max))?;
        let feed = self.feeds.remove(&id)?;
        for (watch, reader) in self.feeds.get_mut(&into)?.absorb(*feed) {
            if let Some(inbox) = self.inboxes.by_watch.get_mut(&watch) {
                inbox.queue.retain(|queued| *queued != id);
            }
            self.join(into, watch, reader);
        }
        Some(())
    }

    /// Requests a progress report for `watch` that reaches at least `point` of `range`.
    pub fn request_progress(&mut self, watch: u64, range: RangeId, point: Point) {
        for (id, feed) in self.feeds.range_mut((range, 0)..=(range, u64::MAX)) {
            let Some(reader) = feed.readers.get_mut(&watch) else { continue };
            // Repeated requests must not postpone the report.
            let progress_owed: Revision = *reader.progress_owed.get_or_insert(point.revision);
            self.inboxes.enqueue(*id, watch, reader);
            if feed.header.revision == point.revision {
                feed.header.clock_ms = feed.header.clock_ms.max(point.clock_ms);
            }
            feed.request_progress(progress_owed);
        }
    }

    /// Queues for `watch` the progress of crowded feeds, which do not report it on their own.
    pub fn collect_progress(&mut self, watch: u64) {
        for (id, feed) in &mut self.feeds {
            if feed.is_crowded()
                && feed.is_healthy()
                && let Some(reader) = feed.readers.get_mut(&watch)
            {
                reader.has_report = true;
                self.inboxes.enqueue(*id, watch, reader);
            }
        }
    }

    /// Returns what is next for `watch`. If there is nothing, `waker` is woken when there may be.
    pub fn read(&mut self, watch: u64, waker: &Waker) -> Option<(Part, Read)> {
        let inbox = self.inboxes.by_watch.get_mut(&watch)?;
        while let Some(id) = inbox.queue.pop_front() {
            let Some(feed) = self.feeds.get_mut(&id) else { continue };
            let Some(read) = feed.read(watch) else {
                feed.readers.entry(watch).and_modify(|reader| reader.is_queued = false);
                continue;
            };
            let part = feed.part;
            if !matches!(read, Read::Left(..)) {
                inbox.queue.push_back(id);
            } else if feed.readers.is_empty() {
                self.feeds.remove(&id);
            }
            return Some((part, read));
        }
        inbox.queue.shrink_to(IDLE_QUEUE_MAX);
        inbox.waker = Some(waker.clone());
        None
    }
}

impl Inboxes {
    fn enqueue(&mut self, id: FeedId, watch: u64, reader: &mut Reader) {
        if !std::mem::replace(&mut reader.is_queued, true)
            && let Some(inbox) = self.by_watch.get_mut(&watch)
        {
            inbox.queue.push_back(id);
            self.woken.extend(inbox.waker.take());
        }
    }
}
