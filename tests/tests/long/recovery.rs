//! Two of five nodes are permanently lost, and `holdfast cluster recover` brings every range back.

use anyhow::{Context, ensure};
use holdfast_tests::{Cli, Options, PATIENCE, scenario, until};

/// Enough keys that every range has some.
const KEYS: usize = 64;

#[test]
fn two_of_five_nodes_are_lost_and_all_ranges_serve_again() {
    scenario(Options::nodes(5).set("cluster.dead_after_ms=10000"), async |cluster| {
        let client = cluster.client().await?;
        for key in 0..KEYS {
            client.put(format!("key-{key}"), "before").await?;
        }
        let guard = client.lock("deploy").acquire().await?;
        let token = guard.fencing_token();
        guard.release().await?;
        // Once every replica has everything, the survivors do.
        until(async || cluster.cli().ok("check")).await?;

        let ids: Vec<u64> = cluster.hosts(0).await?.into_iter().take(2).collect();
        let lost = [cluster.number_of(ids[0]).await?, cluster.number_of(ids[1]).await?];
        lost.iter().try_for_each(|node| cluster.node_mut(*node).kill())?;
        let remaining = (1..=5).filter(|node| !lost.contains(node));
        let endpoints: Vec<String> =
            remaining.map(|i| cluster.endpoints()[i - 1].clone()).collect();
        let cli = Cli::new(&endpoints);
        let command = format!("cluster recover --lost {},{}", ids[0], ids[1]);
        let mistyped = cli.run("cluster recover --lost 9 --dry-run")?;
        ensure!(mistyped.stderr.contains("no responding node knows node 9"), "{mistyped:?}");
        let planned = async || cli.ok(&format!("{command} --dry-run"));
        until(planned).await?;
        cli.ok(&format!("{command} --yes"))?;

        // This client has not been restarted, and still has the map from before the loss.
        for key in (0..KEYS).map(|key| format!("key-{key}")) {
            let found = until(async || Ok(client.get(key.clone()).await?)).await?;
            ensure!(found.with_context(|| format!("{key} is lost"))?.value == "before");
            until(async || Ok(client.put(key.clone(), "after").await?)).await?;
        }
        let guard = client.lock("deploy").acquire().await?;
        ensure!(guard.fencing_token() > token, "the fencing token {token} repeats");
        cli.ok("keyspace create fresh")?;

        for node in lost {
            cluster.node_mut(node).start()?;
            let status = cluster.node_mut(node).ended(PATIENCE).await?;
            let log = cluster.node(node).log();
            ensure!(!status.success() && log.contains("was declared lost"), "{status}: {log}");
        }
        Ok(())
    });
}
