//! The state machine of a range (one shard): it applies committed log entries, and returns outcomes
//! and watch events.
//!
//! A replica applies a batch of entries in three steps. [`StateMachine::prepare`] decodes them, and
//! looks up their records in memory. The replica reads the *cold* records, which need the disk, on
//! other threads. [`StateMachine::apply_prepared`] then executes the commands and writes one engine
//! batch.
//!
//! Readers run concurrently. They get keys from the engine, and the range's metadata (such as its
//! configuration and users) from a copy in memory. A *read point* identifies a state by its
//! revision, log index and range time (the replicated clock). The *span* is the interval of key
//! hashes that the range owns.

use std::mem::take;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_lsm::{Batch, Engine, Family, ReadPoint};
use holdfast_model::{LogIndex, RangeEpoch, ReplicaId, Revision, Span, Term};

use crate::apply::{Applier, ApplyChanges, SplitHalf};
use crate::auth::{AuthRecordId, AuthRole, AuthStore};
use crate::command::{Configure, Split};
use crate::decode::{DecodedEntry, EntryBody, decode};
use crate::deletion_times::DeletionTimes;
use crate::digest::Digester;
use crate::empty_interval::EmptyInterval;
use crate::foreign::is_owned;
use crate::live::LiveCount;
use crate::prefetch::{PrefetchScope, Prefetched, PreparedEntries};
use crate::progress::Progress;
use crate::reader::{RangeMetadata, Reader, SharedState, first_due_ms};
use crate::records::{
    ALARMS, AUTH, AlarmsRecord, AuthRecord, AuthRoleRecord, AuthUserRecord, BACKUP, COMPACTED,
    CompactedRecord, DELETIONS, ExpiryClass, ExpiryFloors, RANGE_CONFIG, REVISION_SAMPLES, RUNS,
    RevisionSamplesRecord, SPLIT, SPLIT_HAZARDS, auth_record_bounds, auth_record_id_from_key,
    decode_record,
};
use crate::sessions::Sessions;
use crate::split_hazards::SplitHazards;
use crate::tally::{ARCS, Tally};
use crate::transactions::Transactions;
use crate::write_buffer::WriteBuffer;
use crate::{
    Applied, ApplyResult, Error, Lineage, LogEntry, LogPosition, Outcome, PerCommand, PerEntry,
    RangeConfig, Result,
};

/// Number of removals from the expiry index after which its first live entry is located again, so
/// that readers and `Expire` do not scan through tombstones.
const EXPIRY_REMOVALS_MAX: u64 = 4_096;

