//! Divides a transaction into *shares*, one for each range (shard) that it touches, for a two-phase
//! commit.
//!
//! A key's *position* is its 64-bit hash, and each range owns a *span* of the *ring* of all
//! positions. For example, a transaction compares `alice` in range 1, and writes `alice`, and `bob`
//! in range 2. Range 1 gets the compare and the first write, and range 2 gets the second write. The
//! position of the first key, `alice`, is the *home*, and its range coordinates the commit.
//!
//! The keys of an interval are usually scattered over all ranges. The rules for intervals are:
//! * If a key contains a `{tag}`, only the tag is hashed. So the keys with the prefix `{user7}/`
//!   have one position, and their interval goes to one range.
//! * The deletion or the compare of any other interval goes to all ranges.
//! * So does its read if `reads_all_ranges`, which is set if the keyspace may split or the client
//!   asks for it. Otherwise the read returns only the keys in the home's range.
//!
//! If a put has a lease of another range, that range gets a step that attaches the key.
//!
//! Only a *flat* transaction can be divided: one that nests no other, and compares an interval only
//! by its digest.

use std::collections::BTreeMap;

use holdfast_kv::command::{
    LeaseAction, LeaseStep, Put, Txn, TxnOperation, TxnShare, tag_position,
};
use holdfast_model::{ClusterMap, KeyspaceId, LeaseId, position};

use crate::auth::{Keys, Verb};
use crate::permissions::{access_of, keys_compared};
use crate::topology::{Locator, RangeSpan, no_keyspace, ranges_in};
use crate::types::ApiError;

/// The section of the ring that a transaction refers to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RingExtent {
    /// The position of its first single key, or else of the start of its first interval.
    pub home: u64,
    /// The lowest and the highest position that it needs.
    low: u64,
    high: u64,
    has_intervals: bool,
}

/// A share with the range and the span that it was divided for.
#[derive(Clone, Debug)]
pub(super) struct RangeShare {
    pub range_span: RangeSpan,
    pub share: TxnShare,
}

impl RingExtent {
    /// Returns the extent of `txn`. An interval without a `{tag}` covers the whole ring if it is
    /// deleted or compared, or if `reads_all_ranges`. Cost: one hash per key.
    pub(crate) fn of(txn: &Txn, reads_all_ranges: impl Fn() -> bool) -> Result<Self, ApiError> {
        let (mut first_key, mut first_interval) = (None, None);
        let (mut low, mut high) = (u64::MAX, 0);
        visit(txn, &mut |verb, keys| {
            let at = position_of(keys);
            match keys {
                Keys::Interval { start, .. } => {
                    first_interval = first_interval.or_else(|| Some(position(start)));
                }
                _ => first_key = first_key.or(at),
            }
            match at {
                Some(at) => (low, high) = (low.min(at), high.max(at)),
                None if verb == Verb::Write || reads_all_ranges() => (low, high) = (0, u64::MAX),
                None => {}
            }
        });
        if txn.compares.iter().any(|compare| compare.wide_digest().is_some()) {
            (low, high) = (0, u64::MAX);
        }
        let home = first_key.or(first_interval).ok_or_else(no_keys)?;
        let has_intervals = first_interval.is_some();
        Ok(Self { home, low: low.min(home), high: high.max(home), has_intervals })
    }

    /// Extends it to the leases of the puts of `txn`.
    pub(crate) fn with_leases(mut self, txn: &Txn) -> Self {
        for at in txn.leased_puts().map(|put| LeaseId(put.lease).position()) {
            (self.low, self.high) = (self.low.min(at), self.high.max(at));
        }
        self
    }

    /// Returns the locator (the address for the router) for running the whole transaction in one
    /// range. A range cannot check that it owns an interval, so with `checks_epoch` it rejects the
    /// transaction if it has split since the lookup.
    pub(crate) fn together(self, keyspace: &str) -> Locator<'_> {
        let Self { low, high, has_intervals, .. } = self;
        Locator::PositionInterval { keyspace, low, high, checks_epoch: has_intervals }
    }
}

/// Refuses the forms of transactions that cannot be divided. No public API has them.
pub(crate) fn check_flat(txn: &Txn) -> Result<(), ApiError> {
    let mut steps = txn.success.iter().chain(&txn.failure);
    if steps.any(|step| matches!(step.operation, Some(TxnOperation::Txn(_))))
        || txn.compares.iter().any(|compare| compare.is_of_interval() && compare.digest().is_none())
    {
        let text = "a transaction across ranges cannot be nested or compare an interval; give its \
                    keys the same {tag}";
        return Err(ApiError::Invalid(text.into()));
    }
    Ok(())
}

