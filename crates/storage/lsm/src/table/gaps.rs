//! The gaps of a table: intervals with many deleted keys and no live one, which scans skip.
//!
//! In a queue, for example, the first pending job comes after the tombstones of all finished jobs.
//! Compactions do not help: tombstones must stay as long as their revisions are readable, and
//! dropping a few kilobytes of them can mean rewriting whole levels.
//!
//! A gap describes its table together with all older ones. Compactions never move newer records of
//! the table's key range below it. So a gap is valid as long as the table exists, and writes need
//! not update it. Gaps are kept only in memory; `jobs/gaps.rs` finds them.

use bytes::Bytes;

use crate::types::Family;

/// Maximum number of gaps of a table; it keeps the longest ones.
const GAPS_MAX: usize = 256;

/// An interval in which neither a table nor an older one has a live key.
pub(crate) struct Gap {
    pub(crate) family: Family,
    pub(crate) start: Bytes,
    /// Exclusive.
    pub(crate) end: Bytes,
    /// Readers below this sequence number may see keys in it.
    pub(crate) seq_min: u64,
    /// So may readers whose set of tables has a lower version number. After a range split,
    /// compactions drop the other half's live keys, which can create a gap.
    pub(crate) version_min: u64,
    /// The approximate number of deleted keys.
    pub(crate) keys: u64,
}

/// The gaps of a table, in order and without overlap.
#[derive(Default)]
pub(crate) struct Gaps(Vec<Gap>);

impl Gaps {
    /// Adds a gap that follows all others.
    pub(crate) fn push(&mut self, gap: Gap) {
        self.0.push(gap);
        if self.0.len() > GAPS_MAX
            && let Some(shortest) = (0..self.0.len()).min_by_key(|at| self.0[*at].keys)
        {
            self.0.remove(shortest);
        }
    }

    /// Returns the gap that contains `key` for a reader at `seq_max`.
    pub(crate) fn around(&self, family: Family, key: &[u8], seq_max: u64) -> Option<&Gap> {
        let at = self.0.partition_point(|gap| (gap.family, gap.end.as_ref()) <= (family, key));
        let gap = self.0.get(at)?;
        (gap.family == family && gap.start.as_ref() <= key && gap.seq_min <= seq_max).then_some(gap)
    }
}
