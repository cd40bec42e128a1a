//! The main clients of a simulated run. They run every kind of [`workload`](crate::workload),
//! spread over several client machines, and record all operations in one history.
//!
//! A *process*, or *actor*, is one logical client with one request in flight at a time.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::future::join;
use holdfast_client::Client;
use holdfast_env::sim::Random;
use parking_lot::Mutex;

use super::clock::HostClock;
use super::cluster::{Cluster, Violation};
use super::options::Options;
use super::splits::Splitting;
use super::trace::Trace;
use crate::history::{History, Outcome, Recorder, Request};
use crate::kv::{ClientKv, Kv, WatchEnd, WatchStart, Watching};
use crate::workload::{Kind, Plan, Workload};

/// The keyspace that the workloads use. No other client may write to it.
pub const KEYSPACE: &str = "storm";
/// The prefix of every key.
const PREFIX: &str = "s/";
/// Maximum number of records in a run.
const RECORDS_MAX: usize = 1_000_000;
/// Operations per process; high enough that processes continue until the run stops them.
const OPERATIONS_MAX: u32 = 1_000_000;
/// TTL of keys, leases and locks.
const TTL: Duration = Duration::from_secs(1);
/// Maximum length of a request or an outcome in the trace, in characters.
const TEXT_MAX: usize = 160;
/// Deadline of most requests.
const DEADLINE: Duration = Duration::from_secs(4);
/// Deadlines of the other requests.
const DEADLINES: [Duration; 4] = [
    Duration::from_millis(100),
    Duration::from_millis(500),
    Duration::from_millis(1_500),
    Duration::from_secs(20),
];
/// Percentage of requests with a deadline from [`DEADLINES`].
const OWN_DEADLINE_PERCENT: u8 = 10;
/// Percentage of requests sent by a newly created client, like those of scripts.
const FRESH_CLIENT_PERCENT: u8 = 5;
/// Longest time by which a request may exceed its deadline.
const LATE_MAX: Duration = Duration::from_millis(100);
/// Deadline of requests after the run, as long as the cluster may need to recover.
const AUDIT_DEADLINE: Duration = Duration::from_secs(30);
/// The client that reads all keys after the run.
const AUDITOR: &str = "a";

/// Numbers of requests by outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Outcomes {
    /// Requests that succeeded.
    pub succeeded: u64,
    /// Requests that failed without effect.
    pub failed: u64,
    /// Requests of unknown outcome.
    pub unknown: u64,
}

impl Outcomes {
    pub(super) fn of(history: &History) -> Self {
        let mut outcomes = Self::default();
        for operation in history.operations() {
            *match operation.outcome {
                Outcome::Done(_) => &mut outcomes.succeeded,
                Outcome::Failed(_) => &mut outcomes.failed,
                Outcome::Unknown(_) => &mut outcomes.unknown,
            } += 1;
        }
        outcomes
    }
}

/// The workload of a run and its clients.
pub(super) struct Load {
    workload: Workload,
    recorder: Recorder,
    trace: Trace,
    /// Clients whose actors are still running, then those whose watchers are.
    at_work: Arc<AtomicUsize>,
    at_watch: Arc<AtomicUsize>,
    /// The first request that exceeded its deadline.
    late: Late,
    /// Whether the last client has no sessions.
    has_sessionless: bool,
    /// Whether some requests have other deadlines than the usual one.
    has_own_deadlines: bool,
}

type Late = Arc<Mutex<Option<String>>>;
type Maker = Arc<dyn Fn() -> Client + Send + Sync>;

