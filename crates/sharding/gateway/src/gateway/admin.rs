//! The methods of [`Gateway`] that inspect and change the cluster and its users.
//!
//! The `Gateway` is the node's request router. The *map* lists all nodes, keyspaces and ranges
//! (shards), and is stored in range 0. A [`Change`] is any request that alters the cluster, and its
//! [`Scope`] is its subject, which decides who may make it.
//!
//! An audited method describes its request before it runs (`auditor.prepare…`). `with_audit` then
//! writes the records when the request completes.

use std::sync::Arc;

use holdfast_model::limits::ZONE_BYTES_MAX;
use holdfast_model::{ClusterMap, NodeId, RangeId};
use holdfast_wire::v1;

use super::Gateway;
use crate::admin::{Scope, steps_of, validation};
use crate::audit::{Class, Steps};
use crate::auditing::{WithAudit, login_outcome, plain_outcome};
use crate::types::{
    ApiError, ApiFuture, ApiStream, CallContext, Change, ChangeRequest, ChangeResponse, Password,
};

impl Gateway {
    /// Records a [`Change`] in the audit log, checks the caller's permission and the request's
    /// fields, and executes it. If a disaster recovery revokes the caller's token, the response has
    /// a new one, with which the caller can restore the data of the lost ranges.
    pub fn change<'a, R: ChangeRequest>(
        &'a self,
        call: &'a CallContext,
        request: R,
    ) -> ApiFuture<'a, R::Response> {
        let response = self.audited_change(call, request.into_change());
        Box::pin(async move {
            let mut response = response.await?;
            if let ChangeResponse::Recover(response) = &mut response {
                response.login = self.services.admin.replace_token(call);
            }
            R::response(response)
                .ok_or_else(|| ApiError::Internal("the response is for another request".into()))
        })
    }

    fn audited_change<'a>(
        &'a self,
        call: &'a CallContext,
        change: Change,
    ) -> ApiFuture<'a, ChangeResponse> {
        let method = change.name();
        let auditor = &self.shared.auditor;
        let audit = match scope(&change) {
            Scope::NewCluster | Scope::Cluster => auditor.prepare_for_cluster(call, method, ""),
            // The preferences for where leaders run.
            Scope::Preferences(request) => {
                auditor.prepare_for_cluster(call, method, changes_of(request))
            }
            Scope::Node(id) => auditor.prepare_for_cluster(call, method, format_args!("node {id}")),
            Scope::LostNodes(ids) => {
                let ids = ids.get(..validation::LOST_NODES_MAX).unwrap_or(ids);
                auditor.prepare_for_cluster(call, method, format_args!("nodes {ids:?}"))
            }
            Scope::Range(id) | Scope::Leader(id) => {
                auditor.prepare_for_cluster(call, method, format_args!("range {id}"))
            }
            // `Owner` makes a keyspace forget which tenant (a client CA) its data belongs to.
            Scope::NewKeyspace { name, .. } | Scope::Keyspace(name) | Scope::Owner(name) => {
                auditor.prepare_for_keyspace(call, method, name)
            }
            // The keyspace `with` takes the name `name`, as in a restore.
            Scope::Replacement { name, with } => {
                auditor.prepare_for_replacement(call, method, name, with)
            }
        };
        async move {
            self.services.admin.allow_change(call, scope(&change), validate(&change)).await?;
            self.shared.parts.admin.change(call, change).await
        }
        .with_audit(audit, plain_outcome)
    }

    /// This node's copy of the map.
    ///
    /// # Errors
    /// [`ApiError::NotReady`] before the node belongs to a cluster.
    pub fn map(&self, call: &CallContext) -> Result<Arc<ClusterMap>, ApiError> {
        self.services.admin.map(call)
    }

    /// The map with every change that was acknowledged before the request. Fails like
    /// [`Gateway::map`], and like a linearizable read of range 0.
    pub fn current_map<'a>(&'a self, call: &'a CallContext) -> ApiFuture<'a, Arc<ClusterMap>> {
        Box::pin(self.services.admin.current_map(call))
    }

    /// Streams the map: first as it is, then after changes, as differences if those are allowed.
    pub fn watch_map(
        &self,
        call: &CallContext,
        with_differences: bool,
    ) -> ApiStream<crate::MapUpdate> {
        self.services.admin.watch_map(call, with_differences)
    }

    /// Returns the state of this node, its replicas and the peers it reaches.
    pub fn status(&self, call: &CallContext) -> Result<v1::StatusResponse, ApiError> {
        self.services.admin.status(call)
    }

    /// Fetches the status of `node` over the peer port; 0 stands for this node.
    pub async fn status_of(
        &self,
        call: &CallContext,
        node: NodeId,
    ) -> Result<v1::StatusResponse, ApiError> {
        self.services.admin.status_of(call, node).await
    }

    /// Returns the status of this node without hiding the keyspaces that a caller may not see, for
    /// the servers of client protocols that build their own responses from it.
    pub fn known_status(&self) -> v1::StatusResponse {
        self.services.admin.known_status()
    }

    /// Returns the planned moves of replicas between nodes, and the state of all nodes, as known to
    /// this node.
    pub fn moves(&self, call: &CallContext) -> Result<v1::MovesResponse, ApiError> {
        self.services.admin.moves(call)
    }

    /// Returns the keys with the most requests that this node has served during the last seconds,
    /// except those of keyspaces with users that the caller does not administer.
    pub fn hot_keys(
        &self,
        call: &CallContext,
        request: v1::HotKeysRequest,
    ) -> Result<v1::HotKeysResponse, ApiError> {
        self.services.admin.hot_keys(call, request)
    }

    /// Returns a hash of all data in this node's own replica of a range, to compare replicas. Reads
    /// all of that data.
    ///
    /// # Errors
    /// [`ApiError::NotHere`]: this node hosts no replica of the range.
    /// [`ApiError::NotReady`]: the node does not serve.
    /// [`ApiError::StateChanged`]: the replica applied entries meanwhile; try again.
    pub fn state_hash<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::StateHashRequest,
    ) -> ApiFuture<'a, v1::StateHashResponse> {
        let range = request.range_id;
        let audit = self.shared.auditor.prepare_for_cluster(
            call,
            "state_hash",
            format_args!("range {range}"),
        );
        self.services.admin.state_hash(call, request).with_audit(audit, plain_outcome)
    }

    /// Compares the data of a range's replicas. Streams progress reports, and then the result.
    ///
    /// # Errors
    /// [`ApiError::NotLeader`]: another node leads the range.
    pub fn check(
        &self,
        call: &CallContext,
        request: v1::CheckRequest,
    ) -> ApiStream<v1::CheckResponse> {
        let steps = || Steps::Action(Class::Admin, "check", format!("range {}", request.range_id));
        let audited = self.shared.auditor.audited(call, None, steps);
        let parts = self.services.admin.check(call, RangeId(request.range_id));
        self.shared.auditor.audit_stream(call, audited, parts)
    }

    /// Counts the keys of a keyspace and their size: first the progress, last the complete totals.
    /// The deadline of `call` limits each step, not the whole count. Cost: reads all keys, on one
    /// thread of each node that is involved.
    ///
    /// # Errors
    /// Those of a linearizable read. [`ApiError::Unimplemented`]: a range is on a node of an
    /// earlier release. [`ApiError::Overloaded`]: too many counts are in progress.
    pub fn count_keys(
        &self,
        call: &CallContext,
        request: v1::CountKeysRequest,
    ) -> ApiStream<v1::CountKeysResponse> {
        self.services.counter.count(call, request.keyspace)
    }

    /// Issues a token for a user of the cluster, if its password is right.
    ///
    /// # Errors
    /// [`ApiError::FailedPrecondition`]: the cluster has no users. [`ApiError::Unauthenticated`]:
    /// the name or the password is wrong; the error does not say which. [`ApiError::Overloaded`]:
    /// too many passwords are being checked.
    pub fn login<'a>(
        &'a self,
        call: &'a CallContext,
        name: &'a str,
        password: Password,
    ) -> ApiFuture<'a, v1::LoginResponse> {
        let audit = self.shared.auditor.prepare_for_cluster(call, "log_in", name);
        self.services.admin.login(call, name, password).with_audit(audit, login_outcome)
    }

    /// Returns a token by which another node recognizes this one, to ask it for a caller that may
    /// administer the cluster; `None` if nodes need none.
    ///
    /// # Errors
    /// As [`Self::hot_keys`]: the caller may not.
    pub fn token_of_node(&self, call: &CallContext) -> Result<Option<String>, ApiError> {
        self.services.admin.token_of_node(call)
    }

    /// Returns the caller's identity as this node sees it, and its permission for `keyspace`
    /// unless that is empty.
    pub fn whoami(&self, call: &CallContext, keyspace: &str) -> v1::WhoamiResponse {
        self.services.admin.whoami(call, keyspace)
    }

    /// Returns all users and roles, without their secrets.
    pub fn list_users<'a>(&'a self, call: &'a CallContext) -> ApiFuture<'a, v1::ListUsersResponse> {
        self.services.admin.list_users(call)
    }

    /// Returns all users and roles for a backup, with the hashes of passwords and API keys.
    pub fn export_users<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::ExportUsersRequest,
    ) -> ApiFuture<'a, v1::ExportUsersResponse> {
        let audit = self.shared.auditor.prepare_for_cluster(call, "export_users", "");
        self.services.admin.export_users(call, request).with_audit(audit, plain_outcome)
    }

    /// Stores exported users and roles, unless the cluster has other users.
    ///
    /// # Errors
    /// [`ApiError::Invalid`], [`ApiError::TooLarge`]: the content is not that of a valid export.
    pub fn import_users<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::ImportUsersRequest,
    ) -> ApiFuture<'a, v1::ImportUsersResponse> {
        let audit = self.shared.auditor.prepare_for_cluster(call, "import_users", "");
        self.services.admin.import_users(call, request).with_audit(audit, plain_outcome)
    }

    /// Changes the users or roles.
    ///
    /// # Errors
    /// [`ApiError::FailedPrecondition`]: the users are not in the state that the change needs.
    pub fn change_users<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::ChangeUsersRequest,
    ) -> ApiFuture<'a, v1::ChangeUsersResponse> {
        let audit =
            self.shared.auditor.prepare_for_change(call, || steps_of(request.change.as_ref()));
        self.services.admin.change_users(call, request).with_audit(audit, plain_outcome)
    }
}

