//! Applies the basic writes: put, delete, range delete and increment.
//!
//! Each write that changes something gets the next revision, and keeps two indexes up to date: the
//! expiry index of keys with a TTL, and the attachments of keys to leases.
//!
//! A key whose TTL has passed by range time (the replicated clock) counts as missing, even if it is
//! still stored. A put to such a key therefore makes two revisions. The first deletes the expired
//! version, so that watchers see the expiry, and the second creates the key again.
//!
//! A `Version` is a stored state of a key, perhaps without its value. The `0` that is passed to
//! `write_version` and `delete_version` is the *ordinal*, the position of a change within its
//! revision.

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_model::limits::RANGE_DELETE_KEYS_MAX;
use holdfast_model::{LeaseId, Revision};

use super::{Applier, OpResult};
use crate::command::{Condition, Delete, DeleteRange, Increment, Put};
use crate::records::{Attachment, ExpiryEntry, ExpirySubject};
use crate::write_buffer::{Version, Visit};
use crate::{Entry, EventKind, Mutation, Outcome, Previous, Refusal, Result};

/// The version of a key to be written.
pub(super) struct NewVersion<'a> {
    pub key: &'a Bytes,
    pub value: Bytes,
    pub lease: LeaseId,
    pub expires_at_ms: u64,
}

/// The newest version of a key, separated by whether it has expired.
pub(super) struct NewestVersion {
    /// A version that counts as the key's entry.
    pub visible: Option<Version>,
    /// An expired version: the key counts as missing, and is removed before it is written.
    pub expired: Option<Version>,
}

/// Deletions of at most this many keys are not recorded in `EmptyInterval`, the hint that lets
/// scans skip an empty interval. Their tombstones are quickly scanned, and they would displace a
/// longer interval.
pub(super) const EMPTY_INTERVAL_KEYS_MIN: usize = 1_000;

impl NewestVersion {
    fn lease(&self) -> LeaseId {
        lease_of(self.visible.as_ref().or(self.expired.as_ref()))
    }
}

/// Returns the lease a version is attached to; id 0 if there is none.
pub(super) fn lease_of(version: Option<&Version>) -> LeaseId {
    version.map_or(LeaseId(0), |version| version.entry.lease)
}

