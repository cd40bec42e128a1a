//! The two formats in which the system range (range 0) stores users and roles, and the migration
//! between them.
//!
//! ```text
//!                         single record (version 4)   separate records (version 5)
//!  sys/auth               settings, users, roles      the head: settings, `is_head`
//!  sys/auth/users/<name>  ignored                     one user
//!  sys/auth/roles/<name>  ignored                     one role
//! ```
//!
//! From version 6 on, each tenant is stored beside the head too, as `sys/auth/tenants/<name>`.
//!
//! The versions are cluster versions, which rise once all nodes are upgraded. The *head* is the
//! record `sys/auth` once it has `is_head` set and holds only the settings. A *tenant* is a CA
//! whose clients can access one etcd keyspace. `Records` is a decoded copy of range 0, which stores
//! the cluster's metadata.
//!
//! All users may not fit into one transaction, yet a reader must never see only some of them. So
//! the *migration* to separate records has two phases. For 1,000 users:
//! 1. Several transactions copy them to `sys/auth/users/…`. Readers ignore these keys, because
//!    `sys/auth` is still a single record. After an interruption, any node can continue.
//! 2. The last transaction replaces `sys/auth` by the head. Readers now use the 1,000 keys.
//!
//! An *import* of users, as in a restore, has the same phases, and starts from a single record
//! without users. A change of more records than one transaction holds is written as a single
//! record, and migrated again.
//!
//! Invariants:
//! * Every write to these keys compares the revision of `sys/auth`, and every change of the users
//!   rewrites `sys/auth`. That revision therefore identifies one state of all users.
//! * While the single record has no users, every write to these keys rewrites it as well, because
//!   different imports and the migration would otherwise mix their records.
//! * `sys/auth` is never deleted, and says in both formats whether authentication is enabled.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use holdfast_kv::command::TxnStep;
use holdfast_wire::system::v1::{AuthRecord, AuthUser};
use holdfast_wire::v1::{Role, Tenant};
use prost::Message;

use super::layout::{AUTH, Records};
use super::store::{delete_step, put_step};

/// Prefix of the keys of users.
pub(super) const USERS: &str = "sys/auth/users/";
/// Prefix of the keys of roles.
pub(super) const ROLES: &str = "sys/auth/roles/";
/// Prefix of the keys of tenants.
pub(super) const TENANTS: &str = "sys/auth/tenants/";

/// The records of single users, roles and tenants, by name. Clones share them until one changes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct UserRecords {
    users: Arc<BTreeMap<String, AuthUser>>,
    roles: Arc<BTreeMap<String, Role>>,
    tenants: Arc<BTreeMap<String, Tenant>>,
}

impl UserRecords {
    /// Stores the record of a user, or deletes it.
    pub(super) fn set_user(&mut self, name: &str, user: Option<AuthUser>) {
        set(&mut self.users, name, user);
    }

    /// Stores the record of a role, or deletes it.
    pub(super) fn set_role(&mut self, name: &str, role: Option<Role>) {
        set(&mut self.roles, name, role);
    }

    /// Stores the record of a tenant, or deletes it.
    pub(super) fn set_tenant(&mut self, name: &str, tenant: Option<Tenant>) {
        set(&mut self.tenants, name, tenant);
    }
}

impl Records {
    /// Whether each user and role has its own record.
    pub(crate) fn has_separate_users(&self) -> bool {
        self.auth.as_ref().is_some_and(|auth| auth.value.is_head)
    }

    /// Whether a tenant has this name.
    pub(crate) fn has_tenant(&self, name: &str) -> bool {
        self.tenant(name).is_some()
    }

    /// Returns the tenant with this name.
    pub(crate) fn tenant(&self, name: &str) -> Option<&Tenant> {
        match &*self.auth.as_ref()?.value {
            AuthRecord { is_head: true, .. } => self.user_records.tenants.get(name),
            AuthRecord { tenants, .. } => tenants.iter().find(|tenant| tenant.name == name),
        }
    }

