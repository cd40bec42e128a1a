//! Checks the permissions for each key of an operation, on the node that received the request.
//!
//! The replica that serves the request checks again. It also checks what only it stores: an etcd
//! keyspace's own users, and the keys of leases.
//!
//! A `Verb` is a kind of permission, and `Verb::Any` is satisfied by any of them. `allow` checks
//! one for the caller of a request.

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_kv::command::{
    Compare, EtcdAlarmAction, EtcdKeys, EtcdOperation, EtcdTxn, LeaseAction, Txn, TxnOperation,
};

use super::Authorizer;
use crate::auth::{Keys, Verb};
use crate::types::{ApiError, CallContext};

impl Authorizer {
    /// Checks the permissions for every key that an operation names.
    pub(crate) fn allow_operation(
        &self,
        call: &CallContext,
        keyspace: &str,
        operation: &kv::Operation,
    ) -> Result<(), ApiError> {
        match operation {
            kv::Operation::Txn(txn) => self.allow_txn(call, keyspace, txn),
            kv::Operation::Etcd(txn) => self.allow_etcd(call, keyspace, txn),
            kv::Operation::EtcdAlarm(alarm) if alarm.action() == EtcdAlarmAction::List => {
                self.allow(call, Verb::Any, keyspace, Keys::None)
            }
            // A raised alarm makes backups and health checks of the whole cluster fail, so the
            // clients of a tenant (an etcd keyspace with its own CA) may not raise one.
            kv::Operation::EtcdAlarm(alarm) if alarm.action() == EtcdAlarmAction::Raise => {
                self.exclude_tenants(&call.identity, keyspace)?;
                self.allow(call, Verb::Admin, keyspace, Keys::None)
            }
            kv::Operation::Compact(_)
            | kv::Operation::EtcdAuth(_)
            | kv::Operation::EtcdAlarm(_) => self.allow(call, Verb::Admin, keyspace, Keys::None),
            other => self.allow(call, Verb::Write, keyspace, Keys::One(key_of(other)?)),
        }
    }

    fn allow_txn(&self, call: &CallContext, keyspace: &str, txn: &Txn) -> Result<(), ApiError> {
        for compare in &txn.compares {
            let keys = keys_compared(compare);
            // A compare can test a distributed lock instead of a key, and then needs that
            // permission.
            let verb = if compare.is_lock_guard() { Verb::Lock } else { Verb::Read };
            self.allow(call, verb, keyspace, keys)?;
        }
        for step in txn.success.iter().chain(&txn.failure) {
            match &step.operation {
                Some(TxnOperation::Txn(nested)) => self.allow_txn(call, keyspace, nested)?,
                Some(operation) => {
                    let (verb, keys) = access_of(operation);
                    self.allow(call, verb, keyspace, keys)?;
                }
                None => return Err(ApiError::Invalid("transaction step has no operation".into())),
            }
        }
        Ok(())
    }

    /// Checks the permissions for every compare and every step of both branches. A step that
    /// returns previous entries also reads them.
    pub(crate) fn allow_etcd(
        &self,
        call: &CallContext,
        keyspace: &str,
        txn: &EtcdTxn,
    ) -> Result<(), ApiError> {
        let may = |verb, keys: EtcdKeys| {
            let keys = match &keys {
                EtcdKeys::One(key) => Keys::One(key),
                EtcdKeys::Interval(start, end) => Keys::Interval { start, end },
            };
            self.allow(call, verb, keyspace, keys)
        };
        for compare in &txn.compares {
            may(Verb::Read, compare.keys())?;
        }
        for step in txn.success.iter().chain(&txn.failure) {
            match &step.operation {
                Some(EtcdOperation::Range(range)) => may(Verb::Read, range.keys())?,
                Some(EtcdOperation::Put(put)) => {
                    let keys = EtcdKeys::One(put.key.clone());
                    if put.return_previous {
                        may(Verb::Read, keys.clone())?;
                    }
                    may(Verb::Write, keys)?;
                }
                Some(EtcdOperation::DeleteRange(delete)) => {
                    if delete.return_previous {
                        may(Verb::Read, delete.keys())?;
                    }
                    may(Verb::Write, delete.keys())?;
                }
                Some(EtcdOperation::Txn(nested)) => self.allow_etcd(call, keyspace, nested)?,
                None => return Err(ApiError::Invalid("transaction step has no operation".into())),
            }
        }
        Ok(())
    }
}

/// The key of a single operation.
pub(crate) fn key_of(operation: &kv::Operation) -> Result<&Bytes, ApiError> {
    match operation {
        kv::Operation::Put(put) => Ok(&put.key),
        kv::Operation::Delete(delete) => Ok(&delete.key),
        kv::Operation::Increment(increment) => Ok(&increment.key),
        _ => Err(ApiError::Invalid(
            "operation must be a put, delete, increment or transaction".into(),
        )),
    }
}

/// Returns the keys of a compare.
pub(crate) fn keys_compared(compare: &Compare) -> Keys<'_> {
    let Compare { key: start, end, .. } = compare;
    if compare.is_of_interval() { Keys::Interval { start, end } } else { Keys::One(start) }
}

/// The access of one step of a transaction. A write that also returns the previous entry counts
/// only as a write; the replica checks the rest.
pub(crate) fn access_of(operation: &TxnOperation) -> (Verb, Keys<'_>) {
    match operation {
        TxnOperation::Get(get) => (Verb::Read, Keys::One(&get.key)),
        TxnOperation::Range(range) => {
            (Verb::Read, Keys::Interval { start: &range.start, end: &range.end })
        }
        TxnOperation::Put(put) => (Verb::Write, Keys::One(&put.key)),
        TxnOperation::Delete(delete) => (Verb::Write, Keys::One(&delete.key)),
        TxnOperation::DeleteRange(delete) => {
            (Verb::Write, Keys::Interval { start: &delete.start, end: &delete.end })
        }
        TxnOperation::Increment(increment) => (Verb::Write, Keys::One(&increment.key)),
        TxnOperation::Lease(step) if step.action() == LeaseAction::Unbind => {
            (Verb::Write, Keys::One(&step.key))
        }
        TxnOperation::Txn(_) | TxnOperation::Lease(_) => (Verb::Write, Keys::None),
    }
}
