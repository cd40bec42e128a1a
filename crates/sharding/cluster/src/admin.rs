//! Routes administrative requests from the gateway (the node's request router) to the components of
//! this crate that serve them.
//!
//! A *cut* is one revision of each range (shard), which together form a consistent state for a
//! backup or a scan. A *mark* makes a range retain the data of such a revision. The
//! `metadata_watcher` keeps this node's copy of the cluster's metadata current, and its
//! `look_for_*` methods refresh a copy that lacks a keyspace or a range.

use std::sync::Arc;

use holdfast_gateway::api::{
    ApiError, ApiFuture, ApiStream, CallContext, Change, ChangeResponse, ClusterAdmin,
};
use holdfast_gateway::roles::UserChange;
use holdfast_model::{KeyspaceId, NodeId, RangeId};
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::AuthRecord;
use holdfast_wire::v1;

use crate::system::System;

/// Implements the API's [`ClusterAdmin`] on [`System`], the node's control plane, which has one
/// field for each feature.
#[derive(Clone)]
pub struct Admin(pub Arc<System>);

impl ClusterAdmin for Admin {
    fn change<'a>(
        &'a self,
        call: &'a CallContext,
        change: Change,
    ) -> ApiFuture<'a, ChangeResponse> {
        Box::pin(execute(&self.0, change, call.deadline))
    }

    fn status(&self) -> v1::StatusResponse {
        v1::StatusResponse {
            // This node's disk sync time, and its round trips to the other nodes.
            latencies: Some(self.0.fitness.latencies()),
            // Includes the reason why this node should not lead, if there is one.
            leadership: Some(self.0.transfers.leadership()),
            ..self.0.health.status()
        }
    }

    fn peer_status<'a>(
        &'a self,
        call: &'a CallContext,
        node: NodeId,
    ) -> ApiFuture<'a, v1::StatusResponse> {
        Box::pin(self.0.health.peer_status(node, call.deadline))
    }

    /// Lists the planned replica moves and splits.
    fn moves(&self) -> v1::MovesResponse {
        v1::MovesResponse { splits: self.0.splits.list(), ..self.0.moves.list() }
    }

    /// Compares the replicas of a range that this node leads.
    fn check(&self, range: RangeId) -> ApiStream<v1::CheckResponse> {
        self.0.checker.clone().check(range)
    }

    fn look_for_keyspace<'a>(&'a self, call: &'a CallContext, name: &'a str) -> ApiFuture<'a, ()> {
        Box::pin(self.0.context.metadata_watcher.look_for_keyspace(name, call.deadline))
    }

    fn cut<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::CutRequest,
    ) -> ApiFuture<'a, v1::CutResponse> {
        Box::pin(self.0.cuts.cut(request, call.deadline))
    }

    /// Returns a cut of one keyspace that concurrent requests share, and that keeps no marks.
    fn shared_cut<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
    ) -> ApiFuture<'a, v1::CutResponse> {
        Box::pin(self.0.cuts.shared_cut(keyspace, call.deadline))
    }

    fn release_marks<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::ReleaseMarksRequest,
    ) -> ApiFuture<'a, v1::ReleaseMarksResponse> {
        Box::pin(async move {
            self.0.backups.release_marks(&request, call.deadline).await?;
            Ok(v1::ReleaseMarksResponse {})
        })
    }

    /// Acquires, renews or releases the right to run a *schedule*, a series of backups.
    fn claim_schedule<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::ClaimScheduleRequest,
    ) -> ApiFuture<'a, v1::ClaimScheduleResponse> {
        // `None` for the cluster's own identity. A user may change only its own backup schedules.
        let user = (!call.identity.is_system()).then(|| call.identity.name());
        Box::pin(async move { self.0.backups.claim(&request, user, call.deadline).await })
    }

    fn update_schedule<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::UpdateScheduleRequest,
    ) -> ApiFuture<'a, v1::UpdateScheduleResponse> {
        let user = (!call.identity.is_system()).then(|| call.identity.name());
        Box::pin(async move {
            let schedule = self.0.backups.update(&request, user, call.deadline).await?;
            Ok(v1::UpdateScheduleResponse { schedule })
        })
    }

    fn list_schedules<'a>(
        &'a self,
        call: &'a CallContext,
        _: v1::ListSchedulesRequest,
    ) -> ApiFuture<'a, v1::ListSchedulesResponse> {
        Box::pin(self.0.backups.list(call.deadline))
    }

    fn forget_schedule<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::ForgetScheduleRequest,
    ) -> ApiFuture<'a, v1::ForgetScheduleResponse> {
        Box::pin(async move {
            let existed = self.0.backups.forget(&request.name, call.deadline).await?;
            Ok(v1::ForgetScheduleResponse { existed })
        })
    }

    fn look_for_range<'a>(&'a self, call: &'a CallContext, range: RangeId) -> ApiFuture<'a, ()> {
        Box::pin(self.0.context.metadata_watcher.look_for_range(range, call.deadline))
    }

    /// Brings this node's copy of the metadata up to date.
    fn catch_up<'a>(&'a self, call: &'a CallContext) -> ApiFuture<'a, ()> {
        Box::pin(self.0.context.metadata_watcher.catch_up(call.deadline))
    }

    /// Sets whether the cluster map shows a keyspace as rejecting clients. Its ranges are not
    /// affected.
    fn mark_suspended<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: KeyspaceId,
        is_suspended: bool,
    ) -> ApiFuture<'a, ()> {
        Box::pin(self.0.keyspaces.mark_suspended(keyspace, is_suspended, call.deadline))
    }

    fn users<'a>(&'a self, call: &'a CallContext) -> ApiFuture<'a, AuthRecord> {
        Box::pin(async move { Ok(self.0.users.current_users(call.deadline).await?.users()) })
    }

    /// Returns the users in this node's copy, which may lag, unlike those of `users`.
    fn known_users(&self) -> Option<AuthRecord> {
        let records = self.0.context.system_range.load();
        records.cluster.is_some().then(|| records.users())
    }

    fn import_users<'a>(
        &'a self,
        call: &'a CallContext,
        change: UserChange<'a>,
    ) -> ApiFuture<'a, ()> {
        Box::pin(self.0.users.import_users(change, call.deadline))
    }

    fn change_users<'a>(
        &'a self,
        call: &'a CallContext,
        change: UserChange<'a>,
    ) -> ApiFuture<'a, ()> {
        Box::pin(self.0.users.change_users(change, call.deadline))
    }
}

