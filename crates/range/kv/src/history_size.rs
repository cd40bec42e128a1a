//! The size of a range's *history*: the versions that were replaced or deleted after the compacted
//! revision, and the tombstones of those deletions.
//!
//! The size is kept for a few intervals of revisions, so that a compaction can subtract its part
//! without reading anything. For example, with 30 kB in revisions 11 to 20 and 50 kB in 21 to 30, a
//! compaction to 22 leaves 40 kB. Within an interval, the bytes are assumed to be spread evenly.
//! The error of that disappears when a compaction passes the interval.
//!
//! Only the total is stored. After a restart, it is one interval.

use std::collections::VecDeque;

use holdfast_model::Revision;

/// The newest interval is extended until it has the total divided by this.
const INTERVAL_DIVISOR: u64 = 32;
/// Maximum number of intervals. Beyond it, the two smallest neighbors are merged.
const INTERVALS_MAX: usize = 64;

/// The bytes that became history in the revisions `(after, upto]`.
#[derive(Clone, Copy, Debug)]
struct Interval {
    after: u64,
    upto: u64,
    bytes: u64,
}

/// The size of the history, by revision.
#[derive(Clone, Debug, Default)]
pub(crate) struct HistorySize {
    /// Ascending, and not empty of revisions.
    intervals: VecDeque<Interval>,
    bytes: u64,
}

impl HistorySize {
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds the `bytes` of the revisions `(after, upto]`, which follow all others.
    pub fn push(&mut self, after: Revision, upto: Revision, bytes: u64) {
        if bytes == 0 {
            return;
        }
        // An import may add versions without raising the revision.
        let after = after.0.min(upto.0.saturating_sub(1));
        match self.intervals.back_mut() {
            Some(last) if last.bytes < self.bytes / INTERVAL_DIVISOR || after < last.upto => {
                (last.upto, last.bytes) = (upto.0, last.bytes + bytes);
            }
            _ => self.intervals.push_back(Interval { after, upto: upto.0, bytes }),
        }
        self.bytes += bytes;
        if self.intervals.len() > INTERVALS_MAX {
            self.merge_smallest();
        }
    }

    /// Adds the `bytes` of the revisions `(after, upto]`, which precede all others.
    pub fn prepend(&mut self, after: Revision, upto: Revision, bytes: u64) {
        // Revision 1 is that of an empty range.
        if upto.0 > after.0.max(1) && bytes > 0 {
            self.intervals.push_front(Interval { after: after.0, upto: upto.0, bytes });
            self.bytes += bytes;
        }
    }

    fn merge_smallest(&mut self) {
        let intervals = &mut self.intervals;
        let pair_bytes = |at: &usize| intervals[at - 1].bytes + intervals[*at].bytes;
        if let Some(at) = (1..intervals.len()).min_by_key(pair_bytes)
            && let Some(later) = intervals.remove(at)
        {
            intervals[at - 1].upto = later.upto;
            intervals[at - 1].bytes += later.bytes;
        }
    }

    /// Subtracts what a compaction to `revision` removes.
    pub fn compact(&mut self, revision: Revision) {
        while let Some(first) = self.intervals.front_mut().filter(|first| first.after < revision.0)
        {
            let left = first.upto.saturating_sub(revision.0);
            let kept = scale(first.bytes, left, first.upto - first.after);
            self.bytes -= first.bytes - kept;
            (first.after, first.bytes) = (revision.0, kept);
            if left == 0 {
                self.intervals.pop_front();
            }
        }
    }

    /// Returns the oldest revision whose compaction leaves at most `bytes`; `None` if the history
    /// is no larger than that.
    pub fn revision_leaving(&self, mut bytes: u64) -> Option<Revision> {
        for interval in self.intervals.iter().rev() {
            if interval.bytes > bytes {
                let kept = scale(interval.upto - interval.after, bytes, interval.bytes);
                return Some(Revision(interval.upto - kept));
            }
            bytes -= interval.bytes;
        }
        None
    }

    /// Returns the estimate for one half of a split.
    pub fn half(&self) -> Self {
        let half = |interval: &Interval| Interval { bytes: interval.bytes / 2, ..*interval };
        let intervals: VecDeque<_> = self.intervals.iter().map(half).collect();
        Self { bytes: intervals.iter().map(|interval| interval.bytes).sum(), intervals }
    }
}

/// Returns the share `part / whole` of `amount`, rounded down.
fn scale(amount: u64, part: u64, whole: u64) -> u64 {
    let scaled = u128::from(amount) * u128::from(part) / u128::from(whole.max(1));
    u64::try_from(scaled).unwrap_or(amount)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn compaction_leaves_the_wanted_size_of_an_uneven_history() {
        let bytes_of = |revision: u64| if revision > 99_000 { 1_000_000 } else { 10 };
        let mut history = HistorySize::default();
        for revision in 2..=100_000 {
            history.push(Revision(revision - 1), Revision(revision), bytes_of(revision));
        }
        assert!(history.intervals.len() <= INTERVALS_MAX);
        assert_eq!(history.revision_leaving(history.bytes()), None);
        let revision = history.revision_leaving(100_000_000).unwrap();
        assert_eq!(revision, Revision(99_900));
        history.compact(revision);
        assert_eq!(history.bytes(), 100_000_000);
        history.compact(Revision(100_000));
        assert_eq!((history.bytes(), history.intervals.len()), (0, 0));
    }
}
