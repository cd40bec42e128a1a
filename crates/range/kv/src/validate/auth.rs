//! Validates the sizes in operations on users and roles, before they are proposed to Raft.
//!
//! Everything for which etcd has an error of its own is checked later, by apply.
//!
//! `at_most` and `at_least` check a named quantity against its limit, and `violation` fails with
//! the given message. An `AuthSet` has all users and roles of a keyspace, for an import.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_model::limits::NAME_BYTES_MAX;

use super::{Limits, ValidationResult, at_least, at_most, violation};
use crate::auth::{AUTH_HASH_BYTES_MAX, AUTH_ROLE_PERMISSIONS_MAX, AUTH_ROLES_MAX, AUTH_USERS_MAX};
use crate::command::{
    AUTH_TOKEN_KEY_BYTES, AuthPermission, AuthSet, AuthVerb, EtcdAuth, EtcdAuthChange,
};

impl Limits {
    pub(super) fn etcd_auth(&self, auth: &EtcdAuth) -> ValidationResult {
        match &auth.change {
            None => violation("auth operation is missing"),
            Some(EtcdAuthChange::Enable(enable)) => {
                let given = enable.token_key.len();
                at_least("token key size in bytes", AUTH_TOKEN_KEY_BYTES, given)?;
                at_most("token key size in bytes", AUTH_TOKEN_KEY_BYTES, given)
            }
            Some(EtcdAuthChange::UserAdd(add)) => {
                name(&add.name)?;
                hash(&add.password_hash)
            }
            Some(EtcdAuthChange::UserChangePassword(change)) => {
                name(&change.name)?;
                hash(&change.password_hash)
            }
            Some(EtcdAuthChange::UserGrantRole(pair) | EtcdAuthChange::UserRevokeRole(pair)) => {
                name(&pair.user)?;
                name(&pair.role)
            }
            Some(
                EtcdAuthChange::UserGet(of)
                | EtcdAuthChange::UserDelete(of)
                | EtcdAuthChange::RoleAdd(of)
                | EtcdAuthChange::RoleGet(of)
                | EtcdAuthChange::RoleDelete(of),
            ) => name(&of.name),
            Some(EtcdAuthChange::RoleGrantPermission(grant)) => {
                name(&grant.role)?;
                grant.permission.as_ref().map_or(Ok(()), |permission| self.permission(permission))
            }
            Some(EtcdAuthChange::RoleRevokePermission(revoke)) => {
                name(&revoke.role)?;
                self.permitted_keys(&revoke.key, &revoke.range_end)
            }
            Some(
                EtcdAuthChange::Disable(())
                | EtcdAuthChange::Status(())
                | EtcdAuthChange::UserList(())
                | EtcdAuthChange::RoleList(()),
            ) => Ok(()),
        }
    }

    pub(super) fn auth_set(&self, set: &AuthSet) -> ValidationResult {
        at_most("number of users", AUTH_USERS_MAX, set.users.len())?;
        at_most("number of roles", AUTH_ROLES_MAX, set.roles.len())?;
        distinct(set.users.iter().map(|user| &user.name))?;
        distinct(set.roles.iter().map(|role| &role.name))?;
        for user in &set.users {
            hash(&user.password_hash)?;
            user.roles.iter().try_for_each(|role| stored_name(role))?;
        }
        set.roles.iter().try_for_each(|role| {
            let given = role.permissions.len();
            at_most("number of permissions in the role", AUTH_ROLE_PERMISSIONS_MAX, given)?;
            role.permissions.iter().try_for_each(|permission| self.permission(permission))
        })
    }

    fn permission(&self, permission: &AuthPermission) -> ValidationResult {
        if AuthVerb::try_from(permission.verb).is_err() {
            return violation("permission type must be read, write or both");
        }
        self.permitted_keys(&permission.key, &permission.range_end)
    }

    fn permitted_keys(&self, key: &Bytes, range_end: &Bytes) -> ValidationResult {
        at_most("key size in bytes", self.key_bytes_max, key.len())?;
        at_most("key size in bytes", self.key_bytes_max, range_end.len())
    }
}

fn name(name: &str) -> ValidationResult {
    at_most("user or role name size in bytes", NAME_BYTES_MAX, name.len())
}

fn stored_name(stored: &str) -> ValidationResult {
    if stored.is_empty() { violation("user or role name must not be empty") } else { name(stored) }
}

/// Checks the names of all users, or of all roles.
fn distinct<'a>(mut names: impl Iterator<Item = &'a String>) -> ValidationResult {
    let mut seen = BTreeSet::new();
    names.try_for_each(|name| {
        if seen.insert(name) {
            stored_name(name)
        } else {
            violation("two users or two roles to import have the same name")
        }
    })
}

fn hash(hash: &Bytes) -> ValidationResult {
    at_most("password hash size in bytes", AUTH_HASH_BYTES_MAX, hash.len())
}
