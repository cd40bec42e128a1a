//! Checks strict serializability: one order of whole transactions must explain every response, and
//! respect real time.
//!
//! That is linearizability of a single object, the map of all keys, so [`wgl`] searches for the
//! order. A pass is a proof for the history, and a search that gives up is a failure. Histories on
//! disjoint keys can be judged separately, which keeps the search small.
//!
//! Reads show versions and revisions, so a value that was written twice hides nothing. A key with a
//! TTL or a lease may disappear once, at any place in the order. Other checkers judge the time.
//!
//! A compare of an interval must see exactly the keys that exist at its place in the order, which
//! rules out phantoms. The values of these keys must be unique, because they identify a write whose
//! revision is unknown.
//!
//! Source: Herlihy and Wing, "Linearizability" (1990), sections 3.1 and 3.3.

use std::collections::BTreeMap;

use super::{Condition, Lifetime, Operation, Outcome, Row, Step, StepResult};
use crate::check::wgl::{self, Bound, Found, Model, Span};
use crate::check::{Finding, Verdict};

/// Judges all operations on some keys, none of which existed before. Returns the number of
/// responses.
///
/// # Errors
/// [`Finding`]: the first response that no order explains, or the search is too large.
pub fn judge(history: &[Operation]) -> Verdict {
    let mut responses: Vec<&Operation> = history.iter().filter(|one| has_response(one)).collect();
    match search(history, u64::MAX) {
        Found::Linearizable => Ok(responses.len()),
        Found::Undecided => {
            Err(Finding::Undecided(format!("too many orders of {} transactions", history.len())))
        }
        Found::Illegal => {
            responses.sort_by_key(|one| one.back);
            let legal =
                responses.partition_point(|one| search(history, one.back) != Found::Illegal);
            let back = responses.get(legal).map(|one| one.back);
            responses.retain(|one| Some(one.back) == back);
            Err(Finding::Violation(format!("no serial order explains {responses:?}")))
        }
    }
}

fn has_response(operation: &Operation) -> bool {
    matches!(operation.outcome, Outcome::Done(..) | Outcome::NotANumber)
}

/// Searches for an order of the history as it was known at the time `now`.
fn search(history: &[Operation], now: u64) -> Found {
    let mut spans = Vec::new();
    for (index, operation) in history.iter().enumerate() {
        let Operation { call, back, ref transaction, ref outcome } = *operation;
        if call > now || matches!(outcome, Outcome::Failed(_)) {
            continue;
        }
        let back = (has_response(operation) && back <= now).then_some(back);
        spans.push(Span { call, back, operation: Event::Run(index) });
        for step in transaction.steps() {
            if let Step::Put(key, _, lifetime) = step
                && *lifetime != Lifetime::Unlimited
            {
                spans.push(Span { call, back: None, operation: Event::Expire(index, key) });
            }
        }
    }
    wgl::search(&Store { history, now }, &spans, Bound::default())
}

/// An element of the serial order. The number is the index of an operation.
enum Event<'h> {
    Run(usize),
    /// A key that the operation has written expires.
    Expire(usize, &'h str),
}

/// The state of one key in the model.
#[derive(Clone, Default, PartialEq, Eq, Hash)]
struct Cell {
    value: String,
    version: u64,
    /// `None` if its writer got no response.
    revision: Option<u64>,
    /// The operation that gave it a TTL or a lease.
    limited_by: Option<usize>,
}

type Cells<'h> = BTreeMap<&'h str, Cell>;

/// A store that runs one transaction at a time.
struct Store<'h> {
    history: &'h [Operation],
    /// Responses after this time are not known yet.
    now: u64,
}

/// The reason why a branch does not run to its end.
#[derive(PartialEq)]
enum Stop {
    NotANumber,
    /// The response has another result.
    Mismatch,
}

impl<'h> Model for Store<'h> {
    type State = Cells<'h>;
    type Operation = Event<'h>;

    fn initial(&self) -> Cells<'h> {
        Cells::new()
    }

    fn step(&self, cells: &Cells<'h>, event: &Event<'h>) -> Option<Cells<'h>> {
        match *event {
            Event::Run(index) => self.run(cells, index),
            Event::Expire(index, key) => (cells.get(key)?.limited_by == Some(index)).then(|| {
                let mut cells = cells.clone();
                cells.remove(key);
                cells
            }),
        }
    }

    fn is_read(&self, event: &Event<'h>) -> bool {
        let Event::Run(index) = *event else { return false };
        let Operation { transaction, outcome, .. } = &self.history[index];
        match outcome {
            Outcome::Done(holds, _) => transaction.branch(*holds).iter().all(Step::is_read),
            outcome => *outcome == Outcome::NotANumber,
        }
    }
}

