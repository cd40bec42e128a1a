//! The Raft membership of a range (one shard), and the records about its replicas in range 0, which
//! stores the cluster's metadata.
//!
//! The *position* of a membership is its log index, and serves as a version number. *Evidence*
//! against a replica is a position at which it is no longer a member. It permits the replica's node
//! to destroy it.
//!
//! A *move* changes the nodes on which a range has its replicas. It is planned in range 0, and
//! carried out by the range's leader. Names such as `sys/moves/<range>` are keys in range 0.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use holdfast_model::{LogIndex, NodeId, RangeId, ReplicaId};

/// The members of a range, as set by one entry of its log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Membership {
    /// The index of that entry: the position of this membership.
    pub position: LogIndex,
    /// One set of voters, or the old and the new one while a change is in progress.
    pub voters: Vec<BTreeSet<ReplicaId>>,
    /// All members, learners included, and the nodes that host them.
    pub members: BTreeMap<ReplicaId, NodeId>,
}

impl Membership {
    /// Whether a change of voters is in progress.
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

    /// Returns the voters that remain once no change is in progress.
    pub(crate) fn last_voters(&self) -> &BTreeSet<ReplicaId> {
        static NONE: BTreeSet<ReplicaId> = BTreeSet::new();
        self.voters.last().unwrap_or(&NONE)
    }
}

/// `sys/nodes/<id>`: the phases of a node's membership of the cluster, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum NodeState {
    /// Has an id, but has not used it yet.
    Joining,
    /// Accepts replicas.
    Active,
    /// Its replicas are being moved to other nodes.
    Draining,
    /// Permanently removed from the cluster.
    Removed,
}

/// `sys/replicas/<id>`: a replica that exists or is about to, or the evidence that it may be
/// destroyed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ReplicaRecord {
    /// Its range.
    pub range: RangeId,
    /// The node that hosts it.
    pub node: NodeId,
    /// The position of the membership that it was planned to join. It may be added only while that
    /// membership is current. `None` for the initial replicas of a range.
    pub planned_on: Option<LogIndex>,
    /// The position of a membership without it; the highest number once the keyspace is dropped. A
    /// record without one is active.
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
    /// A replica's node has been unreachable, or its log has not advanced, for too long.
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
    /// The position of the membership that it was planned on, as range 0 had recorded it.
    pub planned_on: LogIndex,
    pub cause: Cause,
    /// The time of the decision, since the Unix epoch.
    pub since: Duration,
}

/// The records of one range, all from the same revision of range 0.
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
