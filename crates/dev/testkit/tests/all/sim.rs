//! Short simulations of whole clusters in one thread.

use std::time::Duration;

use holdfast_testkit::sim::{FaultKind, Options, Report, run_with};

fn run(seed: u64, options: Options) -> Report {
    let report = run_with(seed, options);
    assert_eq!(report.violation, None, "seed {seed}");
    report
}

#[test]
fn calm_cluster_serves_every_kind_of_work_and_every_checker_has_something_to_judge() {
    let report = run(1, Options::calm(1));
    assert_eq!(report.outcomes.unknown, 0, "nothing was in the way");
    for (name, verdict) in &report.verdicts.verdicts {
        assert!(verdict.as_ref().is_ok_and(|facts| *facts > 0), "{name}: {verdict:?}");
    }
}

#[test]
fn cluster_goes_on_after_its_leader_is_killed() {
    let faults = vec![FaultKind::KillLeader];
    let storm = Duration::from_secs(12);
    let calm_max = Duration::from_secs(1);
    let report = run(2, Options { faults, storm, calm_max, ..Options::calm(2) });
    assert!(report.faults.contains(&FaultKind::KillLeader), "no leader was killed");
}
