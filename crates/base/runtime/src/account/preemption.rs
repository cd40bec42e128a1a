//! Detects that a reactor lacks a core of its own, and decides for how long it then idles.
//!
//! The kernel runs a thread that wakes up at once, but makes one that is always busy wait for the
//! other busy threads. So on a host with too few cores, one busy keyspace delays each step of the
//! others by several time slices, however the reactor orders its tasks. To prevent that, the busy
//! keyspaces leave half of the reactor's time unused.

use std::time::Duration;

/// Busy time after which the reactor may idle. Timers are no more precise than this.
const BUSY_MIN: Duration = Duration::from_millis(1);
/// Longest pause, and the most that one measurement counts.
const PAUSE_MAX: Duration = Duration::from_millis(10);
/// Busy time over which the preempted share is averaged.
const HISTORY: Duration = Duration::from_millis(100);
/// The preempted share from which the reactor idles, and that at which it does so half of the time.
/// Other threads of the node cause some preemption on any host.
const SHARE_MIN: f32 = 0.15;
const SHARE_MAX: f32 = 0.35;

/// The measurements of one reactor.
#[derive(Debug, Default)]
pub(super) struct Preemption {
    /// The recent share of its busy time in which the kernel ran other threads.
    share: f32,
    /// The busy time since the last pause.
    busy: Duration,
}

impl Preemption {
    /// Records that the reactor had work for `elapsed`, in which it got `cpu` of CPU time.
    pub(super) fn record(&mut self, elapsed: Duration, cpu: Duration) {
        if !elapsed.is_zero() {
            let share = elapsed.saturating_sub(cpu).div_duration_f32(elapsed);
            let elapsed = elapsed.min(PAUSE_MAX);
            self.share += (share - self.share) * elapsed.div_duration_f32(HISTORY);
            self.busy = (self.busy + elapsed).min(PAUSE_MAX);
        }
    }

    /// Returns the pause that is due, if any. It is never longer than the busy time before it.
    pub(super) fn take_pause(&mut self) -> Option<Duration> {
        let factor = ((self.share - SHARE_MIN) / (SHARE_MAX - SHARE_MIN)).clamp(0.0, 1.0);
        let pause = self.busy.mul_f32(factor);
        (pause >= BUSY_MIN).then(|| {
            self.busy = Duration::ZERO;
            pause
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the pauses in 1,000 ms of work, of which the reactor ran for `percent`.
    fn paused_ms(preemption: &mut Preemption, percent: u32) -> u128 {
        let step = Duration::from_micros(500);
        let pauses = (0..2_000).filter_map(|_| {
            preemption.record(step, step * percent / 100);
            preemption.take_pause()
        });
        pauses.sum::<Duration>().as_millis()
    }

    #[test]
    fn reactor_idles_only_while_it_is_preempted_and_at_most_half_of_the_time() {
        let mut preemption = Preemption::default();
        assert_eq!([100, 90].map(|percent| paused_ms(&mut preemption, percent)), [0, 0]);
        assert!((350..650).contains(&paused_ms(&mut preemption, 75)));
        assert!((950..=1_010).contains(&paused_ms(&mut preemption, 10)));
        assert!(paused_ms(&mut preemption, 100) < 200);
        assert_eq!(paused_ms(&mut preemption, 100), 0);
    }

    #[test]
    fn one_long_suspension_causes_no_pause() {
        let mut preemption = Preemption::default();
        preemption.record(Duration::from_secs(60), Duration::ZERO);
        assert_eq!(preemption.take_pause(), None);
    }
}
