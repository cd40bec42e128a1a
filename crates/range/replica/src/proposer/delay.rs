//! Slows writers down to the speed of flushes and compactions, before those force a write stall.
//!
//! The delay is proportional to a command's size, so small writes pass beside a bulk load. It grows
//! exponentially with the *overload*, the lag of the engine. So it finds the speed of a fast disk
//! as of a slow one, and a compaction that takes minutes needs only a few more steps of overload
//! than one that takes seconds.
//!
//! A command waits for at most half of its time. If that is only a third of its delay, it is
//! admitted with a probability of a third. Short deadlines thus gain a writer no throughput.

use std::time::Duration;

use holdfast_env::Entropy;
use holdfast_kv::{Command, Operation};
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::{Deadline, sleep};

use super::backpressure::OVERLOAD_MILLI;
use super::{Proposer, WriteStall, adds_data, operations};
use crate::error::ProposeError;

/// The delay for each byte of a command at the smallest overload: 100 MB/s for each writer.
const BYTE_DELAY_MIN: Duration = Duration::from_nanos(10);
/// The overload by which the delay doubles. It reaches a millisecond for each byte.
const DOUBLING_MILLI: u32 = 60;
/// Longest delay of a step of a transaction across ranges, which holds keys in the other ranges.
const STEP_DELAY_MAX: Duration = Duration::from_millis(10);
/// Interval at which a delayed command checks whether the engine has caught up.
const RESAMPLE_INTERVAL: Duration = Duration::from_millis(50);

impl Proposer {
    /// Whether `command` has to wait in [`Self::slow_down`] before it is submitted.
    pub(crate) fn must_slow_down(&self, command: &Command) -> bool {
        matches!(self.backpressure.check(), Ok(1..)) && adds_data(command)
    }

    /// Waits for the delay of `command`, which changes with the overload, or until this replica no
    /// longer leads.
    pub(crate) async fn slow_down(
        &self,
        command: &Command,
        deadline: Deadline,
        entropy: &dyn Entropy,
    ) -> Result<(), ProposeError> {
        holdfast_env::sometimes!(WRITE_SLOWED);
        let (bytes, time) = (command.weight() as u64, deadline.remaining());
        let _permit = self.acquire(&self.delayed_budget, bytes)?;
        let _wait = stages::wait(Stage::Admission);
        let is_step = matches!(
            operations(command).next(),
            Some(Operation::Prepare(_) | Operation::Decide(_))
        );
        let delay_max = if is_step { STEP_DELAY_MAX } else { Duration::MAX };
        let mut wait = delay(self.backpressure.check()?, bytes).min(delay_max);
        let mut waited = Duration::ZERO;
        while waited < wait && self.leadership.is_leader() {
            if waited >= time / 2 {
                let is_admitted = u128::from(entropy.u64()) % wait.as_nanos() < waited.as_nanos();
                return if is_admitted { Ok(()) } else { Err(WriteStall::CompactionDebt.into()) };
            }
            sleep((wait.min(time / 2) - waited).min(RESAMPLE_INTERVAL)).await;
            waited = time.saturating_sub(deadline.remaining());
            if waited < wait {
                wait = delay(self.backpressure.resample()?, bytes).min(delay_max);
            }
        }
        Ok(())
    }
}

/// Returns the delay of a command of `bytes` at this overload.
fn delay(overload_milli: u32, bytes: u64) -> Duration {
    if overload_milli == 0 {
        return Duration::ZERO;
    }
    let milli = overload_milli.min(OVERLOAD_MILLI);
    let (doublings, rest) = (milli / DOUBLING_MILLI, milli % DOUBLING_MILLI);
    let per_byte = BYTE_DELAY_MIN * (1 << doublings) * (DOUBLING_MILLI + rest) / DOUBLING_MILLI;
    per_byte.saturating_mul(u32::try_from(bytes).unwrap_or(u32::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_grows_without_a_cliff() {
        let delays: Vec<_> = (0..=1_000).step_by(50).map(|milli| delay(milli, 1_000)).collect();
        assert_eq!(delays[0], Duration::ZERO);
        let is_even = |pair: &[Duration]| pair[0] < pair[1] && pair[1] <= 2 * pair[0];
        assert!(delays[1..].windows(2).all(is_even), "{delays:?}");
    }
}
