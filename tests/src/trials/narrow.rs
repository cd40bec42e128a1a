//! A new replica arrives over a narrow link that breaks, while clients write.
//!
//! Each value begins with a label, and a tap on the link counts how often each label passes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use holdfast_client::Client;

use super::{Figure, all_of, incompressible};
use crate::cluster::{Cluster, Options};
use crate::link::{Break, Rule};
use crate::wait::{PATIENCE, until};

/// Size of the range at full scale.
const BYTES: u64 = 200_000_000;
const VALUE_BYTES: usize = 50_000;
/// The start of a label. The number of its value follows.
const MAGIC: [u8; 8] = *b"\xa7narrow\x5c";
/// 8 Mbit/s.
const BYTES_PER_SECOND: u32 = 1_000_000;
/// The link of the new node, with a round trip of 60 ms.
const NARROW: Rule = Rule {
    cut: false,
    delay: Duration::from_millis(30),
    jitter: Duration::ZERO,
    lost_permille: 0,
    bytes_per_second: Some(BYTES_PER_SECOND),
};
/// Pause between two writes during the transfer, which thus take a fifth of the link.
const WRITE_PAUSE: Duration = Duration::from_millis(250);
/// Number of times that all connections to the new node are reset, evenly spread over the data.
const BREAKS: u64 = 3;
/// Pause between two looks at the transfer.
const LOOK: Duration = Duration::from_millis(100);
/// Bytes on the link, as a multiple of the range, at which the transfer counts as endless.
const CARRIED_FACTOR_MAX: u64 = 4;

/// The number of times that each value has passed the link.
#[derive(Clone, Default)]
struct Copies(Arc<Mutex<BTreeMap<u64, u32>>>);

impl Copies {
    /// Counts the labels in `piece`. The few that a frame or a piece divides are missed.
    fn count(&self, piece: &[u8]) {
        let mut copies = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let labels = piece.windows(16).filter_map(|label| label.strip_prefix(&MAGIC));
        for number in labels.filter_map(|number| number.try_into().ok()) {
            *copies.entry(u64::from_le_bytes(number)).or_default() += 1;
        }
    }

    /// Returns the number of values that have passed, and the highest count of one.
    fn totals(&self) -> (u64, u32) {
        let copies = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        (copies.len() as u64, copies.values().copied().max().unwrap_or(0))
    }
}

/// Returns the options of a cluster for [`narrow_link`]. Its ranges flush, compact and purge their
/// logs many times during the transfer.
pub fn narrow_options() -> Options {
    let options = Options::nodes(3).linked().on_disk();
    options.set("journal.retention_range_bytes=1048576").set("engine.memtable_bytes=1048576")
}

pub(super) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let mut cluster = Cluster::start(&narrow_options()).await?;
    measure(&mut cluster, BYTES * scale / 100).await
}

/// Moves a replica of `bytes` bytes to a new node behind a link of 8 Mbit/s.
///
/// # Errors
/// If the replica does not become a voter, a write fails, or a value is sent more than twice.
pub async fn narrow_link(cluster: &mut Cluster, bytes: u64) -> Result<()> {
    measure(cluster, bytes).await.map(drop)
}

async fn measure(cluster: &mut Cluster, bytes: u64) -> Result<Vec<Figure>> {
    let client = cluster.client().await?.with_deadline(PATIENCE)?;
    client.cluster().create_keyspace("large", 1, 3, None).await?;
    let client = client.keyspace("large");
    let keys = bytes / VALUE_BYTES as u64;
    all_of(0..keys, 4, async |key| put(&client, key, key).await).await?;
    let copies = Copies::default();
    let newcomer = cluster.size() + 1;
    for old in 1..newcomer {
        cluster.links().set(old, newcomer, NARROW);
        cluster.links().set(newcomer, old, NARROW);
        let copies = copies.clone();
        cluster.links().tap(old, newcomer, move |piece| copies.count(piece));
    }
    cluster.add_node().await?;
    let writes = AtomicU64::new(0);
    let began = Instant::now();
    tokio::select! {
        failed = write(&client, keys, &writes) => failed?,
        arrived = transfer(cluster, &client, &copies, keys) => arrived?,
    }
    let (seen, most) = copies.totals();
    ensure!(seen >= keys * 9 / 10, "no evidence: {seen} of {keys} values were seen on the link");
    ensure!(most <= 2, "a value was sent {most} times; {} bytes in all", carried(cluster));
    let written = writes.into_inner() * VALUE_BYTES as u64;
    let megabytes = |bytes: u64| bytes as f64 / 1e6;
    let name = format!("a new replica of {} MB over 8 Mbit/s", megabytes(bytes));
    Ok(vec![
        Figure::measured(name, began.elapsed().as_secs_f64(), "s"),
        Figure::measured("written meanwhile", megabytes(written), "MB"),
        Figure::measured("sent to the new node", megabytes(carried(cluster)), "MB"),
        Figure::at_most("most copies of one value", f64::from(most), 2.0, ""),
    ])
}

async fn put(client: &Client, key: u64, number: u64) -> Result<()> {
    let label = [MAGIC, number.to_le_bytes()].concat();
    let value = [&label[..], &incompressible(number, VALUE_BYTES - label.len())].concat();
    client.put(format!("large/{key}"), value).await?;
    Ok(())
}

/// Overwrites keys all over the range, so that compactions replace its files, until a write fails.
async fn write(client: &Client, keys: u64, writes: &AtomicU64) -> Result<()> {
    loop {
        let count = writes.fetch_add(1, Ordering::Relaxed);
        put(client, count * 7_919 % keys, keys + count).await?;
        tokio::time::sleep(WRITE_PAUSE).await;
    }
}

/// Moves a follower to the last node, breaks that node's connections, and waits for the move.
async fn transfer(cluster: &Cluster, client: &Client, copies: &Copies, keys: u64) -> Result<()> {
    let newcomer = cluster.size();
    let range = until(async || {
        let (leader, range) = cluster.leader_of(client, "large/0").await?;
        if !is_moving(cluster, range).await? {
            let follower = cluster.status(leader % (newcomer - 1) + 1).await?.node_id;
            cluster.begin_move(range, follower).await?;
        }
        Ok(range)
    });
    let range = range.await?;
    let id = cluster.status(newcomer).await?.node_id;
    let bytes = keys * VALUE_BYTES as u64;
    let limit = PATIENCE + Duration::from_secs(CARRIED_FACTOR_MAX * bytes) / BYTES_PER_SECOND;
    let began = Instant::now();
    let mut breaks = 0;
    while is_moving(cluster, range).await? || !cluster.hosts(range).await?.contains(&id) {
        let (seen, most) = copies.totals();
        ensure!(
            began.elapsed() < limit,
            "no replica after {limit:?} and {} bytes; {seen} values were sent, up to {most} times",
            carried(cluster)
        );
        if breaks < BREAKS && seen > keys * (breaks + 1) / (BREAKS + 1) {
            breaks += 1;
            (1..newcomer).for_each(|old| cluster.links().sever(old, newcomer, Break::Reset));
        }
        tokio::time::sleep(LOOK).await;
    }
    ensure!(breaks > 0, "no evidence: the transfer was never interrupted");
    Ok(())
}

async fn is_moving(cluster: &Cluster, range: u64) -> Result<bool> {
    Ok(cluster.moves().await?.moves.iter().any(|planned| planned.range_id == range))
}

/// Returns the bytes that have arrived at the last node.
fn carried(cluster: &Cluster) -> u64 {
    (1..cluster.size()).map(|old| cluster.links().counted(old, cluster.size()).carried).sum()
}
