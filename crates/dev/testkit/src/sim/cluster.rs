//! A simulated cluster: its machines, the network between them, and the operations with which tests
//! inject faults. The network is that of the `turmoil` crate, and carries TCP *segments*.
//!
//! Machines are numbered from 0 and named `n1`, `n2` and so on. A link connects two *ends*, which
//! are machines or clients. A *spare* is a machine that is absent at first and may join later. A
//! node that exits by itself fails the run, unless it was *excused* because of an injected fault.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::future::Future;
use std::net::IpAddr;
use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, join_all};
use holdfast_checkers::liveness::Faults;
use holdfast_client::{Client, Environment, Splits};
use holdfast_env::Disk;
use holdfast_env::buggify::{self, Installed};
use holdfast_env::sim::{Random, SimClock, SimDisk, SimEntropy, SimTime};
use holdfast_node::Node;
use holdfast_replica::HostedReplica;
use holdfast_replica::promises::Observing;

use super::brakes::Brakes;
use super::buggify::Buggify;
use super::clock::HostClock;
use super::disks::DATA;
use super::links::Links;
use super::machine::{Activity, Companion, Machine, MachineState};
use super::net::SimNet;
use super::options::Options;
use super::process::Seeded;
use super::slowness::Slowness;
use super::splits::{Observer, is_empty_child};
use super::trace::Trace;
use super::transactions::TransactionObserver;
use crate::history::StateHash;

/// Capacity of a connection in segments, in each direction.
const SEGMENTS_MAX: usize = 65_536;
/// Longest simulated time of a run.
const RUN_MAX: Duration = Duration::from_secs(86_400);
/// Longest time until nodes are up.
const START_MAX: Duration = Duration::from_secs(60);
/// Separates the seeds of machines that are absent at first from those of the others.
const SPARES: u64 = 0x5b_a2e5;
/// Maximum number of entries that a replica may lack and still count as caught up: many more than
/// are in flight at a time, but few enough to send quickly.
const BEHIND_MAX: u64 = 200;

/// The state of the link between two machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LinkState {
    /// Segments arrive.
    Up,
    /// Segments are lost.
    Cut,
    /// Segments wait until the link is up again.
    Held,
    /// Segments to one of the two machines are lost.
    OneWay {
        /// The machine that receives nothing.
        to: usize,
    },
}

/// The reason why a run failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation(pub String);

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// An action on the cluster that is scheduled for later.
type Event = Box<dyn FnOnce(&mut Cluster)>;

/// The work of a client. It is boxed, so that the code that runs it is compiled only once.
type Work = Box<dyn FnOnce(Client) -> LocalBoxFuture<'static, ()>>;

/// A whole cluster on a simulated network, with simulated time and disks.
pub struct Cluster {
    sim: turmoil::Sim<'static>,
    machines: Vec<Arc<Machine>>,
    /// Machines that run clients.
    clients: Vec<String>,
    /// Links that are not up, with the lower number first. Clients are numbered after the machines.
    links: BTreeMap<(usize, usize), LinkState>,
    /// Links whose latency is above the usual one, likewise.
    slow_links: BTreeSet<(usize, usize)>,
    /// The delays, packet loss and bandwidth limits of the links between machines.
    link_delays: Arc<Links>,
    /// Machines whose node may exit by itself because of an injected fault.
    excused: BTreeSet<usize>,
    /// Machines whose node is being removed from the cluster, and then exits by itself.
    leaving: BTreeSet<usize>,
    time: Arc<SimTime>,
    trace: Trace,
    process: Seeded,
    latency_max: Duration,
    /// The replication factor with which the cluster is bootstrapped.
    pub(super) replicas: u32,
    /// Random generator for clients and power cuts.
    random: Random,
    /// Events with their times, in the order in which they were scheduled.
    events: Vec<(Duration, Event)>,
    buggify: Rc<Buggify>,
    _buggifying: Installed,
    /// Present if the disks are audited.
    auditing: Option<Observing>,
    /// Present if ranges may split.
    splits: Option<Observer>,
    pub(super) transactions: TransactionObserver,
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Cluster({} machines)", self.machines.len())
    }
}

