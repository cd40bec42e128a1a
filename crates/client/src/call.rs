//! The retry loop of unary requests: find the range, choose a node, send, and retry.
//!
//! A *call* is one operation of the application. It consists of *attempts*, each of which is one
//! request to one node, and finishes with a response, a permanent error or its deadline.
//! [`crate::attempts`] decides whether a failed attempt is retried. A *position* is the hash of a
//! key, and each *range* (shard) owns an interval of positions. The *map* lists the ranges and
//! their nodes. A *session* is the state with which a range deduplicates a client's writes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_model::RangeId;
use holdfast_runtime::{BoxFuture, Deadline, jitter, sleep};
use holdfast_wire::v1;
use prost::Message;

use crate::attempts::{ATTEMPT_MIN, ATTEMPTS_MAX, Attempts, BACKOFF, Next};
use crate::client::Inner;
use crate::error::Error;
use crate::map::{Missing, Peer, Range};
use crate::method::Method;
use crate::transport::{self, Connection, Failure, Traffic};
use crate::types::FollowerChoice;

/// The recipient of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Target<'a> {
    /// The range at this position of a keyspace.
    Position(&'a str, u64),
    /// This range, which may be newer than the cached map.
    Range(RangeId),
    /// This range of the cached map. Once it has left the map: [`Error::UnknownKeyspace`].
    Cached(RangeId),
    /// Any node.
    Anyone,
}

/// The node that should serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Prefer {
    Leader,
    Nearest,
    /// The followers in round-robin order, and the leader only if none of them is healthy.
    Follower,
    /// The endpoints, which the user has chosen, before the addresses that nodes advertise.
    Endpoint,
}

/// Whether an attempt with an unknown outcome may be retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// It changes nothing: retry.
    Read,
    /// The range deduplicates the operation, or it is idempotent: resend it unchanged.
    Deduplicated,
    /// The range would execute it a second time: give up.
    Once,
}

/// The routing and retry options of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan<'a> {
    pub(crate) target: Target<'a>,
    pub(crate) prefer: Prefer,
    pub(crate) kind: Kind,
    pub(crate) limit: Limit,
    /// Whether the server blocks on purpose, as for a lock. An attempt may then last until the
    /// deadline of the call.
    pub(crate) waits: bool,
}

/// The time limit of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Limit {
    pub(crate) total: Duration,
    pub(crate) deadline: Deadline,
}

impl Limit {
    pub(crate) fn after(total: Duration) -> Self {
        Self { total, deadline: Deadline::after(total) }
    }
}

/// The error with which a call has failed.
#[derive(Debug)]
pub(crate) struct CallError {
    pub(crate) error: Error,
    /// Whether the range does not know the session, or no longer does.
    pub(crate) session_expired: bool,
}

impl From<Error> for CallError {
    fn from(error: Error) -> Self {
        Self { error, session_expired: false }
    }
}

/// A response message. Its header, if it has one, identifies the leader.
pub(crate) trait ResponseMessage: Message + Default {
    fn header(&self) -> Option<&v1::Header>;

    /// Returns the error that the response carries instead of a result. It is handled like an error
    /// status.
    fn refusal(&self) -> Option<&v1::ErrorInfo> {
        None
    }
}

/// A response, with the node that sent it and the range that it concerns.
#[derive(Debug)]
pub(crate) struct Reply<S> {
    pub(crate) response: S,
    pub(crate) contacted: Arc<Connection>,
    pub(crate) range: Option<Arc<Range>>,
}

/// The node that responded, and the range to which the request was routed.
type Responder = (Arc<Connection>, Option<Arc<Range>>);

/// The request and response of a call, with their types erased.
trait Messages: Send + Sync {
    /// Returns the length of the encoded request.
    fn request_bytes(&self) -> usize;

    /// Returns the request as it is sent.
    fn request(&self) -> Bytes;

    /// Decodes and stores a response.
    fn receive(&mut self, response: Bytes) -> Result<(), Failure>;

    fn header(&self) -> Option<&v1::Header>;

    /// Returns the error that the response carries instead of a result.
    fn refusal(&self) -> Option<&v1::ErrorInfo>;
}

/// The typed messages of a call. The response is empty until it is received.
struct Typed<'a, Q, S> {
    request: &'a Q,
    response: S,
}

