//! Workloads: seeded generators of operations that run against any [`Kv`].
//!
//! ```text
//!  Workload::run ──┬── actors   (each kind of work, several processes) ── heal ── settle ── stop
//!                  └── watchers (until stopped, then until no more events arrive)
//! ```
//!
//! An *actor*, or process, is one logical client. After the actors have finished, the caller
//! *heals* all faults. The workload then *settles*: it reads every key once more, so that checkers
//! notice lost writes.
//!
//! Owns: the clients' requests, and recording every request and every response.
//! Must never know: who serves the requests, which faults are injected, what a checker concludes.
//! Invariants:
//! * A process has one request at a time, and records it before it sends the next.
//! * Requests depend on nothing but the seed and the responses.
//! * No loop runs longer than its bound, however the store responds.
//! Source: the workloads of Jepsen's etcd suite, rewritten.

mod actor;
mod bank;
mod batches;
mod counters;
mod farewell;
mod lifetimes;
mod locks;
mod registers;
mod resource;
mod sets;
mod watchers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::future::{BoxFuture, join, join_all};
use holdfast_env::sim::Random;
use holdfast_runtime::sleep;

use crate::history::{Level, Outcome, Recorder, Request};
use crate::kv::Kv;
use farewell::Farewell;

pub use actor::Actor;
pub use resource::Resource;

/// Maximum number of attempts to read a key after the run.
const SETTLE_ATTEMPTS_MAX: usize = 200;
/// Pause between two of these attempts.
const SETTLE_PAUSE: Duration = Duration::from_millis(100);
/// The process that reads all keys after the run.
const SETTLER: u32 = u32::MAX;

/// A kind of work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Registers: get, put, delete, compare and swap, at several levels.
    Registers,
    /// Sets that grow by compare and swap.
    Sets,
    /// Counters.
    Counters,
    /// Transfers between the accounts of one tag, and views of all of them.
    Bank,
    /// Keys with a TTL, leases with keys.
    Lifetimes,
    /// A resource behind a lock with fencing tokens.
    Locks,
    /// Watches of all keys, which are interrupted and resumed.
    Watches,
    /// Follower reads of the registers, with and without bounds.
    Followers,
    /// Batches of writes and reads, and scans over them.
    Batches,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Self; 9] = [
        Self::Registers,
        Self::Sets,
        Self::Counters,
        Self::Bank,
        Self::Lifetimes,
        Self::Locks,
        Self::Watches,
        Self::Followers,
        Self::Batches,
    ];
}

/// The parameters of a workload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Plan {
    /// The seed of every random choice.
    pub seed: u64,
    /// The prefix of every key. No other client may use it, and no key with it may exist before the
    /// run.
    pub prefix: String,
    /// The kinds of work.
    pub kinds: Vec<Kind>,
    /// Processes of each kind.
    pub processes: u32,
    /// Number of watchers, if `kinds` contains watches.
    pub watchers: u32,
    /// Approximate number of operations of each process.
    pub operations: u32,
    /// Number of keys of each kind; few keys cause many conflicts.
    pub keys: u32,
    /// Longest pause of a process between two operations.
    pub pause_max: Duration,
    /// TTL of keys, leases and locks; at least 1 s.
    pub ttl: Duration,
    /// Minimum size of a value in bytes, if the kind of work allows any size.
    pub value_bytes: usize,
    /// Whether reads may rely on clocks, as lease reads and follower reads do.
    pub trusts_clocks: bool,
}

impl Plan {
    /// Returns a plan with all kinds and three processes of 60 operations each on four keys.
    pub fn new(seed: u64, prefix: &str) -> Self {
        Self {
            seed,
            prefix: prefix.to_owned(),
            kinds: Kind::ALL.to_vec(),
            processes: 3,
            watchers: 3,
            operations: 60,
            keys: 4,
            pause_max: Duration::from_millis(20),
            ttl: Duration::from_secs(1),
            value_bytes: 0,
            trusts_clocks: true,
        }
    }

