//! Deletes an interval of keys for a *bulk* transaction: an etcd transaction that may exceed the
//! default limit of 100,000 deleted keys (`RANGE_DELETE_KEYS_MAX`).
//!
//! The effect is the same as deleting each key, but it takes less memory. The keys are recorded as
//! one packed list (a [run](crate::KeyRun)) instead of one watch event each, and each lease is
//! updated once.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_model::LeaseId;

use super::OpResult;
use super::transaction::WritableState;
use crate::Entry;
use crate::key_run::RunBuilder;
use crate::records::Attachment;
use crate::write_buffer::DeletedVersion;

/// The keys to delete, with the metadata that their deletion needs.
#[derive(Default)]
pub(crate) struct BulkDeletion {
    keys: RunBuilder,
    /// The record size and the lease of each key, in the same order.
    versions: Vec<DeletedVersion>,
    /// The expiry times of the keys that have a TTL, by their index in `keys`.
    expiries: BTreeMap<usize, u64>,
}

impl BulkDeletion {
    /// Adds an entry that was read with its value.
    pub fn push(&mut self, entry: &Entry) {
        if entry.expires_at_ms != 0 {
            self.expiries.insert(self.versions.len(), entry.expires_at_ms);
        }
        self.keys.push(&entry.key);
        let record_bytes = entry.record_bytes(entry.value.len());
        self.versions.push(DeletedVersion { record_bytes, lease: entry.lease });
    }
}

// `applier` holds the state of the range (the shard). `ordinal` numbers the changes within the
// transaction's revision.
impl WritableState<'_, '_> {
    /// Deletes the collected keys, which are all visible keys from `start` to the last of them.
    /// Returns their number.
    pub(super) fn delete_run(&mut self, start: &Bytes, to_delete: BulkDeletion) -> OpResult<u64> {
        let BulkDeletion { keys, mut versions, expiries } = to_delete;
        let run = keys.finish();
        let Some(last) = run.keys().next_back() else { return Ok(0) };
        let first_ordinal = self.ordinal;
        let mut detached: BTreeMap<LeaseId, u64> = BTreeMap::new();
        for (position, (key, version)) in run.keys().zip(&mut versions).enumerate() {
            self.next_ordinal();
            let lease = version.lease;
            if let Some(expires_at_ms) = expiries.get(&position) {
                // Removes the key from the index of expiry times.
                self.applier.update_expiry_index(&key, (*expires_at_ms, lease), (0, LeaseId(0)));
            }
            if self.applier.buffer.has_own_write(&key) {
                // The write buffer has a pending write of this key, so detach it from its lease
                // individually. `write_once` fails if this very transaction wrote it.
                self.write_once(&key)?;
                self.applier.change_lease(&key, lease, LeaseId(0))?;
                *version = DeletedVersion::default();
            } else if lease.0 != 0 {
                // Keys that a split of the range could separate from their lease are counted,
                // because they block that split.
                self.applier.count_if_separable(lease, &Attachment::Key(key), -1);
                *detached.entry(lease).or_default() += 1;
            }
        }
        for (id, keys) in detached {
            if let Some(mut lease) = self.applier.lease(id)? {
                lease.attached = lease.attached.saturating_sub(keys);
                self.applier.set_lease(id, Some(&lease));
            }
        }
        let count = run.count() as u64;
        let revision = self.revision();
        self.applier.buffer.delete_run(run, versions, revision, first_ordinal);
        // Lets later scans skip the tombstones.
        self.applier.buffer.known_empty.note_emptied(start, &Bytes::copy_from_slice(&last));
        Ok(count)
    }
}
