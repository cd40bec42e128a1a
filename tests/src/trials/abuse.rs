//! Memory use of nodes whose clients misbehave.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use holdfast_testkit::Random;
use tokio::task::JoinSet;

use super::Figure;
use crate::cluster::{Cluster, Options};
use crate::load::Load;
use crate::nemesis::{Field, Kind, Nemesis};

/// Memory budget of nodes with bounded caches, in MiB: block cache, indexes and filters, memtables,
/// recent log entries, pending proposals.
pub(super) const BUDGET_MIB: u64 = 256 + 256 + 128 + 64 + 256;
/// Maximum resident memory of such a node, in MiB: the budget and 20 %.
pub(super) const RSS_MAX_MIB: f64 = (BUDGET_MIB * 6 / 5) as f64;
/// Number of clients that put large values as fast as they can.
const WRITERS: u64 = 8;
/// Keys of each client; together their values soon exceed every cache.
const KEYS: u64 = 64;
/// Length of a value.
const VALUE_BYTES: usize = 1 << 20;
/// Deadline of each put.
const DEADLINE: Duration = Duration::from_secs(10);
/// Interval between two measurements.
const LOOK: Duration = Duration::from_millis(250);

/// Returns options for three nodes whose caches do not grow with the machine's memory.
pub(super) fn bounded() -> Options {
    let options = Options::nodes(3).set("engine.cache_bytes=268435456");
    options.set("engine.index_bytes=268435456")
}

/// Returns the resident memory of a process in bytes.
pub(super) fn resident(process: u32) -> Result<u64> {
    Ok(super::counter(process, "status", "VmRSS")? << 10)
}

/// Abuses three nodes for `time` in every way open to clients: watches that are never read, floods
/// of connections, malformed requests, and large values without a pause.
///
/// # Errors
/// If a nemesis had no effect, or nothing could be written.
pub(crate) async fn trial(time: Duration, seed: u64) -> Result<Vec<Figure>> {
    let mut cluster = Cluster::start(&bounded()).await?;
    let admin = cluster.client().await?.with_deadline(Duration::from_secs(60))?;
    let client = Load::keyspace(&admin, "abuse", 4).await?.with_deadline(DEADLINE)?;
    let kinds = [Kind::SlowConsumers, Kind::ConnectionFlood, Kind::BadRequests, Kind::MassExpiry];
    let mut nemeses: Vec<(Kind, Box<dyn Nemesis>)> =
        kinds.into_iter().map(|kind| (kind, kind.nemesis())).collect();
    let mut field = Field::new(&mut cluster, client.clone(), Random::new(seed));
    for (_, nemesis) in &mut nemeses {
        nemesis.install(&mut field).await?;
    }
    let end = Instant::now() + time;
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let client = client.clone();
        writers.spawn(async move {
            let (mut written, value) = (0, Bytes::from(vec![b'v'; VALUE_BYTES]));
            for n in 0_u64.. {
                if Instant::now() >= end {
                    break;
                }
                let put = client.put(format!("w{writer}/{}", n % KEYS), value.clone()).await;
                written += u64::from(put.is_ok());
            }
            written
        });
    }
    let mut rss_bytes = 0;
    while Instant::now() < end {
        tokio::time::sleep(LOOK).await;
        for (_, nemesis) in &mut nemeses {
            nemesis.step(&mut field).await?;
        }
        for node in 1..=field.cluster.size() {
            let process = field.cluster.node(node).pid().context("it runs")?;
            rss_bytes = rss_bytes.max(resident(process)?);
        }
    }
    let written_mib: u64 = writers.join_all().await.into_iter().sum();
    ensure!(written_mib > 0, "no evidence: nothing was written");
    for (kind, mut nemesis) in nemeses {
        let proof = nemesis.heal(&mut field).await?;
        ensure!(proof.installed, "no evidence: {kind}: {}", proof.words);
        println!("  {kind}: {}", proof.words);
    }
    Ok(vec![
        Figure::at_most("highest RSS of a node", (rss_bytes >> 20) as f64, RSS_MAX_MIB, "MiB"),
        Figure::measured("acknowledged puts", written_mib as f64, "MiB"),
    ])
}
