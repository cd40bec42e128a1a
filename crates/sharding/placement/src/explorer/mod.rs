//! A model checker for the replica moves of one range (shard).
//!
//! It enumerates every interleaving of the range's leaders, the planner, the nodes, delayed
//! messages, outdated copies of the metadata in range 0, elections and crashes. All decisions come
//! from this crate; [`successors`] only executes them. Raft is reduced to committed memberships and
//! one uncommitted entry.
//!
//! A scenario fails with the shortest schedule that breaks a safety rule, or after which the range
//! never becomes *calm* again, that is, has nothing left to do.
//!
//! The *planner* decides on moves, and stores them in range 0. The *position* of a membership is
//! its log index, and a new replica is *planned on* the position that the planner saw.
//!
//! A `Rule` is a safety rule of moves that a test can turn off, to show that it is needed:
//! * `Fence`: before a replica is recorded as removed, the leader commits a membership after the
//!   one that the replica was planned on, so that no delayed proposal can add it. That record is
//!   the *evidence* on which the replica's node destroys it.
//! * `Position`: a replica is added only at the position that it was planned on.
//! * `Order`: a leader whose membership is older than a plan ignores the plan.
//! * `NotedIds`: a node creates no replica whose ID is at most the highest one removed from it.
//! * `HandOver`: an outgoing leader transfers leadership instead of finishing a joint membership.
//! * `SilentVoters`: the voters that stay and respond must be a majority of the new set.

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

/// Each rule with a scenario that needs it, and a word of what goes wrong.
const NEEDED: [(Rule, &str, &str); 6] = [
    (Rule::Fence, "move", "evidence"),
    (Rule::Position, "move", "evidence"),
    (Rule::Order, "cut off", "evidence"),
    (Rule::NotedIds, "move", "never calm"),
    (Rule::HandOver, "leave a single node", "proposed by"),
    (Rule::SilentVoters, "death without a spare node", "no quorum"),
];

#[test]
fn without_any_of_the_rules_a_schedule_goes_wrong() {
    for (rule, name, word) in NEEDED {
        let fault = without(rule, || found(name)).fault;
        let fault = fault.unwrap_or_else(|| panic!("{name} does not need {rule:?}"));
        assert!(fault.contains(word), "{rule:?} is left out, and {name} fails otherwise: {fault}");
    }
}
