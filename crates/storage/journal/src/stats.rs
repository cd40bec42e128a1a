//! Statistics of a journal. Segments are its files, and a group is the Raft log of one replica.

use std::time::Duration;

/// Upper bounds of the counts in [`SyncTimes`]; the last count has none.
pub const SYNC_TIMES: [Duration; 17] = [
    Duration::from_micros(50),
    Duration::from_micros(100),
    Duration::from_micros(200),
    Duration::from_micros(500),
    Duration::from_millis(1),
    Duration::from_millis(2),
    Duration::from_millis(5),
    Duration::from_millis(10),
    Duration::from_millis(20),
    Duration::from_millis(50),
    Duration::from_millis(100),
    Duration::from_millis(200),
    Duration::from_millis(500),
    Duration::from_secs(1),
    Duration::from_secs(2),
    Duration::from_secs(5),
    Duration::from_secs(10),
];

/// Histogram of how long syncs of segment content took.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SyncTimes {
    /// Syncs that took at most the bound at the same position in [`SYNC_TIMES`], and longer than
    /// the previous bound; the last count is of syncs longer than all bounds.
    pub counts: [u64; SYNC_TIMES.len() + 1],
    /// Total duration of all syncs.
    pub total: Duration,
}

/// Counters since a journal was opened, and its current sizes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Records written.
    pub records_written: u64,
    /// Batches (appends to a segment) written, including marks and padding batches.
    pub batches_written: u64,
    /// Bytes written, headers and padding included.
    pub bytes_written: u64,
    /// Marks written: the batches that follow a burst of writes and prove that it was synced.
    pub marks_written: u64,
    /// Syncs of segment content.
    pub syncs: u64,
    /// Durations of these syncs.
    pub sync_times: SyncTimes,
    /// The time at which the sync in progress began, if there is one, on the monotonic clock.
    pub sync_began: Option<Duration>,
    /// Probes of an idle disk, each a write and a sync of one block. They are not among `syncs`.
    pub probes: u64,
    /// Total duration of these probes.
    pub probe_time: Duration,
    /// The time at which the probe in progress began, if there is one.
    pub probe_began: Option<Duration>,
    /// Records that were still needed, and were copied out of the oldest segment to free it.
    pub rewritten_records: u64,
    /// Size of these records, bytes.
    pub rewritten_bytes: u64,
    /// Appends and new groups rejected for lack of space.
    pub refused: u64,
    /// Segment files created; reused ones are not counted.
    pub segments_made: u64,
    /// Segments that became free.
    pub segments_freed: u64,
    /// Segments in use.
    pub segments_used: u64,
    /// Segments prepared.
    pub segments_spare: u64,
    /// Bytes of records that are needed.
    pub live_bytes: u64,
    /// Bytes of cached payloads.
    pub cached_bytes: u64,
    /// Bytes of records that wait to be written.
    pub queued_bytes: u64,
    pub groups: u64,
    /// Groups that were retired because of corruption and not yet destroyed.
    pub retired_groups: u64,
    /// Whether the last allocation of a segment failed for lack of disk space.
    pub disk_full: bool,
}

impl Stats {
    /// Returns the time spent in syncs until `now`, on the monotonic clock. The sync in progress is
    /// included: if it hangs, it would otherwise count only once it has finished.
    pub fn time_in_syncs(&self, now: Duration) -> Duration {
        let in_progress = self.sync_began.map(|began| now.saturating_sub(began));
        self.sync_times.total + in_progress.unwrap_or_default()
    }

    /// Counts the probe in progress, if there is one, as finished at `now`.
    pub(crate) fn note_probe(&mut self, now: Duration) {
        if let Some(began) = self.probe_began.take() {
            self.probes += 1;
            self.probe_time += now.saturating_sub(began);
        }
    }

    /// Counts the sync in progress as finished.
    pub(crate) fn note_sync(&mut self, took: Duration) {
        self.sync_began = None;
        self.syncs += 1;
        let times = &mut self.sync_times;
        let at = SYNC_TIMES.partition_point(|bound| *bound < took);
        if let Some(count) = times.counts.get_mut(at) {
            *count += 1;
        }
        times.total += took;
    }
}
