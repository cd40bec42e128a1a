//! Loads the records that a batch of log entries needs, before the entries are applied.
//!
//! Apply shares its thread with the heartbeats of many ranges (shards), and must not wait for a
//! disk. So the records are first looked up in memory. The others are *cold*, and are divided among
//! threads that may block. Only then are the entries applied.
//!
//! For example, a put needs the key's current version, and the lease that the key is attached to.
//! If the version is cold, a blocking thread reads both.
//!
//! Apply itself reads whatever was not prefetched. That costs time, but never changes the result.
//! The prefetch also estimates this cost, so that the caller can apply *long* entries, which take
//! milliseconds or wait for the disk, on another thread.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_lsm::{Cached, Engine, Family, ReadPoint, Record};
use holdfast_model::limits::TRANSACTION_OPERATIONS_MAX;
use holdfast_model::{LeaseId, Revision, Span};
use prost::Message;

use crate::command::{
    Command, CompareTarget, Condition, EndSweep, EtcdKeys, EtcdOperation, EtcdStep, EtcdTxn,
    Expire, Finish, Import, Item, LeaseAction, LeaseRevoke, Operation, REMOTE_LEASES_APPLY_VERSION,
    SessionTag, Txn, TxnOperation, TxnStep,
};
use crate::decode::{DecodedEntry, EntryBody};
use crate::empty_interval::EmptyInterval;
use crate::entry::unread_record;
use crate::foreign::is_owned;
use crate::key_map::KeyMap;
use crate::records::{
    Attachment, ExpiryClass, ExpiryEntry, ExpiryFloors, ExpirySubject, LockRecord,
    attachment_from_key, attachments_of, decode_record, lease_key,
};
use crate::sessions::Sessions;
use crate::write_buffer::{
    ByteBudget, VALUE_HELD_BYTES_MAX, ValueBudget, Version, decode, detached, interval, newest_of,
};
use crate::{Entry, PerEntry, PreparedParts, Result};

/// Maximum number of keys prefetched for one operation on an interval, a lease or the expiry index.
/// Apply itself reads the rest.
const SCAN_KEYS_MAX: usize = 10_000;

/// Number of keys of one batch of entries that are also looked up in the page cache. For so few,
/// that costs less than waking other threads; more would delay the other ranges of this thread.
const RESIDENT_KEYS_MAX: usize = 16;

/// Entries that examine more keys than this in intervals or leases count as long: apply takes some
/// milliseconds.
const SHORT_KEYS_MAX: usize = 500;
/// Size of a lock's record that costs apply about as much as one such key.
const LOCK_BYTES_PER_KEY: usize = 256;
/// Entries whose intervals have more bytes of values than this count as long, because apply reads
/// them again.
const SHORT_BYTES_MAX: usize = 2 << 20;
/// Maximum number of bytes of values held in memory for entries that need them. Apply itself reads
/// those beyond it.
const VALUES_BYTES_MAX: usize = 16 << 20;
/// Maximum number of bytes of values examined for one interval. They are read only to fill the
/// cache, and more of them would evict its content.
const SCAN_BYTES_MAX: usize = 16 << 20;

/// The prefetched part of the state to which entries are applied.
#[derive(Default)]
pub(crate) struct Prefetched {
    /// The newest versions of keys.
    pub data: KeyMap<Option<Version>>,
    /// Records of the other column families, such as leases and locks.
    pub records: BTreeMap<(Family, Bytes), Option<Bytes>>,
}

/// The settings of a range that determine which records its entries need.
#[derive(Clone, Copy)]
pub(crate) struct PrefetchScope {
    /// The key hashes that the range owns. Apply skips the records outside.
    pub span: Span,
    /// Whether the range may already split. The command that first allows it scans all leases.
    pub may_split: bool,
    /// Whether the size of the live data is counted for a quota: apply then needs the lengths of
    /// expired keys.
    pub counts: bool,
}

/// A record, or a group of records, that an operation needs.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Need {
    /// The version of a key; its value only if it is short and the budget allows it.
    Key(Bytes),
    /// A key with its value.
    Value(Bytes),
    Lease(LeaseId),
    Lock(Bytes),
    /// All keys and locks that are attached to a lease.
    Attached(LeaseId),
    /// The keys of an interval.
    Interval(Bytes, Bytes),
    /// The entries of the expiry index (which orders records by the end of their TTL), either of
    /// keys or of everything else, between two times and up to a number of entries.
    Expiring(ExpiryClass, u64, u64, usize),
}

