//! Authentication of callers and authorization of their requests.
//!
//! A request is checked twice: on the node that received it (this file and `operations`), and again
//! at the replica that serves it (`replica`).
//!
//! The *rules of the cluster* are its users and roles. A *keyspace* is a named collection of keys,
//! and an *etcd keyspace* serves etcd's API from one range (shard). It can also have its own users,
//! whom only its replicas know. A *tenant* is an etcd keyspace with its own CA, and is recorded as
//! the keyspace's *owner*. The *system* identity is the cluster itself, which may do everything. It
//! alone may use the system keyspace, which holds the cluster's metadata.
//!
//! A caller's *proof* is the kind of its credential (certificate, API key or token), and the caller
//! is *proven* while that credential is valid. The `topology` is this node's cluster map with its
//! local replicas.

mod backup;
mod lease_owners;
mod operations;
mod passwords;
mod refusals;
mod replica;

use std::sync::Arc;

use arc_swap::Guard;
use holdfast_env::{Clock, Entropy, defect};
use holdfast_model::{ClusterMap, KeyspaceDescriptor, KeyspaceKind, RangeId, SYSTEM_KEYSPACE};
use holdfast_runtime::Pool;

use crate::audit::AuditedCaller;
use crate::auth::{Access, Identity, Keys, Verb};
use crate::disk::DiskReader;
use crate::parts::GatewayParts;
use crate::roles::{Roles, Rules};
use crate::topology::Topology;
use crate::types::{ApiError, CallContext, RequiredRole};
use crate::users::Users;

pub(crate) use backup::PageAccess;
pub(crate) use operations::{access_of, key_of, keys_compared};
pub(crate) use replica::{AllowedBy, is_outdated};

/// The first cluster version that records the owners of keyspaces.
pub(crate) const OWNERS_VERSION: u32 = 7;

/// Identifies callers and decides what they may do.
pub(crate) struct Authorizer {
    /// The node's copy of the cluster's users.
    pub roles: Arc<Roles>,
    /// Tokens and passwords.
    users: Users,
    password_pool: Pool,
    topology: Arc<Topology>,
    /// Reads the keys of leases.
    disk: Arc<DiskReader>,
    clock: Arc<dyn Clock>,
    entropy: Arc<dyn Entropy>,
}

impl Authorizer {
    pub(crate) fn new(
        parts: &GatewayParts,
        topology: Arc<Topology>,
        disk: Arc<DiskReader>,
    ) -> Self {
        Self {
            roles: parts.roles.clone(),
            users: Users::new(parts.users),
            password_pool: parts.password_pool.clone(),
            topology,
            disk,
            clock: parts.clock.clone(),
            entropy: parts.entropy.clone(),
        }
    }

    /// Checks the token or API key that a caller has presented.
    pub(crate) fn identify(&self, caller: Identity) -> Identity {
        self.roles.identify(caller, self.clock.wall())
    }

    /// Identifies the caller of a forwarded watch or lock wait. The other node has authenticated
    /// it, but deleting its API key must later cancel the request here. So this node's users must
    /// be at least as recent as the other node's, which are at `users_revision`.
    pub(crate) fn identify_long_lived_caller(
        &self,
        caller: Identity,
        users_revision: u64,
    ) -> Result<Identity, ApiError> {
        // Users and roles are themselves loaded by a system watch.
        if !caller.is_system() && self.roles.revision() < users_revision {
            let text = "this node has not received the latest changes to users and roles yet";
            return Err(ApiError::NotReady(text.into()));
        }
        Ok(self.identify(caller))
    }