// `Applier` is the state of a range (one shard) while a batch of log entries is applied. An
// `OpResult` fails with a `Refusal` for the client, or with a storage error.
impl Applier<'_> {
    pub(super) fn put(&mut self, put: &Put) -> OpResult<Outcome> {
        // Refuses a key that belongs to another range (shard).
        self.check_owned(&put.key)?;
        let found = self.lookup(&put.key)?;
        let old = found.visible.as_ref();
        let holds = self.holds(put.condition.as_ref(), old)?;
        // There is no version to write if the put is to keep the expiry of a missing key. That
        // fails like a false condition.
        let Some(stored) = self.version_to_put(put, old).filter(|_| holds) else {
            return self.condition_failed(old);
        };
        // Refuses the put if the key cannot be attached to the lease.
        self.check_attachment(&put.key, LeaseId(put.lease), found.lease())?;
        let previous = if put.return_previous { self.response_entry(old)? } else { None };
        self.remove_expired(found.expired)?;
        let revision = self.next_revision();
        let stored = self.write_version(stored, found.visible, revision, 0)?;
        Ok(Outcome::Applied(Mutation { previous, ..stored }))
    }

    pub(super) fn delete(&mut self, delete: &Delete) -> OpResult<Outcome> {
        self.check_owned(&delete.key)?;
        let visible = self.lookup(&delete.key)?.visible;
        if !self.holds(delete.condition.as_ref(), visible.as_ref())? {
            return self.condition_failed(visible.as_ref());
        }
        let mut outcome = Mutation { revision: self.buffer.revision, ..Mutation::default() };
        if let Some(version) = visible {
            if delete.return_previous {
                outcome.previous = self.response_entry(Some(&version))?;
            }
            outcome.revision = self.next_revision();
            outcome.count = 1;
            let entry = version.entry.clone();
            self.delete_version(&entry, outcome.revision, 0, version.into_previous())?;
        }
        Ok(Outcome::Applied(outcome))
    }

    /// Whether a condition holds for the key's current version.
    pub(super) fn holds(
        &self,
        condition: Option<&Condition>,
        current: Option<&Version>,
    ) -> Result<bool> {
        Ok(match (condition, current) {
            (None, _) => true,
            (Some(Condition::IfAbsent(())), _) => current.is_none(),
            (Some(Condition::IfRevision(revision)), _) => {
                current.map_or(0, |version| version.entry.revision.0) == *revision
            }
            (Some(Condition::IfValue(_)), None) => false,
            // A value of another length need not be read. A short request may compare many long
            // values.
            (Some(Condition::IfValue(value)), Some(version)) => {
                version.value_bytes == value.len()
                    && self.buffer.load_value(version)?.value == value
            }
        })
    }

    /// Returns the outcome of an operation whose condition does not hold for `current`.
    pub(super) fn condition_failed(&mut self, current: Option<&Version>) -> OpResult<Outcome> {
        let entry = self.response_entry(current)?;
        self.is_current_omitted = entry.is_none() && current.is_some();
        Ok(Outcome::ConditionFailed { current: entry })
    }

    /// Returns the entry of a version for the command's response; `None` if it would exceed the
    /// size limit of the response.
    pub(super) fn response_entry(&mut self, version: Option<&Version>) -> Result<Option<Entry>> {
        let Some(version) = version.filter(|_| self.response_bytes_left > 0) else {
            return Ok(None);
        };
        let entry = self.buffer.load_value(version)?;
        let left = self.response_bytes_left.checked_sub(entry.weight());
        self.response_bytes_left = left.unwrap_or(0);
        Ok(left.map(|_| entry))
    }

    pub(super) fn delete_range(&mut self, delete: &DeleteRange) -> OpResult<Outcome> {
        self.require_config()?;
        let revision = self.buffer.revision;
        // Skips the tombstones of an earlier large deletion.
        let start = self.buffer.known_empty.scan_start(&delete.start);
        let mut to_delete = self.entries_to_delete(&start, &delete.end, revision)?;
        let more = to_delete.len() > RANGE_DELETE_KEYS_MAX;
        to_delete.truncate(RANGE_DELETE_KEYS_MAX);
        let mut outcome = Mutation { revision, more, ..Mutation::default() };
        if !to_delete.is_empty() {
            outcome.revision = self.next_revision();
            outcome.count = to_delete.len() as u64;
            self.remove_all(&to_delete, outcome.revision)?;
        }
        if to_delete.len() > EMPTY_INTERVAL_KEYS_MIN
            && let Some(last) = to_delete.last()
        {
            self.buffer.known_empty.note_emptied(&delete.start, &last.key);
        }
        Ok(Outcome::Applied(outcome))
    }

    pub(super) fn increment(&mut self, increment: &Increment) -> OpResult<Outcome> {
        self.check_owned(&increment.key)?;
        let found = self.lookup(&increment.key)?;
        let old =
            found.visible.as_ref().map(|version| self.buffer.load_value(version)).transpose()?;
        let (number, stored) = self.incremented(increment, old.as_ref())?;
        self.remove_expired(found.expired)?;
        let revision = self.next_revision();
        let stored = self.write_version(stored, found.visible, revision, 0)?;
        Ok(Outcome::Applied(Mutation { number, ..stored }))
    }

    /// Looks up a key at range time.
    #[inline]
    pub(super) fn lookup(&mut self, key: &Bytes) -> Result<NewestVersion> {
        let clock_ms = self.buffer.clock_ms;
        Ok(match self.buffer.newest(key)? {
            Some(version) if version.entry.is_expired(clock_ms) => {
                NewestVersion { visible: None, expired: Some(version) }
            }
            visible => NewestVersion { visible, expired: None },
        })
    }

    /// Returns the version that a put writes over `old`; `None` if the put is to keep the expiry of
    /// a key that does not exist.
    pub(super) fn version_to_put<'p>(
        &self,
        put: &'p Put,
        old: Option<&Version>,
    ) -> Option<NewVersion<'p>> {
        let (lease, expires_at_ms) = if put.keeps_expiry || put.is_initial_ttl && old.is_some() {
            old.map(|old| (old.entry.lease, old.entry.expires_at_ms))?
        } else {
            (LeaseId(put.lease), self.expiry(put.ttl_ms))
        };
        Some(NewVersion { key: &put.key, value: put.value.clone(), lease, expires_at_ms })
    }

    /// Returns the sum of an increment and the version that it writes.
    pub(super) fn incremented<'i>(
        &self,
        increment: &'i Increment,
        old: Option<&Entry>,
    ) -> std::result::Result<(i64, NewVersion<'i>), Refusal> {
        let base = old.map_or(Ok(0), |entry| number(&entry.value))?;
        let sum = base.checked_add(increment.delta).ok_or(Refusal::Overflow)?;
        let kept = old.map_or(0, |entry| entry.expires_at_ms);
        let keeps_expiry = increment.ttl_ms == 0 || increment.is_initial_ttl && old.is_some();
        let expires_at_ms = if keeps_expiry { kept } else { self.expiry(increment.ttl_ms) };
        let lease = old.map_or(LeaseId(0), |entry| entry.lease);
        let value = Bytes::from(sum.to_string());
        Ok((sum, NewVersion { key: &increment.key, value, lease, expires_at_ms }))
    }

    fn expiry(&self, ttl_ms: u64) -> u64 {
        if ttl_ms == 0 { 0 } else { self.buffer.clock_ms.saturating_add(ttl_ms) }
    }

    /// Removes an expired key, under a revision of its own.
    pub(super) fn remove_expired(&mut self, expired: Option<Version>) -> Result<()> {
        let Some(version) = expired else { return Ok(()) };
        let revision = self.next_revision();
        let entry = version.entry.clone();
        self.delete_version(&entry, revision, 0, version.into_previous())
    }

    /// Writes a version that replaces `old`. The caller must have checked the lease, and removed an
    /// expired version.
    pub(super) fn write_version(
        &mut self,
        stored: NewVersion<'_>,
        old: Option<Version>,
        revision: Revision,
        ordinal: u32,
    ) -> Result<Mutation> {
        let old_lease = lease_of(old.as_ref());
        let old_expiry = old.as_ref().map_or(0, |old| old.entry.expires_at_ms);
        self.update_expiry_index(
            stored.key,
            (old_expiry, old_lease),
            (stored.expires_at_ms, stored.lease),
        );
        self.change_lease(stored.key, old_lease, stored.lease)?;
        let entry = Entry {
            key: stored.key.clone(),
            value: stored.value,
            revision,
            create_revision: old.as_ref().map_or(revision, |old| old.entry.create_revision),
            version: old.as_ref().map_or(0, |old| old.entry.version).saturating_add(1),
            lease: stored.lease,
            expires_at_ms: stored.expires_at_ms,
        };
        let create_revision = entry.create_revision;
        let version = entry.version;
        let existed = old.is_some();
        let previous = old.map_or(Previous::Loaded(None), Version::into_previous);
        self.buffer.write(EventKind::Put, entry, ordinal, previous, existed);
        Ok(Mutation { revision, create_revision, version, count: 1, ..Mutation::default() })
    }

    /// Removes a key that exists.
    pub(super) fn delete_version(
        &mut self,
        entry: &Entry,
        revision: Revision,
        ordinal: u32,
        previous: Previous,
    ) -> Result<()> {
        self.update_expiry_index(&entry.key, (entry.expires_at_ms, entry.lease), (0, LeaseId(0)));
        self.change_lease(&entry.key, entry.lease, LeaseId(0))?;
        let tombstone = Entry { key: entry.key.clone(), revision, ..Entry::default() };
        self.buffer.write(EventKind::Delete, tombstone, ordinal, previous, true);
        Ok(())
    }

    /// Removes many keys under one revision.
    pub(super) fn remove_all(&mut self, to_delete: &[Entry], revision: Revision) -> Result<()> {
        for (ordinal, entry) in (0..).zip(to_delete) {
            self.delete_version(entry, revision, ordinal, Previous::OnDemand)?;
        }
        Ok(())
    }

    /// Returns the visible keys of `[start, end)` at `revision`, without values. Returns at most
    /// one key more than a request may delete.
    pub(super) fn entries_to_delete(
        &self,
        start: &Bytes,
        end: &Bytes,
        revision: Revision,
    ) -> OpResult<Vec<Entry>> {
        let config = self.require_config()?;
        let clock_ms = self.buffer.clock_ms;
        let mut to_delete = Vec::new();
        self.buffer.scan(start, end, revision, |mut entry| {
            if !entry.is_expired(clock_ms) && config.owns(&entry.key) {
                entry.value = Bytes::new();
                to_delete.push(entry);
            }
            Ok(if to_delete.len() > RANGE_DELETE_KEYS_MAX { Visit::Stop } else { Visit::Continue })
        })?;
        Ok(to_delete)
    }

    /// Updates the expiry index after a change of a key's expiry or lease.
    pub(super) fn update_expiry_index(
        &mut self,
        key: &Bytes,
        old: (u64, LeaseId),
        new: (u64, LeaseId),
    ) {
        let ((old_ms, _), (new_ms, lease)) = (old, new);
        // `defect!` is true only if a test enables a seeded bug, in which the key's earlier expiry
        // stays in the index.
        if old_ms != 0 && old_ms != new_ms && !defect!(EXPIRY_INDEX_KEPT) {
            self.buffer.remove_expiry(&ExpiryEntry::new(old_ms, ExpirySubject::Key(key.clone())));
        }
        if new_ms != 0 && old != new {
            self.buffer
                .add_expiry(&ExpiryEntry::new(new_ms, ExpirySubject::Key(key.clone())), lease);
        }
    }

    pub(super) fn change_lease(&mut self, key: &Bytes, old: LeaseId, new: LeaseId) -> Result<()> {
        if old == new {
            return Ok(());
        }
        // Only a transaction changes the attachments of a lease in another range.
        let is_local =
            |id: LeaseId| id.0 != 0 && (self.owns_lease(id) || !self.allows_remote_leases());
        let (detaches, attaches) = (is_local(old), is_local(new));
        if detaches {
            self.detach(old, &Attachment::Key(key.clone()))?;
        }
        if attaches {
            self.attach(new, &Attachment::Key(key.clone()))?;
        }
        Ok(())
    }
}

/// Parses a decimal 64-bit number as written by an increment: digits, optionally after a
/// minus sign.
pub(super) fn number(value: &[u8]) -> std::result::Result<i64, Refusal> {
    let digits = value.strip_prefix(b"-").unwrap_or(value);
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return Err(Refusal::NotANumber);
    }
    let text = std::str::from_utf8(value).map_err(|_| Refusal::NotANumber)?;
    text.parse().map_err(|_| Refusal::NotANumber)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_decimal_text_within_64_bits_is_a_number() {
        for (text, expected) in
            [("0", 0), ("-0", 0), ("007", 7), ("-9223372036854775808", i64::MIN)]
        {
            assert_eq!(number(text.as_bytes()), Ok(expected), "{text}");
        }
        for text in ["", "-", "+1", " 1", "1 ", "1.0", "0x1", "9223372036854775808", "--1", "١"] {
            assert_eq!(number(text.as_bytes()), Err(Refusal::NotANumber), "{text}");
        }
    }
}
