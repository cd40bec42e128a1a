//! A client that creates and drops keyspaces under faults, and writes to them while they are
//! dropped.
//!
//! It reports a violation if a drop takes effect although its error said that it would not. In an
//! *audited* run (`Options::is_audited`) all these keyspaces have the same name. The requests that
//! they serve are then [recorded](holdfast_checkers::names), including those of a client inside
//! every node, to check that a dropped keyspace never responds.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{join, join_all};
use holdfast_checkers::names::{NameHistory, Served};
use holdfast_client::{Client, Error, KeyspaceOptions};
use holdfast_env::Clock;
use holdfast_env::sim::Random;
use holdfast_gateway::api::{
    CallContext, Get, Lock, LockAcquire, LockName, ReadLevel, ReadOptions, Write,
};
use holdfast_gateway::auth::Identity;
use holdfast_kv::command::Put;
use holdfast_runtime::{Deadline, sleep};
use parking_lot::Mutex;

use super::cluster::{Cluster, Violation};
use super::machine::Process;
use super::options::Options;
use super::trace::Trace;

/// The machine that the client runs on.
const NAME: &str = "k";
/// Deadline of the client's requests.
const DEADLINE: Duration = Duration::from_secs(4);
/// Maximum number of keyspaces in a run.
const KEYSPACES_MAX: u32 = 1_000;
/// Longest pause between two keyspaces, in milliseconds.
const PAUSE_MAX_MS: u64 = 3_000;
/// Longest life of a keyspace, in milliseconds.
const LIFE_MAX_MS: u64 = 1_500;
/// Tasks that write to a keyspace while it is dropped.
const WRITERS: u64 = 3;
/// Maximum number of writes per task.
const WRITES_MAX: u64 = 1_000;
/// Size of a value in bytes.
const VALUE_BYTES: usize = 2 << 10;
/// Maximum number of attempts to drop a keyspace.
const DROPS_MAX: u32 = 100;
/// Time after which a drop that failed must have shown its effect, if it was proposed anyway.
const DROP_EFFECT_WAIT: Duration = Duration::from_secs(3);
/// The name of all keyspaces in an audited run.
pub(super) const REUSED: &str = "guest";
/// Pause between two requests of the client inside a node, and their deadline.
const VISIT: (Duration, Duration) = (Duration::from_millis(100), Duration::from_millis(500));

type Names = Arc<Mutex<NameHistory>>;

/// The reuse of a name in an audited run.
struct Reuse {
    names: Names,
    /// A correct clock. Unlike their monotonic times, the wall times of all such clocks agree.
    clock: Arc<dyn Clock>,
    /// Whether a keyspace may have a single replica, which is only safe if no machine is lost.
    may_be_single: bool,
}

/// A client that creates, fills and drops keyspaces.
pub(super) struct Churn {
    is_over: Arc<AtomicBool>,
    end: Arc<Mutex<Option<Result<u32, String>>>>,
}

impl Churn {
    /// Starts the client; with `names`, it reuses one name and records its history there.
    pub(super) fn begin(
        cluster: &mut Cluster,
        seed: u64,
        options: &Options,
        names: Option<Names>,
        trace: &Trace,
    ) -> Self {
        let has_damage = options.faults.iter().any(|kind| kind.is_destructive());
        let may_be_single = options.spares == 0 && !has_damage;
        let reuse = names.map(|names| Reuse {
            names,
            clock: Arc::new(cluster.true_clock()),
            may_be_single,
        });
        let (is_over, end) = (Arc::<AtomicBool>::default(), Arc::default());
        let (outcome_slot, trace): (Arc<Mutex<_>>, _) = (Arc::clone(&end), trace.clone());
        let ends = is_over.clone();
        cluster.run_client(NAME, DEADLINE, move |client| async move {
            let mut random = Random::new(seed ^ 0xc0_11ec);
            let outcome =
                create_and_drop(&client, &mut random, reuse.as_ref(), &ends, &trace).await;
            *outcome_slot.lock() = Some(outcome);
        });
        Self { is_over, end }
    }

    /// Stops the client and waits until its last keyspace is dropped.
    pub(super) fn finish(&self, cluster: &mut Cluster, limit: Duration) -> Result<(), Violation> {
        self.is_over.store(true, Ordering::Relaxed);
        cluster.run_until("all keyspaces are dropped", limit, |_| self.end.lock().is_some())?;
        match self.end.lock().take() {
            Some(Err(why)) => Err(Violation(why)),
            Some(Ok(count)) => {
                cluster.say(format_args!("{count} keyspaces came and went"));
                Ok(())
            }
            None => Ok(()),
        }
    }
}

