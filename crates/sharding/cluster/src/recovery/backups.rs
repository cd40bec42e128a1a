//! Decides whether a disaster recovery rebuilds a range (shard) from its *survivor*, the newest
//! remaining replica, or from a backup that the operator supplies.
//!
//! The range has lost its majority, and the newer of the two should win. Revisions alone cannot
//! tell: the survivor's covers only the entries that it has applied. The rest of its log may have
//! acknowledged writes, or the uncommitted ones of a deposed leader. But every backup writes an
//! entry with its ID (`cut_id`) into the log of each range, at the state that it copies (its
//! *cut*).
//!
//! For example, the backup has revision 500, and the survivor has applied only 480:
//! * If the rest of its log has the backup's entry, it has every write of the backup. The range is
//!   *forced*: it continues with the survivor as its only member (`Fate::Force`).
//! * Otherwise it has no acknowledged write that the backup lacks. The range is recreated empty,
//!   and the caller *fills* it from the backup.
//!
//! Range 0 stores the cluster's metadata, and `Records` is a copy of it. If it is forced
//! (`is_rolled_back`), it may have forgotten changes, so newer users and keyspace settings are
//! taken from the backup too.
//!
//! The inputs:
//! * `Surveys` has the nodes' reports on their replicas, and the descriptions of the backups.
//! * `RangeRemains` are the remaining replicas of one range. A `Usable` one runs and is not known
//!   to be wrong, and a `Retired` one is unusable. A survivor is *lossless* if its log certainly
//!   has every acknowledged write.
//! * The `Inventory` lists each keyspace with its ranges and their *spans* (intervals of key
//!   hashes), and where the recovery has learned of it, such as range 0 or a backup. A *suspended*
//!   keyspace rejects all clients.

use std::collections::BTreeMap;

use holdfast_env::defect;
use holdfast_gateway::roles::ExportedUsers;
use holdfast_model::{RangeId, Span};
use holdfast_placement::recovery::{Condition, Fate, RangeRemains};
use holdfast_wire::system::v1::KeyspaceRecord;
use holdfast_wire::v1::{self, BackupComparison, RecoveryAction};

use super::inventory::{Inventory, KeyspaceEntry, KeyspaceSource};
use super::splits::span_of;
use super::surveys::{SYSTEM_RANGE, Surveys};
use crate::system_range::layout::Records;
use crate::system_range::transaction::revision_of;
use crate::versions::OWNERS;

/// Compares what remains of `range` with its backup.
pub(super) fn compare(
    surveys: &Surveys,
    listed: &KeyspaceEntry,
    range: &v1::Range,
    remains: &RangeRemains,
) -> BackupComparison {
    let (survivor, is_lossless) = match remains.fate() {
        Fate::NoSurvivor if listed.source == KeyspaceSource::Backup => {
            return BackupComparison::OnlyCopy;
        }
        Fate::Force { survivor, is_lossless } if range.id != SYSTEM_RANGE.0 => {
            (survivor, is_lossless)
        }
        _ => return BackupComparison::Unspecified,
    };
    let saved = surveys.backups.spans.iter().find(|saved| {
        saved.keyspace_id == range.keyspace_id
            && Span { start: saved.start, end: saved.end }.covers(span_of(range))
    });
    let Some((saved, replica)) = saved.zip(surveys.replica(survivor.node, survivor.replica)) else {
        return BackupComparison::Unspecified;
    };
    // The newest log has every entry that another replica has applied.
    let sound = remains.replicas.iter().filter(|one| one.condition == Condition::Usable);
    let mut sound = sound.filter_map(|one| surveys.replica(one.node, one.replica));
    let is_applied = sound.any(|one| one.revision >= saved.revision);
    let has_cut = match &replica.unapplied_cuts {
        // `defect!` is a seeded bug that only tests enable: a newer backup is ignored.
        _ if is_applied || defect!(RECOVERY_IGNORES_BACKUP) => Some(true),
        _ if replica.applied_index >= survivor.last.index => Some(false),
        // A salvage, a backup taken without a quorum, leaves no mark.
        _ if saved.cut_id == 0 => is_lossless.then_some(true),
        cuts => cuts.as_ref().map(|cuts| cuts.ids.contains(&saved.cut_id)),
    };
    match has_cut {
        Some(true) => BackupComparison::NotNewer,
        // The ranges of a suspended keyspace are not filled.
        Some(false) if !listed.keyspace.suspended => BackupComparison::Newer,
        _ => BackupComparison::Unusable,
    }
}

