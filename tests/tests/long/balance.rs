//! The balance of leaders between nodes.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use holdfast_tests::{Cluster, Options, scenario, until};

use crate::support::put_batch;

/// Returns the number of ranges that each node leads, in `keyspace` or in total.
async fn led(cluster: &Cluster, keyspace: Option<&str>) -> Result<BTreeMap<usize, usize>> {
    let mut led = BTreeMap::new();
    for i in 1..=cluster.size() {
        let replicas = cluster.status(i).await?.replicas;
        let is_asked = |name: &str| keyspace.is_none_or(|keyspace| keyspace == name);
        let own = replicas.iter().filter(|r| r.role == "leader" && is_asked(&r.keyspace));
        led.insert(i, own.count());
    }
    Ok(led)
}

#[test]
fn leaders_of_64_ranges_are_spread_evenly_also_after_a_node_was_away() {
    scenario(Options::nodes(3).slow_elections(), async |cluster| {
        let created = cluster.cli().run("keyspace create wide --ranges 64")?;
        created.expect_code(0)?;
        let client = cluster.client().await?.keyspace("wide");
        put_batch(&client, (0..200).map(|n| (format!("k{n}"), n.to_string()))).await?;
        let is_even = async |cluster: &Cluster| {
            let wide = led(cluster, Some("wide")).await?;
            ensure!(wide.values().sum::<usize>() == 64, "not all of 64 are led: {wide:?}");
            ensure!(wide.values().all(|led| (21..=22).contains(led)), "uneven: {wide:?}");
            let all = led(cluster, None).await?;
            let (least, most) = (all.values().min(), all.values().max());
            let difference = most.unwrap_or(&0) - least.unwrap_or(&0);
            ensure!(difference <= 1, "uneven: {all:?}, of these in `wide` {wide:?}");
            Ok(all)
        };
        println!("leaders by node: {:?}", until(async || is_even(cluster).await).await?);
        cluster.node_mut(3).kill()?;
        for n in 0..200 {
            let entry = client.get(format!("k{n}")).await?;
            ensure!(entry.is_some_and(|e| e.value == n.to_string()), "k{n} is gone");
        }
        cluster.node_mut(3).start()?;
        cluster.healthy().await?;
        println!("again: {:?}", until(async || is_even(cluster).await).await?);
        Ok(())
    });
}
