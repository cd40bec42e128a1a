//! The metadata of a request: its deadline, its caller, its keyspace.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{self, Either};
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use holdfast_gateway::api::{
    ApiError, Call, EtcdRead, Gateway, Header, Operation, ReadLevel, ReadOptions, RequiredRole,
};
use holdfast_grpc::{identity, timeout};
use holdfast_model::{KeyspaceId, KeyspaceKind};
use holdfast_runtime::{Deadline, sleep};
use prost::Message;
use tonic::metadata::MetadataMap;
use tonic::{Code, Extensions, Request, Response, Status};

use crate::{Answers, EtcdError, Options, error_of};

/// Names the keyspace of a call, if it is not that of the port.
const KEYSPACE_HEADER: &str = "holdfast-keyspace";
/// Asks the server to refuse a call if no leader is known, and to end a stream that loses it.
const LEADER_HEADER: &str = "hasleader";
/// Names the version of the API that the client speaks.
pub(crate) const VERSION_HEADER: &str = "client-api-version";
/// Interval at which streams that want a leader check for one: etcd's election timeout.
const LEADER_LOOK: Duration = Duration::from_secs(1);
/// Number of checks in a row without a leader after which a stream ends.
const LEADERLESS_LOOKS_MAX: usize = 3;
/// Overhead of a request in etcd's log: the number of the request (14 bytes with its tags), the tag
/// of the request and its length (4 bytes up to 2 MiB).
const ENTRY_BYTES: usize = 14 + 4;

/// The services of the etcd API on one gateway, for one keyspace unless a call names another.
#[derive(Clone, Debug)]
pub struct Service {
    pub(crate) gateway: Gateway,
    options: Arc<Options>,
}

/// A call and its keyspace.
#[derive(Clone, Debug)]
pub(crate) struct KeyspaceCall {
    pub call: Call,
    pub keyspace: String,
    /// Whether the call itself names the keyspace; otherwise it is that of the port.
    pub names_keyspace: bool,
    /// Whether it is refused if no leader is known.
    pub wants_leader: bool,
}

impl Service {
    /// Creates the services of `gateway`.
    pub fn new(gateway: Gateway, options: Arc<Options>) -> Self {
        Self { gateway, options }
    }

    /// Refuses a write request that is too large. As in etcd, the size of its log entry counts.
    pub(crate) fn check_size(&self, request: &impl Message) -> Result<(), EtcdError> {
        let fits = request.encoded_len() + ENTRY_BYTES <= self.options.request_bytes_max;
        if fits { Ok(()) } else { Err(EtcdError::RequestTooLarge) }
    }

