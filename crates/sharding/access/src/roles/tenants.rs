//! Adds, changes and deletes tenants in the cluster's record of users.
//!
//! Terms:
//! * A *tenant* is an etcd keyspace with its own CA, server names (SNI) and server certificate.
//! * Its *owner* is a string that identifies it: at first its name and a hash of its CA, and
//!   unchanged if the CA changes. A keyspace records the owner of its data, so that a later tenant
//!   of the same name does not get that data by accident.
//! * *Retired* CAs are those that tenants no longer use. Their hashes are kept, so that they never
//!   become CAs of the cluster.
//! * `has_owners` tells whether the cluster version stores owners and retired CAs.
//! * `requires_address` means that a tenant's clients must dial its server name or its port, if it
//!   has one. The server sets it for new tenants.

use std::collections::BTreeSet;

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_runtime::tls::{self, TenantSettings};
use holdfast_wire::system::v1::AuthRecord;
use holdfast_wire::v1::Tenant;
use prost::Message;

use super::change::{insert, refused};
use crate::errors::ApiError;
use crate::limits::at_most;

/// Maximum number of tenants.
pub(super) const TENANTS_MAX: usize = 1_000;
/// Maximum size of one tenant, bytes. Most of it is for revocation lists.
pub(super) const TENANT_BYTES_MAX: usize = 256 << 10;
/// Maximum size of all tenants, bytes. With the users, they fit into the request of an import.
pub(super) const TENANTS_BYTES_MAX: usize = 10 << 20;
/// Maximum number of server names of one tenant.
const SERVER_NAMES_MAX: usize = 64;
/// Maximum number of previous CAs that are remembered. Every change of the users rewrites them.
const RETIRED_CAS_MAX: usize = 4_096;
/// Maximum number of names that are remembered, so that an interrupted removal can be repeated.
const REMOVED_NAMES_MAX: usize = 64;

/// Returns the part of a tenant that TLS handshakes need.
pub fn settings_of(tenant: &Tenant) -> TenantSettings<'_> {
    TenantSettings {
        name: &tenant.name,
        id: tenant.id,
        revision: tenant.revision,
        server_names: &tenant.server_names,
        client_ca: &tenant.client_ca,
        revoked: &tenant.revoked,
        certificate: &tenant.certificate,
        private_key: &tenant.private_key,
        connections_max: tenant.connections_max,
        requires_address: tenant.requires_address,
    }
}

/// Checks the size of a tenant, which bounds the work of all other checks.
///
/// # Errors
/// [`ApiError::TooLarge`].
pub fn check_tenant_size(tenant: &Tenant) -> Result<(), ApiError> {
    at_most("number of server names", SERVER_NAMES_MAX, tenant.server_names.len())?;
    let what = "size of a tenant's certificates and revocation lists in bytes";
    at_most(what, TENANT_BYTES_MAX, portable(tenant).encoded_len())
}

/// Creates or changes a tenant, at the next revision of `record`.
pub(super) fn put(
    record: &mut AuthRecord,
    given: &Tenant,
    has_owners: bool,
) -> Result<(), ApiError> {
    let name = &given.name;
    let stored = record.tenants.iter().find(|tenant| tenant.name == *name);
    // `given.revision` is 0 to create a tenant, and otherwise the revision that is to be changed.
    match (stored, given.revision) {
        (Some(_), 0) => return Err(ApiError::AlreadyExists(format!("tenant {name:?}"))),
        (None, 1..) => return Err(missing(name)),
        (Some(stored), revision) if stored.revision != revision => {
            return Err(refused(format!("tenant {name:?} has been changed meanwhile; try again")));
        }
        _ => {}
    }
    let revision = record.revision + 1;
    let id = stored.map_or(revision, |stored| stored.id);
    let owner = stored.filter(|_| has_owners).map(Tenant::as_owner).unwrap_or_default();
    let requires_address = stored.map_or(has_owners, |stored| stored.requires_address);
    let mut tenant = Tenant { id, revision, owner, requires_address, ..given.clone() };
    if tenant.private_key.is_empty() && !tenant.certificate.is_empty() {
        tenant.private_key = stored.map(|stored| stored.private_key.clone()).unwrap_or_default();
    }
    let tenant = checked(tenant)?;
    // An expired certificate or a lost key must not stand in the way of a revocation.
    if stored.is_none_or(|stored| stored.certificate != tenant.certificate) {
        if tenant.lacks_private_key {
            return Err(ApiError::Invalid("the server certificate needs its private key".into()));
        }
        settings_of(&tenant).check_validity().map_err(invalid)?;
    }
    let others = record.tenants.iter().filter(|other| other.name != *name);
    settings_of(&tenant)
        .check_against(&others.map(settings_of).collect::<Vec<_>>())
        .map_err(invalid)?;
    let before = Vec::from_iter(stored.cloned());
    insert(&mut record.tenants, tenant, |tenant| tenant.name.clone());
    retire_cas(record, &before, has_owners);
    Ok(())
}

