//! Decides which deletions `holdfast undelete`, which restores deleted keys, is to undo in one
//! range (shard), and estimates their times. The user selects them by revision or by time.
//!
//! A deletion has a revision but no timestamp. A *mark* relates a revision to wall time: deletions
//! up to it happened by `before_wall_ms`, and later ones from `after_wall_ms` on. A deletion is
//! bounded by the marks around it. If the selected period starts within those bounds, the deletion
//! is *uncertain*: it may or may not be selected.

use std::collections::BTreeSet;

use holdfast_wire::v1::TimeMark;

/// The times between which something happened, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TimeBounds {
    /// The lower bound, or 0 if none is known.
    pub earliest_ms: u64,
    /// The upper bound.
    pub latest_ms: u64,
}

/// The deletions to undo in one range.
#[derive(Clone, Debug)]
pub(super) enum RangeSelection {
    /// Those at these revisions.
    At(BTreeSet<u64>),
    /// Those after this revision.
    After(u64),
    /// Those after this wall time.
    Since(u64),
}

/// Whether a deletion is among those to undo.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum SelectionMatch {
    Unselected,
    Uncertain,
    Selected,
}

/// The selection in one range, with all that is known about the times of its deletions.
#[derive(Clone, Debug)]
pub(super) struct Timeline {
    pub wanted: RangeSelection,
    /// By revision. Both times ascend too, because each mark includes what the others imply.
    marks: Vec<TimeMark>,
    pub now_ms: u64,
}

impl Timeline {
    pub fn new(wanted: RangeSelection, now_ms: u64) -> Self {
        Self { wanted, marks: Vec::new(), now_ms }
    }

    pub fn marks(&self) -> usize {
        self.marks.len()
    }

    /// Adds marks in any order.
    pub fn extend(&mut self, marks: impl IntoIterator<Item = TimeMark>) {
        self.marks.extend(marks);
        self.marks.sort_by_key(|mark| mark.revision);
        self.marks.dedup_by(|mark, kept| {
            let is_same = mark.revision == kept.revision;
            if is_same {
                kept.before_wall_ms = kept.before_wall_ms.min(mark.before_wall_ms);
                kept.after_wall_ms = kept.after_wall_ms.max(mark.after_wall_ms);
            }
            is_same
        });
        let mut after_ms = 0;
        for mark in &mut self.marks {
            after_ms = mark.after_wall_ms.max(after_ms);
            mark.after_wall_ms = after_ms;
        }
        let mut before_ms = u64::MAX;
        for mark in self.marks.iter_mut().rev() {
            before_ms = mark.before_wall_ms.min(before_ms);
            mark.before_wall_ms = before_ms;
        }
    }

    /// Returns the highest revision up to which no deletion can be selected.
    pub fn since(&self) -> u64 {
        let since = match &self.wanted {
            RangeSelection::At(revisions) => revisions.first().map(|first| first.saturating_sub(1)),
            RangeSelection::After(revision) => Some(*revision),
            RangeSelection::Since(start_ms) => {
                let older = self.marks.partition_point(|mark| mark.before_wall_ms <= *start_ms);
                self.marks[..older].last().map(|mark| mark.revision)
            }
        };
        // A range begins at revision 1.
        since.unwrap_or(0).max(1)
    }

    /// Returns the highest revision that can be selected in a range that has reached `newest`.
    pub fn upto(&self, newest: u64) -> u64 {
        match &self.wanted {
            RangeSelection::At(revisions) => revisions.last().map_or(0, |last| newest.min(*last)),
            RangeSelection::After(_) | RangeSelection::Since(_) => newest,
        }
    }

    /// Returns the time of a deletion at some revision after `after`, up to `upto`.
    pub fn time(&self, after: u64, upto: u64) -> TimeBounds {
        let earlier = &self.marks[..self.marks.partition_point(|mark| mark.revision <= after)];
        let later = &self.marks[self.marks.partition_point(|mark| mark.revision < upto)..];
        let latest_ms = later.first().map_or(self.now_ms, |mark| mark.before_wall_ms);
        // Marks from the clocks of different nodes can contradict each other slightly.
        let earliest_ms = earlier.last().map_or(0, |mark| mark.after_wall_ms).min(latest_ms);
        TimeBounds { earliest_ms, latest_ms }
    }

    /// Decides whether a deletion after revision `after`, up to the higher `upto`, is selected.
    pub fn selection_match(&self, after: u64, upto: u64) -> SelectionMatch {
        let (is_possible, is_certain) = match &self.wanted {
            RangeSelection::At(revisions) => {
                let selected = revisions.range(after + 1..=upto).count() as u64;
                (selected > 0, selected == upto - after)
            }
            RangeSelection::After(revision) => (upto > *revision, after >= *revision),
            RangeSelection::Since(start_ms) => {
                let time = self.time(after, upto);
                (time.latest_ms > *start_ms, time.earliest_ms >= *start_ms)
            }
        };
        match (is_possible, is_certain) {
            (false, _) => SelectionMatch::Unselected,
            (true, false) => SelectionMatch::Uncertain,
            (true, true) => SelectionMatch::Selected,
        }
    }
}
