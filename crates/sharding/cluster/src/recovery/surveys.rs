//! Combines the reports (*surveys*) of the remaining nodes in a recovery, and checks whether they
//! allow it.
//!
//! A *recovery* rebuilds the ranges (shards) that have lost their majority, after the operator has
//! declared some nodes permanently *lost*. Range 0, which stores the cluster's metadata, may be one
//! of them. So the state of the cluster has to be derived from each node's survey, which has its
//! replicas, its cached *map* of nodes and ranges, and its fence.
//!
//! A *fence* is the record that a node stores until the recovery has finished. It lists the lost
//! nodes, and the ranges that are *held* (paused) in order to be *forced* (rebuilt from one
//! replica). With the fences, a second run can continue a recovery that was interrupted.
//!
//! For example, the newest map has revision 90, but the remaining replica of range 0 has only
//! reached 80. Once that replica is forced, it yields a map with a revision above 90 that lacks the
//! last changes. So the map of revision 90 is saved in the fences, and is preferred to newer ones.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_model::{LogIndex, NodeId, RangeId, ReplicaId};
use holdfast_placement::Membership;
use holdfast_placement::recovery::{Condition, EntryId, NodeFence, RangeRemains, RemainingReplica};
use holdfast_wire::peer::v1::replica_survey::State;
use holdfast_wire::peer::v1::{
    HighestIds, NodeSurvey, RecoveryFence, RecoveryNotes, ReplicaSurvey, SurveyedMembership,
};
use holdfast_wire::v1;
use prost::Message;

use crate::system_range::layout::Records;
use crate::versions::RECOVERY;

/// The system range.
pub(super) const SYSTEM_RANGE: RangeId = RangeId(0);

/// The reports of the remaining nodes.
#[derive(Debug, Default)]
pub(super) struct Surveys {
    /// The nodes that the operator has named, and those of an unfinished recovery.
    pub(super) lost: BTreeSet<NodeId>,
    pub(super) nodes: BTreeMap<NodeId, NodeSurvey>,
    /// The backups from which the caller can restore the data of ranges.
    pub(super) backups: v1::RecoveryBackups,
    /// The data that coordinators (the nodes that run a recovery) have saved in the fences, merged.
    /// It includes the cluster map from before range 0 was forced.
    notes: RecoveryNotes,
}

impl Surveys {
    pub(super) fn new(lost: BTreeSet<NodeId>) -> Self {
        Self { lost, ..Self::default() }
    }

    /// Adds the survey of one node.
    pub(super) fn add(&mut self, survey: NodeSurvey) {
        if let Some(fence) = &survey.fence {
            self.lost.extend(fence.lost_node_ids.iter().copied().map(NodeId));
            // The field `plan` holds the encoded notes of the coordinator, which nodes only store.
            let notes = RecoveryNotes::decode(&*fence.plan).unwrap_or_default();
            let maps = self.notes.map.take().into_iter().chain(notes.map);
            self.notes.map = maps.max_by_key(|map| map.revision);
            self.notes.nodes.extend(notes.nodes);
            // Ranges that were held when a further node was lost, and may have been forced there.
            self.notes.doubtful_range_ids.extend(notes.doubtful_range_ids);
        }
        self.nodes.insert(NodeId(survey.node_id), survey);
    }

    fn fences(&self) -> impl Iterator<Item = &RecoveryFence> {
        self.nodes.values().filter_map(|survey| survey.fence.as_ref())
    }

    /// Whether any node stores a fence.
    pub(super) fn is_unfinished(&self) -> bool {
        self.fences().next().is_some()
    }

    /// Returns the time at which the unfinished recovery has begun, if there is one.
    pub(super) fn started_at_ms(&self) -> Option<u64> {
        self.fences().map(|fence| fence.started_at_ms).min()
    }

    /// Whether the unfinished recovery rebuilds any range.
    pub(super) fn holds_ranges(&self) -> bool {
        self.fences().any(|fence| !fence.held_range_ids.is_empty())
    }

    /// Whether range 0 is forced by this recovery, and so may have forgotten changes.
    pub(super) fn is_rolled_back(&self) -> bool {
        self.fences().any(|fence| fence.held_range_ids.contains(&SYSTEM_RANGE.0))
    }