/// Deletes a tenant, and the permissions that would apply to the next owner of its name.
pub(super) fn delete(
    record: &mut AuthRecord,
    name: &str,
    has_owners: bool,
) -> Result<(), ApiError> {
    let index = record.tenants.iter().position(|tenant| tenant.name == name);
    let deleted = record.tenants.remove(index.ok_or_else(|| missing(name))?);
    // `defect!` is true only if a test enables this seeded bug: the permissions are kept.
    for role in record.roles.iter_mut().filter(|_| !defect!(GRANTS_OUTLIVE_TENANT)) {
        role.permissions.retain(|permission| permission.keyspace != name);
    }
    retire_cas(record, &[deleted], has_owners);
    let names = &mut record.removed_tenants;
    names.extend(has_owners.then(|| name.to_owned()));
    names.drain(..names.len().saturating_sub(REMOVED_NAMES_MAX));
    Ok(())
}

/// Records the CAs that tenants had `before`, and that none has now.
pub(super) fn retire_cas(record: &mut AuthRecord, before: &[Tenant], has_owners: bool) {
    let hashes = |tenants: &[Tenant]| -> Vec<Bytes> {
        let hashes = tenants.iter().flat_map(|tenant| settings_of(tenant).ca_hashes());
        hashes.map(|hash| Bytes::copy_from_slice(&hash)).collect()
    };
    if !has_owners || before.is_empty() && record.retired_cas.is_empty() {
        return;
    }
    let mut seen: BTreeSet<Bytes> = hashes(&record.tenants).into_iter().collect();
    let retired = &mut record.retired_cas;
    retired.extend(hashes(before));
    retired.retain(|hash| seen.insert(hash.clone()));
    retired.drain(..retired.len().saturating_sub(RETIRED_CAS_MAX));
}

/// Rejects a tenant that nodes cannot use, and sets the fields that follow from the others.
pub(super) fn checked(tenant: Tenant) -> Result<Tenant, ApiError> {
    check_tenant_size(&tenant)?;
    let expires_at_s = settings_of(&tenant).check().map_err(invalid)?;
    let lacks_private_key = tenant.private_key.is_empty() && !tenant.certificate.is_empty();
    // Stored only if it does not follow from the CA, so that equal tenants have equal records.
    let owner = Some(tenant.owner.clone()).filter(|owner| *owner != tenant.owner_by_ca());
    Ok(Tenant { expires_at_s, lacks_private_key, owner: owner.unwrap_or_default(), ..tenant })
}

/// Checks the tenants of `record` together, and returns the bytes that they and their previous CAs
/// take in it.
pub(super) fn check_all(record: &AuthRecord) -> Result<usize, ApiError> {
    if !record.enabled && !record.tenants.is_empty() {
        return Err(refused(
            "tenants require authentication, without which other clients could read their data: \
             run `holdfast auth enable` before you add one, and remove all before you disable it",
        ));
    }
    at_most("number of tenants", TENANTS_MAX, record.tenants.len())?;
    let settings: Vec<_> = record.tenants.iter().map(settings_of).collect();
    let mut seen = BTreeSet::new();
    if let Some(host) = settings.iter().flat_map(|one| one.hosts()).find(|it| !seen.insert(*it)) {
        return Err(ApiError::Invalid(format!("server name {host:?} is given more than once")));
    }
    let bytes = AuthRecord { tenants: record.tenants.clone(), ..<_>::default() }.encoded_len();
    at_most("total size of tenants in bytes", TENANTS_BYTES_MAX, bytes)?;
    let (retired_cas, removed_tenants) =
        (record.retired_cas.clone(), record.removed_tenants.clone());
    Ok(bytes + AuthRecord { retired_cas, removed_tenants, ..<_>::default() }.encoded_len())
}

/// Returns `tenant` without its secret.
pub(super) fn public(tenant: &Tenant) -> Tenant {
    Tenant { private_key: Bytes::new(), ..tenant.clone() }
}

/// Returns `tenant` without the fields that a cluster sets.
pub(super) fn portable(tenant: &Tenant) -> Tenant {
    Tenant { id: 0, revision: 0, lacks_private_key: false, expires_at_s: 0, ..tenant.clone() }
}

fn missing(name: &str) -> ApiError {
    refused(format!("tenant {name:?} does not exist"))
}

fn invalid(error: tls::Error) -> ApiError {
    ApiError::Invalid(error.to_string())
}
