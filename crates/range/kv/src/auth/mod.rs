//! Users, roles and permissions of an etcd keyspace, a collection of keys that is served through
//! etcd's API.
//!
//! Owns: the rules of etcd's authentication, the decision about an access, the effects of changes.
//! Must never know: how passwords are hashed and tokens made, where the state is stored.
//! Invariants:
//! * The auth revision starts at 1, and grows by one with every change of users and roles. A
//!   command that was authorized at the current revision was therefore authorized by the current
//!   rules. As in etcd, enabling authentication does not change the revision, because no command
//!   was authorized before.
//! * An import (by a restore or a migration) while authentication is disabled only raises the
//!   revision to the saved one. An import that replaces rules under which clients were served
//!   raises it by at least one.
//! * A refused change changes nothing.
//! * While authentication is enabled, `root` keeps existing and keeps its role, so that there is
//!   always an administrator.
//! * The store never exceeds [`AUTH_BYTES_MAX`].

mod access;
mod change;
mod keys;
mod refusal;
mod saved;
mod set;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

pub use access::{AuthAccess, etcd_accesses, leases_of};
pub use refusal::AuthRefusal;

use crate::command::{AUTH_TOKEN_KEY_BYTES, AuthPermission, EtcdAuthChange};
use keys::{KeySet, RequestedKeys};

/// Maximum number of users of a keyspace.
pub const AUTH_USERS_MAX: usize = 10_000;
/// Maximum number of roles of a keyspace.
pub const AUTH_ROLES_MAX: usize = 1_000;
/// Maximum number of permissions of a role.
pub const AUTH_ROLE_PERMISSIONS_MAX: usize = 1_000;
/// Longest hash of a password, bytes.
pub const AUTH_HASH_BYTES_MAX: usize = 256;
/// Maximum size of all users and roles of a keyspace in bytes (64 MiB): every replica holds them
/// in memory.
pub const AUTH_BYTES_MAX: u64 = 64 << 20;

/// The name of the user that cannot be removed, and of the role that allows everything.
const ROOT: &str = "root";
/// The revision of a keyspace that never had users.
const FIRST_REVISION: u64 = 1;

/// The key that signs tokens.
pub type AuthTokenKey = [u8; AUTH_TOKEN_KEY_BYTES];

/// The users and roles of a keyspace. Cheap to clone.
#[derive(Clone, PartialEq, Eq)]
pub struct AuthStore {
    revision: u64,
    /// Present only while authentication is enabled.
    token_key: Option<AuthTokenKey>,
    users: BTreeMap<String, Arc<AuthUser>>,
    roles: BTreeMap<String, Arc<AuthRole>>,
    /// Size of all users and roles.
    bytes: u64,
}

#[derive(Clone, PartialEq, Eq)]
pub struct AuthUser {
    /// The hash to verify the password with; empty with `no_password`.
    pub password_hash: Bytes,
    /// Whether the user can never have a password.
    pub no_password: bool,
    /// Names of the user's roles, sorted.
    pub roles: Vec<String>,
    /// The revision of the last change that invalidated the user's tokens: tokens made at an
    /// earlier revision are refused.
    pub tokens_from: u64,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) struct AuthRole {
    /// By key and range end.
    pub permissions: Vec<AuthPermission>,
    reads: KeySet,
    writes: KeySet,
}

/// The response to an operation on users.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AuthResponse {
    /// The change was made.
    Done,
    /// The state of authentication.
    Status {
        /// Whether authentication is enabled.
        enabled: bool,
        /// The revision of users and roles.
        revision: u64,
    },
    /// The names of a user's roles, sorted.
    User { roles: Vec<String> },
    /// The permissions of a role, by key.
    Role { permissions: Vec<AuthPermission> },
    /// The names of all users or roles, sorted.
    Names(Vec<String>),
}

/// Identifies one stored record of the auth store.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum AuthRecordId {
    /// Whether authentication is enabled, the revision, the token key.
    State,
    User(String),
    Role(String),
}

impl Default for AuthStore {
    fn default() -> Self {
        Self::new(FIRST_REVISION, None)
    }
}

impl AuthStore {
    /// Returns a store without users and roles.
    pub(crate) fn new(revision: u64, token_key: Option<AuthTokenKey>) -> Self {
        Self { revision, token_key, users: BTreeMap::new(), roles: BTreeMap::new(), bytes: 0 }
    }

    /// Whether authentication is enabled.
    pub fn is_enabled(&self) -> bool {
        self.token_key.is_some()
    }

    /// The revision of users and roles.
    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The key that signs tokens; none while authentication is disabled.
    pub fn token_key(&self) -> Option<&AuthTokenKey> {
        self.token_key.as_ref()
    }

    /// Returns the user of that name.
    pub fn user(&self, name: &str) -> Option<&AuthUser> {
        self.users.get(name).map(Arc::as_ref)
    }

