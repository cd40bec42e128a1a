//! Reads the state of a range (one shard), concurrently with the state machine that changes it.
//!
//! Every read runs at a *read point*: a revision, a log index, and a *range time*, the replicated
//! clock by which keys expire. Keys come from the engine. The configuration, users and similar
//! state come from [`RangeMetadata`], an immutable copy in memory. The *span* is the interval of
//! key hashes that the range owns. Its *epoch* increases when a split changes the span.
//!
//! Owns: the choice of a read point, the entries hidden from a read, pages and their limits.
//! Must never know: whether the read point is fresh enough for the caller; `replica` decides that.
//! Invariants:
//! * A read of the current state hides entries that have expired by the clock of its read point. A
//!   read at an explicit revision hides nothing.
//! * Nothing outside the span is returned. A read during which the range splits fails with
//!   `WrongSpan`, because the engine may have dropped records of the previous span.
//! * The replicated compacted revision decides what can be read, never what the engine still holds.
//!   Only backups read below it, back to the revisions that the range retains for them.

mod backup;
mod coordination;
mod count;
mod etcd;
mod history;
mod history_hash;
mod pages;
mod parts;
mod size;
mod unchanged;

use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwap;
use bytes::Bytes;
use holdfast_env::lock::Mutex;
use holdfast_lsm::{Cached, Engine, Family, IsWanted, ReadPoint, Record};
use holdfast_model::{History, LogIndex, RangeEpoch, Revision, Span};

pub use backup::{BACKUP_PAGE_BYTES_MAX, BackupPage, BackupPart, BackupRequest};
pub use coordination::LeaseInfo;
pub use count::CountPage;
pub use history::{ChangesPage, Versions};
pub use history_hash::HistoryHash;
pub(crate) use pages::successor;
pub use pages::{Page, ScanRequest};
pub use size::SizePage;
pub use unchanged::KeySet;

use crate::apply::compactable;
use crate::auth::AuthStore;
use crate::backup_state::BackupState;
use crate::command::EtcdAlarmKind;
use crate::command::RETAINED_APPLY_VERSION;
use crate::deletion_times::DeletionTimes;
use crate::foreign::is_owned;
use crate::progress::with_first_revision;
use crate::records::{
    APPLIED, AppliedRecord, ExpiryClass, ExpiryEntry, ExpiryFloors, RevisionSample, decode_record,
};
use crate::runs::{LeaderRun, LeaderRuns};
use crate::split_hazards::SplitHazards;
use crate::tally::{LiveDataSize, Precision};
use crate::transactions::Transactions;
use crate::write_buffer::decode;
use crate::{Alarm as EtcdAlarm, Entry, Error, Lineage, LiveData, RangeConfig, Result};

/// Maximum number of restarts of a read of the current state whose revision was compacted
/// meanwhile.
const RESTARTS_MAX: usize = 64;
/// Maximum number of entries outside the span that one search of the expiry index reads through.
const FOREIGN_ENTRIES_MAX: usize = 512;

/// The state that readers get from memory instead of the engine. It is replaced as a whole.
#[derive(Clone, Debug, Default)]
pub(crate) struct RangeMetadata {
    /// The log index from which this copy is valid. Readers get it before the engine shows that
    /// index. It is [`NEVER`] while a snapshot is being installed.
    pub since: LogIndex,
    pub config: Option<RangeConfig>,
    /// The oldest revision that is still readable.
    pub compacted: Revision,
    /// Samples of the revision at past times, which drive the compaction of history.
    pub revision_samples: Vec<RevisionSample>,
    /// The approximate wall times of past deletions.
    pub deletions: Arc<DeletionTimes>,
    /// The alarms of an etcd keyspace, sorted by kind and member.
    pub alarms: Vec<EtcdAlarm>,
    /// The users and roles of an etcd keyspace.
    pub auth: Arc<AuthStore>,
    /// The revisions that are retained for backups, and the state of a restore.
    pub backup: Arc<BackupState>,
    /// The split that created the range, and its own latest split.
    pub lineage: Lineage,
    /// The latest leaders, each with the index of its first entry.
    pub runs: Arc<LeaderRuns>,
    /// The leases and transactions whose keys a split could put into different ranges.
    pub split_hazards: SplitHazards,
    /// The prepared transactions and commit decisions of two-phase commit.
    pub transactions: Transactions,
}