impl<Q: Message, S: ResponseMessage> Messages for Typed<'_, Q, S> {
    fn request_bytes(&self) -> usize {
        self.request.encoded_len()
    }

    fn request(&self) -> Bytes {
        transport::frame(self.request)
    }

    fn receive(&mut self, response: Bytes) -> Result<(), Failure> {
        self.response = transport::decode(response)?;
        Ok(())
    }

    fn header(&self) -> Option<&v1::Header> {
        self.response.header()
    }

    fn refusal(&self) -> Option<&v1::ErrorInfo> {
        self.response.refusal()
    }
}

macro_rules! answers {
    ($($name:ident),*) => {
        $(impl ResponseMessage for v1::$name {
            fn header(&self) -> Option<&v1::Header> {
                self.header.as_ref()
            }
        })*
    };
}

answers!(
    BackupReadResponse,
    FillResponse,
    GetResponse,
    PutResponse,
    DeleteResponse,
    IncrementResponse,
    TxnResponse,
    BatchGetResponse,
    BatchWriteResponse,
    SessionOpenResponse,
    SessionKeepAliveResponse,
    SessionCloseResponse,
    LeaseGrantResponse,
    LeaseRevokeResponse,
    LeaseTimeToLiveResponse,
    LockAcquireResponse,
    LockKeepAliveResponse,
    LockReleaseResponse,
    LockInspectResponse
);

impl ResponseMessage for v1::LeaseKeepAliveResponse {
    fn header(&self) -> Option<&v1::Header> {
        self.header.as_ref()
    }

    fn refusal(&self) -> Option<&v1::ErrorInfo> {
        self.error.as_ref()
    }
}

macro_rules! headerless {
    ($($name:ident),*) => {
        $(impl ResponseMessage for v1::$name {
            fn header(&self) -> Option<&v1::Header> {
                None
            }
        })*
    };
}

headerless!(
    StatusResponse,
    MapResponse,
    CutResponse,
    ReleaseMarksResponse,
    ReplaceKeyspaceResponse,
    ClaimScheduleResponse,
    ListSchedulesResponse,
    UpdateScheduleResponse,
    ForgetScheduleResponse,
    ExportUsersResponse,
    ListUsersResponse,
    ImportUsersResponse,
    InitResponse,
    TransferLeaderResponse,
    PreferLeadersResponse,
    CreateKeyspaceResponse,
    AlterKeyspaceResponse,
    DropKeyspaceResponse,
    MovesResponse,
    MoveReplicaResponse,
    SplitRangeResponse,
    DrainNodeResponse,
    RemoveNodeResponse,
    MaintainNodeResponse,
    LoginResponse
);

/// Describes a range that the cached map no longer has: it was dropped, or is hidden from the user.
pub(crate) fn has_left(range: RangeId) -> String {
    format!("range {} is no longer in the cluster map", range.0)
}

impl Inner {
    /// Makes the call that `plan` describes.
    ///
    /// # Errors
    /// [`Error::Unknown`] if a mutation may have been executed; [`Error::Deadline`] if it was not;
    /// otherwise the error with which the range or the node rejected the request.
    pub(crate) async fn call<Q: Message, S: ResponseMessage>(
        &self,
        method: &Method<Q, S>,
        request: &Q,
        plan: Plan<'_>,
    ) -> Result<S, CallError> {
        let mut attempts = Attempts::new(&plan);
        let reply = self.attempt(method, request, plan.target, &mut attempts).await;
        reply.map(|reply| reply.response)
    }

    /// Makes attempts until one gets a response, continuing from the state in `attempts`. If items
    /// of the response failed, the caller passes their errors to [`Attempts::judge_items`].
    pub(crate) async fn attempt<Q: Message, S: ResponseMessage>(
        &self,
        method: &Method<Q, S>,
        request: &Q,
        target: Target<'_>,
        attempts: &mut Attempts,
    ) -> Result<Reply<S>, CallError> {
        let mut messages = Typed { request, response: S::default() };
        let (contacted, range) =
            self.attempt_any(method.path, &mut messages, target, attempts).await?;
        Ok(Reply { response: messages.response, contacted, range })
    }