impl Load {
    pub(super) fn new(seed: u64, options: &Options, cluster: &Cluster, trace: &Trace) -> Self {
        let clock: HostClock = cluster.true_clock();
        let recorder = Recorder::new(seed, Arc::new(clock), RECORDS_MAX);
        let trusts_clocks = options.trusts_clocks();
        // The age of follower reads depends on clocks, and so does the expiry of keys: a leader
        // whose clock has stopped stamps its writes with times that are long past.
        let is_timed = |kind: &Kind| matches!(kind, Kind::Followers | Kind::Lifetimes);
        let is_usable = |kind: &Kind| trusts_clocks || !is_timed(kind);
        let plan = Plan {
            kinds: options.workloads.iter().copied().filter(is_usable).collect(),
            processes: options.processes,
            watchers: options.processes,
            operations: OPERATIONS_MAX,
            keys: options.keys,
            pause_max: options.pause_max,
            ttl: TTL,
            value_bytes: options.value_bytes,
            trusts_clocks,
            ..Plan::new(seed ^ 0xc11e, PREFIX)
        };
        let workload = Workload::new(plan, Arc::new(NoClient), recorder.clone());
        let (at_work, at_watch) = (Arc::default(), Arc::default());
        let late = Late::default();
        let has_sessionless = options.is_audited && Random::new(seed ^ 0x5e55).chance(50);
        Self {
            workload,
            recorder,
            trace: trace.clone(),
            at_work,
            at_watch,
            late,
            has_sessionless,
            // A split pauses writes for longer than the shortest deadlines, and must fail no
            // request.
            has_own_deadlines: options.splits != Some(Splitting::Scripted),
        }
    }

    pub(super) fn recorder(&self) -> &Recorder {
        &self.recorder
    }

    /// Starts `clients` clients.
    pub(super) fn begin(&self, cluster: &mut Cluster, clients: usize) {
        for number in 0..clients {
            let name = format!("c{}", number + 1);
            let workload = self.workload.clone();
            let impatient = Impatient {
                random: Mutex::new(Random::new(workload.seed() ^ number as u64)),
                maker: Arc::new(cluster.client_maker(DEADLINE)),
                recorder: self.recorder.clone(),
                late: self.late.clone(),
                has_own_deadlines: self.has_own_deadlines,
            };
            let traced = (self.trace.clone(), name.clone());
            let at_work = self.at_work.clone();
            let at_watch = self.at_watch.clone();
            at_work.fetch_add(1, Ordering::Relaxed);
            at_watch.fetch_add(1, Ordering::Relaxed);
            let is_sessionless = self.has_sessionless && number + 1 == clients;
            let sessionless = is_sessionless.then(|| cluster.client_parts());
            cluster.run_client(&name, DEADLINE, move |client| async move {
                let client = sessionless.map_or(client, |(environment, addresses)| {
                    let client = Client::builder(addresses).environment(environment);
                    client.deadline(DEADLINE).sessions(false).build().expect("these are valid")
                });
                let workload = workload.through(traced_kv(client, traced, Some(impatient)));
                let part = number as u32;
                let parts = clients as u32;
                let actors = async {
                    workload.share_of_actors(part, parts).await;
                    at_work.fetch_sub(1, Ordering::Relaxed);
                };
                join(actors, workload.share_of_watchers(part, parts)).await;
                at_watch.fetch_sub(1, Ordering::Relaxed);
            });
        }
    }

    /// Stops the actors; their requests in flight must finish within `limit`.
    pub(super) fn finish(&self, cluster: &mut Cluster, limit: Duration) -> Result<(), Violation> {
        self.workload.finish();
        let at_work = self.at_work.clone();
        cluster.run_until("clients end", limit, |_| at_work.load(Ordering::Relaxed) == 0)?;
        self.late.lock().take().map_or(Ok(()), |late| Err(Violation(late)))
    }

    /// Checks that every watcher still reports changes, reads every key that was or may have been
    /// written, then ends the watches.
    pub(super) fn audit(&self, cluster: &mut Cluster, limit: Duration) -> Result<(), Violation> {
        let result = Arc::new(Mutex::new(None));
        let workload = self.workload.clone();
        let result_slot = result.clone();
        let traced = (self.trace.clone(), AUDITOR.to_owned());
        cluster.run_client(AUDITOR, AUDIT_DEADLINE, move |client| async move {
            let workload = workload.through(traced_kv(client, traced, None));
            let settled = workload.conclude().await;
            *result_slot.lock() = Some(settled);
        });
        cluster.run_until("everything can be read", limit, |_| result.lock().is_some())?;
        if let Some(Err(why)) = result.lock().take() {
            return Err(Violation(format!("although all is healed: {why}")));
        }
        let at_watch = self.at_watch.clone();
        cluster.run_until("watches end", limit, |_| at_watch.load(Ordering::Relaxed) == 0)
    }
}

fn traced_kv(
    client: Client,
    (trace, name): (Trace, String),
    impatient: Option<Impatient>,
) -> Arc<dyn Kv> {
    let client = client.keyspace(KEYSPACE);
    let kv = Arc::new(ClientKv::new(client.clone()));
    let impatient = impatient.map(|impatient| (client, impatient));
    Arc::new(Traced { kv, impatient, trace, name })
}

