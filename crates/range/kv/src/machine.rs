//! The state machine of a range (one shard): it applies committed log entries, and returns outcomes
//! and watch events.
//!
//! A replica applies a batch of entries in three steps. [`StateMachine::prepare`] decodes them, and
//! looks up their records in memory. The replica reads the *cold* records, which need the disk, on
//! other threads. [`StateMachine::apply_prepared`] then executes the commands and writes one engine
//! batch.
//!
//! Readers run concurrently. They get keys from the engine, and the configuration, users and
//! similar state from a *published* copy in memory. A *read point* identifies a state by its
//! revision, log index and range time (the replicated clock). The *span* is the interval of key
//! hashes that the range owns.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_lsm::{Batch, Engine, Family, ReadPoint};
use holdfast_model::{LogIndex, RangeEpoch, ReplicaId, Revision, Span, Term};

use crate::apply::{Applier, Changes, Half};
use crate::auth::{AuthRecordId, AuthRole, AuthStore};
use crate::command::{Configure, Split};
use crate::decode::{Body, Decoded, decode};
use crate::deletion_times::DeletionTimes;
use crate::digest::Digester;
use crate::empty_interval::EmptyInterval;
use crate::foreign::is_owned;
use crate::live::LiveCount;
use crate::loose::Loose;
use crate::prefetch::{Prefetched, Prepared, Scope};
use crate::progress::Progress;
use crate::reader::{Published, Reader, SharedState, first_due_ms};
use crate::records::{
    ALARMS, AUTH, AlarmsRecord, AuthRecord, AuthRoleRecord, AuthUserRecord, BACKUP, COMPACTED,
    CompactedRecord, DELETIONS, ExpiryClass, ExpiryFloors, LOOSE, MARKS, MarksRecord, RANGE_CONFIG,
    RUNS, SPLIT, auth_record_bounds, auth_record_id_from_key, decode_record,
};
use crate::sessions::Sessions;
use crate::tally::{ARCS, Tally};
use crate::transactions::Transactions;
use crate::working::Working;
use crate::{
    Applied, ApplyResult, Error, Lineage, LogEntry, LogPosition, Outcome, PerCommand, PerEntry,
    RangeConfig, Result,
};

/// Number of removals from the expiry index after which its first live entry is located again, so
/// that readers and `Expire` do not scan through tombstones.
const UNINDEXED_MAX: u64 = 4_096;

/// The first state of the new range (the *child*) in a split, relative to the state of its parent.
pub struct Seed {
    pub split: Split,
    /// The writes that turn the parent's state just before the split into the child's. They record
    /// the child's last applied entry and its membership at the split's log index, with term 0 and
    /// leader 0.
    pub batch: Batch,
    /// The child's first read point.
    pub point: ReadPoint,
}

/// The state of one range: the only writer of its engine's data.
///
/// `apply` is called by one task; readers are cloned from it and run concurrently.
pub struct StateMachine {
    engine: Arc<Engine>,
    /// The state that readers see, including the published copy.
    shared: Arc<SharedState>,
    /// The last applied log position, and the last durable one.
    progress: Progress,
    /// The results of clients' recent writes, by which retries are recognized.
    sessions: Sessions,
    /// The times at which scans of the *expiry index* start, to skip tombstones. That index lists
    /// keys, leases, locks and sessions by the time at which they expire.
    floors: ExpiryFloors,
    /// Entries removed from the expiry index since its floors were last raised.
    unindexed: u64,
    /// A key interval known to be empty, which scans skip.
    swept: EmptyInterval,
    /// Number of scans that were started to measure the live data (the newest version of each key).
    /// It identifies the latest one.
    counts_begun: u64,
    /// Whether such a scan has finished since the last entry, so that its result is not stored yet.
    has_unstored_count: bool,
    /// Whether an apply or a reload failed half-way, so that the machine must be reopened.
    poisoned: bool,
}

