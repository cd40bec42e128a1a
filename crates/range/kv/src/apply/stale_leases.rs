//! Stale leases: those whose keys a restore or a recovery may have set back.
//!
//! Most holders of a lock watch only their lease, so a failed renewal is the only way to reach
//! them. A stale lease is not revoked, because that would free its locks before the holder knows,
//! and delete restored keys early. It cannot be renewed, and expires in the ordinary way.
//!
//! `Advance` makes all leases of a range stale without rewriting them, by raising the range's
//! generation above theirs. The operations here find and confirm those that may continue.

use bytes::Bytes;
use holdfast_lsm::Family;
use holdfast_model::LeaseId;
use xxhash_rust::xxh3::Xxh3;

use super::lease::FETCH_KEYS;
use super::{Applier, OrStop};
use crate::command::{ConfirmLeases, DigestLeases};
use crate::records::{Attachment, LeaseRecord, attachment_from_key, attachments_of, unseal};
use crate::working::Visit;
use crate::{LeaseDigest, Outcome, Result};

/// The number of leases and attachments after which a page takes no further lease.
const PAGE_RECORDS: u64 = 2_000;

impl Applier<'_> {
    pub(super) fn digest_leases(&self, digest: &DigestLeases) -> OrStop<Outcome> {
        let (_, start) = attachments_of(LeaseId(digest.after));
        let (_, end) = attachments_of(LeaseId(u64::MAX));
        let mut leases = Vec::new();
        let mut records = 0;
        self.work.visit_records(Family::Lease, (start, end), |key, value| {
            // Attachments have longer keys.
            if let Ok(id) = <[u8; 8]>::try_from(&key[..]) {
                let id = LeaseId(u64::from_be_bytes(id));
                let record: LeaseRecord = unseal("lease", value)?;
                let attached = if record.attached == 0 { 0 } else { self.hash_attached(id)? };
                leases.push(LeaseDigest { id, attached, is_stale: self.backup.is_stale(&record) });
                records += 1 + record.attached;
            }
            Ok(if records < PAGE_RECORDS { Visit::On } else { Visit::Stop })
        })?;
        Ok(Outcome::LeaseDigests(leases))
    }

    pub(super) fn confirm_leases(&mut self, confirm: &ConfirmLeases) -> OrStop<Outcome> {
        if self.obeys(confirm.order) && self.backup.is_suspended {
            let generation = self.backup.lease_generation;
            for id in confirm.leases.iter().copied().map(LeaseId) {
                if let Some(record) = self.lease(id)? {
                    self.set_lease(id, Some(&LeaseRecord { generation, ..record }));
                }
            }
        }
        Ok(self.filled(false))
    }

    /// Revisions count too: a client of etcd that queues for a lock again uses the same key.
    fn hash_attached(&self, id: LeaseId) -> Result<u64> {
        let mut hash = Xxh3::new();
        let mut keys: Vec<Bytes> = Vec::new();
        for (attachment, _) in self.work.records(Family::Lease, attachments_of(id), usize::MAX)? {
            hash.update(&(attachment.len() as u64).to_le_bytes());
            hash.update(&attachment);
            if let Attachment::Key(key) = attachment_from_key(&attachment)? {
                keys.push(key);
            }
        }
        for chunk in keys.chunks(FETCH_KEYS) {
            for entry in self.work.doomed(chunk)? {
                hash.update(&entry.revision.0.to_le_bytes());
            }
        }
        Ok(hash.digest().max(1))
    }
}
