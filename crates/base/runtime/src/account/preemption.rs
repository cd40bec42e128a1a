//! Detects that a reactor lacks a core of its own, and decides for how long it then idles.
//!
//! The kernel runs a thread that wakes up at once, but makes one that is always busy wait for the
//! other busy threads. So on a host with too few cores, one busy keyspace delays each step of the
//! others by several time slices, however the reactor orders its tasks. To prevent that, the busy
//! keyspaces leave some of the reactor's time unused.

use std::time::Duration;

/// Shortest pause. Timers are no more precise than this.
const PAUSE_MIN: Duration = Duration::from_millis(1);
/// Longest pause, and the most that one measurement counts.
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// Busy time over which the preempted share is averaged.
const HISTORY: Duration = Duration::from_millis(100);
/// The preempted share from which the reactor idles, and that at which it idles most. Other threads
/// of the node cause some preemption on any host.
const SHARE_MIN: f32 = 0.15;
const SHARE_MAX: f32 = 0.4;
/// Idle time for each unit of busy time at [`SHARE_MAX`].
const IDLE_RATIO_MAX: f32 = 2.0;

/// The measurements of one reactor.
#[derive(Debug, Default)]
pub(super) struct Preemption {
    /// The recent share of its busy time in which the kernel ran other threads.
    share: f32,
    /// The idle time that is due, in seconds. It is negative if the reactor has idled for longer.
    due_seconds: f32,
}

impl Preemption {
    /// Records that the reactor had work for `elapsed`, in which it got `cpu` of CPU time.
    pub(super) fn record_busy(&mut self, elapsed: Duration, cpu: Duration) {
        if !elapsed.is_zero() {
            let share = elapsed.saturating_sub(cpu).div_duration_f32(elapsed);
            let elapsed = elapsed.min(PAUSE_MAX);
            self.share += (share - self.share) * elapsed.div_duration_f32(HISTORY);
            let severity = ((self.share - SHARE_MIN) / (SHARE_MAX - SHARE_MIN)).clamp(0.0, 1.0);
            self.add_due(elapsed.as_secs_f32() * severity * IDLE_RATIO_MAX);
        }
    }

    /// Records a pause, or time in which no task waited.
    pub(super) fn record_idle(&mut self, elapsed: Duration) {
        self.add_due(-elapsed.as_secs_f32());
    }

    /// Returns the pause that is due, if any.
    pub(super) fn pause(&self) -> Option<Duration> {
        Duration::try_from_secs_f32(self.due_seconds).ok().filter(|pause| *pause >= PAUSE_MIN)
    }

    fn add_due(&mut self, seconds: f32) {
        let (min, max) = (-2.0 * PAUSE_MIN.as_secs_f32(), PAUSE_MAX.as_secs_f32());
        self.due_seconds = (self.due_seconds + seconds).clamp(min, max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP: Duration = Duration::from_micros(500);

    /// Returns the pauses in 1,000 ms of work, of which the reactor ran for `percent`. The timer is
    /// always late.
    fn paused_ms(preemption: &mut Preemption, percent: u32) -> u128 {
        let pauses = (0..2_000).filter_map(|_| {
            preemption.record_busy(STEP, STEP * percent / 100);
            let pause = preemption.pause()? + PAUSE_MIN;
            preemption.record_idle(pause);
            Some(pause)
        });
        pauses.sum::<Duration>().as_millis()
    }

    #[test]
    fn reactor_idles_only_while_it_is_preempted_and_at_most_two_thirds_of_the_time() {
        let mut preemption = Preemption::default();
        assert_eq!([100, 90].map(|percent| paused_ms(&mut preemption, percent)), [0, 0]);
        assert!((600..900).contains(&paused_ms(&mut preemption, 75)));
        assert!((1_900..=2_005).contains(&paused_ms(&mut preemption, 10)));
        assert!(paused_ms(&mut preemption, 100) < 400);
        assert_eq!(paused_ms(&mut preemption, 100), 0);
    }

    #[test]
    fn reactor_that_is_mostly_idle_does_not_pause() {
        let mut preemption = Preemption::default();
        for _ in 0..2_000 {
            preemption.record_busy(STEP, Duration::ZERO);
            assert_eq!(preemption.pause(), None);
            preemption.record_idle(4 * STEP);
        }
    }

    #[test]
    fn one_long_suspension_causes_no_pause() {
        let mut preemption = Preemption::default();
        preemption.record_busy(Duration::from_secs(60), Duration::ZERO);
        assert_eq!(preemption.pause(), None);
    }
}
