//! Millions of keys are removed at once while other clients put small values.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::{StreamExt, TryStreamExt};
use holdfast_client::{Client, Lease, Operation};
use holdfast_wire::etcd::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::request_op::Request as TxnOp;
use tonic::transport::{Channel, Endpoint};

use super::probe::{Latencies, Probe};
use super::{Figure, all_of, elections_since, patient, terms};
use crate::cluster::{Cluster, Options};
use crate::wait::eventually;

/// Number of keys at full scale.
const KEYS: u64 = 2_500_000;
/// Number of keys in a batch that loads them, and in a transaction of the etcd API.
const TOGETHER: u64 = 1_000;
const TOGETHER_ETCD: u64 = 100;
/// Number of concurrent batches.
const LOADERS: usize = 16;
/// Number of keys per lease, and per `DeleteRange` of the etcd API: the most that one revision can
/// remove.
const LOT: u64 = 100_000;
/// Number of leases that are revoked concurrently.
const REVOKERS: usize = 4;
/// Duration of each measurement without a removal.
const QUIET: Duration = Duration::from_secs(10);
/// Maximum slowdown of puts compared with those before and after the removal, as a factor.
const SLOWER_MAX: f64 = 3.0;
/// Nodes are at rest if, on average, each uses less than a thirtieth of a processor for this long.
const REST: Duration = Duration::from_secs(2);
/// Longest time until the nodes are at rest after many writes.
const REST_LIMIT: Duration = Duration::from_secs(300);
/// The `nice` value of the loops that keep the processors busy: that of the nodes' own threads that
/// remove keys.
const NICE: i32 = 10;
const PATIENCE: Duration = Duration::from_secs(60);
/// The prefix of all keys. Its tag places them in one range.
const PREFIX: &str = "{many}/";

/// Returns a key; keys of the same lot share a prefix.
fn key(at: u64) -> String {
    format!("{PREFIX}{}/{at}", at / LOT)
}

/// Calls `load` with the first key of every batch, several at a time.
async fn in_batches(keys: u64, together: u64, load: impl AsyncFn(u64) -> Result<()>) -> Result<()> {
    all_of((0..keys).step_by(usize::try_from(together)?), LOADERS, load).await
}

/// Puts the keys. If there are leases, the keys of each [`LOT`] get one of their own.
async fn fill(client: &Client, keys: u64, leases: &[Lease]) -> Result<()> {
    let put = |at| {
        let put = Operation::put(key(at), "x");
        let lease = usize::try_from(at / LOT).ok().and_then(|place| leases.get(place));
        lease.into_iter().fold(put, |put, lease| put.lease(lease.id()))
    };
    in_batches(keys, TOGETHER, async |from| {
        let puts = (from..from + TOGETHER).map(put);
        let answers = puts.fold(client.batch(), |batch, put| batch.push(put)).send().await?;
        answers.into_iter().try_for_each(|answer| answer.map(drop))?;
        Ok(())
    })
    .await
}

async fn fill_etcd(client: &KvClient<Channel>, keys: u64) -> Result<()> {
    in_batches(keys, TOGETHER_ETCD, async |from| {
        let put = |at| {
            let put =
                pb::PutRequest { key: key(at).into(), value: "x".into(), ..Default::default() };
            pb::RequestOp { request: Some(TxnOp::RequestPut(put)) }
        };
        let success = (from..from + TOGETHER_ETCD).map(put).collect();
        client.clone().txn(patient(pb::TxnRequest { success, ..Default::default() })).await?;
        Ok(())
    })
    .await
}

/// Loops that keep all processors busy until they are dropped.
///
/// Three nodes that remove keys use every processor of a small machine. So would any other program,
/// and it would slow down puts as well; virtual machines are even paused when they use up their
/// share. Puts beside these loops show how much of a slowdown is due to that.
struct Busy(Arc<AtomicBool>);

impl Busy {
    fn start() -> Result<Self> {
        let is_over = Arc::<AtomicBool>::default();
        for _ in 0..std::thread::available_parallelism()?.get() {
            let is_over = is_over.clone();
            std::thread::Builder::new().name("busy".to_owned()).spawn(move || {
                // Linux keeps this per thread.
                let _ = rustix::process::setpriority_process(None, NICE);
                while !is_over.load(Ordering::Relaxed) {
                    std::hint::spin_loop();
                }
            })?;
        }
        Ok(Self(is_over))
    }
}

