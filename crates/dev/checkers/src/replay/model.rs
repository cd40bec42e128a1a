//! The reference model: the state machine of a range in plain maps, with all versions of its keys,
//! its leases and its timers. `clock_ms` is *range time*, the replicated clock that drives expiry.
//!
//! It covers single-key operations, transactions on intervals, leases, locks with a TTL, sessions,
//! expiry and compaction. Any other operation changes nothing here. That includes the steps of
//! transactions across ranges, which `crate::transactions` and `crate::leases` check.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use holdfast_kv::command::{
    Condition, Delete, Increment, LeaseGrant, Put, REPLACING_APPLY_VERSION,
};
use holdfast_kv::{Command, Entry, LeaseOutcome, Mutation, Operation, Outcome, Refusal};
use holdfast_model::{LeaseId, Revision};

use super::Change;
use super::locks::Lock;
use super::sessions::Session;

/// The owner of a timer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Subject {
    Key(Bytes),
    Lease(u64),
    Lock(Bytes),
    Session(Bytes),
}

struct Lease {
    ttl_ms: u64,
    expires_at_ms: u64,
}

/// The lease and the expiry of a key; 0 = none.
#[derive(Clone, Copy)]
pub(super) struct Lifetime {
    lease: LeaseId,
    expires_at_ms: u64,
}

/// The state of a range.
#[derive(Default)]
pub(super) struct Model {
    pub(super) clock_ms: u64,
    pub(super) revision: u64,
    /// Every change of a key, in order.
    pub(super) changes: Vec<Change>,
    /// The leases that expired, each with its expiry and the range time of its removal.
    pub(super) expired_leases: BTreeMap<u64, (u64, u64)>,
    pub(super) locks: BTreeMap<Bytes, Lock>,
    /// The last expiry of each grant of a lock, by its token.
    pub(super) lock_expiries: BTreeMap<u64, u64>,
    pub(super) sessions: BTreeMap<Bytes, Session>,
    pub(super) session_idle_ms: u64,
    /// The range time until which the range counts as recently split off; see `sessions`.
    pub(super) young_until_ms: u64,
    /// The positions of each key's changes in `changes`.
    pub(super) versions: BTreeMap<Bytes, Vec<usize>>,
    leases: BTreeMap<u64, Lease>,
    compacted: u64,
    /// The version of the semantics of commands. A new range begins with an earlier one.
    apply_version: u32,
    /// The time of each timer. Renewals do not move it: it is set again when it fires too early.
    timers: BTreeMap<Subject, u64>,
    /// The timers in the order in which they fire, which decides their revisions: keys last.
    queue: BTreeSet<(bool, u64, Subject)>,
}

impl Model {
    pub(super) fn new(session_idle_ms: u64) -> Self {
        // An empty range is at revision 1.
        Self { session_idle_ms, revision: 1, ..Self::default() }
    }

    /// Executes a command and returns one outcome per item.
    pub(super) fn execute(&mut self, command: &Command) -> Vec<Outcome> {
        let items = command.items.iter();
        let items = items.filter_map(|item| Some((item.seq, item.operation.as_ref()?)));
        let outcomes = items.map(|(seq, operation)| match &command.session {
            Some(tag) => self.in_session(tag, seq, operation),
            None => self.operate(operation),
        });
        outcomes.map(|outcome| outcome.unwrap_or_else(Outcome::Refused)).collect()
    }

    pub(super) fn operate(&mut self, operation: &Operation) -> Result<Outcome, Refusal> {
        match operation {
            Operation::Put(put) => self.put(put),
            Operation::Delete(delete) => Ok(self.delete(delete)),
            Operation::Increment(increment) => self.increment(increment),
            Operation::Configure(configure) => {
                self.apply_version = self.apply_version.max(configure.apply_version);
                Ok(Outcome::Noop)
            }
            Operation::Txn(txn)
                if self.apply_version < REPLACING_APPLY_VERSION && txn.replaces_interval() =>
            {
                Err(Refusal::NotReady)
            }
            Operation::Txn(txn) => Ok(self.transact(txn)),
            Operation::LeaseGrant(grant) => self.grant_lease(grant),
            Operation::LeaseRevoke(revoke) => self.end_lease(revoke.id).map(Outcome::Lease),
            Operation::Renew(renew) => Ok(self.renew(&renew.leases)),
            Operation::LockAcquire(acquire) => Ok(self.acquire(acquire)),
            Operation::LockKeepAlive(keep) => self.keep_alive(keep),
            Operation::LockRelease(release) => Ok(self.release(release)),
            Operation::SessionOpen(open) => self.open_session(&open.client),
            Operation::SessionClose(close) => self.close_session(&close.client),
            Operation::Expire(expire) => Ok(self.expire(expire.keys_max.into())),
            Operation::Compact(compact) => self.compact(compact.revision),
            _ => Ok(Outcome::Noop),
        }
    }