/// The reads that apply still has to make after the prefetch.
#[derive(Clone, Copy, Default)]
struct ApplyCost {
    /// Keys of an interval or a lease, and their equivalent in waiters of locks.
    keys: usize,
    /// Bytes of the values in an interval.
    bytes: usize,
    /// Whether apply must read a long value, one that is not held in memory, or one of an
    /// older revision; or look up a key with a long value again.
    reads_values: bool,
    /// Whether apply may take seconds, because an etcd transaction may exceed the default limits on
    /// deleted keys (100,000) or operations (128).
    is_bulk: bool,
}

impl ApplyCost {
    fn and(self, other: Self) -> Self {
        Self {
            keys: self.keys.saturating_add(other.keys),
            bytes: self.bytes.saturating_add(other.bytes),
            reads_values: self.reads_values || other.reads_values,
            is_bulk: self.is_bulk || other.is_bulk,
        }
    }

    fn is_long(self) -> bool {
        // `squeezed!` returns the first value, unless a simulation selects the second.
        let keys_max = holdfast_env::squeezed!("short entries", SHORT_KEYS_MAX, 0);
        self.is_bulk || self.reads_values || self.keys > keys_max || self.bytes > SHORT_BYTES_MAX
    }
}

/// Entries that are decoded and checked, with the prefetched part of the state they need.
pub struct PreparedEntries {
    pub(crate) decoded: PerEntry<DecodedEntry>,
    pub(crate) known: Prefetched,
    /// The state at which the records were read.
    pub(crate) start_point: ReadPoint,
    /// Whether this replica responds to the clients.
    pub(crate) responds: bool,
    engine: Arc<Engine>,
    /// The records that still have to be read from the disk.
    cold: BTreeSet<Need>,
    /// Number of batches of cold records that threads are reading, and have not yet returned to
    /// [`PreparedEntries::warm`].
    batches_pending: usize,
    cost: ApplyCost,
    scope: PrefetchScope,
}

/// A batch of the records that must be read from the disk.
pub struct ColdReads {
    engine: Arc<Engine>,
    start_point: ReadPoint,
    needs: Vec<Need>,
    /// Shared by all batches.
    budgets: Arc<Budgets>,
    scope: PrefetchScope,
}

/// Memory budgets for values.
struct Budgets {
    /// For values that the entries need.
    required: ByteBudget,
    /// For values that only watchers may need.
    held: ValueBudget,
}

impl Default for Budgets {
    fn default() -> Self {
        Self { required: ByteBudget::new(VALUES_BYTES_MAX), held: ValueBudget::default() }
    }
}

/// The records read from the disk.
pub struct ColdRecords {
    known: Prefetched,
    cost: ApplyCost,
}

impl PreparedEntries {
    /// Looks up in memory the records that the decoded entries need.
    pub(crate) fn new(
        engine: &Arc<Engine>,
        start_point: ReadPoint,
        (decoded, responds): (PerEntry<DecodedEntry>, bool),
        floors: ExpiryFloors,
        known_empty: &EmptyInterval,
        (sessions, parts): (&Sessions, &PreparedParts),
        scope: PrefetchScope,
    ) -> Result<Self> {
        let budgets = Budgets::default();
        let mut prefetcher = Prefetcher::new(engine, start_point, false, &budgets, scope);
        (prefetcher.known_empty, prefetcher.responds) = (known_empty.clone(), responds);
        let envelopes = decoded.iter().filter_map(|entry| match &entry.body {
            EntryBody::Envelope(envelope) => Some(envelope),
            EntryBody::Split(_) | EntryBody::Membership(_) | EntryBody::Blank => None,
        });
        let commands = envelopes.clone().flat_map(|envelope| &envelope.commands);
        let items: usize = commands.map(|command| command.items.len()).sum();
        // All of them may name the same key.
        prefetcher.known.data.reserve(items.min(SCAN_KEYS_MAX));
        for envelope in envelopes {
            let clock_ms = envelope.stamp_ms.max(start_point.clock_ms);
            for command in &envelope.commands {
                prefetcher.cost.reads_values |= repeats_from_history(command, sessions);
                for operation in command.items.iter().filter_map(|item| item.operation.as_ref()) {
                    prefetcher.operation(operation, parts, floors, clock_ms)?;
                }
            }
        }
        let Prefetcher { known, cold, cost, .. } = prefetcher;
        let engine = engine.clone();
        let batches_pending = 0;
        Ok(Self {
            decoded,
            known,
            start_point,
            responds,
            engine,
            cold,
            batches_pending,
            cost,
            scope,
        })
    }

