//! Counts a sample of requests by key at the replica that served them, to report *hot keys*.
//!
//! Every client operation on keys passes here once, whichever protocol and node it arrived through.
//! Leases and locks are not keys. They count only towards the load of their *range* (shard), which
//! decides when it splits. The cluster's own work does not count, and neither do requests that
//! manage *sessions*, the state with which a range deduplicates retries.
//!
//! A *command* is a write with one or more *items* (operations), and a *query* is a read. A
//! `KeyAccess` is the kind of an access, such as a read. `is_sampled` decides whether the next one
//! is counted. A *position* is the hash by which a key, lock or lease is assigned to a range.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_env::Clock;
use holdfast_env::lock::Mutex;
use holdfast_kv as kv;
use holdfast_kv::command::{EtcdOperation, EtcdTxn, Txn, TxnOperation};
use holdfast_kv::{EtcdResult, TxnResult};
use holdfast_model::{LeaseId, RangeId, Span, position};
use holdfast_wire::v1;

use crate::auth::Identity;
use crate::hot_keys::{HotKeys, KeyAccess, is_sampled};
use crate::query::{ItemResult, Query, QueryResult};
use crate::types::{ApiError, ReadLevel};

/// Counts the requests that this node serves, by key.
pub(crate) struct HotKeyCounter {
    counts: Mutex<HotKeys>,
    clock: Arc<dyn Clock>,
}

impl HotKeyCounter {
    pub(crate) fn new(clock: Arc<dyn Clock>) -> Self {
        Self { counts: Mutex::default(), clock }
    }

    /// Counts a command that a replica of `range` has executed.
    pub(super) fn count_command(
        &self,
        range: RangeId,
        who: &Identity,
        command: &kv::Command,
        results: &[ItemResult],
    ) {
        if who.is_system() {
            return;
        }
        let mut accesses = SampledAccesses::new(KeyAccess::Read);
        for (item, result) in command.items.iter().zip(results) {
            // An item of another range is counted there.
            if is_sampled()
                && let Some(operation) = &item.operation
                && !result.as_ref().is_err_and(ApiError::may_retry_elsewhere)
            {
                accesses.operation(operation, result);
            }
        }
        self.count(range, &accesses);
    }

    /// Counts a query that a replica of `range` has served.
    pub(super) fn count_query(
        &self,
        range: RangeId,
        who: &Identity,
        level: ReadLevel,
        query: &Query,
        reply: &QueryResult,
    ) {
        if who.is_system() {
            return;
        }
        let read = match level {
            ReadLevel::Linearizable => KeyAccess::LinearizableRead,
            ReadLevel::Lease | ReadLevel::Follower => KeyAccess::Read,
        };
        let mut accesses = SampledAccesses::new(read);
        match (query, reply) {
            (Query::Get(key), _) if is_sampled() => accesses.one(key, read),
            (Query::GetMany(keys), _) => {
                keys.iter().filter(|_| is_sampled()).for_each(|key| accesses.one(key, read));
            }
            (Query::Scan(_), _) if is_sampled() => accesses.intervals.push(read),
            (Query::Lock(name), _) if is_sampled() => accesses.lock(name),
            (Query::Lease { id, .. }, _) if is_sampled() => accesses.lease(id.0),
            (Query::Etcd(txn), QueryResult::Etcd(Ok(ran))) if is_sampled() => {
                accesses.etcd(txn, ran.succeeded, &ran.results);
            }
            _ => {}
        }
        self.count(range, &accesses);
    }

    #[inline]
    fn count(&self, range: RangeId, accesses: &SampledAccesses<'_>) {
        if accesses.keys.is_empty()
            && accesses.intervals.is_empty()
            && accesses.positions.is_empty()
        {
            return;
        }
        let now = self.clock.monotonic();
        let mut hot_keys = self.counts.lock();
        for (&key, &touch) in &accesses.keys {
            hot_keys.count(now, range, Some(key), touch);
        }
        for &touch in &accesses.intervals {
            hot_keys.count(now, range, None, touch);
        }
        for &at in &accesses.positions {
            hot_keys.count_load(now, range, Some(at));
        }
    }

    /// Returns, for each range (shard), its sampled requests of the last minute, and the
    /// thousandths of them that the smaller half would get in a split. `spans` has each range's key
    /// hashes.
    pub(crate) fn requests(
        &self,
        spans: &BTreeMap<RangeId, Span>,
    ) -> BTreeMap<RangeId, (u64, Option<u32>)> {
        self.counts.lock().requests(self.clock.monotonic(), spans)
    }

    /// Returns each range's requests per second on this node in the last minute.
    pub(crate) fn rates(&self) -> BTreeMap<RangeId, u32> {
        self.counts.lock().rates(self.clock.monotonic())
    }