    /// Returns the entry of a key at a revision, expired or not.
    pub(super) fn at(&self, key: &Bytes, revision: u64) -> Option<&Entry> {
        let mut changes = self.versions.get(key)?.iter().rev().map(|at| &self.changes[*at]);
        changes.find(|(changed, ..)| *changed <= revision)?.2.as_ref()
    }

    /// Returns the current entry of a key, unless it has expired.
    pub(super) fn visible(&self, key: &Bytes) -> Option<&Entry> {
        self.at(key, self.revision).filter(|entry| is_alive(entry, self.clock_ms))
    }

    pub(super) fn timer(&self, subject: &Subject) -> Option<u64> {
        self.timers.get(subject).copied()
    }

    /// Sets the timer of `subject`, or removes it.
    pub(super) fn set_timer(&mut self, subject: Subject, at_ms: Option<u64>) {
        let is_key = matches!(subject, Subject::Key(_));
        if let Some(old_ms) = self.timers.remove(&subject) {
            self.queue.remove(&(is_key, old_ms, subject.clone()));
        }
        if let Some(at_ms) = at_ms {
            self.timers.insert(subject.clone(), at_ms);
            self.queue.insert((is_key, at_ms, subject));
        }
    }

    /// Records a change of a key at the current revision.
    pub(super) fn change(&mut self, key: &Bytes, entry: Option<Entry>) {
        let expiry = entry.as_ref().map(|entry| entry.expires_at_ms).filter(|at_ms| *at_ms != 0);
        self.set_timer(Subject::Key(key.clone()), expiry);
        self.versions.entry(key.clone()).or_default().push(self.changes.len());
        self.changes.push((self.revision, key.clone(), entry));
    }

    fn remove(&mut self, key: &Bytes) {
        self.revision += 1;
        self.change(key, None);
    }

    pub(super) fn remove_if_expired(&mut self, key: &Bytes) {
        if self.visible(key).is_none() && self.at(key, self.revision).is_some() {
            self.remove(key);
        }
    }

    /// Writes a version of a key at the next revision. One that has expired is removed first.
    fn store(&mut self, key: &Bytes, value: Bytes, lifetime: Lifetime) -> Mutation {
        self.remove_if_expired(key);
        self.revision += 1;
        self.write(key, value, lifetime)
    }

    /// Writes a version of a key at the current revision.
    pub(super) fn write(&mut self, key: &Bytes, value: Bytes, lifetime: Lifetime) -> Mutation {
        let Lifetime { lease, expires_at_ms } = lifetime;
        let old = self.visible(key).map(|old| (old.create_revision, old.version));
        let revision = Revision(self.revision);
        let (create_revision, version) = old.map_or((revision, 1), |(at, count)| (at, count + 1));
        let name = key.clone();
        let entry =
            Entry { key: name, value, revision, create_revision, version, lease, expires_at_ms };
        self.change(key, Some(entry));
        Mutation { revision, create_revision, version, count: 1, ..Mutation::default() }
    }

    /// Returns the lifetime that `put` gives to its key.
    pub(super) fn lifetime(&self, put: &Put) -> Lifetime {
        match self.visible(&put.key) {
            Some(&Entry { lease, expires_at_ms, .. }) if put.is_initial_ttl => {
                Lifetime { lease, expires_at_ms }
            }
            _ => {
                let expires_at_ms = if put.ttl_ms == 0 { 0 } else { self.clock_ms + put.ttl_ms };
                Lifetime { lease: LeaseId(put.lease), expires_at_ms }
            }
        }
    }

    fn put(&mut self, put: &Put) -> Result<Outcome, Refusal> {
        let current = self.visible(&put.key).cloned();
        if !holds(put.condition.as_ref(), current.as_ref()) {
            return Ok(Outcome::ConditionFailed { current });
        }
        let lease = self.leases.get(&put.lease);
        if put.lease != 0 && lease.is_none_or(|lease| lease.expires_at_ms <= self.clock_ms) {
            return Err(Refusal::LeaseNotFound);
        }
        let stored = self.store(&put.key, put.value.clone(), self.lifetime(put));
        let previous = current.filter(|_| put.return_previous);
        Ok(Outcome::Applied(Mutation { previous, ..stored }))
    }

    fn delete(&mut self, delete: &Delete) -> Outcome {
        let current = self.visible(&delete.key).cloned();
        if !holds(delete.condition.as_ref(), current.as_ref()) {
            return Outcome::ConditionFailed { current };
        }
        let count = u64::from(current.is_some());
        if current.is_some() {
            self.remove(&delete.key);
        }
        let previous = current.filter(|_| delete.return_previous);
        let revision = Revision(self.revision);
        Outcome::Applied(Mutation { revision, previous, count, ..Mutation::default() })
    }

