//! Validates and authorizes the requests that coordinate backups, and passes them to the `cluster`
//! crate, which executes them.
//!
//! A *cut* is a revision for each range (shard), which together form a consistent state. A *mark*
//! makes a range retain the data of that revision for a backup, and is kept under the name of its
//! *holder*, a backup schedule. A *schedule* describes recurring backups, and the process that
//! takes them, its *runner*, *claims* it for a limited time.
//!
//! Each request passes up to three checks: the node accepts requests, the caller has the
//! permission, and all nodes have been upgraded to a version with backups (`require_backups`).

use holdfast_kv::command::MARK_KEEP_MS;
use holdfast_model::millis;
use holdfast_wire::v1;

use super::AdminService;
use super::validation::validate_user_keyspace;
use crate::auth::{Access, Identity, Keys, Verb};
use crate::limits::at_most;
use crate::types::{ApiError, CallContext};

/// Maximum number of keyspaces that a request can name.
const KEYSPACES_MAX: usize = 1_024;
/// Longest name of a schedule, bytes.
const NAME_BYTES_MAX: usize = 64;
/// Longest description of a runner, and longest name of a backup, bytes.
const TEXT_BYTES_MAX: usize = 255;
/// Longest text in a runner's status report (the location of its backups, its last failure, or
/// damage found in them), bytes.
const REPORT_BYTES_MAX: usize = 1_024;
/// Length of the ID of a runner, bytes.
const RUNNER_ID_BYTES: usize = 16;
/// Longest time for which a runner holds its claim: ten minutes.
const HOLD_MS_MAX: u64 = 10 * 60 * 1_000;
/// Maximum time by which the cut of a successful backup may be ahead of this node's clock: one
/// hour. A later one would hide overdue backups.
const CUT_AHEAD_MS_MAX: u64 = 3_600 * 1_000;

impl AdminService {
    /// Serves [`crate::api::Gateway::cut`].
    pub(crate) async fn cut(
        &self,
        call: &CallContext,
        request: v1::CutRequest,
    ) -> Result<v1::CutResponse, ApiError> {
        self.allow_backup_of(call, &request.keyspaces)?;
        if !request.holder.is_empty() {
            schedule_name(&request.holder)?;
        }
        at_most_ms("keep_ms", MARK_KEEP_MS, request.keep_ms)?;
        self.topology.require_backups("a consistent cut")?;
        self.cluster.cut(call, request).await
    }

    /// Serves [`crate::api::Gateway::release_marks`].
    pub(crate) async fn release_marks(
        &self,
        call: &CallContext,
        request: v1::ReleaseMarksRequest,
    ) -> Result<v1::ReleaseMarksResponse, ApiError> {
        self.allow_backup_of(call, &request.keyspaces)?;
        schedule_name(&request.holder)?;
        self.topology.require_backups("releasing marks")?;
        self.cluster.release_marks(call, request).await
    }

    /// Serves [`crate::api::Gateway::claim_schedule`].
    pub(crate) async fn claim_schedule(
        &self,
        call: &CallContext,
        request: v1::ClaimScheduleRequest,
    ) -> Result<v1::ClaimScheduleResponse, ApiError> {
        self.topology.local.check_serving()?;
        self.authorizer.authorize(&call.identity, Access::ScheduleBackups)?;
        let now_ms = millis(self.clock.wall());
        validate_claim(&request, now_ms)?;
        self.topology.require_backups("a backup schedule")?;
        self.cluster.claim_schedule(&self.as_schedule_owner(call), request).await
    }

    /// Serves [`crate::api::Gateway::update_schedule`].
    pub(crate) async fn update_schedule(
        &self,
        call: &CallContext,
        request: v1::UpdateScheduleRequest,
    ) -> Result<v1::UpdateScheduleResponse, ApiError> {
        self.topology.local.check_serving()?;
        self.authorizer.authorize(&call.identity, Access::ScheduleBackups)?;
        schedule_name(&request.name)?;
        let v1::UpdateScheduleRequest { store, failure, damage, .. } = &request;
        for (what, text) in [("store", store), ("failure", failure), ("damage", damage)] {
            check_single_line(what, REPORT_BYTES_MAX, text.as_deref().unwrap_or_default())?;
        }
        self.cluster.update_schedule(&self.as_schedule_owner(call), request).await
    }

    /// Returns `call` with the cluster's own identity if its user may back up all keyspaces, so
    /// that it can manage every schedule. Any other user is limited to its own schedules.
    fn as_schedule_owner(&self, call: &CallContext) -> CallContext {
        let all = Access::In { keyspace: "*", verb: Verb::Backup, keys: Keys::None };
        let identity = match self.authorizer.authorize(&call.identity, all) {
            Ok(_) => Identity::system(),
            Err(_) => call.identity.clone(),
        };
        CallContext { identity, ..call.clone() }
    }

    /// Serves [`crate::api::Gateway::list_schedules`].
    pub(crate) async fn list_schedules(
        &self,
        call: &CallContext,
    ) -> Result<v1::ListSchedulesResponse, ApiError> {
        self.topology.local.check_serving()?;
        self.authorizer.authorize(&call.identity, Access::Observe)?;
        self.cluster.list_schedules(call, v1::ListSchedulesRequest {}).await
    }

