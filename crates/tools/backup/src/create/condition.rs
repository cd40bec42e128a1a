//! Updates the *condition* of a backup schedule (a named series of backups): the cluster's record
//! of its last failure, of damaged and verified backups, and of on-demand backup requests. The
//! cluster cannot observe the store (the backup directory or bucket) itself, so the *runner*, the
//! process that creates the backups, reports to it.
//!
//! The records in the store are authoritative, and the cluster keeps a copy for its status and
//! metrics. A lost report is repeated with the next backup, so it never makes a backup fail.
//!
//! `Source` is the client of the cluster, and `Catalog` lists the backups in a store. A backup's
//! *scope* is the keyspaces and prefix that it covers, and its `verdict` lists the data that it
//! lacks. It is *recorded* once the cluster has confirmed it as the schedule's last success.

use holdfast_runtime::timeout;
use holdfast_wire::v1::{
    BackupSchedule, ClaimScheduleRequest, ScheduleCondition, UpdateScheduleRequest,
};

use super::claim::CLEANUP_LIMIT;
use super::destination::{Destination, address, was_last_written_to};
use super::{Created, Job, Source};
use crate::catalog::{Backup, Catalog};
use crate::format::{Scope, Summary, cluster_name};
use crate::{Error, Result};

/// Maximum size of a message that the cluster accepts.
const TEXT_BYTES_MAX: usize = 1024;

/// Reports the damage and the verifications in `catalog` for the schedules that write to its store.
/// A store at another address may be a copy, which says nothing about the original.
///
/// # Errors
/// A request to the cluster failed.
pub async fn report_store(source: &dyn Source, catalog: &Catalog) -> Result<()> {
    let mut reported = Ok(());
    for schedule in source.list_schedules().await?.schedules {
        let newest = backups_of(catalog, &schedule.name).next_back();
        let scope = newest.map_or_else(Scope::default, |one| one.summary.scope.clone());
        let address = address(&**catalog.archive().store(), &scope);
        // If the schedule has recorded no store address, a backup of it here counts as a match.
        if was_last_written_to(&schedule, &address).unwrap_or(newest.is_some()) {
            let updated = source.update_schedule(store_report(catalog, &schedule.name)).await;
            reported = reported.and(updated.map(drop));
        }
    }
    Ok(reported?)
}

/// Sets the backup interval of a cluster that was restored from `backup`, so that the cluster
/// reports late backups. It changes nothing in the cluster that the backup was taken of, or if a
/// schedule has an interval already.
///
/// # Errors
/// A request to the cluster failed. It is safe to retry.
pub async fn expect_backups(source: &dyn Source, backup: &Summary) -> Result<()> {
    if backup.interval_ms == 0
        || cluster_name(&source.current_map().await?.cluster_id) == backup.cluster
        || source.list_schedules().await?.schedules.iter().any(|one| one.interval_ms > 0)
    {
        return Ok(());
    }
    set_interval(source, &backup.schedule, backup.interval_ms).await
}

/// Sets the interval of a schedule without becoming its runner.
pub(super) async fn set_interval(source: &dyn Source, name: &str, interval_ms: u64) -> Result<()> {
    let request = ClaimScheduleRequest {
        name: name.to_owned(),
        runner_id: vec![0; 16].into(),
        interval_ms: Some(interval_ms),
        ..Default::default()
    };
    Ok(source.claim_schedule(request).await.map(drop)?)
}

impl Job {
    /// Reports the outcome of a backup that began when the schedule was `before`.
    pub(super) async fn report_outcome(
        &self,
        destination: &Destination,
        before: &BackupSchedule,
        outcome: &Result<Created>,
    ) {
        let previous = of(before);
        let mut request = UpdateScheduleRequest::default();
        let failure = match outcome {
            Err(Error::Interrupted | Error::Busy { .. }) => return,
            // A one-off command that has never succeeded must not leave an alert behind.
            Err(_) if before.last.is_none() && before.interval_ms == 0 => return,
            Err(error) => status_text(&error.to_string()),
            Ok(created) if created.is_recorded => match created.verdict.texts().as_slice() {
                [] => String::new(),
                gaps => status_text(&format!("the last backup is incomplete: {}", gaps.join("; "))),
            },
            Ok(created) => format!("backup {} may not have been recorded", created.summary.id),
        };
        // On-demand requests are numbered, and `requested` is the latest. The outcome applies to
        // all up to it: `served` is set to it after a success, and `failed` otherwise.
        if !outcome.as_ref().is_ok_and(|created| created.is_recorded) {
            request.failed = previous.requested;
        } else if previous.failure == failure
            && previous.served == previous.requested
            && previous.store == destination.address
        {
            return;
        } else {
            request.served = previous.requested;
            request.store = Some(destination.address.clone());
        }
        self.report(UpdateScheduleRequest { failure: Some(failure), ..request }).await;
    }

    /// Changes the condition of the schedule, if the cluster responds soon.
    pub(super) async fn report(&self, request: UpdateScheduleRequest) {
        let request = UpdateScheduleRequest { name: self.schedule.clone(), ..request };
        let _ = timeout(CLEANUP_LIMIT, self.source.update_schedule(request)).await;
    }
}

/// Returns the condition of a schedule.
pub(super) fn of(schedule: &BackupSchedule) -> ScheduleCondition {
    schedule.condition.clone().unwrap_or_default()
}

/// Builds the report of a schedule's damage and verifications from a catalog of all backups.
pub(super) fn store_report(catalog: &Catalog, schedule: &str) -> UpdateScheduleRequest {
    // Without its manifest, a backup may be of any schedule.
    let is_own =
        |id: &&String| !catalog.backup(id).is_ok_and(|one| one.summary.schedule != schedule);
    let found = catalog.damaged().iter().rfind(is_own).and_then(|id| catalog.damage(id));
    UpdateScheduleRequest {
        name: schedule.to_owned(),
        damage: Some(found.as_ref().map(ToString::to_string).unwrap_or_default()),
        verified_cut_wall_ms: Some(verified_ms(catalog, schedule)),
        ..Default::default()
    }
}

/// Returns the time of the newest backup of a schedule that was verified and has no known damage,
/// or 0.
pub(super) fn verified_ms(catalog: &Catalog, schedule: &str) -> u64 {
    let is_sound = |one: &&Backup| one.is_verified && catalog.damage(&one.summary.id).is_none();
    backups_of(catalog, schedule).rfind(is_sound).map_or(0, |one| one.summary.wall_ms())
}

/// Truncates `text` and replaces its control characters, so that the cluster accepts it.
pub(super) fn status_text(text: &str) -> String {
    let fitting = text.char_indices().take_while(|(at, one)| at + one.len_utf8() <= TEXT_BYTES_MAX);
    fitting.map(|(_, one)| if one.is_control() { ' ' } else { one }).collect()
}

fn backups_of<'a>(
    catalog: &'a Catalog,
    schedule: &'a str,
) -> impl DoubleEndedIterator<Item = &'a Backup> {
    catalog.backups().iter().filter(move |one| one.summary.schedule == schedule)
}
