//! Decides when a node may destroy one of its replicas, and when it must refuse to create one.
//!
//! Each replica has a record in the cluster's metadata. When a replica has left its range (shard),
//! the leader adds *evidence* to that record: the *position* (log index) of a Raft membership
//! without it.
//!
//! A node reads each record with evidence that names it, linearizably, even for replicas that it
//! does not have. It stores the ID as the highest removed one of the range, destroys the replica,
//! and then deletes the record. The stored ID lets it refuse a delayed request to create that
//! replica, which may arrive after all this.

use std::fmt;

use holdfast_model::{NodeId, ReplicaId};

use crate::rule::{Rule, is_enforced};
use crate::{Membership, ReplicaRecord};

/// Whether a replica may be destroyed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DestroyVerdict {
    /// There is no evidence against the replica on this node.
    Keep,
    /// Store the id as the highest removed one, destroy the replica if it is here, then delete the
    /// record.
    Destroy,
    /// There is evidence against a member of a newer membership: keep the replica, and raise an
    /// alarm. Only a bug causes this.
    Alarm,
}

/// Returns what `node` does with `replica`, whose record was read linearizably. `committed` is the
/// last committed membership that its own replica knows, if it has the replica.
pub fn destroy(
    node: NodeId,
    replica: ReplicaId,
    record: &ReplicaRecord,
    committed: Option<&Membership>,
) -> DestroyVerdict {
    let Some(removed_at) = record.removed_at.filter(|_| record.node == node) else {
        return DestroyVerdict::Keep;
    };
    let is_member = |membership: &Membership| {
        membership.position > removed_at && membership.members.contains_key(&replica)
    };
    if committed.is_some_and(is_member) { DestroyVerdict::Alarm } else { DestroyVerdict::Destroy }
}

/// The reason why a node does not create a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Refusal {
    /// The id, or a higher one of the range, was removed from this node. It is never created again.
    Removed,
    /// The node still has another replica of the range.
    Occupied(ReplicaId),
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Removed => f.write_str("the replica was permanently removed from this node"),
            Self::Occupied(ReplicaId(other)) => {
                write!(f, "the node still has replica {other} of the same range")
            }
        }
    }
}

/// Checks a request to create `replica` on a node that has `present` of the same range, and whose
/// highest removed one is `removed`. To create what exists already is allowed and does nothing.
///
/// # Errors
/// [`Refusal::Removed`] is final, [`Refusal::Occupied`] is not.
pub fn may_create(
    replica: ReplicaId,
    present: Option<ReplicaId>,
    removed: Option<ReplicaId>,
) -> Result<(), Refusal> {
    // `is_enforced` is true unless a test disables the rule.
    if removed.is_some_and(|removed| replica <= removed) && is_enforced(Rule::RemovedIds) {
        return Err(Refusal::Removed);
    }
    match present {
        Some(other) if other != replica => Err(Refusal::Occupied(other)),
        _ => Ok(()),
    }
}