async fn execute(
    system: &System,
    change: Change,
    deadline: Deadline,
) -> Result<ChangeResponse, ApiError> {
    use ChangeResponse as Response;
    Ok(match change {
        Change::Init(request) => {
            let response = system.bootstrap.init(request, deadline).await?;
            system.health.await_all(deadline).await;
            Response::Init(response)
        }
        Change::FinalizeUpgrade(request) => {
            let without = &request.without_node_ids;
            let cluster_version = system.upgrades.finalize_upgrade(without, deadline).await?;
            Response::FinalizeUpgrade(v1::FinalizeUpgradeResponse { cluster_version })
        }
        Change::CreateKeyspace(request) => Response::CreateKeyspace(v1::CreateKeyspaceResponse {
            keyspace: Some(system.keyspaces.create(request, deadline).await?),
        }),
        Change::ReplaceKeyspace(request) => {
            Response::ReplaceKeyspace(system.keyspaces.replace(&request, deadline).await?)
        }
        Change::AlterKeyspace(request) => Response::AlterKeyspace(v1::AlterKeyspaceResponse {
            keyspace: Some(system.keyspaces.alter(&request, deadline).await?),
        }),
        Change::DropKeyspace(request) => {
            system.keyspaces.drop_keyspace(&request, deadline).await?;
            Response::DropKeyspace(v1::DropKeyspaceResponse {})
        }
        Change::TransferLeader(request) => {
            let (range, to) = (RangeId(request.range_id), NodeId(request.to_node_id));
            Response::TransferLeader(system.transfers.transfer_and_pin(range, to, deadline).await?)
        }
        Change::PreferLeaders(request) => Response::PreferLeaders(v1::PreferLeadersResponse {
            preferences: Some(system.transfers.prefer(&request, deadline).await?),
        }),
        Change::MoveReplica(request) => Response::MoveReplica(v1::MoveReplicaResponse {
            wished: Some(system.commands.move_replica(request, deadline).await?),
        }),
        Change::SplitRange(request) => Response::SplitRange(v1::SplitRangeResponse {
            split: Some(system.split_commands.split_range(request, deadline).await?),
        }),
        Change::DrainNode(request) => {
            system.commands.drain(request, deadline).await?;
            Response::DrainNode(v1::DrainNodeResponse {})
        }
        Change::RemoveNode(request) => {
            system.commands.remove(request, deadline).await?;
            Response::RemoveNode(v1::RemoveNodeResponse {})
        }
        Change::PlanRecovery(request) => {
            Response::PlanRecovery(system.recovery.plan(request, deadline).await?)
        }
        Change::Recover(request) => {
            Response::Recover(system.recovery.recover(request, deadline).await?)
        }
        Change::MaintainNode(request) => {
            system.commands.maintain(request, deadline).await?;
            Response::MaintainNode(v1::MaintainNodeResponse {})
        }
    })
}
