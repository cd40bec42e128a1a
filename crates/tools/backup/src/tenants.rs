//! Reads the tenants in a backup, and words the warnings about those that a restore cannot bring
//! back completely.
//!
//! A *tenant* is an etcd keyspace with its own CA and server certificate. The `Manifest`, the
//! description of one backup, has the tenants in its export of the cluster's users. Their private
//! keys are included only if the backup is encrypted. So after a restore from an unencrypted
//! backup, the operator must supply a key before a tenant's clients can connect.
//!
//! A keyspace's `owner` is the ID of the tenant that its data belongs to: the tenant's name and a
//! hash of its first CA. It keeps a later tenant of the same name from getting that data by
//! accident.

use bytes::{Buf, Bytes};
use holdfast_wire::v1::{KeyspaceKind, Tenant};
use prost::Message;

use crate::format::Manifest;

/// The magic and the version of an export of users that has tenants.
const EXPORT_WITH_TENANTS: &[u8] = b"HFUS\x02";
/// Maximum number of tenants that a message lists.
const NAMES_MAX: usize = 10;

/// The effect of a restore on the tenants of its backup, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tenants {
    /// The tenants that are imported.
    pub imported: Vec<String>,
    /// Those that are imported without the key of their server certificate.
    pub without_key: Vec<String>,
    /// The cluster has tenants of these names, which keep their own certificates.
    pub kept: Vec<String>,
    /// The tenants that are not restored.
    pub left_out: Vec<String>,
}

impl Manifest {
    /// Returns the effect of importing its tenants.
    pub(crate) fn tenants(&self) -> Tenants {
        let saved = self.contents.users.clone().unwrap_or_default();
        let (imported, without_key) = (saved.tenants, saved.tenants_without_key);
        Tenants { imported, without_key, ..Tenants::default() }
    }

    /// Returns its tenants, without their private keys.
    pub(crate) fn saved_tenants(&self) -> Vec<Tenant> {
        let content = self.contents.users.as_ref().map_or(&[][..], |users| &users.content);
        split(content).unwrap_or_default().1
    }

    /// Makes each tenant the owner of the keyspace of its name, unless that has recorded one.
    pub(crate) fn with_owners(mut self) -> Self {
        let tenants = self.saved_tenants();
        for own in self.contents.keyspaces.iter_mut().map(|keyspace| &mut keyspace.settings) {
            if own.owner.is_empty() && own.kind() == KeyspaceKind::Etcd {
                own.owner
                    .extend(tenants.iter().find(|it| it.name == own.name).map(Tenant::as_owner));
            }
        }
        self
    }
}

impl Tenants {
    /// Returns the work that is left to the operator, one sentence each.
    pub fn warnings(&self) -> Vec<String> {
        let left_out = listed(&self.left_out).map(|names| {
            format!(
                "only the cluster's roles have access to a tenant's data without that tenant; to \
                 give it to {names}, run `holdfast tenant add {} --existing-keyspace` with the \
                 previous options",
                argument(&self.left_out)
            )
        });
        missing_key_warning(&self.without_key).into_iter().chain(left_out).collect()
    }
}

/// Whether two exports of users are equal, apart from the private keys that only one may have.
pub(crate) fn are_equal(one: &[u8], other: &[u8]) -> bool {
    one == other || split(one).is_some_and(|one| Some(one) == split(other))
}

/// Splits an export that has tenants into all that precedes them, and the tenants without their
/// private keys. `roles/export.rs` in `holdfast-access` defines the format.
fn split(export: &[u8]) -> Option<(&[u8], Vec<Tenant>)> {
    let (_is_enabled, mut rest) = export.strip_prefix(EXPORT_WITH_TENANTS)?.split_first()?;
    let (roles, users) = (rest.try_get_u32_le().ok()?, rest.try_get_u32_le().ok()?);
    for _ in 0..roles.checked_add(users)? {
        let length = prost::decode_length_delimiter(&mut rest).ok()?;
        rest = rest.get(length..)?;
    }
    let (head, count) = (export.strip_suffix(rest)?, rest.try_get_u32_le().ok()?);
    let tenants = (0..count).map(|_| Tenant::decode_length_delimited(&mut rest).ok());
    let tenants = tenants.map(|tenant| Some(Tenant { private_key: Bytes::new(), ..tenant? }));
    Some((head, tenants.collect::<Option<_>>()?))
}

/// Returns the warning for tenants that were restored from an unencrypted backup, if there are any.
pub fn missing_key_warning(names: &[String]) -> Option<String> {
    Some(format!(
        "an unencrypted backup has no server key for {}, whose clients cannot verify the nodes \
         until you run `holdfast tenant alter {} --ca-key FILE`, or the same with --server-key",
        listed(names)?,
        argument(names)
    ))
}

/// Returns "tenant a" or "tenants a, b", unless there is none.
pub fn listed(names: &[String]) -> Option<String> {
    match names.split_at(names.len().min(NAMES_MAX)) {
        ([], _) => None,
        ([name], _) => Some(format!("tenant {name}")),
        (first, []) => Some(format!("tenants {}", first.join(", "))),
        (first, rest) => Some(format!("tenants {} and {} more", first.join(", "), rest.len())),
    }
}

fn argument(names: &[String]) -> &str {
    if let [name] = names { name } else { "NAME" }
}
