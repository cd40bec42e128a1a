//! Nodes of one range, on simulated disks, all in the current runtime.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::sim::{SimDisk, SimEntropy};
use holdfast_env::{Clock, Disk};
use holdfast_journal::{GroupId, Journal, JournalOptions, Step, Writer};
use holdfast_kv::command::{Configure, Put};
use holdfast_kv::{At, Command, Operation, Outcome};
use holdfast_lsm::{Engine, EngineOptions, Shared, SharedOptions};
use holdfast_model::{
    ClusterId, History, KeyspaceId, NodeId, RangeEpoch, RangeId, ReplicaId, Span,
};
use holdfast_replica::{
    Admission, AppendBatcher, ApplyPools, AwakeRanges, Committed, Deps, FatalHook, ForcedRecovery,
    Peers, ProposeError, ReadConfirmer, ReadError, ReadLevel, ReadRequest, Replica, ReplicaOptions,
    Role, WatchHistory,
};
use holdfast_runtime::{Deadline, Handle, Pool, sleep, spawn, timeout};
use holdfast_wire::peer::v1::SharedHeartbeat;
use tokio::sync::{Notify, watch};

use crate::family::{Family, child_on};
use crate::net::{End, Net, Walls};

pub const RANGE: RangeId = RangeId(5);
/// Large enough for entries of more than a mebibyte.
pub const SEGMENT_BYTES: u64 = 8 << 20;
const WALL_START: Duration = Duration::from_secs(1_700_000_000);
/// No step of a test takes longer than this, in virtual time.
const PATIENCE: Duration = Duration::from_secs(30);

/// The runtime's virtual time as a clock, which may run fast or slow.
#[derive(Debug)]
pub struct VirtualClock {
    start: tokio::time::Instant,
    /// Time that passes on it while 100 units of true time pass.
    percent: u32,
    /// Milliseconds by which its wall clock was set ahead.
    ahead_ms: AtomicU64,
    /// Whether its wall clock is right although it runs fast or slow, as if it were synchronised.
    is_wall_right: AtomicBool,
    /// Time that passed on it while all others stood still, milliseconds.
    skipped_ms: AtomicU64,
    /// The time at which it stopped, if it did.
    frozen: OnceLock<Duration>,
}

impl VirtualClock {
    pub fn start() -> Self {
        Self::running_at(100)
    }

    pub fn running_at(percent: u32) -> Self {
        Self {
            start: tokio::time::Instant::now(),
            percent,
            ahead_ms: AtomicU64::new(0),
            is_wall_right: AtomicBool::new(false),
            skipped_ms: AtomicU64::new(0),
            frozen: OnceLock::new(),
        }
    }

    /// Sets the wall clock, and nothing else, ahead.
    pub fn set_ahead(&self, by: Duration) {
        let by_ms = u64::try_from(by.as_millis()).unwrap();
        self.ahead_ms.store(by_ms, Ordering::Release);
    }

    /// Makes its wall clock show true time, however fast it runs.
    pub fn keep_wall_right(&self) {
        self.is_wall_right.store(true, Ordering::Release);
    }

    /// Lets `by` pass on it at once, as for a process that stood still.
    pub fn skip(&self, by: Duration) {
        let by_ms = u64::try_from(by.as_millis()).unwrap();
        self.skipped_ms.fetch_add(by_ms, Ordering::AcqRel);
    }

    /// Stops it for good.
    pub fn freeze(&self) {
        self.frozen.get_or_init(|| self.elapsed());
    }

    fn elapsed(&self) -> Duration {
        let skipped = Duration::from_millis(self.skipped_ms.load(Ordering::Acquire));
        let running = || self.start.elapsed() * self.percent / 100 + skipped;
        self.frozen.get().copied().unwrap_or_else(running)
    }
}

impl Clock for VirtualClock {
    fn monotonic(&self) -> Duration {
        Duration::from_secs(1_000) + self.elapsed()
    }

