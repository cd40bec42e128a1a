//! Lets an operator influence which nodes lead the ranges (shards).
//!
//! A background *balancer* spreads Raft leaders over the nodes, and would undo an operator's
//! choices. There are two ways to prevent that:
//! * *Preferences* name a zone for leaders, and nodes to avoid. They are stored in the *system
//!   range* (range 0), which holds the cluster's metadata.
//! * A *pin* protects one manual transfer. If the operator transfers range 7 to node 3, which wins
//!   term 12, node 3 remembers that term and the current revision of the preferences. The balancer
//!   leaves range 7 alone until either changes, unless node 3 is drained or has a fault. Only a
//!   leader transfers its range, so the pin is kept in the leader's memory.
//!
//! An `Obstacle` is a reason why a node should not lead. In ascending order, these are: outside the
//! preferred zone, avoided, draining, and faults such as a full disk. `fitness.ranking()` knows the
//! obstacles of all nodes. `HostedReplica` is a replica on this node.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_gateway::api::ApiError;
use holdfast_model::{ClusterMap, NodeId, Term};
use holdfast_replica::HostedReplica;
use holdfast_runtime::Deadline;
use holdfast_wire::v1::{LeaderPreferences, NodeLeadership, PreferLeadersRequest};

use super::LeaderTransfers;
use crate::shared::ranking::Obstacle;
use crate::shared::voters::{all_voters, voters_of};
use crate::system_range::transaction::{Transaction, revision_of};
use crate::system_range::{ATTEMPTS_MAX, TOO_MANY_CONFLICTS, layout};
use crate::versions::{LEADER_PREFERENCES, OLD_VERSION};

/// The term of a pinned leader, and the revision of the preferences at that time.
pub(super) type Pin = (Term, u64);

impl LeaderTransfers {
    /// Changes the preferences, and returns them. Repeating this has no further effect.
    ///
    /// # Errors
    /// [`ApiError::FailedPrecondition`]: an unknown node or zone, or an old cluster version.
    pub(crate) async fn prefer(
        &self,
        request: &PreferLeadersRequest,
        deadline: Deadline,
    ) -> Result<LeaderPreferences, ApiError> {
        for _ in 0..ATTEMPTS_MAX {
            // A copy of range 0. With `true`, it includes all acknowledged writes.
            let records = self.context.system_range.current_records(true, deadline).await?;
            if records.cluster_version() < LEADER_PREFERENCES {
                return Err(ApiError::FailedPrecondition(format!(
                    "leader preferences require cluster version {LEADER_PREFERENCES}: {OLD_VERSION}"
                )));
            }
            let map = records.map().map_err(|error| ApiError::Internal(error.to_string()))?;
            let next = changed(records.leader_preferences(), request, &map)
                .map_err(ApiError::FailedPrecondition)?;
            let mut transaction = Transaction::new(&records);
            let key = Bytes::from_static(layout::LEADERS);
            transaction.put(key, revision_of(records.leaders.as_ref()), &next);
            if self.context.system_range.commit(&records, transaction, deadline).await? {
                return Ok(next);
            }
        }
        Err(ApiError::FailedPrecondition(TOO_MANY_CONFLICTS.into()))
    }

    /// Pins a leadership of this node, or returns why that would not last.
    pub(super) fn pin(&self, hosted: &HostedReplica) -> Result<(), String> {
        let own = self.context.own.id();
        let obstacle = self.context.fitness.ranking().obstacle(own, &all_voters(hosted));
        // An obstacle is a reason not to lead. A drain or a fault overrides a pin.
        if let Some(obstacle) = obstacle.filter(|obstacle| *obstacle >= Obstacle::Draining) {
            return Err(format!("node {} {}", own.0, obstacle.text()));
        }
        if self.context.system_range.peek().cluster.is_none() {
            return Err(format!("node {} has not read the system range yet", own.0));
        }
        let (pin, replicas) = (self.current_pin(hosted), self.context.registry.hosted());
        let mut pins = self.pins.lock();
        pins.retain(|range, _| replicas.contains_key(range));
        pins.insert(hosted.group.range, pin);
        Ok(())
    }

    /// Whether the operator has transferred this leadership here.
    pub(super) fn is_pinned(&self, hosted: &HostedReplica) -> bool {
        let pin = self.pins.lock().get(&hosted.group.range).copied();
        pin.is_some_and(|pin| hosted.leads() && pin == self.current_pin(hosted))
    }

    fn current_pin(&self, hosted: &HostedReplica) -> Pin {
        (
            hosted.replica.leader().term,
            revision_of(self.context.system_range.peek().leaders.as_ref()),
        )
    }

    /// Describes the conditions that decide which ranges this node leads.
    pub(crate) fn leadership(&self) -> NodeLeadership {
        let (own, ranking, hosted) =
            (self.context.own.id(), self.context.fitness.ranking(), self.context.registry.hosted());
        let sets: BTreeSet<_> = self.context.map.load().ranges.values().map(voters_of).collect();
        let sets = sets.iter().filter(|voters| voters.contains(&own));
        let obstacle = sets.filter_map(|voters| ranking.obstacle(own, voters)).max();
        let pinned = hosted.iter().filter(|(_, hosted)| self.is_pinned(hosted));
        NodeLeadership {
            obstacle: obstacle.map(Obstacle::text).unwrap_or_default().into(),
            pinned_range_ids: pinned.map(|(range, _)| range.0).collect(),
            preferences: Some(self.context.system_range.peek().leader_preferences()),
        }
    }
}

/// Applies a request to the preferences.
fn changed(
    before: LeaderPreferences,
    request: &PreferLeadersRequest,
    map: &ClusterMap,
) -> Result<LeaderPreferences, String> {
    let is_member = |id: &u64| map.nodes.contains_key(&NodeId(*id));
    let mut named = request.avoid_node_ids.iter().chain(&request.allow_node_ids);
    if let Some(id) = named.find(|id| !is_member(id)) {
        return Err(format!("the cluster has no node {id}; see `holdfast cluster nodes`"));
    }
    let has_node = |zone: &String| map.nodes.values().any(|node| node.zone == *zone);
    if let Some(zone) = request.zone.as_ref().filter(|zone| !zone.is_empty() && !has_node(zone)) {
        return Err(format!("no node is in zone {zone:?}; see `holdfast cluster nodes`"));
    }
    let before = if request.clear { LeaderPreferences::default() } else { before };
    let avoided = before.avoided_node_ids.iter().chain(&request.avoid_node_ids).copied();
    let avoided = avoided.filter(|id| !request.allow_node_ids.contains(id));
    Ok(LeaderPreferences {
        zone: request.zone.clone().unwrap_or(before.zone),
        avoided_node_ids: avoided.collect::<BTreeSet<_>>().into_iter().collect(),
    })
}
