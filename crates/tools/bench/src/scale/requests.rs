//! Sends the requests of `holdfast bench scale`, and verifies every value that it reads.
//!
//! A *phase* is a run of requests of one kind, such as batched overwrites. A value is derived from
//! its key and the phase that wrote it, so one byte per key is enough to know what to expect.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use bytes::Bytes;
use futures_util::StreamExt;
use holdfast_admin::network;
use holdfast_client::{Client, Entry};

use super::shuffle::shuffled;
use crate::args::BenchArgs;
use crate::driver::{Outcome, Random};
use crate::workload::{KEY_PREFIX, Values};

/// Keys in a batch, and the maximum number of batches in flight.
const BATCH_KEYS: u64 = 1_000;
const BATCHES_IN_FLIGHT: usize = 8;
/// Time limit of a request, including the time for which nodes throttle it.
const REQUEST_LIMIT: Duration = Duration::from_secs(60);

/// The operation of a phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Writes the keys that [`Data::grow`] has added, in ascending order.
    Load,
    /// Writes the same keys in random order.
    LoadShuffled,
    /// Overwrites random keys.
    Put,
    /// Reads random keys.
    Get,
    /// Reads random keys of a set of this size, which is spread evenly over all keys.
    GetAmong(u64),
}

impl Kind {
    /// Whether it changes the data.
    pub fn writes(self) -> bool {
        matches!(self, Self::Load | Self::LoadShuffled | Self::Put)
    }
}

/// The length of a phase.
#[derive(Clone, Copy, Debug)]
pub enum Amount {
    /// It ends after this many keys.
    Keys(u64),
    /// It sends no request after this time.
    Time(Duration),
}

/// Requests of one kind.
#[derive(Clone, Copy, Debug)]
pub struct Phase {
    pub kind: Kind,
    pub is_batched: bool,
    pub amount: Amount,
    /// Number of requests in flight, unless they are batches.
    pub clients: usize,
}

/// The keys of the measurement and their expected values.
pub struct Data {
    store: Store,
    /// For every key, the last phase that wrote it. All writes of a key within one phase have the
    /// same value, so their order does not matter.
    written_in: Vec<u8>,
    /// Number of keys that were loaded.
    loaded: u64,
    /// Number of the current phase.
    phase: u8,
    random: Random,
}

/// The number of a key, and the phase that determines its value.
type Record = (u64, u8);

/// Reads and writes records.
struct Store {
    client: Client,
    key_digits: usize,
    values: Values,
}

impl Data {
    /// Connects to an empty keyspace.
    ///
    /// # Errors
    /// No endpoint responds.
    pub async fn connect(
        endpoints: &[String],
        keyspace: &str,
        arguments: &BenchArgs,
    ) -> Result<Self> {
        let store = Store {
            client: client(endpoints, keyspace).await?,
            key_digits: (arguments.key_bytes as usize).saturating_sub(KEY_PREFIX.len()),
            values: Values::new(arguments.value_bytes),
        };
        Ok(Self { store, written_in: Vec::new(), loaded: 0, phase: 0, random: Random::new(1) })
    }

    /// Replaces the client, so that no back-off delays the first request after a restart.
    ///
    /// # Errors
    /// No endpoint responds.
    pub async fn reconnect(&mut self, endpoints: &[String], keyspace: &str) -> Result<()> {
        self.store.client = client(endpoints, keyspace).await?;
        Ok(())
    }

    /// Number of keys.
    pub fn keys(&self) -> u64 {
        self.written_in.len() as u64
    }

    /// Raises the number of keys. The next phase must load the additional ones.
    pub fn grow(&mut self, keys: u64) {
        self.written_in.resize(keys as usize, 0);
    }

