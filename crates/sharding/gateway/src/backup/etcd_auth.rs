//! The users and roles of an etcd keyspace as one message: their export, and their conversion to
//! and from the types of `kv`.

use holdfast_kv::command::{AuthPermission, AuthSet, AuthSetRole, AuthSetUser, AuthVerb};
use holdfast_wire::v1;

use super::BackupService;
use super::messages::PageQuery;
use crate::api::{ApiError, Call, RequiredRole};
use crate::auth::Identity;

impl BackupService {
    /// Serves [`crate::api::Gateway::etcd_auth_set`].
    pub(crate) async fn etcd_auth(
        &self,
        call: &Call,
        keyspace: &str,
    ) -> Result<v1::EtcdAuth, ApiError> {
        self.admission.enter(call, keyspace).await?;
        let range = self.topology.resolve(self.topology.etcd_range(keyspace)?)?.range;
        self.admission.require_now(call, keyspace, RequiredRole::Administrator).await?;
        // The permission must not be that of another keyspace which has had the name meanwhile.
        let known = self.topology.map.peek().keyspace_of_range(range).cloned();
        let known = known.filter(|known| known.name == keyspace && !known.suspended);
        let query = PageQuery::of(v1::BackupReadRequest {
            keyspace_id: known.ok_or(ApiError::Suspended)?.id.0,
            part: v1::BackupPart::EtcdAuth.into(),
            ..v1::BackupReadRequest::default()
        })?;
        let system = Call { identity: Identity::system(), ..call.clone() };
        let page = if self.topology.hosted(range).is_ok() {
            let any = holdfast_model::RangeEpoch(0);
            self.router.page_here(range, any, &system.identity, &query, call.deadline).await?
        } else {
            self.topology.require_backups("a snapshot from a node without a replica")?;
            self.router.read_page(&system, &query).await?
        };
        page.etcd_auth.ok_or_else(|| ApiError::Internal("the page has no users".into()))
    }
}

/// Converts a set that was read.
pub(super) fn message(set: AuthSet) -> v1::EtcdAuth {
    let user = |AuthSetUser { name, password_hash, no_password, roles }| v1::EtcdUser {
        name,
        password_hash,
        no_password,
        roles,
    };
    let permission = |one: AuthPermission| v1::EtcdPermission {
        read: one.verb() != AuthVerb::Write,
        write: one.verb() != AuthVerb::Read,
        key: one.key,
        range_end: one.range_end,
    };
    let role = |AuthSetRole { name, permissions }| v1::EtcdRole {
        name,
        permissions: permissions.into_iter().map(permission).collect(),
    };
    v1::EtcdAuth {
        enabled: set.is_enabled,
        revision: set.revision,
        users: set.users.into_iter().map(user).collect(),
        roles: set.roles.into_iter().map(role).collect(),
    }
}

/// Converts a set to import.
pub(super) fn set(auth: v1::EtcdAuth) -> Result<AuthSet, ApiError> {
    let user = |v1::EtcdUser { name, password_hash, no_password, roles }| AuthSetUser {
        name,
        password_hash,
        no_password,
        roles,
    };
    let role = |v1::EtcdRole { name, permissions }| {
        let permissions = permissions.into_iter().map(permission).collect::<Result<_, _>>()?;
        Ok(AuthSetRole { name, permissions })
    };
    Ok(AuthSet {
        is_enabled: auth.enabled,
        revision: auth.revision,
        users: auth.users.into_iter().map(user).collect(),
        roles: auth.roles.into_iter().map(role).collect::<Result<_, ApiError>>()?,
    })
}

fn permission(permission: v1::EtcdPermission) -> Result<AuthPermission, ApiError> {
    let v1::EtcdPermission { key, range_end, read, write } = permission;
    let verb = match (read, write) {
        (true, true) => AuthVerb::ReadWrite,
        (true, false) => AuthVerb::Read,
        (false, true) => AuthVerb::Write,
        (false, false) => {
            let text = "a permission to import must allow reading, writing or both";
            return Err(ApiError::Invalid(text.into()));
        }
    };
    Ok(AuthPermission { verb: verb.into(), key, range_end })
}
