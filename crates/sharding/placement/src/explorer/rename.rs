//! Canonicalizes a state of the model checker: replica IDs and log positions are renumbered by
//! rank.
//!
//! Both grow forever. Without this, a schedule that cycles would never reach a state that was seen
//! before.
//!
//! A `World` is that state, for one range (shard). Range 0 stores the cluster's metadata. These
//! fields contain IDs or positions:
//! * `committed`, `tail` and `published`: the committed membership, a proposed one, and the one
//!   that the leader has published in range 0.
//! * `deposed`: a replaced leader that does not know it yet, with its membership.
//! * `leader`, `caught_up` and `retired`: the leader, the learners that have caught up, and the
//!   damaged replicas.
//! * `disks` and `in_flight`: the replicas that exist, and those whose creation is requested.
//! * `highest_removed`: the highest removed replica that each node knows of.
//! * `records` and `old_copies`: the range's replicas and planned move in range 0, and that move in
//!   the outdated copies of nodes.

use std::collections::BTreeMap;

use holdfast_model::{LogIndex, ReplicaId};

use super::world::World;
use crate::{Membership, PlannedMove, ReplicaRecord};

/// All IDs and positions in use, ascending. The new name of each is its index.
struct Renumbering {
    replicas: Vec<ReplicaId>,
    positions: Vec<LogIndex>,
}

impl World {
    /// Returns the same state with the smallest names that keep the order.
    pub fn renamed(mut self) -> Self {
        let names = Renumbering {
            replicas: self.replicas().into_iter().collect(),
            positions: self.positions().into_iter().collect(),
        };
        names.membership(&mut self.committed);
        names.membership(&mut self.published);
        self.tail.iter_mut().for_each(|tail| names.membership(tail));
        if let Some((replica, membership)) = &mut self.deposed {
            *replica = names.replica(*replica);
            names.membership(membership);
        }
        self.leader = self.leader.map(|id| names.replica(id));
        self.caught_up = self.caught_up.iter().map(|id| names.replica(*id)).collect();
        self.retired = self.retired.iter().map(|id| names.replica(*id)).collect();
        names.keys(&mut self.disks);
        names.keys(&mut self.in_flight);
        self.highest_removed.values_mut().for_each(|id| *id = names.replica(*id));
        names.keys(&mut self.records.replicas);
        self.records.replicas.values_mut().for_each(|record| names.record(record));
        let old = self.old_copies.values_mut().flatten();
        old.chain(&mut self.records.planned_move)
            .for_each(|planned_move| names.planned_move(planned_move));
        self
    }
}

impl Renumbering {
    fn replica(&self, id: ReplicaId) -> ReplicaId {
        ReplicaId(self.replicas.partition_point(|other| *other < id) as u64)
    }

    fn position(&self, position: LogIndex) -> LogIndex {
        LogIndex(self.positions.partition_point(|other| *other < position) as u64)
    }

    fn keys<T>(&self, map: &mut BTreeMap<ReplicaId, T>) {
        let old = std::mem::take(map);
        map.extend(old.into_iter().map(|(id, value)| (self.replica(id), value)));
    }

    fn membership(&self, membership: &mut Membership) {
        membership.position = self.position(membership.position);
        for set in &mut membership.voters {
            *set = set.iter().map(|id| self.replica(*id)).collect();
        }
        self.keys(&mut membership.members);
    }

    fn record(&self, record: &mut ReplicaRecord) {
        record.planned_on = record.planned_on.map(|position| self.position(position));
        record.removed_at = record.removed_at.map(|position| self.position(position));
    }

    fn planned_move(&self, planned_move: &mut PlannedMove) {
        planned_move.planned_on = self.position(planned_move.planned_on);
        self.keys(&mut planned_move.add);
        planned_move.remove = planned_move.remove.iter().map(|id| self.replica(*id)).collect();
    }
}
