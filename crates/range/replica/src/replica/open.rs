//! Opens a replica: recovers its state, builds its components and starts its tasks.
//!
//! The storage engine holds the applied state as of its last flush. The journal, the node's shared
//! log, holds the Raft log and the vote. openraft applies the entries between the two again.
//!
//! When a range (one shard) splits, the old one is the *parent*, and the new one the *child*. The
//! child is created empty, and is reopened once it has been *seeded* with the parent's data.
//!
//! `Deps` has the parts of the node that a replica uses, such as its engine, the journal, and its
//! *reactor*, the single-threaded runtime for its tasks. `Context` gives those tasks the node's
//! clock and randomness.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use holdfast_env::defect;
use holdfast_env::lock::Mutex;
use holdfast_journal::{GroupId, Journal, LogPosition};
use holdfast_kv::{Reader, StateMachine};
use holdfast_model::RangeId;
use holdfast_runtime::account::{SharedAccount, TaskClass};
use holdfast_runtime::{BoxFuture, Tasks, out_of_line, spawn_on};
use holdfast_watch::{Hub, ReplicaHistory, WatchHistory, WatchLimits};
use tokio::sync::{mpsc, watch};

use super::{Replica, ReplicaState};
use crate::admission::Admission;
use crate::apply_stall::ApplyStall;
use crate::confirmation::UnconfirmedReads;
use crate::deps::Deps;
use crate::error::{Error, Result};
use crate::force::{self, ForcedRecovery};
use crate::fork::ForkDetector;
use crate::health::Health;
use crate::leadership::Leadership;
use crate::membership::votes;
use crate::options::ReplicaOptions;
use crate::pace::PaceTracker;
use crate::probes::{self, FollowerReads};
use crate::proposer::{Backpressure, Packer, Proposer, WriteStall};
use crate::raft::acks::QuorumAcks;
use crate::raft::catch_ups::SnapshotCatchUps;
use crate::raft::disk_wait::DiskWait;
use crate::raft::log_store::{self, LogStore};
use crate::raft::machine::{self, ApplyProgress, Machine, SharedMachine};
use crate::raft::network::{NetworkFactory, NetworkShared, PurgeHolds};
use crate::raft::published::Published;
use crate::raft::runtime::{self, Context};
use crate::raft::staging::StagingArea;
use crate::raft::tail::LogTail;
use crate::raft::transfers::SnapshotTransfers;
use crate::raft::{RaftHandle, codec};
use crate::renewals::{self, RenewalRequest, Renewals};
use crate::rounds::{Confirmation, ReadRoundTask, ReadRounds};
use crate::sleep::Sleep;
use crate::split::child::{self, InheritedState};
use crate::split::holds::SplitHolds;
use crate::split::seed::{self, Seeder};
use crate::{background, elections};

/// The receiving ends of the callers' queues, for the tasks.
struct RequestQueues {
    /// Commands to append to the log.
    proposals: mpsc::Receiver<Box<crate::proposer::Proposal>>,
    /// Reads that wait for a *round*, in which a quorum confirms the leader.
    reads: mpsc::Receiver<crate::rounds::Responder>,
    /// Reads that may rely on the leader lease instead.
    lease_reads: mpsc::Receiver<crate::rounds::Responder>,
    /// Renewals of clients' leases (TTLs that several keys share).
    renewal_requests: mpsc::Receiver<Box<RenewalRequest>>,
}

