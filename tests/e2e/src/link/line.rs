//! The limited bandwidth between a directed pair of nodes, shared by all its connections.

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::{Instant, sleep_until};

/// Waits shorter than this are added to the next one, and excess is deducted from it, because
/// timers are no more precise.
const SHORTEST: Duration = Duration::from_millis(2);

/// A line that carries one piece at a time.
///
/// A connection with another piece to send queues behind those that are already waiting. So
/// connections with much and with little to send get equal turns, as with fair queuing in a router.
#[derive(Debug, Default)]
pub(super) struct Line {
    /// The time at which all pieces accepted so far have been carried. Locked while a piece is
    /// carried.
    free_at: Mutex<Option<Instant>>,
}

impl Line {
    /// Waits until `length` bytes have been carried, at `rate` bytes per second.
    pub(super) async fn carry(&self, length: usize, rate: u32) {
        let mut free_at = self.free_at.lock().await;
        let takes = Duration::from_secs(1).mul_f64(length as f64 / f64::from(rate.max(1)));
        let now = Instant::now();
        let begins = free_at.map_or(now, |at| at.max(now - SHORTEST));
        let ends = begins + takes;
        *free_at = Some(ends);
        if ends > now + SHORTEST {
            sleep_until(ends).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: u32 = 1_000_000;
    const PIECE: usize = 10_000;

    #[tokio::test(start_paused = true)]
    async fn connections_share_what_a_line_carries() {
        let (line, begun) = (Line::default(), Instant::now());
        let large = async {
            for _ in 0..100 {
                line.carry(PIECE, RATE).await;
            }
            begun.elapsed()
        };
        let small = async {
            for _ in 0..10 {
                line.carry(PIECE, RATE).await;
            }
            begun.elapsed()
        };
        let (large, small) = tokio::join!(large, small);
        let near = |took: Duration, millis: u64| took.as_millis().abs_diff(millis.into()) <= 20;
        assert!(near(large, 1_100), "{large:?}");
        assert!(near(small, 200), "{small:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn small_pieces_are_as_quick_as_large_ones() {
        let (line, begun) = (Line::default(), Instant::now());
        for _ in 0..10_000 {
            line.carry(100, RATE).await;
        }
        let took = begun.elapsed();
        assert!(took.as_millis().abs_diff(1_000) <= 20, "{took:?}");
    }
}
