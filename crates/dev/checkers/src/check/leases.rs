//! Lifetimes: a key ends with its TTL or its lease, neither early nor late.
//!
//! Lifetimes are judged in true time, which no server knows. The time that a grant or renewal
//! promises began at the call at the earliest, and at the answer at the latest; clocks may drift by
//! a known fraction. Before the earliest end the key must exist, unless another operation may have
//! deleted or replaced it. After the latest end, plus a tolerance, it must not. Time for which
//! clients waited for answers about the key does not count: a range without a leader ends nothing,
//! and its clock may stand still.

use std::collections::BTreeMap;

use super::log::keys_changed;
use super::{Checker, Finding, Verdict};
use crate::history::{History, Item, Operation, Outcome, Output, Request};

const MS: u64 = 1_000_000;

/// The tolerances for a run's expiry times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Punctuality {
    /// Maximum drift of a range's clock, in thousandths.
    pub drift_permille: u64,
    /// Longest time that an expired key may still be shown, in milliseconds, besides the time for
    /// which clients waited. It covers a commit, or the election of a leader if the run has faults.
    pub late_ms: u64,
}

impl Default for Punctuality {
    fn default() -> Self {
        Self { drift_permille: 0, late_ms: 1_000 }
    }
}

/// The checker of this module.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lifetimes(pub Punctuality);

/// The earliest and the latest time at which something may end, in nanoseconds.
#[derive(Clone, Copy, Debug)]
struct End {
    earliest: u64,
    latest: u64,
}

/// The recorded operations on one lease.
#[derive(Debug, Default)]
struct Lease {
    /// For each successful grant or renewal: the time of its answer, and the end it promised.
    promised: Vec<(u64, End)>,
    /// Renewals of unknown effect, by the time of their call.
    doubtful: Vec<u64>,
    /// Time of the first attempt to revoke the lease.
    revoked: Option<u64>,
}

impl Checker for Lifetimes {
    fn name(&self) -> &'static str {
        "lifetimes"
    }

    fn check(&self, history: &History) -> Verdict {
        let leases = self.leases(history);
        let mut keys: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
        for operation in history.operations() {
            if !matches!(operation.outcome, Outcome::Failed(_)) {
                for key in keys_changed(operation) {
                    keys.entry(key).or_default().push(operation);
                }
            }
        }
        keys.retain(|_, writes| writes.iter().any(|write| is_mortal(write)));
        let mut judged = 0;
        for operation in history.operations() {
            for (key, seen) in sightings(operation, &keys) {
                let Some(writes) = keys.get(key) else { continue };
                judged += self.judge(seen, operation, writes, &leases, history)?;
            }
        }
        Ok(judged)
    }
}

fn is_mortal(operation: &Operation) -> bool {
    matches!(
        &operation.request,
        Request::Put { ttl_ms: Some(_), .. } | Request::Put { lease: Some(_), .. }
    )
}

/// Returns the keys that a current read covers, each with the entry found. Keys that a scan covers
/// but did not return count as missing.
fn sightings<'h>(
    operation: &'h Operation,
    keys: &BTreeMap<&'h str, Vec<&'h Operation>>,
) -> Vec<(&'h str, Option<&'h Item>)> {
    let Some(answer) = operation.answer() else { return Vec::new() };
    match (&operation.request, &answer.output) {
        (Request::Get { key, level }, Output::Read(item)) if level.is_current() => {
            vec![(key.as_str(), item.as_ref())]
        }
        (Request::Scan { prefix, level }, Output::Scanned { entries, .. })
            if level.is_current() =>
        {
            let covered = keys.keys().filter(|key| key.starts_with(prefix.as_str()));
            let found: BTreeMap<&str, &Item> =
                entries.iter().map(|placed| (placed.key.as_str(), &placed.item)).collect();
            covered.map(|key| (*key, found.get(key).copied())).collect()
        }
        _ => Vec::new(),
    }
}

impl Lifetimes {
    /// Returns the end of a time of `ttl_ms` that `operation` promised.
    fn end(&self, operation: &Operation, ttl_ms: u64) -> End {
        let ttl = ttl_ms * MS;
        let drift = ttl / 1_000 * self.0.drift_permille;
        End { earliest: operation.call + ttl - drift, latest: operation.back + ttl + drift }
    }

