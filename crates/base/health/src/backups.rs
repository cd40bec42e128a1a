//! Describes the state of a cluster's backup schedules, in sentences for its operators.
//!
//! A *schedule* is a series of periodic backups, and its *runner* is the process that takes them.
//! Its `condition` has the reported problems: why the last backup failed, and the known damage of
//! stored ones. [`Observations`] has the status of each node that responded.

use holdfast_wire::v1::BackupSchedule;

use crate::assessment::Observations;
use crate::words::duration;

/// Returns the schedules as reported by the node with the newest cluster metadata. A partitioned
/// node has not seen the latest backups, and would report them as late.
pub(crate) fn newest(observations: &Observations<'_>) -> Vec<BackupSchedule> {
    let statuses = observations.values().filter_map(|observation| observation.status);
    // A node that has just started can have a saved cluster map, but has not read the schedules
    // yet.
    let newest = statuses.max_by_key(|status| (status.map_revision, status.backups.len()));
    newest.map(|status| status.backups.clone()).unwrap_or_default()
}

/// Describes the state of a schedule in one sentence.
pub fn describe_backups(schedule: &BackupSchedule) -> String {
    let late = if schedule.late { " is late" } else { "" };
    let last = match &schedule.last {
        Some(_) => format!("the last backup is {} old", duration(schedule.age_ms)),
        None => "no backup has completed yet".to_owned(),
    };
    let expected = match schedule.interval_ms {
        0 => String::new(),
        interval_ms => format!(", and one is expected every {}", duration(interval_ms)),
    };
    let runner = match (schedule.runner.as_str(), schedule.late) {
        ("", true) => "; no process is running it: start `holdfast backup run`".to_owned(),
        ("", false) if schedule.interval_ms > 0 => "; no process is running it now".to_owned(),
        ("", false) => String::new(),
        (runner, true) => format!("; {runner} is still running it: check its progress"),
        (runner, false) => format!("; {runner} is running it"),
    };
    let verified = match (schedule.verified_age_ms, &schedule.condition) {
        (Some(age_ms), _) => format!("; the newest verified backup is {} old", duration(age_ms)),
        (None, Some(_)) => "; no verification is recorded".to_owned(),
        (None, None) => String::new(),
    };
    format!("backup schedule {:?}{late}: {last}{expected}{verified}{runner}", schedule.name)
}

/// Returns a sentence for each problem of a schedule.
pub(crate) fn warnings(schedule: &BackupSchedule) -> Vec<String> {
    let condition = schedule.condition.clone().unwrap_or_default();
    let reports = [("is failing", condition.failure), ("has damaged backups", condition.damage)];
    let reports = reports.into_iter().filter(|(_, text)| !text.is_empty());
    let name = &schedule.name;
    let reports = reports.map(|(state, text)| format!("backup schedule {name:?} {state}: {text}"));
    schedule.late.then(|| describe_backups(schedule)).into_iter().chain(reports).collect()
}
