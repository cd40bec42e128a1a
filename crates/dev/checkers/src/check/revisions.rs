//! Checks that the revisions of a range have no unexplained gaps.
//!
//! The witness checker ensures that no revision is used twice and that revisions agree with time.
//! This checker counts them. Every revision between the first and the last one seen must have a
//! cause. That is either an operation that was seen, or something that may consume a revision
//! unseen: an operation of unknown outcome, a key that expires, or a lock grant that never reached
//! a client. The check applies only if the recorded clients were the only writers.

use std::collections::{BTreeMap, BTreeSet};

use super::lineage::{Lineage, flatten};
use super::log::{Log, keys_changed};
use super::{Checker, Finding, Verdict};
use crate::history::{History, Outcome, Output, Request};

/// Checks that every revision has a cause.
#[derive(Clone, Copy, Debug, Default)]
pub struct Revisions;

impl Checker for Revisions {
    fn name(&self) -> &'static str {
        "revisions"
    }

    fn check(&self, history: &History) -> Verdict {
        if !history.is_exclusive {
            return Ok(0);
        }
        let history = &*flatten(history);
        let log = Log::of(history)?;
        let (spare, is_unbounded) = spare(&log);
        let mut judged = 0;
        let mut missing: BTreeMap<u64, u64> = BTreeMap::new();
        for (range, seen) in by_maker(&log, &Lineage::of(history)) {
            let (Some(first), Some(last)) = (seen.first(), seen.last()) else { continue };
            judged += seen.len();
            missing.insert(range, last - first + 1 - seen.len() as u64);
        }
        let all: u64 = missing.values().sum();
        if !is_unbounded && all > spare {
            return Err(Finding::Violation(format!(
                "revisions without an operation, by range: {missing:?}; {spare} could be explained"
            )));
        }
        Ok(judged)
    }
}

/// Returns the revisions that were seen, by the range that made them.
fn by_maker(log: &Log<'_>, lineage: &Lineage) -> BTreeMap<u64, BTreeSet<u64>> {
    let is_exact = lineage.is_exact();
    let mut made: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
    for (range, of_range) in &log.ranges {
        for &revision in &of_range.seen {
            made.entry(lineage.maker(*range, revision, is_exact)).or_default().insert(revision);
        }
    }
    made
}

/// Returns how many revisions may have been used without being seen, and whether that number is
/// unbounded.
fn spare(log: &Log<'_>) -> (u64, bool) {
    let mut spare = 0;
    let mut is_unbounded = false;
    for (index, operation) in log.operations.iter().enumerate() {
        let is_seen = log.resolved.contains_key(&index);
        match (&operation.request, &operation.outcome) {
            (_, Outcome::Failed(_)) if !matches!(operation.request, Request::Lock { .. }) => {}
            // A waiter may be granted the lock after it gave up. It may also lose the lock before
            // it learns of the grant, and then queue again.
            (Request::Lock { .. }, _) => spare += 1,
            (Request::Revoke { .. }, _) => spare += 1,
            (Request::Put { ttl_ms, lease, .. }, outcome) => {
                spare += u64::from(outcome.is_unknown() && !is_seen);
                // The key expires once, by its TTL or together with the other keys of its lease.
                spare += u64::from(ttl_ms.is_some() || lease.is_some());
            }
            (_, outcome) if outcome.is_unknown() && !is_seen => {
                spare += u64::from(!keys_changed(operation).is_empty());
            }
            _ => {}
        }
        // A write whose response has no revision consumes one that cannot be identified.
        if let Some(answer) = operation.answer() {
            is_unbounded |= answer.point.revision == 0
                && matches!(answer.output, Output::Written { .. } | Output::Number(_));
        }
    }
    (spare, is_unbounded)
}