    /// Returns the nodes whose connections some remaining node already refuses, because this
    /// recovery or an earlier one has declared them lost.
    fn refused(&self) -> BTreeSet<NodeId> {
        let refused = self.nodes.values().flat_map(|survey| &survey.refused_node_ids);
        refused.copied().map(NodeId).collect()
    }

    /// Returns the nodes that this recovery or an earlier one has lost.
    pub(super) fn gone(&self) -> BTreeSet<NodeId> {
        &self.refused() | &self.lost
    }

    /// Returns the newest map that any node has now.
    fn newest_map(&self) -> Option<&v1::MapResponse> {
        self.nodes.values().filter_map(|survey| survey.map.as_ref()).max_by_key(|map| map.revision)
    }

    /// Returns the most complete map. A forced range 0 gives its map a higher revision than any
    /// before, although it may have lost changes.
    pub(super) fn best_map(&self) -> Option<&v1::MapResponse> {
        self.notes.map.as_ref().filter(|_| self.is_rolled_back()).or_else(|| self.newest_map())
    }

    /// Returns the nodes that have to respond, with their peer addresses. `records` is this node's
    /// copy of range 0, which may be old or empty.
    pub(super) fn members(&self, records: &Records) -> BTreeMap<NodeId, String> {
        let mapped = || self.best_map().into_iter().chain(self.newest_map()).flat_map(|m| &m.nodes);
        let recorded = mapped().map(|node| node.id).chain(records.nodes.keys().copied());
        let highest = recorded.max().unwrap_or(0);
        // These have joined since any map was made. A survey's `known` are the peers that its node
        // has contacted or learned of.
        let contacted = self.nodes.values().flat_map(|survey| &survey.known);
        let contacted = contacted.filter(|node| node.node_id > highest);
        let mut members: BTreeMap<_, _> =
            contacted.map(|node| (NodeId(node.node_id), node.peer_address.clone())).collect();
        let described = self.notes.nodes.iter().chain(mapped());
        members.extend(described.map(|node| (NodeId(node.id), node.peer_address.clone())));
        let gone = self.gone();
        members.retain(|id, _| !gone.contains(id));
        members
    }

    /// Returns the highest IDs that any node has stored.
    pub(super) fn highest_ids(&self) -> HighestIds {
        let highest = |of: fn(&HighestIds) -> u64| {
            self.nodes.values().filter_map(|node| node.highest.as_ref()).map(of).max().unwrap_or(0)
        };
        HighestIds {
            node_id: highest(|ids| ids.node_id),
            range_id: highest(|ids| ids.range_id),
            replica_id: highest(|ids| ids.replica_id),
            keyspace_id: highest(|ids| ids.keyspace_id),
        }
    }

    /// Returns the shortest time for which any node has not heard from a lost one, with the lost
    /// node and the one that heard it. Nodes that are already refused or removed do not count.
    pub(super) fn shortest_downtime(&self) -> Option<(Duration, NodeId, NodeId)> {
        let refused = self.refused();
        let mapped = self.best_map().into_iter().flat_map(|map| &map.nodes);
        let mapped: BTreeSet<u64> = mapped.map(|node| node.id).collect();
        let mut silences = Vec::new();
        for (peer, survey) in &self.nodes {
            for downtime in &survey.silences {
                let lost = NodeId(downtime.node_id);
                let is_member = mapped.contains(&lost.0) || downtime.connected;
                if is_member && !refused.contains(&lost) {
                    let silent_ms = if downtime.connected { 0 } else { downtime.silent_ms };
                    silences.push((Duration::from_millis(silent_ms), lost, *peer));
                }
            }
        }
        silences.into_iter().min()
    }

    /// Checks the conditions under which a recovery may begin.
    ///
    /// # Errors
    /// The reason to refuse it, with the remedy.
    pub(super) fn check(&self, downtime_min: Duration) -> Result<(), String> {
        if let Some(NodeId(unknown)) = self.unknown_lost_node() {
            return Err(format!("the cluster has no node {unknown}; see `holdfast cluster nodes`"));
        }
        let too_short = self.shortest_downtime().filter(|(downtime, ..)| *downtime < downtime_min);
        if let Some((downtime, NodeId(lost), NodeId(peer))) = too_short {
            if downtime.is_zero() {
                return Err(format!(
                    "node {lost} is not lost: node {peer} is connected to it; make it reachable \
                     for all nodes and leave it out of --lost, or stop it permanently"
                ));
            }
            return Err(format!(
                "node {peer} heard from node {lost} only {} s ago, but {} s are required; try \
                 again in {} s",
                downtime.as_secs(),
                downtime_min.as_secs_f64().ceil(),
                downtime_min.saturating_sub(downtime).as_secs() + 1,
            ));
        }
        self.check_versions()
    }

