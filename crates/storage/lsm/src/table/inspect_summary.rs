//! Recomputes the summaries of an SSTable from its records, so that `inspect.rs` can verify the
//! stored ones. There are two:
//! * The *sum* of a block is the number of its records that create a key, minus those that delete
//!   one. With it, a count of keys can skip the block.
//! * The *outline* is a copy of each key's newest record without its full value, which lets a list
//!   of keys skip old versions.
//!
//! A record's `existed` bit states whether the next older record of its key has a value.

use xxhash_rust::xxh3::Xxh3;

use crate::table::sum::{KeyCountSum, count_delta};
use crate::table::walk::BlockCursor;

/// The sum and the outline that follow from the data records read so far.
#[derive(Default)]
pub(super) struct RecomputedSummary {
    /// The sum of the current block.
    pub(super) sum: KeyCountSum,
    /// The digest of the newest record of each key, which the outline must have as well.
    pub(super) newest: OutlineDigest,
    /// The key and the `existed` bit of the last record.
    last: Option<(Vec<u8>, bool)>,
}

impl RecomputedSummary {
    /// Adds the record at the block iterator `walk`. Returns whether it agrees with the `existed`
    /// bit of the previous record, if that is a newer one of the same key.
    pub(super) fn add(&mut self, walk: &BlockCursor) -> bool {
        let Some(record) = walk.record() else { return true };
        // The count delta is 1 if the record creates its key, -1 if it deletes it, and otherwise 0.
        self.sum
            .add(KeyCountSum::of(count_delta(!record.is_tombstone, walk.existed()), record.seq));
        let newer = self.last.replace((walk.key().to_vec(), walk.existed()));
        match newer.filter(|(key, _)| key == walk.key()) {
            Some((_, existed)) => existed != record.is_tombstone,
            None => {
                self.newest.add(walk);
                true
            }
        }
    }
}

/// A digest of records without their values.
#[derive(Default)]
pub(super) struct OutlineDigest(Xxh3);

impl OutlineDigest {
    pub(super) fn add(&mut self, walk: &BlockCursor) {
        let Some(record) = walk.record() else { return };
        self.0.update(walk.key());
        // `ordinal` orders the changes that have the same sequence number.
        let fields = [walk.key().len() as u64, record.seq, record.ordinal.into()];
        for field in fields.into_iter().chain([record.is_tombstone.into()]) {
            self.0.update(&field.to_le_bytes());
        }
    }

    pub(super) fn value(&self) -> u64 {
        self.0.digest()
    }
}