    /// Checks that a user may make an access; always allowed while authentication is disabled.
    ///
    /// The permissions of all the user's roles count together: several of them may cover an
    /// interval. Cost: a lookup per role of the user, and for an interval one more per
    /// permission it crosses.
    ///
    /// # Errors
    /// [`AuthRefusal::UserEmpty`] without a name; [`AuthRefusal::UserNotFound`] if an administrator
    /// is required and the user does not exist; [`AuthRefusal::PermissionDenied`].
    pub fn check(&self, user: &str, access: &AuthAccess) -> Result<(), AuthRefusal> {
        if !self.is_enabled() {
            return Ok(());
        }
        if user.is_empty() {
            return Err(AuthRefusal::UserEmpty);
        }
        let is_allowed = match (self.user(user), access) {
            (None, AuthAccess::Admin) => return Err(AuthRefusal::UserNotFound),
            (None, _) => false,
            (Some(user), _) if user.has_role(ROOT) => true,
            (Some(_), AuthAccess::Admin) => false,
            (Some(user), AuthAccess::Read(keys)) => {
                self.covers(user, |role| &role.reads, &RequestedKeys::of(keys))
            }
            (Some(user), AuthAccess::Write(keys)) => {
                self.covers(user, |role| &role.writes, &RequestedKeys::of(keys))
            }
        };
        if is_allowed { Ok(()) } else { Err(AuthRefusal::PermissionDenied) }
    }

    /// Checks that a user may request an operation on users: administrators any, every user the
    /// status, its own user and its own roles.
    ///
    /// # Errors
    /// As [`AuthStore::check`] for an administrator.
    pub fn may(&self, user: &str, change: &EtcdAuthChange) -> Result<(), AuthRefusal> {
        let is_own = match change {
            EtcdAuthChange::Status(()) => true,
            EtcdAuthChange::UserGet(get) => get.name == user,
            EtcdAuthChange::RoleGet(get) => {
                self.user(user).is_some_and(|user| user.has_role(&get.name))
            }
            _ => false,
        };
        if is_own { Ok(()) } else { self.check(user, &AuthAccess::Admin) }
    }

    fn covers(
        &self,
        user: &AuthUser,
        verb: fn(&AuthRole) -> &KeySet,
        requested: &RequestedKeys<'_>,
    ) -> bool {
        let roles = user.roles.iter().filter_map(|name| self.roles.get(name));
        let sets: Vec<&KeySet> = roles.map(|role| verb(role)).collect();
        keys::cover(&sets, requested)
    }

    /// Whether the store was never changed.
    pub(crate) fn is_unmodified(&self) -> bool {
        *self == Self::default()
    }

    /// All users, by name.
    pub fn users(&self) -> impl Iterator<Item = (&String, &AuthUser)> {
        self.users.iter().map(|(name, user)| (name, user.as_ref()))
    }

    /// All roles, by name.
    pub(crate) fn roles(&self) -> impl Iterator<Item = (&String, &AuthRole)> {
        self.roles.iter().map(|(name, role)| (name, role.as_ref()))
    }

    /// Returns the role of that name.
    pub(crate) fn role(&self, name: &str) -> Option<&AuthRole> {
        self.roles.get(name).map(Arc::as_ref)
    }

    /// Sets or removes the user of that name.
    pub(crate) fn set_user(&mut self, name: &str, user: Option<AuthUser>) {
        let weighs = |user: &AuthUser| weight(name) + user.weight();
        self.bytes -= self.user(name).map_or(0, weighs);
        self.bytes += user.as_ref().map_or(0, weighs);
        match user {
            Some(user) => self.users.insert(name.to_owned(), Arc::new(user)),
            None => self.users.remove(name),
        };
    }

    /// Sets or removes the role of that name.
    pub(crate) fn set_role(&mut self, name: &str, role: Option<AuthRole>) {
        let weighs = |role: &AuthRole| weight(name) + role.weight();
        self.bytes -= self.role(name).map_or(0, weighs);
        self.bytes += role.as_ref().map_or(0, weighs);
        match role {
            Some(role) => self.roles.insert(name.to_owned(), Arc::new(role)),
            None => self.roles.remove(name),
        };
    }
}

impl AuthUser {
    fn has_role(&self, role: &str) -> bool {
        self.roles.binary_search_by(|held| held.as_str().cmp(role)).is_ok()
    }

    fn weight(&self) -> u64 {
        self.password_hash.len() as u64 + self.roles.iter().map(|role| weight(role)).sum::<u64>()
    }
}

impl AuthRole {
    /// Returns a role with permissions that are sorted by key and range end.
    pub fn new(permissions: Vec<AuthPermission>) -> Self {
        // An imported permission can have an empty key, with which it allows nothing in etcd.
        let keyless = permissions.partition_point(|permission| permission.key.is_empty());
        let (reads, writes) = KeySet::of(&permissions[keyless..]);
        Self { permissions, reads, writes }
    }

    fn weight(&self) -> u64 {
        self.permissions.iter().map(permission_weight).sum()
    }
}

/// The approximate size of a name in memory, with its overhead.
fn weight(name: &str) -> u64 {
    64 + name.len() as u64
}

/// The approximate size of a permission in memory: it is kept as given and as an interval.
fn permission_weight(permission: &AuthPermission) -> u64 {
    128 + 2 * (permission.key.len() + permission.range_end.len()) as u64
}

// Debug output, since it may be logged, leaves out keys and hashes.

impl fmt::Debug for AuthStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthStore")
            .field("enabled", &self.is_enabled())
            .field("revision", &self.revision)
            .field("users", &self.users.len())
            .field("roles", &self.roles.len())
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for AuthUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthUser")
            .field("no_password", &self.no_password)
            .field("roles", &self.roles)
            .field("tokens_from", &self.tokens_from)
            .finish_non_exhaustive()
    }
}
