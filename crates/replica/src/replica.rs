//! The handle of one replica: the interface of a Raft group for its node and the API above.

use std::collections::BTreeMap;
use std::future::Future;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_env::lock::Mutex;
use holdfast_env::{Clock, Entropy};
use holdfast_journal::{GroupId, Journal, LogPosition};
use holdfast_kv::{Command, Reader, StateMachine};
use holdfast_lsm::Engine;
use holdfast_model::{NodeId, RangeId, ReplicaId};
use holdfast_runtime::{BoxFuture, Deadline, Handle, Pool, Stop, Tasks, apart, spawn_on, timeout};
use holdfast_watch::{
    Hub, LockWaiter, ReplicaHistory, WatchError, WatchFilter, WatchHistory, WatchLimits,
    WatchStream,
};
use openraft::async_runtime::WatchReceiver;
use tokio::sync::{mpsc, watch};

use crate::admission::Admission;
use crate::deps::Deps;
use crate::elections;
use crate::error::{Error, ProposeError, Result};
use crate::health::{Failure, Health};
use crate::keeper;
use crate::leadership::{LeaderInfo, Leadership, Role};
use crate::membership::votes;
use crate::options::ReplicaOptions;
use crate::proposer::{Committed, Growth, NoGrowth, Packer, Proposer};
use crate::raft::answers::Answers;
use crate::raft::log_store::{self, LogStore};
use crate::raft::machine::{self, Machine, Progress, SharedMachine};
use crate::raft::network::{Factory, Holds, NetworkShared};
use crate::raft::restored::Restored;
use crate::raft::runtime::{self, Context};
use crate::raft::staging::StagingArea;
use crate::raft::tail::Tail;
use crate::raft::transfers::Transfers;
use crate::raft::waiting::Waiting;
use crate::raft::{Group, codec};
use crate::reads::{Assurance, FollowerReads, Proofs, RoundTask, Rounds};
use crate::renewals::{self, Renewals, Renewing};
use crate::sleep::Sleep;
use crate::standstill::Standstill;

/// Longest wait for the tasks of a stopping replica, and for its core.
const STOP_PATIENCE: Duration = Duration::from_secs(5);

/// One copy of a range. Clones are the same replica.
#[derive(Clone)]
pub struct Replica {
    pub(crate) inner: Arc<Inner>,
}

/// State shared by the handle and the tasks of a replica.
pub(crate) struct Inner {
    pub(crate) options: ReplicaOptions,
    pub(crate) group: GroupId,
    pub(crate) journal: Arc<Journal>,
    pub(crate) engine: Arc<Engine>,
    pub(crate) admission: Arc<Admission>,
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) entropy: Arc<dyn Entropy>,
    pub(crate) staging: Arc<StagingArea>,
    pub(crate) pool: Pool,
    reactor: Handle,
    tasks: Tasks,
    pub(crate) context: Arc<Context>,
    pub(crate) raft: Group,
    pub(crate) state: SharedMachine,
    pub(crate) reader: Reader,
    pub(crate) progress: Arc<Progress>,
    pub(crate) leadership: Arc<Leadership>,
    pub(crate) health: Arc<Health>,
    pub(crate) waiting: Arc<Waiting>,
    pub(crate) standstill: Standstill,
    /// Whether openraft's core has ended.
    has_ended: Arc<AtomicBool>,
    pub(crate) network: Arc<NetworkShared>,
    pub(crate) proposer: Proposer,
    pub(crate) rounds: Rounds,
    pub(crate) lease_rounds: Rounds,
    pub(crate) proofs: Arc<Proofs>,
    pub(crate) follower_reads: FollowerReads,
    pub(crate) renewals: Renewals,
    /// Time of the leader's last message, monotonic nanoseconds.
    pub(crate) heard_at_nanos: AtomicU64,
    /// Time at which the replica was opened, monotonic.
    pub(crate) opened_at: Duration,
    pub(crate) boot_delay_over: AtomicBool,
    pub(crate) may_have_granted_lease: bool,
    /// Nodes whose connection is lost. A lock, since other threads report them.
    pub(crate) lost: Mutex<elections::Losses>,
    pub(crate) sleep: Arc<Sleep>,
    /// Whether the range had a leader when `tend` was last called.
    led: watch::Sender<bool>,
}

