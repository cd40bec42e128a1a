//! The congestion window of a stream to a peer: the limit on its bytes in flight.
//!
//! The buffers between two nodes hold megabytes. On a slow link, full buffers delay every later
//! message by seconds. So the sender counts the bytes it sends, and the receiver acknowledges the
//! count that has arrived. The sender compares each acknowledgement's round trip with the fastest
//! one. The window shrinks if the difference exceeds [`QUEUED_MAX`], and grows if it is small.
//! Everything beyond the window waits at the sender, which serves its Raft groups round-robin. It
//! sends batches of messages as *frames*, and splits a large message into *pieces*.
//!
//! Example: the fastest round trip took 20 ms, and one now takes 320 ms. Bytes have been queued for
//! 300 ms, so the window shrinks by a quarter.

use std::collections::VecDeque;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::task::AtomicWaker;
use holdfast_env::Clock;
use holdfast_env::lock::Mutex;
use holdfast_runtime::account::is_reactor_shared;

use super::outbox::FRAME_BYTES;

/// Longest time that bytes may wait in the buffers between two nodes, besides the transit time.
const QUEUED_MAX: Duration = Duration::from_millis(250);
/// The same while keyspaces share the reactor, unless the transit takes longer. The bytes of one
/// keyspace would otherwise delay all others by [`QUEUED_MAX`].
const SHARED_QUEUED_MAX: Duration = Duration::from_millis(4);
/// Time after which a window that was not full shrinks, if keyspaces share the reactor.
const UNUSED_MAX: Duration = Duration::from_millis(100);
/// Bytes that may be in flight on any link.
const WINDOW_BYTES_MIN: u64 = 256 * 1024;
/// Maximum number of bytes in flight: as many as the stream's HTTP/2 window.
const WINDOW_BYTES_MAX: u64 = 4 * 1024 * 1024;
/// Bytes after which the next acknowledgement is requested.
const ACK_INTERVAL_BYTES: u64 = 64 * 1024;
/// Maximum number of acknowledgements that are outstanding at once.
pub(super) const PENDING_ACKS_MAX: usize = (WINDOW_BYTES_MAX / ACK_INTERVAL_BYTES) as usize + 1;
/// Frames that fill a window. Other ranges can send between any two of them.
const FRAMES_PER_WINDOW: u64 = 4;

/// The window of one stream, shared by its sending half and the reader of its responses.
pub(super) struct CongestionWindow {
    clock: Arc<dyn Clock>,
    // The two halves are different tasks; held for a few additions.
    state: Mutex<WindowState>,
    waker: AtomicWaker,
}

impl std::fmt::Debug for CongestionWindow {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Window").field("state", &*self.state.lock()).finish_non_exhaustive()
    }
}

