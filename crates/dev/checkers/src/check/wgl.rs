//! The linearizability search of Wing and Gong, with Lowe's memoisation. It looks for an order of
//! operations that fits both real time and a sequential model.
//!
//! The calls (requests) and returns (responses) of all operations form a list in the order of time.
//! An operation may be linearized next if no return precedes its call. The search then *lifts* it,
//! that is, removes its call and its return from the list, and continues with the rest. At a dead
//! end it backtracks. Naive enumeration is factorial; these rules keep the search small:
//!
//! * A read that fits the state is lifted immediately: it changes nothing, so no order is lost.
//!   This makes reads cheap that overlap hundreds of writes, as those of a paused node do.
//! * Operations of unknown outcome have no return: they may be lifted at any point after their
//!   call, or never. They are tried last, and the search succeeds when all others have been lifted.
//! * Dead ends are cached. A later point is a dead end too if it has the same state and the same
//!   lifted operations of known outcome, and has lifted at least the same ones of unknown outcome.
//!
//! The search is bounded in steps and in memory, and reports when it gives up.

use std::collections::HashMap;
use std::hash::Hash;

/// A sequential store.
pub trait Model {
    /// The store's contents.
    type State: Clone + Eq + Hash;
    /// A request together with its response.
    type Operation;

    /// Returns the state before the first operation.
    fn initial(&self) -> Self::State;

    /// Returns the state after `operation`; `None` if the store would have responded differently.
    fn step(&self, state: &Self::State, operation: &Self::Operation) -> Option<Self::State>;

    /// Returns whether `operation` changes no state at all, whatever it is.
    fn is_read(&self, operation: &Self::Operation) -> bool;
}

/// An operation with its times.
#[derive(Clone, Debug)]
pub struct Span<O> {
    /// Time of the call.
    pub call: u64,
    /// Time of the response; `None` if the outcome is unknown.
    pub back: Option<u64>,
    pub operation: O,
}

/// The budget of a search.
#[derive(Clone, Copy, Debug)]
pub struct Bound {
    /// Maximum number of steps along the list.
    pub steps_max: u64,
    /// Maximum number of points remembered.
    pub remembered_max: usize,
}

impl Default for Bound {
    fn default() -> Self {
        Self { steps_max: 20_000_000, remembered_max: 500_000 }
    }
}

/// The result of a search.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Found {
    /// A valid order exists.
    Linearizable,
    /// No valid order exists.
    Illegal,
    /// The budget ran out before the search could decide.
    Undecided,
}

const NONE: usize = usize::MAX;

/// One event of the list, linked to its neighbours.
struct Node {
    previous: usize,
    next: usize,
    /// Index of the operation.
    operation: usize,
    /// For a call, the node of its return, or `NONE` if it has none; for a return always `NONE`.
    back: usize,
    is_call: bool,
}

/// The list of calls and returns; node 0 is its head.
struct Events {
    nodes: Vec<Node>,
}

impl Events {
    /// Builds the list. At equal times calls come first, so that operations that touch count as
    /// overlapping.
    fn of<O>(spans: &[Span<O>]) -> Self {
        let mut order: Vec<(u64, bool, usize)> = Vec::with_capacity(spans.len() * 2);
        for (index, span) in spans.iter().enumerate() {
            order.push((span.call, false, index));
            order.extend(span.back.map(|back| (back.max(span.call), true, index)));
        }
        order.sort_unstable();
        let head = Node { previous: NONE, next: NONE, operation: NONE, back: NONE, is_call: false };
        let mut nodes = vec![head];
        let mut calls = vec![NONE; spans.len()];
        for (_, is_return, operation) in order {
            let at = nodes.len();
            if is_return {
                let call: usize = calls[operation];
                nodes[call].back = at;
            } else {
                calls[operation] = at;
            }
            nodes[at - 1].next = at;
            let is_call = !is_return;
            nodes.push(Node { previous: at - 1, next: NONE, operation, back: NONE, is_call });
        }
        Self { nodes }
    }

    fn first(&self) -> usize {
        self.nodes[0].next
    }

    fn unlink(&mut self, at: usize) {
        let Node { previous, next, .. } = self.nodes[at];
        self.nodes[previous].next = next;
        if next != NONE {
            self.nodes[next].previous = previous;
        }
    }

    fn relink(&mut self, at: usize) {
        let Node { previous, next, .. } = self.nodes[at];
        self.nodes[previous].next = at;
        if next != NONE {
            self.nodes[next].previous = at;
        }
    }

    /// Removes a call and its return from the list.
    fn lift(&mut self, call: usize) {
        self.unlink(call);
        if self.nodes[call].back != NONE {
            self.unlink(self.nodes[call].back);
        }
    }

    /// Puts back the call that was removed last, with its return.
    fn unlift(&mut self, call: usize) {
        if self.nodes[call].back != NONE {
            self.relink(self.nodes[call].back);
        }
        self.relink(call);
    }
}

/// A set of removed operations, as bits.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Lifted(Box<[u64]>);

impl Lifted {
    fn flip(&mut self, operation: usize) {
        self.0[operation / 64] ^= 1 << (operation % 64);
    }

