//! The search of the model checker. It is breadth first, so the first failing schedule is a
//! shortest one.
//!
//! Besides safety, it checks that the range can always become quiescent, with nothing left to do,
//! and then stays so.
//!
//! A `World` is one state of a range (shard), its nodes and their messages. A *schedule* is the
//! sequence of events that leads to it. `renamed` renumbers its replica IDs and log positions, so
//! that equivalent states are equal. A `fault` of a world is a violated safety rule, whereas
//! `is_fault` marks an event that need not happen: a failure or an operator's request.

use std::collections::HashMap;
use std::fmt::Write;

use super::Scenario;
use super::successors::successors;
use super::world::World;

/// More states than any scenario has.
const STATES_MAX: usize = 200_000;

#[derive(Debug, Default)]
pub(super) struct Exploration {
    pub states: usize,
    pub calm: usize,
    /// The first fault with its schedule.
    pub fault: Option<String>,
}

struct Visited {
    world: World,
    /// The state before, and the number of the successor chosen there.
    before: Option<(usize, usize)>,
    /// The states that follow without a fault.
    next: Vec<usize>,
}

pub(super) fn explore(scenario: &Scenario) -> Exploration {
    let first = World::new(scenario).renamed();
    let mut known = HashMap::from([(first.clone(), 0)]);
    let mut states = vec![Visited { world: first, before: None, next: Vec::new() }];
    let mut index = 0;
    while index < states.len() {
        assert!(index < STATES_MAX, "{} ends", scenario.name);
        if let Some(fault) = states[index].world.fault(scenario) {
            let fault = Some(format!("{fault}{}", schedule(&states, scenario, index)));
            return Exploration { states: states.len(), calm: 0, fault };
        }
        for (number, successor) in
            successors(&states[index].world, scenario, false).into_iter().enumerate()
        {
            let world = successor.world.renamed();
            let next = *known.entry(world).or_insert_with_key(|world| {
                let before = Some((index, number));
                states.push(Visited { world: world.clone(), before, next: Vec::new() });
                states.len() - 1
            });
            if !successor.is_fault && next != index {
                states[index].next.push(next);
            }
        }
        index += 1;
    }
    judge(&states, scenario)
}

/// Whether the range becomes quiescent from everywhere, and stays so.
fn judge(states: &[Visited], scenario: &Scenario) -> Exploration {
    let calm: Vec<bool> = states.iter().map(|state| state.world.is_quiescent(scenario)).collect();
    let mut before = vec![Vec::new(); states.len()];
    for (index, state) in states.iter().enumerate() {
        state.next.iter().for_each(|next| before[*next].push(index));
    }
    let mut can_rest = calm.clone();
    let mut open: Vec<usize> = (0..states.len()).filter(|index| calm[*index]).collect();
    while let Some(index) = open.pop() {
        for previous in before[index].iter().copied() {
            if !std::mem::replace(&mut can_rest[previous], true) {
                open.push(previous);
            }
        }
    }
    // A state whose memberships have lost their quorum (not `can_continue`) need not become
    // quiescent.
    let restless = (0..states.len())
        .find(|index| !can_rest[*index] && states[*index].world.can_continue())
        .map(|index| format!("never calm again{}", schedule(states, scenario, index)));
    let disturbed = (0..states.len())
        .find(|index| calm[*index] && states[*index].next.iter().any(|next| !calm[*next]))
        .map(|index| format!("calm, but not for long{}", schedule(states, scenario, index)));
    let count = calm.iter().filter(|calm| **calm).count();
    Exploration { states: states.len(), calm: count, fault: restless.or(disturbed) }
}

fn schedule(states: &[Visited], scenario: &Scenario, last: usize) -> String {
    let mut labels = Vec::new();
    let mut at = last;
    while let Some((before, number)) = states[at].before {
        labels.push(successors(&states[before].world, scenario, true).swap_remove(number).label);
        at = before;
    }
    let mut text = String::new();
    for (number, label) in (1..).zip(labels.into_iter().rev()) {
        let _ = write!(text, "\n{number:3} {label}");
    }
    let _ = write!(text, "\n    then {:?}", states[last].world);
    text
}