impl StateMachine {
    /// Loads the state from an engine's durable tables.
    ///
    /// Entries after [`StateMachine::applied`] must be applied again; the state is then the same as
    /// before. Cost: reads the session table.
    ///
    /// # Errors
    /// Engine errors; [`Error::MalformedRecord`]: the replica must be replaced.
    pub fn open(engine: Arc<Engine>) -> Result<Self> {
        let shared = Arc::new(SharedState::default());
        let mut machine = Self {
            progress: Progress::load(&engine)?,
            sessions: Sessions::default(),
            engine,
            shared,
            floors: ExpiryFloors::default(),
            unindexed: 0,
            swept: EmptyInterval::default(),
            counts_begun: 0,
            has_unstored_count: false,
            poisoned: false,
        };
        machine.load()?;
        Ok(machine)
    }

    /// Makes readers refuse everything until [`StateMachine::replaced`], while a Raft snapshot is
    /// installed. Otherwise readers would briefly apply the old span to the snapshot's state.
    pub fn withdraw(&self) {
        self.shared.published.store(Arc::new(Published::withdrawn()));
        // Until the snapshot is loaded, readers must rely neither on the list of prepared
        // cross-range transactions (`parts`) nor on the expiry index. They use that index only for
        // revisions from `indexed_since` on.
        self.shared.parts.show(None);
        self.shared.indexed_since.store(u64::MAX, Ordering::SeqCst);
    }

    /// Loads the engine's state after the caller has replaced it ([`Engine::switch_to`]).
    /// [`StateMachine::withdraw`] must be called before that. Existing readers then see the
    /// new state.
    ///
    /// # Errors
    /// As [`StateMachine::open`]; the machine then refuses to apply.
    pub fn replaced(&mut self) -> Result<()> {
        self.poisoned = true;
        self.progress = Progress::load(&self.engine)?;
        let before = std::mem::take(&mut self.sessions);
        self.load()?;
        // `defect!` is true only if a test enables a seeded bug, in which the old sessions survive
        // the snapshot.
        if defect!(SESSIONS_KEPT_OVER_SNAPSHOT) {
            self.sessions = before;
        }
        self.poisoned = false;
        Ok(())
    }

    fn load(&mut self) -> Result<()> {
        let point = self.engine.read_point();
        let meta = |key: &Bytes| -> Result<Option<Bytes>> {
            Ok(self.engine.get(Family::Meta, key, point)?.map(|record| record.value))
        };
        let mut published = Published { since: point.index, ..Published::default() };
        if let Some(record) = self.engine.get(Family::Meta, &RANGE_CONFIG, point)? {
            let configure: Configure = decode_record("meta", record.value)?;
            let bad = Error::MalformedRecord { family: "meta", what: "range has no span" };
            let config = RangeConfig::of(&configure).ok_or(bad)?;
            self.set_engine_span(config, LogIndex(record.seq));
            published.config = Some(config);
        }
        if let Some(value) = meta(&COMPACTED)? {
            let record: CompactedRecord = decode_record("meta", value)?;
            published.compacted = Revision(record.revision);
        }
        if let Some(value) = meta(&MARKS)? {
            let record: MarksRecord = decode_record("meta", value)?;
            published.marks = record.marks;
        }
        if let Some(value) = meta(&DELETIONS)? {
            let bad = Error::MalformedRecord { family: "meta", what: "invalid times of deletions" };
            published.deletions =
                Arc::new(DeletionTimes::of(&decode_record("meta", value)?).ok_or(bad)?);
        }
        if let Some(value) = meta(&ALARMS)? {
            let record: AlarmsRecord = decode_record("meta", value)?;
            published.alarms = record.alarms()?;
        }
        if let Some(value) = meta(&AUTH)? {
            published.auth = Arc::new(self.load_auth(decode_record("meta", value)?, point)?);
        }
        if let Some(value) = meta(&BACKUP)? {
            published.backup = Arc::new(decode_record("meta", value)?);
        }
        if let Some(value) = meta(&SPLIT)? {
            published.lineage = Lineage::of(&decode_record("meta", value)?);
        }
        if let Some(value) = meta(&RUNS)? {
            published.runs = Arc::new(decode_record("meta", value)?);
        }
        if let Some(value) = meta(&LOOSE)? {
            let bad = Error::MalformedRecord { family: "meta", what: "invalid attachment counts" };
            published.loose = Loose::of(decode_record("meta", value)?).ok_or(bad)?;
        }
        published.transactions = Transactions::load(&self.engine, point)?;
        self.shared.parts.show(Some(published.transactions.parts.clone()));
        self.engine.set_watermark(published.backup.watermark(published.compacted), point.index);
        self.shared.is_suspended.store(published.backup.is_suspended, Ordering::Release);
        self.shared.published.store(Arc::new(published));
        self.sessions = Sessions::load(&self.engine, point)?;
        self.floors = ExpiryFloors::default();
        self.raise_floors(point.clock_ms)?;
        self.unindexed = 0;
        self.swept = EmptyInterval::default();
        self.publish_counters();
        self.shared.indexed_since.store(point.revision.0, Ordering::SeqCst);
        self.publish_tally(&self.progress.tally);
        Ok(())
    }

