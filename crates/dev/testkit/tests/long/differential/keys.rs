//! Reads and writes of keys: single ones, batches and transactions.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Add;

use bytes::Bytes;
use holdfast_model::limits::TRANSACTION_OPERATIONS_MAX;
use holdfast_model::{KeysDigest, Revision, prefix_end};
use holdfast_runtime::sleep;
use holdfast_wire::v1;
use holdfast_wire::v1::batch_write_item::Operation as Item;
use holdfast_wire::v1::compare::Target;
use holdfast_wire::v1::txn_operation::Operation as Step;

use super::program::Program;
use super::requests::{branch, compared_key, key_of};
use crate::splits::SECOND;

#[derive(Clone, Debug)]
pub enum Write {
    Put(v1::PutRequest),
    Delete(v1::DeleteRequest),
    Increment(v1::IncrementRequest),
    Txn(v1::TxnRequest),
}

impl Program {
    pub async fn get(&mut self) {
        let (keyspace, key, read) = (self.keyspace.into(), self.key(), self.read());
        let known = self.revision(&key);
        let revision = self.pick(&[0, 0, 0, known, known, 1 << 60]);
        let request = v1::GetRequest { keyspace, key, read, revision, direct: false };
        let response = self.kv().get(request.clone()).await;
        self.record(request, response, |program, found| {
            found.header = None;
            program.names.rename_entries(&mut found.entry);
        });
    }

    pub async fn batch_get(&mut self) {
        let (keys, read) = (self.several(8, Self::key), self.read());
        self.get_all(keys, read).await;
    }

    pub async fn write_one(&mut self) {
        let step = self.write_step();
        let condition = self.condition(key_of(&step).unwrap());
        self.write_step_alone(step, condition).await;
    }

    /// Sends a write as a request of its own. An increment ignores the condition.
    async fn write_step_alone(&mut self, step: Step, condition: Option<v1::Condition>) {
        let (keyspace, key) = (self.keyspace.to_owned(), key_of(&step).unwrap().clone());
        let session = self.session(&key).await;
        let is_repeatable = session.is_some();
        let increment = v1::IncrementRequest {
            keyspace: keyspace.clone(),
            key: key.clone(),
            session: session.clone(),
            ..Default::default()
        };
        let write = match step {
            Step::Put(put) => Write::Put(v1::PutRequest {
                keyspace,
                key,
                value: put.value,
                ttl_ms: put.ttl_ms,
                initial_ttl_ms: put.initial_ttl_ms,
                lease_id: put.lease_id,
                return_previous: put.return_previous,
                condition,
                session,
                ..Default::default()
            }),
            Step::Increment(v1::TxnIncrement { delta, .. }) => {
                Write::Increment(v1::IncrementRequest { delta, ttl_ms: self.ttl(), ..increment })
            }
            Step::ExpiringIncrement(step) => Write::Increment(v1::IncrementRequest {
                delta: step.delta,
                ttl_ms: Some(step.ttl_ms),
                initial_ttl_ms: step.initial_ttl_ms,
                ..increment
            }),
            _ => Write::Delete(v1::DeleteRequest {
                keyspace,
                key,
                condition,
                return_previous: true,
                session,
                ..Default::default()
            }),
        };
        self.send(&write).await;
        self.repeatable.extend(is_repeatable.then_some(write));
    }

    /// Sends writes of different keys one by one, as a batch, or as a transaction.
    pub async fn write_all(&mut self, steps: Vec<Step>) {
        match self.random.below(3) {
            0 => self.send_txn(Vec::new(), steps, Vec::new()).await,
            1 => self.send_batch(steps, false).await,
            _ => {
                for step in steps {
                    self.write_step_alone(step, None).await;
                }
            }
        }
    }

    pub async fn txn(&mut self) {
        let compares = self.several(2, Self::compare);
        let step = if self.random.chance(20) { Self::read_step } else { Self::step };
        let (mut success, failure) = (self.several(6, step), self.several(3, step));
        if self.random.chance(4) {
            // This reaches the limit of the whole transaction, or exceeds it by one.
            let count = TRANSACTION_OPERATIONS_MAX - compares.len() - failure.len();
            success.resize_with(count + self.pick(&[0, 1]), || {
                Step::Get(v1::TxnGet { key: self.valid_key(), ..Default::default() })
            });
        }
        self.send_txn(compares, success, failure).await;
    }

    /// Reads an interval, and writes if it is unchanged after a few other writes.
    pub async fn interval_txn(&mut self) {
        let (start, end) = self.interval();
        let read = Step::GetRange(v1::TxnGetRange { start, end, limit: 0 });
        self.send_txn(Vec::new(), vec![read], Vec::new()).await;
        let Some((key, interval)) = self.intervals.last().cloned() else { return };
        for _ in 0..self.random.below(5) {
            self.write_one().await;
        }
        let compare = v1::Compare { key, operator: 1, target: Some(Target::Interval(interval)) };
        let (success, failure) = (self.several(3, Self::step), self.several(1, Self::read_step));
        self.send_txn(vec![compare], success, failure).await;
    }

