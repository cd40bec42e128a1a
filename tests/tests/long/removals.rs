//! Removing many keys removes all of them, and other keyspaces continue to work.

use anyhow::ensure;
use holdfast_tests::{Options, scenario};

use crate::support::put_batch;

/// Number of keys in one range: more than one step of a removal takes.
const KEYS: usize = holdfast_model::limits::RANGE_DELETE_KEYS_MAX + TOGETHER;
/// Number of keys in a batch that loads them.
const TOGETHER: usize = 1_000;

#[test]
fn removing_many_keys_by_prefix_leaves_other_keyspaces_alone() {
    // A leader that moves for balance would begin a new term too.
    let options = Options::nodes(3).slow_elections().set("cluster.balance_leaders=false");
    scenario(options, async |cluster| {
        let client = cluster.client().await?;
        client.cluster().create_keyspace("bulk", 1, 0, None).await?;
        let bulk = client.keyspace("bulk");
        for from in (0..KEYS).step_by(TOGETHER) {
            put_batch(&bulk, (from..from + TOGETHER).map(|at| (format!("many/{at}"), "x"))).await?;
        }
        let term = client.put("beside", "before").await?.origin.term;
        let mut removal = std::pin::pin!(bulk.delete_prefix("many/").send());
        let mut puts = 0;
        let deleted = loop {
            tokio::select! {
                deleted = &mut removal => break deleted?,
                put = client.put("beside", "meanwhile").send() => {
                    let put = put?;
                    ensure!(put.origin.term == term, "an election in another keyspace");
                    puts += 1;
                }
            }
        };
        ensure!(deleted == KEYS as u64, "{deleted} of {KEYS} keys");
        ensure!(puts > 0, "nothing was written beside the removal");
        ensure!(bulk.scan("many/").collect().await?.is_empty(), "keys are left");
        Ok(())
    });
}
