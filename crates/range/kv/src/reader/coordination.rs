//! Reads the leases and locks of a range (one shard).
//!
//! The engine keeps no old versions of these records, so a query that reads several of them uses
//! one snapshot, a [`StateView`]. The *span* is the interval of key hashes that the range owns, and
//! *range time* is its replicated clock.
//!
//! A lease ID contains a *position*, the hash that determines its range. An *attachment* is a
//! record that ties a key or lock to a lease. A read fails if the range splits meanwhile, which
//! increases its *epoch*.

use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_lsm::{Cached, Family, StateView};
use holdfast_model::limits::SPAN_WIDTH_MIN;
use holdfast_model::{LeaseId, Span};

use super::{Reader, newest};
use crate::apply::state_of;
use crate::command::{REMOTE_LEASES_APPLY_VERSION, TRANSACTIONS_APPLY_VERSION};
use crate::records::{
    Attachment, LeaseRecord, LockRecord, attachment_from_key, attachment_key, attachments_of,
    decode_record, lease_key,
};
use crate::{Error, LockState, RangeConfig, Result};

/// The public state of a lease. It may have expired and not be removed yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    pub id: LeaseId,
    /// Its time to live, milliseconds.
    pub ttl_ms: u64,
    /// Range time of its expiry, milliseconds.
    pub expires_at_ms: u64,
    /// Number of attached keys and locks.
    pub attached: u64,
    /// Whether it can no longer be renewed, because a restore or a recovery may have rolled back
    /// its keys.
    pub is_stale: bool,
    /// Whether it has ended, and remains only until its keys in other ranges are deleted.
    pub has_ended: bool,
}

impl Reader {
    /// Returns a lease.
    ///
    /// # Errors
    /// [`Error::WrongSpan`] if the lease is in another range; engine errors;
    /// [`Error::MalformedRecord`].
    pub fn lease(&self, id: LeaseId) -> Result<Option<LeaseInfo>> {
        self.read_own_lease(id, || self.read_lease(&self.engine.view(), id))
    }

    /// Returns the leases whose keys in other ranges have to be examined.
    pub fn sweeps(&self) -> Arc<BTreeSet<LeaseId>> {
        self.shared.metadata.load().transactions.sweeps.clone()
    }

    /// Returns the floor of the [repair](crate::command::Repair) that the range needs now, if any.
    pub fn repair_due(&self) -> Option<u64> {
        let metadata = self.shared.metadata.load();
        let config =
            metadata.config.filter(|it| it.apply_version >= REMOTE_LEASES_APPLY_VERSION)?;
        let backup = &metadata.backup;
        backup.repair_due().filter(|_| config.span != Span::ALL && !backup.is_suspended)
    }

    /// Returns a lease and its keys, as of one moment. The list ends early once it exceeds
    /// `bytes_max`.
    ///
    /// # Errors
    /// As [`Reader::lease`].
    pub fn lease_with_keys(
        &self,
        id: LeaseId,
        bytes_max: usize,
    ) -> Result<Option<(LeaseInfo, Vec<Bytes>)>> {
        self.read_own_lease(id, || {
            let view = self.engine.view();
            let Some(lease) = self.read_lease(&view, id)? else { return Ok(None) };
            Ok(Some((lease, attached_keys(&view, id, &Bytes::new(), usize::MAX, bytes_max)?)))
        })
    }

    /// Runs a read about a lease, if it is in the range's span.
    fn read_own_lease<T>(&self, id: LeaseId, read: impl FnOnce() -> Result<T>) -> Result<T> {
        self.with_stable_span(|config| {
            if config.span.contains(id.position()) {
                read()
            } else {
                Err(Error::WrongSpan { epoch: config.epoch })
            }
        })
    }

    /// Runs a read of the keys or the owner of a lease. Such a read serves to authorize a write. If
    /// the lease is in another range, and this range has never split (epoch 1), the read finds
    /// nothing instead of failing, because apply will refuse that write anyway.
    fn read_for_authorization<T>(
        &self,
        id: LeaseId,
        read: impl FnOnce() -> Result<T>,
    ) -> Result<T> {
        self.with_stable_span(|config| {
            if config.epoch.0 <= 1 || config.span.contains(id.position()) {
                read()
            } else {
                Err(Error::WrongSpan { epoch: config.epoch })
            }
        })
    }

