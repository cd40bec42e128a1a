//! Routes the administrative requests of the gateway to the parts that serve them.

use std::sync::Arc;

use holdfast_gateway::api::{Call, ClusterAdmin, Items, Reply};
use holdfast_gateway::roles::UserChange;
use holdfast_model::{KeyspaceId, NodeId, RangeId};
use holdfast_wire::system::v1::AuthRecord;
use holdfast_wire::v1;

use crate::system::System;

/// [`System`] as the API's [`ClusterAdmin`].
#[derive(Clone)]
pub struct Admin(pub Arc<System>);

impl ClusterAdmin for Admin {
    fn init<'a>(&'a self, call: &'a Call, request: v1::InitRequest) -> Reply<'a, v1::InitResponse> {
        Box::pin(async move {
            let response = self.0.bootstrap.init(request, call.deadline).await?;
            self.0.health.await_all(call.deadline).await;
            Ok(response)
        })
    }

    fn status(&self) -> v1::StatusResponse {
        v1::StatusResponse {
            latencies: Some(self.0.fitness.latencies()),
            leadership: Some(self.0.transfers.leadership()),
            ..self.0.health.status()
        }
    }

    fn peer_status<'a>(&'a self, call: &'a Call, node: NodeId) -> Reply<'a, v1::StatusResponse> {
        Box::pin(self.0.health.peer_status(node, call.deadline))
    }

    fn moves(&self) -> v1::MovesResponse {
        v1::MovesResponse { splits: self.0.splits.list(), ..self.0.moves.list() }
    }

    fn check(&self, range: RangeId) -> Items<v1::CheckResponse> {
        self.0.checker.clone().check(range)
    }

