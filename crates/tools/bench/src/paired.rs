//! Compares the CPU time of a variant, such as REST or TLS, with that of a baseline.
//!
//! The two run in alternating rounds, because other load on the machine changes from minute to
//! minute.
//!
//! A `Finding` is one figure of the benchmark's report, and `bound` creates one with an upper limit
//! as its target. A `Spread` is the median of the rounds with a low and a high value.

use std::time::Duration;

use anyhow::Result;

use crate::driver::Outcome;
use crate::figure::{Spread, ratio};
use crate::measured::Measured;
use crate::report::{Finding, bound};

/// Number of rounds. Each runs the baseline and then the variant.
const ROUNDS: u32 = 5;

/// The results of a workload in its baseline form and in a variant.
#[derive(Debug, Default)]
pub struct PairedRuns {
    pub baseline: Measured,
    pub variant: Measured,
    /// CPU time of the variant as a multiple of the baseline's, by round.
    times: Vec<f64>,
}

impl PairedRuns {
    /// Measures the baseline and the variant for `duration` each. `pids` has the server processes
    /// of each of them. The two functions are called with the duration of one round.
    ///
    /// # Errors
    /// A run fails.
    pub async fn measure(
        duration: Duration,
        pids: [&[i32]; 2],
        baseline: impl AsyncFn(Duration) -> Result<Outcome>,
        variant: impl AsyncFn(Duration) -> Result<Outcome>,
    ) -> Result<Self> {
        let mut runs = Self::default();
        let round = duration / ROUNDS;
        let [baseline_pids, variant_pids] = pids;
        for _ in 0..ROUNDS {
            let baseline_run = Measured::of(baseline_pids, baseline(round)).await?;
            let variant_run = Measured::of(variant_pids, variant(round)).await?;
            runs.times.extend(ratio(variant_run.cpu_us(), baseline_run.cpu_us()));
            runs.baseline.add(baseline_run)?;
            runs.variant.add(variant_run)?;
        }
        Ok(runs)
    }

    /// Returns the CPU time of the variant, called `name`, as a multiple of the baseline's. The
    /// target is at most `most`.
    pub fn finding(&self, name: &str, unit: &'static str, most: f64) -> Finding {
        finding(&format!("processor time of a {name}"), self.times.clone(), unit, most)
    }
}

/// Returns the median of `times`. If a round is missing, the figure misses its target.
fn finding(what: &str, times: Vec<f64>, unit: &'static str, most: f64) -> Finding {
    let is_whole = times.len() == ROUNDS as usize;
    let times = if is_whole { Spread::of(times) } else { None };
    // NaN misses every target.
    let median = times.map_or(f64::NAN, |times| times.median);
    let spread = times.map(|times| (times.low, times.high));
    Finding { spread, ..bound(what, median, unit, most) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_round_decides_and_none_may_be_missing() {
        let finding = |times: &[f64]| finding("put", times.to_vec(), "times", 1.3);
        let good = finding(&[1.2, 1.1, 9.0, 1.25, 1.15]);
        assert_eq!((good.value, good.spread), (1.2, Some((1.1, 9.0))));
        assert_eq!(good.meets_target(), Some(true));
        assert_eq!(finding(&[1.2, 1.4, 1.5, 1.35, 1.15]).meets_target(), Some(false));
        assert_eq!(finding(&[1.2, 1.1, 1.25, 1.15]).meets_target(), Some(false));
    }
}
