//! Clients that write to one range without a pause, to measure how long it accepts no write.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use holdfast_client::Client;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::cluster::Cluster;
use crate::wait::extended;

/// Number of clients that write.
const WRITERS: u64 = 4;
/// Deadline of each write.
const DEADLINE: Duration = Duration::from_secs(20);
/// Time for which writes must flow before the next event.
const CALM: Duration = Duration::from_millis(300);
/// Longest wait for writes to flow again.
const EVENT_MAX: Duration = Duration::from_secs(15);
/// Longest time between acknowledgements at which writes still count as flowing.
const FLOWING: Duration = Duration::from_millis(100);

/// The times of acknowledged writes.
#[derive(Clone, Debug)]
pub(crate) struct Writes {
    began: Instant,
    /// Time of the last acknowledgement, in microseconds since `began`.
    last: Arc<AtomicU64>,
    /// Start and end of the gaps between acknowledgements, if longer than 1 ms.
    gaps: Arc<Mutex<Vec<(u64, u64)>>>,
    is_over: Arc<AtomicBool>,
}

impl Writes {
    /// Starts clients that write keys with the tag `key`.
    pub fn start(client: &Client, key: &str) -> Result<(Self, JoinSet<Result<()>>)> {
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

    /// Stops the clients; fails if one of their writes did.
    pub async fn stop(&self, mut writers: JoinSet<Result<()>>) -> Result<()> {
        self.is_over.store(true, Ordering::Relaxed);
        while let Some(writer) = writers.join_next().await {
            writer?.context("a write failed")?;
        }
        Ok(())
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

    /// Returns the time since the start, in microseconds.
    pub fn now(&self) -> u64 {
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

    /// Returns the longest time without an acknowledgement since `moment`, even if it still lasts.
    pub fn outage_since(&self, moment: u64) -> Duration {
        self.quiet().max(self.longest_since(moment))
    }

    /// Returns the longest gap between acknowledgements that ended after `moment`.
    fn longest_since(&self, moment: u64) -> Duration {
        let gaps = self.gaps.lock().unwrap_or_else(PoisonError::into_inner);
        let since = gaps.iter().filter(|(_, end)| *end >= moment);
        Duration::from_micros(since.map(|(begin, end)| end - begin).max().unwrap_or(1_000))
    }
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
    let (writes, writers) = Writes::start(client, "w")?;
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
    writes.stop(writers).await?;
    Ok(gaps)
}

/// Waits until writes have flowed for a while.
pub(crate) async fn flows(writes: &Writes) -> Result<()> {
    let end = Instant::now() + extended(EVENT_MAX);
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
pub(crate) async fn stall(writes: &Writes, begin: u64, least: Duration) -> Result<Duration> {
    sleep(least).await;
    let end = Instant::now() + extended(EVENT_MAX);
    while writes.quiet() > FLOWING {
        ensure!(Instant::now() < end, "no write for {:?}", writes.quiet());
        sleep(Duration::from_millis(10)).await;
    }
    Ok(writes.longest_since(begin))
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
            for _ in 0..10_000 {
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
}