    /// Takes the reads that need the disk, in at most `batches_max` batches of about the same size.
    /// Empty if everything is in memory.
    pub fn take_cold(&mut self, batches_max: usize) -> Vec<ColdReads> {
        if self.cold.is_empty() {
            return Vec::new();
        }
        let needs: Vec<Need> = std::mem::take(&mut self.cold).into_iter().collect();
        let budgets = Arc::<Budgets>::default();
        let batch = |needs: &[Need]| ColdReads {
            engine: self.engine.clone(),
            start_point: self.start_point,
            needs: needs.to_vec(),
            budgets: budgets.clone(),
            scope: self.scope,
        };
        let length = needs.len().div_ceil(batches_max.max(1)).max(1);
        let batches: Vec<_> = needs.chunks(length).map(batch).collect();
        self.batches_pending = batches.len();
        batches
    }

    /// Adds the records that were read.
    pub fn warm(&mut self, warmed: ColdRecords) {
        let ColdRecords { known: Prefetched { data, records }, cost } = warmed;
        for (key, version) in data.into_unordered() {
            // Another batch may have read this key with its value.
            let is_better = |known: &Option<Version>| known.as_ref().is_some_and(|v| v.has_value);
            if !self.known.data.get(&key).is_some_and(is_better) {
                self.known.data.insert(key, version);
            }
        }
        self.known.records.extend(records);
        self.batches_pending = self.batches_pending.saturating_sub(1);
        self.cost = self.cost.and(cost);
    }

    /// Reports to the engine what a replay of the entries would read. Each block of an interval
    /// counts like a key that is older than all memtables.
    pub(crate) fn count_lookups(&self) {
        let versions = self.known.data.values_unordered();
        let keys = versions.map(|version| version.as_ref().map(|version| version.entry.revision));
        let blocks = self.cost.bytes.div_ceil(self.engine.options().block_bytes);
        self.engine.count_lookups(&mut keys.chain(std::iter::repeat_n(Some(Revision(0)), blocks)));
    }

    /// Whether the entries examine so many keys that they should be applied one by one, so that the
    /// caller of the first need not wait for the last.
    pub fn is_heavy(&self) -> bool {
        self.cost.keys >= SCAN_KEYS_MAX || self.cost.is_bulk
    }

    /// Whether applying the entries may take seconds and much memory: use a thread that not even
    /// the long entries of other ranges wait for.
    pub fn is_bulk(&self) -> bool {
        self.cost.is_bulk
    }

    /// Whether applying the entries takes long or waits for the disk: use a thread on which no
    /// other range depends.
    pub fn is_long(&self) -> bool {
        self.cost.is_long() || self.batches_pending > 0
    }
}

impl ColdReads {
    /// Reads the records. Waits for the disk.
    ///
    /// # Errors
    /// The engine errors of [`StateMachine::apply`](crate::StateMachine::apply).
    pub fn read(self) -> Result<ColdRecords> {
        let mut prefetcher =
            Prefetcher::new(&self.engine, self.start_point, true, &self.budgets, self.scope);
        let as_key = |need: &Need| match need {
            Need::Key(key) | Need::Value(key) => Some(key.clone()),
            _ => None,
        };
        prefetcher.keys(self.needs.iter().filter_map(as_key).collect())?;
        for need in self.needs {
            prefetcher.need(need)?;
        }
        Ok(ColdRecords { known: prefetcher.known, cost: prefetcher.cost })
    }
}

/// Whether `command` retries an operation whose response is rebuilt from older versions. They may
/// be on the disk although the newest ones are in memory.
fn repeats_from_history(command: &Command, sessions: &Sessions) -> bool {
    let Some(client) = command.session.as_ref().and_then(SessionTag::client_id) else {
        return false;
    };
    let returns_entry = |item: &&Item| match &item.operation {
        Some(Operation::Put(put)) => put.return_previous || put.condition.is_some(),
        Some(Operation::Delete(delete)) => delete.return_previous || delete.condition.is_some(),
        Some(Operation::Txn(_) | Operation::Decide(_)) => true,
        _ => false,
    };
    command.items.iter().filter(returns_entry).any(|item| sessions.has_result(client, item.seq))
}

