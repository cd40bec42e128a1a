//! Watermarks: revisions up to which history may be dropped, each with the log entry that set it.
//!
//! Example: entry 120 sets the watermark to revision 50, and the tables contain the entries up to
//! 100. After a crash, the entries from 101 on are applied again and may read revision 40. So
//! compactions keep using the previous watermark until a flush has covered entry 120.
//!
//! Invariants:
//! * A compaction or flush uses a watermark only if the resulting tables contain the log entry that
//!   set it. Earlier entries may have to be applied again after a crash, and must read what they
//!   read before.
//! * Watermarks never move back, until a Raft snapshot replaces the tree's state.
//!
//! A `ReadPoint` is the revision and log index at which the tables end.

use holdfast_env::defect;
use holdfast_env::sync::{AtomicU64, Mutex, Ordering};
use holdfast_model::LogIndex;

use crate::types::ReadPoint;

/// Maximum number of watermarks that wait for their entries to become durable.
const WAITING_MAX: usize = 64;

/// A watermark and the entry that set it.
#[derive(Clone, Copy, Debug)]
struct Watermark {
    since: LogIndex,
    revision: u64,
}

/// The watermarks of a tree.
#[derive(Debug)]
pub(crate) struct Watermarks {
    newest: AtomicU64,
    /// Ascending in both fields; the first one is durable. A lock guards the list because it is
    /// read and changed as a whole, a few times a second.
    list: Mutex<Vec<Watermark>>,
}

impl Watermarks {
    /// Creates the watermarks of a tree whose tables were written with the watermark `floor`.
    pub(crate) fn of_tables(floor: u64) -> Self {
        let list = vec![Watermark { since: LogIndex(0), revision: floor }];
        Self { newest: AtomicU64::new(floor), list: Mutex::new(list) }
    }

    /// Returns the watermark set last, durable or not.
    pub(crate) fn newest(&self) -> u64 {
        self.newest.load(Ordering::Relaxed)
    }

    /// Adds the watermark that the log entry at `since` set; the tables reach up to `durable`.
    pub(crate) fn set(&self, revision: u64, since: LogIndex, durable: ReadPoint) {
        let mut list = self.list.lock();
        let last = list.last().map_or(LogIndex(0), |last| last.since);
        if revision <= self.newest.fetch_max(revision, Ordering::Relaxed) {
            return;
        }
        list.push(Watermark { since: since.max(last), revision });
        let ascends = list.is_sorted_by(|a, b| a.since <= b.since && a.revision < b.revision);
        assert!(ascends, "watermarks never move back");
        let passed = list.iter().take_while(|mark| mark.since <= durable.index).count();
        list.drain(..passed.saturating_sub(1));
        if list.len() > WAITING_MAX {
            // Drops every other watermark. That is safe: an earlier one applies instead.
            let mut number = 0;
            list.retain(|_| {
                number += 1;
                number % 2 == 1 || number > WAITING_MAX
            });
        }
    }

    /// Begins again with the tables of another state; earlier watermarks are forgotten.
    pub(crate) fn replace(&self, floor: u64) {
        let mut list = self.list.lock();
        *list = vec![Watermark { since: LogIndex(0), revision: floor }];
        self.newest.store(floor, Ordering::Relaxed);
    }

    /// Returns the watermark for tables that end at `point`. It is never beyond what they hold, so
    /// that the newest durable state stays readable after a crash.
    pub(crate) fn at(&self, point: ReadPoint) -> u64 {
        // `defect!` is true only if a test enables this seeded bug: no wait for the flush.
        if defect!(HISTORY_DROPPED_EARLY) {
            return self.newest().min(point.revision.0);
        }
        let list = self.list.lock();
        let known =
            list.iter().take_while(|mark| mark.since <= point.index).last().or(list.first());
        known.map_or(0, |known| known.revision).min(point.revision.0)
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::Revision;

    use super::*;

    fn point(index: u64) -> ReadPoint {
        ReadPoint { revision: Revision(1_000), index: LogIndex(index), clock_ms: 0 }
    }

    #[test]
    fn a_watermark_counts_from_its_entry_on() {
        let watermarks = Watermarks::of_tables(5);
        watermarks.set(10, LogIndex(20), point(15));
        watermarks.set(30, LogIndex(40), point(15));
        let at = |index| watermarks.at(point(index));
        assert_eq!((at(0), at(19), at(20), at(39), at(40)), (5, 5, 10, 10, 30));
        assert_eq!(watermarks.newest(), 30);
        watermarks.set(50, LogIndex(60), point(45));
        assert_eq!((at(45), at(60)), (30, 50));
        watermarks.replace(7);
        assert_eq!((at(60), watermarks.newest()), (7, 7));
    }

    #[test]
    fn many_that_wait_are_thinned_and_never_come_early() {
        let watermarks = Watermarks::of_tables(0);
        for n in 1..=1_000 {
            watermarks.set(n, LogIndex(n), point(0));
            assert_eq!(watermarks.at(point(n)), n);
        }
        assert!(watermarks.list.lock().len() <= WAITING_MAX + 1);
        let at: Vec<u64> = (0..=1_000).map(|n| watermarks.at(point(n))).collect();
        assert!((0..).zip(&at).all(|(n, revision)| *revision <= n));
        assert!(at.windows(2).all(|pair| pair[0] <= pair[1]));
    }
}