    fn load_auth(&self, state: AuthRecord, point: ReadPoint) -> Result<AuthStore> {
        let mut auth = state.store()?;
        let (first, last) = auth_record_bounds();
        let bounds = (Bound::Included(first), Bound::Excluded(last));
        for found in self.engine.scan(Family::Meta, bounds, point, false)? {
            let (key, record) = found?;
            match auth_record_id_from_key(&key)? {
                AuthRecordId::User(name) => {
                    let record: AuthUserRecord = decode_record("meta", record.value)?;
                    auth.set_user(&name, Some(record.user()));
                }
                AuthRecordId::Role(name) => {
                    let record: AuthRoleRecord = decode_record("meta", record.value)?;
                    auth.set_role(&name, Some(AuthRole::new(record.permissions)));
                }
                AuthRecordId::State => {}
            }
        }
        Ok(auth)
    }

    /// Returns the last applied entry's position, the membership and the read point.
    pub fn applied(&self) -> Applied {
        self.progress.applied().clone()
    }

    /// Returns what [`StateMachine::applied`] would return after a crash now.
    pub fn durable_applied(&self) -> Applied {
        self.progress.durable(self.engine.durable_point())
    }

    /// Returns a view for readers, cheap to clone.
    pub fn reader(&self) -> Reader {
        Reader::new(self.engine.clone(), self.shared.clone())
    }

    /// The underlying engine.
    pub fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    /// Takes a snapshot of the state, to compare it with those of other replicas at the same entry.
    /// Cost: memory only; the engine seals its memtable.
    pub fn capture(&self) -> Digester {
        Digester::new(self.engine.hold(), self.shared.clone())
    }

    /// Starts to count the live data, if [`Reader::lacks_count`]. Read the state with
    /// [`LiveCount::read_on`] while entries continue to be applied, then call
    /// [`StateMachine::end_count`]. An earlier count is abandoned. Cost: memory only; the engine
    /// seals its memtable.
    pub fn count_live(&mut self) -> Option<LiveCount> {
        let config = self.shared.published.load().config?;
        if !self.reader().lacks_count() {
            return None;
        }
        self.counts_begun += 1;
        let arcs = if config.may_split { ARCS } else { 1 };
        self.progress.tally.begin(self.counts_begun, arcs);
        let held = self.engine.hold();
        let shared = self.shared.clone();
        Some(LiveCount::new(held, config.span, shared, self.counts_begun, arcs))
    }

    /// Installs the result of a count that has read all keys. It is stored with the next entry, and
    /// readers see it at once ([`Reader::live`]).
    pub fn end_count(&mut self, count: &LiveCount) {
        self.progress.tally.end(count.number, &count.found);
        self.has_unstored_count = true;
        self.publish_tally(&self.progress.tally);
    }

    /// Stops counting the live data.
    pub fn forget_live(&mut self) {
        self.progress.tally = Tally::default();
        self.publish_tally(&self.progress.tally);
    }

    /// Decodes and checks committed entries, and looks up in memory the records they need.
    ///
    /// Read the cold ones ([`Prepared::take_cold`]) before applying the entries; apply reads what
    /// is still missing. Nothing may be applied in between. Cost: memory only.
    ///
    /// # Errors
    /// As [`StateMachine::apply`]; nothing was applied.
    pub fn prepare(&self, entries: &[LogEntry]) -> Result<Prepared> {
        self.prepare_for(entries, true)
    }