    fn wall(&self) -> Duration {
        let ahead = Duration::from_millis(self.ahead_ms.load(Ordering::Acquire));
        match self.is_wall_right.load(Ordering::Acquire) {
            true => WALL_START + self.start.elapsed() + ahead,
            false => WALL_START + self.elapsed() + ahead,
        }
    }
}

/// One node with its one replica, and possibly the child of that.
pub struct Node {
    pub replica: Replica,
    pub engine: Arc<Engine>,
    pub journal: Arc<Journal>,
    pub deps: Deps,
    pub family: Arc<Family>,
    pub disk: SimDisk,
    pub fatal: Arc<AtomicBool>,
    stop: Arc<Notify>,
    hang: Arc<Notify>,
    /// Whether the journal's writer stands still, like a disk that does not answer.
    pub journal_stalls: watch::Sender<bool>,
    /// Whether the engine stops flushing.
    pub engine_stalls: watch::Sender<bool>,
}

impl Node {
    pub fn id(&self) -> NodeId {
        self.replica.options().node
    }

    pub fn replica_id(&self) -> ReplicaId {
        self.replica.options().replica
    }

    pub fn is_leader(&self) -> bool {
        self.replica.leader().role == Role::Leader
    }

    /// Opens the child of the replica, and creates it if necessary.
    pub async fn open_child(&self) {
        let engine = self.family.open_child(&self.replica, &self.deps).await;
        spawn(run_jobs(engine, self.stop.clone(), self.engine_stalls.subscribe()));
    }

