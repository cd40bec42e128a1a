//! Checks the freshness of reads by Raft log indexes, in any range and without knowing its data.
//!
//! An entry that some replica has applied is committed. A read that begins later must therefore
//! reflect that entry, or report a staleness that reaches back to before it was applied. All times
//! are *true time*: the test's own clock, which no fault affects.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::check::{Finding, Verdict};

/// The progress of all ranges, and the reads of their replicas, in true time.
#[derive(Clone, Debug, Default)]
pub struct Commits {
    /// By range, the times at which the highest applied index rose, each with that index.
    applied: BTreeMap<u64, Vec<(Duration, u64)>>,
    /// The successful reads.
    pub reads: Vec<IndexRead>,
}

/// A successful read.
#[derive(Clone, Debug)]
pub struct IndexRead {
    /// The node and the read level.
    pub what: String,
    pub range: u64,
    /// The time of the request.
    pub call: Duration,
    /// The staleness that the response claims; zero for linearizable and lease reads.
    pub staleness: Duration,
    /// The last entry that the response reflects.
    pub index: u64,
}

impl Commits {
    /// Records that a replica has applied `index` by `now`; returns whether another one is ahead.
    pub fn note(&mut self, range: u64, now: Duration, index: u64) -> bool {
        let applied = self.applied.entry(range).or_default();
        let highest = applied.last().map_or(0, |(_, index)| *index);
        if index > highest {
            applied.push((now, index));
        }
        index < highest
    }

    /// Returns the number of reads judged.
    ///
    /// # Errors
    /// [`Finding`]: a read lacks an entry that was committed longer ago than its staleness.
    pub fn judge(&self) -> Verdict {
        for read in &self.reads {
            let since = read.call.saturating_sub(read.staleness);
            let mut applied = self.applied.get(&read.range).into_iter().flatten();
            if let Some((at, index)) =
                applied.find(|(at, index)| *at < since && *index > read.index)
            {
                let text = format!("stale read, entry {index} was applied at {at:?}: {read:?}");
                return Err(Finding::Violation(text));
            }
        }
        Ok(self.reads.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether a read of entry 5 is accepted; entry 6 was applied at 10 s.
    fn accepts(range: u64, call: u64, staleness: u64) -> bool {
        let at = Duration::from_secs;
        let mut commits = Commits::default();
        assert!(!commits.note(1, at(1), 5) && !commits.note(1, at(10), 6));
        assert!(commits.note(1, at(11), 5), "this replica is behind");
        let (call, staleness) = (at(call), at(staleness));
        commits.reads.push(IndexRead { what: String::new(), range, call, staleness, index: 5 });
        commits.judge().is_ok()
    }

    #[test]
    fn read_must_reflect_what_was_applied_before_its_staleness() {
        assert!(accepts(1, 10, 0) && accepts(1, 12, 2) && accepts(2, 20, 0));
        assert!(!accepts(1, 11, 0) && !accepts(1, 13, 2));
    }
}