/// The receiving ends of the callers' queues, for the tasks.
struct Queues {
    proposals: mpsc::Receiver<Box<crate::proposer::Proposal>>,
    rounds: mpsc::Receiver<crate::reads::Answer>,
    lease_rounds: mpsc::Receiver<crate::reads::Answer>,
    renewals: mpsc::Receiver<Box<Renewing>>,
}

impl Replica {
    /// Opens a replica whose group exists in the journal and whose engine is open, and starts it.
    ///
    /// It resumes the log where the engine's durable state ends, and is passive until it hears
    /// from a leader or may campaign. All its tasks run on `deps.reactor`; this may be called
    /// anywhere.
    ///
    /// # Errors
    /// [`Error::Option`]; [`Error::Machine`], [`Error::Corrupt`]: the replica must be replaced;
    /// [`Error::Stopped`] if openraft refuses the stored state.
    pub fn open(options: ReplicaOptions, deps: Deps) -> BoxFuture<'static, Result<Self>> {
        Box::pin(Self::open_unboxed(options, deps))
    }

    async fn open_unboxed(options: ReplicaOptions, deps: Deps) -> Result<Self> {
        options.validate()?;
        let reactor = deps.reactor.clone();
        let clock = deps.clock.clone();
        let entropy = deps.entropy.clone();
        let context = Arc::new(Context { clock, entropy });
        let opening = open_here(options, deps, context.clone());
        let opened = spawn_on(&reactor, runtime::scope(context, opening)).await;
        opened.map_err(|error| Error::Stopped(format!("while opening: {error}")))?
    }

    /// Founds the group: its first members are `voters`. To be called on one of them only; does
    /// nothing if the group already has members. The result is not durable when this returns: call
    /// it again after every start until the group has a leader.
    ///
    /// # Errors
    /// [`Error::Membership`] if this replica is not among the voters, [`Error::Stopped`].
    pub fn initialize(&self, voters: BTreeMap<ReplicaId, NodeId>) -> BoxFuture<'_, Result<()>> {
        Box::pin(self.initialize_unboxed(voters))
    }

    async fn initialize_unboxed(&self, voters: BTreeMap<ReplicaId, NodeId>) -> Result<()> {
        crate::membership::initialize(&self.inner, voters).await
    }

    /// Proposes a command and waits until it is committed and applied here.
    ///
    /// Commands that wait together share one entry. Validate the command before (`kv::validate`).
    ///
    /// # Errors
    /// All but [`ProposeError::Unknown`] mean that nothing was appended: the command may be sent
    /// elsewhere. After `Unknown` only a session can find out the outcome.
    pub fn propose<'a>(
        &'a self,
        command: &'a Command,
        deadline: Deadline,
    ) -> BoxFuture<'a, std::result::Result<Committed, ProposeError>> {
        Box::pin(self.propose_unboxed(command, deadline))
    }

    async fn propose_unboxed(
        &self,
        command: &Command,
        deadline: Deadline,
    ) -> std::result::Result<Committed, ProposeError> {
        if !self.inner.health.is_good() {
            return Err(ProposeError::Stopped);
        }
        self.inner.proposer.submit(command, deadline).await
    }

    /// Begins a watch on this replica's applied state.
    ///
    /// # Errors
    /// [`WatchError::Compacted`] if `filter.from` is compacted,
    /// [`WatchError::TooMany`], [`WatchError::Stopped`].
    pub fn watch(&self, filter: WatchFilter) -> std::result::Result<WatchStream, WatchError> {
        let inner = &self.inner;
        inner.progress.hub.watch(inner.reader.clone(), inner.pool.clone(), filter)
    }

    /// Waits for lock `name` to be granted to `owner`. Must be called before the lock is requested,
    /// so that no grant is missed. `None` if too many callers wait.
    pub fn wait_for_grant(&self, name: Bytes, owner: Bytes) -> Option<LockWaiter> {
        self.inner.progress.hub.wait_for_grant(name, owner)
    }

    /// The applied state as it is, for reads whose freshness was ensured by other means.
    pub fn reader(&self) -> &Reader {
        &self.inner.reader
    }

    /// The options the replica was opened with.
    pub fn options(&self) -> &ReplicaOptions {
        &self.inner.options
    }

    /// Returns the leader, as far as this replica knows.
    pub fn leader(&self) -> LeaderInfo {
        self.inner.leadership.info()
    }

    /// Whether this replica leads, as far as it knows. Cost: one atomic load.
    pub fn is_leader(&self) -> bool {
        self.inner.leadership.is_leader()
    }

    /// Follows [`Replica::is_led`], as of the last call of [`Replica::tend`]; also false while the
    /// replica is [stalled](crate::ReplicationState::Stalled) or
    /// [distrusted](Replica::is_distrusted). If a leader was known when the replica was opened, it
    /// counts as heard from at that moment.
    pub fn led_watch(&self) -> watch::Receiver<bool> {
        self.inner.led.subscribe()
    }

    /// Hands leadership to the voter on `to`, or to the most up-to-date one. Returns the new
    /// leader.
    ///
    /// # Errors
    /// [`Error::NotLeader`]; [`Error::Membership`] if no other voter can take it;
    /// [`Error::Timeout`]: no voter took it; [`Error::Unconfirmed`]: one may have.
    pub fn transfer_leader(&self, to: Option<NodeId>) -> BoxFuture<'_, Result<ReplicaId>> {
        Box::pin(self.transfer_leader_unboxed(to))
    }

    async fn transfer_leader_unboxed(&self, to: Option<NodeId>) -> Result<ReplicaId> {
        let context = self.inner.context.clone();
        runtime::scope(context, elections::transfer(&self.inner, to)).await
    }

    /// Refuses (or admits again) commands that make the range grow, because most of its replicas
    /// have no room. Commands that free space are still accepted.
    pub fn refuse_growth(&self, refuse: bool) {
        self.inner.proposer.refuse_growth(refuse);
    }

    /// Whether commands that make the range grow are refused here because there is no room.
    pub fn refuses_growth(&self) -> bool {
        self.inner.proposer.refuses_growth()
    }

    /// Returns the reason why this replica ended, if it was not asked to.
    pub fn failure(&self) -> Option<Failure> {
        self.inner.health.failure()
    }

    /// Retires the replica, because another component found that some of its data is not what was
    /// written: it never takes part in anything again.
    pub fn report_damage(&self, reason: &str) {
        self.inner.health.retire(reason.to_owned());
    }

    /// Stops the replica: hands leadership over first, then ends all tasks.
    ///
    /// Waiting commands are answered with `Stopped` if they were not proposed, with
    /// `Unknown` otherwise.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.shutdown_unboxed())
    }

    async fn shutdown_unboxed(&self) {
        let inner = &self.inner;
        if inner.leadership.is_leader()
            && let Err(error) = self.transfer_leader(None).await
        {
            tracing::info!(range = %inner.options.range, %error, "cannot hand over leadership");
        }
        self.stop().await;
    }

    /// Whether all work of a stopped replica has ended. A core that waits for a disk ends only when
    /// the disk answers: until then it may still write to journal and engine.
    pub fn has_ended(&self) -> bool {
        self.inner.has_ended.load(Ordering::Acquire)
    }

    /// Stops the replica at once, like a crash of the process. Returns after some seconds at the
    /// latest; see [`Replica::has_ended`].
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.stop_unboxed())
    }

    async fn stop_unboxed(&self) {
        let inner = &self.inner;
        inner.health.stopping();
        inner.progress.hub.stop();
        inner.tasks.ask_to_stop();
        if timeout(STOP_PATIENCE, inner.end_raft()).await.is_err() {
            let range = inner.options.range;
            tracing::warn!(%range, "the disk does not answer; the replica stops once it does");
        }
        if let Err(error) = inner.tasks.stop(STOP_PATIENCE).await {
            tracing::warn!(range = %inner.options.range, %error, "replica did not stop in time");
        }
    }

    /// Reports that the connection to `node` is lost, or that three of its heartbeats are missing:
    /// if it hosts the leader, the voters campaign as soon as their leases have run out.
    pub fn peer_lost(&self, node: NodeId) {
        // If the leader sleeps, the first tick would make this replica campaign, whichever node is
        // lost.
        if !self.inner.sleep.is_leader_calm() {
            self.unpark();
        }
        let loss = self.inner.lost.lock().begin(node);
        if let Some(loss) = loss {
            let inner = self.inner.clone();
            self.inner.spawn(elections::campaign_quickly(inner, node, loss));
        }
    }

    /// Reports that `node` is connected again.
    pub fn peer_back(&self, node: NodeId) {
        self.inner.lost.lock().end(node);
    }

    /// Whether the range sleeps, as far as this replica knows.
    pub fn is_calm(&self) -> bool {
        self.inner.sleep.is_calm()
    }

    /// Parks or wakes the ticker of this replica; the node calls this for every replica
    /// every tenth of a second, or some tenths if the range sleeps.
    ///
    /// A follower that heard from its own group's leader a moment ago needs no ticks, because
    /// nothing is due. Without a known leader it is never parked, except while its core waits for
    /// the log and would not process them. A leader is parked only while it sleeps.
    pub fn tend(&self) {
        let info = self.inner.leadership.info();
        let is_heard = self.hears_leader(info.role);
        self.inner.leadership.note_heard(is_heard);
        let is_stalled = self.is_stalled(info.role);
        self.inner.leadership.note_stalled(is_stalled);
        let is_led = info.leader.is_some() && is_heard && !is_stalled && !self.is_distrusted();
        self.inner.led.send_if_modified(|known| std::mem::replace(known, is_led) != is_led);
        let is_quiet = info.role == Role::Follower && info.leader.is_some();
        let fresh = self.inner.unheard_for() < self.inner.sleep.silence_max();
        match self.inner.waiting.is_long() || is_quiet && fresh && self.inner.may_campaign() {
            true => self.park(),
            false => self.unpark(),
        }
    }

    /// Stops the ticks of a follower; it then never campaigns by itself.
    pub fn park(&self) {
        self.inner.sleep.park();
    }

    /// Resumes the ticks, unless this replica leads and sleeps.
    pub fn unpark(&self) {
        self.inner.sleep.unpark();
    }
}