    /// Returns a lost node whose ID is above all that the surveyed nodes have stored.
    pub(super) fn unknown_lost_node(&self) -> Option<NodeId> {
        let highest = self.highest_ids().node_id;
        self.lost.iter().copied().find(|node| node.0 > highest)
    }

    /// Returns the highest cluster version that any node is at.
    pub(super) fn cluster_version(&self) -> u32 {
        self.nodes.values().map(|node| node.cluster_version).max().unwrap_or(0)
    }

    /// One node at the version proves that the upgrade was finalized. The fence raises the others.
    fn check_versions(&self) -> Result<(), String> {
        let version = self.cluster_version();
        if version < RECOVERY {
            return Err(format!(
                "a recovery requires cluster version {RECOVERY}, but the cluster is at version \
                 {version}; if the system range (range 0) has a quorum, run `holdfast cluster \
                 upgrade --finalize --without {}`; otherwise export each keyspace with `holdfast \
                 -o json scan --read follower`, and `holdfast load` it into a new cluster",
                listed(&self.lost)
            ));
        }
        match self.nodes.values().find(|node| node.newest_version < RECOVERY) {
            Some(old) => Err(format!("node {} runs an older version; upgrade it", old.node_id)),
            None => Ok(()),
        }
    }

    /// Returns the replicas of all nodes, by range.
    pub(super) fn by_range(&self) -> BTreeMap<RangeId, Vec<(&NodeSurvey, &ReplicaSurvey)>> {
        let mut ranges: BTreeMap<_, Vec<_>> = BTreeMap::new();
        for node in self.nodes.values() {
            for replica in &node.replicas {
                ranges.entry(RangeId(replica.range_id)).or_default().push((node, replica));
            }
        }
        ranges
    }

    /// Returns what remains of each range that has a replica or is held.
    pub(super) fn remains(&self) -> BTreeMap<RangeId, RangeRemains> {
        let mut ranges: BTreeMap<RangeId, RangeRemains> = BTreeMap::new();
        for node in self.nodes.values() {
            let removed: BTreeMap<_, _> =
                node.removed.iter().map(|one| (one.range_id, one.replica_id)).collect();
            for replica in &node.replicas {
                let is_removed = removed.get(&replica.range_id) >= Some(&replica.replica_id);
                let range = ranges.entry(RangeId(replica.range_id)).or_default();
                range.replicas.push(remnant(NodeId(node.node_id), replica, is_removed));
            }
        }
        let forced_elsewhere: BTreeSet<_> = self.notes.doubtful_range_ids.iter().collect();
        for fence in self.fences() {
            let has_lost_more = fence.lost_node_ids.len() < self.lost.len();
            for id in &fence.held_range_ids {
                let range = ranges.entry(RangeId(*id)).or_default();
                range.is_held = true;
                range.was_forced_elsewhere |= has_lost_more || forced_elsewhere.contains(id);
            }
        }
        ranges
    }

    /// Returns the fence of each node.
    pub(super) fn node_fences(&self) -> BTreeMap<NodeId, NodeFence> {
        let fence = |(id, node): (&NodeId, &NodeSurvey)| {
            let held = node.fence.iter().flat_map(|fence| &fence.held_range_ids);
            (*id, NodeFence { attempt: node.attempt, held: held.copied().map(RangeId).collect() })
        };
        self.nodes.iter().map(fence).collect()
    }

    /// Returns the notes for the next fence.
    pub(super) fn next_notes(&self) -> RecoveryNotes {
        let forced_elsewhere =
            self.remains().into_iter().filter(|(_, range)| range.was_forced_elsewhere);
        RecoveryNotes {
            map: self.best_map().cloned(),
            nodes: self.nodes.values().filter_map(|node| node.node.clone()).collect(),
            doubtful_range_ids: forced_elsewhere.map(|(id, _)| id.0).collect(),
        }
    }

