//! Consistency checks: compares the replicas of a range, and isolates one that has diverged.

mod check;
mod descent;
mod digest;
mod divergence;
mod quarantine;
mod schedule;

pub(crate) use check::Checker;
pub(crate) use digest::DigestReader;
pub use divergence::Verdicts;
#[cfg(test)]
pub(crate) use divergence::{Baseline, Divergence, Superseded};
pub(crate) use quarantine::Quarantine;
pub(crate) use schedule::CheckScheduler;
