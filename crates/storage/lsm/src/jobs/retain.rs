//! Decides which records survive a flush or a compaction.
//!
//! The *watermark* is the oldest revision that must stay readable. Example: with a watermark of 50,
//! a key with versions 90, 40 and 5 keeps 90 and 40, because a read at 50 returns 40. The rules
//! depend on the *family* (column family); only the data family keeps versions.
//!
//! * Data: every version above the watermark, and the newest of the others of each key, because
//!   readers at the watermark see it. If that one is a tombstone below the watermark with nothing
//!   older beneath it, it is dropped, too; one exactly at the watermark stays, because it is the
//!   change of that revision.
//! * Data hidden by a range tombstone at or below the watermark is dropped; in other families,
//!   whatever a range tombstone hides.
//! * Keys that moved to another range in a split (*foreign* keys) are dropped, in every family.
//! * Other families: the newest record of each key; a tombstone only while something older is
//!   beneath it.
//!
//! A record's sequence number is its revision in the data family, and its log index in the others.
//! Its *ordinal* orders the operations within one sequence number, and the two form its `Stamp`.

use std::sync::Arc;

use crate::span::SpanFilter;
use crate::tombstone::{FragmentedTombstones, Stamp};
use crate::types::Family;

/// Decides on records that come sorted by family, key and descending sequence number.
pub(crate) struct RetentionFilter {
    watermark: u64,
    family: Option<Family>,
    key: Vec<u8>,
    /// The keys that the range (shard) owns; all others are foreign.
    span: Option<Arc<SpanFilter>>,
    /// Range tombstones of the family; only those at or below its watermark apply.
    range_tombstones: FragmentedTombstones,
    /// Whether the key no longer belongs to the tree.
    is_foreign: bool,
    /// Whether a newer version of the key already serves all readers that are left.
    is_covered: bool,
}

impl RetentionFilter {
    pub(crate) fn new(watermark: u64, span: Option<Arc<SpanFilter>>) -> Self {
        let (family, key) = (None, Vec::new());
        let range_tombstones = FragmentedTombstones::default();
        Self {
            watermark,
            family,
            key,
            span,
            range_tombstones,
            is_foreign: false,
            is_covered: false,
        }
    }

    /// Returns the sequence number up to which readers need only the newest records of `family`.
    pub(crate) fn watermark(&self, family: Family) -> u64 {
        if family.keeps_versions() { self.watermark } else { u64::MAX }
    }

    /// Applies these range tombstones to the family whose records come next.
    pub(crate) fn set_range_tombstones(&mut self, range_tombstones: &FragmentedTombstones) {
        self.range_tombstones.clone_from(range_tombstones);
    }

    /// Whether the record stays. `older_below` returns whether an older version of the key may be
    /// in deeper levels; it is called only for tombstones.
    pub(crate) fn keeps(
        &mut self,
        family: Family,
        key: &[u8],
        (seq, ordinal): Stamp,
        is_tombstone: bool,
        older_below: impl FnOnce() -> bool,
    ) -> bool {
        if self.family != Some(family) || self.key != key {
            self.family = Some(family);
            self.key.clear();
            self.key.extend_from_slice(key);
            self.is_covered = false;
            self.is_foreign = self.span.as_ref().is_some_and(|span| span.drops(family, key));
        }
        let watermark = self.watermark(family);
        // A record exactly at the watermark is a change that a reader may still request.
        let is_hidden =
            seq < watermark && self.range_tombstones.hides(key, (seq, ordinal), watermark);
        if self.is_covered || self.is_foreign || is_hidden {
            return false;
        }
        // `defect!` is true only if a test enables this seeded bug: older versions are overlooked.
        let older_below = || older_below() && !holdfast_env::defect!(TOMBSTONE_DROPPED_EARLY);
        if !family.keeps_versions() {
            self.is_covered = true;
            return !is_tombstone || older_below();
        }
        self.is_covered = seq <= self.watermark;
        let is_droppable = is_tombstone && seq < self.watermark;
        !is_droppable || older_below()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tombstone::RangeTombstone;

    fn kept(watermark: u64, versions: &[(u64, bool)], older_below: bool) -> Vec<u64> {
        let mut retain = RetentionFilter::new(watermark, None);
        let keeps = |(seq, tombstone): &&(u64, bool)| {
            retain.keeps(Family::Data, b"k", (*seq, 0), *tombstone, || older_below)
        };
        versions.iter().filter(keeps).map(|(seq, _)| *seq).collect()
    }

    #[test]
    fn versions_above_the_watermark_and_the_newest_at_it_stay() {
        let versions = [(9, false), (7, false), (5, false), (3, false)];
        assert_eq!(kept(0, &versions, false), [9, 7, 5, 3]);
        assert_eq!(kept(6, &versions, false), [9, 7, 5]);
        assert_eq!(kept(7, &versions, false), [9, 7]);
        assert_eq!(kept(100, &versions, false), [9]);
    }

    #[test]
    fn internal_keys_outside_the_span_go_only_after_a_split() {
        for epoch in [1, 2] {
            let owns: crate::span::OwnsKeyFn = Arc::new(|_, key| key < &b"m"[..]);
            let since = holdfast_model::LogIndex(1);
            let span = SpanFilter { epoch, since, owns, earlier: None };
            let mut retain = RetentionFilter::new(0, Some(Arc::new(span)));
            let mut keeps = |family, key: &[u8]| retain.keeps(family, key, (5, 0), false, || true);
            assert!(keeps(Family::Data, b"a") && !keeps(Family::Data, b"n"));
            assert!(keeps(Family::Lock, b"a"));
            assert_eq!(keeps(Family::Lock, b"n"), epoch == 1);
        }
    }

    #[test]
    fn tombstone_goes_only_below_the_watermark_with_nothing_beneath() {
        let versions = [(9, false), (5, true), (3, false)];
        assert_eq!(kept(4, &versions, false), [9, 5, 3]);
        assert_eq!(kept(5, &versions, false), [9, 5], "one exactly at the watermark stays");
        assert_eq!(kept(6, &versions, false), [9]);
        assert_eq!(kept(6, &versions, true), [9, 5], "it still hides what lies deeper");
    }

    #[test]
    fn range_tombstone_takes_what_it_hides_once_the_watermark_has_reached_it() {
        let range = RangeTombstone { start: "a".into(), end: "m".into(), seq: 6, ordinal: 2 };
        let kept = |watermark, family, key: &[u8]| {
            let mut retain = RetentionFilter::new(watermark, None);
            retain.set_range_tombstones(&FragmentedTombstones::of(
                vec![range.clone()],
                retain.watermark(family),
            ));
            let stamps = [(9, 0), (6, 2), (6, 1), (3, 0)];
            let mut keeps = |s: &&Stamp| retain.keeps(family, key, **s, false, || true);
            stamps.iter().filter(&mut keeps).copied().collect::<Vec<_>>()
        };
        assert_eq!(kept(5, Family::Data, b"k"), [(9, 0), (6, 2), (6, 1), (3, 0)]);
        assert_eq!(kept(6, Family::Data, b"k"), [(9, 0), (6, 2)], "a key has one of a revision");
        assert_eq!(kept(7, Family::Data, b"k"), [(9, 0), (6, 2)]);
        assert_eq!(kept(5, Family::Data, b"m"), [(9, 0), (6, 2), (6, 1), (3, 0)]);
        assert_eq!(kept(0, Family::Lease, b"k"), [(9, 0)], "the newest alone");
    }
}
