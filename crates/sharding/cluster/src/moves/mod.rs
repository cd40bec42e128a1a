//! Moves of replicas between nodes: to repair ranges, to drain nodes, and to balance the cluster.
//!
//! The crate `placement` makes the decisions, and this directory executes them. Only the plan of a
//! move is stored, in the system range (range 0), and never its progress. A leader compares the
//! plan with its range's actual members and takes the missing step, so any later leader can
//! continue.
//!
//! # Terms
//!
//! * The [`MovePlanner`] runs on the leader of range 0, and writes the plans.
//! * The [`MoveExecutor`] runs on the leader of each range, and takes the steps.
//! * The *position* of a membership is its index in the Raft log. Each change requires the position
//!   that it was planned on, so an outdated plan cannot change a newer membership.
//! * The *evidence* of a removal is the position of a membership without the replica.
//!
//! # Example
//!
//! Range 7 has voters on a, b and c, and a leads. The replica on c is to move to d.
//!
//! 1. The planner writes the move, and a record for the new replica.
//! 2. The executor on a has d create an empty replica, and adds it as a learner.
//! 3. Once d has caught up, the executor changes the voters to a, b and d, through a joint
//!    membership.
//! 4. It writes the evidence to the record of c's replica, publishes the new members in the cluster
//!    map, and deletes the move.
//! 5. The [`ReplicaCleanup`] on c reads the evidence, and destroys the replica.
//!
//! `docs/internals/moves-and-splits.md` has the special cases.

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
pub use figures::MoveStats;
pub(crate) use planner::MovePlanner;
pub use status::MoveStatus;
pub(crate) use waits::MoveWaitReasons;

#[cfg(test)]
pub(crate) use local_range::evidence;
