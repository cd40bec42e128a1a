//! A node whose wall clock is wrong.

use std::time::Duration;

use anyhow::{Result, ensure};
use holdfast_tests::{Cluster, Options, WrongClock, ensure_eventually, scenario, until};

use crate::released::expected;

/// Data of release fcd813d4 with range clocks in 1970; see `tests/data/README.md`.
const CLOCK_1970: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/clock-1970-fcd813d4.tar.gz");

/// Writes to the ranges whose clocks are in 1970, and checks that their keys and locks are alive.
async fn nothing_has_expired(cluster: &Cluster) -> Result<()> {
    let client = cluster.client().await?.keyspace("skewed");
    for key in expected(cluster, "keys.txt")?.lines() {
        // A write advances the range's clock; the tag leads it to the range of the key.
        client.put(format!("{{{key}}}/later"), "v").await?;
        ensure!(client.get(key.to_owned()).await?.is_some(), "{key} has expired");
    }
    for name in expected(cluster, "locks.txt")?.lines() {
        let lock = client.lock(name.to_owned()).inspect().await?;
        ensure!(lock.held && lock.remaining > Duration::from_secs(3_000), "{name}: {lock:?}");
    }
    Ok(())
}

#[test]
fn data_with_range_clocks_in_1970_opens_without_expiring_anything() {
    scenario(Options::kept(3, CLOCK_1970), async |cluster| {
        nothing_has_expired(cluster).await?;
        cluster.kill(1..=3)?;
        cluster.start_all().await?;
        cluster.healthy().await?;
        nothing_has_expired(cluster).await
    });
}

#[test]
fn status_and_metrics_report_the_node_whose_clock_is_off() {
    scenario(Options::nodes(3), async |cluster| {
        cluster.node_mut(2).kill()?;
        let clock = WrongClock { rate_permille: 1_000, wall_ahead_ms: -3_600_000 };
        cluster.node_mut(2).set_wrong_clock(Some(clock));
        cluster.node_mut(2).start()?;
        cluster.healthy().await?;
        let id = cluster.status(2).await?.node_id;
        let line = format!("node {id}: clock skew: the wall clock is 60.0 min behind the other");
        let reported = async || {
            let said = cluster.cli().exits("cluster status", 3)?.stderr;
            ensure!(said.contains(&line) && said.matches("clock skew").count() == 1, "{said}");
            Ok(())
        };
        until(reported).await?;
        let offset_s = || cluster.node(2).metric("holdfast_clock_offset_seconds");
        ensure_eventually!((-3_601.0..-3_599.0).contains(&offset_s()?), "{:?}", offset_s());
        Ok(())
    });
}
