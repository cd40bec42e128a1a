//! A *topic*: the state that watches with the same keyspace, keys and options share on one node.
//!
//! Such watches need the same events, so the node fetches them once for all of them.
//!
//! Terms:
//! * A *buffer* holds the recent revisions of one range (shard), and a *reader* is the position of
//!   one watch in one buffer.
//! * The *inbox* of a watch lists the buffers that may have something new for it.
//! * A *progress report* tells a watch that it has all events up to a revision. A reader's
//!   `requested_progress` is the revision that a requested report has to reach.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Weak};
use std::task::Waker;

use bytes::Bytes;
use holdfast_env::lock::Mutex;
use holdfast_model::{RangeId, Revision};

use super::event_buffer::{EventBuffer, ReadResult, Reader};
use crate::topology::RangeSpan;
use crate::types::HistoryPoint;
use crate::watch::WatchService;
use crate::watch::range_watcher::Filter;

/// Bytes of events that the buffers of a topic keep together for readers that are behind.
const TOPIC_LOG_BYTES_MAX: usize = 16 << 20;
/// The same for one buffer.
const BUFFER_LOG_BYTES_MAX: usize = 2 << 20;
/// Capacity that the queue of a watch keeps while it is empty.
const IDLE_QUEUE_MAX: usize = 16;

/// The keyspace, key interval and options of watches that can share buffers. The flags are those of
/// `key_of`.
pub(super) type TopicKey = (Arc<str>, Bytes, Bytes, [bool; 4]);
/// A range, and a number that is unique in the topic.
pub(super) type BufferId = (RangeId, u64);

/// All that equal watches share.
pub(super) struct Topic {
    pub service: Arc<WatchService>,
    pub keyspace: Arc<str>,
    pub filter: Filter,
    /// Lets one watch at a time open buffers, so that those that arrive with it can join them.
    pub opening: tokio::sync::Semaphore,
    /// Watches and buffers run on any thread. Events are copied outside the lock.
    state: Mutex<TopicState>,
}