impl CongestionWindow {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { clock, state: Mutex::new(WindowState::default()), waker: AtomicWaker::new() }
    }

    /// Records whether the peer acknowledges counts and reads pieces. Nothing may be sent until
    /// then.
    pub(super) fn set_acknowledging(&self, is_acknowledging: bool) {
        self.state.lock().is_acknowledging = Some(is_acknowledging);
        self.waker.wake();
    }

    /// Waits until the window allows another frame.
    pub(super) fn poll_capacity(&self, context: &mut Context<'_>) -> Poll<()> {
        if self.state.lock().has_capacity() {
            return Poll::Ready(());
        }
        self.waker.register(context.waker());
        // An acknowledgement may have come between the check and the registration.
        if self.state.lock().has_capacity() { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Returns the size limit of one frame, small enough that no range waits long for another.
    pub(super) fn frame_bytes(&self) -> usize {
        self.state.lock().frame_bytes()
    }

    /// Whether the peer reads pieces, and a message of `bytes` needs them.
    pub(super) fn needs_pieces(&self, bytes: usize) -> bool {
        let state = self.state.lock();
        let piece = state.frame_bytes();
        // A message slightly larger than a frame is not worth another copy.
        state.is_acknowledging == Some(true) && bytes > piece + piece / 4
    }

    /// Records that a frame of `bytes` is sent now. Returns the count to be acknowledged, or 0.
    pub(super) fn sent(&self, bytes: usize) -> u64 {
        let mut state = self.state.lock();
        state.is_shared = is_reactor_shared();
        state.sent(bytes as u64, self.clock.monotonic())
    }

    /// Records that the peer has acknowledged `count`.
    pub(super) fn arrived(&self, count: u64) {
        self.state.lock().arrived(count, self.clock.monotonic());
        self.waker.wake();
    }
}

#[derive(Debug)]
struct WindowState {
    /// Whether the peer acknowledges counts; `None` until it has said so.
    is_acknowledging: Option<bool>,
    /// Whether several keyspaces use the stream's reactor.
    is_shared: bool,
    /// The size of the window.
    bytes_max: u64,
    /// The total of the bytes sent, and of those acknowledged.
    sent: u64,
    arrived: u64,
    /// Counts that are not acknowledged yet, and when they were sent.
    unacknowledged: VecDeque<(u64, Duration)>,
    /// The estimated round-trip time of an empty link.
    round_trip_min: Duration,
    /// Whether the window has blocked the sender since the last acknowledgement.
    was_full: bool,
    /// The time of the last acknowledgement that found the window full.
    full_at: Duration,
    /// The window shrinks again only after the acknowledgement of bytes sent after this count.
    shrunk_at: u64,
}

impl Default for WindowState {
    fn default() -> Self {
        Self {
            is_acknowledging: None,
            is_shared: false,
            bytes_max: WINDOW_BYTES_MIN,
            sent: 0,
            arrived: 0,
            unacknowledged: VecDeque::new(),
            round_trip_min: Duration::MAX,
            was_full: false,
            full_at: Duration::ZERO,
            shrunk_at: 0,
        }
    }
}

impl WindowState {
    fn has_capacity(&mut self) -> bool {
        let has_capacity = match self.is_acknowledging {
            None => false,
            Some(false) => true,
            Some(true) => self.sent - self.arrived < self.bytes_max,
        };
        self.was_full |= !has_capacity;
        has_capacity
    }

    fn frame_bytes(&self) -> usize {
        match self.is_acknowledging {
            Some(true) => usize::try_from(self.bytes_max / FRAMES_PER_WINDOW)
                .unwrap_or(FRAME_BYTES)
                .min(FRAME_BYTES),
            _ => FRAME_BYTES,
        }
    }

    fn sent(&mut self, bytes: u64, now: Duration) -> u64 {
        if self.is_shared && !self.was_full && now.saturating_sub(self.full_at) > UNUSED_MAX {
            self.shrink_to_use();
        }
        self.sent += bytes;
        let last = self.unacknowledged.back().map_or(self.arrived, |(count, _)| *count);
        if self.is_acknowledging != Some(true) || self.sent - last < ACK_INTERVAL_BYTES {
            return 0;
        }
        self.unacknowledged.push_back((self.sent, now));
        self.sent
    }

    /// Shrinks the window to twice the bytes in flight. One burst would otherwise fill it at once,
    /// and all other keyspaces would wait until it has drained. A long link keeps more, since it
    /// would need several round trips to grow again.
    fn shrink_to_use(&mut self) {
        let length =
            self.round_trip_min.min(QUEUED_MAX).as_micros() / SHARED_QUEUED_MAX.as_micros();
        let floor = WINDOW_BYTES_MIN * (length as u64).max(1);
        self.bytes_max = self.bytes_max.min(floor.max(2 * (self.sent - self.arrived)));
    }

    fn arrived(&mut self, count: u64, now: Duration) {
        let mut round_trip = None;
        while let Some((_, at)) =
            self.unacknowledged.front().filter(|(unacknowledged, _)| *unacknowledged <= count)
        {
            round_trip = Some(now.saturating_sub(*at));
            self.unacknowledged.pop_front();
        }
        let Some(round_trip) = round_trip else { return };
        let acknowledged = count.min(self.sent).saturating_sub(self.arrived);
        self.arrived += acknowledged;
        self.round_trip_min = self.round_trip_min.min(round_trip);
        let queued = round_trip - self.round_trip_min;
        let queued_max = match self.is_shared {
            true => self.round_trip_min.clamp(SHARED_QUEUED_MAX, QUEUED_MAX),
            false => QUEUED_MAX,
        };
        // Even a link that is never full shows whether a whole window would get through in time.
        let windows = u32::try_from(self.bytes_max / acknowledged.max(1)).unwrap_or(u32::MAX);
        let is_quick = round_trip.saturating_mul(windows) < queued_max / 2;
        if self.bytes_max == WINDOW_BYTES_MIN && queued >= queued_max / 2 {
            // A smaller window was no quicker: the transit time has grown, or the ends are busy.
            self.round_trip_min += queued / 8;
        } else if queued > queued_max {
            if count > self.shrunk_at {
                self.bytes_max = (self.bytes_max / 4 * 3).max(WINDOW_BYTES_MIN);
                self.shrunk_at = self.sent;
            }
        } else if is_quick || self.was_full && queued < queued_max / 2 {
            self.bytes_max = (self.bytes_max + acknowledged).min(WINDOW_BYTES_MAX);
        }
        if std::mem::take(&mut self.was_full) {
            self.full_at = now;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends as much as the window allows for a minute over a link that carries `rate` bytes a
    /// second, with a round trip of `way`. Returns the longest time that a byte waited in the
    /// second half of that minute, and the bytes sent in it.
    fn minute(rate: u64, way: Duration, is_shared: bool) -> (Duration, u64) {
        let mut state =
            WindowState { is_acknowledging: Some(true), is_shared, ..WindowState::default() };
        let step = Duration::from_millis(1);
        let (mut now, mut free_at) = (Duration::ZERO, Duration::ZERO);
        let mut is_acknowledging = VecDeque::new();
        let (mut waited, mut carried) = (Duration::ZERO, 0);
        while now < Duration::from_secs(60) {
            while let Some((_, count)) = is_acknowledging.front().filter(|(at, _)| *at <= now) {
                state.arrived(*count, now);
                is_acknowledging.pop_front();
            }
            while state.has_capacity() {
                let bytes = state.frame_bytes() as u64;
                let count = state.sent(bytes, now);
                if now > Duration::from_secs(30) {
                    waited = waited.max(free_at.saturating_sub(now));
                    carried += bytes;
                }
                free_at = free_at.max(now) + Duration::from_micros(bytes * 1_000_000 / rate);
                if count > 0 {
                    is_acknowledging.push_back((free_at + way, count));
                }
            }
            now += step;
        }
        (waited, carried)
    }

    #[test]
    fn a_slow_link_is_used_and_its_buffers_stay_short() {
        for way_ms in [1, 100, 400] {
            let (waited, carried) = minute(1_000_000, Duration::from_millis(way_ms), false);
            assert!(waited < 3 * QUEUED_MAX, "{way_ms} ms: {waited:?}");
            assert!(carried > 24_000_000, "{way_ms} ms: {carried} of 30,000,000 bytes");
        }
    }

    #[test]
    fn link_that_keyspaces_share_is_used_and_delays_them_little() {
        for way_ms in [1, 20] {
            let (waited, carried) = minute(50_000_000, Duration::from_millis(way_ms), true);
            assert!(waited < Duration::from_millis(10 + 2 * way_ms), "{way_ms} ms: {waited:?}");
            assert!(carried > 1_400_000_000, "{way_ms} ms: {carried} of 1,500,000,000 bytes");
        }
    }

    #[test]
    fn a_fast_link_gets_the_whole_window() {
        let (_, carried) = minute(1_000_000_000, Duration::from_millis(100), false);
        assert!(carried > 30 * 9 * WINDOW_BYTES_MAX, "{carried}");
    }

    #[test]
    fn a_quick_link_carries_large_frames_though_it_is_never_full() {
        let mut state = WindowState { is_acknowledging: Some(true), ..WindowState::default() };
        for i in 0..100 {
            let now = Duration::from_secs(i);
            let count = state.sent(ACK_INTERVAL_BYTES, now);
            state.arrived(count, now + Duration::from_millis(1));
        }
        assert_eq!(state.frame_bytes(), FRAME_BYTES);
    }

    #[test]
    fn burst_after_a_pause_begins_with_the_smallest_window_only_on_a_short_shared_link() {
        let burst = |round_trip_ms, is_shared| {
            let mut state = WindowState {
                is_acknowledging: Some(true),
                is_shared,
                bytes_max: WINDOW_BYTES_MAX,
                round_trip_min: Duration::from_millis(round_trip_ms),
                ..WindowState::default()
            };
            while state.has_capacity() {
                state.sent(ACK_INTERVAL_BYTES, Duration::from_secs(100));
            }
            state.sent - state.arrived
        };
        assert_eq!([burst(1, false), burst(100, true)], [WINDOW_BYTES_MAX; 2]);
        assert_eq!([burst(1, true), burst(20, true)], [WINDOW_BYTES_MIN, 5 * WINDOW_BYTES_MIN]);
    }

    #[test]
    fn ends_that_are_busy_leave_a_quick_link_its_window() {
        assert_eq!(window_after_slowdown(300, false), WINDOW_BYTES_MAX);
        assert_eq!(window_after_slowdown(30, true), WINDOW_BYTES_MAX);
    }

    /// Returns the window of a full link whose round trip has grown from 1 ms to `slow_ms`.
    fn window_after_slowdown(slow_ms: u64, is_shared: bool) -> u64 {
        let mut state =
            WindowState { is_acknowledging: Some(true), is_shared, ..WindowState::default() };
        let mut now = Duration::ZERO;
        for took_ms in std::iter::once(1).chain(std::iter::repeat_n(slow_ms, 200)) {
            let mut count = 0;
            while state.has_capacity() {
                count = state.sent(state.frame_bytes() as u64, now);
            }
            now += Duration::from_millis(took_ms);
            state.arrived(count, now);
        }
        state.bytes_max
    }

    #[test]
    fn a_peer_that_answers_nothing_has_all_the_room() {
        let mut state = WindowState::default();
        assert!(!state.has_capacity(), "nothing is known of it");
        state.is_acknowledging = Some(false);
        assert_eq!(state.sent(WINDOW_BYTES_MAX, Duration::ZERO), 0);
        assert!(state.has_capacity());
    }
}
