//! Measures the sync latency of the journal, the node's write-ahead log. On an idle disk, the
//! journal's periodic test writes (*probes*) are measured instead.

use std::time::Duration;

use holdfast_journal::Stats;

use crate::recent::RecentLatencies;

/// Number of samples of which the median is taken, so that a brief pause has no effect.
const CHECKS: usize = 7;

/// The sync time at the last checks of the disk.
#[derive(Debug, Default)]
pub(super) struct SyncLatency {
    /// The number and the total time of the syncs that had finished at the last check.
    finished: (u64, Duration),
    /// The latest samples.
    means: RecentLatencies<CHECKS>,
}

impl SyncLatency {
    /// Takes a sample: the mean of the syncs since the last check, or the age of one in progress.
    pub(super) fn check(&mut self, stats: &Stats, now: Duration) {
        let finished = (stats.syncs + stats.probes, stats.sync_times.total + stats.probe_time);
        let before = std::mem::replace(&mut self.finished, finished);
        let count = u32::try_from(finished.0.saturating_sub(before.0)).unwrap_or(u32::MAX);
        let mean = finished.1.saturating_sub(before.1).checked_div(count);
        let age = stats.sync_began.or(stats.probe_began).map(|began| now.saturating_sub(began));
        // Without a sync, the last sample is repeated: idle and busy nodes react equally fast.
        if let Some(sample) = mean.or(self.means.last()).max(age) {
            self.means.push(sample);
        }
    }

    /// Returns the median; `None` in the first seconds.
    pub(super) fn median(&self) -> Option<Duration> {
        // The longest sample after the longer half is dropped.
        self.means.max_without_outliers(CHECKS / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn a_sync_in_progress_counts_and_probes_show_the_recovery() {
        let (mut time, mut stats) = (SyncLatency::default(), Stats::default());
        stats.sync_began = Some(Duration::ZERO);
        (1..=7).for_each(|second| time.check(&stats, second * SECOND));
        assert_eq!(time.median(), Some(4 * SECOND));

        (stats.sync_began, stats.syncs, stats.sync_times.total) = (None, 1, 8 * SECOND);
        for second in 8..=13 {
            if second % 2 == 0 {
                stats.probes += 1;
                stats.probe_time += SECOND / 1_000;
            }
            time.check(&stats, second * SECOND);
        }
        assert_eq!(time.median(), Some(SECOND / 1_000));
    }
}