    fn increment(&mut self, increment: &Increment) -> Result<Outcome, Refusal> {
        let zero = Entry { value: "0".into(), ..Entry::default() };
        let old = self.visible(&increment.key).cloned().unwrap_or(zero);
        let base = std::str::from_utf8(&old.value).ok().and_then(|text| text.parse::<i64>().ok());
        let base = base.ok_or(Refusal::NotANumber)?;
        let number = base.checked_add(increment.delta).ok_or(Refusal::Overflow)?;
        let ttl_ms = increment.ttl_ms;
        let keeps_expiry = ttl_ms == 0 || increment.is_initial_ttl && old.version > 0;
        let expires_at_ms = if keeps_expiry { old.expires_at_ms } else { self.clock_ms + ttl_ms };
        let lifetime = Lifetime { lease: old.lease, expires_at_ms };
        let stored = self.store(&increment.key, number.to_string().into(), lifetime);
        Ok(Outcome::Applied(Mutation { number, ..stored }))
    }

    fn grant_lease(
        &mut self,
        &LeaseGrant { id, ttl_ms, .. }: &LeaseGrant,
    ) -> Result<Outcome, Refusal> {
        if self.leases.contains_key(&id) {
            return Err(Refusal::LeaseExists);
        }
        let expires_at_ms = self.clock_ms + ttl_ms;
        self.leases.insert(id, Lease { ttl_ms, expires_at_ms });
        self.set_timer(Subject::Lease(id), Some(expires_at_ms));
        let revision = Revision(self.revision);
        let id = LeaseId(id);
        Ok(Outcome::Lease(LeaseOutcome { id, ttl_ms, expires_at_ms, keys_removed: 0, revision }))
    }

    /// Renews the leases that have not expired. The outcome is not modelled, because clients see
    /// only the remaining time.
    fn renew(&mut self, ids: &[u64]) -> Outcome {
        for id in ids {
            if let Some(lease) = self.leases.get_mut(id)
                && lease.expires_at_ms > self.clock_ms
            {
                lease.expires_at_ms = self.clock_ms + lease.ttl_ms;
            }
        }
        Outcome::Noop
    }

    /// Removes a lease, and its keys in one revision.
    fn end_lease(&mut self, id: u64) -> Result<LeaseOutcome, Refusal> {
        self.leases.remove(&id).ok_or(Refusal::LeaseNotFound)?;
        self.set_timer(Subject::Lease(id), None);
        let id = LeaseId(id);
        let is_attached = |key: &&Bytes| self.at(key, self.revision).is_some_and(|e| e.lease == id);
        let keys: Vec<Bytes> = self.versions.keys().filter(is_attached).cloned().collect();
        self.revision += u64::from(!keys.is_empty());
        keys.iter().for_each(|key| self.change(key, None));
        let keys_removed = keys.len() as u64;
        let revision = Revision(self.revision);
        Ok(LeaseOutcome { id, ttl_ms: 0, expires_at_ms: 0, keys_removed, revision })
    }

    /// Fires the timers that are due, until `budget` timers or keys are used up.
    fn expire(&mut self, mut budget: u64) -> Outcome {
        while budget > 0
            && let Some((.., subject)) = self.queue.iter().find(|timer| timer.1 <= self.clock_ms)
        {
            let subject = subject.clone();
            self.set_timer(subject.clone(), None);
            let mut cost = 1;
            match subject {
                Subject::Key(key) => self.remove(&key),
                Subject::Lease(id) => cost = self.lease_timer(id).max(1),
                Subject::Lock(name) => self.with_lock(&name, |_, _| ()),
                Subject::Session(client) => self.session_timer(&client),
            }
            budget = budget.saturating_sub(cost);
        }
        Outcome::Noop
    }

    /// Ends a lease unless it was renewed; returns the number of keys removed.
    fn lease_timer(&mut self, id: u64) -> u64 {
        let expires_at_ms = self.leases.get(&id).map_or(0, |lease| lease.expires_at_ms);
        if expires_at_ms > self.clock_ms {
            self.set_timer(Subject::Lease(id), Some(expires_at_ms));
            return 0;
        }
        self.expired_leases.insert(id, (expires_at_ms, self.clock_ms));
        self.end_lease(id).map_or(0, |ended| ended.keys_removed)
    }

    fn compact(&mut self, revision: u64) -> Result<Outcome, Refusal> {
        if revision <= self.compacted {
            return Err(Refusal::Compacted { oldest: Revision(self.compacted) });
        }
        if revision > self.revision {
            return Err(Refusal::FutureRevision { newest: Revision(self.revision) });
        }
        self.compacted = revision;
        Ok(Outcome::Compacted { oldest: Revision(revision) })
    }
}

/// Whether an entry has not expired at range time `clock_ms`.
pub(super) fn is_alive(entry: &Entry, clock_ms: u64) -> bool {
    entry.expires_at_ms == 0 || entry.expires_at_ms > clock_ms
}

fn holds(condition: Option<&Condition>, current: Option<&Entry>) -> bool {
    match condition {
        None => true,
        Some(Condition::IfAbsent(())) => current.is_none(),
        Some(Condition::IfRevision(wanted)) => current.map_or(0, |e| e.revision.0) == *wanted,
        Some(Condition::IfValue(wanted)) => current.is_some_and(|entry| entry.value == wanted),
    }
}
