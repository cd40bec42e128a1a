//! Writes the audit records of requests, on the node that received them.
//!
//! A record needs both the request and its result, but running a request consumes it. So it is
//! described first, and recorded later. For example, to drop the keyspace `shop`:
//! 1. The handler calls `prepare_for_keyspace`, which returns an `AuditContext` with the
//!    description: an administrative request, its method, and `shop`.
//! 2. It passes that context to `with_audit`, which wraps the request's future.
//! 3. The records are written when the future completes, or when the caller disconnects. Those of a
//!    stream are written with its first item.
//!
//! A rejected caller gets its error only after its records are written. The error may be delayed
//! further, so that its timing does not reveal which users exist; see
//! [`Authorizer::delay_rejection`]. The cluster's own requests (`is_system`) are never recorded.
//!
//! Types from other modules:
//! * `Steps` describes a request: its class (such as read, write or admin), its method, and its
//!   keys. `Steps::Action` has a text in place of keys.
//! * `Audit` is the log with its settings. An `AuditedRequest` is a described request that these
//!   settings may record.

use std::fmt::Display;
use std::sync::Arc;

use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, stream};
use holdfast_env::Clock;
use holdfast_kv as kv;
use holdfast_runtime::request::RequestId;
use holdfast_runtime::{Deadline, box_in_place};

use crate::audit::{
    Audit, AuditedCaller, AuditedRequest, Class, CommonFields, Records, RequestOutcome, Steps,
};
use crate::parts::GatewayParts;
use crate::permissions::Authorizer;
use crate::topology::Topology;
use crate::types::{ApiError, ApiFuture, ApiResponse, CallContext, ItemFound, ItemWritten};

/// Writes the records of requests to the audit log.
pub(crate) struct Auditor {
    /// `None` if no request is to be recorded.
    audit: Option<Arc<Audit>>,
    authorizer: Arc<Authorizer>,
    topology: Arc<Topology>,
    clock: Arc<dyn Clock>,
}

/// The state for auditing a request that is about to run, and for delaying its rejection.
pub(crate) struct AuditContext<'a> {
    authorizer: &'a Authorizer,
    /// An authentication or authorization error is held back until this time, if there is one.
    reject_not_before: Option<Deadline>,
    /// `None` if the request can have no record.
    pending: Option<PendingRecords<'a>>,
}

/// A request that may have to be recorded.
struct PendingRecords<'a> {
    auditor: &'a Auditor,
    audit: &'a Audit,
    call: &'a CallContext,
    audited: AuditedRequest,
    request: RequestId,
    /// The caller, if it was identified before the request, which may change the users.
    who: Option<AuditedCaller>,
    /// Bytes that are reserved in the audit log for the records.
    reserved_bytes: usize,
    /// Whether the request has started and not completed. If so, dropping this writes its records.
    is_running: bool,
}

impl Auditor {
    pub(crate) fn new(
        parts: &GatewayParts,
        topology: Arc<Topology>,
        authorizer: Arc<Authorizer>,
    ) -> Self {
        Self { audit: parts.audit.clone(), authorizer, topology, clock: parts.clock.clone() }
    }

    /// Describes a request to a keyspace, or to the cluster as a whole. Returns `None` if it can
    /// have no record. With auditing disabled, this only checks an `Option`.
    #[inline]
    pub(crate) fn audited(
        &self,
        call: &CallContext,
        keyspace: Option<&str>,
        describe: impl FnOnce() -> Steps,
    ) -> Option<AuditedRequest> {
        let audit = self.audit.as_ref()?;
        if call.identity.is_system() { None } else { audit.audited(keyspace, describe) }
    }