    /// The type-erased body of [`Inner::attempt`]. The future is boxed so that it is compiled once,
    /// and not in every crate that uses the API. Stores the response in `messages`.
    fn attempt_any<'a>(
        &'a self,
        path: &'static str,
        messages: &'a mut dyn Messages,
        target: Target<'a>,
        attempts: &'a mut Attempts,
    ) -> BoxFuture<'a, Result<Responder, CallError>> {
        Box::pin(async move {
            loop {
                let range = self.resolve(target, attempts.limit).await;
                let range = range.map_err(|error| attempts.end_without_range(error))?;
                let Some(mut node) = self.choose(range.as_deref(), attempts) else {
                    return Err(Error::Unavailable("no endpoint is configured".to_owned()).into());
                };
                // A write that any node can take goes to one that has just responded.
                if matches!(target, Target::Anyone) && attempts.may_change() && !self.config.direct
                {
                    let is_good = |connection: &Arc<Connection>| !attempts.avoids(connection);
                    match self.cache.first_responder(attempts.limit.deadline, is_good).await {
                        Ok(responder) => node = responder,
                        // A write to an unresponsive node would have an unknown outcome.
                        Err(error @ Error::Unavailable(_)) => {
                            let pause = attempts.unsent(error);
                            if !self.wait_before_retry(attempts, pause).await {
                                return Err(attempts.deadline_error().into());
                            }
                            continue;
                        }
                        // Send it anyway: the node's response will give the reason.
                        Err(_) => {}
                    }
                }
                let node = self.route(node, range.as_deref(), attempts, Traffic::Calls).await;
                range.iter().for_each(|range| attempts.adapt_to(range));
                let timeout = attempts.time_limit(messages.request_bytes(), self.config.direct);
                let due = Deadline::after(timeout);
                let response = node.ask(path, &|| messages.request(), timeout).await;
                let failure = match response.and_then(|response| messages.receive(response)) {
                    Ok(()) => {
                        if let (Some(range), Some(header)) = (&range, messages.header()) {
                            attempts.note_latency(range, timeout.saturating_sub(due.remaining()));
                            self.learn(range, header, path);
                        }
                        match messages.refusal() {
                            None => return Ok((node, range)),
                            Some(info) => Failure::Status(holdfast_wire::status_of(info.clone())),
                        }
                    }
                    Err(failure) => failure,
                };
                if self.config.direct {
                    return Err(attempts.end_direct(&failure).into());
                }
                tracing::debug!(path, node = node.address(), %failure, "an attempt failed");
                let pause = match attempts.judge(&failure, range.as_deref(), &node) {
                    Next::End(ended) => return Err(ended),
                    Next::Again(pause) => pause,
                };
                if attempts.waits {
                    self.cache
                        .check_not_replaced()
                        .map_err(|end| attempts.end_without_range(end))?;
                }
                if !self.wait_before_retry(attempts, pause).await {
                    return Err(attempts.deadline_error().into());
                }
            }
        })
    }

    /// Waits before the next attempt; returns `false` if there is no time for one.
    pub(crate) async fn wait_before_retry(&self, attempts: &Attempts, pause: Duration) -> bool {
        let pause = self.jitter(pause);
        let deadline = attempts.limit.deadline;
        self.renew_map(attempts, deadline).await;
        if attempts.count >= ATTEMPTS_MAX {
            return false;
        }
        if deadline.remaining() <= pause + ATTEMPT_MIN {
            // A newer map may name the right node, which needs no pause.
            let newest = self.cache.routes().map.revision;
            let is_newer = attempts.misrouted_by.is_some_and(|revision| revision < newest);
            return is_newer && deadline.remaining() > ATTEMPT_MIN;
        }
        if !pause.is_zero() {
            sleep(pause).await;
        }
        true
    }

    /// Fetches a newer map if the last failure suggests that it is worth the round trip.
    pub(crate) async fn renew_map(&self, attempts: &Attempts, deadline: Deadline) {
        if attempts.wants_newer_map() {
            let seen = self.cache.version();
            // The next attempt will report more than a failed refresh does.
            let _ = self.cache.refresh(seen, deadline).await;
        }
    }

    /// Returns the range that `target` names, fetching a newer map if the cached one lacks it.
    pub(crate) async fn resolve(
        &self,
        target: Target<'_>,
        limit: Limit,
    ) -> Result<Option<Arc<Range>>, Error> {
        if self.config.direct || matches!(target, Target::Anyone) {
            return Ok(None);
        }
        let mut backoff = BACKOFF.immediate_first();
        let mut failure = None;
        let attempt_min = ATTEMPT_MIN.min(limit.total / 2);
        for round in 0..ATTEMPTS_MAX {
            let seen = self.cache.version();
            let missing = {
                let routes = self.cache.routes();
                let found = match target {
                    Target::Position(keyspace, position) => routes.range_at(keyspace, position),
                    Target::Range(id) => routes.range(id).ok_or(Missing::Range),
                    Target::Cached(id) => match routes.range(id) {
                        Some(range) => Ok(range),
                        None => return Err(Error::UnknownKeyspace(has_left(id))),
                    },
                    Target::Anyone => return Ok(None),
                };
                match found {
                    Ok(_) if round > 0 && limit.deadline.remaining() <= attempt_min => {
                        failure = Some("the cluster map arrived too late".to_owned());
                        break;
                    }
                    Ok(range) => return Ok(Some(range.clone())),
                    Err(_) if routes.is_empty() => Missing::Range,
                    Err(missing) => missing,
                }
            };
            // The time is checked after the lookup, because the latest map may have the range.
            if round > 0 && !backoff.sleep_within(limit.deadline, &*self.environment.entropy).await
            {
                break;
            }
            let refreshed = match (&missing, target) {
                // One node may be stale or partitioned, so its map cannot prove the absence.
                (Missing::Keyspace, Target::Position(name, _)) => {
                    match self.cache.look_for(name, limit.deadline).await {
                        Ok(()) if self.cache.routes().ranges(name).is_none() => {
                            return Err(self.missing(name));
                        }
                        contacted => contacted,
                    }
                }
                _ => self.cache.refresh(seen, limit.deadline).await,
            };
            match refreshed {
                Err(error) if !error.is_retryable() => return Err(error),
                refreshed => failure = refreshed.err().map(|error| error.to_string()),
            }
        }
        let last =
            failure.unwrap_or_else(|| "the cluster map has no range for this key".to_owned());
        Err(Error::Deadline { deadline: limit.total, last })
    }

    /// Returns the error for a keyspace that the map lacks. A user's map omits the keyspaces for
    /// which the user has no permissions.
    fn missing(&self, keyspace: &str) -> Error {
        if self.cache.routes().map.is_partial {
            Error::PermissionDenied(format!("no access to keyspace {keyspace:?}"))
        } else {
            Error::UnknownKeyspace(format!("{keyspace:?} does not exist"))
        }
    }

    /// Chooses the node for the next attempt; [`Inner::route`] checks that it can be reached.
    pub(crate) fn choose(
        &self,
        range: Option<&Range>,
        attempts: &Attempts,
    ) -> Option<Arc<Connection>> {
        if self.config.direct {
            return self.cache.pool.first_seed().cloned();
        }
        let Some(range) = range else {
            let mut all = self.cache.rotation();
            let seeds = self.cache.pool.seeds();
            if attempts.prefer == Prefer::Endpoint && (attempts.count as usize) < seeds.len() {
                all.sort_by_key(|one| !seeds.iter().any(|seed| Arc::ptr_eq(seed, one)));
            }
            let good = all.iter().find(|one| !attempts.avoids(one) && !one.is_foreign());
            return good.or(all.first()).cloned();
        };
        let is_good =
            |peer: &&Peer| !peer.connection.is_suspect() && !attempts.avoids(&peer.connection);
        if attempts.prefer == Prefer::Leader
            && let Some(leader) = range.leader().filter(is_good)
        {
            return Some(leader.connection.clone());
        }
        if attempts.prefer == Prefer::Nearest
            && attempts.count == 0
            && let FollowerChoice::Node(id) = self.config.follower_choice
            && let Some(peer) = range.replicas.iter().find(|peer| peer.node == id).filter(is_good)
        {
            return Some(peer.connection.clone());
        }
        let count = range.replicas.len();
        let cursor = self.cache.pool.next_cursor();
        let round_robin = (0..count).filter_map(|i| range.replicas.get((cursor + i) % count));
        if attempts.prefer == Prefer::Follower {
            let leader = range.leader().map(|peer| peer.node);
            let mut followers = round_robin.clone().filter(|peer| Some(peer.node) != leader);
            if let Some(follower) = followers.find(is_good) {
                return Some(follower.connection.clone());
            }
        }
        let healthy = |peer: &&Peer| !peer.connection.is_suspect();
        let found = round_robin.clone().find(is_good).or_else(|| round_robin.clone().find(healthy));
        // Any node of the cluster forwards the request, and may reach replicas that we cannot.
        let endpoints = self.cache.pool.seeds_for(Some(range));
        let mut endpoints = endpoints.filter(|seed| seed.reachability.is_confirmed());
        let endpoint = || endpoints.find(|seed| !seed.is_suspect() && !attempts.avoids(seed));
        let found = found.map(|peer| &peer.connection).or_else(endpoint);
        let own = || round_robin.map(|peer| &peer.connection).find(|replica| !replica.is_foreign());
        found.or_else(own).cloned().or_else(|| self.cache.rotation().into_iter().next())
    }

    /// Returns a random half to all of `pause`, so that clients that failed together spread out.
    pub(crate) fn jitter(&self, pause: Duration) -> Duration {
        jitter(pause, &*self.environment.entropy)
    }
}
