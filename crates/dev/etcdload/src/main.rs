//! One cell of `make bench-etcd`: closed loops against servers of the etcd API. Prints the results
//! and the servers' use of resources as one line of JSON.
//!
//! ```text
//! etcd_load --workload NAME --clients N --seconds S --endpoints HOST:PORT,… --pids PID,…
//!           [--at leader] [--rate N] [--list-keys N]
//! ```
//! The loops are spread over the endpoints, or all ask the leader. With a rate, this many
//! operations begin each second whether or not earlier ones are done; one that has to wait for a
//! free loop took longer by that. The client is as cheap as possible and the same for all servers:
//! resources that it uses are missing for the servers, and hide the differences between them. It
//! runs on one thread, uses gRPC without retries, balancing or tokens, and counts only operations
//! that both began and ended in the measured time. A failed operation ends the run.
//!
//! `native put` does the same as `put` through Holdfast's own API, which shows the overhead of the
//! etcd API. `list N` reads N keys at once, as Kubernetes does, from keys with ten versions each
//! that are written and compacted meanwhile. Two workloads answer something else: `leader` prints
//! the endpoint that leads, and `outage` the longest time in which no put succeeded anywhere.
//! `observed CAS` is `txn CAS` with ten watches on all its keys.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]
#![allow(clippy::print_stdout, clippy::print_stderr)]

mod channel;
mod followers;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::process::ExitCode;
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use holdfast_wire::etcd::etcdserverpb as pb;
use holdfast_wire::v1 as native;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request as TxnOp;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio::task::{JoinSet, LocalSet};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;

use crate::channel::Channel;

/// The allocator of `holdfast`, which is cheaper than the system's.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Number of keys written before the measurement; loops choose them at random.
const KEYS: u64 = 100_000;
/// Number of keys per transaction that writes them.
const KEYS_AT_ONCE: u64 = 100;
/// Size of every value in bytes.
const VALUE_BYTES: usize = 256;
/// Size of every value that is listed, in bytes.
const LISTED_BYTES: usize = 1_024;
/// Number of versions that each listed key has.
const VERSIONS: u64 = 10;
/// Number of transactions under way while listed keys are written first.
const WRITERS: u64 = 8;
/// Interval between two transactions that write listed keys while they are listed, and the number
/// of them after which old versions are compacted.
const OVERWRITE_EVERY: Duration = Duration::from_millis(100);
const COMPACT_EACH: u64 = 10;
/// Maximum size of an answer.
const ANSWER_BYTES_MAX: usize = 256 << 20;
/// Time limit for a put while servers are down, and the pause after a failed one.
const PROBE_TIME: Duration = Duration::from_millis(250);
const PROBE_PAUSE: Duration = Duration::from_millis(5);
/// Number of times that all servers are asked who leads, and the pause before the next time.
const LEADER_TRIES: usize = 100;
const LEADER_PAUSE: Duration = Duration::from_millis(100);
/// The key that is watched.
const WATCHED: &[u8] = b"watched";
/// The default keyspace of the etcd API.
const KEYSPACE: &str = "etcd";
/// Maximum number of connections; the loops are spread evenly over them.
const CONNECTIONS_MAX: usize = 24;
/// The warm-up takes the measured time divided by this.
const WARM_UP_SHARE: u32 = 5;
/// Number of reads in ten operations of the mix.
const READS_OF_TEN: u64 = 9;
/// Longest time for an operation; a slower one counts as failed.
const OPERATION_TIME: Duration = Duration::from_secs(30);
/// TTL of leases, longer than any cell.
const LEASE_SECONDS: i64 = 3_600;
/// Clock ticks per second in `/proc/PID/stat` on Linux.
const CLOCK_TICKS: u64 = 100;
const PAGE_BYTES: u64 = 4_096;

/// The options of the command line.
struct Options {
    workload: String,
    loops: usize,
    during: Duration,
    endpoints: Vec<String>,
    pids: Vec<u32>,
    /// Whether all loops ask the leader.
    is_at_leader: bool,
    /// Operations per second; `None` if each loop goes on at once.
    rate: Option<u32>,
    list_keys: u64,
}

