//! The *probes* of the progress check: a write and a read that every simulated node keeps sending
//! to every range, from within its own process.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, select};
use holdfast_env::Clock;
use holdfast_gateway::api::{ApiError, CallContext, Get, Write};
use holdfast_gateway::auth::Identity;
use holdfast_kv::command::Delete;
use holdfast_model::{ClusterMap, RangeId, position};
use holdfast_runtime::{Deadline, sleep};
use parking_lot::Mutex;

use crate::sim::load::KEYSPACE;
use crate::sim::machine::Process;
use crate::sim::options::Options;

/// Shortest pause between two probes of a range through one node.
const PAUSE_MIN: Duration = Duration::from_millis(500);
/// Pause for each pair of a node and a range, which limits the CPU time of large clusters.
const PAUSE_EACH: Duration = Duration::from_millis(40);
/// Deadline of an attempt if no machine is slowed down.
pub(super) const ATTEMPT: Duration = Duration::from_secs(1);
/// Pause after an attempt that failed.
const RETRY: Duration = Duration::from_millis(50);
/// Number of keys among which one is sought for each range.
const KEYS_MAX: u32 = 1_000;

/// A machine, and a range that is probed through it.
pub(super) type Target = (usize, RangeId);

/// The probes of all nodes.
#[derive(Clone)]
pub(in crate::sim) struct Probes {
    // Shared between the tasks of all machines, which never run at the same time.
    pub(super) state: Arc<Mutex<State>>,
    may_split: bool,
    /// Whether all keyspaces are probed, or only that of the clients.
    covers_all: bool,
}

#[derive(Default)]
pub(super) struct State {
    /// The probes that have not succeeded yet, with their start and their last error.
    pub(super) pending: BTreeMap<Target, (Duration, String)>,
    /// The probes that have succeeded since the checker last polled them.
    pub(super) served: Vec<Served>,
    /// The deadlines of attempts, if they are longer than [`ATTEMPT`].
    pub(super) deadlines: BTreeMap<Target, Duration>,
    /// The pause between two probes of a target.
    pub(super) pause: Duration,
}

/// A probe that has succeeded.
pub(super) struct Served {
    pub(super) target: Target,
    pub(super) began: Duration,
    /// The time until its write was acknowledged.
    pub(super) latency: Duration,
}

impl Probes {
    pub(super) fn new(options: &Options) -> Self {
        let (may_split, covers_all) = (options.splits.is_some(), options.has_slowness);
        Self { state: Arc::default(), may_split, covers_all }
    }

    /// Keeps sending a write and a read to each range through one node; `clock` shows true time.
    pub(in crate::sim) async fn run(&self, process: &Process, clock: &dyn Clock) {
        loop {
            self.probe_until_split(process, clock).await;
        }
    }

    /// Probes the ranges that exist now, until one of them splits.
    async fn probe_until_split(&self, process: &Process, clock: &dyn Clock) {
        let machine = process.name[1..].parse::<usize>().expect("machines are numbered") - 1;
        self.state.lock().pending.retain(|(known, _), _| *known != machine);
        let mut keys: BTreeMap<RangeId, Key> = BTreeMap::new();
        while !keys.values().any(|(keyspace, _)| keyspace == KEYSPACE) {
            sleep(PAUSE_MIN).await;
            keys = keys_by_range(&process.node.map().load(), "probe");
        }
        keys.retain(|_, (keyspace, _)| self.covers_all || keyspace == KEYSPACE);
        let targets = process.node.map().load().nodes.len() * keys.len();
        let pause = PAUSE_MIN.max(PAUSE_EACH * targets as u32 * u32::from(self.covers_all));
        self.state.lock().pause = pause;
        let probes = keys.iter().map(|(range, key)| async move {
            loop {
                self.probe(process, clock, (machine, *range), key).await;
                sleep(pause).await;
            }
        });
        let ranges = || process.node.map().load().keyspace(KEYSPACE).map_or(0, |one| one.ranges);
        let before = ranges();
        let split = async {
            if !self.may_split {
                return std::future::pending().await;
            }
            while ranges() <= before {
                sleep(PAUSE_MIN).await;
            }
        };
        select(pin!(join_all(probes)), pin!(split)).await;
    }

    /// Makes attempts until one succeeds.
    async fn probe(&self, process: &Process, clock: &dyn Clock, target: Target, key: &Key) {
        let began = clock.monotonic();
        let mut error = "no response".to_owned();
        let written = loop {
            self.state.lock().pending.insert(target, (began, error));
            let deadline = self.state.lock().deadlines.get(&target).copied().unwrap_or(ATTEMPT);
            match attempt(process, clock, key, deadline).await {
                Ok(written) => break written,
                Err(failure) => error = failure.to_string(),
            }
            sleep(RETRY).await;
        };
        let mut state = self.state.lock();
        state.pending.remove(&target);
        // The checker does not drain this list before and after the faults, so keep it bounded.
        state.served.retain(|earlier| earlier.target != target);
        state.served.push(Served { target, began, latency: written - began });
    }
}

/// A keyspace, and a key in it.
pub(in crate::sim) type Key = (String, String);

/// Returns a key in `directory` for each range.
pub(in crate::sim) fn keys_by_range(map: &ClusterMap, directory: &str) -> BTreeMap<RangeId, Key> {
    let mut keys = BTreeMap::new();
    for keyspace in map.keyspaces.keys() {
        for key in (0..KEYS_MAX).map(|number| format!("{directory}/{number}")) {
            if let Ok(range) = map.lookup(keyspace, position(key.as_bytes())) {
                keys.insert(range.id, (keyspace.clone(), key));
            }
        }
    }
    keys
}

/// Deletes a key that does not exist, which is committed but takes no revision, and reads it.
/// Returns the time at which the delete was acknowledged.
async fn attempt(
    process: &Process,
    clock: &dyn Clock,
    (keyspace, key): &Key,
    deadline: Duration,
) -> Result<Duration, ApiError> {
    process.brakes.pass().await;
    let gateway = process.node.gateway();
    let deadline = || Deadline::after(deadline);
    let call = || CallContext { identity: Identity::system(), deadline: deadline(), direct: false };
    let keyspace = || keyspace.clone();
    let operation = Delete { key: key.clone().into(), ..Delete::default() }.into();
    gateway.write(&call(), Write { keyspace: keyspace(), operation, session: None }).await?;
    let written = clock.monotonic();
    let get = Get { keyspace: keyspace(), key: key.clone().into(), ..Get::default() };
    gateway.get(&call(), get).await.map(|_| written)
}
