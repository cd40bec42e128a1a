//! A large range splits while clients write, and both halves rewrite their files.

use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use holdfast_client::{Client, Splits};
use holdfast_model::position;
use tokio::time::sleep;

use super::disks::{Disk, LOOK, look_at_all, watching};
use super::fill;
use crate::cluster::{Cluster, Options};
use crate::figure::Figure;
use crate::splits::{SPLITS_LIMIT, split_into};
use crate::trials::probe::{Probe, quiet};
use crate::writers::{Writes, flows, stall};

/// Size of the range at full scale.
const BYTES: u64 = 10 << 30;
/// Longest time without an acknowledged write in the lower and the upper half, in milliseconds.
const PAUSES_MAX_MS: [(&str, f64); 2] = [("lower", 200.0), ("upper", 500.0)];
/// Maximum disk usage, as a multiple of the size of the range.
pub(crate) const DISK_MAX: f64 = 2.0;
/// Maximum slowdown of puts during the rewrite, as a factor.
const SLOWER_MAX: f64 = 2.0;
/// Time after the publication of the split in which a pause still counts.
const AFTERMATH: Duration = Duration::from_secs(1);
/// Longest time for the rewrite.
const REWRITE_LIMIT: Duration = Duration::from_secs(3_600);
const PATIENCE: Duration = Duration::from_secs(60);

/// Splits the range while clients write to both halves, and returns the longest pause of each.
async fn split(client: &Client) -> Result<[Duration; 2]> {
    let start = |half: u64| {
        let mut tags = (0..100).map(|number| format!("w{number}"));
        let tag = tags.find(|tag| position(format!("{{{tag}}}").as_bytes()) >> 63 == half);
        Writes::start(client, &tag.context("no tag is in that half")?)
    };
    let ((lower, lower_writers), (upper, upper_writers)) = (start(0)?, start(1)?);
    tokio::try_join!(flows(&lower), flows(&upper))?;
    let (lower_begin, upper_begin) = (lower.now(), upper.now());
    split_into(client, 2, SPLITS_LIMIT).await?;
    let pauses = tokio::try_join!(
        stall(&lower, lower_begin, AFTERMATH),
        stall(&upper, upper_begin, AFTERMATH)
    )?;
    tokio::try_join!(lower.stop(lower_writers), upper.stop(upper_writers))?;
    Ok(pauses.into())
}

pub(crate) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let bytes = BYTES * scale / 100;
    let cluster = Cluster::start(&Options::nodes(3).splits(Splits::Manual)).await?;
    let client = cluster.client().await?.with_deadline(PATIENCE)?.keyspace("default");
    fill(&client, bytes).await?;
    let before = quiet(&cluster, &client).await?;
    let mut disks = vec![Disk::default(); cluster.size()];
    look_at_all(&cluster, &mut disks);
    let work = async {
        let pauses = split(&client).await?;
        let (probe, begun) = (Probe::start(&client), Instant::now());
        // A small range is rewritten already, and the clients still need time for some puts.
        sleep(LOOK).await;
        cluster.splits_finished(&client, None, REWRITE_LIMIT).await?;
        anyhow::Ok((pauses, begun.elapsed(), probe.end().await?))
    };
    let (pauses, took, during) = watching(&cluster, &mut disks, work).await?;
    // The machine itself becomes faster and slower.
    let quiet = before.and(quiet(&cluster, &client).await?);
    look_at_all(&cluster, &mut disks);
    let snapshots = disks.iter().filter(|disk| disk.has_received || !disk.has_shared).count();
    let disk = disks.iter().map(Disk::peak).fold(0.0, f64::max);
    let slower = during.permille(990).as_secs_f64() / quiet.permille(990).as_secs_f64();
    let mut figures = vec![
        Figure::measured("size of the range", bytes as f64 / f64::from(1 << 30), "GiB"),
        Figure::measured("time for the rewrite", took.as_secs_f64(), "s"),
        Figure::zero("nodes that received a snapshot", snapshots),
        Figure::at_most("peak disk usage, of the range's size", disk, DISK_MAX, "×"),
        Figure::at_most("p99 of puts in the rewrite, of quiet", slower, SLOWER_MAX, "×"),
    ];
    for ((half, limit), pause) in PAUSES_MAX_MS.into_iter().zip(pauses) {
        let name = format!("write pause in the {half} half");
        figures.push(Figure::at_most(name, pause.as_secs_f64() * 1e3, limit, "ms"));
    }
    Ok(figures)
}