/// Looks up the records that operations need: in memory only, or also on disk if it may block.
struct Prefetcher<'a> {
    engine: &'a Engine,
    start_point: ReadPoint,
    may_block: bool,
    known: Prefetched,
    cold: BTreeSet<Need>,
    cost: ApplyCost,
    /// The locks that were looked up, and the sizes of their records with the waiters added so far.
    lock_bytes: BTreeMap<Bytes, usize>,
    budgets: &'a Budgets,
    /// An interval known to be empty, which scans skip.
    known_empty: EmptyInterval,
    scope: PrefetchScope,
    /// Whether responses will contain the entries that operations request.
    responds: bool,
}

impl<'a> Prefetcher<'a> {
    fn new(
        engine: &'a Engine,
        start_point: ReadPoint,
        may_block: bool,
        budgets: &'a Budgets,
        scope: PrefetchScope,
    ) -> Self {
        let (known, cold, cost) = (Prefetched::default(), BTreeSet::new(), ApplyCost::default());
        let (known_empty, responds) = (EmptyInterval::default(), true);
        Self {
            engine,
            start_point,
            may_block,
            known,
            cold,
            cost,
            lock_bytes: BTreeMap::new(),
            budgets,
            known_empty,
            scope,
            responds,
        }
    }

    fn operation(
        &mut self,
        operation: &Operation,
        parts: &PreparedParts,
        floors: ExpiryFloors,
        clock_ms: u64,
    ) -> Result<()> {
        match operation {
            Operation::Put(put) => {
                let needs_value = self.needs_value(put.return_previous, put.condition.as_ref());
                self.version(&put.key, needs_value)?;
                self.lease_of(put.lease)
            }
            Operation::Delete(delete) => {
                let condition = delete.condition.as_ref();
                self.version(&delete.key, self.needs_value(delete.return_previous, condition))
            }
            Operation::Increment(increment) => self.version(&increment.key, true),
            Operation::DeleteRange(delete) => {
                self.interval(&self.known_empty.scan_start(&delete.start), &delete.end)
            }
            Operation::Txn(txn) => self.txn(txn),
            Operation::Prepare(prepare) => self.txn(&prepare.share.txn),
            Operation::Decide(decide) => self.txn(&decide.share.txn),
            Operation::Finish(finish) => self.finish(finish, parts, clock_ms),
            Operation::Etcd(txn) => self.outermost_etcd(txn),
            Operation::LeaseGrant(grant) => self.lease_of(grant.id),
            &Operation::LeaseRevoke(LeaseRevoke { id })
            | &Operation::EndSweep(EndSweep { lease: id }) => {
                self.lease_of(id)?;
                self.need(Need::Attached(LeaseId(id)))
            }
            Operation::Renew(renew) => renew.leases.iter().try_for_each(|id| self.lease_of(*id)),
            Operation::LockAcquire(acquire) => {
                self.need(Need::Lock(acquire.name.clone()))?;
                if let Some(bytes) = self.lock_bytes.get_mut(&acquire.name).filter(|_| acquire.wait)
                {
                    *bytes += acquire.encoded_len() - acquire.name.len();
                }
                self.lease_of(acquire.lease)
            }
            Operation::LockKeepAlive(keep) => self.need(Need::Lock(keep.name.clone())),
            Operation::LockRelease(release) => self.need(Need::Lock(release.name.clone())),
            Operation::Expire(expire) => self.expire(expire, floors, clock_ms),
            Operation::Import(import) => self.import(import),
            Operation::DigestLeases(_) => {
                self.cost.reads_values = true;
                Ok(())
            }
            Operation::ConfirmLeases(confirm) => {
                confirm.leases.iter().try_for_each(|id| self.lease_of(*id))
            }
            // They scan the range to find out whether it is empty, or read older versions.
            Operation::Suspend(_) | Operation::Replay(_) => {
                self.cost.reads_values |= self.responds;
                Ok(())
            }
            // It scans all attachments of leases when it allows splits or raises the version.
            Operation::Configure(configure) => {
                self.cost.reads_values |= configure.may_split
                    && (!self.scope.may_split
                        || configure.apply_version == REMOTE_LEASES_APPLY_VERSION);
                Ok(())
            }
            // All other operations need only records in memory: sessions, and the few about
            // the range itself.
            _ => Ok(()),
        }
    }

