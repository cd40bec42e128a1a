//! Administrative operations on the cluster, carried out through range 0.

use std::sync::Arc;
use std::time::Duration;

use holdfast_gateway::api::{ApiError, Call, ClusterAdmin, Items, Reply};
use holdfast_gateway::roles::UserChange;
use holdfast_model::{NodeId, RangeId};
use holdfast_replica::{LeaderInfo, Role};
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::peer::v1 as wire;
use holdfast_wire::system::v1::AuthRecord;
use holdfast_wire::v1;

use super::System;
use super::steward::is_not_leader;

/// Version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");
/// Longest time to hand over a leadership.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);
/// Leaders that are asked one after another to hand over to one node.
const LEADERS_ASKED_MAX: usize = 4;
/// Longest wait of a node that was asked to hand over, and no longer leads, to learn who does.
const SUCCESSOR_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval at which it looks.
const SUCCESSOR_POLL: Duration = Duration::from_millis(10);

impl System {
    /// Returns this node's identity, replicas and connections.
    pub fn status(&self) -> v1::StatusResponse {
        let membership = self.files.membership();
        let hosted = self.registry.hosted();
        let connected = self.transport.connected().into_iter().collect();
        let mut replicas: Vec<_> = hosted.values().map(|h| h.status(&connected)).collect();
        for (group, failure) in self.registry.not_running() {
            replicas.push(v1::ReplicaStatus {
                range_id: group.range.0,
                replica_id: group.replica.0,
                role: "stopped".into(),
                failure,
                ..v1::ReplicaStatus::default()
            });
        }
        let uptime = self.clock.monotonic().saturating_sub(self.started);
        self.with_versions(v1::StatusResponse {
            cluster_id: membership.map(|(c, _)| c.to_bytes().to_vec().into()).unwrap_or_default(),
            node_id: membership.map_or(0, |(_, node)| node.0),
            version: VERSION.into(),
            state: self.state().name().into(),
            replicas,
            uptime_ms: u64::try_from(uptime.as_millis()).unwrap_or(u64::MAX),
            connected_node_ids: self.transport.connected().into_iter().map(|n| n.0).collect(),
            disk_full: self.is_disk_full(),
            room_bytes: self.registry.space().room_bytes.unwrap_or_default(),
            problems: self.problems(),
            waits: self.waits.told(),
            ..v1::StatusResponse::default()
        })
    }

    /// Hands the leadership of a range to node `to` (0: any other).
    ///
    /// A leader that is asked to hand over twice at once, as by a user and to balance leaders,
    /// obeys one of the requests. The other one then goes on to the new leader, as does one that
    /// comes just after the handover.
    async fn transfer(&self, range: RangeId, to: NodeId) -> Result<NodeId, ApiError> {
        let mut leader = self.leader_of(range)?;
        for _ in 0..LEADERS_ASKED_MAX {
            if leader == to {
                return Ok(leader);
            }
            leader = self.ask_to_hand_over(leader, range, to).await?;
            if to.0 == 0 {
                return Ok(leader);
            }
        }
        if leader == to {
            return Ok(leader);
        }
        let why = format!("others hand range {} over too: node {} leads it", range.0, leader.0);
        Err(ApiError::FailedPrecondition(why))
    }

    /// Returns the node that leads a range, as far as this one knows.
    fn leader_of(&self, range: RangeId) -> Result<NodeId, ApiError> {
        let hosted = self.registry.hosted();
        let local = hosted.get(&range);
        let leader = local.and_then(|h| h.replica.leader().leader).map(|(_, node)| node);
        let leader = leader.or_else(|| self.map.peek().ranges.get(&range).and_then(|r| r.leader));
        leader.ok_or_else(|| match self.map.peek().ranges.contains_key(&range) {
            true => ApiError::NoQuorum(format!("range {} has no known leader", range.0)),
            false => ApiError::Invalid(format!("there is no range {}", range.0)),
        })
    }

