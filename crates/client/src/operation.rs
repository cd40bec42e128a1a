//! Building blocks of transactions and batches.
//!
//! A *range* is a shard, chosen by the hash of a key. Keys with the same `{tag}` (the part in
//! braces) are in the same range. An *interval* is a span of keys in key order, and may cover all
//! ranges.

use std::time::Duration;

use bytes::Bytes;
use holdfast_model::{LeaseId, Revision, millis, prefix_end};
use holdfast_wire::v1;

use crate::digest::Digest;
use crate::error::Error;
use crate::expiry::{KEPT_TTL_MS, check_increment, check_put, nonzero_millis};
use crate::types::Entry;

/// One operation of a transaction or a batch.
#[derive(Clone, Debug, PartialEq)]
pub struct Operation(pub(crate) v1::txn_operation::Operation);

impl Operation {
    /// Sets `key` to `value`.
    pub fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        let key = key.into();
        let value = value.into();
        Self(v1::txn_operation::Operation::Put(v1::TxnPut { key, value, ..Default::default() }))
    }

    /// Deletes `key`.
    pub fn delete(key: impl Into<Bytes>) -> Self {
        let delete = v1::TxnDelete { key: key.into(), return_previous: false };
        Self(v1::txn_operation::Operation::Delete(delete))
    }

    /// Adds `delta` to the decimal integer stored at `key`.
    pub fn increment(key: impl Into<Bytes>, delta: i64) -> Self {
        let increment = v1::TxnIncrement { key: key.into(), delta };
        Self(v1::txn_operation::Operation::Increment(increment))
    }

    /// Like [`Operation::increment`], and makes the key expire after `ttl`. Requires cluster
    /// version 7.
    pub fn increment_with_ttl(key: impl Into<Bytes>, delta: i64, ttl: Duration) -> Self {
        let (key, ttl_ms) = (key.into(), nonzero_millis(ttl));
        let increment = v1::TxnExpiringIncrement { key, delta, ttl_ms, initial_ttl_ms: 0 };
        Self(v1::txn_operation::Operation::ExpiringIncrement(increment))
    }

    /// Reads `key`. Allowed only in transactions.
    pub fn get(key: impl Into<Bytes>) -> Self {
        let get = v1::TxnGet { key: key.into(), ..Default::default() };
        Self(v1::txn_operation::Operation::Get(get))
    }

    /// Reads up to `limit` keys from `start` up to `end`, where a limit of 0 means 1,000.
    ///
    /// Prefer [`Operation::get_interval`]: in a keyspace that never splits, this covers only the
    /// range of the transaction's first key, unless the interval is within one `{tag}`.
    pub fn get_range(start: impl Into<Bytes>, end: impl Into<Bytes>, limit: u32) -> Self {
        let get = v1::TxnGet { key: start.into(), range_end: end.into(), limit };
        Self(v1::txn_operation::Operation::Get(get))
    }

    /// Reads up to `limit` keys from `start` (inclusive) to `end` (exclusive), in all ranges. An
    /// empty `end` means no upper bound, and a limit of 0 means 1,000.
    ///
    /// Allowed only in transactions. Unless the interval is within one `{tag}`, every range takes
    /// part in the transaction.
    pub fn get_interval(start: impl Into<Bytes>, end: impl Into<Bytes>, limit: u32) -> Self {
        let get = v1::TxnGetRange { start: start.into(), end: end.into(), limit };
        Self(v1::txn_operation::Operation::GetRange(get))
    }

    /// Reads up to `limit` keys that start with `prefix`. See [`Operation::get_interval`].
    pub fn get_prefix(prefix: impl Into<Bytes>, limit: u32) -> Self {
        let prefix = prefix.into();
        let end = prefix_end(&prefix);
        Self::get_interval(prefix, end, limit)
    }

    /// Deletes the keys from `start` (inclusive) to `end` (exclusive), in all ranges. An empty
    /// `end` means no upper bound.
    ///
    /// Allowed only in transactions. With more than 100,000 keys, the transaction fails with
    /// [`Error::Invalid`]. From cluster version 7, later steps can put keys of the interval, so a
    /// transaction can replace its contents.
    pub fn delete_range(start: impl Into<Bytes>, end: impl Into<Bytes>) -> Self {
        let delete = v1::TxnDeleteRange { start: start.into(), end: end.into() };
        Self(v1::txn_operation::Operation::DeleteRange(delete))
    }

    /// Deletes every key that starts with `prefix`. See [`Operation::delete_range`].
    pub fn delete_prefix(prefix: impl Into<Bytes>) -> Self {
        let prefix = prefix.into();
        let end = prefix_end(&prefix);
        Self::delete_range(prefix, end)
    }

    /// Makes the key of a put expire after `ttl`. Has no effect on other operations; for an
    /// increment, use [`Operation::increment_with_ttl`].
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        if let v1::txn_operation::Operation::Put(put) = &mut self.0 {
            put.ttl_ms = Some(millis(ttl));
        }
        self
    }

    /// Makes the key of a put or increment expire after `ttl` if the operation creates it. An
    /// existing key keeps its TTL or lease. Has no effect on other operations.
    ///
    /// Cannot be combined with another option for the expiry, and requires cluster version 7.
    #[must_use]
    pub fn initial_ttl(self, ttl: Duration) -> Self {
        use v1::txn_operation::Operation as Kind;
        let initial_ttl_ms = nonzero_millis(ttl);
        Self(match self.0 {
            Kind::Put(put) => {
                Kind::Put(v1::TxnPut { ttl_ms: put.ttl_ms.or(KEPT_TTL_MS), initial_ttl_ms, ..put })
            }
            Kind::Increment(v1::TxnIncrement { key, delta }) => {
                let increment = v1::TxnExpiringIncrement { key, delta, ttl_ms: 0, initial_ttl_ms };
                Kind::ExpiringIncrement(increment)
            }
            Kind::ExpiringIncrement(increment) => {
                Kind::ExpiringIncrement(v1::TxnExpiringIncrement { initial_ttl_ms, ..increment })
            }
            other => other,
        })
    }

    /// Attaches the key of a put to a lease. Has no effect on other operations.
    #[must_use]
    pub fn lease(mut self, lease: LeaseId) -> Self {
        if let v1::txn_operation::Operation::Put(put) = &mut self.0 {
            put.lease_id = lease.0;
        }
        self
    }

    /// Makes a put keep the TTL or lease of its key. Has no effect on other operations. Cannot be
    /// combined with a TTL or a lease, and requires cluster version 6.
    ///
    /// If the key does not exist, a transaction fails with [`Error::FailedPrecondition`], and an
    /// item of a batch is not applied.
    #[must_use]
    pub fn keep_expiry(mut self) -> Self {
        if let v1::txn_operation::Operation::Put(put) = &mut self.0 {
            put.keep_expiry = true;
            put.ttl_ms = put.ttl_ms.or(KEPT_TTL_MS);
        }
        self
    }

    /// Makes a put or delete return the previous entry. Has no effect on other operations.
    #[must_use]
    pub fn return_previous(mut self) -> Self {
        match &mut self.0 {
            v1::txn_operation::Operation::Put(put) => put.return_previous = true,
            v1::txn_operation::Operation::Delete(delete) => delete.return_previous = true,
            _ => {}
        }
        self
    }
}