    /// Returns the call that a request makes.
    pub(crate) fn asked<T>(&self, request: &Request<T>) -> Result<KeyspaceCall, Status> {
        self.call_of(request.metadata(), request.extensions())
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

    /// The part of [`Self::asked`] that is compiled only once.
    fn call_of(
        &self,
        metadata: &MetadataMap,
        extensions: &Extensions,
    ) -> Result<KeyspaceCall, Status> {
        if metadata.get(VERSION_HEADER).is_some_and(|version| !is_utf8(version.as_bytes())) {
            return Err(EtcdError::InvalidClientApiVersion.into());
        }
        let time = timeout(metadata).map_err(|error| error_of(&error))?;
        let names_keyspace = metadata.contains_key(KEYSPACE_HEADER);
        let keyspace = self.keyspace_of(metadata, extensions).to_owned();
        let call = Call {
            identity: identity(&self.gateway, metadata, extensions),
            deadline: Deadline::after(self.gateway.limits().deadline(time)),
            direct: false,
        };
        self.check_kind(&call, &keyspace)?;
        let wants_leader = metadata.get(LEADER_HEADER).is_some_and(|value| value == "true");
        let is_led = || self.gateway.keyspace_status(&keyspace).has_leader;
        // The call itself refuses all others, as if the keyspace did not exist.
        if wants_leader && !is_led() && self.gateway.may_know_of(&call, &keyspace) {
            return Err(EtcdError::NoLeader.into());
        }
        Ok(KeyspaceCall { call, keyspace, names_keyspace, wants_leader })
    }

    /// Returns the call that a request makes, if its caller passes [`Service::check_role`].
    pub(crate) async fn asked_by<T: Sync>(
        &self,
        role: RequiredRole,
        request: &Request<T>,
    ) -> Result<KeyspaceCall, Status> {
        let asked = self.asked(request)?;
        self.check_role(&asked, role).await?;
        Ok(asked)
    }

    /// Refuses a caller without `role` if the keyspace has authentication enabled.
    pub(crate) async fn check_role(
        &self,
        asked: &KeyspaceCall,
        role: RequiredRole,
    ) -> Result<(), Failure> {
        Ok(self.gateway.require(&asked.call, &asked.keyspace, role).await?)
    }

    /// Refuses a keyspace that is known not to be of etcd's kind: native writes there keep none of
    /// the promises of this API.
    fn check_kind(&self, call: &Call, keyspace: &str) -> Result<(), Status> {
        match self.gateway.kind_for(call, keyspace) {
            Some(KeyspaceKind::Native) => {
                let text = format!("keyspace {keyspace:?} is not an etcd keyspace");
                Err(error_of(&ApiError::FailedPrecondition(text)))
            }
            _ => Ok(()),
        }
    }

    /// Returns the deadline of one step of a call that has no deadline of its own.
    pub(crate) fn deadline_of_one(&self) -> Deadline {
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

    /// Interval of progress notifications for a quiet watch that wants them. It is up to a tenth
    /// longer than configured, so that streams opened together do not stay in step.
    pub(crate) fn progress_notify_interval(&self) -> Duration {
        let interval = Duration::from_millis(self.options.progress_notify_interval_ms);
        let spread = self.gateway.now().subsec_nanos() % 100;
        interval + interval * spread / 1_000
    }

    /// Returns the current header of the keyspace, from this node or else from another one.
    pub(crate) async fn header_now(&self, asked: &KeyspaceCall) -> Result<Header, ApiError> {
        if let Some(header) = self.gateway.keyspace_status(&asked.keyspace).header {
            return Ok(header);
        }
        let keyspace = asked.keyspace.clone();
        let read = read_options(true);
        let nothing = EtcdRead { keyspace, read, ..EtcdRead::default() };
        Ok(self.gateway.etcd_read(&asked.call, nothing).await?.header)
    }

    /// Passes on a stream's items while a leader is known, if its caller wants one.
    pub(crate) fn while_led<T: Send + 'static>(
        &self,
        asked: &KeyspaceCall,
        items: BoxStream<'static, Result<T, Status>>,
    ) -> BoxStream<'static, Result<T, Status>> {
        if !asked.wants_leader {
            return items;
        }
        let lost = leader_lost(self.gateway.clone(), asked.clone()).boxed();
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

    /// Returns the answer builder of a keyspace; called after the keyspace has answered, when the
    /// map contains it.
    pub(crate) fn answers(&self, asked: &KeyspaceCall) -> Answers {
        let map = self.gateway.known_map();
        let id = map.keyspace(&asked.keyspace).map_or(KeyspaceId(0), |keyspace| keyspace.id);
        Answers::of(map.cluster, id)
    }

    /// Counts a call of the lock or election service and turns its result into gRPC's.
    ///
    /// etcd executes those as a client of itself, and returns what that client makes of an error:
    /// its text, without a code. Errors that only say that this node cannot serve now keep their
    /// code here, because callers then turn to another node.
    pub(crate) fn recipe_done<T>(
        &self,
        started: Duration,
        result: Result<T, Failure>,
    ) -> Result<Response<T>, Status> {
        self.done(Operation::Lock, None, started, result).map_err(|status| match status.code() {
            Code::Unavailable => status,
            _ => Status::unknown(status.message()),
        })
    }

    /// Counts a call and turns its result into gRPC's.
    pub(crate) fn done<T>(
        &self,
        operation: Operation,
        level: Option<ReadLevel>,
        started: Duration,
        result: Result<T, Failure>,
    ) -> Result<Response<T>, Status> {
        let error = match &result {
            Err(Failure::Api(error)) => Some(error),
            _ => None,
        };
        self.gateway.finished(operation, level, error, started);
        result.map(Response::new).map_err(Status::from)
    }
}

/// The reason why a call failed.
#[derive(Debug)]
pub(crate) enum Failure {
    /// It was refused with an error of etcd's API.
    Etcd(EtcdError),
    /// The node could not serve it.
    Api(ApiError),
    /// A recipe on top of the API failed; the text is returned without a code.
    Recipe(&'static str),
}

impl From<EtcdError> for Failure {
    fn from(error: EtcdError) -> Self {
        Self::Etcd(error)
    }
}

impl From<ApiError> for Failure {
    fn from(error: ApiError) -> Self {
        Self::Api(error)
    }
}

impl From<Failure> for Status {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Etcd(error) => error.into(),
            Failure::Api(error) => error_of(&error),
            Failure::Recipe(text) => Status::unknown(text),
        }
    }
}

/// Completes when the keyspace has had no leader for a while, if the caller may know of it.
async fn leader_lost(gateway: Gateway, KeyspaceCall { call, keyspace, .. }: KeyspaceCall) {
    let (mut looks, mut may_know) = (0, false);
    while looks < LEADERLESS_LOOKS_MAX {
        sleep(LEADER_LOOK).await;
        // The stream goes on after the caller's token has ended.
        may_know = may_know || gateway.may_know_of(&call, &keyspace);
        let is_led = !may_know || gateway.keyspace_status(&keyspace).has_leader;
        looks = if is_led { 0 } else { looks + 1 };
    }
}

fn is_utf8(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_ok()
}

/// Makes one of the reads that an answer needs together. While the keyspace has used up its rate,
/// this waits, until `deadline` at most: the caller would have to begin again with the first read,
/// and would come no further.
///
/// # Errors
/// Those of `read`; [`ApiError::Overloaded`] if there is less time than the wait takes.
pub(crate) async fn in_turn<T, F>(
    deadline: Deadline,
    mut read: impl FnMut() -> F,
) -> Result<T, ApiError>
where
    F: Future<Output = Result<T, ApiError>>,
{
    loop {
        let answer = read().await;
        let wait = answer.as_ref().err().and_then(ApiError::retry_after);
        match wait.filter(|wait| *wait < deadline.remaining()) {
            Some(wait) => sleep(wait).await,
            None => return answer,
        }
    }
}

/// Reports an answer of another kind than the request asks for, which is a defect.
pub(crate) fn unexpected(what: &str, answer: &impl std::fmt::Debug) -> Failure {
    Failure::Api(ApiError::unexpected(what, answer))
}

/// Returns the options of a read. With `serializable` it returns the state of the node that serves
/// it, else everything that was acknowledged.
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
            assert_eq!(in_turn(Deadline::after(Duration::from_secs(1)), read).await, expected);
        }
    }
}