    /// Returns the consistency level for reads that a lease may serve.
    fn lease_level(&self) -> Level {
        if self.trusts_clocks { Level::Lease } else { Level::Linearizable }
    }

    fn key(&self, kind: &str, number: u64) -> String {
        format!("{}{kind}{number}", self.prefix)
    }
}

/// A workload on a store. Clones share its state.
#[derive(Clone)]
pub struct Workload {
    plan: Arc<Plan>,
    kv: Arc<dyn Kv>,
    recorder: Recorder,
    resource: Arc<Resource>,
    farewell: Arc<Farewell>,
    are_actors_stopped: Arc<AtomicBool>,
    is_over: Arc<AtomicBool>,
}

impl Workload {
    /// Returns a workload that runs `plan` against `kv` and records it in `recorder`.
    pub fn new(plan: Plan, kv: Arc<dyn Kv>, recorder: Recorder) -> Self {
        let resource = Arc::new(Resource::new(recorder.clone()));
        let plan = Arc::new(plan);
        let farewell = Arc::default();
        let (are_actors_stopped, is_over) = (Arc::default(), Arc::default());
        Self { plan, kv, recorder, resource, farewell, are_actors_stopped, is_over }
    }

    /// Returns the seed of every random choice.
    pub fn seed(&self) -> u64 {
        self.plan.seed
    }

    /// Returns the same workload with another client.
    #[must_use]
    pub fn through(&self, kv: Arc<dyn Kv>) -> Self {
        Self { kv, ..self.clone() }
    }

    /// Runs the whole workload: the actors, then `heal`, which must leave the store available, then
    /// a read of all keys. Watches continue until the end.
    ///
    /// # Errors
    /// [`Workload::settle`].
    pub async fn run(&self, heal: impl Future<Output = ()>) -> Result<(), String> {
        let work = async {
            self.actors().await;
            heal.await;
            let settled = self.settle().await;
            self.stop();
            settled
        };
        join(work, self.watchers()).await.0
    }

    /// Runs all actors, but not the watchers.
    pub async fn actors(&self) {
        self.share_of_actors(0, 1).await;
    }

    /// Runs every `parts`-th process, starting with number `part`. The whole work consists of all
    /// parts running at once, each [`through`](Self::through) a client of its own.
    pub async fn share_of_actors(&self, part: u32, parts: u32) {
        let mut seeds = Random::new(self.plan.seed);
        let mut all: Vec<BoxFuture<'_, ()>> = Vec::new();
        let mut process = 0;
        for kind in &self.plan.kinds {
            let processes = if *kind == Kind::Watches { 1 } else { self.plan.processes };
            for number in 0..processes {
                let actor = self.actor(process, seeds.u64());
                if process % parts == part {
                    all.push(self.work(*kind, number, actor));
                }
                process += 1;
            }
        }
        join_all(all).await;
    }

