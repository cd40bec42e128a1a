//! Selects the storage engines that a flush and compaction worker polls for its next job.
//!
//! Polling a thousand engines takes longer than a small job. So with many engines, a worker makes a
//! *full scan* only at an interval that grows with their number. In between, it polls a shortlist
//! of engines that had work at the last scan. Each replica has one engine, which its `GroupId`
//! identifies.

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_journal::GroupId;

/// Number of engines up to which every poll is a full scan.
const FEW_ENGINES: usize = 128;
/// The interval between full scans is this times the number of engines.
const INTERVAL_PER_ENGINE: Duration = Duration::from_micros(50);
/// Maximum length of the shortlist.
const LISTED_MAX: usize = 16;

/// The engines that one worker polls between its full scans.
#[derive(Debug, Default)]
pub(super) struct EngineShortlist {
    listed: Vec<GroupId>,
    /// Monotonic time of the next full scan.
    full_scan_at: Duration,
}

impl EngineShortlist {
    /// Returns the time until the next full scan.
    pub(super) fn until_full_scan(&self, now: Duration) -> Duration {
        self.full_scan_at.saturating_sub(now)
    }

    /// Makes the next poll a full scan, because writers may be waiting for a flush.
    pub(super) fn expire(&mut self) {
        self.full_scan_at = Duration::ZERO;
    }

    /// Returns the engines to poll now.
    pub(super) fn candidates<E: Clone>(
        &mut self,
        all: &BTreeMap<GroupId, E>,
        now: Duration,
    ) -> Vec<(GroupId, E)> {
        let owned = |(group, engine): (&GroupId, &E)| (*group, engine.clone());
        if now < self.full_scan_at {
            let listed = self.listed.iter().filter_map(|group| all.get_key_value(group));
            return listed.map(owned).collect();
        }
        self.listed.clear();
        if all.len() > FEW_ENGINES {
            let count = u32::try_from(all.len()).unwrap_or(u32::MAX);
            self.full_scan_at = now + INTERVAL_PER_ENGINE * count;
        }
        all.iter().map(owned).collect()
    }

    /// Notes that an engine has work.
    pub(super) fn add(&mut self, group: GroupId) {
        if self.listed.len() < LISTED_MAX && !self.listed.contains(&group) {
            self.listed.push(group);
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{RangeId, ReplicaId};

    use super::*;

    fn group(number: u64) -> GroupId {
        GroupId { range: RangeId(number), replica: ReplicaId(number) }
    }

    #[test]
    fn only_a_worker_with_many_engines_leaves_some_out_and_only_for_a_moment() {
        for (count, asked_between) in [(128, 128), (1_000, 2)] {
            let all: BTreeMap<_, _> = (0..count).map(|number| (group(number), ())).collect();
            let (mut shortlist, now) = (EngineShortlist::default(), Duration::from_secs(1));
            assert_eq!(shortlist.candidates(&all, now).len(), all.len());
            [3, 7, 3, 5_000].into_iter().for_each(|number| shortlist.add(group(number)));
            assert_eq!(shortlist.candidates(&all, now).len(), asked_between);
            let wait = shortlist.until_full_scan(now);
            assert!(wait <= Duration::from_millis(50));
            assert_eq!(shortlist.candidates(&all, now + wait).len(), all.len());
        }
    }
}
