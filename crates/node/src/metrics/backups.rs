//! The metrics of backup schedules.

use holdfast_wire::v1::BackupSchedule;

use super::collect::{Encoded, Page};

/// Writes the age of the last backup of each schedule, and whether the next one is late.
pub(super) fn encode(schedules: &[BackupSchedule], page: &mut Page<'_>) -> Encoded {
    let label = |schedule: &BackupSchedule| [("schedule", schedule.name.clone())];
    let succeeded = schedules.iter().filter(|schedule| schedule.last.is_some());
    let ages = succeeded.map(|schedule| (label(schedule), schedule.age_ms / 1_000));
    page.gauges("backup_age_seconds", "Age of the data in the last successful backup", ages)?;
    let late = schedules.iter().map(|schedule| (label(schedule), schedule.late.into()));
    page.gauges("backup_late", "1 if the next backup of the schedule is overdue", late)
}
