//! Removing many keys removes all of them, and other keyspaces continue to work.

use std::time::{Duration, Instant};

use anyhow::ensure;
use holdfast_client::{Client, Error};
use holdfast_tests::{Options, exclusive_scenario};

/// Number of keys in one range: more than one step of a removal takes.
const KEYS: usize = 120_000;
/// Number of keys in a batch that loads them.
const TOGETHER: usize = 1_000;

async fn load(client: &Client) -> Result<(), Error> {
    for from in (0..KEYS).step_by(TOGETHER) {
        let keys = from..from + TOGETHER;
        let batch = keys.fold(client.batch(), |batch, at| batch.put(format!("many/{at}"), "x"));
        batch.await?.into_iter().try_for_each(|answer| answer.map(drop))?;
    }
    Ok(())
}

#[test]
fn removing_many_keys_by_prefix_leaves_other_keyspaces_alone() {
    // A leader that moves for balance would begin a new term too.
    exclusive_scenario(Options::nodes(3).set("cluster.balance_leaders=false"), async |cluster| {
        let client = cluster.client().await?.with_deadline(Duration::from_secs(20))?;
        client.cluster().create_keyspace("bulk", 1, 0, None).await?;
        let bulk = client.keyspace("bulk");
        load(&bulk).await?;
        let term = client.put("beside", "before").await?.origin.term;
        // Shorter than the whole removal takes on most machines: the deadline applies to each step.
        let removal = bulk.with_deadline(Duration::from_secs(5))?.delete_prefix("many/");
        let mut removal = std::pin::pin!(removal.send());
        let mut longest = Duration::ZERO;
        let mut puts = 0;
        let deleted = loop {
            let begun = Instant::now();
            tokio::select! {
                deleted = &mut removal => break deleted?,
                put = client.put("beside", "meanwhile").send() => {
                    let put = put?;
                    ensure!(put.origin.term == term, "an election in another keyspace");
                    longest = longest.max(begun.elapsed());
                    puts += 1;
                }
            }
        };
        println!("{puts} puts beside the removal, the longest took {longest:?}");
        ensure!(deleted == KEYS as u64, "{deleted} of {KEYS} keys");
        ensure!(puts > 0, "nothing was written beside the removal");
        ensure!(bulk.scan("many/").collect().await?.is_empty(), "keys are left");
        Ok(())
    });
}
