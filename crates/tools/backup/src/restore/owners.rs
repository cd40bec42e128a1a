//! Detects a restore that may give a tenant the data of another owner.
//!
//! Names are reused, and IDs do not survive an import, so an owner is recognized by a CA.

use bytes::Buf;
use holdfast_wire::v1::Tenant;
use prost::Message;

use super::KeyspacePlan;
use crate::tenants::listed;

/// The magic and the version of an export of users that has tenants.
const EXPORT_WITH_TENANTS: &[u8] = b"HFUS\x02";

/// Compares the exports of users from the backup and from the cluster.
pub(super) fn warnings(keyspaces: &[KeyspacePlan], saved: &[u8], present: &[u8]) -> Vec<String> {
    let [saved, present] = [saved, present].map(|export| tenants(export).unwrap_or_default());
    let (mut foreign, mut unknown) = (Vec::new(), Vec::new());
    for KeyspacePlan { name, source, .. } in keyspaces {
        let Some(receiver) = present.iter().find(|one| one.name == *name) else { continue };
        match saved.iter().find(|one| one.name == source.name) {
            Some(owner) if is_same_owner(owner, receiver) => {}
            Some(_) => foreign.push(name.clone()),
            None => unknown.push(name.clone()),
        }
    }
    let warning = |(names, origin): (Vec<String>, &str)| {
        Some(format!(
            "{} will get data {origin}; check that the owner is the same",
            listed(&names)?
        ))
    };
    let cases = [
        (foreign, "that belonged to a tenant with another CA"),
        (unknown, "for which the backup records no tenant"),
    ];
    cases.into_iter().filter_map(warning).collect()
}

/// Whether two tenants have a CA in common.
pub(crate) fn is_same_owner(one: &Tenant, other: &Tenant) -> bool {
    cas(one).any(|ca| cas(other).any(|own| own == ca))
}

/// Returns the tenants in an export, whose format `roles/export.rs` in `holdfast-access` defines.
pub(crate) fn tenants(export: &[u8]) -> Option<Vec<Tenant>> {
    let (_is_enabled, mut rest) = export.strip_prefix(EXPORT_WITH_TENANTS)?.split_first()?;
    let (roles, users) = (rest.try_get_u32_le().ok()?, rest.try_get_u32_le().ok()?);
    for _ in 0..roles.checked_add(users)? {
        let length = prost::decode_length_delimiter(&mut rest).ok()?;
        rest = rest.get(length..)?;
    }
    let count = rest.try_get_u32_le().ok()?;
    (0..count).map(|_| Tenant::decode_length_delimited(&mut rest).ok()).collect()
}

/// Returns the certificates of a tenant's CAs, in Base64.
fn cas(tenant: &Tenant) -> impl Iterator<Item = String> {
    let text = std::str::from_utf8(&tenant.client_ca).unwrap_or_default();
    let sections = text.split("-----BEGIN CERTIFICATE-----").skip(1);
    sections.filter_map(|section| Some(section.split_once('-')?.0.split_whitespace().collect()))
}