    /// Returns the user name to forward to other nodes as authenticated. It is empty if the
    /// caller's credential has been revoked, which can happen during a stream.
    pub(crate) fn authenticated_name<'a>(&self, who: &'a Identity) -> &'a str {
        if who.name().is_empty() {
            return "";
        }
        let rules = self.roles.rules();
        let is_authenticated = rules.as_deref().is_none_or(|rules| rules.is_authenticated(who));
        if is_authenticated { who.name() } else { "" }
    }

    /// Returns the name of a caller and its kind of credential, for the audit log.
    pub(crate) fn who(&self, identity: &Identity, keyspace: Option<&str>) -> AuditedCaller {
        let proven = identity.auth_method().kind();
        let tenant = identity.tenant().map(ToOwned::to_owned);
        // The client of a tenant is logged with its user name within that tenant.
        let own = identity.client_of_tenant().map_or(identity.name(), |client| client.user);
        match keyspace.and_then(|keyspace| self.user_of_keyspace(identity, keyspace)) {
            Some(name) if identity.token().is_some() => {
                AuditedCaller { name, proven: "token", tenant }
            }
            Some(name) => AuditedCaller { name, proven, tenant },
            None => AuditedCaller { name: own.to_owned(), proven, tenant },
        }
    }

    /// Returns the name of a caller among the users that an etcd keyspace has itself; `None` if it
    /// is none of them, or if this node has no replica of the keyspace, which is needed to find
    /// out.
    fn user_of_keyspace(&self, identity: &Identity, keyspace: &str) -> Option<String> {
        if !self.may_be_keyspace_user(identity, keyspace) {
            return None;
        }
        let range = self.topology.resolve(self.topology.only_range(keyspace).ok()?).ok()?.range;
        let auth = self.topology.local.replica(range)?.reader().auth().ok()?;
        self.users.who(&auth, identity, &*self.clock).ok()?
    }

    /// Checks an access by the rules of the cluster.
    pub(crate) fn authorize(&self, who: &Identity, access: Access<'_>) -> Result<(), ApiError> {
        if who.is_system() {
            return Ok(());
        }
        if let Access::In { keyspace: SYSTEM_KEYSPACE, .. } = access {
            return Err(ApiError::PermissionDenied);
        }
        if self.allows_everyone() && who.tenant().is_none() {
            return Ok(());
        }
        match self.known_rules(who)?.as_deref() {
            Some(rules) => rules.check_permission(who, access),
            None => Ok(()),
        }
    }

    /// Whether every caller may do everything. Each request is authorized several times, so this
    /// must be cheap in a cluster without users: it costs three plain loads.
    pub(crate) fn allows_everyone(&self) -> bool {
        self.roles.allow_everything(self.topology.map.revision())
    }

    /// Returns the rules by which to judge `who`. There are none before the cluster has users.
    ///
    /// # Errors
    /// [`ApiError::NotReady`]: this node does not know them. A caller with an administrator's
    /// certificate is accepted anyway.
    pub(crate) fn known_rules(
        &self,
        who: &Identity,
    ) -> Result<Guard<Option<Arc<Rules>>>, ApiError> {
        let (roles, now) = (&self.roles, || self.clock.monotonic());
        let is_new = who.client_of_tenant().is_some_and(|client| roles.revision() < client.id);
        let unreliable_reason = roles.unreliable_reason(&self.topology.map.peek(), now);
        let unreliable_reason =
            unreliable_reason.or(is_new.then_some("this node does not know the tenant yet"));
        match unreliable_reason.filter(|_| !who.is_system() && !who.is_always_administrator()) {
            Some(unreliable_reason) => Err(ApiError::NotReady(unreliable_reason.into())),
            None => Ok(roles.rules()),
        }
    }

    /// Checks an access to a keyspace. An etcd keyspace may have its own users, which only its
    /// replicas know. So an access that the cluster's rules deny is left to the replicas to decide.
    pub(crate) fn allow(
        &self,
        call: &CallContext,
        verb: Verb,
        keyspace: &str,
        keys: Keys<'_>,
    ) -> Result<(), ApiError> {
        match self.authorize(&call.identity, Access::In { keyspace, verb, keys }) {
            // Such a keyspace has no locks.
            Err(error) if error.is_auth_failure() && verb != Verb::Lock => {
                if self.may_be_keyspace_user(&call.identity, keyspace) {
                    Ok(())
                } else {
                    Err(error)
                }
            }
            judged => judged,
        }
    }

    /// Whether `keyspace` can have users of its own, and `who` be one of them.
    pub(crate) fn may_be_keyspace_user(&self, who: &Identity, keyspace: &str) -> bool {
        let map = self.topology.map.peek();
        let is_orphan = || map.keyspace(keyspace).is_ok_and(|known| self.is_orphan(&map, known));
        self.topology.is_etcd(keyspace) && !who.is_foreign_to(keyspace) && !is_orphan()
    }

    /// Whether a keyspace has an owner that is not the tenant of its name. Only the roles of the
    /// cluster then give access: neither its own users nor the certificates of any tenant do.
    pub(crate) fn is_orphan(&self, map: &ClusterMap, keyspace: &KeyspaceDescriptor) -> bool {
        let is_present = |owner: &str| {
            // Owners then follow from the current CAs, and the map can lag behind a rotation.
            if self.topology.local.version() < OWNERS_VERSION {
                let name = owner.split(':').next().unwrap_or_default();
                return name == keyspace.name && self.roles.tenants().has(name);
            }
            self.roles.rules().as_deref().is_some_and(|all| all.is_owner(&keyspace.name, owner))
        };
        // `defect!` is true only if a test enables that seeded bug: the keyspace's owner is
        // ignored.
        map.has_users
            && map.owner(keyspace.id).is_some_and(|owner| !is_present(owner))
            && !defect!(COPY_LOSES_OWNER)
    }

    /// Leaves the settings, replicas and existence of a tenant's keyspace to the roles of the
    /// cluster. Neither the tenant's certificates nor its own `root` may raise its quota.
    pub(crate) fn exclude_tenants(&self, who: &Identity, keyspace: &str) -> Result<(), ApiError> {
        if who.tenant().is_some() {
            return Err(ApiError::PermissionDenied);
        }
        let map = self.topology.map.peek();
        let has_owner = map.keyspace(keyspace).is_ok_and(|known| map.owner(known.id).is_some());
        match has_owner || self.roles.tenants().has(keyspace) {
            true => {
                self.authorize(who, Access::In { keyspace, verb: Verb::Admin, keys: Keys::None })
            }
            false => Ok(()),
        }
    }

    /// Allows changes to the cluster as a whole.
    pub(crate) fn require_cluster_admin(&self, call: &CallContext) -> Result<(), ApiError> {
        self.authorize(&call.identity, Access::Administer)
    }

    /// Allows changes to the keyspace of a range by the rules of the cluster alone, which takes no
    /// time.
    pub(crate) fn allow_range(&self, call: &CallContext, range: RangeId) -> Result<(), ApiError> {
        match self.topology.keyspace_of_range(range).filter(|keyspace| keyspace != SYSTEM_KEYSPACE)
        {
            Some(keyspace) => self.allow(call, Verb::Admin, &keyspace, Keys::None),
            None => self.require_cluster_admin(call),
        }
    }

    /// Whether a caller may know of a keyspace: whether it may do anything there.
    pub(crate) fn may_see_keyspace(&self, who: &Identity, keyspace: &str) -> bool {
        let access = Access::In { keyspace, verb: Verb::Any, keys: Keys::None };
        keyspace == SYSTEM_KEYSPACE || self.authorize(who, access).is_ok()
    }

    /// The kind of a keyspace; `None` if the caller may not know of it, or this node does not.
    pub(crate) fn kind_for(&self, call: &CallContext, keyspace: &str) -> Option<KeyspaceKind> {
        let kind = self.topology.kind_of(keyspace).ok()?;
        self.may_see_keyspace(&call.identity, keyspace).then_some(kind)
    }

    /// Whether this node's replica of an etcd keyspace admits `who`.
    pub(crate) fn has_user(&self, who: &Identity, keyspace: &str) -> bool {
        let target =
            self.topology.etcd_range(keyspace).and_then(|locator| self.topology.resolve(locator));
        let replica = target.ok().and_then(|target| self.topology.local_voter(target.range));
        replica.is_some_and(|replica| self.allow_role(&replica, who, RequiredRole::User).is_ok())
    }
}
