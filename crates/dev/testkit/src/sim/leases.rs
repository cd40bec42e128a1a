//! A dedicated simulation of lease reads and follower reads under wrong clocks, paused processes
//! and restarting voters.
//!
//! A *schedule* is a period of two seconds in which faults hit the leader of a range, or the voters
//! that elect the next one. Two tasks run inside the process of every node: one writes to the
//! range, and the other sends lease reads and follower reads as fast as the node responds. No
//! request is forwarded, so a leader that does not know yet that it was deposed gets reads too.
//!
//! A lease read is stale if it misses a write that was acknowledged before it began. A follower
//! read is wrong if it misses a write that is older than the staleness it reports, or if that
//! staleness exceeds the requested bound.
//!
//! Before some schedules all tasks *rest* until the range *sleeps*, that is, its idle leader stops
//! its Raft ticks. The tasks of each node resume at a different time, so that a leader may be
//! deposed before its first read after the sleep. Every other time this is forced: the leader is
//! partitioned, and its tasks rest until shortly before the partition ends.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join};
use holdfast_env::Clock;
use holdfast_env::sim::Random;
use holdfast_gateway::api::{CallContext, Get, ReadLevel, ReadOptions, Staleness, Write};
use holdfast_gateway::auth::Identity;
use holdfast_kv::Operation;
use holdfast_kv::command::Put;
use holdfast_node::Node;
use holdfast_runtime::{Deadline, sleep};
use parking_lot::Mutex;

use super::cluster::{Cluster, LinkState, Violation};
use super::load::KEYSPACE;
use super::machine::{Companion, MachineState, Process};
use super::options::Options;
use super::process::Seeded;
use super::run::on_thread;
use super::trace::Trace;

/// The only key.
const KEY: &str = "k";
/// Deadline of a request.
const CALL_MAX: Duration = Duration::from_millis(800);
/// Pause between writes, and between reads of a node that leads.
const PAUSE: Duration = Duration::from_millis(15);
/// Pause between reads of a node that does not lead.
const FOLLOWER_PAUSE: Duration = Duration::from_millis(120);
/// The kinds of reads that each node gets, in a cycle.
const READ_KINDS: [ReadKind; 4] =
    [ReadKind::Lease, ReadKind::Aged, ReadKind::Lease, ReadKind::Bounded];
/// The staleness bound of [`ReadKind::Bounded`].
const AGE_MAX: Duration = Duration::from_millis(400);
/// Number of acknowledged writes kept with their times; they cover the last seconds.
const FLOORS_MAX: usize = 1_024;
/// Disturbances start within this part of a schedule, in milliseconds.
const ACTS_WITHIN_MS: u64 = 700;
/// Longest isolation, pause or outage, in milliseconds.
const ACT_MAX_MS: u64 = 1_300;
/// Length of a schedule.
const SCHEDULE: Duration = Duration::from_millis(2_000);
/// One in this many schedules begins with a range that sleeps.
const ASLEEP_EVERY: u64 = 5;
/// The tasks of a node resume within this part of such a schedule, in milliseconds.
const RESTS_WITHIN_MS: u64 = 1_800;
/// Time for which a sleeping leader is cut off and rests, if it is to be deposed.
const DEPOSED_AFTER: Duration = Duration::from_millis(2_400);
/// Time for which it then gets reads before it hears from the others again.
const DEPOSED_FOR: Duration = Duration::from_millis(200);
/// Time until the probes of follower reads have ended. They renew the lease of a sleeping leader.
const PROBES_END: Duration = Duration::from_secs(11);
/// Longest time until the range has a leader again after a schedule, or until it sleeps.
const LEADER_MAX: Duration = Duration::from_secs(20);

/// The result of many schedules on one cluster.
#[derive(Debug)]
pub struct LeaseReport {
    /// The seed of the run.
    pub seed: u64,
    /// Schedules that ran, each with a disturbance.
    pub schedules: u64,
    /// Those of them that began with a range that slept.
    pub asleep: u64,
    /// Those of them whose leader had a successor, and did not know it, at its first read.
    pub deposed: u64,
    /// Lease reads that succeeded.
    pub reads: u64,
    /// Lease reads that a node served while it was cut off from all others.
    pub endangered: u64,
    /// Follower reads that succeeded with a staleness bound.
    pub follower_reads: u64,
    /// Writes that were acknowledged.
    pub writes: u64,
    /// Terms in which the range had a leader.
    pub elections: usize,
    /// Reads that were stale.
    pub stale: u64,
    /// The reason why the run failed, if it did.
    pub violation: Option<Violation>,
    /// The trace of the run.
    pub trace: Trace,
    /// Simulated time of the run.
    pub elapsed: Duration,
}

