//! A large range is transferred to a node that was down, while clients write and the transfer is
//! interrupted.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use holdfast_client::{Client, Error};

use super::{Figure, all_of, disk_usage, incompressible};
use crate::cluster::{Cluster, Options};
use crate::link::Break;

/// Amount of data in the range at full scale.
const BYTES: u64 = 5_000_000_000;
pub(super) const VALUE_BYTES: usize = 1_000_000;
const WRITERS: usize = 4;
/// Rate of the writes during the transfer, in bytes per second.
const RATE: u64 = 5_000_000;
/// Maximum slowdown of these writes, as a factor.
const SLOWER_MAX: f64 = 1.1;
/// Fraction of the data after which the connections are broken.
const BREAKS_AT: f64 = 0.4;
/// Longest time for the transfer, in seconds per GB.
const SECONDS_PER_GB: f64 = 120.0;
/// Lower bound of that limit, for small amounts of data.
const LIMIT_MIN: Duration = Duration::from_secs(60);

fn value(seed: u64) -> Bytes {
    incompressible(seed, VALUE_BYTES)
}

/// Puts `count` values of [`VALUE_BYTES`] bytes.
pub(super) async fn fill(client: &Client, count: u64) -> Result<()> {
    let write = async |at| Ok(client.put(format!("large/{at}"), value(at)).await.map(drop)?);
    all_of(0..count, WRITERS, write).await
}

/// Writes at a steady rate until it is aborted, and counts the bytes in `written`; no write may
/// fail because of a full disk.
async fn write(client: Client, written: Arc<AtomicU64>) -> Result<()> {
    let pause = Duration::from_secs(1) * u32::try_from(VALUE_BYTES)? / u32::try_from(RATE)?;
    let mut beat = tokio::time::interval(pause);
    for at in 0_u64.. {
        beat.tick().await;
        match client.put(format!("beside/{}", at % 100), value(at)).await {
            Err(Error::DiskFull(why)) => bail!("a client heard: {why}"),
            Err(error) => eprintln!("    a put failed: {error}"),
            Ok(_) => {
                written.fetch_add(VALUE_BYTES as u64, Ordering::Relaxed);
            }
        }
    }
    Ok(())
}

/// Returns the number of bytes that a process has written to disks.
fn written(process: u32) -> Result<u64> {
    super::counter(process, "io", "write_bytes")
}

pub(super) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let bytes = BYTES * scale / 100;
    let mut cluster = Cluster::start(&Options::nodes(3).linked()).await?;
    let client = cluster.client().await?.with_deadline(Duration::from_secs(60))?;
    client.cluster().create_keyspace("large", 1, 0, None).await?;
    let client = client.keyspace("large");
    client.put("before", "x").await?;
    cluster.node_mut(3).stop().await?;
    let begun = Instant::now();
    fill(&client, bytes / VALUE_BYTES as u64).await?;
    eprintln!("{bytes} bytes written in {:.0?}", begun.elapsed());
    let beside = Arc::<AtomicU64>::default();
    let mut writer = tokio::spawn(write(client.clone(), beside.clone()));
    let begun = Instant::now();
    cluster.node_mut(3).start()?;
    cluster.answers(3).await?;
    let limit = Duration::from_secs_f64(SECONDS_PER_GB * bytes as f64 / 1e9).max(LIMIT_MIN);
    let (mut is_broken, mut last) = (false, 0);
    let took = loop {
        if writer.is_finished() {
            (&mut writer).await??;
        }
        // The disk usage shows no progress, because space for the whole snapshot is allocated at
        // the start.
        let here = cluster.node(3).pid().map_or(Ok(0), written)?;
        if !is_broken && here as f64 > bytes as f64 * BREAKS_AT {
            is_broken = true;
            eprintln!("the transfer breaks off at {here} bytes after {:.0?}", begun.elapsed());
            for from in 1..=3 {
                (1..=3).for_each(|to| cluster.links().sever(from, to, Break::Reset));
            }
        }
        if here / 500_000_000 != last {
            last = here / 500_000_000;
            eprintln!("{here} bytes after {:.0?}", begun.elapsed());
        }
        let is_whole = cluster.healthy_now().await.is_ok();
        let on_disk = disk_usage(&cluster.node(3).data());
        if is_whole && on_disk as f64 > bytes as f64 * 0.9 {
            break begun.elapsed();
        }
        ensure!(begun.elapsed() < 2 * limit, "not restored after {:?}", begun.elapsed());
        tokio::time::sleep(Duration::from_millis(500)).await;
    };
    writer.abort();
    ensure!(is_broken, "no evidence: the transfer was never broken");
    let rate = beside.load(Ordering::Relaxed) as f64 / took.as_secs_f64();
    let what = format!("{} MB restored, nobody heard of a full disk", bytes / 1_000_000);
    let due = format!("{} MB/s due beside it, of those written", RATE / 1_000_000);
    Ok(vec![
        Figure::seconds(what, took, limit),
        Figure::at_most(due, RATE as f64 / rate, SLOWER_MAX, "×"),
    ])
}
