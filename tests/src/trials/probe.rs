//! Clients that send small requests, to measure the effect of other load on them.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_client::Client;
use tokio::task::JoinSet;

use crate::cluster::Cluster;
use crate::figure;
use crate::wait::eventually;

/// Number of clients; each uses one key.
const CLIENTS: usize = 4;
/// Pause between two calls of a client.
const PAUSE: Duration = Duration::from_millis(5);
/// Duration of a measurement on idle nodes.
const QUIET: Duration = Duration::from_secs(10);
/// Nodes are at rest if, on average, each uses less than a thirtieth of a core for this long.
const REST: Duration = Duration::from_secs(2);
/// Longest time until the nodes are at rest after many writes.
const REST_LIMIT: Duration = Duration::from_secs(300);

/// Running clients that put small values, or get them, until they are stopped.
pub(super) struct Probe {
    is_over: Arc<AtomicBool>,
    clients: JoinSet<Result<Latencies>>,
}

/// The measurements of these clients.
#[derive(Clone, Debug, Default)]
pub(super) struct Latencies {
    /// Durations of all calls, sorted.
    took: Vec<Duration>,
}

impl Latencies {
    /// Returns the given permille of the durations.
    pub fn permille(&self, permille: usize) -> Duration {
        figure::permille(&self.took, permille)
    }

    /// Adds the measurements of another time.
    #[must_use]
    pub fn and(mut self, other: Self) -> Self {
        self.took.extend(other.took);
        self.took.sort_unstable();
        self
    }
}

impl Probe {
    /// Starts clients that put values in the keyspace of `client`.
    pub fn start(client: &Client) -> Self {
        Self::begin(client, false)
    }

    /// Starts clients that get values which others have put.
    pub fn start_gets(client: &Client) -> Self {
        Self::begin(client, true)
    }

    fn begin(client: &Client, is_reader: bool) -> Self {
        let is_over = Arc::<AtomicBool>::default();
        let mut clients = JoinSet::new();
        for number in 0..CLIENTS {
            clients.spawn(call(client.clone(), number, is_reader, is_over.clone()));
        }
        Self { is_over, clients }
    }

    /// Stops the clients and returns their measurements.
    ///
    /// # Errors
    /// If a call failed.
    pub async fn end(mut self) -> Result<Latencies> {
        self.is_over.store(true, Ordering::Relaxed);
        let mut all = Latencies::default();
        while let Some(seen) = self.clients.join_next().await {
            all = all.and(seen??);
        }
        ensure!(!all.took.is_empty(), "no call was made");
        Ok(all)
    }

    /// Returns the measurements of clients that run for `time`.
    ///
    /// # Errors
    /// Those of [`Probe::end`].
    pub async fn of(client: &Client, time: Duration) -> Result<Latencies> {
        let probe = Self::start(client);
        tokio::time::sleep(time).await;
        probe.end().await
    }
}

async fn call(
    client: Client,
    number: usize,
    is_reader: bool,
    is_over: Arc<AtomicBool>,
) -> Result<Latencies> {
    let (mut seen, key) = (Latencies::default(), format!("probe/{number}"));
    while !is_over.load(Ordering::Relaxed) {
        let begun = Instant::now();
        let answer = match is_reader {
            true => client.get(key.clone()).await.map(drop),
            false => client.put(key.clone(), "x").await.map(drop),
        };
        answer.with_context(|| format!("after {:?}", begun.elapsed()))?;
        seen.took.push(begun.elapsed());
        tokio::time::sleep(PAUSE).await;
    }
    Ok(seen)
}

/// Returns the CPU time that all nodes have used since their start.
pub(super) fn nodes_cpu_time(cluster: &Cluster) -> Result<Duration> {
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

/// Measures puts while the nodes do nothing else. It first waits for pending compactions.
pub(super) async fn quiet(cluster: &Cluster, client: &Client) -> Result<Latencies> {
    let is_at_rest = async || {
        let before = nodes_cpu_time(cluster)?;
        tokio::time::sleep(REST).await;
        let used = nodes_cpu_time(cluster)?.saturating_sub(before);
        let most = REST * u32::try_from(cluster.size())? / 30;
        ensure!(used < most, "the nodes still use {used:?} in {REST:?}");
        Ok(())
    };
    eventually(REST_LIMIT, is_at_rest).await?;
    Probe::of(client, QUIET).await
}