    /// Runs a phase. The outcome counts keys, and has the latencies of requests.
    ///
    /// # Errors
    /// A request fails, or a value is missing or wrong.
    pub async fn run(&mut self, phase: Phase) -> Result<Outcome> {
        let (request_keys, in_flight) =
            if phase.is_batched { (BATCH_KEYS, BATCHES_IN_FLIGHT) } else { (1, phase.clients) };
        self.phase = self.phase.wrapping_add(1);
        let (first, keys) = (self.loaded, self.keys());
        let Self { store, written_in, loaded, phase: number, random } = self;
        let mut next_record = || {
            let key = match phase.kind {
                Kind::Load => std::mem::replace(loaded, *loaded + 1),
                Kind::LoadShuffled => {
                    first + shuffled(std::mem::replace(loaded, *loaded + 1) - first, keys - first)
                }
                Kind::Put | Kind::Get => random.below(keys),
                Kind::GetAmong(hot) => random.below(hot) * (keys / hot),
            };
            if phase.kind.writes() {
                written_in[key as usize] = *number;
            }
            (key, written_in[key as usize])
        };
        let (begin, mut sent) = (Instant::now(), 0);
        let requests = std::iter::from_fn(|| {
            let count = match phase.amount {
                Amount::Keys(all) => request_keys.min(all - sent),
                Amount::Time(time) if begin.elapsed() < time => request_keys,
                Amount::Time(_) => 0,
            };
            sent += count;
            (count > 0).then(|| (0..count).map(|_| next_record()).collect::<Vec<Record>>())
        });
        let requests = requests.map(|records| store.send(phase, records));
        let mut responses = futures_util::stream::iter(requests).buffer_unordered(in_flight);
        let mut outcome = Outcome::default();
        while let Some(response) = responses.next().await {
            let (count, latency) = response?;
            outcome.operations += count;
            outcome.latency.saturating_record(latency.as_micros() as u64);
        }
        Ok(Outcome { elapsed: begin.elapsed(), ..outcome })
    }

    /// Reads and then writes one batch, which reaches every range.
    ///
    /// # Errors
    /// As [`Data::run`].
    pub async fn probe(&mut self) -> Result<()> {
        for kind in [Kind::Get, Kind::Put] {
            let amount = Amount::Keys(BATCH_KEYS);
            self.run(Phase { kind, is_batched: true, amount, clients: 1 }).await?;
        }
        Ok(())
    }

    /// Scans all keys, and returns their number.
    ///
    /// # Errors
    /// A request fails.
    pub async fn count(&self) -> Result<u64> {
        let map = self.store.client.map();
        let ranges = map.ranges_of(self.store.client.keyspace_name())?;
        let counts = ranges.into_iter().map(async |range| {
            let scan = self.store.client.scan(KEY_PREFIX).keys_only().range_id(range.id);
            let (mut scan, mut count) = (scan.page_keys(BATCH_KEYS as u32).start()?, 0);
            while let Some(page) = scan.next_page().await? {
                count += page.entries.len() as u64;
            }
            Ok(count)
        });
        futures_util::future::join_all(counts).await.into_iter().sum()
    }
}

impl Store {
    /// Sends one request, and returns its number of keys and its latency.
    async fn send(&self, phase: Phase, records: Vec<Record>) -> Result<(u64, Duration)> {
        let begin = Instant::now();
        match (phase.kind.writes(), phase.is_batched, records.as_slice()) {
            (true, false, [record]) => {
                self.client.put(self.key(*record), self.value(*record)).send().await?;
            }
            (false, false, [record]) => {
                self.verify(*record, self.client.get(self.key(*record)).send().await?.entry)?;
            }
            (true, ..) => {
                let mut batch = self.client.batch();
                for record in &records {
                    batch = batch.put(self.key(*record), self.value(*record));
                }
                batch.send().await?.into_iter().try_for_each(|result| result.map(drop))?;
            }
            (false, ..) => {
                let keys = records.iter().map(|record| self.key(*record));
                let results = self.client.batch_get(keys).send().await?;
                for (record, result) in records.iter().zip(results) {
                    self.verify(*record, result?.entry)?;
                }
            }
        }
        Ok((records.len() as u64, begin.elapsed()))
    }

    fn verify(&self, record: Record, found: Option<Entry>) -> Result<()> {
        let is_right = found.is_some_and(|entry| entry.value == self.value(record));
        ensure!(is_right, "{:?} does not have the value that was last written", self.key(record));
        Ok(())
    }

    fn key(&self, (number, _): Record) -> Bytes {
        Bytes::from(format!("{KEY_PREFIX}{number:0digits$}", digits = self.key_digits))
    }

    fn value(&self, (number, phase): Record) -> Bytes {
        self.values.of(number << u8::BITS | u64::from(phase))
    }
}

async fn client(endpoints: &[String], keyspace: &str) -> Result<Client> {
    let builder = Client::builder(endpoints.iter().cloned()).keyspace(keyspace);
    Ok(builder.deadline(REQUEST_LIMIT).environment(network::environment()).connect().await?)
}
