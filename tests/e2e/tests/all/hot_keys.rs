//! `holdfast cluster hot`: the keys that get the most calls.

use anyhow::{Context, ensure};
use futures_util::future::try_join_all;
use holdfast_e2e::{Options, scenario, until};
use serde_json::Value;

#[test]
fn a_key_that_is_read_all_the_time_is_named_with_what_helps_it() {
    scenario(Options::nodes(3), async |cluster| {
        let (cli, client) = (cluster.cli(), cluster.client().await?);
        client.put("hot/page", "x").await?;
        let named = until(async || {
            for _ in 0..20 {
                try_join_all((0..50).map(async |_| client.get("hot/page").await)).await?;
            }
            let hot = cli.ok("-o json cluster hot --limit 1000")?;
            let document: Value = serde_json::from_slice(&hot.stdout)?;
            let keys = document["keys"].as_array().context("no list of keys")?;
            let key = keys.iter().find(|key| key["key"] == "hot/page").cloned();
            key.with_context(|| format!("it is not hot: {document}"))
        });
        let key = named.await?;
        ensure!(key["keyspace"] == "default" && key["what_helps"] == "lease or follower reads");
        cli.exits("cluster hot --keyspace hot-and-missing", 2)?;
        Ok(())
    });
}