    /// Like [`StateMachine::prepare`], for entries whose clients get their responses from another
    /// replica. The entries change the state in the same way. Their lists of outcomes and revisions
    /// are empty, and no value is read for the response to a put or a delete.
    ///
    /// # Errors
    /// As [`StateMachine::prepare`].
    pub fn prepare_without_responses(&self, entries: &[LogEntry]) -> Result<Prepared> {
        self.prepare_for(entries, false)
    }

    fn prepare_for(&self, entries: &[LogEntry], responds: bool) -> Result<Prepared> {
        if self.poisoned {
            return Err(Error::Poisoned);
        }
        let decoded = decode(entries, self.progress.next_index())?;
        let base = self.progress.applied().point;
        let published = self.shared.published.load();
        let scope = Scope {
            span: published.span(),
            may_split: published.config.is_some_and(|config| config.may_split),
            counts: self.progress.tally.counts(),
        };
        let decoded = (decoded, responds);
        let in_memory = (&self.sessions, &*published.transactions.parts);
        Prepared::new(&self.engine, base, decoded, self.floors, &self.swept, in_memory, scope)
    }

    /// Returns the state of the child if `entry`, the next one to apply, is a split that will be
    /// accepted; `None` if it will be refused, or is no split.
    ///
    /// Changes nothing, and returns the same on every replica, apart from the count of live data.
    /// Nothing else may be applied before `entry`. Cost: memory only.
    ///
    /// # Errors
    /// As [`StateMachine::prepare`].
    pub fn seed(&self, entry: &LogEntry) -> Result<Option<Seed>> {
        if self.poisoned {
            return Err(Error::Poisoned);
        }
        let decoded = decode(std::slice::from_ref(entry), self.progress.next_index())?.pop();
        let Some(Decoded { position, body: Body::Split(entry) }) = decoded else { return Ok(None) };
        let (base, swept) = (self.progress.applied().point, EmptyInterval::default());
        let work =
            Working::new(&self.engine, base, Prefetched::default(), self.floors, swept, false);
        let published = self.shared.published.load_full();
        // A split changes no session; the child loads the stored ones.
        let mut sessions = Sessions::default();
        let tally = self.progress.tally.clone();
        let mut applier = Applier::new(work, &mut sessions, &published, None, tally);
        let members = self.progress.membership_index();
        let outcome = applier.split_entry(&entry, position.index, members, Half::Child)?;
        if !matches!(outcome, Outcome::Split { .. }) {
            return Ok(None);
        }
        let birth = LogPosition { term: Term(0), leader: ReplicaId(0), index: position.index };
        let membership = (birth, entry.split.membership.clone());
        let Changes { mut batch, point, .. } = applier.finish(birth, Some(&membership))?;
        if defect!(CHILD_FORGETS_ANSWERS) {
            for key in self.sessions.chunk_keys() {
                batch.delete(Family::Session, key, birth.index.0, 0);
            }
        }
        Ok(Some(Seed { split: *entry.split, batch, point }))
    }

    /// Applies committed entries, in log order. Only tests call it: a replica takes the two steps
    /// itself, [`StateMachine::prepare`] and [`StateMachine::apply_prepared`], and reads cold
    /// records in between.
    ///
    /// All their changes form one engine batch and become visible at once. `gate` is the journal's
    /// logical end after the last entry: the change does not become durable here before the journal
    /// is durable up to it. The resulting state does not depend on how entries are divided among
    /// calls. Waits for the disk if something is not in memory.
    ///
    /// # Errors
    /// [`Error::OutOfOrder`], [`Error::UnknownVersion`], [`Error::UnknownOperation`],
    /// [`Error::MalformedEntry`]: nothing was applied; stop the replica. Engine errors: the
    /// machine refuses further calls ([`Error::Poisoned`]); stop the replica.
    pub fn apply(&mut self, entries: &[LogEntry], gate: u64) -> Result<ApplyResult> {
        let prepared = self.prepare(entries)?;
        self.apply_prepared(prepared, gate)
    }

