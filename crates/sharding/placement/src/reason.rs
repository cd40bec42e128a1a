//! The reasons why a replica move of a range (one shard) has to wait or is withdrawn, each with its
//! message for operators.
//!
//! Terms:
//! * A *move* adds and removes replicas of a range. The *planner* schedules moves for the whole
//!   cluster, and each range's leader executes them. A move is *withdrawn* if the planner cancels
//!   it.
//! * A *newcomer* is a replica that a move adds. It is a learner until it has caught up.
//! * The *margin* of a range is the voters and zones (failure domains) that it can lose without
//!   losing its quorum.
//! * A node's *weight* sets its share of the replicas.

use std::fmt;
use std::time::Duration;

use holdfast_model::{NodeId, ReplicaId};

/// The end of the sentence for [`Reason::Stalled`].
const STALLED_REMEDY: &str = "its replica cannot be moved; repair its disk or free up disk space \
                              on it, or add a node if most other voters are healthy";

const RECENTLY_CONNECTED: &str =
    "the new replicas become voters once their nodes have been connected for a minute";
const REPLICAS_DIFFER: &str =
    "its replicas differ, and it is unknown which are correct; run `holdfast check`";
const MOST_ARE_UNREACHABLE: &str = "most nodes are unreachable; check the network, or if they \
    are permanently lost, see `holdfast cluster recover`";
const LOWERS_MARGIN: &str = "the range would survive fewer failures after the move; bring \
    unreachable nodes back, or add a node to the smallest zone";
const NO_MAJORITY: &str = "a majority of the voters is unavailable; bring their nodes back, or if \
                           they are permanently lost, see `holdfast cluster recover` and \
                           `holdfast backup create --salvage`";

/// A reason to wait. Its text is for operators, and includes the remedy if they have to act.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The last change of members is not committed yet.
    Uncommitted,
    /// The move was planned on a newer membership than the leader has.
    LeaderIsBehind,
    /// No other replica could lead now.
    NoSuccessor,
    /// The leader's node is sending the maximum number of snapshots.
    SourceIsBusy,
    /// The node is receiving the maximum number of snapshots.
    TargetIsBusy(NodeId),
    /// The node could accept a replica, but is unreachable.
    TargetIsUnreachable(NodeId),
    /// The node lacks disk space for the range.
    NoSpace(NodeId),
    /// The leader cannot reach the replica.
    Disconnected(ReplicaId),
    /// The replica has not applied what was committed a second ago.
    CatchingUp(ReplicaId),
    /// The replica would form a majority with other newcomers, and has not been connected for long
    /// enough.
    RecentlyConnected(ReplicaId),
    /// Too few of the remaining voters respond.
    VotersAreUnreachable {
        /// The remaining voters that respond.
        answering: usize,
        /// A majority of the new set.
        needed: usize,
    },
    /// The range has one voter and one learner, and no third node.
    ThirdNodeIsMissing,
    /// A majority of the range's voters is gone, so that its members cannot change.
    NoMajority,
    /// There are fewer nodes than replicas.
    TooFewNodes {
        /// The number of replicas wanted.
        replicas: usize,
        /// The nodes that can hold one.
        nodes: usize,
    },
    /// No node is free for the replica, since this one is down.
    NodeIsDown(NodeId),
    /// No node is free for the replica until this one has joined.
    NodeIsJoining(NodeId),
    /// Only the node of the replica to replace could take a new one.
    NoOtherNode,
    /// Every node that could accept a replica lacks disk space.
    NoSpaceAnywhere,
    /// The logs of the node have stopped advancing, and no other node can accept its replica, or
    /// the range has no majority without it.
    Stalled(NodeId),
    /// The range would survive fewer failures after the move.
    LowersMargin,
    /// The range needs the zone of this node to keep its margin, and the node is down.
    ZoneIsDown(NodeId),
    /// The node has started with an empty disk at the address of another member. Moving a healthy
    /// replica to it would add no margin yet.
    ReplacesNode {
        /// The node.
        node: NodeId,
        /// The member.
        predecessor: NodeId,
    },
    /// Other ranges are served first.
    Queued,
    /// Replicas that an earlier move has left behind are being removed.
    CleaningUp,
    /// A split of the range is planned, and the move is not urgent enough to overtake it.
    Splitting,
    /// The range has split recently, and its snapshot would still include the other half.
    Rewriting,
    /// Its replicas differ, and any of them may be the only right one.
    ReplicasDiffer,
    /// Most nodes are unreachable, so the fault may be on the planner's side.
    MostNodesAreUnreachable,
    /// Another unreachable node or zone is replaced first.
    AnotherIsReplacedFirst,
    /// The planner cannot reach the node, but other nodes can.
    ReachableFromOthers(NodeId),
    /// The node is under maintenance: an operator has asked not to replace it while it is down.
    Maintained(NodeId),
    /// The move began this long ago. Its leader knows why it takes so long.
    Slow(Duration),
    /// The range should move for balance. But the weight of a node was changed recently, and those
    /// of others may follow within this time.
    WeightsMayChange(Duration),
    /// The move is withdrawn: the newcomer's node is leaving.
    NewcomerLeaves(NodeId),
    /// The move is withdrawn: the newcomer's node has been unreachable for too long.
    NewcomerIsLost(NodeId),
    /// The move is withdrawn: its reason has gone.
    NotNeeded,
    /// The move is withdrawn in favour of a more urgent one.
    LessUrgent,
}

