//! The common parts of etcd's services: [`Service`], the context of a request, and its failure.
//!
//! Each etcd keyspace looks like a separate etcd cluster. A request selects its keyspace with the
//! header `holdfast-keyspace`, or else gets that of its connection or port. Its [`RequestContext`]
//! holds that keyspace and the gateway's [`CallContext`]: the caller's identity and the deadline.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{self, Either};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use holdfast_gateway::api::{
    ApiError, CallContext, EtcdRead, Gateway, Header, Operation, ReadLevel, ReadOptions,
    RequiredRole,
};
use holdfast_grpc::{identity, timeout};
use holdfast_model::{KeyspaceId, KeyspaceKind};
use holdfast_runtime::{Deadline, sleep};
use prost::Message;
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Response, Status};

use crate::{EtcdError, Options, ResponseBuilder, error_of};

/// The header that selects another keyspace than the port's.
const KEYSPACE_HEADER: &str = "holdfast-keyspace";
/// The header by which a request fails if no leader is known, and a stream ends if it loses it.
const LEADER_HEADER: &str = "hasleader";
/// The header with the client's version of the API.
pub(crate) const VERSION_HEADER: &str = "client-api-version";
/// Interval at which streams that require a leader check for one: etcd's election timeout.
const LEADER_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Number of checks in a row without a leader after which a stream ends.
const LEADERLESS_CHECKS_MAX: usize = 3;
/// Overhead of a request in etcd's log: the number of the request (14 bytes with its tags), the tag
/// of the request and its length (4 bytes up to 2 MiB).
const ENTRY_BYTES: usize = 14 + 4;

/// The services of the etcd API. They pass requests to the gateway, which routes them to replicas.
#[derive(Clone, Debug)]
pub struct Service {
    pub(crate) gateway: Gateway,
    options: Arc<Options>,
}

/// The caller, deadline and keyspace of a request.
#[derive(Clone, Debug)]
pub(crate) struct RequestContext {
    pub call: CallContext,
    pub keyspace: String,
    /// Whether the request itself specifies the keyspace; otherwise it is that of the port.
    pub names_keyspace: bool,
    /// Whether the request fails if no leader is known.
    pub wants_leader: bool,
}

impl Service {
    pub fn new(gateway: Gateway, options: Arc<Options>) -> Self {
        Self { gateway, options }
    }

    /// Rejects a write request that is too large. As in etcd, the size of its log entry counts.
    pub(crate) fn check_size(&self, request: &impl Message) -> Result<(), EtcdError> {
        let fits = request.encoded_len() + ENTRY_BYTES <= self.options.request_bytes_max;
        if fits { Ok(()) } else { Err(EtcdError::RequestTooLarge) }
    }

    /// Reads the context of a request from its metadata.
    pub(crate) fn context<T>(&self, request: &Request<T>) -> Result<RequestContext, Status> {
        self.context_of(request.metadata(), request.extensions())
    }

