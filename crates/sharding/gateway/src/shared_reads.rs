//! Lets concurrent, identical reads share one execution.
//!
//! A request gets only the result of an execution that began after it arrived. An earlier one could
//! lack an acknowledged write. The executions of one read follow each other, so all requests that
//! arrive during one of them share the next.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_runtime::{Deadline, sleep};

use crate::types::ApiError;

/// Time after which a request stops waiting for others, and executes the read itself. The request
/// that executes it may belong to a client that has stalled.
const WAIT_MAX: Duration = Duration::from_secs(1);
/// Pause between two executions of one read, in which the rest of a burst of requests arrives.
const EXECUTION_PAUSE: Duration = Duration::from_millis(30);

/// The reads in progress, by what they read. The lock is needed because requests arrive on any
/// thread.
pub(crate) struct SharedReads<K, V>(Mutex<BTreeMap<K, Arc<Read<V>>>>);

struct Read<V> {
    /// The number of executions that have begun.
    begun: AtomicU64,
    /// The number and the result of the last one that succeeded. It is locked during an execution.
    last: tokio::sync::Mutex<Option<(u64, V)>>,
}

/// Removes a read from the table when its last request ends.
struct Membership<'a, K: Ord, V> {
    table: &'a SharedReads<K, V>,
    key: K,
    read: Option<Arc<Read<V>>>,
}

impl<K, V> Default for SharedReads<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord + Clone, V: Clone> SharedReads<K, V> {
    /// Returns the result of `execute`, or of another request's with the same `key`. If that
    /// request fails or is cancelled, the next one takes over.
    pub(crate) async fn next(
        &self,
        key: K,
        deadline: Deadline,
        execute: impl Future<Output = Result<V, ApiError>>,
    ) -> Result<V, ApiError> {
        let unread = || Arc::new(Read { begun: AtomicU64::new(0), last: None.into() });
        let read = Some(self.0.lock().entry(key.clone()).or_insert_with(unread).clone());
        let membership = Membership { table: self, key, read };
        let Some(read) = &membership.read else { return execute.await };
        let arrived = read.begun.load(Ordering::SeqCst);
        let patience = Deadline::after(WAIT_MAX.min(deadline.remaining() / 2));
        let Ok(mut last) = patience.limit(read.last.lock()).await else { return execute.await };
        if let Some((_, result)) = last.as_ref().filter(|(number, _)| *number > arrived) {
            return Ok(result.clone());
        }
        if last.is_some() {
            sleep(EXECUTION_PAUSE.min(deadline.remaining() / 2)).await;
        }
        let number = read.begun.fetch_add(1, Ordering::SeqCst) + 1;
        let result = execute.await?;
        *last = Some((number, result.clone()));
        Ok(result)
    }
}

impl<K: Ord, V> Drop for Membership<'_, K, V> {
    fn drop(&mut self) {
        let mut reads = self.table.0.lock();
        self.read = None;
        if reads.get(&self.key).is_some_and(|read| Arc::strong_count(read) == 1) {
            reads.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use holdfast_model::millis;

    use super::*;

    /// Runs reads with a key, an arrival and a duration in ms, of which those with an odd duration
    /// fail. Returns the time at which the execution of each began.
    async fn starts(reads: &[(&str, u64, u64)]) -> Vec<Option<u64>> {
        let (shared, ms) = (SharedReads::default(), Duration::from_millis);
        let end = Deadline::after(ms(60_000));
        let read = async |&(key, arrival_ms, takes_ms): &(&str, u64, u64)| {
            sleep(ms(arrival_ms)).await;
            let execute = async {
                let began_ms = 60_000 - millis(end.remaining());
                sleep(ms(takes_ms)).await;
                if takes_ms % 2 == 0 { Ok(began_ms) } else { Err(ApiError::PermissionDenied) }
            };
            shared.next(key.to_owned(), end, execute).await.ok()
        };
        let starts = join_all(reads.iter().map(read)).await;
        assert!(shared.0.lock().is_empty());
        starts
    }

    #[tokio::test(start_paused = true)]
    async fn reads_share_only_an_execution_that_begins_after_them() {
        let reads = [("a", 0), ("a", 50), ("b", 60), ("a", 90), ("a", 150)];
        let starts = starts(&reads.map(|(key, at_ms)| (key, at_ms, 100))).await;
        assert_eq!(starts, [0, 130, 60, 130, 260].map(Some));
    }

    #[tokio::test(start_paused = true)]
    async fn read_takes_over_from_one_that_fails_or_stalls() {
        let failing = [("a", 0, 100), ("a", 10, 11), ("a", 20, 100)];
        assert_eq!(starts(&failing).await, [Some(0), None, Some(171)]);
        assert_eq!(starts(&[("a", 0, 9_000), ("a", 10, 100)]).await, [Some(0), Some(1_010)]);
    }
}