impl Replica {
    /// Opens a replica whose group exists in the journal and whose engine is open, and starts it.
    ///
    /// It resumes the log where the engine's durable state ends, and is passive until it hears
    /// from a leader or may campaign. All its tasks run on the thread `deps.reactor`; this may be
    /// called anywhere.
    ///
    /// # Errors
    /// [`Error::Option`]; [`Error::Machine`], [`Error::Corrupt`]: the replica must be replaced;
    /// [`Error::Stopped`] if openraft refuses the stored state.
    pub fn open(options: ReplicaOptions, deps: Deps) -> BoxFuture<'static, Result<Self>> {
        Self::open_with(options, deps, None, None)
    }

    /// Opens the child of a split like [`Replica::open`], after [`StagedSeed::install`] has stopped
    /// it. It keeps its vote, and campaigns at once if its parent leads. `inherited_state` says
    /// whether that is the case, and has the parent's replicated clock, by which data expires.
    ///
    /// # Errors
    /// Those of [`Replica::open`].
    ///
    /// [`StagedSeed::install`]: crate::StagedSeed::install
    pub fn open_child(
        options: ReplicaOptions,
        deps: Deps,
        inherited_state: InheritedState,
    ) -> BoxFuture<'static, Result<Self>> {
        Self::open_with(options, deps, None, Some(inherited_state))
    }

    /// Opens a replica like [`Replica::open`], as the only member of its range, for disaster
    /// recovery. Its whole log and the commands that the recovery appends (`force`) are durable and
    /// applied when this returns.
    ///
    /// No other replica of the range may ever reach this one again, or commit anything.
    ///
    /// # Errors
    /// Those of [`Replica::open`]. [`Error::Journal`]: open it again, in either way.
    pub fn open_forced(
        options: ReplicaOptions,
        deps: Deps,
        force: ForcedRecovery,
    ) -> BoxFuture<'static, Result<Self>> {
        Self::open_with(options, deps, Some(force), None)
    }

    fn open_with(
        options: ReplicaOptions,
        deps: Deps,
        force: Option<ForcedRecovery>,
        inherited_state: Option<InheritedState>,
    ) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            options.validate()?;
            let reactor = deps.reactor.clone();
            let clock = deps.clock.clone();
            let entropy = deps.entropy.clone();
            let context = Arc::new(Context { clock, entropy, account: SharedAccount::default() });
            let within = context.clone();
            let opening = async move {
                let state = recover(&options, &deps, force).await?;
                let replica =
                    open_on_reactor(options, deps, state, within, inherited_state).await?;
                if inherited_state.is_some_and(|inherited_state| inherited_state.campaigns) {
                    replica.inner.spawn(child::campaign_after_seed(replica.inner.clone()));
                }
                Ok(replica)
            };
            let opened = spawn_on(&reactor, runtime::scope(context, opening)).await;
            opened.map_err(|error| Error::Stopped(format!("while opening: {error}")))?
        })
    }
}

/// Reads the applied state, and prepares the log for openraft. Also returns the replica's `Health`,
/// which handles its storage errors and records why it has stopped.
async fn recover(
    options: &ReplicaOptions,
    deps: &Deps,
    force: Option<ForcedRecovery>,
) -> Result<(StateMachine, Arc<Health>)> {
    let state = open_state(deps).await?;
    let group = GroupId { range: options.range, replica: options.replica };
    // Makes the log continue from the applied state if it ends before that, as after a snapshot.
    purge_to_applied(&deps.journal, group, state.applied().position)?;
    let health = new_health(group, deps, &state.reader());
    if let Some(force) = force {
        let applied = (state.applied().position, state.reader());
        force::append(force, (group, options.node), deps, applied, &health).await?;
    } else if deps.split_host.has_empty_child(group) {
        // The split must not be replayed yet, because its child may be opened later.
        let (journal, applied) = (deps.journal.clone(), state.applied().point.index.0);
        let deferred = deps.pool.run(move || seed::defer_split(&journal, group, applied)).await;
        let deferred = deferred.map_err(|error| Error::Stopped(error.to_string()))?;
        deferred.inspect_err(|error| health.handle_journal_error(error)).map_err(Error::Journal)?;
    }
    Ok((state, health))
}

