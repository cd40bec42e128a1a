//! Short forms of the campaigns: random seeds, lease schedules, rare states, and kept seeds.

use std::time::Duration;

use holdfast_testkit::sim::{FaultKind, Options, run_leases, run_with};

use crate::runs::{assert_good, for_each, random_runs};

/// Number of random runs; `make campaign` has more.
const SEEDS: u64 = 20;
/// Maximum number of runs to reach a rare state. The rarest occurs in one run of three.
const REACH_RUNS_MAX: usize = 20;
/// Number of lease schedules; `make leases` has more.
const SCHEDULES: u64 = 60;
/// Seeds that once found a bug, each with a description of it.
const KEPT: &str = include_str!("../seeds/kept.txt");

#[test]
fn random_runs_keep_every_promise() {
    random_runs(1..=SEEDS);
}

#[test]
fn every_range_has_a_leader_again_within_ten_seconds_of_any_kill() {
    let options = Options { storm: Duration::from_secs(20), ..Options::harsh(1_002) };
    assert!(options.is_patient && options.ranges >= 8, "{options:?}");
    let report = run_with(1_002, options);
    assert_good(&report);
    assert!(report.faults.len() > 1, "the next kill waits for them: {:?}", report.faults);
}

/// Runs `first` and the seeds with the same special configuration, under faults of `kind` alone,
/// until the rare state `mark` occurs.
fn reach(first: u64, kind: FaultKind, mark: &str) {
    for seed in (first..).step_by(10).take(REACH_RUNS_MAX) {
        let (faults, storm) = (vec![kind], Duration::from_secs(60));
        let calm_max = Duration::from_secs(1);
        let options =
            Options { nodes: 3, faults, storm, calm_max, overlap_max: 1, ..Options::of(seed) };
        let report = run_with(seed, options);
        assert_good(&report);
        let passed = report.marks.iter().find(|(name, _)| *name == mark);
        if report.faults.contains(&kind) && passed.is_some_and(|(_, count)| *count > 0) {
            return;
        }
    }
    panic!("{mark} was never passed under {kind}");
}

#[test]
fn half_a_write_is_cut_off_the_journal_after_a_power_cut() {
    reach(4, FaultKind::TornWrite, "torn tail recovered");
}

#[test]
fn snapshot_goes_on_where_its_transfer_broke_off() {
    reach(8, FaultKind::SnapshotCut, "snapshot resumed");
}

#[test]
fn no_lease_read_is_stale_under_wrong_clocks_pauses_and_restarts() {
    let report = run_leases(1, SCHEDULES);
    assert_eq!(report.violation, None);
    assert_eq!((report.schedules, report.stale), (SCHEDULES, 0));
    assert!(report.endangered > 0, "no leader was asked that nobody heard");
    assert!(report.deposed > 0, "no leader was deposed before its first read after sleep");
}

/// Replays a line of [`KEPT`]: a seed, the seconds of its storm, and the reason.
fn replay(line: &str) {
    let mut words = line.split(' ').map_while(|word| word.parse().ok());
    let seed = words.next().expect("a line begins with a seed");
    let seconds = words.next().expect("the seconds of its storm come next");
    let storm = Duration::from_secs(seconds);
    let options = match line.split(' ').nth(2) {
        Some("harsh:") => Options::harsh(seed),
        _ => Options::of(seed),
    };
    assert_good(&run_with(seed, Options { storm, ..options }));
}

#[test]
fn seeds_that_once_found_something_find_nothing_now() {
    let lines = KEPT.lines().filter(|line| !line.starts_with('#') && !line.is_empty());
    let lines: Vec<&str> = lines.collect();
    for_each(1..=lines.len() as u64, |number| replay(lines[number as usize - 1]));
}
