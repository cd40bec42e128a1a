//! The outcome of a benchmark run, together with the CPU time and memory that the servers used.

use anyhow::Result;
use holdfast_local::resident_bytes;

use crate::driver::Outcome;
use crate::nodes::cpu_of;
use crate::report::Row;
use crate::suite;

/// One run, or several of the same operations.
#[derive(Clone, Debug, Default)]
pub struct Measured {
    pub outcome: Outcome,
    /// CPU time that all servers used meanwhile, in seconds.
    cpu_seconds: f64,
    /// Resident memory of the largest server at the end, in bytes.
    resident_bytes: Option<u64>,
}

impl Measured {
    /// Does `work`, and measures the servers with the process ids `pids` meanwhile.
    ///
    /// # Errors
    /// Those of `work`.
    pub async fn of(pids: &[i32], work: impl Future<Output = Result<Outcome>>) -> Result<Self> {
        let before = cpu_of(pids);
        let outcome = work.await?;
        let cpu_seconds = cpu_of(pids) - before;
        let resident_bytes = pids.iter().filter_map(|pid| resident_bytes(*pid)).max();
        Ok(Self { outcome, cpu_seconds, resident_bytes })
    }

    /// Returns fake results for tests.
    #[cfg(test)]
    pub fn fake(operations: u64, cpu_seconds: f64) -> Self {
        let outcome = Outcome { operations, ..Outcome::default() };
        Self { outcome, cpu_seconds, resident_bytes: None }
    }

    /// Adds a later run of the same operations.
    ///
    /// # Errors
    /// Those of [`Outcome::add`].
    pub fn add(&mut self, later: Self) -> Result<()> {
        self.cpu_seconds += later.cpu_seconds;
        self.resident_bytes = self.resident_bytes.max(later.resident_bytes);
        self.outcome.add(later.outcome)
    }

    /// Returns the CPU time per operation in microseconds; `None` if no operation succeeded
    /// or a server has exited.
    pub fn cpu_us(&self) -> Option<f64> {
        let is_measured = self.outcome.operations > 0 && self.cpu_seconds > 0.0;
        is_measured.then(|| self.cpu_seconds * 1e6 / self.outcome.operations as f64)
    }

    /// Returns the row of the table for these runs.
    pub fn row(&self, name: &str, ranges: u32) -> Row {
        Row {
            cpu_us: self.cpu_us(),
            resident_bytes: self.resident_bytes,
            ..suite::row(name, ranges, &self.outcome)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processor_time_is_that_of_all_runs_for_each_operation() {
        let mut sum = Measured::default();
        assert_eq!(sum.cpu_us(), None);
        sum.add(Measured::fake(1_000, 0.5)).unwrap();
        sum.add(Measured::fake(3_000, 1.5)).unwrap();
        assert_eq!(sum.row("put", 1).cpu_us, Some(500.0));
        assert_eq!(Measured::fake(1_000, -3.0).cpu_us(), None, "a server has ended");
    }
}