impl Drop for Busy {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Returns the processor time that all nodes have used since their start.
fn used(cluster: &Cluster) -> Result<Duration> {
    let mut ticks = 0;
    for node in 1..=cluster.size() {
        let process = cluster.node(node).pid().context("a node does not run")?;
        let stat = std::fs::read_to_string(format!("/proc/{process}/stat"))?;
        // User and system time are the 14th and 15th field; the second one may contain spaces.
        let (_, fields) = stat.rsplit_once(") ").context("no name in it")?;
        for time in fields.split(' ').skip(11).take(2) {
            ticks += time.parse::<u64>()?;
        }
    }
    Ok(Duration::from_secs_f64(ticks as f64 / rustix::param::clock_ticks_per_second() as f64))
}

/// Measures puts while the nodes do nothing else. What many writes have left to do must be over.
pub(super) async fn quiet(cluster: &Cluster, client: &Client) -> Result<Latencies> {
    let is_at_rest = async || {
        let before = used(cluster)?;
        tokio::time::sleep(REST).await;
        let used = used(cluster)?.saturating_sub(before);
        let most = REST * u32::try_from(cluster.size())? / 30;
        ensure!(used < most, "the nodes still use {used:?} in {REST:?}");
        Ok(())
    };
    eventually(REST_LIMIT, is_at_rest).await?;
    Probe::of(client, QUIET).await
}

/// Measures the effect of `removal` on the puts of other clients, and on the leaders of all ranges:
/// also range 0 and the one that is emptied.
async fn beside(
    (cluster, client): (&Cluster, &Client),
    what: &str,
    keys: u64,
    removal: impl Future<Output = Result<u64>>,
) -> Result<Vec<Figure>> {
    let before = quiet(cluster, client).await?;
    let loops = Busy::start()?;
    let busy = Probe::of(client, QUIET).await?.permille(990);
    drop(loops);
    let old = terms(cluster).await?;
    eprintln!("{what}: removing {keys} keys");
    let (probe, begun) = (Probe::start(client), Instant::now());
    let removed = removal.await?;
    let (took, seen) = (begun.elapsed(), probe.end().await?);
    ensure!(removed == keys, "{what}: {removed} of {keys} keys were removed");
    let elections = elections_since(&old, cluster).await?;
    // On both sides of the removal, so that it does not matter if the machine becomes slower.
    let quiet = before.and(quiet(cluster, client).await?).permille(990);
    let meanwhile = seen.permille(990);
    eprintln!(
        "{what}: {keys} keys in {took:.1?}; puts beside it p99 {meanwhile:.1?}, the longest \
         {:.1?}; p99 quiet {quiet:.1?}, beside busy processors {busy:.1?}",
        seen.permille(1_000)
    );
    let slower = |than: Duration| meanwhile.as_secs_f64() / than.as_secs_f64();
    let puts = format!("p99 of puts beside a removal {what}");
    Ok(vec![
        Figure::at_most(format!("{puts}, of quiet"), slower(quiet), SLOWER_MAX, "×"),
        Figure::measured(format!("{puts}, of that beside busy processors"), slower(busy), "×"),
        Figure::at_most(format!("elections beside a removal {what}"), elections, 0.0, ""),
    ])
}

pub(super) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let keys = (KEYS * scale / 100).next_multiple_of(TOGETHER);
    let cluster = Cluster::start(&Options::nodes(3)).await?;
    let client = cluster.client().await?.with_deadline(PATIENCE)?;
    client.cluster().create_keyspace("bulk", 8, 0, None).await?;
    let bulk = client.keyspace("bulk");
    let mut figures = Vec::new();

    fill(&bulk, keys, &[]).await?;
    // `holdfast del` prints this progress if a terminal follows it.
    let reports = Arc::<AtomicU64>::default();
    let count = reports.clone();
    let removal = async {
        let delete = bulk.delete_prefix(PREFIX).on_progress(move |_| {
            count.fetch_add(1, Ordering::Relaxed);
        });
        let removed = delete.send().await?;
        let reports = reports.load(Ordering::Relaxed);
        ensure!(reports + 1 >= keys.div_ceil(LOT), "{reports} reports of progress");
        Ok(removed)
    };
    figures.extend(beside((&cluster, &client), "by prefix", keys, removal).await?);

    let mut leases = Vec::new();
    for _ in 0..keys.div_ceil(LOT) {
        leases.push(bulk.grant_lease(PREFIX, Duration::from_secs(3_600)).await?);
    }
    fill(&bulk, keys, &leases).await?;
    let removal = async {
        let revokes = futures_util::stream::iter(leases).map(Lease::revoke);
        let removed = revokes.buffer_unordered(REVOKERS).try_collect::<Vec<u64>>().await?;
        Ok(removed.into_iter().sum())
    };
    figures.extend(beside((&cluster, &client), "by lease", keys, removal).await?);

    let endpoint = Endpoint::from_shared(format!("http://{}", cluster.node(1).client))?;
    let etcd = KvClient::new(endpoint.connect().await?);
    fill_etcd(&etcd, keys).await?;
    let removal = async {
        let mut removed = 0;
        for lot in 0..keys.div_ceil(LOT) {
            // `0` follows the slash in ASCII, so it ends the interval after all keys of the lot.
            let [key, range_end] = ["/", "0"].map(|end| format!("{PREFIX}{lot}{end}").into());
            let request = pb::DeleteRangeRequest { key, range_end, prev_kv: false };
            let answer = etcd.clone().delete_range(patient(request)).await?;
            removed += u64::try_from(answer.into_inner().deleted)?;
        }
        Ok(removed)
    };
    figures.extend(beside((&cluster, &client), "by etcd's DeleteRange", keys, removal).await?);
    Ok(figures)
}
