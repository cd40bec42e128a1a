//! Applies committed entries: openraft's state machine, built on the key-value logic of the `kv`
//! crate and on the storage engine.
//!
//! Entries are applied in batches on the replica's *reactor*, a thread that other ranges share, so
//! apply never waits for a disk. Other threads first *prepare* the batch: they read the keys that
//! it needs and that are not in memory. Each batch records the current end of the journal (the
//! node's log). The engine flushes the batch only once the journal is durable up to there, so its
//! files never get ahead of the log.
//!
//! A *long* batch touches many keys or is slow, and is applied on another thread, so that it delays
//! no heartbeats and writes of other ranges. A *heavy* one touches very many, and is applied entry
//! by entry. If apply fails with an error that is not the client's, the replica stops.
//!
//! A `Split`, which divides the range (the shard), is the one entry that waits: it is a batch of
//! its own, and is applied only after the new range has been *seeded* with this one's data.
//!
//! [`ApplyProgress`] publishes the results to the rest of the replica. They include when data is
//! next *due* to expire, in *range time*, the clock with which leaders stamp their entries. The
//! leader removes due data with an `Expire` command. The *expiry index* lists such data by time.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{Stream, StreamExt};
use holdfast_env::lock::Mutex;
use holdfast_env::{defect, with_descriptor_retries};
use holdfast_journal::Journal;
use holdfast_kv::{ApplyResult, Kind, LogEntry, PreparedEntries, ReadPoint, Reader, StateMachine};
use holdfast_lsm::Engine;
use holdfast_runtime::account::{
    Account, TaskClass, charge_transfer, is_reactor_shared, thread_cpu_time,
};
use holdfast_runtime::{Pool, PoolError};
use holdfast_watch::Hub;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use smallvec::{SmallVec, smallvec};
use tokio::sync::{Notify, watch};

use crate::capture::Captures;
use crate::contention::Contention;
use crate::deps::ApplyPools;
use crate::health::Health;
use crate::leadership::Leadership;
use crate::raft::codec;
use crate::raft::snapshot::SnapshotPayload;
use crate::raft::tail::LogTail;
use crate::raft::types::{
    Applied, LogId, Payload, Snapshot, SnapshotMeta, StoredMembership, TypeConfig,
};
use crate::split::seed::Seeder;
use crate::split::stall::SeedWait;

/// Entries applied as one engine batch.
const BATCH_ENTRIES_MAX: usize = 64;
/// Payload at which an engine batch ends, bytes. A batch is one step of the reactor, and this many
/// bytes can be thousands of small puts.
const BATCH_BYTES_MAX: usize = 64 << 10;

/// A batch of this many bytes is long if keyspaces share the reactor. Copying it takes a while.
const SHARED_LONG_BYTES_MIN: usize = 512 << 10;
/// So are the batches that follow one of this CPU time. The cost of some commands shows neither in
/// their size nor in the records that they need.
const SHARED_LONG_CPU_MIN: Duration = Duration::from_millis(2);

/// Threads that read the keys of one batch that are not in memory.
const COLD_READS_MAX: usize = 8;

/// Pause before a batch is prepared again if the queue of the thread for long batches is full.
const LONG_QUEUE_PAUSE: Duration = Duration::from_millis(10);

/// Interval at which a flush checks whether the journal lets it continue.
const FLUSH_POLL: Duration = Duration::from_millis(2);

/// Time for which reads may still see expired data, milliseconds of the leader's clock.
const EXPIRED_VISIBLE_MAX_MS: u64 = 100;

/// Range time after which a failed lookup in the expiry index is retried, milliseconds.
const LOOKUP_RETRY_MS: u64 = 1_000;

/// Maximum number of `Expire`s for which a read waits until expired data is removed. One is in
/// flight all that time, so expired data is shown after that only if more than a thousand leases
/// expire at once, or if the range refuses all commands.
const EXPIRES_AWAITED_MAX: u64 = 18;

/// The range time at which something is due next; one thread looks it up, while another lowers it.
struct NextExpiry {
    at_ms: AtomicU64,
    /// The earliest time noted since the last lookup began.
    fresh_ms: AtomicU64,
}

