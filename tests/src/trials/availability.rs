//! Write availability: how long a range accepts no linearizable write after an event at its leader.
//!
//! Four clients write to one range without a pause. The result is the longest time between two
//! acknowledgements, of any client, from the event until writes flow again.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use futures_util::future::LocalBoxFuture;
use holdfast_client::Client;
use holdfast_model::RangeId;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::{Cluster, Options};
use crate::load::Load;

/// Number of clients that write.
const WRITERS: u64 = 4;
/// Deadline of each write.
const DEADLINE: Duration = Duration::from_secs(20);
/// Time for which writes must flow before the next event.
const CALM: Duration = Duration::from_millis(300);
/// Minimum duration of an event.
const EVENT_MIN: Duration = Duration::from_millis(1_500);
/// Longest wait for writes to flow again.
const EVENT_MAX: Duration = Duration::from_secs(15);
/// Longest time between acknowledgements at which writes still count as flowing.
const FLOWING: Duration = Duration::from_millis(100);

/// An event at a leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Event {
    /// The process is killed (SIGKILL).
    Kill,
    /// The process is paused (SIGSTOP).
    Pause,
    /// The node is cut off from all others.
    Isolate,
    /// The leader transfers its leadership on request.
    Transfer,
    /// The node shuts down (SIGTERM).
    Stop,
}

impl Event {
    /// All events.
    pub const ALL: [Self; 5] = [Self::Kill, Self::Pause, Self::Isolate, Self::Transfer, Self::Stop];

    /// Returns the targets for the median and the 99th percentile.
    pub fn target(self) -> (Option<Duration>, Option<Duration>) {
        match self {
            Self::Kill => (Some(Duration::from_secs(1)), Some(Duration::from_millis(2_500))),
            // A silent leader must cost no more than a dead one.
            Self::Pause | Self::Isolate => (None, Some(Duration::from_millis(2_500))),
            Self::Transfer | Self::Stop => (None, Some(Duration::from_millis(500))),
        }
    }
}

/// The times of acknowledged writes.
#[derive(Clone, Debug)]
struct Writes {
    began: Instant,
    /// Time of the last acknowledgement, in microseconds since `began`.
    last: Arc<AtomicU64>,
    /// Start and end of the gaps between acknowledgements, if longer than 1 ms.
    gaps: Arc<Mutex<Vec<(u64, u64)>>>,
    is_over: Arc<AtomicBool>,
}

impl Writes {
    fn start(client: &Client, key: &str) -> Result<(Self, JoinSet<Result<()>>)> {
        let writes = Self {
            began: Instant::now(),
            last: Arc::default(),
            gaps: Arc::default(),
            is_over: Arc::default(),
        };
        let mut writers = JoinSet::new();
        for writer in 0..WRITERS {
            let (client, writes) = (client.with_deadline(DEADLINE)?, writes.clone());
            let key = format!("{{{key}}}{writer}");
            writers.spawn(async move { writes.write(client, key).await });
        }
        Ok((writes, writers))
    }

    async fn write(self, client: Client, key: String) -> Result<()> {
        for n in 0_u64.. {
            if self.is_over.load(Ordering::Relaxed) {
                break;
            }
            client.put(key.clone(), n.to_string()).await?;
            self.acknowledged();
        }
        Ok(())
    }

    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX)
    }

    fn acknowledged(&self) {
        let mut gaps = self.gaps.lock().unwrap_or_else(PoisonError::into_inner);
        let now = self.now();
        let before = self.last.swap(now, Ordering::Relaxed);
        if now.saturating_sub(before) > 1_000 {
            gaps.push((before, now));
        }
    }

    /// Returns the time since the last acknowledgement.
    fn quiet(&self) -> Duration {
        let last = self.last.load(Ordering::Relaxed);
        Duration::from_micros(self.now().saturating_sub(last))
    }

    /// Returns the longest gap between acknowledgements that ended after `moment`.
    fn longest_since(&self, moment: u64) -> Duration {
        let gaps = self.gaps.lock().unwrap_or_else(PoisonError::into_inner);
        let since = gaps.iter().filter(|(_, end)| *end >= moment);
        Duration::from_micros(since.map(|(begin, end)| end - begin).max().unwrap_or(1_000))
    }
}

