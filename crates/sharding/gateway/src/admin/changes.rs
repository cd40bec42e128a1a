//! Authorizes an administrative change of the cluster, a node, a range (shard) or a keyspace.
//!
//! There are two sets of users: those of the cluster, and those that an etcd keyspace manages
//! itself through etcd's API. Changes of the cluster or a node need an administrator of the cluster
//! (`require_cluster_admin`). A keyspace may also be changed by its own etcd administrator.
//!
//! The exception is a *tenant*: a customer who has an etcd keyspace, and whose clients authenticate
//! with the customer's own CA. The keyspace records the tenant as its *owner*. For example, the
//! user `root` of tenant `acme` may transfer the leadership of its keyspace, as in etcd, but may
//! not raise its quota or drop it. Only the cluster's roles permit that.
//!
//! A *suspended* keyspace rejects all clients, for example while a restore imports into it. That
//! needs a cluster that has been upgraded far enough, which `require_backups` checks. Range 0
//! stores the cluster's metadata and users, and its keyspace cannot be changed.

use holdfast_model::{RangeId, SYSTEM_KEYSPACE};

use super::AdminService;
use super::validation::{node_id, validate_user_keyspace};
use crate::auth::{Access, Keys, Verb};
use crate::types::{ApiError, CallContext, RequiredRole};

