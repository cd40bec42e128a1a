//! The interface through which the gateway administers the cluster, and the list of changes that
//! an administrator can request.
//!
//! To add a change, add a row to the table below. The compiler then requires its permission and
//! its validation in the gateway, and its implementation in the `cluster` crate.
//!
//! The *map* lists all nodes, keyspaces and ranges, and is stored in range 0. A *cut* is a revision
//! for each range, which together form a consistent state. A *mark* makes a range retain that
//! revision for a backup, under the name of a *holder*.
//!
//! A *keyspace* is a named set of keys, and a *range* is one of its shards. An *adapter* serves one
//! client protocol. A *recovery* rebuilds the ranges that have permanently lost their majority. A
//! *schedule* is a named series of backups.

use holdfast_model::{KeyspaceId, NodeId, RangeId};
use holdfast_wire::system::v1::AuthRecord;
use holdfast_wire::v1;

use super::{ApiFuture, ApiStream, CallContext};
use crate::roles::UserChange;

/// Defines [`Change`] and [`ChangeResponse`]. A row has the variant, its request and response
/// messages, and its name in the audit log.
macro_rules! changes {
    ($($(#[$doc:meta])* $variant:ident($request:ident) -> $response:ident, $name:literal;)*) => {
        /// An administrative request that changes the cluster.
        #[derive(Debug)]
        pub enum Change {
            $($(#[$doc])* $variant(v1::$request),)*
        }

        /// The response to the [`Change`] of the same name.
        #[derive(Debug)]
        pub enum ChangeResponse {
            $($variant(v1::$response),)*
        }

        impl Change {
            /// Returns the name of the method in the audit log.
            pub(crate) fn name(&self) -> &'static str {
                match self {
                    $(Self::$variant(_) => $name,)*
                }
            }
        }

        $(impl ChangeRequest for v1::$request {
            type Response = v1::$response;

            fn into_change(self) -> Change {
                Change::$variant(self)
            }

            fn response(response: ChangeResponse) -> Option<Self::Response> {
                let ChangeResponse::$variant(response) = response else { return None };
                Some(response)
            }
        })*
    };
}

changes! {
    /// Bootstraps a cluster from the given empty nodes. Repeating it with the same nodes changes
    /// nothing. Works before the node serves anything else.
    Init(InitRequest) -> InitResponse, "init";
    /// Raises the cluster version, which determines the formats and features in use, to the newest
    /// one that any node supports. Fails unless all nodes support it.
    FinalizeUpgrade(FinalizeUpgradeRequest) -> FinalizeUpgradeResponse, "finalize_upgrade";
    /// Creates a keyspace. Returns when each of its ranges has a leader.
    CreateKeyspace(CreateKeyspaceRequest) -> CreateKeyspaceResponse, "create_keyspace";
    /// Gives a keyspace the name of another one, and opens it to clients. A restore ends this way.
    ReplaceKeyspace(ReplaceKeyspaceRequest) -> ReplaceKeyspaceResponse, "replace_keyspace";
    /// Changes a keyspace's settings.
    AlterKeyspace(AlterKeyspaceRequest) -> AlterKeyspaceResponse, "alter_keyspace";
    /// Drops a keyspace with everything in it.
    DropKeyspace(DropKeyspaceRequest) -> DropKeyspaceResponse, "drop_keyspace";
    /// Transfers the leadership of a range to a given node, or to any up-to-date voter.
    TransferLeader(TransferLeaderRequest) -> TransferLeaderResponse, "transfer_leader";
    /// Changes the preferences for the placement of leaders.
    PreferLeaders(PreferLeadersRequest) -> PreferLeadersResponse, "prefer_leaders";
    /// Plans the move of a replica to another node. Returns when the plan is stored.
    MoveReplica(MoveReplicaRequest) -> MoveReplicaResponse, "move_replica";
    /// Requests the split of a range. Returns when the request is stored.
    SplitRange(SplitRangeRequest) -> SplitRangeResponse, "split_range";
    /// Starts or cancels the drain of a node, which moves all replicas off it. A drain that can
    /// never finish is rejected at once.
    DrainNode(DrainNodeRequest) -> DrainNodeResponse, "drain_node";
    /// Removes a drained node permanently.
    RemoveNode(RemoveNodeRequest) -> RemoveNodeResponse, "remove_node";
    /// Reports what a recovery from the loss of nodes would keep and may lose. It changes nothing,
    /// but is authorized and audited like a change. Works without range 0.
    PlanRecovery(PlanRecoveryRequest) -> RecoveryPlan, "plan_recovery";
    /// Runs or continues a recovery, unless it would now lose more than its plan stated.
    Recover(RecoverRequest) -> RecoverResponse, "recover";
    /// Keeps the replicas of an unreachable node from being replaced for some time.
    MaintainNode(MaintainNodeRequest) -> MaintainNodeResponse, "maintain_node";
}

/// The request message of a [`Change`], which determines the type of the response.
pub trait ChangeRequest {
    type Response: Send + 'static;

    fn into_change(self) -> Change;

    /// Returns the message in `response`, or `None` if it belongs to another kind of change.
    fn response(response: ChangeResponse) -> Option<Self::Response>;
}

/// Administration of the cluster, as `cluster` implements it.
///
/// Adapters use the methods of [`crate::api::Gateway`], which check identity, permission, names and
/// numbers first. Errors are final: the implementation itself looks for the leader of range 0 until
/// the request's deadline.
pub trait ClusterAdmin: Send + Sync + 'static {
    /// Executes a change, and returns the response of the same name.
    fn change<'a>(&'a self, call: &'a CallContext, change: Change)
    -> ApiFuture<'a, ChangeResponse>;

    /// Returns the state of this node, its replicas and the peers it reaches. Works in every state.
    fn status(&self) -> v1::StatusResponse;

    /// Asks another node for its status.
    fn peer_status<'a>(
        &'a self,
        call: &'a CallContext,
        node: NodeId,
    ) -> ApiFuture<'a, v1::StatusResponse>;

    /// Looks up in range 0 a keyspace that this node's copy of the map does not contain. If the
    /// keyspace exists, the copy contains it afterwards.
    fn look_for_keyspace<'a>(&'a self, call: &'a CallContext, name: &'a str) -> ApiFuture<'a, ()>;

    /// Does the same for a range.
    fn look_for_range<'a>(&'a self, call: &'a CallContext, range: RangeId) -> ApiFuture<'a, ()>;

    /// Brings this node's copy of the map up to date with range 0.
    fn catch_up<'a>(&'a self, call: &'a CallContext) -> ApiFuture<'a, ()>;

    /// Takes a consistent cut, and tries again until the deadline while attempts fail.
    fn cut<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::CutRequest,
    ) -> ApiFuture<'a, v1::CutResponse>;

    /// Returns a cut of one keyspace that began after this request and keeps no marks. Concurrent
    /// requests share it, and at most one such cut begins per second.
    fn shared_cut<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
    ) -> ApiFuture<'a, v1::CutResponse>;

    /// Releases the marks of a holder, whose name must not be empty.
    fn release_marks<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::ReleaseMarksRequest,
    ) -> ApiFuture<'a, v1::ReleaseMarksResponse>;

    /// Acquires, renews or releases the right to run a backup schedule, and records a success. Only
    /// the cluster's internal identity, which no client can have, may claim a schedule that another
    /// user has created.
    fn claim_schedule<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::ClaimScheduleRequest,
    ) -> ApiFuture<'a, v1::ClaimScheduleResponse>;

    /// Records the status of a backup schedule, or a request to the process that runs it.
    fn update_schedule<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::UpdateScheduleRequest,
    ) -> ApiFuture<'a, v1::UpdateScheduleResponse>;

    /// Lists the backup schedules, linearizably.
    fn list_schedules<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::ListSchedulesRequest,
    ) -> ApiFuture<'a, v1::ListSchedulesResponse>;

    /// Deletes a backup schedule that has no runner, and releases its marks.
    fn forget_schedule<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::ForgetScheduleRequest,
    ) -> ApiFuture<'a, v1::ForgetScheduleResponse>;

    /// Sets whether the map shows a keyspace as suspended. It does not affect its ranges, and
    /// leaves a keyspace alone that takes part in a replacement.
    fn mark_suspended<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: KeyspaceId,
        is_suspended: bool,
    ) -> ApiFuture<'a, ()>;

    /// Returns the planned moves and the state of all nodes, as known to this node.
    fn moves(&self) -> v1::MovesResponse;

    /// Compares the replicas of a range that this node leads: first the progress, last the result.
    fn check(&self, range: RangeId) -> ApiStream<v1::CheckResponse>;

    /// Returns the users of the cluster, with their secrets.
    fn users<'a>(&'a self, call: &'a CallContext) -> ApiFuture<'a, AuthRecord>;

    /// Returns the users in this node's copy of range 0, which may lag; `None` if it has no copy.
    fn known_users(&self) -> Option<AuthRecord>;

    /// As [`ClusterAdmin::change_users`], for a `change` that adds any number of users to a cluster
    /// that has none, or changes nothing.
    fn import_users<'a>(
        &'a self,
        call: &'a CallContext,
        change: UserChange<'a>,
    ) -> ApiFuture<'a, ()>;

    /// Changes the users of the cluster. Calls `change` again if they were changed meanwhile.
    /// Returns once all reachable nodes enforce the change, or after some seconds.
    fn change_users<'a>(
        &'a self,
        call: &'a CallContext,
        change: UserChange<'a>,
    ) -> ApiFuture<'a, ()>;
}
