//! Applies `Expire`, which removes everything whose TTL has passed.
//!
//! The *expiry index* lists keys, leases, locks and client sessions by the time at which they are
//! due, in *range time*: the replicated clock of the range (the shard). It has two *classes*, which
//! are processed one after the other, each in order of time: first leases, locks and sessions, and
//! then keys. The *floor* of a class is the time at which scans of it start, because it has no live
//! entry before that.
//!
//! If many index entries are due at once, one range tombstone deletes them, from the beginning of
//! their class. The next such tombstone covers the previous one.
//!
//! After a split of the range into two, the index still has *foreign* entries, which belong to the
//! other half. They are skipped, and do not count toward the limit, because some replicas have
//! already dropped them. The floor moves past them, so that no later `Expire` reads them again.

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_lsm::Family;
use holdfast_model::LeaseId;

use super::{Applier, OpResult, RANGE_TOMBSTONE_RECORDS_MIN};
use crate::command::Expire;
use crate::event::{EventKind, Previous};
use crate::records::{ExpiryClass, ExpiryEntry, ExpirySubject};
use crate::{Entry, Outcome, Result};

/// Maximum number of index entries that one `Expire` handles, whatever its own limit.
const EXPIRE_KEYS_MAX: usize = 100_000;

// `Applier` is the state of a range (one shard) while a batch of log entries is applied. An
// `OpResult` fails with a `Refusal` for the client, or with a storage error.
impl Applier<'_> {
    /// Processes the index entries that are due at the current range time. Each key is removed
    /// under its own revision, and the keys of a lease under a common one. Stops when the number of
    /// removed keys and examined index entries reaches the operation's limit. The keys themselves
    /// are not read, because the index has all that is needed to remove one.
    pub(super) fn expire(&mut self, expire: &Expire) -> OpResult<Outcome> {
        self.require_config()?;
        let bound = usize::try_from(expire.keys_max).unwrap_or(EXPIRE_KEYS_MAX);
        let bound = bound.clamp(1, EXPIRE_KEYS_MAX);
        let after_ms = self.buffer.clock_ms.saturating_add(1);
        let (mut keys, mut spent, mut more) = (0, 0, false);
        for class in ExpiryClass::ALL {
            let due = self.buffer.due_entries(class, after_ms, bound + 1)?;
            let (mut handled, mut is_kept) = (0, false);
            // Each entry comes with the lease that its key is attached to.
            for (due, lease) in &due {
                is_kept = self.is_kept_by_snapshot(due);
                if spent >= bound || is_kept {
                    break;
                }
                let removed = self.handle(due, *lease)?;
                handled += 1;
                keys += removed;
                spent += usize::try_from(removed).unwrap_or(bound).max(1);
            }
            // There are enough entries to delete them with one range tombstone.
            if handled >= RANGE_TOMBSTONE_RECORDS_MIN {
                let next = due.get(handled).map(|(due, _)| due.key());
                let end = next.unwrap_or_else(|| class.first_key(after_ms));
                self.buffer.delete_range(Family::Expiry, class.first_key(0), end);
            }
            let next_ms = due.get(handled).map(|(due, _)| due.at_ms);
            let floor_ms = next_ms.unwrap_or(after_ms).max(self.buffer.floors.of(class));
            self.buffer.floors.set(class, floor_ms);
            more |= next_ms.is_some() && !is_kept;
        }
        Ok(Outcome::Expired { keys, more })
    }

    /// Handles one index entry. Returns the number of removed keys.
    fn handle(&mut self, due: &ExpiryEntry, lease: LeaseId) -> Result<u64> {
        self.buffer.remove_expiry(due);
        match &due.subject {
            // An unfinished two-phase commit has read the key before its expiry. The key must stay
            // until that transaction finishes, which then removes it.
            ExpirySubject::Key(key) if self.is_expiry_blocked(key, due.at_ms) => Ok(0),
            ExpirySubject::Key(key) => self.expire_key(key, lease),
            ExpirySubject::Lease(lease) => self.expire_lease_if_due(*lease),
            ExpirySubject::Lock(name) => self.expire_lock_if_due(name).map(|()| 0),
            ExpirySubject::Session(client) => {
                self.sessions.due(*client, &mut self.buffer);
                Ok(0)
            }
        }
    }

    fn expire_key(&mut self, key: &Bytes, lease: LeaseId) -> Result<u64> {
        // After a split, the engine may already have dropped a key of the other half; the result
        // must not depend on that.
        if !self.owns(key) {
            return Ok(0);
        }
        let revision = self.next_revision();
        // Lease 0 means none.
        self.change_lease(key, lease, LeaseId(0))?;
        let tombstone = Entry { key: key.clone(), revision, ..Entry::default() };
        // The index has entries only for stored keys, so the key `existed`.
        // `defect!` is true only if a test enables a seeded bug, in which the expired key stays in
        // the count of keys.
        let existed = !defect!(EXPIRED_KEY_STILL_COUNTED);
        // The deletion is change 0 of its revision. The old value is read only if a watch needs it.
        self.buffer.write(EventKind::Delete, tombstone, 0, Previous::OnDemand, existed);
        Ok(1)
    }
}
