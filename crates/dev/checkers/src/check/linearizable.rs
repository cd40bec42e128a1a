//! Checks linearizability from values and times alone, without trusting revisions.
//!
//! This module translates a history into reads and writes of a plain map, and `wgl` (the algorithm
//! of Wing, Gong and Lowe) searches for a valid order of them. The history is first divided into
//! *parts* that share no key: keys that occur together in a transaction form one part, and every
//! other key is a part by itself. A history is linearizable if each part is.
//!
//! The expiry of a key by its TTL or lease is modelled as an operation of unknown outcome. The
//! lifetimes checker decides whether it happened on time.

use std::collections::BTreeMap;

use super::wgl::{Bound, Found, Model, Span, search};
use super::{Checker, Finding, Verdict};
use crate::history::{
    Compare, History, Operation, Outcome, Output, Request, Step, StepOutput, When,
};

/// Searches for a linearization of each independent part of a history.
#[derive(Clone, Copy, Debug)]
pub struct Linearizability {
    /// The budget of each search.
    pub bound: Bound,
    /// Longer parts are truncated to their first operations. This checker only takes samples; the
    /// witness checker covers every operation.
    pub operations_max: usize,
    /// Parts are also truncated before they contain more operations of unknown outcome. If only
    /// sums are observed, each such operation doubles the number of possible orders.
    pub unknown_max: usize,
}

impl Default for Linearizability {
    fn default() -> Self {
        Self { bound: Bound::default(), operations_max: 1_000, unknown_max: 8 }
    }
}

impl Checker for Linearizability {
    fn name(&self) -> &'static str {
        "linearizable"
    }

    fn check(&self, history: &History) -> Verdict {
        let mut judged = 0;
        for (keys, mut spans) in parts(history) {
            shorten(&mut spans, self.operations_max, self.unknown_max);
            judged += spans.len();
            match search(&Store { keys: keys.len() }, &spans, self.bound) {
                Found::Linearizable => {}
                Found::Illegal => {
                    let text = format!("no order explains what was seen of {keys:?}");
                    return Err(Finding::Violation(text));
                }
                Found::Undecided => {
                    let text = format!("too many orders of {} on {keys:?}", spans.len());
                    return Err(Finding::Undecided(text));
                }
            }
        }
        Ok(judged)
    }
}

/// A value. Numbers are kept apart from text so that increments can be computed.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
enum Value {
    Number(i64),
    Text(String),
}

impl From<&str> for Value {
    fn from(text: &str) -> Self {
        text.parse().map_or_else(|_| Self::Text(text.to_owned()), Self::Number)
    }
}

/// One observation or change. Keys are numbered from 0.
#[derive(Clone, Debug)]
enum Action {
    Saw(usize, Option<Value>),
    Holds(usize, Condition),
    Fails(Vec<(usize, Condition)>),
    Put(usize, Value),
    Delete(usize),
    Add(usize, i64),
    /// The key expires while it holds this value.
    Expire(usize, Value),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Condition {
    Absent,
    Is(Value),
}

impl Condition {
    fn holds(&self, value: Option<&Value>) -> bool {
        match self {
            Self::Absent => value.is_none(),
            Self::Is(expected) => value == Some(expected),
        }
    }
}

/// The sequential model: keys with their values. One operation is a list of actions that take
/// effect atomically.
struct Store {
    keys: usize,
}

impl Model for Store {
    type State = Vec<Option<Value>>;
    type Operation = Vec<Action>;

    fn initial(&self) -> Self::State {
        vec![None; self.keys]
    }

    fn step(&self, state: &Self::State, operation: &Self::Operation) -> Option<Self::State> {
        let mut state = state.clone();
        for act in operation {
            match act {
                Action::Saw(key, value) if state[*key] != *value => return None,
                Action::Holds(key, condition) if !condition.holds(state[*key].as_ref()) => {
                    return None;
                }
                Action::Fails(all) if all.iter().all(|(key, c)| c.holds(state[*key].as_ref())) => {
                    return None;
                }
                Action::Saw(..) | Action::Holds(..) | Action::Fails(_) => {}
                Action::Put(key, value) => state[*key] = Some(value.clone()),
                Action::Delete(key) => state[*key] = None,
                Action::Add(key, delta) => match &state[*key] {
                    None => state[*key] = Some(Value::Number(*delta)),
                    Some(Value::Number(n)) => {
                        state[*key] = Some(Value::Number(n.checked_add(*delta)?));
                    }
                    Some(Value::Text(_)) => return None,
                },
                Action::Expire(key, value) if state[*key].as_ref() == Some(value) => {
                    state[*key] = None
                }
                Action::Expire(..) => return None,
            }
        }
        Some(state)
    }