/// The buffers and watches of a topic.
#[derive(Default)]
pub(super) struct TopicState {
    pub buffers: BTreeMap<BufferId, Box<EventBuffer>>,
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
    /// The buffers to poll, round-robin. It has at most one for each range.
    queue: VecDeque<BufferId>,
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
    pub fn with<T>(&self, change: impl FnOnce(&mut TopicState) -> T) -> T {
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

impl TopicState {
    pub fn add_watch(&mut self) -> u64 {
        self.last_id += 1;
        self.inboxes.by_watch.insert(self.last_id, Inbox::default());
        self.last_id
    }

    /// Removes a watch, and the buffers that only it has read.
    pub fn remove_watch(&mut self, watch: u64) {
        self.inboxes.by_watch.remove(&watch);
        self.buffers.retain(|_, buffer| {
            buffer.readers.remove(&watch);
            !buffer.readers.is_empty()
        });
    }

    /// Adds a buffer with its first reader.
    pub fn add_buffer(&mut self, buffer: EventBuffer, watch: u64, reader: Reader) -> BufferId {
        self.last_id += 1;
        let id = (buffer.range_span.range, self.last_id);
        self.buffers.insert(id, Box::new(buffer));
        self.join(id, watch, reader);
        id
    }

    /// Returns the buffers of `range_span`, the oldest first.
    pub fn buffers_of(
        &self,
        range_span: RangeSpan,
    ) -> impl Iterator<Item = (BufferId, &EventBuffer)> {
        let of_range = self.buffers.range((range_span.range, 0)..=(range_span.range, u64::MAX));
        of_range
            .filter(move |(_, buffer)| buffer.range_span == range_span)
            .map(|(id, buffer)| (*id, &**buffer))
    }

    pub fn join(&mut self, id: BufferId, watch: u64, reader: Reader) {
        let buffer = self.buffers.get_mut(&id).expect("the feed was found under the same lock");
        let mut reader = Reader { is_queued: false, ..reader };
        self.inboxes.enqueue(id, watch, &mut reader);
        buffer.add(watch, reader);
        if let Some(requested_progress) = reader.requested_progress {
            buffer.request_progress(requested_progress);
        }
    }

    /// The bytes that one buffer may keep for readers that are behind.
    pub fn log_bytes_max(&self) -> usize {
        (TOPIC_LOG_BYTES_MAX / self.buffers.len().max(1)).min(BUFFER_LOG_BYTES_MAX)
    }

    /// Wakes the readers of a buffer for which `concerns` returns true.
    pub fn notify(&mut self, id: BufferId, concerns: fn(&mut Reader) -> bool) {
        let Some(buffer) = self.buffers.get_mut(&id) else { return };
        for (watch, reader) in &mut buffer.readers {
            if concerns(reader) {
                self.inboxes.enqueue(id, *watch, reader);
            }
        }
    }

    /// Replaces a buffer by another one of its range, if their logs have met.
    pub fn merge(&mut self, id: BufferId) -> Option<()> {
        let (buffer, bytes_max) = (self.buffers.get(&id)?, self.log_bytes_max());
        let (into, _) = self
            .buffers_of(buffer.range_span)
            .find(|(other, into)| *other != id && into.can_absorb(buffer, bytes_max))?;
        let buffer = self.buffers.remove(&id)?;
        for (watch, reader) in self.buffers.get_mut(&into)?.absorb(*buffer) {
            if let Some(inbox) = self.inboxes.by_watch.get_mut(&watch) {
                inbox.queue.retain(|queued| *queued != id);
            }
            self.join(into, watch, reader);
        }
        Some(())
    }

    /// Requests a progress report for `watch` that reaches at least `point` of `range`.
    pub fn request_progress(&mut self, watch: u64, range: RangeId, point: HistoryPoint) {
        for (id, buffer) in self.buffers.range_mut((range, 0)..=(range, u64::MAX)) {
            let Some(reader) = buffer.readers.get_mut(&watch) else { continue };
            // Repeated requests must not postpone the report.
            let requested_progress: Revision =
                *reader.requested_progress.get_or_insert(point.revision);
            self.inboxes.enqueue(*id, watch, reader);
            if buffer.header.revision == point.revision {
                buffer.header.clock_ms = buffer.header.clock_ms.max(point.clock_ms);
            }
            buffer.request_progress(requested_progress);
        }
    }

    /// Queues for `watch` the progress of buffers with many readers, which do not report it on
    /// their own.
    pub fn collect_progress(&mut self, watch: u64) {
        for (id, buffer) in &mut self.buffers {
            if buffer.has_many_readers()
                && buffer.is_healthy()
                && let Some(reader) = buffer.readers.get_mut(&watch)
            {
                reader.has_report = true;
                self.inboxes.enqueue(*id, watch, reader);
            }
        }
    }

    /// Returns what is next for `watch`. If there is nothing, `waker` is woken when there may be.
    pub fn read(&mut self, watch: u64, waker: &Waker) -> Option<(RangeSpan, ReadResult)> {
        let inbox = self.inboxes.by_watch.get_mut(&watch)?;
        while let Some(id) = inbox.queue.pop_front() {
            let Some(buffer) = self.buffers.get_mut(&id) else { continue };
            let Some(read) = buffer.read(watch) else {
                buffer.readers.entry(watch).and_modify(|reader| reader.is_queued = false);
                continue;
            };
            let range_span = buffer.range_span;
            if !matches!(read, ReadResult::Left(..)) {
                inbox.queue.push_back(id);
            } else if buffer.readers.is_empty() {
                self.buffers.remove(&id);
            }
            return Some((range_span, read));
        }
        inbox.queue.shrink_to(IDLE_QUEUE_MAX);
        inbox.waker = Some(waker.clone());
        None
    }
}

impl Inboxes {
    fn enqueue(&mut self, id: BufferId, watch: u64, reader: &mut Reader) {
        if !std::mem::replace(&mut reader.is_queued, true)
            && let Some(inbox) = self.by_watch.get_mut(&watch)
        {
            inbox.queue.push_back(id);
            self.woken.extend(inbox.waker.take());
        }
    }
}