impl Default for NextExpiry {
    fn default() -> Self {
        Self { at_ms: AtomicU64::new(u64::MAX), fresh_ms: AtomicU64::new(u64::MAX) }
    }
}

impl NextExpiry {
    fn at_ms(&self) -> u64 {
        self.at_ms.load(Ordering::Acquire)
    }

    /// Notes that something may be due at `at_ms`; returns whether that is the earliest.
    fn lower(&self, at_ms: u64) -> bool {
        self.fresh_ms.fetch_min(at_ms, Ordering::AcqRel);
        at_ms < self.at_ms.fetch_min(at_ms, Ordering::AcqRel)
    }

    /// Must be called before the state is read. The known time stays valid meanwhile: a read that
    /// waits for the removal of overdue data must not pass.
    fn begin_lookup(&self) {
        self.fresh_ms.store(u64::MAX, Ordering::Release);
    }

    /// Stores the time that the lookup found, `at_ms`, or an earlier one that was noted meanwhile.
    fn end_lookup(&self, at_ms: u64) {
        self.at_ms.store(at_ms, Ordering::Release);
        self.at_ms.fetch_min(self.fresh_ms.load(Ordering::Acquire), Ordering::AcqRel);
    }
}

/// The results of apply that the rest of the replica needs.
pub(crate) struct ApplyProgress {
    /// Index of the last applied entry.
    pub(crate) applied: watch::Sender<u64>,
    /// The range's epoch, which increases with each split.
    pub(crate) epoch: AtomicU64,
    /// Index of the last applied membership entry; `u64::MAX` if there is none. It is stored after
    /// the epoch.
    pub(crate) membership_index: AtomicU64,
    /// The next time at which anything is due.
    due: NextExpiry,
    /// The next time at which a lease, a lock or a session (which deduplicates a client's retries)
    /// is due.
    urgent_due: NextExpiry,
    /// Notified when something is due earlier than was known.
    pub(crate) due_earlier: Notify,
    /// Changed whenever the due times were looked up.
    looked_up: watch::Sender<()>,
    /// Notified when a read waits for the range clock to advance.
    pub(crate) clock_wanted: Notify,
    /// The number of this replica's `Expire`s that were applied or refused.
    pub(crate) expires_ended: AtomicU64,
    /// Notified when the history has to be shortened to `history_bytes_max`.
    pub(crate) history_too_large: Notify,
    pub(crate) history_bytes_max: AtomicU64,
    /// The request, if any, to capture the state after one entry for a comparison of replicas.
    pub(crate) captures: Captures,
    /// The requests that wait for the locks of transactions.
    pub(crate) contention: Arc<Contention>,
    /// The time for which a split has been waiting for its seed.
    pub(crate) seed_wait: SeedWait,
    /// Snapshots installed since the replica was opened.
    pub(crate) snapshots_installed: AtomicU64,
    /// Distributes the applied changes to watches.
    pub(crate) hub: Arc<Hub>,
    pub(crate) leadership: Arc<Leadership>,
}

impl ApplyProgress {
    /// Creates the progress of a replica, with nothing applied or due yet; see
    /// [`ApplyProgress::reset`].
    pub(crate) fn new(hub: Arc<Hub>, leadership: Arc<Leadership>) -> Self {
        Self {
            applied: watch::Sender::new(0),
            epoch: AtomicU64::new(0),
            membership_index: AtomicU64::new(u64::MAX),
            due: NextExpiry::default(),
            urgent_due: NextExpiry::default(),
            due_earlier: Notify::new(),
            looked_up: watch::Sender::new(()),
            clock_wanted: Notify::new(),
            expires_ended: AtomicU64::new(0),
            history_too_large: Notify::new(),
            history_bytes_max: AtomicU64::new(u64::MAX),
            captures: Captures::default(),
            contention: Arc::default(),
            seed_wait: SeedWait::default(),
            snapshots_installed: AtomicU64::new(0),
            hub,
            leadership,
        }
    }