    /// Deletes a prefix and puts keys inside and outside of it, in one transaction. Then reads it.
    pub async fn replace_prefix(&mut self) {
        let start = self.prefix();
        let end = Bytes::from(prefix_end(&start));
        let delete = v1::TxnDeleteRange { start: start.clone(), end: end.clone() };
        let mut steps = vec![Step::DeleteRange(delete)];
        steps.extend(self.distinct_keys(8).into_iter().map(|key| self.put_step(key)));
        let read = Step::GetRange(v1::TxnGetRange { start, end, limit: 0 });
        self.send_txn(Vec::new(), steps, Vec::new()).await;
        self.send_txn(Vec::new(), vec![read], Vec::new()).await;
    }

    async fn send_txn(
        &mut self,
        compares: Vec<v1::Compare>,
        success: Vec<Step>,
        failure: Vec<Step>,
    ) {
        let compared = compares.iter().map(compared_key);
        let keys = compared.chain(success.iter().chain(&failure).map(key_of));
        let session = match keys.min_by_key(Result::is_err) {
            Some(Ok(home) | Err(home)) => self.session(home).await,
            None => None,
        };
        let is_repeatable = session.is_some();
        let (keyspace, success, failure) = (self.keyspace.into(), branch(success), branch(failure));
        let txn = v1::TxnRequest { keyspace, compares, success, failure, session, direct: false };
        let write = Write::Txn(txn);
        self.send(&write).await;
        self.repeatable.extend(is_repeatable.then_some(write));
    }

    /// Repeats a write in its session, after any number of other writes and splits.
    pub async fn retry(&mut self) {
        if !self.repeatable.is_empty() {
            let write = self.pick(&self.repeatable.clone());
            self.send(&write).await;
        }
    }

    pub async fn delete_prefix(&mut self) {
        let (keyspace, key) = (self.keyspace.into(), self.prefix());
        let delete = v1::DeleteRequest { keyspace, key, prefix: true, ..Default::default() };
        self.send(&Write::Delete(delete)).await;
    }

    /// Writes keys with a short TTL, and reads them from any replica and again after their expiry.
    pub async fn expiry(&mut self) {
        let keys = self.distinct_keys(4);
        let put = |key| Step::Put(v1::TxnPut { key, ttl_ms: Some(2_000), ..Default::default() });
        let (keyspace, success) = (self.keyspace.into(), branch(keys.iter().cloned().map(put)));
        self.send(&Write::Txn(v1::TxnRequest { keyspace, success, ..Default::default() })).await;
        let (level, min_points) = (v1::ReadLevel::Follower.into(), self.points.clone());
        let read = v1::ReadOptions { level, min_points, max_staleness_ms: 0 };
        self.get_all(keys.clone(), Some(read)).await;
        sleep(3 * SECOND).await;
        self.get_all(keys, None).await;
    }

    /// Writes keys with a short initial TTL, and reads them after that time.
    pub async fn initial_ttl(&mut self) {
        let (keys, initial_ttl_ms) = (self.distinct_keys(6), 2_000);
        let steps = keys.iter().cloned().map(|key| {
            if key.starts_with(b"n/") && self.random.chance(30) {
                let increment =
                    v1::TxnExpiringIncrement { key, delta: 1, ttl_ms: 0, initial_ttl_ms };
                return Step::ExpiringIncrement(increment);
            }
            Step::Put(v1::TxnPut { key, ttl_ms: Some(0), initial_ttl_ms, ..Default::default() })
        });
        let steps = steps.collect();
        self.write_all(steps).await;
        sleep(3 * SECOND).await;
        self.get_all(keys, None).await;
    }

    pub async fn batch_write(&mut self) {
        let steps = self.several(10, Self::write_step);
        self.send_batch(steps, true).await;
    }

    /// Returns up to `count_max` different keys, at least one.
    pub fn distinct_keys(&mut self, count_max: usize) -> Vec<Bytes> {
        let keys: BTreeSet<Bytes> = (0..count_max).map(|_| self.valid_key()).collect();
        keys.into_iter().collect()
    }

