//! Background clients for the expiry benchmark. They send operations at a fixed rate, independently
//! of the load on the cluster, and record the latencies.
//!
//! They also count the keys that expire meanwhile, from the *revisions* (change counters) of the
//! keyspace's *ranges* (shards).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Result;
use hdrhistogram::Histogram;
use holdfast_client::{Batch, Client};
use tokio::time::{Instant, sleep_until};

use crate::driver::{self, Random};
use crate::workload::Values;

/// Number of clients that share the rate; each has one operation in flight.
const CLIENTS: u32 = 64;
/// Number of different keys, and of those written in one batch before the start.
const KEYS: u64 = 10_000;
const FILL_KEYS: u64 = 500;
/// Number of keys that are written to learn the revision of each range.
const PROBES: u64 = 64;

/// The concurrent clients: half of their operations are puts, half linearizable gets.
#[derive(Clone)]
pub struct Steady {
    client: Client,
    values: Values,
    /// Time between two operations of one client.
    interval: Duration,
    /// Number of puts acknowledged so far.
    puts: Arc<AtomicU64>,
}

/// The results of the clients; latencies are in microseconds from the time an operation was due.
pub struct Results {
    pub puts: Histogram<u64>,
    pub gets: Histogram<u64>,
    /// Number of failed operations.
    pub errors: u64,
}

impl Results {
    fn new() -> Self {
        Self { puts: driver::histogram(), gets: driver::histogram(), errors: 0 }
    }
}

impl Steady {
    /// Creates clients that together start `rate` operations per second.
    pub fn new(client: Client, value_bytes: u32, rate: u32) -> Self {
        let interval = Duration::from_secs(1) * CLIENTS / rate.max(1);
        Self { client, values: Values::new(value_bytes), interval, puts: Arc::default() }
    }

    fn key(number: u64) -> String {
        format!("beside-{number:06}")
    }

    /// Writes every key once.
    ///
    /// # Errors
    /// A write that fails.
    pub async fn fill(&self) -> Result<()> {
        for start in (0..KEYS).step_by(FILL_KEYS as usize) {
            self.write(start..KEYS.min(start + FILL_KEYS)).await?;
        }
        Ok(())
    }

    /// Writes these keys; returns the newest revision of each range that stores them.
    async fn write(&self, keys: std::ops::Range<u64>) -> Result<BTreeMap<u64, u64>> {
        let put = |batch: Batch, i| batch.put(Self::key(i), self.values.of(i));
        let mut newest = BTreeMap::new();
        for response in keys.fold(self.client.batch(), put).await? {
            let response = response?;
            self.puts.fetch_add(1, Ordering::Relaxed);
            let revision = newest.entry(response.range.0).or_default();
            *revision = response.revision.0.max(*revision);
        }
        Ok(newest)
    }

    /// Returns the number of changes in all ranges that these clients did not make. It is exact
    /// while they are idle; otherwise it may be too high by the number of their puts in flight.
    ///
    /// # Errors
    /// A write that fails.
    pub async fn changes_of_others(&self) -> Result<u64> {
        // Each change raises the revision of its range by one, so the sum counts all changes.
        let revisions: u64 = self.write(0..PROBES).await?.values().sum();
        Ok(revisions - self.puts.load(Ordering::Relaxed).min(revisions))
    }

    /// Runs the clients until `end` completes.
    ///
    /// # Errors
    /// A client could not run; failed operations are counted, not returned.
    pub async fn run(&self, end: impl Future<Output = ()>) -> Result<Results> {
        let stop = Arc::new(AtomicBool::new(false));
        let start = Instant::now();
        let clients: Vec<_> =
            (0..CLIENTS).map(|i| tokio::spawn(self.clone().work(i, start, stop.clone()))).collect();
        end.await;
        stop.store(true, Ordering::Relaxed);
        let mut all = Results::new();
        for client in clients {
            let results = client.await?;
            all.puts.add(results.puts)?;
            all.gets.add(results.gets)?;
            all.errors += results.errors;
        }
        Ok(all)
    }

    async fn work(self, number: u32, start: Instant, stop: Arc<AtomicBool>) -> Results {
        let mut random = Random::new(u64::from(number));
        let mut due = start + self.interval * number / CLIENTS;
        let mut results = Results::new();
        while !stop.load(Ordering::Relaxed) {
            // An operation that had to wait for the previous one counts from the time it was due.
            let is_late = Instant::now() > due;
            sleep_until(due).await;
            let begin = if is_late { due } else { Instant::now() };
            let number = random.below(KEYS);
            let key = Self::key(number);
            let (histogram, is_done) = if random.below(2) == 0 {
                let is_done = self.client.put(key, self.values.of(number)).send().await.is_ok();
                self.puts.fetch_add(u64::from(is_done), Ordering::Relaxed);
                (&mut results.puts, is_done)
            } else {
                let response = self.client.get(key).send().await;
                (&mut results.gets, response.is_ok_and(|response| response.entry.is_some()))
            };
            histogram.saturating_record(begin.elapsed().as_micros() as u64);
            results.errors += u64::from(!is_done);
            due += self.interval;
        }
        results
    }
}
