//! Transactions below cluster version 6, whose keys must all be in one range. The *cluster version*
//! is raised at the end of an upgrade, and version 6 added transactions across ranges. This module
//! can be deleted once no older version is supported.
//!
//! A key's *position* is its hash, or that of its `{tag}` if it has one. A range (shard) owns a
//! *span* of positions, and a split halves it and raises the range's *epoch* from 1. A transaction
//! on unrelated keys would work while its keyspace has one range, and begin to fail after a split.
//!
//! So a keyspace that may split behaves from the start as if it had the default of eight ranges:
//! all keys of a transaction must lie in the same *eighth* of all positions. For example,
//! `{u1}/name` and `{u1}/mail` have one position, and are always accepted together. `a` and `b` are
//! refused if their hashes differ in the top three bits, even if one range holds both.
//!
//! A `Locator` is the address by which the router finds the range. A *session* stores the results
//! of a client's writes, so that a retry is not executed twice.

use holdfast_kv as kv;
use holdfast_kv::command::{Txn, TxnOperation, tag_position};
use holdfast_model::limits::RANGES_PER_KEYSPACE_DEFAULT;
use holdfast_model::position;

use super::shares::{no_keys, visit};
use super::{TRANSACTIONS_VERSION, TxnService};
use crate::auth::{Keys, Verb};
use crate::permissions::{access_of, keys_compared};
use crate::topology::Locator;
use crate::types::{ApiError, ApiResponse, CallContext, SessionTag};

/// Longest part of a key that an error message shows.
const QUOTED_BYTES_MAX: usize = 64;
/// The shift that turns a position into the number of its eighth of the ring.
const EIGHTH_SHIFT: u32 = u64::BITS - RANGES_PER_KEYSPACE_DEFAULT.ilog2();

/// The reason why no range can run a transaction.
struct NoSingleRange {
    error: ApiError,
    /// The position of its first key, if the same request may have run earlier, before a split.
    accepted_at: Option<u64>,
}

impl TxnService {
    /// Whether `txn` runs as in the previous cluster version: some node has not activated the new
    /// one, and the previous one accepts `txn`. It must keep working, since that node may be down
    /// for long.
    pub(super) fn uses_single_range_path(&self, keyspace: &str, txn: &Txn) -> bool {
        self.topology.local.common_version() < TRANSACTIONS_VERSION
            // The previous version cannot read an interval from all ranges.
            && !txn.covers_all()
            && self.locator_of_txn(keyspace, txn).is_ok()
    }

    /// Runs an authorized transaction in the one range that holds all its keys.
    pub(crate) async fn run_in_single_range(
        &self,
        call: &CallContext,
        keyspace: &str,
        txn: &Txn,
        session: Option<SessionTag>,
    ) -> Result<ApiResponse<kv::Outcome>, ApiError> {
        let mut refused = None;
        // If the range has split, the locator is computed again. The transaction is resent only if
        // the new one is narrower, which bounds the number of attempts.
        let rejection = loop {
            let locator = match self.locator_of_txn(keyspace, txn) {
                Ok(locator) => locator,
                Err(rejection) => break rejection,
            };
            if let Some((earlier, error)) = refused.take()
                && (earlier == locator || call.deadline.has_passed())
            {
                return Err(error);
            }
            match self.router.execute_operation(call, locator, session, txn.clone()).await {
                Ok((header, value)) => return Ok(ApiResponse { header, value }),
                Err(error) if error.is_split() => refused = Some((locator, error)),
                Err(error) => return Err(error),
            }
        };
        // The client's session may have the stored result, if this is a retry.
        if let (Some(session), Some(position)) = (session, rejection.accepted_at) {
            let locator = Locator::Position { keyspace, position };
            // An attempt may have run before the range split, or before it was allowed to.
            let operation = txn.clone().into();
            let recalled =
                Box::pin(self.router.stored_result(call, locator, session, operation)).await?;
            if let Some((header, value)) = recalled {
                return Ok(ApiResponse { header, value });
            }
        }
        Err(rejection.error)
    }