    fn expire(&mut self, expire: &Expire, floors: ExpiryFloors, clock_ms: u64) -> Result<()> {
        let entries_max =
            usize::try_from(expire.keys_max).unwrap_or(SCAN_KEYS_MAX).min(SCAN_KEYS_MAX);
        let is_due = |class: &ExpiryClass| floors.of(*class) <= clock_ms;
        ExpiryClass::ALL.into_iter().filter(is_due).try_for_each(|class| {
            self.need(Need::Expiring(class, floors.of(class), clock_ms, entries_max))
        })
    }

    /// A part that is not stored yet was looked up for its `Prepare`, among the same entries.
    fn finish(&mut self, finish: &Finish, parts: &PreparedParts, clock_ms: u64) -> Result<()> {
        let Some(part) = parts.get(finish.attempt) else { return Ok(()) };
        // `Finish` searches for the keys whose TTL passed while they were locked.
        self.cost.reads_values |= part.claims.is_overdue(clock_ms);
        let mut steps = finish.branch.iter().flat_map(|branch| part.share.txn.branch(*branch));
        steps.try_for_each(|step| self.step(step))
    }

    fn import(&mut self, import: &Import) -> Result<()> {
        // Apply may have to search the tables for deletions of the keys.
        self.cost.reads_values = true;
        self.cost.keys += import.versions.len();
        self.known.data.reserve(import.versions.len().min(SCAN_KEYS_MAX));
        import.leases.iter().try_for_each(|lease| self.lease_of(lease.id))?;
        import.removed_leases.iter().try_for_each(|id| self.lease_of(*id))?;
        import.versions.iter().try_for_each(|version| {
            self.version(&version.key, false)?;
            self.lease_of(version.lease_id)
        })
    }

    /// Whether a put or delete needs the value of its key: to compare it, or for the response,
    /// which contains the current entry if a condition fails.
    fn needs_value(&self, return_previous: bool, condition: Option<&Condition>) -> bool {
        let is_returned = return_previous || condition.is_some();
        matches!(condition, Some(Condition::IfValue(_))) || is_returned && self.responds
    }

    fn txn(&mut self, txn: &Txn) -> Result<()> {
        if let Some((_, grant)) = txn.guard().filter(|(_, grant)| grant.is_slot) {
            self.lease_of(grant.holder)?;
        }
        for compare in &txn.compares {
            match !compare.is_of_interval() {
                _ if compare.is_lock_guard() => self.need(Need::Lock(compare.key.clone()))?,
                true => {
                    let needs_value = matches!(compare.target, Some(CompareTarget::Value(_)));
                    self.version(&compare.key, needs_value)?
                }
                false => self.interval(&self.known_empty.scan_start(&compare.key), &compare.end)?,
            }
        }
        txn.success.iter().chain(&txn.failure).try_for_each(|step| self.step(step))
    }

    fn step(&mut self, step: &TxnStep) -> Result<()> {
        match &step.operation {
            Some(TxnOperation::Get(get)) => self.version(&get.key, true),
            Some(TxnOperation::Put(put)) => {
                self.version(&put.key, put.return_previous)?;
                self.lease_of(put.lease)
            }
            Some(TxnOperation::Delete(delete)) => self.version(&delete.key, delete.return_previous),
            Some(TxnOperation::Increment(add)) => self.version(&add.key, true),
            // It reads the beginning of the expiry index.
            Some(TxnOperation::Range(range)) if range.is_snapshot => {
                self.cost.reads_values = true;
                Ok(())
            }
            Some(TxnOperation::Range(range)) => {
                self.interval(&self.known_empty.scan_start(&range.start), &range.end)
            }
            Some(TxnOperation::DeleteRange(delete)) => {
                self.interval(&self.known_empty.scan_start(&delete.start), &delete.end)
            }
            Some(TxnOperation::Txn(txn)) => self.txn(txn),
            Some(TxnOperation::Lease(step)) => {
                self.cost.keys += 1;
                if step.action() == LeaseAction::Unbind {
                    return self.version(&step.key, false);
                }
                // Apply looks up the attachment itself.
                self.cost.reads_values = true;
                self.lease_of(step.lease)
            }
            None => Ok(()),
        }
    }