    /// Returns the counts of keys and ranges, and with `with_history` those of the last hour.
    pub(crate) fn report(&self, with_history: bool) -> v1::HotKeysResponse {
        let now = self.clock.monotonic();
        let mut hot_keys = self.counts.lock();
        let (keys, ranges) = hot_keys.report(now);
        let minutes = if with_history { hot_keys.minutes(now) } else { Vec::new() };
        v1::HotKeysResponse { keys, ranges, minutes, ..v1::HotKeysResponse::default() }
    }
}

/// The keys that the sampled requests have accessed.
struct SampledAccesses<'a> {
    /// The kind of access that reads count as.
    read: KeyAccess,
    keys: BTreeMap<&'a [u8], KeyAccess>,
    /// Accesses to intervals of keys.
    intervals: Vec<KeyAccess>,
    /// The positions of locks and leases on the hash ring.
    positions: Vec<u64>,
}

impl<'a> SampledAccesses<'a> {
    fn new(read: KeyAccess) -> Self {
        Self { read, keys: BTreeMap::new(), intervals: Vec::new(), positions: Vec::new() }
    }

    fn lock(&mut self, name: &[u8]) {
        self.positions.push(position(name));
    }

    fn lease(&mut self, id: u64) {
        self.positions.push(LeaseId(id).position());
    }

    /// Adds a key. It counts once per request, however often the request contains it.
    fn one(&mut self, key: &'a Bytes, touch: KeyAccess) {
        let counted = self.keys.entry(&key[..]).or_insert(touch);
        *counted = touch.max(*counted);
    }

    /// Adds a key if `end` is empty, else an interval.
    fn one_or_more(&mut self, key: &'a Bytes, end: &Bytes, touch: KeyAccess) {
        if end.is_empty() { self.one(key, touch) } else { self.intervals.push(touch) }
    }

    fn operation(&mut self, operation: &'a kv::Operation, result: &ItemResult) {
        use kv::Operation as O;
        match (operation, result) {
            (O::Put(put), _) => self.one(&put.key, KeyAccess::Write),
            (O::Delete(delete), _) => self.one(&delete.key, KeyAccess::Write),
            (O::Increment(increment), _) => self.one(&increment.key, KeyAccess::Increment),
            (O::DeleteRange(_), _) => self.intervals.push(KeyAccess::Write),
            (O::LockAcquire(acquire), _) => self.lock(&acquire.name),
            (O::LockKeepAlive(keep), _) => self.lock(&keep.name),
            (O::LockRelease(release), _) => self.lock(&release.name),
            (O::LeaseGrant(grant), _) => self.lease(grant.id),
            (O::LeaseRevoke(revoke), _) => self.lease(revoke.id),
            (O::Renew(renew), _) => renew.leases.iter().for_each(|id| self.lease(*id)),
            (O::Txn(txn), Ok(kv::Outcome::Txn(ran))) => self.txn(txn, ran.succeeded, &ran.results),
            (O::Prepare(prepare), Ok(kv::Outcome::Voted(vote))) => {
                self.txn(&prepare.share.txn, vote.holds, &[]);
            }
            (O::Decide(decide), Ok(kv::Outcome::Txn(ran))) => {
                self.txn(&decide.share.txn, ran.succeeded, &[]);
            }
            (O::Etcd(txn), Ok(kv::Outcome::Etcd(ran))) => {
                self.etcd(txn, ran.succeeded, &ran.results);
            }
            _ => {}
        }
    }

    /// Adds the keys of the compares and of the branch that ran. Validation bounds the depth.
    fn txn(&mut self, txn: &'a Txn, succeeded: bool, results: &[TxnResult]) {
        for compare in &txn.compares {
            match compare.is_of_interval() {
                true => self.intervals.push(self.read),
                false => self.one(&compare.key, self.read),
            }
        }
        let steps = if succeeded { &txn.success } else { &txn.failure };
        for (number, step) in steps.iter().enumerate() {
            match &step.operation {
                Some(TxnOperation::Get(get)) => self.one(&get.key, self.read),
                Some(TxnOperation::Put(put)) => self.one(&put.key, KeyAccess::Write),
                Some(TxnOperation::Delete(delete)) => self.one(&delete.key, KeyAccess::Write),
                Some(TxnOperation::Increment(increment)) => {
                    self.one(&increment.key, KeyAccess::Increment);
                }
                Some(TxnOperation::Range(_)) => self.intervals.push(self.read),
                Some(TxnOperation::DeleteRange(_)) => self.intervals.push(KeyAccess::Write),
                Some(TxnOperation::Txn(nested)) => {
                    if let Some(TxnResult::Txn { succeeded, results }) = results.get(number) {
                        self.txn(nested, *succeeded, results);
                    }
                }
                Some(TxnOperation::Lease(step)) => self.lease(step.lease),
                None => {}
            }
        }
    }

