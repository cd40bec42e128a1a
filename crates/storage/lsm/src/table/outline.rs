//! The outline of a table: the newest record of each client key, with only the *head* of its value
//! (the first bytes, with metadata such as the expiry time).
//!
//! Versions are stored side by side with their values, so a scan reads all history, and also every
//! table whose records newer tables hide. A *list*, which is a scan of only the newest versions,
//! merges the outlines instead, and then looks up the one value that it returns for a key, if it
//! needs values at all.
//!
//! The outline is stored like a further column family, after all others, and has no filter. A table
//! has one only if it is small relative to the data: otherwise, scanning the data costs little
//! more.
//!
//! Storing values apart from their keys was the alternative. Every get would then read two blocks.
//!
//! Without an outline, or at a revision older than the table's newest, a scan steps over at most
//! eight versions of a key and then seeks past it.

use std::ops::Range;

use crate::blob::BlobRef;
use crate::table::block::StoredValue;
use crate::tombstone::Stamp;

/// The size of an outline is at most that of the table's data divided by this.
const DATA_DIVISOR: u64 = 8;
/// Bytes by which it may exceed that share while the table is being written, since short records
/// may come first.
const SLACK_BYTES: u64 = 64 << 10;
/// An outline is abandoned when it takes this much memory, bytes. Data that compresses very well
/// puts millions of keys into one table.
const MEMORY_BYTES_MAX: usize = 16 << 20;
/// Usual length of a record in a block, without its key and value.
const FIXED_BYTES: u64 = 8;

/// The outline of a table that is being written. It is kept in memory until the data is complete.
#[derive(Default)]
pub(super) struct OutlineBuilder {
    records: Vec<OutlineRecord>,
    /// Keys and heads.
    bytes: Vec<u8>,
    /// References to large values whose heads are not known.
    references: Vec<BlobRef>,
}

struct OutlineRecord {
    key: Range<usize>,
    /// Sequence number, and position among the records of that number.
    stamp: Stamp,
    value: Value,
}

#[derive(Clone, Copy)]
enum Value {
    Tombstone,
    /// The head follows the key, and has this length.
    Head(usize),
    /// An index into `references`.
    Reference(usize),
}

impl OutlineBuilder {
    /// Adds the newest record of the next key.
    pub(super) fn add(&mut self, key: &[u8], stamp: Stamp, head: StoredValue<'_>) {
        let key_range = self.bytes.len()..self.bytes.len() + key.len();
        self.bytes.extend_from_slice(key);
        let value = match head {
            StoredValue::Tombstone => Value::Tombstone,
            StoredValue::Inline(head) => {
                self.bytes.extend_from_slice(head);
                Value::Head(head.len())
            }
            StoredValue::Blob(reference) => {
                self.references.push(reference);
                Value::Reference(self.references.len() - 1)
            }
        };
        self.records.push(OutlineRecord { key: key_range, stamp, value });
    }

    /// Whether it is small enough relative to `data_bytes` of keys and values.
    pub(super) fn is_worth_writing(&self, data_bytes: u64) -> bool {
        self.stored_bytes() <= data_bytes / DATA_DIVISOR
    }

    /// Whether it may still turn out small enough.
    pub(super) fn is_worth_continuing(&self, data_bytes: u64) -> bool {
        let memory_bytes =
            self.bytes.len() + size_of_val(&*self.records) + size_of_val(&*self.references);
        self.stored_bytes() <= data_bytes / DATA_DIVISOR + SLACK_BYTES
            && memory_bytes < MEMORY_BYTES_MAX
    }

    fn stored_bytes(&self) -> u64 {
        self.bytes.len() as u64 + self.records.len() as u64 * FIXED_BYTES
    }

    /// Iterates over the records in order.
    pub(super) fn records(&self) -> impl Iterator<Item = (&[u8], Stamp, StoredValue<'_>)> {
        self.records.iter().map(|OutlineRecord { key, stamp, value }| {
            let value = match *value {
                Value::Tombstone => StoredValue::Tombstone,
                Value::Head(bytes) => StoredValue::Inline(&self.bytes[key.end..key.end + bytes]),
                Value::Reference(number) => StoredValue::Blob(self.references[number]),
            };
            (&self.bytes[key.clone()], *stamp, value)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_outline_is_given_up_before_it_takes_much_memory() {
        let mut outline = OutlineBuilder::default();
        let add = |seq: &u64| {
            outline.add(&[0; 1_000], (*seq, 0), StoredValue::Tombstone);
            outline.is_worth_continuing(u64::MAX / 2)
        };
        assert!((0..20_000).take_while(add).count() < 17_000);
    }
}