impl Options {
    fn parse(arguments: &[String]) -> Result<Self> {
        let mut given = BTreeMap::new();
        for pair in arguments.chunks(2) {
            let [name, value] = pair else { bail!("{} wants a value", pair[0]) };
            given.insert(name.as_str(), value.as_str());
        }
        let at = given.remove("--at").unwrap_or("all");
        ensure!(["all", "leader"].contains(&at), "--at wants all or leader");
        let rate = given.remove("--rate").map(str::parse::<u32>).transpose().context("--rate")?;
        let list_keys = given.remove("--list-keys").unwrap_or("100000").parse::<u64>();
        let mut take = |name| given.remove(name).with_context(|| format!("{name} is missing"));
        let options = Self {
            workload: take("--workload")?.to_owned(),
            loops: take("--clients")?.parse().context("--clients")?,
            during: Duration::from_secs_f64(take("--seconds")?.parse().context("--seconds")?),
            endpoints: take("--endpoints")?.split(',').map(str::to_owned).collect(),
            pids: take("--pids")?.split(',').map(str::parse).collect::<Result<_, _>>()?,
            is_at_leader: at == "leader",
            rate,
            list_keys: list_keys.context("--list-keys")?,
        };
        ensure!(given.is_empty(), "no such options: {:?}", given.keys());
        ensure!(options.loops > 0 && !options.during.is_zero(), "nothing to measure");
        ensure!(options.rate != Some(0), "--rate must be at least 1");
        ensure!(options.list_keys.is_multiple_of(KEYS_AT_ONCE), "--list-keys in hundreds");
        Ok(options)
    }
}

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let measured = Options::parse(&arguments).and_then(|options| {
        let local = LocalSet::new();
        local.block_on(&runtime.context("no runtime")?, answer(options))
    });
    match measured {
        Ok(figures) => {
            println!("{figures}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("etcd_load: {error:#}");
            ExitCode::from(2)
        }
    }
}

async fn answer(options: Options) -> Result<serde_json::Value> {
    match options.workload.as_str() {
        "leader" => {
            let leader = leader(&options.endpoints).await?;
            Ok(serde_json::json!({ "leader": leader }))
        }
        "outage" => outage(&options).await,
        _ => measure(options).await,
    }
}

/// The measured period, and the durations of the operations in it.
struct Recorder {
    from: Instant,
    until: Instant,
    micros: RefCell<Vec<u32>>,
    /// The beginning of the first operation, the time between two, and how many have begun; `None`
    /// if they begin whenever a loop is free.
    schedule: Option<(Instant, Duration, Cell<u32>)>,
}

impl Recorder {
    /// Returns when the next operation begins: now, or at the time when it was due. `None` if none
    /// is left for this run.
    async fn next(&self) -> Option<Instant> {
        let now = Instant::now();
        let Some((first, every, count)) = &self.schedule else {
            return (now < self.until).then_some(now);
        };
        let due = *first + *every * count.replace(count.get() + 1);
        if due.max(now) >= self.until {
            return None;
        }
        if due <= now {
            return Some(due);
        }
        tokio::time::sleep_until(due.into()).await;
        // Timers are a little late, which is no server's fault.
        Some(Instant::now())
    }

    fn add(&self, began: Instant) {
        let now = Instant::now();
        if began > self.from && now < self.until {
            let micros = now.duration_since(began).as_micros();
            self.micros.borrow_mut().push(u32::try_from(micros).unwrap_or(u32::MAX));
        }
    }
}

async fn connect(endpoint: &str) -> Result<Channel> {
    Channel::connect(endpoint).await.context("a server was not reached")
}

/// Returns the endpoint of the server that leads.
async fn leader(endpoints: &[String]) -> Result<String> {
    for _ in 0..LEADER_TRIES {
        for endpoint in endpoints {
            let mut maintenance = MaintenanceClient::new(connect(endpoint).await?);
            let status = maintenance.status(pb::StatusRequest {}).await?.into_inner();
            if status.header.is_some_and(|header| header.member_id == status.leader) {
                return Ok(endpoint.clone());
            }
        }
        tokio::time::sleep(LEADER_PAUSE).await;
    }
    bail!("no server says that it leads")
}

async fn measure(mut options: Options) -> Result<serde_json::Value> {
    if options.is_at_leader {
        options.endpoints = vec![leader(&options.endpoints).await?];
    }
    let mut channels = Vec::new();
    for number in 0..options.loops.min(CONNECTIONS_MAX) {
        channels.push(connect(&options.endpoints[number % options.endpoints.len()]).await?);
    }
    let is_list = options.workload.starts_with("list ");
    let filled = match is_list {
        true => fill_lists(&channels[0], options.list_keys).await,
        false => fill(channels[0].clone()).await,
    };
    filled.context("keys could not be written")?;
    let load = Load::new(&options, &channels).await?;
    let followers = match options.workload.as_str() {
        "observed CAS" => Some(followers::Followers::new(&channels).await?),
        _ => None,
    };
    let begin = Instant::now();
    let from = begin + options.during / WARM_UP_SHARE;
    let until = from + options.during;
    let schedule = options.rate.map(|rate| (begin, Duration::from_secs(1) / rate, Cell::new(0)));
    let recorder = Rc::new(Recorder { from, until, micros: RefCell::default(), schedule });
    let history = is_list.then(|| {
        tokio::task::spawn_local(overwrite(channels[0].clone(), options.list_keys, until))
    });
    let pids = options.pids.clone();
    let used = tokio::task::spawn_local(async move {
        tokio::time::sleep_until(from.into()).await;
        let before = (processor(&pids)?, own_processor()?);
        tokio::time::sleep_until(until.into()).await;
        let after = (processor(&pids)?, own_processor()?);
        anyhow::Ok((after.0 - before.0, after.1 - before.1, resident(&pids)?))
    });
    load.run(&recorder).await?;
    if let Some(followers) = followers {
        followers.finish().await?;
    }
    if let Some(history) = history {
        history.await?.context("listed keys could not be overwritten")?;
    }
    let (servers, client, resident) = used.await??;
    let mut micros = recorder.micros.take();
    ensure!(!micros.is_empty(), "no {} was done in the measured time", options.workload);
    micros.sort_unstable();
    let count = micros.len();
    let at = |share: f64| micros[((share * count as f64) as usize).min(count - 1)];
    Ok(serde_json::json!({
        "operations": count,
        "per_second": count as f64 / options.during.as_secs_f64(),
        "p50_us": at(0.5), "p99_us": at(0.99), "p999_us": at(0.999),
        "cpu_us": servers.as_micros() as f64 / count as f64,
        "client_cpu_us": client.as_micros() as f64 / count as f64,
        "resident_bytes": resident,
    }))
}

/// The loops, ready to begin. Some have to write a key or to wait for an answer before that. With
/// hundreds of loops this takes seconds, which must not be a part of the measured time.
enum Load {
    Loops(Vec<Client>),
    Watches(Watches),
}

impl Load {
    async fn new(options: &Options, channels: &[Channel]) -> Result<Self> {
        if options.workload == "watch" {
            // One put is on the way to all watches: a further hop must not depend on chance.
            let writer = connect(&leader(&options.endpoints).await?).await?;
            return Ok(Self::Watches(Watches::new(options.loops, channels, writer).await?));
        }
        let mut clients = Vec::new();
        for number in 0..options.loops {
            let channel = channels[number % channels.len()].clone();
            clients.push(Client::new(options, channel, number as u64).await?);
        }
        Ok(Self::Loops(clients))
    }

    /// Runs all loops until the time is over.
    async fn run(self, recorder: &Rc<Recorder>) -> Result<()> {
        let clients = match self {
            Self::Loops(clients) => clients,
            Self::Watches(watches) => return watches.run(recorder).await,
        };
        let mut loops = JoinSet::new();
        for mut client in clients {
            let recorder = recorder.clone();
            loops.spawn_local(async move {
                while let Some(began) = recorder.next().await {
                    tokio::time::timeout(OPERATION_TIME, client.operation()).await??;
                    recorder.add(began);
                }
                anyhow::Ok(())
            });
        }
        while let Some(ended) = loops.join_next().await {
            ended??;
        }
        Ok(())
    }
}

/// One closed loop.
struct Client {
    kv: KvClient<Channel>,
    random: Random,
    does: Does,
}

/// The operation that a loop repeats.
enum Does {
    Put,
    NativePut { kv: native::kv_client::KvClient<Channel> },
    Range { serializable: bool },
    Mix,
    Swap { key: Bytes, revision: i64 },
    List { keys: u64, limit: u64 },
    KeepAlive { id: i64, asks: mpsc::Sender<pb::LeaseKeepAliveRequest>, told: Box<KeptAlive> },
}

type KeptAlive = tonic::Streaming<pb::LeaseKeepAliveResponse>;

impl Client {
    async fn new(options: &Options, channel: Channel, number: u64) -> Result<Self> {
        let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(ANSWER_BYTES_MAX);
        let mut random = Random::fresh();
        let does = match options.workload.as_str() {
            "put" => Does::Put,
            "native put" => Does::NativePut { kv: native::kv_client::KvClient::new(channel) },
            "range linearizable" => Does::Range { serializable: false },
            "range serializable" => Does::Range { serializable: true },
            "mix 90/10" => Does::Mix,
            "txn CAS" | "observed CAS" => {
                let key = Bytes::from(format!("swap/{number:06}"));
                let answer = kv.put(put(key.clone(), random.value(VALUE_BYTES))).await?;
                Does::Swap { key, revision: revision(answer.into_inner().header) }
            }
            "lease keep-alive" => {
                let mut leases = LeaseClient::new(channel);
                let asked = pb::LeaseGrantRequest { ttl: LEASE_SECONDS, id: 0 };
                let id = leases.lease_grant(asked).await?.into_inner().id;
                let (asks, queue) = mpsc::channel(1);
                asks.send(pb::LeaseKeepAliveRequest { id }).await?;
                let told = leases.lease_keep_alive(ReceiverStream::new(queue)).await?;
                let mut told = Box::new(told.into_inner());
                told.message().await?.context("a lease's stream ended")?;
                Does::KeepAlive { id, asks, told }
            }
            other => {
                let limit = other.strip_prefix("list ").and_then(|limit| limit.parse::<u64>().ok());
                let limit = limit.with_context(|| format!("no such workload: {other}"))?;
                ensure!((1..=options.list_keys).contains(&limit), "there are not so many keys");
                Does::List { keys: options.list_keys, limit }
            }
        };
        Ok(Self { kv, random, does })
    }

    async fn operation(&mut self) -> Result<()> {
        let number = self.random.below(KEYS);
        let is_read = self.random.below(10) < READS_OF_TEN;
        // Values that repeat would be compressed by Holdfast, but not by etcd.
        let mut value = || self.random.value(VALUE_BYTES);
        match &mut self.does {
            Does::Put => drop(self.kv.put(put(key(number), value())).await?),
            Does::NativePut { kv } => {
                let answer = kv.put(native_put(key(number), value())).await?;
                ensure!(answer.into_inner().applied, "a put without a condition was refused");
            }
            Does::Range { serializable } => read(&mut self.kv, number, *serializable).await?,
            Does::Mix if is_read => read(&mut self.kv, number, false).await?,
            Does::Mix => drop(self.kv.put(put(key(number), value())).await?),
            Does::Swap { key, revision: at } => {
                let asked = swap(key.clone(), *at, value());
                let answer = self.kv.txn(asked).await?.into_inner();
                ensure!(answer.succeeded, "{key:?} was changed by somebody else");
                *at = revision(answer.header);
            }
            Does::List { keys, limit } => {
                let first = self.random.below(*keys - *limit + 1);
                let asked = list(listed(first), *limit as i64);
                let found = self.kv.range(asked).await?.into_inner().kvs.len();
                ensure!(found as u64 == *limit, "{found} keys were listed instead of {limit}");
            }
            Does::KeepAlive { id, asks, told } => {
                asks.send(pb::LeaseKeepAliveRequest { id: *id }).await?;
                let kept = told.message().await?.context("a lease's stream ended")?;
                ensure!(kept.ttl == LEASE_SECONDS, "a lease was kept for {} s", kept.ttl);
            }
        }
        Ok(())
    }
}

async fn read(kv: &mut KvClient<Channel>, number: u64, serializable: bool) -> Result<()> {
    let asked = pb::RangeRequest { key: key(number), serializable, ..Default::default() };
    let answer = kv.range(asked).await?.into_inner();
    ensure!(answer.kvs.len() == 1, "a key is missing");
    Ok(())
}

fn key(number: u64) -> Bytes {
    Bytes::from(format!("bench/{number:010}"))
}

fn put(key: Bytes, value: Bytes) -> pb::PutRequest {
    pb::PutRequest { key, value, ..Default::default() }
}

fn native_put(key: Bytes, value: Bytes) -> native::PutRequest {
    native::PutRequest { keyspace: KEYSPACE.to_owned(), key, value, ..Default::default() }
}

fn swap(key: Bytes, revision: i64, value: Bytes) -> pb::TxnRequest {
    let compare = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: key.clone(),
        target_union: Some(TargetUnion::ModRevision(revision)),
        ..Default::default()
    };
    let step = pb::RequestOp { request: Some(TxnOp::RequestPut(put(key, value))) };
    pb::TxnRequest { compare: vec![compare], success: vec![step], failure: Vec::new() }
}

