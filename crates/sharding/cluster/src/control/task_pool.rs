//! The tasks of a control loop that works on many ranges or keyspaces at once.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};

/// Concurrent tasks with results of type `T`, at most one per key. A task that hangs delays only
/// its own key.
///
/// The tasks are not spawned. They make progress only during [`TaskPool::drive`], and are cancelled
/// when the pool is dropped.
pub(crate) struct TaskPool<K, T = ()> {
    tasks: FuturesUnordered<BoxFuture<'static, (K, T)>>,
    keys: BTreeSet<K>,
}

impl<K: Copy + Ord + Send + 'static, T> TaskPool<K, T> {
    pub(crate) fn new() -> Self {
        Self { tasks: FuturesUnordered::new(), keys: BTreeSet::new() }
    }

    /// Returns the keys whose tasks have not finished.
    pub(crate) fn running(&self) -> &BTreeSet<K> {
        &self.keys
    }

    /// Adds a task.
    ///
    /// # Panics
    /// If `key` has a running task.
    pub(crate) fn start(&mut self, key: K, task: impl Future<Output = T> + Send + 'static) {
        assert!(self.keys.insert(key), "a key has at most one task at a time");
        self.tasks.push(Box::pin(task.map(move |result| (key, result))));
    }

    /// Polls the tasks, and passes each result to `on_result`. Never returns. Cancel safe.
    pub(crate) async fn drive(&mut self, mut on_result: impl FnMut(T)) {
        while let Some((key, result)) = self.tasks.next().await {
            self.keys.remove(&key);
            on_result(result);
        }
        std::future::pending().await
    }
}
