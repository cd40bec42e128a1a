//! The voters of a range, according to its own membership.
//!
//! Replicas move, so the descriptor that a replica was created from is not a reliable list of the
//! others.
//!
//! `HostedReplica` is a replica on this node. Its Raft membership has one set of voters, or the old
//! and the new set during a joint change. The membership's `position` is its log index, and is
//! `None` in a replica that is still empty.
//!
//! A *range* is a shard with its own Raft group. `hosted.descriptor` and `hosted.range` describe it
//! as it was when the replica was created, and a `parent_range_id` other than 0 means that a split
//! created it. The *map* is the cluster's published list of ranges, which may lag behind their
//! memberships.

use std::collections::BTreeSet;

use holdfast_model::{NodeId, RangeDescriptor, ReplicaId, ReplicaRole};
use holdfast_replica::{HostedReplica, MembershipInfo};

/// Returns the nodes of the other voters of a range.
pub fn other_voters(hosted: &HostedReplica) -> BTreeSet<NodeId> {
    others(&hosted.replica.membership(), hosted.group.replica)
}

/// Returns the nodes of all voters of a range; while its members change, those that it will have.
pub(crate) fn all_voters(hosted: &HostedReplica) -> BTreeSet<NodeId> {
    voter_nodes(hosted).pop().unwrap_or_default()
}

/// Returns the nodes of the voters in the map's copy of a range.
pub(crate) fn voters_of(range: &RangeDescriptor) -> BTreeSet<NodeId> {
    let voters = range.replicas.iter().filter(|replica| replica.role == ReplicaRole::Voter);
    voters.map(|replica| replica.node).collect()
}

/// Returns the nodes of each set of voters of a range.
pub(crate) fn voter_nodes(hosted: &HostedReplica) -> Vec<BTreeSet<NodeId>> {
    let membership = hosted.replica.membership();
    if membership.position.is_none() && hosted.descriptor.parent_range_id != 0 {
        // The new range of a split learns its members only with its data.
        return vec![holdfast_health::voters(&hosted.range).collect()];
    }
    let nodes = |ids: &BTreeSet<_>| {
        ids.iter().filter_map(|id| membership.members.get(id).copied()).collect()
    };
    membership.voters.iter().map(nodes).collect()
}

/// Whether a replica has a vote and keeps it. A replica that was created to bootstrap its range
/// counts as a voter before it has a membership. One that a move adds has no vote until it is
/// promoted.
pub(crate) fn votes(hosted: &HostedReplica) -> bool {
    let own = hosted.group.replica;
    let created = hosted.range.replicas.iter().find(|replica| replica.id == own);
    let is_first_leader = created.is_some_and(|replica| replica.role == ReplicaRole::Voter);
    has_vote(&hosted.replica.membership(), own, is_first_leader)
}

fn has_vote(membership: &MembershipInfo, own: ReplicaId, is_first_leader: bool) -> bool {
    match membership.position {
        // A voter that is being removed sees the joint membership, and no later one. So only the
        // new set counts.
        Some(_) => membership.voters.last().is_some_and(|voters| voters.contains(&own)),
        None => is_first_leader,
    }
}

fn others(membership: &MembershipInfo, own: ReplicaId) -> BTreeSet<NodeId> {
    let voters = membership.voters.iter().flatten().filter(|id| **id != own);
    voters.filter_map(|id| membership.members.get(id).copied()).collect()
}

#[cfg(test)]
mod tests {
    use holdfast_kv::LogPosition;
    use holdfast_model::{LogIndex, Term};

    use super::*;

    #[test]
    fn leadership_can_go_to_voters_old_and_new_and_never_to_a_learner() {
        let set = |ids: &[u64]| ids.iter().copied().map(ReplicaId).collect::<BTreeSet<_>>();
        let joint = MembershipInfo {
            voters: vec![set(&[1, 2]), set(&[1, 3])],
            members: (1..=4).map(|id| (ReplicaId(id), NodeId(10 + id))).collect(),
            ..MembershipInfo::default()
        };
        assert_eq!(others(&joint, ReplicaId(1)), BTreeSet::from([NodeId(12), NodeId(13)]));
        let alone = MembershipInfo { voters: vec![set(&[1])], ..joint };
        assert_eq!(others(&alone, ReplicaId(1)), BTreeSet::new());
    }

    #[test]
    fn a_founder_votes_from_the_beginning_a_newcomer_later_and_a_leaver_no_more() {
        let own = ReplicaId(4);
        let unknown = MembershipInfo::default();
        assert!(has_vote(&unknown, own, true) && !has_vote(&unknown, own, false));
        let position = LogPosition { term: Term(1), leader: ReplicaId(1), index: LogIndex(7) };
        let set = |ids: [u64; 2]| BTreeSet::from(ids.map(ReplicaId));
        let (with, without) = ([1, 4], [1, 2]);
        for (voters, is_voter) in [
            (vec![set(without)], false),
            (vec![set(without), set(with)], true),
            (vec![set(with)], true),
            (vec![set(with), set(without)], false),
        ] {
            let known = MembershipInfo { position: Some(position), voters, ..unknown.clone() };
            assert_eq!(has_vote(&known, own, true), is_voter, "{known:?}");
        }
    }
}
