//! Leadership transfers of a user that meet those by which nodes balance their leaders, or a leader
//! that has just been lost.

use std::sync::Arc;
use std::time::Duration;

use holdfast_client::Error;
use holdfast_env::lock::Mutex;
use holdfast_model::{NodeId, RangeId};
use holdfast_runtime::sleep;
use holdfast_testkit::sim::{Cluster, KEYSPACE, LinkState, Options, Violation};

use crate::runs::assert_holds;

/// Deadline of a transfer.
const DEADLINE: Duration = Duration::from_secs(10);
/// Transfers of one run.
const TRANSFERS: u64 = 300;
/// The machine that leads the range when a fault strikes.
const LEADER: usize = 0;

#[test]
fn a_transfer_succeeds_whenever_the_nodes_hand_the_range_back() {
    assert_holds(1, Options::calm(1), |cluster| {
        cluster.bootstrap(4)?;
        let outcome = Arc::new(Mutex::new(None));
        let told = outcome.clone();
        cluster.run_client("operator", DEADLINE, |client| async move {
            let admin = client.cluster();
            let range = admin.map().await.unwrap().lookup(KEYSPACE, 0).unwrap().id;
            let mut failed = Vec::new();
            for n in 0..TRANSFERS {
                let to = NodeId(1 + n % 3);
                match admin.transfer_leader(range, Some(to)).await {
                    Ok(leader) if leader == to => {}
                    answer => failed.push(format!("transfer {n}, to {to}: {answer:?}")),
                }
                // The next one begins at any moment of the balancing.
                sleep(Duration::from_millis(n * 7 % 60)).await;
            }
            *told.lock() = Some(failed);
        });
        cluster.run_until("all transfers end", 30 * DEADLINE, |_| outcome.lock().is_some())?;
        match outcome.lock().take().unwrap_or_default() {
            failed if failed.is_empty() => Ok(()),
            failed => Err(Violation(failed.join("\n"))),
        }
    });
}

#[test]
fn a_transfer_to_a_leader_that_was_killed_does_not_succeed() {
    let answer = transfer_after(Cluster::kill, node_of(LEADER));
    assert!(answer.is_err(), "{answer:?}");
}

#[test]
fn a_transfer_to_a_leader_that_was_cut_off_does_not_succeed() {
    let answer = transfer_after(cut_off, node_of(LEADER));
    assert!(answer.is_err(), "{answer:?}");
}

#[test]
fn a_leader_that_was_cut_off_does_not_refuse_a_transfer_for_the_others() {
    for other in [1, 2] {
        assert_eq!(transfer_after(cut_off, node_of(other)), Ok(()));
    }
}

#[test]
fn a_transfer_to_the_leader_succeeds() {
    assert_eq!(transfer_after(|_, _| {}, node_of(LEADER)), Ok(()));
}

#[test]
fn a_transfer_to_a_node_without_a_replica_is_refused_for_that_reason() {
    let answer = transfer_after(|_, _| {}, |_| NodeId(9));
    let is_told = |why: &str| why.contains("node 9 has no replica");
    assert!(matches!(&answer, Err(Error::FailedPrecondition(why)) if is_told(why)), "{answer:?}");
}

fn cut_off(cluster: &mut Cluster, machine: usize) {
    cluster.set_links(&[machine], &[0, 1, 2], LinkState::Cut);
}

fn node_of(machine: usize) -> impl Fn(&Cluster) -> NodeId {
    move |cluster| NodeId(cluster.node(machine).unwrap().status().node_id)
}

/// Lets `fault` strike [`LEADER`], and at once transfers a range that it leads to the node `to`.
fn transfer_after(
    fault: fn(&mut Cluster, usize),
    to: impl Fn(&Cluster) -> NodeId + Send + 'static,
) -> Result<(), Error> {
    let outcome = Arc::new(Mutex::new(None));
    let told = outcome.clone();
    assert_holds(1, Options { ranges: 4, ..Options::calm(1) }, move |cluster| {
        cluster.bootstrap(4)?;
        // Leaders are balanced by then.
        cluster.run_for(DEADLINE)?;
        let status = cluster.node(LEADER).unwrap().status();
        let led = status.replicas.iter().rfind(|replica| replica.role == "leader").unwrap();
        let (range, to) = (RangeId(led.range_id), to(cluster));
        fault(cluster, LEADER);
        let ended = told.clone();
        cluster.run_client("operator", DEADLINE, move |client| async move {
            let answer = client.cluster().transfer_leader(range, Some(to)).await;
            *told.lock() = Some(answer.map(|leader| assert_eq!(leader, to)));
        });
        cluster.run_until("the transfer ends", 10 * DEADLINE, |_| ended.lock().is_some())
    });
    outcome.lock().take().unwrap()
}
