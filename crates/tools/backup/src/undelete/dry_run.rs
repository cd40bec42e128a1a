//! The dry run of an *undelete*, which puts deleted keys back. It counts the keys, and decides
//! whether exactly the requested deletions can be undone.
//!
//! The user *selects* deletions by a key prefix, and by a period or revisions. The old values come
//! from *sources*: backups, and the *history* of old versions that each range (shard) retains. Two
//! things can make the result inexact, and either stops the undelete unless the options accept it:
//! * A *gap* is an interval of revisions that no source has. If the last backup ends at revision 50
//!   and the history begins at 70, a key that was written at 55 and deleted at 60 cannot be found.
//! * A deletion is *uncertain* if it may or may not be selected. An example is one that is only
//!   known to lie between 9:58 and 10:02, if the period begins at 10:00.
//!
//! A *run* is the sorted versions that one backup stores for a range.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_env::defect;
use holdfast_model::{History, RangeId};
use parking_lot::Mutex;

use super::finder::{DeletedKey, DeletionFinder};
use super::select::SelectedSources;
use super::sources::{Continuity, Origin, RangeSources, Source, StoredRun};
use super::timeline::{SelectionMatch, TimeBounds};
use super::{Options, Selection, Undelete};
use crate::catalog::Catalog;
use crate::format::FRAME_BYTES;
use crate::verdict::{self, GapKind};
use crate::{Error, Result};

/// Maximum number of ranges that are read at the same time.
const RANGES_AT_ONCE: usize = 4;
/// Number of the largest deletions that a dry run keeps track of.
const DELETIONS_MAX: usize = 5_000;
/// Maximum size of the frames (blocks of backup files) that are in memory at the same time.
const FRAMES_BYTES_MAX: u64 = 512 << 20;

/// The deleted keys that the sources have.
pub struct DryRun {
    /// The number of keys to put back.
    pub keys: u64,
    /// The number of keys whose deletion is uncertain. `keys` has them only if the options say so.
    pub uncertain_keys: u64,
    /// The largest deletions, the largest first. Thousands of smaller ones may be missing.
    pub deletions: Vec<Deletion>,
    /// The selected revisions that no source has. Unless the options accept them, no key is
    /// counted.
    pub gaps: Vec<Gap>,
    /// The reason why a backup was skipped, which may explain a gap.
    pub damage: Option<Error>,
    /// The start of the period on the cluster's clock, if the selection is one.
    pub since_wall_ms: Option<u64>,
    /// The time of the newest backup that is read.
    pub cut_wall_ms: Option<u64>,
    /// The options that it was made with.
    pub options: Options,
    /// The sources of each range that has keys to put back.
    pub(super) ranges: Vec<RangeSources>,
}

/// The keys under the prefix that one revision has deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Deletion {
    pub range: RangeId,
    /// Its revision, or the last one of the gap that has it.
    pub revision: u64,
    /// The number of keys.
    pub keys: u64,
    /// The first of them.
    pub first_key: Bytes,
    pub time: TimeBounds,
    /// Whether too little is known of its time or revision to decide if it is selected.
    pub is_uncertain: bool,
}

/// Revisions that may have selected deletions, and that no source has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Gap {
    pub range: RangeId,
    /// The revision before the gap.
    pub after: u64,
    /// The last revision of the gap.
    pub upto: u64,
    /// The time of its deletions.
    pub time: TimeBounds,
}

impl DryRun {
    /// Returns the kind of gap that the options do not accept, if there is one.
    pub fn unaccepted_gap(&self) -> Option<GapKind> {
        Some(self.verdict().first_unaccepted(|_| self.options.allow_partial)?.kind)
    }

    /// Whether the keys to put back are known to include all selected ones.
    pub fn is_complete(&self) -> bool {
        self.verdict().gaps.is_empty()
    }

