//! The fates of ranges whose replicas are not sound, which the explorer does not model.

use std::collections::BTreeSet;

use holdfast_model::{LogIndex, NodeId, ReplicaId};
use holdfast_placement::Membership;
use holdfast_placement::recovery::{
    Condition, EntryId, Fate, RangeRemains, RemainingReplica, Survivor,
};

/// Returns the remains of a range with `voters`: the condition and log length of the first ones.
fn remains(voters: u64, replicas: &[(Condition, u64)]) -> RangeRemains {
    let ids: BTreeSet<_> = (1..=voters).map(ReplicaId).collect();
    let members = ids.iter().map(|id| (*id, NodeId(id.0))).collect();
    let membership = Membership { position: LogIndex(1), voters: vec![ids], members };
    let remnant = |(id, (condition, index)): (u64, &(Condition, u64))| {
        let known = if *index > 0 { membership.clone() } else { Membership::default() };
        RemainingReplica {
            node: NodeId(id),
            replica: ReplicaId(id),
            condition: *condition,
            last: (*index > 0).then_some(EntryId { term: 1, leader: 1, index: *index }),
            membership: known.clone(),
            committed: known,
        }
    };
    RangeRemains { replicas: (1..).zip(replicas).map(remnant).collect(), ..Default::default() }
}

fn force(id: u64, index: u64, is_lossless: bool) -> Fate {
    let last = EntryId { term: 1, leader: 1, index };
    Fate::Force {
        survivor: Survivor { node: NodeId(id), replica: ReplicaId(id), last },
        is_lossless,
    }
}

#[test]
fn retired_distrusted_and_empty_replicas_never_survive() {
    use Condition::{Distrusted, Retired, Usable};
    assert_eq!(remains(5, &[(Distrusted, 9), (Usable, 7)]).fate(), force(2, 7, false));
    assert_eq!(remains(3, &[(Retired, 9), (Usable, 7)]).fate(), force(2, 7, false));
    assert_eq!(remains(7, &[(Retired, 9), (Distrusted, 9), (Usable, 0)]).fate(), Fate::NoSurvivor);
    assert_eq!(remains(3, &[(Distrusted, 7), (Usable, 9)]).fate(), Fate::Healthy, "it still votes");
}

#[test]
fn closed_replica_leaves_only_a_range_without_quorum_undecided() {
    use Condition::{Closed, Usable};
    assert_eq!(remains(3, &[(Usable, 7), (Closed, 9)]).fate(), Fate::Undecided(NodeId(2)));
    assert_eq!(remains(3, &[(Usable, 7), (Usable, 7), (Closed, 9)]).fate(), Fate::Healthy);
}

#[test]
fn nothing_is_lost_only_if_the_survivors_meet_every_majority() {
    use Condition::{Distrusted, Usable};
    assert_eq!(remains(2, &[(Usable, 7)]).fate(), force(1, 7, true));
    assert_eq!(remains(4, &[(Usable, 7), (Usable, 8)]).fate(), force(2, 8, true));
    assert_eq!(remains(4, &[(Usable, 7), (Distrusted, 8)]).fate(), force(1, 7, false));
    assert!(force(1, 7, false).is_worse_than(force(1, 7, true)));
    assert!(force(1, 6, false).is_worse_than(force(2, 7, false)));
    assert!(!force(1, 8, false).is_worse_than(force(2, 7, false)));
    assert!(Fate::NoSurvivor.is_worse_than(force(1, 7, false)));
    assert!(force(1, 7, false).is_worse_than(Fate::Healthy));
}

#[test]
fn range_needs_recovery_if_no_voter_of_its_quorum_can_be_elected() {
    use Condition::Usable;
    // Voters 1 and 2 are a quorum, but have not received the membership that says so.
    let mut range = remains(3, &[(Usable, 0), (Usable, 0), (Usable, 7)]);
    let learner = &mut range.replicas[2];
    learner.membership.voters = vec![[1, 2, 4].map(ReplicaId).into()];
    learner.membership.members.insert(ReplicaId(4), NodeId(4));
    assert_eq!(range.fate(), force(3, 7, true));
}

#[test]
fn writes_of_a_forced_survivor_that_became_corrupt_count_as_lost() {
    use Condition::{Retired, Usable};
    let mut range = remains(4, &[(Retired, 9), (Usable, 7), (Usable, 7)]);
    range.is_held = true;
    assert_eq!(range.fate(), force(2, 7, true));
    range.replicas[0].last = Some(EntryId { term: 1_001, leader: 1, index: 20 });
    assert_eq!(range.fate(), force(2, 7, false));
}
