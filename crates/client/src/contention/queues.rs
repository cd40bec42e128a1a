//! The queues in which the calls of one client wait for their *turn* at a contended key.
//!
//! A call that keeps its turn for too long is *overtaken*: it continues, and the turn passes to the
//! first waiter. The others keep waiting, so a stalled call adds one competitor and not all.
//!
//! Calls that only read the key do not compete. A queue whose calls keep succeeding without writing
//! its key therefore *opens*: all its calls run at once, until the next conflict.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_runtime::{Deadline, timeout};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::client::Client;

/// A window below this causes no pause, and is not worth remembering.
pub(super) const WINDOW_MIN: Duration = Duration::from_millis(1);
/// With less, the old calls of a hundred clients retry so often that the conflicts keep all CPUs
/// busy, and all other calls become old too.
const WINDOW_MAX: Duration = Duration::from_secs(4);
/// Time after which a call that keeps its turn is overtaken.
const TURN_MAX: Duration = Duration::from_secs(1);
/// Time for which a queue without calls remembers its window.
const IDLE_MAX: Duration = Duration::from_secs(2);
/// Number of calls in a row that succeed without writing the key, after which its queue opens.
const READERS_MAX: u32 = 4;
/// Number of queues above which those without calls are not kept.
const QUEUES_MAX: usize = 1_024;

/// A keyspace and a key.
type Name = (Arc<str>, Bytes);

/// The queues of a client and its clones, which may be in different threads.
#[derive(Debug, Default)]
pub(crate) struct Queues(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    queues: BTreeMap<Name, Queue>,
    next_id: u64,
    /// The time of the next removal of expired queues.
    sweep: Option<Deadline>,
}

#[derive(Debug)]
struct Queue {
    /// The number of tickets, including those of overtaken and nested calls.
    tickets: usize,
    /// The id of the ticket whose turn it is.
    holder: Option<u64>,
    /// The waiting tickets by their ids, which grow in the order of arrival.
    waiters: BTreeMap<u64, oneshot::Sender<()>>,
    /// [`TURN_MAX`] after the current turn began.
    turn_end: Deadline,
    /// The upper bound of the pause before a run.
    window: Duration,
    /// The number of calls in a row that have succeeded without writing the key.
    readers: u32,
    /// The end of the queue if it has no tickets.
    expiry: Deadline,
}

/// A call's membership in a queue. Dropping it passes the turn on.
#[derive(Debug)]
pub(super) struct QueueTicket {
    client: Client,
    name: Name,
    id: u64,
}

impl QueueTicket {
    /// Joins the queue of `key` after a conflict, and creates or closes it if necessary.
    pub(super) fn new(client: &Client, key: &[u8]) -> Self {
        let mut table = client.inner.queues.0.lock();
        table.sweep();
        let ticket = table.issue(client, (client.keyspace.clone(), Bytes::copy_from_slice(key)));
        table.queues.entry(ticket.name.clone()).and_modify(|queue| queue.readers = 0);
        ticket
    }

    /// Joins the queue of the first of `keys` that has one.
    pub(super) fn if_contended(client: &Client, keys: &[Bytes]) -> Option<Self> {
        let mut table = client.inner.queues.0.lock();
        if table.queues.is_empty() {
            return None;
        }
        table.sweep();
        let mut names = keys.iter().map(|key| (client.keyspace.clone(), key.clone()));
        let is_contended = |queue: &Queue| queue.is_live() && !queue.is_open();
        let name = names.find(|name| table.queues.get(name).is_some_and(is_contended))?;
        Some(table.issue(client, name))
    }

