//! Applies the configuration of a range (one shard), and the compaction of its history.
//!
//! `Configure` sets the *span*, the interval of key hashes that the range owns, and the *epoch*,
//! which increases whenever the span changes. `Compact` makes the revisions before a given one
//! unreadable. Both are stored in `Family::Meta`, the column family for the range's own state.
//!
//! A range that retains its history for a duration must translate that duration into a revision. So
//! it periodically records a sample of its revision and its range time, the replicated clock. With
//! a retention of one hour and the samples (9:00, revision 100) and (9:02, revision 130), the
//! leader may compact to revision 100 at 10:01.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::defect;
use holdfast_lsm::{Family, ReadPoint};
use holdfast_model::{History, KeyspaceId, RangeEpoch, RangeId, Revision, Span, millis};

use super::{Applier, OpResult};
use crate::command::{
    Compact, Configure, DELETION_TIMES_APPLY_VERSION, REMOTE_LEASES_APPLY_VERSION,
    SPLITS_APPLY_VERSION,
};
use crate::deletion_times::{DeletionTimes, EntryTime};
use crate::empty_interval::EmptyInterval;
use crate::records::{
    COMPACTED, CompactedRecord, DELETIONS, RANGE_CONFIG, REVISION_SAMPLES, RevisionSample,
    RevisionSamplesRecord, encode_record,
};
use crate::split_hazards::SplitHazards;
use crate::tally::Tally;
use crate::{Outcome, RangeConfig, Refusal};

/// Number of samples within the retention time of history.
const SAMPLES_PER_HISTORY: u64 = 32;
/// Minimum range time between two samples.
const SAMPLE_SPACING_MIN: Duration = Duration::from_secs(1);
/// Maximum number of samples kept: those of one retention time, and as many that a late compaction
/// has not dropped.
const SAMPLES_MAX: usize = 2 * SAMPLES_PER_HISTORY as usize;

impl RangeConfig {
    /// Returns the configuration that `configure` sets; none if its span is invalid.
    pub(crate) fn of(configure: &Configure) -> Option<Self> {
        Some(Self {
            range: RangeId(configure.range),
            keyspace: KeyspaceId(configure.keyspace),
            span: Span::new(configure.span_start, configure.span_end)?,
            epoch: RangeEpoch(configure.epoch),
            history: configure.history.map(History::from).unwrap_or_default(),
            apply_version: configure.apply_version,
            may_split: configure.may_split,
        })
    }

    /// Returns the command that sets this configuration; it is also its record.
    pub(crate) fn to_configure(self) -> Configure {
        Configure::new(self.range, self.keyspace, self.span, self.epoch, self.history)
            .with_apply_version(self.apply_version)
            .with_may_split(self.may_split)
    }
}