/// The observations of all writers and readers.
#[derive(Debug, Default)]
pub struct Observations {
    /// Acknowledged revisions with their times, both ascending.
    floors: VecDeque<(Duration, u64)>,
    /// Number of lease reads that succeeded.
    pub reads: u64,
    follower_reads: u64,
    endangered: u64,
    writes: u64,
    stale: u64,
    /// A description of the first stale read.
    pub first_stale: Option<String>,
    /// The node that is cut off from all others.
    isolated: Option<String>,
    /// The nodes whose tasks neither write nor read.
    resting: BTreeSet<String>,
}

impl Observations {
    /// Records that the write of this revision was acknowledged.
    fn acknowledged(&mut self, now: Duration, revision: u64) {
        self.writes += 1;
        if self.floors.back().is_none_or(|(_, known)| *known < revision) {
            self.floors.push_back((now, revision));
        }
        if self.floors.len() > FLOORS_MAX {
            self.floors.pop_front();
        }
    }

    /// Returns the newest revision acknowledged before `then`, as far as it is remembered.
    fn floor(&self, then: Duration) -> u64 {
        let after = self.floors.partition_point(|(at, _)| *at < then);
        after.checked_sub(1).and_then(|last| self.floors.get(last)).map_or(0, |(_, known)| *known)
    }

    fn stale(&mut self, text: String) {
        self.stale += 1;
        self.first_stale.get_or_insert(text);
    }
}

/// The observations, shared by all nodes.
pub type Ledger = Arc<Mutex<Observations>>;

/// A kind of read.
#[derive(Clone, Copy)]
enum ReadKind {
    /// A lease read.
    Lease,
    /// A follower read without an age bound.
    Aged,
    /// A follower read no staler than [`AGE_MAX`].
    Bounded,
}

/// Runs `schedules` schedules with `seed`, on a thread of its own.
pub fn run_leases(seed: u64, schedules: u64) -> LeaseReport {
    on_thread(move || Schedules::begin(seed).report(schedules))
}

/// A disturbance, or the end of one.
#[derive(Debug)]
enum Act {
    Isolate(usize, Duration),
    Hold(usize, Duration),
    Pause(usize, Duration),
    Kill(usize, Duration),
    PowerCut(usize, Duration),
    HandOver(usize),
    EndLinks,
    Resume(usize),
    Start(usize),
    EndRest(usize),
}

struct Schedules {
    seed: u64,
    random: Random,
    trace: Trace,
    ledger: Ledger,
    elections: BTreeMap<u64, usize>,
    /// The acts to come, by their time.
    agenda: BTreeMap<(Duration, u64), Act>,
    count: u64,
    played: u64,
    asleep: u64,
    deposed: u64,
}

impl Schedules {
    fn begin(seed: u64) -> Self {
        Self {
            seed,
            random: Random::new(seed ^ 0x1ea5e),
            trace: Trace::default(),
            ledger: Ledger::default(),
            elections: BTreeMap::new(),
            agenda: BTreeMap::new(),
            count: 0,
            played: 0,
            asleep: 0,
            deposed: 0,
        }
    }

    fn options(&mut self) -> Options {
        Options {
            nodes: 3,
            ranges: 1,
            faults: Vec::new(),
            network_latency_max: Duration::from_millis(1 + self.random.below(8)),
            disk_latency_max: Duration::from_millis(1 + self.random.below(4)),
            ..Options::of(self.seed)
        }
    }

