//! Splits of ranges. `placement::split` makes the decisions; this directory acts on them.
//!
//! An operator's request is recorded by [`SplitCommands`]. The [`SplitPlanner`] on the leader of
//! range 0 gives a split its child. The [`SplitExecutor`] proposes it on the leader of the parent,
//! and publishes both halves on the leader of the child. The replicas of a child whose split is
//! void are destroyed like any others that were removed.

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
pub use status::{SplitFigures, SplitStatus};
