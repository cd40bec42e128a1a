//! Consistency checks: compare the replicas of a range, and replace one that has diverged.
//!
//! Replicas that have applied the same log must have the same data. A bug or undetected corruption
//! can break that without any error, so each range is checked periodically and on command.
//!
//! # Terms
//!
//! * A *digest* is a hash of a part of a replica's data.
//! * A *verdict* is the result of a comparison. A difference is recorded in the system range
//!   (range 0).
//! * A *distrusted* replica is one that a verdict has chosen for replacement.
//!
//! # Example
//!
//! Range 7 has replicas on the nodes a, b and c. Node a leads, and its log ends at index 99.
//!
//! 1. Node a reserves all three nodes, since each reads one replica at a time (`check`).
//! 2. It chooses index 100. Each replica captures its state right after applying that entry, and
//!    computes digests of it while writes continue (`digest`).
//! 3. The digests of c differ from those of a and b. A manual check now descends the replicas'
//!    Merkle trees to list the differing records (`descent`).
//! 4. Node a records the verdict, which distrusts the replica on c (`divergence`).
//! 5. That replica stops leading and serving reads (`quarantine`), and a move replaces it.

mod check;
mod descent;
mod digest;
mod divergence;
mod quarantine;
mod schedule;

pub(crate) use check::ConsistencyChecker;
pub(crate) use digest::DigestReader;
pub use divergence::ConsistencyVerdicts;
#[cfg(test)]
pub(crate) use divergence::{Divergence, PriorVerdict, Superseded};
pub(crate) use quarantine::Quarantine;
pub(crate) use schedule::CheckScheduler;