/// Rejects an operation whose options for the expiry are invalid.
pub(crate) fn check_expiry(operation: &v1::txn_operation::Operation) -> Result<(), Error> {
    match operation {
        v1::txn_operation::Operation::Put(put) => check_put(put),
        v1::txn_operation::Operation::ExpiringIncrement(increment) => check_increment(increment),
        _ => Ok(()),
    }
}

/// Returns whether an operation has an option that requires cluster version 7.
pub(crate) fn requires_version_7(operation: &v1::txn_operation::Operation) -> bool {
    match operation {
        v1::txn_operation::Operation::Put(put) => put.initial_ttl_ms != 0,
        other => matches!(other, v1::txn_operation::Operation::ExpiringIncrement(_)),
    }
}

/// Returns the key of an operation; of an interval, its start.
pub(crate) fn key_of(operation: &v1::txn_operation::Operation) -> &Bytes {
    use v1::txn_operation::Operation as Kind;
    match operation {
        Kind::Get(get) => &get.key,
        Kind::Put(put) => &put.key,
        Kind::Delete(delete) => &delete.key,
        Kind::GetRange(get) => &get.start,
        Kind::DeleteRange(delete) => &delete.start,
        Kind::Increment(increment) => &increment.key,
        Kind::ExpiringIncrement(increment) => &increment.key,
    }
}