/// Opens the replica on the reactor, in its context.
async fn open_here(options: ReplicaOptions, deps: Deps, context: Arc<Context>) -> Result<Replica> {
    let (config, state) = (options.to_raft()?, open_state(&deps).await?);
    let reader = state.reader();
    let group = GroupId { range: options.range, replica: options.replica };
    close_gap(&deps.journal, group, state.applied().position)?;
    let may_have_granted_lease =
        deps.journal.vote(group).is_some() && !defect!(VOTER_FORGETS_LEASE);
    let health = new_health(group, &deps, &reader);
    let leadership = new_leadership(&options, &deps, &state, &health);
    let progress = new_progress(&options, deps.watch_history.clone(), &reader, &leadership);
    let network = new_network(&options, &deps, &health, &leadership);
    let staging = new_staging(&options, &deps);
    let waiting = Waiting::new(deps.clock.clone());
    let log = new_log(group, &deps, &health, (&network.tail, &waiting));
    let machine = new_machine(state, &deps, &progress, &health);
    let state = machine.state.clone();
    let factory = Factory(network.clone());
    let built = apart(pin!(Group::build(options.replica, config, factory, log, machine))).await;
    let raft = built.map_err(|fatal| Error::Stopped(fatal.to_string()))?;
    let (rounds, waiting_rounds) = Rounds::new();
    let (lease_rounds, waiting_lease_rounds) = Rounds::new();
    let (renewals, waiting_renewals) = Renewals::new();
    let (proposer, proposals) = new_proposer(&options, &deps, &leadership, &reader);
    let queues = Queues {
        proposals,
        rounds: waiting_rounds,
        lease_rounds: waiting_lease_rounds,
        renewals: waiting_renewals,
    };
    let inner = Arc::new(Inner {
        group,
        sleep: Sleep::new(&raft, &network, &deps.clock, &options.timings),
        journal: deps.journal,
        engine: deps.engine,
        admission: deps.admission,
        opened_at: deps.clock.monotonic(),
        clock: deps.clock,
        entropy: deps.entropy,
        staging,
        pool: deps.pool,
        reactor: deps.reactor,
        tasks: Tasks::new(),
        context,
        raft,
        state,
        reader,
        progress,
        leadership,
        health,
        waiting,
        standstill: Standstill::default(),
        has_ended: Arc::default(),
        network,
        proposer,
        rounds,
        lease_rounds,
        proofs: Arc::default(),
        follower_reads: FollowerReads::default(),
        renewals,
        heard_at_nanos: AtomicU64::new(0),
        boot_delay_over: AtomicBool::new(false),
        may_have_granted_lease,
        lost: Mutex::default(),
        led: watch::Sender::new(true),
        options,
    });
    inner.raft.run();
    inner.start(queues);
    Ok(Replica { inner })
}