/// The subject of a change, which decides who may make it and what the audit log records.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Scope<'a> {
    /// The cluster that is being bootstrapped. The node does not accept other requests yet.
    NewCluster,
    /// The whole cluster, as in the finalization of an upgrade.
    Cluster,
    /// The cluster's preferences for leaders.
    Preferences(&'a holdfast_wire::v1::PreferLeadersRequest),
    Node(u64),
    /// Nodes that are permanently lost. Range 0 may be unavailable.
    LostNodes(&'a [u64]),
    Range(u64),
    /// The leadership of a range, which a tenant may transfer as in etcd.
    Leader(u64),
    /// A keyspace that is being created, and so has no users of its own.
    NewKeyspace {
        name: &'a str,
        is_suspended: bool,
    },
    Keyspace(&'a str),
    /// A keyspace whose owner is being cleared, after which its own etcd users decide on access.
    Owner(&'a str),
    /// A keyspace, which need not exist, and the one that takes its name.
    Replacement {
        name: &'a str,
        with: &'a str,
    },
}

impl AdminService {
    /// Checks that the node accepts a change of `scope` and that the caller may make it. `valid` is
    /// the result of validating the request's other fields. Its error is reported after the
    /// permission check, except for a change of an existing keyspace.
    pub(crate) async fn allow_change(
        &self,
        call: &CallContext,
        scope: Scope<'_>,
        valid: Result<(), ApiError>,
    ) -> Result<(), ApiError> {
        if !matches!(scope, Scope::NewCluster) {
            self.topology.local.check_serving()?;
        }
        self.exclude_tenants(call, scope)?;
        match scope {
            Scope::NewCluster | Scope::Cluster | Scope::Preferences(_) => {
                self.authorizer.require_cluster_admin(call)?
            }
            Scope::Owner(keyspace) => {
                self.authorizer.require_cluster_admin(call)?;
                validate_user_keyspace(keyspace)?;
            }
            Scope::Node(id) => {
                self.authorizer.require_cluster_admin(call)?;
                node_id(id)?;
            }
            Scope::LostNodes(_) => self.administer_recovery(call)?,
            Scope::Range(id) | Scope::Leader(id) => {
                self.administer_range(call, RangeId(id)).await?
            }
            Scope::NewKeyspace { name: keyspace, is_suspended } => {
                validate_user_keyspace(keyspace)?;
                let access = Access::In { keyspace, verb: Verb::Admin, keys: Keys::None };
                self.authorizer.authorize(&call.identity, access)?;
                if is_suspended {
                    self.topology.require_backups("a suspended keyspace")?;
                }
            }
            Scope::Replacement { name, with } => {
                validate_user_keyspace(name)?;
                self.administer_keyspace(call, name).await?;
                validate_user_keyspace(with)?;
                valid?;
                self.administer_keyspace(call, with).await?;
                return self.topology.require_backups("replacing a keyspace");
            }
            // The permission comes last here, since it may take a request to another node.
            Scope::Keyspace(keyspace) => {
                validate_user_keyspace(keyspace)?;
                valid?;
                return self.administer_keyspace(call, keyspace).await;
            }
        }
        valid
    }

    /// Refuses a tenant's own clients, which must not change their keyspace's settings or replicas.
    fn exclude_tenants(&self, call: &CallContext, scope: Scope<'_>) -> Result<(), ApiError> {
        let exclude = |keyspace: &str| self.authorizer.exclude_tenants(&call.identity, keyspace);
        match scope {
            Scope::Leader(_) => Ok(()),
            Scope::Range(id) => {
                exclude(&self.topology.keyspace_of_range(RangeId(id)).unwrap_or_default())
            }
            Scope::NewKeyspace { name, .. } | Scope::Keyspace(name) => exclude(name),
            Scope::Replacement { name, with } => exclude(name).and_then(|()| exclude(with)),
            // These need an administrator of the cluster anyway.
            Scope::NewCluster
            | Scope::Cluster
            | Scope::Preferences(_)
            | Scope::Owner(_)
            | Scope::Node(_)
            | Scope::LostNodes(_) => Ok(()),
        }
    }

    /// Allows only administrators of the cluster to run a recovery. If this node's copy of the
    /// users is stale, the error is made permanent: without range 0, a retry cannot succeed.
    fn administer_recovery(&self, call: &CallContext) -> Result<(), ApiError> {
        self.authorizer.require_cluster_admin(call).map_err(|error| match error {
            ApiError::NotReady(doubt) if self.authorizer.roles.is_stale(self.clock.monotonic()) => {
                ApiError::FailedPrecondition(format!(
                    "{doubt}, and cannot while the system range (range 0) has no quorum; use an \
                     administrator's certificate, or restart this node without that setting"
                ))
            }
            error => error,
        })
    }

    /// Checks that the caller may change a whole keyspace: it is an administrator of the keyspace
    /// by the cluster's roles, or by an etcd keyspace's own users. Without users, every caller may.
    ///
    /// The leader knows the users of a keyspace. If there is no leader, any replica decides, so
    /// that a keyspace without a quorum can still be dropped. The users of a suspended keyspace
    /// never exclude an administrator of the cluster, or a restore would lock itself out by
    /// importing them.
    async fn administer_keyspace(
        &self,
        call: &CallContext,
        keyspace: &str,
    ) -> Result<(), ApiError> {
        let access = Access::In { keyspace, verb: Verb::Admin, keys: Keys::None };
        match self.authorizer.authorize(&call.identity, access) {
            // If its keyspace has users, a tenant's client needs their role `root`.
            Ok(()) if call.identity.tenant().is_some() => {}
            Ok(()) if call.identity.is_system() || self.authorizer.roles.are_enabled() => {
                return Ok(());
            }
            Err(error) if !error.is_auth_failure() || !self.topology.is_etcd(keyspace) => {
                return Err(error);
            }
            _ => {}
        }
        self.admission.check_access(call, keyspace).await?;
        let is_permitted = || self.authorizer.authorize(&call.identity, access).is_ok();
        if self.topology.is_suspended(keyspace) && is_permitted() {
            return Ok(());
        }
        match self.topology.is_etcd(keyspace) {
            true => {
                self.admission
                    .require_role_at_leader(call, keyspace, RequiredRole::Administrator)
                    .await
            }
            false => Ok(()),
        }
    }

    /// Does the same for the keyspace that a range belongs to. Range 0, and a range that does not
    /// exist, belong to the cluster.
    pub(super) async fn administer_range(
        &self,
        call: &CallContext,
        range: RangeId,
    ) -> Result<(), ApiError> {
        match self.topology.keyspace_of_range(range).filter(|keyspace| keyspace != SYSTEM_KEYSPACE)
        {
            Some(keyspace) => self.administer_keyspace(call, &keyspace).await,
            None => self.authorizer.require_cluster_admin(call),
        }
    }
}