    /// Does the same for an etcd transaction.
    fn etcd(&mut self, txn: &'a EtcdTxn, succeeded: bool, results: &[EtcdResult]) {
        for compare in &txn.compares {
            self.one_or_more(&compare.key, &compare.range_end, self.read);
        }
        let steps = if succeeded { &txn.success } else { &txn.failure };
        for (number, step) in steps.iter().enumerate() {
            match &step.operation {
                Some(EtcdOperation::Range(range)) => {
                    self.one_or_more(&range.key, &range.range_end, self.read);
                }
                Some(EtcdOperation::Put(put)) => self.one(&put.key, KeyAccess::Write),
                Some(EtcdOperation::DeleteRange(delete)) => {
                    self.one_or_more(&delete.key, &delete.range_end, KeyAccess::Write);
                }
                Some(EtcdOperation::Txn(nested)) => {
                    if let Some(EtcdResult::Txn { succeeded, results }) = results.get(number) {
                        self.etcd(nested, *succeeded, results);
                    }
                }
                None => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use holdfast_kv::command::{Compare, EtcdPut, EtcdRange, Get, Increment, Put, RangeRead};

    use super::*;

    fn put(key: &'static str) -> Put {
        Put { key: key.into(), ..Put::default() }
    }

    fn names<'a>(accesses: &SampledAccesses<'a>) -> Vec<(&'a str, KeyAccess)> {
        let keys = accesses.keys.iter();
        keys.map(|(&key, &touch)| (std::str::from_utf8(key).unwrap(), touch)).collect()
    }

    #[test]
    fn a_transaction_counts_once_for_each_key_of_the_branch_that_ran() {
        let nested = Txn { success: vec![TxnOperation::Put(put("n")).into()], ..Txn::default() };
        let increment = Increment { key: "i".into(), ..Increment::default() };
        let success = vec![
            TxnOperation::Put(put("a")).into(),
            TxnOperation::Increment(increment).into(),
            TxnOperation::Range(RangeRead::default()).into(),
            TxnOperation::Txn(nested).into(),
        ];
        let failure = vec![TxnOperation::Get(Get { key: "f".into() }).into()];
        let compare = |key: &'static str| Compare { key: key.into(), ..Compare::default() };
        let txn = Txn { compares: vec![compare("a"), compare("c")], success, failure };
        let operation = kv::Operation::Txn(txn);
        let inner = TxnResult::Txn { succeeded: true, results: Vec::new() };
        let put = TxnResult::Put { previous: None };
        let range = TxnResult::Range { entries: Vec::new(), more: false };
        let results = vec![put, TxnResult::Increment(1), range, inner];
        let ran = |succeeded, results| {
            Ok(kv::Outcome::Txn(kv::TxnOutcome { succeeded, results, ..<_>::default() }))
        };
        let mut accesses = SampledAccesses::new(KeyAccess::Read);
        accesses.operation(&operation, &ran(true, results));
        let (read, write) = (KeyAccess::Read, KeyAccess::Write);
        let expected = [("a", write), ("c", read), ("i", KeyAccess::Increment), ("n", write)];
        assert_eq!((names(&accesses).as_slice(), accesses.intervals), (&expected[..], vec![read]));
        let mut accesses = SampledAccesses::new(KeyAccess::Read);
        accesses.operation(&operation, &ran(false, vec![TxnResult::Get(None)]));
        assert_eq!(names(&accesses), [("a", read), ("c", read), ("f", read)]);
        let mut accesses = SampledAccesses::new(KeyAccess::Read);
        accesses.operation(&operation, &Err(ApiError::DuplicateKey));
        assert!(accesses.keys.is_empty(), "nothing ran");
    }

    #[test]
    fn etcds_reads_and_writes_count_by_key_and_its_intervals_for_the_range() {
        let range = |key: &'static str, end: &'static str| {
            let (key, range_end) = (key.into(), end.into());
            EtcdOperation::Range(EtcdRange { key, range_end, ..EtcdRange::default() }).into()
        };
        let put = EtcdOperation::Put(EtcdPut { key: "p".into(), ..EtcdPut::default() }).into();
        let success = vec![range("a", ""), range("b", "c"), put];
        let txn = EtcdTxn { success, ..EtcdTxn::default() };
        let mut accesses = SampledAccesses::new(KeyAccess::LinearizableRead);
        accesses.etcd(&txn, true, &[]);
        assert_eq!(names(&accesses), [("a", KeyAccess::LinearizableRead), ("p", KeyAccess::Write)]);
        assert_eq!(accesses.intervals, [KeyAccess::LinearizableRead]);
    }
}
