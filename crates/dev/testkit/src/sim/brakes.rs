//! The *brakes* of a simulated machine, with which faults pause its process, slow down its disk, or
//! make its disk hang. The machine's network and disk operations all pass through them.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use holdfast_env::sim::{SimEntropy, SimTime};
use parking_lot::Mutex;

#[derive(Debug, Default)]
struct State {
    is_paused: bool,
    /// No disk operation completes before this simulated time.
    blocked_until: Duration,
    /// Factor by which disk operations take longer; 0 means 1.
    slowness: u32,
    waiting: Vec<Waker>,
    held_up: u64,
}

/// The brakes of one machine: they pause its process, and slow down or stop its disk.
///
/// A paused process neither reads nor writes its connections, and none of its disk operations ends.
/// Its clocks also jump ahead when it resumes ([`pause`](holdfast_env::sim::SimClock::pause)). That
/// is all it can notice of a pause.
#[derive(Debug)]
pub(super) struct Brakes {
    time: Arc<SimTime>,
    // Shared between the machine's tasks and the nemesis, which never run at the same time.
    state: Mutex<State>,
}

impl Brakes {
    pub(super) fn new(time: Arc<SimTime>) -> Self {
        Self { time, state: Mutex::default() }
    }

    /// Pauses the process for `duration`; the caller must then call [`Brakes::resume`].
    pub(super) fn pause(&self, duration: Duration) {
        let mut state = self.state.lock();
        state.is_paused = true;
        state.blocked_until = state.blocked_until.max(self.time.elapsed() + duration);
    }

    /// Lets a paused process continue.
    pub(super) fn resume(&self) {
        let mut state = self.state.lock();
        state.is_paused = false;
        state.waiting.drain(..).for_each(Waker::wake);
    }

    /// Blocks all disk operations for `duration`.
    pub(super) fn hang(&self, duration: Duration) {
        let mut state = self.state.lock();
        state.blocked_until = state.blocked_until.max(self.time.elapsed() + duration);
    }

    /// Ends a hang for later operations; no process may be running.
    pub(super) fn release_disk(&self) {
        self.state.lock().blocked_until = Duration::ZERO;
    }

    /// Makes disk operations take `factor` times longer from now on.
    pub(super) fn slow_down(&self, factor: u32) {
        self.state.lock().slowness = factor;
    }

    /// Returns how many operations the brakes have delayed.
    pub(super) fn held_up(&self) -> u64 {
        self.state.lock().held_up
    }

    /// Whether the process is paused.
    pub(super) fn is_paused(&self) -> bool {
        self.state.lock().is_paused
    }

    /// Whether the disk of a running process is slow or hangs.
    pub(super) fn is_disk_slow(&self) -> bool {
        let state = self.state.lock();
        !state.is_paused && (state.slowness > 1 || state.blocked_until > self.time.elapsed())
    }

    /// Returns `Ready` unless the process is paused.
    pub(super) fn poll(&self, context: &Context<'_>) -> Poll<()> {
        let mut state = self.state.lock();
        if !state.is_paused {
            return Poll::Ready(());
        }
        state.held_up += 1;
        if !state.waiting.iter().any(|waker| waker.will_wake(context.waker())) {
            state.waiting.push(context.waker().clone());
        }
        Poll::Pending
    }

    /// Waits until the process is not paused.
    pub(super) async fn pass(&self) {
        std::future::poll_fn(|context| self.poll(context)).await;
    }

    /// Returns the duration of a disk operation: a random time of up to `usual`, plus the delay
    /// that the brakes add.
    pub(super) fn latency(&self, random: &SimEntropy, usual: Duration) -> Duration {
        let micros = u64::try_from(usual.as_micros()).unwrap_or(u64::MAX).saturating_add(1);
        let drawn = Duration::from_micros(holdfast_env::Entropy::u64(random) % micros);
        let mut state = self.state.lock();
        let blocked = state.blocked_until.saturating_sub(self.time.elapsed());
        state.held_up += u64::from(!blocked.is_zero() || state.slowness > 1);
        blocked + drawn * state.slowness.max(1)
    }
}
