//! Short forms of the campaigns: random seeds, lease schedules, rare states, and kept seeds.

use std::time::Duration;

use holdfast_env::marks;
use holdfast_testkit::sim::{FaultKind, Options, run_leases, run_with};

use crate::runs::{assert_good, passed, test_seeds};

/// Maximum number of runs to reach a rare state. The rarest occurs in one run of three.
const REACH_RUNS_MAX: usize = 20;
/// Number of lease schedules; `make leases` has more.
const SCHEDULES: u64 = 60;

test_seeds! {
    random_runs_keep_every_promise, run_random:
    seed_1 seed_2 seed_3 seed_4 seed_5 seed_6 seed_7 seed_8 seed_9 seed_10 seed_11 seed_12 seed_13
    seed_14 seed_15 seed_16 seed_17 seed_18 seed_19 seed_20
}

/// `make campaign` runs more seeds.
fn run_random(seed: u64) {
    let storm = Duration::from_secs(6);
    assert_good(&run_with(seed, Options { storm, ..Options::brisk(seed) }));
}

test_seeds! {
    transactions_across_ranges_are_serializable, run_transactions:
    // With splits, and with splits and backups.
    seed_2025 seed_2028
    // With a lost majority.
    seed_2594
    // The recovery undoes a split whose child has accepted writes.
    seed_425
    // Few responses besides those of transactions.
    seed_287
    // A recovery reopens a replica that has parts.
    seed_244
}

/// `make transactions` runs more seeds.
fn run_transactions(seed: u64) {
    let report = run_with(seed, Options::transacting(seed));
    assert_good(&report);
    assert!(report.commits > 0, "no transaction had several ranges");
}

/// `TRANSACTION_SEEDS=FIRST..LAST` runs other seeds than the usual few.
#[test]
#[allow(clippy::disallowed_methods)] // Only the choice of seeds depends on the environment.
fn undirected_seeds_have_no_phantom_and_sweep_their_leases() {
    let seeds = std::env::var("TRANSACTION_SEEDS").unwrap_or("1..4".into());
    let (first, last) = seeds.split_once("..").expect("the seeds are FIRST..LAST");
    let mut sweeps = 0;
    for seed in first.parse().expect("a seed is a number")..=last.parse().expect("a number") {
        let report = run_with(seed, Options::transacting(seed));
        assert_good(&report);
        sweeps += passed(&report, marks::LEASE_SWEPT);
    }
    assert!(sweeps > 0, "no lease had a key in another range");
}

test_seeds! {
    logs_with_intervals_and_initial_ttls_replay_in_the_model, run_replayed:
    seed_14 seed_28
    // An interval is replaced before its range has the apply version for that.
    seed_1288
}

fn run_replayed(seed: u64) {
    let options = Options::swarm(seed);
    assert!(options.is_audited, "no log is replayed");
    assert_good(&run_with(seed, options));
}

test_seeds! {
    slow_clusters_make_progress_and_survive_what_their_status_promises, run_steady:
    // Syncs of 1 s on all nodes.
    seed_2041
    // A distant node.
    seed_2053
    // Three zones that grow unequally.
    seed_2043
    // A disk that hangs.
    seed_2296
}

/// `make campaign` runs more seeds.
fn run_steady(seed: u64) {
    let report = run_with(seed, Options::steady(seed));
    assert_good(&report);
    let has_held = |line: &String| line.contains("the promise has held");
    assert!(report.trace.lines().iter().any(has_held), "the status allowed no failure");
}

/// A node without a replica forwards to a leader that cannot save its vote for the next one.
#[test]
fn deposed_leader_whose_disk_hangs_redirects_forwarded_requests() {
    let report = run_with(1_264, Options::swarm(1_264));
    assert_good(&report);
    let has_left = |line: &String| line.contains("has a disk that is not responding");
    assert!(report.trace.lines().iter().any(has_left), "no leader's disk hangs");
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
    assert!(report.endangered > 0, "no isolated leader received a read");
    assert!(report.deposed > 0, "no leader was deposed before its first read after sleep");
}

// Seeds 1036, 1066 and 1196 are left to `cargo campaign simulate --of harsh`: their faults need
// storms of 300 s, which take minutes of CPU time.
test_seeds! {
    seeds_that_once_found_something_find_nothing_now, replay:
    // A batch whose first attempt had run was reported as failed, for its second one was refused.
    seed_16(Options::of, 30)
    // Entries that did not fit into the journal at once waited indefinitely.
    seed_223(Options::of, 30)
    // Entries whose sync had failed were read back after a restart, and gone after a power cut.
    seed_249(Options::of, 30)
    // Edits of a manifest whose sync had failed were read back, and gone after a power cut.
    seed_243(Options::of, 54)
    // A replica told the hash of a state that a snapshot was just replacing.
    seed_138(Options::of, 50)
    // A TTL ended early under a leader that had just started and heard of none before.
    seed_96(Options::of, 34)
    // A lease ended early after a stop of all nodes: messages from before a silence had taken range
    // time back.
    seed_159(Options::of, 16)
    // Replicas that were still queued at startup were never opened.
    seed_61(Options::of, 30)
    // Opening a replica was never retried if the disk queue was full.
    seed_24(Options::of, 24)
    // A watch that could be opened but not read was opened again without end.
    seed_1011(Options::harsh, 60)
}

fn replay(seed: u64, options: fn(u64) -> Options, storm_s: u64) {
    assert_good(&run_with(seed, Options { storm: Duration::from_secs(storm_s), ..options(seed) }));
}

mod extended {
    use super::*;

    test_seeds! {
        random_runs_keep_every_promise, run_random:
        seed_21 seed_22 seed_23 seed_24 seed_25 seed_26 seed_27 seed_28 seed_29 seed_30 seed_31
        seed_32 seed_33 seed_34 seed_35 seed_36 seed_37 seed_38 seed_39 seed_40 seed_41 seed_42
        seed_43 seed_44 seed_45 seed_46 seed_47 seed_48 seed_49 seed_50 seed_51 seed_52 seed_53
        seed_54 seed_55 seed_56 seed_57 seed_58 seed_59 seed_60
    }
}
