//! A semaphore for each key, so that one keyspace or range cannot exhaust a resource of the node.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use holdfast_env::lock::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Grants `N` permits at a time for each key. The lock is needed because all threads acquire them.
#[derive(Debug)]
pub(crate) struct KeyedSemaphore<K, const N: usize = 0>(Mutex<BTreeMap<K, Weak<Semaphore>>>);

impl<K, const N: usize> Default for KeyedSemaphore<K, N> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord, const N: usize> KeyedSemaphore<K, N> {
    /// Waits for a permit. Cancel safe.
    pub(crate) async fn take(&self, key: K) -> Option<OwnedSemaphorePermit> {
        // The semaphore is never closed.
        self.semaphore(key, N).acquire_owned().await.ok()
    }

    /// Takes a permit if one is free.
    pub(crate) fn try_take(&self, key: K) -> Option<OwnedSemaphorePermit> {
        self.semaphore(key, N).try_acquire_owned().ok()
    }

    /// Returns the semaphore of `key`, with `permits` instead of `N` if that is known only now.
    pub(crate) fn semaphore(&self, key: K, permits: usize) -> Arc<Semaphore> {
        let mut all = self.0.lock();
        all.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            all.retain(|_, semaphore| semaphore.strong_count() > 0);
            let semaphore = Arc::new(Semaphore::new(permits));
            all.insert(key, Arc::downgrade(&semaphore));
            semaphore
        })
    }
}