    /// A transaction above the default limits reads its records itself, on the thread that applies
    /// it. Other ranges need the threads that would read them ahead.
    fn outermost_etcd(&mut self, txn: &EtcdTxn) -> Result<()> {
        if txn.is_bulk() {
            self.cost.is_bulk = true;
        } else if txn.operations() > TRANSACTION_OPERATIONS_MAX {
            self.cost.reads_values = true;
            self.cost.keys += txn.size().0;
        } else {
            self.etcd(txn)?;
        }
        Ok(())
    }

    fn etcd(&mut self, txn: &EtcdTxn) -> Result<()> {
        for compare in &txn.compares {
            self.etcd_keys(compare.keys())?;
        }
        txn.success.iter().chain(&txn.failure).try_for_each(|step| self.etcd_step(step))
    }

    fn etcd_step(&mut self, step: &EtcdStep) -> Result<()> {
        match &step.operation {
            Some(EtcdOperation::Range(range)) => {
                // The value of an older revision is stored elsewhere and may be longer than
                // the current one.
                self.cost.reads_values |= range.revision > 0;
                match range.keys() {
                    EtcdKeys::One(key) => self.version(&key, range.revision <= 0),
                    interval @ EtcdKeys::Interval(..) => self.etcd_keys(interval),
                }
            }
            Some(EtcdOperation::Put(put)) => {
                let keeps_value = put.ignore_value || put.ignore_lease;
                self.version(&put.key, put.return_previous || keeps_value)?;
                self.lease_of(put.lease)
            }
            Some(EtcdOperation::DeleteRange(delete)) => self.etcd_keys(delete.keys()),
            Some(EtcdOperation::Txn(txn)) => self.etcd(txn),
            None => Ok(()),
        }
    }

    fn etcd_keys(&mut self, keys: EtcdKeys) -> Result<()> {
        match keys {
            EtcdKeys::One(key) => self.version(&key, true),
            EtcdKeys::Interval(start, end) => {
                self.interval(&self.known_empty.scan_start(&start), &end)
            }
        }
    }

    fn version(&mut self, key: &Bytes, with_value: bool) -> Result<()> {
        let key = key.clone();
        self.need(if with_value { Need::Value(key) } else { Need::Key(key) })
    }

    fn lease_of(&mut self, id: u64) -> Result<()> {
        if id == 0 { Ok(()) } else { self.need(Need::Lease(LeaseId(id))) }
    }

    fn interval(&mut self, start: &Bytes, end: &Bytes) -> Result<()> {
        let is_empty = !end.is_empty() && start >= end;
        if is_empty { Ok(()) } else { self.need(Need::Interval(start.clone(), end.clone())) }
    }

    fn need(&mut self, need: Need) -> Result<()> {
        let is_loaded = match &need {
            _ if self.cold.contains(&need) => return Ok(()),
            Need::Key(key) => self.key(key)?,
            Need::Value(key) => self.value(key)?,
            Need::Lease(id) => self.lease(*id)?,
            Need::Lock(name) => self.lock(name)?,
            Need::Attached(id) if self.is_gone(*id) => true,
            // Whether an interval is in memory is only known after it was scanned.
            _ if !self.may_block => false,
            Need::Attached(id) => self.attached(*id)?,
            Need::Interval(start, end) => self.warm_interval(start, end)?,
            Need::Expiring(class, from_ms, to_ms, entries_max) => {
                self.due(*class, *from_ms, *to_ms, *entries_max)?
            }
        };
        if !is_loaded {
            self.cold.insert(need);
        }
        Ok(())
    }

    fn get(&self, family: Family, key: &Bytes) -> Result<Cached<Option<Record>>> {
        Ok(if self.may_block {
            Cached::Hit(self.engine.get(family, key, self.start_point)?)
        } else {
            self.engine.get_cached(family, key, self.start_point)?
        })
    }

    /// Returns the newest version of a key, with a value that is [`detached`].
    fn entry(&self, key: &Bytes) -> Result<Cached<Option<Entry>>> {
        let record = match self.may_block {
            true => {
                let record = self.engine.get(Family::Data, key, self.start_point)?;
                record.map(|record| Record { value: detached(record.value), ..record })
            }
            false => match self.entry_in_memory(key)? {
                Cached::Hit(record) => record,
                Cached::NeedsIo => return Ok(Cached::NeedsIo),
            },
        };
        Ok(Cached::Hit(record.map(|record| decode(key.clone(), record)).transpose()?))
    }