/// Returns what a change affects, which determines the permission and the audit entry.
fn scope(change: &Change) -> Scope<'_> {
    match change {
        Change::Init(_) => Scope::NewCluster,
        Change::FinalizeUpgrade(_) => Scope::Cluster,
        Change::CreateKeyspace(request) => {
            Scope::NewKeyspace { name: &request.name, is_suspended: request.suspended }
        }
        Change::ReplaceKeyspace(request) => {
            Scope::Replacement { name: &request.name, with: &request.with }
        }
        Change::AlterKeyspace(request) if request.disown => Scope::Owner(&request.name),
        Change::AlterKeyspace(request) => Scope::Keyspace(&request.name),
        Change::DropKeyspace(request) => Scope::Keyspace(&request.name),
        Change::TransferLeader(request) => Scope::Leader(request.range_id),
        Change::PreferLeaders(request) => Scope::Preferences(request),
        Change::MoveReplica(request) => Scope::Range(request.range_id),
        Change::SplitRange(request) => Scope::Range(request.range_id),
        Change::DrainNode(request) => Scope::Node(request.node_id),
        Change::RemoveNode(request) => Scope::Node(request.node_id),
        Change::MaintainNode(request) => Scope::Node(request.node_id),
        Change::PlanRecovery(request) => Scope::LostNodes(&request.lost_node_ids),
        Change::Recover(request) => {
            Scope::LostNodes(request.plan.as_ref().map_or(&[], |plan| &plan.lost_node_ids))
        }
    }
}

