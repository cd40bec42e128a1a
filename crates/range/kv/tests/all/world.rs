//! A state machine on a simulated disk, with the log of all its entries.

use std::path::Path;
use std::sync::Arc;

use holdfast_env::sim::{SimDisk, SimEntropy};
use holdfast_kv::command::{Command, Configure, Envelope};
use holdfast_kv::{
    ApplyResult, Event, Kind, LogEntry, LogPosition, Outcome, Reader, RevisionEvents, StateMachine,
    record_expires_at_ms, record_head_bytes,
};
use holdfast_lsm::{
    Engine, EngineOptions, ExpiresAt, HeadBytes, Shared, SharedOptions, Staging, StagingOutcome,
};
use holdfast_model::{History, KeyspaceId, LogIndex, RangeEpoch, RangeId, ReplicaId, Span, Term};
use prost::Message;

/// A range with everything that a test needs around it.
pub struct World {
    pub disk: SimDisk,
    pub machine: StateMachine,
    /// Every entry that was ever applied, from index 1 on.
    pub log: Vec<LogEntry>,
    pub clock_ms: u64,
}

impl World {
    /// Returns a range that was never configured.
    pub fn bare() -> Self {
        // Enables the assertions that apply checks only in simulations.
        holdfast_kv::audit::take();
        let disk = SimDisk::new();
        let machine = open(&disk);
        Self { disk, machine, log: Vec::new(), clock_ms: 1_000 }
    }

    /// Returns a range that owns the whole ring and keeps all history.
    pub fn new() -> Self {
        let mut world = Self::bare();
        world.one(configure(Span::ALL, 1, History::Manual));
        world
    }

    pub fn reader(&self) -> Reader {
        self.machine.reader()
    }

    /// Applies entries that are already in the log, in calls of `step` entries.
    pub fn replay(&mut self, entries: &[LogEntry], step: usize) -> Vec<ApplyResult> {
        let calls = entries.chunks(step.max(1));
        calls.map(|call| self.machine.apply(call, 0).expect("apply")).collect()
    }

    /// Appends envelopes to the log, one entry each, and applies them in one call.
    pub fn apply(&mut self, envelopes: Vec<Envelope>) -> ApplyResult {
        let from = self.log.len();
        for envelope in envelopes {
            self.append(Kind::Normal(envelope.encode_to_vec().into()));
        }
        self.machine.apply(&self.log[from..], 0).expect("apply")
    }

    pub fn append(&mut self, kind: Kind) {
        let position = position(self.log.len() as u64 + 1);
        self.log.push(LogEntry { position, kind });
    }

    /// Applies one command as one entry.
    pub fn command(&mut self, command: Command) -> Vec<Outcome> {
        let envelope = self.envelope(vec![command]);
        self.apply(vec![envelope]).outcomes.remove(0).remove(0)
    }

    /// Applies one operation as one entry.
    pub fn one(&mut self, operation: impl Into<holdfast_kv::Operation>) -> Outcome {
        self.command(Command::single(operation)).remove(0)
    }

    pub fn envelope(&self, commands: Vec<Command>) -> Envelope {
        Envelope { apply_version: 1, stamp_ms: self.clock_ms, commands, lag_ms: None }
    }

    /// Flushes everything to tables; afterwards it survives a crash.
    pub fn flush(&self) {
        self.machine.engine().seal();
        run_jobs(&self.machine);
    }

    /// Simulates a power cut: keeps what was flushed, and applies the rest of the log again, `step`
    /// entries at a time.
    pub fn after_power_cut(self, step: usize) -> Self {
        let disk = self.disk.crash(0, 7);
        let machine = open(&disk);
        let durable = machine.applied().position.map_or(0, |p| p.index.0);
        let mut world = Self { disk, machine, log: self.log, clock_ms: self.clock_ms };
        let rest = world.log[usize::try_from(durable).expect("index")..].to_vec();
        world.replay(&rest, step);
        world
    }
}

