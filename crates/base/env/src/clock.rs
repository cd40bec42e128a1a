//! The interface to time.

use std::fmt::Debug;
use std::time::Duration;

/// Two clocks: a monotonic one for measuring durations, and the wall clock.
pub trait Clock: Send + Sync + Debug {
    /// Time since an arbitrary start; never goes back and counts the time a process is paused
    /// or the machine sleeps (CLOCK_BOOTTIME). Cost: one vDSO or system call.
    fn monotonic(&self) -> Duration;

    /// Wall time since the Unix epoch; may jump in both directions.
    fn wall(&self) -> Duration;
}
