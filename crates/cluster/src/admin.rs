//! Administrative operations on the cluster, carried out through range 0.

use std::sync::Arc;

use holdfast_gateway::api::{ApiError, Call, ClusterAdmin, Items, Reply};
use holdfast_gateway::roles::UserChange;
use holdfast_model::{NodeId, RangeId};
use holdfast_wire::system::v1::AuthRecord;
use holdfast_wire::v1;

use super::System;

/// Version of this program.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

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
            self.0.drop_keyspace_now(&request, call.deadline).await?;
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
        Box::pin(async move { Ok(self.0.current_users(call.deadline).await?.users()) })
    }

    fn change_users<'a>(&'a self, call: &'a Call, change: UserChange<'a>) -> Reply<'a, ()> {
        Box::pin(self.0.change_users(change, call.deadline))
    }
}