impl Cluster {
    pub(super) fn new(seed: u64, options: &Options, trace: Trace, process: Seeded) -> Self {
        let mut random = Random::new(seed);
        let mut builder = turmoil::Builder::new();
        builder
            .rng_seed(random.u64())
            .simulation_duration(RUN_MAX)
            .tick_duration(options.tick)
            .tcp_capacity(SEGMENTS_MAX)
            .min_message_latency(Duration::from_millis(1))
            .max_message_latency(options.network_latency_max)
            .enable_random_order();
        let mut sim = builder.build();
        let time = SimTime::new();
        let link_delays = Arc::new(Links::new(seed));
        let mut machines = Vec::new();
        let mut of_spares = Random::new(seed ^ SPARES);
        for i in 1..=options.nodes + options.spares {
            let name = format!("n{i}");
            let address = sim.lookup(name.as_str());
            link_delays.set(address, Slowness::NONE);
            let is_spare = i > options.nodes;
            let seed = if is_spare { of_spares.u64() } else { random.u64() };
            let machine =
                Machine::new(name, address.to_string(), seed, options, &time, &trace, &link_delays);
            if is_spare {
                machine.set_absent();
            }
            let lives = machine.clone();
            sim.host(machine.name.as_str(), move || lives.clone().live());
            machines.push(machine);
        }
        let seeds = machines.iter().filter(|_| options.spares > 0).map(|one| one.peer_address());
        let seeds: Vec<String> = seeds.collect();
        for (number, machine) in machines.iter().enumerate() {
            machine.place(options.zone(number), seeds.clone());
        }
        let buggify = Rc::new(Buggify::new(seed, options, &machines, &trace));
        Self {
            events: Vec::new(),
            _buggifying: buggify::install(buggify.clone()),
            buggify,
            auditing: options.audits_disks.then(|| super::audit::observe(&machines, &trace)),
            splits: options.splits.map(|_| Observer::default()),
            transactions: TransactionObserver::default(),
            sim,
            machines,
            clients: Vec::new(),
            links: BTreeMap::new(),
            slow_links: BTreeSet::new(),
            link_delays,
            excused: BTreeSet::new(),
            leaving: BTreeSet::new(),
            time,
            trace,
            process,
            latency_max: options.network_latency_max,
            replicas: options.replicas,
            random,
        }
    }

    /// Drops the cluster and checks that no part of it remains in memory.
    ///
    /// # Errors
    /// [`Violation`]: something that belongs to a machine or a client is still in memory. Every
    /// important object holds a clock, and every clock holds the simulated time, so its references
    /// are counted.
    pub(super) fn end(self) -> Result<(), Violation> {
        let time = self.time.clone();
        drop(self);
        match Arc::strong_count(&time) - 1 {
            0 => Ok(()),
            left => Err(Violation(format!("{left} clocks outlive their machines"))),
        }
    }

    /// Returns the number of machines.
    pub fn nodes(&self) -> usize {
        self.machines.len()
    }

    /// Returns the simulated time since the start.
    pub fn elapsed(&self) -> Duration {
        self.sim.elapsed()
    }

    /// Returns the state of a machine.
    pub fn state(&self, machine: usize) -> MachineState {
        self.machines[machine].state()
    }

