//! Whole clusters in one thread.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_testkit::sim::{FaultKind, Options, Report, run_leases, run_with};

/// Seeds of the short campaign; `make campaign` has more.
const SEEDS: u64 = if cfg!(debug_assertions) { 4 } else { 60 };
/// Length of the storm in the short campaign's runs.
const STORM: Duration = Duration::from_secs(6);
/// Maximum number of runs to reach a rare state. The rarest occurs in one run of three.
const REACH_RUNS_MAX: usize = 20;
/// Number of threads that run seeds.
const THREADS: usize = 2;
/// Number of lease schedules.
const SCHEDULES: u64 = if cfg!(debug_assertions) { 10 } else { 60 };
/// Seeds that once found a bug, each with a description of it.
const KEPT: &str = include_str!("../seeds/kept.txt");

#[track_caller]
pub fn assert_good(report: &Report) {
    let lines = report.trace.lines();
    let tail = &lines[lines.len().saturating_sub(60)..];
    let violation = &report.violation;
    assert_eq!(*violation, None, "seed {}, ends in {tail:#?}", report.seed);
}

fn under(seed: u64, faults: &[FaultKind]) -> Report {
    let storm = Duration::from_secs(12);
    let calm_max = Duration::from_secs(1);
    let options = Options { faults: faults.to_vec(), storm, calm_max, ..Options::calm(seed) };
    let report = run_with(seed, options);
    assert_good(&report);
    for kind in faults {
        assert!(report.faults.contains(kind), "{kind} was never installed");
    }
    report
}

#[test]
fn calm_cluster_serves_every_kind_of_work_and_every_checker_has_something_to_judge() {
    let report = run_with(1, Options::calm(1));
    assert_good(&report);
    assert_eq!(report.outcomes.unknown, 0, "nothing was in the way");
    for (name, verdict) in &report.verdicts.verdicts {
        assert!(verdict.as_ref().is_ok_and(|facts| *facts > 0), "{name}: {verdict:?}");
    }
}

#[test]
fn cluster_goes_on_after_its_leader_is_killed() {
    under(2, &[FaultKind::KillLeader]);
}

#[test]
fn acknowledged_writes_survive_a_power_cut_of_all_nodes_at_once() {
    under(3, &[FaultKind::PowerCutAll]);
}

#[test]
fn minority_side_of_a_partition_tells_no_lies() {
    under(4, &[FaultKind::Halves]);
}

#[test]
fn process_that_was_paused_while_it_led_tells_no_lies() {
    under(5, &[FaultKind::PauseLeader]);
}

#[test]
fn every_range_has_a_leader_again_within_ten_seconds_of_any_kill() {
    let options = Options { storm: Duration::from_secs(20), ..Options::harsh(1_002) };
    assert!(options.is_patient && options.ranges >= 8, "{options:?}");
    let report = run_with(1_002, options);
    assert_good(&report);
    assert!(report.faults.len() > 1, "the next kill waits for them: {:?}", report.faults);
}

#[test]
fn answers_of_the_etcd_api_and_the_native_one_follow_from_one_order_of_changes() {
    let faults = vec![FaultKind::KillLeader, FaultKind::Isolate];
    let (storm, tick) = (Duration::from_secs(15), Duration::from_millis(4));
    let options = Options { has_etcd: true, faults, storm, tick, ..Options::calm(1) };
    // The run judges their history, and fails if it has nothing to judge.
    assert_good(&run_with(1, options));
}

#[test]
fn only_harsh_runs_of_later_seeds_vary_the_journal_the_apis_and_the_last_checks() {
    let is_varied =
        |o: &Options| o.segments_max != 32 || o.has_etcd || o.must_rest || o.waits_for_all;
    assert!(!(0..1_100).map(Options::harsh).any(|options| is_varied(&options)));
    let later: Vec<Options> = (1_100..1_300).map(Options::harsh).collect();
    let segments: BTreeSet<u64> = later.iter().map(|options| options.segments_max).collect();
    assert!(segments.first() <= Some(&8) && segments.last() == Some(&32), "{segments:?}");
    let bytes = |options: &Options| options.segments_max * options.segment_bytes;
    assert!(later.iter().all(|options| bytes(options) >= 8 << 20), "clients fill it otherwise");
    let some: [fn(&Options) -> bool; 3] =
        [|o| o.has_etcd, |o| o.must_rest, |o| o.waits_for_all && o.is_enduring];
    for some in some {
        assert!(later.iter().any(some) && !later.iter().all(some));
    }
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

#[test]
fn random_runs_keep_every_promise() {
    for_each(1..=SEEDS, |seed| {
        assert_good(&run_with(seed, Options { storm: STORM, ..Options::brisk(seed) }));
    });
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

/// Returns the hash of a run, down to the bytes on the network. It comes from a separate process,
/// because runs in the same process share the registry of its log.
fn identity() -> String {
    let name = "sim::a_run_tells_its_identity";
    let test = std::env::current_exe().expect("this program has a path");
    let output = Command::new(&test)
        .args(["--exact", name, "--nocapture"])
        .output()
        .expect("it starts again");
    let text = String::from_utf8(output.stdout).expect("it tells text");
    let line = text.lines().find(|line| line.starts_with("identity "));
    line.expect("the run tells what it was").to_owned()
}

#[test]
fn a_run_tells_its_identity() {
    let seed = 7;
    let report = run_with(seed, Options { is_deep: true, storm: STORM, ..Options::brisk(seed) });
    assert_good(&report);
    assert!(report.trace.events() > 2_000, "the bytes on the network are among the events");
    println!("identity {:016x} {}", report.trace.hash(), report.trace.events());
}

#[test]
fn one_seed_is_one_run_down_to_the_bytes_on_the_network() {
    assert_eq!(identity(), identity());
}