/// Opens the replica on the reactor, in its context.
async fn open_on_reactor(
    options: ReplicaOptions,
    deps: Deps,
    (state, health): (StateMachine, Arc<Health>),
    context: Arc<Context>,
    inherited_state: Option<InheritedState>,
) -> Result<Replica> {
    let (config, reader) = (options.to_raft()?, state.reader());
    let group = GroupId { range: options.range, replica: options.replica };
    let may_have_granted_lease = may_have_granted_lease(&deps.journal, group, inherited_state);
    let leadership = new_leadership(&options, &deps, &state, &health, inherited_state);
    let progress = new_progress(&options, deps.watch_history.clone(), &reader, &leadership);
    let network = new_network(&options, &deps, &health, &leadership, &reader);
    let log = new_log(group, &deps, &network);
    let (tasks, factory) = (Tasks::new(), NetworkFactory(network.clone()));
    let machine = new_machine(state, (&options, &deps), &progress, &health, &tasks, &network.tail);
    let (state, is_open) = (machine.state.clone(), machine.seeder.is_open.clone());
    let built =
        out_of_line(pin!(RaftHandle::build(options.replica, config, factory, log, machine))).await;
    let raft = built.map_err(|fatal| Error::Stopped(fatal.to_string()))?;
    let (rounds, reads) = ReadRounds::new(reader.clone());
    let (lease_rounds, lease_reads) = ReadRounds::new(reader.clone());
    let (renewals, renewal_requests) = Renewals::new();
    let (proposer, proposals) = new_proposer(&options, &deps, &leadership, &reader, &network.tail);
    let inner = Arc::new(ReplicaState {
        group,
        sleep: Sleep::new(&raft, &network, &deps.clock, deps.awake_ranges.clone()),
        staging: new_staging(&options, &deps),
        journal: deps.journal,
        engine: deps.engine,
        engine_work: deps.engine_work,
        admission: deps.admission,
        opened_at: deps.clock.monotonic(),
        clock: deps.clock,
        entropy: deps.entropy,
        pool: deps.pool,
        reactor: deps.reactor,
        tasks,
        context,
        raft,
        state,
        reader,
        progress,
        leadership,
        health,
        disk_wait: network.disk_wait.clone(),
        apply_stall: ApplyStall::default(),
        commit_stall: ApplyStall::default(),
        has_ended: Arc::default(),
        network,
        proposer,
        unconfirmed: UnconfirmedReads::new(deps.read_confirmer),
        rounds,
        lease_rounds,
        proofs: Arc::default(),
        follower_reads: FollowerReads::default(),
        renewals,
        leader_contact_nanos: AtomicU64::new(0),
        leader_commit_index: AtomicU64::new(0),
        boot_delay_over: AtomicBool::new(false),
        may_have_granted_lease,
        seed_deadline: OnceLock::new(),
        lost: Mutex::default(),
        led: watch::Sender::new(true),
        options,
    });
    is_open.store(true, Ordering::Release);
    inner.start(RequestQueues { proposals, reads, lease_reads, renewal_requests });
    Ok(Replica { inner })
}

/// Whether a lease that the replica granted before it was opened may still be valid.
fn may_have_granted_lease(
    journal: &Journal,
    group: GroupId,
    inherited_state: Option<InheritedState>,
) -> bool {
    let is_possible =
        inherited_state.is_none_or(|inherited_state| inherited_state.may_have_granted_lease);
    // `defect!` is true only if a test enables a seeded bug, in which a restarted voter votes at
    // once.
    is_possible && journal.vote(group).is_some() && !defect!(VOTER_FORGETS_LEASE)
}

fn new_log(group: GroupId, deps: &Deps, network: &NetworkShared) -> LogStore {
    LogStore {
        journal: deps.journal.clone(),
        group,
        tail: network.tail.clone(),
        published: network.published.clone(),
        health: network.health.clone(),
        disk_wait: network.disk_wait.clone(),
        batcher: deps.append_batcher.clone(),
        reads: deps.apply_pools.reads.clone(),
        durable_vote: None,
    }
}

fn new_leadership(
    options: &ReplicaOptions,
    deps: &Deps,
    state: &StateMachine,
    health: &Arc<Health>,
    inherited_state: Option<InheritedState>,
) -> Arc<Leadership> {
    let group = GroupId { range: options.range, replica: options.replica };
    let peers = deps.peers.clone();
    let wall = Box::new(move || peers.agreed_wall());
    let clock = deps.clock.clone();
    let timings = options.timings.clone();
    let journal = deps.journal.clone();
    // If it cannot be decoded, openraft refuses it as well.
    let applied = machine::membership_of(&state.applied()).unwrap_or_default();
    health.note_membership(&applied);
    let health = health.clone();
    let last_stamp = Box::new(move || log_store::last_stamp(&journal, group, &health));
    let leadership = Leadership::new(clock, options.node, timings, wall, last_stamp);
    leadership.inherit(inherited_state.and_then(|inherited_state| inherited_state.time));
    leadership.note_voter(votes(&applied, options.replica) == Some(true));
    Arc::new(leadership)
}