    /// Prepares the records of a request to a keyspace, for [`WithAudit::with_audit`].
    #[inline]
    pub(crate) fn prepare<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &str,
        describe: impl FnOnce() -> Steps,
    ) -> AuditContext<'a> {
        self.new_context(call, self.audited(call, Some(keyspace), describe))
    }

    /// Does the same for a change of a whole keyspace.
    pub(crate) fn prepare_for_keyspace<'a>(
        &'a self,
        call: &'a CallContext,
        method: &'static str,
        keyspace: &str,
    ) -> AuditContext<'a> {
        self.prepare(call, keyspace, || Steps::Action(Class::Admin, method, String::new()))
    }

    /// Does the same for the replacement of the keyspace `name` by the keyspace `with`.
    pub(crate) fn prepare_for_replacement<'a>(
        &'a self,
        call: &'a CallContext,
        method: &'static str,
        name: &str,
        with: &str,
    ) -> AuditContext<'a> {
        self.prepare(call, name, || Steps::Action(Class::Admin, method, format!("with {with}")))
    }

    /// Does the same for a change of the cluster, or of the part of it that `target` names.
    pub(crate) fn prepare_for_cluster<'a>(
        &'a self,
        call: &'a CallContext,
        method: &'static str,
        target: impl Display,
    ) -> AuditContext<'a> {
        self.prepare_for_change(call, || Steps::Action(Class::Admin, method, target.to_string()))
    }

    /// Does the same for a change of the cluster with these steps.
    pub(crate) fn prepare_for_change<'a>(
        &'a self,
        call: &'a CallContext,
        describe: impl FnOnce() -> Steps,
    ) -> AuditContext<'a> {
        self.new_context(call, self.audited(call, None, describe))
    }

    /// Returns the context of a request that starts now.
    #[inline]
    fn new_context<'a>(
        &'a self,
        call: &'a CallContext,
        audited: Option<AuditedRequest>,
    ) -> AuditContext<'a> {
        let reject_not_before = self.authorizer.reject_not_before(&call.identity);
        let pending = audited.and_then(|audited| self.pending(call, audited));
        AuditContext { authorizer: &self.authorizer, reject_not_before, pending }
    }

    /// Returns the records to write once the request completes; `None` if auditing is disabled.
    fn pending<'a>(
        &'a self,
        call: &'a CallContext,
        audited: AuditedRequest,
    ) -> Option<PendingRecords<'a>> {
        Some(PendingRecords {
            auditor: self,
            audit: self.audit.as_deref()?,
            call,
            audited,
            request: RequestId::current_or_new(),
            who: None,
            reserved_bytes: 0,
            is_running: false,
        })
    }

    /// Writes the records of `audited` for a request that completed immediately.
    pub(crate) fn record<T>(
        &self,
        call: &CallContext,
        audited: Option<AuditedRequest>,
        result: &Result<T, ApiError>,
    ) {
        if let Some(mut pending) = audited.and_then(|audited| self.pending(call, audited)) {
            pending.end(&result.as_ref().map_or_else(RequestOutcome::Failed, plain_outcome));
        }
    }

    /// Adds the records of `audited` to a stream, and delays the error of a rejected caller.
    pub(crate) fn audit_stream<T: Send + 'static>(
        self: &Arc<Self>,
        call: &CallContext,
        audited: Option<AuditedRequest>,
        items: BoxStream<'static, Result<T, ApiError>>,
    ) -> BoxStream<'static, Result<T, ApiError>> {
        // If every caller may do everything, a refusal has nothing to hide.
        if audited.is_none() && self.authorizer.allows_everyone() {
            return items;
        }
        let reject_not_before = self.authorizer.reject_not_before(&call.identity);
        let auditor = self.clone();
        let call = call.clone();
        let begun = async move {
            let (mut items, mut pending) =
                (items, audited.and_then(|audited| auditor.pending(&call, audited)));
            if let Some(pending) = &mut pending
                && let Err(error) = pending.begin()
            {
                return stream::iter([Err::<T, _>(error)]).boxed();
            }
            let first = items.next().await;
            if let Some(mut pending) = pending {
                pending.end(&match &first {
                    Some(Err(error)) => RequestOutcome::Failed(error),
                    _ => plain_outcome(&()),
                });
            }
            let first = match first {
                Some(Err(error)) => {
                    Some(Err(auditor.authorizer.delay_rejection(error, reject_not_before).await))
                }
                first => first,
            };
            stream::iter(first).chain(items).boxed()
        };
        // In a box, whose memory is free once the stream has begun.
        begun.boxed().flatten_stream().boxed()
    }

    /// Returns the verdict on a read that only administrators may make, after recording a
    /// refusal.
    pub(crate) fn record_if_denied(
        &self,
        call: &CallContext,
        method: &'static str,
        allowed: Result<(), ApiError>,
    ) -> Result<(), ApiError> {
        let steps = || Steps::Action(Class::Check, method, String::new());
        self.record(call, self.audited(call, None, steps), &allowed);
        allowed
    }
}

