//! Counters that many clients increment at once.
//!
//! A single key takes only as many increments as its range (one Raft group) can commit. A sharded
//! counter spreads them over many keys, and so over many ranges; its value is the sum of these
//! keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{Bytes, BytesMut};

use crate::client::Client;
use crate::error::Error;
use crate::write::IncrementAnswer;

/// The maximum number of shards of a counter, so that its value can be read in one batch.
pub const COUNTER_SHARDS_MAX: usize = 1_000;

impl Client {
    /// Returns a handle for the counter `name`, which is spread over `shards` keys (`name#0`,
    /// `name#1`, and so on).
    ///
    /// All clients of a counter must use the same number of shards. You may raise the number later,
    /// but never lower it.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let visits = client.counter("visits", 16)?;
    /// visits.add(1).await?;
    /// println!("{} visits", visits.value().await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// Returns [`Error::Invalid`] if `shards` is 0 or exceeds [`COUNTER_SHARDS_MAX`].
    pub fn counter(&self, name: impl AsRef<[u8]>, shards: usize) -> Result<Counter, Error> {
        if shards == 0 || shards > COUNTER_SHARDS_MAX {
            let text =
                format!("a counter must have 1 to {COUNTER_SHARDS_MAX} shards, got {shards}");
            return Err(Error::Invalid(text));
        }
        let key = |index: usize| {
            let mut key = BytesMut::from(name.as_ref());
            key.extend_from_slice(format!("#{index}").as_bytes());
            key.freeze()
        };
        let first = usize::try_from(self.inner.environment.entropy.u64() & 0xffff).unwrap_or(0);
        let cursor = Arc::new(AtomicUsize::new(first));
        Ok(Counter { client: self.clone(), keys: (0..shards).map(key).collect(), cursor })
    }
}

/// A counter that is spread over several keys for higher throughput. Created by
/// [`Client::counter`].
#[derive(Clone, Debug)]
pub struct Counter {
    client: Client,
    keys: Arc<[Bytes]>,
    /// Selects the shard of the next addition, in round-robin order.
    cursor: Arc<AtomicUsize>,
}

impl Counter {
    /// Adds `delta` to the next shard, exactly once, and returns the response for that shard.
    ///
    /// # Errors
    /// See [`crate::Increment::send`].
    pub async fn add(&self, delta: i64) -> Result<IncrementAnswer, Error> {
        let cursor = self.cursor.fetch_add(1, Ordering::Relaxed) % self.keys.len();
        let key = self.keys.get(cursor).cloned().unwrap_or_default();
        self.client.increment(key, delta).await
    }

    /// Returns the sum of all shards.
    ///
    /// The sum includes every addition that was acknowledged before this method was called, and may
    /// include additions that are in flight. It is not a point-in-time snapshot.
    ///
    /// # Errors
    /// Fails if a shard cannot be read. Returns [`Error::NotANumber`] if a shard does not hold an
    /// integer, or the sum would overflow 64 bits.
    pub async fn value(&self) -> Result<i64, Error> {
        let mut sum: i64 = 0;
        for answer in self.client.batch_get(self.keys.iter().cloned()).await? {
            let Some(entry) = answer?.entry else { continue };
            let text = std::str::from_utf8(&entry.value).ok();
            let number: Option<i64> = text.and_then(|text| text.parse().ok());
            sum = number.and_then(|number| sum.checked_add(number)).ok_or_else(|| {
                Error::NotANumber(format!("shard {}", String::from_utf8_lossy(&entry.key)))
            })?;
        }
        Ok(sum)
    }

    /// Deletes all shards. The deletes are independent, so concurrent additions may survive.
    ///
    /// # Errors
    /// Fails if a shard could not be deleted, or the outcome of a delete is unknown.
    pub async fn reset(&self) -> Result<(), Error> {
        let mut batch = self.client.batch();
        for key in self.keys.iter() {
            batch = batch.delete(key.clone());
        }
        for result in batch.await? {
            result?;
        }
        Ok(())
    }
}