/// The operator of a comparison between the current value and a given value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Relation {
    /// The values are equal.
    Equal,
    /// The values differ.
    NotEqual,
    /// The current value is less than the given one.
    Less,
    /// The current value is greater than the given one.
    Greater,
}

impl From<Relation> for v1::compare::Operator {
    fn from(relation: Relation) -> Self {
        match relation {
            Relation::Equal => Self::Equal,
            Relation::NotEqual => Self::NotEqual,
            Relation::Less => Self::Less,
            Relation::Greater => Self::Greater,
        }
    }
}

/// A condition that a transaction checks before it runs its operations.
#[derive(Clone, Debug, PartialEq)]
pub struct Compare(pub(crate) v1::Compare);

impl Compare {
    /// Requires that the key exists.
    pub fn exists(key: impl Into<Bytes>) -> Self {
        Self::new(key, Relation::Equal, v1::compare::Target::Exists(true))
    }

    /// Requires that the key does not exist.
    pub fn missing(key: impl Into<Bytes>) -> Self {
        Self::new(key, Relation::Equal, v1::compare::Target::Exists(false))
    }

    /// Compares the key's value with `value`, byte by byte. Fails if the key does not exist.
    pub fn value(key: impl Into<Bytes>, is: Relation, value: impl Into<Bytes>) -> Self {
        Self::new(key, is, v1::compare::Target::Value(value.into()))
    }

    /// Compares the revision of the key's last change with `revision`. A missing key has
    /// revision 0.
    pub fn revision(key: impl Into<Bytes>, is: Relation, revision: Revision) -> Self {
        Self::new(key, is, v1::compare::Target::Revision(revision.0))
    }

    /// Compares the revision at which the key was created with `revision`.
    pub fn create_revision(key: impl Into<Bytes>, is: Relation, revision: Revision) -> Self {
        Self::new(key, is, v1::compare::Target::CreateRevision(revision.0))
    }

    /// Compares the key's version (its number of writes) with `version`. A missing key has
    /// version 0.
    pub fn version(key: impl Into<Bytes>, is: Relation, version: u64) -> Self {
        Self::new(key, is, v1::compare::Target::Version(version))
    }

    /// Compares the id of the key's lease with `lease`.
    pub fn lease(key: impl Into<Bytes>, is: Relation, lease: LeaseId) -> Self {
        Self::new(key, is, v1::compare::Target::LeaseId(lease.0))
    }

    /// Requires that no key starts with `prefix`. See [`Compare::prefix_digest`].
    pub fn prefix_empty(prefix: impl Into<Bytes>) -> Self {
        Self::prefix_digest(prefix, Digest::default())
    }

    /// Requires that the keys that start with `prefix` are exactly `entries`, as a scan returned
    /// them. See [`Compare::prefix_digest`].
    pub fn prefix_unchanged<'a>(
        prefix: impl Into<Bytes>,
        entries: impl IntoIterator<Item = &'a Entry>,
    ) -> Self {
        Self::prefix_digest(prefix, Digest::of(entries))
    }

    /// Requires that the keys that start with `prefix`, in all ranges, have `digest`. It fails if
    /// one was created, changed or deleted since they were read, or has expired.
    ///
    /// The digests of one transaction can count at most 100,000 keys together. Requires cluster
    /// version 7.
    pub fn prefix_digest(prefix: impl Into<Bytes>, digest: Digest) -> Self {
        let prefix = prefix.into();
        let digest = Some(v1::KeysDigest { count: digest.0.count, sum: digest.0.sum });
        let interval = v1::CompareInterval { end: prefix_end(&prefix).into(), digest };
        Self::new(prefix, Relation::Equal, v1::compare::Target::Interval(interval))
    }

    fn new(key: impl Into<Bytes>, is: Relation, target: v1::compare::Target) -> Self {
        let operator = v1::compare::Operator::from(is).into();
        Self(v1::Compare { key: key.into(), operator, target: Some(target) })
    }
}
