//! Simulates one split of a range. At a chosen step, one participating node (a *party*) is killed,
//! loses power or is paused.
//!
//! A split creates an empty *child* range for the upper half, *seeds* it with the parent's data,
//! and is then *published* in range 0, the cluster's metadata. A split that is abandoned is *void*.
//! The run checks that the split is published or void even while the party stays down, and that the
//! range has split once the party is back.

use std::time::Duration;

use holdfast_env::marks::{self, Mark};
use holdfast_env::sim::Random;
use holdfast_model::RangeId;

use super::newest_map;
use super::stage::{Stage, leader, replicas, voters};
use crate::sim::buggify::Trap;
use crate::sim::cluster::{Cluster, Violation};
use crate::sim::load::KEYSPACE;

/// Longest short outage or pause of the party, in milliseconds: longer than an election takes.
const DOWN_MAX_MS: u64 = 4_000;

/// The last thing that has happened in a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SplitStep {
    /// Range 0 has the planned split.
    Planned,
    /// Every voter's node has an empty child.
    ChildrenCreated,
    /// A node has linked the files of its child.
    Staged,
    /// A node has seeded its child.
    Seeded,
    /// A parent has applied the split.
    Applied,
    /// The child has a leader.
    Elected,
    /// Range 0 has both halves.
    Published,
}

impl SplitStep {
    /// All steps, in their order.
    pub const ALL: [Self; 7] = {
        use SplitStep::*;
        [Planned, ChildrenCreated, Staged, Seeded, Applied, Elected, Published]
    };

    /// Returns the mark that a node passes at this step, if there is one.
    pub(in crate::sim) fn mark(self) -> Option<Mark> {
        match self {
            Self::Planned => Some(marks::SPLIT_PLANNED),
            Self::ChildrenCreated => Some(marks::CHILDREN_CREATED),
            Self::Staged => Some(marks::CHILD_STAGED),
            Self::Seeded => Some(marks::CHILD_SEEDED),
            Self::Applied => Some(marks::SPLIT_APPLIED),
            Self::Elected => None,
            Self::Published => Some(marks::SPLIT_PUBLISHED),
        }
    }

    /// Whether the split of `parent` has reached this step. Must be called before every step of the
    /// simulation until it has, because it sets the trap that `trap` returns.
    pub(in crate::sim) fn is_reached(
        self,
        cluster: &Cluster,
        parent: RangeId,
        trap: impl FnOnce(&Cluster) -> Trap,
    ) -> bool {
        match self.mark() {
            Some(mark) => cluster.buggify().await_mark(mark, || trap(cluster)),
            None => child_leader(cluster, parent).is_some(),
        }
    }
}

/// A node that takes part in a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SplitParty {
    /// The leader of range 0, which plans the split.
    Driver,
    /// The leader of the range that splits.
    ParentLeader,
    /// Another voter of that range.
    Follower,
    /// The leader of the child, or the node that is about to be.
    ChildLeader,
    /// All nodes at once.
    All,
}

/// The fault of a party.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Harm {
    /// Its process is killed, and soon starts again.
    Kill,
    /// Its machine loses power, and soon starts again.
    PowerCut,
    /// Its process is paused for a while.
    Pause,
    /// Its machine loses power, and stays down until the split is published or void. All nodes at
    /// once cannot stay down for that long.
    Outage,
}

/// Which party of a split gets a fault, when, and which fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FaultInSplit {
    /// The step at which the fault occurs.
    pub step: SplitStep,
    pub party: SplitParty,
    pub harm: Harm,
}

impl FaultInSplit {
    /// Number of consecutive seeds among which each party has each fault at each step.
    pub const CASES: u64 = 7 * 5 * 4;

