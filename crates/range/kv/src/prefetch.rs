//! Prefetching: the records that entries need are looked up before the entries are applied.
//!
//! Apply runs beside the heartbeats of many ranges and must not wait for a disk. So records in
//! memory are looked up first; the others are handed out in parts, to threads that may wait; and
//! only then are the entries applied. Apply itself reads what was not prefetched: that costs time,
//! and never changes the result.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_lsm::{Cached, Engine, Family, ReadPoint, Record};
use holdfast_model::limits::TRANSACTION_OPERATIONS_MAX;
use holdfast_model::{LeaseId, Revision, Span};

use crate::command::{
    Command, Condition, EtcdKeys, EtcdOperation, EtcdStep, EtcdTxn, Finish, Import, Item,
    Operation, SessionTag, Txn, TxnOperation, TxnStep,
};
use crate::decode::{Body, Decoded};
use crate::entry::unread_record;
use crate::foreign::is_owned;
use crate::key_map::KeyMap;
use crate::records::{
    Attachment, Class, Due, Floors, LockRecord, Subject, attachment_from_key, attachments_of,
    lease_key, unseal,
};
use crate::sessions::Sessions;
use crate::swept::Swept;
use crate::working::{
    Room, VALUE_HELD_BYTES_MAX, ValueBudget, Version, decode, detached, interval, newest_of,
};
use crate::{Entry, Parts, PerEntry, Result};

/// Maximum number of keys examined for one operation that names an interval, a lease or a time.
/// Apply itself reads those beyond it.
const WALK_MAX: usize = 10_000;

/// Number of keys of one batch of entries that are also looked up in the page cache. For so few,
/// that costs less than waking other threads; more would delay the other ranges of this thread.
const RESIDENT_KEYS_MAX: usize = 16;

/// Entries that examine more keys than this by an interval or a lease are long: apply takes
/// some milliseconds.
const SHORT_KEYS_MAX: usize = 500;
/// So are entries whose intervals hold more bytes of values than this: apply reads them again.
const SHORT_BYTES_MAX: usize = 2 << 20;
/// Maximum number of bytes of values held in memory for entries that need them. Apply itself reads
/// those beyond it.
const VALUES_BYTES_MAX: usize = 16 << 20;
/// Maximum number of bytes of values examined for one interval. They are read only to fill the
/// cache, and more of them would evict its content.
const WALK_BYTES_MAX: usize = 16 << 20;

/// The prefetched part of the state to which entries are applied.
#[derive(Default)]
pub(crate) struct Known {
    /// The newest versions of keys.
    pub data: KeyMap<Option<Version>>,
    /// Records of internal families.
    pub records: BTreeMap<(Family, Bytes), Option<Bytes>>,
}

/// The settings of a range that decide which records its entries need.
#[derive(Clone, Copy)]
pub(crate) struct Scope {
    /// Apply skips the records outside it.
    pub span: Span,
    /// Whether loose attachments are counted already.
    pub may_split: bool,
    /// Whether live data is counted: apply then needs the lengths of expired keys.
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
    /// All attachments of a lease.
    Attached(LeaseId),
    /// The keys of an interval.
    Interval(Bytes, Bytes),
    /// The entries of a class of the expiry index between two range times, up to a
    /// number of entries.
    Due(Class, u64, u64, usize),
}

/// The reads that apply will repeat.
#[derive(Clone, Copy, Default)]
struct Again {
    /// Keys of an interval or a lease.
    keys: usize,
    /// Bytes of the values in an interval.
    bytes: usize,
    /// Whether apply must read a long value, one that is not held in memory, or one of an
    /// older revision; or look up a key with a long value again.
    has_value: bool,
    /// Whether apply may take seconds, because a keyspace has raised its limits.
    is_bulk: bool,
}

impl Again {
    fn and(self, other: Self) -> Self {
        Self {
            keys: self.keys.saturating_add(other.keys),
            bytes: self.bytes.saturating_add(other.bytes),
            has_value: self.has_value || other.has_value,
            is_bulk: self.is_bulk || other.is_bulk,
        }
    }

    fn is_long(self) -> bool {
        let keys_max = holdfast_env::squeezed!("short entries", SHORT_KEYS_MAX, 0);
        self.is_bulk || self.has_value || self.keys > keys_max || self.bytes > SHORT_BYTES_MAX
    }
}