/// Keeps reading at `level`, writing and locking in the keyspace of the reused name, through one
/// node.
pub(super) async fn visit(process: &Process, clock: &dyn Clock, names: &Names, level: ReadLevel) {
    let gateway = process.node.gateway();
    for (number, what) in (0u64..).zip(["get", "put", "lock"].into_iter().cycle()) {
        sleep(VISIT.0).await;
        process.brakes.pass().await;
        let call = clock.wall();
        let deadline = Deadline::after(VISIT.1);
        // A request that is forwarded to an unreachable node takes until its deadline.
        let direct = number % 5 != 0;
        let context = CallContext { identity: Identity::system(), deadline, direct };
        let keyspace = REUSED.to_owned();
        let key = format!("visit/{}", number % 8).into();
        let header = match what {
            "get" => {
                let read = ReadOptions { level, ..ReadOptions::default() };
                let get = Get { keyspace, key, read, ..Get::default() };
                gateway.get(&context, get).await.map(|response| response.header)
            }
            "put" => {
                let operation = Put { key, ..Put::default() }.into();
                let write = Write { keyspace, operation, session: None };
                gateway.write(&context, write).await.map(|response| response.header)
            }
            _ => {
                let lock = LockName { keyspace, name: key, owner: process.name.clone().into() };
                let acquire = LockAcquire { lock, ttl_ms: 1_000, wait: false, value: "".into() };
                gateway.acquire(&context, acquire).await.map(|response| response.header)
            }
        };
        let back = clock.wall();
        let served = header.map(|header| Served { what, range: header.range.0, call, back });
        names.lock().served.extend(served);
    }
}

/// Runs a creation or a drop, and records it if it succeeds.
async fn change<T>(
    reuse: Option<&Reuse>,
    request: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let Some(Reuse { names, clock, .. }) = reuse else { return request.await };
    let call = clock.wall();
    request.await.inspect(|_| names.lock().changes.push((call, clock.wall())))
}

async fn create_and_drop(
    client: &Client,
    random: &mut Random,
    reuse: Option<&Reuse>,
    is_over: &AtomicBool,
    trace: &Trace,
) -> Result<u32, String> {
    let mut count = 0;
    // After an unknown outcome the keyspace may disappear at any time.
    let mut may_vanish = false;
    while !is_over.load(Ordering::Relaxed) && count < KEYSPACES_MAX {
        let name = reuse.map_or_else(|| format!("guest-{count}"), |_| REUSED.to_owned());
        count += 1;
        let is_single = reuse.is_some_and(|reuse| reuse.may_be_single && random.chance(70));
        let options = KeyspaceOptions {
            // Single replicas are spread over the nodes, so that any minority has some.
            ranges: if is_single { 4 } else { 1 << random.below(2) },
            replication_factor: is_single.into(),
            ..KeyspaceOptions::default()
        };
        let created = change(reuse, client.cluster().create_keyspace_with(&name, options)).await;
        may_vanish = reuse.is_some() && (may_vanish || created.is_err());
        trace.say(NAME, format_args!("create {name}: {:?}", created.as_ref().err()));
        let life = Duration::from_millis(random.below(LIFE_MAX_MS));
        let is_dropped = AtomicBool::new(false);
        let writers = if reuse.is_some() { 1 } else { WRITERS };
        let fill = join_all((0..writers).map(|writer| fill(client, &name, writer, &is_dropped)));
        let drop = async {
            sleep(life).await;
            let dropped = drop_with_retries(client, &name, (reuse, &mut may_vanish), trace).await;
            is_dropped.store(true, Ordering::Relaxed);
            dropped
        };
        join(drop, fill).await.0?;
        let pause_max_ms = if reuse.is_some() { LIFE_MAX_MS / 4 } else { PAUSE_MAX_MS };
        sleep(Duration::from_millis(random.below(pause_max_ms))).await;
    }
    Ok(count)
}

/// Writes until the keyspace is dropped.
async fn fill(client: &Client, name: &str, writer: u64, is_dropped: &AtomicBool) {
    let client = client.keyspace(name);
    for number in 0..WRITES_MAX {
        if is_dropped.load(Ordering::Relaxed) {
            return;
        }
        let key = format!("{writer}/{number}");
        if let Err(Error::UnknownKeyspace(_)) = client.put(key, vec![b'x'; VALUE_BYTES]).await {
            return;
        }
    }
}

/// Drops a keyspace, and retries until it is gone.
async fn drop_with_retries(
    client: &Client,
    name: &str,
    (reuse, may_vanish): (Option<&Reuse>, &mut bool),
    trace: &Trace,
) -> Result<(), String> {
    for _ in 0..DROPS_MAX {
        let dropped = change(reuse, client.cluster().drop_keyspace(name)).await;
        trace.say(NAME, format_args!("drop {name}: {:?}", dropped.as_ref().err()));
        let error = match dropped {
            Ok(()) | Err(Error::UnknownKeyspace(_)) => return Ok(()),
            Err(error) => error,
        };
        *may_vanish |= error.is_unknown();
        if *may_vanish {
            continue;
        }
        sleep(DROP_EFFECT_WAIT).await;
        if let Ok(keyspaces) = client.cluster().keyspaces().await
            && !keyspaces.iter().any(|keyspace| keyspace.name == name)
        {
            return Err(format!("{name} is gone though dropping it failed: {error}"));
        }
    }
    Err(format!("{name} could not be dropped"))
}
