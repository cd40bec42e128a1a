//! Checks leases whose keys are in any range, and are overwritten or moved to other leases.
//!
//! A write is *current* for a read unless it began after the read, or an acknowledged write has
//! followed it before the read. The rules are:
//! * A read shows the value and the lease of a current write.
//! * A key is missing only if a current write has deleted it, or has attached it to a lease that
//!   may have ended. So no key is deleted while its lease lives, or by a lease that it has left.
//! * No key is shown after the revocation of its lease was acknowledged.
//! * No key outlives its lease by more than [`LATE_MAX`] in a healthy cluster.
//! * A lease that certainly lives is not reported as missing.
//!
//! Owns: the records of that workload, and these rules.
//! Must never know: which range has a key or a lease.
//! Invariants:
//! * Times are true time in nanoseconds, from one clock for all processes.
//! * Every put of a key has another value, and no lease ID is granted twice.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::check::{Finding, Verdict};

/// Longest time for which a key may outlive its lease without faults. It covers several stalls of
/// the transaction that deletes the key.
pub const LATE_MAX: Duration = Duration::from_secs(20);
/// The share of a TTL that a lease lives at least, however fast the clocks run.
const LIVED_PERCENT_MIN: u64 = 85;

/// The content of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Content {
    pub value: u64,
    /// The ID of its lease; 0 = none.
    pub lease: u64,
}

/// A request, with the data of its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Grants or renews a lease. Without a TTL, only a revocation ends it.
    Extend { lease: u64, ttl: Option<Duration> },
    /// Revokes a lease.
    Revoke(u64),
    /// Puts the same content under some keys, or deletes them.
    Write(Vec<String>, Option<Content>),
    /// Reads all keys of the history, and finds these.
    Read(BTreeMap<String, Content>),
}

/// The outcome of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// It has taken effect.
    Done,
    /// It has no effect, because its lease was not found.
    LeaseNotFound,
    /// It has no effect for another reason.
    Failed,
    /// It may take effect at any time after its request.
    Unknown,
}

/// A request with its times and its outcome.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The time of the request.
    pub call: u64,
    /// The time at which the outcome was known, or the client gave up.
    pub back: u64,
    pub action: Action,
    pub outcome: Outcome,
}

/// The facts about a run that bound the time of an expiry.
#[derive(Clone, Copy, Debug, Default)]
pub struct Conditions {
    /// Whether a clock may stop or jump, so that a TTL may end at any time.
    pub has_erratic_clocks: bool,
    /// The time from which there is no fault, and no lease is granted or renewed.
    pub healthy_from: Option<u64>,
}

/// Judges all operations on some keys and their leases. None of the keys existed before. Returns
/// the number of facts judged.
///
/// # Errors
/// [`Finding`]: the first operation that breaks a rule.
pub fn judge(history: &[Operation], conditions: Conditions) -> Verdict {
    let checker = Checker { history, conditions };
    let written = checker.keys();
    let mut facts = 0;
    for operation in history {
        match (&operation.action, operation.outcome) {
            (Action::Read(found), Outcome::Done) => {
                for key in written.iter().copied().chain(found.keys()).collect::<BTreeSet<_>>() {
                    if let Some(rule) = checker.broken_rule(operation, key, found.get(key)) {
                        return Err(Finding::Violation(format!("{key} {rule}: {operation:?}")));
                    }
                    facts += 1;
                }
            }
            (action, Outcome::LeaseNotFound)
                if !checker.may_have_ended(action.lease(), operation) =>
            {
                let text = format!("a live lease is not found: {operation:?}");
                return Err(Finding::Violation(text));
            }
            _ => {}
        }
    }
    Ok(facts)
}

impl Action {
    /// Returns the lease that it refers to; 0 = none.
    pub fn lease(&self) -> u64 {
        match self {
            Self::Extend { lease, .. } | Self::Revoke(lease) => *lease,
            Self::Write(_, content) => content.map_or(0, |content| content.lease),
            Self::Read(_) => 0,
        }
    }
}

