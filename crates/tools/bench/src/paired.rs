//! Two ways to do the same, measured in turns, because the rest of the machine changes from minute
//! to minute.

use std::time::Duration;

use anyhow::Result;

use crate::driver::Outcome;
use crate::figure::{Spread, ratio};
use crate::measured::Measured;
use crate::report::{Finding, bound};

/// Number of turns of each way.
const ROUNDS: u32 = 5;

/// The runs of a call in its usual way and in another one.
#[derive(Debug, Default)]
pub struct PairedRuns {
    /// The usual way.
    pub usual: Measured,
    /// The other way.
    pub other: Measured,
    /// Processor time of the other way as a multiple of the usual one's, by round.
    times: Vec<f64>,
}

impl PairedRuns {
    /// Measures both ways for `duration` each. The processes `pids` do the work of the usual way
    /// and of the other one; a way is called with the duration of a turn.
    ///
    /// # Errors
    /// Those of the two ways.
    pub async fn measure(
        duration: Duration,
        pids: [&[i32]; 2],
        usual: impl AsyncFn(Duration) -> Result<Outcome>,
        other: impl AsyncFn(Duration) -> Result<Outcome>,
    ) -> Result<Self> {
        let mut runs = Self::default();
        let turn = duration / ROUNDS;
        let [usual_pids, other_pids] = pids;
        for _ in 0..ROUNDS {
            let one = Measured::of(usual_pids, usual(turn)).await?;
            let another = Measured::of(other_pids, other(turn)).await?;
            runs.times.extend(ratio(another.cpu_us(), one.cpu_us()));
            runs.usual.add(one)?;
            runs.other.add(another)?;
        }
        Ok(runs)
    }

    /// Returns the processor time of the other way, called `name`, as a multiple of the usual
    /// one's. It should be at most `most`.
    pub fn finding(&self, name: &str, unit: &'static str, most: f64) -> Finding {
        finding(&format!("processor time of a {name}"), self.times.clone(), unit, most)
    }
}

/// Returns the median of `times`. Without one for each round, the figure misses its aim.
fn finding(what: &str, times: Vec<f64>, unit: &'static str, most: f64) -> Finding {
    let is_whole = times.len() == ROUNDS as usize;
    let times = Spread::of(times).filter(|_| is_whole);
    // Something that is not a number misses the aim.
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
        assert_eq!(good.keeps_aim(), Some(true));
        assert_eq!(finding(&[1.2, 1.4, 1.5, 1.35, 1.15]).keeps_aim(), Some(false));
        assert_eq!(finding(&[1.2, 1.1, 1.25, 1.15]).keeps_aim(), Some(false));
    }
}