    /// Returns the case of `seed`. Seven consecutive seeds have all steps, parties and faults.
    pub fn of(seed: u64) -> Self {
        use SplitParty::{All, ChildLeader, Driver, Follower, ParentLeader};
        // The three numbers have no common divisor.
        Self {
            step: SplitStep::ALL[(seed % 7) as usize],
            party: [Driver, ParentLeader, Follower, ChildLeader, All][(seed % 5) as usize],
            harm: [Harm::Kill, Harm::PowerCut, Harm::Pause, Harm::Outage][(seed % 4) as usize],
        }
    }

    /// Splits the clients' range, injects the fault, and waits until the range has split.
    pub(in crate::sim) fn play(self, stage: &mut Stage<'_>, seed: u64) -> Result<(), Violation> {
        let mut random = Random::new(seed ^ 0x5b_fa17);
        let parent = stage.request_split(KEYSPACE, 0)?;
        let (mut victims, choice) = (Vec::new(), random.below(2) as usize);
        stage.reach_with(self.step, parent, |cluster| {
            // Leaders may be balanced until the last moment.
            victims = self.victims(cluster, parent, choice);
            self.trap(&victims, &voters(cluster, parent))
        })?;
        if self.step.mark().is_none() {
            victims = self.victims(stage.cluster, parent, choice);
        }
        if victims.is_empty() {
            return Err(Violation(format!("no evidence: no node is the party of {self:?}")));
        }
        stage.cluster.say(format_args!("{self:?}"));
        let short = Duration::from_millis(1 + random.below(DOWN_MAX_MS));
        for &victim in &victims {
            match self.harm {
                Harm::Kill => stage.cluster.kill(victim),
                Harm::Pause => stage.cluster.pause(victim, short),
                _ => stage.cluster.cut_power(victim, 50 * random.below(3) as u8),
            }
        }
        stage.wait(short)?;
        if self.harm == Harm::Outage && self.party != SplitParty::All {
            stage.until("the split is published or void without the party", |cluster| {
                let has_split = newest_map(cluster).keyspace(KEYSPACE).is_ok_and(|k| k.ranges > 1);
                has_split || marks::passed(marks::SPLIT_VOID) > 0
            })?;
        }
        for victim in victims {
            match self.harm {
                Harm::Pause => stage.cluster.resume(victim),
                _ => stage.cluster.start(victim),
            }
        }
        stage.await_ranges(KEYSPACE, 2)
    }

    /// Returns the machines of the party; `choice` selects among the followers.
    fn victims(self, cluster: &Cluster, parent: RangeId, choice: usize) -> Vec<usize> {
        let voter = |number: usize| voters(cluster, parent).get(number).copied();
        let one = match self.party {
            SplitParty::Driver => leader(cluster, RangeId(0)),
            SplitParty::ParentLeader => voter(0),
            SplitParty::Follower => voter(1 + choice),
            SplitParty::ChildLeader => child_leader(cluster, parent).or_else(|| voter(0)),
            SplitParty::All => return (0..cluster.nodes()).collect(),
        };
        one.into_iter().collect()
    }

    /// Returns the trap for the step. One that every voter takes is awaited on the party itself.
    fn trap(self, victims: &[usize], voters: &[usize]) -> Trap {
        let is_local = (SplitStep::Staged..=SplitStep::Applied).contains(&self.step);
        let on = victims.iter().copied().filter(|victim| is_local && voters.contains(victim));
        let stops = if self.harm == Harm::Pause { Vec::new() } else { victims.to_vec() };
        Trap { on: on.collect(), stops, cuts_power: self.harm != Harm::Kill }
    }
}

/// Returns a machine that leads a child of `parent`.
fn child_leader(cluster: &Cluster, parent: RangeId) -> Option<usize> {
    let led = replicas(cluster, |h| h.descriptor.parent_range_id == parent.0 && h.leads());
    led.first().map(|(machine, _)| *machine)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn consecutive_seeds_have_each_fault_of_each_party_at_each_step() {
        let cases: BTreeSet<_> = (9..9 + FaultInSplit::CASES).map(FaultInSplit::of).collect();
        assert_eq!(cases.len() as u64, FaultInSplit::CASES);
    }
}