// `Applier` is the state of a range (one shard) while a batch of log entries is applied. An
// `OpResult` fails with a `Refusal` for the client, or with a storage error.
impl Applier<'_> {
    pub(super) fn configure(&mut self, configure: &Configure) -> OpResult<Outcome> {
        let current = self.config;
        let refusal = Refusal::StaleConfiguration {
            epoch: current.map_or(RangeEpoch(0), |config| config.epoch),
        };
        let mut config = RangeConfig::of(configure)
            .filter(|config| config.epoch.0 > 0)
            .ok_or(Refusal::Malformed { what: "range span or epoch is invalid" })?;
        if let Some(current) = current {
            let same_range = (config.range, config.keyspace) == (current.range, current.keyspace);
            let newer = config.epoch > current.epoch;
            if !same_range || !newer && (config.epoch, config.span) != (current.epoch, current.span)
            {
                return Err(refusal.into());
            }
            // The apply version selects the semantics of commands, and is never lowered.
            config.apply_version = config.apply_version.max(current.apply_version);
        }
        config.may_split &= config.apply_version >= SPLITS_APPLY_VERSION;
        // From `DELETION_TIMES_APPLY_VERSION` on, the range records when keys were deleted, for
        // `holdfast undelete`. Earlier history has no such times.
        self.has_unknown_deletion_times |=
            !self.records_deletion_times() && self.buffer.revision > Revision(1);
        self.set_config(config);
        // `defect!` is true only if a test enables a seeded bug, in which prepared transactions
        // survive a change of the span.
        if current.is_some_and(|it| it.span != config.span) && !defect!(NARROWED_KEEPS_PART) {
            // *Parts* are the transactions across ranges that are prepared here (two-phase commit).
            // Some of their keys may now belong to another range.
            self.abort_parts()?;
        }
        // A lock, and before apply version 5 a key, must stay in the range of its lease. Only a
        // range that may split counts those that a split could separate from it. It counts them
        // again when it gets that permission, a new span or that version.
        let counted_by = |it: RangeConfig| {
            (it.may_split, it.span, it.apply_version >= REMOTE_LEASES_APPLY_VERSION)
        };
        if !config.may_split {
            self.buffer.split_hazards = SplitHazards::default();
        } else if current.map(counted_by) != Some(counted_by(config)) {
            let mut hazards = self.scan_split_hazards()?;
            if current.is_some_and(|it| it.may_split && it.span == config.span) {
                // No scan finds the transactions that have run.
                hazards.transactions = self.buffer.split_hazards.transactions;
            }
            self.buffer.split_hazards = hazards;
        }
        Ok(Outcome::Configured(config))
    }

    /// Replaces the configuration.
    pub(super) fn set_config(&mut self, config: RangeConfig) {
        if self.config.is_none_or(|current| current.span != config.span) {
            // The range now owns other keys, so its size has to be counted again.
            self.tally = Tally::default();
        }
        self.sessions.apply_version = config.apply_version;
        self.config = Some(config);
        self.config_changed = true;
        self.buffer.span = config.span;
        // Forget the interval that is known to be empty: the new span may have keys in it.
        self.buffer.known_empty = EmptyInterval::default();
        self.buffer.set(Family::Meta, RANGE_CONFIG, Some(encode_record(&config.to_configure())));
        self.drop_foreign_sweeps();
    }

    pub(super) fn compact(&mut self, compact: &Compact) -> OpResult<Outcome> {
        self.require_config()?;
        let revision = Revision(compact.revision);
        if revision <= self.compacted {
            return Err(Refusal::Compacted { oldest: self.compacted }.into());
        }
        if revision > self.buffer.revision {
            return Err(Refusal::FutureRevision { newest: self.buffer.revision }.into());
        }
        self.compact_to(revision);
        Ok(Outcome::Compacted { oldest: revision })
    }

    /// Raises the compacted revision.
    pub(super) fn compact_to(&mut self, revision: Revision) {
        assert!(revision > self.compacted, "the compacted revision only increases");
        assert!(revision <= self.buffer.revision, "the newest revision stays readable");
        self.compacted = revision;
        self.compacted_changed = true;
        let record = CompactedRecord { revision: revision.0 };
        self.buffer.set(Family::Meta, COMPACTED, Some(encode_record(&record)));
        // The last sample stays, so that the next one keeps the minimum spacing from it.
        let obsolete =
            self.revision_samples.iter().take_while(|sample| sample.revision < revision.0).count();
        let obsolete = obsolete.min(self.revision_samples.len().saturating_sub(1));
        self.revision_samples.to_mut().drain(..obsolete);
        self.samples_changed |= obsolete > 0;
    }

    /// Records the revision that is current at this entry's time, before the entry changes it.
    pub(super) fn sample_revision(&mut self) {
        let Some(RangeConfig { history: History::Duration(kept), .. }) = self.config else {
            self.samples_changed |= !self.revision_samples.is_empty();
            self.revision_samples.to_mut().clear();
            return;
        };
        let sample =
            RevisionSample { clock_ms: self.buffer.clock_ms, revision: self.buffer.revision.0 };
        if let Some(last) = self.revision_samples.last() {
            let due_ms = last.clock_ms.saturating_add(spacing_ms(kept));
            if sample.clock_ms < due_ms || sample.revision == last.revision {
                return;
            }
        }
        if self.revision_samples.len() >= SAMPLES_MAX {
            self.revision_samples.to_mut().remove(0);
        }
        self.revision_samples.to_mut().push(sample);
        self.samples_changed = true;
    }

    /// Records the time of the deletions of the current entry, which began at revision `before`.
    pub(super) fn record_deletion_times(&mut self, before: Revision) {
        let has_unknown_deletion_times = std::mem::take(&mut self.has_unknown_deletion_times);
        if !self.records_deletion_times() {
            return;
        }
        let clock_ms = self.buffer.clock_ms;
        let wall_ms = self.lag_ms.map(|lag_ms| clock_ms.saturating_add_signed(lag_ms));
        let now = EntryTime { clock_ms, wall_ms };
        let changed = if has_unknown_deletion_times {
            Some(DeletionTimes::unknown_until(now))
        } else {
            self.deletions.after_entry(self.buffer.first_deletion_after(before), now)
        };
        if let Some(deletions) = changed {
            self.buffer.set(Family::Meta, DELETIONS, Some(encode_record(&deletions.to_record())));
            self.deletions = Cow::Owned(Arc::new(deletions));
        }
    }

    fn records_deletion_times(&self) -> bool {
        self.config.is_some_and(|config| config.apply_version >= DELETION_TIMES_APPLY_VERSION)
    }

    /// Stores the revision samples if they have changed.
    pub(super) fn store_revision_samples(&mut self) {
        if self.samples_changed {
            let record = RevisionSamplesRecord { revision_samples: self.revision_samples.to_vec() };
            self.buffer.set(Family::Meta, REVISION_SAMPLES, Some(encode_record(&record)));
        }
    }
}

