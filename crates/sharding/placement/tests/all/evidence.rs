//! Evidence against replicas, and the ids that a node never takes again.

use holdfast_model::{LogIndex, NodeId, RangeId, ReplicaId};
use holdfast_placement::{DestroyVerdict, Membership, Refusal, ReplicaRecord, destroy, may_create};

const NODE: NodeId = NodeId(4);
const REPLICA: ReplicaId = ReplicaId(7);

fn record(removed_at: Option<u64>) -> ReplicaRecord {
    let removed_at = removed_at.map(LogIndex);
    ReplicaRecord { range: RangeId(1), node: NODE, planned_on: Some(LogIndex(3)), removed_at }
}

#[test]
fn only_evidence_that_names_the_node_destroys_a_replica() {
    assert_eq!(destroy(NODE, REPLICA, &record(None), None), DestroyVerdict::Keep);
    assert_eq!(destroy(NodeId(5), REPLICA, &record(Some(9)), None), DestroyVerdict::Keep);
    assert_eq!(destroy(NODE, REPLICA, &record(Some(9)), None), DestroyVerdict::Destroy);
}

#[test]
fn a_member_of_a_newer_membership_is_never_destroyed() {
    let membership = |position| Membership {
        position: LogIndex(position),
        voters: vec![[REPLICA].into()],
        members: [(REPLICA, NODE)].into(),
    };
    let verdict = |position| destroy(NODE, REPLICA, &record(Some(9)), Some(&membership(position)));
    assert_eq!(verdict(8), DestroyVerdict::Destroy, "it was a member before");
    assert_eq!(verdict(10), DestroyVerdict::Alarm);
}

#[test]
fn a_removed_replica_is_never_created_again_nor_an_older_one() {
    let removed = Some(REPLICA);
    assert_eq!(may_create(REPLICA, None, removed), Err(Refusal::Removed));
    assert_eq!(may_create(ReplicaId(6), None, removed), Err(Refusal::Removed));
    assert_eq!(may_create(ReplicaId(8), None, removed), Ok(()));
}

#[test]
fn a_node_has_one_replica_of_a_range_at_a_time() {
    let other = Some(ReplicaId(6));
    assert_eq!(may_create(REPLICA, other, None), Err(Refusal::Occupied(ReplicaId(6))));
    assert_eq!(may_create(REPLICA, Some(REPLICA), None), Ok(()), "it exists already");
}