    fn move_replica<'a>(
        &'a self,
        call: &'a Call,
        request: v1::MoveReplicaRequest,
    ) -> Reply<'a, v1::MoveReplicaResponse> {
        Box::pin(async move {
            let planned = self.0.commands.move_replica(request, call.deadline).await?;
            Ok(v1::MoveReplicaResponse { wished: Some(planned) })
        })
    }

    fn split_range<'a>(
        &'a self,
        call: &'a Call,
        request: v1::SplitRangeRequest,
    ) -> Reply<'a, v1::SplitRangeResponse> {
        Box::pin(async move {
            let split = self.0.split_commands.split_range(request, call.deadline).await?;
            Ok(v1::SplitRangeResponse { split: Some(split) })
        })
    }

    fn drain_node<'a>(
        &'a self,
        call: &'a Call,
        request: v1::DrainNodeRequest,
    ) -> Reply<'a, v1::DrainNodeResponse> {
        Box::pin(async move {
            self.0.commands.drain(request, call.deadline).await?;
            Ok(v1::DrainNodeResponse {})
        })
    }

    fn remove_node<'a>(
        &'a self,
        call: &'a Call,
        request: v1::RemoveNodeRequest,
    ) -> Reply<'a, v1::RemoveNodeResponse> {
        Box::pin(async move {
            self.0.commands.remove(request, call.deadline).await?;
            Ok(v1::RemoveNodeResponse {})
        })
    }

    fn plan_recovery<'a>(
        &'a self,
        call: &'a Call,
        request: v1::PlanRecoveryRequest,
    ) -> Reply<'a, v1::RecoveryPlan> {
        Box::pin(self.0.recovery.plan(request, call.deadline))
    }

    fn recover<'a>(
        &'a self,
        call: &'a Call,
        request: v1::RecoverRequest,
    ) -> Reply<'a, v1::RecoverResponse> {
        Box::pin(self.0.recovery.recover(request, call.deadline))
    }

    fn maintain_node<'a>(
        &'a self,
        call: &'a Call,
        request: v1::MaintainNodeRequest,
    ) -> Reply<'a, v1::MaintainNodeResponse> {
        Box::pin(async move {
            self.0.commands.maintain(request, call.deadline).await?;
            Ok(v1::MaintainNodeResponse {})
        })
    }

    fn look_for_keyspace<'a>(&'a self, call: &'a Call, name: &'a str) -> Reply<'a, ()> {
        Box::pin(self.0.shared.follower.look_for_keyspace(name, call.deadline))
    }

    fn cut<'a>(&'a self, call: &'a Call, request: v1::CutRequest) -> Reply<'a, v1::CutResponse> {
        Box::pin(self.0.cuts.cut(request, call.deadline))
    }

    fn shared_cut<'a>(&'a self, call: &'a Call, keyspace: &'a str) -> Reply<'a, v1::CutResponse> {
        Box::pin(self.0.cuts.shared_cut(keyspace, call.deadline))
    }

    fn release_marks<'a>(
        &'a self,
        call: &'a Call,
        request: v1::ReleaseMarksRequest,
    ) -> Reply<'a, v1::ReleaseMarksResponse> {
        Box::pin(async move {
            self.0.backups.release_marks(&request, call.deadline).await?;
            Ok(v1::ReleaseMarksResponse {})
        })
    }

    fn claim_schedule<'a>(
        &'a self,
        call: &'a Call,
        request: v1::ClaimScheduleRequest,
    ) -> Reply<'a, v1::ClaimScheduleResponse> {
        let user = (!call.identity.is_system()).then(|| call.identity.name());
        Box::pin(async move { self.0.backups.claim(&request, user, call.deadline).await })
    }

    fn update_schedule<'a>(
        &'a self,
        call: &'a Call,
        request: v1::UpdateScheduleRequest,
    ) -> Reply<'a, v1::UpdateScheduleResponse> {
        let user = (!call.identity.is_system()).then(|| call.identity.name());
        Box::pin(async move {
            let schedule = self.0.backups.update(&request, user, call.deadline).await?;
            Ok(v1::UpdateScheduleResponse { schedule })
        })
    }

    fn list_schedules<'a>(
        &'a self,
        call: &'a Call,
        _: v1::ListSchedulesRequest,
    ) -> Reply<'a, v1::ListSchedulesResponse> {
        Box::pin(self.0.backups.list(call.deadline))
    }

    fn forget_schedule<'a>(
        &'a self,
        call: &'a Call,
        request: v1::ForgetScheduleRequest,
    ) -> Reply<'a, v1::ForgetScheduleResponse> {
        Box::pin(async move {
            let existed = self.0.backups.forget(&request.name, call.deadline).await?;
            Ok(v1::ForgetScheduleResponse { existed })
        })
    }

    fn look_for_range<'a>(&'a self, call: &'a Call, range: RangeId) -> Reply<'a, ()> {
        Box::pin(self.0.shared.follower.look_for_range(range, call.deadline))
    }

    fn catch_up<'a>(&'a self, call: &'a Call) -> Reply<'a, ()> {
        Box::pin(self.0.shared.follower.catch_up(call.deadline))
    }

    fn transfer_leader<'a>(
        &'a self,
        call: &'a Call,
        request: v1::TransferLeaderRequest,
    ) -> Reply<'a, v1::TransferLeaderResponse> {
        let (range, to) = (RangeId(request.range_id), NodeId(request.to_node_id));
        Box::pin(self.0.transfers.transfer_and_pin(range, to, call.deadline))
    }

    fn prefer_leaders<'a>(
        &'a self,
        call: &'a Call,
        request: v1::PreferLeadersRequest,
    ) -> Reply<'a, v1::PreferLeadersResponse> {
        Box::pin(async move {
            let preferences = self.0.transfers.prefer(&request, call.deadline).await?;
            Ok(v1::PreferLeadersResponse { preferences: Some(preferences) })
        })
    }

    fn create_keyspace<'a>(
        &'a self,
        call: &'a Call,
        request: v1::CreateKeyspaceRequest,
    ) -> Reply<'a, v1::CreateKeyspaceResponse> {
        Box::pin(async move {
            let keyspace = self.0.keyspaces.create(request, call.deadline).await?;
            Ok(v1::CreateKeyspaceResponse { keyspace: Some(keyspace) })
        })
    }

    fn alter_keyspace<'a>(
        &'a self,
        call: &'a Call,
        request: v1::AlterKeyspaceRequest,
    ) -> Reply<'a, v1::AlterKeyspaceResponse> {
        Box::pin(async move {
            let changed = self.0.keyspaces.alter(&request, call.deadline).await?;
            Ok(v1::AlterKeyspaceResponse { keyspace: Some(changed) })
        })
    }

    fn mark_suspended<'a>(
        &'a self,
        call: &'a Call,
        keyspace: KeyspaceId,
        is_suspended: bool,
    ) -> Reply<'a, ()> {
        Box::pin(self.0.keyspaces.mark_suspended(keyspace, is_suspended, call.deadline))
    }

    fn replace_keyspace<'a>(
        &'a self,
        call: &'a Call,
        request: v1::ReplaceKeyspaceRequest,
    ) -> Reply<'a, v1::ReplaceKeyspaceResponse> {
        Box::pin(async move { self.0.keyspaces.replace(&request, call.deadline).await })
    }

    fn drop_keyspace<'a>(
        &'a self,
        call: &'a Call,
        request: v1::DropKeyspaceRequest,
    ) -> Reply<'a, v1::DropKeyspaceResponse> {
        Box::pin(async move {
            self.0.keyspaces.drop_keyspace(&request, call.deadline).await?;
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
            let cluster_version = self.0.upgrades.finalize_upgrade(without, call.deadline).await?;
            Ok(v1::FinalizeUpgradeResponse { cluster_version })
        })
    }

    fn users<'a>(&'a self, call: &'a Call) -> Reply<'a, AuthRecord> {
        Box::pin(async move { Ok(self.0.users.current_users(call.deadline).await?.users()) })
    }

    fn known_users(&self) -> Option<AuthRecord> {
        let records = self.0.shared.system_range.load();
        records.cluster.is_some().then(|| records.users())
    }

    fn import_users<'a>(&'a self, call: &'a Call, change: UserChange<'a>) -> Reply<'a, ()> {
        Box::pin(self.0.users.import_users(change, call.deadline))
    }

    fn change_users<'a>(&'a self, call: &'a Call, change: UserChange<'a>) -> Reply<'a, ()> {
        Box::pin(self.0.users.change_users(change, call.deadline))
    }
}