/// Returns the given permille of `sorted` durations, by the nearest rank.
pub(crate) fn permille(sorted: &[Duration], permille: usize) -> Duration {
    let rank = (sorted.len() * permille).div_ceil(1_000).max(1);
    sorted.get(rank - 1).copied().unwrap_or_default()
}

/// The distribution of gaps for one kind of event.
#[derive(Clone, Debug)]
pub struct Distribution {
    /// The event.
    pub event: Event,
    /// The longest gap after each event, sorted.
    pub gaps: Vec<Duration>,
}

impl Distribution {
    /// Returns the percentile of the gaps, by the nearest rank.
    pub fn percentile(&self, percent: usize) -> Duration {
        permille(&self.gaps, percent * 10)
    }

    /// Whether the targets are met.
    pub fn is_met(&self) -> bool {
        let (half, most) = self.event.target();
        let is_below = |target: Option<Duration>, percent| {
            target.is_none_or(|target| self.percentile(percent) <= target)
        };
        !self.gaps.is_empty() && is_below(half, 50) && is_below(most, 99)
    }

    /// Returns a one-line summary.
    pub fn line(&self) -> String {
        let (half, most) = self.event.target();
        let target = |target: Option<Duration>| target.map_or("–".into(), |t| format!("{t:?}"));
        format!(
            "{:?}: {} events, p50 {:?} (target {}), p99 {:?} (target {}), max {:?}, {}",
            self.event,
            self.gaps.len(),
            self.percentile(50),
            target(half),
            self.percentile(99),
            target(most),
            self.percentile(100),
            if self.is_met() { "met" } else { "MISSED" },
        )
    }
}

/// Causes `event` `count` times on three nodes with the default configuration. The future is in a
/// box, so that it is not compiled again for the program that awaits it.
///
/// # Errors
/// If the cluster does not start or recover, or an event did not take effect.
pub fn measure(event: Event, count: usize) -> LocalBoxFuture<'static, Result<Distribution>> {
    Box::pin(measure_unboxed(event, count))
}

async fn measure_unboxed(event: Event, count: usize) -> Result<Distribution> {
    let mut cluster = Cluster::start(&Options::nodes(3).linked()).await?;
    let client = cluster.client().await?.with_deadline(Duration::from_secs(60))?;
    let client = Load::keyspace(&client, "availability", 1).await?;
    let (writes, mut writers) = Writes::start(&client, "w")?;
    let mut gaps = Vec::new();
    for _ in 0..count {
        cluster.healthy().await?;
        flows(&writes).await?;
        gaps.push(happens(&mut cluster, &client, &writes, event).await?);
    }
    writes.is_over.store(true, Ordering::Relaxed);
    while let Some(writer) = writers.join_next().await {
        writer?.context("a write failed")?;
    }
    gaps.sort_unstable();
    Ok(Distribution { event, gaps })
}

/// Moves replicas of the only range in the keyspace of `client`, `count` of them one after the
/// other. Returns the longest time between two acknowledged writes during each move. The range may
/// have `bytes` bytes, and a node without a replica of it is needed.
///
/// # Errors
/// If a write fails, or a move does not end.
pub(crate) async fn in_moves(
    cluster: &Cluster,
    client: &Client,
    count: usize,
    bytes: u64,
) -> Result<Vec<Duration>> {
    let (writes, mut writers) = Writes::start(client, "w")?;
    let mut gaps = Vec::new();
    for _ in 0..count {
        sleep(CALM).await;
        // The first of its hosts has been there for longest, so that each replica moves in turn.
        let (_, range) = cluster.leader_of(client, "{w}0").await?;
        let hosts = cluster.hosts(range).await?;
        let from = hosts.first().context("a range without replicas")?;
        let begin = writes.now();
        cluster.move_away(range, *from, bytes).await?;
        // The members change at the end, and writes may still stand still.
        gaps.push(stall(&writes, begin, CALM).await.context("after a move")?);
    }
    writes.is_over.store(true, Ordering::Relaxed);
    while let Some(writer) = writers.join_next().await {
        writer?.context("a write failed")?;
    }
    Ok(gaps)
}

