//! Creates and alters the keyspace of a tenant (a user of the etcd API with its own CA), with
//! default limits that protect other tenants.
//!
//! `TenantStorage` holds the keyspace's settings from the command line. `history` is how long old
//! versions of keys are kept. `Backups` is the SDK's handle for low-level backup requests, which is
//! used here only to inspect the keyspace.

use std::time::Duration;

use anyhow::Result;
use holdfast_client::{Backups, Error, KeyspaceChanges, KeyspaceOptions, SplitChanges};
use holdfast_migrate::{ClusterKeyspace, Existing};
use holdfast_model::{History, KeyspaceKind};
use holdfast_wire::v1;

use crate::args::{Cli, SplitArgs, TenantStorage};
use crate::{keyspace, output};

/// The same as etcd's.
const QUOTA_BYTES_DEFAULT: u64 = 2 << 30;
/// A tenant that never compacts would otherwise reach its quota on retained bytes.
const HISTORY_DEFAULT: History = History::Duration(Duration::from_secs(3_600));
/// All tenants share a node's memory for watches.
const WATCHES_DEFAULT: u64 = 10_000;

/// Completes the settings of a new keyspace.
pub fn with_defaults(mut given: TenantStorage) -> TenantStorage {
    given.quota.get_or_insert(QUOTA_BYTES_DEFAULT);
    given.history.get_or_insert(HISTORY_DEFAULT);
    given.limits.watches.get_or_insert(WATCHES_DEFAULT);
    given
}

/// Creates the keyspace. As in etcd, its quota also limits history and leases by default, if the
/// cluster version allows that.
pub async fn create(cli: &Cli, name: &str, given: TenantStorage) -> Result<()> {
    let settings = with_defaults(given);
    let mut bounded = settings;
    bounded.limits.quota_retained = settings.limits.quota_retained.or(settings.quota);
    let Err(error) = create_with(cli, name, bounded).await else { return Ok(()) };
    match error.downcast_ref().filter(|_| bounded != settings) {
        // Nothing was created.
        Some(Error::FailedPrecondition(_)) => create_with(cli, name, settings).await?,
        // A node of the previous release has created it without that quota.
        Some(Error::Unimplemented(_)) => {}
        _ => return Err(error),
    }
    output::note(
        "the quota does not limit history and leases; finalize the upgrade, then set \
         --quota-retained with `holdfast tenant alter`",
    );
    Ok(())
}

async fn create_with(cli: &Cli, name: &str, settings: TenantStorage) -> Result<()> {
    let TenantStorage { quota, limits, history, replication_factor } = settings;
    let replication_factor = replication_factor.unwrap_or(0);
    let options =
        KeyspaceOptions { kind: KeyspaceKind::Etcd, history, replication_factor, ..<_>::default() };
    let splitting = SplitArgs { splits: None, range_size: None };
    keyspace::create(cli, name, options, quota.unwrap_or(0), limits, splitting).await.map(drop)
}

/// Changes the settings that are given, if any.
pub async fn alter(cli: &Cli, name: &str, given: TenantStorage, is_confirmed: bool) -> Result<()> {
    if given == TenantStorage::default() {
        return Ok(());
    }
    let changes = KeyspaceChanges {
        history: given.history,
        quota_bytes: given.quota,
        replication_factor: given.replication_factor,
        limits: keyspace::changed(given.limits),
    };
    let splitting = SplitChanges::default();
    keyspace::alter(cli, name, changes, splitting, given.limits, is_confirmed).await.map(drop)
}

/// Notes that a quota that was just given leaves the history of `keyspace` unlimited.
pub fn note_unlimited_history(keyspace: &v1::Keyspace, given: TenantStorage) {
    let is_unlimited = keyspace.limits.unwrap_or_default().retained_bytes() == 0;
    if is_unlimited && given.quota > Some(0) && given.limits.quota_retained.is_none() {
        output::note("the quota does not limit history and leases; --quota-retained does");
    }
}

/// Whether `keyspace` has all settings that are given.
pub fn has_settings(keyspace: &v1::Keyspace, given: TenantStorage) -> bool {
    let limits = keyspace.limits.unwrap_or_default();
    let replicas = given.replication_factor.filter(|factor| *factor > 0);
    let numbers = [
        (given.quota, keyspace.quota_bytes),
        (replicas.map(u64::from), keyspace.replication_factor_requested.into()),
        (given.limits.quota_keys, limits.keys()),
        (given.limits.quota_retained, limits.retained_bytes()),
        (given.limits.rate, limits.operations_per_second()),
        (given.limits.rate_bytes, limits.bytes_per_second()),
        (given.limits.transaction_operations, limits.transaction_operations()),
        (given.limits.deleted_keys, limits.deleted_keys()),
        (given.limits.watches, limits.watches()),
    ];
    numbers.iter().all(|(given, actual)| given.is_none_or(|given| given == *actual))
        && given.history.is_none_or(|history| keyspace.history == Some(history.into()))
}

/// Whether `keyspace` is exactly as [`create`] leaves it: it has these settings, and has never had
/// a key.
pub async fn is_as_created(
    requests: &Backups,
    keyspace: &v1::Keyspace,
    given: TenantStorage,
) -> Result<bool> {
    if keyspace.suspended || !has_settings(keyspace, with_defaults(given)) {
        return Ok(false);
    }
    let handle = ClusterKeyspace::new(requests.clone(), &keyspace.name);
    let existing = holdfast_migrate::existing(&handle).await.map_err(crate::etcd::failure)?;
    if existing != Existing::Empty {
        return Ok(false);
    }
    // An empty keyspace may have had keys that were deleted. The response to a backup read has the
    // current revision in `upto`. Its `timeline` has *time marks*: each says that all deletions up
    // to its `revision` happened by `before_wall_ms`.
    let read = v1::BackupReadRequest { keyspace_id: keyspace.id, ..<_>::default() };
    let read = requests.read(read).await?;
    // The keyspace is unused if it is still at its first revision. But after a restore, new
    // keyspaces begin at a high revision. So also accept a mark at the current revision with the
    // time 0, which means that nothing was deleted so far.
    let is_undeleted = |mark: &v1::TimeMark| mark.revision >= read.upto && mark.before_wall_ms == 0;
    Ok(read.upto <= 1 || read.timeline.iter().flat_map(|all| &all.marks).any(is_undeleted))
}