fn new_log(
    group: GroupId,
    deps: &Deps,
    health: &Arc<Health>,
    (tail, waiting): (&Arc<Tail>, &Arc<Waiting>),
) -> LogStore {
    LogStore {
        journal: deps.journal.clone(),
        group,
        tail: tail.clone(),
        health: health.clone(),
        waiting: waiting.clone(),
        landing: deps.landing.clone(),
        reads: deps.apply_pools.reads.clone(),
    }
}

fn new_leadership(
    options: &ReplicaOptions,
    deps: &Deps,
    state: &StateMachine,
    health: &Arc<Health>,
) -> Arc<Leadership> {
    let group = GroupId { range: options.range, replica: options.replica };
    let peers = deps.peers.clone();
    let wall = Box::new(move || peers.agreed_wall());
    let clock = deps.clock.clone();
    let timings = options.timings.clone();
    let journal = deps.journal.clone();
    let health = health.clone();
    let last_stamp = Box::new(move || log_store::last_stamp(&journal, group, &health));
    let leadership = Leadership::new(clock, options.node, timings, wall, last_stamp);
    // If it cannot be decoded, openraft refuses it as well.
    let applied = machine::membership_of(&state.applied()).unwrap_or_default();
    leadership.note_voter(votes(&applied, options.replica) == Some(true));
    Arc::new(leadership)
}

