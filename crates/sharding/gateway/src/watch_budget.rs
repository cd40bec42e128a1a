//! The limits on a node's open watches: their memory, and their number in each keyspace.
//!
//! The memory budget covers the state of an idle watch, and the buffers of recent events that
//! identical watches share. It is the pool [`MemoryPool::Watches`], in which each keyspace has a
//! share. Other events that wait for delivery have their own bounds.
//!
//! A *watch* is a client's stream of the changes to some keys. A *keyspace* is a named set of keys,
//! and a *range* is one of its shards.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_model::{ClusterMap, KeyspaceDescriptor, KeyspaceId};
use holdfast_runtime::account::{Account, Accounts, Charge, MemoryPool};

use crate::errors::ApiError;

/// Time after which a client may request a refused watch again.
const RETRY_AFTER: Duration = Duration::from_secs(1);

/// The memory for the watches of all protocols, ranges and threads of a node. Clones share it.
#[derive(Clone, Debug)]
pub struct WatchBudget {
    accounts: Accounts,
    open: OpenWatches,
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
pub(crate) struct WatchCharge(Option<Charge>);

impl WatchBudget {
    /// Creates the budget of the node that has `accounts`.
    pub fn new(accounts: Accounts) -> Self {
        Self { accounts, open: Arc::default() }
    }

    /// Returns the bytes that are charged.
    pub fn used_bytes(&self) -> usize {
        self.accounts.memory_bytes(MemoryPool::Watches)
    }

    /// Returns the number of watches that clients have open, for each keyspace that has any.
    pub fn open_watches(&self) -> BTreeMap<KeyspaceId, u64> {
        self.open.lock().clone()
    }

    /// Returns the account of `keyspace`, which may be missing in this node's copy of the map.
    pub(crate) fn account(&self, keyspace: Option<&KeyspaceDescriptor>) -> Account {
        let unassigned = || self.accounts.unassigned().clone();
        keyspace.map_or_else(unassigned, |keyspace| self.accounts.of(&keyspace.name))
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
}

impl WatchCharge {
    /// Charges `bytes` for a watch that is being opened.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`] if they do not fit.
    pub(crate) fn new(account: Account, bytes: usize) -> Result<Self, ApiError> {
        let mut charge = account.charge(MemoryPool::Watches);
        let Err(over) = charge.try_grow(bytes) else { return Ok(Self(Some(charge))) };
        // `sometimes!` records for tests that this case was reached.
        holdfast_env::sometimes!(WATCH_REFUSED);
        let what = format!(
            "the keyspace's watches on this node would need {over}; close watches, use another \
             node, or raise admission.watch_bytes_max"
        );
        Err(ApiError::Overloaded { what, retry_after: RETRY_AFTER })
    }

    /// Charges `bytes` even above the limit, so that no open watch is cancelled when its range
    /// splits or moves to another node.
    pub(crate) fn forced(account: Account, bytes: usize) -> Self {
        let mut charge = account.charge(MemoryPool::Watches);
        charge.resize(bytes);
        Self(Some(charge))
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
        if holdfast_env::defect!(WATCH_KEEPS_ITS_PLACE) {
            std::mem::forget(self.0.take());
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_runtime::account::MemoryLimits;

    use super::*;

    #[test]
    fn closed_and_refused_watches_return_their_memory() {
        let budget = WatchBudget::new(Accounts::new(MemoryLimits::uniform(112)));
        let account = || budget.account(None);
        let open = WatchCharge::new(account(), 112).unwrap();
        let refusal = WatchCharge::new(account(), 1).unwrap_err().to_string();
        assert!(
            refusal.contains("113 bytes of memory, above the current share of 112"),
            "{refusal}"
        );
        let split = WatchCharge::forced(account(), 50);
        assert_eq!(budget.used_bytes(), 162);
        drop((open, split));
        assert_eq!(budget.used_bytes(), 0);
    }
}
