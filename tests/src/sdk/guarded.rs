//! The workload of guarded writes. Two drivers compete for a lock and for a leadership, and are
//! paused until they have lost them.
//!
//! A holder reads the protected keys, and then writes to them without asking whether it still
//! holds. A watch that does not go through a driver records the versions of those keys.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, Watch};
use holdfast_testkit::Random;
use holdfast_testkit::check::Verdict;
use holdfast_testkit::guards::{History, Outcome, Tenure, Write};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::driver::Driver;
use super::grant::Grant;
use super::kv::Ranges;
use super::pair::{CONTEST_NUMBERS, Pair, relayed};
use super::{Defect, Sdk, locked};
use crate::cluster::Cluster;
use crate::wait::eventually;

/// The kinds of grants, each with its name.
const GRANTS: [(Grant, &str); 2] = [(Grant::Lock, "{lock}"), (Grant::Leadership, "{election}")];
/// The prefix of all protected keys.
const PREFIX: &str = "guarded/";
/// The value that marks the end of a key's versions.
const END: &str = "end";
const TTL: Duration = Duration::from_secs(2);
/// Deadline of each request.
const DEADLINE: Duration = Duration::from_secs(10);
/// Number of writes in a tenure, and again after each pause of its holder.
const WRITES: usize = 6;
/// Longest pause between two writes, in milliseconds.
const THINK_MS_MAX: u64 = 150;
/// Time after which a paused driver continues although there is no next grant.
const PAUSE_MAX: Duration = Duration::from_secs(10);
/// Time for which both drivers run between two pauses.
const CALM: Duration = Duration::from_millis(700);
const POLL: Duration = Duration::from_millis(20);
/// Longest wait for evidence at the end of a run.
const END_LIMIT: Duration = Duration::from_secs(60);

/// The running workload. Dropping it kills its drivers.
pub(crate) struct Contest {
    shared: Arc<Shared>,
    client: Client,
    workers: JoinSet<Result<()>>,
    watcher: JoinSet<Result<()>>,
}

struct Shared {
    drivers: [Driver; 2],
    /// The keys that each of [`GRANTS`] protects: one in its range, and two in another one.
    keys: [Vec<String>; 2],
    drops_guards: bool,
    began: Instant,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The history of each of [`GRANTS`].
    histories: [History; 2],
    /// The driver that has got each of them last, and has not started to release it.
    holders: [Option<usize>; 2],
    /// The number of pauses of each driver.
    pauses: [usize; 2],
    /// Whether a holder of each was paused, and then got the result of a stale write.
    has_evidence: [bool; 2],
    last_id: u64,
    is_over: bool,
}

impl Contest {
    /// Starts the workload in the keyspace of `client`, which must be empty and have at least two
    /// ranges. The drivers use the network of `pair`.
    pub async fn start(
        sdk: &Sdk,
        cluster: &Cluster,
        pair: &Pair,
        client: &Client,
        seed: u64,
    ) -> Result<Self> {
        let watch = client.watch_prefix(PREFIX).start().await?;
        client.get("map").await?;
        let start = |number| relayed(sdk, cluster, (&pair.links, number), client, DEADLINE);
        let shared = Arc::new(Shared {
            drivers: [start(CONTEST_NUMBERS[0]).await?, start(CONTEST_NUMBERS[1]).await?],
            keys: GRANTS.map(|(_, name)| keys_of(name, &Ranges(client.clone()))),
            drops_guards: sdk.defects.contains(&Defect::DropGuard),
            began: Instant::now(),
            state: Mutex::default(),
        });
        let mut random = Random::new(seed);
        let (mut workers, mut watcher) = (JoinSet::new(), JoinSet::new());
        for (driver, grant) in [(0, 0), (0, 1), (1, 0), (1, 1)] {
            let random = Random::new(random.u64());
            workers.spawn(Contender { shared: shared.clone(), driver, grant, random }.run());
        }
        workers.spawn(shared.clone().pause_holders());
        watcher.spawn(shared.clone().record_versions(watch));
        Ok(Self { shared, client: client.clone(), workers, watcher })
    }

