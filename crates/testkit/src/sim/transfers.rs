//! Leadership transfers of a user that meet those by which nodes balance their leaders.

use std::sync::Arc;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_model::NodeId;
use holdfast_runtime::sleep;

use super::cluster::Violation;
use super::load::KEYSPACE;
use super::options::Options;
use super::run::found;
use super::scheduled::scheduled;
use super::trace::Trace;

/// Deadline of a transfer.
const DEADLINE: Duration = Duration::from_secs(10);
/// Transfers of one run.
const TRANSFERS: u64 = 300;

#[test]
fn a_transfer_succeeds_whenever_the_nodes_hand_the_range_back() {
    let options = Options { ranges: 4, ..Options::calm(1) };
    let (verdict, _) = scheduled(1, options, |cluster| {
        found(cluster, &Trace::default(), 4)?;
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
    assert_eq!(verdict, Ok(()));
}
