//! Chooses when to write a mark, from the length of recent pauses between writes.
//!
//! A *mark* is a batch that follows a burst of writes. It proves to recovery that they were synced,
//! and lists the last record of every group (the log of one replica).
//!
//! A write that arrives during the sync of a mark waits for that sync as well as for its own. Once
//! that has happened, later marks are delayed a little if the next write usually arrives soon. That
//! write then goes first, and itself records what was durable before it. If the next write usually
//! arrives later, marks are written early, so that they finish before it.
//!
//! Marks cannot be delayed forever. If a batch is found damaged after a crash, only a later mark
//! proves that the groups which have written nothing since are intact. So once marks have been
//! delayed for a second, the next one is written early, although a write may have to wait for it.
//! If writes never pause for that long, one of them includes a mark every two seconds.
//!
//! Owns: the usual length of a pause.
//! Must never know: files, what is written.

use std::time::Duration;

/// Delay of a mark that waits for the next write. It has to follow its burst within 10 ms.
const DELAY_MAX: Duration = Duration::from_millis(9);
/// Mean pause below which the next write usually comes before such a mark.
const MEAN_SHORT: Duration = Duration::from_millis(8);
/// Longest time for which no mark is written because each waits for the next write.
const LATE_FOR_MAX: Duration = Duration::from_secs(1);
/// Longest time for which no mark is written because writes never pause.
const BUSY_FOR_MAX: Duration = Duration::from_secs(2);
/// Longest pause that enters the mean: an idle hour predicts no more than an idle moment.
const PAUSE_MAX: Duration = Duration::from_millis(20);
/// Weight of the earlier pauses in the mean; that of the last one is 1.
const EARLIER_WEIGHT: u32 = 7;

/// The pauses between writes that callers wait for.
#[derive(Debug, Default)]
pub(crate) struct MarkScheduler {
    /// Exponential moving average of their length.
    mean: Duration,
    /// The beginning of the current pause; `None` during a write.
    since: Option<Duration>,
    /// The end of the first write that no mark has followed.
    unmarked_since: Option<Duration>,
    /// Whether marks wait for the next write.
    are_marks_late: bool,
}

impl MarkScheduler {
    /// Begins a pause at `now`, when a write or a mark has ended, unless one has begun.
    pub(crate) fn begin(&mut self, now: Duration, has_mark: bool) {
        self.since.get_or_insert(now);
        let before = self.unmarked_since.unwrap_or(now);
        self.unmarked_since = (!has_mark).then_some(before);
    }

    /// Ends the pause at `now`, if there is one: callers wait for a write.
    pub(crate) fn end(&mut self, now: Duration) {
        let Some(since) = self.since.take() else { return };
        let pause = now.saturating_sub(since).min(PAUSE_MAX);
        self.mean = (self.mean * EARLIER_WEIGHT + pause) / (EARLIER_WEIGHT + 1);
    }

    /// Ends the pause because a write has to wait for a mark that was started at `now`.
    pub(crate) fn end_in_mark(&mut self, now: Duration) {
        self.end(now);
        self.are_marks_late = self.mean < MEAN_SHORT;
    }

    /// Whether the write after `last_sync` must include a mark. Another mark still follows, because
    /// this one cannot yet state that the write is durable.
    pub(crate) fn is_mark_overdue(&self, last_sync: Duration) -> bool {
        self.unmarked_since.is_some_and(|first| last_sync.saturating_sub(first) >= BUSY_FOR_MAX)
    }

    /// Records that a write includes a mark.
    pub(crate) fn note_mark(&mut self) {
        self.unmarked_since = None;
    }

    /// Returns the time from the last sync to the mark; `usual` unless a write had to wait for one.
    pub(crate) fn mark_delay(&self, usual: Duration) -> Duration {
        let times = self.since.zip(self.unmarked_since);
        let late_for = times.map_or(Duration::ZERO, |(since, first)| since.saturating_sub(first));
        let can_wait = self.are_marks_late && late_for < LATE_FOR_MAX;
        if can_wait { usual.max(DELAY_MAX) } else { usual }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const USUAL: Duration = Duration::from_millis(5);

    /// Lets writes pause for this many milliseconds, as often as it takes to make that the mean.
    fn pause(mark_scheduler: &mut MarkScheduler, milliseconds: u64) {
        for hour in (1..50).map(|number| Duration::from_secs(3_600 * number)) {
            mark_scheduler.begin(hour, false);
            mark_scheduler.end(hour + Duration::from_millis(milliseconds));
        }
    }

    /// Has a write wait for a mark that was written after the current delay.
    fn wait_for_mark(mark_scheduler: &mut MarkScheduler) {
        let delay = mark_scheduler.mark_delay(USUAL);
        mark_scheduler.begin(Duration::ZERO, false);
        mark_scheduler.end_in_mark(delay);
    }

    #[test]
    fn marks_wait_for_the_next_write_once_one_had_to_wait_if_it_mostly_comes_soon() {
        let mut mark_scheduler = MarkScheduler::default();
        pause(&mut mark_scheduler, 4);
        assert_eq!(mark_scheduler.mark_delay(USUAL), USUAL, "no write had to wait");
        let cases = [(4, DELAY_MAX), (6, DELAY_MAX), (11, USUAL), (0, DELAY_MAX)];
        for (milliseconds, expected) in cases {
            pause(&mut mark_scheduler, milliseconds);
            wait_for_mark(&mut mark_scheduler);
            assert_eq!(mark_scheduler.mark_delay(USUAL), expected, "pauses of {milliseconds} ms");
        }
    }

    #[test]
    fn a_long_pause_among_short_ones_changes_nothing() {
        let mut mark_scheduler = MarkScheduler::default();
        pause(&mut mark_scheduler, 4);
        mark_scheduler.begin(Duration::ZERO, false);
        mark_scheduler.end(Duration::from_secs(3_600));
        wait_for_mark(&mut mark_scheduler);
        assert_eq!(mark_scheduler.mark_delay(USUAL), DELAY_MAX);
    }
}
