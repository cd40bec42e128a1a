//! One simulated machine: its disk, its clock, and the real node that runs on it. The disk and the
//! clock outlive the node's process, so the node can be killed and restarted.

use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use holdfast_env::sim::{SimClock, SimDisk, SimEntropy, SimTime};
use holdfast_env::{Ballast, Disk};
use holdfast_gateway::api::CallContext;
use holdfast_gateway::auth::Identity;
use holdfast_node::config::{Config, Sources};
use holdfast_node::registry::Environment;
use holdfast_node::versions::NEWEST;
use holdfast_node::{Encryption, Node, Platform};
use holdfast_runtime::{Deadline, Handle, Workers};
use holdfast_wire::v1::TransferLeaderRequest;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::audit::Audit;
use super::brakes::Brakes;
use super::clock::HostClock;
use super::disks::DATA;
use super::firewall::Firewall;
use super::links::Links;
use super::meter::Meter;
use super::net::SimNet;
use super::options::Options;
use super::syncs::Syncs;
use super::trace::Trace;

/// Port for clients on every machine.
pub(super) const CLIENT_PORT: u16 = 7401;
/// Port for other nodes on every machine.
pub(super) const PEER_PORT: u16 = 7411;
/// Longest time for a graceful shutdown.
const STOP_PATIENCE: Duration = Duration::from_secs(5);
/// Deadline for a leadership transfer.
const TRANSFER_MAX: Duration = Duration::from_secs(3);
const MIB: u64 = 1 << 20;
/// Size of the ballast, the disk space that a node reserves if its file system copies on write.
const BALLAST_BYTES: u64 = 2 * MIB;

/// The state of a machine.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MachineState {
    /// It is not a member of the cluster: not yet, or not any more.
    Absent,
    /// No process runs.
    Down,
    /// The node is recovering or introducing itself to its peers.
    Starting,
    /// The node runs.
    Up,
    /// The node exited by itself, for this reason.
    Ended(String),
}

/// Counts of what the process of a machine does. Both only grow while the process lives.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Activity {
    /// Writes to its connections.
    pub(super) writes: u64,
    /// Times that it had nothing more to do, and slept until the next timer.
    pub(super) sleeps: u64,
}

/// The process of a machine, as its companion sees it.
#[derive(Clone)]
pub struct Process {
    /// The machine's name.
    pub name: String,
    /// The node.
    pub node: Arc<Node>,
    /// The controls that pause the process. Code that waits for them is paused with the process.
    pub(super) brakes: Arc<Brakes>,
}

/// A task that runs beside a node, in its process, from the moment it is up until it ends.
pub type Companion = Arc<dyn Fn(Process) -> BoxFuture<'static, ()> + Send + Sync>;

struct State {
    disk: SimDisk,
    clock: Arc<SimClock>,
    boots: u64,
    wipes: u64,
    /// The newest cluster version that the machine's release supports.
    newest_version: u32,
    /// The state that others see.
    current: MachineState,
    is_stopping: bool,
    /// The peer addresses through which an empty node joins a cluster.
    seeds: Vec<String>,
    /// The peer addresses of the nodes that bootstrap a cluster without a command.
    founders: Vec<String>,
    /// The failure zone.
    zone: &'static str,
    node: Weak<Node>,
    companion: Option<Companion>,
    /// The runtime of the last process.
    runtime: Option<Handle>,
}

/// A simulated machine.
pub(super) struct Machine {
    pub(super) name: String,
    pub(super) address: String,
    options: Options,
    seed: u64,
    time: Arc<SimTime>,
    trace: Trace,
    stop: Notify,
    hand_over: Notify,
    pub(super) brakes: Arc<Brakes>,
    pub(super) audit: Arc<Audit>,
    pub(super) firewall: Arc<Firewall>,
    pub(super) syncs: Arc<Syncs>,
    links: Arc<Links>,
    /// Measures the disk traffic of the last process.
    pub(super) meter: Arc<Mutex<Meter>>,
    writes: Arc<AtomicU64>,
    // Shared between the machine's tasks and the nemesis, which never run at the same time.
    state: Mutex<State>,
}

fn empty_disk(options: &Options) -> SimDisk {
    if options.copies_on_write { SimDisk::copy_on_write() } else { SimDisk::new() }
}

