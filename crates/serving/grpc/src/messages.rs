//! Conversions between the messages of the public API and the types of [`holdfast_gateway::api`].
//!
//! A *condition* of a write tests the written key. A *guard* tests that the caller still holds a
//! lock. A *session tag* numbers a write, so that a range recognizes its retry.
//!
//! The tag's `watermark` is the client's lowest sequence number without a response. The range
//! (shard) may forget the results below it.

use std::time::Duration;

use bytes::Bytes;
use holdfast_gateway::api::{ApiError, Header, HistoryPoint, ReadOptions, SessionTag};
use holdfast_gateway::{convert, limits};
use holdfast_kv as kv;
use holdfast_kv::command::{
    Compare, CompareTarget, Comparison, Condition, Delete, DeleteRange, Get, Increment, Put,
    RangeRead, Txn, TxnOperation, TxnStep,
};
use holdfast_model::{ClientId, KeysDigest, RangeId, Revision, limits as ceiling};
use holdfast_wire::v1;

/// Maximum number of keys of a range read in a transaction that sets no limit.
const TXN_RANGE_KEYS: u32 = 1_000;

pub(super) fn read_options(message: Option<v1::ReadOptions>) -> Result<ReadOptions, ApiError> {
    let Some(message) = message else { return Ok(ReadOptions::default()) };
    let level = v1::ReadLevel::try_from(message.level).map_err(|_| {
        ApiError::Invalid(format!("read level must be between 0 and 3, got {}", message.level))
    })?;
    let bound = message.max_staleness_ms;
    // For each range (shard), the revision and time that a replica must have reached to respond.
    let points = message.min_points.into_iter().map(|p| {
        let point = HistoryPoint { revision: Revision(p.revision), clock_ms: p.clock_ms };
        (RangeId(p.range_id), point)
    });
    Ok(ReadOptions {
        level: convert::level_from(level),
        max_staleness: (bound != 0).then(|| Duration::from_millis(bound)),
        min_points: points.collect(),
        ..ReadOptions::default()
    })
}

pub(super) fn client_id(bytes: &[u8]) -> Result<ClientId, ApiError> {
    ClientId::from_bytes(bytes).ok_or_else(|| {
        ApiError::Invalid(format!("client id must be 16 bytes, got {}", bytes.len()))
    })
}

pub(super) fn session(tag: Option<v1::SessionTag>) -> Result<Option<SessionTag>, ApiError> {
    let Some(tag) = tag else { return Ok(None) };
    let client = client_id(&tag.client_id)?;
    Ok(Some(SessionTag { client, seq: tag.seq, watermark: tag.watermark }))
}

/// Separates the guard of a put or delete from its condition.
pub(super) fn guarded(
    message: Option<v1::Condition>,
) -> Result<(Option<Compare>, Option<Condition>), ApiError> {
    match message {
        Some(v1::Condition { kind: Some(v1::condition::Kind::Guarded(guarded)) }) => {
            let guard = convert::guard_from(guarded.guard.unwrap_or_default())?;
            Ok((Some(guard), condition(guarded.condition.map(|inner| *inner))?))
        }
        plain => Ok((None, condition(plain)?)),
    }
}

pub(super) fn condition(message: Option<v1::Condition>) -> Result<Option<Condition>, ApiError> {
    use v1::condition::Kind;
    let Some(message) = message else { return Ok(None) };
    match message.kind {
        Some(Kind::IfAbsent(_)) => Ok(Some(Condition::IfAbsent(()))),
        Some(Kind::IfRevision(0)) => Err(ApiError::Invalid(
            "if_revision must not be 0; use if_absent to require a missing key".into(),
        )),
        Some(Kind::IfRevision(revision)) => Ok(Some(Condition::IfRevision(revision))),
        Some(Kind::IfValue(value)) => Ok(Some(Condition::IfValue(value))),
        Some(Kind::Guarded(_)) => Err(ApiError::Invalid(
            "a write can have only one guard, and a batch none; use a transaction".into(),
        )),
        None => {
            Err(ApiError::Invalid("condition must set if_absent, if_revision or if_value".into()))
        }
    }
}

