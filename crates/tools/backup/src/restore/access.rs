//! Plans which users a restore imports, and keeps it from giving one tenant's data to another.
//!
//! A *tenant* is a customer with its own CA. Clients with a certificate of that CA can use the etcd
//! keyspace that has the tenant's name. Names can be reused: a backup may have the keyspace `shop`
//! of a deleted tenant, while the cluster has a new tenant `shop` with another CA. Restoring that
//! keyspace would give the new tenant the old one's data, so it is left out.
//!
//! To detect this, a keyspace records its *owner*, a string that `Tenant::as_owner` derives from
//! the tenant's name and first CA.
//!
//! The backup's users, roles and tenants are treated as follows (`Users`):
//!
//! | situation | decision |
//! |---|---|
//! | the backup has none | `None` |
//! | the cluster has none | `Imported` |
//! | it has the same, or the backup is an older one of this cluster | `Kept`: it keeps its own |
//! | the backup is of this cluster, and has changes that it lost | `Imported`, replacing its own |
//! | the backup is of another cluster | `Imported`, merged with its own |
//!
//! The last two require an administrator, and *cluster version* (feature level) 7. The *manifest*
//! describes the backup.
//!
//! Invariant: a tenant gets the data of another owner only if the operator explicitly restores that
//! data under the name of the tenant's keyspace, with `--as`.

use holdfast_client::Backups;
use holdfast_client::Error::{PermissionDenied, Unauthenticated};
use holdfast_env::defect;
use holdfast_wire::v1::{
    ImportMode, ImportUsersRequest, ImportUsersResponse, Keyspace, KeyspaceKind, MapResponse,
    Tenant,
};

use super::{KeyspacePlan, Plan, Users};
use crate::format::{Manifest, cluster_name};
use crate::tenants::{self, Tenants, listed};
use crate::verdict::ClusterHistory;
use crate::{Error, Result};

/// The cluster version that has tenants.
const TENANTS_VERSION: u32 = 6;
/// The cluster version that records owners, and imports users into a cluster that has some.
const OWNERS_VERSION: u32 = 7;
/// Maximum number of conflicts that a message lists.
const CONFLICTS_MAX: usize = 10;

/// The cluster that a backup is restored into.
pub(super) struct TargetCluster<'a> {
    pub backups: &'a Backups,
    pub map: &'a MapResponse,
    pub version: u32,
    /// The cluster's record of its backups and disaster recoveries. It is set only if the backups
    /// are of this cluster, and have changes that the cluster has since lost.
    pub loss: Option<&'a ClusterHistory>,
}

/// The import of the users of a backup.
pub(super) struct UsersImport {
    pub users: Users,
    /// The response that the cluster is expected to give.
    pub expected: ImportUsersResponse,
    /// The description of what is not imported, if anything is.
    pub left_out: Option<String>,
}

