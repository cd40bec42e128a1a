//! The methods of [`Gateway`] for sessions (which deduplicate retried writes), leases and locks.
//!
//! The `Gateway` is the node's request router. Most methods describe the request for the audit log
//! (`prepare…`), pass it to [`crate::coordination`], and write the audit records when it completes
//! (`with_audit`). `Steps::Action` describes a request whose target is not a key, and its `Class`
//! (read, write, …) decides at which audit level it is recorded.
//!
//! A session belongs to one range (shard). Its `watermark` is the lowest sequence number that the
//! client may still retry.

use bytes::Bytes;
use futures_util::future::join_all;
use holdfast_access::Interval;
use holdfast_kv as kv;
use holdfast_kv::command::{SessionClose, SessionKeepAlive, SessionOpen};
use holdfast_model::LeaseId;
use holdfast_model::limits::NAME_BYTES_MAX;
use holdfast_runtime::Deadline;

use super::Gateway;
use crate::audit::{Class, RequestOutcome, Steps};
use crate::auditing::{AuditContext, WithAudit, outcome_at_revision, outcome_if_changed};
use crate::timing::Outcome;
use crate::topology::Locator;
use crate::types::{
    self, ApiError, ApiFuture, ApiResponse, CallContext, LeaseGrant, LeaseRemaining, LeaseState,
    ListedLease, ListedLocks, LockAcquire, LockAcquired, LockKeepAlive, LockList, LockName,
    LockRelease, ReadOptions, SessionByKey, SessionInRange, SessionTag,
};

/// Maximum number of concurrent single renewals after a batch of renewals was denied to its caller.
/// Any caller can cause that, so they must take little memory.
const REFUSED_RENEWALS_AT_ONCE: usize = 4;

impl types::Session for Gateway {
    fn open<'a>(
        &'a self,
        call: &'a CallContext,
        session: SessionInRange,
    ) -> ApiFuture<'a, ApiResponse<u64>> {
        let audit = self.prepare_session_audit(call, "open_session", &session);
        let client = session.client.to_bytes().to_vec().into();
        self.services
            .coordination
            .session(call, session, SessionOpen::new(client).into())
            .with_audit(audit, outcome_at_revision)
    }

    /// Like `open`, but finds the range from the *position* (hash) of a key or a lease.
    fn open_for<'a>(
        &'a self,
        call: &'a CallContext,
        session: SessionByKey,
    ) -> ApiFuture<'a, ApiResponse<u64>> {
        let keyspace = session.keyspace.as_str();
        let audit = self.shared.auditor.prepare(call, keyspace, || {
            let locator = Locator::Position { keyspace, position: session.subject.position() };
            let target = self.shared.topology.resolve(locator);
            let target = target.map(|target| format!("range {}", target.range.0));
            Steps::Action(Class::Read, "open_session", target.unwrap_or_default())
        });
        self.services.coordination.session_for(call, session).with_audit(audit, outcome_at_revision)
    }

    fn keep_alive<'a>(
        &'a self,
        call: &'a CallContext,
        session: SessionInRange,
    ) -> ApiFuture<'a, ApiResponse<u64>> {
        let audit = self.prepare_session_audit(call, "keep_session", &session);
        let client = session.client.to_bytes().to_vec().into();
        let operation = SessionKeepAlive { client, watermark: session.watermark };
        self.services
            .coordination
            .session(call, session, operation.into())
            .with_audit(audit, outcome_at_revision)
    }

    fn close<'a>(
        &'a self,
        call: &'a CallContext,
        session: SessionInRange,
    ) -> ApiFuture<'a, ApiResponse<u64>> {
        let audit = self.prepare_session_audit(call, "close_session", &session);
        let client = session.client.to_bytes().to_vec().into();
        self.services
            .coordination
            .session(call, session, SessionClose { client }.into())
            .with_audit(audit, outcome_at_revision)
    }
}

