//! Executes a restore plan, so that clients never see a partly restored keyspace, and an
//! interrupted restore can continue.
//!
//! For example, to restore the keyspace `shop`:
//! 1. Create a keyspace with a temporary name. It is *suspended*, so it rejects clients.
//! 2. *Fill* it: import the data as of the *cut*, the point in time that is restored, and verify
//!    it. Each range (shard) stores the progress of its import, its *cursor*.
//! 3. Put it into service as `shop`. The existing keyspace of this name stays suspended under the
//!    temporary name. Without the option `replace`, it must be empty, and is dropped. From now on,
//!    the plan has `ExistingKeyspace::Restored`.
//! 4. Import the users.
//!
//! With several keyspaces, each step is done for all of them before the next. The `Catalog` lists
//! the backups in their *store*, a directory or a bucket.

use std::fmt;
use std::time::Duration;

use holdfast_client::{Backups, Client, Error as ClusterError};
use holdfast_model::limits::REQUEST_DEADLINE_MAX;
use holdfast_wire::v1::{
    CreateKeyspaceRequest, DropKeyspaceRequest, ImportUsersRequest, ReplaceKeyspaceRequest,
};

use super::cluster_view::{ClusterView, TemporaryKeyspace, restored_by};
use super::fill::{BATCH, Fill, FillCounts};
use super::plan::{self, ExistingKeyspace, KeyspacePlan, Plan, Users};
use super::target::{TargetRange, conflict};
use super::{Observer, Step};
use crate::catalog::Catalog;
use crate::create::expect_backups;
use crate::{Error, Result};

/// The pause between polls of a keyspace that is being created, and the maximum number of polls.
const CREATION_PAUSE: Duration = Duration::from_millis(250);
const CREATION_POLLS_MAX: u32 = 240;

/// A restore that is complete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The keyspaces, by name.
    pub keyspaces: Vec<Restored>,
    /// Warnings for the operator, one sentence each.
    pub warnings: Vec<String>,
}

/// A keyspace that is in service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restored {
    /// Its name.
    pub name: String,
    /// The number of keys that were imported, including those whose TTL has ended since the cut.
    /// It is `None` if another process has completed the keyspace.
    pub keys: Option<u64>,
    /// The number of keys that were left out, because no backup has their lease: the backup before
    /// the cut does not list it, and it ended before the next one. It is `None` if `keys` is.
    pub keys_left_out: Option<u64>,
    /// The name of the suspended keyspace that it has replaced.
    pub replaced: Option<String>,
}

/// A restore that has failed, and what it has left in the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The reason.
    pub error: Error,
    /// Whether running the restore again would fail in the same way.
    pub is_permanent: bool,
    /// Whether clients may see a restored keyspace. All keyspaces were verified before that.
    pub is_visible: bool,
    /// The temporary keyspaces that may be left. They are suspended.
    pub suspended: Vec<String>,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.error.fmt(f)
    }
}

impl std::error::Error for Failure {}

/// Executes `plan`, and records the progress in it.
///
/// # Errors
/// After a permanent failure, the temporary keyspaces are dropped. After any other, or if the
/// future is dropped, they stay suspended. Run the same plan again to continue, or a new one with
/// the same options.
pub async fn run(
    client: &Client,
    catalog: &Catalog,
    plan: &mut Plan,
    observer: &dyn Observer,
) -> Result<Outcome, Failure> {
    let is_visible =
        plan.keyspaces.iter().any(|keyspace| keyspace.existing == ExistingKeyspace::Restored);
    // A short outage of the cluster should not stop hours of work.
    let client = &client.with_deadline(REQUEST_DEADLINE_MAX).expect("it is the limit");
    let backups = client.backups();
    let mut run = Executor { backups: &backups, catalog, observer, is_visible };
    let error = match run.all(plan).await {
        Ok(outcome) => return Ok(outcome),
        Err(error) => error,
    };
    let is_permanent = !run.is_visible && is_permanent(&error);
    let pending =
        plan.keyspaces.iter().filter(|keyspace| keyspace.existing != ExistingKeyspace::Restored);
    let mut suspended = Vec::new();
    for keyspace in pending.filter(|keyspace| keyspace.id.is_some()).collect::<Vec<_>>() {
        if !(is_permanent && run.discard(keyspace).await.is_ok()) {
            suspended.push(keyspace.temporary.clone());
        }
    }
    Err(Failure { error, is_permanent, is_visible: run.is_visible, suspended })
}