/// An index that no state reaches.
const NEVER: LogIndex = LogIndex(u64::MAX);

impl RangeMetadata {
    /// Returns the newest revision up to `wanted` to which the leader may compact by itself at
    /// range time `now_ms`, if that drops anything.
    pub fn compactable_upto(&self, wanted: Revision, now_ms: u64) -> Option<Revision> {
        if self.backup.is_suspended || self.config?.history == History::Manual {
            return None;
        }
        let retained = self.transactions.oldest_retained_revision(now_ms).unwrap_or(wanted);
        Some(wanted.min(retained)).filter(|revision| *revision > self.compacted.max(Revision(1)))
    }

    /// Returns the placeholder that makes all reads fail while a snapshot replaces the state.
    pub fn withdrawn() -> Self {
        Self { since: NEVER, ..Self::default() }
    }

    /// Returns the span; the whole ring before the first configuration.
    pub fn span(&self) -> Span {
        self.config.map_or(Span::ALL, |config| config.span)
    }
}

/// State shared by the state machine and its readers.
#[derive(Default)]
pub(crate) struct SharedState {
    pub metadata: ArcSwap<RangeMetadata>,
    /// The prepared transactions, whose locks reads must respect.
    pub parts: parts::PublishedParts,
    /// The times before which the *expiry index* (the list of everything with a TTL, by expiry
    /// time) has only tombstones. Its scans start there.
    pub floors: ArcSwap<ExpiryFloors>,
    /// The revision since which no key has been removed from the expiry index. The index has no
    /// history, so it is not valid for older revisions.
    pub expiry_index_valid_from: AtomicU64,
    /// Whether the range rejects clients, as during a restore. Set before the state that suspends
    /// the range is visible, and cleared after the one that resumes it.
    pub is_suspended: AtomicBool,
    /// Statistics of the client sessions, which deduplicate retried writes: their number, the
    /// number of their stored results, and their size.
    pub sessions: AtomicU64,
    pub session_results: AtomicU64,
    pub session_bytes: AtomicU64,
    /// The size of the live data (the newest version of each key), if it is counted. Locked while
    /// it is copied, so that a size is never seen with the span of another moment.
    pub counted: Mutex<Option<LiveDataSize>>,
    /// Called with every error that is caused by corruption of this replica.
    callback: OnceLock<DamageCallback>,
}

type DamageCallback = Box<dyn Fn(&Error) + Send + Sync>;

impl SharedState {
    /// Passes `result` through, and calls the damage callback if it means that this replica or its
    /// disk is damaged.
    pub(crate) fn report_damage<T>(&self, result: Result<T>) -> Result<T> {
        if let (Err(error), Some(callback)) = (&result, self.callback.get())
            && (error.is_corruption() || error.is_fatal())
        {
            callback(error);
        }
        result
    }
}

/// The state that a read sees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum At {
    /// The newest published one.
    Current,
    /// An earlier read point (from a token or a page): its revision, hiding entries that had
    /// expired by its clock.
    Point(ReadPoint),
    /// A revision, hiding nothing.
    Revision(Revision),
}

/// The size of the session table; its limit is
/// [`SESSION_TABLE_BYTES_MAX`](crate::SESSION_TABLE_BYTES_MAX).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SessionStats {
    /// Sessions, including ended ones whose id is still refused.
    pub sessions: u64,
    /// Number of stored results.
    pub results: u64,
    /// Size of the table, bytes.
    pub bytes: u64,
}

