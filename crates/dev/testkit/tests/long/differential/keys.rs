//! Reads and writes of keys: single ones, batches and transactions.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use holdfast_model::limits::TRANSACTION_OPERATIONS_MAX;
use holdfast_runtime::sleep;
use holdfast_wire::v1;
use holdfast_wire::v1::batch_write_item::Operation as Item;
use holdfast_wire::v1::txn_operation::Operation as Step;

use super::program::Program;
use super::requests::{branch, key_of};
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
        let (keyspace, step, direct) = (self.keyspace.into(), self.write_step(), false);
        let key = key_of(&step).unwrap().clone();
        let (condition, session) = (self.condition(&key), self.session(&key).await);
        let is_repeatable = session.is_some();
        let write = match step {
            Step::Put(v1::TxnPut { value, ttl_ms, lease_id, return_previous, .. }) => {
                Write::Put(v1::PutRequest {
                    keep_expiry: false,
                    keyspace,
                    key,
                    value,
                    ttl_ms,
                    lease_id,
                    condition,
                    return_previous,
                    session,
                    direct,
                })
            }
            Step::Increment(v1::TxnIncrement { delta, .. }) => {
                let ttl_ms = self.ttl();
                Write::Increment(v1::IncrementRequest {
                    keyspace,
                    key,
                    delta,
                    ttl_ms,
                    session,
                    direct,
                })
            }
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
        let compared = compares.iter().map(|compare| Ok(&compare.key));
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
        let keys: BTreeSet<Bytes> = (0..4).map(|_| self.valid_key()).collect();
        let put = |key| Step::Put(v1::TxnPut { key, ttl_ms: Some(2_000), ..Default::default() });
        let (keyspace, success) = (self.keyspace.into(), branch(keys.iter().cloned().map(put)));
        self.send(&Write::Txn(v1::TxnRequest { keyspace, success, ..Default::default() })).await;
        let (level, min_points) = (v1::ReadLevel::Follower.into(), self.points.clone());
        let read = v1::ReadOptions { level, min_points, max_staleness_ms: 0 };
        self.get_all(keys.iter().cloned().collect(), Some(read)).await;
        sleep(3 * SECOND).await;
        self.get_all(keys.into_iter().collect(), None).await;
    }

    pub async fn batch_write(&mut self) {
        // The writes of a batch have no order, so each key occurs once.
        let steps = self.several(10, Self::write_step).into_iter();
        let steps: BTreeMap<_, _> = steps.map(|one| (key_of(&one).unwrap().clone(), one)).collect();
        let items = steps.iter().map(|(key, step)| {
            let (item, condition) = match step.clone() {
                Step::Put(put) => (Item::Put(put), self.condition(key)),
                Step::Delete(delete) => (Item::Delete(delete), self.condition(key)),
                Step::Increment(increment) => (Item::Increment(increment), None),
                other => unreachable!("{other:?}"),
            };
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

    async fn get_all(&mut self, keys: Vec<Bytes>, read: Option<v1::ReadOptions>) {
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
            self.names.rename_entries(&mut result.entries);
            match key_of(step.operation.as_ref().unwrap()) {
                Ok(key) => self.names.rename(key, &mut result.revision),
                Err(_) => result.revision = result.revision.min(1),
            }
        }
    }
}