/// Creates the health of a replica; errors met by readers of its state are reported to it.
fn new_health(group: GroupId, deps: &Deps, reader: &Reader) -> Arc<Health> {
    let health =
        Health::new(group, deps.journal.clone(), deps.fatal.clone(), deps.bad_sector.clone());
    let reporter = health.clone();
    reader.on_damage(move |error| reporter.handle_error(error));
    health
}

/// Purges the log up to the applied position if it ends before that. This happens after a crash
/// between the installation of a snapshot and the purge of the log that it replaces, and in the new
/// child of a split. The journal writes in order, so the purge is durable before any later vote or
/// entry is.
fn purge_to_applied(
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
    applied.filter(|applied| last.is_none_or(|last| last.index < applied.index))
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
) -> Arc<ApplyProgress> {
    let is_tiny = holdfast_env::buggify::is_chosen(holdfast_env::buggify::Variant::TinyWatchBuffer);
    let limits = WatchLimits {
        buffer_bytes_max: if is_tiny { 0 } else { options.watch_buffer_bytes },
        total_bytes_max: options.watch_total_bytes,
    };
    let hub = Hub::new(limits, ReplicaHistory::new(history), reader.point());
    let progress = ApplyProgress::new(hub, leadership.clone());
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
    (options, deps): (&ReplicaOptions, &Deps),
    progress: &Arc<ApplyProgress>,
    health: &Arc<Health>,
    tasks: &Tasks,
    tail: &Arc<LogTail>,
) -> Machine {
    progress.note_membership(&state.applied());
    let seeder = Seeder {
        split_host: deps.split_host.clone(),
        group: GroupId { range: options.range, replica: options.replica },
        node: options.node,
        clock: deps.clock.clone(),
        stop: tasks.stop_signal(),
        is_open: Arc::default(),
    };
    Machine {
        tail: tail.clone(),
        seeder,
        reader: state.reader(),
        state: SharedMachine::new(state),
        engine: deps.engine.clone(),
        journal: deps.journal.clone(),
        pool: deps.pool.clone(),
        apply_pools: deps.apply_pools.clone(),
        progress: progress.clone(),
        engine_work: deps.engine_work.clone(),
        health: health.clone(),
        recent_cpu: std::time::Duration::ZERO,
    }
}

fn new_network(
    options: &ReplicaOptions,
    deps: &Deps,
    health: &Arc<Health>,
    leadership: &Arc<Leadership>,
    reader: &Reader,
) -> Arc<NetworkShared> {
    let group = GroupId { range: options.range, replica: options.replica };
    let last = deps.journal.log_state(group).last;
    // If it cannot be decoded, openraft refuses it as well.
    let vote = deps.journal.vote(group).and_then(|bytes| codec::decode_vote(&bytes).ok());
    let clock = leadership.clone();
    Arc::new(NetworkShared {
        peers: deps.peers.clone(),
        cluster: options.cluster,
        range: options.range,
        node: options.node,
        replica: options.replica,
        journal: deps.journal.clone(),
        engine: deps.engine.clone(),
        timings: options.timings.clone(),
        disk_wait: DiskWait::new(deps.clock.clone()),
        successor_due: Mutex::default(),
        rounds: Default::default(),
        heartbeat_wanted: Default::default(),
        holds: PurgeHolds::default(),
        split_holds: SplitHolds::new(deps.split_host.clone(), reader.clone()),
        catch_ups: SnapshotCatchUps::default(),
        pace: PaceTracker::default(),
        traffic: Arc::default(),
        transfers: SnapshotTransfers::new(deps.clock.clone()),
        health: health.clone(),
        forks: ForkDetector::new(group, deps, reader.clone(), health.clone()),
        tail: LogTail::new(last.map_or(0, |position| position.index)),
        published: Published::new(vote.map(|vote| vote.leader_id)),
        time: Arc::new(move || clock.leader_time_ms()),
        leadership: leadership.clone(),
        acks: QuorumAcks::new(deps.clock.clone(), options.timings.election_max, leadership.clone()),
    })
}

