//! The benchmark workloads: the keys, values and operations that the load generator in `driver`
//! sends to a cluster, and the setup of their keyspaces.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use futures_util::StreamExt;
use holdfast_admin as admin;
use holdfast_admin::health::health;
use holdfast_admin::network;
use holdfast_client::{Client, Operation, ReadLevel};
use holdfast_model::{History, Revision, position};
use holdfast_terminal::exit::refused;
use holdfast_wire::v1;

use crate::Target;
use crate::args::{BenchArgs, Workload};
use crate::driver::{self, Outcome, Random};

/// The beginning of every key of a measurement.
pub const KEY_PREFIX: &str = "bench-";
/// Maximum number of writes in flight while the keys are filled.
const FILL_CONCURRENCY: usize = 64;
/// Number of keys in one batch of a bulk fill, and maximum number of its batches in flight.
const BULK_KEYS: u64 = 1_000;
const BULK_CONCURRENCY: usize = 16;
/// Time limit of one batch of a bulk fill, including the time for which nodes throttle it.
const BULK_LIMIT: Duration = Duration::from_secs(60);
/// Time limit of the creation of a keyspace.
const CREATE_LIMIT: Duration = Duration::from_secs(60);

/// Number of different start positions of values in the noise.
const NOISE_BYTES: usize = 64 << 10;

/// Returns bytes of which every second group of four is random.
fn noise(bytes: usize) -> Bytes {
    let mut random = Random::new(1);
    let mut noise = Vec::with_capacity(bytes + 8);
    while noise.len() < bytes {
        noise.extend_from_slice(&random.next().to_le_bytes()[..4]);
        noise.extend_from_slice(b"abcd");
    }
    noise.into()
}

/// Values of one length. They are parts of the same bytes, of which half are random and half
/// constant, so that half of a value compresses, as with real data.
#[derive(Clone, Debug)]
pub struct Values {
    noise: Bytes,
    bytes: usize,
}

impl Values {
    /// Creates values of `bytes` bytes.
    pub fn new(bytes: u32) -> Self {
        let bytes = bytes as usize;
        Self { noise: noise(NOISE_BYTES + bytes), bytes }
    }

    /// Returns the value of the `i`-th key: equal values would compress too well.
    pub fn of(&self, i: u64) -> Bytes {
        let start = Random::new(i).below(NOISE_BYTES as u64) as usize;
        self.noise.slice(start..start + self.bytes)
    }
}

/// Name of a workload in tables.
pub fn name(workload: Workload) -> &'static str {
    match workload {
        Workload::Put => "put",
        Workload::Get => "get linearizable",
        Workload::GetLease => "get lease",
        Workload::GetFollower => "get follower",
        Workload::Mixed => "mixed 90/10",
        Workload::Cas => "cas",
        Workload::Txn => "txn one tag",
        Workload::TxnAcross => "txn two ranges",
        Workload::Suite => "suite",
        Workload::Restart => "restart",
        Workload::Expiry => "expiry",
        Workload::Scale => "scale",
    }
}

/// Creates a keyspace and waits until all ranges serve.
///
/// # Errors
/// Those of the cluster.
pub async fn create_keyspace(
    endpoints: &[String],
    name: &str,
    ranges: u32,
    history: History,
) -> Result<()> {
    let first = endpoints.first().ok_or_else(|| anyhow!("no endpoint was given"))?;
    let mut client = admin::connect(first, CREATE_LIMIT).await?;
    let name = name.to_owned();
    let history = Some(history.into());
    let request =
        v1::CreateKeyspaceRequest { name: name.clone(), ranges, history, ..Default::default() };
    client
        .create_keyspace(admin::within(CREATE_LIMIT, request))
        .await
        .map_err(|s| anyhow!("{name}: {}", s.message()))?;
    healthy(endpoints, &name).await
}

/// Drops a keyspace and waits until its replicas are deleted.
///
/// # Errors
/// Those of the cluster.
async fn drop_keyspace(endpoints: &[String], name: &str) -> Result<()> {
    let first = endpoints.first().ok_or_else(|| anyhow!("no endpoint was given"))?;
    let mut client = admin::connect(first, CREATE_LIMIT).await?;
    let request = v1::DropKeyspaceRequest { name: name.to_owned(), force: false, id: 0 };
    client
        .drop_keyspace(admin::within(CREATE_LIMIT, request))
        .await
        .map_err(|s| anyhow!("{name}: {}", s.message()))?;
    healthy(endpoints, name).await
}

/// Does `work` in a new keyspace. The keyspace is dropped afterwards, even if `work` fails, so that
/// it does not affect later measurements.
///
/// # Errors
/// Those of the cluster and of `work`.
pub async fn in_keyspace<T>(
    endpoints: &[String],
    name: &str,
    ranges: u32,
    work: impl Future<Output = Result<T>>,
) -> Result<T> {
    create_keyspace(endpoints, name, ranges, History::default()).await?;
    let done = work.await;
    let dropped = drop_keyspace(endpoints, name).await;
    done.and_then(|done| dropped.map(|()| done))
}