    fn read_lease(&self, view: &StateView, id: LeaseId) -> Result<Option<LeaseInfo>> {
        let record = view.get(Family::Lease, &lease_key(id))?;
        record.map(|record| self.decode_lease(id, record.value)).transpose()
    }

    /// Returns the user who granted a lease; empty if there is none, or no such lease.
    ///
    /// # Errors
    /// As [`Reader::lease`].
    pub fn lease_owner(&self, id: LeaseId) -> Result<Bytes> {
        self.read_for_authorization(id, || self.read_lease_owner(id))
    }

    fn read_lease_owner(&self, id: LeaseId) -> Result<Bytes> {
        let Some(record) = self.engine.get(Family::Lease, &lease_key(id), newest())? else {
            return Ok(Bytes::new());
        };
        let record: LeaseRecord = decode_record("lease", record.value)?;
        Ok(record.owner)
    }

    /// Like [`Reader::lease`], but returns [`Cached::NeedsIo`] instead of reading from the disk.
    ///
    /// # Errors
    /// As [`Reader::lease`].
    pub fn lease_cached(&self, id: LeaseId) -> Result<Cached<Option<LeaseInfo>>> {
        self.read_own_lease(id, || self.read_lease_cached(id))
    }

    fn read_lease_cached(&self, id: LeaseId) -> Result<Cached<Option<LeaseInfo>>> {
        Ok(match self.engine.get_cached(Family::Lease, &lease_key(id), newest())? {
            Cached::Hit(Some(record)) => Cached::Hit(Some(self.decode_lease(id, record.value)?)),
            Cached::Hit(None) => Cached::Hit(None),
            Cached::NeedsIo => Cached::NeedsIo,
        })
    }

    /// Returns at most `limit` leases after `after`, by id.
    ///
    /// # Errors
    /// As [`Reader::lease`].
    pub fn leases(&self, after: LeaseId, limit: usize) -> Result<Vec<LeaseInfo>> {
        self.with_stable_span(|config| self.read_leases(config.span, after, limit))
    }

    fn read_leases(&self, span: Span, after: LeaseId, limit: usize) -> Result<Vec<LeaseInfo>> {
        let view = self.engine.view();
        let mut leases = Vec::new();
        let mut last = after;
        while leases.len() < limit {
            let Some((id, record)) = Self::lease_after(&view, last, span)? else { break };
            leases.push(self.lease_info(id, &record));
            last = id;
        }
        Ok(leases)
    }

    /// Returns the first lease of `span` after `after`, without reading through the attachments
    /// in between. Leases are ordered by position, so it reads at most one outside the span.
    pub(super) fn lease_after(
        view: &StateView,
        after: LeaseId,
        span: Span,
    ) -> Result<Option<(LeaseId, LeaseRecord)>> {
        let first = span.start.checked_next_multiple_of(SPAN_WIDTH_MIN);
        let mut next = after.0.checked_add(1).zip(first).map(|(next, first)| next.max(first));
        while let Some(from) = next {
            let bounds = (Bound::Included(lease_key(LeaseId(from))), Bound::Unbounded);
            let mut scan = view.scan(Family::Lease, bounds)?;
            let Some((key, record)) = scan.next().transpose()? else { break };
            let bytes = key.first_chunk::<8>();
            let id = LeaseId(bytes.map_or(u64::MAX, |bytes| u64::from_be_bytes(*bytes)));
            if !span.contains(id.position()) {
                break;
            }
            // An attachment of an ending lease has no lease record before it.
            if key.len() == 8 {
                return Ok(Some((id, decode_record("lease", record.value)?)));
            }
            next = id.0.checked_add(1);
        }
        Ok(None)
    }

    fn decode_lease(&self, id: LeaseId, value: Bytes) -> Result<LeaseInfo> {
        Ok(self.lease_info(id, &decode_record("lease", value)?))
    }

    fn lease_info(&self, id: LeaseId, record: &LeaseRecord) -> LeaseInfo {
        let LeaseRecord { ttl_ms, attached, has_ended, .. } = *record;
        let backup = &self.shared.metadata.load().backup;
        let expires_at_ms = backup.lease_expiry_ms(record);
        LeaseInfo {
            id,
            ttl_ms,
            expires_at_ms,
            attached,
            has_ended,
            is_stale: backup.is_stale(record.generation),
        }
    }

