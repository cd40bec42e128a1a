//! Invariants that hold at every moment of a simulated run. They are checked periodically by
//! inspecting the nodes directly, not through a client.
//!
//! * Log matching: all replicas have applied an entry of the same leader and term at an index.
//! * State-machine safety: replicas that have applied the same entries have the same state.
//! * Every replica [counts and lists](super::counts) the keys that it holds.
//! * The applied index of a replica never decreases while its process lives.
//! * The nodes' own consistency checks find no difference between replicas.
//! * Those of [`members`](super::members) and of [`destroyed`](super::destroyed).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_env::marks;
use holdfast_model::{RangeId, ReplicaId};
use holdfast_replica::Role;

use super::cluster::{Cluster, Violation};
use super::destroyed::{Destroyed, GRACE};
use super::members::Members;
use super::system::System;
use crate::history::StateHash;

/// Interval between checks of leaders and applied indexes.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between comparisons of states.
const COMPARE: Duration = Duration::from_secs(4);
/// Maximum number of states and terms kept for replicas that reach the same index later.
const STATES_MAX: usize = 65_536;

/// The checker of the invariants, with the observations it needs.
#[derive(Debug, Default)]
pub(super) struct Invariants {
    next_poll: Duration,
    next_comparison: Duration,
    /// Range, term and replica id of every leader seen. A term can have several leaders, because a
    /// candidate with a greater id may win the same term later.
    leaders: BTreeSet<(RangeId, u64, u64)>,
    /// Term and leader of the entry that was applied at each index.
    terms: BTreeMap<(RangeId, u64), (u64, u64)>,
    /// Last applied index seen, by machine, boot and replica.
    applied: BTreeMap<(usize, u64, ReplicaId), u64>,
    /// The first state seen of a range at an index: replica and hash.
    states: BTreeMap<(RangeId, u64), (u64, u64)>,
    /// Number of states on which two replicas agreed.
    equal: u64,
    /// The checker of the ranges' members.
    pub(super) members: Members,
    destroyed: Destroyed,
}

impl Invariants {
    /// Returns the number of elections seen, and of states on which replicas agreed.
    pub(super) fn seen(&self) -> (usize, u64) {
        (self.leaders.len(), self.equal)
    }

    /// Checks the invariants if the interval has passed. A machine is suspect if a fault may have
    /// damaged its disk; its states may then be unreadable.
    pub(super) fn poll(
        &mut self,
        cluster: &Cluster,
        is_suspect: impl Fn(usize) -> bool,
    ) -> Result<(), Violation> {
        if cluster.elapsed() < self.next_poll {
            return Ok(());
        }
        self.next_poll = cluster.elapsed() + POLL_INTERVAL;
        self.leaders_and_applied(cluster)?;
        self.destroyed.poll(cluster, &self.members, &is_suspect);
        if cluster.elapsed() >= self.next_comparison {
            self.next_comparison = cluster.elapsed() + COMPARE;
            for state in cluster.states(&is_suspect)? {
                self.compare(&state)?;
            }
            no_difference(cluster)?;
            if let Some(system) = System::read_but_for(cluster, &is_suspect) {
                system.check(&mut self.members)?;
                self.destroyed.judge(&system, cluster.elapsed().saturating_sub(GRACE))?;
            }
        }
        Ok(())
    }

    /// Checks the records and the destroyed replicas at the end of a run, when replicas agree.
    pub(super) fn conclude(
        &mut self,
        cluster: &Cluster,
        is_out: impl Fn(usize) -> bool,
    ) -> Result<(), Violation> {
        let Some(system) = System::read_but_for(cluster, &is_out) else { return Ok(()) };
        system.check(&mut self.members)?;
        self.destroyed.poll(cluster, &self.members, &is_out);
        self.destroyed.judge(&system, cluster.elapsed())
    }

    fn leaders_and_applied(&mut self, cluster: &Cluster) -> Result<(), Violation> {
        self.members.has_damage = marks::passed(marks::REPLICA_RETIRED) > 0;
        for machine in 0..cluster.nodes() {
            let Some(node) = cluster.node(machine) else { continue };
            for (range, hosted) in node.registry().hosted().iter() {
                let status = hosted.replica.status();
                let id = hosted.replica.options().replica.0;
                let info = hosted.replica.leader();
                let index = status.point.index.0;
                self.members.note(*range, &status.membership)?;
                if info.role == Role::Leader && self.leaders.insert((*range, info.term.0, id)) {
                    cluster.say(format_args!("r{id} leads {range} in term {}", info.term.0));
                }
                if let Some(applied) = status.applied {
                    let (at, term) =
                        ((*range, applied.index.0), (applied.term.0, applied.leader.0));
                    let known = *self.terms.entry(at).or_insert(term);
                    if known != term {
                        return Err(Violation(format!(
                            "r{id} applied entry {} of {range} as one of {term:?}, not {known:?}",
                            applied.index.0
                        )));
                    }
                    if self.terms.len() > STATES_MAX {
                        self.terms.pop_first();
                    }
                }
                let lives = (machine, cluster.boots(machine), ReplicaId(id));
                let known = self.applied.entry(lives).or_default();
                if index < *known {
                    return Err(Violation(format!(
                        "{range} of n{} went back from {known} to {index}",
                        machine + 1
                    )));
                }
                *known = index;
            }
        }
        Ok(())
    }

    /// Compares a state with the first one seen of the range at the same index.
    pub(super) fn compare(&mut self, state: &StateHash) -> Result<(), Violation> {
        let key = (RangeId(state.range), state.index);
        let (replica, hash) = *self.states.entry(key).or_insert((state.replica, state.hash));
        if hash != state.hash {
            return Err(Violation(format!("{state:?} is not what {replica} held: {hash}")));
        }
        self.equal += u64::from(replica != state.replica);
        if self.states.len() > STATES_MAX {
            self.states.pop_first();
        }
        Ok(())
    }
}

/// Checks that no comparison by the nodes themselves has found a difference: nothing here alters
/// data unnoticed.
fn no_difference(cluster: &Cluster) -> Result<(), Violation> {
    let problems = (0..cluster.nodes()).filter_map(|machine| cluster.node(machine));
    let mut problems = problems.flat_map(|node| node.problems());
    let difference = problems.find(|problem| problem.contains(" differs"));
    difference.map_or(Ok(()), |difference| Err(Violation(difference)))
}