/// Number of keys that a read examines between two checks for cancellation.
const CANCEL_CHECK_KEYS: usize = 256;

/// A view of one range's state. Cheap to clone; never blocks `apply`.
#[derive(Clone)]
pub struct Reader {
    engine: Arc<Engine>,
    shared: Arc<SharedState>,
    /// Returns false once the caller has cancelled the read. With `None`, the read always
    /// completes.
    is_wanted: Option<IsWanted>,
    /// `None`: it reads at any epoch.
    planned_epoch: Option<RangeEpoch>,
}

/// The resolved state of one read.
struct ReadView {
    point: ReadPoint,
    /// Range time by which expired entries are hidden; none hides nothing.
    expiry_cutoff_ms: Option<u64>,
    config: RangeConfig,
}

impl ReadView {
    fn is_visible(&self, entry: &Entry) -> bool {
        self.expiry_cutoff_ms.is_none_or(|clock_ms| !entry.is_expired(clock_ms))
    }
}

impl Reader {
    pub(crate) fn new(engine: Arc<Engine>, shared: Arc<SharedState>) -> Self {
        Self { engine, shared, is_wanted: None, planned_epoch: None }
    }

    /// Returns the same view for reads that fail with [`Error::WrongSpan`] unless the range is at
    /// `epoch` from their start to their end; 0 means any epoch. Without this, a read of more than
    /// single keys covers the span that the range has when the read starts.
    #[must_use]
    pub fn planned_for(&self, epoch: RangeEpoch) -> Self {
        Self { planned_epoch: Some(epoch).filter(|epoch| epoch.0 != 0), ..self.clone() }
    }

    /// Returns the epoch that [`Reader::planned_for`] has set.
    pub fn planned_epoch(&self) -> Option<RangeEpoch> {
        self.planned_epoch
    }

    /// Returns the same view for a read that ends with [`Error::Canceled`] soon after `is_wanted`
    /// returns false. It is called between keys and must be cheap.
    #[must_use]
    pub fn while_wanted(self, is_wanted: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self { is_wanted: Some(Arc::new(is_wanted)), ..self }
    }

    /// Ends a read that has examined `keys` keys so far, if its caller no longer waits.
    fn check_cancelled(&self, keys: usize) -> Result<()> {
        match &self.is_wanted {
            Some(is_wanted) if keys.is_multiple_of(CANCEL_CHECK_KEYS) && !is_wanted() => {
                Err(Error::Canceled)
            }
            _ => Ok(()),
        }
    }

    /// Registers `callback`, which is called with every error that means that the replica or its
    /// disk is damaged, from any reader of the state. It must return at once. Only the first
    /// registered callback is used.
    pub fn on_damage(&self, callback: impl Fn(&Error) + Send + Sync + 'static) {
        // A second callback is ignored, as documented.
        let _ = self.shared.callback.set(Box::new(callback));
    }

    /// Returns the newest read point.
    pub fn point(&self) -> ReadPoint {
        with_first_revision(self.engine.read_point())
    }

    /// Returns the range's configuration; none before the first one.
    pub fn range_config(&self) -> Option<RangeConfig> {
        self.shared.metadata.load().config
    }

    /// Returns [`RangeConfig::limit_factor`]; 1 before the first configuration.
    pub fn limit_factor(&self) -> usize {
        self.range_config().map_or(1, |config| config.limit_factor())
    }

    /// Returns the split that created the range, and its own latest split. They change together
    /// with its configuration.
    pub fn lineage(&self) -> Lineage {
        self.shared.metadata.load().lineage
    }

    /// Returns the latest runs of the applied log, oldest first. Cost: memory only.
    pub fn runs(&self) -> Vec<LeaderRun> {
        self.shared.metadata.load().runs.runs.clone()
    }

