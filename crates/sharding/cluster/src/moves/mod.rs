//! Moves of replicas between nodes. `placement` makes the decisions; this directory acts on them.
//!
//! The [`MovePlanner`] on the leader of range 0 writes a move, the [`MoveExecutor`] on the leader
//! of the range takes its steps, and the [`ReplicaCleanup`] of each node destroys what was removed.
//! `docs/internals/moves-and-splits.md` follows one move from start to finish.

mod cancelled;
mod cleanup;
mod commands;
mod executor;
mod figures;
mod local_range;
mod planner;
mod status;
mod superseded;
mod traffic;
mod waits;

pub(crate) use cleanup::ReplicaCleanup;
pub(crate) use commands::MoveCommands;
pub(crate) use executor::MoveExecutor;
pub(crate) use figures::JointMonitor;
pub use figures::MoveFigures;
pub(crate) use planner::MovePlanner;
pub use status::MoveStatus;
pub(crate) use waits::Waits;

#[cfg(test)]
pub(crate) use local_range::evidence;