    fn entry_in_memory(&self, key: &Bytes) -> Result<Cached<Option<Record>>> {
        Ok(if self.known.data.len() + self.cold.len() < RESIDENT_KEYS_MAX {
            self.engine.get_from_page_cache(Family::Data, key, self.start_point, detached)?
        } else {
            self.engine.get_cached_with(Family::Data, key, self.start_point, detached)?
        })
    }

    /// Looks up a key and the lease it is attached to, which a write of the key changes as well.
    /// Returns false if a read from the disk is needed.
    fn key(&mut self, key: &Bytes) -> Result<bool> {
        if self.known.data.contains_key(key) {
            return Ok(true);
        }
        let Cached::Hit(entry) = self.entry(key)? else { return Ok(false) };
        let version = entry.map(|entry| self.budgets.held.keep_detached(entry));
        self.insert_version(key.clone(), version)?;
        Ok(true)
    }

    /// Looks up a key with its value, if the budget allows it.
    fn value(&mut self, key: &Bytes) -> Result<bool> {
        let is_loaded = self.value_if_held(key)?;
        let known = self.known.data.get(key).and_then(Option::as_ref);
        self.cost.reads_values |= is_loaded && known.is_some_and(|version| !version.has_value);
        Ok(is_loaded)
    }

    fn value_if_held(&mut self, key: &Bytes) -> Result<bool> {
        let is_known = |known: &Option<Version>| known.as_ref().is_none_or(|v| v.has_value);
        if self.known.data.get(key).is_some_and(is_known) || self.budgets.required.is_exhausted() {
            return self.key(key);
        }
        let Cached::Hit(entry) = self.entry(key)? else { return Ok(false) };
        let bytes = entry.as_ref().map_or(0, |entry| entry.value.len());
        let fits = self.budgets.required.try_take(bytes);
        if !fits {
            self.budgets.required.exhaust();
        }
        let keep =
            |entry| if fits { Version::with_value(entry) } else { Version::without_value(entry) };
        self.insert_version(key.clone(), entry.map(keep))?;
        Ok(true)
    }

    /// Looks up many keys together, which reads adjacent blocks at once.
    fn keys(&mut self, keys: Vec<Bytes>) -> Result<()> {
        let held = &self.budgets.held;
        let keep = |entry| held.keep(entry);
        for (key, version) in newest_of(self.engine, keys, self.start_point, None, keep)? {
            self.insert_version(key, version)?;
        }
        Ok(())
    }

    /// Looks up keys that are removed. Long values are not read, and their keys stay unknown, since
    /// an earlier entry may need the whole version.
    fn keys_to_delete(&mut self, mut keys: Vec<Bytes>) -> Result<bool> {
        keys.retain(|key| !self.known.data.contains_key(key));
        let found = newest_of(
            self.engine,
            keys,
            self.start_point,
            Some(unread_record),
            Version::without_value,
        )?;
        for (key, version) in found {
            match version {
                Some(version) if version.entry.is_unread() => self.cost.reads_values = true,
                version => self.insert_version(key, version)?,
            }
        }
        Ok(true)
    }

    /// Records the newest version of a key, and looks up the lease it is attached to.
    fn insert_version(&mut self, key: Bytes, version: Option<Version>) -> Result<()> {
        let lease = version.as_ref().map_or(0, |version| version.entry.lease.0);
        self.known.data.insert(key, version);
        self.lease_of(lease)
    }

    /// Returns the record of an internal family; `None` if it is not in memory.
    fn record(&mut self, family: Family, key: Bytes) -> Result<Option<Option<Bytes>>> {
        if !is_owned(self.scope.span, family, &key) {
            return Ok(Some(None));
        }
        if let Some(known) = self.known.records.get(&(family, key.clone())) {
            return Ok(Some(known.clone()));
        }
        let Cached::Hit(record) = self.get(family, &key)? else { return Ok(None) };
        let value = record.map(|record| record.value);
        self.known.records.insert((family, key), value.clone());
        Ok(Some(value))
    }

    /// Whether a lease belongs to another range, or is known to be missing. Apply does not scan its
    /// keys then.
    fn is_gone(&self, id: LeaseId) -> bool {
        !self.scope.span.contains(id.position())
            || matches!(self.known.records.get(&(Family::Lease, lease_key(id))), Some(None))
    }

