//! The reported health agrees with actual reads and writes under lasting faults.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_health::Availability::{DiskFull, NoQuorum, Writable};
use holdfast_model::RangeId;
use holdfast_testkit::sim::{Cluster, MachineState, Options, Violation, run_health};

use crate::runs::assert_holds;

/// Maximum number of runs until every availability has been reported, unless more are requested.
const RUNS_MAX: u64 = 24;
/// Longest wait for any condition. New replicas vote after a minute.
const PATIENCE: Duration = Duration::from_secs(120);

/// `HEALTH_SEED` and `HEALTH_RUNS` select other seeds.
#[test]
fn reported_health_is_true_once_a_fault_has_lasted_ten_seconds() {
    let number = |name| std::env::var(name).ok().and_then(|text| text.parse().ok());
    let first = number("HEALTH_SEED").unwrap_or(1);
    let mut reported = BTreeSet::new();
    let mut violations = Vec::new();
    let (runs, wanted) =
        (number("HEALTH_RUNS").unwrap_or(6), [Writable, DiskFull, NoQuorum].into());
    for seed in first..first + runs.max(RUNS_MAX) {
        if seed >= first + runs && reported.is_superset(&wanted) {
            break;
        }
        match run_health(seed) {
            (Ok(found), _) => reported.extend(found),
            (Err(violation), trace) => {
                let tail = trace.tail(25);
                violations.push(format!("seed {seed}: {violation}\n{tail}"));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n\n"));
    assert!(reported.is_superset(&wanted), "{reported:?}");
}

/// Returns the ranges of the first node whose voters are changing.
fn changing(cluster: &Cluster) -> Vec<RangeId> {
    let hosted = cluster.node(0).expect("it runs").registry().hosted();
    let changing = hosted.iter().filter(|(_, hosted)| {
        hosted.replica.membership().is_joint() || hosted.replica.committed_membership().is_joint()
    });
    changing.map(|(range, _)| *range).collect()
}

/// Until the new voters alone are committed, the loss of the first node stops the range.
#[test]
fn a_range_that_grows_from_one_voter_lacks_voters_until_the_change_is_committed() {
    let tick = Duration::from_millis(4);
    assert_holds(1, Options { nodes: 1, spares: 2, tick, ..Options::calm(1) }, |cluster| {
        cluster.run_until("n1 is up", PATIENCE, |c| c.state(0) == MachineState::Up)?;
        let peers = cluster.peer_addresses()[..1].to_vec();
        cluster.run_client("founder", PATIENCE / 2, move |client| async move {
            client.cluster().init(&peers, 0).await.expect("the node is empty");
        });
        let hosts = |c: &Cluster| c.node(0).is_some_and(|n| !n.registry().hosted().is_empty());
        cluster.run_until("n1 has replicas", PATIENCE, hosts)?;
        cluster.take_in(1);
        cluster.take_in(2);
        cluster.run_until("voters change", PATIENCE, |c| !changing(c).is_empty())?;
        while let Some(range) = changing(cluster).first() {
            let replicas = cluster.node(0).expect("it runs").status().replicas;
            if replicas.iter().any(|one| one.range_id == range.0 && one.missing_voters != 2) {
                return Err(Violation(format!("{range} seems replicated: {replicas:?}")));
            }
            cluster.step()?;
        }
        Ok(())
    });
}