    /// Serves [`crate::api::Gateway::forget_schedule`].
    pub(crate) async fn forget_schedule(
        &self,
        call: &CallContext,
        request: v1::ForgetScheduleRequest,
    ) -> Result<v1::ForgetScheduleResponse, ApiError> {
        self.topology.local.check_serving()?;
        self.authorizer.require_cluster_admin(call)?;
        schedule_name(&request.name)?;
        self.topology.require_backups("a backup schedule")?;
        self.cluster.forget_schedule(call, request).await
    }

    /// Checks that the caller may back up each of `keyspaces`, or all if there are none.
    fn allow_backup_of(&self, call: &CallContext, keyspaces: &[String]) -> Result<(), ApiError> {
        self.topology.local.check_serving()?;
        let permit = |keyspace: &str| {
            let access = Access::In { keyspace, verb: Verb::Backup, keys: Keys::None };
            self.authorizer.authorize(&call.identity, access)
        };
        if keyspaces.is_empty() {
            return permit("*");
        }
        at_most("number of keyspaces", KEYSPACES_MAX, keyspaces.len())?;
        keyspaces
            .iter()
            .try_for_each(|name| validate_user_keyspace(name).and_then(|()| permit(name)))
    }
}

/// Validates a request to claim a schedule.
fn validate_claim(request: &v1::ClaimScheduleRequest, now_ms: u64) -> Result<(), ApiError> {
    schedule_name(&request.name)?;
    let id_bytes = request.runner_id.len();
    if id_bytes != RUNNER_ID_BYTES {
        let text = format!("runner_id must be {RUNNER_ID_BYTES} bytes long, got {id_bytes}");
        return Err(ApiError::Invalid(text));
    }
    check_single_line("runner description", TEXT_BYTES_MAX, &request.runner)?;
    at_most_ms("hold_ms", HOLD_MS_MAX, request.hold_ms)?;
    let Some(success) = &request.success else { return Ok(()) };
    check_single_line("backup name", TEXT_BYTES_MAX, &success.backup)?;
    if !(1..=now_ms.saturating_add(CUT_AHEAD_MS_MAX)).contains(&success.cut_wall_ms) {
        return Err(ApiError::Invalid(format!(
            "cut_wall_ms must be the time of a past cut, got {}; the time is now {now_ms}",
            success.cut_wall_ms
        )));
    }
    Ok(())
}

fn schedule_name(name: &str) -> Result<(), ApiError> {
    at_most("schedule name in bytes", NAME_BYTES_MAX, name.len())?;
    let is_allowed = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b"._-".contains(&b);
    if name.is_empty() || !name.bytes().all(is_allowed) {
        return Err(ApiError::Invalid(format!(
            "schedule name must be 1 to {NAME_BYTES_MAX} characters from a-z, 0-9, '.', '_' and \
             '-', got {name:?}"
        )));
    }
    Ok(())
}

/// Checks a text that other users will see in their terminals.
fn check_single_line(what: &str, bytes_max: usize, text: &str) -> Result<(), ApiError> {
    at_most(&format!("{what} in bytes"), bytes_max, text.len())?;
    if text.chars().any(char::is_control) {
        let text = format!("{what} must not contain control characters, got {text:?}");
        return Err(ApiError::Invalid(text));
    }
    Ok(())
}

fn at_most_ms(what: &str, limit: u64, given: u64) -> Result<(), ApiError> {
    if given <= limit {
        Ok(())
    } else {
        Err(ApiError::TooLarge { what: what.to_owned(), limit, given })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claim_is_refused_for_each_field_beyond_its_limit() {
        const NOW_MS: u64 = 1_000;
        let success = |backup: &str, cut_wall_ms| {
            Some(v1::BackupSuccess { backup: backup.into(), cut_wall_ms, ..<_>::default() })
        };
        let valid = || v1::ClaimScheduleRequest {
            name: "a".repeat(NAME_BYTES_MAX),
            runner_id: vec![7; RUNNER_ID_BYTES].into(),
            runner: "r".repeat(TEXT_BYTES_MAX),
            hold_ms: HOLD_MS_MAX,
            interval_ms: Some(u64::MAX),
            success: success("b", NOW_MS + CUT_AHEAD_MS_MAX),
        };
        validate_claim(&valid(), NOW_MS).unwrap();
        type Request = v1::ClaimScheduleRequest;
        for (request, complaint) in [
            (Request { name: String::new(), ..valid() }, "schedule name must be"),
            (Request { name: "a/b".into(), ..valid() }, "schedule name must be"),
            (Request { name: "a".repeat(65), ..valid() }, "65 exceeds the limit of 64"),
            (Request { runner_id: vec![7; 15].into(), ..valid() }, "got 15"),
            (Request { runner: "r".repeat(256), ..valid() }, "256 exceeds the limit of 255"),
            (Request { runner: "\u{1b}[2J".into(), ..valid() }, "control characters"),
            (Request { hold_ms: HOLD_MS_MAX + 1, ..valid() }, "hold_ms"),
            (Request { success: success("a\nb", 1), ..valid() }, "control characters"),
            (Request { success: success("b", 0), ..valid() }, "past cut"),
            (Request { success: success("b", u64::MAX), ..valid() }, "past cut"),
        ] {
            let error = validate_claim(&request, NOW_MS).unwrap_err().to_string();
            assert!(error.contains(complaint), "{error}");
        }
    }
}