    /// Returns at most `steps_max` writes that store `next` at once. If its separate records need
    /// more, that is a single record, which the migration separates again.
    pub(crate) fn change_of_users(&self, next: AuthRecord, steps_max: usize) -> Vec<TxnStep> {
        let separate = self.has_separate_users().then(|| self.writes_of_users(next.clone()));
        let separate = separate.filter(|steps| steps.len() <= steps_max);
        separate.unwrap_or_else(|| vec![put_step(Bytes::from_static(AUTH), next.encode_to_vec())])
    }

    /// Returns all users and roles as a single record, whatever their format. Cost: a copy of them.
    pub(crate) fn users(&self) -> AuthRecord {
        let stored = self.auth.as_ref().map(|auth| (*auth.value).clone()).unwrap_or_default();
        if !stored.is_head {
            return stored;
        }
        let UserRecords { users, roles, tenants } = &self.user_records;
        let users = users.values().map(|user| bounded(user, stored.tokens_from)).collect();
        let roles = roles.values().cloned().collect();
        let tenants = tenants.values().cloned().collect();
        AuthRecord { users, roles, tenants, is_head: false, tokens_from: 0, ..stored }
    }

    /// Returns the writes that store `next` as separate records: those of the users and roles that
    /// differ from their records here, and last that of the head.
    pub(crate) fn writes_of_users(&self, mut next: AuthRecord) -> Vec<TxnStep> {
        let users = std::mem::take(&mut next.users);
        let roles = std::mem::take(&mut next.roles);
        let tenants = std::mem::take(&mut next.tenants);
        // Login tokens from before the revision `tokens_from` are invalid. A change that
        // invalidates all tokens raises this bound in the head instead of rewriting every user.
        let tokens_from = users.iter().map(|user| user.tokens_from).min().unwrap_or_default();
        let users = users.iter().map(|user| (user.name.as_str(), user)).collect();
        let roles = roles.iter().map(|role| (role.name.as_str(), role)).collect();
        let stored = &self.user_records;
        let mut steps = writes(USERS, &stored.users, &users, |user| bounded(user, tokens_from));
        steps.extend(writes(ROLES, &stored.roles, &roles, Role::clone));
        let tenants = tenants.iter().map(|tenant| (tenant.name.as_str(), tenant)).collect();
        steps.extend(writes(TENANTS, &stored.tenants, &tenants, Tenant::clone));
        let head = AuthRecord { is_head: true, tokens_from, ..next };
        steps.push(put_step(Bytes::from_static(AUTH), head.encode_to_vec()));
        steps
    }
}

fn set<T: Clone>(records: &mut Arc<BTreeMap<String, T>>, name: &str, record: Option<T>) {
    let records = Arc::make_mut(records);
    match record {
        Some(record) => records.insert(name.to_owned(), record),
        None => records.remove(name),
    };
}

/// Returns `user` with its `tokens_from` raised to at least that of the head.
fn bounded(user: &AuthUser, tokens_from: u64) -> AuthUser {
    AuthUser { tokens_from: user.tokens_from.max(tokens_from), ..user.clone() }
}

/// Returns the puts and deletes below `prefix` after which the `stored` records are `read` as the
/// `wanted` ones.
fn writes<T: Message + PartialEq>(
    prefix: &str,
    stored: &BTreeMap<String, T>,
    wanted: &BTreeMap<&str, &T>,
    read: impl Fn(&T) -> T,
) -> Vec<TxnStep> {
    let key = |name: &str| Bytes::from(format!("{prefix}{name}"));
    let gone = stored.keys().filter(|name| !wanted.contains_key(name.as_str()));
    let mut steps: Vec<TxnStep> = gone.map(|name| delete_step(key(name))).collect();
    for (name, record) in wanted {
        if stored.get(*name).is_none_or(|stored| read(stored) != **record) {
            steps.push(put_step(key(name), record.encode_to_vec()));
        }
    }
    steps
}
