//! The *span* of the LSM tree: the keys that still belong to it after its range (shard) has split.
//!
//! A split halves the span and increments its *epoch*. Both halves start with the same files, so
//! each still stores keys of the other, which are *foreign*. Every table and blob file records the
//! epoch it was written with. After a split from epoch 1 to 2, all files of epoch 1 may hold
//! foreign records, and are rewritten in the background.
//!
//! A `TreeState` is the memtables (the *active* one and the *sealed*, immutable ones) with a
//! *version*, the current set of table and blob files. A `ReadPoint` is the revision and log index
//! at which a memtable or version ends.
//!
//! Invariants:
//! * A compaction or flush drops foreign keys only if the resulting tables contain the log entry of
//!   the split. Earlier entries may have to be applied again after a crash, and must find what they
//!   found before.
//! * Readers hide foreign keys from that entry on. So it does not matter whether they are still
//!   stored, nor whether a dropped tombstone uncovers an older record of such a key.
//! * Each epoch has half the span of the one before. A file has no record that is foreign at its
//!   own epoch.

use std::fmt;
use std::sync::Arc;

use holdfast_model::LogIndex;

use crate::tree::TreeState;
use crate::types::{Family, ReadPoint};

/// The epoch of a span that was never split. Files that were written without a span have epoch 0,
/// which means the same.
pub(crate) const FIRST_EPOCH: u64 = 1;

/// A function that returns whether a key of a column family belongs to the tree.
pub type OwnsKeyFn = Arc<dyn Fn(Family, &[u8]) -> bool + Send + Sync>;

/// A span and the log entry from which on it is in force.
#[derive(Clone)]
pub(crate) struct SpanFilter {
    /// Counts the changes of the span.
    pub(crate) epoch: u64,
    /// The log entry that changed it.
    pub(crate) since: LogIndex,
    pub(crate) owns: OwnsKeyFn,
    /// The span before it, for states that do not cover that entry. There are as many as splits.
    pub(crate) earlier: Option<Arc<SpanFilter>>,
}

/// The bytes that may hold foreign records.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ForeignBytes {
    pub(crate) all: u64,
    /// The part of them that belongs to the tree, estimated.
    pub(crate) own: u64,
}

impl SpanFilter {
    /// Whether a state that ends at `point` covers the change to this span.
    pub(crate) fn is_applied_at(&self, point: ReadPoint) -> bool {
        self.since <= point.index
    }

    /// Whether a split has created this span.
    pub(crate) fn is_split(&self) -> bool {
        self.epoch > FIRST_EPOCH
    }

    /// Whether flushes and compactions drop the records of `key`. In the internal column families
    /// (all but `Data`), only a split leaves foreign records.
    pub(crate) fn drops(&self, family: Family, key: &[u8]) -> bool {
        (family == Family::Data || self.is_split()) && !(self.owns)(family, key)
    }

    /// Returns the bytes of `state` that were written before the last split.
    pub(crate) fn foreign_bytes(&self, state: &TreeState) -> ForeignBytes {
        let mut foreign = ForeignBytes::default();
        if !self.is_split() {
            return foreign;
        }
        let mut add = |bytes: u64, splits: u64| {
            if splits > 0 {
                foreign.all += bytes;
                foreign.own += bytes >> splits.min(u64::from(u64::BITS - 1));
            }
        };
        let version = &state.version;
        for table in version.tables() {
            add(table.bytes(), splits_between(table.properties().span_epoch, self.epoch));
        }
        for used in version.blobs().iter() {
            add(used.file.bytes(), splits_between(used.file.span_epoch(), self.epoch));
        }
        // Each memtable begins where the one before it ends.
        let mut begin = version.point;
        for memtable in state.sealed.iter().rev().chain([&state.active]) {
            add(memtable.bytes(), u64::from(!self.is_applied_at(begin) && !memtable.is_empty()));
            begin = memtable.end().point;
        }
        foreign
    }
}

/// Returns the number of splits from the epoch of a file to `epoch`.
pub(crate) fn splits_between(file_epoch: u64, epoch: u64) -> u64 {
    epoch.saturating_sub(file_epoch.max(FIRST_EPOCH))
}

impl fmt::Debug for SpanFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SpanFilter")
            .field("epoch", &self.epoch)
            .field("since", &self.since)
            .finish_non_exhaustive()
    }
}
