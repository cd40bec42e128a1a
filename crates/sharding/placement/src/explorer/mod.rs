//! A model checker for the replica moves of one range (a shard with its own Raft group).
//!
//! The *planner* stores a move in range 0, the cluster's metadata. The range's leader executes it
//! with membership changes, and records each removed replica there. That record is the *evidence*
//! on which a node deletes the replica's data. All of them may act on outdated state, yet no voter
//! may be deleted and no quorum lost.
//!
//! Example: the membership at log index 100 is current, and the planner plans to add replica 4 to
//! it. The move is withdrawn, and replica 4 is deleted. A delayed proposal must not add it now. So
//! the leader first commits the same voters again at index 101, which voids the plan.
//!
//! The checker enumerates every *schedule*: every interleaving of leaders, the planner, nodes,
//! delayed messages, outdated copies of range 0, elections and crashes. All decisions come from
//! this crate; [`successors`] only executes them. Raft is reduced to committed memberships and one
//! uncommitted entry. A scenario fails with the shortest schedule that breaks safety, or after
//! which the range never becomes quiescent again, with nothing left to do.
//!
//! A test can turn off each safety `Rule`, to show that it is needed:
//! * `Fence`: the leader commits a newer membership, as at index 101, before it writes evidence.
//! * `Position`: a replica is added only while the membership that its plan names is current.
//! * `Order`: a leader ignores a plan that names a newer membership than its own.
//! * `RemovedIds`: a node creates no replica whose ID is at most the highest one removed from it.
//! * `TransferLeadership`: a leader that the move removes transfers its leadership, instead of
//!   finishing the joint membership itself.
//! * `ReachableMajority`: the voters that stay and respond must be a majority of the new set.

mod rename;
mod scenarios;
mod search;
mod successors;
mod world;

use crate::rule::{Rule, without};
use scenarios::{Scenario, scenario};
use search::{Exploration, explore};

fn found(name: &str) -> Exploration {
    explore(scenario(name))
}

#[test]
fn no_schedule_harms_a_range_or_leaves_it_restless() {
    let mut states = 0;
    for scenario in &scenarios::ALL {
        let found = explore(scenario);
        assert!(found.fault.is_none(), "{}: {}", scenario.name, found.fault.unwrap());
        assert!(found.calm > 0, "{}: some states are calm", scenario.name);
        states += found.states;
    }
    assert!(states > 5_000, "schedules are explored: {states}");
}

/// Each rule, the name of a scenario that fails without it, and a part of that failure's message.
const NEEDED: [(Rule, &str, &str); 6] = [
    (Rule::Fence, "move", "evidence"),
    (Rule::Position, "move", "evidence"),
    (Rule::Order, "cut off", "evidence"),
    (Rule::RemovedIds, "move", "never calm"),
    (Rule::TransferLeadership, "leave a single node", "proposed by"),
    (Rule::ReachableMajority, "death without a spare node", "no quorum"),
];

#[test]
fn without_any_of_the_rules_a_schedule_goes_wrong() {
    for (rule, name, word) in NEEDED {
        let fault = without(rule, || found(name)).fault;
        let fault = fault.unwrap_or_else(|| panic!("{name} does not need {rule:?}"));
        assert!(fault.contains(word), "{rule:?} is left out, and {name} fails otherwise: {fault}");
    }
}