impl types::Lease for Gateway {
    fn grant<'a>(
        &'a self,
        call: &'a CallContext,
        request: LeaseGrant,
    ) -> ApiFuture<'a, ApiResponse<kv::LeaseOutcome>> {
        let class = Class::Write;
        let id = request.id;
        let audit = self.prepare_lease_audit(call, (class, "grant_lease"), &request.keyspace, id);
        self.services.coordination.lease_grant(call, request).with_audit(audit, outcome_at_revision)
    }

    fn renew<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
        id: LeaseId,
    ) -> ApiFuture<'a, ApiResponse<LeaseRemaining>> {
        let audit = self.prepare_lease_audit(call, (Class::Read, "renew_lease"), keyspace, id);
        let renewed = async move {
            let ApiResponse { header, mut value } =
                self.services.coordination.lease_renew(call, keyspace, &[id]).await?;
            Ok(ApiResponse { header, value: value.remove(0) })
        };
        renewed.with_audit(audit, outcome_at_revision)
    }

    fn revoke<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
        id: LeaseId,
        session: Option<SessionTag>,
    ) -> ApiFuture<'a, ApiResponse<kv::LeaseOutcome>> {
        let audit = self.prepare_lease_audit(call, (Class::Write, "revoke_lease"), keyspace, id);
        self.services
            .coordination
            .lease_revoke(call, keyspace, id, session)
            .with_audit(audit, outcome_at_revision)
    }

    /// Returns the state of a lease, with its attached keys if `keys` is set.
    fn get_lease<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
        id: LeaseId,
        keys: bool,
    ) -> ApiFuture<'a, ApiResponse<Option<LeaseState>>> {
        let audit = self.prepare_lease_audit(call, (Class::Read, "get_lease"), keyspace, id);
        self.services
            .coordination
            .lease_get(call, keyspace, id, keys)
            .with_audit(audit, outcome_at_revision)
    }

    fn leases<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
        after: LeaseId,
        limit: usize,
    ) -> ApiFuture<'a, ApiResponse<Vec<ListedLease>>> {
        let audit =
            self.prepare_lease_audit(call, (Class::Read, "list_leases"), keyspace, LeaseId(0));
        self.services
            .coordination
            .lease_list(call, keyspace, after, limit)
            .with_audit(audit, outcome_at_revision)
    }

    /// Lists leases with their remaining time, and returns whether there may be more.
    fn remaining<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
        after: LeaseId,
        limit: usize,
    ) -> ApiFuture<'a, ApiResponse<(Vec<LeaseRemaining>, bool)>> {
        let audit =
            self.prepare_lease_audit(call, (Class::Read, "list_leases"), keyspace, LeaseId(0));
        self.services
            .coordination
            .lease_list_of_all(call, keyspace, after, limit)
            .with_audit(audit, outcome_at_revision)
    }
}

impl types::Lock for Gateway {
    fn acquire<'a>(
        &'a self,
        call: &'a CallContext,
        request: LockAcquire,
    ) -> ApiFuture<'a, ApiResponse<LockAcquired>> {
        let audit = self.prepare_lock_audit(call, (Class::Write, "acquire_lock"), &request.lock);
        self.services.coordination.lock_acquire(call, request).with_audit(audit, acquire_outcome)
    }

    fn keep_alive<'a>(
        &'a self,
        call: &'a CallContext,
        request: LockKeepAlive,
    ) -> ApiFuture<'a, ApiResponse<u64>> {
        let audit = self.prepare_lock_audit(call, (Class::Read, "keep_lock"), &request.lock);
        self.services
            .coordination
            .lock_keep_alive(call, request)
            .with_audit(audit, outcome_at_revision)
    }

    fn release<'a>(
        &'a self,
        call: &'a CallContext,
        request: LockRelease,
    ) -> ApiFuture<'a, ApiResponse<bool>> {
        let audit = self.prepare_lock_audit(call, (Class::Write, "release_lock"), &request.lock);
        self.services.coordination.lock_release(call, request).with_audit(audit, release_outcome)
    }

    fn inspect<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
        name: Bytes,
        read: ReadOptions,
    ) -> ApiFuture<'a, ApiResponse<kv::LockState>> {
        let steps = || Steps::Keys(Class::Read, "get_lock", vec![name.clone()]);
        let audit = self.shared.auditor.prepare(call, keyspace, steps);
        self.services
            .coordination
            .lock_inspect(call, keyspace, name, read)
            .with_audit(audit, outcome_at_revision)
    }

    fn list<'a>(
        &'a self,
        call: &'a CallContext,
        request: LockList,
    ) -> ApiFuture<'a, ApiResponse<ListedLocks>> {
        let audit = self.shared.auditor.prepare(call, &request.keyspace, || {
            let Interval { start, end } = Interval::prefix(&request.prefix);
            Steps::Interval(Class::Read, "list_locks", start, end)
        });
        self.services.coordination.lock_list(call, request).with_audit(audit, outcome_at_revision)
    }
}