    /// Stops the workload once paused holders of both kinds have sent stale writes. The verdict
    /// counts the stale writes that were refused.
    pub async fn stop(mut self) -> Result<Verdict> {
        let finished = self.finish().await;
        let logs: String = self.shared.drivers.iter().map(Driver::log_tail).collect();
        let problems: Vec<String> = self.shared.drivers.iter().flat_map(Driver::problems).collect();
        ensure!(finished.is_ok() && problems.is_empty(), "{finished:?}; {problems:?}{logs}");
        let histories = std::mem::take(&mut locked(&self.shared.state).histories);
        Ok(histories.iter().map(History::judge).sum())
    }

    async fn finish(&mut self) -> Result<()> {
        let state = &self.shared.state;
        let evidence = eventually(END_LIMIT, async || {
            let found = locked(state).has_evidence;
            ensure!(found == [true; 2], "no evidence: stale writes after a pause: {found:?}");
            Ok(())
        });
        evidence.await?;
        locked(state).is_over = true;
        while let Some(worker) = self.workers.join_next().await {
            worker??;
        }
        for key in self.shared.keys.iter().flatten() {
            self.client.put(key.clone(), END).await?;
        }
        let watched = tokio::time::timeout(END_LIMIT, self.watcher.join_next()).await;
        watched.ok().flatten().context("the watch of the keys does not reach their end")??
    }
}

/// Returns a key in the range of `name`, and two in another range.
fn keys_of(name: &str, ranges: &Ranges) -> Vec<String> {
    let bare = name.trim_matches(['{', '}']);
    let others = (0..).map(|number| format!("{PREFIX}{bare}/{number}"));
    let others = others.filter(|key| !ranges.are_together(name, key)).take(2);
    others.chain([format!("{PREFIX}{name}")]).collect()
}

/// Returns the ID of the write that has left `value`. An update appends it to the previous one.
fn write_id(value: &str) -> Result<u64> {
    let id = value.rsplit(';').next().and_then(|id| id.parse().ok());
    id.with_context(|| format!("no holder has written {value:?}"))
}

impl Shared {
    fn now(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn is_over(&self) -> bool {
        locked(&self.state).is_over
    }

    /// Pauses the holder of each grant in turn, until the other driver has it.
    async fn pause_holders(self: Arc<Self>) -> Result<()> {
        for grant in (0..GRANTS.len()).cycle().take_while(|_| !self.is_over()) {
            sleep(CALM).await;
            let holder = || locked(&self.state).holders[grant];
            let Some(driver) = holder() else { continue };
            self.drivers[driver].signal(Signal::STOP)?;
            locked(&self.state).pauses[driver] += 1;
            let end = Instant::now() + PAUSE_MAX;
            while holder() == Some(driver) && Instant::now() < end {
                sleep(POLL).await;
            }
            self.drivers[driver].signal(Signal::CONT)?;
        }
        Ok(())
    }

    async fn record_versions(self: Arc<Self>, mut watch: Watch) -> Result<()> {
        let mut open: BTreeSet<&String> = self.keys.iter().flatten().collect();
        while !open.is_empty() {
            for event in watch.next().await?.events {
                let key = String::from_utf8(event.entry.key.to_vec())?;
                let value = std::str::from_utf8(&event.entry.value)?;
                if value == END {
                    open.remove(&key);
                    continue;
                }
                let grant = usize::from(self.keys[1].contains(&key));
                let versions = &mut locked(&self.state).histories[grant].versions;
                versions.entry(key).or_default().push(write_id(value)?);
            }
        }
        Ok(())
    }
}

/// One driver's part in the competition for one grant.
struct Contender {
    shared: Arc<Shared>,
    driver: usize,
    grant: usize,
    random: Random,
}

impl Contender {
    async fn run(mut self) -> Result<()> {
        let shared = self.shared.clone();
        let driver = &shared.drivers[self.driver];
        let (grant, name) = GRANTS[self.grant];
        while !shared.is_over() {
            self.think().await;
            let pending = driver.send(grant.request(name, TTL));
            let handle = pending.id;
            let Ok(held) = pending.response().await else { continue };
            let tenure = {
                let mut state = locked(&shared.state);
                state.holders[self.grant] = Some(self.driver);
                let tenures = &mut state.histories[self.grant].tenures;
                tenures.push(Tenure { token: held.token, granted: shared.now(), ..<_>::default() });
                tenures.len() - 1
            };
            self.hold(tenure, &held.guard).await?;
            locked(&shared.state).holders[self.grant].take_if(|holder| *holder == self.driver);
            // If the release fails, the grant expires.
            let _ = driver.send_on(handle, "release").response().await;
        }
        Ok(())
    }

