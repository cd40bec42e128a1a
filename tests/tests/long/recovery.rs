//! Two of five nodes are permanently lost, and `holdfast cluster recover` brings every range back.

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::{Cli, Options, eventually, scenario};

const LIMIT: Duration = Duration::from_secs(120);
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
        eventually(LIMIT, async || cluster.cli().run("check")?.expect_code(0)).await?;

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
        let planned = async || {
            holdfast_runtime::sleep(Duration::from_millis(500)).await;
            cli.run(&format!("{command} --dry-run"))?.expect_code(0)
        };
        eventually(LIMIT, planned).await?;
        cli.run(&format!("{command} --yes"))?.expect_code(0)?;

        // This client has not been restarted, and still has the map from before the loss.
        for key in (0..KEYS).map(|key| format!("key-{key}")) {
            let found = eventually(LIMIT, async || Ok(client.get(key.clone()).await?)).await?;
            ensure!(found.with_context(|| format!("{key} is lost"))?.value == "before");
            eventually(LIMIT, async || Ok(client.put(key.clone(), "after").await?)).await?;
        }
        let guard = client.lock("deploy").acquire().await?;
        ensure!(guard.fencing_token() > token, "the fencing token {token} repeats");
        cli.run("keyspace create fresh")?.expect_code(0)?;

        for node in lost {
            cluster.node_mut(node).start()?;
            let status = cluster.node_mut(node).ended(LIMIT).await?;
            let log = cluster.node(node).log();
            ensure!(!status.success() && log.contains("was declared lost"), "{status}: {log}");
        }
        Ok(())
    });
}
