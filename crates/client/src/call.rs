//! One call: attempts until there is an answer, a refusal or the deadline has passed.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_model::RangeId;
use holdfast_runtime::{BoxFuture, Deadline, sleep};
use holdfast_wire::v1;
use prost::Message;

use crate::attempts::{ATTEMPT_MIN, ATTEMPTS_MAX, Attempts, Next, PAUSES};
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

/// The replica that should answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Prefer {
    Leader,
    Nearest,
    /// The followers in turn, and the leader only if none of them is healthy.
    Follower,
    /// The endpoints, which the user has chosen, before the addresses that nodes advertise.
    Endpoint,
}

/// The reaction to an attempt with an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// It changes nothing: retry.
    Read,
    /// The range recognises the operation: retry under the same name.
    Recognised,
    /// The range would execute it a second time: give up.
    Once,
}

/// The way a call is made.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan<'a> {
    pub(crate) target: Target<'a>,
    pub(crate) prefer: Prefer,
    pub(crate) kind: Kind,
    pub(crate) limit: Limit,
    /// Whether the server waits on purpose (a lock): an attempt may then last as long as the call.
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

/// The reason why a call ended without an answer.
#[derive(Debug)]
pub(crate) struct Ended {
    pub(crate) error: Error,
    /// Whether the range does not know the session, or no longer does.
    pub(crate) session_expired: bool,
}

impl From<Error> for Ended {
    fn from(error: Error) -> Self {
        Self { error, session_expired: false }
    }
}

/// An answer whose header names the leader.
pub(crate) trait Answer: Message + Default {
    fn header(&self) -> Option<&v1::Header>;

    /// The error that the answer carries in place of a result; it is judged like the call's own.
    fn refusal(&self) -> Option<&v1::ErrorInfo> {
        None
    }
}

/// An answer, the node that gave it and the range it is about.
#[derive(Debug)]
pub(crate) struct Answered<S> {
    pub(crate) answer: S,
    pub(crate) asked: Arc<Connection>,
    pub(crate) range: Option<Arc<Range>>,
}

/// The node that has answered, and the range that was asked.
type Asked = (Arc<Connection>, Option<Arc<Range>>);

/// The messages of a call, whatever their types are.
trait Messages: Send + Sync {
    /// Returns the length of the encoded request.
    fn request_bytes(&self) -> usize;

    /// Returns the request as it is sent.
    fn request(&self) -> Bytes;

    /// Decodes an answer and keeps it.
    fn receive(&mut self, answer: Bytes) -> Result<(), Failure>;

    /// Returns the header of the answer.
    fn header(&self) -> Option<&v1::Header>;

    /// Returns the error that the answer carries in place of a result.
    fn refusal(&self) -> Option<&v1::ErrorInfo>;
}

/// The messages of a call; the answer is empty until it is received.
struct Typed<'a, Q, S> {
    request: &'a Q,
    answer: S,
}

impl<Q: Message, S: Answer> Messages for Typed<'_, Q, S> {
    fn request_bytes(&self) -> usize {
        self.request.encoded_len()
    }

    fn request(&self) -> Bytes {
        transport::frame(self.request)
    }

    fn receive(&mut self, answer: Bytes) -> Result<(), Failure> {
        self.answer = transport::decode(answer)?;
        Ok(())
    }

    fn header(&self) -> Option<&v1::Header> {
        self.answer.header()
    }

    fn refusal(&self) -> Option<&v1::ErrorInfo> {
        self.answer.refusal()
    }
}

