//! Exports the users and roles of an etcd keyspace as one message, read as a page of a backup.
//!
//! An *etcd keyspace* has a single range (shard), whose replicas also store its users. A *page* is
//! the response to one backup read. `topology` is this node's view of the ranges and their
//! replicas, and a *suspended* keyspace rejects all clients.

use holdfast_wire::v1;

use super::BackupService;
use crate::auth::Identity;
use crate::backup_messages::PageQuery;
use crate::types::{ApiError, CallContext, RequiredRole};

impl BackupService {
    /// Returns all users and roles of `keyspace` to one of its administrators. Serves
    /// [`crate::api::Gateway::etcd_auth_set`].
    pub(crate) async fn etcd_auth(
        &self,
        call: &CallContext,
        keyspace: &str,
    ) -> Result<v1::EtcdAuth, ApiError> {
        // Checks that the caller may use the keyspace.
        self.admission.check_access(call, keyspace).await?;
        let range = self.topology.resolve(self.topology.etcd_range(keyspace)?)?.range;
        // Checks the role at the leader if possible, since this node's users may be stale.
        self.admission.require_role_at_leader(call, keyspace, RequiredRole::Administrator).await?;
        // The permission was checked by name. Fail if another keyspace has taken that name
        // meanwhile, since `range` would then not be the one that was checked.
        let known = self.topology.map.peek().keyspace_of_range(range).cloned();
        let known = known.filter(|known| known.name == keyspace && !known.suspended);
        let query = PageQuery::of(v1::BackupReadRequest {
            keyspace_id: known.ok_or(ApiError::Suspended)?.id.0,
            part: v1::BackupPart::EtcdAuth.into(),
            ..v1::BackupReadRequest::default()
        })?;
        // The caller is authorized by now, so read with the node's own identity.
        let system = CallContext { identity: Identity::system(), ..call.clone() };
        // Reads from this node's replica if it has one, and otherwise from another node.
        let page = if self.topology.require_local_voter(range).is_ok() {
            // Epoch 0 accepts the replica however often its range has split.
            let any = holdfast_model::RangeEpoch(0);
            self.router
                .read_page_locally(range, any, &system.identity, &query, call.deadline)
                .await?
        } else {
            // Forwarding requires that all nodes have reached the cluster version with backups.
            self.topology.require_backups("a snapshot from a node without a replica")?;
            self.router.read_page(&system, &query).await?
        };
        page.etcd_auth.ok_or_else(|| ApiError::Internal("the page has no users".into()))
    }
}