    fn work(&self, kind: Kind, number: u32, actor: Actor) -> BoxFuture<'_, ()> {
        match kind {
            Kind::Registers => Box::pin(registers::work(self, actor)),
            Kind::Followers => Box::pin(registers::follow(self, actor)),
            Kind::Sets => Box::pin(sets::work(self, actor)),
            Kind::Counters => Box::pin(counters::work(self, actor)),
            Kind::Bank => Box::pin(bank::work(self, actor, number == 0)),
            Kind::Lifetimes if number.is_multiple_of(2) => Box::pin(lifetimes::keys(self, actor)),
            Kind::Lifetimes => Box::pin(lifetimes::leases(self, actor)),
            Kind::Locks => Box::pin(locks::work(self, actor)),
            Kind::Batches => Box::pin(batches::work(self, actor)),
            Kind::Watches => Box::pin(watchers::write_quiet_key(self, actor)),
        }
    }

    /// Runs the watchers until [`Workload::stop`], and then until no more events arrive.
    pub async fn watchers(&self) {
        self.share_of_watchers(0, 1).await;
    }

    /// Like [`Workload::share_of_actors`], for watchers.
    pub async fn share_of_watchers(&self, part: u32, parts: u32) {
        if !self.plan.kinds.contains(&Kind::Watches) {
            return;
        }
        let mut seeds = Random::new(!self.plan.seed);
        let all = (0..self.plan.watchers)
            .map(|number| (number, Random::new(seeds.u64())))
            .filter(|(number, _)| number % parts == part)
            .map(|(number, random)| watchers::watch(self, random, number));
        join_all(all.collect::<Vec<_>>()).await;
    }

    /// Makes the actors stop before they have done all their operations.
    pub fn finish(&self) {
        self.are_actors_stopped.store(true, Ordering::Relaxed);
    }

    /// Returns the rounds of an actor: at most `count`, and none after [`Workload::finish`].
    fn rounds(&self, count: u32) -> impl Iterator<Item = u32> + '_ {
        (0..count).take_while(|_| !self.are_actors_stopped.load(Ordering::Relaxed))
    }

    /// Lets the watchers end once no more events arrive.
    pub fn stop(&self) {
        self.is_over.store(true, Ordering::Relaxed);
    }

    /// Changes a key until every watcher has reported it. Must be called after the actors have
    /// ended, while the watchers run, and before [`Workload::settle`].
    ///
    /// # Errors
    /// The watchers that have reported nothing for a minute.
    pub async fn bid_farewell(&self) -> Result<(), String> {
        if !self.plan.kinds.contains(&Kind::Watches) {
            return Ok(());
        }
        farewell::bid(self, self.actor(SETTLER, self.plan.seed)).await
    }

    /// Checks that every watcher still reports changes, reads every key that was or may have been
    /// written, then stops the watchers. Must be called after the actors have ended.
    ///
    /// # Errors
    /// Those of [`Workload::bid_farewell`] and [`Workload::settle`].
    pub async fn conclude(&self) -> Result<(), String> {
        let settled = match self.bid_farewell().await {
            Ok(()) => self.settle().await,
            Err(why) => Err(why),
        };
        self.stop();
        settled
    }

    /// Reads every key that was or may have been written, so that checkers notice lost writes.
    ///
    /// # Errors
    /// The key that could not be read, and the reason; or the number of records that did not fit
    /// into the history.
    pub async fn settle(&self) -> Result<(), String> {
        let history = self.recorder.history();
        let history = history.map_err(|dropped| format!("{dropped} records did not fit"))?;
        let keys: BTreeSet<String> =
            history.operations().flat_map(crate::check::keys_changed).map(str::to_owned).collect();
        let mut settler = self.actor(SETTLER, self.plan.seed);
        for key in keys {
            self.settle_one(&mut settler, Request::get(key)).await?;
        }
        if self.plan.kinds.contains(&Kind::Bank) {
            self.settle_one(&mut settler, bank::view(&self.plan)).await?;
        }
        if self.plan.kinds.contains(&Kind::Batches) {
            let prefix = self.plan.prefix.clone();
            let level = Level::Linearizable;
            self.settle_one(&mut settler, Request::Scan { prefix, level }).await?;
        }
        Ok(())
    }

    async fn settle_one(&self, settler: &mut Actor, request: Request) -> Result<(), String> {
        let mut last = String::new();
        for _ in 0..SETTLE_ATTEMPTS_MAX {
            match settler.ask(request.clone()).await {
                Outcome::Done(_) => return Ok(()),
                Outcome::Failed(why) | Outcome::Unknown(why) => last = why,
            }
            sleep(SETTLE_PAUSE).await;
        }
        Err(format!("{request:?} was never answered: {last}"))
    }

    fn actor(&self, process: u32, seed: u64) -> Actor {
        let pause_max = self.plan.pause_max;
        let value_bytes = self.plan.value_bytes;
        Actor::new(self.kv.clone(), self.recorder.clone(), process, seed, pause_max)
            .with_values_of(value_bytes)
    }

    /// Returns the key that rarely changes.
    fn quiet_key(&self) -> String {
        self.plan.key(watchers::QUIET_KEY, 0)
    }

    fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Relaxed)
    }
}