    /// Returns the failure zone of a machine, which is empty if it has none.
    pub fn zone(&self, machine: usize) -> &'static str {
        self.machines[machine].zone()
    }

    /// Returns the node of a machine if it is up.
    pub fn node(&self, machine: usize) -> Option<Arc<Node>> {
        self.machines[machine].node()
    }

    /// Returns the first replica of `keyspace` on a machine.
    pub fn replica(&self, machine: usize, keyspace: &str) -> Option<Arc<HostedReplica>> {
        let hosted = self.node(machine)?.registry().hosted();
        hosted.values().find(|hosted| hosted.descriptor.keyspace == keyspace).cloned()
    }

    /// Returns why a machine is down, or fails one of the readiness checks that `counts` selects.
    pub(super) fn unready(&self, machine: usize, counts: fn(&str) -> bool) -> Option<String> {
        let name = &self.machines[machine].name;
        let Some(node) = self.node(machine) else { return Some(format!("{name} is down")) };
        let mut checks = node.checks().into_iter().filter(|(check, _)| counts(check));
        checks.find_map(|(_, found)| Some(format!("{name}: {}", found.err()?)))
    }

    /// Returns the activity of a machine's process so far.
    pub(super) fn activity(&self, machine: usize) -> Activity {
        self.machines[machine].activity()
    }

    /// Returns the peer addresses of all nodes. Those of absent machines are left out.
    pub fn peer_addresses(&self) -> Vec<String> {
        let present = self.machines.iter().filter(|m| m.state() != MachineState::Absent);
        present.map(|machine| machine.peer_address()).collect()
    }

    /// Returns the environment of a client, and the addresses to connect to.
    pub fn client_parts(&mut self) -> (Environment, Vec<String>) {
        let clock = Arc::new(SimClock::new(self.time.clone()));
        let environment = Environment {
            clock: Arc::new(HostClock { time: self.time.clone(), clock }),
            entropy: Arc::new(SimEntropy::new(self.random.u64())),
            net: Arc::new(SimNet {
                brakes: Arc::new(Brakes::new(self.time.clone())),
                firewall: Arc::default(),
                links: self.link_delays.clone(),
                trace: self.trace.clone(),
                writes: Arc::default(),
            }),
        };
        let addresses = self.machines.iter().map(|machine| machine.client_address()).collect();
        (environment, addresses)
    }

    /// Returns a function that creates clients like those that [`Cluster::run_client`] passes on.
    pub fn client_maker(
        &mut self,
        deadline: Duration,
    ) -> impl Fn() -> Client + Send + Sync + use<> {
        let (environment, addresses) = self.client_parts();
        move || {
            let client = Client::builder(addresses.clone()).environment(environment.clone());
            client.deadline(deadline).build().expect("these options are valid")
        }
    }

    /// Runs `work` on a machine of its own, with a client of the cluster.
    pub fn run_client<F, W>(&mut self, name: &str, deadline: Duration, work: W)
    where
        F: Future<Output = ()> + 'static,
        W: FnOnce(Client) -> F + 'static,
    {
        self.start_client(name, deadline, Box::new(|client| work(client).boxed_local()));
    }

    fn start_client(&mut self, name: &str, deadline: Duration, work: Work) {
        let client = self.client_maker(deadline);
        self.clients.push(name.to_owned());
        self.sim.client(name, async move {
            work(client()).await;
            Ok(())
        });
    }

    /// Runs the simulation for one tick.
    ///
    /// # Errors
    /// [`Violation`]: a node ended by itself without an [excuse](Self::excuse), a task of the
    /// simulation failed, the audit of a disk failed, or an invariant of splits or of
    /// transactions is broken.
    pub fn step(&mut self) -> Result<(), Violation> {
        let elapsed = self.sim.elapsed();
        self.process.set_elapsed(elapsed);
        self.time.advance_to(elapsed);
        self.trace.set_now(elapsed);
        let due: Vec<_> = self.events.extract_if(.., |(at, _)| *at <= elapsed).collect();
        due.into_iter().for_each(|(_, event)| event(self));
        self.machines.iter().for_each(|machine| machine.meter.lock().begin_step());
        self.sim.step().map_err(|error| Violation(format!("the simulation broke: {error}")))?;
        self.machines.iter().for_each(|machine| machine.meter.lock().end_step());
        for (number, machine) in self.machines.iter().enumerate() {
            if let MachineState::Ended(reason) = machine.state()
                && !self.excused.contains(&number)
                && !self.leaving.contains(&number)
            {
                return Err(Violation(format!("{} {reason}", machine.name)));
            }
            if self.auditing.is_some() {
                super::audit::verdict(machine)?;
            }
        }
        self.check_transactions()?;
        let Some(mut splits) = self.splits.take() else { return Ok(()) };
        let verdict = splits.poll(self);
        self.splits = Some(splits);
        verdict
    }

    /// Returns the observer of splits, if ranges may split.
    pub(super) fn splits(&self) -> Option<&Observer> {
        self.splits.as_ref()
    }

    /// Returns the trace of the run.
    pub(super) fn trace(&self) -> &Trace {
        &self.trace
    }

    /// Runs `event` before the first step that begins `delay` from now or later.
    pub(super) fn after(&mut self, delay: Duration, event: impl FnOnce(&mut Self) + 'static) {
        self.events.push((self.elapsed() + delay, Box::new(event)));
    }

    /// Whether events of [`Cluster::after`] are still to come.
    pub(super) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    /// Returns the control of the faults at points in the code.
    pub(super) fn buggify(&self) -> &Buggify {
        &self.buggify
    }

    /// Returns a machine.
    pub(super) fn machine(&self, machine: usize) -> &Machine {
        &self.machines[machine]
    }

    /// Sets whether the node of a machine may exit by itself.
    pub fn excuse(&mut self, machine: usize, is_excused: bool) {
        if is_excused {
            self.excused.insert(machine);
        } else {
            self.excused.remove(&machine);
        }
    }

    /// Runs the simulation for `duration`.
    ///
    /// # Errors
    /// Those of [`Cluster::step`].
    pub fn run_for(&mut self, duration: Duration) -> Result<(), Violation> {
        let end = self.elapsed() + duration;
        while self.elapsed() < end {
            self.step()?;
        }
        Ok(())
    }

    /// Runs the simulation until `holds` returns true, for at most `limit`.
    ///
    /// # Errors
    /// [`Violation`]: the condition `what` did not become true in time; also those of
    /// [`Cluster::step`].
    pub fn run_until(
        &mut self,
        what: &str,
        limit: Duration,
        holds: impl Fn(&Self) -> bool,
    ) -> Result<(), Violation> {
        let end = self.elapsed() + limit;
        while !holds(self) {
            if self.elapsed() >= end {
                return Err(Violation(format!("within {limit:?} it never came true that {what}")));
            }
            self.step()?;
        }
        Ok(())
    }

    /// Runs the simulation until the nodes of all machines that [belong](Self::belongs) are up.
    ///
    /// # Errors
    /// Those of [`Cluster::run_until`].
    pub fn run_until_up(&mut self) -> Result<(), Violation> {
        self.run_until("all nodes are up", START_MAX, |cluster| {
            let is_up = |machine| cluster.state(machine) == MachineState::Up;
            (0..cluster.nodes()).all(|machine| is_up(machine) || !cluster.belongs(machine))
        })
    }

    /// Bootstraps the cluster, and creates [`KEYSPACE`](super::KEYSPACE) with `ranges` ranges.
    ///
    /// # Errors
    /// Those of [`Cluster::run_until`].
    pub fn bootstrap(&mut self, ranges: u32) -> Result<(), Violation> {
        super::run::bootstrap_cluster(self, ranges, Splits::Never)
    }

    /// Adds a line to the trace about something done to the cluster.
    pub fn say(&self, what: impl fmt::Display) {
        self.trace.say("", what);
    }

    /// Kills the process of a node.
    pub fn kill(&mut self, machine: usize) {
        self.say(format_args!("n{} is killed", machine + 1));
        self.machines[machine].killed();
        self.sim.crash(self.machines[machine].name.as_str());
    }

    /// Cuts the power of a machine. Its connections end without notice, and each block that was not
    /// synced survives with a probability of `keep_percent`.
    pub fn cut_power(&mut self, machine: usize, keep_percent: u8) {
        let number = machine + 1;
        self.say(format_args!("n{number} loses power, {keep_percent} % of the unsynced stays"));
        let seed = self.random.u64();
        self.machines[machine].lost_power(keep_percent, seed);
        // When turmoil crashes a host it still closes the connections; a machine without power
        // cannot.
        let others: Vec<usize> = (0..self.ends()).filter(|other| *other != machine).collect();
        for other in &others {
            self.apply_link(machine, *other, LinkState::Cut);
        }
        self.sim.crash(self.machines[machine].name.as_str());
        for other in others {
            let link = (machine.min(other), machine.max(other));
            self.apply_link(machine, other, LinkState::Up);
            if let Some(state) = self.links.get(&link) {
                self.apply_link(machine, other, *state);
            }
        }
    }

    /// Replaces the disk of a stopped machine by an empty one.
    pub fn wipe(&mut self, machine: usize) {
        self.say(format_args!("the disk of n{} is replaced by an empty one", machine + 1));
        self.machines[machine].wiped();
    }

    /// Pauses the process of a machine for `duration`; the caller must then [resume](Self::resume)
    /// it.
    pub fn pause(&mut self, machine: usize, duration: Duration) {
        self.say(format_args!("n{} is paused for {duration:?}", machine + 1));
        self.machines[machine].pause(duration);
    }

    /// Lets a paused process continue.
    pub fn resume(&mut self, machine: usize) {
        self.say(format_args!("n{} goes on", machine + 1));
        self.machines[machine].resume();
    }

    /// Returns how many times the machine was started.
    pub fn boots(&self, machine: usize) -> u64 {
        self.machines[machine].boots()
    }

    /// Returns how many times the disk of the machine was replaced.
    pub(super) fn wipes(&self, machine: usize) -> u64 {
        self.machines[machine].wipes()
    }

    /// Whether the node of a machine may exit by itself.
    pub fn is_excused(&self, machine: usize) -> bool {
        self.excused.contains(&machine)
    }

    /// Returns the faults that machines and the links between them have now.
    pub(super) fn faults(&self) -> Faults {
        // Unlike other stalls, those in a split block requests, and several can follow each other.
        let is_split_stalled = self.buggify.is_split_stalled(self.elapsed());
        let is_faulty = |machine: &usize| {
            !matches!(self.state(*machine), MachineState::Up | MachineState::Absent)
                || self.machines[*machine].is_stopping() && self.state(*machine) == MachineState::Up
                || self.is_excused(*machine)
                || self.brakes(*machine).is_paused()
                || self.brakes(*machine).is_disk_slow()
                || is_split_stalled
        };
        let links = self.links.keys().chain(&self.slow_links);
        let links = links.filter(|(_, higher)| *higher < self.nodes());
        let nodes = (0..self.nodes()).filter(is_faulty).collect();
        let pairs = (0..self.nodes()).flat_map(|a| (0..self.nodes()).map(move |b| (a, b)));
        let blocked = pairs.filter(|(from, to)| {
            let address = self.machines[*to].address.parse();
            address.is_ok_and(|address| self.machines[*from].firewall.blocks(address))
        });
        let has_slow_disk = self.machines.iter().any(|machine| machine.brakes.is_disk_slow());
        Faults { nodes, links: links.copied().chain(blocked).collect(), has_slow_disk }
    }

    /// Whether the links of a machine to all others lose every segment.
    pub(super) fn is_cut_off(&self, machine: usize) -> bool {
        let state = |other: usize| self.links.get(&(machine.min(other), machine.max(other)));
        (0..self.nodes()).all(|other| other == machine || state(other) == Some(&LinkState::Cut))
    }

    /// Returns a clock that shows true time.
    pub(super) fn true_clock(&self) -> HostClock {
        let clock = Arc::new(SimClock::new(self.time.clone()));
        HostClock { time: self.time.clone(), clock }
    }

    /// Runs `companion` beside the node of every machine, from the machine's next start on.
    pub fn set_companion(&self, companion: &Companion) {
        self.machines.iter().for_each(|machine| machine.set_companion(companion.clone()));
    }

    /// Like [`Cluster::set_companion`], but keeps the companion that the machines have.
    pub(super) fn add_companion(&self, added: &Companion) {
        let all: Vec<_> = self.machines[0].companion().into_iter().chain([added.clone()]).collect();
        let both: Companion = Arc::new(move |process| {
            join_all(all.iter().map(|companion| companion(process.clone()))).map(drop).boxed()
        });
        self.set_companion(&both);
    }

    /// Returns the disk of a machine, for injecting faults.
    pub fn disk(&self, machine: usize) -> SimDisk {
        self.machines[machine].disk()
    }

    /// Reduces the free space on a machine's disk to `bytes`.
    pub fn leave_space(&self, machine: usize, bytes: u64) {
        let disk = self.disk(machine);
        let space = disk.space(Path::new(DATA)).expect("a disk knows its size");
        disk.set_capacity(Some(space.total_bytes - space.available_bytes + bytes));
    }

    /// Blocks all disk operations of a machine for `duration`.
    pub fn hang(&mut self, machine: usize, duration: Duration) {
        self.say(format_args!("the disk of n{} hangs for {duration:?}", machine + 1));
        self.machines[machine].brakes.hang(duration);
    }

    /// Sets the lasting slowness of a machine's disk and links, replacing the previous one.
    pub fn set_slowness(&mut self, machine: usize, slowness: Slowness) {
        self.say(format_args!("n{} has {slowness}", machine + 1));
        self.machines[machine].syncs.set_duration(slowness.sync);
        self.link_delays.set(self.address(machine), slowness);
    }

    /// Returns the lasting slowness of a machine's disk and links.
    pub fn slowness(&self, machine: usize) -> Slowness {
        self.link_delays.slowness(self.address(machine))
    }

    /// Returns the bytes that the end `from` has sent to the end `to`, on all their connections.
    pub fn sent_bytes(&self, from: usize, to: usize) -> u64 {
        self.link_delays.sent_bytes((self.address(from), self.address(to)))
    }

    fn address(&self, end: usize) -> IpAddr {
        self.sim.lookup(self.end_name(end))
    }

    /// Returns the controls that pause a machine's process and slow down its disk.
    pub(super) fn brakes(&self, machine: usize) -> &Brakes {
        &self.machines[machine].brakes
    }

    /// Returns the number of link ends: machines, then clients.
    pub fn ends(&self) -> usize {
        self.machines.len() + self.clients.len()
    }

    fn end_name(&self, end: usize) -> &str {
        match self.machines.get(end) {
            Some(machine) => &machine.name,
            None => &self.clients[end - self.machines.len()],
        }
    }

    /// Sets the state of the link between two ends.
    pub fn set_link(&mut self, a: usize, b: usize, state: LinkState) {
        let link = (a.min(b), a.max(b));
        let known = match state {
            LinkState::Up => self.links.remove(&link),
            _ => self.links.insert(link, state),
        };
        if known.unwrap_or(LinkState::Up) == state {
            return;
        }
        // Held segments are released first, because turmoil supports only one state at a time.
        self.apply_link(a, b, LinkState::Up);
        if state != LinkState::Up {
            self.apply_link(a, b, state);
        }
    }

    /// From its next start on, the machine runs a release that supports cluster versions up to
    /// `newest`.
    pub fn set_newest_version(&mut self, machine: usize, newest: u32) {
        self.say(format_args!("n{} gets a release that speaks up to {newest}", machine + 1));
        self.machines[machine].set_newest_version(newest);
    }

    /// From its next start on, the machine has all nodes in `cluster.founders`.
    pub fn set_founders(&mut self, machine: usize) {
        self.machines[machine].set_founders(self.peer_addresses());
    }

    /// Whether a machine is a member of the cluster and is not leaving it.
    pub fn belongs(&self, machine: usize) -> bool {
        self.state(machine) != MachineState::Absent && !self.leaving.contains(&machine)
    }

    /// Switches on an absent machine. Its disk is empty, and its node joins by itself.
    pub fn take_in(&mut self, machine: usize) {
        self.machines[machine].killed();
        self.start(machine);
    }

    /// Allows the node of a machine to exit, since the cluster is about to remove it.
    pub fn let_go(&mut self, machine: usize) {
        self.say(format_args!("n{} is to leave", machine + 1));
        self.leaving.insert(machine);
    }

    /// Takes a machine out of the cluster permanently.
    pub fn dismiss(&mut self, machine: usize) {
        self.kill(machine);
        self.machines[machine].set_absent();
        self.leaving.remove(&machine);
    }

    /// Starts a machine that is down.
    pub fn start(&mut self, machine: usize) {
        self.say(format_args!("n{} is switched on", machine + 1));
        self.sim.bounce(self.machines[machine].name.as_str());
    }

    /// Asks a node to shut down gracefully; it is down some time later.
    pub fn ask_to_stop(&mut self, machine: usize) {
        self.say(format_args!("n{} is asked to stop", machine + 1));
        self.machines[machine].ask_to_stop();
    }

    /// Sets the state of every link between the two groups.
    pub fn set_links(&mut self, a: &[usize], b: &[usize], state: LinkState) {
        for &a in a {
            for &b in b.iter().filter(|b| **b != a) {
                self.set_link(a, b, state);
            }
        }
    }

    /// Makes the connections that machine `from` opens to machine `to` hang, the existing ones
    /// included. Those that `to` opens to `from` work in both directions.
    pub fn block_dialing(&mut self, from: usize, to: usize) {
        self.say(format_args!("n{} cannot connect to n{}", from + 1, to + 1));
        self.machines[from].firewall.block(self.sim.lookup(self.end_name(to)));
    }

    /// Ends [`Cluster::block_dialing`].
    pub fn unblock_dialing(&mut self, from: usize, to: usize) {
        self.say(format_args!("n{} can connect to n{} again", from + 1, to + 1));
        self.machines[from].firewall.unblock(self.sim.lookup(self.end_name(to)));
    }

    /// Repairs all links; held segments arrive.
    pub fn repair_links(&mut self) {
        for ((a, b), _) in std::mem::take(&mut self.links) {
            self.apply_link(a, b, LinkState::Up);
        }
    }

    fn apply_link(&mut self, a: usize, b: usize, state: LinkState) {
        let name = |end: usize| self.end_name(end);
        match state {
            LinkState::Up => self.sim.release(name(a), name(b)),
            LinkState::Cut => self.sim.partition(name(a), name(b)),
            LinkState::Held => self.sim.hold(name(a), name(b)),
            LinkState::OneWay { to } => {
                let from = if to == a { b } else { a };
                self.sim.partition_oneway(name(from), name(to));
            }
        }
    }

    /// Limits the latency of segments between two ends to `latency`. Returns the run's usual limit.
    pub fn set_latency(&mut self, a: usize, b: usize, latency: Duration) -> Duration {
        self.sim.set_link_max_message_latency(self.end_name(a), self.end_name(b), latency);
        self.slow_links.remove(&(a.min(b), a.max(b)));
        self.slow_links.extend((latency > self.latency_max).then_some((a.min(b), a.max(b))));
        self.latency_max
    }

    /// Returns the number of ranges that a machine's node leads.
    pub fn led_by(&self, machine: usize) -> usize {
        let status = self.node(machine).map(|node| node.status());
        let replicas = status.map(|status| status.replicas).unwrap_or_default();
        replicas.iter().filter(|replica| replica.role == "leader").count()
    }

    /// Whether all replicas of every range have applied the same entries. Machines for which
    /// `is_out` returns true are ignored.
    pub fn replicas_agree(&self, is_out: impl Fn(usize) -> bool) -> bool {
        let mut ranges = BTreeMap::new();
        (0..self.nodes()).filter(|machine| !is_out(*machine)).all(|machine| {
            let Some(node) = self.node(machine) else { return false };
            let hosted = node.registry().hosted();
            hosted.iter().all(|(range, hosted)| {
                let index = hosted.replica.reader().point().index;
                *ranges.entry(*range).or_insert(index) == index
            })
        })
    }

    /// Whether all nodes are up, and no replica lacks more than a few entries that another replica
    /// of its range has applied.
    pub fn replicas_are_level(&self) -> bool {
        let mut ranges = BTreeMap::new();
        for machine in (0..self.nodes()).filter(|machine| self.belongs(*machine)) {
            let Some(node) = self.node(machine) else { return false };
            for (range, hosted) in node.registry().hosted().iter() {
                let index = hosted.replica.reader().point().index.0;
                let (least, most) = ranges.entry(*range).or_insert((index, index));
                (*least, *most) = (index.min(*least), index.max(*most));
            }
        }
        ranges.values().all(|(least, most)| most - least <= BEHIND_MAX)
    }

    /// Returns the state hashes of all running replicas. A replica that cannot be read is left out
    /// if `is_suspect` returns true for its machine, or if the machine has lost power but was not
    /// stopped yet.
    ///
    /// # Errors
    /// [`Violation`]: a replica of any other machine cannot be read, or a replica counts or lists
    /// other keys than it holds.
    pub fn states(&self, is_suspect: impl Fn(usize) -> bool) -> Result<Vec<StateHash>, Violation> {
        let mut states = Vec::new();
        for machine in 0..self.nodes() {
            let Some(node) = self.node(machine) else { continue };
            for (range, hosted) in node.registry().hosted().iter() {
                if is_empty_child(hosted) {
                    continue;
                }
                let reader = hosted.replica.reader();
                let replica = hosted.replica.options().replica;
                let index = reader.point().index.0;
                let hash = reader.state_hash();
                match hash.and_then(|hash| Ok((hash, super::counts::difference(reader)?))) {
                    Ok((_, Some(difference))) => {
                        return Err(Violation(format!(
                            "{range} of n{}: {difference}",
                            machine + 1
                        )));
                    }
                    Ok((hash, None)) => {
                        let range = range.0;
                        let replica = replica.0;
                        states.push(StateHash { range, replica, index, hash });
                    }
                    Err(holdfast_kv::Error::ConcurrentChange) => {}
                    Err(_) if is_suspect(machine) || self.disk(machine).is_cut() => {}
                    Err(error) => {
                        let text = format!("{range} of n{} cannot be read: {error}", machine + 1);
                        return Err(Violation(text));
                    }
                }
            }
        }
        Ok(states)
    }

    /// Asks the node of a machine to transfer the leadership of the first range it leads.
    pub fn hand_over(&mut self, machine: usize) {
        self.say(format_args!("n{} is asked to hand over", machine + 1));
        self.machines[machine].ask_to_hand_over();
    }

    /// Returns the clock of a machine, for injecting faults.
    pub fn clock(&self, machine: usize) -> Arc<SimClock> {
        self.machines[machine].clock()
    }
}
