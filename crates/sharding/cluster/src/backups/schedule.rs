//! The record of a backup schedule: how requests change it, and when its next backup is due or
//! late.
//!
//! A *schedule* is a named series of backups. A separate process, its *runner*, writes them to a
//! *store* (a directory or bucket), and holds an expiring lock on the schedule, the *claim*. The
//! cluster keeps the record, so it can report a late backup even if the runner has died.
//!
//! The time of a backup is that of its *cut*, the consistent state that it copies. For example,
//! with an interval of 10 minutes and a last cut at 12:00, the next backup is due at 12:10, and
//! late after 12:20. A *mark* makes a range (shard) retain its history from a cut on, so that the
//! next backup can be incremental.
//!
//! The record's *condition* has the last failure, known damage, and the requests for an extra
//! backup, which are numbered. An operator's request raises `requested` to, say, 5. The runner
//! reports `accepted` = 5 when it sees that, and `served` or `failed` = 5 after the backup.

use std::time::Duration;

use holdfast_gateway::api::ApiError;
use holdfast_kv::command::{MARK_KEEP_MS, MARK_KEEP_MS_MAX};
use holdfast_model::millis;
use holdfast_wire::system::v1::{BackupRunnerRecord, BackupScheduleRecord};
use holdfast_wire::v1;

use crate::system_range::layout::Records;

/// A backup is late one interval after it was due, but within these bounds. The due time counts
/// from the cut of the last backup, so the grace period must cover the time that a backup takes.
const GRACE_MIN: Duration = Duration::from_secs(60);
const GRACE_MAX: Duration = Duration::from_secs(3_600);

/// Returns the record of a schedule that `user` may claim, or a new one. Only its owner may claim
/// it: otherwise a user with access to one keyspace could record a false success for the backups of
/// all. A `user` of `None` may claim any schedule.
pub(super) fn owned_record(
    name: &str,
    stored: Option<&BackupScheduleRecord>,
    user: Option<&str>,
) -> Result<BackupScheduleRecord, ApiError> {
    match stored {
        None => Ok(BackupScheduleRecord { owner: user.unwrap_or("").into(), ..<_>::default() }),
        Some(record) if user.is_none_or(|user| user == record.owner) => Ok(record.clone()),
        Some(_) => Err(ApiError::FailedPrecondition(format!(
            "backup schedule {name:?} belongs to another user; choose another name with --name"
        ))),
    }
}

/// Returns the record after a granted claim at wall time `now`.
pub(super) fn after_claim(
    old: &BackupScheduleRecord,
    request: &v1::ClaimScheduleRequest,
    now: Duration,
) -> BackupScheduleRecord {
    let mut new = old.clone();
    new.interval_ms = request.interval_ms.unwrap_or(old.interval_ms);
    // A runner that restarts without ever succeeding does not postpone its first backup.
    if old.interval_ms == 0 && new.interval_ms != 0 {
        new.expected_since_ms = millis(now);
    }
    if let Some(success) = &request.success {
        // A late retry must not replace a newer success. One in the future had a wrong clock.
        let is_newer = |last: &v1::BackupSuccess| {
            success.cut_wall_ms < last.cut_wall_ms && last.cut_wall_ms <= millis(now + GRACE_MIN)
        };
        if !old.last.as_ref().is_some_and(is_newer) {
            new.last = Some(success.clone());
        }
    }
    new
}

/// Returns the record with its condition updated, after a runner's status report or a request for
/// an extra backup.
pub(super) fn with_condition(
    old: &BackupScheduleRecord,
    request: v1::UpdateScheduleRequest,
) -> BackupScheduleRecord {
    let was = old.condition.clone().unwrap_or_default();
    let requested = was.requested + u64::from(request.request || request.request_full);
    // The number of the last accepted, served or failed request only rises, and never exceeds that
    // of the last request.
    let raised = |old: u64, new: u64| old.max(new.min(was.requested));
    // `accepted` is the last request that a runner has seen. `served` and `failed` are the last
    // ones after which a backup began and succeeded or failed. `begun_cut_wall_ms` is the time of
    // the latest backup that was begun, and `forgotten_cut_wall_ms` that of a backup of which the
    // cluster was found to have lost its record.
    let condition = v1::ScheduleCondition {
        store: request.store.unwrap_or(was.store),
        failure: request.failure.unwrap_or(was.failure),
        damage: request.damage.unwrap_or(was.damage),
        verified_cut_wall_ms: request.verified_cut_wall_ms.unwrap_or(was.verified_cut_wall_ms),
        requested,
        requested_full: if request.request_full { requested } else { was.requested_full },
        accepted: raised(was.accepted, request.accepted),
        served: raised(was.served, request.served),
        failed: raised(was.failed, request.failed),
        begun_cut_wall_ms: was.begun_cut_wall_ms.max(request.begun_cut_wall_ms),
        forgotten_cut_wall_ms: request.forgotten_cut_wall_ms.unwrap_or(was.forgotten_cut_wall_ms),
    };
    BackupScheduleRecord { condition: Some(condition), ..old.clone() }
}