    /// Returns the highest revision of each range that any node has applied or shown to a client.
    pub(super) fn seen_revisions(&self) -> BTreeMap<RangeId, u64> {
        let mut seen = BTreeMap::new();
        for node in self.nodes.values() {
            let applied = node.replicas.iter().map(|one| (one.range_id, one.revision));
            let shown = node.shown.iter().map(|one| (one.range_id, one.revision));
            let copied = node.map.iter().map(|map| (SYSTEM_RANGE.0, map.revision));
            for (range, revision) in applied.chain(shown).chain(copied) {
                let known: &mut u64 = seen.entry(RangeId(range)).or_default();
                *known = revision.max(*known);
            }
        }
        seen
    }

    /// Returns the highest term of each range in any vote, log or map.
    pub(super) fn seen_terms(&self) -> BTreeMap<RangeId, u64> {
        let replicas = self.nodes.values().flat_map(|node| &node.replicas);
        let maps = self.nodes.values().filter_map(|node| node.map.as_ref()).chain(&self.notes.map);
        let mapped = maps.flat_map(|map| &map.ranges).map(|one| (one.id, one.membership_term));
        let mut seen = BTreeMap::new();
        for (range, term) in replicas.map(|one| (one.range_id, one.term)).chain(mapped) {
            let known: &mut u64 = seen.entry(RangeId(range)).or_default();
            *known = term.max(*known);
        }
        seen
    }

    /// Returns the median of the wall clocks, in milliseconds since the Unix epoch; of two, the
    /// later one.
    pub(super) fn wall_ms(&self) -> u64 {
        let mut clocks: Vec<u64> = self.nodes.values().map(|node| node.wall_ms).collect();
        clocks.sort_unstable();
        clocks.get(clocks.len() / 2).copied().unwrap_or(0)
    }

    /// Returns the highest number of recoveries in any map or backup.
    pub(super) fn recoveries(&self) -> u64 {
        let maps = self.nodes.values().filter_map(|node| node.map.as_ref()).chain(&self.notes.map);
        maps.map(|map| map.recoveries).fold(self.backups.recoveries, u64::max)
    }

    /// Returns the keyspaces whose backup is newer than what the nodes know of range 0.
    pub(super) fn later_keyspaces(&self) -> impl Iterator<Item = &v1::Keyspace> {
        let known = self.best_map().map_or(0, |map| map.revision);
        let later = self.backups.keyspaces.iter().filter(move |one| one.system_revision > known);
        later.filter_map(|one| one.keyspace.as_ref())
    }

    /// Returns the survey of a replica.
    pub(super) fn replica(&self, node: NodeId, replica: ReplicaId) -> Option<&ReplicaSurvey> {
        self.nodes.get(&node)?.replicas.iter().find(|one| one.replica_id == replica.0)
    }
}

/// Returns node IDs as `--lost` takes them.
pub(super) fn listed(nodes: &BTreeSet<NodeId>) -> String {
    nodes.iter().map(|node| node.0.to_string()).collect::<Vec<_>>().join(",")
}

fn remnant(node: NodeId, replica: &ReplicaSurvey, is_removed: bool) -> RemainingReplica {
    let condition = match replica.state() {
        _ if is_removed => Condition::Retired,
        State::Retired => Condition::Retired,
        State::Running if replica.distrusted => Condition::Distrusted,
        State::Running => Condition::Usable,
        State::Closed | State::Unspecified => Condition::Closed,
    };
    let last = replica.last.as_ref();
    RemainingReplica {
        node,
        replica: ReplicaId(replica.replica_id),
        condition,
        last: last.map(|last| EntryId { term: last.term, leader: last.leader, index: last.index }),
        membership: replica.membership.as_ref().map(membership).unwrap_or_default(),
        committed: replica.committed_membership.as_ref().map(membership).unwrap_or_default(),
    }
}

fn membership(surveyed: &SurveyedMembership) -> Membership {
    let sets = surveyed.voters.iter().map(|set| set.replica_ids.iter().copied().map(ReplicaId));
    let members = surveyed.members.iter().map(|one| (ReplicaId(one.id), NodeId(one.node_id)));
    Membership {
        position: LogIndex(surveyed.position.as_ref().map_or(0, |entry| entry.index)),
        voters: sets.map(Iterator::collect).collect(),
        members: members.collect(),
    }
}