impl<'h> Store<'h> {
    fn run(&self, before: &Cells<'h>, index: usize) -> Option<Cells<'h>> {
        let Operation { transaction, outcome, back, .. } = &self.history[index];
        let outcome = Some(outcome).filter(|_| *back <= self.now);
        let holds = transaction.compares.iter().all(|(key, is)| meets(before, key, is));
        let steps = transaction.branch(holds);
        let results = match outcome {
            Some(Outcome::Done(held, all)) if (*held, all.len()) == (holds, steps.len()) => {
                &all[..]
            }
            Some(Outcome::Done(..)) => return None,
            _ => &[],
        };
        let mut cells = before.clone();
        let end = steps.iter().enumerate().try_for_each(|(at, step)| {
            apply(&mut cells, index, step, &steps[at + 1..], results.get(at))
        });
        match outcome {
            Some(Outcome::NotANumber) => (end == Err(Stop::NotANumber)).then(|| before.clone()),
            _ => end.ok().map(|()| cells),
        }
    }
}

fn meets(cells: &Cells<'_>, key: &str, condition: &Condition) -> bool {
    let cell = cells.get(key);
    match condition {
        Condition::Exists(exists) => cell.is_some() == *exists,
        Condition::Value(value) => cell.is_some_and(|cell| cell.value == *value),
        Condition::VersionBelow(bound) => cell.map_or(0, |cell| cell.version) < *bound,
        Condition::Rows(rows) => {
            let found = cells.iter().filter(|(name, _)| name.starts_with(key));
            found.clone().count() == rows.len() && rows.iter().zip(found).all(is_equal)
        }
    }
}

/// Runs a step of the operation `index`, and compares it with its result if that is known. The
/// steps `later` follow it.
fn apply<'h>(
    cells: &mut Cells<'h>,
    index: usize,
    step: &'h Step,
    later: &[Step],
    result: Option<&StepResult>,
) -> Result<(), Stop> {
    let revision = match result {
        Some(StepResult::Written(revision) | StepResult::Sum(_, revision)) => Some(*revision),
        _ => None,
    };
    let is = |expected: StepResult| result == Some(&expected);
    let fits = match step {
        Step::Get(key) => shows(result, cells.get_key_value(&**key).into_iter(), 1),
        Step::GetRange(start, end, limit) => shows(result, cells.range(&**start..&**end), *limit),
        Step::Put(key, value, lifetime) => {
            let cell = write(cells, key, value.clone(), revision)?;
            cell.limited_by = (*lifetime != Lifetime::Unlimited).then_some(index);
            matches!(result, Some(StepResult::Written(_)))
        }
        Step::Increment(key, delta) => {
            let number = cells.get(&**key).map_or(Some(0), |cell| cell.value.parse::<i64>().ok());
            let sum = number.and_then(|it| it.checked_add(*delta)).ok_or(Stop::NotANumber)?;
            write(cells, key, sum.to_string(), revision)?;
            is(StepResult::Sum(sum, revision.unwrap_or(0)))
        }
        Step::Delete(key) => is(StepResult::Deleted(cells.remove(&**key).is_some().into())),
        Step::DeleteRange(start, end) => {
            let before = cells.len();
            let is_put =
                |key| later.iter().any(|it| matches!(it, Step::Put(put, ..) if put == key));
            cells.retain(|key, _| !(&**start..&**end).contains(key) || is_put(*key));
            is(StepResult::Deleted((before - cells.len()) as u64))
        }
    };
    if fits || result.is_none() { Ok(()) } else { Err(Stop::Mismatch) }
}

/// Writes the next version of a key, whose revision must be above that of the previous one.
fn write<'c, 'h>(
    cells: &'c mut Cells<'h>,
    key: &'h str,
    value: String,
    revision: Option<u64>,
) -> Result<&'c mut Cell, Stop> {
    let cell = cells.entry(key).or_default();
    if revision.is_some_and(|revision| revision <= cell.revision.unwrap_or(0)) {
        return Err(Stop::Mismatch);
    }
    *cell = Cell { value, version: cell.version + 1, revision, limited_by: cell.limited_by };
    Ok(cell)
}

/// Whether `result` has exactly the first `limit` of `cells`.
fn shows<'c, 'h: 'c>(
    result: Option<&StepResult>,
    cells: impl Iterator<Item = (&'c &'h str, &'c Cell)> + Clone,
    limit: u32,
) -> bool {
    let Some(StepResult::Rows(rows, more)) = result else { return false };
    let (count, limit) = (cells.clone().count(), limit as usize);
    (rows.len(), *more) == (count.min(limit), count > limit) && rows.iter().zip(cells).all(is_equal)
}

fn is_equal((row, (key, cell)): (&Row, (&&str, &Cell))) -> bool {
    (&*row.key, &row.value, row.version) == (*key, &cell.value, cell.version)
        && cell.revision.is_none_or(|revision| revision == row.revision)
}