/// Returns the time for which a schedule keeps its marks. A backup that is late must still find
/// them, also that of a daily job which has not declared its interval.
pub(crate) fn marks_kept_ms(record: &BackupScheduleRecord) -> u64 {
    (record.interval_ms.max(MARK_KEEP_MS) / 2).saturating_mul(3).min(MARK_KEEP_MS_MAX)
}

/// Describes all schedules at wall time `now`, by name.
pub(crate) fn describe_all(records: &Records, now: Duration) -> Vec<v1::BackupSchedule> {
    let runner = |name| records.backup_runners.get(name).map(|runner| &runner.value);
    let schedules = records.backups.iter();
    schedules.map(|(name, record)| describe(name, &record.value, runner(name), now)).collect()
}

/// Describes one schedule at wall time `now`.
pub(super) fn describe(
    name: &str,
    record: &BackupScheduleRecord,
    runner: Option<&BackupRunnerRecord>,
    now: Duration,
) -> v1::BackupSchedule {
    let now_ms = millis(now);
    let last_ms = record.last.as_ref().map(|last| last.cut_wall_ms);
    let due_wall_ms = match record.interval_ms {
        0 => 0,
        interval_ms => last_ms.unwrap_or(record.expected_since_ms).saturating_add(interval_ms),
    };
    let grace_ms = record.interval_ms.clamp(millis(GRACE_MIN), millis(GRACE_MAX));
    let runner = runner.map(|runner| match runner.description.as_str() {
        // An empty description would mean that there is no runner.
        "" => "an unnamed process",
        description => description,
    });
    let verified_ms = record.condition.as_ref().map_or(0, |found| found.verified_cut_wall_ms);
    v1::BackupSchedule {
        name: name.to_owned(),
        interval_ms: record.interval_ms,
        last: record.last.clone(),
        due_wall_ms,
        late: due_wall_ms != 0 && now_ms > due_wall_ms.saturating_add(grace_ms),
        runner: runner.unwrap_or_default().to_owned(),
        age_ms: last_ms.map_or(0, |last_ms| now_ms.saturating_sub(last_ms)),
        condition: record.condition.clone(),
        verified_age_ms: (verified_ms != 0).then(|| now_ms.saturating_sub(verified_ms)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE_MS: u64 = 60_000;

    fn minutes(minutes: u64) -> Duration {
        Duration::from_millis(minutes * MINUTE_MS)
    }

    fn claim(every: Option<u64>, cut_at: Option<u64>) -> v1::ClaimScheduleRequest {
        let success = |at| v1::BackupSuccess { cut_wall_ms: at * MINUTE_MS, ..<_>::default() };
        v1::ClaimScheduleRequest {
            interval_ms: every.map(|every| every * MINUTE_MS),
            success: cut_at.map(success),
            ..v1::ClaimScheduleRequest::default()
        }
    }

    /// Returns the first minute at which the schedule is late.
    fn late_from(record: &BackupScheduleRecord) -> Option<u64> {
        (0..10_000).find(|minute| describe("a", record, None, minutes(*minute)).late)
    }

    #[test]
    fn user_with_some_keyspaces_claims_only_its_own_schedules() {
        let of_shop = owned_record("a", None, Some("shop")).unwrap();
        let of_cluster = owned_record("a", None, None).unwrap();
        let may = |record, user| owned_record("a", Some(record), user).is_ok();
        assert!(may(&of_shop, Some("shop")) && may(&of_shop, None) && may(&of_cluster, None));
        assert!(!may(&of_shop, Some("blog")) && !may(&of_cluster, Some("shop")));
    }

    #[test]
    fn schedule_is_late_one_interval_after_its_due_time_but_at_most_an_hour() {
        let late = |every| {
            late_from(&after_claim(&<_>::default(), &claim(Some(every), Some(100)), minutes(101)))
        };
        assert_eq!([5, 1_440, 0].map(late), [Some(111), Some(1_601), None]);
    }

    #[test]
    fn schedule_that_never_succeeds_becomes_late_although_its_runner_restarts() {
        let first = after_claim(&<_>::default(), &claim(Some(5), None), minutes(100));
        assert_eq!(late_from(&first), Some(111));
        assert_eq!(after_claim(&first, &claim(Some(5), None), minutes(109)), first);
        assert_eq!(after_claim(&first, &claim(None, None), minutes(109)), first);
    }

    #[test]
    fn older_success_replaces_only_one_from_the_future() {
        let newer = after_claim(&<_>::default(), &claim(None, Some(100)), minutes(101));
        assert_eq!(after_claim(&newer, &claim(None, Some(90)), minutes(101)), newer);
        let corrected = after_claim(&newer, &claim(None, Some(50)), minutes(51));
        assert_eq!(describe("a", &corrected, None, minutes(52)).age_ms, 2 * MINUTE_MS);
    }
}