impl Gateway {
    /// Whether two leases may be in one batch of [`Self::renew_batch`]: they are in the same range,
    /// and the audit log needs no record of each renewal.
    pub fn renews_together(&self, call: &CallContext, keyspace: &str, ids: [LeaseId; 2]) -> bool {
        // A stream holds many batches, which must not take much memory.
        if keyspace.len() > NAME_BYTES_MAX || ids.contains(&LeaseId(0)) {
            return false;
        }
        let steps = || Steps::Action(Class::Read, "renew_lease", String::new());
        let audited = self.shared.auditor.audited(call, Some(keyspace), steps);
        let [first, second] =
            ids.map(|id| self.services.coordination.lease_range(call, keyspace, id));
        first == second && !audited.is_some_and(|audited| audited.is_recorded())
    }

    /// Returns the result of [`types::Lease::renew`] for each of `ids`, usually at the cost of one.
    /// They must [renew together](Self::renews_together).
    pub async fn renew_batch(
        &self,
        call: &CallContext,
        keyspace: &str,
        ids: &[LeaseId],
    ) -> Vec<Result<ApiResponse<LeaseRemaining>, ApiError>> {
        let outcome = |results: &Vec<Result<_, ApiError>>| {
            let failed = results.iter().find(|result| result.is_err());
            failed.map_or(Outcome::Grpc(tonic::Code::Ok), Outcome::of)
        };
        let renewals = self.renew_each(call, keyspace, ids);
        self.shared.timer.step(("renewal of leases", None), renewals, outcome).await
    }

    async fn renew_each(
        &self,
        call: &CallContext,
        keyspace: &str,
        ids: &[LeaseId],
    ) -> Vec<Result<ApiResponse<LeaseRemaining>, ApiError>> {
        let mut at_once = REFUSED_RENEWALS_AT_ONCE;
        if ids.len() > 1 {
            let audit =
                self.prepare_lease_audit(call, (Class::Read, "renew_lease"), keyspace, LeaseId(0));
            match self
                .services
                .coordination
                .lease_renew(call, keyspace, ids)
                .with_audit(audit, outcome_at_revision)
                .await
            {
                Ok(ApiResponse { header, value }) => {
                    return value
                        .into_iter()
                        .map(|value| Ok(ApiResponse { header, value }))
                        .collect();
                }
                // No lease may expire while it waits for a half that has no leader yet.
                Err(error) if error.is_split() => at_once = ids.len(),
                // This may concern only some of the leases.
                Err(error) if error.is_auth_failure() => {}
                Err(error) => return vec![Err(error); ids.len()],
            }
        }
        let mut results = Vec::with_capacity(ids.len());
        let time = call.deadline.remaining();
        for ids in ids.chunks(at_once) {
            let call = CallContext { deadline: Deadline::after(time), ..call.clone() };
            let renewals: Vec<_> =
                ids.iter().map(|id| types::Lease::renew(self, &call, keyspace, *id)).collect();
            results.extend(join_all(renewals).await);
        }
        results
    }

    /// Returns the owner to use in requests for a secret that no caller may see in a lock's state.
    pub fn hidden_owner(&self, secret: Bytes) -> Bytes {
        self.services.coordination.hidden_owner(secret)
    }

    fn prepare_session_audit<'a>(
        &'a self,
        call: &'a CallContext,
        method: &'static str,
        session: &SessionInRange,
    ) -> AuditContext<'a> {
        let range = session.range.0;
        let steps = || Steps::Action(Class::Read, method, format!("range {range}"));
        self.shared.auditor.prepare(call, &session.keyspace, steps)
    }

    fn prepare_lease_audit<'a>(
        &'a self,
        call: &'a CallContext,
        (class, method): (Class, &'static str),
        keyspace: &str,
        id: LeaseId,
    ) -> AuditContext<'a> {
        // Id 0 stands for no lease, or for one whose id is still to be chosen.
        let target = || if id.0 == 0 { String::new() } else { format!("lease {id}") };
        let steps = || Steps::Action(class, method, target());
        self.shared.auditor.prepare(call, keyspace, steps)
    }

    fn prepare_lock_audit<'a>(
        &'a self,
        call: &'a CallContext,
        (class, method): (Class, &'static str),
        lock: &LockName,
    ) -> AuditContext<'a> {
        let steps = || Steps::Keys(class, method, vec![lock.name.clone()]);
        self.shared.auditor.prepare(call, &lock.keyspace, steps)
    }
}

/// The audited outcome of an attempt to take a lock.
fn acquire_outcome(response: &ApiResponse<LockAcquired>) -> RequestOutcome<'_> {
    outcome_if_changed(response, response.value.token != 0)
}

/// The audited outcome of a release.
fn release_outcome(response: &ApiResponse<bool>) -> RequestOutcome<'_> {
    outcome_if_changed(response, response.value)
}