    fn is_within(&self, other: &Self) -> bool {
        self.0.iter().zip(&other.0).all(|(mine, theirs)| mine & !theirs == 0)
    }
}

/// The cache of visited search points: the lifted operations of known outcome and the state, each
/// with the smallest sets of operations of unknown outcome that had been lifted.
struct Visited<S> {
    points: HashMap<(Lifted, S), Vec<Lifted>>,
    count: usize,
}

impl<S: Eq + Hash> Visited<S> {
    /// Adds a point; returns whether it can lead anywhere that earlier ones do not.
    fn add(&mut self, completed: &Lifted, unknown: &Lifted, state: S) -> bool {
        let known = self.points.entry((completed.clone(), state)).or_default();
        if known.iter().any(|less| less.is_within(unknown)) {
            return false;
        }
        let before = known.len();
        known.retain(|more| !unknown.is_within(more));
        known.push(unknown.clone());
        self.count = self.count + known.len() - before;
        true
    }
}

/// One order of operations, as far as it has been tried.
struct PartialOrder<'a, M: Model> {
    model: &'a M,
    spans: &'a [Span<M::Operation>],
    events: Events,
    state: M::State,
    completed: Lifted,
    unknown: Lifted,
    /// Calls that were removed, in this order.
    path: Vec<usize>,
    /// Number of operations of known outcome that remain.
    left: usize,
    steps: u64,
}

/// A point at which several operations may come next.
struct Choice<S> {
    /// Length of the path.
    depth: usize,
    /// Calls that remain to be tried, the next one last, each with the state after it.
    calls: Vec<(usize, S)>,
}

impl<'a, M: Model> PartialOrder<'a, M> {
    fn new(model: &'a M, spans: &'a [Span<M::Operation>]) -> Self {
        let none = Lifted(vec![0; spans.len().div_ceil(64)].into());
        Self {
            model,
            spans,
            events: Events::of(spans),
            state: model.initial(),
            completed: none.clone(),
            unknown: none,
            path: Vec::new(),
            left: spans.iter().filter(|span| span.back.is_some()).count(),
            steps: 0,
        }
    }

    fn flip(&mut self, call: usize) {
        let Node { operation, back, .. } = self.events.nodes[call];
        if back == NONE { &mut self.unknown } else { &mut self.completed }.flip(operation);
    }

    fn lift(&mut self, call: usize) {
        self.events.lift(call);
        self.flip(call);
        self.left -= usize::from(self.events.nodes[call].back != NONE);
        self.path.push(call);
    }

    /// Restores the operations that were lifted since the path had this length.
    fn backtrack_to(&mut self, depth: usize) {
        while self.path.len() > depth {
            let Some(call) = self.path.pop() else { return };
            self.events.unlift(call);
            self.flip(call);
            self.left += usize::from(self.events.nodes[call].back != NONE);
        }
    }

    /// Removes each read that may come next and fits the state.
    fn read(&mut self) {
        let mut at = self.events.first();
        while self.left > 0 && self.events.nodes[at].is_call {
            self.steps += 1;
            let Node { previous, next, operation, back, .. } = self.events.nodes[at];
            let operation = &self.spans[operation].operation;
            let fits = back != NONE
                && self.model.is_read(operation)
                && self.model.step(&self.state, operation).is_some();
            if fits {
                self.lift(at);
                at = self.events.nodes[previous].next;
            } else {
                at = next;
            }
        }
    }

    /// Returns the operations that may come next, those of unknown outcome first.
    fn calls(&mut self) -> Vec<(usize, M::State)> {
        let (mut unknown, mut completed) = (Vec::new(), Vec::new());
        let mut at = self.events.first();
        // As long as an operation of known outcome remains, its return is in the list.
        while self.events.nodes[at].is_call {
            self.steps += 1;
            let Node { next, operation, back, .. } = self.events.nodes[at];
            match self.model.step(&self.state, &self.spans[operation].operation) {
                Some(after) if back != NONE => completed.push((at, after)),
                Some(after) if after != self.state => unknown.push((at, after)),
                _ => {}
            }
            at = next;
        }
        unknown.extend(completed);
        unknown
    }
}

/// Searches for an order of `spans` that `model` allows.
///
/// Cost: two bits per operation and one state in memory for each point visited.
pub fn search<M: Model>(model: &M, spans: &[Span<M::Operation>], bound: Bound) -> Found {
    let mut partial = PartialOrder::new(model, spans);
    let mut visited = Visited { points: HashMap::new(), count: 0 };
    let mut choices: Vec<Choice<M::State>> = Vec::new();
    loop {
        partial.read();
        if partial.left == 0 {
            return Found::Linearizable;
        }
        if partial.steps >= bound.steps_max || visited.count >= bound.remembered_max {
            return Found::Undecided;
        }
        if visited.add(&partial.completed, &partial.unknown, partial.state.clone()) {
            choices.push(Choice { depth: partial.path.len(), calls: partial.calls() });
        }
        loop {
            let Some(choice) = choices.last_mut() else { return Found::Illegal };
            partial.backtrack_to(choice.depth);
            if let Some((call, after)) = choice.calls.pop() {
                partial.lift(call);
                partial.state = after;
                break;
            }
            choices.pop();
        }
    }
}