    /// Adopts the current state after it was opened, or after a snapshot was installed.
    pub(crate) fn reset(&self, reader: &Reader) {
        let point = reader.point();
        // The reader reports an error to the replica's health; without a lag no downtime counts.
        self.leadership.applied_lag(reader.lag_ms().ok().flatten());
        let epoch = reader.range_config().map_or(0, |config| config.epoch.0);
        let before = self.epoch.swap(epoch, Ordering::AcqRel);
        self.published(point);
        self.refresh_due(reader);
        self.contention.release(reader);
        self.contention.forget(reader);
        match before != 0 && before < epoch {
            // The snapshot has skipped a split.
            true => self.hub.split(point),
            false => self.hub.fall_back_to_history(point),
        }
    }

    /// Adopts the membership of a state that was opened or installed.
    pub(crate) fn note_membership(&self, applied: &holdfast_kv::Applied) {
        let index = applied.membership.as_ref().map_or(u64::MAX, |(at, _)| at.index.0);
        self.membership_index.store(index, Ordering::Release);
    }

    fn published(&self, point: ReadPoint) {
        self.leadership.applied(point.clock_ms);
        self.applied.send_if_modified(|applied| {
            let moved = *applied != point.index.0;
            *applied = point.index.0;
            moved
        });
    }

    /// Notes that something may be due at `first_ms`, and a lease, a lock or a session at
    /// `urgent_ms`.
    fn note_due(&self, first_ms: Option<u64>, urgent_ms: Option<u64>) {
        if let Some(urgent_ms) = urgent_ms {
            self.urgent_due.lower(urgent_ms);
        }
        if first_ms.is_some_and(|first_ms| self.due.lower(first_ms)) {
            self.due_earlier.notify_one();
        }
    }

    /// Returns the range time at which something is due; `u64::MAX` if nothing is.
    pub(crate) fn due_ms(&self) -> u64 {
        self.due.at_ms()
    }

    /// Waits until no data is shown that expired longer than [`EXPIRED_VISIBLE_MAX_MS`] before now
    /// by this leader's clock. An `Expire` follows at once if something is due, so there is nothing
    /// to wait for, unless the process was paused or commits take long.
    ///
    /// Ends after [`EXPIRES_AWAITED_MAX`], whatever is shown then, but not while nothing can be
    /// committed. Cost: one comparison if nothing is ever due, a read of the clock otherwise.
    pub(crate) async fn await_overdue_expiry(&self) {
        if self.due_ms() == u64::MAX {
            return;
        }
        let upto_ms = self.expiry_cutoff_ms();
        if !self.has_visible_expired(upto_ms) {
            return;
        }
        let mut applied = self.applied.subscribe();
        let mut looked_up = self.looked_up.subscribe();
        let expires = || self.expires_ended.load(Ordering::Acquire);
        let end = expires() + EXPIRES_AWAITED_MAX;
        while expires() < end && self.has_visible_expired(upto_ms) {
            self.clock_wanted.notify_one();
            // Both senders live as long as `self`.
            tokio::select! {
                _ = applied.changed() => {}
                _ = looked_up.changed() => {}
            }
        }
    }

    /// Whether [`Self::await_overdue_expiry`] would wait.
    pub(crate) fn has_overdue_expiry(&self) -> bool {
        self.due_ms() != u64::MAX && self.has_visible_expired(self.expiry_cutoff_ms())
    }

    /// Returns the range time before which data must have expired for this leader not to show it.
    pub(crate) fn expiry_cutoff_ms(&self) -> u64 {
        self.leadership.leader_time_ms().saturating_sub(EXPIRED_VISIBLE_MAX_MS)
    }

    /// Whether data that expired before `upto_ms` is shown. Data with an expiry time of its
    /// own is hidden once the applied clock has reached that time; the keys of a lease are
    /// removed only with its revocation.
    fn has_visible_expired(&self, upto_ms: u64) -> bool {
        self.due_ms() < upto_ms
            && (self.leadership.applied_ms() < upto_ms || self.urgent_due.at_ms() < upto_ms)
    }

