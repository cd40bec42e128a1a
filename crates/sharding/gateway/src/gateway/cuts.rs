//! The backup requests of the `Gateway`, the node's request router. Each method passes its request
//! to the admin service, and a change is also recorded in the audit log.
//!
//! For example, a process takes the recurring backups of the *schedule* `nightly`:
//! 1. `claim_schedule` gives it an expiring lock, which makes it the schedule's *runner*. Other
//!    processes (*standbys*) keep trying to get that lock.
//! 2. `cut` returns a consistent state to back up, such as revision 40 of range (shard) 1 and
//!    revision 75 of range 2. Each range stores its revision as a *mark*, and retains the history
//!    from there on. The mark is labeled with its owner, the *holder*.
//! 3. `release_marks` lets the ranges compact that history again.
//!
//! `auditor.prepare…` describes a request before it runs, and `with_audit` writes the record
//! afterwards. A request of `Class::Admin` is a change, whereas one of `Class::Check` is recorded
//! only if it is denied.

use holdfast_wire::v1;

use super::Gateway;
use crate::audit::{Class, Steps};
use crate::auditing::{WithAudit, plain_outcome};
use crate::types::{ApiFuture, CallContext};

impl Gateway {
    /// Returns a revision and time for each range of the keyspaces, all as of one instant.
    ///
    /// # Errors
    /// [`crate::api::ApiError::NoQuorum`] with the range that has no quorum.
    pub fn cut<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::CutRequest,
    ) -> ApiFuture<'a, v1::CutResponse> {
        let target = describe_marks(&request.keyspaces, &request.holder);
        let audit = self.shared.auditor.prepare_for_cluster(call, "cut", target);
        self.services.admin.cut(call, request).with_audit(audit, plain_outcome)
    }

    /// Releases the marks that cuts have kept for a holder.
    pub fn release_marks<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::ReleaseMarksRequest,
    ) -> ApiFuture<'a, v1::ReleaseMarksResponse> {
        let target = describe_marks(&request.keyspaces, &request.holder);
        let audit = self.shared.auditor.prepare_for_cluster(call, "release_marks", target);
        self.services.admin.release_marks(call, request).with_audit(audit, plain_outcome)
    }

    /// Acquires, renews or releases the right to run a backup schedule, and records a success.
    pub fn claim_schedule<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::ClaimScheduleRequest,
    ) -> ApiFuture<'a, v1::ClaimScheduleResponse> {
        // Runners and standbys repeat their claim every few seconds, which would flood the log.
        let class = if request.success.is_some() { Class::Admin } else { Class::Check };
        let steps = || Steps::Action(class, "claim_schedule", request.name.clone());
        let audit = self.shared.auditor.prepare_for_change(call, steps);
        self.services.admin.claim_schedule(call, request).with_audit(audit, plain_outcome)
    }

    /// Records the status of a backup schedule, such as a failure, or a request to its runner.
    pub fn update_schedule<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::UpdateScheduleRequest,
    ) -> ApiFuture<'a, v1::UpdateScheduleResponse> {
        let audit = self.shared.auditor.prepare_for_cluster(call, "update_schedule", &request.name);
        self.services.admin.update_schedule(call, request).with_audit(audit, plain_outcome)
    }

    /// Lists the backup schedules.
    pub fn list_schedules<'a>(
        &'a self,
        call: &'a CallContext,
    ) -> ApiFuture<'a, v1::ListSchedulesResponse> {
        Box::pin(self.services.admin.list_schedules(call))
    }

    /// Deletes a backup schedule, and releases its marks.
    ///
    /// # Errors
    /// [`crate::api::ApiError::FailedPrecondition`]: the schedule has a runner.
    pub fn forget_schedule<'a>(
        &'a self,
        call: &'a CallContext,
        request: v1::ForgetScheduleRequest,
    ) -> ApiFuture<'a, v1::ForgetScheduleResponse> {
        let audit = self.shared.auditor.prepare_for_cluster(call, "forget_schedule", &request.name);
        self.services.admin.forget_schedule(call, request).with_audit(audit, plain_outcome)
    }
}

/// Describes the target of a request about marks, for the audit log.
fn describe_marks(keyspaces: &[String], holder: &str) -> String {
    let keyspaces = if keyspaces.is_empty() { "*".to_owned() } else { keyspaces.join(",") };
    if holder.is_empty() { keyspaces } else { format!("{keyspaces} for {holder}") }
}
