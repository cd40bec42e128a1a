//! Chooses the unused backup schedules that are deleted ("forgotten") when another one is created.
//!
//! A *schedule* is the cluster's record of a series of backups. A cron job that backs up into a new
//! directory every day creates one schedule per day, and would reach the limit of 32 in about a
//! month without this cleanup.
//!
//! Only an *idle* schedule is deleted: one for which no backup process (*runner*) is active. These
//! also count:
//! * `interval_ms` is the time after which its next backup is expected; 0 if none is.
//! * Its *marks* keep the shards from compacting the history that its next incremental backup
//!   needs. They expire `marks_kept_ms` after its last backup.
//! * `owner` is the user who created it, or empty if that user may back up all keyspaces. Only such
//!   a user can displace the schedules of others.
//!
//! `Records` is a copy of the cluster's metadata, which includes the schedules.

use holdfast_gateway::api::ApiError;
use holdfast_wire::system::v1::BackupScheduleRecord;

use super::schedule::marks_kept_ms;
use crate::system_range::layout::Records;

/// Maximum number of schedules of a cluster.
const SCHEDULES_MAX: usize = 32;
/// Maximum number of schedules that one transaction forgets.
const DELETED_MAX: usize = 8;

/// Returns the schedules to delete when `new` is created: the idle ones that expect no backup and
/// whose marks have expired. If the cluster would still be at its limit, returns one idle schedule
/// instead. It prefers one that expects no backup, then an undamaged one, then the least recently
/// used.
///
/// # Errors
/// The limit is reached, and no schedule can be displaced.
pub(super) fn to_delete<'a>(
    records: &'a Records,
    name: &str,
    new: &BackupScheduleRecord,
    now_ms: u64,
) -> Result<Vec<&'a str>, ApiError> {
    let all = records.backups.iter().map(|(other, record)| (other.as_str(), &record.value));
    let others = all.filter(|(other, _)| *other != name);
    let idle = others.clone().filter(|(other, _)| !records.backup_runners.contains_key(*other));
    let expired = idle.clone().filter(|(_, old)| {
        old.interval_ms == 0
            && !is_damaged(old)
            && now_ms.saturating_sub(used_ms(old)) > marks_kept_ms(old)
    });
    let expired: Vec<&str> = expired.map(|(other, _)| other).take(DELETED_MAX).collect();
    if others.count() - expired.len() < SCHEDULES_MAX {
        return Ok(expired);
    }
    // A schedule with a different interval belongs to another job. It is kept, so that its missing
    // backup is still reported as late.
    let displaced = idle
        .filter(|(_, old)| new.owner.is_empty() || old.owner == new.owner)
        .filter(|(_, old)| old.interval_ms == 0 || old.interval_ms == new.interval_ms)
        .min_by_key(|(_, old)| (old.interval_ms != 0, is_damaged(old), used_ms(old)));
    displaced.map(|(other, _)| vec![other]).ok_or_else(|| {
        ApiError::FailedPrecondition(format!(
            "cannot create backup schedule {name:?}: the cluster has reached the limit of \
             {SCHEDULES_MAX} schedules; use an existing name, or forget a schedule"
        ))
    })
}

/// Returns the wall time of the last backup, or without one, the time since which one is expected.
fn used_ms(record: &BackupScheduleRecord) -> u64 {
    record.last.as_ref().map_or(record.expected_since_ms, |last| last.cut_wall_ms)
}

/// Whether the schedule's backups were reported as damaged.
fn is_damaged(record: &BackupScheduleRecord) -> bool {
    record.condition.as_ref().is_some_and(|condition| !condition.damage.is_empty())
}