    /// Returns the keyspace that a request names, or else that of its connection.
    pub(crate) fn keyspace_of<'a>(
        &'a self,
        metadata: &'a MetadataMap,
        extensions: &'a Extensions,
    ) -> &'a str {
        match metadata.get(KEYSPACE_HEADER) {
            Some(name) => name.to_str().unwrap_or_default(),
            None => self.options.keyspace_at(extensions.get()),
        }
    }

    /// The non-generic part of [`Self::context`], which is compiled only once.
    fn context_of(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<RequestContext, Status> {
        if metadata.get(VERSION_HEADER).is_some_and(|version| !is_utf8(version.as_bytes())) {
            return Err(EtcdError::InvalidClientApiVersion.into());
        }
        let time = timeout(metadata).map_err(|error| error_of(&error))?;
        let names_keyspace = metadata.contains_key(KEYSPACE_HEADER);
        let keyspace = self.keyspace_of(metadata, extensions).to_owned();
        let call = CallContext {
            identity: identity(&self.gateway, metadata, extensions),
            deadline: Deadline::after(self.gateway.limits().deadline(time)),
            // The request may be forwarded to another node.
            direct: false,
        };
        self.check_kind(&call, &keyspace)?;
        let wants_leader = metadata.get(LEADER_HEADER).is_some_and(|value| value == "true");
        let is_led = || self.gateway.keyspace_status(&keyspace).has_leader;
        // A caller who may not know of the keyspace is rejected later, as if it did not exist.
        if wants_leader && !is_led() && self.gateway.may_know_of(&call, &keyspace) {
            return Err(EtcdError::NoLeader.into());
        }
        Ok(RequestContext { call, keyspace, names_keyspace, wants_leader })
    }

    /// Returns the context of a request, if its caller passes [`Service::check_role`].
    pub(crate) async fn context_with_role<T: Sync>(
        &self,
        role: RequiredRole,
        request: &Request<T>,
    ) -> Result<RequestContext, Status> {
        let context = self.context(request)?;
        self.check_role(&context, role).await?;
        Ok(context)
    }

    /// Rejects a caller without `role` if the keyspace has authentication enabled.
    pub(crate) async fn check_role(
        &self,
        context: &RequestContext,
        role: RequiredRole,
    ) -> Result<(), RequestError> {
        Ok(self.gateway.require(&context.call, &context.keyspace, role).await?)
    }

    /// Rejects a keyspace that is known to be *native*, that is, made for Holdfast's own API.
    /// Writes there do not give etcd's guarantees.
    fn check_kind(&self, call: &CallContext, keyspace: &str) -> Result<(), Status> {
        match self.gateway.kind_for(call, keyspace) {
            Some(KeyspaceKind::Native) => {
                let text = format!("keyspace {keyspace:?} is not an etcd keyspace");
                Err(error_of(&ApiError::FailedPrecondition(text)))
            }
            _ => Ok(()),
        }
    }

    /// Returns the default deadline, for one step of a request that has no overall deadline.
    pub(crate) fn default_deadline(&self) -> Deadline {
        Deadline::after(self.gateway.limits().deadline(None))
    }

    /// The version of etcd that is reported to clients.
    pub(crate) fn version(&self) -> &str {
        &self.options.version
    }

    /// The version that is reported for the cluster.
    pub(crate) fn cluster_version(&self) -> String {
        self.options.cluster_version()
    }

    /// Maximum size of a message that is accepted or, if it can be split, sent.
    pub(crate) fn message_bytes_max(&self) -> usize {
        self.options.message_bytes_max()
    }

    /// Interval of progress notifications for an idle watch that wants them. It has up to a tenth
    /// of jitter, so that streams opened together do not stay synchronized.
    pub(crate) fn progress_notify_interval(&self) -> Duration {
        let interval = Duration::from_millis(self.options.progress_notify_interval_ms);
        let spread = self.gateway.now().subsec_nanos() % 100;
        interval + interval * spread / 1_000
    }

    /// Returns the current header of the keyspace, from this node or else from another one.
    pub(crate) async fn header_now(&self, context: &RequestContext) -> Result<Header, ApiError> {
        if let Some(header) = self.gateway.keyspace_status(&context.keyspace).header {
            return Ok(header);
        }
        let keyspace = context.keyspace.clone();
        let read = read_options(true);
        let nothing = EtcdRead { keyspace, read, ..EtcdRead::default() };
        Ok(self.gateway.etcd_read(&context.call, nothing).await?.header)
    }

    /// Ends a stream with an error when the leader is lost, if its caller requires a leader.
    pub(crate) fn until_leader_lost<T: Send + 'static>(
        &self,
        context: &RequestContext,
        items: BoxStream<'static, Result<T, Status>>,
    ) -> BoxStream<'static, Result<T, Status>> {
        if !context.wants_leader {
            return items;
        }
        let lost = leader_lost(self.gateway.clone(), context.clone()).boxed();
        let state = Some((items, lost));
        stream::unfold(state, |state| async move {
            let (mut items, lost) = state?;
            match future::select(items.next(), lost).await {
                Either::Left((item, lost)) => Some((item?, Some((items, lost)))),
                Either::Right(((), _)) => Some((Err(EtcdError::NoLeader.into()), None)),
            }
        })
        .boxed()
    }

    /// Returns the response builder of a keyspace. Call it after the keyspace has responded, when
    /// the cluster map contains it.
    pub(crate) fn response_builder(&self, context: &RequestContext) -> ResponseBuilder {
        let map = self.gateway.known_map();
        let id = map.keyspace(&context.keyspace).map_or(KeyspaceId(0), |keyspace| keyspace.id);
        ResponseBuilder::of(map.cluster, id)
    }

    /// Like [`Service::finish_request`], for a request to the lock or election service.
    ///
    /// etcd executes those as a client of itself, and returns an error as that client sees it: its
    /// text, without a code. Errors that only say that this node is unavailable keep their code
    /// here, because callers then try another node.
    pub(crate) fn finish_recipe_request<T>(
        &self,
        started: Duration,
        result: Result<T, RequestError>,
    ) -> Result<Response<T>, Status> {
        self.finish_request(Operation::Lock, None, started, result).map_err(|status| {
            match status.code() {
                Code::Unavailable => status,
                _ => Status::unknown(status.message()),
            }
        })
    }

    /// Counts a finished request in the metrics, and converts its result for gRPC.
    pub(crate) fn finish_request<T>(
        &self,
        operation: Operation,
        level: Option<ReadLevel>,
        started: Duration,
        result: Result<T, RequestError>,
    ) -> Result<Response<T>, Status> {
        let error = match &result {
            Err(RequestError::Api(error)) => Some(error),
            _ => None,
        };
        self.gateway.finished(operation, level, error, started);
        result.map(Response::new).map_err(Status::from)
    }
}