    /// Waits for the turn. A waiter with a short time limit has less `patience` with each holder.
    pub(super) async fn wait(&self, patience: Duration) {
        let turn_max = patience.clamp(WINDOW_MIN, TURN_MAX);
        let (grant, mut granted) = oneshot::channel();
        self.with_queue(|queue| queue.waiters.insert(self.id, grant));
        loop {
            let left = self.with_queue(|queue| {
                let is_due = queue.holder.is_none() || queue.turn_age() >= turn_max;
                if is_due && queue.waiters.contains_key(&self.id) {
                    queue.advance();
                }
                turn_max.saturating_sub(queue.turn_age())
            });
            if timeout(left, &mut granted).await.is_ok() {
                return;
            }
        }
    }

    pub(super) fn key(&self) -> &Bytes {
        &self.name.1
    }

    pub(super) fn window(&self) -> Duration {
        self.with_queue(|queue| queue.window)
    }

    /// Records the conflict of a run that took `run`.
    pub(super) fn widen_window(&self, run: Duration) {
        self.with_queue(|queue| queue.window = (2 * queue.window).max(run).min(WINDOW_MAX));
    }

    /// Records the success of a call, which `has_written` the key or not.
    pub(super) fn record_success(&self, has_written: bool) {
        self.with_queue(|queue| {
            queue.window /= 2;
            queue.readers = if has_written { 0 } else { READERS_MAX.min(queue.readers + 1) };
            while queue.is_open() && !queue.waiters.is_empty() {
                queue.advance();
            }
        });
    }

    fn with_queue<T: Default>(&self, access: impl FnOnce(&mut Queue) -> T) -> T {
        // A queue with a ticket is never removed.
        let mut table = self.client.inner.queues.0.lock();
        table.queues.get_mut(&self.name).map(access).unwrap_or_default()
    }
}

impl Drop for QueueTicket {
    fn drop(&mut self) {
        let queues = &mut self.client.inner.queues.0.lock().queues;
        let is_full = queues.len() > QUEUES_MAX;
        let Some(queue) = queues.get_mut(&self.name) else { return };
        queue.tickets -= 1;
        queue.expiry = Deadline::after(IDLE_MAX);
        queue.waiters.remove(&self.id);
        if queue.holder == Some(self.id) {
            queue.advance();
        }
        if queue.tickets == 0 && (is_full || queue.window < WINDOW_MIN) {
            queues.remove(&self.name);
        }
    }
}

impl Table {
    fn issue(&mut self, client: &Client, name: Name) -> QueueTicket {
        let queue = self.queues.entry(name.clone()).or_insert_with(Queue::new);
        if !queue.is_live() {
            *queue = Queue::new();
        }
        queue.tickets += 1;
        self.next_id += 1;
        QueueTicket { client: client.clone(), name, id: self.next_id }
    }

    /// Removes the expired queues, at most once per [`IDLE_MAX`].
    fn sweep(&mut self) {
        if self.sweep.is_none_or(Deadline::has_passed) {
            self.queues.retain(|_, queue| queue.is_live());
            self.sweep = Some(Deadline::after(IDLE_MAX));
        }
    }
}

impl Queue {
    fn new() -> Self {
        let (window, expiry) = (Duration::ZERO, Deadline::after(IDLE_MAX));
        let turn_end = Deadline::after(TURN_MAX);
        let waiters = BTreeMap::new();
        Self { tickets: 0, holder: None, waiters, turn_end, window, readers: 0, expiry }
    }

    fn is_open(&self) -> bool {
        self.readers == READERS_MAX
    }

    fn is_live(&self) -> bool {
        self.tickets > 0 || !self.expiry.has_passed()
    }

    /// Returns for how long the current turn has lasted, up to [`TURN_MAX`].
    fn turn_age(&self) -> Duration {
        TURN_MAX.saturating_sub(self.turn_end.remaining())
    }

    /// Passes the turn to the first waiter.
    fn advance(&mut self) {
        self.turn_end = Deadline::after(TURN_MAX);
        self.holder = self.waiters.pop_first().map(|(id, grant)| {
            // A waiter that was cancelled passes the turn on when its ticket is dropped.
            let _ = grant.send(());
            id
        });
    }
}
