//! Applies the grant, renewal, revocation and expiry of leases.
//!
//! A *lease* is a renewable TTL that several keys and locks share. They are its *attachments*. When
//! the lease ends, its keys are deleted in one revision, and its locks go to their next waiters.
//! Times are in *range time*, the replicated clock that log entries carry.
//!
//! The *expiry index* lists leases by the time at which they are due. A renewal changes only the
//! lease's record, not its index entry. It thus costs one write, and the index changes once per
//! TTL. For example, with a TTL of 10 s:
//!
//! ```text
//! time  command  record expires at  index entry at
//!    0  grant                   10              10
//!    7  renew                   17              10
//!   10  Expire                  17              17   the lease is alive, and is indexed again
//!   17  Expire                   -               -   the lease and its keys are deleted
//! ```
//!
//! There are two special cases. A lease that a prepared transaction has *claimed* (locked) is
//! removed only after that transaction has finished. And a restore or a disaster recovery may bring
//! back a lease that had already ended, so it can declare older leases *stale*. These cannot be
//! renewed. A lease is stale if the `generation` that it got at its grant is below the range's
//! `stale_below`.
//!
//! A lease belongs to the *range* (shard) whose *span* of the hash ring contains its ID. Its keys
//! in other ranges are the subject of `remote_leases.rs`. An
//! *import* copies data into the range, as in a restore. The *apply version* selects the semantics
//! of commands, so that replicas of different releases agree.

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_lsm::Family;
use holdfast_model::limits::RANGE_DELETE_KEYS_MAX;
use holdfast_model::{LeaseId, RangeEpoch, Span};

use super::{Applier, OpResult, RANGE_TOMBSTONE_RECORDS_MIN};
use crate::command::{LeaseGrant, LeaseRevoke, Renew, SPLITS_APPLY_VERSION, SavedLease};
use crate::records::{
    Attachment, ExpiryEntry, ExpirySubject, LeaseRecord, attachment_from_key, attachment_key,
    attachments_of, encode_record, lease_key,
};
use crate::{Entry, LeaseOutcome, Outcome, Refusal, Renewal, Result};

/// Keys of a lease that are read together.
pub(super) const FETCH_KEYS: usize = 1_000;
/// Range time after which an overdue lease that a transaction has claimed is examined again.
pub(super) const CLAIMED_DELAY_MS: u64 = 100;

