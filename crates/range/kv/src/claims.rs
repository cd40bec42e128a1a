//! The locks of two-phase commit, and the conflicts between them.
//!
//! A transaction across several ranges (shards) must keep other writes from changing its keys
//! between its vote and its commit. It does so with *claims*: shared or exclusive locks on a key,
//! an interval of keys, or a lease. Two claims conflict if they overlap and one of them is
//! exclusive. For example, `if a = 1 then put b 2` has a shared claim on `a` and an exclusive one
//! on `b`. It conflicts with a put of `a`, but not with a read of `a`.
//!
//! The commands of the protocol each carry a `share`, the compares and steps for their range:
//! * `Prepare` stores its share as a *part*, which holds its claims until a later `Finish`.
//! * `Decide` commits the transaction in the coordinating range. Like an ordinary write, it holds
//!   no claims: those that it would need are only checked against those of the parts.
//!
//! If `a` has a TTL, it could expire between the vote and the commit. So the claim *preserves* it:
//! the key does not expire until the claim is released. Such a claim is always exclusive, because a
//! reader could otherwise see the key expire before the transaction that required it commits.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_env::defect;
use prost::Message;

use crate::Entry;
use crate::command::{LeaseAction, Operation, Txn, TxnOperation};

/// The claims of one operation.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Claims {
    /// Single keys, ascending and distinct.
    #[prost(message, repeated, tag = "1")]
    pub(crate) keys: Vec<KeyClaim>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) intervals: Vec<KeyClaim>,
    /// Whether the claim is exclusive, by the ID of the lease.
    #[prost(btree_map = "fixed64, bool", tag = "3")]
    pub(crate) leases: BTreeMap<u64, bool>,
}

/// A claim on a key or an interval.
#[derive(Clone, PartialEq, Eq, Message)]
pub(crate) struct KeyClaim {
    /// The key, or the first key of the interval.
    #[prost(bytes = "bytes", tag = "1")]
    pub start: Bytes,
    /// First key after the interval; empty for no upper bound, and for a single key.
    #[prost(bytes = "bytes", tag = "2")]
    pub end: Bytes,
    #[prost(bool, tag = "3")]
    pub is_exclusive: bool,
    /// If not 0, the claim keeps its keys from expiring, and this is the earliest of their expiry
    /// times, in range time (the replicated clock).
    #[prost(uint64, tag = "4")]
    pub due_ms: u64,
    /// Whether it is the claim of a snapshot; see `apply/snapshot_claims.rs`.
    #[prost(bool, tag = "5")]
    pub is_snapshot: bool,
}

impl Claims {
    /// Returns the claims that follow from `operation` alone. `Prepare` adds those that follow from
    /// the TTLs and leases of the entries that it reads.
    pub fn of(operation: &Operation) -> Self {
        let mut claims = Self::default();
        claims.add(operation);
        claims
    }

    /// Returns the claims of a transaction or a share.
    pub fn of_txn(txn: &Txn) -> Self {
        let mut claims = Self::default();
        claims.add_txn(txn);
        claims
    }

    /// Returns the claims of a read. The empty end of an interval means no upper bound.
    pub fn reading(keys: &[Bytes], intervals: &[(Bytes, Bytes)]) -> Self {
        let mut claims = Self::default();
        keys.iter().for_each(|key| claims.add_key(key, false));
        intervals.iter().for_each(|(start, end)| claims.add_interval(start, end, false));
        claims
    }

    /// Whether nothing is claimed.
    pub fn is_empty(&self) -> bool {
        self.keys.is_empty() && self.intervals.is_empty() && self.leases.is_empty()
    }

    /// Whether the two cannot be held together. Cost: a binary search for each claim of `self`, and
    /// a comparison for each pair of intervals.
    pub fn conflicts(&self, other: &Self) -> bool {
        let on_key = |own: &KeyClaim| other.key(&own.start).is_some_and(|key| own.excludes(key));
        let on_lease = |(id, own): (&u64, &bool)| other.leases.get(id).is_some_and(|it| own | it);
        let on_interval = |own: &KeyClaim| {
            let overlaps = |it: &KeyClaim| own.ends_after(&it.start) && it.ends_after(&own.start);
            other.intervals.iter().any(|it| own.excludes(it) && overlaps(it))
        };
        self.keys.iter().any(on_key)
            || self.leases.iter().any(on_lease)
            || self.intervals.iter().any(|own| other.has_key_against(own) || on_interval(own))
            || other.intervals.iter().any(|interval| self.has_key_against(interval))
    }

    /// Adds the claims of `operation`.
    pub fn add(&mut self, operation: &Operation) {
        match operation {
            Operation::Put(put) => {
                self.add_key(&put.key, true);
                self.add_lease(put.lease, false);
            }
            Operation::Delete(delete) => self.add_key(&delete.key, true),
            Operation::Increment(increment) => self.add_key(&increment.key, true),
            Operation::DeleteRange(delete) => self.add_interval(&delete.start, &delete.end, true),
            Operation::Txn(txn) => self.add_txn(txn),
            Operation::Prepare(prepare) => self.add_part(&prepare.share.txn),
            Operation::Decide(decide) => self.add_txn(&decide.share.txn),
            Operation::LeaseGrant(grant) => self.add_lease(grant.id, true),
            Operation::LeaseRevoke(revoke) => self.add_lease(revoke.id, true),
            Operation::EndSweep(sweep) => self.add_lease(sweep.lease, true),
            // A lock counts toward the limit of its lease.
            Operation::LockAcquire(acquire) => self.add_lease(acquire.lease, false),
            _ => {}
        }
    }

