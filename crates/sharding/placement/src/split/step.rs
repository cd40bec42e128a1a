//! Chooses the next step of a planned split, in which a range (one shard), the *parent*, gives half
//! of its keys to a new range, the *child*.
//!
//! For example, range 7 has voters on a, b and c. Its leader has an empty replica of the child
//! created on each of these nodes, and waits until all *confirm* that. It then proposes the split
//! in its Raft log, which increases its *epoch* (split counter). Finally, the child's leader
//! *publishes* both halves: it writes them into the cluster's metadata.
//!
//! The plan is valid for one epoch of the parent, and for one Raft membership, identified by its
//! *position* (log index). If the membership changes first, the split is *void*: it can never be
//! applied. That also gives the leader a safe way to give up, say if c stays down. It proposes the
//! same voters again as a new membership, which is called a *fence*.
//!
//! The leader of the parent takes the first row that fits:
//!
//! |   | the leader sees | step |
//! |---|---|---|
//! | 1 | another epoch than the planned one | none: the split is done, or this leader is behind |
//! | 2 | an applied membership that is newer than the planned one | the split is void |
//! | 3 | any other membership than the planned one | none, until it is applied or lost |
//! | 4 | that its steps have failed for 20 s | fence, which leads to row 2 |
//! | 5 | a voter whose node has not confirmed the child | create the child |
//! | 6 | that the range may split | propose the split |

use std::collections::BTreeSet;
use std::time::Duration;

use holdfast_env::defect;
use holdfast_model::{LogIndex, NodeId, RangeEpoch};

/// The time for which the steps of a split may fail. After that it is made void, since it keeps the
/// range from moving and its keyspace from being replaced, and a lost node may never return.
pub const FENCE_AFTER: Duration = Duration::from_secs(20);

/// The view of a replica that leads a range with a planned split, or believes so.
#[derive(Clone, Debug)]
pub struct Parent {
    /// The epoch that the split was planned for.
    pub planned_epoch: RangeEpoch,
    /// The position of the membership that it was planned on.
    pub planned_on: LogIndex,
    /// The position of the last applied membership.
    pub applied_membership: Option<LogIndex>,
    /// The applied epoch. It must be read after `applied_membership`: an older epoch beside a newer
    /// membership would make a split void that has happened.
    pub epoch: RangeEpoch,
    /// The position of the last membership in the log.
    pub last_membership: Option<LogIndex>,
    /// Whether the range is configured to accept a split.
    pub may_split: bool,
    /// The node of this replica.
    pub node: NodeId,
    /// The nodes that have not confirmed their child to this leader.
    pub unconfirmed: BTreeSet<NodeId>,
    /// The time since the first step of this leader failed; zero if none has.
    pub failing_for: Duration,
}

/// A step of the parent's leader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ParentStep {
    /// Nothing is to be done now.
    Idle,
    /// Create the empty child on these nodes.
    Create(BTreeSet<NodeId>),
    /// Propose the split.
    Propose,
    /// Propose the current voters again.
    Fence,
    /// Mark the replicas of the child as removed, and end the planned split.
    Void,
}

/// Returns what the leader of the parent does next. Call it again after each step.
pub fn parent_step(parent: &Parent) -> ParentStep {
    if parent.epoch != parent.planned_epoch {
        return ParentStep::Idle;
    }
    let planned_on = Some(parent.planned_on);
    // `defect!` is a seeded bug that only tests enable: an uncommitted membership voids the split.
    let evidence = if defect!(VOID_BY_UNCOMMITTED) {
        parent.last_membership
    } else {
        parent.applied_membership
    };
    if evidence > planned_on {
        return ParentStep::Void;
    }
    if parent.applied_membership != planned_on || parent.last_membership != planned_on {
        return ParentStep::Idle;
    }
    if parent.failing_for >= FENCE_AFTER {
        return ParentStep::Fence;
    }
    let mut awaited = parent.unconfirmed.clone();
    // `defect!` is a seeded bug that only tests enable: the other nodes are not waited for.
    if defect!(SPLIT_BEFORE_CHILDREN) {
        awaited.retain(|node| *node == parent.node);
    }
    match (awaited.is_empty(), parent.may_split) {
        (false, _) => ParentStep::Create(awaited),
        (true, true) => ParentStep::Propose,
        (true, false) => ParentStep::Idle,
    }
}

/// Whether a replica of the child publishes both halves. Empty replicas vote, so an election does
/// not prove that a majority has the upper half. A committed entry does.
pub fn may_publish(leads: bool, has_committed_since_split: bool) -> bool {
    leads && (has_committed_since_split || defect!(PUBLISHED_BEFORE_COMMIT))
}