// `Applier` is the state of a range (one shard) while a batch of log entries is applied. An
// `OpResult` fails with a `Refusal` for the client, or with a storage error.
impl Applier<'_> {
    pub(super) fn lease_grant(&mut self, grant: &LeaseGrant) -> OpResult<Outcome> {
        let id = LeaseId(grant.id);
        // Refuses a lease of another range.
        self.check_lease_owned(id)?;
        if id.0 == 0 || grant.ttl_ms == 0 {
            return Err(Refusal::Malformed { what: "lease has no id or no TTL" }.into());
        }
        if self.lease(id)?.is_some() {
            return Err(Refusal::LeaseExists.into());
        }
        let expires_at_ms = self.buffer.clock_ms.saturating_add(grant.ttl_ms);
        let record = LeaseRecord {
            ttl_ms: grant.ttl_ms,
            expires_at_ms,
            indexed_ms: expires_at_ms,
            attached: 0,
            owner: grant.owner.clone(),
            // A later restore or recovery makes the lease stale by raising `stale_below`.
            generation: self.backup.stale_below,
            ..LeaseRecord::default()
        };
        self.buffer
            .add_expiry(&ExpiryEntry::new(expires_at_ms, ExpirySubject::Lease(id)), LeaseId(0));
        self.set_lease(id, Some(&record));
        let revision = self.buffer.revision;
        let ttl_ms = grant.ttl_ms;
        Ok(Outcome::Lease(LeaseOutcome { id, ttl_ms, expires_at_ms, keys_removed: 0, revision }))
    }

    /// Stores a lease of a backup, or replaces the TTL and owner of an existing one.
    pub(super) fn import_lease(&mut self, saved: &SavedLease) -> OpResult<()> {
        let id = LeaseId(saved.id);
        let what = "a lease to import is outside the span of the range";
        self.check_lease_owned(id).map_err(|_| Refusal::Malformed { what })?;
        let old = self.lease(id)?;
        if let Some(old) = &old {
            self.buffer.remove_expiry(&ExpiryEntry::new(old.indexed_ms, ExpirySubject::Lease(id)));
        }
        let expires_at_ms = self.buffer.clock_ms.saturating_add(saved.ttl_ms);
        let record = LeaseRecord {
            ttl_ms: saved.ttl_ms,
            expires_at_ms,
            indexed_ms: expires_at_ms,
            attached: old.map_or(0, |old| old.attached),
            owner: saved.owner.clone(),
            // Stale once any restore or recovery has raised `stale_below`.
            generation: 0,
            ..LeaseRecord::default()
        };
        self.buffer
            .add_expiry(&ExpiryEntry::new(expires_at_ms, ExpirySubject::Lease(id)), LeaseId(0));
        self.set_lease(id, Some(&record));
        Ok(())
    }

    /// Removes a lease for an import, if it exists. The range's revision does not change.
    pub(super) fn remove_unused_lease(&mut self, id: LeaseId) -> OpResult<()> {
        let Some(record) = self.lease(id)? else { return Ok(()) };
        if record.attached > 0 {
            let what = "a lease to remove still has keys or locks; import their deletions first";
            return Err(Refusal::Malformed { what }.into());
        }
        self.buffer.remove_expiry(&ExpiryEntry::new(record.indexed_ms, ExpirySubject::Lease(id)));
        self.set_lease(id, None);
        Ok(())
    }

    pub(super) fn renew(&mut self, renew: &Renew) -> OpResult<Outcome> {
        // A lease is *foreign* if it belongs to another range. Earlier releases do not report that,
        // and the range's apply version selects the behaviour during an upgrade.
        let reports_foreign = self.require_config()?.apply_version >= SPLITS_APPLY_VERSION;
        let mut renewals = Vec::with_capacity(renew.leases.len());
        for id in renew.leases.iter().copied().map(LeaseId) {
            let mut renewal = Renewal { id, ttl_ms: 0, expires_at_ms: 0, is_foreign: false };
            if reports_foreign && self.check_lease_owned(id).is_err() {
                renewal = self.foreign_renewal(renewal)?;
            } else if let Some(mut record) = self.live_lease(id)?
                && !self.backup.is_stale(record.generation)
            {
                record.expires_at_ms = self.buffer.clock_ms.saturating_add(record.ttl_ms);
                self.set_lease(id, Some(&record));
                self.sweep_if_full(id, &record);
                renewal.ttl_ms = record.ttl_ms;
                renewal.expires_at_ms = record.expires_at_ms;
            }
            renewals.push(renewal);
        }
        Ok(Outcome::Renewed(renewals))
    }

    /// Returns the result for a lease of another range. Only that range knows whether it is alive.
    fn foreign_renewal(&mut self, unrenewed: Renewal) -> Result<Renewal> {
        // `defect!` is true only if a test enables a seeded bug, in which a lease of another range
        // is reported as renewed.
        if !defect!(FOREIGN_LEASE_RENEWED) {
            return Ok(Renewal { is_foreign: true, ..unrenewed });
        }
        let span = std::mem::replace(&mut self.buffer.span, Span::ALL);
        let stored = self.live_lease(unrenewed.id);
        self.buffer.span = span;
        Ok(stored?.map_or(unrenewed, |LeaseRecord { ttl_ms, .. }| Renewal {
            ttl_ms,
            expires_at_ms: self.buffer.clock_ms.saturating_add(ttl_ms),
            ..unrenewed
        }))
    }

    pub(super) fn lease_revoke(&mut self, revoke: &LeaseRevoke) -> OpResult<Outcome> {
        let id = LeaseId(revoke.id);
        self.check_lease_owned(id)?;
        let Some(record) = self.lease(id)? else {
            return Err(Refusal::LeaseNotFound.into());
        };
        self.revoke(id, &record)
    }

    /// Ends a lease, unless a snapshot has claimed one of its keys. If the lease remains until its
    /// keys in other ranges are deleted, the outcome has its TTL, and counts its attachments.
    pub(super) fn revoke(&mut self, id: LeaseId, record: &LeaseRecord) -> OpResult<Outcome> {
        if let Some(by) = self.holder_of_lease(id)? {
            return Err(Refusal::Claimed { by, must_abort: false }.into());
        }
        let removed = self.end_lease(id, record)?;
        let (ttl_ms, keys_removed) = removed.map_or((record.ttl_ms, record.attached), |it| (0, it));
        let revision = self.buffer.revision;
        Ok(Outcome::Lease(LeaseOutcome { id, ttl_ms, expires_at_ms: 0, keys_removed, revision }))
    }

    /// Ends a lease: removes its keys in one revision, and passes its locks to their next waiters.
    /// Returns the number of removed keys; `None` if it has keys in other ranges, and so remains.
    fn end_lease(&mut self, id: LeaseId, record: &LeaseRecord) -> Result<Option<u64>> {
        self.buffer.remove_expiry(&ExpiryEntry::new(record.indexed_ms, ExpirySubject::Lease(id)));
        if self.end_if_remote(id, record)? {
            return Ok(None);
        }
        self.set_lease(id, None);
        self.set_sweep(id, false);
        let (first, last) = attachments_of(id);
        let (mut keys, mut locks) = (Vec::new(), Vec::new());
        let interval = (first.clone(), last.clone());
        let attached = self.buffer.records(Family::Lease, interval, usize::MAX)?;
        let attached: Vec<_> = attached.into_iter().map(|(key, _)| key).collect();
        for attached in &attached {
            let attachment = attachment_from_key(attached)?;
            self.count_if_separable(id, &attachment, -1);
            match attachment {
                Attachment::Key(key) => keys.push(key),
                Attachment::Lock(name) => locks.push(name),
            }
        }
        self.delete_attachments(attached, first, last);
        keys.retain(|key| self.owns(key));
        locks.retain(|name| self.owns(name));
        let mut to_delete = Vec::with_capacity(keys.len());
        for chunk in keys.chunks(FETCH_KEYS) {
            let entries = self.buffer.entries_to_delete(chunk)?.into_iter();
            // The attachments are already removed.
            to_delete.extend(entries.map(|entry| Entry { lease: LeaseId(0), ..entry }));
        }
        if !to_delete.is_empty() {
            let revision = self.next_revision();
            self.remove_all(&to_delete, revision)?;
        }
        for name in locks {
            self.remove_lease_contenders(&name, id)?;
        }
        Ok(Some(to_delete.len() as u64))
    }

    /// Removes the records of all attachments, whose keys are between `first` and `last`.
    fn delete_attachments(&mut self, attached: Vec<Bytes>, first: Bytes, last: Bytes) {
        if attached.len() >= RANGE_TOMBSTONE_RECORDS_MIN {
            self.buffer.delete_range(Family::Lease, first, last);
            return;
        }
        for key in attached {
            self.buffer.set(Family::Lease, key, None);
        }
    }

    /// Handles a lease that is due in the expiry index: ends it, or indexes it at its
    /// current expiry.
    pub(super) fn expire_lease_if_due(&mut self, id: LeaseId) -> Result<u64> {
        let Some(mut record) = self.lease(id)? else { return Ok(0) };
        if record.expires_at_ms <= self.buffer.clock_ms || defect!(LEASE_ENDS_AT_FIRST_EXPIRY) {
            if self.holder_of_lease(id)?.is_none() || defect!(CLAIMED_LEASE_ENDS) {
                return Ok(self.end_lease(id, &record)?.unwrap_or(0));
            }
            record.indexed_ms = self.buffer.clock_ms.saturating_add(CLAIMED_DELAY_MS);
        } else {
            record.indexed_ms = record.expires_at_ms;
        }
        self.buffer
            .add_expiry(&ExpiryEntry::new(record.indexed_ms, ExpirySubject::Lease(id)), LeaseId(0));
        self.set_lease(id, Some(&record));
        Ok(0)
    }

    /// Refuses to attach a key to a lease that is missing, expired or full; `current_lease` is the
    /// key's current lease.
    pub(super) fn check_lease(&self, id: LeaseId, current_lease: LeaseId) -> OpResult<()> {
        if id.0 == 0 {
            return Ok(());
        }
        let record = self.live_lease(id)?.ok_or(Refusal::LeaseNotFound)?;
        let limit = RANGE_DELETE_KEYS_MAX as u64;
        if current_lease != id && record.attached >= limit {
            return Err(Refusal::LeaseFull { limit }.into());
        }
        Ok(())
    }

    /// Like [`Applier::check_lease`], for a client's write. A lease of another range needs a
    /// transaction across ranges, which earlier apply versions do not allow.
    pub(super) fn check_attachment(
        &self,
        key: &Bytes,
        id: LeaseId,
        current_lease: LeaseId,
    ) -> OpResult<()> {
        if id.0 != 0 && self.allows_remote_leases() {
            self.check_lease_owned(id)?;
        } else if id != current_lease {
            self.check_eighth(id, key)?;
        }
        self.check_lease(id, current_lease)
    }

    /// Returns the lease if it exists and has not expired. None expires in a suspended range.
    pub(super) fn live_lease(&self, id: LeaseId) -> Result<Option<LeaseRecord>> {
        let clock_ms = self.buffer.clock_ms;
        let is_suspended = self.backup.is_suspended;
        let is_live =
            |it: &LeaseRecord| !it.has_ended && (it.expires_at_ms > clock_ms || is_suspended);
        Ok(self.lease(id)?.filter(is_live))
    }

    pub(super) fn lease(&self, id: LeaseId) -> Result<Option<LeaseRecord>> {
        let record: Option<LeaseRecord> = self.buffer.record(Family::Lease, &lease_key(id))?;
        Ok(record.map(|record| LeaseRecord {
            expires_at_ms: self.backup.lease_expiry_ms(&record),
            ..record
        }))
    }

    pub(super) fn set_lease(&mut self, id: LeaseId, record: Option<&LeaseRecord>) {
        self.buffer.set(Family::Lease, lease_key(id), record.map(encode_record));
    }

    pub(super) fn attach(&mut self, id: LeaseId, attachment: &Attachment) -> Result<()> {
        self.count(id, attachment, 1)?;
        self.buffer.set(Family::Lease, attachment_key(id, attachment), Some(Bytes::new()));
        Ok(())
    }

    pub(super) fn detach(&mut self, id: LeaseId, attachment: &Attachment) -> Result<()> {
        self.count(id, attachment, -1)?;
        self.buffer.set(Family::Lease, attachment_key(id, attachment), None);
        Ok(())
    }

    /// Adds to a lease's number of attachments; the record of an ending lease is already removed.
    fn count(&mut self, id: LeaseId, attachment: &Attachment, change: i64) -> Result<()> {
        if let Some(mut record) = self.lease(id)? {
            self.count_if_separable(id, attachment, change);
            record.attached = record.attached.saturating_add_signed(change);
            self.set_lease(id, Some(&record));
        }
        Ok(())
    }

    pub(super) fn check_lease_owned(&self, id: LeaseId) -> std::result::Result<(), Refusal> {
        match self.config {
            Some(config) if config.owns_position(|| id.position()) => Ok(()),
            Some(config) => Err(Refusal::WrongSpan { epoch: config.epoch }),
            None => Err(Refusal::WrongSpan { epoch: RangeEpoch(0) }),
        }
    }
}