    fn report(mut self, schedules: u64) -> LeaseReport {
        let process = Seeded::new(self.seed);
        let trace = self.trace.clone();
        let options = self.options();
        let panics = super::panics::Panics::on_this_thread();
        let (outcome, elapsed) = trace.listen(false, || {
            let mut cluster = Cluster::new(self.seed, &options, trace.clone(), process);
            let outcome = self.play(&mut cluster, schedules);
            let elapsed = cluster.elapsed();
            (outcome.and(cluster.end()), elapsed)
        });
        let observed = self.ledger.lock();
        let stale = observed.first_stale.clone().map(Violation);
        let panic = panics.first().map(|panic| Violation(format!("panic: {panic}")));
        let lacking = (observed.reads < schedules
            || observed.writes < schedules
            || observed.follower_reads < schedules)
            .then(|| Violation(format!("no evidence: {observed:?}")));
        let violation = panic.or(stale).or(outcome.err()).or(lacking);
        if let Some(violation) = &violation {
            trace.say("", format_args!("violation: {violation}"));
        }
        LeaseReport {
            seed: self.seed,
            schedules: self.played,
            asleep: self.asleep,
            deposed: self.deposed,
            reads: observed.reads,
            endangered: observed.endangered,
            writes: observed.writes,
            elections: self.elections.len(),
            follower_reads: observed.follower_reads,
            stale: observed.stale,
            violation,
            trace,
            elapsed,
        }
    }

    fn play(&mut self, cluster: &mut Cluster, schedules: u64) -> Result<(), Violation> {
        use_every_node(cluster, &self.ledger);
        cluster.bootstrap(1)?;
        for number in 1..=schedules {
            if number.is_multiple_of(ASLEEP_EVERY) {
                self.rest(cluster, !number.is_multiple_of(2 * ASLEEP_EVERY))?;
            }
            let is_led = |cluster: &Cluster| leads(cluster).is_some();
            cluster.run_until("there is a leader", LEADER_MAX, is_led)?;
            let leader = leads(cluster).map_or(0, |(machine, _)| machine);
            self.one(cluster, leader)?;
            self.played += 1;
        }
        let writes = self.ledger.lock().writes;
        let ledger = self.ledger.clone();
        cluster.run_until("writes go on", LEADER_MAX, move |_| ledger.lock().writes > writes)
    }

    /// Pauses all tasks until the range sleeps, and plans when they resume. With `deposes`, the
    /// leader is cut off meanwhile.
    fn rest(&mut self, cluster: &mut Cluster, deposes: bool) -> Result<(), Violation> {
        self.ledger.lock().resting = (0..cluster.nodes()).map(name).collect();
        cluster.run_for(PROBES_END)?;
        cluster.run_until("the range sleeps", LEADER_MAX, sleeps)?;
        self.asleep += 1;
        let victim = leads(cluster).map(|(machine, _)| machine).filter(|_| deposes);
        if let Some(leader) = victim {
            self.plan(cluster, Duration::ZERO, Act::Isolate(leader, DEPOSED_AFTER + DEPOSED_FOR));
        }
        for machine in 0..cluster.nodes() {
            let later = match victim == Some(machine) {
                true => DEPOSED_AFTER,
                false => self.below_ms(RESTS_WITHIN_MS),
            };
            self.plan(cluster, later, Act::EndRest(machine));
        }
        Ok(())
    }

    /// Runs one schedule.
    fn one(&mut self, cluster: &mut Cluster, leader: usize) -> Result<(), Violation> {
        for machine in 0..cluster.nodes() {
            let rate = [900, 1_100, 900 + self.random.below(201) as u32];
            let rate = rate[self.random.below(3) as usize];
            cluster.clock(machine).set_rate(rate);
        }
        // Other acts would soon end an isolation that is planned already.
        let is_planned = self.agenda.values().any(|act| matches!(act, Act::Isolate(..)));
        let acts = if is_planned { 0 } else { 1 + self.random.below(3) };
        for _ in 0..acts {
            let act = self.draw(cluster, leader);
            let later = self.below_ms(ACTS_WITHIN_MS);
            self.plan(cluster, later, act);
        }
        let end = cluster.elapsed() + SCHEDULE;
        while cluster.elapsed() < end || !self.agenda.is_empty() {
            self.run_due_actions(cluster);
            cluster.step()?;
            if let Some((machine, term)) = leads(cluster) {
                self.elections.insert(term, machine);
            }
            if let Some(stale) = self.ledger.lock().first_stale.clone() {
                return Err(Violation(stale));
            }
        }
        Ok(())
    }

