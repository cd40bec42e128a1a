//! The reported health agrees with actual reads and writes under lasting faults.

use std::collections::BTreeSet;

use holdfast_health::Availability::{DiskFull, NoQuorum, Writable};
use holdfast_testkit::sim::run_health;

#[test]
fn reported_health_is_true_once_a_fault_has_lasted_ten_seconds() {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let first = number("HEALTH_SEED").unwrap_or(1);
    let mut reported = BTreeSet::new();
    let mut violations = Vec::new();
    for seed in first..first + number("HEALTH_RUNS").unwrap_or(24) {
        match run_health(seed) {
            (Ok(found), _) => reported.extend(found),
            (Err(violation), trace) => {
                let lines = trace.lines();
                let tail = lines[lines.len().saturating_sub(25)..].join("\n");
                violations.push(format!("seed {seed}: {violation}\n{tail}"));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n\n"));
    assert!(reported.is_superset(&[Writable, DiskFull, NoQuorum].into()), "{reported:?}");
}