/// Returns the same store, with every request in the trace under `name`.
pub(super) fn traced(kv: impl Kv + 'static, trace: &Trace, name: &str) -> Arc<dyn Kv> {
    let trace = trace.clone();
    let name = name.to_owned();
    Arc::new(Traced { kv: Arc::new(kv), impatient: None, trace, name })
}

/// Sends some requests with other deadlines or new clients, and checks that every request meets its
/// deadline.
struct Impatient {
    random: Mutex<Random>,
    maker: Maker,
    recorder: Recorder,
    late: Late,
    has_own_deadlines: bool,
}

impl Impatient {
    async fn execute(&self, client: &Client, request: &Request) -> Outcome {
        let (deadline, is_fresh) = self.draw();
        let fresh = is_fresh.then(|| (self.maker)().keyspace(KEYSPACE));
        let client = fresh.as_ref().unwrap_or(client);
        let hurried = client.with_deadline(deadline).expect("this deadline is valid");
        let called = self.recorder.now();
        let outcome = ClientKv::new(hurried).execute(request).await;
        let took = Duration::from_nanos(self.recorder.now().saturating_sub(called));
        // A scan has a separate deadline for each page.
        if took > deadline + LATE_MAX && !matches!(request, Request::Scan { .. }) {
            let text = format!("{request:?} with {deadline:?} ended after {took:?}: {outcome:?}");
            self.late.lock().get_or_insert(text);
        }
        if let Some(fresh) = fresh {
            holdfast_runtime::spawn(fresh.close());
        }
        outcome
    }

    fn draw(&self) -> (Duration, bool) {
        let mut random = self.random.lock();
        let is_own = random.chance(OWN_DEADLINE_PERCENT) && self.has_own_deadlines;
        let own = DEADLINES[random.below(DEADLINES.len() as u64) as usize];
        (if is_own { own } else { DEADLINE }, random.chance(FRESH_CLIENT_PERCENT))
    }
}

/// Adds every request to the trace.
struct Traced {
    kv: Arc<dyn Kv>,
    impatient: Option<(Client, Impatient)>,
    trace: Trace,
    name: String,
}

impl Traced {
    /// Adds a request to the trace. Long texts are truncated; the history has them in full.
    fn say(&self, asked: &str, told: &str) {
        let asked = truncate(asked);
        let told = truncate(told);
        self.trace.say(&self.name, format_args!("{asked}: {told}"));
    }
}

fn truncate(text: &str) -> &str {
    text.char_indices().nth(TEXT_MAX).map_or(text, |(end, _)| &text[..end])
}

#[async_trait]
impl Kv for Traced {
    async fn execute(&self, request: &Request) -> Outcome {
        // A lock must be released through the client that acquired it.
        let is_lock = matches!(request, Request::Lock { .. } | Request::Unlock { .. });
        let outcome = match &self.impatient {
            Some((client, impatient)) if !is_lock => impatient.execute(client, request).await,
            _ => self.kv.execute(request).await,
        };
        self.say(&format!("{request:?}"), &format!("{outcome:?}"));
        outcome
    }

    async fn batch(&self, requests: &[Request]) -> Vec<Outcome> {
        let outcomes = self.kv.batch(requests).await;
        self.say(&format!("{requests:?}"), &format!("{outcomes:?}"));
        outcomes
    }

    async fn watch(&self, start: &WatchStart) -> Result<Box<dyn Watching>, WatchEnd> {
        let started = self.kv.watch(start).await;
        self.say(&format!("{start:?}"), &format!("{:?}", started.as_ref().err()));
        started
    }
}

/// The placeholder for a client; it fails every request.
pub(super) struct NoClient;

#[async_trait]
impl Kv for NoClient {
    async fn execute(&self, _request: &Request) -> Outcome {
        Outcome::Failed("no client".to_owned())
    }

    async fn batch(&self, requests: &[Request]) -> Vec<Outcome> {
        vec![Outcome::Failed("no client".to_owned()); requests.len()]
    }

    async fn watch(&self, _start: &WatchStart) -> Result<Box<dyn Watching>, WatchEnd> {
        Err(WatchEnd::Broken("no client".to_owned()))
    }
}