    /// Returns the number of keys and locks that the next split could separate from their lease;
    /// the split is refused unless it is 0. They are counted only while the range [may
    /// split](RangeConfig::may_split). Cost: memory only.
    pub fn loose_attachments(&self) -> u64 {
        let metadata = self.shared.metadata.load();
        metadata.split_hazards.at_risk(metadata.span())
    }

    /// Whether the next split divides an eighth of the ring in which a transaction has used keys
    /// without a common `{tag}`. Cost: memory only.
    pub fn has_loose_transactions(&self) -> bool {
        let metadata = self.shared.metadata.load();
        metadata.split_hazards.has_transactions_at_risk(metadata.span())
    }

    /// Returns the oldest readable revision; 0 if nothing was compacted.
    pub fn compacted(&self) -> Revision {
        self.shared.metadata.load().compacted
    }

    /// Returns the exact size of the live data; `None` if it is not counted, or not yet
    /// ([`StateMachine::start_live_count`](crate::StateMachine::start_live_count)). Cost: a short
    /// lock.
    pub fn live(&self) -> Option<LiveData> {
        self.exact_count().map(|counted| counted.live)
    }

    fn exact_count(&self) -> Option<LiveDataSize> {
        self.counted().filter(|counted| counted.precision >= Precision::Total)
    }

    /// Returns the count of the live data, even if it is an estimate. Cost: a short lock.
    pub fn counted(&self) -> Option<LiveDataSize> {
        *self.shared.counted.lock()
    }

    /// Whether a quota needs the live data to be counted: its exact size is unknown, or would be
    /// after a split, or an earlier release has left the leases out.
    pub fn needs_live_count(&self) -> bool {
        let config = self.range_config();
        let may_split = config.is_some_and(|config| config.may_split);
        let stores_leases = config.is_some_and(|it| it.apply_version >= RETAINED_APPLY_VERSION);
        let needed = if may_split { Precision::Halves } else { Precision::Total };
        self.counted().is_none_or(|counted| {
            counted.precision < needed || stores_leases && counted.lease_bytes.is_none()
        })
    }

    /// Returns the raised alarms, by kind and member.
    pub fn alarms(&self) -> Vec<EtcdAlarm> {
        self.shared.metadata.load().alarms.clone()
    }

    /// Whether an alarm reports that a replica's data differs from the others': nothing may be read
    /// from this range then.
    pub fn is_corrupt(&self) -> bool {
        let metadata = self.shared.metadata.load();
        metadata.alarms.last().is_some_and(|worst| worst.kind == EtcdAlarmKind::Corrupt)
    }

    /// Returns the users of the range's keyspace and their permissions.
    ///
    /// Compare the auth revision again after a read that they allowed: the read may have seen a
    /// later state, to which later rules apply. Cost: a few atomic operations.
    ///
    /// # Errors
    /// [`Error::WrongSpan`] before the first configuration, and while a snapshot replaces the
    /// state: the users are unknown then, and nothing is served.
    pub fn auth(&self) -> Result<Arc<AuthStore>> {
        let metadata = self.shared.metadata.load();
        match metadata.config {
            Some(_) => Ok(metadata.auth.clone()),
            None => Err(Error::WrongSpan { epoch: RangeEpoch(0) }),
        }
    }

    /// Returns the lag of range time behind wall time at the last applied entry with commands,
    /// milliseconds, if that entry records it. May wait for the disk.
    ///
    /// # Errors
    /// Those of the engine.
    pub fn lag_ms(&self) -> Result<Option<i64>> {
        self.shared.report_damage(self.read_lag_ms())
    }

    fn read_lag_ms(&self) -> Result<Option<i64>> {
        let record = self.engine.get(Family::Meta, &APPLIED, self.point())?;
        let record = record.map(|record| decode_record::<AppliedRecord>("meta", record.value));
        Ok(record.transpose()?.and_then(|record| record.current_lag_ms()))
    }

