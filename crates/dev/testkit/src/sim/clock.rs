//! The clock of a simulated machine. It derives its possibly faulty readings from *true time*, the
//! simulation's global time.

use std::sync::Arc;
use std::time::Duration;

use holdfast_env::Clock;
use holdfast_env::sim::{SimClock, SimTime};
use holdfast_runtime::Handle;

/// A clock that updates true time whenever it is read, so that time also advances within a tick.
#[derive(Clone, Debug)]
pub(super) struct HostClock {
    pub(super) time: Arc<SimTime>,
    pub(super) clock: Arc<SimClock>,
}

impl HostClock {
    fn catch_up(&self) {
        // Outside a runtime, for example while a crashed host is dropped, there is no time to read.
        if Handle::try_current().is_ok()
            && let Some(elapsed) = turmoil::sim_elapsed()
        {
            self.time.advance_to(elapsed);
        }
    }
}

impl Clock for HostClock {
    fn monotonic(&self) -> Duration {
        self.catch_up();
        self.clock.monotonic()
    }

    fn wall(&self) -> Duration {
        self.catch_up();
        self.clock.wall()
    }
}