impl PendingRecords<'_> {
    /// Prepares the log for the records, if the request is recorded whatever its outcome is.
    ///
    /// # Errors
    /// [`ApiError::Overloaded`]: the log is full, and the settings do not allow the request without
    /// its records.
    fn begin(&mut self) -> Result<(), ApiError> {
        if self.audited.is_recorded() {
            self.reserved_bytes = self.audit.reserve(&self.audited)?;
            self.who = Some(self.caller());
        }
        self.is_running = true;
        Ok(())
    }

    /// Records the request, if the settings require that.
    fn end(&mut self, ended: &RequestOutcome<'_>) {
        self.is_running = false;
        if let (RequestOutcome::LoggedIn, Steps::Action(_, _, name)) = (ended, &self.audited.steps)
        {
            self.who =
                Some(AuditedCaller { name: name.clone(), proven: "password", ..self.caller() });
        }
        let (this, mut records) = (&*self, None::<Records>);
        // Reads come last: a request with too many steps could hide its changes behind them.
        for is_read in [false, true] {
            this.audited.steps.each(ended, &mut |step, verdict| {
                let is_recorded = verdict.is_refused || this.audited.level.records(step.class);
                if is_recorded && is_read == (step.class == Class::Read) {
                    records.get_or_insert_with(|| this.records()).add(step, verdict);
                }
            });
        }
        self.audit.push(records, std::mem::take(&mut self.reserved_bytes));
    }

    fn caller(&self) -> AuditedCaller {
        self.auditor.authorizer.who(&self.call.identity, self.audited.keyspace.as_deref())
    }

    fn records(&self) -> Records {
        let identified;
        let who = match &self.who {
            Some(who) => who,
            None => {
                identified = self.caller();
                &identified
            }
        };
        self.audit.records(&CommonFields {
            wall: self.auditor.clock.wall(),
            request: self.request,
            node: self.auditor.topology.local.node(),
            address: self.call.identity.address(),
            who,
            keyspace: self.audited.keyspace.as_deref(),
        })
    }
}

impl Drop for PendingRecords<'_> {
    fn drop(&mut self) {
        if self.is_running {
            self.end(&RequestOutcome::Unknown);
        }
    }
}

/// The future of a request that may have to be recorded.
pub(crate) trait WithAudit<'a, T> {
    /// Boxes the request, with its records if it can have any. `outcome_of` derives the outcome
    /// from the response. A rejected caller is delayed afterwards.
    fn with_audit(
        self,
        context: AuditContext<'a>,
        outcome_of: fn(&T) -> RequestOutcome<'_>,
    ) -> ApiFuture<'a, T>;
}

impl<'a, T, F> WithAudit<'a, T> for F
where
    T: Send + 'a,
    F: Future<Output = Result<T, ApiError>> + Send + 'a,
{
    #[inline]
    fn with_audit(
        self,
        context: AuditContext<'a>,
        outcome_of: fn(&T) -> RequestOutcome<'_>,
    ) -> ApiFuture<'a, T> {
        context.run(outcome_of, || self)
    }
}

impl<'a> AuditContext<'a> {
    /// Like [`WithAudit::with_audit`], for the future that `create` returns. It is not copied.
    #[inline]
    pub(crate) fn run<T: Send + 'a, F: Future<Output = Result<T, ApiError>> + Send + 'a>(
        self,
        outcome_of: fn(&T) -> RequestOutcome<'_>,
        create: impl FnOnce() -> F,
    ) -> ApiFuture<'a, T> {
        let Self { authorizer, reject_not_before, pending } = self;
        match pending {
            None => authorizer.with_rejection_delay(create, reject_not_before),
            // Boxed separately, or the enclosing future would store it twice.
            Some(pending) => pending.wrap(box_in_place(create), reject_not_before, outcome_of),
        }
    }
}

impl<'a> PendingRecords<'a> {
    /// Adds the records to `call`. This is generic only over the response type, so that it is not
    /// compiled for each method.
    fn wrap<T: Send + 'a>(
        mut self,
        call: ApiFuture<'a, T>,
        reject_not_before: Option<Deadline>,
        outcome_of: fn(&T) -> RequestOutcome<'_>,
    ) -> ApiFuture<'a, T> {
        let auditor = self.auditor;
        let with_audit = async move {
            self.begin()?;
            let result = call.await;
            self.end(&result.as_ref().map_or_else(RequestOutcome::Failed, outcome_of));
            result
        };
        auditor.authorizer.with_rejection_delay(|| with_audit, reject_not_before)
    }
}

