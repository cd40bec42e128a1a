//! Checkers that decide whether a history, the record of all requests and responses of a run, is
//! correct. Each has its own file.
//!
//! There are three kinds, ordered by how much they trust the server:
//! * The *witness* checker takes the revisions in the responses as the order of all changes, and
//!   replays that order. It checks every operation, in O(n log n).
//! * *WGL* (Wing, Gong, Lowe) trusts only values and times, and searches for a valid order, key by
//!   key.
//! * Each *invariant* checker looks for one thing that must never happen.
//!
//! A history in which ranges split must list its final ranges ([`Range`](crate::history::Range)).
//!
//! Owns: the definition of "correct", as far as clients can see it.
//! Must never know: how a history came about.
//! Invariants:
//! * A checker reports how many facts it checked. A pass with zero facts proves nothing, so callers
//!   can require a minimum ([`Report::demand`]).
//! * "Undecided" is a failure of the run, never a pass.
//! * The effect of an unknown operation is never guessed in the server's favour if a response
//!   contradicts the guess.
//! Source: Lowe, "Testing for linearizability" (2017); Horn and
//! Kroening, "Faster linearizability checking via P-compositionality" (2015).

mod bank;
mod cuts;
mod evidence;
mod hashes;
mod leases;
mod lineage;
mod linearizable;
mod locks;
mod log;
mod lost;
mod once;
mod ownership;
mod report;
mod revisions;
mod service;
mod sets;
mod staleness;
mod watch;
pub mod wgl;
mod witness;

pub use bank::BankTotal;
pub use cuts::{CUT_PROCESS, Cuts};
pub use evidence::{Evidence, Quota};
pub use hashes::ReplicaHashes;
pub use leases::{Lifetimes, Punctuality};
pub use linearizable::Linearizability;
pub use locks::LockFencing;
pub use lost::NothingLost;
pub use once::ExactlyOnce;
pub use report::{Report, judge};
pub use revisions::Revisions;
pub use service::Service;
pub use sets::{SET_MARK, Sets};
pub use staleness::Staleness;
pub use watch::{Watches, validator_names};
pub use witness::Witness;

use crate::history::{History, Operation};

/// The reasons why a history does not pass.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Finding {
    /// The history is impossible for a store that keeps its guarantees.
    #[error("violation: {0}")]
    Violation(String),
    /// The checker could not decide; the run proves nothing.
    #[error("undecided: {0}")]
    Undecided(String),
}

impl Finding {
    /// Returns a violation described by `text`.
    pub fn violation(text: impl Into<String>) -> Self {
        Self::Violation(text.into())
    }
}

/// The number of facts judged, or the problem found.
pub type Verdict = Result<usize, Finding>;

/// A checker of one property.
pub trait Checker {
    /// Returns the name of the property, in a word or two.
    fn name(&self) -> &'static str;

    /// Judges `history`.
    ///
    /// # Errors
    /// [`Finding`]: the first violation, or the reason why the checker cannot decide.
    fn check(&self, history: &History) -> Verdict;
}

/// Returns the keys that an operation changes, or may change.
pub fn keys_changed(operation: &Operation) -> Vec<&str> {
    log::keys_changed(operation)
}

/// Returns every checker, with `punctuality` as the tolerance for expiry times.
pub fn everything(punctuality: Punctuality) -> Vec<Box<dyn Checker>> {
    vec![
        Box::new(Witness),
        Box::new(Linearizability::default()),
        Box::new(NothingLost),
        Box::new(Revisions),
        Box::new(ExactlyOnce),
        Box::new(Sets),
        Box::new(BankTotal),
        Box::new(LockFencing),
        Box::new(Lifetimes(punctuality)),
        Box::new(Watches),
        Box::new(Staleness),
        Box::new(ReplicaHashes),
    ]
}