    /// Looks up when something is due next. Cost: two lookups in the expiry index.
    pub(crate) fn refresh_due(&self, reader: &Reader) {
        self.due.begin_lookup();
        self.urgent_due.begin_lookup();
        let found = reader.next_urgent_due_ms().and_then(|u| Ok((u, reader.next_due_ms()?)));
        let (urgent, first) = found.unwrap_or_else(|error| {
            let range = reader.range_config().map(|config| tracing::field::display(config.range));
            tracing::error!(range, %error, "cannot read the range's expiry index; will retry");
            // An `Expire` finds what is due, and another lookup follows it.
            let again = Some(reader.point().clock_ms + LOOKUP_RETRY_MS);
            (again, again)
        });
        self.urgent_due.end_lookup(urgent.unwrap_or(u64::MAX));
        self.due.end_lookup(first.unwrap_or(u64::MAX));
        if first.is_some() {
            self.due_earlier.notify_one();
        }
        self.looked_up.send_replace(());
    }
}

/// The state machine, for the replica's task and for the thread that applies long batches.
///
/// The lock is hardly ever contended: the task waits for a long batch before it does anything else,
/// and a count of the live data holds it for a moment when it begins and when it ends.
#[derive(Clone)]
pub(crate) struct SharedMachine(Arc<Mutex<Option<StateMachine>>>);

impl SharedMachine {
    pub(crate) fn new(state: StateMachine) -> Self {
        Self(Arc::new(Mutex::new(Some(state))))
    }

    /// Runs `work` on the state machine.
    ///
    /// # Errors
    /// The replica has been closed.
    pub(crate) fn with<T>(&self, work: impl FnOnce(&mut StateMachine) -> T) -> io::Result<T> {
        let mut state = self.0.lock();
        state.as_mut().map(work).ok_or_else(|| io::Error::other("the replica has been closed"))
    }

    /// Whether the replica has been closed. Never waits for a batch.
    pub(crate) fn is_closed(&self) -> bool {
        self.0.try_lock().is_some_and(|state| state.is_none())
    }

    /// Waits for a batch that is being applied, and refuses any other.
    fn close(&self) {
        self.0.lock().take();
    }
}

/// The state machine, driven by openraft.
pub(crate) struct Machine {
    pub(crate) state: SharedMachine,
    pub(crate) reader: Reader,
    pub(crate) engine: Arc<Engine>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) pool: Pool,
    pub(crate) apply_pools: ApplyPools,
    pub(crate) progress: Arc<ApplyProgress>,
    pub(crate) engine_work: Arc<dyn Fn() + Send + Sync>,
    pub(crate) health: Arc<Health>,
    pub(crate) seeder: Seeder,
    pub(crate) tail: Arc<LogTail>,
    /// The CPU time of the slowest batch, which decays with each later one. It is measured only
    /// while keyspaces share the reactor.
    pub(crate) recent_cpu: Duration,
}

impl Machine {
    /// Reports an error to the replica's health, and converts it for openraft.
    pub(crate) fn failed(&self, error: holdfast_kv::Error) -> io::Error {
        self.health.handle_error(&error);
        io::Error::other(error)
    }

    /// Decodes the collected entries, and reads the keys that they need and that are not in memory:
    /// on other threads, many at once, while this reactor continues.
    ///
    /// Only the leader responds to callers. Without `has_callers`, large values that only the
    /// responses need are not held in memory. Otherwise every replica would hold what the leader
    /// returns.
    async fn prepare(
        &self,
        entries: &[LogEntry],
        has_callers: bool,
    ) -> io::Result<Box<PreparedEntries>> {
        let prepared = self.state.with(|state| match has_callers {
            true => state.prepare(entries),
            false => state.prepare_without_responses(entries),
        })?;
        // Boxed, or each future that it passes through would grow by its size.
        let mut prepared = Box::new(prepared.map_err(|e| self.failed(e))?);
        let cold = prepared.take_cold(COLD_READS_MAX);
        let reads = cold.into_iter().map(|part| {
            // If it failed, the replica would stop.
            let read = move || with_descriptor_retries(|| part.read());
            self.apply_pools.reads.try_run(read)
        });
        for read in join_all(reads).await {
            match read {
                Ok(read) => prepared.warm(read.map_err(|e| self.failed(e))?),
                // The pool's queue is full: apply reads the keys itself, on a thread that may wait
                // for the disk.
                Err(error) => {
                    holdfast_env::sometimes!(POOL_REFUSED);
                    tracing::debug!(%error, "cold keys are not read ahead");
                }
            }
        }
        Ok(prepared)
    }

