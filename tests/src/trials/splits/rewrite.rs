//! A large range splits while clients write, and both halves rewrite their files.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use holdfast_client::{Client, Splits};
use holdfast_model::position;
use tokio::time::sleep;

use super::fill;
use crate::cluster::{Cluster, Options};
use crate::figure::Figure;
use crate::node::files;
use crate::splits::{SPLITS_LIMIT, split_into};
use crate::trials::probe::Probe;
use crate::trials::removal::quiet;
use crate::writers::{Writes, flows, stall};

/// Size of the range at full scale.
const BYTES: u64 = 10 << 30;
/// Longest time without an acknowledged write in the lower and the upper half, in milliseconds.
pub(crate) const PAUSES_MAX_MS: [(&str, f64); 2] = [("lower", 200.0), ("upper", 500.0)];
/// Maximum disk usage, as a multiple of the size of the range.
pub(crate) const DISK_MAX: f64 = 2.0;
/// Maximum slowdown of puts during the rewrite, as a factor.
pub(crate) const SLOWER_MAX: f64 = 2.0;
/// Time after the publication of the split in which a pause still counts.
const AFTERMATH: Duration = Duration::from_secs(1);
/// Longest time for the rewrite.
const REWRITE_LIMIT: Duration = Duration::from_secs(3_600);
/// Pause between two looks at the disks.
const LOOK: Duration = Duration::from_millis(100);
/// Size from which a staged file is not the small table that a split adds to the linked ones.
const RECEIVED_BYTES_MIN: u64 = 1 << 20;
const PATIENCE: Duration = Duration::from_secs(60);

/// The measurements of one split.
#[derive(Clone, Debug)]
pub(crate) struct Measured {
    /// The longest time without an acknowledged write, in the lower and in the upper half.
    pub pauses: [Duration; 2],
    /// Number of nodes that did not get the child from their own files alone.
    pub snapshots: usize,
    /// The highest disk usage of a node, as a multiple of the size of the range.
    pub disk: f64,
    /// The p99 latency of puts during the rewrite, as a multiple of that of quiet nodes.
    pub slower: f64,
}

impl Measured {
    pub fn figures(&self) -> Vec<Figure> {
        let pause = |((half, limit), pause): ((&str, f64), Duration)| {
            let name = format!("write pause in the {half} half");
            Figure::at_most(name, pause.as_secs_f64() * 1e3, limit, "ms")
        };
        let mut figures: Vec<_> = PAUSES_MAX_MS.into_iter().zip(self.pauses).map(pause).collect();
        figures.extend([
            Figure::at_most("nodes that received a snapshot", self.snapshots as f64, 0.0, ""),
            Figure::at_most("peak disk usage, of the range's size", self.disk, DISK_MAX, "×"),
            Figure::at_most("p99 of puts in the rewrite, of quiet", self.slower, SLOWER_MAX, "×"),
        ]);
        figures
    }
}

/// The observations of the replicas' files on one node.
#[derive(Clone, Debug, Default)]
struct Disk {
    /// The disk usage at the first look, at the last one, and at most.
    first_bytes: u64,
    last_bytes: u64,
    peak_bytes: u64,
    /// Whether two ranges have shared a file.
    has_shared: bool,
    /// Whether a large file was staged that no other range had.
    has_received: bool,
}

impl Disk {
    /// Looks at the files below `ranges`. A file with several links counts once.
    fn look(&mut self, ranges: &Path) {
        // The search fails if a directory disappears meanwhile.
        let Ok(paths) = files(ranges) else { return };
        let (mut owners, mut bytes) = (BTreeMap::new(), 0);
        for path in &paths {
            let Ok(file) = path.metadata() else { continue };
            let top = path.strip_prefix(ranges).ok().and_then(|rest| rest.iter().next());
            let top = top.and_then(|top| top.to_str()).unwrap_or_default();
            let range = top.split('-').next().unwrap_or_default();
            match owners.insert(file.ino(), range) {
                Some(other) => self.has_shared |= other != range && file.nlink() > 1,
                None => bytes += file.blocks() * 512,
            }
            let is_own = file.nlink() == 1 && file.len() >= RECEIVED_BYTES_MIN;
            self.has_received |= is_own && top.contains(".staging");
        }
        if self.first_bytes == 0 {
            self.first_bytes = bytes;
        }
        (self.last_bytes, self.peak_bytes) = (bytes, self.peak_bytes.max(bytes));
    }

    /// Returns the peak as a multiple of the size, to which the clients add meanwhile.
    fn peak(&self) -> f64 {
        self.peak_bytes as f64 / self.first_bytes.max(self.last_bytes) as f64
    }
}

fn look_at_all(cluster: &Cluster, disks: &mut [Disk]) {
    (1..).zip(disks).for_each(|(i, disk)| disk.look(&cluster.node(i).data().join("ranges")));
}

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
    let mut work = std::pin::pin!(work);
    let (pauses, took, during) = loop {
        tokio::select! {
            done = &mut work => break done?,
            () = sleep(LOOK) => look_at_all(&cluster, &mut disks),
        }
    };
    // The machine itself becomes faster and slower.
    let quiet = before.and(quiet(&cluster, &client).await?);
    look_at_all(&cluster, &mut disks);
    let measured = Measured {
        pauses,
        snapshots: disks.iter().filter(|disk| disk.has_received || !disk.has_shared).count(),
        disk: disks.iter().map(Disk::peak).fold(0.0, f64::max),
        slower: during.permille(990).as_secs_f64() / quiet.permille(990).as_secs_f64(),
    };
    let mut figures = vec![
        Figure::measured("size of the range", bytes as f64 / f64::from(1 << 30), "GiB"),
        Figure::measured("time for the rewrite", took.as_secs_f64(), "s"),
    ];
    figures.extend(measured.figures());
    Ok(figures)
}
