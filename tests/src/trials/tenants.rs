//! Many tenants on one cluster: adding and removing them, their memory, and a noisy neighbour.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_runtime::Reactors;
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use holdfast_wire::etcd::etcdserverpb::{PutRequest, RangeRequest};
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::transport::Channel;

use super::{Figure, all_of, counter, incompressible, patient};
use crate::figure::permille;
use crate::{Cluster, Dialer, Fleet, Options};

/// Number of tenants at full scale.
const TENANTS: u64 = 200;
/// Time after which a node has returned unused memory.
const SETTLING: Duration = Duration::from_secs(30);
/// Pause between two puts of a writer.
const PAUSE: Duration = Duration::from_millis(5);
/// The noisy tenant lists this many values of 8 KiB at once, about its allowance for a second.
const LISTED: u64 = 1_250;
const RATE: &str = "--rate-bytes 10MiB";
/// Number of its clients, and their pause after a refusal, which is the backoff of etcd's client.
const LISTERS: usize = 16;
const BACKOFF: Duration = Duration::from_millis(25);
/// Number of rounds, and the duration of each half of a round at full scale.
const ROUNDS: usize = 5;
const ROUND: Duration = Duration::from_secs(10);

type Kv = KvClient<Channel>;

/// Adds `count` tenants and removes every second one, while another writes to each node without
/// retries. Returns the latencies of these writes.
///
/// # Errors
/// If a request has failed, or a tenant does not see exactly its own data.
pub async fn come_and_go(cluster: &Cluster, fleet: &Fleet, count: u64) -> Result<Vec<Duration>> {
    let steady = fleet.add("steady", "").await?;
    let changes = async {
        let mut tenants = Vec::new();
        for number in 0..count {
            let name = format!("t{number}");
            let dialer = fleet.add(&name, "").await?;
            let mut kv = kv(cluster, &dialer, tenants.len())?;
            kv.put(put(&name)).await.with_context(|| name.clone())?;
            tenants.push((name, kv));
        }
        for (name, _) in tenants.iter().step_by(2) {
            fleet.cli.json_async(&format!("tenant remove {name} --yes")).await?;
        }
        for (number, (name, kv)) in tenants.iter_mut().enumerate() {
            match kv.range(everything()).await.map(|found| found.into_inner().kvs).as_deref() {
                Ok([only]) => ensure!(number % 2 == 1 && only.key == *name, "{name}: {only:?}"),
                other => ensure!(number % 2 == 0 && other.is_err(), "{name}: {other:?}"),
            }
        }
        Ok(())
    };
    writing_during(cluster, &steady, changes).await
}

/// Puts to each node while `work` runs, and returns the sorted latencies.
///
/// # Errors
/// If `work` or a put has failed.
pub async fn writing_during(
    cluster: &Cluster,
    dialer: &Dialer,
    work: impl Future<Output = Result<()>>,
) -> Result<Vec<Duration>> {
    let end = Arc::new(SetOnce::new());
    let mut writers = JoinSet::new();
    for number in 0..cluster.size() {
        let mut kv = kv(cluster, dialer, number)?;
        kv.put(put("first")).await?;
        let end = end.clone();
        writers.spawn(async move {
            let mut latencies = Vec::new();
            while !end.initialized() {
                let begun = Instant::now();
                kv.put(put(&number.to_string())).await.context("a put of the neighbour")?;
                latencies.push(begun.elapsed());
                sleep(PAUSE).await;
            }
            anyhow::Ok(latencies)
        });
    }
    work.await?;
    end.set(())?;
    let mut all = writers.join_all().await.into_iter().collect::<Result<Vec<_>>>()?.concat();
    all.sort_unstable();
    Ok(all)
}

pub(super) async fn trial(scale: u64) -> Result<Vec<Figure>> {
    let (cluster, fleet) = start().await?;
    let count = (TENANTS * scale / 100).max(2);
    let latencies = come_and_go(&cluster, &fleet, count).await?;
    let what = format!("puts without a failure while {count} tenants come and half of them go");
    let mut figures = vec![Figure::at_least(&what, latencies.len() as f64, count as f64)];
    figures.extend(Figure::percentiles("latency of these puts", latencies, None, None));
    Ok(figures)
}