/// Entries that are decoded and checked, with the prefetched part of the state they need.
pub struct Prepared {
    pub(crate) decoded: PerEntry<Decoded>,
    pub(crate) known: Known,
    pub(crate) base: ReadPoint,
    /// Whether callers get the outcomes.
    pub(crate) is_answered: bool,
    engine: Arc<Engine>,
    cold: BTreeSet<Need>,
    /// Parts that were taken and not yet returned to [`Prepared::warm`].
    parts_out: usize,
    again: Again,
    scope: Scope,
}

/// A part of the records that must be read from the disk.
pub struct ColdPart {
    engine: Arc<Engine>,
    base: ReadPoint,
    needs: Vec<Need>,
    /// Shared by all parts.
    rooms: Arc<Rooms>,
    scope: Scope,
}

/// Memory budgets for values.
struct Rooms {
    /// For values that the entries need.
    asked: Room,
    /// For values that only watchers may need.
    held: ValueBudget,
}

impl Default for Rooms {
    fn default() -> Self {
        Self { asked: Room::new(VALUES_BYTES_MAX), held: ValueBudget::default() }
    }
}

/// The records read from the disk.
pub struct Warmed {
    known: Known,
    again: Again,
}

impl Prepared {
    /// Looks up in memory the records that the decoded entries need. Also takes whether callers get
    /// their outcomes.
    pub(crate) fn new(
        engine: &Arc<Engine>,
        base: ReadPoint,
        (decoded, is_answered): (PerEntry<Decoded>, bool),
        floors: Floors,
        swept: &Swept,
        (sessions, parts): (&Sessions, &Parts),
        scope: Scope,
    ) -> Result<Self> {
        let rooms = Rooms::default();
        let mut look = Look::new(engine, base, false, &rooms, scope);
        (look.swept, look.is_answered) = (swept.clone(), is_answered);
        let envelopes = decoded.iter().filter_map(|entry| match &entry.body {
            Body::Envelope(envelope) => Some(envelope),
            Body::Split(_) | Body::Membership(_) | Body::Blank => None,
        });
        let commands = envelopes.clone().flat_map(|envelope| &envelope.commands);
        let items: usize = commands.map(|command| command.items.len()).sum();
        // All of them may name the same key.
        look.known.data.reserve(items.min(WALK_MAX));
        for envelope in envelopes {
            let clock_ms = envelope.stamp_ms.max(base.clock_ms);
            for command in &envelope.commands {
                look.again.has_value |= repeats_from_history(command, sessions);
                for operation in command.items.iter().filter_map(|item| item.operation.as_ref()) {
                    look.operation(operation, parts, floors, clock_ms)?;
                }
            }
        }
        let Look { known, cold, again, .. } = look;
        let engine = engine.clone();
        let parts_out = 0;
        Ok(Self { decoded, known, base, is_answered, engine, cold, parts_out, again, scope })
    }

    /// Takes the reads that need the disk, in at most `parts_max` parts of about the same number of
    /// reads. Empty if everything is in memory.
    pub fn take_cold(&mut self, parts_max: usize) -> Vec<ColdPart> {
        if self.cold.is_empty() {
            return Vec::new();
        }
        let needs: Vec<Need> = std::mem::take(&mut self.cold).into_iter().collect();
        let rooms = Arc::<Rooms>::default();
        let part = |needs: &[Need]| ColdPart {
            engine: self.engine.clone(),
            base: self.base,
            needs: needs.to_vec(),
            rooms: rooms.clone(),
            scope: self.scope,
        };
        let length = needs.len().div_ceil(parts_max.max(1)).max(1);
        let parts: Vec<_> = needs.chunks(length).map(part).collect();
        self.parts_out = parts.len();
        parts
    }

    /// Adds the records that were read.
    pub fn warm(&mut self, warmed: Warmed) {
        let Warmed { known: Known { data, records }, again } = warmed;
        for (key, version) in data.into_unordered() {
            // Another part may have read this key with its value.
            let is_better = |known: &Option<Version>| known.as_ref().is_some_and(|v| v.is_whole);
            if !self.known.data.get(&key).is_some_and(is_better) {
                self.known.data.insert(key, version);
            }
        }
        self.known.records.extend(records);
        self.parts_out = self.parts_out.saturating_sub(1);
        self.again = self.again.and(again);
    }