    /// Returns the revision to which the retention setting allows compaction at range time
    /// `now_ms`, for the leader to propose as `Compact`. `None` if there is nothing to drop, or the
    /// range is suspended. The states on which recent transactions across ranges ran are retained.
    pub fn compactable(&self, now_ms: u64) -> Option<Revision> {
        let point = self.point();
        let metadata = self.shared.metadata.load();
        let history = metadata.config?.history;
        let allowed =
            compactable(history, &metadata.revision_samples, point, metadata.compacted, now_ms)?;
        metadata.compactable_upto(allowed, now_ms)
    }

    /// Returns the entry of `key`.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::Future`], [`Error::WrongSpan`]: report it to the client.
    /// Others: the replica stops.
    pub fn get(&self, key: &Bytes, at: At) -> Result<Option<Entry>> {
        self.read_at(at, |view| {
            self.check_owned(view, key)?;
            let record = self.engine.get(Family::Data, key, view.point)?;
            visible_entry(view, key, record)
        })
    }

    /// Like [`Reader::get`], but returns [`Cached::NeedsIo`] instead of reading from the disk.
    ///
    /// # Errors
    /// As [`Reader::get`].
    pub fn get_cached(&self, key: &Bytes, at: At) -> Result<Cached<Option<Entry>>> {
        self.read_at(at, |view| {
            self.check_owned(view, key)?;
            Ok(
                match self
                    .engine
                    .get_from_page_cache(Family::Data, key, view.point, |value| value)?
                {
                    Cached::Hit(record) => Cached::Hit(visible_entry(view, key, record)?),
                    Cached::NeedsIo => Cached::NeedsIo,
                },
            )
        })
    }

    /// Like [`Reader::multi_get`], for a response of limited size: `fits` is called with the length
    /// of each entry, in no particular order, and `None` is returned once it has returned false.
    ///
    /// # Errors
    /// As [`Reader::multi_get`].
    pub fn multi_get_within(
        &self,
        keys: &[Bytes],
        at: At,
        fits: &dyn Fn(usize) -> bool,
    ) -> Result<Option<Vec<Option<Entry>>>> {
        self.read_at(at, |view| {
            for key in keys {
                self.check_owned(view, key)?;
            }
            let slices: Vec<&[u8]> = keys.iter().map(Bytes::as_ref).collect();
            let records = self.engine.multi_get_within(Family::Data, &slices, view.point, fits)?;
            let Some(records) = records else { return Ok(None) };
            let found =
                keys.iter().zip(records).map(|(key, record)| visible_entry(view, key, record));
            found.collect::<Result<_>>().map(Some)
        })
    }

    /// Like [`Reader::multi_get_within`], but returns [`Cached::NeedsIo`] for keys that are not in
    /// memory: read these again at the same state, in parts on threads that may wait for the disk.
    ///
    /// # Errors
    /// As [`Reader::multi_get`].
    pub fn multi_get_cached_within(
        &self,
        keys: &[Bytes],
        at: At,
        fits: &dyn Fn(usize) -> bool,
    ) -> Result<Option<Vec<Cached<Option<Entry>>>>> {
        self.read_at(at, |view| {
            let mut found = Vec::with_capacity(keys.len());
            for key in keys {
                self.check_owned(view, key)?;
                found.push(match self.engine.get_cached(Family::Data, key, view.point)? {
                    Cached::Hit(Some(record)) if !fits(key.len() + record.value.len()) => {
                        return Ok(None);
                    }
                    Cached::Hit(record) => Cached::Hit(visible_entry(view, key, record)?),
                    Cached::NeedsIo => Cached::NeedsIo,
                });
            }
            Ok(Some(found))
        })
    }

    /// Returns the entries of many keys at one state, in the order of `keys`.
    ///
    /// # Errors
    /// As [`Reader::get`]; a single key outside the span fails the whole call.
    pub fn multi_get(&self, keys: &[Bytes], at: At) -> Result<Vec<Option<Entry>>> {
        self.read_at(at, |view| {
            for key in keys {
                self.check_owned(view, key)?;
            }
            let slices: Vec<&[u8]> = keys.iter().map(Bytes::as_ref).collect();
            let records = self.engine.multi_get(Family::Data, &slices, view.point)?;
            keys.iter().zip(records).map(|(key, record)| visible_entry(view, key, record)).collect()
        })
    }