/// Creates the health of a replica; errors met by readers of its state are reported to it.
fn new_health(group: GroupId, deps: &Deps, reader: &Reader) -> Arc<Health> {
    let health =
        Health::new(group, deps.journal.clone(), deps.fatal.clone(), deps.bad_sector.clone());
    let judge = health.clone();
    reader.on_damage(move |error| judge.judge(error));
    health
}

/// Has the log begin behind what is applied, if it ends before that: after a crash between the
/// installation of a snapshot and the purge of the log that it replaces. openraft does so itself
/// unless the rest of the log is of a later term than the snapshot.
fn close_gap(
    journal: &Journal,
    group: GroupId,
    applied: Option<holdfast_kv::LogPosition>,
) -> Result<()> {
    let applied = applied.map(|position| codec::to_journal(&codec::from_kv(position)));
    let missing = || missing_purge(journal.log_state(group).last, applied);
    let Some(upto) = missing() else { return Ok(()) };
    journal.purge(group, upto).map_err(|e| Error::Stopped(e.to_string()))?;
    assert!(missing().is_none(), "what is applied never runs ahead of the log");
    Ok(())
}

/// Returns the position up to which a log that ends at `last` still has to be purged.
fn missing_purge(last: Option<LogPosition>, applied: Option<LogPosition>) -> Option<LogPosition> {
    applied.filter(|applied| last.is_some_and(|last| last.index < applied.index))
}

