//! Checks that a key with a TTL or a lease expires neither early nor late.
//!
//! Expiry is checked in *true time*: the test's own clock, which no server can read. A TTL starts
//! somewhere between the request that sets or renews it (`call`) and the response (`back`), and
//! clocks may drift by a known fraction. That gives an earliest and a latest expiry.
//!
//! Before the earliest expiry the key must exist, unless another operation may have deleted or
//! replaced it. After the latest expiry, plus a tolerance, it must not exist. Time that clients
//! spent waiting for responses about the key does not count, because a range without a leader
//! expires nothing, and its clock may stand still.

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

/// Checks expiry times within the given tolerances.
#[derive(Clone, Copy, Debug, Default)]
pub struct Lifetimes(pub Punctuality);

/// The earliest and the latest time at which a key or lease may expire, in nanoseconds.
#[derive(Clone, Copy, Debug)]
struct Expiry {
    earliest: u64,
    latest: u64,
}

/// The recorded operations on one lease.
#[derive(Debug, Default)]
struct Lease {
    /// For each successful grant or renewal: the time of its response, and the promised expiry.
    promised: Vec<(u64, Expiry)>,
    /// The request times of renewals whose effect is unknown.
    unknown_renewals: Vec<u64>,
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
        keys.retain(|_, writes| writes.iter().any(|write| may_expire(write)));
        let mut judged = 0;
        for operation in history.operations() {
            for (key, seen) in observations(operation, &keys) {
                let Some(writes) = keys.get(key) else { continue };
                judged += self.judge(seen, operation, writes, &leases, history)?;
            }
        }
        Ok(judged)
    }
}

fn may_expire(operation: &Operation) -> bool {
    matches!(
        &operation.request,
        Request::Put { ttl_ms: Some(_), .. } | Request::Put { lease: Some(_), .. }
    )
}

/// Returns the keys that a linearizable or lease read covers, each with the entry found. Keys that
/// a scan covers but did not return count as missing.
fn observations<'h>(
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
    /// Returns the bounds of the expiry if `operation` has set a TTL of `ttl_ms`.
    fn end(&self, operation: &Operation, ttl_ms: u64) -> Expiry {
        let ttl = ttl_ms * MS;
        let drift = ttl / 1_000 * self.0.drift_permille;
        Expiry { earliest: operation.call + ttl - drift, latest: operation.back + ttl + drift }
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
                    leases.entry(*lease).or_default().unknown_renewals.push(operation.call);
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
        let Some(write) = last_write(writes, read) else { return Ok(0) };
        let Request::Put { key, value, ttl_ms, lease, .. } = &write.request else { return Ok(0) };
        let (end, revoked) = match (ttl_ms, lease.and_then(|lease| leases.get(&lease))) {
            (Some(ttl_ms), _) => (self.end(write, *ttl_ms), None),
            (None, Some(lease)) => match lease_expiry(lease, read) {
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
/// finished before it, and none was in flight or of unknown outcome when the read returned.
fn last_write<'h>(writes: &[&'h Operation], read: &Operation) -> Option<&'h Operation> {
    let begun = || writes.iter().filter(|write| write.call < read.back);
    let last = begun().max_by_key(|write| write.call)?;
    let is_clear = begun().all(|write| {
        std::ptr::eq(*write, *last) || (write.back < last.call && write.answer().is_some())
    });
    let is_written = matches!(last.answer()?.output, Output::Written { .. });
    (is_clear && is_written && last.back < read.call).then_some(last)
}

/// Returns the time for which clients waited for responses about `key` between two moments, in
/// nanoseconds.
fn waited(history: &History, key: &str, from: u64, to: u64) -> u64 {
    let about = history.operations().filter(|operation| operation.request.key() == Some(key));
    let between = about.filter(|operation| operation.call >= from && operation.back <= to);
    between.map(|operation| operation.back - operation.call).sum()
}

/// Returns the expiry of a lease as promised at the time of `read`; `None` if it is unknown.
fn lease_expiry(lease: &Lease, read: &Operation) -> Option<Expiry> {
    let earliest = lease.promised.iter().filter(|(back, _)| *back < read.call);
    let earliest = earliest.map(|(_, end)| end.earliest).max()?;
    let latest = lease.promised.iter().map(|(_, end)| end.latest).max()?;
    let is_open = lease.unknown_renewals.iter().any(|call| *call < read.back);
    let latest = if is_open { u64::MAX / 2 } else { latest };
    Some(Expiry { earliest, latest })
}
