//! Two of three nodes are lost, and `holdfast cluster recover` brings 256 ranges back.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::{Figure, all_of};
use crate::cli::Cli;
use crate::cluster::{Cluster, Options};
use crate::eventually;

const RANGES: u32 = 256;
/// The number of keys at full scale.
const KEYS: u64 = 100_000;
/// Enough writes that each range almost certainly receives one.
const PROBES: u64 = 16 * RANGES as u64;
const WRITERS: usize = 256;
const LIMIT: Duration = Duration::from_secs(120);

pub(super) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let options = Options::nodes(3).set("cluster.dead_after_ms=10000");
    let mut cluster = Cluster::start(&options).await?;
    let client = cluster.client().await?.with_deadline(Duration::from_secs(60))?;
    client.cluster().create_keyspace("wide", RANGES, 0, None).await?;
    let wide = client.keyspace("wide");
    let put = async |number: u64| Ok(wide.put(format!("key/{number}"), "value").await.map(drop)?);
    all_of(0..KEYS * scale / 100, WRITERS, &put).await?;

    let remaining = cluster.number_of(1).await?;
    for node in (1..=3).filter(|node| *node != remaining) {
        cluster.node_mut(node).kill()?;
    }
    let cli = Cli::new(&cluster.endpoints()[remaining - 1..remaining]);
    let planned = async || {
        tokio::time::sleep(Duration::from_millis(500)).await;
        cli.run("cluster recover --lost 2,3 --dry-run")?.expect_code(0)
    };
    eventually(LIMIT, planned).await?;
    let begun = Instant::now();
    cli.run("cluster recover --lost 2,3 --yes")?.expect_code(0)?;
    all_of(0..PROBES, WRITERS, &put).await?;
    let seconds = begun.elapsed().as_secs_f64();
    Ok(vec![Figure::at_most("recovery of 256 ranges, until all accept writes", seconds, 10.0, "s")])
}
