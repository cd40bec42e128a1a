//! The placement policy: pure functions that decide where the replicas of each range (shard) live,
//! and which step a move, a split or a recovery takes next.
//!
//! * *Range 0* is the system range, which stores the cluster's metadata. Its leader is the
//!   *planner*.
//! * A *move* adds and removes replicas of one range. The planner writes it to range 0, and the
//!   range's own leader executes it. Its *records* in range 0 are the plan, and for each replica
//!   whether it is active or removed.
//! * A *membership* is the Raft log entry that lists a range's voters and learners. Its *position*
//!   is its log index, and serves as a version number. A move is *planned on* the position that the
//!   planner saw.
//! * *Evidence* against a replica is a position at which it is no longer a member. A node destroys
//!   a replica only on such evidence.
//! * The *margin* of a range is the number of voters, and the zones, that it can lose without
//!   losing its quorum.
//!
//! For example, to move a replica from node c to node d, the planner writes a move that is planned
//! on position 100. The leader creates a replica on d, adds it as a learner, and then swaps the
//! voters, which ends at position 191. It records 191 as evidence against c's replica, and c
//! destroys that replica.
//!
//! The progress of a move is not stored. The next step follows from the records and from the
//! range's committed membership, so any leader can continue after a crash. A deposed leader, or one
//! with an outdated copy of range 0, can do no harm, because every step requires a certain
//! position.
//!
//! Owns: the steps of a range's leader ([`step()`]), the planning of moves ([`plan_moves()`]), the
//! evidence for destroying a replica ([`destroy()`], [`may_create`]), the initial nodes of new
//! ranges ([`initial_nodes()`]), manual moves ([`manual_move()`]), which nodes can leave
//! ([`can_drain`], [`can_remove`]), the verdict on diverged replicas ([`judge()`]), the steps after
//! a lost majority ([`recovery`]), the ranges that split ([`split`]), the request rates for
//! balancing ([`Traffic`]), and the reasons why something has to wait ([`Reason`]).
//! Must never know: async, files, sockets, openraft, protobuf; it reads no clock.
//! Invariants:
//! * A replica joins the membership once, at the position that it was planned on. Evidence against
//!   it is a newer position that does not have it.
//! * A range with a single voter gains at least two in one change. It never grows to two voters,
//!   because the loss of either would stop it.
//! * Only a voter of the new set proposes the end of a joint membership (old and new voters).
//! * No move lowers the margin of a range below the one that its keyspace requires.
//! * Each balancing move lowers one measure of imbalance, so balancing terminates.
//! * Every prefix of a plan is valid: the caller may execute only its first decisions.

mod balance;
mod choice;
mod destroy;
mod divergence;
mod drain;
#[cfg(test)]
mod explorer;
mod initial_placement;
mod liveness;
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
pub mod split;
mod spread;
mod step;
mod traffic;
mod view;
mod vote;

pub use destroy::{DestroyVerdict, Refusal, destroy, may_create};
pub use divergence::{Comparison, DataDigests, DivergenceVerdict, ReplacementBlocker, judge};
pub use drain::{CannotLeave, can_drain, can_remove};
pub use initial_placement::initial_nodes;
pub use loads::disk_space_needed;
pub use manual::{CannotMove, manual_move};
pub use plan::{Decision, Plan, plan_moves};
pub use reason::Reason;
pub use records::{Cause, Membership, NodeState, PlannedMove, RangeRecords, ReplicaRecord};
pub use step::{MoveInputs, MoveStep, Peer, step};
pub use traffic::{Traffic, TrafficChangeDetector, reactor_of};
pub use view::{ClusterView, DEAD_AFTER_DEFAULT, Node, Range, WEIGHTS_PAUSE, margin_wanted};
