//! Many tenants on one cluster: adding and removing them, and their memory.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use holdfast_wire::etcd::etcdserverpb::{PutRequest, RangeRequest};
use tokio::sync::SetOnce;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tonic::transport::Channel;

use super::{Figure, counter, patient};
use crate::{Cluster, Dialer, Fleet, Options};

/// Number of tenants at full scale.
const TENANTS: u64 = 200;
/// Time after which a node has returned unused memory.
const SETTLING: Duration = Duration::from_secs(30);
/// Pause between two puts of a writer.
const PAUSE: Duration = Duration::from_millis(5);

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

/// Measures the memory of idle tenants.
pub(super) async fn idle(scale: u64) -> Result<Vec<Figure>> {
    let (cluster, fleet) = start().await?;
    let count = (TENANTS * scale / 100).max(2);
    let before = resident_mib(&cluster).await?;
    for number in 0..count {
        let dialer = fleet.add(&format!("idle{number}"), "").await?;
        kv(&cluster, &dialer, 0)?.put(put("key")).await?;
    }
    let each = (resident_mib(&cluster).await? - before) / count as f64;
    Ok(vec![Figure::at_most("memory of an idle tenant per node", each, 1.0, "MiB")])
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
