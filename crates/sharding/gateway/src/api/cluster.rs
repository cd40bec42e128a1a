//! The cluster: founding, map, status, keyspaces, leadership.

use holdfast_model::{KeyspaceId, NodeId, RangeId};
use holdfast_wire::system::v1::AuthRecord;
use holdfast_wire::v1;

use super::{Call, Items, Reply};
use crate::roles::UserChange;

/// The end of the reason why [`super::Gateway::state_hash`] fails if the state changes while it is
/// read.
pub const APPLIED_MEANWHILE: &str = "applied entries meanwhile";

/// Administration of the cluster, as `cluster` implements it.
///
/// Adapters use the methods of [`super::Gateway`], which check identity, permission, names and
/// numbers first. Errors are final: the implementation itself looks for the leader of range 0 until
/// the request's deadline.
pub trait ClusterAdmin: Send + Sync + 'static {
    /// Founds a cluster with the named empty nodes; a repetition with the same nodes changes
    /// nothing. Works before the node serves anything else.
    fn init<'a>(&'a self, call: &'a Call, request: v1::InitRequest) -> Reply<'a, v1::InitResponse>;

    /// Returns the state of this node, its replicas and the peers it reaches. Works in every state.
    fn status(&self) -> v1::StatusResponse;

    /// Asks another node for its status.
    fn peer_status<'a>(&'a self, call: &'a Call, node: NodeId) -> Reply<'a, v1::StatusResponse>;

    /// Looks up in range 0 a keyspace that this node's copy of the map does not contain. If the
    /// keyspace exists, the copy contains it afterwards.
    fn look_for_keyspace<'a>(&'a self, call: &'a Call, name: &'a str) -> Reply<'a, ()>;

    /// Does the same for a range.
    fn look_for_range<'a>(&'a self, call: &'a Call, range: RangeId) -> Reply<'a, ()>;

    /// Brings this node's copy of the map up to date with range 0.
    fn catch_up<'a>(&'a self, call: &'a Call) -> Reply<'a, ()>;

    /// Takes a consistent cut, and tries again until the deadline while attempts fail.
    fn cut<'a>(&'a self, call: &'a Call, request: v1::CutRequest) -> Reply<'a, v1::CutResponse>;

    /// Returns a cut of one keyspace that began after this request and keeps no marks. Concurrent
    /// requests share it, and at most one such cut begins per second.
    fn shared_cut<'a>(&'a self, call: &'a Call, keyspace: &'a str) -> Reply<'a, v1::CutResponse>;

    /// Releases the marks of a holder, whose name must not be empty.
    fn release_marks<'a>(
        &'a self,
        call: &'a Call,
        request: v1::ReleaseMarksRequest,
    ) -> Reply<'a, v1::ReleaseMarksResponse>;

    /// Acquires, renews or releases the right to run a backup schedule, and records a success.
    /// Only the system may claim a schedule that it has not created.
    fn claim_schedule<'a>(
        &'a self,
        call: &'a Call,
        request: v1::ClaimScheduleRequest,
    ) -> Reply<'a, v1::ClaimScheduleResponse>;

    /// Records the condition of a backup schedule, or a request to its runner.
    fn update_schedule<'a>(
        &'a self,
        call: &'a Call,
        request: v1::UpdateScheduleRequest,
    ) -> Reply<'a, v1::UpdateScheduleResponse>;

    /// Lists the backup schedules, linearizably.
    fn list_schedules<'a>(
        &'a self,
        call: &'a Call,
        request: v1::ListSchedulesRequest,
    ) -> Reply<'a, v1::ListSchedulesResponse>;

    /// Deletes a backup schedule that has no runner, and releases its marks.
    fn forget_schedule<'a>(
        &'a self,
        call: &'a Call,
        request: v1::ForgetScheduleRequest,
    ) -> Reply<'a, v1::ForgetScheduleResponse>;

    /// Hands the leadership of a range to a node, or to any up-to-date voter.
    fn transfer_leader<'a>(
        &'a self,
        call: &'a Call,
        request: v1::TransferLeaderRequest,
    ) -> Reply<'a, v1::TransferLeaderResponse>;

    /// Creates a keyspace; returns when every range of it has a leader.
    fn create_keyspace<'a>(
        &'a self,
        call: &'a Call,
        request: v1::CreateKeyspaceRequest,
    ) -> Reply<'a, v1::CreateKeyspaceResponse>;

    /// Changes a keyspace's settings.
    fn alter_keyspace<'a>(
        &'a self,
        call: &'a Call,
        request: v1::AlterKeyspaceRequest,
    ) -> Reply<'a, v1::AlterKeyspaceResponse>;

    /// Sets whether the map shows a keyspace as suspended. It does not affect its ranges, and
    /// leaves a keyspace alone that takes part in a replacement.
    fn mark_suspended<'a>(
        &'a self,
        call: &'a Call,
        keyspace: KeyspaceId,
        is_suspended: bool,
    ) -> Reply<'a, ()>;

    /// Gives a keyspace the name of another one, and puts it into service.
    fn replace_keyspace<'a>(
        &'a self,
        call: &'a Call,
        request: v1::ReplaceKeyspaceRequest,
    ) -> Reply<'a, v1::ReplaceKeyspaceResponse>;

    /// Drops a keyspace with everything in it.
    fn drop_keyspace<'a>(
        &'a self,
        call: &'a Call,
        request: v1::DropKeyspaceRequest,
    ) -> Reply<'a, v1::DropKeyspaceResponse>;

    /// Raises the cluster to the newest version that any of its nodes speaks; fails unless all of
    /// them speak it.
    fn finalize_upgrade<'a>(
        &'a self,
        call: &'a Call,
        request: v1::FinalizeUpgradeRequest,
    ) -> Reply<'a, v1::FinalizeUpgradeResponse>;

    /// Returns the planned moves and the state of all nodes, as known to this node.
    fn moves(&self) -> v1::MovesResponse;

    /// Compares the replicas of a range that this node leads: first the progress, last the result.
    fn check(&self, range: RangeId) -> Items<v1::CheckResponse>;

    /// Plans the move of a replica to another node; returns when the plan is written.
    fn move_replica<'a>(
        &'a self,
        call: &'a Call,
        request: v1::MoveReplicaRequest,
    ) -> Reply<'a, v1::MoveReplicaResponse>;

    /// Requests the split of a range; returns when the request is recorded.
    fn split_range<'a>(
        &'a self,
        call: &'a Call,
        request: v1::SplitRangeRequest,
    ) -> Reply<'a, v1::SplitRangeResponse>;

    /// Starts or cancels the drain of a node. A drain that can never finish is refused at once.
    fn drain_node<'a>(
        &'a self,
        call: &'a Call,
        request: v1::DrainNodeRequest,
    ) -> Reply<'a, v1::DrainNodeResponse>;

    /// Removes a drained node for good.
    fn remove_node<'a>(
        &'a self,
        call: &'a Call,
        request: v1::RemoveNodeRequest,
    ) -> Reply<'a, v1::RemoveNodeResponse>;

    /// Returns what a recovery from the loss of nodes would keep and may lose. Works without
    /// range 0.
    fn plan_recovery<'a>(
        &'a self,
        call: &'a Call,
        request: v1::PlanRecoveryRequest,
    ) -> Reply<'a, v1::RecoveryPlan>;

    /// Carries out a recovery, or continues one, unless its plan has become worse.
    fn recover<'a>(
        &'a self,
        call: &'a Call,
        request: v1::RecoverRequest,
    ) -> Reply<'a, v1::RecoverResponse>;

    /// Changes the preferences for leaders.
    fn prefer_leaders<'a>(
        &'a self,
        call: &'a Call,
        request: v1::PreferLeadersRequest,
    ) -> Reply<'a, v1::PreferLeadersResponse>;

    /// Keeps a silent node from being replaced for some time.
    fn maintain_node<'a>(
        &'a self,
        call: &'a Call,
        request: v1::MaintainNodeRequest,
    ) -> Reply<'a, v1::MaintainNodeResponse>;

    /// Returns the users of the cluster, with their secrets.
    fn users<'a>(&'a self, call: &'a Call) -> Reply<'a, AuthRecord>;

    /// Returns the users in this node's copy of range 0, which may lag; `None` if it has no copy.
    fn known_users(&self) -> Option<AuthRecord>;

    /// As [`ClusterAdmin::change_users`], for a `change` that adds any number of users to a cluster
    /// that has none, or changes nothing.
    fn import_users<'a>(&'a self, call: &'a Call, change: UserChange<'a>) -> Reply<'a, ()>;

    /// Changes the users of the cluster. Calls `change` again if they were changed meanwhile.
    /// Returns once all nodes that answer act by it, or after some seconds.
    fn change_users<'a>(&'a self, call: &'a Call, change: UserChange<'a>) -> Reply<'a, ()>;
}