/// The first state of the new range (the *child*) in a split, relative to the state of its parent.
pub struct SplitSeed {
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
    /// The state that readers see, including the metadata.
    shared: Arc<SharedState>,
    /// The last applied log position, and the last durable one.
    progress: Progress,
    /// The results of clients' recent writes, by which retries are recognized.
    sessions: Sessions,
    /// The times at which scans of the *expiry index* start, to skip tombstones. That index lists
    /// keys, leases, locks and sessions by the time at which they expire.
    floors: ExpiryFloors,
    /// Entries removed from the expiry index since its floors were last raised.
    expiry_removals: u64,
    /// A key interval known to be empty, which scans skip.
    known_empty: EmptyInterval,
    /// Number of scans that were started to measure the live data (the newest version of each key).
    /// It identifies the latest one.
    live_counts_started: u64,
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
            expiry_removals: 0,
            known_empty: EmptyInterval::default(),
            live_counts_started: 0,
            has_unstored_count: false,
            poisoned: false,
        };
        machine.load()?;
        Ok(machine)
    }

    /// Makes readers refuse everything until [`StateMachine::replaced`], while a Raft snapshot is
    /// installed. Otherwise readers would briefly apply the old span to the snapshot's state.
    pub fn withdraw(&self) {
        self.shared.metadata.store(Arc::new(RangeMetadata::withdrawn()));
        // Until the snapshot is loaded, readers must rely neither on the list of prepared
        // cross-range transactions (`parts`) nor on the expiry index.
        self.shared.parts.publish(None);
        self.shared.expiry_index_valid_from.store(u64::MAX, Ordering::SeqCst);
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
        let before = take(&mut self.sessions);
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
        let mut metadata = RangeMetadata { since: point.index, ..RangeMetadata::default() };
        if let Some(record) = self.engine.get(Family::Meta, &RANGE_CONFIG, point)? {
            let configure: Configure = decode_record("meta", record.value)?;
            let bad = Error::MalformedRecord { family: "meta", what: "range has no span" };
            let config = RangeConfig::of(&configure).ok_or(bad)?;
            self.set_engine_span(config, LogIndex(record.seq));
            metadata.config = Some(config);
        }
        if let Some(value) = meta(&COMPACTED)? {
            let record: CompactedRecord = decode_record("meta", value)?;
            metadata.compacted = Revision(record.revision);
        }
        if let Some(value) = meta(&REVISION_SAMPLES)? {
            let record: RevisionSamplesRecord = decode_record("meta", value)?;
            metadata.revision_samples = record.revision_samples;
        }
        if let Some(value) = meta(&DELETIONS)? {
            let bad = Error::MalformedRecord { family: "meta", what: "invalid times of deletions" };
            metadata.deletions =
                Arc::new(DeletionTimes::of(&decode_record("meta", value)?).ok_or(bad)?);
        }
        if let Some(value) = meta(&ALARMS)? {
            let record: AlarmsRecord = decode_record("meta", value)?;
            metadata.alarms = record.alarms()?;
        }
        if let Some(value) = meta(&AUTH)? {
            metadata.auth = Arc::new(self.load_auth(decode_record("meta", value)?, point)?);
        }
        if let Some(value) = meta(&BACKUP)? {
            metadata.backup = Arc::new(decode_record("meta", value)?);
        }
        if let Some(value) = meta(&SPLIT)? {
            metadata.lineage = Lineage::of(&decode_record("meta", value)?);
        }
        if let Some(value) = meta(&RUNS)? {
            metadata.runs = Arc::new(decode_record("meta", value)?);
        }
        if let Some(value) = meta(&SPLIT_HAZARDS)? {
            let bad = Error::MalformedRecord { family: "meta", what: "invalid attachment counts" };
            metadata.split_hazards = SplitHazards::of(decode_record("meta", value)?).ok_or(bad)?;
        }
        let Progress { tally, loaded_history_bytes, .. } = &mut self.progress;
        let revisions = (metadata.compacted, point.revision);
        tally.load_history(*loaded_history_bytes, revisions, || needed_file_bytes(&self.engine));
        metadata.transactions = Transactions::load(&self.engine, point)?;
        self.shared.parts.publish(Some(metadata.transactions.parts.clone()));
        self.engine.set_watermark(metadata.backup.watermark(metadata.compacted), point.index);
        self.shared.is_suspended.store(metadata.backup.is_suspended, Ordering::Release);
        self.shared.metadata.store(Arc::new(metadata));
        self.sessions = Sessions::load(&self.engine, point)?;
        self.floors = ExpiryFloors::default();
        self.raise_floors(point.clock_ms)?;
        self.expiry_removals = 0;
        self.known_empty = EmptyInterval::default();
        self.publish_counters();
        self.shared.expiry_index_valid_from.store(point.revision.0, Ordering::SeqCst);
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

    /// Starts to count the live data, if [`Reader::needs_live_count`]. Read the state with
    /// [`LiveCount::read_more`] while entries continue to be applied, then call
    /// [`StateMachine::finish_live_count`]. An earlier count is abandoned. Cost: memory only; the
    /// engine seals its memtable.
    pub fn start_live_count(&mut self) -> Option<LiveCount> {
        let config = self.shared.metadata.load().config?;
        if !self.reader().needs_live_count() {
            return None;
        }
        self.live_counts_started += 1;
        let arcs = if config.may_split { ARCS } else { 1 };
        self.progress.tally.begin(self.live_counts_started, arcs);
        let held = self.engine.hold();
        let shared = self.shared.clone();
        Some(LiveCount::new(held, config.span, shared, self.live_counts_started, arcs))
    }

    /// Installs the result of a count that has read all keys. It is stored with the next entry, and
    /// readers see it at once ([`Reader::live`]).
    pub fn finish_live_count(&mut self, count: &LiveCount) {
        let tally = &mut self.progress.tally;
        let has_history = tally.counted(Span::ALL).is_some();
        tally.end(count.number, &count.found);
        if !has_history {
            let revisions = (self.shared.metadata.load().compacted, count.revision());
            tally.estimate_history(revisions, || needed_file_bytes(&self.engine));
        }
        self.has_unstored_count = true;
        self.publish_tally(&self.progress.tally);
    }

    /// Like [`Reader::compactable`], but returns the revision that shortens an automatic history to
    /// `bytes`, whatever its setting. `None` unless the range is counted.
    pub fn compactable_to_size(&self, bytes: u64, now_ms: u64) -> Option<Revision> {
        let revision = self.progress.tally.history.revision_leaving(bytes)?;
        self.shared.metadata.load().compactable_upto(revision, now_ms)
    }

    /// Stops counting the live data.
    pub fn stop_live_count(&mut self) {
        self.progress.tally = Tally::default();
        self.publish_tally(&self.progress.tally);
    }

    /// Decodes and checks committed entries, and looks up in memory the records they need.
    ///
    /// Read the cold ones ([`PreparedEntries::take_cold`]) before applying the entries; apply reads
    /// what is still missing. Nothing may be applied in between. Cost: memory only.
    ///
    /// # Errors
    /// As [`StateMachine::apply`]; nothing was applied.
    pub fn prepare(&self, entries: &[LogEntry]) -> Result<PreparedEntries> {
        self.prepare_for(entries, true)
    }

    /// Like [`StateMachine::prepare`], for entries whose clients get their responses from another
    /// replica. The entries change the state in the same way. Their lists of outcomes and revisions
    /// are empty, and no value is read for the response to a put or a delete.
    ///
    /// # Errors
    /// As [`StateMachine::prepare`].
    pub fn prepare_without_responses(&self, entries: &[LogEntry]) -> Result<PreparedEntries> {
        self.prepare_for(entries, false)
    }

    fn prepare_for(&self, entries: &[LogEntry], responds: bool) -> Result<PreparedEntries> {
        if self.poisoned {
            return Err(Error::Poisoned);
        }
        let decoded = decode(entries, self.progress.next_index())?;
        let start_point = self.progress.applied().point;
        let metadata = self.shared.metadata.load();
        let scope = PrefetchScope {
            span: metadata.span(),
            may_split: metadata.config.is_some_and(|config| config.may_split),
            counts: self.progress.tally.counts(),
        };
        let decoded = (decoded, responds);
        let in_memory = (&self.sessions, &*metadata.transactions.parts);
        PreparedEntries::new(
            &self.engine,
            start_point,
            decoded,
            self.floors,
            &self.known_empty,
            in_memory,
            scope,
        )
    }

    /// Returns the state of the child if `entry`, the next one to apply, is a split that will be
    /// accepted; `None` if it will be refused, or is no split.
    ///
    /// Changes nothing, and returns the same on every replica, apart from the count of live data.
    /// Nothing else may be applied before `entry`. Cost: memory only.
    ///
    /// # Errors
    /// As [`StateMachine::prepare`].
    pub fn seed(&self, entry: &LogEntry) -> Result<Option<SplitSeed>> {
        if self.poisoned {
            return Err(Error::Poisoned);
        }
        let decoded = decode(std::slice::from_ref(entry), self.progress.next_index())?.pop();
        let Some(DecodedEntry { position, body: EntryBody::Split(entry) }) = decoded else {
            return Ok(None);
        };
        let (start_point, known_empty) = (self.progress.applied().point, EmptyInterval::default());
        let buffer = WriteBuffer::new(
            &self.engine,
            start_point,
            Prefetched::default(),
            self.floors,
            known_empty,
            false,
        );
        let metadata = self.shared.metadata.load_full();
        // A split changes no session; the child loads the stored ones.
        let mut sessions = Sessions::default();
        let tally = self.progress.tally.clone();
        let mut applier = Applier::new(buffer, &mut sessions, &metadata, None, tally);
        let members = self.progress.membership_index();
        let outcome = applier.split_entry(&entry, position.index, members, SplitHalf::Child)?;
        if !matches!(outcome, Outcome::Split { .. }) {
            return Ok(None);
        }
        let birth = LogPosition { term: Term(0), leader: ReplicaId(0), index: position.index };
        let membership = (birth, entry.split.membership.clone());
        let ApplyChanges { mut batch, point, .. } = applier.finish(birth, Some(&membership))?;
        if defect!(CHILD_FORGETS_ANSWERS) {
            for key in self.sessions.chunk_keys() {
                batch.delete(Family::Session, key, birth.index.0, 0);
            }
        }
        Ok(Some(SplitSeed { split: *entry.split, batch, point }))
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
    pub fn apply_prepared(&mut self, prepared: PreparedEntries, gate: u64) -> Result<ApplyResult> {
        let point = self.progress.applied().point;
        assert_eq!(
            prepared.start_point, point,
            "entries are prepared for the state they are applied to"
        );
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
        prepared: PreparedEntries,
        last: LogPosition,
        gate: u64,
    ) -> Result<ApplyResult> {
        prepared.count_lookups();
        let PreparedEntries { decoded, known, start_point: start, responds, .. } = prepared;
        let positions: PerEntry<LogPosition> = decoded.iter().map(|entry| entry.position).collect();
        let (empty, tally) = (take(&mut self.known_empty), take(&mut self.progress.tally));
        let buffer =
            WriteBuffer::new(&self.engine, start, known, self.floors, empty, tally.counts());
        let (lag_ms, metadata) = (self.progress.lag_ms, self.shared.metadata.load_full());
        let mut applier = Applier::new(buffer, &mut self.sessions, &metadata, lag_ms, tally);
        applier.responds = responds;
        let mut outcomes = PerEntry::with_capacity(positions.len());
        let mut revisions = PerEntry::with_capacity(positions.len());
        let mut memberships = Vec::new();
        let mut members = self.progress.membership_index();
        let mut previous = self.progress.applied().position;
        for DecodedEntry { position, body } in decoded {
            applier.record_leader_run(previous.replace(position), position, body.stamp());
            let (entry_outcomes, at) = match body {
                EntryBody::Envelope(envelope) => applier.envelope(envelope, position)?,
                EntryBody::Split(entry) => {
                    let split =
                        applier.split_entry(&entry, position.index, members, SplitHalf::Parent)?;
                    let outcomes = PerCommand::from_buf([vec![split]]);
                    let revisions = PerCommand::from_buf([applier.revision()]);
                    if responds { (outcomes, revisions) } else { Default::default() }
                }
                EntryBody::Membership(membership) => {
                    members = Some(position.index);
                    memberships.push((position, membership));
                    Default::default()
                }
                EntryBody::Blank => Default::default(),
            };
            outcomes.push(entry_outcomes);
            revisions.push(at);
        }
        let mut changes = applier.finish(last, memberships.last())?;
        assert!(changes.point.revision >= start.revision, "revisions never go back");
        assert!(changes.point.clock_ms >= start.clock_ms, "range time never goes back");
        (self.floors, self.known_empty) = (changes.floors, take(&mut changes.known_empty));
        self.expiry_removals += changes.expiry_removals;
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

    /// Takes the batch and the metadata out of `changes`, and makes them visible.
    fn write(&mut self, changes: &mut ApplyChanges, gate: u64) -> Result<()> {
        // Before readers see the new span, or a count of keys would include those outside it.
        if let Some(config) = changes.config {
            self.set_engine_span(config, changes.point.index);
        }
        // This comes before the batch: a reader may refuse a state that is still readable, but must
        // never read one that is not.
        let metadata = changes.metadata.take().map(Arc::new);
        if let Some(metadata) = &metadata {
            // Imported versions become visible one by one, even if the batch resumes the range.
            if metadata.backup.is_suspended || changes.has_imported {
                self.shared.is_suspended.store(true, Ordering::Release);
            }
            if changes.commits.has_new_parts {
                let before = self.shared.metadata.load();
                let both = before.transactions.parts.union(&metadata.transactions.parts);
                self.shared.parts.publish(Some(Arc::new(both)));
            }
            self.shared.metadata.store(metadata.clone());
        }
        // Before the floors and the batch, in which a reader no longer finds these keys.
        if changes.has_key_expiry_removals {
            self.shared.expiry_index_valid_from.store(changes.point.revision.0, Ordering::SeqCst);
        }
        self.publish_counters();
        // Before the write: a reader that sees these entries must not see an older count.
        if changes.tally.counts() || changes.config.is_some() {
            self.publish_tally(&changes.tally);
        }
        self.engine.write(take(&mut changes.batch), changes.point, gate)?;
        // Flush a new count, because a replay of the log after a crash would not restore it.
        if take(&mut self.has_unstored_count) {
            self.engine.seal();
        }
        if changes.compacted.is_some() {
            holdfast_env::sometimes!(HISTORY_COMPACTED);
        }
        if changes.has_split {
            holdfast_env::sometimes!(SPLIT_APPLIED);
        }
        if let Some(metadata) = metadata {
            if changes.commits.has_ended_parts {
                self.shared.parts.publish(Some(metadata.transactions.parts.clone()));
            }
            let watermark = metadata.backup.watermark(metadata.compacted);
            self.engine.set_watermark(watermark, changes.point.index);
            self.shared.is_suspended.store(metadata.backup.is_suspended, Ordering::Release);
        }
        Ok(())
    }

    /// Raises the floors once enough has been removed from the expiry index.
    fn raise_floors_if_due(&mut self, clock_ms: u64) -> Result<()> {
        if self.expiry_removals >= EXPIRY_REMOVALS_MAX {
            self.expiry_removals = 0;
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
        *self.shared.counted.lock() = tally.counted(self.shared.metadata.load().span());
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
        let span = self.shared.metadata.load().span();
        for class in ExpiryClass::ALL {
            let floor_ms = self.floors.of(class);
            let first = first_due_ms(&self.engine, span, class, floor_ms)?;
            self.floors.set(class, first.unwrap_or(clock_ms).max(floor_ms));
        }
        Ok(())
    }
}

/// Returns about how many bytes of the engine's files a reader may still need.
fn needed_file_bytes(engine: &Engine) -> u64 {
    engine.stats().own_file_bytes().saturating_sub(engine.dead_bytes())
}