    /// Applies entries as one engine batch: here, or on the thread for long or bulk batches. Also
    /// returns whether the batch was long.
    async fn apply_entries(
        &mut self,
        (entries, bytes): (&[LogEntry], usize),
        mut prepared: Box<PreparedEntries>,
        has_callers: bool,
    ) -> io::Result<(ApplyResult, bool)> {
        // Range 0 has no account, and must not wait behind the batches of keyspaces.
        let is_shared = is_reactor_shared() && Account::current().is_some();
        let is_large = bytes >= SHARED_LONG_BYTES_MIN;
        let is_slow = is_large || self.recent_cpu >= SHARED_LONG_CPU_MIN;
        let is_timed = is_shared && !is_large && !prepared.is_long();
        let cpu_time = move || if is_timed { thread_cpu_time() } else { Duration::ZERO };
        let pools = &self.apply_pools;
        let long = if prepared.is_bulk() { &pools.bulk } else { &pools.long };
        loop {
            let journal_position = self.journal.logical_end();
            let state = self.state.clone();
            let is_long = is_shared && is_slow || prepared.is_long();
            let apply =
                move || state.with(|state| state.apply_prepared(*prepared, journal_position));
            let timed = move |apply| (cpu_time(), with_descriptor_retries(apply), cpu_time());
            let (before, applied, after) = match is_long {
                // Other ranges need this reactor, so it waits for no file descriptor. It hardly
                // ever opens a file: what the batch needs was read ahead.
                false => (cpu_time(), apply(), cpu_time()),
                true => match long.try_run(move || timed(apply)).await {
                    Ok(applied) => applied,
                    // Nothing was applied.
                    // `defect!` is true only if a test enables a seeded bug, in which a full thread
                    // pool stops the replica.
                    Err(PoolError::Full) if !defect!(POOL_REFUSAL_ENDS_REPLICA) => {
                        holdfast_runtime::sleep(LONG_QUEUE_PAUSE).await;
                        prepared = self.prepare(entries, has_callers).await?;
                        continue;
                    }
                    Err(error) => return Err(io::Error::other(error)),
                },
            };
            if is_timed {
                let cpu = (after - before).min(4 * SHARED_LONG_CPU_MIN);
                self.recent_cpu = cpu.max(self.recent_cpu * 31 / 32);
            }
            return Ok((applied?.map_err(|error| self.failed(error))?, is_long));
        }
    }

    /// Applies the collected entries: as one batch, or one by one if they are heavy.
    async fn apply_batch(&mut self, batch: &mut ApplyBatch) -> io::Result<()> {
        if batch.entries.is_empty() {
            return Ok(());
        }
        let has_callers = batch.has_callers();
        // A follower has received the entries, and a leader has usually sent them to two.
        charge_transfer(|| if has_callers { 2 * batch.bytes } else { batch.bytes });
        let prepared = self.prepare(&batch.entries, has_callers).await?;
        if !prepared.is_heavy() || batch.entries.len() == 1 {
            return self.apply_prepared(batch, prepared).await;
        }
        drop(prepared);
        for mut single in batch.take_singles() {
            let has_callers = single.has_callers();
            let prepared = self.prepare(&single.entries, has_callers).await?;
            self.apply_prepared(&mut single, prepared).await?;
        }
        Ok(())
    }