    fn draw(&mut self, cluster: &Cluster, leader: usize) -> Act {
        let duration = self.below_ms(ACT_MAX_MS);
        let other =
            (leader + 1 + self.random.below(cluster.nodes() as u64 - 1) as usize) % cluster.nodes();
        match self.random.below(10) {
            0..=2 => Act::Isolate(leader, duration),
            3 => Act::Hold(leader, duration),
            4..=5 => Act::Pause(leader, duration),
            6 => Act::Kill(other, duration / 8),
            7 => Act::PowerCut(other, duration / 8),
            8 => Act::Kill(leader, duration / 2),
            _ => Act::HandOver(leader),
        }
    }

    fn below_ms(&mut self, max: u64) -> Duration {
        Duration::from_millis(1 + self.random.below(max))
    }

    fn plan(&mut self, cluster: &Cluster, later: Duration, act: Act) {
        self.count += 1;
        self.agenda.insert((cluster.elapsed() + later, self.count), act);
    }

    fn run_due_actions(&mut self, cluster: &mut Cluster) {
        while let Some(entry) = self.agenda.first_entry() {
            if entry.key().0 > cluster.elapsed() {
                return;
            }
            let act = entry.remove();
            self.perform(cluster, act);
        }
    }

    fn perform(&mut self, cluster: &mut Cluster, act: Act) {
        let is_up = |machine: usize| cluster.state(machine) == MachineState::Up;
        cluster.say(format_args!("{act:?}"));
        match act {
            Act::Isolate(machine, duration) | Act::Hold(machine, duration) => {
                let is_cut = matches!(act, Act::Isolate(..));
                let state = if is_cut { LinkState::Cut } else { LinkState::Held };
                let others: Vec<usize> = (0..cluster.nodes()).collect();
                cluster.repair_links();
                cluster.set_links(&[machine], &others, state);
                self.ledger.lock().isolated = Some(name(machine));
                self.plan(cluster, duration, Act::EndLinks);
            }
            Act::Pause(machine, duration) if is_up(machine) => {
                cluster.pause(machine, duration);
                self.plan(cluster, duration, Act::Resume(machine));
            }
            Act::Kill(machine, duration) if is_up(machine) => {
                cluster.kill(machine);
                self.plan(cluster, duration, Act::Start(machine));
            }
            Act::PowerCut(machine, duration) if is_up(machine) => {
                cluster.cut_power(machine, 5);
                self.plan(cluster, duration, Act::Start(machine));
            }
            Act::HandOver(machine) if is_up(machine) => cluster.hand_over(machine),
            Act::EndLinks => {
                cluster.repair_links();
                self.ledger.lock().isolated = None;
            }
            Act::EndRest(machine) => {
                let is_deposed = cluster.node(machine).is_some_and(|node| is_leading(&node))
                    && leads(cluster).is_some_and(|(leader, _)| leader != machine);
                self.deposed += u64::from(is_deposed);
                self.ledger.lock().resting.remove(&name(machine));
            }
            Act::Resume(machine) => cluster.resume(machine),
            Act::Start(machine) if cluster.state(machine) == MachineState::Down => {
                cluster.start(machine);
            }
            _ => {}
        }
    }
}

/// Runs a writer and a reader beside every node, from its next start on.
pub fn use_every_node(cluster: &Cluster, ledger: &Ledger) {
    let ledger = ledger.clone();
    let clock: Arc<dyn Clock> = Arc::new(cluster.true_clock());
    let beside = move |process: Process| -> BoxFuture<'static, ()> {
        let beside = NodeTasks { process, clock: clock.clone(), ledger: ledger.clone() };
        Box::pin(async move {
            join(beside.write(), beside.read()).await;
        })
    };
    let companion: Companion = Arc::new(beside);
    cluster.set_companion(&companion);
}

fn name(machine: usize) -> String {
    format!("n{}", machine + 1)
}

/// Returns the machine that leads the range in the highest term, as the nodes see it, with that
/// term.
fn leads(cluster: &Cluster) -> Option<(usize, u64)> {
    let of_machine = |machine: usize| {
        let node = cluster.node(machine)?;
        let hosted = node.registry().hosted();
        let (_, hosted) = hosted.last_key_value()?;
        let info = hosted.replica.leader();
        (info.role == holdfast_replica::Role::Leader).then_some((machine, info.term.0))
    };
    (0..cluster.nodes()).filter_map(of_machine).max_by_key(|(_, term)| *term)
}

/// Whether the range has a leader, and that has no ticks.
fn sleeps(cluster: &Cluster) -> bool {
    let leader = leads(cluster).and_then(|(machine, _)| cluster.node(machine));
    leader.is_some_and(|node| {
        let hosted = node.registry().hosted();
        hosted.last_key_value().is_some_and(|(_, hosted)| hosted.replica.status().parked)
    })
}