    /// Applies prepared entries, like [`StateMachine::apply`]. Cost: memory only, if the cold
    /// records have been read.
    ///
    /// # Errors
    /// Engine errors, as [`StateMachine::apply`].
    ///
    /// # Panics
    /// If entries were applied since these were prepared.
    pub fn apply_prepared(&mut self, prepared: Prepared, gate: u64) -> Result<ApplyResult> {
        let point = self.progress.applied().point;
        assert_eq!(prepared.base, point, "entries are prepared for the state they are applied to");
        let Some(last) = prepared.decoded.last().map(|entry| entry.position) else {
            return Ok(ApplyResult { point, lag_ms: self.progress.lag_ms, ..<_>::default() });
        };
        self.poisoned = true;
        let result = self.apply_decoded(prepared, last, gate)?;
        self.poisoned = false;
        Ok(result)
    }

    fn apply_decoded(
        &mut self,
        prepared: Prepared,
        last: LogPosition,
        gate: u64,
    ) -> Result<ApplyResult> {
        prepared.count_lookups();
        let Prepared { decoded, known, base, responds, .. } = prepared;
        let positions: PerEntry<LogPosition> = decoded.iter().map(|entry| entry.position).collect();
        let swept = std::mem::take(&mut self.swept);
        let (lag_ms, tally) = (self.progress.lag_ms, std::mem::take(&mut self.progress.tally));
        let work = Working::new(&self.engine, base, known, self.floors, swept, tally.counts());
        let published = self.shared.published.load_full();
        let mut applier = Applier::new(work, &mut self.sessions, &published, lag_ms, tally);
        applier.responds = responds;
        let mut outcomes = PerEntry::with_capacity(positions.len());
        let mut revisions = PerEntry::with_capacity(positions.len());
        let mut memberships = Vec::new();
        let mut members = self.progress.membership_index();
        let mut previous = self.progress.applied().position;
        for Decoded { position, body } in decoded {
            applier.note_run(previous.replace(position), position, body.stamp());
            let (entry_outcomes, at) = match body {
                Body::Envelope(envelope) => applier.envelope(envelope, position)?,
                Body::Split(entry) => {
                    let split =
                        applier.split_entry(&entry, position.index, members, Half::Parent)?;
                    let outcomes = PerCommand::from_buf([vec![split]]);
                    let revisions = PerCommand::from_buf([applier.revision()]);
                    if responds { (outcomes, revisions) } else { Default::default() }
                }
                Body::Membership(membership) => {
                    members = Some(position.index);
                    memberships.push((position, membership));
                    Default::default()
                }
                Body::Blank => Default::default(),
            };
            outcomes.push(entry_outcomes);
            revisions.push(at);
        }
        let mut changes = applier.finish(last, memberships.last())?;
        assert!(changes.point.revision >= base.revision, "revisions never go back");
        assert!(changes.point.clock_ms >= base.clock_ms, "range time never goes back");
        (self.floors, self.swept) = (changes.floors, std::mem::take(&mut changes.swept));
        self.unindexed += changes.unindexed;
        self.write(&mut changes, gate)?;
        (self.progress.lag_ms, self.progress.tally) = (changes.lag_ms, changes.tally);
        self.progress.advance(positions.into_iter(), memberships, changes.point);
        self.progress.forget_before(self.engine.durable_point());
        self.raise_floors_if_due(changes.point.clock_ms)?;
        Ok(ApplyResult {
            outcomes,
            revisions,
            events: changes.events,
            grants: changes.grants,
            config: changes.config,
            compacted: changes.compacted,
            ends_watches: changes.ends_watches,
            has_split: changes.has_split,
            has_new_parts: changes.commits.has_new_parts,
            has_ended_parts: changes.commits.has_ended_parts,
            has_new_decisions: changes.commits.has_new_decisions,
            has_ended_decisions: changes.commits.has_ended_decisions,
            due_ms: changes.due_ms,
            urgent_due_ms: changes.urgent_due_ms,
            point: changes.point,
            lag_ms: changes.lag_ms,
        })
    }