    /// Has `leader` hand a range over to `to`, and returns the next leader.
    async fn ask_to_hand_over(
        &self,
        leader: NodeId,
        range: RangeId,
        to: NodeId,
    ) -> Result<NodeId, ApiError> {
        if leader == self.node() {
            return match self.hand_over(range, to).await {
                Err(error) if to.0 != 0 => self.referral(range, &error).await.ok_or(error),
                ended => ended,
            };
        }
        let request = wire::TransferLeadershipRequest {
            cluster_id: self.cluster().to_bytes().to_vec().into(),
            range_id: range.0,
            to_node_id: to.0,
        };
        let call = self.transport.transfer_leadership(leader, request);
        let call = call.map_err(ApiError::NotReady)?;
        let answer = holdfast_runtime::timeout(TRANSFER_TIMEOUT, call).await;
        let unknown = |reason: String, deadline| ApiError::OutcomeUnknown { reason, deadline };
        let answer = answer
            .map_err(|_| unknown(format!("node {} does not answer", leader.0), true))?
            .map_err(|problem| unknown(problem, false))?;
        next_leader(answer, to)
    }

    pub(super) async fn on_transfer(
        &self,
        request: wire::TransferLeadershipRequest,
    ) -> wire::TransferLeadershipResponse {
        let range = RangeId(request.range_id);
        match self.hand_over(range, NodeId(request.to_node_id)).await {
            Ok(node) => wire::TransferLeadershipResponse { leader_node_id: node.0, error: None },
            // With the error: the first release takes any answer without one for a success.
            Err(error) => wire::TransferLeadershipResponse {
                leader_node_id: self.referral(range, &error).await.unwrap_or_default().0,
                error: Some(error.info()),
            },
        }
    }

    /// Returns the leader of a range if this node has refused to hand it over only because it does
    /// not lead it.
    async fn referral(&self, range: RangeId, refusal: &ApiError) -> Option<NodeId> {
        let hosted = self.registry.hosted().get(&range).cloned();
        let hosted = hosted.filter(|_| is_not_leader(refusal))?;
        let patience = Deadline::after(SUCCESSOR_TIMEOUT);
        while !patience.has_passed() {
            match hosted.replica.leader() {
                LeaderInfo { role: Role::Stopped, .. } => break,
                LeaderInfo { leader: Some((_, node)), .. } => return Some(node),
                _ => sleep(SUCCESSOR_POLL).await,
            }
        }
        None
    }
}

/// Returns the leader after a node was asked to hand over to `to`: its successor, or the leader to
/// which it refers. A caller that names no node would take that one for a successor.
fn next_leader(answer: wire::TransferLeadershipResponse, to: NodeId) -> Result<NodeId, ApiError> {
    match answer.error {
        Some(error) if answer.leader_node_id == 0 || to.0 == 0 => Err(ApiError::from_info(error)),
        _ => Ok(NodeId(answer.leader_node_id)),
    }
}

/// [`System`] as the API's [`ClusterAdmin`].
#[derive(Clone)]
pub struct Admin(pub Arc<System>);

impl ClusterAdmin for Admin {
    fn init<'a>(&'a self, call: &'a Call, request: v1::InitRequest) -> Reply<'a, v1::InitResponse> {
        self.0.found(request, call.deadline)
    }

    fn status(&self) -> v1::StatusResponse {
        self.0.status()
    }

    fn moves(&self) -> v1::MovesResponse {
        self.0.moves()
    }

    fn check(&self, range: RangeId) -> Items<v1::CheckResponse> {
        self.0.clone().check(range)
    }