/// Checks the fields of a change that its [`scope`] does not cover.
fn validate(change: &Change) -> Result<(), ApiError> {
    match change {
        Change::Init(request) => validation::init(request),
        Change::CreateKeyspace(request) => validation::create_keyspace(request),
        Change::ReplaceKeyspace(request) => validation::replace_keyspace(request),
        Change::AlterKeyspace(request) => validation::alter_keyspace(request),
        Change::DropKeyspace(request) => validation::drop_keyspace(request),
        Change::PreferLeaders(request) => validation::prefer_leaders(request),
        Change::MoveReplica(request) => validation::move_replica(request),
        Change::PlanRecovery(request) => validation::plan_recovery(request),
        Change::Recover(request) => validation::recover(request),
        Change::FinalizeUpgrade(_)
        | Change::TransferLeader(_)
        | Change::SplitRange(_)
        | Change::DrainNode(_)
        | Change::RemoveNode(_)
        | Change::MaintainNode(_) => Ok(()),
    }
}

/// Describes a change of the leader preferences for the audit log, before it has been checked.
fn changes_of(request: &v1::PreferLeadersRequest) -> String {
    let nodes = |verb, ids: &[u64]| {
        let ids = ids.get(..validation::PREFERENCE_NODES_MAX).unwrap_or(ids);
        (!ids.is_empty()).then(|| format!("{verb} nodes {ids:?}"))
    };
    let changes = [
        request.clear.then(|| "clear".to_owned()),
        request.zone.as_ref().map(|zone| format!("zone {zone:.ZONE_BYTES_MAX$}")),
        nodes("avoid", &request.avoid_node_ids),
        nodes("allow", &request.allow_node_ids),
    ];
    changes.into_iter().flatten().collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_audit_log_has_the_changed_preferences_within_bounds() {
        let mut request = v1::PreferLeadersRequest {
            clear: true,
            zone: Some("east".into()),
            avoid_node_ids: vec![3],
            allow_node_ids: Vec::new(),
        };
        assert_eq!(changes_of(&request), "clear, zone east, avoid nodes [3]");
        (request.zone, request.allow_node_ids) = (Some("z".repeat(1 << 20)), vec![1; 1 << 20]);
        assert!(changes_of(&request).len() < 2_000);
    }
}