    /// Adds exclusive claims on everything that `other` claims.
    pub fn add_exclusively(&mut self, other: &Self) {
        other.keys.iter().for_each(|claim| self.add_key(&claim.start, true));
        other.leases.keys().for_each(|id| self.add_lease(*id, true));
        for KeyClaim { start, end, .. } in &other.intervals {
            self.intervals.retain(|own| (&own.start, &own.end) != (start, end));
            self.add_interval(start, end, true);
        }
    }

    /// Adds a claim on a lease; ID 0 means none.
    pub fn add_lease(&mut self, id: u64, is_exclusive: bool) {
        if id != 0 {
            *self.leases.entry(id).or_default() |= is_exclusive;
        }
    }

    /// Adds the claims of a transaction that is being prepared.
    pub(crate) fn add_part(&mut self, txn: &Txn) {
        // `defect!` is true only if a test enables a seeded bug, in which keys or intervals that
        // are only compared are not claimed.
        if defect!(COMPARE_UNCLAIMED) || defect!(INTERVAL_UNCLAIMED) && txn.compares_digest() {
            self.add_steps(txn)
        } else {
            self.add_txn(txn)
        }
    }

    /// Whether the TTL of a preserved key has passed at range time `clock_ms`.
    pub fn is_overdue(&self, clock_ms: u64) -> bool {
        self.keys.iter().chain(&self.intervals).any(|claim| (1..=clock_ms).contains(&claim.due_ms))
    }

    /// Returns the claims of a snapshot.
    pub(crate) fn of_snapshot(&self) -> impl Iterator<Item = &KeyClaim> {
        self.intervals.iter().filter(|claim| claim.is_snapshot)
    }

    /// Whether `key` is kept from expiring.
    pub(crate) fn preserves(&self, key: &Bytes) -> bool {
        let around = self.intervals.iter().filter(|it| it.contains(key));
        around.chain(self.key(key)).any(|claim| claim.due_ms != 0)
    }

    fn add_txn(&mut self, txn: &Txn) {
        // A compare that requires the client to hold a lock of the lock API needs no claim, because
        // it is checked in the log entry that commits the transaction.
        for compare in txn.compares.iter().filter(|one| !one.is_lock_guard()) {
            if compare.is_of_interval() {
                self.add_interval(&compare.key, &compare.end, false)
            } else {
                self.add_key(&compare.key, false)
            }
        }
        self.add_steps(txn);
    }

    fn add_steps(&mut self, txn: &Txn) {
        for operation in txn.operations() {
            match operation {
                TxnOperation::Get(get) => self.add_key(&get.key, false),
                TxnOperation::Range(read) => self.add_interval(&read.start, &read.end, false),
                TxnOperation::Put(put) => {
                    self.add_key(&put.key, true);
                    self.add_lease(if put.has_remote_lease { 0 } else { put.lease }, false);
                }
                TxnOperation::Lease(step) => match step.action() {
                    LeaseAction::Unbind => self.add_key(&step.key, true),
                    // Attachments are added concurrently, and may exceed the limit by a few.
                    LeaseAction::Attach | LeaseAction::Reattach => {
                        self.add_lease(step.lease, false)
                    }
                    LeaseAction::Detach | LeaseAction::RequireEnded => {
                        self.add_lease(step.lease, true);
                    }
                },
                TxnOperation::Delete(delete) => self.add_key(&delete.key, true),
                TxnOperation::Increment(increment) => self.add_key(&increment.key, true),
                TxnOperation::DeleteRange(all) => self.add_interval(&all.start, &all.end, true),
                TxnOperation::Txn(nested) => self.add_txn(nested),
            }
        }
    }

    fn add_key(&mut self, key: &Bytes, is_exclusive: bool) {
        match self.keys.binary_search_by(|claim| claim.start.cmp(key)) {
            Ok(at) => self.keys[at].is_exclusive |= is_exclusive,
            Err(at) => self.keys.insert(at, KeyClaim { is_exclusive, ..KeyClaim::shared(key) }),
        }
    }

    fn add_interval(&mut self, start: &Bytes, end: &Bytes, is_exclusive: bool) {
        self.intervals.push(KeyClaim { end: end.clone(), is_exclusive, ..KeyClaim::shared(start) });
    }

    fn key(&self, key: &Bytes) -> Option<&KeyClaim> {
        self.keys.get(self.keys.binary_search_by(|claim| claim.start.cmp(key)).ok()?)
    }

    /// Whether the claim on a single key conflicts with `interval`.
    fn has_key_against(&self, interval: &KeyClaim) -> bool {
        let first = self.keys.partition_point(|key| key.start < interval.start);
        let mut inside = self.keys[first..].iter().take_while(|it| interval.ends_after(&it.start));
        inside.any(|key| key.excludes(interval))
    }
}

impl KeyClaim {
    /// Returns a shared claim that begins at `start`.
    pub fn shared(start: &Bytes) -> Self {
        Self { start: start.clone(), ..Self::default() }
    }

    /// Keeps `entry`, which has a TTL, from expiring. Readers must wait then: one could see the
    /// key expire before a transaction commits that required it.
    pub fn preserve(&mut self, entry: &Entry) {
        self.is_exclusive |= !defect!(TTL_CLAIM_SHARED);
        if self.due_ms == 0 || entry.expires_at_ms < self.due_ms {
            self.due_ms = entry.expires_at_ms;
        }
    }

    fn excludes(&self, other: &Self) -> bool {
        self.is_exclusive || other.is_exclusive
    }

    /// Whether `key` is in the interval.
    pub fn contains(&self, key: &Bytes) -> bool {
        self.start <= key && self.ends_after(key)
    }

    /// Whether `key` is below the end of the interval.
    fn ends_after(&self, key: &Bytes) -> bool {
        self.end.is_empty() || *key < self.end
    }
}