    /// Reads the keys, and writes to them. A pause starts the writes over.
    async fn hold(&mut self, tenure: usize, guard: &str) -> Result<()> {
        let shared = self.shared.clone();
        let pauses_now = || locked(&shared.state).pauses[self.driver];
        let (driver, grant, pauses_before) = (self.driver, self.grant, pauses_now());
        for key in &shared.keys[grant] {
            let read = shared.drivers[driver].send(json!({"op": "get", "key": key}));
            let Ok(read) = read.response().await else { continue };
            let seen = read.entry.map(|entry| write_id(&entry.value)).transpose()?;
            locked(&shared.state).histories[grant].tenures[tenure].reads.push((key.clone(), seen));
        }
        let (mut left, mut pauses) = (WRITES, pauses_before);
        while left > 0 {
            self.think().await;
            let write = self.write(guard).await;
            let state = &mut *locked(&shared.state);
            let history = &mut state.histories[grant];
            let is_stale = history.is_stale(&history.tenures[tenure], &write);
            let is_decided = matches!(write.outcome, Outcome::Applied | Outcome::Refused);
            state.has_evidence[grant] |= is_stale && is_decided && pauses > pauses_before;
            history.tenures[tenure].writes.push(write);
            left = if state.pauses[driver] > pauses && !is_stale { WRITES } else { left - 1 };
            pauses = state.pauses[driver];
        }
        Ok(())
    }

    /// Sends a put, an update or a transaction.
    async fn write(&mut self, guard: &str) -> Write {
        let id = {
            let mut state = locked(&self.shared.state);
            state.last_id += 1;
            state.last_id
        };
        let value = format!(";{id}");
        let mut keys = self.shared.keys[self.grant].clone();
        let first = self.random.below(keys.len() as u64) as usize;
        keys.rotate_left(first);
        let kind = self.random.below(3);
        keys.truncate(if kind == 0 { 2 } else { 1 });
        let put = |key: &String| json!({"op": "put", "key": key, "value": value});
        let mut request = match kind {
            0 => json!({"op": "txn", "then": keys.iter().map(put).collect::<Value>()}),
            1 => json!({"op": "update", "key": keys[0], "append": value}),
            _ => put(&keys[0]),
        };
        if !self.shared.drops_guards {
            request["guard"] = guard.into();
        }
        let call = self.shared.now();
        let outcome = match self.shared.drivers[self.driver].send(request).response().await {
            Ok(_) => Outcome::Applied,
            Err(failure) if failure.is_refusal() => Outcome::Refused,
            Err(failure) if failure.outcome_unknown => Outcome::Unknown,
            Err(_) => Outcome::Failed,
        };
        Write { id, call, keys, outcome }
    }

    async fn think(&mut self) {
        sleep(Duration::from_millis(self.random.below(THINK_MS_MAX))).await;
    }
}
