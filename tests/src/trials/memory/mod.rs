//! Memory use of nodes under the largest possible requests, four of a kind at a time.
//!
//! The system itself notes the highest use of a process, so that no moment is missed.
//!
//! Each kind states how many bytes of values a request moves, because the memory use under requests
//! that move fewer would prove nothing. Requests that replace or remove values store their own
//! first, so that the values that others read remain.

mod etcd;
mod json;
mod sdk;

use std::collections::BTreeMap;
use std::fs;
use std::pin::Pin;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use holdfast_client::{Client, History};
use holdfast_model::limits::{REQUEST_DEADLINE_MAX, VALUE_BYTES_MAX};
use holdfast_model::position;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use super::abuse::{BUDGET_MIB, RSS_MAX_MIB, bounded, resident};
use super::{Figure, incompressible};
use crate::cluster::Cluster;
use crate::wait::eventually;

/// Number of concurrent requests of a kind.
const AT_ONCE: usize = 4;
/// Time during which requests of a kind are sent.
const EACH: Duration = Duration::from_secs(15);
/// Number of ranges in the keyspace.
const RANGES: u32 = 64;
/// Retention of old versions: longer than a watch needs to read them.
const HISTORY: Duration = Duration::from_secs(120);
/// Maximum number of keys that are tried to find one for each range.
const KEYS_TRIED_MAX: usize = 10_000;
/// Pause before a look or a request that has failed is repeated.
const LOOK: Duration = Duration::from_millis(50);
/// Longest time until nodes have returned memory that they no longer use. They keep it for ten
/// seconds, and look for such memory every ten.
const RETURNED_MAX: Duration = Duration::from_secs(60);

type Answer = Pin<Box<dyn Future<Output = Result<usize>> + Send>>;
/// The name of a kind, the number of bytes that each of its requests moves at least, and a function
/// that sends one for the client with the given number and returns the bytes that it moved.
type Kind = (&'static str, usize, fn(Clients, usize) -> Answer);

/// The means to send requests of all kinds.
#[derive(Clone)]
struct Clients {
    sdk: Client,
    /// A connection to each node, for the etcd API.
    nodes: Vec<Channel>,
    /// The HTTP address of each node.
    pages: Vec<String>,
    /// The longest value; shorter ones are slices of it.
    value: Bytes,
}

impl Clients {
    async fn new(cluster: &Cluster) -> Result<Self> {
        let client = cluster.client().await?.with_deadline(REQUEST_DEADLINE_MAX)?;
        let history = Some(History::Duration(HISTORY));
        client.cluster().create_keyspace("memory", RANGES, 0, history).await?;
        let sdk = client.keyspace("memory");
        // Makes the client learn the ranges of the keyspace.
        sdk.get("any").await?;
        let (mut nodes, mut pages) = (Vec::new(), Vec::new());
        for node in 1..=cluster.size() {
            nodes.push(cluster.rpc(node).await?.channel());
            pages.push(cluster.node(node).http.clone());
        }
        Ok(Self { sdk, nodes, pages, value: incompressible(0, VALUE_BYTES_MAX) })
    }

    /// Returns `count` keys below `folder`, each in a range of its own: a range returns only one
    /// long value to a batch.
    fn keys(&self, folder: &str, count: usize) -> Result<Vec<String>> {
        let (map, mut keys) = (self.sdk.map(), BTreeMap::new());
        for at in 0..KEYS_TRIED_MAX {
            if keys.len() == count {
                break;
            }
            let key = format!("{folder}/{at}");
            let range = map.lookup(self.sdk.keyspace_name(), position(key.as_bytes()))?;
            keys.entry(range.id).or_insert(key);
        }
        ensure!(keys.len() == count, "{} of {count} ranges have a key", keys.len());
        Ok(keys.into_values().collect())
    }
}

/// Returns the processes of all nodes.
fn processes(cluster: &Cluster) -> Result<Vec<u32>> {
    let process = |node| cluster.node(node).pid().with_context(|| format!("node {node} ended"));
    (1..=cluster.size()).map(process).collect()
}

/// Returns the highest memory use of a node now, in MiB.
fn highest(cluster: &Cluster) -> Result<u64> {
    let mut most = 0;
    for process in processes(cluster)? {
        most = most.max(resident(process)?);
    }
    Ok(most >> 20)
}

/// Begins to note the highest memory use of a process.
fn watch_peak(process: u32) -> Result<()> {
    let file = format!("/proc/{process}/clear_refs");
    // This resets the peak and clears nothing.
    fs::write(&file, "5").context(file)
}

/// Returns the highest memory use of a node while requests of a kind are under way, in MiB. What
/// the kind before has left behind does not count.
async fn measure(cluster: &Cluster, clients: &Clients, kind: Kind) -> Result<u64> {
    let (name, bytes, ask) = kind;
    eventually(RETURNED_MAX, async || {
        let most = highest(cluster)?;
        ensure!(most <= BUDGET_MIB, "a node that has nothing to do uses {most} MiB");
        Ok(())
    })
    .await?;
    let processes = processes(cluster)?;
    processes.iter().try_for_each(|process| watch_peak(*process))?;
    let (end, mut asking) = (Instant::now() + EACH, JoinSet::new());
    for at in 0..AT_ONCE {
        let clients = clients.clone();
        asking.spawn(async move {
            let mut answered = 0;
            while Instant::now() < end {
                match ask(clients.clone(), at).await {
                    Ok(moved) => {
                        ensure!(moved >= bytes, "a request moved {moved} of {bytes} bytes");
                        answered += 1;
                    }
                    Err(error) => {
                        eprintln!("    {error:#}");
                        tokio::time::sleep(LOOK).await;
                    }
                }
            }
            // Without its requests, fewer than four were under way at a time.
            ensure!(answered > 0, "client {at} got no answer");
            Ok(answered)
        });
    }
    let (mut most, mut answered) = (0, 0);
    while let Some(client) = asking.join_next().await {
        answered += client??;
    }
    for process in processes {
        most = most.max(super::counter(process, "status", "VmHWM")? >> 10);
    }
    eprintln!("{name}: {most} MiB, {answered} requests of {} MiB or more", bytes >> 20);
    Ok(most)
}

pub(super) async fn trial(_scale: u64) -> Result<Vec<Figure>> {
    let mut cluster = Cluster::start(&bounded()).await?;
    let clients = Clients::new(&cluster).await?;
    sdk::fill(&clients).await?;
    etcd::fill(&clients).await?;
    let (mut figures, mut failures) = (Vec::new(), Vec::new());
    for kind in sdk::KINDS.into_iter().chain(etcd::KINDS).chain(json::KINDS) {
        let (name, ..) = kind;
        match measure(&cluster, &clients, kind).await.with_context(|| name) {
            Ok(most) => {
                let what = format!("memory under the largest {name}");
                figures.push(Figure::at_most(what, most as f64, RSS_MAX_MIB, "MiB"));
            }
            Err(error) => {
                eprintln!("{error:#}");
                failures.push(format!("{error:#}"));
            }
        }
        for node in 1..=cluster.size() {
            ensure!(cluster.node_mut(node).is_running(), "{name}: node {node} ended");
        }
    }
    ensure!(failures.is_empty(), "not measured: {}", failures.join("; "));
    Ok(figures)
}