/// Waits until writes have flowed for a while.
async fn flows(writes: &Writes) -> Result<()> {
    let end = Instant::now() + EVENT_MAX;
    while Instant::now() < end {
        let begin = writes.now();
        sleep(CALM).await;
        if writes.quiet() < FLOWING && writes.longest_since(begin) < FLOWING {
            return Ok(());
        }
    }
    bail!("writes do not flow")
}

/// Returns the longest gap between acknowledgements since `begin`, once writes flow again and
/// `least` has passed.
async fn stall(writes: &Writes, begin: u64, least: Duration) -> Result<Duration> {
    sleep(least).await;
    let end = Instant::now() + EVENT_MAX;
    while writes.quiet() > FLOWING {
        ensure!(Instant::now() < end, "no write for {:?}", writes.quiet());
        sleep(Duration::from_millis(10)).await;
    }
    Ok(writes.longest_since(begin))
}

/// Causes one event; returns the longest gap between acknowledgements.
async fn happens(
    cluster: &mut Cluster,
    client: &Client,
    writes: &Writes,
    event: Event,
) -> Result<Duration> {
    let (leader, range) = cluster.leader_of(client, "{w}0").await?;
    let size = cluster.size();
    let begin = writes.now();
    match event {
        Event::Kill => cluster.node_mut(leader).kill()?,
        Event::Pause => cluster.node(leader).pause()?,
        Event::Isolate => cluster.cut_off(leader, true),
        Event::Transfer => {
            let other = cluster.status(leader % size + 1).await?.node_id;
            let to = holdfast_model::NodeId(other);
            // The cluster may soon move the leadership again to balance it.
            let leads = client.cluster().transfer_leader(RangeId(range), Some(to)).await?;
            ensure!(leads == to, "{leads} leads, not {to}");
        }
        Event::Stop => cluster.node(leader).terminate()?,
    }
    let gap = stall(writes, begin, EVENT_MIN).await.with_context(|| format!("after {event:?}"))?;
    match event {
        Event::Kill => cluster.node_mut(leader).start()?,
        Event::Pause => {
            ensure!(cluster.node(leader).is_paused()?, "node {leader} was not paused");
            cluster.node(leader).resume()?;
        }
        Event::Isolate => {
            let held = cluster.links().counted(leader, leader % size + 1).held;
            cluster.cut_off(leader, false);
            ensure!(held > 0, "nothing was held back: node {leader} was not isolated");
        }
        Event::Transfer => {}
        Event::Stop => {
            let status = cluster.node_mut(leader).ended(DEADLINE).await?;
            ensure!(status.success(), "node {leader} ended with {status}");
            cluster.node_mut(leader).start()?;
        }
    }
    cluster.answers(leader).await?;
    Ok(gap)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_stall_is_measured_to_its_end() {
        let writes = Writes {
            began: Instant::now(),
            last: Arc::default(),
            gaps: Arc::default(),
            is_over: Arc::default(),
        };
        let written = async {
            sleep(2 * CALM).await;
            for _ in 0..1_000 {
                writes.acknowledged();
                sleep(Duration::from_millis(5)).await;
            }
        };
        let stalled = tokio::select! {
            stalled = stall(&writes, 0, CALM) => stalled.unwrap(),
            () = written => panic!("writes flow, and it still waits"),
        };
        assert!(stalled >= 2 * CALM, "{stalled:?}");
    }

    #[test]
    fn a_percentile_is_the_value_that_so_many_do_not_exceed() {
        let gaps = (1..=30).map(Duration::from_millis).collect();
        let of = Distribution { event: Event::Transfer, gaps };
        assert_eq!(of.percentile(50), Duration::from_millis(15));
        assert_eq!(of.percentile(99), Duration::from_millis(30));
        assert!(of.is_met());
        let slow = Distribution { event: Event::Stop, gaps: vec![Duration::from_millis(501)] };
        assert!(!slow.is_met());
        assert!(!Distribution { event: Event::Pause, gaps: Vec::new() }.is_met());
    }
}
