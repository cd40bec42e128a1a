//! The queue of the watches of a stream that may have an item.
//!
//! Each watch is polled with its own waker, which appends its ID. Idle watches therefore cost the
//! stream nothing. Unlike a `SelectAll`, this allocates nothing for an item, and leaves the watches
//! in their map, from which a canceled one is freed at once.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Wake, Waker};

use futures_util::task::AtomicWaker;
use holdfast_env::lock::Mutex;

/// The IDs of the woken watches. Each watch has at most one entry.
#[derive(Default)]
pub(super) struct Woken {
    /// A lock, since other threads wake watches.
    ids: Mutex<VecDeque<i64>>,
    stream: AtomicWaker,
}

/// The waker of one watch.
pub(super) struct WatchWaker {
    entry: Arc<Entry>,
    waker: Waker,
}

struct Entry {
    id: i64,
    is_queued: AtomicBool,
    woken: Arc<Woken>,
}

impl Woken {
    /// Returns the waker for the watch `id`.
    pub fn waker(self: &Arc<Self>, id: i64) -> WatchWaker {
        let entry = Arc::new(Entry { id, is_queued: AtomicBool::new(false), woken: self.clone() });
        WatchWaker { waker: entry.clone().into(), entry }
    }

    /// Has the task of `context` woken with the next watch. Call it before [`Woken::pop`].
    pub fn register(&self, context: &Context<'_>) {
        self.stream.register(context.waker());
    }

    /// Returns the watch that has waited longest. It may have ended since.
    pub fn pop(&self) -> Option<i64> {
        self.ids.lock().pop_front()
    }
}

impl WatchWaker {
    /// Returns the context for polling the watch after it has left the queue.
    pub fn context(&self) -> Context<'_> {
        self.entry.is_queued.swap(false, Ordering::AcqRel);
        Context::from_waker(&self.waker)
    }

    /// Puts the watch at the end of the queue, without waking the stream.
    pub fn enqueue(&self) {
        self.entry.enqueue();
    }
}

impl Entry {
    fn enqueue(&self) {
        if !self.is_queued.swap(true, Ordering::AcqRel) {
            self.woken.ids.lock().push_back(self.id);
        }
    }
}

impl Wake for Entry {
    fn wake(self: Arc<Self>) {
        self.enqueue();
        self.woken.stream.wake();
    }
}
