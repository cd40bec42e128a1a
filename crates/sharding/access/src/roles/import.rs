//! Imports exported users, roles and tenants into the `AuthRecord`, which holds all those of the
//! cluster. A *tenant* is an etcd keyspace whose clients have their own CA.
//!
//! The cluster may already use the same names, so the caller chooses a mode:
//! * A *merge* adds to the existing ones, and reports what it skips as *conflicts*.
//! * A *replacement* discards the existing ones.
//! * Without a mode, they are imported only into a cluster that has no users or tenants.
//!
//! For example, the export has the user anna with the role `ops`, and the cluster has an `ops` with
//! other permissions. A merge keeps the cluster's role, reports it as a conflict, and adds anna
//! without it.
//!
//! Tenants are matched by their `owner`, an ID made of the name and a hash of the first CA, which
//! stays the same if the CA is rotated. `has_owners` is false while the cluster runs at a version
//! that does not store that ID. [`ChangeInputs`] has that flag, the time, and a new random key for
//! signing tokens. Users are compared in their `portable` form, without the state of their tokens.
//!
//! Invariants:
//! * A repeated import changes nothing. It has the same response, except that a replacement no
//!   longer lists what it has deleted.
//! * A merge changes nothing that the cluster has. An imported user does not get a different role
//!   of the cluster that merely has the same name. Nor does it get a permission for a tenant that
//!   only the cluster has.

use std::collections::BTreeSet;

use holdfast_wire::system::v1::{AuthKey, AuthRecord, AuthUser};
use holdfast_wire::v1::{ImportMode, ImportUsersResponse, Role, Tenant};

use super::ROOT;
use super::change::{ChangeInputs, check_result, insert, renew_token_key};
use super::export::{ExportedUsers, portable};
use super::tenants::{self, settings_of};
use crate::errors::ApiError;

impl ExportedUsers {
    /// Imports everything into `record`, as far as `mode` allows. Only a replacement disables
    /// authentication. Tokens stay valid only if users are merged into a cluster whose
    /// authentication is enabled.
    ///
    /// # Errors
    /// As [`apply`](super::apply).
    pub fn import(
        &self,
        record: &mut AuthRecord,
        mode: ImportMode,
        inputs: &ChangeInputs,
    ) -> Result<ImportUsersResponse, ApiError> {
        let before = record.clone();
        let is_empty = record.users.is_empty() && record.tenants.is_empty();
        let mut response = ImportUsersResponse { imported: true, ..<_>::default() };
        match mode {
            ImportMode::Replace => {
                response.conflicts = self.only_in(record);
                self.replace(record, inputs.has_owners);
            }
            ImportMode::Unspecified if !is_empty => {
                return Ok(ImportUsersResponse { imported: self.is_in(record), ..response });
            }
            ImportMode::Unspecified | ImportMode::Merge => {
                if is_empty {
                    // Nobody holds these roles.
                    record.roles.retain(|own| named(&self.roles, &own.name, |r| &r.name).is_none());
                }
                self.merge(record, inputs.has_owners, &mut response);
            }
        }
        if *record == before {
            return Ok(response);
        }
        if is_empty || mode == ImportMode::Replace || record.enabled != before.enabled {
            // `true` revokes all existing tokens.
            renew_token_key(record, true, inputs);
        }
        record.revision += 1;
        check_result(record, inputs).map(|()| response)
    }

    /// Replaces the users, roles and tenants of `record`. The caller must then raise its revision,
    /// and replace its key for signing tokens.
    pub fn replace(&self, record: &mut AuthRecord, has_owners: bool) {
        (record.enabled, record.roles) = (self.enabled, self.roles.clone());
        if !record.users.iter().map(portable).eq(self.users.iter().cloned()) {
            record.users.clone_from(&self.users);
        }
        let before = std::mem::take(&mut record.tenants);
        for saved in &self.tenants {
            let known = named(&before, &saved.name, |one| &one.name);
            add_tenant(record, saved, known, has_owners);
        }
        // Records the CAs that tenants had before, and that none has now.
        tenants::retire_cas(record, &before, has_owners);
    }

    /// Describes the users and tenants that only `record` has, which a replacement deletes.
    fn only_in(&self, record: &AuthRecord) -> Vec<String> {
        let users = record.users.iter().map(|user| &user.name);
        let users = users.filter(|name| named(&self.users, name, |one| &one.name).is_none());
        let tenants = record.tenants.iter().filter(|own| !self.has_tenant(own));
        let tenants = tenants.map(|tenant| format!("tenant {:?}", tenant.name));
        users.map(|name| format!("user {name:?}")).chain(tenants).collect()
    }

    fn has_tenant(&self, tenant: &Tenant) -> bool {
        named(&self.tenants, &tenant.name, |one| &one.name).is_some_and(|one| one.is_same(tenant))
    }