/// Converts a TTL for the state machine, where 0 means none. An explicit 0 is an error.
fn ttl(ttl_ms: Option<u64>) -> Result<u64, ApiError> {
    match ttl_ms {
        None => Ok(0),
        Some(ttl_ms) => limits::ttl(ttl_ms).map(|()| ttl_ms),
    }
}

pub(super) fn txn_put(put: v1::TxnPut, condition: Option<Condition>) -> Result<Put, ApiError> {
    let v1::TxnPut { key, value, lease_id, return_previous, keep_expiry, .. } = put;
    // With `keep_expiry`, clients send a TTL of 0, so that earlier releases, which do not know that
    // field, reject the put.
    let ttl_ms = put.ttl_ms.filter(|ttl_ms| !keep_expiry || *ttl_ms != 0);
    let (ttl_ms, is_initial_ttl) = either_ttl(ttl_ms, put.initial_ttl_ms)?;
    if ttl_ms != 0 && lease_id != 0 {
        let field = if is_initial_ttl { "initial_ttl_ms" } else { "ttl_ms" };
        return Err(ApiError::Invalid(format!("cannot combine {field} with lease_id")));
    }
    let put = Put { key, value, ttl_ms, is_initial_ttl, lease: lease_id, ..Put::default() };
    Ok(Put { return_previous, keeps_expiry: keep_expiry, condition, ..put })
}

/// Converts the two TTL fields of a write. Returns the TTL, and whether it is an initial one.
pub(super) fn either_ttl(ttl_ms: Option<u64>, initial_ms: u64) -> Result<(u64, bool), ApiError> {
    match (ttl_ms, initial_ms) {
        (_, 0) => Ok((ttl(ttl_ms)?, false)),
        // Clients send a TTL of 0, so that earlier releases reject the write.
        (None | Some(0), _) => Ok((ttl(Some(initial_ms))?, true)),
        _ => Err(ApiError::Invalid("cannot combine ttl_ms with initial_ttl_ms".into())),
    }
}

pub(super) fn expiring_increment(step: v1::TxnExpiringIncrement) -> Result<Increment, ApiError> {
    let (ttl_ms, is_initial_ttl) = either_ttl(Some(step.ttl_ms), step.initial_ttl_ms)?;
    Ok(Increment { key: step.key, delta: step.delta, ttl_ms, is_initial_ttl })
}

pub(super) fn txn(request: v1::TxnRequest) -> Result<Txn, ApiError> {
    // A guard comes first, and does not count towards the limit.
    let first = request.compares.first().and_then(|compare| compare.target.as_ref());
    let guards = usize::from(matches!(first, Some(v1::compare::Target::Guard(_))));
    let count = request.compares.len() - guards + request.success.len() + request.failure.len();
    limits::at_most(
        "number of operations in the transaction",
        ceiling::TRANSACTION_OPERATIONS_MAX,
        count,
    )?;
    let steps = |operations: Vec<v1::TxnOperation>| {
        operations.into_iter().map(txn_step).collect::<Result<Vec<_>, _>>()
    };
    Ok(Txn {
        compares: request.compares.into_iter().map(compare).collect::<Result<_, _>>()?,
        success: steps(request.success)?,
        failure: steps(request.failure)?,
    })
}