    /// Lists the reasons why the result may be incomplete. Unlike [`Gap`], a `verdict::Gap` is any
    /// such reason, including uncertain deletions.
    fn verdict(&self) -> verdict::GapReport {
        let is_uncertain = self.uncertain_keys > 0 && !self.options.include_uncertain;
        let found = [
            (!self.gaps.is_empty(), GapKind::Absent, "no source has some revisions"),
            (is_uncertain, GapKind::Uncertain, "some deletions may be outside the selection"),
        ];
        let gaps = found.into_iter().filter(|(applies, ..)| *applies);
        verdict::GapReport {
            gaps: gaps.map(|(_, kind, text)| verdict::Gap::new(kind, text.into())).collect(),
        }
    }
}

impl Undelete<'_> {
    /// Finds the deleted keys in the history, and before that in `store`. It changes nothing.
    ///
    /// # Errors
    /// [`Error::Cluster`] with `Compacted`: a history was compacted while it was read. Otherwise a
    /// range or a backup cannot be read.
    pub async fn dry_run(
        &self,
        selection: &Selection,
        store: Option<&Catalog>,
        options: Options,
    ) -> Result<DryRun> {
        let SelectedSources { ranges, since_wall_ms, damage } =
            self.select(selection, store).await?;
        let mut dry_run = DryRun {
            keys: 0,
            uncertain_keys: 0,
            deletions: Vec::new(),
            gaps: ranges.iter().flat_map(gaps).collect(),
            damage,
            since_wall_ms,
            cut_wall_ms: ranges.iter().flat_map(runs).map(|run| run.wall_ms).max(),
            options,
            ranges: Vec::new(),
        };
        // `defect!` is true only if a test enables the seeded bug: the configured length of the
        // history is trusted, instead of what the ranges really retain.
        if defect!(UNDELETE_TRUSTS_SETTING) && self.is_within_setting(selection) {
            dry_run.gaps.clear();
        }
        if dry_run.unaccepted_gap().is_some() {
            return Ok(dry_run);
        }
        // Locked because the dry runs of all ranges add to it.
        let found = Mutex::new(DeletionCounts::default());
        let at_once = ranges_at_once(&ranges)?;
        let surveys: Vec<_> = ranges
            .into_iter()
            .map(|range_sources| self.count_in_range(range_sources, &found))
            .collect();
        let ranges: Vec<_> = stream::iter(surveys).buffered(at_once).try_collect().await?;
        let mut found = found.into_inner();
        Ok(DryRun {
            keys: found.keys - if options.include_uncertain { 0 } else { found.uncertain_keys },
            uncertain_keys: found.uncertain_keys,
            deletions: found.take_largest(),
            ranges: ranges.into_iter().flatten().collect(),
            ..dry_run
        })
    }

    /// Counts the deleted keys of `range_sources`. Returns it, unless it has no such key.
    async fn count_in_range(
        &self,
        mut range_sources: RangeSources,
        found: &Mutex<DeletionCounts>,
    ) -> Result<Option<RangeSources>> {
        let mut finder =
            DeletionFinder::open(&self.client, &self.template(), &range_sources.sources).await?;
        let mut first = None;
        while let Some(deleted) = finder.next().await? {
            first = Some(deleted.revision.min(first.unwrap_or(u64::MAX)));
            found.lock().add(range_sources.range, &deleted);
        }
        drop(finder);
        // The oldest revisions may be compacted soon, so the second pass skips those it does not
        // need.
        if let ([only], Some(first)) = (range_sources.sources.as_mut_slice(), first) {
            only.since = first - 1;
        }
        Ok(first.map(|_| range_sources))
    }

    fn is_within_setting(&self, selection: &Selection) -> bool {
        match (selection, self.map.keyspace_with_id(self.keyspace).map(|found| found.history)) {
            (Selection::Since(start), Some(History::Duration(kept))) => {
                (self.wall)().saturating_sub(*start) <= kept
            }
            _ => false,
        }
    }
}

