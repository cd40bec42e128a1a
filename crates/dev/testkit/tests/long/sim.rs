//! Simulations of whole clusters under single faults, and the determinism of a seed.

use std::collections::BTreeSet;
use std::process::Command;
use std::time::Duration;

use holdfast_testkit::sim::{FaultKind, Options, Report, run_with};
use holdfast_testkit::workload::Kind;

use crate::runs::assert_good;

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

/// The test starts itself twice, because runs in the same process share the registry of its log.
#[test]
fn one_seed_is_one_run_down_to_the_bytes_on_the_network() {
    const IS_CHILD: &str = "HOLDFAST_TEST_PRINT_HASH";
    if std::env::var_os(IS_CHILD).is_some() {
        let storm = Duration::from_secs(6);
        let report = run_with(7, Options { is_deep: true, storm, ..Options::brisk(7) });
        assert_good(&report);
        assert!(report.trace.events() > 2_000, "the bytes on the network are among the events");
        eprintln!("hash {:016x} of {} events", report.trace.hash(), report.trace.events());
        return;
    }
    let hash = || {
        let name = "sim::one_seed_is_one_run_down_to_the_bytes_on_the_network";
        let mut test = Command::new(std::env::current_exe().unwrap());
        let output = test.args(["--exact", name, "--nocapture"]).env(IS_CHILD, "1").output();
        let text = String::from_utf8(output.unwrap().stderr).unwrap();
        text.lines().find(|line| line.starts_with("hash ")).expect(&text).to_owned()
    };
    assert_eq!(hash(), hash());
}

#[test]
fn cluster_survives_faults_during_its_bootstrap_and_at_rare_states() {
    let options = Options {
        ranges: 1,
        workloads: vec![Kind::Registers],
        faults: vec![FaultKind::TransferStorm],
        calm_max: Duration::from_millis(500),
        audits_disks: true,
        is_buggified: true,
        has_bootstrap_faults: true,
        repeats_bootstrap: true,
        is_brief: true,
        ..Options::coarse(1)
    };
    // The points that a run enables depend on its schedule.
    let has_hit = (1..=5).any(|seed| {
        let report = run_with(seed, options.clone());
        assert_eq!(report.violation, None, "seed {seed}");
        report.faults.iter().any(|kind| matches!(kind, FaultKind::Pause | FaultKind::PowerCut))
    });
    assert!(has_hit);
}