/// Measures the cost of idle tenants, and that of a noisy one to its neighbour.
pub(super) async fn costs(scale: u64) -> Result<Vec<Figure>> {
    let (cluster, fleet) = start().await?;
    let count = (TENANTS * scale / 100).max(2);
    let before = resident_mib(&cluster).await?;
    for number in 0..count {
        let dialer = fleet.add(&format!("idle{number}"), "").await?;
        kv(&cluster, &dialer, 0)?.put(put("key")).await?;
    }
    let each = (resident_mib(&cluster).await? - before) / count as f64;
    let slower = noisy_neighbour(&cluster, &fleet, ROUND * u32::try_from(scale)? / 100).await?;
    Ok(vec![Figure::at_most("memory of an idle tenant per node", each, 1.0, "MiB"), slower])
}

async fn noisy_neighbour(cluster: &Cluster, fleet: &Fleet, round: Duration) -> Result<Figure> {
    let quiet = fleet.add("quiet", "").await?;
    let noisy = fleet.add("noisy", "").await?;
    let filler = kv(cluster, &noisy, 0)?;
    all_of(0..LISTED, 16, async |number| {
        let mut request = put(&number.to_string());
        request.get_mut().value = incompressible(number, 8 << 10);
        Ok(filler.clone().put(request).await.map(drop)?)
    })
    .await?;
    fleet.cli.json_async(&format!("tenant alter noisy {RATE}")).await?;
    let mut pairs = Vec::new();
    for _ in 0..ROUNDS {
        let alone = writing_during(cluster, &quiet, list(cluster, &noisy, 0, round)).await?;
        let beside = writing_during(cluster, &quiet, list(cluster, &noisy, LISTERS, round)).await?;
        pairs.push([alone, beside].map(|latencies| permille(&latencies, 990)));
    }
    let ratio = |[alone, beside]: &[Duration; 2]| beside.div_duration_f64(*alone);
    pairs.sort_by(|one, other| ratio(one).total_cmp(&ratio(other)));
    let what = "p99 of puts beside large lists at their rate limit, of that without";
    let median = pairs.get(ROUNDS / 2).map(ratio);
    Ok(Figure::at_most(what, median, 2.0, "×").with_note(format!("{pairs:.1?}")))
}

/// Has `clients` list all keys for `time`. Some lists must be served.
async fn list(cluster: &Cluster, dialer: &Dialer, clients: usize, time: Duration) -> Result<()> {
    let end = Instant::now() + time;
    // Decoding a list blocks its thread, which would add to the latency that the writers measure.
    let thread = Reactors::start("listers", 1)?;
    let mut listers = JoinSet::new();
    for number in 0..clients {
        let _on_that_thread = thread.handle(0).enter();
        let mut kv = kv(cluster, dialer, number)?;
        listers.spawn(async move {
            let (mut served, mut refused) = (0, 0);
            while Instant::now() < end {
                let Err(status) = kv.range(everything()).await else {
                    served += 1;
                    continue;
                };
                ensure!(status.message() == "etcdserver: too many requests", "{status}");
                refused += 1;
                sleep(BACKOFF).await;
            }
            Ok((served, refused))
        });
    }
    sleep(time).await;
    let counts = listers.join_all().await.into_iter().collect::<Result<Vec<_>>>()?;
    let is_served = counts.iter().any(|one| one.0 > 0);
    ensure!(clients == 0 || is_served, "lists served and refused: {counts:?}");
    Ok(())
}

async fn start() -> Result<(Cluster, Fleet)> {
    let mut cluster = Cluster::start(&Options::nodes(3).left_empty()).await?;
    let fleet = Fleet::bootstrap(&mut cluster, |_| Vec::new()).await?;
    Ok((cluster, fleet))
}

/// Returns the mean resident memory of the nodes once they are idle.
async fn resident_mib(cluster: &Cluster) -> Result<f64> {
    sleep(SETTLING).await;
    let of_node = |i| counter(cluster.node(i).pid().context("no process")?, "status", "VmRSS");
    let kib: u64 = (1..=cluster.size()).map(of_node).sum::<Result<_>>()?;
    Ok(kib as f64 / 1_024.0 / cluster.size() as f64)
}

fn kv(cluster: &Cluster, dialer: &Dialer, turn: usize) -> Result<Kv> {
    let channel = dialer.rpc(&cluster.node(1 + turn % cluster.size()).client)?.channel();
    Ok(KvClient::new(channel).max_decoding_message_size(usize::MAX))
}

fn put(key: &str) -> tonic::Request<PutRequest> {
    patient(PutRequest { key: key.to_owned().into(), value: "x".into(), ..<_>::default() })
}

fn everything() -> tonic::Request<RangeRequest> {
    patient(RangeRequest { key: "\0".into(), range_end: "\0".into(), ..<_>::default() })
}