/// Returns the number of ranges that can be read at the same time.
pub(super) fn ranges_at_once(ranges: &[RangeSources]) -> Result<usize> {
    let frame_bytes = |run: &StoredRun| run.span.versions.bytes.min(FRAME_BYTES as u64);
    let bytes: u64 = ranges
        .iter()
        .map(|range_sources| runs(range_sources).map(frame_bytes).sum())
        .max()
        .unwrap_or(0);
    match FRAMES_BYTES_MAX / bytes.max(1) {
        0 => Err(Error::Invalid(format!(
            "reading the backups of this period takes {} MiB of memory, which exceeds the limit of \
             {} MiB; choose a shorter period, or use `holdfast restore`",
            bytes >> 20,
            FRAMES_BYTES_MAX >> 20
        ))),
        fitting => Ok(RANGES_AT_ONCE.min(fitting as usize)),
    }
}

fn runs(range_sources: &RangeSources) -> impl Iterator<Item = &StoredRun> {
    range_sources.sources.iter().filter_map(|source| match &source.origin {
        Origin::Backup(run) => Some(run),
        Origin::History | Origin::Empty => None,
    })
}

fn gaps(range_sources: &RangeSources) -> impl Iterator<Item = Gap> {
    range_sources.sources.iter().filter_map(
        |source @ Source { origin, continuity, since, .. }| {
            let Continuity::Gap(after) = *continuity else { return None };
            let matters = source.gap_match() != SelectionMatch::Unselected
                && !matches!(origin, Origin::Empty);
            matters.then(|| Gap {
                range: range_sources.range,
                after,
                upto: *since,
                time: source.gap_time(after),
            })
        },
    )
}

/// The deletions that a dry run has found so far.
#[derive(Debug, Default)]
struct DeletionCounts {
    keys: u64,
    uncertain_keys: u64,
    deletions: BTreeMap<(RangeId, u64), Deletion>,
}

impl DeletionCounts {
    fn add(&mut self, range: RangeId, deleted: &DeletedKey) {
        let DeletedKey { revision, time, selection_match, .. } = *deleted;
        let is_uncertain = selection_match == SelectionMatch::Uncertain;
        self.keys += 1;
        self.uncertain_keys += u64::from(is_uncertain);
        // A copy, which does not keep the page in memory.
        let first_key = || Bytes::copy_from_slice(&deleted.last.version.key);
        let new =
            || Deletion { range, revision, keys: 0, first_key: first_key(), time, is_uncertain };
        self.deletions.entry((range, revision)).or_insert_with(new).keys += 1;
        if self.deletions.len() >= 2 * DELETIONS_MAX {
            let largest = self.take_largest().into_iter();
            self.deletions = largest.map(|one| ((one.range, one.revision), one)).collect();
        }
    }

    fn take_largest(&mut self) -> Vec<Deletion> {
        let mut deletions: Vec<_> = std::mem::take(&mut self.deletions).into_values().collect();
        deletions.sort_by_key(|deletion| Reverse((deletion.keys, deletion.is_uncertain)));
        deletions.truncate(DELETIONS_MAX);
        deletions
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::undelete::finder::Value;

    #[test]
    fn survey_keeps_a_large_deletion_among_any_number_of_small_ones() {
        let mut found = DeletionCounts::default();
        let deleted = |revision| DeletedKey {
            last: Value { version: <_>::default(), clock_offset_ms: None },
            revision,
            time: TimeBounds::default(),
            selection_match: SelectionMatch::Selected,
        };
        for small in 0..3 * DELETIONS_MAX as u64 {
            found.add(RangeId(1), &deleted(10 + small));
            found.add(RangeId(1), &deleted(5));
            assert!(found.deletions.len() < 2 * DELETIONS_MAX);
        }
        let half = found.keys / 2;
        assert_eq!(
            found.take_largest().first().map(|one| (one.revision, one.keys)),
            Some((5, half))
        );
    }
}
