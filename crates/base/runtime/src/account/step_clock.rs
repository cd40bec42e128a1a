//! Measures the CPU time of a reactor's steps.
//!
//! The monotonic clock is cheap, but also counts the time in which the kernel ran another thread.
//! The thread's CPU clock corrects that. Reading it takes a system call, at which the kernel often
//! switches threads, so it is read often only while the shares of keyspaces depend on it.

use std::time::{Duration, Instant};

use rustix::time::{ClockId, Timespec, clock_gettime};

/// Shortest interval between two readings of the CPU clock while keyspaces share the reactor.
const SHARED_INTERVAL: Duration = Duration::from_micros(250);
/// It is then also read after each step of this length.
const SHARED_CHECKED_STEP_MIN: Duration = Duration::from_micros(50);
/// The interval otherwise.
const SOLE_INTERVAL: Duration = Duration::from_millis(50);

/// The clock of one reactor.
pub(super) struct StepClock {
    started: Instant,
    step_began: Instant,
    /// The [`tick`] in which it began.
    step_tick: Timespec,
    /// The last reading of the CPU clock, and when it was taken.
    reading: (Duration, Instant),
    /// The time of the charged steps since then, unless the reactor is shared.
    unchecked: Duration,
    /// The time by which earlier steps have exceeded the CPU time. Later ones are shortened by it.
    excess: Duration,
}

impl StepClock {
    pub(super) fn start() -> Self {
        let (now, zero) = (Instant::now(), Duration::ZERO);
        let reading = (thread_cpu_time(), now);
        Self {
            started: now,
            step_began: now,
            step_tick: tick(),
            reading,
            unchecked: zero,
            excess: zero,
        }
    }

    /// Returns the time from the start of the clock to that of the step in progress.
    pub(super) fn uptime(&self) -> Duration {
        self.step_began - self.started
    }

    /// Returns the time since the step in progress began.
    pub(super) fn elapsed(&self) -> Duration {
        self.step_began.elapsed()
    }

    /// Whether the step in progress may have lasted for more than a tick of the kernel. This costs
    /// a fraction of [`Self::elapsed`].
    pub(super) fn has_ticked(&self) -> bool {
        tick() != self.step_tick
    }

    /// Ends a step that is not charged to any account.
    pub(super) fn skip_step(&mut self, is_shared: bool) {
        if is_shared {
            self.end_shared_step();
        } else {
            self.restart();
        }
    }

    /// Ends a step while keyspaces share the reactor, and returns its CPU time.
    pub(super) fn end_shared_step(&mut self) -> Duration {
        let (now, step) = self.restart();
        let since_reading = now - self.reading.1;
        if step >= SHARED_CHECKED_STEP_MIN {
            // The earlier steps since the last reading were too short to contain a preemption.
            step.min(self.read(now).saturating_sub(since_reading.saturating_sub(step)))
        } else if since_reading >= SHARED_INTERVAL {
            step.min(self.read(now))
        } else {
            step
        }
    }

    /// Does the same on a reactor that is not shared. A long step that would use up the `credit` of
    /// its account is checked at once, so that a preemption makes no task wait.
    pub(super) fn end_sole_step(&mut self, credit: Duration) -> Duration {
        let (now, step) = self.restart();
        self.unchecked += step;
        if now - self.reading.1 >= SOLE_INTERVAL || step >= credit.max(SHARED_INTERVAL) {
            let (charged, cpu) = (self.unchecked, self.read(now));
            self.excess += charged.saturating_sub(cpu);
        }
        let refund = self.excess.min(step);
        self.excess -= refund;
        step - refund
    }

    /// Returns the time at which the next step begins, and the duration of the last one.
    fn restart(&mut self) -> (Instant, Duration) {
        let now = Instant::now();
        self.step_tick = tick();
        (now, now - std::mem::replace(&mut self.step_began, now))
    }

    /// Returns the CPU time since the last reading.
    fn read(&mut self, now: Instant) -> Duration {
        let (before, _) = std::mem::replace(&mut self.reading, (thread_cpu_time(), now));
        self.unchecked = Duration::ZERO;
        self.reading.0.saturating_sub(before)
    }
}

/// Returns the CPU time that the calling thread has used. Cost: a system call.
pub fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}

/// Returns the time of the kernel's last tick, of which there is one every 1 to 10 ms.
#[cfg(target_os = "linux")]
fn tick() -> Timespec {
    clock_gettime(ClockId::MonotonicCoarse)
}

#[cfg(not(target_os = "linux"))]
fn tick() -> Timespec {
    clock_gettime(ClockId::Monotonic)
}