    fn merge(&self, record: &mut AuthRecord, has_owners: bool, response: &mut ImportUsersResponse) {
        let mut conflict = |kind: &str, name: &str| {
            response.conflicts.push(format!("{kind} {name:?}"));
            response.conflicting_tenants.extend((kind == "tenant").then(|| name.to_owned()));
        };
        let own = record.tenants.clone();
        let settings: Vec<_> = own.iter().map(settings_of).collect();
        for saved in &self.tenants {
            match named(&own, &saved.name, |one| &one.name) {
                // The cluster's certificates for the same owner are the current ones.
                Some(known) if known.is_same(saved) => {}
                None if settings_of(saved).check_against(&settings).is_ok() => {
                    add_tenant(record, saved, None, has_owners);
                }
                _ => conflict("tenant", &saved.name),
            }
        }
        tenants::retire_cas(record, &[], has_owners);
        // The cluster's tenants that the export lacks. Imported users must get no access to them.
        let foreign: Vec<_> = own.iter().filter(|tenant| !self.has_tenant(tenant)).collect();
        // The names of imported roles that the cluster already uses for different roles.
        let mut taken = BTreeSet::new();
        for saved in &self.roles {
            let mut role = saved.clone();
            role.permissions.retain(|it| !foreign.iter().any(|one| it.covers_keyspace(&one.name)));
            if named(&record.roles, &role.name, |one| &one.name).is_some_and(|own| *own != role) {
                conflict("role", &role.name);
                taken.insert(&saved.name);
                continue;
            }
            if role != *saved {
                conflict("some permissions of role", &role.name);
            }
            insert(&mut record.roles, role, |role| role.name.clone());
        }
        let key_ids: BTreeSet<_> = record.users.iter().flat_map(key_ids_of).collect();
        for saved in &self.users {
            let mut user = saved.clone();
            user.roles.retain(|role| !taken.contains(role));
            let own = named(&record.users, &user.name, |one| &one.name).map(portable);
            let is_root = |user: &AuthUser| user.roles.iter().any(|role| role == ROOT);
            if !foreign.is_empty() && is_root(&user) && own.as_ref() != Some(&user) {
                conflict("user", &user.name);
                continue;
            }
            match own {
                Some(own) if own == user => {}
                None if key_ids_of(&user).all(|id| !key_ids.contains(&id)) => {
                    // Tokens of an earlier user of the same name are not valid.
                    user.tokens_from = record.revision + 1;
                    insert(&mut record.users, user, |user| user.name.clone());
                }
                _ => conflict("user", &user.name),
            }
        }
        record.enabled |= self.enabled;
    }

    /// Whether `record` already equals the result of this import.
    fn is_in(&self, record: &AuthRecord) -> bool {
        let has = |role: &Role| named(&record.roles, &role.name, |one| &one.name) == Some(role);
        let [known, own] = [&record.tenants, &self.tenants].map(|all| all.iter());
        let comparable = |one: &Tenant| Tenant {
            owner: String::new(),
            requires_address: false,
            ..tenants::portable(one)
        };
        (record.enabled || !self.enabled)
            && known.map(comparable).eq(own.map(comparable))
            && record.users.iter().map(portable).eq(self.users.iter().cloned())
            && self.roles.iter().all(has)
    }
}

/// Adds a `saved` tenant, replacing the `known` one of that name. If both have the same owner, its
/// clients stay connected, and its private key is kept if the export lacks it.
fn add_tenant(record: &mut AuthRecord, saved: &Tenant, known: Option<&Tenant>, has_owners: bool) {
    let mut tenant = saved.clone();
    let known = known.filter(|known| known.as_owner() == saved.as_owner());
    if !has_owners {
        (tenant.owner, tenant.requires_address) = (String::new(), false);
    }
    if let Some(known) = known {
        (tenant.id, tenant.revision) = (known.id, known.revision);
        if tenant.lacks_private_key && tenant.certificate == known.certificate {
            tenant.private_key = known.private_key.clone();
            tenant.lacks_private_key = known.lacks_private_key;
        }
    }
    if known != Some(&tenant) {
        record.revision += 1;
        (tenant.id, tenant.revision) = (known.map_or(record.revision, |k| k.id), record.revision);
    }
    insert(&mut record.tenants, tenant, |tenant| tenant.name.clone());
}

/// Finds an item in a list that is sorted by name.
fn named<'a, T>(all: &'a [T], name: &str, name_of: impl Fn(&T) -> &String) -> Option<&'a T> {
    all.get(all.binary_search_by(|one| name_of(one).as_str().cmp(name)).ok()?)
}

fn key_ids_of(user: &AuthUser) -> impl Iterator<Item = String> {
    user.keys.iter().filter_map(|AuthKey { key, .. }| Some(key.as_ref()?.id.clone()))
}