    fn is_read(&self, operation: &Self::Operation) -> bool {
        operation
            .iter()
            .all(|act| matches!(act, Action::Saw(..) | Action::Holds(..) | Action::Fails(_)))
    }
}

/// The keys of an independent part of a history, and the operations on them.
type Part = (Vec<String>, Vec<Span<Vec<Action>>>);

/// Returns the keys that an operation names.
fn keys_of(operation: &Operation) -> Vec<&str> {
    match &operation.request {
        Request::Txn { compares, then, otherwise } => {
            let steps = then.iter().chain(otherwise).map(Step::key);
            compares.iter().map(|c| c.key.as_str()).chain(steps).collect()
        }
        request => request.key().into_iter().collect(),
    }
}

/// Splits a history into parts that share no key.
fn parts(history: &History) -> Vec<Part> {
    let mut groups = Groups::default();
    for operation in history.operations() {
        groups.join(&keys_of(operation));
    }
    let mut parts: BTreeMap<usize, Part> = BTreeMap::new();
    for operation in history.operations() {
        let Some(group) = keys_of(operation).first().map(|key| groups.of(key)) else { continue };
        let (keys, spans) = parts.entry(group).or_default();
        translate(operation, keys, spans);
    }
    parts.into_values().collect()
}

/// Keys that must be judged together, as a union-find structure.
#[derive(Default)]
struct Groups<'h> {
    index: BTreeMap<&'h str, usize>,
    parent: Vec<usize>,
}

impl<'h> Groups<'h> {
    fn root(&self, mut at: usize) -> usize {
        while self.parent[at] != at {
            at = self.parent[at];
        }
        at
    }

    fn of(&self, key: &str) -> usize {
        self.index.get(key).map_or(0, |at| self.root(*at))
    }