/// Waits until every range has a leader and is fully replicated, after a change of keyspace `name`.
async fn healthy(endpoints: &[String], name: &str) -> Result<()> {
    let end = std::time::Instant::now() + CREATE_LIMIT;
    loop {
        let problems = health(endpoints, Duration::from_secs(2)).await.faults();
        if problems.is_empty() {
            return Ok(());
        }
        if std::time::Instant::now() >= end {
            let problems = problems.join("; ");
            bail!("the cluster is not healthy after changing keyspace {name}: {problems}");
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The keys, values and clients of a measurement.
#[derive(Clone)]
pub struct Plan {
    client: Client,
    clients: u32,
    keys: u64,
    prefix: Arc<str>,
    key_bytes: usize,
    values: Values,
    seed: Arc<AtomicU64>,
    is_stopped: Arc<AtomicBool>,
}

impl Plan {
    /// Connects to `keyspace` of nodes that the measurement has started.
    ///
    /// # Errors
    /// No endpoint responds.
    pub async fn new(endpoints: &[String], keyspace: &str, arguments: &BenchArgs) -> Result<Self> {
        Self::connect(&Target { endpoints, keyspace, token: "" }, arguments).await
    }

    /// Connects to `target`.
    ///
    /// # Errors
    /// No endpoint responds, or the token is refused.
    pub async fn connect(target: &Target<'_>, arguments: &BenchArgs) -> Result<Self> {
        let client = Client::builder(target.endpoints.iter().cloned())
            .keyspace(target.keyspace)
            .token(target.token)
            .deadline(Duration::from_secs(10))
            .environment(network::environment())
            .connect()
            .await?;
        Ok(Self {
            client,
            clients: arguments.clients,
            keys: arguments.keys,
            prefix: KEY_PREFIX.into(),
            key_bytes: arguments.key_bytes as usize,
            values: Values::new(arguments.value_bytes),
            seed: Arc::new(AtomicU64::new(1)),
            is_stopped: Arc::default(),
        })
    }

    /// Returns the same plan with keys that begin with `prefix`.
    pub fn with_prefix(self, prefix: &str) -> Self {
        Self { prefix: prefix.into(), ..self }
    }

    /// Makes [`Plan::fill`] and [`Plan::run`] return once their operations in flight have finished.
    pub fn stop(&self) {
        self.is_stopped.store(true, Ordering::Relaxed);
    }

    /// The client that runs the operations.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// The number of different keys.
    pub fn keys(&self) -> u64 {
        self.keys
    }

    /// Returns the `i`-th key: the prefix and digits, padded to `--key-bytes`.
    pub fn key(&self, i: u64) -> Bytes {
        let width = self.key_bytes.saturating_sub(self.prefix.len());
        Bytes::from(format!("{}{i:0width$}", self.prefix))
    }

    /// Writes every key once, so that reads find them.
    ///
    /// # Errors
    /// A write failed. The plan is then stopped, and no other write is in flight.
    pub async fn fill(&self) -> Result<()> {
        let numbers = (0..self.keys).take_while(|_| !self.is_stopped.load(Ordering::Relaxed));
        let mut writes = futures_util::stream::iter(numbers)
            .map(|i| self.client.put(self.key(i), self.value(i)).send())
            .buffer_unordered(FILL_CONCURRENCY);
        let mut failure = None;
        while let Some(response) = writes.next().await {
            if let Err(error) = response {
                self.stop();
                failure.get_or_insert(error);
            }
        }
        failure.map_or(Ok(()), |error| Err(error.into()))
    }

    /// Returns the value of the `i`-th key.
    pub fn value(&self, i: u64) -> Bytes {
        self.values.of(i)
    }

    /// As [`Plan::fill`], but in batches; `ttl` returns the TTL of the `i`-th key, if it has one.
    ///
    /// # Errors
    /// A write failed.
    pub async fn fill_in_bulk(&self, ttl: impl Fn(u64) -> Option<Duration>) -> Result<()> {
        let starts = (0..self.keys).step_by(BULK_KEYS as usize);
        let batches = starts.map(|start| {
            let mut batch = self.client.batch();
            for i in start..self.keys.min(start + BULK_KEYS) {
                let put = Operation::put(self.key(i), self.value(i));
                batch = batch.push(match ttl(i) {
                    Some(ttl) => put.ttl(ttl),
                    None => put,
                });
            }
            batch.deadline(BULK_LIMIT).send()
        });
        let mut batches = futures_util::stream::iter(batches).buffer_unordered(BULK_CONCURRENCY);
        while let Some(results) = batches.next().await {
            results?.into_iter().collect::<Result<Vec<_>, _>>()?;
        }
        Ok(())
    }

    /// Runs `workload` for `duration`.
    ///
    /// # Errors
    /// A loop could not run; failed operations are counted, not returned.
    pub async fn run(&self, workload: Workload, duration: Duration) -> Result<Outcome> {
        let seed = self.seed.fetch_add(1, Ordering::Relaxed) << 16;
        driver::run_unless(&self.is_stopped, name(workload), self.clients, duration, |i| {
            let plan = self.clone();
            let mut random = Random::new(seed + u64::from(i));
            let own = OwnKey {
                key: Bytes::from(format!("{}cas-{i:04}", self.prefix)),
                revision: Arc::new(AtomicU64::new(0)),
            };
            move || {
                let plan = plan.clone();
                let own = own.clone();
                let number = random.below(plan.keys);
                let write = random.below(10) == 0;
                async move { plan.operation(workload, number, write, &own).await }
            }
        })
        .await
    }

    async fn operation(
        &self,
        workload: Workload,
        number: u64,
        write: bool,
        own: &OwnKey,
    ) -> Result<()> {
        let level = match workload {
            Workload::Put => return self.put(number).await,
            Workload::Mixed if write => return self.put(number).await,
            Workload::Cas => return own.swap(&self.client, self.value(number)).await,
            Workload::Txn => return self.put_both(self.tagged_pair(number), number).await,
            Workload::TxnAcross => return self.put_both(self.distant_pair(number)?, number).await,
            Workload::GetLease => ReadLevel::Lease,
            Workload::GetFollower => ReadLevel::Follower,
            _ => ReadLevel::Linearizable,
        };
        let response = self.client.get(self.key(number)).level(level).send().await?;
        match response.entry {
            Some(_) => Ok(()),
            None => bail!("a key that was written is missing"),
        }
    }

    /// Checks that transactions can cover two ranges.
    ///
    /// # Errors
    /// The keyspace has one range, or there are too few keys.
    pub fn require_several_ranges(&self) -> Result<()> {
        let name = self.client.keyspace_name();
        if self.client.map().keyspace(name).is_ok_and(|keyspace| keyspace.ranges == 1) {
            return Err(refused(format!(
                "keyspace {name} has only one range; use one from `keyspace create --ranges 8`"
            )));
        }
        self.distant_pair(0).map(drop)
    }

    /// Returns two keys with the same hash tag, and so in the same range. There are half as many
    /// tags as keys.
    fn tagged_pair(&self, number: u64) -> [Bytes; 2] {
        let width = self.key_bytes.saturating_sub(self.prefix.len() + "{}a".len());
        ['a', 'b'].map(|last| format!("{}{{{:0width$}}}{last}", self.prefix, number / 2).into())
    }

    /// Returns a key and the next one in the other half of the hash ring. The first split divides
    /// these halves, so the keys are in different ranges.
    fn distant_pair(&self, number: u64) -> Result<[Bytes; 2]> {
        let half = |key: &Bytes| position(key) >> 63;
        let first = self.key(number);
        let mut others = (1..self.keys).map(|step| self.key((number + step) % self.keys));
        let second = others.find(|other| half(other) != half(&first));
        Ok([first, second.ok_or_else(|| refused("too few keys for two ranges; increase --keys"))?])
    }

    async fn put_both(&self, keys: [Bytes; 2], number: u64) -> Result<()> {
        let [first, second] = keys.map(|key| Operation::put(key, self.value(number)));
        self.client.txn().then(first).then(second).await?;
        Ok(())
    }

    /// Writes a key unconditionally.
    ///
    /// # Errors
    /// Those of the cluster.
    pub async fn put(&self, number: u64) -> Result<()> {
        let response = self.client.put(self.key(number), self.value(number)).send().await?;
        if response.applied { Ok(()) } else { bail!("an unconditional put was not applied") }
    }
}

/// The key that one client compares and swaps, and its last known revision.
#[derive(Clone)]
struct OwnKey {
    key: Bytes,
    revision: Arc<AtomicU64>,
}

impl OwnKey {
    async fn swap(&self, client: &Client, value: Bytes) -> Result<()> {
        let known = self.revision.load(Ordering::Relaxed);
        let put = client.put(self.key.clone(), value);
        let put = if known == 0 { put } else { put.if_revision(Revision(known)) };
        let response = put.send().await?;
        if !response.applied {
            let current = response.current.map_or(0, |entry| entry.revision.0);
            self.revision.store(current, Ordering::Relaxed);
            bail!("a compare-and-swap failed on an uncontended key");
        }
        self.revision.store(response.revision.0, Ordering::Relaxed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn neither_a_value_nor_its_neighbours_repeat_themselves() {
        let source = Values::new(256);
        let values: Vec<_> = (0..100).map(|i| source.of(i)).collect();
        assert!(values.iter().all(|value| value.len() == 256));
        assert!(values.iter().collect::<BTreeSet<_>>().len() > 95);
        let most = |value: &Bytes| value.chunks(8).collect::<BTreeSet<_>>().len();
        assert!(values.iter().all(|value| most(value) == 32));
    }
}
