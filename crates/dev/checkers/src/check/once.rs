//! Checks that increments are applied exactly once, even if the client retries them.
//!
//! The checker covers keys that are only ever incremented, and by positive numbers. Every value
//! that a linearizable read, a lease read or an increment returns has two bounds. It is at least
//! the sum of the increments acknowledged before its request, and at most the sum of all increments
//! sent before its response. So an increment that ran twice is detected as soon as the others are
//! known, and a dropped one at the next read.

use std::collections::{BTreeMap, BTreeSet};

use super::{Checker, Finding, Verdict};
use crate::history::{History, Operation, Outcome, Output, Request, Step};

/// Checks that each counter is the sum of its increments.
#[derive(Clone, Copy, Debug, Default)]
pub struct ExactlyOnce;

#[derive(Default)]
struct Counter<'h> {
    added: Vec<&'h Operation>,
    /// Observed values: request time, response time, the number, and whether an increment returned
    /// it.
    seen: Vec<(u64, u64, i64, bool)>,
}

/// Running sums of deltas, as (time, sum) pairs.
struct Sums(Vec<(u64, i64)>);

impl Sums {
    fn new(mut added: Vec<(u64, i64)>) -> Self {
        added.sort_unstable();
        let mut sum = 0;
        for (_, delta) in &mut added {
            sum += *delta;
            *delta = sum;
        }
        Self(added)
    }

    /// Returns the sum of all deltas before `moment`.
    fn before(&self, moment: u64) -> i64 {
        let count = self.0.partition_point(|(at, _)| *at < moment);
        count.checked_sub(1).map_or(0, |last| self.0[last].1)
    }
}

impl Checker for ExactlyOnce {
    fn name(&self) -> &'static str {
        "once"
    }

    fn check(&self, history: &History) -> Verdict {
        let mut judged = 0;
        for (key, counter) in counters(history) {
            judged += judge(key, &counter)?;
        }
        Ok(judged)
    }
}

/// Returns the keys that are incremented and never changed otherwise.
fn counters(history: &History) -> BTreeMap<&str, Counter<'_>> {
    let mut counters: BTreeMap<&str, Counter<'_>> = BTreeMap::new();
    let mut others: BTreeSet<&str> = BTreeSet::new();
    for operation in history.operations() {
        match &operation.request {
            Request::Increment { key, delta } if *delta > 0 => {
                counters.entry(key).or_default().added.push(operation);
            }
            Request::Get { .. } | Request::Scan { .. } => {}
            Request::Txn { then, otherwise, .. } => {
                let steps = then.iter().chain(otherwise);
                let changing = steps.filter(|step| !matches!(step, Step::Get(_)));
                others.extend(changing.map(Step::key));
            }
            request => others.extend(request.key()),
        }
    }
    counters.retain(|key, _| !others.contains(key));
    for operation in history.operations() {
        let Some(answer) = operation.answer() else { continue };
        let number = match (&operation.request, &answer.output) {
            (Request::Get { level, .. }, Output::Read(item)) if level.is_current() => {
                Some((item.as_ref().map_or(Ok(0), |item| item.value.parse()).ok(), false))
            }
            (Request::Increment { .. }, Output::Number(sum)) => Some((Some(*sum), true)),
            _ => None,
        };
        let key = operation.request.key().unwrap_or_default();
        if let (Some((number, is_sum)), Some(counter)) = (number, counters.get_mut(key)) {
            // A value that is not a number is outside every bound.
            let number = number.unwrap_or(i64::MIN);
            counter.seen.push((operation.call, operation.back, number, is_sum));
        }
    }
    counters
}

fn delta(operation: &Operation) -> i64 {
    match &operation.request {
        Request::Increment { delta, .. } => *delta,
        _ => 0,
    }
}

fn judge(key: &str, counter: &Counter<'_>) -> Result<usize, Finding> {
    let happened = counter.added.iter().filter(|o| matches!(o.outcome, Outcome::Done(_)));
    let low = Sums::new(happened.map(|o| (o.back, delta(o))).collect());
    let possible = counter.added.iter().filter(|o| !matches!(o.outcome, Outcome::Failed(_)));
    let high = Sums::new(possible.map(|o| (o.call, delta(o))).collect());
    let mut sums = BTreeSet::new();
    for (call, back, number, is_sum) in &counter.seen {
        let low = low.before(*call);
        let high = high.before(*back);
        if *number < low || *number > high {
            return Err(Finding::Violation(format!(
                "{key} was {number} between {call} and {back}; increments say {low} to {high}"
            )));
        }
        if *is_sum && !sums.insert(number) {
            let text = format!("two increments of {key} both answered {number}");
            return Err(Finding::Violation(text));
        }
    }
    Ok(counter.seen.len())
}