/// Divides a flat transaction among the ranges of `map`, in ring order. The range of `home` always
/// has a share. Unless `reads_all_ranges`, it alone reads the intervals without a `{tag}`.
pub(super) fn divide(
    map: &ClusterMap,
    keyspace: KeyspaceId,
    txn: &Txn,
    home: u64,
    reads_all_ranges: bool,
    allows_remote_leases: bool,
) -> Result<Vec<RangeShare>, ApiError> {
    let name = &map.keyspace_with_id(keyspace).ok_or_else(|| no_keyspace(keyspace))?.name;
    let range_at = |at| ranges_in(map, name, Some(at)).map(|found| found[0].range);
    let is_remote = |put: &Put| {
        let lease = LeaseId(put.lease);
        Ok::<_, ApiError>(
            lease.0 != 0 && range_at(lease.position())? != range_at(position(&put.key))?,
        )
    };
    let mut shares = BTreeMap::new();
    let mut add = |at: Option<u64>, change: &dyn Fn(&mut TxnShare)| {
        for range_span in ranges_in(map, name, at)? {
            // With `defers_wide_reads`, a range only locks the intervals that can span several
            // ranges, and the coordinator reads their entries later.
            let share = TxnShare { defers_wide_reads: reads_all_ranges, ..TxnShare::default() };
            change(
                &mut shares
                    .entry(range_span.span.start)
                    .or_insert(RangeShare { range_span, share })
                    .share,
            );
        }
        Ok::<(), ApiError>(())
    };
    for compare in &txn.compares {
        let at = position_of(keys_compared(compare));
        add(at, &|share| share.txn.compares.push(compare.clone()))?;
    }
    for succeeded in [true, false] {
        for (index, step) in (0..).zip(txn.branch(succeeded)) {
            let mut add_step = |at, operation: TxnOperation| {
                add(at, &|share| {
                    // `indexes` has the position of each step in the undivided branch.
                    let (steps, indexes) = match succeeded {
                        true => (&mut share.txn.success, &mut share.success_steps),
                        false => (&mut share.txn.failure, &mut share.failure_steps),
                    };
                    steps.push(operation.clone().into());
                    indexes.push(index);
                })
            };
            match &step.operation {
                Some(TxnOperation::Put(put)) if allows_remote_leases && is_remote(put)? => {
                    let attach =
                        LeaseStep::new(LeaseAction::Attach, LeaseId(put.lease), put.key.clone());
                    add_step(Some(attach.position()), TxnOperation::Lease(attach))?;
                    let put = Put { has_remote_lease: true, ..put.clone() };
                    add_step(Some(position(&put.key)), TxnOperation::Put(put))?;
                }
                Some(operation @ TxnOperation::Lease(step)) => {
                    add_step(Some(step.position()), operation.clone())?;
                }
                Some(operation) => {
                    let (verb, keys) = access_of(operation);
                    let is_local = verb == Verb::Read && !reads_all_ranges;
                    add_step(position_of(keys).or(is_local.then_some(home)), operation.clone())?;
                }
                None => {}
            }
        }
    }
    Ok(shares.into_values().collect())
}

/// Visits the keys of all compares and steps, in order. Decoding bounds the depth.
pub(super) fn visit<'a>(txn: &'a Txn, each: &mut impl FnMut(Verb, Keys<'a>)) {
    for compare in &txn.compares {
        each(Verb::Read, keys_compared(compare));
    }
    for step in txn.success.iter().chain(&txn.failure) {
        match &step.operation {
            Some(TxnOperation::Txn(nested)) => visit(nested, each),
            Some(TxnOperation::Lease(step)) if step.action() != LeaseAction::Unbind => {}
            Some(operation) => {
                let (verb, keys) = access_of(operation);
                each(verb, keys);
            }
            None => {}
        }
    }
}

pub(super) fn no_keys() -> ApiError {
    ApiError::Invalid("transaction must refer to at least one key".into())
}

/// Returns the position that all of `keys` have; `None` if they may be anywhere.
fn position_of(keys: Keys<'_>) -> Option<u64> {
    match keys {
        Keys::One(key) => Some(position(key)),
        Keys::Interval { start, end } => tag_position(start, end),
        Keys::None => None,
    }
}