fn call() -> CallContext {
    CallContext { identity: Identity::system(), deadline: Deadline::after(CALL_MAX), direct: true }
}

fn is_leading(node: &Node) -> bool {
    let hosted = node.registry().hosted();
    hosted.last_key_value().is_some_and(|(_, hosted)| hosted.replica.is_leader())
}

/// The tasks that write to and read from a node as long as its process lives.
struct NodeTasks {
    process: Process,
    /// True time.
    clock: Arc<dyn Clock>,
    ledger: Ledger,
}

impl NodeTasks {
    fn is_resting(&self) -> bool {
        self.ledger.lock().resting.contains(&self.process.name)
    }

    async fn write(&self) {
        let Process { node, brakes, .. } = &self.process;
        loop {
            sleep(PAUSE).await;
            brakes.pass().await;
            if !is_leading(node) || self.is_resting() {
                continue;
            }
            let put = Put { key: KEY.into(), value: Bytes::from_static(b"v"), ..Put::default() };
            let operation = Operation::Put(put);
            let request = Write { keyspace: KEYSPACE.to_owned(), operation, session: None };
            let response = node.gateway().write(&call(), request).await;
            brakes.pass().await;
            if let Ok(response) = response {
                let now = self.clock.monotonic();
                self.ledger.lock().acknowledged(now, response.header.revision.0);
            }
        }
    }

    async fn read(&self) {
        let Process { node, brakes, .. } = &self.process;
        let mut kinds = READ_KINDS.iter().cycle();
        loop {
            sleep(if is_leading(node) { PAUSE } else { FOLLOWER_PAUSE }).await;
            brakes.pass().await;
            match kinds.next().filter(|_| !self.is_resting()) {
                // A rest is followed by a lease read, because other reads may block until a deposed
                // leader has learned of its successor.
                None => kinds = READ_KINDS.iter().cycle(),
                Some(ReadKind::Lease) => self.read_by_lease().await,
                Some(ReadKind::Aged) => self.read_as_follower(None).await,
                Some(ReadKind::Bounded) => self.read_as_follower(Some(AGE_MAX)).await,
            }
        }
    }

    /// Returns the key's revision as a read shows it, and the staleness that the response reports.
    async fn get(&self, read: ReadOptions) -> Option<(u64, Option<Staleness>)> {
        let keyspace = KEYSPACE.to_owned();
        let get = Get { keyspace, key: KEY.into(), read, ..Get::default() };
        let found = self.process.node.gateway().get(&call(), get).await.ok()?.value;
        Some((found.entry.map_or(0, |entry| entry.revision.0), found.staleness))
    }

    async fn read_by_lease(&self) {
        let floor = self.ledger.lock().floor(Duration::MAX);
        let read = ReadOptions { level: ReadLevel::Lease, ..ReadOptions::default() };
        let Some((seen, _)) = self.get(read).await else { return };
        let (name, mut observed) = (&self.process.name, self.ledger.lock());
        observed.reads += 1;
        observed.endangered += u64::from(observed.isolated.as_ref() == Some(name));
        if seen < floor {
            observed.stale(format!("{name} shows revision {seen} after {floor} was acknowledged"));
        }
    }

    async fn read_as_follower(&self, max_staleness: Option<Duration>) {
        let level = ReadLevel::Follower;
        let sent_at = self.clock.monotonic();
        let read = ReadOptions { level, max_staleness, ..ReadOptions::default() };
        let Some((seen, staleness)) = self.get(read).await else { return };
        // A bound that relies on synchronised wall clocks proves nothing if they differ.
        let Some(age) = staleness.filter(|s| !s.clock_based).map(|s| s.bound) else { return };
        let (name, mut observed) = (&self.process.name, self.ledger.lock());
        observed.follower_reads += 1;
        let floor = observed.floor(sent_at.saturating_sub(age));
        if seen < floor {
            observed.stale(format!(
                "{name} shows {seen}, {age:?} old: {floor} was acknowledged before"
            ));
        }
        if max_staleness.is_some_and(|max| age > max) {
            observed
                .stale(format!("{name} answers with {age:?} who was asked for {max_staleness:?}"));
        }
    }
}