/// Returns the users of the backups, if range 0 was rebuilt from a survivor with older users.
pub(super) fn newer_users(records: &Records, surveys: &Surveys) -> Option<ExportedUsers> {
    let is_newer = revision_of(records.auth.as_ref()) < surveys.backups.users_revision;
    let is_due = surveys.is_rolled_back() && is_newer && !defect!(RECOVERY_KEEPS_USERS);
    let saved = surveys.backups.users.as_ref().filter(|_| is_due)?;
    // The gateway has checked them.
    ExportedUsers::parse(&saved.content).ok()
}

/// Replaces the settings in the record of a keyspace, which is at `revision`, with those of a newer
/// backup if range 0 was rebuilt.
///
/// Also records its *owner*, the tenant (a group of etcd clients with their own CA) that its data
/// belongs to. Older versions only inferred that from the tenant of the same name. Tenants are
/// stored with the users, which the recovery may replace.
pub(super) fn fill_settings(
    records: &Records,
    surveys: &Surveys,
    record: &mut KeyspaceRecord,
    revision: u64,
) {
    let Some(own) = record.keyspace.as_mut().filter(|_| surveys.is_rolled_back()) else { return };
    let later = surveys.backups.keyspaces.iter().filter(|one| one.system_revision > revision);
    if let Some(saved) = later.flat_map(|one| &one.keyspace).find(|one| one.id == own.id) {
        (own.history, own.quota_bytes, own.limits) =
            (saved.history, saved.quota_bytes, saved.limits);
        (own.splits, own.range_bytes) = (saved.splits, saved.range_bytes);
        own.ranges_requested = saved.ranges_requested;
        if records.has_owners() {
            own.owner.clone_from(&saved.owner);
        }
        if saved.replication_factor_requested > 0 {
            record.replicas_wanted = saved.replication_factor_requested;
        }
    }
    if records.has_owners() {
        own.owner = records.owner_of(own);
    }
}

/// Returns whether a backup has a newer keyspace (one with a higher ID) of the same name, to which
/// the caller will give that name. The older one must not serve clients until then, since their
/// writes would vanish with it.
pub(super) fn is_superseded(
    listed: &KeyspaceEntry,
    surveys: &Surveys,
    inventory: &Inventory,
) -> bool {
    let own = &listed.keyspace;
    // A recovery names a keyspace `NAME-ID` if its own name is taken.
    let awaits_name = |newer: &KeyspaceEntry| {
        !matches!(newer.source, KeyspaceSource::Record { .. })
            || newer.keyspace.name.ends_with(&format!("-{}", newer.keyspace.id))
    };
    surveys.cluster_version() >= OWNERS
        && surveys.backups.keyspaces.iter().flat_map(|one| &one.keyspace).any(|saved| {
            (&saved.name, saved.kind) == (&own.name, own.kind)
                && saved.id > own.id
                && inventory.kept.get(&saved.id).is_some_and(awaits_name)
        })
}

/// Returns the remains of all ranges, in which no replica is usable if `plan` prefers the backup.
pub(super) fn without_outdated(
    inventory: &Inventory,
    plan: &v1::RecoveryPlan,
) -> BTreeMap<RangeId, RangeRemains> {
    let mut remains = inventory.remains.clone();
    let outdated = plan.ranges.iter().filter(|range| {
        (range.action(), range.backup()) == (RecoveryAction::Recreate, BackupComparison::Newer)
    });
    for range in outdated {
        let replicas = &mut remains.entry(RangeId(range.range_id)).or_default().replicas;
        replicas.iter_mut().for_each(|replica| replica.condition = Condition::Retired);
    }
    remains
}

/// Checks that no survivor of `plan` is kept although its backup may be newer, and that none is
/// deleted unless the caller will fill its range.
///
/// # Errors
/// The refusal, with the remedy.
pub(super) fn check(plan: &v1::RecoveryPlan, choice: v1::WithoutSurvivor) -> Result<(), String> {
    for range in &plan.ranges {
        let problem = match range.backup() {
            BackupComparison::Unusable => "may be newer than its survivor, but cannot replace it",
            BackupComparison::Newer | BackupComparison::OnlyCopy
                if choice != v1::WithoutSurvivor::Suspended =>
            {
                "can be used only if the range is created suspended"
            }
            _ => continue,
        };
        return Err(format!(
            "the backup of range {} (keyspace {:?}) {problem}; request a new plan",
            range.range_id, range.keyspace
        ));
    }
    Ok(())
}
