//! Building blocks of transactions and batches.
//!
//! A *range* is a shard, chosen by the hash of a key. Keys with the same `{tag}` (the part in
//! braces) are in the same range. An *interval* is a span of keys in key order, and may cover all
//! ranges.

use std::time::Duration;

use bytes::Bytes;
use holdfast_model::{LeaseId, Revision, millis, prefix_end};
use holdfast_wire::v1;

use crate::error::Error;

/// The TTL that is sent with a put that keeps the key's expiry. Older servers, which would ignore
/// the flag `keep_expiry`, reject this TTL.
pub(crate) const KEPT_TTL_MS: Option<u64> = Some(0);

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
    /// [`Error::Invalid`].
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

    /// Makes the key of a put expire after `ttl`. Has no effect on other operations.
    #[must_use]
    pub fn ttl(mut self, ttl: Duration) -> Self {
        if let v1::txn_operation::Operation::Put(put) = &mut self.0 {
            put.ttl_ms = Some(millis(ttl));
        }
        self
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

/// Rejects a put that keeps the expiry and sets one too. Earlier servers would just set it.
pub(crate) fn check_expiry(keeps: bool, ttl_ms: Option<u64>, lease_id: u64) -> Result<(), Error> {
    if keeps && (ttl_ms != KEPT_TTL_MS || lease_id != 0) {
        let text = "a put that keeps the expiry cannot have a TTL or a lease; remove one of them";
        return Err(Error::Invalid(text.to_owned()));
    }
    Ok(())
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

    fn new(key: impl Into<Bytes>, is: Relation, target: v1::compare::Target) -> Self {
        let operator = v1::compare::Operator::from(is).into();
        Self(v1::Compare { key: key.into(), operator, target: Some(target) })
    }
}