    fn move_replica<'a>(
        &'a self,
        call: &'a Call,
        request: v1::MoveReplicaRequest,
    ) -> Reply<'a, v1::MoveReplicaResponse> {
        Box::pin(async move {
            let planned = self.0.move_replica(request, call.deadline).await?;
            Ok(v1::MoveReplicaResponse { wished: Some(planned) })
        })
    }

    fn drain_node<'a>(
        &'a self,
        call: &'a Call,
        request: v1::DrainNodeRequest,
    ) -> Reply<'a, v1::DrainNodeResponse> {
        Box::pin(async move {
            self.0.drain(request, call.deadline).await?;
            Ok(v1::DrainNodeResponse {})
        })
    }

    fn remove_node<'a>(
        &'a self,
        call: &'a Call,
        request: v1::RemoveNodeRequest,
    ) -> Reply<'a, v1::RemoveNodeResponse> {
        Box::pin(async move {
            self.0.remove(request, call.deadline).await?;
            Ok(v1::RemoveNodeResponse {})
        })
    }

    fn maintain_node<'a>(
        &'a self,
        call: &'a Call,
        request: v1::MaintainNodeRequest,
    ) -> Reply<'a, v1::MaintainNodeResponse> {
        Box::pin(async move {
            self.0.maintain(request, call.deadline).await?;
            Ok(v1::MaintainNodeResponse {})
        })
    }

    fn look_for_keyspace<'a>(&'a self, call: &'a Call, name: &'a str) -> Reply<'a, ()> {
        Box::pin(self.0.look_for_keyspace(name, call.deadline))
    }

    fn transfer_leader<'a>(
        &'a self,
        call: &'a Call,
        request: v1::TransferLeaderRequest,
    ) -> Reply<'a, v1::TransferLeaderResponse> {
        Box::pin(async move {
            let moved = self.0.transfer(RangeId(request.range_id), NodeId(request.to_node_id));
            let moved = call.deadline.limit(moved).await;
            let leader = moved.map_err(|_| ApiError::OutcomeUnknown {
                reason: "leadership was not handed over in time".into(),
                deadline: true,
            })??;
            Ok(v1::TransferLeaderResponse { leader_node_id: leader.0 })
        })
    }

    fn create_keyspace<'a>(
        &'a self,
        call: &'a Call,
        request: v1::CreateKeyspaceRequest,
    ) -> Reply<'a, v1::CreateKeyspaceResponse> {
        Box::pin(async move {
            let keyspace = self.0.create_keyspace_until(request, call.deadline).await?;
            Ok(v1::CreateKeyspaceResponse { keyspace: Some(keyspace) })
        })
    }

    fn alter_keyspace<'a>(
        &'a self,
        call: &'a Call,
        request: v1::AlterKeyspaceRequest,
    ) -> Reply<'a, v1::AlterKeyspaceResponse> {
        Box::pin(async move {
            let changed = self.0.change_keyspace(&request, call.deadline).await?;
            Ok(v1::AlterKeyspaceResponse { keyspace: Some(changed) })
        })
    }

    fn drop_keyspace<'a>(
        &'a self,
        call: &'a Call,
        request: v1::DropKeyspaceRequest,
    ) -> Reply<'a, v1::DropKeyspaceResponse> {
        Box::pin(async move {
            self.0.drop_keyspace_now(&request.name, call.deadline).await?;
            Ok(v1::DropKeyspaceResponse {})
        })
    }

    fn finalize_upgrade<'a>(
        &'a self,
        call: &'a Call,
        request: v1::FinalizeUpgradeRequest,
    ) -> Reply<'a, v1::FinalizeUpgradeResponse> {
        Box::pin(async move {
            let without = &request.without_node_ids;
            let cluster_version = self.0.finalize_upgrade(without, call.deadline).await?;
            Ok(v1::FinalizeUpgradeResponse { cluster_version })
        })
    }

    fn users<'a>(&'a self, call: &'a Call) -> Reply<'a, AuthRecord> {
        Box::pin(async move { Ok(self.0.users(call.deadline).await?.value) })
    }

    fn change_users<'a>(&'a self, call: &'a Call, change: UserChange<'a>) -> Reply<'a, ()> {
        Box::pin(self.0.change_users(change, call.deadline))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_referral_is_followed_only_on_the_way_to_a_named_node() {
        let refusal = ApiError::FailedPrecondition("not the leader".into()).info();
        let next = |leader_node_id, to| {
            let error = Some(refusal.clone());
            next_leader(wire::TransferLeadershipResponse { leader_node_id, error }, NodeId(to))
        };
        assert_eq!(next(2, 3), Ok(NodeId(2)));
        assert_eq!(next(2, 0), Err(ApiError::from_info(refusal.clone())));
        assert_eq!(next(0, 3), Err(ApiError::from_info(refusal.clone())));
    }
}