/// Reads the state machine's state, on a thread that may wait for the disk.
async fn open_state(deps: &Deps) -> Result<StateMachine> {
    let engine = deps.engine.clone();
    let opened = deps.pool.run(move || StateMachine::open(engine)).await;
    opened.map_err(|error| Error::Stopped(error.to_string()))?.map_err(Error::Machine)
}

fn new_progress(
    options: &ReplicaOptions,
    history: Arc<WatchHistory>,
    reader: &Reader,
    leadership: &Arc<Leadership>,
) -> Arc<Progress> {
    let is_tiny = holdfast_env::buggify::is_chosen(holdfast_env::buggify::Variant::TinyWatchBuffer);
    let limits = WatchLimits {
        watches_max: options.watches_max,
        buffer_bytes_max: if is_tiny { 0 } else { options.watch_buffer_bytes },
        total_bytes_max: options.watch_total_bytes,
    };
    let hub = Hub::new(limits, ReplicaHistory::new(history), reader.point());
    let progress = Progress::new(hub, leadership.clone());
    progress.reset(reader);
    Arc::new(progress)
}

fn new_staging(options: &ReplicaOptions, deps: &Deps) -> Arc<StagingArea> {
    let disk = deps.disk.clone();
    let pool = deps.transfer_pool.clone();
    let clock = deps.clock.clone();
    StagingArea::new(disk, pool, clock, options.dir.clone())
}

fn new_machine(
    state: StateMachine,
    deps: &Deps,
    progress: &Arc<Progress>,
    health: &Arc<Health>,
) -> Machine {
    Machine {
        reader: state.reader(),
        state: SharedMachine::new(state),
        engine: deps.engine.clone(),
        journal: deps.journal.clone(),
        pool: deps.pool.clone(),
        apply_pools: deps.apply_pools.clone(),
        progress: progress.clone(),
        engine_work: deps.engine_work.clone(),
        health: health.clone(),
    }
}

fn new_network(
    options: &ReplicaOptions,
    deps: &Deps,
    health: &Arc<Health>,
    leadership: &Arc<Leadership>,
) -> Arc<NetworkShared> {
    let group = GroupId { range: options.range, replica: options.replica };
    let last = deps.journal.log_state(group).last;
    let clock = leadership.clone();
    Arc::new(NetworkShared {
        peers: deps.peers.clone(),
        cluster: options.cluster,
        range: options.range,
        node: options.node,
        replica: options.replica,
        journal: deps.journal.clone(),
        engine: deps.engine.clone(),
        session_idle_max: options.timings.session_idle_max,
        rounds: Default::default(),
        probed: Default::default(),
        holds: Holds::default(),
        restored: Restored::default(),
        transfers: Transfers::new(deps.clock.clone()),
        health: health.clone(),
        tail: Tail::new(last.map_or(0, |position| position.index)),
        time: Arc::new(move || clock.leader_time_ms()),
        leadership: leadership.clone(),
        answers: Answers::new(deps.clock.clone(), options.timings.election_max, leadership.clone()),
    })
}