fn revision(header: Option<pb::ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

/// Writes the keys, unless an earlier cell has written them.
async fn fill(channel: Channel) -> Result<()> {
    let mut kv = KvClient::new(channel);
    // They are written in order. Counting them would fill caches with their whole history.
    let last = pb::RangeRequest { key: key(KEYS - 1), ..Default::default() };
    if kv.range(last).await?.into_inner().count == 1 {
        return Ok(());
    }
    let mut random = Random(0);
    for first in (0..KEYS).step_by(KEYS_AT_ONCE as usize) {
        let step = |number| {
            let put = put(key(number), random.value(VALUE_BYTES));
            pb::RequestOp { request: Some(TxnOp::RequestPut(put)) }
        };
        let success = (first..first + KEYS_AT_ONCE).map(step).collect();
        kv.txn(pb::TxnRequest { success, ..Default::default() }).await?;
    }
    Ok(())
}

fn listed(number: u64) -> Bytes {
    Bytes::from(format!("list/{number:010}"))
}

/// Lists keys from `key` to the last one, at most `limit`, as Kubernetes lists objects of a kind.
fn list(key: Bytes, limit: i64) -> pb::RangeRequest {
    let range_end = Bytes::from_static(b"list0");
    pb::RangeRequest { key, range_end, limit, ..Default::default() }
}

/// Writes a hundred listed keys from `first` on in one transaction; returns its revision.
async fn write_listed(kv: &mut KvClient<Channel>, first: u64, random: &mut Random) -> Result<i64> {
    let step = |number| {
        let put = put(listed(number), random.value(LISTED_BYTES));
        pb::RequestOp { request: Some(TxnOp::RequestPut(put)) }
    };
    let success = (first..first + KEYS_AT_ONCE).map(step).collect();
    let answer = kv.txn(pb::TxnRequest { success, ..Default::default() }).await?;
    Ok(revision(answer.into_inner().header))
}

/// Writes all versions of the listed keys, unless an earlier cell has, and gives up what was
/// before.
async fn fill_lists(channel: &Channel, keys: u64) -> Result<()> {
    let mut kv = KvClient::new(channel.clone());
    let found = kv.range(list(listed(keys - 1), 1)).await?.into_inner();
    if found.kvs.first().is_some_and(|last| last.version >= VERSIONS as i64) {
        return Ok(());
    }
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let (mut kv, mut random) = (kv.clone(), Random(writer));
        writers.spawn_local(async move {
            for _ in 0..VERSIONS {
                for part in (writer..keys / KEYS_AT_ONCE).step_by(WRITERS as usize) {
                    write_listed(&mut kv, part * KEYS_AT_ONCE, &mut random).await?;
                }
            }
            anyhow::Ok(())
        });
    }
    while let Some(ended) = writers.join_next().await {
        ended??;
    }
    let before = revision(found.header);
    compact(&mut kv, before, true).await
}

