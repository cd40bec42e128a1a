//! Decisions about replicas that come, move and go: functions from records, observations and the
//! time to the next step.
//!
//! The leader of range 0, the *planner*, plans moves; the leader of a range takes the steps; a node
//! destroys only its own replicas. The progress of a move is not stored: the next step follows from
//! the records and from the range's committed membership, so any leader can go on after any crash.
//! The *position* of a membership is the index of its log entry. Positions are ordered, and that is
//! what keeps an old leader with an old copy of range 0 from doing harm.
//!
//! Owns: the steps of a range's leader ([`step()`]), the moves that the planner plans
//! ([`plan_moves()`]), the evidence for destroying a replica ([`destroy()`], [`may_create`]), the
//! first nodes of new ranges ([`homes()`]), moves by hand ([`manual_move()`]), which nodes can
//! leave ([`can_drain`], [`can_remove`]), the verdict on replicas whose contents differ
//! ([`judge()`]), the steps after a lost majority ([`recovery`]), the ranges that split
//! ([`split`]), the load that replicas and leaders follow ([`Traffic`]), and the reasons why
//! something has to wait ([`Reason`]).
//! Must never know: async, files, sockets, openraft, protobuf; it reads no clock.
//! Invariants:
//! * A replica enters memberships once, on the position it was planned on; evidence against it is
//!   a newer position that no longer has it.
//! * One voter never becomes two on the way to three, and only a member of a uniform membership
//!   proposes it.
//! * No move lowers the margin of a range below the one that its keyspace asks for.
//! * Each move for balance lowers one measure of all loads, so balance ends.
//! * Each beginning of a plan is a plan: the caller may carry out as much as fits.

mod balance;
mod choice;
mod destroy;
mod divergence;
mod drain;
#[cfg(test)]
mod explorer;
mod homes;
mod loads;
mod manual;
mod margin;
mod need;
mod plan;
mod reason;
mod records;
pub mod recovery;
mod review;
mod rule;
mod shortage;
mod silence;
pub mod split;
mod spread;
mod step;
mod traffic;
mod view;
mod vote;

pub use destroy::{Refusal, Verdict, destroy, may_create};
pub use divergence::{Comparison, Content, Doubt, Judgement, judge};
pub use drain::{CannotLeave, can_drain, can_remove};
pub use homes::homes;
pub use loads::room_needed;
pub use manual::{CannotMove, manual_move};
pub use plan::{Decision, Plan, plan_moves};
pub use reason::Reason;
pub use records::{Cause, Membership, NodeState, PlannedMove, RangeRecords, ReplicaRecord};
pub use step::{Leading, MoveStep, Peer, step};
pub use traffic::{Drift, Traffic, reactor_of};
pub use view::{ClusterView, DEAD_AFTER_DEFAULT, Node, Range, WEIGHTS_PAUSE, margin_wanted};