    /// Reports to the engine what a replay of the entries would read. Each block of an interval
    /// counts like a key that is older than all memtables.
    pub(crate) fn count_lookups(&self) {
        let versions = self.known.data.values_unordered();
        let keys = versions.map(|version| version.as_ref().map(|version| version.entry.revision));
        let blocks = self.again.bytes.div_ceil(self.engine.options().block_bytes);
        self.engine.count_lookups(&mut keys.chain(std::iter::repeat_n(Some(Revision(0)), blocks)));
    }

    /// Whether the entries examine so many keys that they should be applied one by one, so that the
    /// caller of the first need not wait for the last.
    pub fn is_heavy(&self) -> bool {
        self.again.keys >= WALK_MAX || self.again.is_bulk
    }

    /// Whether applying the entries may take seconds and much memory: use a thread that not even
    /// the long entries of other ranges wait for.
    pub fn is_bulk(&self) -> bool {
        self.again.is_bulk
    }

    /// Whether applying the entries takes long or waits for the disk: use a thread on which no
    /// other range depends.
    pub fn is_long(&self) -> bool {
        self.again.is_long() || self.parts_out > 0
    }
}

impl ColdPart {
    /// Reads the records. Waits for the disk.
    ///
    /// # Errors
    /// The engine errors of [`StateMachine::apply`](crate::StateMachine::apply).
    pub fn read(self) -> Result<Warmed> {
        let mut look = Look::new(&self.engine, self.base, true, &self.rooms, self.scope);
        let as_key = |need: &Need| match need {
            Need::Key(key) | Need::Value(key) => Some(key.clone()),
            _ => None,
        };
        look.keys(self.needs.iter().filter_map(as_key).collect())?;
        for need in self.needs {
            look.need(need)?;
        }
        Ok(Warmed { known: look.known, again: look.again })
    }
}

/// Whether `command` repeats an operation whose answer is rebuilt from older versions. They may be
/// on the disk although the newest ones are in memory.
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
    command.items.iter().filter(returns_entry).any(|item| sessions.has_answer(client, item.seq))
}

/// A lookup of records, in memory only or also on the disk.
struct Look<'a> {
    engine: &'a Engine,
    base: ReadPoint,
    waits: bool,
    known: Known,
    cold: BTreeSet<Need>,
    again: Again,
    rooms: &'a Rooms,
    /// An interval known to be empty, which scans skip.
    swept: Swept,
    scope: Scope,
    /// Whether answers will contain the entries that operations ask for.
    is_answered: bool,
}

impl<'a> Look<'a> {
    fn new(
        engine: &'a Engine,
        base: ReadPoint,
        waits: bool,
        rooms: &'a Rooms,
        scope: Scope,
    ) -> Self {
        let (known, cold, again) = (Known::default(), BTreeSet::new(), Again::default());
        let (swept, is_answered) = (Swept::default(), true);
        Self { engine, base, waits, known, cold, again, rooms, swept, scope, is_answered }
    }