    fn lease(&mut self, id: LeaseId) -> Result<bool> {
        Ok(self.record(Family::Lease, lease_key(id))?.is_some())
    }

    /// Looks up a lock, and the leases of its holder and waiters.
    fn lock(&mut self, name: &Bytes) -> Result<bool> {
        // Apply decodes the whole queue of waiters for each operation. Here, once is enough.
        if let Some(bytes) = self.lock_bytes.get(name) {
            self.cost.keys += bytes / LOCK_BYTES_PER_KEY;
            return Ok(true);
        }
        // Many different queues would delay the other ranges of this thread.
        if !self.may_block && self.cost.keys > SHORT_KEYS_MAX {
            return Ok(false);
        }
        let Some(value) = self.record(Family::Lock, name.clone())? else { return Ok(false) };
        let bytes = value.as_ref().map_or(0, Bytes::len);
        self.lock_bytes.insert(name.clone(), bytes);
        self.cost.keys += bytes / LOCK_BYTES_PER_KEY;
        let Some(value) = value else { return Ok(true) };
        let lock: LockRecord = decode_record("lock", value)?;
        for party in lock.holder.iter().chain(&lock.waiters) {
            self.lease_of(party.lease)?;
        }
        Ok(true)
    }

    fn attached(&mut self, id: LeaseId) -> Result<bool> {
        let (first, last) = attachments_of(id);
        let bounds = (Bound::Included(first), Bound::Excluded(last));
        let mut keys = Vec::new();
        for found in
            self.engine.scan(Family::Lease, bounds, self.start_point, false)?.take(SCAN_KEYS_MAX)
        {
            match attachment_from_key(&found?.0)? {
                Attachment::Key(key) => keys.push(key),
                Attachment::Lock(name) => drop(self.lock(&name)?),
            }
            self.cost.keys += 1;
        }
        self.keys_to_delete(keys)
    }

    /// Scans an interval only to bring its blocks into the cache; apply scans it again.
    fn warm_interval(&mut self, start: &Bytes, end: &Bytes) -> Result<bool> {
        let mut scan =
            self.engine.scan(Family::Data, interval(start, end), self.start_point, false)?;
        let mut bytes = 0;
        for found in scan.by_ref().take(SCAN_KEYS_MAX) {
            let (key, record) = found?;
            // Foreign keys count as well: apply reads through them.
            bytes += record.value.len();
            // A scan does not add long values to the cache.
            self.cost.reads_values |= record.value.len() > VALUE_HELD_BYTES_MAX;
            if is_owned(self.scope.span, Family::Data, &key) {
                self.lease_of(decode(key, record)?.lease.0)?;
            }
            if bytes > SCAN_BYTES_MAX {
                break;
            }
        }
        // Tombstones cost as much as live keys, for as long as history keeps them.
        self.cost.keys = self.cost.keys.saturating_add(scan.passed());
        self.cost.bytes = self.cost.bytes.saturating_add(bytes);
        Ok(true)
    }

    /// Looks up what is due. To remove a key only its lease is needed, and its version only if
    /// live data is counted.
    fn due(
        &mut self,
        class: ExpiryClass,
        from_ms: u64,
        to_ms: u64,
        entries_max: usize,
    ) -> Result<bool> {
        let (first, last) = class.interval(from_ms, to_ms.saturating_add(1));
        let bounds = (Bound::Included(first), Bound::Excluded(last));
        let mut counted = Vec::new();
        let mut examined = 0;
        for found in self.engine.scan(Family::Expiry, bounds, self.start_point, false)? {
            let (key, record) = found?;
            if !is_owned(self.scope.span, Family::Expiry, &key) {
                // Apply reads through them too, however many there are.
                self.cost.keys += 1;
                continue;
            }
            match ExpiryEntry::from_key(&key)?.subject {
                ExpirySubject::Key(key) => {
                    self.lease_of(ExpiryEntry::lease(&record.value)?.0)?;
                    if self.scope.counts {
                        counted.push(key);
                    }
                }
                ExpirySubject::Lock(name) => drop(self.lock(&name)?),
                ExpirySubject::Lease(id) => {
                    self.lease(id)?;
                    self.attached(id)?;
                }
                ExpirySubject::Session(_) => {}
            }
            examined += 1;
            if examined > entries_max {
                break;
            }
        }
        if counted.is_empty() { Ok(true) } else { self.keys_to_delete(counted) }
    }
}