    /// Returns the locator of a transaction. All of its keys must be in the range of the first one.
    fn locator_of_txn<'a>(
        &self,
        keyspace: &'a str,
        txn: &Txn,
    ) -> Result<Locator<'a>, NoSingleRange> {
        let mut txn_keys = TxnKeys { eighths: kv::KeyEighths::of(txn), ..TxnKeys::default() };
        txn_keys.collect(txn);
        // An interval covers only the keys of the transaction's own range; it determines the range
        // only if there is no single key.
        let keys = if txn_keys.keys.is_empty() { &txn_keys.intervals } else { &txn_keys.keys };
        let Some(&first) = keys.first() else {
            return Err(NoSingleRange { error: no_keys(), accepted_at: None });
        };
        let at = position(first);
        let map = self.topology.routes();
        let range = map.lookup(keyspace, at).ok();
        let may_split = map.keyspace(keyspace).is_ok_and(|of| of.splits.may_split());
        let has_split = range.is_some_and(|range| range.epoch.0 > 1);
        let is_outside =
            |key: &[u8]| range.is_some_and(|range| !range.span.contains(position(key)));
        // After a split, an interval within one hash tag (`{tag}`) may be in the other half, and
        // must not be read as empty.
        let tagged = txn_keys.tagged.iter().filter(|_| has_split);
        if let Some(other) = tagged.chain(keys).find(|key| is_outside(key)) {
            let accepted_at = has_split.then_some(at);
            return Err(NoSingleRange {
                error: different_ranges_error(first, other, "are in"),
                accepted_at,
            });
        }
        let (mut low, mut high) = (at, at);
        for other in keys.iter().skip(1) {
            let other_at = position(other);
            if may_split && (at ^ other_at) >> EIGHTH_SHIFT != 0 {
                let error = different_ranges_error(first, other, "can be split into");
                return Err(NoSingleRange { error, accepted_at: Some(at) });
            }
            (low, high) = (low.min(other_at), high.max(other_at));
        }
        if let Some(range) = range
            && txn_keys.tagged.iter().any(|start| !(low..=high).contains(&position(start)))
        {
            // Any split may make the range reject that tag, so the locator has to be chosen again.
            (low, high) = (range.span.start, range.span.end.wrapping_sub(1));
        }
        visit(txn, &mut |verb, keys| {
            if let (Verb::Write, Keys::Interval { start, end }) = (verb, keys) {
                let at = tag_position(start, end);
                (low, high) = (low.min(at.unwrap_or(0)), high.max(at.unwrap_or(u64::MAX)));
            }
        });
        if range.is_some_and(|range| !range.span.contains(low) || !range.span.contains(high)) {
            let error = ApiError::FailedPrecondition(format!(
                "deleting an interval of several ranges in a transaction requires cluster version \
                 {TRANSACTIONS_VERSION}: finish the upgrade first (`holdfast cluster upgrade \
                 --finalize`)"
            ));
            return Err(NoSingleRange { error, accepted_at: has_split.then_some(at) });
        }
        // With `checks_epoch`, the range rejects the transaction if it has split since this lookup.
        Ok(Locator::PositionInterval {
            keyspace,
            low,
            high,
            checks_epoch: !txn_keys.intervals.is_empty(),
        })
    }
}

/// The keys that a transaction names.
#[derive(Default)]
struct TxnKeys<'a> {
    /// The eighths that hold the single keys. A scan of a `{tag}` in any other eighth returns no
    /// keys, so it needs no range and is left out below.
    eighths: kv::KeyEighths,
    keys: Vec<&'a [u8]>,
    /// The first keys of intervals.
    intervals: Vec<&'a [u8]>,
    /// Those of the intervals that lie within one `{tag}`.
    tagged: Vec<&'a [u8]>,
}

impl<'a> TxnKeys<'a> {
    fn collect(&mut self, txn: &'a Txn) {
        for compare in &txn.compares {
            self.add(keys_compared(compare));
        }
        for step in txn.success.iter().chain(&txn.failure) {
            match &step.operation {
                Some(TxnOperation::Txn(nested)) => self.collect(nested),
                Some(TxnOperation::Range(read)) if self.eighths.excludes(read) => {}
                Some(operation) => self.add(access_of(operation).1),
                None => {}
            }
        }
    }

    fn add(&mut self, keys: Keys<'a>) {
        match keys {
            Keys::One(key) => self.keys.push(key.as_ref()),
            Keys::Interval { start, end } => {
                self.intervals.push(start.as_ref());
                self.tagged.extend(tag_position(start, end).map(|_| start.as_ref()));
            }
            Keys::None => {}
        }
    }
}

/// Returns the error for two keys that no range is certain to hold together.
fn different_ranges_error(first: &[u8], other: &[u8], why: &str) -> ApiError {
    let (first, other) = (quoted(first), quoted(other));
    ApiError::Invalid(format!(
        "transaction keys {first} and {other} {why} different ranges; give them the same {{tag}}"
    ))
}

/// Formats a key for an error message, truncated to [`QUOTED_BYTES_MAX`].
fn quoted(key: &[u8]) -> String {
    let shown = key.get(..QUOTED_BYTES_MAX).unwrap_or(key);
    let rest = if shown.len() < key.len() { "…" } else { "" };
    format!("\"{}{rest}\"", shown.escape_ascii())
}
