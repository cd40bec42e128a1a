//! The schedule of keep-alive pings. All streams to other nodes tick at the same moments, so that a
//! thread wakes up once for all its peers.

use std::time::Duration;

use holdfast_runtime::{BoxFuture, Deadline, sleep};

/// Ticks at a fixed period. Copies tick at the same moments.
#[derive(Clone, Copy, Debug)]
pub(super) struct AlignedTicker {
    period: Duration,
    /// A tick in the distant future, from which the others are counted.
    anchor: Deadline,
}

impl AlignedTicker {
    pub(super) fn new(period: Duration) -> Self {
        Self { period, anchor: Deadline::after(Duration::MAX) }
    }

    /// Returns a cadence whose ticks coincide with these if `period` is a multiple of this period.
    pub(super) fn every(self, period: Duration) -> Self {
        Self { period, ..self }
    }

    /// Waits for the next tick.
    pub(super) fn tick(self) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let rest = self.anchor.remaining().as_nanos() % self.period.as_nanos();
            let rest = u64::try_from(rest).ok().filter(|nanos| *nanos > 0);
            sleep(rest.map_or(self.period, Duration::from_nanos)).await;
        })
    }
}