/// Installs the durable state of `sender` on `receiver`, whose disk is `disk`.
pub fn install_snapshot(sender: &StateMachine, receiver: &mut StateMachine, disk: &SimDisk) {
    let (snapshot, disk) = (sender.engine().pin(), Arc::new(disk.clone()));
    let staging = Staging::create(disk, Path::new("/staged"), snapshot.manifest());
    let staging = staging.expect("staging");
    for (at, file) in snapshot.files().iter().enumerate() {
        let bytes = snapshot.read_chunk(at, 0, 1 << 16).expect("chunk");
        staging.write(&file.name, 0, &bytes).expect("write");
    }
    let StagingOutcome::VerifiedFiles(staged) = staging.complete().expect("staged") else {
        panic!("the snapshot arrived damaged");
    };
    receiver.withdraw();
    receiver.engine().switch_to(&staged, 0).expect("switch");
    receiver.replaced().expect("the state can be read");
}

/// Runs the engine's jobs until none is left.
pub fn run_jobs(machine: &StateMachine) {
    while let Some(job) = machine.engine().next_job() {
        job.run().expect("job");
    }
}

pub fn open(disk: &SimDisk) -> StateMachine {
    open_with(disk, EngineOptions::default())
}

/// Opens a state machine on an engine with very small memtables and tables, so that little data is
/// enough to flush and compact.
pub fn open_tiny(disk: &SimDisk) -> StateMachine {
    open_with(disk, tiny())
}

/// Like [`open_tiny`], but its tables get no summaries until these are allowed in the returned
/// [`Shared`].
pub fn open_before_upgrade(disk: &SimDisk) -> (StateMachine, Arc<Shared>) {
    let shared = Arc::new(Shared::new(SharedOptions::default()).expect("options"));
    (open_sharing(disk, tiny(), shared.clone()), shared)
}

fn tiny() -> EngineOptions {
    EngineOptions {
        memtable_bytes: 4 << 10,
        block_bytes: 256,
        table_bytes: 4 << 10,
        level_base_bytes: 8 << 10,
        level_multiplier: 2,
        level0_tables: 2,
        ..EngineOptions::default()
    }
}

/// Opens a state machine whose cache is too small for a long value.
pub fn open_uncached(disk: &SimDisk) -> StateMachine {
    let shared = SharedOptions { cache_bytes: 64 << 10, ..SharedOptions::default() };
    open_in(disk, EngineOptions::default(), shared)
}

fn open_with(disk: &SimDisk, options: EngineOptions) -> StateMachine {
    // Rows for a few keys, so that look-ups take both ways.
    open_in(disk, options, SharedOptions { row_cache_bytes: 1 << 10, ..SharedOptions::default() })
}

fn open_in(disk: &SimDisk, options: EngineOptions, shared: SharedOptions) -> StateMachine {
    let shared = Arc::new(Shared::new(shared).expect("options"));
    shared.allow_summaries();
    open_sharing(disk, options, shared)
}

/// Opens a state machine in another directory, beside the usual one.
pub fn open_at(disk: &SimDisk, directory: &Path, seed: u64) -> StateMachine {
    let shared = Arc::new(Shared::new(SharedOptions::default()).expect("options"));
    shared.allow_summaries();
    open_engine(disk, (directory, seed), EngineOptions::default(), shared)
}

pub fn open_sharing(disk: &SimDisk, options: EngineOptions, shared: Arc<Shared>) -> StateMachine {
    open_engine(disk, (Path::new("/r1"), 1), options, shared)
}

fn open_engine(
    disk: &SimDisk,
    (directory, seed): (&Path, u64),
    options: EngineOptions,
    shared: Arc<Shared>,
) -> StateMachine {
    let options = EngineOptions {
        expires_at: Some(ExpiresAt(record_expires_at_ms)),
        head_bytes: Some(HeadBytes(record_head_bytes)),
        ..options
    };
    let engine = Engine::open(
        Arc::new(disk.clone()),
        Arc::new(SimEntropy::new(seed)),
        directory,
        shared,
        Arc::new(|| u64::MAX),
        options,
    );
    StateMachine::open(Arc::new(engine.expect("engine"))).expect("state machine")
}

pub fn configure(span: Span, epoch: u64, history: History) -> Configure {
    Configure::new(RangeId(1), KeyspaceId(1), span, RangeEpoch(epoch), history)
}

pub fn position(index: u64) -> LogPosition {
    LogPosition { term: Term(1), leader: ReplicaId(1_000), index: LogIndex(index) }
}

/// Returns the events of a result as history has them: by revision.
pub fn revisions_of(result: &ApplyResult) -> Vec<RevisionEvents> {
    let revisions = Event::by_revision(&result.events);
    revisions
        .map(|(revision, events)| RevisionEvents { revision, events: events.to_vec() })
        .collect()
}
