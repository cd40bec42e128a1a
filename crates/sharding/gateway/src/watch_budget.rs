//! The limits on a node's open watches: their memory, and their number in each keyspace.
//!
//! The memory budget covers the state of an idle watch, and the buffers of recent events that
//! identical watches share. Other events that wait for delivery have their own bounds.
//!
//! A *watch* is a client's stream of the changes to some keys. A *keyspace* is a named set of keys,
//! and a *range* is one of its shards.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_model::{ClusterMap, KeyspaceId};
use tokio::sync::OwnedSemaphorePermit;

use crate::errors::ApiError;
use crate::keyed_semaphore::KeyedSemaphore;

/// Time after which a client may request a refused watch again.
const RETRY_AFTER: Duration = Duration::from_secs(1);
/// Maximum number of watch streams of one keyspace that hold memory for sending the events of a
/// very large deletion.
const BULK_SENDERS_MAX: usize = 4;

/// The memory for the watches of all protocols, ranges and threads of a node. Clones share it.
#[derive(Clone, Debug)]
pub struct WatchBudget {
    used_bytes: Arc<AtomicUsize>,
    bytes_max: usize,
    open: OpenWatches,
    bulk_senders: Arc<KeyedSemaphore<String, BULK_SENDERS_MAX>>,
}

/// The number of clients' watches by keyspace. A lock, since they open and close on all threads.
type OpenWatches = Arc<Mutex<BTreeMap<KeyspaceId, u64>>>;

/// Counts a watch for its keyspace until this is dropped.
pub(crate) struct WatchSlot {
    open: OpenWatches,
    keyspace: KeyspaceId,
}

/// A part of the budget, which is returned when this is dropped.
#[derive(Debug)]
pub(crate) struct WatchCharge {
    used_bytes: Arc<AtomicUsize>,
    bytes: usize,
}

impl WatchBudget {
    /// Creates a budget of `bytes_max` bytes.
    pub fn new(bytes_max: u64) -> Self {
        let bytes_max = usize::try_from(bytes_max).unwrap_or(usize::MAX);
        // Simulations sometimes use the small limit, so that they reach it.
        let bytes_max = holdfast_env::squeezed!("watches", bytes_max, 128 << 10);
        Self {
            used_bytes: Arc::default(),
            bytes_max,
            open: Arc::default(),
            bulk_senders: Arc::default(),
        }
    }

    /// Returns the bytes that are charged.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Returns the number of watches that clients have open, for each keyspace that has any.
    pub fn open_watches(&self) -> BTreeMap<KeyspaceId, u64> {
        self.open.lock().clone()
    }

    /// Waits until a watch of `keyspace` may reserve memory for the events of a very large
    /// deletion. The limit leaves memory for other keyspaces.
    pub(crate) async fn bulk_permit(&self, keyspace: &str) -> Option<OwnedSemaphorePermit> {
        self.bulk_senders.take(keyspace.to_owned()).await
    }

    /// Counts a watch that a client opens in the keyspace called `name`.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`] if the keyspace has reached its limit.
    pub(crate) fn acquire_slot(&self, map: &ClusterMap, name: &str) -> Result<WatchSlot, ApiError> {
        let known = map.keyspace(name).map_err(|_| ApiError::UnknownKeyspace(name.into()))?;
        let mut open = self.open.lock();
        let count = open.entry(known.id).or_default();
        if let Some(limit) = map.request_limits(known.id).watches.filter(|limit| *count >= *limit) {
            let name = &known.name;
            let what = format!(
                "keyspace {name:?} has reached its limit of {limit} watches on this node; close \
                 watches, or run `holdfast keyspace alter {name} --watches N`"
            );
            return Err(ApiError::Overloaded { what, retry_after: RETRY_AFTER });
        }
        *count += 1;
        Ok(WatchSlot { open: self.open.clone(), keyspace: known.id })
    }

    /// Charges `bytes` for a watch that is being opened.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`] if they do not fit.
    pub(crate) fn charge(&self, bytes: usize) -> Result<WatchCharge, ApiError> {
        let charge = self.charge_anyway(bytes);
        let needed = self.used_bytes();
        if needed <= self.bytes_max {
            return Ok(charge);
        }
        // `sometimes!` records for tests that this case was reached.
        holdfast_env::sometimes!(WATCH_REFUSED);
        let what = format!(
            "the node's watches would need {needed} bytes of memory, above the limit of {}; close \
             watches, use another node, or raise admission.watch_bytes_max",
            self.bytes_max
        );
        Err(ApiError::Overloaded { what, retry_after: RETRY_AFTER })
    }

    /// Charges `bytes` even above the limit, so that no open watch is cancelled when its range
    /// splits or moves to another node.
    pub(crate) fn charge_anyway(&self, bytes: usize) -> WatchCharge {
        self.used_bytes.fetch_add(bytes, Ordering::Relaxed);
        WatchCharge { used_bytes: self.used_bytes.clone(), bytes }
    }
}

impl Drop for WatchSlot {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.open.lock().entry(self.keyspace) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

impl Drop for WatchCharge {
    fn drop(&mut self) {
        // Seeded bug, enabled only by tests: the charge is never returned.
        if !holdfast_env::defect!(WATCH_KEEPS_ITS_PLACE) {
            self.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn watches_of_a_bulk_deletion_wait_only_for_those_of_their_keyspace() {
        let budget = WatchBudget::new(100);
        let turn = |keyspace| budget.clone().bulk_permit(keyspace).now_or_never();
        let mut sending: Vec<_> = (0..70).filter_map(|_| turn("busy")).collect();
        assert_eq!(sending.len(), BULK_SENDERS_MAX);
        assert!(turn("other").is_some() && turn("busy").is_none());
        sending.pop();
        assert!(turn("busy").is_some());
    }

    #[test]
    fn closed_and_refused_watches_return_their_memory() {
        let budget = WatchBudget::new(100);
        let open = budget.charge(100).unwrap();
        let refusal = budget.charge(1).unwrap_err().to_string();
        assert!(refusal.contains("need 101 bytes of memory, above the limit of 100"), "{refusal}");
        let split = budget.charge_anyway(50);
        assert_eq!(budget.used_bytes(), 150);
        drop((open, split));
        assert_eq!(budget.used_bytes(), 0);
    }
}
