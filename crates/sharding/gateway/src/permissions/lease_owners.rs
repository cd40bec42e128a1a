//! Protects the user who granted a lease from keys that other users attach to it.
//!
//! A lease is renewed and revoked only by users who may write all of its keys. A key that the
//! lease's *owner*, the user who granted it, may not write would therefore lock the owner out.
//! Callers who may write the whole keyspace are not checked here, nor are an etcd keyspace's own
//! users, who follow etcd's rules.
//!
//! `Rules` are the cluster's users and roles. A *range* is a shard, and owns the leases whose hash
//! positions are in its *span*.

use std::collections::BTreeMap;

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_kv::command::{EtcdOperation, EtcdTxn, Txn, TxnOperation};
use holdfast_model::LeaseId;
use holdfast_runtime::Deadline;

use super::Authorizer;
use crate::auth::{Access, Identity, Keys, Verb};
use crate::disk::ReadKind;
use crate::roles::Rules;
use crate::types::ApiError;

impl Authorizer {
    /// Checks that the owner of each lease may write the keys that `who` attaches to it.
    ///
    /// # Errors
    /// [`ApiError::PermissionDenied`]; those of reading the leases.
    pub(super) async fn allow_attaching(
        &self,
        reader: &kv::Reader,
        rules: &Rules,
        who: &Identity,
        keyspace: &str,
        operation: &kv::Operation,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        for (id, keys) in Attached::of(operation).0 {
            if is_foreign(reader, id) {
                continue;
            }
            let read = move |reader: &kv::Reader| reader.lease_owner(id);
            let owner = self.disk.read_disk(ReadKind::Lookup, deadline, reader, read).await?;
            let owner = std::str::from_utf8(&owner).unwrap_or_default();
            if owner.is_empty() || owner == who.name() {
                continue;
            }
            let owner = Identity::named(owner);
            let may_write = |keys| {
                rules.check_permission(&owner, Access::In { keyspace, verb: Verb::Write, keys })
            };
            // `Keys::None` tests for any write permission in the keyspace. An owner without one,
            // such as a deleted user, cannot renew the lease anyway.
            if may_write(Keys::None).is_ok() {
                keys.into_iter().try_for_each(|key| may_write(Keys::One(key)))?;
            }
        }
        Ok(())
    }
}

/// Whether a lease belongs to another range. That range checks every use of it, and reading its
/// owner here would fail.
pub(super) fn is_foreign(reader: &kv::Reader, lease: LeaseId) -> bool {
    reader.range_config().is_some_and(|config| !config.span.contains(lease.position()))
}

/// The keys that an operation may attach to leases, in any branch. Validation bounds its depth.
#[derive(Default)]
struct Attached<'a>(BTreeMap<LeaseId, Vec<&'a Bytes>>);

impl<'a> Attached<'a> {
    fn of(operation: &'a kv::Operation) -> Self {
        let mut attached = Self::default();
        match operation {
            kv::Operation::Put(put) => attached.add(put.lease, &put.key),
            kv::Operation::Txn(txn) => attached.add_txn(txn),
            kv::Operation::Etcd(txn) => attached.add_etcd(txn),
            // The steps of two-phase commit. A share is the part of a transaction in this range.
            kv::Operation::Prepare(prepare) => attached.add_txn(&prepare.share.txn),
            kv::Operation::Decide(decide) => attached.add_txn(&decide.share.txn),
            _ => {}
        }
        attached
    }

    fn add(&mut self, lease: u64, key: &'a Bytes) {
        if lease != 0 {
            self.0.entry(LeaseId(lease)).or_default().push(key);
        }
    }

    fn add_txn(&mut self, txn: &'a Txn) {
        for step in txn.success.iter().chain(&txn.failure) {
            match &step.operation {
                Some(TxnOperation::Put(put)) => self.add(put.lease, &put.key),
                Some(TxnOperation::Lease(step)) => self.add(step.lease, &step.key),
                Some(TxnOperation::Txn(nested)) => self.add_txn(nested),
                _ => {}
            }
        }
    }

    fn add_etcd(&mut self, txn: &'a EtcdTxn) {
        for step in txn.success.iter().chain(&txn.failure) {
            match &step.operation {
                Some(EtcdOperation::Put(put)) => self.add(put.lease, &put.key),
                Some(EtcdOperation::Txn(nested)) => self.add_etcd(nested),
                _ => {}
            }
        }
    }
}
