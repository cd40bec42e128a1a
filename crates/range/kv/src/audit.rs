//! A test hook that reports the steps of two-phase commit to the simulation, which checks that all
//! ranges (shards) agree on each transaction.
//!
//! An *attempt* is one run of the protocol. The *home* is the range that stores the decision, and a
//! *part* is the prepared work of another range. A step is reported whenever a replica applies it,
//! so an observer sees each step several times.
//!
//! The same thread-local also enables expensive assertions in the state machine; see
//! `checks_invariants`.
//!
//! Invariant: outside a simulation, a report does nothing. It costs one thread-local read, and so
//! does `checks_invariants`.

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
        /// For each part, a key hash that its range owns, by which the range is found even after
        /// splits.
        parts: Vec<u64>,
        /// The client ID and the sequence number by which a retry of the request is deduplicated.
        session: Option<(u128, u64)>,
    },
    /// A stored part ran this branch, and was deleted.
    Finished(Option<bool>),
    /// The home was queried for the decision, and responded with this branch.
    Resolved(Option<bool>),
    /// A stored decision was deleted.
    Forgotten,
}

/// A step, and the entry that caused it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Applied {
    /// The ID of the attempt.
    pub attempt: u128,
    /// The interval of key hashes that the range owned at that entry.
    pub span: Span,
    /// The index of the entry.
    pub index: u64,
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

/// Whether to check the invariants that are expensive, or that depend on stored data. That is the
/// case in debug builds, and on a thread that collects the steps, as in a simulation.
///
/// In production, a failed assertion in apply would stop every replica at the same entry, also
/// after a restart.
pub(crate) fn checks_invariants() -> bool {
    cfg!(debug_assertions) || REPORTED.with_borrow(Option::is_some)
}