/// Overwrites listed keys at a steady rate, and compacts as many versions as that adds.
async fn overwrite(channel: Channel, keys: u64, until: Instant) -> Result<()> {
    let (mut kv, mut random) = (KvClient::new(channel), Random::fresh());
    let parts = keys / KEYS_AT_ONCE;
    for number in 0.. {
        if Instant::now() >= until {
            break;
        }
        let part = random.below(parts);
        let revision = write_listed(&mut kv, part * KEYS_AT_ONCE, &mut random).await?;
        if number % COMPACT_EACH == 0 {
            // Each transaction has one revision.
            compact(&mut kv, revision - (parts * (VERSIONS - 1)) as i64, false).await?;
        }
        tokio::time::sleep(OVERWRITE_EVERY).await;
    }
    Ok(())
}

/// Gives up all versions before a revision, unless they were given up already.
async fn compact(kv: &mut KvClient<Channel>, revision: i64, physical: bool) -> Result<()> {
    if revision < 1 {
        return Ok(());
    }
    match kv.compact(pb::CompactionRequest { revision, physical }).await {
        Err(status) if status.code() != tonic::Code::OutOfRange => Err(status.into()),
        _ => Ok(()),
    }
}

/// Puts all the time, at every endpoint, whatever fails. Returns the longest time in which none
/// succeeded, and the number of those that did.
async fn outage(options: &Options) -> Result<serde_json::Value> {
    let until = Instant::now() + options.during;
    // When the last put succeeded, the longest time before one did, and their number.
    let seen = Rc::new(Cell::new((None, Duration::ZERO, 0_u64)));
    let mut loops = JoinSet::new();
    for number in 0..options.loops {
        let endpoint = &options.endpoints[number % options.endpoints.len()];
        let endpoint = Endpoint::from_shared(format!("http://{endpoint}"))?;
        let mut kv = KvClient::new(endpoint.connect_timeout(PROBE_TIME).connect_lazy());
        let (key, seen) = (Bytes::from(format!("outage/{number}")), seen.clone());
        loops.spawn_local(async move {
            while Instant::now() < until {
                let put = kv.put(put(key.clone(), Bytes::from_static(b"alive")));
                if let Ok(Ok(_)) = tokio::time::timeout(PROBE_TIME, put).await {
                    seen.set(after(seen.get(), Instant::now()));
                } else {
                    tokio::time::sleep(PROBE_PAUSE).await;
                }
            }
        });
    }
    while let Some(ended) = loops.join_next().await {
        ended?;
    }
    let (last, _, count) = seen.get();
    ensure!(last.is_some(), "no put succeeded");
    // Without service at the end, the time until then counts.
    let (_, longest, _) = after(seen.get(), until.max(last.unwrap_or(until)));
    Ok(serde_json::json!({ "longest_us": longest.as_micros() as u64, "operations": count }))
}