    fn operation(
        &mut self,
        operation: &Operation,
        parts: &Parts,
        floors: Floors,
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
                self.interval(&self.swept.skip(&delete.start), &delete.end)
            }
            Operation::Txn(txn) => self.txn(txn),
            Operation::Prepare(prepare) => self.txn(&prepare.share.txn),
            Operation::Decide(decide) => self.txn(&decide.share.txn),
            Operation::Finish(finish) => self.finish(finish, parts, clock_ms),
            Operation::Etcd(txn) => self.outermost_etcd(txn),
            Operation::LeaseGrant(grant) => self.lease_of(grant.id),
            Operation::LeaseRevoke(revoke) => {
                self.lease_of(revoke.id)?;
                self.need(Need::Attached(LeaseId(revoke.id)))
            }
            Operation::Renew(renew) => renew.leases.iter().try_for_each(|id| self.lease_of(*id)),
            Operation::LockAcquire(acquire) => {
                self.need(Need::Lock(acquire.name.clone()))?;
                self.lease_of(acquire.lease)
            }
            Operation::LockKeepAlive(keep) => self.need(Need::Lock(keep.name.clone())),
            Operation::LockRelease(release) => self.need(Need::Lock(release.name.clone())),
            Operation::Expire(expire) => {
                let most = usize::try_from(expire.keys_max).unwrap_or(WALK_MAX).min(WALK_MAX);
                let is_due = |class: &Class| floors.of(*class) <= clock_ms;
                Class::ALL.into_iter().filter(is_due).try_for_each(|class| {
                    self.need(Need::Due(class, floors.of(class), clock_ms, most))
                })
            }
            Operation::Import(import) => self.import(import),
            Operation::DigestLeases(_) => {
                self.again.has_value = true;
                Ok(())
            }
            Operation::ConfirmLeases(confirm) => {
                confirm.leases.iter().try_for_each(|id| self.lease_of(*id))
            }
            // They scan the range to find out whether it is empty, or read older versions.
            Operation::Suspend(_) | Operation::Replay(_) => {
                self.again.has_value |= self.is_answered;
                Ok(())
            }
            // It scans all attachments of leases when it allows splits.
            Operation::Configure(configure) => {
                self.again.has_value |= configure.may_split && !self.scope.may_split;
                Ok(())
            }
            // All other operations need only records in memory: sessions, and the few about
            // the range itself.
            _ => Ok(()),
        }
    }

    /// A part that is not stored yet was looked up for its `Prepare`, among the same entries.
    fn finish(&mut self, finish: &Finish, parts: &Parts, clock_ms: u64) -> Result<()> {
        let Some(part) = parts.get(finish.attempt) else { return Ok(()) };
        // It searches for the keys that have expired under its claims.
        self.again.has_value |= part.claims.is_overdue(clock_ms);
        let mut steps = finish.branch.iter().flat_map(|branch| part.share.txn.branch(*branch));
        steps.try_for_each(|step| self.step(step))
    }

    fn import(&mut self, import: &Import) -> Result<()> {
        // Apply may have to search the tables for deletions of the keys.
        self.again.has_value = true;
        self.again.keys += import.versions.len();
        self.known.data.reserve(import.versions.len().min(WALK_MAX));
        import.leases.iter().try_for_each(|lease| self.lease_of(lease.id))?;
        import.removed_leases.iter().try_for_each(|id| self.lease_of(*id))?;
        import.versions.iter().try_for_each(|version| {
            self.version(&version.key, false)?;
            self.lease_of(version.lease_id)
        })
    }

    /// Whether a put or delete needs the value of its key: to compare it, or for the answer. That
    /// contains the current entry if a condition fails.
    fn needs_value(&self, return_previous: bool, condition: Option<&Condition>) -> bool {
        let is_returned = return_previous || condition.is_some();
        matches!(condition, Some(Condition::IfValue(_))) || is_returned && self.is_answered
    }

    fn txn(&mut self, txn: &Txn) -> Result<()> {
        if let Some((_, grant)) = txn.guard().filter(|(_, grant)| grant.is_slot) {
            self.lease_of(grant.holder)?;
        }
        for compare in &txn.compares {
            match compare.end.is_empty() {
                _ if compare.names_lock() => self.need(Need::Lock(compare.key.clone()))?,
                true => self.version(&compare.key, true)?,
                false => self.interval(&self.swept.skip(&compare.key), &compare.end)?,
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
            Some(TxnOperation::Range(range)) => {
                self.interval(&self.swept.skip(&range.start), &range.end)
            }
            Some(TxnOperation::DeleteRange(delete)) => {
                self.interval(&self.swept.skip(&delete.start), &delete.end)
            }
            Some(TxnOperation::Txn(txn)) => self.txn(txn),
            None => Ok(()),
        }
    }

    /// A transaction above the default limits reads its records itself, on the thread that applies
    /// it. Other ranges need the threads that would read them ahead.
    fn outermost_etcd(&mut self, txn: &EtcdTxn) -> Result<()> {
        if txn.is_bulk() {
            self.again.is_bulk = true;
        } else if txn.operations() > TRANSACTION_OPERATIONS_MAX {
            self.again.has_value = true;
            self.again.keys += txn.size().0;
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
                self.again.has_value |= range.revision > 0;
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
            EtcdKeys::Interval(start, end) => self.interval(&self.swept.skip(&start), &end),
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
        let is_there = match &need {
            Need::Key(key) => self.key(key)?,
            Need::Value(key) => self.value(key)?,
            Need::Lease(id) => self.lease(*id)?,
            Need::Lock(name) => self.lock(name)?,
            Need::Attached(id) if self.is_gone(*id) => true,
            // Whether an interval is in memory is only known after it was scanned.
            _ if !self.waits => false,
            Need::Attached(id) => self.attached(*id)?,
            Need::Interval(start, end) => self.walk(start, end)?,
            Need::Due(class, from_ms, to_ms, most) => self.due(*class, *from_ms, *to_ms, *most)?,
        };
        if !is_there {
            self.cold.insert(need);
        }
        Ok(())
    }

    fn get(&self, family: Family, key: &Bytes) -> Result<Cached<Option<Record>>> {
        Ok(match self.waits {
            true => Cached::Answer(self.engine.get(family, key, self.base)?),
            false => self.engine.get_cached(family, key, self.base)?,
        })
    }

    /// Returns the newest version of a key, with a value that is [`detached`].
    fn entry(&self, key: &Bytes) -> Result<Cached<Option<Entry>>> {
        let record = match self.waits {
            true => {
                let record = self.engine.get(Family::Data, key, self.base)?;
                record.map(|record| Record { value: detached(record.value), ..record })
            }
            false => match self.entry_in_memory(key)? {
                Cached::Answer(record) => record,
                Cached::NeedsIo => return Ok(Cached::NeedsIo),
            },
        };
        Ok(Cached::Answer(record.map(|record| decode(key.clone(), record)).transpose()?))
    }

    fn entry_in_memory(&self, key: &Bytes) -> Result<Cached<Option<Record>>> {
        Ok(match self.known.data.len() + self.cold.len() < RESIDENT_KEYS_MAX {
            true => self.engine.get_resident(Family::Data, key, self.base, detached)?,
            false => self.engine.get_cached_with(Family::Data, key, self.base, detached)?,
        })
    }

    /// Looks up a key and the lease it is attached to, which a write of the key changes as well.
    /// Returns false if a read from the disk is needed.
    fn key(&mut self, key: &Bytes) -> Result<bool> {
        if self.known.data.contains_key(key) {
            return Ok(true);
        }
        let Cached::Answer(entry) = self.entry(key)? else { return Ok(false) };
        let version = entry.map(|entry| self.rooms.held.keep_detached(entry));
        self.know(key.clone(), version)?;
        Ok(true)
    }

    /// Looks up a key with its value, if the budget allows it.
    fn value(&mut self, key: &Bytes) -> Result<bool> {
        let is_there = self.value_if_held(key)?;
        let known = self.known.data.get(key).and_then(Option::as_ref);
        self.again.has_value |= is_there && known.is_some_and(|version| !version.is_whole);
        Ok(is_there)
    }

    fn value_if_held(&mut self, key: &Bytes) -> Result<bool> {
        let is_known = |known: &Option<Version>| known.as_ref().is_none_or(|v| v.is_whole);
        if self.known.data.get(key).is_some_and(is_known) || self.rooms.asked.is_full() {
            return self.key(key);
        }
        let Cached::Answer(entry) = self.entry(key)? else { return Ok(false) };
        let bytes = entry.as_ref().map_or(0, |entry| entry.value.len());
        let has_room = self.rooms.asked.takes(bytes);
        if !has_room {
            self.rooms.asked.fill();
        }
        let keep = |entry| match has_room {
            true => Version::whole(entry),
            false => Version::bare(entry),
        };
        self.know(key.clone(), entry.map(keep))?;
        Ok(true)
    }

    /// Looks up many keys together, which reads adjacent blocks at once.
    fn keys(&mut self, keys: Vec<Bytes>) -> Result<()> {
        let held = &self.rooms.held;
        let keep = |entry| held.keep(entry);
        for (key, version) in newest_of(self.engine, keys, self.base, None, keep)? {
            self.know(key, version)?;
        }
        Ok(())
    }

    /// Looks up keys that are removed. Long values are not read, and their keys stay unknown, since
    /// an earlier entry may need the whole version; apply finds their blocks in the cache.
    fn doomed(&mut self, mut keys: Vec<Bytes>) -> Result<bool> {
        keys.retain(|key| !self.known.data.contains_key(key));
        let found = newest_of(self.engine, keys, self.base, Some(unread_record), Version::bare)?;
        for (key, version) in found {
            match version {
                Some(version) if version.entry.is_unread() => self.again.has_value = true,
                version => self.know(key, version)?,
            }
        }
        Ok(true)
    }

    /// Records the newest version of a key, and looks up the lease it is attached to.
    fn know(&mut self, key: Bytes, version: Option<Version>) -> Result<()> {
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
        let Cached::Answer(record) = self.get(family, &key)? else { return Ok(None) };
        let value = record.map(|record| record.value);
        self.known.records.insert((family, key), value.clone());
        Ok(Some(value))
    }

    /// Whether a lease is foreign, or known to be missing. Apply does not scan its attachments
    /// then.
    fn is_gone(&self, id: LeaseId) -> bool {
        !self.scope.span.contains(id.position())
            || matches!(self.known.records.get(&(Family::Lease, lease_key(id))), Some(None))
    }

    fn lease(&mut self, id: LeaseId) -> Result<bool> {
        Ok(self.record(Family::Lease, lease_key(id))?.is_some())
    }

    /// Looks up a lock, and the leases of its holder and waiters.
    fn lock(&mut self, name: &Bytes) -> Result<bool> {
        let Some(value) = self.record(Family::Lock, name.clone())? else { return Ok(false) };
        let Some(value) = value else { return Ok(true) };
        let lock: LockRecord = unseal("lock", value)?;
        for party in lock.holder.iter().chain(&lock.waiters) {
            self.lease_of(party.lease)?;
        }
        Ok(true)
    }

    fn attached(&mut self, id: LeaseId) -> Result<bool> {
        let (first, last) = attachments_of(id);
        let bounds = (Bound::Included(first), Bound::Excluded(last));
        let mut keys = Vec::new();
        for found in self.engine.scan(Family::Lease, bounds, self.base, false)?.take(WALK_MAX) {
            match attachment_from_key(&found?.0)? {
                Attachment::Key(key) => keys.push(key),
                Attachment::Lock(name) => drop(self.lock(&name)?),
            }
            self.again.keys += 1;
        }
        self.doomed(keys)
    }

    /// Scans an interval only to bring its blocks into the cache; apply scans it again.
    fn walk(&mut self, start: &Bytes, end: &Bytes) -> Result<bool> {
        let mut scan = self.engine.scan(Family::Data, interval(start, end), self.base, false)?;
        let mut bytes = 0;
        for found in scan.by_ref().take(WALK_MAX) {
            let (key, record) = found?;
            // Foreign keys count as well: apply reads through them.
            bytes += record.value.len();
            // A scan does not add long values to the cache.
            self.again.has_value |= record.value.len() > VALUE_HELD_BYTES_MAX;
            if is_owned(self.scope.span, Family::Data, &key) {
                self.lease_of(decode(key, record)?.lease.0)?;
            }
            if bytes > WALK_BYTES_MAX {
                break;
            }
        }
        // Tombstones cost as much as live keys, for as long as history keeps them.
        self.again.keys = self.again.keys.saturating_add(scan.passed());
        self.again.bytes = self.again.bytes.saturating_add(bytes);
        Ok(true)
    }

    /// Looks up what is due. To remove a key only its lease is needed, and its version only if
    /// live data is counted.
    fn due(&mut self, class: Class, from_ms: u64, to_ms: u64, most: usize) -> Result<bool> {
        let (first, last) = class.interval(from_ms, to_ms.saturating_add(1));
        let bounds = (Bound::Included(first), Bound::Excluded(last));
        let mut counted = Vec::new();
        let mut examined = 0;
        for found in self.engine.scan(Family::Expiry, bounds, self.base, false)? {
            let (key, record) = found?;
            if !is_owned(self.scope.span, Family::Expiry, &key) {
                // Apply reads through them too, however many there are.
                self.again.keys += 1;
                continue;
            }
            match Due::from_key(&key)?.subject {
                Subject::Key(key) => {
                    self.lease_of(Due::lease(&record.value)?.0)?;
                    if self.scope.counts {
                        counted.push(key);
                    }
                }
                Subject::Lock(name) => drop(self.lock(&name)?),
                Subject::Lease(id) => {
                    self.lease(id)?;
                    self.attached(id)?;
                }
                Subject::Session(_) => {}
            }
            examined += 1;
            if examined > most {
                break;
            }
        }
        if counted.is_empty() { Ok(true) } else { self.doomed(counted) }
    }
}