    /// Applies a batch, publishes its results and responds to the callers.
    async fn apply_prepared(
        &mut self,
        batch: &mut ApplyBatch,
        prepared: Box<PreparedEntries>,
    ) -> io::Result<()> {
        let has_callers = batch.has_callers();
        let entries = (&batch.entries[..], batch.bytes);
        let (result, is_long) = self.apply_entries(entries, prepared, has_callers).await?;
        let ApplyResult { outcomes, revisions, events, grants, config, point, .. } = result;
        if let Some(config) = config {
            self.progress.epoch.store(config.epoch.0, Ordering::Release);
        }
        let is_membership = |entry: &&LogEntry| matches!(entry.kind, Kind::Membership(_));
        if let Some(entry) = batch.entries.iter().rfind(is_membership) {
            self.progress.membership_index.store(entry.position.index.0, Ordering::Release);
        }
        self.progress.leadership.applied_lag(result.lag_ms);
        self.progress.published(point);
        self.tail.applied(point.index.0);
        self.progress.note_due(result.due_ms, result.urgent_due_ms);
        if result.has_ended_parts {
            self.progress.contention.release(&self.reader);
        }
        if result.has_ended_decisions {
            self.progress.contention.forget(&self.reader);
        }
        match result.ends_watches {
            _ if result.has_split => self.note_split(point),
            // Publishing would let watches count the revisions that were skipped as delivered.
            true => self.progress.hub.fall_back_to_history(point),
            false => self.progress.hub.publish(&events, grants, point),
        }
        let capture = || self.state.with(|state| state.capture()).ok();
        self.progress.captures.applied(point.index.0, capture);
        if is_long {
            // Freeing the events takes milliseconds as well. If the queue is full, they
            // are freed here.
            let _ = self.apply_pools.long.execute(move || drop(events));
        }
        let epoch = self.progress.epoch.load(Ordering::Acquire);
        let has_all_outcomes = [outcomes.len(), revisions.len()] == [batch.responders.len(); 2];
        assert!(has_all_outcomes, "every entry has one outcome for its responder");
        let results = outcomes.into_iter().zip(revisions);
        for (responder, (outcomes, revisions)) in batch.responders.drain(..).zip(results) {
            if let Some(responder) = responder {
                responder.send(Applied { outcomes, revisions, point, epoch });
            }
        }
        batch.entries.clear();
        batch.bytes = 0;
        // Waking a thread costs more than applying an entry.
        if self.engine.is_flush_due() {
            (self.engine_work)();
        }
        Ok(())
    }

    /// Applies the collected entries, and then a `Split` as a batch of its own.
    async fn apply_split(
        &mut self,
        batch: &mut ApplyBatch,
        split: EntryResponder<TypeConfig>,
    ) -> io::Result<()> {
        self.apply_batch(batch).await?;
        assert!(batch.entries.is_empty(), "a seed has every entry before its split");
        let entry = codec::to_kv_entry(&split.0);
        batch.push(split);
        if defect!(SEED_AFTER_APPLY) {
            return self.apply_then_seed(batch, &entry).await;
        }
        self.seed_child(&entry).await?;
        holdfast_runtime::stall_point("parent applies its split").await;
        self.apply_batch(batch).await
    }

    /// Takes the steps of a split in the wrong order, for a defect that tests switch on.
    async fn apply_then_seed(
        &mut self,
        batch: &mut ApplyBatch,
        entry: &LogEntry,
    ) -> io::Result<()> {
        self.flush().await?;
        let seeding = self.seeding(entry).await;
        self.apply_batch(batch).await?;
        if let Ok(Some(seeding)) = seeding {
            let _ = self.seeder.split_host.seed(seeding).await;
        }
        Ok(())
    }

    /// Ends the watches after a split, and starts the rewrite of the tables. That needs a durable
    /// split, which an idle range would not flush for long.
    fn note_split(&self, point: ReadPoint) {
        self.progress.hub.split(point);
        self.engine.seal();
        (self.engine_work)();
    }

    /// Returns the metadata of the state that would survive a crash.
    fn durable_meta(&self) -> io::Result<SnapshotMeta> {
        if defect!(PURGE_BEFORE_DURABLE) {
            meta_of(&self.state.with(|state| state.applied())?)
        } else {
            meta_of(&self.state.with(|state| state.durable_applied())?)
        }
    }
}

impl Drop for Machine {
    /// Closes the state: another replica may open the engine next, and an engine has one writer.
    fn drop(&mut self) {
        self.state.close();
    }
}

fn meta_of(applied: &holdfast_kv::Applied) -> io::Result<SnapshotMeta> {
    Ok(SnapshotMeta {
        last_log_id: applied.position.map(codec::from_kv),
        last_membership: membership_of(applied)?,
    })
}

/// Returns the membership of an applied state.
pub(crate) fn membership_of(applied: &holdfast_kv::Applied) -> io::Result<StoredMembership> {
    let Some((position, bytes)) = &applied.membership else {
        return Ok(StoredMembership::default());
    };
    let membership = codec::decode_membership(bytes).map_err(io::Error::other)?;
    Ok(StoredMembership::new(Some(codec::from_kv(*position)), membership))
}

