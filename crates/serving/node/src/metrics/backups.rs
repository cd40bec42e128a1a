//! The Prometheus metrics of scheduled backups.
//!
//! A *schedule* is a series of periodic backups. Its [`ScheduleCondition`] has the reported
//! problems: why the last backup failed, and the known damage of stored ones.

use holdfast_wire::v1::{BackupSchedule, ScheduleCondition};

use super::collect::{EncodeResult, MetricsWriter};

/// Writes the ages of the backups of each schedule, and its problems.
pub(super) fn encode(schedules: &[BackupSchedule], page: &mut MetricsWriter<'_>) -> EncodeResult {
    let label = |schedule: &BackupSchedule| [("schedule", schedule.name.clone())];
    let succeeded = schedules.iter().filter(|schedule| schedule.last.is_some());
    let ages = succeeded.map(|schedule| (label(schedule), schedule.age_ms / 1_000));
    page.gauges("backup_age_seconds", "Age of the data in the last successful backup", ages)?;
    let ages = schedules.iter().filter_map(|one| Some((label(one), one.verified_age_ms? / 1_000)));
    let help = "Age of the data in the newest verified backup";
    page.gauges("backup_verified_age_seconds", help, ages)?;
    let flags = |predicate: fn(&ScheduleCondition) -> bool| {
        let flag = move |one: &BackupSchedule| one.condition.as_ref().is_some_and(predicate);
        schedules.iter().map(move |one| (label(one), u64::from(flag(one))))
    };
    let failing = flags(|condition| !condition.failure.is_empty());
    page.gauges("backup_failing", "1 if the last attempt to back up failed", failing)?;
    let damaged = flags(|condition| !condition.damage.is_empty());
    page.gauges("backup_damaged", "1 if a backup in the store is known to be damaged", damaged)?;
    let late = schedules.iter().map(|schedule| (label(schedule), schedule.late.into()));
    page.gauges("backup_late", "1 if the next backup of the schedule is overdue", late)
}