impl Reason {
    /// Whether the remedy is to add a node.
    pub fn asks_for_a_node(self) -> bool {
        matches!(
            self,
            Self::ThirdNodeIsMissing
                | Self::TooFewNodes { .. }
                | Self::NodeIsDown(_)
                | Self::NoOtherNode
                | Self::NoSpaceAnywhere
        )
    }
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sentence: &str = match self {
            Self::NoSpace(NodeId(node)) => &format!("node {node} lacks disk space for the range"),
            Self::Stalled(NodeId(node)) => {
                &format!("node {node} has stopped replicating, and {STALLED_REMEDY}")
            }
            Self::TargetIsBusy(NodeId(node)) => {
                &format!("node {node} is busy receiving other snapshots")
            }
            Self::TargetIsUnreachable(NodeId(node)) => {
                &format!("node {node} could take the replica but is unreachable")
            }
            Self::Disconnected(ReplicaId(id)) => &format!("replica {id} is not connected"),
            Self::CatchingUp(ReplicaId(id)) => &format!("replica {id} is still catching up"),
            Self::RecentlyConnected(_) => RECENTLY_CONNECTED,
            Self::VotersAreUnreachable { answering, needed } => &format!(
                "only {answering} of the remaining voters can be reached, but the move requires \
                 {needed}; bring the unreachable nodes back"
            ),
            Self::TooFewNodes { replicas, nodes } => &format!(
                "{replicas} replicas require {replicas} nodes, but only {nodes} can hold one; add \
                 a node"
            ),
            Self::NodeIsDown(NodeId(node)) => {
                &format!("no other node can take the replica; bring node {node} back or add a node")
            }
            Self::ZoneIsDown(NodeId(node)) => &format!(
                "the range needs the zone of node {node}; bring that node back, remove it, or add \
                 a node to its zone"
            ),
            Self::ReplacesNode { node: NodeId(node), predecessor: NodeId(old) } => &format!(
                "node {node} has replaced node {old}, and takes no healthy replica until node \
                 {old} is removed"
            ),
            Self::NodeIsJoining(NodeId(node)) => &format!("node {node} has not finished joining"),
            Self::ReachableFromOthers(NodeId(node)) => &format!(
                "node {node} is unreachable from this node but not from others; check the network"
            ),
            Self::Maintained(NodeId(node)) => &format!("node {node} is under maintenance"),
            Self::Slow(age) => &format!("the move has been running for {} s", age.as_secs()),
            Self::WeightsMayChange(left) => {
                &format!("rebalancing starts in {} s, unless more weights change", left.as_secs())
            }
            Self::NewcomerLeaves(NodeId(node)) => &format!("target node {node} is leaving"),
            Self::NewcomerIsLost(NodeId(node)) => &format!("target node {node} has failed"),
            Self::Uncommitted => "the last membership change is not committed yet",
            Self::LeaderIsBehind => "the leader has not seen the latest membership yet",
            Self::NoSuccessor => "no other replica can take over leadership of the range now",
            Self::SourceIsBusy => "the leader's node is busy sending other snapshots",
            Self::ThirdNodeIsMissing => {
                "the second replica becomes a voter once there is a third; add a node"
            }
            Self::NoMajority => NO_MAJORITY,
            Self::LowersMargin => LOWERS_MARGIN,
            Self::NoOtherNode => "no other node can take the replica; add a node",
            Self::NoSpaceAnywhere => {
                "no node has enough disk space for the range; add a node or a larger disk"
            }
            Self::Queued => "queued behind the moves of other ranges",
            Self::CleaningUp => "cleaning up after an earlier move",
            Self::Splitting => "the range is being split; wait until that has finished",
            Self::Rewriting => "its move waits up to 5 minutes for the rewrite after a split",
            Self::ReplicasDiffer => REPLICAS_DIFFER,
            Self::MostNodesAreUnreachable => MOST_ARE_UNREACHABLE,
            Self::AnotherIsReplacedFirst => "another unreachable node or zone is replaced first",
            Self::NotNeeded => "the move is no longer needed",
            Self::LessUrgent => "a more urgent move replaces it",
        };
        f.write_str(sentence)
    }
}
