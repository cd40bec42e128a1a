//! Invalidates the leases and locks that a restore or a recovery may have brought back.
//!
//! Suppose that A held a lock when a backup was taken, and that B acquired it later. After a
//! restore, A holds the lock again, while B still believes that it does. A's grant is *stale*. The
//! same can happen to a lease, and to a *slot*, the key that stands for a member of an election or
//! semaphore.
//!
//! One rule covers all of them. Each *grant* (acquisition) has a number, its *generation*: the one
//! stored with its lease, or its fencing token if it has no lease. The range stores one threshold,
//! `self.backup.stale_below`, and all lower generations are stale. For example, A's lock has the
//! token 70. The restore raises the range's revision to 1,000, and the threshold with it. That
//! makes A's grant stale without rewriting any record, while later grants are valid.
//!
//! A stale grant cannot be renewed, and writes that are conditional on it are refused. It is not
//! revoked, because that would admit the next holder before the current one knows, and would delete
//! restored keys early. It expires in the ordinary way.
//!
//! If the restored keyspace replaces a live one, a lease that is the same in both may continue.
//! `DigestLeases` returns a hash of each lease's *attachments*, the keys and locks that expire with
//! it. The restore compares these hashes between the two keyspaces, and lists the leases that may
//! continue in `ConfirmLeases`, which raises their generation to the threshold.

use bytes::Bytes;
use holdfast_lsm::Family;
use holdfast_model::LeaseId;
use xxhash_rust::xxh3::Xxh3;

use super::lease::FETCH_KEYS;
use super::{Applier, OpResult};
use crate::command::{ConfirmLeases, DigestLeases};
use crate::records::{Attachment, LeaseRecord, attachment_from_key, attachments_of, decode_record};
use crate::write_buffer::Visit;
use crate::{LeaseDigest, Outcome, Refusal, Result};

/// A page of digests ends once its leases and their attachments reach this number.
const PAGE_RECORDS: u64 = 2_000;
/// A digest cannot cover the keys of other ranges, so no lease of the keyspace may continue.
const REMOTE_KEYS: Refusal = Refusal::Malformed { what: "a lease has keys in other ranges" };

// `Applier` is the state of a range (one shard) while a batch of log entries is applied. An
// `OpResult` fails with a `Refusal` for the client, or with a storage error.
impl Applier<'_> {
    /// Whether a grant is stale, or its lease is gone. `lease` is 0 for a lock with a TTL.
    pub(super) fn is_stale(&self, token: u64, lease: LeaseId) -> Result<bool> {
        let generation = match lease.0 {
            0 => Some(token),
            // A slot is deleted before its lease of another range is gone.
            _ if self.allows_remote_leases() && !self.owns_lease(lease) => Some(token),
            _ => self.lease(lease)?.map(|record| record.generation),
        };
        Ok(generation.is_none_or(|generation| self.backup.is_stale(generation)))
    }

    pub(super) fn digest_leases(&self, digest: &DigestLeases) -> OpResult<Outcome> {
        if self.backup.has_unattached_keys {
            return Err(REMOTE_KEYS.into());
        }
        let (_, start) = attachments_of(LeaseId(digest.after));
        let (_, end) = attachments_of(LeaseId(u64::MAX));
        let mut leases = Vec::new();
        let (mut records, mut has_remote_key) = (0, false);
        self.buffer.visit_records(Family::Lease, (start, end), |key, value| {
            // Attachments have longer keys.
            if let Ok(id) = <[u8; 8]>::try_from(&key[..]) {
                let id = LeaseId(u64::from_be_bytes(id));
                let record: LeaseRecord = decode_record("lease", value)?;
                has_remote_key = record.attached != 0 && self.has_remote_key(id)?;
                if has_remote_key {
                    return Ok(Visit::Stop);
                }
                let attached = if record.attached == 0 { 0 } else { self.hash_attached(id)? };
                let is_stale = self.backup.is_stale(record.generation);
                leases.push(LeaseDigest { id, attached, is_stale });
                records += 1 + record.attached;
            }
            Ok(if records < PAGE_RECORDS { Visit::Continue } else { Visit::Stop })
        })?;
        if has_remote_key { Err(REMOTE_KEYS.into()) } else { Ok(Outcome::LeaseDigests(leases)) }
    }

    pub(super) fn confirm_leases(&mut self, confirm: &ConfirmLeases) -> OpResult<Outcome> {
        // `order` is a fencing number, by which a delayed command of a restore is ignored. A range
        // is *suspended*, and rejects clients, while it is being restored.
        if self.accept_order(confirm.order) && self.backup.is_suspended {
            // The lowest generation that is not stale.
            let generation = self.backup.stale_below;
            for id in confirm.leases.iter().copied().map(LeaseId) {
                if let Some(record) = self.lease(id)? {
                    self.set_lease(id, Some(&LeaseRecord { generation, ..record }));
                }
            }
        }
        // Responds with the range's state, as every command of a restore does. `false` is the
        // response's field `is_empty`.
        Ok(self.restore_status(false))
    }

    /// Returns a hash of a lease's keys and locks. It includes their revisions and tokens, because
    /// a client may have acquired the same key or lock again.
    fn hash_attached(&self, id: LeaseId) -> Result<u64> {
        let mut hash = Xxh3::new();
        let mut keys: Vec<Bytes> = Vec::new();
        for (attachment, _) in self.buffer.records(Family::Lease, attachments_of(id), usize::MAX)? {
            hash.update(&(attachment.len() as u64).to_le_bytes());
            hash.update(&attachment);
            match attachment_from_key(&attachment)? {
                Attachment::Key(key) => keys.push(key),
                // Until an upgrade is finalized, locks cannot be stale, and their tokens are left
                // out.
                Attachment::Lock(_) if !self.has_stale_locks() => {}
                Attachment::Lock(name) => {
                    hash.update(&self.current_lock_state(&name)?.token.0.to_le_bytes())
                }
            }
        }
        for chunk in keys.chunks(FETCH_KEYS) {
            for entry in self.buffer.entries_to_delete(chunk)? {
                hash.update(&entry.revision.0.to_le_bytes());
            }
        }
        Ok(hash.digest().max(1))
    }
}
