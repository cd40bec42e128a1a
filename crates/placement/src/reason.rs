//! The reasons why a range that should move has to wait, as data with a sentence each.

use std::fmt;
use std::time::Duration;

use holdfast_model::{NodeId, ReplicaId};

/// The end of the sentence for [`Reason::Stalled`].
const STALLED_REMEDY: &str =
    "its replica cannot be moved: free disk space on it, or add a node if most other voters work";

/// A reason to wait. Its text is a sentence for people; it names the remedy if they have to act.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The last change of members is not committed yet.
    Uncommitted,
    /// The leader knows older members than the move was planned on.
    LeaderIsBehind,
    /// No other replica could lead now.
    NoSuccessor,
    /// The leader's node sends as many snapshots as it may.
    SourceIsBusy,
    /// The node receives as many snapshots as it may.
    TargetIsBusy(NodeId),
    /// The node could take a replica and does not answer.
    TargetIsSilent(NodeId),
    /// The node has no room for the range.
    NoRoom(NodeId),
    /// The leader does not reach the replica.
    Disconnected(ReplicaId),
    /// The replica has not applied what was committed a second ago.
    CatchingUp(ReplicaId),
    /// The replica would decide alone with other newcomers, and was not connected for long enough.
    Unproven(ReplicaId),
    /// Too few of the voters that stay answer.
    VotersAreSilent {
        /// The voters that stay and answer.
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
    /// Only the node of the replica to replace could take a new one.
    NoOtherNode,
    /// Every node that could take a replica lacks room.
    NoRoomAnywhere,
    /// The logs of the node stand still, and no other node can take its replica, or the range has
    /// no majority without it.
    Stalled(NodeId),
    /// Other ranges are served first.
    Queued,
    /// Remains of an earlier move are being removed.
    CleaningUp,
    /// Its replicas differ, and any of them may be the only right one.
    ReplicasDiffer,
    /// Most nodes are silent, so the fault may be on this side.
    MostNodesAreSilent,
    /// Another silent node or zone is replaced first.
    AnotherIsReplacedFirst,
    /// The node is silent for this planner, and others still reach it.
    OthersReach(NodeId),
    /// The node is under maintenance.
    Maintained(NodeId),
    /// The move began this long ago. Its leader knows why it takes so long.
    Slow(Duration),
    /// It is to move for balance. The weight of a node was changed lately, and those of others may
    /// follow within this time.
    WeightsMayChange(Duration),
    /// The move is withdrawn: the newcomer's node is leaving.
    NewcomerLeaves(NodeId),
    /// The move is withdrawn: the newcomer's node has been silent for too long.
    NewcomerIsLost(NodeId),
    /// The move is withdrawn: its reason has gone.
    NotNeeded,
    /// The move is withdrawn in favour of a more urgent one.
    LessUrgent,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sentence = match self {
            Self::NoRoom(NodeId(node)) => {
                return write!(f, "node {node} has no room for the range");
            }
            Self::Stalled(NodeId(node)) => {
                return write!(f, "node {node} has stopped replicating, and {STALLED_REMEDY}");
            }
            Self::TargetIsBusy(NodeId(node)) => {
                return write!(f, "node {node} receives other snapshots first");
            }
            Self::TargetIsSilent(NodeId(node)) => {
                return write!(f, "node {node} could take the replica, but does not answer");
            }
            Self::Disconnected(ReplicaId(id)) => return write!(f, "replica {id} is not connected"),
            Self::CatchingUp(ReplicaId(id)) => {
                return write!(f, "replica {id} is still catching up");
            }
            Self::Unproven(ReplicaId(id)) => {
                return write!(f, "replica {id} votes after a minute of connection");
            }
            Self::VotersAreSilent { answering, needed } => {
                let counts = format!("{answering} of the voters that stay answer, {needed} must");
                return write!(f, "{counts}: bring the silent nodes back");
            }
            Self::TooFewNodes { replicas, nodes } => {
                let counts = format!("{replicas} replicas need {replicas} nodes, {nodes} can");
                // An even number survives no more failures than the odd one below it.
                let fewer = nodes.saturating_sub(1) | 1;
                let remedy = format!("add a node, or lower the replication factor to {fewer}");
                return write!(f, "{counts} hold one: {remedy}");
            }
            Self::OthersReach(NodeId(node)) => {
                let sentence = "is silent here and others reach it: check the network";
                return write!(f, "node {node} {sentence}");
            }
            Self::Maintained(NodeId(node)) => return write!(f, "node {node} is under maintenance"),
            Self::Slow(age) => return write!(f, "the move has taken {} s so far", age.as_secs()),
            Self::WeightsMayChange(left) => {
                let seconds = left.as_secs();
                return write!(f, "balance begins in {seconds} s, unless more weights change");
            }
            Self::NewcomerLeaves(NodeId(node)) => {
                return write!(f, "node {node} was to take it and is leaving");
            }
            Self::NewcomerIsLost(NodeId(node)) => {
                return write!(f, "node {node} was to take it and is silent");
            }
            Self::Uncommitted => "the last change of members is not committed yet",
            Self::LeaderIsBehind => "the leader knows older members than the planned move",
            Self::NoSuccessor => "no other replica can lead the range now",
            Self::SourceIsBusy => "the leader's node sends other snapshots first",
            Self::ThirdNodeIsMissing => {
                "the second replica votes once there is a third: add a node"
            }
            Self::NoMajority => "most voters are gone: bring their nodes back",
            Self::NoOtherNode => "no other node can take the replica: add a node",
            Self::NoRoomAnywhere => "no node has room for the range: add a node or a larger disk",
            Self::Queued => "other ranges are moved first",
            Self::CleaningUp => "the remains of an earlier move are being removed",
            Self::ReplicasDiffer => {
                "its replicas differ, and it is unknown which are right: run holdfast check"
            }
            Self::MostNodesAreSilent => "most nodes are silent: check the network",
            Self::AnotherIsReplacedFirst => "another silent node or zone is replaced first",
            Self::NotNeeded => "the reason for the move has gone",
            Self::LessUrgent => "a more urgent move takes its place",
        };
        f.write_str(sentence)
    }
}
