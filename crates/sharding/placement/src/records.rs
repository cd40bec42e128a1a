//! The members of a range, and the records of range 0 that speak of its replicas.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_model::{LogIndex, NodeId, RangeId, ReplicaId};

/// The members of a range, as set by one entry of its log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Membership {
    /// The index of that entry: the position of this membership.
    pub position: LogIndex,
    /// One set of voters, or the old and the new one while a change is under way.
    pub voters: Vec<BTreeSet<ReplicaId>>,
    /// All members, learners included, and the nodes that host them.
    pub members: BTreeMap<ReplicaId, NodeId>,
}

impl Membership {
    /// Whether a change of voters is under way.
    pub fn is_joint(&self) -> bool {
        self.voters.len() > 1
    }

    /// Whether `replica` votes, in either set.
    pub fn is_voter(&self, replica: ReplicaId) -> bool {
        self.voters.iter().any(|set| set.contains(&replica))
    }

    /// Whether `replica` is a member without a vote.
    pub fn is_learner(&self, replica: ReplicaId) -> bool {
        self.members.contains_key(&replica) && !self.is_voter(replica)
    }

    /// Returns the members without a vote.
    pub fn learners(&self) -> impl Iterator<Item = ReplicaId> {
        self.members.keys().copied().filter(|replica| !self.is_voter(*replica))
    }

    /// Returns the voters that remain once no change is under way.
    pub(crate) fn last_voters(&self) -> &BTreeSet<ReplicaId> {
        static NONE: BTreeSet<ReplicaId> = BTreeSet::new();
        self.voters.last().unwrap_or(&NONE)
    }
}

/// `sys/nodes/<id>`: the phases of a node's membership of the cluster, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum NodeState {
    /// Has an id and has not spoken under it yet.
    Joining,
    /// Takes replicas.
    Active,
    /// Gives its replicas away.
    Draining,
    /// Refused for good.
    Removed,
}

/// `sys/replicas/<id>`: a replica that exists or is about to, or the evidence that it may go.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReplicaRecord {
    /// Its range.
    pub range: RangeId,
    /// The node that hosts it.
    pub node: NodeId,
    /// The only position on which it may become a member; `None` for founders.
    pub planned_on: Option<LogIndex>,
    /// A position that no longer has it; the highest number once the keyspace is dropped. A record
    /// without one is active.
    pub removed_at: Option<LogIndex>,
}

impl ReplicaRecord {
    /// Whether there is no evidence against the replica.
    pub fn is_active(&self) -> bool {
        self.removed_at.is_none()
    }
}

/// Reasons to give a range other replicas, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Cause {
    /// A replica's data is damaged.
    Damaged,
    /// A replica's node has been silent, or its log has stood still, for too long.
    Lost,
    /// A replica's node is leaving.
    Drain,
    /// The range has fewer replicas than wanted.
    Missing,
    /// Its replicas could be spread more evenly over the zones.
    Zones,
    /// It has more replicas than wanted.
    Surplus,
    /// Its nodes hold more than their share.
    Balance,
}

/// `sys/moves/<range>`: the replicas that a range is going to get and lose.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PlannedMove {
    /// The replicas to add, and their nodes.
    pub add: BTreeMap<ReplicaId, NodeId>,
    /// The voters to remove.
    pub remove: BTreeSet<ReplicaId>,
    /// The position of the published copy that it was planned on.
    pub planned_on: LogIndex,
    /// The reason.
    pub cause: Cause,
    /// The time of the decision, since the Unix epoch.
    pub since: Duration,
}

/// The records of one range, all from one copy of range 0.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RangeRecords {
    /// The planned move, if there is one.
    pub planned_move: Option<PlannedMove>,
    /// The range's replicas, those with evidence against them included.
    pub replicas: BTreeMap<ReplicaId, ReplicaRecord>,
}

impl RangeRecords {
    /// Whether the planned move adds `replica`.
    pub(crate) fn adds(&self, replica: ReplicaId) -> bool {
        self.planned_move
            .as_ref()
            .is_some_and(|planned_move| planned_move.add.contains_key(&replica))
    }
}