fn new_proposer(
    options: &ReplicaOptions,
    deps: &Deps,
    leadership: &Arc<Leadership>,
    reader: &Reader,
) -> (Proposer, mpsc::Receiver<Box<crate::proposer::Proposal>>) {
    let range_budget = Admission::new("bytes under way in the range", options.in_flight_bytes_max);
    let node_budget = deps.admission.clone();
    let journal = deps.journal.clone();
    let engine = deps.engine.clone();
    let range = range_budget.clone();
    let node = node_budget.clone();
    let look = move || {
        if range.refuses_growth() || node.refuses_growth() {
            return Err(NoGrowth::Full);
        }
        match journal.accepts_writes() {
            true => Ok(engine.overload_milli()),
            false if journal.is_out_of_space() => Err(NoGrowth::Full),
            false => Err(NoGrowth::Unwritten),
        }
    };
    let is_system = options.range == RangeId(0);
    let growth = if is_system { Growth::of_system() } else { Growth::new(look) };
    let reading = (reader.clone(), deps.apply_pools.reads.clone());
    Proposer::new(leadership.clone(), range_budget, node_budget, growth, reading)
}

impl Inner {
    /// Runs `future` on the replica's reactor, with its clock, until the replica stops.
    pub(crate) fn spawn(&self, future: impl Future<Output = ()> + Send + 'static) {
        let future = runtime::scope(self.context.clone(), future);
        self.tasks.spawn_until_stop_on(&self.reactor, future);
    }

    /// Returns the signal for work that runs in tasks of others, and must end with the replica.
    pub(crate) fn stop_signal(&self) -> Stop {
        self.tasks.stop_signal()
    }

    /// Ends openraft's core; it has ended when this returns, whatever the result.
    ///
    /// Runs in a task that is never cancelled: openraft 0.10 panics in every call that is still
    /// under way if the first caller that waits for the end of its core stops waiting.
    pub(crate) async fn end_raft(&self) {
        let raft = self.raft.clone();
        let has_ended = self.has_ended.clone();
        let end = async move {
            let _ = raft.shutdown().await;
            has_ended.store(true, Ordering::Release);
        };
        let _ = self.tasks.spawn_on(&self.reactor, runtime::scope(self.context.clone(), end)).await;
    }

    fn start(self: &Arc<Self>, queues: Queues) {
        self.spawn(elections::follow(self.clone()));
        self.spawn(keeper::end_on_failure(self.clone()));
        self.spawn(elections::begin_campaigning(self.clone()));
        let lease = self.options.timings.election_max;
        let raft = self.raft.clone();
        let clock = self.clock.clone();
        let journal = self.journal.clone();
        let sleep = self.sleep.clone();
        let packer =
            Packer::new(queues.proposals, raft, &self.proposer, lease, clock, journal, sleep);
        self.spawn(packer.run());
        let lease = Assurance::Lease(self.options.timings.lease_ack_age_max());
        self.spawn_rounds(queues.rounds, Assurance::Quorum);
        self.spawn_rounds(queues.lease_rounds, lease);
        self.spawn(renewals::collect(self.clone(), queues.renewals));
        self.spawn(keeper::expire(self.clone()));
        self.spawn(keeper::compact(self.clone()));
        self.spawn(keeper::purge(self.clone()));
        self.spawn(keeper::probe(self.clone()));
    }

    fn spawn_rounds(&self, waiting: mpsc::Receiver<crate::reads::Answer>, assurance: Assurance) {
        let rounds = Arc::new(RoundTask {
            waiting: tokio::sync::Mutex::new(waiting),
            assurance,
            raft: self.raft.clone(),
            leadership: self.leadership.clone(),
            progress: self.progress.clone(),
            network: self.network.clone(),
            proofs: self.proofs.clone(),
            clock: self.clock.clone(),
            timings: self.options.timings.clone(),
            sleep: self.sleep.clone(),
            unapplied: self.proposer.unapplied.clone(),
        });
        for _ in 0..RoundTask::at_once() {
            self.spawn(rounds.clone().run());
        }
    }

    /// Whether the replica may vote and campaign: no lease granted before the start can
    /// still be valid.
    pub(crate) fn may_campaign(&self) -> bool {
        self.boot_delay_over.load(Ordering::Acquire)
    }