type Successes = (Option<Instant>, Duration, u64);

fn after((last, longest, count): Successes, now: Instant) -> Successes {
    let since = last.map_or(Duration::ZERO, |last| now.saturating_duration_since(last));
    (Some(now), longest.max(since), count + 1)
}

/// Watches of one key, and the connection of the client that writes it.
struct Watches {
    count: usize,
    writer: Channel,
    /// Receives one message for each event at each watch.
    seen: mpsc::Receiver<()>,
    /// The tasks of the watches, which end when this is dropped.
    _tasks: JoinSet<()>,
}

impl Watches {
    async fn new(count: usize, channels: &[Channel], writer: Channel) -> Result<Self> {
        let (sender, seen) = mpsc::channel(count);
        let mut tasks = JoinSet::new();
        for number in 0..count {
            let mut client = WatchClient::new(channels[number % channels.len()].clone());
            let (asks, queue) = mpsc::channel(1);
            let key = Bytes::from_static(WATCHED);
            let create = pb::WatchCreateRequest { key, ..Default::default() };
            let create = RequestUnion::CreateRequest(create);
            asks.send(pb::WatchRequest { request_union: Some(create) }).await?;
            let mut events = client.watch(ReceiverStream::new(queue)).await?.into_inner();
            let created = events.message().await?.is_some_and(|answer| answer.created);
            ensure!(created, "a watch was not created");
            let sender = sender.clone();
            tasks.spawn_local(async move {
                let _open = asks;
                while let Ok(Some(answer)) = events.message().await {
                    for _ in answer.events {
                        // Fails only if the run is over and the receiver was dropped.
                        let _ = sender.send(()).await;
                    }
                }
            });
        }
        Ok(Self { count, writer, seen, _tasks: tasks })
    }

