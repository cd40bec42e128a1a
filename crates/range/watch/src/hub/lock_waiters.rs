//! Wakes the requests that wait for a lock.
//!
//! The locks are those that clients acquire by name. The [`Hub`] distributes the changes that one
//! replica applies to its watches and waiters. A request registers here before it proposes to
//! acquire the lock. When the replica later applies an entry that grants the lock to that owner,
//! the hub wakes the request.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_kv::LockGrant;
use holdfast_model::limits::SPLITTABLE_FACTOR;
use tokio::sync::oneshot;

use super::Hub;
use crate::WatchError;

/// Maximum number of waiters per range (shard). A keyspace that may split starts with one range,
/// and any other with eight by default. The factor, 8, lets that one range accept as many waiters
/// as those eight together.
const GRANT_WAITERS_MAX: usize = 100_000 * SPLITTABLE_FACTOR;

impl Hub {
    /// Waits for the grant of lock `name` to `owner`. Must be called before the lock is requested.
    ///
    /// # Errors
    /// [`WatchError::Stopped`], or [`WatchError::TooMany`] at the limit of waiters.
    pub fn wait_for_grant(
        self: &Arc<Self>,
        name: Bytes,
        owner: Bytes,
    ) -> Result<LockWaiter, WatchError> {
        let mut state = self.state.lock();
        if state.stopped {
            return Err(WatchError::Stopped);
        }
        if state.lock_waiters.count >= GRANT_WAITERS_MAX {
            return Err(WatchError::TooMany { limit: GRANT_WAITERS_MAX });
        }
        let (sender, granted) = oneshot::channel();
        let lock = (name, owner);
        state.lock_waiters.by_lock.entry(lock.clone()).or_default().push(sender);
        state.lock_waiters.count += 1;
        Ok(LockWaiter { hub: self.clone(), lock, granted })
    }
}

/// A wait for the grant of a lock. Dropping it ends the wait.
pub struct LockWaiter {
    hub: Arc<Hub>,
    /// Name and owner.
    lock: (Bytes, Bytes),
    granted: oneshot::Receiver<LockGrant>,
}

impl LockWaiter {
    /// Returns the grant. Returns `None` if the caller must read the lock's state itself, as after
    /// a snapshot or a split, or when the replica stops. Cancel safe.
    pub async fn granted(&mut self) -> Option<LockGrant> {
        (&mut self.granted).await.ok()
    }
}

impl Drop for LockWaiter {
    fn drop(&mut self) {
        self.granted.close();
        self.hub.state.lock().lock_waiters.remove_cancelled(&self.lock);
    }
}

/// All callers that wait for locks of one replica.
#[derive(Default)]
pub(super) struct LockWaiters {
    /// By name and owner.
    by_lock: BTreeMap<(Bytes, Bytes), Vec<oneshot::Sender<LockGrant>>>,
    count: usize,
}

impl LockWaiters {
    pub(super) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Sends each grant to its waiters.
    pub(super) fn grant(&mut self, grants: Vec<LockGrant>) {
        for grant in grants {
            let waiters = self.by_lock.remove(&(grant.name.clone(), grant.owner.clone()));
            let waiters = waiters.unwrap_or_default();
            self.count -= waiters.len();
            for waiter in waiters {
                // A waiter that was cancelled finds its grant in the lock's state.
                let _ = waiter.send(grant.clone());
            }
        }
    }

    /// Removes the cancelled waiters for `lock`.
    fn remove_cancelled(&mut self, lock: &(Bytes, Bytes)) {
        let Some(waiters) = self.by_lock.get_mut(lock) else { return };
        let before = waiters.len();
        waiters.retain(|waiter| !waiter.is_closed());
        self.count -= before - waiters.len();
        if waiters.is_empty() {
            self.by_lock.remove(lock);
        }
    }
}