fn txn_step(operation: v1::TxnOperation) -> Result<TxnStep, ApiError> {
    use v1::txn_operation::Operation;
    let operation = match operation.operation {
        Some(Operation::Get(get)) if get.range_end.is_empty() => {
            TxnOperation::Get(Get { key: get.key })
        }
        Some(Operation::Get(get)) => {
            TxnOperation::Range(range_read(get.key, get.range_end, get.limit)?)
        }
        // Unlike `Get`, this covers all shards, even in a keyspace that never splits.
        Some(Operation::GetRange(v1::TxnGetRange { start, end, limit })) => {
            TxnOperation::Range(RangeRead { covers_all: true, ..range_read(start, end, limit)? })
        }
        Some(Operation::Put(put)) => TxnOperation::Put(txn_put(put, None)?),
        Some(Operation::Delete(v1::TxnDelete { key, return_previous })) => {
            TxnOperation::Delete(Delete { key, return_previous, condition: None })
        }
        Some(Operation::DeleteRange(v1::TxnDeleteRange { start, end })) => {
            TxnOperation::DeleteRange(DeleteRange { start, end, return_previous: false })
        }
        Some(Operation::Increment(v1::TxnIncrement { key, delta })) => {
            TxnOperation::Increment(Increment { key, delta, ..Increment::default() })
        }
        Some(Operation::ExpiringIncrement(step)) => {
            TxnOperation::Increment(expiring_increment(step)?)
        }
        None => return Err(ApiError::Invalid("transaction step has no operation".into())),
    };
    Ok(TxnStep { operation: Some(operation) })
}

fn range_read(start: Bytes, end: Bytes, limit: u32) -> Result<RangeRead, ApiError> {
    let limit = if limit == 0 { TXN_RANGE_KEYS } else { limit };
    limits::at_most("number of keys to read", ceiling::SCAN_PAGE_KEYS_MAX, limit as usize)?;
    Ok(RangeRead { start, end, limit, ..RangeRead::default() })
}

fn compare(message: v1::Compare) -> Result<Compare, ApiError> {
    use v1::compare::{Operator, Target};
    let comparison = match Operator::try_from(message.operator) {
        Ok(Operator::Equal) => Ok(Comparison::Equal),
        Ok(Operator::NotEqual) => Ok(Comparison::NotEqual),
        Ok(Operator::Less) => Ok(Comparison::Less),
        Ok(Operator::Greater) => Ok(Comparison::Greater),
        Ok(Operator::Unspecified) | Err(_) => Err(ApiError::Invalid(format!(
            "compare operator must be between 1 and 4, got {}",
            message.operator
        ))),
    };
    let target = match message.target {
        Some(Target::Revision(revision)) => CompareTarget::Revision(revision),
        Some(Target::CreateRevision(revision)) => CompareTarget::CreateRevision(revision),
        Some(Target::Version(version)) => CompareTarget::Version(version),
        Some(Target::Value(value)) => CompareTarget::Value(value),
        Some(Target::LeaseId(lease)) => CompareTarget::Lease(lease),
        Some(Target::Exists(exists)) => CompareTarget::Exists(exists),
        Some(Target::Guard(_)) if !message.key.is_empty() || message.operator != 0 => {
            return Err(ApiError::Invalid("a guard cannot have a key or an operator".into()));
        }
        Some(Target::Guard(guard)) => return convert::guard_from(guard),
        Some(Target::Interval(v1::CompareInterval { end, digest })) => {
            let v1::KeysDigest { count, sum } = digest.unwrap_or_default();
            let compare = Compare::of_interval(message.key, end, KeysDigest { count, sum });
            return Ok(Compare { comparison: comparison?.into(), ..compare });
        }
        None => return Err(ApiError::Invalid("compare has no target".into())),
    };
    let key = message.key;
    let end = Bytes::new();
    Ok(Compare { key, end, comparison: comparison?.into(), target: Some(target) })
}