struct Executor<'a> {
    backups: &'a Backups,
    catalog: &'a Catalog,
    observer: &'a dyn Observer,
    /// Whether clients may already see a restored keyspace.
    is_visible: bool,
}

impl Executor<'_> {
    async fn all(&mut self, plan: &mut Plan) -> Result<Outcome> {
        // Read now, so that a later failure of the store cannot prevent the import of the users.
        let manifest = self.catalog.manifest(&plan.backup).await?;
        let users = manifest.contents.users.clone();
        for index in 0..plan.keyspaces.len() {
            if plan.keyspaces[index].id.is_none() {
                plan.keyspaces[index].id = Some(self.create(plan, &plan.keyspaces[index]).await?);
            }
        }
        let mut keyspaces = Vec::new();
        for keyspace in &plan.keyspaces {
            let filled = self.fill(plan, keyspace).await?;
            keyspaces.push(Restored {
                name: keyspace.name.clone(),
                keys: filled.map(|filled| filled.keys),
                keys_left_out: filled.map(|filled| filled.left_out),
                replaced: None,
            });
        }
        for keyspace in &mut plan.keyspaces {
            if keyspace.existing != ExistingKeyspace::Restored {
                self.replace(keyspace, plan.options.replace).await?;
                keyspace.existing = ExistingKeyspace::Restored;
            }
        }
        // Each replaced keyspace now has the temporary name. Record in its first range that the
        // restore is complete, so that repeating the command starts a new one.
        let view = self.fetch_view().await?;
        for (keyspace, restored) in plan.keyspaces.iter().zip(&mut keyspaces) {
            let replaced = view.keyspace(&keyspace.temporary);
            let replaced = replaced.filter(|one| one.suspended && !one.original_name.is_empty());
            let Some(replaced) = replaced else { continue };
            let range = view.first_range(replaced)?;
            let mark = plan.restore.completion_mark();
            range.move_cursor(self.backups, <_>::default(), mark).await?;
            restored.replaced = Some(replaced.name.clone());
        }
        let mut outcome = Outcome { keyspaces, warnings: Vec::new() };
        if plan.options.selection.is_none()
            && let Err(error) = expect_backups(self.backups, &manifest.summary).await
        {
            let text = format!("late backups are not reported until the next one has run: {error}");
            outcome.warnings.push(text);
        }
        if let (Users::Imported { mode, .. }, Some(users)) = (plan.users, users) {
            let request = ImportUsersRequest {
                content: users.content,
                mode: mode.into(),
                validate_only: false,
            };
            let response = self.backups.import_users(request).await?;
            // The next plan reports any difference as missing data.
            let is_planned = response.conflicts.iter().all(|one| plan.conflicts.contains(one));
            if !response.imported || !is_planned {
                return Err(conflict("the cluster's users have changed since the plan".into()));
            }
        }
        Ok(outcome)
    }

    /// Creates a temporary keyspace unless another process has done so, and returns its ID.
    async fn create(&self, plan: &Plan, keyspace: &KeyspacePlan) -> Result<u64> {
        self.observer.step(&keyspace.name, Step::Create);
        for poll in 0..CREATION_POLLS_MAX {
            let view = self.fetch_view().await?;
            let temporary = view.temporary(plan.restore, &keyspace.temporary).await?;
            let existing = view.keyspace(&keyspace.name);
            let restored = existing.filter(|existing| restored_by(existing) == Some(plan.restore));
            let occupant_id = existing.map(|existing| existing.id);
            match (temporary, restored) {
                (_, Some(restored)) => return Ok(restored.id),
                (TemporaryKeyspace::Pending(id), _) => return Ok(id),
                (TemporaryKeyspace::Absent, _) if occupant_id == keyspace.occupant_id => {}
                (TemporaryKeyspace::SwappedOut { .. }, _) => {
                    return Err(conflict(format!(
                        "keyspace {:?} has data that this restore did not import; drop it, or \
                         give it another name with `holdfast keyspace replace`",
                        keyspace.temporary
                    )));
                }
                (TemporaryKeyspace::Absent, _) => {
                    let name = &keyspace.name;
                    return Err(conflict(format!("keyspace {name:?} has changed since the plan")));
                }
            }
            if poll > 0 {
                holdfast_runtime::sleep(CREATION_PAUSE).await;
                continue;
            }
            match self.backups.create_keyspace(creation(keyspace)).await {
                Ok(created) => return Ok(created.keyspace.unwrap_or_default().id),
                // The map shows a keyspace once all its ranges have a leader.
                Err(ClusterError::AlreadyExists(_) | ClusterError::Unknown(_)) => {}
                Err(error) => return Err(error.into()),
            }
        }
        let name = &keyspace.temporary;
        Err(ClusterError::Unavailable(format!("keyspace {name:?} is still being created")).into())
    }

    /// Fills and verifies a keyspace. Returns `None` if another process was first.
    async fn fill(&mut self, plan: &Plan, keyspace: &KeyspacePlan) -> Result<Option<FillCounts>> {
        let id = keyspace.id.expect("all keyspaces were created");
        if keyspace.existing == ExistingKeyspace::Restored {
            return Ok(None);
        }
        let targets = TargetRange::all(&self.backups.current_map().await?, id);
        if targets.is_empty() {
            return Err(conflict(format!("keyspace {:?} was dropped", keyspace.temporary)));
        }
        let filled = async {
            let fill = Fill {
                ranges: self.backups,
                snapshot: &plan::open(self.catalog, plan, keyspace).await?,
                restore: plan.restore,
                shift_ttls: plan.options.shift_ttls,
                batch: BATCH,
                name: &keyspace.name,
                observer: self.observer,
            };
            fill.run(&targets).await
        };
        let error = match filled.await {
            Ok(filled) => return Ok(Some(filled)),
            Err(error) => error,
        };
        // Another process may have put the keyspace into service, and changed its ranges by that.
        let is_unreachable = matches!(&error, Error::Cluster(error) if error.is_retryable());
        if is_unreachable || !self.fetch_view().await?.is_verified(plan.restore, id).await? {
            return Err(error);
        }
        Ok(None)
    }

    async fn replace(&mut self, keyspace: &KeyspacePlan, replaces_data: bool) -> Result<()> {
        self.observer.step(&keyspace.name, Step::Replace);
        let request = ReplaceKeyspaceRequest {
            name: keyspace.name.clone(),
            with: keyspace.temporary.clone(),
            with_id: keyspace.id.expect("all keyspaces were created"),
            only_if_empty: !replaces_data,
            above: keyspace.above,
            discard_id: 0,
            keep_owner: !keyspace.is_granted,
        };
        let replaced = self.backups.replace_keyspace(request).await;
        self.is_visible |= replaced.as_ref().err().is_none_or(ClusterError::is_unknown);
        Ok(replaced.map(drop)?)
    }

    /// Drops a temporary keyspace, but not one that has got its name in a swap.
    async fn discard(&self, keyspace: &KeyspacePlan) -> Result<()> {
        let view = self.fetch_view().await?;
        let Some(found) = view.keyspace(&keyspace.temporary) else { return Ok(()) };
        if Some(found.id) != keyspace.id || !found.suspended {
            return Err(conflict(format!("keyspace {:?} has changed", found.name)));
        }
        // Another process may swap the names meanwhile.
        let request = DropKeyspaceRequest { name: found.name.clone(), id: found.id, force: false };
        Ok(self.backups.drop_keyspace(request).await?)
    }

    async fn fetch_view(&self) -> Result<ClusterView<'_>> {
        Ok(ClusterView { ranges: self.backups, map: self.backups.current_map().await? })
    }
}

fn creation(keyspace: &KeyspacePlan) -> CreateKeyspaceRequest {
    let source = &keyspace.source;
    CreateKeyspaceRequest {
        name: keyspace.temporary.clone(),
        ranges: keyspace.ranges,
        replication_factor: keyspace.replicas_requested,
        history: source.history,
        compaction: source.compaction,
        kind: source.kind,
        quota_bytes: source.quota_bytes,
        limits: source.limits,
        suspended: true,
        splits: source.splits,
        range_bytes: source.range_bytes,
        splits_optional: false,
        owner: source.owner.clone(),
    }
}

fn is_permanent(error: &Error) -> bool {
    error.is_damage()
        || matches!(
            error,
            Error::Invalid(_)
                | Error::Cluster(ClusterError::Invalid(_) | ClusterError::TooLarge { .. })
        )
}
