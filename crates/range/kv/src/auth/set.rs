//! Exports all users and roles as one [`AuthSet`], or replaces them with one, for a migration to or
//! from etcd.
//!
//! Releases of etcd store things that its current API, and ours, would refuse: a user with a role
//! that does not exist, a permission for no key, two permissions for the same keys. An import
//! accepts them, and every user may do exactly what it could in etcd.
//!
//! An `AuthStore` holds the etcd users and roles of one keyspace. Each user and each role is stored
//! as a separate record, and `AuthRecordId::State` is the record of its settings.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{AuthRecordId, AuthRefusal, AuthRole, AuthStore, AuthUser};
use crate::Refusal;
use crate::command::{AuthPermission, AuthSet, AuthSetRole, AuthSetUser, AuthVerb};

impl AuthStore {
    /// Returns all users, roles and settings, sorted by name. The key that signs tokens is left
    /// out.
    pub fn to_set(&self) -> AuthSet {
        let users = self.users().map(|(name, user)| AuthSetUser {
            name: name.clone(),
            password_hash: user.password_hash.clone(),
            no_password: user.no_password,
            roles: user.roles.clone(),
        });
        let roles = self.roles().map(|(name, role)| AuthSetRole {
            name: name.clone(),
            permissions: role.permissions.clone(),
        });
        let (users, roles) = (users.collect(), roles.collect());
        AuthSet { is_enabled: self.is_enabled(), revision: self.revision, users, roles }
    }

    /// Returns a store with only the contents of `set`, which has been validated, and adds the
    /// records to be stored or removed to `touched`.
    ///
    /// `has_served` is whether clients may have used this store. Commands that it authorized may
    /// then still be in flight. They carry its revision (the version of the users and roles), so
    /// the new store needs a higher one for them to be refused.
    pub(crate) fn replaced_by(
        &self,
        set: &AuthSet,
        token_key: &Bytes,
        has_served: bool,
        touched: &mut BTreeSet<AuthRecordId>,
    ) -> Result<Self, Refusal> {
        let revision_min = self.revision + u64::from(has_served && self.is_enabled());
        let mut store = Self::new(set.revision.max(revision_min), None);
        for role in &set.roles {
            store.set_role(&role.name, Some(role_of(role)));
        }
        for user in &set.users {
            store.set_user(&user.name, Some(user_of(user, store.revision)));
        }
        store.check_limits()?;
        if set.is_enabled {
            store.enable(token_key, touched).map_err(|refusal| match refusal {
                AuthRefusal::RootUserNotExist | AuthRefusal::RootRoleNotExist => NO_ROOT,
                refusal => refusal.into(),
            })?;
        }
        for one in [self, &store] {
            touched.extend(one.users.keys().cloned().map(AuthRecordId::User));
            touched.extend(one.roles.keys().cloned().map(AuthRecordId::Role));
        }
        touched.insert(AuthRecordId::State);
        Ok(store)
    }
}

const NO_ROOT: Refusal = Refusal::Malformed {
    what: "the users to import enable authentication, but there is no user root with the role root",
};

// Bytes are copied, so that the store does not keep the log entry in memory.

/// Converts a user. Its tokens that were issued at a revision of the store before `tokens_from` are
/// refused.
fn user_of(user: &AuthSetUser, tokens_from: u64) -> AuthUser {
    let AuthSetUser { password_hash, no_password, roles, .. } = user;
    let roles: BTreeSet<&String> = roles.iter().collect();
    AuthUser {
        password_hash: Bytes::copy_from_slice(if *no_password { &[] } else { password_hash }),
        no_password: *no_password,
        roles: roles.into_iter().cloned().collect(),
        tokens_from,
    }
}

fn role_of(role: &AuthSetRole) -> AuthRole {
    let mut verbs = BTreeMap::new();
    for AuthPermission { verb, key, range_end } in &role.permissions {
        let merged = verbs.entry((key, range_end)).or_insert(*verb);
        // Any two different verbs together allow both accesses.
        if merged != verb {
            *merged = AuthVerb::ReadWrite.into();
        }
    }
    let permissions = verbs.into_iter().map(|((key, range_end), verb)| AuthPermission {
        verb,
        key: Bytes::copy_from_slice(key),
        range_end: Bytes::copy_from_slice(range_end),
    });
    AuthRole::new(permissions.collect())
}
