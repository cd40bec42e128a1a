//! The range tombstones of a memtable: deletions of whole key intervals.
//!
//! There are few of them, and usually none: then a read costs one load. Readers of the newest state
//! use a list of non-overlapping fragments that is replaced as a whole. Readers of an older state
//! are rare; they search the log of inserted tombstones.
//!
//! A `Stamp` dates a change: its sequence number, and its *ordinal* among the changes with that
//! number.
//!
//! Invariants:
//! * Only the engine's one writer inserts.
//! * `latest` is replaced before readers may see the batch. A reader that finds it too new falls
//!   back to the log.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use arc_swap::ArcSwapOption;
use holdfast_env::lock::Mutex;

use crate::tombstone::{FragmentedTombstones, RangeTombstone, Stamp};

/// The range tombstones of one column family in a memtable.
#[derive(Default)]
pub(super) struct RangeTombstones {
    /// The fragments, each with the stamp of the newest tombstone that covers it.
    latest: ArcSwapOption<FragmentedTombstones>,
    // Held for memory operations only; most readers never take it.
    log: Mutex<Vec<RangeTombstone>>,
    count: AtomicUsize,
    bytes: AtomicUsize,
}

impl RangeTombstones {
    pub(super) fn insert(&self, tombstone: &RangeTombstone) {
        let mut fragments =
            self.latest.load().as_ref().map_or_else(Vec::new, |latest| latest.fragments().to_vec());
        fragments.push(tombstone.clone());
        let latest = FragmentedTombstones::of(fragments, u64::MAX);
        let mut log = self.log.lock();
        log.push(tombstone.clone());
        let bytes = self.bytes.load(Ordering::Relaxed) + 2 * tombstone.bytes();
        self.bytes.store(bytes, Ordering::Relaxed);
        self.count.store(log.len(), Ordering::Release);
        self.latest.store(Some(Arc::new(latest)));
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the number of inserted tombstones.
    pub(super) fn len(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    /// Memory held, bytes, roughly.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed)
    }

    /// Returns sequence number and ordinal of the newest tombstone that covers `key` with a
    /// sequence number of at most `seq_max`.
    #[inline]
    pub(super) fn covering(&self, key: &[u8], seq_max: u64) -> Option<Stamp> {
        if self.is_empty() { None } else { self.find(key, seq_max) }
    }

    fn find(&self, key: &[u8], seq_max: u64) -> Option<Stamp> {
        let newest = self.latest.load().as_ref()?.covering(key, u64::MAX)?;
        if newest.0 <= seq_max {
            return Some(newest);
        }
        let log = self.log.lock();
        let covers = |t: &&RangeTombstone| t.seq <= seq_max && t.contains(key);
        log.iter().filter(covers).map(RangeTombstone::stamp).max()
    }

    /// Returns the fragments of the newest state. They suffice for a column family that keeps no
    /// old versions.
    pub(super) fn latest(&self) -> Vec<RangeTombstone> {
        self.latest.load().as_ref().map_or_else(Vec::new, |latest| latest.fragments().to_vec())
    }

    /// Returns the tombstones with sequence numbers in `seq_min..=seq_max`, in insertion order.
    pub(super) fn logged(&self, seq_min: u64, seq_max: u64) -> Vec<RangeTombstone> {
        if self.is_empty() {
            return Vec::new();
        }
        let is_wanted = |t: &&RangeTombstone| seq_min <= t.seq && t.seq <= seq_max;
        self.log.lock().iter().filter(is_wanted).cloned().collect()
    }

    /// Returns the tombstones that readers at `seq_max` need, fragmented or not.
    pub(super) fn visible(&self, seq_max: u64) -> Vec<RangeTombstone> {
        let latest = self.latest();
        if latest.iter().all(|fragment| fragment.seq <= seq_max) {
            latest
        } else {
            self.logged(0, seq_max)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::Bytes;

    fn tombstone(start: &'static str, end: &'static str, seq: u64) -> RangeTombstone {
        let (start, end) =
            (Bytes::from_static(start.as_bytes()), Bytes::from_static(end.as_bytes()));
        RangeTombstone { start, end, seq, ordinal: 0 }
    }

    #[test]
    fn reader_of_an_older_state_finds_the_tombstone_a_newer_one_lies_over() {
        let range_tombstones = RangeTombstones::default();
        assert_eq!(range_tombstones.covering(b"b", 100), None);
        range_tombstones.insert(&tombstone("a", "c", 3));
        range_tombstones.insert(&tombstone("a", "z", 7));
        assert_eq!(range_tombstones.covering(b"b", 9), Some((7, 0)));
        assert_eq!(range_tombstones.covering(b"b", 6), Some((3, 0)));
        assert_eq!(range_tombstones.covering(b"d", 6), None);
        assert_eq!(range_tombstones.covering(b"b", 2), None);
        assert_eq!(range_tombstones.latest().len(), 1, "pieces that tell the same are one");
        let older = FragmentedTombstones::of(range_tombstones.visible(6), 6);
        assert!(older.hides(b"b", (2, 0), 6) && !older.hides(b"d", (2, 0), 6));
        assert_eq!(range_tombstones.logged(4, 9), [tombstone("a", "z", 7)]);
    }
}
