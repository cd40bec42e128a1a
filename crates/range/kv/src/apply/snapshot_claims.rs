//! The claim by which a snapshot scan makes a busy interval stand still in this range (one shard).
//!
//! The scan runs a transaction that claims the interval in all ranges, and then reads them at the
//! points of the votes. As for any read, no key may expire while it is claimed. But a snapshot can
//! have millions of keys, which apply must not visit. So its claim covers the interval as a whole:
//!
//! * If the interval may have a key with a TTL, the claim is exclusive, and `Expire` stops at the
//!   first such key that is due. It continues there once the claim is released.
//! * A lease that has keys in the interval cannot end.

use holdfast_env::defect;
use holdfast_lsm::Family;
use holdfast_model::LeaseId;

use super::Applier;
use super::lease::CLAIMED_DELAY_MS;
use crate::claims::KeyClaim;
use crate::command::RangeRead;
use crate::records::{
    Attachment, ExpiryClass, ExpiryEntry, ExpirySubject, attachment_from_key, attachment_key,
    attachments_of,
};
use crate::{PreparedPart, Result};

/// Maximum number of entries of the expiry index that a claim examines.
const EXAMINED_ENTRIES_MAX: usize = 1_000;

impl Applier<'_> {
    /// Returns the claim of a snapshot of `read`.
    pub(super) fn snapshot_claim(&self, read: &RangeRead) -> Result<KeyClaim> {
        let end = read.end.clone();
        let claim = KeyClaim { end, is_snapshot: true, ..KeyClaim::shared(&read.start) };
        let expiring =
            self.buffer.due_entries(ExpiryClass::Keys, u64::MAX, EXAMINED_ENTRIES_MAX)?;
        let next_ms = self.buffer.clock_ms.saturating_add(1);
        let is_claimed = |due: &&ExpiryEntry| {
            matches!(&due.subject, ExpirySubject::Key(key) if claim.contains(key))
                && due.at_ms >= next_ms
        };
        // Any entry after the last one that was examined may be in the interval.
        let first = expiring.iter().map(|(due, _)| due).find(is_claimed);
        let first = first.or(expiring.get(EXAMINED_ENTRIES_MAX - 1).map(|(due, _)| due));
        let due_ms = first.map_or(0, |due| due.at_ms.max(next_ms));
        // `defect!` is true only if a test enables the seeded bug of that name.
        Ok(KeyClaim { due_ms, is_exclusive: due_ms != 0 && !defect!(TTL_CLAIM_SHARED), ..claim })
    }

    /// Whether a snapshot keeps the key of `due` from expiring.
    pub(super) fn is_kept_by_snapshot(&self, due: &ExpiryEntry) -> bool {
        let ExpirySubject::Key(key) = &due.subject else { return false };
        let mut earlier = self.transactions.parts.iter().filter(|part| part.clock_ms < due.at_ms);
        earlier.any(|part| part.claims.of_snapshot().any(|claim| claim.contains(key)))
    }

    /// Returns the attempt of a part that keeps the lease from ending.
    pub(super) fn holder_of_lease(&self, lease: LeaseId) -> Result<Option<u64>> {
        for part in self.transactions.parts.iter() {
            if part.claims.leases.contains_key(&lease.0) || self.keeps_lease(part, lease)? {
                return Ok(Some(part.attempt.id));
            }
        }
        Ok(None)
    }

    /// Returns an overdue lease that `part` would keep from ending.
    pub(super) fn overdue_lease_of(&self, part: &PreparedPart) -> Result<Option<LeaseId>> {
        let mut leases: Vec<_> = part.claims.leases.keys().copied().map(LeaseId).collect();
        if part.claims.of_snapshot().next().is_some() {
            // A lease whose end a claim has delayed is indexed again for a later time.
            let soon_ms = part.clock_ms.saturating_add(CLAIMED_DELAY_MS + 1);
            let soon =
                self.buffer.due_entries(ExpiryClass::Urgent, soon_ms, EXAMINED_ENTRIES_MAX)?;
            for (due, _) in soon {
                if let ExpirySubject::Lease(id) = due.subject
                    && self.lease(id)?.is_some_and(|lease| lease.expires_at_ms < due.at_ms)
                    && self.keeps_lease(part, id)?
                {
                    leases.push(id);
                }
            }
        }
        for id in leases {
            // A lease that has ended is removed by requests, which take their turn.
            if self.lease(id)?.is_some_and(|it| it.expires_at_ms <= part.clock_ms && !it.has_ended)
            {
                return Ok(Some(id));
            }
        }
        Ok(None)
    }

    /// Whether `part` belongs to a snapshot, and the lease has a key in its interval.
    fn keeps_lease(&self, part: &PreparedPart, lease: LeaseId) -> Result<bool> {
        for claim in part.claims.of_snapshot() {
            let first = attachment_key(lease, &Attachment::Key(claim.start.clone()));
            let next = self.buffer.records(Family::Lease, (first, attachments_of(lease).1), 1)?;
            if let Some((record, _)) = next.first()
                && let Attachment::Key(key) = attachment_from_key(record)?
                && claim.contains(&key)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}