impl TargetCluster<'_> {
    /// Decides how the users of `manifest` are imported. A cluster keeps its current users instead
    /// of those from its own older backups, so that a rollback of data revives no credentials.
    pub async fn import(&self, manifest: &Manifest) -> Result<UsersImport> {
        let mut import =
            UsersImport { users: Users::None, expected: <_>::default(), left_out: None };
        let saved = manifest.contents.users.as_ref().filter(|saved| !saved.content.is_empty());
        let Some(saved) = saved else { return Ok(import) };
        let imported =
            |mode| Users::Imported { count: saved.users, is_enabled: saved.enabled, mode };
        // The cluster's current users; `None` if the caller may not read them.
        let present = match self.backups.export_users(<_>::default()).await {
            Err(PermissionDenied(_)) if self.map.has_users => None,
            present => Some(present?),
        };
        let is_own = cluster_name(&self.map.cluster_id) == manifest.summary.cluster;
        // Whether the backup has changes that the cluster has lost.
        let is_newer = self.loss.is_some_and(|past| past.has_lost_changes_of(&manifest.summary));
        import.users = Users::Kept;
        match present {
            Some(own) if tenants::are_equal(&own.content, &saved.content) => {}
            // A cluster can require authentication from its bootstrap on, before it has any user.
            Some(own)
                if own.content.is_empty()
                    || own.enabled && own.users == 0 && own.tenants.is_empty() =>
            {
                import.users = imported(ImportMode::Unspecified);
            }
            // Keep the current users. `defect!` is true only if a test enables the seeded bug: the
            // backup's users are silently left out whenever the cluster has some.
            _ if is_own && !is_newer || defect!(RESTORE_SKIPS_USERS) => {}
            Some(_) if self.version >= OWNERS_VERSION => {
                let mode = if is_own { ImportMode::Replace } else { ImportMode::Merge };
                let content = saved.content.clone();
                let request =
                    ImportUsersRequest { content, mode: mode.into(), validate_only: true };
                let response = self.backups.import_users(request).await?;
                import.users = if response.imported { imported(mode) } else { Users::Kept };
                import.left_out = conflicts(&response.conflicts, mode);
                import.expected = response;
            }
            _ => {
                import.left_out = Some(format!(
                    "the users, roles and tenants, since only an administrator of a cluster at \
                     version {OWNERS_VERSION} can add them to those that it has"
                ));
            }
        }
        Ok(import)
    }

    /// Decides on the users of `plan`, and removes the keyspaces that the wrong tenant would get.
    /// Returns the descriptions of what is left out.
    pub async fn plan(&self, plan: &mut Plan, manifest: &Manifest) -> Result<Vec<String>> {
        // The restore of a single selected keyspace imports no users.
        let import = match plan.options.selection {
            None => self.import(manifest).await?,
            Some(_) => UsersImport { users: Users::None, expected: <_>::default(), left_out: None },
        };
        let mut left_out = Vec::from_iter(import.left_out);
        (plan.users, plan.conflicts) = (import.users, import.expected.conflicts);
        // The cluster's current tenants; `None` if the caller may not know them.
        let mut present = self.tenants(plan, manifest).await?;
        if let Users::Imported { mode, .. } = plan.users {
            present = present.filter(|_| mode != ImportMode::Replace).or(Some(Vec::new()));
            let is_new = |name: &String| {
                !import.expected.conflicting_tenants.contains(name)
                    && present.iter().flatten().all(|tenant| tenant.name != *name)
            };
            plan.tenants = manifest.tenants();
            plan.tenants.imported.retain(is_new);
            plan.tenants.without_key.retain(is_new);
        }
        if let Some(names) =
            listed(&plan.tenants.imported).filter(|_| self.version < TENANTS_VERSION)
        {
            return Err(Error::Invalid(format!(
                "restoring {names} requires cluster version {TENANTS_VERSION}, but the cluster is \
                 at version {}; upgrade all nodes, then run `holdfast cluster upgrade --finalize`",
                self.version
            )));
        }
        self.check_other_keyspaces(plan)?;
        let is_own = cluster_name(&self.map.cluster_id) == manifest.summary.cluster;
        let saved = manifest.saved_tenants();
        for mut keyspace in std::mem::take(&mut plan.keyspaces) {
            // The keyspace that has the name now.
            let existing = self.map.keyspaces.iter().find(|one| one.name == keyspace.name);
            let tenant = present.iter().flatten().find(|one| one.name == keyspace.name);
            // The tenant that will have access under this name, if any.
            let receiver = match &present {
                Some(_) => tenant.map(Tenant::as_owner),
                None => existing.map(|one| one.owner.clone()).filter(|owner| !owner.is_empty()),
            };
            // `source` is the keyspace as it was backed up. If the cluster knows its tenant under
            // another owner value, as after the rotation of a CA, the cluster's value is used.
            let owner = saved.iter().find(|one| one.as_owner() == keyspace.source.owner);
            if let Some((tenant, _)) = tenant.zip(owner).filter(|(one, owner)| one.is_same(owner)) {
                keyspace.source.owner = tenant.as_owner();
            }
            // The tenant gets access regardless of the previous owner if the operator has chosen
            // another name (`--as`), or the keyspace is restored over itself.
            keyspace.is_granted = keyspace.name != keyspace.source.name
                || is_own && existing.is_some_and(|one| one.id == keyspace.source.id);
            let KeyspacePlan { name, source, is_granted, .. } = &keyspace;
            if receiver.as_ref().is_some_and(|it| !source.owner.is_empty() && *it != source.owner)
                && !is_granted
            {
                left_out.push(format!(
                    "keyspace {name:?}, whose data is that of another tenant of this name; restore \
                     it with --keyspace {name} --as NAME, and give it to the present one with \
                     `holdfast keyspace replace {name} --with NAME`"
                ));
                continue;
            }
            left_out.extend(self.note_owner(plan, &keyspace, receiver.as_deref()));
            plan.keyspaces.push(keyspace);
        }
        Ok(left_out)
    }

    /// Checks the effect of the imported users on the keyspaces that are not restored.
    fn check_other_keyspaces(&self, plan: &mut Plan) -> Result<()> {
        let mut others = self.map.keyspaces.iter().filter(|one| {
            one.owner.is_empty() && plan.keyspaces.iter().all(|it| it.name != one.name)
        });
        if let Some(Keyspace { name, .. }) = others.find(|one| {
            one.kind() == KeyspaceKind::Etcd && plan.tenants.imported.contains(&one.name)
        }) {
            return Err(Error::Invalid(format!(
                "tenant {name} of the backup would get this cluster's keyspace {name:?}; drop that \
                 first, or restore single keyspaces with --keyspace"
            )));
        }
        if matches!(plan.users, Users::Imported { mode: ImportMode::Merge, .. }) {
            let text = "the backup's users are added even if this cluster has deleted them before, \
                        and their roles also apply to its other keyspaces";
            plan.warnings.push(text.into());
        }
        Ok(())
    }

    /// Notes which tenant gets a keyspace, given the `receiver` that has its name now. Returns the
    /// description of an owner that the cluster cannot record.
    fn note_owner(
        &self,
        plan: &mut Plan,
        keyspace: &KeyspacePlan,
        receiver: Option<&str>,
    ) -> Option<String> {
        let KeyspacePlan { name, source, .. } = keyspace;
        let Tenants { imported, kept, left_out, .. } = &mut plan.tenants;
        match receiver {
            Some(owner) if owner == source.owner => kept.push(name.clone()),
            Some(_) => plan.warnings.push(format!(
                "tenant {name} will get data that the backup does not record as its own"
            )),
            None if source.owner.is_empty() || imported.contains(name) => {}
            None if !self.map.has_users && !matches!(plan.users, Users::Imported { .. }) => {}
            None if self.version >= OWNERS_VERSION => left_out.push(name.clone()),
            None => {
                return Some(format!(
                    "the owner of keyspace {name:?}, which requires cluster version \
                     {OWNERS_VERSION}; without it, its etcd users admit namesakes in this cluster"
                ));
            }
        }
        None
    }

    /// Returns the tenants of the cluster if they matter; `None` if the caller may not know them.
    async fn tenants(&self, plan: &Plan, manifest: &Manifest) -> Result<Option<Vec<Tenant>>> {
        let has_etcd = plan.keyspaces.iter().any(|one| one.source.kind() == KeyspaceKind::Etcd);
        if !self.map.has_users || !has_etcd && manifest.tenants().imported.is_empty() {
            return Ok(Some(Vec::new()));
        }
        match self.backups.tenants().await {
            Err(PermissionDenied(_) | Unauthenticated(_)) => Ok(None),
            tenants => Ok(Some(tenants?)),
        }
    }
}

/// Describes the conflicts of an import, if there are any.
fn conflicts(all: &[String], mode: ImportMode) -> Option<String> {
    let (first, rest) = all.split_at(all.len().min(CONFLICTS_MAX));
    let more = if rest.is_empty() { String::new() } else { format!(" and {} more", rest.len()) };
    let why = match mode {
        ImportMode::Replace => {
            "which the cluster has and the newer backup lacks, and which is deleted"
        }
        _ => "because of a different one with that name, or of the cluster's other tenants",
    };
    (!all.is_empty()).then(|| format!("{}{more}, {why}", first.join(", ")))
}
