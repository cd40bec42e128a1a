//! Runs simulated clusters for the other modules.

use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_testkit::sim::{Options, Report, run_with};

/// Length of the storm in random runs.
pub const STORM: Duration = Duration::from_secs(6);
/// Number of threads that run seeds.
const THREADS: usize = 2;

#[track_caller]
pub fn assert_good(report: &Report) {
    let lines = report.trace.lines();
    let tail = &lines[lines.len().saturating_sub(60)..];
    let violation = &report.violation;
    assert_eq!(*violation, None, "seed {}, ends in {tail:#?}", report.seed);
}

/// Runs each of `seeds` with random faults, and requires that no checker finds a violation.
pub fn random_runs(seeds: RangeInclusive<u64>) {
    for_each(seeds, |seed| {
        assert_good(&run_with(seed, Options { storm: STORM, ..Options::brisk(seed) }));
    });
}

/// Calls `run` with each of `numbers`, on [`THREADS`] threads.
pub fn for_each(numbers: RangeInclusive<u64>, run: impl Fn(u64) + Sync) {
    let next = AtomicU64::new(*numbers.start());
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| {
                loop {
                    let number = next.fetch_add(1, Ordering::Relaxed);
                    if !numbers.contains(&number) {
                        return;
                    }
                    run(number);
                }
            });
        }
    });
}