/// Entries collected for one engine batch.
#[derive(Default)]
struct ApplyBatch {
    entries: SmallVec<[LogEntry; 1]>,
    responders: SmallVec<[Option<openraft::storage::ApplyResponder<TypeConfig>>; 1]>,
    bytes: usize,
}

impl ApplyBatch {
    fn push(&mut self, (entry, responder): EntryResponder<TypeConfig>) {
        self.bytes += match &entry.payload {
            Payload::Normal(encoded) => encoded.0.len(),
            Payload::Blank | Payload::Membership(_) => 0,
        };
        self.entries.push(codec::to_kv_entry(&entry));
        self.responders.push(responder);
    }

    /// Whether callers at this replica wait for the outcome of any entry.
    fn has_callers(&self) -> bool {
        self.responders.iter().any(Option::is_some)
    }

    fn is_full(&self) -> bool {
        self.entries.len() >= BATCH_ENTRIES_MAX || self.bytes >= BATCH_BYTES_MAX
    }

    /// The index of its last entry.
    fn last_index(&self) -> u64 {
        self.entries.last().map_or(0, |entry| entry.position.index.0)
    }

    /// Takes the entries out, each as a batch of its own.
    fn take_singles(&mut self) -> impl Iterator<Item = Self> + use<> {
        let Self { entries, responders, .. } = std::mem::take(self);
        let single = |(entry, responder)| Self {
            entries: smallvec![entry],
            responders: smallvec![responder],
            bytes: 0,
        };
        entries.into_iter().zip(responders).map(single)
    }
}

impl RaftStateMachine<TypeConfig> for Machine {
    type SnapshotData = SnapshotPayload;
    type SnapshotBuilder = Builder;

    /// At start this is the durable state of the engine, since its memtable is empty then.
    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        let applied = self.state.with(|state| state.applied())?;
        Ok((applied.position.map(codec::from_kv), membership_of(&applied)?))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        if self.progress.hub.has_high_fanout() && self.progress.leadership.is_leader() {
            // The commit is on its way to the followers. It passes through several tasks, which
            // would wait behind all watches here, and with them the watches of the followers.
            holdfast_runtime::yield_now().await;
        }
        let applying = pin!(async {
            let mut batch = ApplyBatch::default();
            while let Some(entry) = entries.next().await {
                let entry = entry?;
                if codec::has_split(&entry.0) {
                    // Boxed, or the future of every apply would grow by its size.
                    Box::pin(self.apply_split(&mut batch, entry)).await?;
                    continue;
                }
                batch.push(entry);
                if batch.is_full() || self.progress.captures.end_batch(batch.last_index()) {
                    self.apply_batch(&mut batch).await?;
                    // A long catch-up shares the reactor with heartbeats.
                    holdfast_runtime::yield_now().await;
                }
            }
            self.apply_batch(&mut batch).await
        });
        // Unlike the other work of openraft's tasks, apply waits for the share of its keyspace.
        super::runtime::account().schedule(TaskClass::Replica, applying).await
    }

    /// Without `force`, the snapshot is the state that is durable now. With it, the engine is
    /// flushed first, so that the snapshot holds all that is applied now.
    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        if force && let Err(error) = self.flush().await {
            return Some(Builder(Err(error)));
        }
        Some(Builder(self.durable_snapshot()))
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder(self.durable_snapshot())
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        payload: SnapshotPayload,
    ) -> io::Result<()> {
        let SnapshotPayload::Staged(staged) = payload else {
            return Err(io::Error::other("only a staged snapshot can be installed"));
        };
        let before = self.state.with(|state| state.applied().position.map(codec::from_kv))?;
        assert!(meta.last_log_id > before, "a snapshot takes back nothing that is applied");
        self.state.with(|state| state.withdraw())?;
        // Taken after openraft has truncated the log, so that the engine never gets ahead of it.
        let journal_position = self.journal.logical_end();
        // A snapshot that cannot be installed arrived damaged; our own state is untouched.
        if let Err(error) = staged.install(&self.engine, &self.journal, journal_position).await? {
            if error.is_fatal() {
                self.health.untrustworthy_disk(&format!("snapshot: {error}"));
            }
            return Err(io::Error::other(error));
        }
        self.state.with(StateMachine::replaced)?.map_err(|e| self.failed(e))?;
        let installed = self.state.with(|state| state.applied())?;
        if meta_of(&installed)?.last_log_id != meta.last_log_id {
            return Err(io::Error::other("the snapshot's state does not match its header"));
        }
        self.progress.reset(&self.reader);
        self.progress.note_membership(&installed);
        self.progress.snapshots_installed.fetch_add(1, Ordering::AcqRel);
        holdfast_env::sometimes!(SNAPSHOT_INSTALLED);
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let snapshot = self.durable_snapshot()?;
        Ok(snapshot.meta.last_log_id.is_some().then_some(snapshot))
    }
}

