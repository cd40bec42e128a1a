//! A queue of the members of a set that have been woken, for one task that polls them all.
//!
//! Each member is polled with a waker of its own, which appends the member's key to the queue and
//! wakes the task. Idle members therefore cost the task nothing. Unlike `SelectAll` of `futures`,
//! this allocates nothing per item, and the caller keeps the members and can drop one at any time.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Wake, Waker};

use futures_util::task::AtomicWaker;
use holdfast_env::lock::Mutex;

/// The keys of the woken members, oldest first. Each member has at most one entry.
pub struct ReadyQueue<K>(Arc<Queue<K>>);

/// The waker of one member of a [`ReadyQueue`].
pub struct ReadyWaker<K> {
    entry: Arc<Entry<K>>,
    /// Wakes `entry`.
    waker: Waker,
}

struct Queue<K> {
    /// A lock, since any thread may wake a member.
    keys: Mutex<VecDeque<K>>,
    task: AtomicWaker,
}

struct Entry<K> {
    key: K,
    is_queued: AtomicBool,
    /// Weak, so that a waker that outlives the queue does not keep its task in memory.
    queue: Weak<Queue<K>>,
}

impl<K: Copy + Send + Sync + 'static> ReadyQueue<K> {
    /// Returns the waker for the member `key`, which is not queued yet.
    pub fn waker(&self, key: K) -> ReadyWaker<K> {
        let queue = Arc::downgrade(&self.0);
        let entry = Arc::new(Entry { key, is_queued: AtomicBool::new(false), queue });
        ReadyWaker { waker: entry.clone().into(), entry }
    }

    /// Wakes the task of `context` when a member is woken. Call it before [`ReadyQueue::pop`].
    pub fn register(&self, context: &Context<'_>) {
        self.0.task.register(context.waker());
    }

    /// Returns the number of queued members.
    pub fn queued(&self) -> usize {
        self.0.keys.lock().len()
    }

    /// Removes the member that has waited longest. The caller may have dropped it meanwhile.
    pub fn pop(&self) -> Option<K> {
        self.0.keys.lock().pop_front()
    }

    /// Appends `member` unless it is queued already. This does not wake the task.
    pub fn push(&self, member: &ReadyWaker<K>) {
        member.entry.enter(&self.0);
    }
}

impl<K> Default for ReadyQueue<K> {
    fn default() -> Self {
        Self(Arc::new(Queue { keys: Mutex::default(), task: AtomicWaker::new() }))
    }
}

impl<K> ReadyWaker<K> {
    /// Returns the context for polling the member. Call it after every [`ReadyQueue::pop`] of the
    /// member: only then can the member be queued again.
    pub fn context(&self) -> Context<'_> {
        // A swap, so that the member sees what was done before a wake-up that found it queued.
        self.entry.is_queued.swap(false, Ordering::AcqRel);
        Context::from_waker(&self.waker)
    }
}

impl<K: Copy> Entry<K> {
    /// Appends the key to `queue`; returns false if it was there already.
    fn enter(&self, queue: &Queue<K>) -> bool {
        let is_new = !self.is_queued.swap(true, Ordering::AcqRel);
        if is_new {
            queue.keys.lock().push_back(self.key);
        }
        is_new
    }
}

impl<K: Copy> Wake for Entry<K> {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        if let Some(queue) = self.queue.upgrade()
            && self.enter(&queue)
        {
            queue.task.wake();
        }
    }
}
