//! The production implementations: the kernel's clocks, files and random bytes.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

#[cfg(all(feature = "server", target_os = "linux"))]
mod disk;

use std::time::Duration;

use rustix::time::ClockId;

use crate::{Clock, Entropy};

#[cfg(all(feature = "server", target_os = "linux"))]
pub use disk::RealDisk;

/// The clock that keeps running while the machine sleeps. With any other, a client that wakes up
/// would believe that it still holds its locks.
#[cfg(target_os = "linux")]
const CONTINUOUS: ClockId = ClockId::Boottime;
/// Unlike on Linux, this clock counts sleep; `std::time::Instant` uses one that does not.
#[cfg(target_os = "macos")]
const CONTINUOUS: ClockId = ClockId::Monotonic;

/// CLOCK_BOOTTIME (on macOS, CLOCK_MONOTONIC) and CLOCK_REALTIME.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealClock;

fn now(id: ClockId) -> Duration {
    let time = rustix::time::clock_gettime(id);
    Duration::new(time.tv_sec.unsigned_abs(), u32::try_from(time.tv_nsec).unwrap_or(0))
}

impl Clock for RealClock {
    fn monotonic(&self) -> Duration {
        now(CONTINUOUS)
    }

    fn wall(&self) -> Duration {
        now(ClockId::Realtime)
    }
}

/// The kernel's random bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct RealEntropy;

impl Entropy for RealEntropy {
    fn fill(&self, buffer: &mut [u8]) {
        if let Err(error) = fill(buffer) {
            // Without randomness identities would collide; it is not safe to continue.
            panic!("cannot get random bytes from the kernel: {error}");
        }
    }
}

#[cfg(target_os = "linux")]
fn fill(buffer: &mut [u8]) -> rustix::io::Result<()> {
    let mut done = 0;
    while done < buffer.len() {
        let rest = buffer.get_mut(done..).unwrap_or_default();
        match rustix::rand::getrandom(rest, rustix::rand::GetRandomFlags::empty()) {
            Ok(n) => done += n,
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}

#[cfg(target_os = "macos")]
fn fill(buffer: &mut [u8]) -> Result<(), getrandom::Error> {
    getrandom::getrandom(buffer)
}