/// The reason why a request failed.
#[derive(Debug)]
pub(crate) enum RequestError {
    /// It was rejected with an error of etcd's API.
    Etcd(EtcdError),
    /// The node could not serve it.
    Api(ApiError),
    /// An error that etcd returns as a text without a code, as its locks and elections do.
    Recipe(&'static str),
}

impl From<EtcdError> for RequestError {
    fn from(error: EtcdError) -> Self {
        Self::Etcd(error)
    }
}

impl From<ApiError> for RequestError {
    fn from(error: ApiError) -> Self {
        Self::Api(error)
    }
}

impl From<RequestError> for Status {
    fn from(failure: RequestError) -> Self {
        match failure {
            RequestError::Etcd(error) => error.into(),
            RequestError::Api(error) => error_of(&error),
            RequestError::Recipe(text) => Status::unknown(text),
        }
    }
}

/// Completes when the keyspace has had no leader for a while, if the caller may know of it.
async fn leader_lost(gateway: Gateway, RequestContext { call, keyspace, .. }: RequestContext) {
    let (mut checks, mut may_know) = (0, false);
    while checks < LEADERLESS_CHECKS_MAX {
        sleep(LEADER_CHECK_INTERVAL).await;
        // The stream continues after the caller's token has expired.
        may_know = may_know || gateway.may_know_of(&call, &keyspace);
        let is_led = !may_know || gateway.keyspace_status(&keyspace).has_leader;
        checks = if is_led { 0 } else { checks + 1 };
    }
}

fn is_utf8(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_ok()
}

/// Makes one of several reads that a response needs. While the keyspace's rate limit rejects it,
/// this waits and retries until `deadline`. Failing instead would make the client start again with
/// the first read, and never get further.
///
/// # Errors
/// Those of `read`; [`ApiError::Overloaded`] if there is less time than the wait takes.
pub(crate) async fn retry_rate_limited<T, F>(
    deadline: Deadline,
    mut read: impl FnMut() -> F,
) -> Result<T, ApiError>
where
    F: Future<Output = Result<T, ApiError>>,
{
    loop {
        let result = read().await;
        let wait = result.as_ref().err().and_then(ApiError::retry_after);
        match wait.filter(|wait| *wait < deadline.remaining()) {
            Some(wait) => sleep(wait).await,
            None => return result,
        }
    }
}

/// Reports a result of the wrong kind for its request, which is a bug.
pub(crate) fn unexpected(what: &str, result: &impl std::fmt::Debug) -> RequestError {
    RequestError::Api(ApiError::unexpected(what, result))
}

/// Returns the options of a read. A `serializable` read returns the state of the node that serves
/// it; any other is linearizable.
pub(crate) fn read_options(serializable: bool) -> ReadOptions {
    let level = if serializable { ReadLevel::Follower } else { ReadLevel::Linearizable };
    ReadOptions { level, ..ReadOptions::default() }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_read_waits_for_its_turn_but_never_longer_than_it_may() {
        let refused = |ms| ApiError::Overloaded {
            what: "keys".into(),
            retry_after: Duration::from_millis(ms),
        };
        // It is admitted at the third attempt.
        for (wait_ms, expected) in [(400, Ok(2)), (600, Err(refused(600)))] {
            let attempts = Cell::new(0);
            let read = || {
                let before = attempts.replace(attempts.get() + 1);
                std::future::ready(if before < 2 { Err(refused(wait_ms)) } else { Ok(before) })
            };
            assert_eq!(
                retry_rate_limited(Deadline::after(Duration::from_secs(1)), read).await,
                expected
            );
        }
    }
}