/// The outcome of a successful request without a revision.
pub(crate) fn plain_outcome<T>(_: &T) -> RequestOutcome<'_> {
    RequestOutcome::Done { revision: 0, has_changed: true }
}

/// The outcome of a login.
pub(crate) fn login_outcome<T>(_: &T) -> RequestOutcome<'_> {
    RequestOutcome::LoggedIn
}

/// The outcome of a successful request, at the revision of its response.
pub(crate) fn outcome_at_revision<T>(response: &ApiResponse<T>) -> RequestOutcome<'_> {
    outcome_if_changed(response, true)
}

/// The outcome of a request that may have changed nothing.
pub(crate) fn outcome_if_changed<T>(
    response: &ApiResponse<T>,
    has_changed: bool,
) -> RequestOutcome<'_> {
    RequestOutcome::Done { revision: response.header.revision.0, has_changed }
}

/// The outcome of a write or a transaction.
pub(crate) fn write_outcome(response: &ApiResponse<kv::Outcome>) -> RequestOutcome<'_> {
    RequestOutcome::Executed(response.header.revision.0, &response.value)
}

/// The outcome of a read with etcd's semantics.
pub(crate) fn etcd_read_outcome(response: &ApiResponse<kv::EtcdOutcome>) -> RequestOutcome<'_> {
    RequestOutcome::Read(response.header.revision.0, &response.value)
}

/// The outcomes of the writes of a batch.
pub(crate) fn batch_write_outcome(response: &ApiResponse<Vec<ItemWritten>>) -> RequestOutcome<'_> {
    let ends = response
        .value
        .iter()
        .map(|item| item.as_ref().map_or_else(RequestOutcome::Failed, write_outcome));
    RequestOutcome::Items(ends.collect())
}