    /// Makes the applied state durable in the engine.
    pub async fn flush(&self) {
        let applied = self.engine.read_point();
        self.engine.seal();
        let flushed = async {
            while self.engine.durable_point().index < applied.index {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(PATIENCE, flushed).await.expect("the engine flushes");
    }

    /// Makes the journal accept records and write none of them any more.
    pub async fn hang_journal(&self) {
        self.hang.notify_one();
        // Gives the writer time to stop.
        sleep(Duration::from_millis(10)).await;
    }

    /// Returns the value of `key` in the applied state, without any guarantee.
    pub fn peek(&self, key: &str) -> Option<Bytes> {
        let entry = self.replica.reader().get(&Bytes::copy_from_slice(key.as_bytes()), At::Current);
        entry.expect("the key is readable").map(|entry| entry.value)
    }
}

/// A group of nodes.
pub struct Cluster {
    pub net: Arc<Net>,
    /// The clock of the test.
    pub clock: Arc<VirtualClock>,
    /// The clocks of the nodes; a node without one uses the clock of the test.
    pub clocks: BTreeMap<NodeId, Arc<VirtualClock>>,
    pub nodes: BTreeMap<NodeId, Node>,
    /// The randomness of nodes that are started from now on.
    pub entropy: Arc<SimEntropy>,
    pub tune: fn(&mut ReplicaOptions),
    segment_bytes: u64,
    /// The threads that apply waits for, of nodes that are started from now on.
    pub apply_pools: ApplyPools,
}

/// Options of every node's journal.
pub fn journal_options(segment_bytes: u64) -> JournalOptions {
    JournalOptions {
        segment_bytes,
        limit_bytes: 8 * segment_bytes,
        cache_bytes: 64 << 10,
        queue_bytes_max: segment_bytes,
        retention_group_bytes: 256 << 10,
        ..JournalOptions::default()
    }
}

impl Cluster {
    /// Starts `count` nodes that form a configured group with a leader.
    pub async fn start(count: u64) -> Self {
        Self::start_tuned(count, |_| {}).await
    }

    pub async fn start_tuned(count: u64, tune: fn(&mut ReplicaOptions)) -> Self {
        Self::start_with(count, tune, BTreeMap::new(), SEGMENT_BYTES).await
    }

    /// Starts `count` nodes whose journals have segments of this size.
    pub async fn start_on_segments(count: u64, segment_bytes: u64) -> Self {
        Self::start_with(count, |_| {}, BTreeMap::new(), segment_bytes).await
    }

    /// Starts one node for each of `percents`, with a clock of that speed.
    pub async fn start_on_clocks<const N: usize>(percents: [u32; N]) -> Self {
        let clock = |percent| Arc::new(VirtualClock::running_at(percent));
        let clocks = (1..).map(NodeId).zip(percents.map(clock)).collect();
        Self::start_with(u64::try_from(N).unwrap(), |_| {}, clocks, SEGMENT_BYTES).await
    }

    /// Starts three nodes that agree on `walls`.
    pub async fn start_with_walls(walls: Walls) -> Self {
        let cluster = Self::unfounded(3, |_| {}, BTreeMap::new(), SEGMENT_BYTES).await;
        *cluster.net.walls.lock() = walls;
        cluster.found().await;
        cluster
    }

    pub async fn start_with(
        count: u64,
        tune: fn(&mut ReplicaOptions),
        clocks: BTreeMap<NodeId, Arc<VirtualClock>>,
        segment_bytes: u64,
    ) -> Self {
        let cluster = Self::unfounded(count, tune, clocks, segment_bytes).await;
        cluster.found().await;
        cluster
    }

    pub async fn unfounded(
        count: u64,
        tune: fn(&mut ReplicaOptions),
        clocks: BTreeMap<NodeId, Arc<VirtualClock>>,
        segment_bytes: u64,
    ) -> Self {
        let mut cluster = Self {
            net: Arc::default(),
            clock: Arc::new(VirtualClock::start()),
            clocks,
            nodes: BTreeMap::new(),
            entropy: Arc::new(SimEntropy::new(42)),
            tune,
            segment_bytes,
            apply_pools: ApplyPools::inline(),
        };
        for id in 1..=count {
            cluster.boot(NodeId(id), ReplicaId(1_000 + id), SimDisk::new()).await.unwrap();
        }
        cluster
    }

    pub async fn found(&self) {
        let voters = self.nodes.values().map(|n| (n.replica_id(), n.id())).collect();
        let founder = self.nodes.values().next().expect("there is a node");
        founder.replica.initialize(voters).await.unwrap();
        let configured = self.propose(&configure()).await;
        assert!(matches!(configured.outcomes[0], Outcome::Configured(_)));
    }

    /// Starts a node on the data of `disk`.
    pub async fn boot(
        &mut self,
        id: NodeId,
        replica: ReplicaId,
        disk: SimDisk,
    ) -> holdfast_replica::Result<()> {
        self.boot_forced(id, replica, disk, None).await
    }

    /// Starts a node on the data of `disk`; with `force`, as the only member of the range.
    pub async fn boot_forced(
        &mut self,
        id: NodeId,
        replica: ReplicaId,
        disk: SimDisk,
        force: Option<ForcedRecovery>,
    ) -> holdfast_replica::Result<()> {
        let clock = self.clocks.get(&id).unwrap_or(&self.clock).clone();
        let peers = Arc::new(End::of(&self.net, id, clock.clone()));
        let entropy = self.entropy.clone();
        let mut options =
            ReplicaOptions::new(ClusterId(9), id, RANGE, replica, PathBuf::from("/node/replica"));
        (self.tune)(&mut options);
        let (segment_bytes, pools) = (self.segment_bytes, self.apply_pools.clone());
        let opening = (options, force);
        let node = open_node(opening, disk, segment_bytes, clock, entropy, peers, pools).await?;
        self.net.attach(&node.replica);
        *node.family.net.lock() = Arc::downgrade(&self.net);
        if node.journal.groups().contains(&child_on(id)) {
            node.open_child().await;
        }
        self.nodes.insert(id, node);
        Ok(())
    }

    /// Ends a node like a power failure; returns its replica and the image of its disk.
    pub async fn crash(&mut self, id: NodeId, keep_percent: u8) -> (ReplicaId, SimDisk) {
        let node = self.nodes.remove(&id).expect("the node runs");
        let image = node.disk.crash(keep_percent, 7);
        let replica = node.replica_id();
        self.net.detach(replica);
        self.net.detach(child_on(id).replica);
        halt(&node).await;
        (replica, image)
    }

    /// Ends all nodes. Otherwise their tasks run as long as the test.
    pub async fn end(self) {
        for node in self.nodes.values() {
            self.net.detach(node.replica_id());
            halt(node).await;
        }
    }

    /// Reports to all other nodes that the connection to `id` is lost, as the transport would.
    pub fn report_lost(&self, id: NodeId) {
        for node in self.nodes.values().filter(|node| node.id() != id) {
            node.replica.peer_lost(id);
        }
    }

    /// Cuts `id` off from all other nodes, or connects it again.
    pub fn isolate(&self, id: NodeId, cut_off: bool) {
        for other in self.nodes.keys().filter(|other| **other != id) {
            self.net.set_link(id, *other, !cut_off);
        }
    }

    /// Returns the leader; waits for one if necessary.
    pub async fn leader(&self) -> &Node {
        self.leader_among(|_| true).await
    }

    pub async fn leader_among(&self, eligible: impl Fn(NodeId) -> bool) -> &Node {
        let found = async {
            loop {
                let leads = |node: &&Node| node.is_leader() && eligible(node.id());
                if let Some(node) = self.nodes.values().find(leads) {
                    return node;
                }
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(PATIENCE, found).await.expect("a leader is elected")
    }

    /// Returns one of the followers.
    pub async fn follower(&self) -> &Node {
        let leader = self.leader().await.id();
        self.nodes.values().find(|node| node.id() != leader).expect("there is a follower")
    }

    /// Proposes until it is committed; only definite refusals are tried again.
    pub async fn propose(&self, command: &Command) -> Committed {
        let committed = async {
            loop {
                let leader = self.leader().await;
                match leader.replica.propose(command, deadline()).await {
                    Ok(committed) => return committed,
                    Err(error) => assert!(!matches!(error, ProposeError::Unknown(_)), "{error}"),
                }
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(PATIENCE, committed).await.expect("the command is committed")
    }

    /// Proposes on the leader that is elected while `old` is cut off.
    pub async fn propose_without(&self, old: NodeId, command: &Command) -> Committed {
        let committed = async {
            loop {
                let leader = self.leader_among(|id| id != old).await;
                match leader.replica.propose(command, deadline()).await {
                    Ok(committed) => return committed,
                    Err(error) => assert!(!matches!(error, ProposeError::Unknown(_)), "{error}"),
                }
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(PATIENCE, committed).await.expect("the command is committed")
    }

    pub async fn put(&self, key: &str, value: &str) -> Committed {
        self.propose(&put(key, value)).await
    }

    /// Lets `time` pass, and has the nodes do meanwhile what they do at intervals: they tend their
    /// replicas and share heartbeats.
    pub async fn pass(&self, time: Duration) {
        const STEP: Duration = Duration::from_millis(50);
        for step in 0..time.as_millis() / STEP.as_millis() {
            if step % 2 == 0 {
                self.nodes.values().for_each(|node| node.replica.periodic_check());
            }
            if step % 5 == 0 {
                self.nodes.values().for_each(|node| self.share_heartbeats(node));
            }
            sleep(STEP).await;
        }
    }

    fn share_heartbeats(&self, node: &Node) {
        let sent_at = self.clocks.get(&node.id()).unwrap_or(&self.clock).monotonic();
        for (to, shared) in node.replica.shared_heartbeats() {
            let request = SharedHeartbeat { ranges: vec![shared] };
            let asked =
                End::of(&self.net, node.id(), self.clock.clone()).shared_heartbeat(to, request);
            let replica = node.replica.clone();
            spawn(async move {
                if let Ok(answer) = asked.await {
                    let is_accepted = answer.refused_range_ids.is_empty();
                    replica.note_shared_heartbeat(shared, sent_at, is_accepted);
                }
            });
        }
    }

    /// Waits until every node has applied as much as the most advanced one.
    pub async fn settle(&self) {
        let index = |node: &Node| node.replica.reader().point().index;
        let target = self.nodes.values().map(index).max().expect("there is a node");
        let settled = async {
            while self.nodes.values().any(|node| index(node) < target) {
                sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(PATIENCE, settled).await.expect("all replicas catch up");
    }
}

/// Makes elections so late that, for seconds, only a request to take over changes the leader.
pub fn elect_late(options: &mut ReplicaOptions) {
    options.timings.election_min = Duration::from_secs(5);
    options.timings.election_max = Duration::from_secs(6);
}

/// Returns the command that configures the range.
pub fn configure() -> Command {
    let span = Span::ALL;
    let config = Configure::new(RANGE, KeyspaceId(1), span, RangeEpoch(1), History::Manual);
    Command::single(config)
}

pub fn deadline() -> Deadline {
    Deadline::after(Duration::from_secs(5))
}

pub fn put(key: &str, value: &str) -> Command {
    Command::single(put_operation(key, value))
}

pub fn put_operation(key: &str, value: &str) -> Operation {
    let (key, value) = (Bytes::copy_from_slice(key.as_bytes()), value.as_bytes().to_vec().into());
    Operation::Put(Put { key, value, ..Put::default() })
}

/// Reads `key` through `node` at `level`.
pub async fn read(node: &Node, key: &str, level: ReadLevel) -> Result<Option<Bytes>, ReadError> {
    node.replica.read(&ReadRequest::new(level, deadline())).await?;
    Ok(node.peek(key))
}

/// Stops the tasks of a node; its disk is not changed.
pub async fn halt(node: &Node) {
    node.replica.stop().await;
    if let Some(child) = node.family.child() {
        child.stop().await;
    }
    node.stop.notify_waiters();
    node.stop.notify_one();
}

/// Creates the node's directory durably; journal and engine sync their own directories.
fn make_home(disk: &SimDisk) -> std::io::Result<()> {
    disk.create_dir_all(Path::new("/node"))?;
    disk.sync_dir(Path::new("/"))
}

/// Opens journal, engine and replica on `disk`.
pub async fn open_node(
    (options, force): (ReplicaOptions, Option<ForcedRecovery>),
    disk: SimDisk,
    segment_bytes: u64,
    clock: Arc<VirtualClock>,
    entropy: Arc<SimEntropy>,
    peers: Arc<End>,
    apply_pools: ApplyPools,
) -> holdfast_replica::Result<Node> {
    make_home(&disk).map_err(|_| holdfast_replica::Error::Stopped("no home".into()))?;
    let fatal = Arc::new(AtomicBool::new(false));
    let group = GroupId { range: options.range, replica: options.replica };
    let any_disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let path = Path::new("/node/journal");
    let options_of_journal = journal_options(segment_bytes);
    let opened =
        Journal::open(any_disk.clone(), entropy.clone(), clock.clone(), path, options_of_journal);
    let (journal, writer, recovery) = opened.map_err(holdfast_replica::Error::Journal)?;
    assert_eq!(recovery.retired, [], "a power failure damages no group");
    let (stop, hang) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let until = [stop.clone(), hang.clone()];
    let (journal_stalls, engine_stalls) = (watch::Sender::new(false), watch::Sender::new(false));
    let stalls = journal_stalls.subscribe();
    spawn(write_journal(journal.clone(), writer, until, stalls, peers.sync_time()));
    if !journal.groups().contains(&group) {
        let created = journal.create_group(group, Bytes::new(), Box::new(drop));
        created.map_err(holdfast_replica::Error::Journal)?;
    }
    let engine = open_engine(&any_disk, &entropy, &options.dir, &journal)?;
    spawn(run_jobs(engine.clone(), stop.clone(), engine_stalls.subscribe()));
    let (ended, family) = (fatal.clone(), Arc::new(Family::of(&journal, options.node)));
    let deps = Deps {
        journal: journal.clone(),
        append_batcher: AppendBatcher::on(&journal, [Handle::current()]).remove(0),
        awake_ranges: AwakeRanges::new(peers.awake_ranges()),
        read_confirmer: ReadConfirmer::on(&Handle::current(), peers.clone(), clock.clone()),
        engine: engine.clone(),
        peers,
        split_host: family.clone(),
        clock,
        entropy,
        disk: any_disk,
        reactor: Handle::current(),
        pool: Pool::inline(),
        transfer_pool: Pool::inline(),
        apply_pools,
        admission: Admission::new("too many bytes are in flight on the node", 64 << 20),
        watch_history: WatchHistory::new(8 << 20),
        engine_work: Arc::new(|| {}),
        bad_sector: Arc::new(|reason: &str| panic!("bad sector: {reason}")),
        fatal: FatalHook::new(move |_| ended.store(true, Ordering::Release)),
    };
    let replica = match force {
        Some(force) => Replica::open_forced(options, deps.clone(), force).await?,
        None => Replica::open(options, deps.clone()).await?,
    };
    Ok(Node {
        replica,
        engine,
        journal,
        deps,
        family,
        disk,
        fatal,
        stop,
        hang,
        journal_stalls,
        engine_stalls,
    })
}

fn open_engine(
    disk: &Arc<dyn Disk>,
    entropy: &Arc<SimEntropy>,
    dir: &Path,
    journal: &Arc<Journal>,
) -> holdfast_replica::Result<Arc<Engine>> {
    let journal = journal.clone();
    // No cache: tables are read from the disk, where they may be damaged.
    let shared = Shared::new(SharedOptions { cache_bytes: 0, ..SharedOptions::default() });
    let engine = Engine::open(
        disk.clone(),
        entropy.clone(),
        dir,
        Arc::new(shared.unwrap()),
        Arc::new(move || journal.durable()),
        EngineOptions { memtable_bytes: 64 << 10, ..EngineOptions::default() },
    );
    engine.map(Arc::new).map_err(holdfast_replica::Error::Engine)
}

/// The journal's writer as a task.
async fn write_journal(
    journal: Arc<Journal>,
    mut writer: Writer,
    until: [Arc<Notify>; 2],
    mut stalls: watch::Receiver<bool>,
    sync_time: impl Fn() -> Duration,
) {
    let [stop, hang] = until;
    let work = Arc::new(Notify::new());
    let ring = work.clone();
    journal.set_wake(move || ring.notify_one());
    while goes_on(&mut stalls).await {
        let Ok(mut step) = writer.half_step() else { return };
        if step == Step::Unsynced {
            if !sync_time().is_zero() {
                sleep(sync_time()).await;
            }
            let Ok(synced) = writer.half_step() else { return };
            step = synced;
        }
        if let Step::Idle { next } = step {
            let next = next.unwrap_or(Duration::from_secs(3_600)).max(Duration::from_millis(1));
            tokio::select! {
                () = work.notified() => {}
                () = sleep(next) => {}
                () = hang.notified() => return,
                () = stop.notified() => {
                    stop.notify_one();
                    return;
                }
            }
        } else {
            // A sync takes a moment, in which the next batch collects.
            sleep(Duration::from_micros(500)).await;
        }
    }
}

/// Waits while `stalls` is true; returns false once the node is gone.
async fn goes_on(stalls: &mut watch::Receiver<bool>) -> bool {
    stalls.wait_for(|stalls| !stalls).await.is_ok()
}

/// The engine's jobs as a task.
async fn run_jobs(engine: Arc<Engine>, stop: Arc<Notify>, mut stalls: watch::Receiver<bool>) {
    while goes_on(&mut stalls).await {
        while let Some(job) = engine.next_job() {
            if job.run().is_err() {
                return;
            }
        }
        tokio::select! {
            () = sleep(Duration::from_millis(20)) => {}
            () = stop.notified() => {
                stop.notify_one();
                return;
            }
        }
    }
}

/// Returns the error of a refused proposal.
pub fn refusal(result: Result<Committed, ProposeError>) -> ProposeError {
    result.expect_err("the command is refused")
}