    fn join(&mut self, keys: &[&'h str]) {
        let mut first = None;
        for key in keys.iter().copied() {
            let next = self.parent.len();
            let at = *self.index.entry(key).or_insert(next);
            if at == next {
                self.parent.push(next);
            }
            let root = self.root(at);
            let first = *first.get_or_insert(root);
            self.parent[root] = self.root(first);
        }
    }
}

/// Returns the number of `key` in `keys`, adding it if necessary.
fn number(keys: &mut Vec<String>, key: &str) -> usize {
    keys.iter().position(|known| known == key).unwrap_or_else(|| {
        keys.push(key.to_owned());
        keys.len() - 1
    })
}

/// Adds the actions of `operation` to `spans`, ignoring revisions.
fn translate(operation: &Operation, keys: &mut Vec<String>, spans: &mut Vec<Span<Vec<Action>>>) {
    let mut add = |back, actions: Vec<Action>| {
        if !actions.is_empty() {
            spans.push(Span { call: operation.call, back, operation: actions });
        }
    };
    match &operation.outcome {
        Outcome::Failed(_) => {}
        Outcome::Done(answer) => {
            let is_old =
                matches!(&operation.request, Request::Get { level, .. } if !level.is_current());
            if !is_old {
                add(Some(operation.back), actions_of_response(operation, &answer.output, keys));
            }
        }
        Outcome::Unknown(_) if operation.request.is_read() => {}
        Outcome::Unknown(_) => {
            let mut alternatives = possible_actions(&operation.request, keys);
            if alternatives.len() > 1 {
                // At most one alternative may happen: each requires that a marker key is absent,
                // and sets it.
                let mark = number(keys, &format!("\0{}/{}", operation.process, operation.call));
                let once =
                    [Action::Holds(mark, Condition::Absent), Action::Put(mark, Value::Number(1))];
                alternatives.iter_mut().for_each(|alternative| alternative.extend(once.clone()));
            }
            alternatives.into_iter().for_each(|actions| add(None, actions));
        }
    }
    if let (Request::Put { key, value, ttl_ms, lease, .. }, true) =
        (&operation.request, !matches!(operation.outcome, Outcome::Failed(_)))
        && (ttl_ms.is_some() || lease.is_some())
    {
        let key = number(keys, key);
        let end = vec![Action::Expire(key, value.as_str().into())];
        spans.push(Span { call: operation.call, back: None, operation: end });
    }
}

/// Keeps the operations that were sent first. The outcome of one that was still in flight at the
/// truncation point counts as unknown.
fn shorten(spans: &mut Vec<Span<Vec<Action>>>, operations_max: usize, unknown_max: usize) {
    spans.sort_by_key(|span| span.call);
    let is_open = |span: &&Span<Vec<Action>>| {
        span.back.is_none() && !matches!(span.operation.as_slice(), [Action::Expire(..)])
    };
    let one_too_many = spans.iter().filter(is_open).nth(unknown_max).map(|span| span.call);
    let by_count = spans.get(operations_max).map(|span| span.call);
    let Some(end) = one_too_many.into_iter().chain(by_count).min() else { return };
    spans.retain(|span| span.call < end);
    for span in spans {
        span.back = span.back.filter(|back| *back < end);
    }
}

fn condition(when: &When) -> Option<Condition> {
    match when {
        When::Absent => Some(Condition::Absent),
        When::Value(value) => Some(Condition::Is(value.as_str().into())),
        // The witness checker covers conditions on revisions.
        When::Revision(_) => None,
    }
}

/// Returns what an operation that got a response wrote and read.
fn actions_of_response(
    operation: &Operation,
    output: &Output,
    keys: &mut Vec<String>,
) -> Vec<Action> {
    let value = |text: &String| Value::from(text.as_str());
    match (&operation.request, output) {
        (Request::Get { key, .. }, Output::Read(item))
        | (Request::Put { key, .. } | Request::Delete { key, .. }, Output::Refused(item)) => {
            vec![Action::Saw(number(keys, key), item.as_ref().map(|item| value(&item.value)))]
        }
        (Request::Put { key, value: new, when, .. }, Output::Written { .. }) => {
            let key = number(keys, key);
            let held = when.as_ref().and_then(condition).map(|c| Action::Holds(key, c));
            held.into_iter().chain([Action::Put(key, value(new))]).collect()
        }
        (Request::Delete { key, .. }, Output::Deleted(0)) => {
            vec![Action::Saw(number(keys, key), None)]
        }
        (Request::Delete { key, when }, Output::Deleted(_)) => {
            let key = number(keys, key);
            let held = when.as_ref().and_then(condition).map(|c| Action::Holds(key, c));
            held.into_iter().chain([Action::Delete(key)]).collect()
        }
        (Request::Increment { key, delta }, Output::Number(sum)) => {
            let key = number(keys, key);
            vec![Action::Add(key, *delta), Action::Saw(key, Some(Value::Number(*sum)))]
        }
        (Request::Txn { compares, .. }, Output::Txn { succeeded, .. }) => {
            let (steps, results) = operation.steps().unwrap_or_default();
            let mut actions = branch(compares, *succeeded, keys);
            for (step, output) in steps.iter().zip(results) {
                actions.extend(actions_of_step(step, Some(output), keys));
            }
            actions
        }
        _ => Vec::new(),
    }
}

/// Returns the conditions under which a transaction takes the branch it took.
fn branch(compares: &[Compare], succeeded: bool, keys: &mut Vec<String>) -> Vec<Action> {
    let known = compares.iter().filter_map(|c| Some((number(keys, &c.key), condition(&c.when)?)));
    let known: Vec<(usize, Condition)> = known.collect();
    if succeeded {
        known.into_iter().map(|(key, condition)| Action::Holds(key, condition)).collect()
    } else if known.len() == compares.len() {
        vec![Action::Fails(known)]
    } else {
        Vec::new()
    }
}

fn actions_of_step(
    step: &Step,
    output: Option<&StepOutput>,
    keys: &mut Vec<String>,
) -> Vec<Action> {
    let key = number(keys, step.key());
    match (step, output) {
        (Step::Get(_), Some(StepOutput::Read(item))) => {
            vec![Action::Saw(key, item.as_ref().map(|item| item.value.as_str().into()))]
        }
        (Step::Get(_), _) => Vec::new(),
        (Step::Put(_, value), _) => vec![Action::Put(key, value.as_str().into())],
        (Step::Delete(_), _) => vec![Action::Delete(key)],
        (Step::Increment(_, delta), Some(StepOutput::Number(sum))) => {
            vec![Action::Add(key, *delta), Action::Saw(key, Some(Value::Number(*sum)))]
        }
        (Step::Increment(_, delta), _) => vec![Action::Add(key, *delta)],
    }
}

/// Returns what an operation of unknown outcome may have done: one alternative, or up to two for a
/// transaction.
fn possible_actions(request: &Request, keys: &mut Vec<String>) -> Vec<Vec<Action>> {
    match request {
        Request::Put { key, value, when, .. } => {
            let key = number(keys, key);
            let held = when.as_ref().and_then(condition).map(|c| Action::Holds(key, c));
            vec![held.into_iter().chain([Action::Put(key, value.as_str().into())]).collect()]
        }
        Request::Delete { key, when } => {
            let key = number(keys, key);
            let held = when.as_ref().and_then(condition).map(|c| Action::Holds(key, c));
            vec![held.into_iter().chain([Action::Delete(key)]).collect()]
        }
        Request::Increment { key, delta } => vec![vec![Action::Add(number(keys, key), *delta)]],
        Request::Txn { compares, then, otherwise } => {
            let sides = [(true, then), (false, otherwise)];
            let mut alternatives = Vec::new();
            for (succeeded, steps) in sides {
                if steps.iter().any(|step| !matches!(step, Step::Get(_))) {
                    let mut actions = branch(compares, succeeded, keys);
                    actions.extend(steps.iter().flat_map(|step| actions_of_step(step, None, keys)));
                    alternatives.push(actions);
                }
            }
            alternatives
        }
        _ => Vec::new(),
    }
}