/// The outcomes of the reads of a batch.
pub(crate) fn batch_get_outcome(response: &ApiResponse<Vec<ItemFound>>) -> RequestOutcome<'_> {
    let ends = response
        .value
        .iter()
        .map(|item| item.as_ref().map_or_else(RequestOutcome::Failed, plain_outcome));
    RequestOutcome::Items(ends.collect())
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::time::Duration;

    use futures_util::stream::BoxStream;
    use holdfast_kv::command::Put;
    use holdfast_model::NodeId;
    use holdfast_runtime::net::Ends;
    use holdfast_wire::peer::v1 as peer;
    use holdfast_wire::v1;

    use super::*;
    use crate::api::{Get, Scan, Write};
    use crate::audit::{Level, Settings, WhenFull};
    use crate::auth::Identity;
    use crate::forward::ForwardSender;
    use crate::gateway::Gateway;
    use crate::testing::{Elsewhere, Forwarded, call, gateway_beside};

    /// A node that never answers.
    #[derive(Debug)]
    struct Mute;

    impl ForwardSender for Mute {
        fn forward(
            &self,
            _: NodeId,
            _: peer::ForwardRequest,
            _: Duration,
        ) -> Forwarded<peer::ForwardResponse> {
            pending().boxed()
        }

        fn watch(
            &self,
            _: NodeId,
            _: peer::ForwardWatchRequest,
        ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
            pending().boxed()
        }
    }

    /// A gateway whose keys are at `other`, and which records calls.
    fn recording(other: Arc<dyn ForwardSender>, level: Level, when_full: WhenFull) -> Gateway {
        let audit = Audit::new(Settings { level, when_full, ..Settings::default() });
        let parts = GatewayParts::clone(&gateway_beside(other, 1).shared.parts);
        Gateway::new(GatewayParts { audit, ..parts })
    }

    /// Takes the records of a gateway.
    fn told(gateway: &Gateway) -> Vec<String> {
        let audit = gateway.shared.parts.audit.as_ref().unwrap();
        let text = audit.take(NodeId(1), Duration::ZERO).unwrap_or_default();
        audit.written();
        String::from_utf8(text).unwrap().lines().map(str::to_owned).collect()
    }

    fn put() -> Write {
        let put = Put { key: "k".into(), value: "secret".into(), ..Put::default() };
        Write { keyspace: String::new(), operation: put.into(), session: None }
    }

    #[tokio::test]
    async fn a_write_whose_caller_has_gone_is_recorded_without_its_value() {
        let gateway = recording(Arc::new(Mute), Level::Writes, WhenFull::Drop);
        assert!(gateway.write(&call(), put()).now_or_never().is_none());
        let told = told(&gateway);
        let [record] = told.as_slice() else { panic!("{told:?}") };
        let who = r#""user":"anna","proven":"node","keyspace":"default","#;
        let what = r#""method":"put","key":"k","outcome":"outcome_unknown"}"#;
        assert!(record.ends_with(&format!("{who}{what}")), "{record}");
        drop(gateway.write(&call(), put()));
        assert!(self::told(&gateway).is_empty(), "it never began");
    }

    #[tokio::test]
    async fn no_number_of_reads_hides_a_change_of_the_same_call() {
        use kv::command::{Get, Txn, TxnOperation, TxnStep};
        let gateway = recording(Arc::new(Mute), Level::All, WhenFull::Drop);
        let put = Put { key: "changed".into(), ..Put::default() };
        let get = |_| TxnStep::from(TxnOperation::Get(Get { key: "k".into() }));
        let success = (0..1_500).map(get).chain([TxnOperation::Put(put).into()]).collect();
        let operation = Txn { success, ..Txn::default() }.into();
        let write = Write { keyspace: String::new(), operation, session: None };
        assert!(gateway.write(&call(), write).await.is_err(), "it has too many steps");
        let told = told(&gateway);
        assert_eq!(told.len(), 1_001, "the last line tells how many are left out");
        assert!(told[0].contains(r#""method":"put","key":"changed""#), "{}", told[0]);
    }

    #[tokio::test]
    async fn the_log_tells_who_tried_to_drop_a_keyspace() {
        let gateway = recording(Arc::new(Mute), Level::Admin, WhenFull::Drop);
        let remote = "192.0.2.7:9".parse().unwrap();
        let identity = Identity::of_connection(&Ends::plain(remote, remote).into());
        let request = v1::DropKeyspaceRequest { name: "team".to_owned(), force: false, id: 0 };
        let refused = gateway.change(&CallContext { identity, ..call() }, request).await;
        assert!(refused.unwrap_err().is_auth_failure());
        let told = told(&gateway);
        let [record] = told.as_slice() else { panic!("{told:?}") };
        let tried =
            r#""address":"192.0.2.7","keyspace":"team","method":"drop_keyspace","outcome":"#;
        assert!(record.contains(tried), "{record}");
    }

    #[tokio::test]
    async fn reads_are_recorded_on_demand_and_refusals_always() {
        for (level, expected) in [(Level::Admin, 0), (Level::Writes, 0), (Level::All, 1)] {
            let gateway = recording(Arc::new(Elsewhere::default()), level, WhenFull::Drop);
            let scan = Scan { prefix: "a".into(), ..Scan::default() };
            gateway.scan(&call(), scan).next().await.unwrap().unwrap();
            let read = told(&gateway);
            assert_eq!(read.len(), expected, "{level:?}");
            let range = r#""method":"scan","key":"a","end":"b","outcome":"ok"}"#;
            assert!(read.iter().all(|record| record.ends_with(range)), "{read:?}");
            let anonymous = CallContext { identity: Identity::ANONYMOUS, ..call() };
            let get = Get { key: "k".into(), ..Get::default() };
            let refused = gateway.get(&anonymous, get).await.unwrap_err();
            assert!(refused.is_auth_failure(), "{refused}");
            let refusals = told(&gateway);
            let [record] = refusals.as_slice() else { panic!("{refusals:?}") };
            assert!(record.contains(r#""method":"get","key":"k","outcome":"#), "{record}");
        }
    }

    #[tokio::test]
    async fn what_must_be_recorded_is_refused_while_the_log_is_full_and_the_rest_is_served() {
        let elsewhere = Arc::new(Elsewhere::default());
        let gateway = recording(elsewhere, Level::Writes, WhenFull::Refuse);
        let audit = gateway.shared.parts.audit.as_ref().unwrap();
        let steps = || Steps::Keys(Class::Write, "put", vec!["k".into()]);
        let audited = gateway.shared.auditor.audited(&call(), None, steps).unwrap();
        while audit.reserve(&audited).is_ok() {}
        let refused = gateway.write(&call(), put()).await.unwrap_err();
        assert!(matches!(refused, ApiError::Overloaded { .. }), "{refused}");
        assert!(gateway.scan(&call(), Scan::default()).next().await.unwrap().is_ok());
        assert!(told(&gateway).is_empty(), "nothing has happened");
    }
}
