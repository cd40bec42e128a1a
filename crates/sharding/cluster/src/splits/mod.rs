//! Splits: divide a range into two, on the same nodes and without copying data.
//!
//! `placement::split` makes the decisions, and this directory executes them. Only the plan of a
//! split is stored, in the system range (range 0), so any later leader can continue it.
//!
//! # Terms
//!
//! * The *parent* keeps its ID and the lower half of its span (its arc of the hash ring).
//! * The *child* is the new range, with the upper half. Its *seed* is its first state: that of the
//!   parent just before the log entry `Split`.
//! * The *epoch* of a range increases with each split.
//! * A planned split is *void* if it can never be applied, because the parent's members changed.
//!
//! # Example
//!
//! Range 7 has epoch 1, and voters on a, b and c.
//!
//! 1. [`SplitCommands`] records an operator's request. The [`SplitPlanner`], on the leader of
//!    range 0, allocates the child: range 12.
//! 2. The [`SplitExecutor`] on the parent's leader has a, b and c create empty replicas of range
//!    12, and then proposes `Split`.
//! 3. Each replica of range 7 seeds its local child, and applies the entry. Both now have epoch 2.
//! 4. Once range 12 has committed an entry, the executor on its leader *publishes* both halves in
//!    the cluster map.
//!
//! If the split becomes void instead, the child's replicas are destroyed like any others that were
//! removed. `docs/internals/moves-and-splits.md` has the rules and the failure cases.

mod commands;
mod eighths;
mod executor;
mod failures;
mod planner;
mod sampler;
mod status;
#[cfg(test)]
mod tests;
mod view;
mod writes;

pub(crate) use commands::SplitCommands;
pub(crate) use executor::SplitExecutor;
pub(crate) use planner::SplitPlanner;
pub(crate) use sampler::KeySampler;
pub use status::{SplitStats, SplitStatus};