    /// Returns the size of the session table. Only tests use it.
    pub fn session_stats(&self) -> SessionStats {
        SessionStats {
            sessions: self.shared.sessions.load(Ordering::Relaxed),
            results: self.shared.session_results.load(Ordering::Relaxed),
            bytes: self.shared.session_bytes.load(Ordering::Relaxed),
        }
    }

    /// Returns the earliest range time at which an `Expire` has something to handle; none if
    /// nothing ever expires. In a suspended range, only kept marks expire.
    ///
    /// The time may be too early while a long run of foreign entries is stored. An `Expire` at that
    /// time removes nothing, and moves the next search past them.
    ///
    /// # Errors
    /// As [`Reader::lease`].
    pub fn next_due_ms(&self) -> Result<Option<u64>> {
        let floors = **self.shared.floors.load();
        let mut first = self.shared.metadata.load().backup.next_due_ms();
        if self.is_suspended() {
            return Ok(first);
        }
        for class in ExpiryClass::ALL {
            let due = self.first_due_ms(class, floors)?;
            first = first.into_iter().chain(due).min();
        }
        Ok(first)
    }

    /// As [`Reader::next_due_ms`], for leases, locks and sessions only: clients wait for them.
    ///
    /// # Errors
    /// As [`Reader::lease`].
    pub fn next_urgent_due_ms(&self) -> Result<Option<u64>> {
        if self.is_suspended() {
            return Ok(None);
        }
        self.first_due_ms(ExpiryClass::Urgent, **self.shared.floors.load())
    }

    fn first_due_ms(&self, class: ExpiryClass, floors: ExpiryFloors) -> Result<Option<u64>> {
        let span = self.shared.metadata.load().span();
        self.shared.report_damage(first_due_ms(&self.engine, span, class, floors.of(class)))
    }

    /// Returns a hash of the whole logical state; see `hash.rs` for what it covers.
    ///
    /// Equal for two replicas at the same applied index, whatever their engines contain. Cost:
    /// reads everything.
    ///
    /// # Errors
    /// As [`Reader::lease`]; [`Error::ConcurrentChange`] if entries were applied or a snapshot
    /// replaced the state in the meantime.
    pub fn state_hash(&self) -> Result<u64> {
        let point = self.point();
        let metadata = self.shared.metadata.load_full();
        let check_cancelled = |keys| self.check_cancelled(keys);
        let hash = crate::hash::state_hash(&self.engine, point, &metadata, &check_cancelled);
        let hash = self.shared.report_damage(hash)?;
        self.check_still_current(point, &metadata).map(|()| hash)
    }

    /// Fails unless `point` and `metadata` belong together, and both are still current.
    fn check_still_current(&self, point: ReadPoint, metadata: &Arc<RangeMetadata>) -> Result<()> {
        let now = self.shared.metadata.load();
        if metadata.since > point.index || !Arc::ptr_eq(metadata, &now) || self.point() != point {
            return Err(Error::ConcurrentChange);
        }
        Ok(())
    }

    /// Runs a read at a state. A read of the current state restarts if its revision is compacted
    /// meanwhile.
    fn read_at<T>(&self, at: At, read: impl Fn(&ReadView) -> Result<T>) -> Result<T> {
        let mut restarts = 0;
        loop {
            let result =
                self.view(at).and_then(|view| self.unless_epoch_changed(view.config, read(&view)));
            match result {
                Err(Error::Compacted { .. }) if at == At::Current && restarts < RESTARTS_MAX => {
                    restarts += 1;
                }
                result => return self.shared.report_damage(result),
            }
        }
    }

