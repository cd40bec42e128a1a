//! A hash of the keys of a range (one shard) as of a revision, like etcd's HashKV.
//!
//! Covered: every key that existed then, with its value, revisions, version and lease. Older
//! versions are not: a compaction drops them, and the hash of a revision must stay the same
//! for as long as the revision can be read. So replicas return the same hash, however far each
//! has compacted.

use holdfast_model::Revision;
use xxhash_rust::xxh3::Xxh3;

use super::{At, RESTARTS_MAX, Reader, ScanRequest};
use crate::write_buffer::Visit;
use crate::{Entry, Error, Result};

/// The hash of a range at a revision.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HistoryHash {
    pub hash: u32,
    /// The oldest readable revision; 0 if nothing was compacted.
    pub compacted: Revision,
    pub revision: Revision,
}

impl Reader {
    /// Returns the hash of the keys at `revision`; 0 means the newest. Cost: reads all of them.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::Future`]: report it to the client. Others: as
    /// [`Reader::get`].
    pub fn history_hash(&self, revision: Revision) -> Result<HistoryHash> {
        let mut restarts = 0;
        loop {
            let newest = self.point().revision;
            let at = if revision.0 == 0 { newest } else { revision };
            if at > newest {
                return Err(Error::Future { newest });
            }
            let compacted = self.compacted();
            if at < compacted {
                return Err(Error::Compacted { oldest: compacted });
            }
            match self.hash_at(at) {
                // Compaction has passed this revision, so there is a newer one by now.
                Err(Error::Compacted { .. }) if restarts < RESTARTS_MAX => restarts += 1,
                hash => return hash.map(|hash| HistoryHash { hash, compacted, revision: at }),
            }
        }
    }

    fn hash_at(&self, revision: Revision) -> Result<u32> {
        let hash = self.read_at(At::Revision(revision), |view| {
            let mut hash = Xxh3::new();
            self.visit_entries(view, &ScanRequest::new("", ""), usize::MAX, |entry| {
                add(&mut hash, &entry);
                Visit::Continue
            })?;
            Ok(hash)
        })?;
        let digest = hash.digest();
        // Both halves of the digest contribute.
        Ok(u32::try_from((digest ^ (digest >> 32)) & 0xffff_ffff).unwrap_or_default())
    }
}

/// Adds a key, with the lengths of its variable-length fields.
fn add(hash: &mut Xxh3, entry: &Entry) {
    let Entry { key, value, revision, create_revision, version, lease, expires_at_ms } = entry;
    let key_bytes = key.len() as u64;
    let value_bytes = value.len() as u64;
    for word in [revision.0, create_revision.0, *version, lease.0, *expires_at_ms] {
        hash.update(&word.to_le_bytes());
    }
    hash.update(&key_bytes.to_le_bytes());
    hash.update(key);
    hash.update(&value_bytes.to_le_bytes());
    hash.update(value);
}