pub(super) fn txn_response(header: &Header, mut txn: kv::TxnOutcome) -> v1::TxnResponse {
    let header = convert::header(header);
    let point = |range_id, revision, clock_ms| v1::ReadPoint { revision, clock_ms, range_id };
    let revision = if txn.changed { txn.revision.0 } else { 0 };
    let points = match txn.points() {
        // The header of a retry can have a later revision than the change.
        [] if txn.changed => vec![point(header.range_id, revision, header.clock_ms)],
        [] => vec![point(header.range_id, header.revision, header.clock_ms)],
        several => several.iter().map(|at| point(at.range, at.revision, at.clock_ms)).collect(),
    };
    let unchanged = txn.points().iter().filter(|at| txn.changed && !at.changed);
    let unchanged_range_ids = unchanged.map(|at| at.range).collect();
    let results = (0..txn.results.len()).map(|step| {
        let revision = txn.revision_of(step).0;
        let result = std::mem::replace(&mut txn.results[step], kv::TxnResult::Get(None));
        v1::TxnResult { revision, ..txn_result(result) }
    });
    v1::TxnResponse {
        header: Some(header),
        results: results.collect(),
        succeeded: txn.succeeded,
        revision,
        points,
        unchanged_range_ids,
    }
}

fn txn_result(result: kv::TxnResult) -> v1::TxnResult {
    let entries = |entry: Option<kv::Entry>| entry.map(convert::entry).into_iter().collect();
    match result {
        kv::TxnResult::Get(entry) => {
            let count = u64::from(entry.is_some());
            v1::TxnResult { entries: entries(entry), count, ..Default::default() }
        }
        kv::TxnResult::Range { entries, more } => {
            let digests = entries.iter().map(|entry| KeysDigest::of(&entry.key, entry.revision));
            let KeysDigest { count, sum } = digests.sum();
            let entries = entries.into_iter().map(convert::entry).collect();
            let digest = Some(v1::KeysDigest { count, sum });
            v1::TxnResult { entries, count, more, digest, ..Default::default() }
        }
        kv::TxnResult::Put { previous } => {
            v1::TxnResult { entries: entries(previous), count: 1, ..Default::default() }
        }
        kv::TxnResult::Delete { count, previous } => {
            let entries = previous.into_iter().map(convert::entry).collect();
            v1::TxnResult { entries, count, ..Default::default() }
        }
        kv::TxnResult::Increment(value) => v1::TxnResult { count: 1, value, ..Default::default() },
        // The public API cannot request nested transactions.
        kv::TxnResult::Txn { .. } => v1::TxnResult::default(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_ttl_of_zero_is_refused_and_none_means_for_ever() {
        assert_eq!(ttl(None), Ok(0));
        assert_eq!(ttl(Some(1_000)), Ok(1_000));
        assert!(ttl(Some(0)).is_err());
        assert!(ttl(Some(999)).is_err());
        assert!(ttl(Some(u64::MAX)).is_err());
    }

    #[test]
    fn a_ttl_and_a_lease_contradict_each_other() {
        let put = v1::TxnPut { ttl_ms: Some(5_000), lease_id: 7, ..Default::default() };
        assert!(matches!(txn_put(put, None), Err(ApiError::Invalid(_))));
    }

    #[test]
    fn a_condition_without_a_kind_is_not_taken_for_no_condition() {
        assert_eq!(condition(None), Ok(None));
        assert!(condition(Some(v1::Condition { kind: None })).is_err());
        let zero = v1::condition::Kind::IfRevision(0);
        assert!(condition(Some(v1::Condition { kind: Some(zero) })).is_err());
    }

    #[test]
    fn an_unknown_read_level_is_refused() {
        let message = |level| Some(v1::ReadOptions { level, ..Default::default() });
        assert!(read_options(message(3)).is_ok());
        assert!(read_options(message(4)).is_err());
    }

    #[test]
    fn a_transaction_over_its_limit_is_refused_by_count() {
        let get = v1::TxnOperation {
            operation: Some(v1::txn_operation::Operation::Get(Default::default())),
        };
        let request =
            |count| v1::TxnRequest { success: vec![get.clone(); count], ..Default::default() };
        assert!(txn(request(128)).is_ok());
        let error = txn(request(129)).unwrap_err();
        assert_eq!(error, ApiError::too_large("number of operations in the transaction", 128, 129));
    }
}
