//! The placement of leaders: transfers of leadership, and the cluster's preferences.
//!
//! Each range (shard) has its own Raft leader. The cluster's *balancer* spreads the leaders over
//! the nodes, but leaves a *pinned* leader where an operator has put it.

use holdfast_model::{NodeId, RangeId};
use holdfast_wire::v1;

use super::Cluster;
use crate::call::{Kind, Plan, Prefer, Target};
use crate::error::Error;
use crate::method;

/// The result of [`Cluster::transfer`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaderTransfer {
    /// The new leader.
    pub leader: NodeId,
    /// The reason why the balancer may move the leadership again. `None` if it is pinned until the
    /// next election, transfer, move of its replica or change of the [`LeaderPreferences`].
    pub unpinned_reason: Option<String>,
}

/// The operator's preferences for leaders. They are ignored in a range where no preferred voter is
/// fit to lead.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaderPreferences {
    /// The zone whose nodes should lead.
    pub zone: Option<String>,
    /// The nodes that lead a range only if no other voter can.
    pub avoided: Vec<NodeId>,
}

/// Changes to the [`LeaderPreferences`]. Start from the default, which changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PreferenceChanges {
    /// Clears all preferences before the other changes are applied.
    pub clear: bool,
    /// The zone to prefer. An empty string prefers none.
    pub zone: Option<String>,
    /// The nodes to keep leaders off.
    pub avoid: Vec<NodeId>,
    /// The nodes that are no longer avoided.
    pub allow: Vec<NodeId>,
}

impl Cluster {
    /// Transfers the leadership of `range` to the node `to`, or to any up-to-date replica, and
    /// returns the new leader. [`Cluster::transfer`] also reports whether that will last.
    ///
    /// # Errors
    /// * [`Error::FailedPrecondition`] if the node has no up-to-date replica, or is unfit to lead.
    /// * [`Error::Unknown`] if the transfer may have happened. Check the cluster map.
    pub async fn transfer_leader(
        &self,
        range: RangeId,
        to: Option<NodeId>,
    ) -> Result<NodeId, Error> {
        Ok(self.transfer(range, to).await?.leader)
    }

    /// Transfers the leadership of `range` to the node `to`, which keeps it, or to any up-to-date
    /// replica, from which the balancer may move it again.
    ///
    /// # Errors
    /// Those of [`Cluster::transfer_leader`].
    pub async fn transfer(
        &self,
        range: RangeId,
        to: Option<NodeId>,
    ) -> Result<LeaderTransfer, Error> {
        let request = v1::TransferLeaderRequest {
            range_id: range.0,
            to_node_id: to.map_or(0, |node| node.0),
        };
        // The routing and retry policy. `Deduplicated` allows resending the request, and `waits:
        // false` says that the server does not block on purpose.
        let plan = Plan {
            target: Target::Range(range),
            prefer: Prefer::Leader,
            kind: Kind::Deduplicated,
            limit: self.change_limit(),
            waits: false,
        };
        let response =
            self.client.inner.call(&method::CLUSTER_TRANSFER_LEADER, &request, plan).await;
        let response = response.map_err(|ended| ended.error)?;
        let mut reason = response.unpinned_reason;
        if reason.is_empty() {
            reason = "nodes before version 0.4.0 do not pin leaders".into();
        }
        let unpinned_reason = (!response.pinned).then_some(reason);
        Ok(LeaderTransfer { leader: NodeId(response.leader_node_id), unpinned_reason })
    }

    /// Changes where the cluster prefers its leaders, and releases all pinned leaders. Returns the
    /// preferences that are now in effect. Leaders move in the background.
    ///
    /// # Errors
    /// * [`Error::Invalid`] if `changes` is empty, or both avoids and allows a node.
    /// * [`Error::FailedPrecondition`] if a node or the zone does not exist, or the cluster version
    ///   is below 7.
    pub async fn prefer_leaders(
        &self,
        changes: &PreferenceChanges,
    ) -> Result<LeaderPreferences, Error> {
        let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.0).collect();
        let request = v1::PreferLeadersRequest {
            clear: changes.clear,
            zone: changes.zone.clone(),
            avoid_node_ids: ids(&changes.avoid),
            allow_node_ids: ids(&changes.allow),
        };
        // Repeating it has no further effect.
        let done =
            self.change(&method::CLUSTER_PREFER_LEADERS, &request, Kind::Deduplicated).await?;
        Ok(done.preferences.unwrap_or_default().into())
    }
}

impl From<v1::LeaderPreferences> for LeaderPreferences {
    fn from(preferences: v1::LeaderPreferences) -> Self {
        Self {
            zone: Some(preferences.zone).filter(|zone| !zone.is_empty()),
            avoided: preferences.avoided_node_ids.into_iter().map(NodeId).collect(),
        }
    }
}