    /// Whether this replica is the only voter of its range.
    pub(crate) fn is_only_voter(&self) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let mut voters = metrics.membership_config.membership().voter_ids();
        voters.next() == Some(self.options.replica) && voters.next().is_none()
    }

    /// Whether `replica` votes or is a learner, by the last membership in the log.
    pub(crate) fn is_member(&self, replica: ReplicaId) -> bool {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        metrics.membership_config.membership().get_node(&replica).is_some()
    }

    /// Returns the rank of this replica among the voters that are not on `node`; `None`
    /// if it is not one.
    pub(crate) fn rank_without(&self, node: NodeId) -> Option<u32> {
        let metrics = self.raft.server_metrics();
        let metrics = metrics.borrow_watched();
        let membership = metrics.membership_config.membership();
        let elsewhere = |id: &ReplicaId| membership.get_node(id).is_some_and(|h| h.0 != node);
        let rank =
            membership.voter_ids().filter(elsewhere).position(|id| id == self.options.replica)?;
        u32::try_from(rank).ok()
    }

    /// Whether the connection to `node` is lost.
    pub(crate) fn is_lost(&self, node: NodeId) -> bool {
        self.lost.lock().of(node).is_some()
    }

    /// Returns the time since the last message of the leader.
    pub(crate) fn unheard_for(&self) -> Duration {
        let heard = Duration::from_nanos(self.heard_at_nanos.load(Ordering::Acquire));
        self.clock.monotonic().saturating_sub(heard)
    }

    /// Returns the lowest index that a follower with a claim on the log (at
    /// `retained_from` or later, or catching up after a snapshot) has matched; `u64::MAX`
    /// if no follower holds anything back.
    pub(crate) fn lowest_matched(&self, retained_from: u64) -> u64 {
        let metrics = self.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let replication = metrics.replication.iter().flatten();
        let matched = replication.map(|(id, matched)| (*id, matched.map_or(0, |m| m.index)));
        let matched: BTreeMap<ReplicaId, u64> = matched.collect();
        let restored = &self.network.restored;
        restored.look(self.clock.monotonic(), |follower| {
            let index = matched.get(&follower).copied()?;
            (index + 1 < retained_from && self.network.may_hold_log()).then_some(index)
        });
        let has_claim = |id, index| index + 1 >= retained_from || restored.contains(id);
        let claims = matched.into_iter().filter(|(id, index)| has_claim(*id, *index));
        claims.map(|(_, index)| index).min().unwrap_or(u64::MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the size of the future that `task` returns.
    fn bytes_of<A, F: Future>(_task: impl FnOnce(A) -> F) -> usize {
        size_of::<F>()
    }

    #[test]
    fn no_task_of_a_replica_without_work_takes_much_memory() {
        let tasks = [
            bytes_of(elections::follow),
            bytes_of(keeper::end_on_failure),
            bytes_of(Packer::run),
            bytes_of(RoundTask::run),
            bytes_of(|(inner, waiting)| renewals::collect(inner, waiting)),
            bytes_of(keeper::expire),
            bytes_of(keeper::compact),
            bytes_of(keeper::purge),
            bytes_of(keeper::probe),
        ];
        assert!(tasks.iter().all(|bytes| *bytes <= 1_000), "{tasks:?} bytes");
    }

    #[test]
    fn a_log_that_ends_before_what_is_applied_is_purged_whatever_its_last_term() {
        let at = |term, index| Some(LogPosition { term, leader: 1, index });
        assert_eq!(missing_purge(at(5, 108), at(4, 109)), at(4, 109));
        assert_eq!(missing_purge(at(3, 108), at(4, 109)), at(4, 109));
        assert_eq!(missing_purge(at(5, 110), at(4, 109)), None, "openraft judges what is there");
        assert_eq!(missing_purge(None, at(4, 109)), None);
        assert_eq!(missing_purge(at(5, 108), None), None);
    }
}
