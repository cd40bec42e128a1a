//! Guarded writes of one key. A *guard* is the condition that the client still holds a lock.
//!
//! The lock and the key may be in different ranges. So the write runs as a transaction whose first
//! compare is the guard, and its result is converted back into that of a plain write.
//!
//! A *range* is a shard, and owns a *span* of the key hashes. A response's `Header` names one range
//! and its revision. A transaction across ranges reports a *point*, a revision and a time, for each
//! of them.

use bytes::Bytes;
use holdfast_kv::command::{Compare, CompareTarget, Condition, Get, Put, Txn, TxnOperation};
use holdfast_kv::{self as kv, Mutation, TxnResult};
use holdfast_model::{RangeId, Revision, position};

use super::KvService;
use crate::permissions::key_of;
use crate::types::{ApiError, ApiResponse, CallContext, Header, Write};

impl KvService {
    /// Executes a put, delete or increment only if `guard` holds. `call` has the caller and the
    /// deadline, and `session` identifies the write for retries.
    pub(crate) async fn write_guarded(
        &self,
        call: &CallContext,
        Write { keyspace, operation, session }: Write,
        guard: Compare,
        range: Option<RangeId>,
    ) -> Result<ApiResponse<kv::Outcome>, ApiError> {
        let key = key_of(&operation)?.clone();
        let returns_previous = matches!(&operation, kv::Operation::Put(put) if put.return_previous);
        let operation = transaction(Some(guard.clone()), &key, operation).into();
        // `range` is the range in which the write's expected revision is valid. The condition fails
        // unless the key is in that range, or in one that was split off from it.
        if let Some(range) = range {
            self.admission.check_access(call, &keyspace).await?;
            self.authorizer.allow_operation(call, &keyspace, &operation)?;
            if let Some(failed) = self.fail_if_in_other_range(call, &keyspace, &key, range).await? {
                // If the lock is lost too, that is reported instead. This transaction checks only
                // the guard.
                let operation = Txn { compares: vec![guard], ..Txn::default() }.into();
                self.write(call, Write { keyspace, operation, session: None }).await?;
                return Ok(failed);
            }
        }
        let response = self.write(call, Write { keyspace, operation, session }).await?;
        plain_response(response, &key, returns_previous)
    }
}

/// Converts the response to the [`transaction`] of a write of `key` into that of the write.
pub(super) fn plain_response(
    response: ApiResponse<kv::Outcome>,
    key: &Bytes,
    returns_previous: bool,
) -> Result<ApiResponse<kv::Outcome>, ApiError> {
    let kv::Outcome::Txn(ran) = response.value else {
        return Err(ApiError::unexpected("write", &response.value));
    };
    let header = header_at(position(key), response.header, &ran);
    Ok(ApiResponse { header, value: outcome(ran, header.revision, returns_previous)? })
}

/// Returns the transaction for a put, delete or increment of `key`.
pub(super) fn transaction(guard: Option<Compare>, key: &Bytes, operation: kv::Operation) -> Txn {
    let mut targets = Vec::new();
    let step = match operation {
        kv::Operation::Put(mut put) => {
            targets.extend(put.condition.take().map(target_of));
            targets.extend(put.keeps_expiry.then_some(CompareTarget::Exists(true)));
            Some(TxnOperation::Put(Put { returns_metadata: true, ..put }))
        }
        kv::Operation::Delete(mut delete) => {
            targets.extend(delete.condition.take().map(target_of));
            Some(TxnOperation::Delete(delete))
        }
        kv::Operation::Increment(increment) => Some(TxnOperation::Increment(increment)),
        _ => None,
    };
    // A write without a condition must not need the permission to read.
    let current = (!targets.is_empty()).then(|| TxnOperation::Get(Get { key: key.clone() }));
    let equal = |target| Compare { key: key.clone(), target: Some(target), ..Compare::default() };
    Txn {
        compares: guard.into_iter().chain(targets.into_iter().map(equal)).collect(),
        success: step.into_iter().map(Into::into).collect(),
        failure: current.into_iter().map(Into::into).collect(),
    }
}

fn target_of(condition: Condition) -> CompareTarget {
    match condition {
        Condition::IfAbsent(()) => CompareTarget::Exists(false),
        Condition::IfRevision(revision) => CompareTarget::Revision(revision),
        Condition::IfValue(value) => CompareTarget::Value(value),
    }
}

/// Returns the header of the range at `position` of the hash ring. `home` is the header of the
/// range that coordinated the transaction.
fn header_at(position: u64, home: Header, ran: &kv::TxnOutcome) -> Header {
    let Some(point) = ran.points().iter().find(|point| point.span().contains(position)) else {
        return Header { revision: ran.revision, ..home };
    };
    let (range, revision) = (RangeId(point.range), Revision(point.revision));
    let known = match range == home.range {
        true => home,
        false => Header { cluster: home.cluster, node: home.node, ..Header::default() },
    };
    Header { range, revision, clock_ms: point.clock_ms, ..known }
}

/// Returns the outcome that the write would have had without a guard, at `revision` of its range.
fn outcome(
    mut ran: kv::TxnOutcome,
    revision: Revision,
    returns_previous: bool,
) -> Result<kv::Outcome, ApiError> {
    let done = Mutation { revision, count: 1, ..Mutation::default() };
    Ok(kv::Outcome::Applied(match ran.results.pop() {
        Some(TxnResult::Get(current)) => return Ok(kv::Outcome::ConditionFailed { current }),
        Some(TxnResult::Put { previous }) => Mutation {
            create_revision: previous.as_ref().map_or(revision, |old| old.create_revision),
            version: previous.as_ref().map_or(0, |old| old.version).saturating_add(1),
            previous: previous.filter(|_| returns_previous),
            ..done
        },
        Some(TxnResult::Delete { count, mut previous }) => {
            Mutation { count, previous: previous.pop(), ..done }
        }
        Some(TxnResult::Increment(number)) => Mutation { number, ..done },
        // The write ran in an earlier attempt, and the history with its results was compacted.
        None if ran.results_lost => {
            let (revision, succeeded) = (ran.revision.0, ran.succeeded);
            return Err(ApiError::ResultsLost { revision, succeeded });
        }
        other => return Err(ApiError::unexpected("guarded write", &other)),
    }))
}