fn new_proposer(
    options: &ReplicaOptions,
    deps: &Deps,
    leadership: &Arc<Leadership>,
    reader: &Reader,
    tail: &Arc<LogTail>,
) -> (Proposer, mpsc::Receiver<Box<crate::proposer::Proposal>>) {
    let range_budget =
        Admission::new("too many bytes are in flight in the range", options.in_flight_bytes_max);
    let node_budget = deps.admission.clone();
    let journal = deps.journal.clone();
    let engine = deps.engine.clone();
    let range = range_budget.clone();
    let node = node_budget.clone();
    let sample = move || {
        if range.rejects_new_data() || node.rejects_new_data() {
            return Err(WriteStall::Full);
        }
        match journal.accepts_writes() {
            true => Ok(engine.overload_milli()),
            false if journal.is_out_of_space() => Err(WriteStall::Full),
            false => Err(WriteStall::JournalBacklog),
        }
    };
    let is_system = options.range == RangeId(0);
    let backpressure =
        if is_system { Backpressure::of_system() } else { Backpressure::new(sample) };
    let reading = (reader.clone(), deps.apply_pools.reads.clone());
    Proposer::new(
        leadership.clone(),
        range_budget,
        node_budget,
        backpressure,
        reading,
        tail.clone(),
    )
}

impl ReplicaState {
    fn start(self: &Arc<Self>, queues: RequestQueues) {
        self.raft.run();
        self.spawn(elections::follow(self.clone()));
        self.spawn(background::end_on_failure(self.clone()));
        self.spawn(elections::begin_campaigning(self.clone()));
        let lease = self.options.timings.election_max;
        let raft = self.raft.clone();
        let clock = self.clock.clone();
        let network = self.network.clone();
        let sleep = self.sleep.clone();
        let packer =
            Packer::new(queues.proposals, raft, &self.proposer, lease, clock, network, sleep);
        self.spawn_as(TaskClass::Replica, packer.run());
        let lease = Confirmation::Lease(self.options.timings.lease_ack_age_max());
        self.spawn_rounds(queues.reads, Confirmation::Quorum);
        self.spawn_rounds(queues.lease_reads, lease);
        self.spawn(renewals::collect(self.clone(), queues.renewal_requests));
        self.spawn(background::expire(self.clone()));
        self.spawn(background::compact(self.clone()));
        self.spawn(background::purge(self.clone()));
        self.spawn(probes::probe(self.clone()));
    }

    fn spawn_rounds(
        &self,
        queue: mpsc::Receiver<crate::rounds::Responder>,
        confirmation: Confirmation,
    ) {
        let rounds = Arc::new(ReadRoundTask {
            waiting: tokio::sync::Mutex::new(queue),
            confirmation,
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
        for _ in 0..ReadRoundTask::at_once() {
            self.spawn(rounds.clone().run());
        }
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
            bytes_of(background::end_on_failure),
            bytes_of(Packer::run),
            bytes_of(ReadRoundTask::run),
            bytes_of(|(inner, disk_wait)| renewals::collect(inner, disk_wait)),
            bytes_of(background::expire),
            bytes_of(background::compact),
            bytes_of(background::purge),
            bytes_of(probes::probe),
        ];
        assert!(tasks.iter().all(|bytes| *bytes <= 1_000), "{tasks:?} bytes");
    }

    #[test]
    fn a_log_that_ends_before_what_is_applied_is_purged_whatever_its_last_term() {
        let at = |term, index| Some(LogPosition { term, leader: 1, index });
        assert_eq!(missing_purge(at(5, 108), at(4, 109)), at(4, 109));
        assert_eq!(missing_purge(at(3, 108), at(4, 109)), at(4, 109));
        assert_eq!(missing_purge(at(5, 110), at(4, 109)), None, "openraft judges what is there");
        assert_eq!(missing_purge(None, at(0, 109)), at(0, 109), "a seed");
        assert_eq!(missing_purge(at(5, 108), None), None);
    }
}