impl Machine {
    pub(super) fn new(
        name: String,
        address: String,
        seed: u64,
        options: &Options,
        time: &Arc<SimTime>,
        trace: &Trace,
        links: &Arc<Links>,
    ) -> Arc<Self> {
        let state = State {
            disk: empty_disk(options),
            clock: Arc::new(SimClock::new(time.clone())),
            boots: 0,
            wipes: 0,
            newest_version: NEWEST,
            current: MachineState::Starting,
            is_stopping: false,
            seeds: Vec::new(),
            founders: Vec::new(),
            zone: "",
            node: Weak::new(),
            companion: None,
            runtime: None,
        };
        let meter = Meter::new(state.disk.clone(), options.disk_bytes_per_second);
        Arc::new(Self {
            name,
            address,
            options: options.clone(),
            seed,
            time: time.clone(),
            trace: trace.clone(),
            brakes: Arc::new(Brakes::new(time.clone())),
            audit: Arc::new(Audit::new(seed, options)),
            firewall: Arc::default(),
            syncs: Arc::new(Syncs::new(time.clone())),
            links: links.clone(),
            meter: Arc::new(Mutex::new(meter)),
            writes: Arc::default(),
            stop: Notify::new(),
            hand_over: Notify::new(),
            state: Mutex::new(state),
        })
    }

    pub(super) fn client_address(&self) -> String {
        format!("{}:{CLIENT_PORT}", self.address)
    }

    pub(super) fn peer_address(&self) -> String {
        format!("{}:{PEER_PORT}", self.address)
    }

    pub(super) fn state(&self) -> MachineState {
        self.state.lock().current.clone()
    }

    /// Whether the node has begun to shut down since its last start.
    pub(super) fn is_stopping(&self) -> bool {
        self.state.lock().is_stopping
    }

    /// Returns how many times the machine was started.
    pub(super) fn boots(&self) -> u64 {
        self.state.lock().boots
    }

    /// Returns how many times the disk was replaced.
    pub(super) fn wipes(&self) -> u64 {
        self.state.lock().wipes
    }

    /// Returns the true time since the start of the run.
    pub(super) fn now(&self) -> Duration {
        self.time.elapsed()
    }

    pub(super) fn clock(&self) -> Arc<SimClock> {
        self.state.lock().clock.clone()
    }

    pub(super) fn disk(&self) -> SimDisk {
        self.state.lock().disk.clone()
    }

    /// Returns the node if it is running.
    pub(super) fn node(&self) -> Option<Arc<Node>> {
        self.state.lock().node.upgrade()
    }

    /// Returns the activity of the process so far.
    pub(super) fn activity(&self) -> Activity {
        let runtime = self.state.lock().runtime.clone();
        Activity {
            writes: self.writes.load(Ordering::Relaxed),
            sleeps: runtime.map_or(0, |runtime| runtime.metrics().worker_park_count(0)),
        }
    }

    /// From its next start on, the node is of a release that supports versions up to `newest`.
    pub(super) fn set_newest_version(&self, newest: u32) {
        self.state.lock().newest_version = newest;
    }

    /// From its next start on, the node is in `zone`, and asks `seeds` for a cluster while it is
    /// empty.
    pub(super) fn place(&self, zone: &'static str, seeds: Vec<String>) {
        let mut state = self.state.lock();
        (state.zone, state.seeds) = (zone, seeds);
    }