    async fn send_batch(&mut self, steps: Vec<Step>, has_conditions: bool) {
        // The writes of a batch have no order, so each key occurs once.
        let steps = steps.into_iter();
        let steps: BTreeMap<_, _> = steps.map(|one| (key_of(&one).unwrap().clone(), one)).collect();
        let items = steps.iter().map(|(key, step)| {
            let (item, condition) = match step.clone() {
                Step::Put(put) => (Item::Put(put), self.condition(key)),
                Step::Delete(delete) => (Item::Delete(delete), self.condition(key)),
                Step::Increment(increment) => (Item::Increment(increment), None),
                Step::ExpiringIncrement(increment) => (Item::ExpiringIncrement(increment), None),
                other => unreachable!("{other:?}"),
            };
            let condition = condition.filter(|_| has_conditions);
            v1::BatchWriteItem { operation: Some(item), condition, seq: 0 }
        });
        let (items, keyspace) = (items.collect(), self.keyspace.into());
        let request = v1::BatchWriteRequest { keyspace, items, ..Default::default() };
        let response = self.kv().batch_write(request.clone()).await;
        self.record(request, response, |Self { names, .. }, written| {
            written.header = None;
            for (key, result) in steps.keys().zip(&mut written.results) {
                result.range_id = 0;
                names.rename_entries(result.current.iter_mut().chain(&mut result.previous));
                match result.count {
                    0 => result.revision = 0,
                    _ => names.rename(key, &mut result.revision),
                }
            }
        });
    }

    pub async fn get_all(&mut self, keys: Vec<Bytes>, read: Option<v1::ReadOptions>) {
        let keyspace = self.keyspace.into();
        let request = v1::BatchGetRequest { keyspace, keys, read, direct: false };
        let response = self.kv().batch_get(request.clone()).await;
        self.record(request, response, |program, found| {
            found.header = None;
            for item in &mut found.items {
                item.staleness = None;
                program.names.rename_entries(&mut item.entry);
            }
        });
    }

    async fn send(&mut self, write: &Write) {
        let mut kv = self.kv();
        match write {
            Write::Put(put) => {
                self.record(put, kv.put(put.clone()).await, |Self { names, .. }, done| {
                    done.header = None;
                    names.rename_entries(done.current.iter_mut().chain(&mut done.previous));
                    names.rename(&put.key, &mut done.create_revision);
                    names.rename(&put.key, &mut done.revision);
                });
            }
            Write::Delete(delete) => {
                self.record(delete, kv.delete(delete.clone()).await, |Self { names, .. }, done| {
                    (done.header, done.points) = Default::default();
                    names.rename_entries(done.current.iter_mut().chain(&mut done.previous));
                });
            }
            Write::Increment(add) => {
                self.record(add, kv.increment(add.clone()).await, |Self { names, .. }, done| {
                    done.header = None;
                    names.rename(&add.key, &mut done.revision);
                });
            }
            Write::Txn(txn) => {
                let response = kv.txn(txn.clone()).await;
                self.record(txn, response, |program, done| program.normalize(txn, done));
            }
        }
    }

    fn normalize(&mut self, txn: &v1::TxnRequest, done: &mut v1::TxnResponse) {
        let of_steps = done.results.iter().map(|result| result.revision).filter(|one| *one != 0);
        assert_eq!(done.revision, of_steps.min().unwrap_or(0), "{txn:?} {done:?}");
        let is_changed =
            |point: &&v1::ReadPoint| !done.unchanged_range_ids.contains(&point.range_id);
        let lowest = done.points.iter().filter(is_changed).map(|point| point.revision).min();
        assert!(lowest.is_some_and(|one| [0, one].contains(&done.revision)), "{txn:?} {done:?}");
        self.points = std::mem::take(&mut done.points);
        (done.header, done.revision, done.unchanged_range_ids) = Default::default();
        let steps = if done.succeeded { &txn.success } else { &txn.failure };
        for (step, result) in steps.iter().zip(&mut done.results) {
            let step = step.operation.as_ref().unwrap();
            self.note_digest(step, result);
            self.names.rename_entries(&mut result.entries);
            match key_of(step) {
                Ok(key) => self.names.rename(key, &mut result.revision),
                Err(_) => result.revision = result.revision.min(1),
            }
        }
        if let [v1::Compare { target: Some(Target::Interval(_)), .. }] = txn.compares[..] {
            self.transcript
                .push((format!("{txn:?}"), format!("interval holds: {}", done.succeeded)));
        }
    }

    /// Checks the digest of a result and keeps it for compares. Its sum depends on revisions.
    fn note_digest(&mut self, step: &Step, result: &mut v1::TxnResult) {
        let Some(digest) = &mut result.digest else { return };
        let of_entry = |entry: &v1::Entry| KeysDigest::of(&entry.key, Revision(entry.revision));
        let expected = result.entries.iter().map(of_entry).fold(KeysDigest::default(), Add::add);
        assert_eq!((digest.count, digest.sum), (expected.count, expected.sum), "{step:?}");
        let (start, end) = match step.clone() {
            Step::GetRange(read) => (read.start, read.end),
            Step::Get(read) => (read.key, read.range_end),
            other => panic!("{other:?} has a digest"),
        };
        self.intervals.push((start, v1::CompareInterval { end, digest: Some(*digest) }));
        digest.sum = 0;
    }
}