    /// Takes the batch and the published state out of `changes`, and makes them visible.
    fn write(&mut self, changes: &mut Changes, gate: u64) -> Result<()> {
        // Before readers see the new span, or a count of keys would include those outside it.
        if let Some(config) = changes.config {
            self.set_engine_span(config, changes.point.index);
        }
        // This comes before the batch: a reader may refuse a state that is still readable, but must
        // never read one that is not.
        let published = changes.published.take().map(Arc::new);
        if let Some(published) = &published {
            // Imported versions become visible one by one, even if the batch resumes the range.
            if published.backup.is_suspended || changes.has_imported {
                self.shared.is_suspended.store(true, Ordering::Release);
            }
            if changes.commits.has_new_parts {
                let before = self.shared.published.load();
                let both = before.transactions.parts.union(&published.transactions.parts);
                self.shared.parts.show(Some(Arc::new(both)));
            }
            self.shared.published.store(published.clone());
        }
        // Before the floors and the batch, in which a reader no longer finds these keys.
        if changes.has_unindexed_keys {
            self.shared.indexed_since.store(changes.point.revision.0, Ordering::SeqCst);
        }
        self.publish_counters();
        // Before the write: a reader that sees these entries must not see an older count.
        if changes.tally.counts() || changes.config.is_some() {
            self.publish_tally(&changes.tally);
        }
        self.engine.write(std::mem::take(&mut changes.batch), changes.point, gate)?;
        // Flush a new count, because a replay of the log after a crash would not restore it.
        if std::mem::take(&mut self.has_unstored_count) {
            self.engine.seal();
        }
        if changes.compacted.is_some() {
            holdfast_env::sometimes!(HISTORY_COMPACTED);
        }
        if changes.has_split {
            holdfast_env::sometimes!(SPLIT_APPLIED);
        }
        if let Some(published) = published {
            if changes.commits.has_ended_parts {
                self.shared.parts.show(Some(published.transactions.parts.clone()));
            }
            let watermark = published.backup.watermark(published.compacted);
            self.engine.set_watermark(watermark, changes.point.index);
            self.shared.is_suspended.store(published.backup.is_suspended, Ordering::Release);
        }
        Ok(())
    }

    /// Raises the floors once enough has been removed from the expiry index.
    fn raise_floors_if_due(&mut self, clock_ms: u64) -> Result<()> {
        if self.unindexed >= UNINDEXED_MAX {
            self.unindexed = 0;
            self.raise_floors(clock_ms)?;
            self.publish_counters();
        }
        Ok(())
    }

    /// Lets the engine drop the records that are outside the span since the entry at `since`, or an
    /// earlier one. Readers and apply check the span themselves and never see them.
    fn set_engine_span(&self, config: RangeConfig, since: LogIndex) {
        // A range that has always owned everything has nothing to drop.
        if config.span != Span::ALL || config.epoch > RangeEpoch(1) {
            let owns = move |family, key: &[u8]| is_owned(config.span, family, key);
            self.engine.set_span(config.epoch.0, since, Arc::new(owns));
        }
    }

    fn publish_tally(&self, tally: &Tally) {
        *self.shared.counted.lock() = tally.counted(self.shared.published.load().span());
    }

    fn publish_counters(&self) {
        let shared = &self.shared;
        // Most entries change no floor. A load costs much less than a store, which has to
        // synchronize with every reading thread.
        if **shared.floors.load() != self.floors {
            shared.floors.store(Arc::new(self.floors));
        }
        shared.sessions.store(self.sessions.len(), Ordering::Relaxed);
        shared.session_results.store(self.sessions.results(), Ordering::Relaxed);
        shared.session_bytes.store(self.sessions.bytes(), Ordering::Relaxed);
    }

    /// Raises the floor of each class of the expiry index to its first live entry. If a class has
    /// none, no later entry can be due before `clock_ms`.
    fn raise_floors(&mut self, clock_ms: u64) -> Result<()> {
        let span = self.shared.published.load().span();
        for class in ExpiryClass::ALL {
            let floor_ms = self.floors.of(class);
            let first = first_due_ms(&self.engine, span, class, floor_ms)?;
            self.floors.set(class, first.unwrap_or(clock_ms).max(floor_ms));
        }
        Ok(())
    }
}
