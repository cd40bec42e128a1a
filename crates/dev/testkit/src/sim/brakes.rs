//! Controls that slow down or stop a machine: a paused process, a slow disk, a disk that hangs.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use holdfast_env::sim::{SimEntropy, SimTime};
use parking_lot::Mutex;

#[derive(Debug, Default)]
struct State {
    is_paused: bool,
    /// No disk operation ends before this moment of true time.
    stands_until: Duration,
    /// Factor by which disk operations take longer; 0 means 1.
    slowness: u32,
    waiting: Vec<Waker>,
    held_up: u64,
}

/// The brakes of one machine: they pause its process, and slow down or stop its disk.
///
/// A paused process neither reads nor writes its connections, and none of its disk operations ends.
/// Together with clocks that leap when the process continues
/// ([`pause`](holdfast_env::sim::SimClock::pause)), that is all it can notice of a pause.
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
        state.stands_until = state.stands_until.max(self.time.elapsed() + duration);
    }

    /// Lets a paused process continue.
    pub(super) fn resume(&self) {
        let mut state = self.state.lock();
        state.is_paused = false;
        state.waiting.drain(..).for_each(Waker::wake);
    }

    /// Lets no disk operation end for `duration`.
    pub(super) fn hang(&self, duration: Duration) {
        let mut state = self.state.lock();
        state.stands_until = state.stands_until.max(self.time.elapsed() + duration);
    }

    /// Ends a hang for later operations; no process may be running.
    pub(super) fn release_disk(&self) {
        self.state.lock().stands_until = Duration::ZERO;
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
        !state.is_paused && (state.slowness > 1 || state.stands_until > self.time.elapsed())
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
        let stands = state.stands_until.saturating_sub(self.time.elapsed());
        state.held_up += u64::from(!stands.is_zero() || state.slowness > 1);
        stands + drawn * state.slowness.max(1)
    }
}