fn spacing_ms(kept: Duration) -> u64 {
    (millis(kept) / SAMPLES_PER_HISTORY).max(millis(SAMPLE_SPACING_MIN))
}

/// Returns the revision to which the retention setting allows compaction at range time `now_ms`;
/// `None` if there is nothing to drop.
pub(crate) fn compactable(
    history: History,
    revision_samples: &[RevisionSample],
    point: ReadPoint,
    compacted: Revision,
    now_ms: u64,
) -> Option<Revision> {
    let newest = point.revision.0;
    let target = match history {
        History::Manual => None,
        History::Latest => Some(newest),
        History::Revisions(count) => newest.checked_sub(count),
        History::Duration(kept) => {
            let kept_ms = millis(kept);
            let horizon_ms = now_ms.checked_sub(kept_ms)?;
            let sample = revision_samples.iter().rev().find(|sample| sample.clock_ms <= horizon_ms);
            // Nothing has changed since the horizon.
            let idle = (point.clock_ms <= horizon_ms).then_some(newest);
            idle.or(sample.map(|sample| sample.revision))
        }
    };
    // Before revision 2 there is nothing to drop.
    target.map(Revision).filter(|revision| *revision > compacted.max(Revision(1)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_younger_than_the_history_is_compactable() {
        let revision_samples: Vec<RevisionSample> =
            (1..=5).map(|i| RevisionSample { clock_ms: i * 1_000, revision: i * 10 }).collect();
        let history = History::Duration(Duration::from_millis(2_500));
        let point = ReadPoint { revision: Revision(99), clock_ms: 70_000, ..ReadPoint::default() };
        let at = |now_ms| compactable(history, &revision_samples, point, Revision(10), now_ms);
        assert_eq!(at(2_000), None, "before one history has passed");
        assert_eq!(at(3_600), None, "the mark at 1 s is compacted already");
        assert_eq!(at(4_499), None);
        assert_eq!(at(4_500), Some(Revision(20)));
        assert_eq!(at(72_499), Some(Revision(50)));
        assert_eq!(at(72_500), Some(Revision(99)), "nothing has changed for one history");
    }

    #[test]
    fn histories_by_revision_keep_their_count() {
        let at = |history, newest| {
            let point = ReadPoint { revision: Revision(newest), ..ReadPoint::default() };
            compactable(history, &[], point, Revision(5), 0)
        };
        assert_eq!(at(History::Revisions(10), 9), None);
        assert_eq!(at(History::Revisions(10), 15), None);
        assert_eq!(at(History::Revisions(10), 16), Some(Revision(6)));
        assert_eq!(at(History::Latest, 16), Some(Revision(16)));
        assert_eq!(at(History::Manual, 16), None);
    }
}