    pub(super) fn zone(&self) -> &'static str {
        self.state.lock().zone
    }

    /// From its next start on, the node asks `seeds` for a cluster while it is empty.
    pub(super) fn set_seeds(&self, seeds: Vec<String>) {
        self.state.lock().seeds = seeds;
    }

    /// Sets `cluster.founders` for the node's next start.
    pub(super) fn set_founders(&self, founders: Vec<String>) {
        self.state.lock().founders = founders;
    }

    /// Takes the machine out of the cluster; no process may be running.
    pub(super) fn set_absent(&self) {
        self.state.lock().current = MachineState::Absent;
    }

    /// Runs `companion` beside the node, from its next start on.
    pub(super) fn set_companion(&self, companion: Companion) {
        self.state.lock().companion = Some(companion);
    }

    /// Returns the companion of the next start.
    pub(super) fn companion(&self) -> Option<Companion> {
        self.state.lock().companion.clone()
    }

    /// Asks the node to shut down gracefully.
    pub(super) fn ask_to_stop(&self) {
        self.stop.notify_one();
    }

    /// Asks the node to transfer the leadership of a range it leads.
    pub(super) fn ask_to_hand_over(&self) {
        self.hand_over.notify_one();
    }

    /// Pauses the process for `duration`; the caller must then [`resume`](Self::resume) it.
    pub(super) fn pause(&self, duration: Duration) {
        self.brakes.pause(duration);
        self.state.lock().clock.pause();
    }

    /// Lets the paused process continue.
    pub(super) fn resume(&self) {
        self.state.lock().clock.resume();
        self.brakes.resume();
    }

    /// Replaces the disk by an empty one; no process may be running.
    pub(super) fn wiped(&self) {
        let mut state = self.state.lock();
        state.disk = empty_disk(&self.options);
        state.wipes += 1;
        self.audit.forget();
    }

    /// Ends the process immediately; everything it wrote survives.
    pub(super) fn killed(&self) {
        self.resume();
        let mut state = self.state.lock();
        state.disk = state.disk.kill();
        state.current = MachineState::Down;
    }

    /// Cuts the power: each block that was not synced survives with a probability of
    /// `keep_percent`.
    pub(super) fn lost_power(&self, keep_percent: u8, seed: u64) {
        self.resume();
        let mut state = self.state.lock();
        state.disk = state.disk.crash(keep_percent, seed);
        let keeps_errors = self.options.keeps_clock_errors();
        let clock =
            if keeps_errors { state.clock.rebooted() } else { SimClock::new(self.time.clone()) };
        state.clock = Arc::new(clock);
        state.current = MachineState::Down;
    }

    /// Runs the machine from one start to the end of its process.
    pub(super) async fn live(self: Arc<Self>) -> turmoil::Result {
        let (boot, newest_version, disk, clock) = {
            let mut state = self.state.lock();
            if state.current == MachineState::Absent {
                return Ok(());
            }
            state.boots += 1;
            state.is_stopping = false;
            state.current = MachineState::Starting;
            state.runtime = Some(Handle::current());
            (state.boots, state.newest_version, state.disk.clone(), state.clock.clone())
        };
        self.observe(&disk);
        let entropy =
            Arc::new(SimEntropy::new(self.seed.wrapping_mul(1_000_003).wrapping_add(boot)));
        let etcd = || holdfast_etcd::adapter(&holdfast_etcd::Options::default());
        let world = Platform {
            workers: self.workers(&entropy, &disk),
            environment: Environment {
                disk: self.disk_of_node(&disk),
                clock: Arc::new(HostClock { time: self.time.clone(), clock }),
                entropy,
            },
            net: Arc::new(SimNet {
                brakes: self.brakes.clone(),
                firewall: self.firewall.clone(),
                links: self.links.clone(),
                trace: self.trace.clone(),
                writes: self.writes.clone(),
            }),
            encryption: Encryption::default(),
            fatal: self.clone().fatal(disk),
            adapters: self.options.has_etcd.then(etcd).into_iter().collect(),
            more_ports: Vec::new(),
            users: holdfast_gateway::users::Settings::default(),
            newest_version,
        };
        self.trace.say(&self.name, format_args!("starts, boot {boot}"));
        match Node::start(self.config(), world, false).await {
            Ok(node) => self.run(Arc::new(node)).await,
            Err(error) => self.end(&format!("does not start: {error}")),
        }
        Ok(())
    }

    /// Reports every disk operation to the timing of syncs, and to the durability audit.
    fn observe(&self, disk: &SimDisk) {
        let syncs = self.syncs.clone();
        let audit = self.options.audits_disks.then(|| self.audit.clone());
        audit.iter().for_each(|audit| audit.note_start(self.now()));
        disk.audit(move |disk, call| {
            syncs.note(call);
            audit.iter().for_each(|audit| audit.before(disk, call));
        });
    }

    async fn run(&self, node: Arc<Node>) {
        self.trace.say(&self.name, "is up");
        {
            let mut state = self.state.lock();
            state.current = MachineState::Up;
            state.node = Arc::downgrade(&node);
        }
        tokio::select! {
            biased;
            reason = node.refused() => self.end(&format!("refused: {reason}")),
            () = self.stop.notified() => {
                self.state.lock().is_stopping = true;
                node.shutdown(STOP_PATIENCE).await;
                self.trace.say(&self.name, "has stopped in order");
                self.state.lock().current = MachineState::Down;
            }
            never = self.serve_transfers(&node) => match never {},
            never = self.accompany(&node) => match never {},
        }
    }

    async fn accompany(&self, node: &Arc<Node>) -> std::convert::Infallible {
        if let Some(companion) = self.companion() {
            let name = self.name.clone();
            let brakes = self.brakes.clone();
            companion(Process { name, node: node.clone(), brakes }).await;
        }
        std::future::pending().await
    }

    async fn serve_transfers(&self, node: &Node) -> std::convert::Infallible {
        loop {
            self.hand_over.notified().await;
            let status = node.status();
            let led = status.replicas.iter().find(|replica| replica.role == "leader");
            let Some(range_id) = led.map(|replica| replica.range_id) else { continue };
            let call = CallContext {
                identity: Identity::system(),
                deadline: Deadline::after(TRANSFER_MAX),
                direct: true,
            };
            let request = TransferLeaderRequest { range_id, to_node_id: 0 };
            let response = match node.gateway().change(&call, request).await {
                Ok(response) => format!("n{} leads range {range_id}", response.leader_node_id),
                Err(error) => format!("range {range_id} stays: {error}"),
            };
            self.trace.say(&self.name, response);
        }
    }

    fn end(&self, reason: &str) {
        self.trace.say(&self.name, format_args!("has ended: {reason}"));
        self.state.lock().current = MachineState::Ended(reason.to_owned());
    }

    /// Returns the handler that ends the process. It makes the disk refuse everything, so until the
    /// machine is removed the process can neither store anything nor acknowledge what needs the
    /// disk.
    fn fatal(self: Arc<Self>, disk: SimDisk) -> holdfast_node::registry::Fatal {
        Arc::new(move |reason| {
            // A node without power cannot report anything.
            if !disk.is_cut() {
                disk.cut_power();
                self.end(&format!("aborted: {reason}"));
            }
        })
    }

    /// Returns the disk as the node gets it.
    fn disk_of_node(&self, disk: &SimDisk) -> Arc<dyn Disk> {
        let disk = Arc::new(disk.clone());
        if !self.options.copies_on_write {
            return disk;
        }
        let entropy = Arc::new(SimEntropy::new(self.seed));
        Arc::new(Ballast::new(disk, entropy, Path::new(DATA), BALLAST_BYTES, |_| {}))
    }

    /// Returns simulated worker threads. A disk operation takes a random time of up to the run's
    /// latency, plus the time that the disk needs for the bytes moved since the previous operation.
    fn workers(&self, entropy: &SimEntropy, disk: &SimDisk) -> Workers {
        let random = entropy.fork();
        let max = self.options.disk_latency_max;
        let (brakes, meter) = (self.brakes.clone(), self.meter.clone());
        *meter.lock() = Meter::new(disk.clone(), self.options.disk_bytes_per_second);
        let syncs = self.syncs.clone();
        let pace = move || brakes.latency(&random, max) + meter.lock().take() + syncs.delay();
        Workers::Tasks(Arc::new(pace))
    }

    fn config(&self) -> Config {
        let sets = vec![
            format!("listen.client=0.0.0.0:{CLIENT_PORT}"),
            format!("listen.peer=0.0.0.0:{PEER_PORT}"),
            "listen.http=".to_owned(),
            "listen.insecure=true".to_owned(),
            format!("advertise.client={}", self.client_address()),
            format!("advertise.peer={}", self.peer_address()),
            "node.data_dir=/data".to_owned(),
            "cluster.splits=never".to_owned(),
            "runtime.reactors=1".to_owned(),
            "runtime.job_threads=1".to_owned(),
        ];
        let sources = Sources { sets, ..Sources::default() };
        let mut config = Config::load(&sources).expect("these settings are valid");
        // These are below the limits for users, so that flushes, compactions and snapshots happen
        // within seconds.
        config.engine.memtable_bytes = self.options.memtable_bytes;
        config.engine.memtable_budget_bytes = 8 * self.options.memtable_bytes;
        config.engine.cache_bytes = MIB;
        // A job that waits for its rate would block the only thread, and with it the clock.
        config.engine.rewrite_bytes_per_second = 0;
        config.engine.index_bytes = MIB;
        // Clusters have few ranges here, which must sleep as those of large ones do.
        config.raft.awake_ranges = 0;
        config.journal.segment_bytes = self.options.segment_bytes;
        config.journal.limit_bytes = self.options.segments_max * self.options.segment_bytes;
        config.journal.cache_bytes = MIB;
        config.journal.retention_range_bytes = self.options.retention_bytes;
        config.peers.snapshot_bytes_per_second = self.options.snapshot_bytes_per_second;
        config.cluster.check_interval_ms = self.options.check_interval.as_millis() as u64;
        config.cluster.balance_leaders = self.options.balances_leaders;
        if let Some(dead_after) = self.options.dead_after {
            config.cluster.dead_after_ms = dead_after.as_millis() as u64;
        }
        let state = self.state.lock();
        config.cluster.seeds = state.seeds.clone();
        config.cluster.founders = state.founders.clone();
        config.node.zone = state.zone.to_owned();
        config
    }
}