    fn leases(&self, history: &History) -> BTreeMap<u64, Lease> {
        let mut leases: BTreeMap<u64, Lease> = BTreeMap::new();
        for operation in history.operations() {
            match (&operation.request, &operation.outcome) {
                (Request::Grant { .. }, Outcome::Done(answer)) => {
                    if let Output::Granted { lease, ttl_ms } = answer.output {
                        let promise = (operation.back, self.end(operation, ttl_ms));
                        leases.entry(lease).or_default().promised.push(promise);
                    }
                }
                (Request::Renew { lease }, Outcome::Done(answer)) => {
                    if let Output::Renewed(ttl_ms @ 1..) = answer.output {
                        let promise = (operation.back, self.end(operation, ttl_ms));
                        leases.entry(*lease).or_default().promised.push(promise);
                    }
                }
                // A renewal that failed may have been committed anyway.
                (Request::Renew { lease }, _) => {
                    leases.entry(*lease).or_default().doubtful.push(operation.call);
                }
                (Request::Revoke { .. }, Outcome::Failed(_)) => {}
                (Request::Revoke { lease }, _) => {
                    let first = &mut leases.entry(*lease).or_default().revoked;
                    *first = Some(first.map_or(operation.call, |at| at.min(operation.call)));
                }
                _ => {}
            }
        }
        leases
    }

    /// Judges what a read saw of a key, if it is clear which write was the key's last. Returns the
    /// number of facts judged.
    fn judge(
        &self,
        seen: Option<&Item>,
        read: &Operation,
        writes: &[&Operation],
        leases: &BTreeMap<u64, Lease>,
        history: &History,
    ) -> Result<usize, Finding> {
        let Some(write) = the_last(writes, read) else { return Ok(0) };
        let Request::Put { key, value, ttl_ms, lease, .. } = &write.request else { return Ok(0) };
        let (end, revoked) = match (ttl_ms, lease.and_then(|lease| leases.get(&lease))) {
            (Some(ttl_ms), _) => (self.end(write, *ttl_ms), None),
            (None, Some(lease)) => match lease_end(lease, read) {
                Some(end) => (end, lease.revoked),
                None => return Ok(0),
            },
            (None, None) => return Ok(0),
        };
        let late = read.call.saturating_sub(end.latest);
        let late_max = self.0.late_ms * MS;
        // The first comparison spares most reads a search of the history.
        let is_late =
            || late > late_max && late > late_max + waited(history, key, write.back, read.call);
        match seen {
            None if read.back < end.earliest && revoked.is_none_or(|at| at >= read.back) => {
                Err(Finding::Violation(format!(
                    "{key} was missing {} ms before its time: {write:?}, {read:?}",
                    (end.earliest - read.back) / MS
                )))
            }
            Some(item) if item.value == *value && is_late() => Err(Finding::Violation(format!(
                "{key} was shown {} ms after its time: {write:?}, {read:?}",
                late / MS
            ))),
            _ => Ok(1),
        }
    }
}

/// Returns the acknowledged write that a read must see unless it has expired: all other writes
/// ended before it, and none was in progress or unknown when the read was answered.
fn the_last<'h>(writes: &[&'h Operation], read: &Operation) -> Option<&'h Operation> {
    let begun = || writes.iter().filter(|write| write.call < read.back);
    let last = begun().max_by_key(|write| write.call)?;
    let is_clear = begun().all(|write| {
        std::ptr::eq(*write, *last) || (write.back < last.call && write.answer().is_some())
    });
    let is_written = matches!(last.answer()?.output, Output::Written { .. });
    (is_clear && is_written && last.back < read.call).then_some(last)
}

/// Returns the time for which clients waited for answers about `key` between two moments, in
/// nanoseconds.
fn waited(history: &History, key: &str, from: u64, to: u64) -> u64 {
    let about = history.operations().filter(|operation| operation.request.key() == Some(key));
    let between = about.filter(|operation| operation.call >= from && operation.back <= to);
    between.map(|operation| operation.back - operation.call).sum()
}

/// Returns the end of a lease as promised when `read` took place; `None` if that is not known.
fn lease_end(lease: &Lease, read: &Operation) -> Option<End> {
    let earliest = lease.promised.iter().filter(|(back, _)| *back < read.call);
    let earliest = earliest.map(|(_, end)| end.earliest).max()?;
    let latest = lease.promised.iter().map(|(_, end)| end.latest).max()?;
    let is_open = lease.doubtful.iter().any(|call| *call < read.back);
    let latest = if is_open { u64::MAX / 2 } else { latest };
    Some(End { earliest, latest })
}
