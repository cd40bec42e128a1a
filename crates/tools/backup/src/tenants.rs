//! The tenants in a backup, and what a restore does with them.
//!
//! Tenants are saved and imported together with the users, all or none.

use crate::format::Manifest;

/// The number of tenants that a sentence lists.
const NAMES_MAX: usize = 10;

/// The effect of a restore on the tenants of its backup, by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Tenants {
    /// They are imported.
    pub imported: Vec<String>,
    /// They are imported without the key of their server certificate.
    pub without_key: Vec<String>,
    /// The cluster has tenants of these names, which keep their own certificates.
    pub kept: Vec<String>,
    /// They are not restored.
    pub left_out: Vec<String>,
}

impl Manifest {
    /// Returns the effect of importing its tenants.
    pub(crate) fn tenants(&self) -> Tenants {
        let saved = self.contents.users.clone().unwrap_or_default();
        let (imported, without_key) = (saved.tenants, saved.tenants_without_key);
        Tenants { imported, without_key, ..Tenants::default() }
    }
}

impl Tenants {
    /// Returns the effect of not importing `saved` into a cluster that has the tenants `present`.
    pub(crate) fn skipped(saved: &[String], present: &[String]) -> Self {
        let (kept, left_out) = saved.iter().cloned().partition(|name| present.contains(name));
        Self { kept, left_out, ..Self::default() }
    }

    /// Returns the work that is left to the operator, one sentence each.
    pub fn warnings(&self) -> Vec<String> {
        let reason = "only a restore of all keyspaces into a cluster without users or tenants \
                      imports tenants";
        let left_out = left_out_warning(&self.left_out, reason);
        missing_key_warning(&self.without_key).into_iter().chain(left_out).collect()
    }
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

/// Returns the warning for tenants that only a backup has, if there are any.
pub(crate) fn left_out_warning(names: &[String], reason: &str) -> Option<String> {
    Some(format!(
        "the access of {} is not restored, because {reason}; run `holdfast tenant add {} \
         --existing-keyspace` with the previous options",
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