    fn view(&self, at: At) -> Result<ReadView> {
        // Load the point first: what is published after it can only refuse more.
        let newest = self.point();
        let metadata = self.shared.metadata.load();
        let config = self.config_at_planned_epoch(metadata.config)?;
        let (point, expiry_cutoff_ms) = match at {
            At::Current => {
                return Ok(ReadView {
                    point: newest,
                    expiry_cutoff_ms: Some(newest.clock_ms),
                    config,
                });
            }
            At::Point(point) => (point, Some(point.clock_ms)),
            At::Revision(revision) => (newest.at_revision(revision), None),
        };
        if point.revision > newest.revision || point.clock_ms > newest.clock_ms {
            return Err(Error::Future { newest: newest.revision });
        }
        if point.revision < metadata.compacted {
            return Err(Error::Compacted { oldest: metadata.compacted });
        }
        Ok(ReadView { point: ReadPoint { index: newest.index, ..point }, expiry_cutoff_ms, config })
    }

    fn check_owned(&self, view: &ReadView, key: &[u8]) -> Result<()> {
        if view.config.owns(key) {
            Ok(())
        } else {
            Err(Error::WrongSpan { epoch: view.config.epoch })
        }
    }

    /// Runs a read of the newest state, within the span that the range has throughout.
    fn with_stable_span<T>(&self, read: impl FnOnce(RangeConfig) -> Result<T>) -> Result<T> {
        let config = self.config_at_planned_epoch(self.range_config())?;
        self.shared.report_damage(self.unless_epoch_changed(config, read(config)))
    }

    /// Returns the configuration, if there is one and this view may read at its epoch.
    fn config_at_planned_epoch(&self, config: Option<RangeConfig>) -> Result<RangeConfig> {
        let is_planned = |epoch| self.planned_epoch.is_none_or(|planned| planned == epoch);
        match config {
            Some(config) if is_planned(config.epoch) => Ok(config),
            _ => Err(Error::WrongSpan { epoch: config.map_or(RangeEpoch(0), |now| now.epoch) }),
        }
    }

    /// Returns what was read with `config`, if the range still has its span. A span is published
    /// before the engine may drop anything outside it, and withdrawn before a snapshot arrives.
    fn unless_epoch_changed<T>(&self, config: RangeConfig, read: Result<T>) -> Result<T> {
        let found = read?;
        let metadata = self.shared.metadata.load();
        let epoch = metadata.config.as_ref().map_or(RangeEpoch(0), |now| now.epoch);
        if epoch == config.epoch { Ok(found) } else { Err(Error::WrongSpan { epoch }) }
    }
}

fn visible_entry(view: &ReadView, key: &Bytes, record: Option<Record>) -> Result<Option<Entry>> {
    let Some(record) = record else { return Ok(None) };
    let entry = decode(key.clone(), record)?;
    Ok(Some(entry).filter(|entry| view.is_visible(entry)))
}

/// Returns a read point after all others: internal families keep only the latest record.
fn newest() -> ReadPoint {
    ReadPoint { revision: Revision(u64::MAX), index: LogIndex(u64::MAX), clock_ms: u64::MAX }
}

/// Returns the time of the first entry in `span` of a class of the expiry index at or after
/// `from_ms`. After many foreign entries it returns the time of the last one, which is not later.
pub(crate) fn first_due_ms(
    engine: &Engine,
    span: Span,
    class: ExpiryClass,
    from_ms: u64,
) -> Result<Option<u64>> {
    let (first, last) = class.interval(from_ms, u64::MAX);
    let bounds = (Bound::Included(first), Bound::Excluded(last));
    for (skipped, found) in engine.scan(Family::Expiry, bounds, newest(), false)?.enumerate() {
        let (key, _) = found?;
        if is_owned(span, Family::Expiry, &key) || skipped >= FOREIGN_ENTRIES_MAX {
            return Ok(Some(ExpiryEntry::from_key(&key)?.at_ms));
        }
    }
    Ok(None)
}
