//! The steps of transactions across ranges, reported to a simulation that compares all ranges.
//!
//! A step is reported whenever a replica applies it, so an observer sees each step several times.
//!
//! Invariant: outside a simulation a report does nothing. Only those commands pay for it.

use std::cell::RefCell;

use holdfast_model::Span;

/// An applied step of an attempt. A branch is `Some(true)` if the compares held, `Some(false)` if
/// they did not, and `None` for an abort.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// A part was stored.
    Prepared,
    /// A decision was stored.
    Decided {
        /// The chosen branch.
        branch: Option<bool>,
        /// A position of each part.
        parts: Vec<u64>,
        /// The ID of the client's session, and the number of the request.
        session: Option<(u128, u64)>,
    },
    /// A stored part ran this branch, and was deleted.
    Finished(Option<bool>),
    /// The home responded with this branch.
    Resolved(Option<bool>),
    /// A stored decision was deleted.
    Forgotten,
}

/// A step, and the entry that caused it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The ID of the attempt.
    pub attempt: u128,
    /// The span of the range at that entry.
    pub span: Span,
    /// The index of the entry.
    pub index: u64,
    /// The step.
    pub step: Step,
}

thread_local! {
    static REPORTED: RefCell<Option<Vec<Applied>>> = const { RefCell::new(None) };
}

/// Returns the steps that this thread has applied since the previous call. The first call starts
/// the collection, so the caller must keep calling for as long as the thread applies entries.
pub fn take() -> Vec<Applied> {
    REPORTED.replace(Some(Vec::new())).unwrap_or_default()
}

/// Reports a step, if this thread collects them.
pub(crate) fn report(applied: impl FnOnce() -> Applied) {
    REPORTED.with_borrow_mut(|reported| reported.as_mut().map(|all| all.push(applied())));
}

/// Whether this thread collects the steps.
pub(crate) fn is_collecting() -> bool {
    REPORTED.with_borrow(Option::is_some)
}
