//! Tracks planned splits that did not happen, so that the planner backs off before it plans them
//! again.
//!
//! A *split* divides a range (shard) in two. The *planner* writes a plan for it into the metadata,
//! and the range's leader carries that out. A split has failed if its plan disappears while the
//! range keeps its *epoch*, the number that each split increases. This state is derived from
//! `Records`, the node's copy of the cluster's metadata, and is not stored. A node that has just
//! started may therefore plan such a split early.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_model::RangeId;
use holdfast_placement::split::Failures;
use holdfast_runtime::Backoff;

use crate::system_range::layout::Records;

/// The pause after the first failure. Its usual cause is that the range's Raft membership changed
/// after the plan was made, which invalidates the plan.
const PAUSE_MIN: Duration = Duration::from_secs(2);
/// The longest pause. Failures are forgotten this long after their pause has ended.
const PAUSE_MAX: Duration = Duration::from_secs(600);
/// The age from which a planned split counts as stuck. Most take less than a second.
const OVERDUE_AFTER: Duration = Duration::from_secs(5);

/// A planned split as it was last seen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Attempt {
    epoch: u64,
    /// The ID of the new range, which differs for each attempt.
    child: u64,
    first_seen: Duration,
}

/// The failures of one range at one epoch.
#[derive(Debug)]
struct FailureSeries {
    epoch: u64,
    count: u32,
    backoff: Backoff,
    paused_until: Duration,
}

/// The planned and the failed splits, by the range that splits.
#[derive(Debug, Default)]
pub(super) struct FailedSplits {
    planned: BTreeMap<RangeId, Attempt>,
    failed: BTreeMap<RangeId, FailureSeries>,
}

impl FailedSplits {
    /// Notes the planned splits that have ended without a new epoch since the last call.
    pub(super) fn observe(&mut self, records: &Records, now: Duration) {
        // `published` returns the range as the metadata in `records` lists it.
        let is_at = |id, epoch| records.published(id).is_some_and(|range| range.epoch == epoch);
        self.failed.retain(|id, one| is_at(*id, one.epoch) && now < one.paused_until + PAUSE_MAX);
        let planned = records.splits.iter().filter_map(|(id, known)| {
            let child = known.value.child.as_ref()?.id;
            let same = self.planned.get(id).filter(|attempt| attempt.child == child);
            let first_seen = same.map_or(now, |attempt| attempt.first_seen);
            Some((*id, Attempt { epoch: known.value.epoch, child, first_seen }))
        });
        let planned = planned.collect();
        for (id, attempt) in std::mem::replace(&mut self.planned, planned) {
            if self.planned.get(&id) != Some(&attempt) && is_at(id, attempt.epoch) {
                let before = self.failed.get(&id);
                let count = before.map_or(1, |series| series.count.saturating_add(1));
                let mut backoff =
                    before.map_or(Backoff::new(PAUSE_MIN, PAUSE_MAX), |series| series.backoff);
                let paused_until = now + backoff.advance();
                self.failed.insert(
                    id,
                    FailureSeries { epoch: attempt.epoch, count, backoff, paused_until },
                );
            }
        }
    }

    /// Returns the failures of the ranges that have any.
    pub(super) fn by_range(&self, now: Duration) -> BTreeMap<RangeId, Failures> {
        let failures = |series: &FailureSeries| Failures {
            count: series.count,
            is_paused: now < series.paused_until,
            is_overdue: false,
        };
        let mut all: BTreeMap<_, _> =
            self.failed.iter().map(|(id, series)| (*id, failures(series))).collect();
        for (id, _) in self.planned.iter().filter(|(_, one)| now >= one.first_seen + OVERDUE_AFTER)
        {
            all.entry(*id).or_default().is_overdue = true;
        }
        all
    }
}
