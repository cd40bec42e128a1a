//! `holdfastd` with a clock that runs wrong, for tests that start it instead of `holdfastd`.
//!
//! With `WRONG_CLOCK=900,-60000` in the environment, 900 milliseconds pass on this clock in 1000
//! real ones, and the wall clock was a minute slow at the start. Timers stay right, as in the
//! simulation: a node's conclusions depend on its clock, and timers only decide when it looks.
//!
//! If `FRAGILE` names a file, the clock can also panic: on behalf of a request while the file
//! contains `request`, and of anything else while it contains `node`. The file is then deleted.
#![allow(clippy::disallowed_methods, clippy::print_stderr)]

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use holdfast_env::Clock;
use holdfast_env::real::RealClock;
use holdfast_runtime::request::survivable;

/// The machine's clocks, distorted.
#[derive(Debug)]
struct WrongClock {
    rate_permille: u32,
    /// The right monotonic clock at the start, and what this wall clock showed then.
    start: Duration,
    wall_at_start: Duration,
    /// The file that triggers a panic.
    trigger: Option<PathBuf>,
}

impl WrongClock {
    fn of(text: &str) -> anyhow::Result<Self> {
        let (rate, ahead) = text.split_once(',').context("a rate and an offset")?;
        let (rate_permille, ahead_ms): (u32, i64) = (rate.parse()?, ahead.parse()?);
        let by = Duration::from_millis(ahead_ms.unsigned_abs());
        let wall = RealClock.wall();
        let wall_at_start = if ahead_ms < 0 { wall.saturating_sub(by) } else { wall + by };
        let trigger = std::env::var_os("FRAGILE").map(PathBuf::from);
        Ok(Self { rate_permille, start: RealClock.monotonic(), wall_at_start, trigger })
    }

    /// Returns the time since the start, by this clock.
    fn passed(&self) -> Duration {
        if let Some(file) = &self.trigger {
            let caller = if survivable().is_some() { "request" } else { "node" };
            let is_due = std::fs::read_to_string(file).is_ok_and(|wanted| wanted == caller);
            if is_due && std::fs::remove_file(file).is_ok() {
                panic!("the clock breaks on behalf of a {caller}");
            }
        }
        RealClock.monotonic().saturating_sub(self.start) * self.rate_permille / 1_000
    }
}

impl Clock for WrongClock {
    fn monotonic(&self) -> Duration {
        self.start + self.passed()
    }

    fn wall(&self) -> Duration {
        self.wall_at_start + self.passed()
    }
}

fn main() -> ExitCode {
    let wanted = std::env::var("WRONG_CLOCK").unwrap_or_else(|_| "1000,0".to_owned());
    match WrongClock::of(&wanted) {
        Ok(clock) => holdfast_server::run(Arc::new(clock)),
        Err(error) => {
            eprintln!("WRONG_CLOCK={wanted}: {error:#}");
            ExitCode::from(2)
        }
    }
}