macro_rules! answers {
    ($($name:ident),*) => {
        $(impl Answer for v1::$name {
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

impl Answer for v1::LeaseKeepAliveResponse {
    fn header(&self) -> Option<&v1::Header> {
        self.header.as_ref()
    }

    fn refusal(&self) -> Option<&v1::ErrorInfo> {
        self.error.as_ref()
    }
}

macro_rules! headerless {
    ($($name:ident),*) => {
        $(impl Answer for v1::$name {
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
    /// otherwise the refusal of the range or the node.
    pub(crate) async fn call<Q: Message, S: Answer>(
        &self,
        method: &Method<Q, S>,
        request: &Q,
        plan: Plan<'_>,
    ) -> Result<S, Ended> {
        let mut attempts = Attempts::new(&plan);
        let answered = self.attempt(method, request, plan.target, &mut attempts).await;
        answered.map(|answered| answered.answer)
    }

    /// Makes attempts until one is answered, continuing from the state in `attempts`. If items of
    /// the answer failed, the caller passes their errors to [`Attempts::judge_items`].
    pub(crate) async fn attempt<Q: Message, S: Answer>(
        &self,
        method: &Method<Q, S>,
        request: &Q,
        target: Target<'_>,
        attempts: &mut Attempts,
    ) -> Result<Answered<S>, Ended> {
        let mut messages = Typed { request, answer: S::default() };
        let (asked, range) = self.attempt_any(method.path, &mut messages, target, attempts).await?;
        Ok(Answered { answer: messages.answer, asked, range })
    }

    /// Does the same for any messages, in a box: it is compiled once, and not again in every crate
    /// that calls the API. Leaves the response in `messages`.
    fn attempt_any<'a>(
        &'a self,
        path: &'static str,
        messages: &'a mut dyn Messages,
        target: Target<'a>,
        attempts: &'a mut Attempts,
    ) -> BoxFuture<'a, Result<Asked, Ended>> {
        Box::pin(async move {
            loop {
                let range = self.resolve(target, attempts.limit).await;
                let range = range.map_err(|error| attempts.end_without_range(error))?;
                let Some(mut asked) = self.choose(range.as_deref(), attempts) else {
                    return Err(Error::Unavailable("no endpoint is configured".to_owned()).into());
                };
                // If any node will do, choose one that answers.
                if matches!(target, Target::Anyone) && attempts.may_change() && !self.config.direct
                {
                    let is_good = |connection: &Arc<Connection>| !attempts.avoids(connection);
                    match self.cache.answering(attempts.limit.deadline, is_good).await {
                        Ok(answering) => asked = answering,
                        // Sent to a node that does not answer, it would have an unknown outcome.
                        Err(error @ Error::Unavailable(_)) => {
                            let pause = attempts.unsent(error);
                            if !self.rest(attempts, pause).await {
                                return Err(attempts.end_of_time().into());
                            }
                            continue;
                        }
                        // Send it anyway: the node's answer will give the reason.
                        Err(_) => {}
                    }
                }
                let asked = self.route(asked, range.as_deref(), attempts, Traffic::Calls).await;
                range.iter().for_each(|range| attempts.adapt_to(range));
                let patience = attempts.patience(messages.request_bytes(), self.config.direct);
                let due = Deadline::after(patience);
                let answer = asked.ask(path, &|| messages.request(), patience).await;
                let failure = match answer.and_then(|answer| messages.receive(answer)) {
                    Ok(()) => {
                        if let (Some(range), Some(header)) = (&range, messages.header()) {
                            attempts.note_latency(range, patience.saturating_sub(due.remaining()));
                            self.learn(range, header, path);
                        }
                        match messages.refusal() {
                            None => return Ok((asked, range)),
                            Some(info) => Failure::Status(holdfast_wire::status_of(info.clone())),
                        }
                    }
                    Err(failure) => failure,
                };
                if self.config.direct {
                    return Err(attempts.end_direct(&failure).into());
                }
                tracing::debug!(path, node = asked.address(), %failure, "an attempt failed");
                let pause = match attempts.judge(&failure, range.as_deref(), &asked) {
                    Next::End(ended) => return Err(ended),
                    Next::Again(pause) => pause,
                };
                if attempts.waits {
                    self.cache
                        .check_not_replaced()
                        .map_err(|end| attempts.end_without_range(end))?;
                }
                if !self.rest(attempts, pause).await {
                    return Err(attempts.end_of_time().into());
                }
            }
        })
    }

    /// Waits before the next attempt; returns `false` if there is no time for one.
    pub(crate) async fn rest(&self, attempts: &Attempts, pause: Duration) -> bool {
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
        let mut pauses = PAUSES.at_once();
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
            // Only now: the map that came last may have the range.
            if round > 0 && !pauses.wait_within(limit.deadline, &self.environment).await {
                break;
            }
            let refreshed = match (&missing, target) {
                // One node may be behind its peers or cut off from them, so its word is not enough.
                (Missing::Keyspace, Target::Position(name, _)) => {
                    match self.cache.look_for(name, limit.deadline).await {
                        Ok(()) if self.cache.routes().ranges(name).is_none() => {
                            return Err(self.missing(name));
                        }
                        asked => asked,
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

    /// The error for a keyspace that the map lacks. The map of a user leaves out the keyspaces in
    /// which it may do nothing.
    fn missing(&self, keyspace: &str) -> Error {
        match self.cache.routes().map.is_partial {
            true => Error::PermissionDenied(format!("no access to keyspace {keyspace:?}")),
            false => Error::UnknownKeyspace(format!("{keyspace:?} does not exist")),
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
        let turn = self.cache.pool.next_turn();
        let in_turn = (0..count).filter_map(|i| range.replicas.get((turn + i) % count));
        if attempts.prefer == Prefer::Follower {
            let leader = range.leader().map(|peer| peer.node);
            let mut followers = in_turn.clone().filter(|peer| Some(peer.node) != leader);
            if let Some(follower) = followers.find(is_good) {
                return Some(follower.connection.clone());
            }
        }
        let healthy = |peer: &&Peer| !peer.connection.is_suspect();
        let found = in_turn.clone().find(is_good).or_else(|| in_turn.clone().find(healthy));
        // Any node of the cluster forwards the request, and may reach replicas that we cannot.
        let endpoints = self.cache.pool.seeds_for(Some(range));
        let mut endpoints = endpoints.filter(|seed| seed.reachability.is_confirmed());
        let endpoint = || endpoints.find(|seed| !seed.is_suspect() && !attempts.avoids(seed));
        let found = found.map(|peer| &peer.connection).or_else(endpoint);
        let own = || in_turn.map(|peer| &peer.connection).find(|replica| !replica.is_foreign());
        found.or_else(own).cloned().or_else(|| self.cache.rotation().into_iter().next())
    }

    /// Returns a random half to all of `pause`, so that clients that failed together spread out.
    pub(crate) fn jitter(&self, pause: Duration) -> Duration {
        self.environment.jitter(pause)
    }
}
