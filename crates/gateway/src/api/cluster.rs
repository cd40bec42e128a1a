//! The cluster: founding, map, status, keyspaces, leadership.

use std::sync::Arc;

use holdfast_model::{ClusterMap, RangeId};
use holdfast_wire::system::v1::AuthRecord;
use holdfast_wire::v1;

use super::{Call, Items, Reply};
use crate::roles::UserChange;

/// The end of the reason why [`Cluster::state_hash`] fails if the state changes while it is read.
pub const APPLIED_MEANWHILE: &str = "applied entries meanwhile";

/// Administration of the cluster, as `cluster` implements it.
///
/// Identity, permission, names and numbers are checked before these calls. Errors are final: the
/// implementation itself looks for the leader of range 0 until the call's deadline.
pub trait ClusterAdmin: Send + Sync + 'static {
    /// Founds a cluster with the named empty nodes; a repetition with the same nodes changes
    /// nothing. Works before the node serves anything else.
    fn init<'a>(&'a self, call: &'a Call, request: v1::InitRequest) -> Reply<'a, v1::InitResponse>;

    /// Returns the state of this node, its replicas and the peers it reaches. Works in every state.
    fn status(&self) -> v1::StatusResponse;

    /// Looks up in range 0 a keyspace that this node's copy of the map does not contain. If the
    /// keyspace exists, the copy contains it afterwards.
    fn look_for_keyspace<'a>(&'a self, call: &'a Call, name: &'a str) -> Reply<'a, ()>;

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

    /// Keeps a silent node from being replaced for some time.
    fn maintain_node<'a>(
        &'a self,
        call: &'a Call,
        request: v1::MaintainNodeRequest,
    ) -> Reply<'a, v1::MaintainNodeResponse>;

    /// Returns the users of the cluster, with their secrets.
    fn users<'a>(&'a self, call: &'a Call) -> Reply<'a, AuthRecord>;

    /// Changes the users of the cluster. Calls `change` again if they were changed meanwhile.
    /// Returns once all nodes that answer act by it, or after some seconds.
    fn change_users<'a>(&'a self, call: &'a Call, change: UserChange<'a>) -> Reply<'a, ()>;
}

/// The cluster as adapters see it: [`ClusterAdmin`] behind checks of limits and permissions, and
/// the map.
pub trait Cluster: Send + Sync + 'static {
    /// Founds a cluster.
    fn init<'a>(&'a self, call: &'a Call, request: v1::InitRequest) -> Reply<'a, v1::InitResponse>;

    /// This node's copy of the map.
    ///
    /// # Errors
    /// [`super::ApiError::NotReady`] before the node belongs to a cluster.
    fn map(&self, call: &Call) -> Result<Arc<ClusterMap>, super::ApiError>;

    /// Streams the map: first as it is, then again after every change.
    fn watch_map(&self, call: &Call) -> Items<Arc<ClusterMap>>;

    /// Returns the state of this node, its replicas and the peers it reaches.
    fn status(&self, call: &Call) -> Result<v1::StatusResponse, super::ApiError>;

    /// Returns a hash of all data in this node's own replica of a range, to compare replicas. Reads
    /// all of that data.
    ///
    /// # Errors
    /// [`super::ApiError::NotHere`]: this node hosts no replica of the range.
    /// [`super::ApiError::NotReady`]: the node does not serve, or, with [`APPLIED_MEANWHILE`], the
    /// state has changed; call again.
    fn state_hash<'a>(
        &'a self,
        call: &'a Call,
        request: v1::StateHashRequest,
    ) -> Reply<'a, v1::StateHashResponse>;

    /// Hands leadership over.
    fn transfer_leader<'a>(
        &'a self,
        call: &'a Call,
        request: v1::TransferLeaderRequest,
    ) -> Reply<'a, v1::TransferLeaderResponse>;

    /// Creates a keyspace.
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

    /// Drops a keyspace.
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
    fn moves(&self, call: &Call) -> Result<v1::MovesResponse, super::ApiError>;

    /// Returns the keys with the most calls that this node has served during the last seconds,
    /// except those of keyspaces with users that the caller does not administer.
    fn hot_keys(
        &self,
        call: &Call,
        request: v1::HotKeysRequest,
    ) -> Result<v1::HotKeysResponse, super::ApiError>;

    /// Compares the replicas of a range: first the progress, last the result.
    ///
    /// # Errors
    /// [`super::ApiError::NotLeader`]: another node leads the range.
    fn check(&self, call: &Call, request: v1::CheckRequest) -> Items<v1::CheckResponse>;

    /// Plans the move of a replica to another node; returns when the plan is written.
    fn move_replica<'a>(
        &'a self,
        call: &'a Call,
        request: v1::MoveReplicaRequest,
    ) -> Reply<'a, v1::MoveReplicaResponse>;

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

    /// Keeps a silent node from being replaced for some time.
    fn maintain_node<'a>(
        &'a self,
        call: &'a Call,
        request: v1::MaintainNodeRequest,
    ) -> Reply<'a, v1::MaintainNodeResponse>;
}
