//! Records, in bounded space, the approximate wall times at which a range (one shard) has deleted
//! keys.
//!
//! A tombstone has a revision but no time. So the range keeps *marks* between its deletions. For
//! example, the mark (revision 90, before 10:00, after 10:20) means that all deletions up to
//! revision 90 happened by 10:00, and all later ones from 10:20 on. A log entry that deletes
//! nothing adds no mark.
//!
//! Marks outlive the history. They show whether a compaction has removed a deletion of some period,
//! and they date the deletions in backups.
//!
//! When the list is full, it drops the mark whose removal leaves the shortest interval relative to
//! its age. Both halves of a split inherit the marks. A restore or a recovery discards them,
//! because the range then has a history that it did not record.
//!
//! Invariants:
//! * Each mark is true by itself, so dropping one only makes times less precise.
//! * Marks ascend by revision.
//! * The record is absent until the range may have deleted a key, and before version 4 of the rules
//!   by which it applies its log (the *apply version*).

use holdfast_model::Revision;
use prost::Message;

/// Time after a mark within which further deletions need no mark.
const RESOLUTION_MS: u64 = 500;
/// Maximum number of marks.
const MARKS_MAX: usize = 128;
/// The upper bound of a deletion while the nodes do not agree on the wall time.
const UNBOUNDED_MS: u64 = u64::MAX;

/// Bounds on the wall times of the deletions on both sides of a revision, in milliseconds since
/// the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimeMark {
    pub revision: u64,
    /// All deletions up to and including the revision happened at or before this time.
    pub before_ms: u64,
    /// All later deletions happened at or after this time.
    pub after_ms: u64,
}

/// The replicated marks of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeletionTimes {
    pub marks: Vec<TimeMark>,
    /// No deletion so far has happened after this time.
    pub latest_ms: u64,
}

/// The stored form of [`DeletionTimes`].
#[derive(Clone, PartialEq, Message)]
pub(crate) struct DeletionTimesRecord {
    /// The three numbers of each mark, as differences from the preceding revision or time.
    #[prost(sint64, repeated, tag = "1")]
    steps: Vec<i64>,
    #[prost(uint64, tag = "2")]
    latest_ms: u64,
}

/// The time of a log entry.
#[derive(Clone, Copy)]
pub(crate) struct EntryTime {
    /// *Range time*, the replicated clock by which keys expire.
    pub clock_ms: u64,
    /// The wall time on which the nodes' clocks agreed. `None` if they did not; range time is then
    /// a lower bound.
    pub wall_ms: Option<u64>,
}

impl DeletionTimes {
    /// Returns the state of a range that may have deleted keys at any time up to `now`.
    pub fn unknown_until(now: EntryTime) -> Self {
        Self { marks: Vec::new(), latest_ms: now.wall_ms.unwrap_or(UNBOUNDED_MS) }
    }

    /// Returns the state after an entry whose first deletion has the revision `deleted`, or `None`
    /// if it stays the same.
    #[inline]
    pub fn after_entry(&self, deleted: Option<Revision>, now: EntryTime) -> Option<Self> {
        match (deleted, now.wall_ms) {
            (Some(revision), _) => self.after_deletion(revision, now),
            (None, Some(latest_ms)) if self.latest_ms == UNBOUNDED_MS => {
                Some(Self { marks: self.marks.clone(), latest_ms })
            }
            (None, _) => None,
        }
    }

    fn after_deletion(&self, revision: Revision, now: EntryTime) -> Option<Self> {
        let after_ms = now.wall_ms.unwrap_or(now.clock_ms);
        let latest_ms = now.wall_ms.map_or(UNBOUNDED_MS, |ms| ms.saturating_add(RESOLUTION_MS));
        // Whether `self.latest_ms` already bounds this deletion closely, so that it needs no mark.
        let is_covered = match now.wall_ms {
            // The agreed time differs slightly between leaders. That does not count as a clock
            // step.
            Some(ms) => (ms..=latest_ms.saturating_add(RESOLUTION_MS)).contains(&self.latest_ms),
            None => self.latest_ms == UNBOUNDED_MS,
        };
        if is_covered {
            return None;
        }
        let bound_ms = now.wall_ms.unwrap_or(UNBOUNDED_MS);
        let mut marks = self.marks.clone();
        // If the clock was set back, this deletion would contradict the marks with later times.
        marks.retain(|mark| mark.after_ms <= bound_ms);
        let before_ms = self.latest_ms.min(bound_ms);
        marks.push(TimeMark { revision: revision.0 - 1, before_ms, after_ms });
        if crate::audit::checks_invariants() {
            assert!(marks.is_sorted_by_key(|mark| mark.revision), "marks ascend by revision");
        }
        if marks.len() > MARKS_MAX {
            marks.remove(least_useful(&marks, after_ms));
        }
        Some(Self { marks, latest_ms })
    }

    /// Returns the record.
    pub fn to_record(&self) -> DeletionTimesRecord {
        let mut previous = TimeMark::default();
        let mut steps = Vec::with_capacity(3 * self.marks.len());
        for mark in &self.marks {
            steps.push(mark.revision.wrapping_sub(previous.revision).cast_signed());
            steps.push(mark.before_ms.wrapping_sub(previous.after_ms).cast_signed());
            steps.push(mark.after_ms.wrapping_sub(mark.before_ms).cast_signed());
            previous = *mark;
        }
        DeletionTimesRecord { steps, latest_ms: self.latest_ms }
    }

    /// Reads a record; `None` if it is malformed.
    pub fn of(record: &DeletionTimesRecord) -> Option<Self> {
        let (steps, []) = record.steps.as_chunks() else { return None };
        let mut mark = TimeMark::default();
        let marks = steps.iter().map(|&[revision, before, after]| {
            mark.revision = mark.revision.wrapping_add_signed(revision);
            mark.before_ms = mark.after_ms.wrapping_add_signed(before);
            mark.after_ms = mark.before_ms.wrapping_add_signed(after);
            mark
        });
        Some(Self { marks: marks.collect(), latest_ms: record.latest_ms })
    }
}

/// Returns the index of the mark whose removal leaves the shortest interval relative to its age.
fn least_useful(marks: &[TimeMark], now_ms: u64) -> usize {
    let cost = |at: &usize| {
        let end_ms = marks[at + 1].before_ms;
        let width_ms = end_ms.saturating_sub(marks[at - 1].after_ms);
        width_ms.saturating_mul(1 << 20) / now_ms.saturating_sub(end_ms).max(1)
    };
    (1..marks.len() - 1).min_by_key(cost).unwrap_or(0)
}