impl Machine {
    /// Makes all applied entries durable.
    async fn flush(&self) -> io::Result<()> {
        let applied = self.state.with(|state| state.applied().position)?;
        self.engine.seal();
        (self.engine_work)();
        while self.state.with(|state| state.durable_applied().position)? < applied {
            // The node's own workers may have taken the flush; then there is nothing to do here.
            let Some(job) = self.engine.next_flush() else {
                holdfast_runtime::sleep(FLUSH_POLL).await;
                continue;
            };
            let run = self.pool.run(move || job.run()).await.map_err(io::Error::other)?;
            run.map_err(|error| self.failed(error.into()))?;
        }
        Ok(())
    }

    /// Returns the on-disk version with its own applied position; pins its files while it is held.
    fn durable_snapshot(&self) -> io::Result<Snapshot> {
        loop {
            let durable = self.engine.durable_point();
            let meta = self.durable_meta()?;
            let pin = self.engine.pin();
            // If a flush ends in between, all of them are read again. Flushes are rare.
            if pin.point() == durable && self.engine.durable_point() == durable {
                return Ok(Snapshot { meta, snapshot: SnapshotPayload::Pinned(Box::new(pin)) });
            }
        }
    }
}

/// "Builds" a snapshot: the durable state already is one. Nothing is copied, nothing stays pinned.
pub(crate) struct Builder(io::Result<Snapshot>);

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotPayload;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        std::mem::replace(&mut self.0, Err(io::Error::other("the snapshot was already built")))
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use holdfast_env::sim::{Effect, Fault, Operation, SimDisk};
    use holdfast_kv::command::{Configure, Put};
    use holdfast_model::{History, KeyspaceId, RangeEpoch, RangeId, Span};

    use super::*;
    use crate::raft::lanes::{apply, entry};
    use crate::raft::suite::Stores;

    #[tokio::test]
    async fn what_expires_next_is_looked_up_again_soon_if_it_could_not_be_read() {
        let disk = Arc::new(SimDisk::new());
        let stores = Stores { disk: disk.clone(), root: "/node".into(), built: AtomicU64::new(0) };
        let (_guard, _log, suite_machine) = stores.open();
        let mut machine = suite_machine.machine;
        let (range, keyspace) = (RangeId(1), KeyspaceId(1));
        let whole = Configure::new(range, keyspace, Span::ALL, RangeEpoch(1), History::Manual);
        apply(&mut machine, entry(1, [whole.into()])).await;
        let put = Put { key: "k".into(), ttl_ms: 60_000, ..Put::default() };
        apply(&mut machine, entry(2, [put.into()])).await;
        machine.try_create_snapshot_builder(true).await.expect("everything is flushed");
        let is_table = |path: &Path| path.extension().is_some_and(|extension| extension == "tbl");
        let fault = disk.inject(Fault::new(Operation::Read, Effect::Emfile).on(is_table));
        let due_ms = || {
            machine.progress.refresh_due(&machine.reader);
            machine.progress.due_ms()
        };
        let soon_ms = machine.reader.point().clock_ms + LOOKUP_RETRY_MS;
        assert_eq!((due_ms(), disk.fault_struck(fault)), (soon_ms, 1));
        assert!((60_000..u64::MAX).contains(&due_ms()));
    }
}