impl Operation {
    /// Whether it shows that its lease is gone, with all its keys.
    pub fn is_completed_revocation(&self) -> bool {
        matches!(self.action, Action::Revoke(_))
            && matches!(self.outcome, Outcome::Done | Outcome::LeaseNotFound)
    }

    fn may_take_effect(&self) -> bool {
        matches!(self.outcome, Outcome::Done | Outcome::Unknown)
    }

    /// Whether it was acknowledged before `later` began.
    fn precedes(&self, later: &Self) -> bool {
        self.outcome == Outcome::Done && self.back <= later.call
    }
}

struct Checker<'h> {
    history: &'h [Operation],
    conditions: Conditions,
}

impl<'h> Checker<'h> {
    fn keys(&self) -> BTreeSet<&'h String> {
        let keys = self.history.iter().filter_map(|operation| match &operation.action {
            Action::Write(keys, _) => Some(keys),
            _ => None,
        });
        keys.flatten().collect()
    }

    /// Returns the rule that `read` breaks by finding this content under `key`, if any.
    fn broken_rule(
        &self,
        read: &Operation,
        key: &String,
        found: Option<&Content>,
    ) -> Option<&'static str> {
        let current = self.current(key, read);
        let Some(found) = found else {
            let may_be_missing = |content: &Option<Content>| {
                content.is_none_or(|content| self.may_have_ended(content.lease, read))
            };
            let rule = "was deleted while its lease lives, or after it left the lease";
            return (!current.iter().any(may_be_missing)).then_some(rule);
        };
        let is_revoked = |it: &Operation| it.is_completed_revocation() && it.back <= read.call;
        if !current.contains(&Some(*found)) {
            Some("has a content that no current write explains")
        } else if self.of_lease(found.lease).any(is_revoked) {
            Some("has survived the revocation of its lease")
        } else {
            let is_late = self.deadline(found.lease).is_some_and(|deadline| deadline < read.call);
            is_late.then_some("has outlived its lease")
        }
    }

    /// Returns the contents that the current writes of `key` have left. `None` is a deletion, or
    /// the state before the first write.
    fn current(&self, key: &String, read: &Operation) -> Vec<Option<Content>> {
        let writes = self.history.iter().filter_map(|write| match &write.action {
            Action::Write(keys, content) if keys.contains(key) => Some((write, *content)),
            _ => None,
        });
        let writes = writes.filter(|(write, _)| write.may_take_effect() && write.call <= read.back);
        let before_read = writes.clone().map(|(write, _)| write).filter(|it| it.precedes(read));
        let Some(last) = before_read.max_by_key(|write| write.call) else {
            return writes.map(|(_, content)| content).chain([None]).collect();
        };
        writes.filter(|(write, _)| !write.precedes(last)).map(|(_, content)| content).collect()
    }

    /// Whether `lease` may have ended before `observer` got its response.
    fn may_have_ended(&self, lease: u64, observer: &Operation) -> bool {
        let revokes = |it: &Operation| {
            matches!(it.action, Action::Revoke(_))
                && it.may_take_effect()
                && it.call <= observer.back
        };
        let keeps_alive = |it: &Operation| match it.action {
            Action::Extend { ttl, .. } if it.outcome == Outcome::Done => ttl.is_none_or(|ttl| {
                let earliest = it.call + nanos(ttl) / 100 * LIVED_PERCENT_MIN;
                !self.conditions.has_erratic_clocks && observer.back < earliest
            }),
            _ => false,
        };
        lease != 0 && (self.of_lease(lease).any(revokes) || !self.of_lease(lease).any(keeps_alive))
    }

    /// Returns the time by which the keys of `lease` must be gone, if there is one.
    fn deadline(&self, lease: u64) -> Option<u64> {
        let ttl = self.of_lease(lease).find_map(|operation| match operation.action {
            Action::Extend { ttl, .. } => ttl,
            _ => None,
        })?;
        Some(self.conditions.healthy_from? + nanos(ttl + LATE_MAX))
    }

    fn of_lease(&self, lease: u64) -> impl Iterator<Item = &'h Operation> {
        self.history.iter().filter(move |operation| operation.action.lease() == lease)
    }
}

fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}