    /// Returns at most `limit` keys attached to a lease, after `after` (empty: from the first).
    ///
    /// # Errors
    /// As [`Reader::lease`].
    pub fn lease_keys(&self, id: LeaseId, after: &Bytes, limit: usize) -> Result<Vec<Bytes>> {
        self.read_for_authorization(id, || {
            attached_keys(&self.engine.view(), id, after, limit, usize::MAX)
        })
    }

    /// Returns a lock as of the newest state. An expired holder is not shown, unless a transaction
    /// delays the removal of its lease. A holder that depends on a lease is shown with the expiry
    /// of the lease.
    ///
    /// # Errors
    /// [`Error::WrongSpan`]; otherwise as [`Reader::lease`].
    pub fn lock(&self, name: &Bytes) -> Result<LockState> {
        self.with_stable_span(|config| self.read_lock(&self.engine.view(), config, name))
    }

    /// Returns at most `limit` held locks by name: those whose names start with `prefix` and come
    /// after `after` (empty: from the first).
    ///
    /// # Errors
    /// As [`Reader::lock`].
    pub fn locks(
        &self,
        prefix: &Bytes,
        after: &Bytes,
        limit: usize,
    ) -> Result<Vec<(Bytes, LockState)>> {
        self.with_stable_span(|config| self.read_locks(config, prefix, after, limit))
    }

    fn read_locks(
        &self,
        config: RangeConfig,
        prefix: &Bytes,
        after: &Bytes,
        limit: usize,
    ) -> Result<Vec<(Bytes, LockState)>> {
        let first = if after >= prefix {
            Bound::Excluded(after.clone())
        } else {
            Bound::Included(prefix.clone())
        };
        let view = self.engine.view();
        let scan = view.scan(Family::Lock, (first, Bound::Unbounded))?;
        let mut locks = Vec::new();
        for found in scan.while_wanted(self.is_wanted.clone()) {
            let (name, _) = found?;
            if locks.len() >= limit || !name.starts_with(prefix) {
                break;
            }
            if !config.owns(&name) {
                continue;
            }
            let state = self.read_lock(&view, config, &name)?;
            if state.is_held() {
                locks.push((name, state));
            }
        }
        Ok(locks)
    }

    fn read_lock(&self, view: &StateView, config: RangeConfig, name: &Bytes) -> Result<LockState> {
        if !config.owns(name) {
            return Err(Error::WrongSpan { epoch: config.epoch });
        }
        let clock_ms = view.point().clock_ms;
        let Some(record) = view.get(Family::Lock, name)? else {
            return Ok(LockState::default());
        };
        let mut lock: LockRecord = decode_record("lock", record.value)?;
        if let Some(holder) = &mut lock.holder {
            let mut is_kept = false;
            if holder.lease != 0 {
                let lease = self.read_lease(view, LeaseId(holder.lease))?;
                is_kept = lease.is_some() && config.apply_version >= TRANSACTIONS_APPLY_VERSION;
                holder.expires_at_ms = lease.map_or(0, |lease| lease.expires_at_ms);
            }
            if holder.expires_at_ms <= clock_ms && !is_kept {
                lock.holder = None;
            }
        }
        Ok(state_of(&lock))
    }
}

/// Returns the keys of a lease after `after`, until there are `limit` or they exceed `bytes_max`.
fn attached_keys(
    view: &StateView,
    id: LeaseId,
    after: &Bytes,
    limit: usize,
    bytes_max: usize,
) -> Result<Vec<Bytes>> {
    let (_, end) = attachments_of(id);
    let from = attachment_key(id, &Attachment::Key(after.clone()));
    let mut keys = Vec::new();
    let mut bytes = 0;
    for found in view.scan(Family::Lease, (Bound::Excluded(from), Bound::Excluded(end)))? {
        match attachment_from_key(&found?.0)? {
            Attachment::Key(key) if keys.len() < limit && bytes <= bytes_max => {
                bytes += key.len();
                keys.push(key);
            }
            Attachment::Key(_) | Attachment::Lock(_) => break,
        }
    }
    Ok(keys)
}
