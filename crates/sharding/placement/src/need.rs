//! The most urgent shortcoming of a range's replicas.

use std::cmp::Reverse;

use holdfast_model::{NodeId, RangeId, ReplicaId};

use crate::choice::{candidates, is_in_new_zone};
use crate::plan::Planner;
use crate::{Cause, NodeState, Range, silence};

/// The replicas that a range should get and lose.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Need {
    pub cause: Cause,
    pub remove: Vec<ReplicaId>,
    /// The number of replicas to add.
    pub add: usize,
}

/// Returns how many voters a range can do without. Three voters never become two: one of two dead
/// nodes would stop the range, as with a single voter.
pub(crate) fn surplus(voters: usize, wanted: usize) -> usize {
    match (voters, wanted) {
        (3, 1) => 2,
        (3, 2) => 0,
        _ => usize::from(voters > wanted),
    }
}

impl Planner<'_> {
    /// Returns the most urgent need of `range`, as if no move were planned.
    pub fn need(&self, id: RangeId, range: &Range) -> Option<Need> {
        let voters = range.voters().len();
        let wanted = self.view.voters_wanted(id, range);
        let surplus = surplus(voters, wanted);
        let worst = self.worst(range);
        if surplus > 0 {
            let cause = worst.map_or(Cause::Surplus, |(cause, _)| cause);
            let remove = self.least_useful(range, surplus);
            let add = usize::from(self.holds_zone(range, &remove, wanted));
            return Some(Need { cause, remove, add });
        }
        if let Some((cause, replica)) = worst {
            return Some(Need { cause, remove: vec![replica], add: 1 });
        }
        if voters < wanted {
            // One voter never becomes two, so a range that should have two gets three.
            let add = if voters == 1 { 2 } else { 1 };
            return Some(Need { cause: Cause::Missing, remove: Vec::new(), add });
        }
        let remove = vec![self.crowded(range)?];
        Some(Need { cause: Cause::Zones, remove, add: 1 })
    }

    /// Returns the voter that most urgently has to be replaced, and why.
    pub fn worst(&self, range: &Range) -> Option<(Cause, ReplicaId)> {
        range.voters().iter().filter_map(|id| Some((self.trouble(range, *id)?, *id))).min()
    }

    /// Whether the replicas of `host` are replaced because its logs stand still.
    pub fn is_stuck(&self, host: NodeId) -> bool {
        self.view.nodes.get(&host).is_some_and(|node| silence::is_stuck(self.view, node))
    }

    fn trouble(&self, range: &Range, replica: ReplicaId) -> Option<Cause> {
        let host = range.copy.members.get(&replica)?;
        if range.retired.contains(&replica) {
            return Some(Cause::Damaged);
        }
        let is_removed = self.view.nodes.get(host).is_some_and(|n| n.state == NodeState::Removed);
        if self.replaced.contains(host) || self.is_stuck(*host) || is_removed {
            return Some(Cause::Lost);
        }
        let is_leaving = self.view.nodes.get(host).is_none_or(crate::Node::is_leaving);
        is_leaving.then_some(Cause::Drain)
    }

    /// Whether `remove` is one voter on a node that is drained, and the only one in a zone that the
    /// range needs and that has a node for another. It is replaced then, and a different voter goes
    /// later. That needs more voters that answer than its removal does, so all of them have to.
    fn holds_zone(&self, range: &Range, remove: &[ReplicaId], wanted: usize) -> bool {
        let [replica] = remove else { return false };
        let is_drained = self.trouble(range, *replica) == Some(Cause::Drain);
        let is_sound = |id: &ReplicaId| {
            let node = self.view.node_of(range, *id);
            node.is_some_and(|node| node.silent_for.is_zero()) && !range.retired.contains(id)
        };
        let staying = range.nodes_without(remove);
        let needed = self.loads.zones_of(&range.nodes_without(&[])).min(wanted);
        is_drained
            && range.voters().iter().all(is_sound)
            && self.loads.zones_of(&staying) < needed
            && self.has_new_zone(range, &staying)
    }

    /// Whether a node in a zone without any of `staying` could take a replica of `range`.
    fn has_new_zone(&self, range: &Range, staying: &[NodeId]) -> bool {
        let found = candidates(&self.loads, range, staying).unwrap_or_default();
        found.iter().any(|load| is_in_new_zone(&self.loads, load, staying))
    }

    /// Returns `count` voters to do without: those that are lost, then those with wrong content,
    /// then those with a bad sector, then others in trouble, then silent ones, then those whose
    /// zone has another, then those on the fullest nodes.
    fn least_useful(&self, range: &Range, count: usize) -> Vec<ReplicaId> {
        let mut chosen = Vec::new();
        while chosen.len() < count {
            let zones = |without: &[ReplicaId]| self.loads.zones_of(&range.nodes_without(without));
            let key = |id: &ReplicaId| {
                let with: Vec<_> = chosen.iter().copied().chain([*id]).collect();
                let trouble = self.trouble(range, *id);
                let silence = self.view.node_of(range, *id).map(|node| node.silent_for);
                let rank = (trouble.is_none(), trouble, Reverse(silence), Reverse(zones(&with)));
                // A lost replica does not answer: those that stay have to be a majority.
                let is_there = trouble != Some(Cause::Lost);
                let is_sound = (!range.wrong.contains(id), !range.unreadable.contains(id));
                ((is_there, is_sound, rank), self.relief(range, *id))
            };
            let rest = range.voters().iter().copied().filter(|id| !chosen.contains(id));
            let keyed = rest.map(|id| (key(&id), id));
            let least = keyed.min_by(|((a, x), _), ((b, y), _)| a.cmp(b).then(x.total_cmp(y)));
            let Some((_, id)) = least else { break };
            chosen.push(id);
        }
        chosen
    }

    /// Returns the change of the common measure if the replica goes.
    fn relief(&self, range: &Range, replica: ReplicaId) -> f64 {
        let load = range.copy.members.get(&replica).and_then(|node| self.loads.get(*node));
        load.map_or(0.0, |load| self.loads.change(load, range, -1.0))
    }

    /// Returns a voter that shares its zone with another, if a node in an unused zone could take
    /// its place.
    fn crowded(&self, range: &Range) -> Option<ReplicaId> {
        let hosts = range.nodes_without(&[]);
        let zones = self.loads.zones_of(&hosts);
        if zones >= hosts.len().min(self.loads.zones) {
            return None;
        }
        let shares_zone =
            |id: &&ReplicaId| self.loads.zones_of(&range.nodes_without(&[**id])) == zones;
        let crowded = range.voters().iter().filter(shares_zone);
        let with_relief = crowded.map(|id| (self.relief(range, *id), *id));
        let (_, id) = with_relief.min_by(|a, b| a.0.total_cmp(&b.0))?;
        self.has_new_zone(range, &range.nodes_without(&[id])).then_some(id)
    }
}
