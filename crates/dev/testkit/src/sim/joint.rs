//! Checks that a range soon accepts writes again if it loses a voter during a membership change,
//! while Raft needs majorities of both the old and the new voters (a *joint* membership).
//!
//! Random faults end within seconds, so a range that waited for the lost voter would go unnoticed.
//! Here the voter stays down until the range has left the joint membership.

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_model::{LogIndex, RangeId, ReplicaId};
use holdfast_replica::MembershipInfo;

use super::cluster::{Cluster, Violation};
use super::machine::MachineState;

/// Longest time from the loss until the range commits an entry that was proposed after it.
const OUTAGE_MAX: Duration = Duration::from_secs(10);

/// A voter that was killed in a joint membership.
#[derive(Clone, Copy, Debug)]
pub(super) struct Loss {
    range: RangeId,
    /// Position of the joint membership.
    position: LogIndex,
    machine: usize,
    at: Duration,
}

impl Loss {
    /// Kills `machine`, which has a voter of the joint membership of `range` at `position`.
    pub(super) fn cause(
        cluster: &mut Cluster,
        range: RangeId,
        position: LogIndex,
        machine: usize,
    ) -> Self {
        cluster.say(format_args!("n{} is lost while the voters of {range} change", machine + 1));
        cluster.kill(machine);
        Self { range, position, machine, at: cluster.elapsed() }
    }

    /// Restarts the machine if the range has continued without it, or was dropped. Returns whether
    /// it did.
    ///
    /// # Errors
    /// [`Violation`]: the range has not continued in time.
    pub(super) fn heal(&self, cluster: &mut Cluster) -> Result<bool, Violation> {
        let nodes = (0..cluster.nodes()).filter_map(|machine| cluster.node(machine));
        let replicas = nodes.filter_map(|node| node.registry().replica(self.range));
        let known: Vec<_> = replicas.map(|r| (r.reader().point().index, r.membership())).collect();
        // If the leader was lost before others had the joint membership, another entry replaces it.
        let is_later = |(applied, known): &(LogIndex, MembershipInfo)| {
            let is_other = known.position.is_some_and(|at| at.index != self.position);
            known.committed && is_other && *applied >= self.position
        };
        let (range, took) = (self.range, cluster.elapsed() - self.at);
        if known.is_empty() || known.iter().any(is_later) {
            cluster.say(format_args!("{range} goes on after {took:?}"));
            if cluster.state(self.machine) == MachineState::Down {
                cluster.start(self.machine);
            }
            return Ok(true);
        }
        if took > OUTAGE_MAX {
            return Err(Violation(format!("{range} waits for one lost voter: {known:?}")));
        }
        Ok(false)
    }
}

/// Returns the voters without each of which both sets of `membership` have a majority.
pub(super) fn dispensable(membership: &MembershipInfo) -> BTreeSet<ReplicaId> {
    let sets = &membership.voters;
    let is_spare = |id: &ReplicaId| sets.iter().all(|set| set.len() > 2 || !set.contains(id));
    sets.iter().flatten().copied().filter(is_spare).collect()
}