    /// Puts whenever all watches have received the previous put. The result is the time from the
    /// call of a put to each event.
    async fn run(mut self, recorder: &Recorder) -> Result<()> {
        let mut kv = KvClient::new(self.writer.clone());
        let mut random = Random::fresh();
        while let Some(began) = recorder.next().await {
            kv.put(put(Bytes::from_static(WATCHED), random.value(VALUE_BYTES))).await?;
            for _ in 0..self.count {
                let event = tokio::time::timeout(OPERATION_TIME, self.seen.recv()).await;
                event.context("an event did not arrive")?.context("all watches have ended")?;
                recorder.add(began);
            }
        }
        Ok(())
    }
}

/// SplitMix64: random enough to choose keys, and so cheap that it does not affect the measurement.
struct Random(u64);

impl Random {
    /// Returns one with a seed of its own. With that of an earlier run, it would write the same
    /// values to the same keys again.
    fn fresh() -> Self {
        Self(RandomState::new().hash_one(()))
    }

    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        ((u128::from(self.next()) * u128::from(bound)) >> 64) as u64
    }

    fn value(&mut self, bytes: usize) -> Bytes {
        let mut value = vec![0; bytes];
        for part in value.chunks_mut(8) {
            part.copy_from_slice(&self.next().to_le_bytes()[..part.len()]);
        }
        value.into()
    }
}

/// Returns the processor time of all processes, user and system.
fn processor(pids: &[u32]) -> Result<Duration> {
    let mut ticks = 0;
    for pid in pids {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
        // The process name in parentheses may contain spaces; utime and stime are fields 14 and 15.
        let (_, after) = stat.rsplit_once(')').context("/proc/PID/stat")?;
        for field in after.split_whitespace().skip(11).take(2) {
            ticks += field.parse::<u64>()?;
        }
    }
    Ok(Duration::from_millis(ticks * 1_000 / CLOCK_TICKS))
}

fn own_processor() -> Result<Duration> {
    processor(&[std::process::id()])
}

/// Returns the resident memory of all processes, in bytes.
fn resident(pids: &[u32]) -> Result<u64> {
    let mut pages = 0;
    for pid in pids {
        let statm = std::fs::read_to_string(format!("/proc/{pid}/statm"))?;
        let field = statm.split_whitespace().nth(1).context("/proc/PID/statm")?;
        pages += field.parse::<u64>()?;
    }
    Ok(pages * PAGE_BYTES)
}
