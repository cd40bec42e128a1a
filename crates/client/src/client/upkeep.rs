//! The requests that open, renew, fence and close sessions.
//!
//! A session lets a range deduplicate retried writes by their sequence numbers. Its *watermark* is
//! the lowest number whose result the client still needs, and the range rejects lower numbers. To
//! *fence* a session is to raise its watermark above the writes that the client has abandoned, so
//! that they cannot run later. [`crate::session`] holds the state of the sessions.
//!
//! A range (shard) owns a *span* of key hashes. A split gives half of it to a *child* and increases
//! the range's *epoch*. The *identity* is the random client id under which sessions are opened.
//!
//! `Inner` is the state that all clones of a client share. A `Target` is the key or range that a
//! request is routed to, and a `Limit` is its deadline. The *routes* are the cached cluster map,
//! and `finish_installing` waits until those that show a split are in use.

use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::{StreamExt, stream};
use holdfast_env::defect;
use holdfast_model::limits::REQUEST_DEADLINE_DEFAULT;
use holdfast_model::{RangeEpoch, RangeId};
use holdfast_runtime::{Elapsed, Stop, sleep};
use holdfast_wire::v1;

use super::Inner;
use crate::call::{CallError, Kind, Limit, Plan, Prefer, Target, has_left};
use crate::error::Error;
use crate::map::Range;
use crate::method;
use crate::mutate::SESSIONS_MAX;
use crate::session::{RangeSession, Ticket};
use crate::splits::has_split;

/// Maximum number of sessions that one request opens or closes at the same time.
pub(crate) const OPENS_AT_ONCE: usize = 256;
/// Maximum number of sessions that are renewed at the same time.
const RENEWALS_AT_ONCE: usize = 8;
/// Maximum number of idle sessions that are kept alive. Each renewal is a log entry that wakes its
/// range, so a client with more of them lets them expire, and opens new ones on demand.
const IDLE_SESSIONS_MAX: usize = 1_024;
/// Interval at which idle sessions are renewed; they expire after 15 minutes by the range's clock.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(240);
/// The interval in use. Simulations may shorten it, independently of the ranges' session timeout.
fn renewal_interval() -> Duration {
    holdfast_env::squeezed!("session beat", RENEWAL_INTERVAL, Duration::from_secs(1))
}

/// Renews idle sessions until the client is dropped.
pub(super) async fn renew_sessions(client: Weak<Inner>, stop: Stop) {
    while stop.or(sleep(renewal_interval())).await.is_some() {
        let Some(inner) = client.upgrade() else { return };
        inner.keep_sessions_alive().await;
    }
}

impl Inner {
    /// Assigns sequence numbers to `count` operations in the session of the range of `target`.
    /// Returns that range and a [`Ticket`] that holds the numbers, or `None` in *direct mode*,
    /// where the client sends all requests to one endpoint without routing. The numbers are valid
    /// only for keys in the range's span.
    ///
    /// # Errors
    /// As [`Inner::session`].
    pub(crate) async fn number_at(
        &self,
        keyspace: &str,
        target: Target<'_>,
        count: usize,
        limit: Limit,
    ) -> Result<Option<(Arc<Range>, Ticket)>, Error> {
        // Each further round follows a split of the range, and no span is halved indefinitely.
        loop {
            let Some((range, session)) = self.session_at(keyspace, target, limit).await? else {
                return Ok(None);
            };
            let begin = limit.deadline.limit(self.sessions.begin(&session, count));
            let ticket = begin.await.map_err(|Elapsed| too_many_in_flight(limit))?;
            if range.is_current() {
                return Ok(Some((range, ticket)));
            }
            // The range has split meanwhile. Release the numbers, and retry with the new routes.
            ticket.withdraw();
            self.cache.finish_installing();
        }
    }

    /// Returns the range of `target` and this client's session there, opening it if needed; `None`
    /// if the client does not route.
    ///
    /// # Errors
    /// As [`Inner::session`].
    pub(crate) async fn session_at(
        &self,
        keyspace: &str,
        target: Target<'_>,
        limit: Limit,
    ) -> Result<Option<(Arc<Range>, Arc<RangeSession>)>, Error> {
        let (mut tried, mut epoch) = (1, RangeEpoch(0));
        loop {
            let Some(range) = self.resolve(target, limit).await? else { return Ok(None) };
            // Attempts that failed because of a split do not count.
            if range.descriptor.epoch > epoch {
                (tried, epoch) = (1, range.descriptor.epoch);
            }
            match self.session(keyspace, &range, limit).await {
                Err(Error::FailedPrecondition(_)) if !range.is_current() => {
                    self.cache.finish_installing();
                }
                Err(Error::FailedPrecondition(_)) if tried < SESSIONS_MAX => tried += 1,
                opened => return opened.map(|session| Some((range, session))),
            }
        }
    }

    /// Returns this client's session in `range`, opening it if needed.
    ///
    /// # Errors
    /// As for any call, but never [`Error::Unknown`]: the operation that needs the
    /// session has not been sent. [`Error::FailedPrecondition`] if the range has forgotten this
    /// client's identity, has split, or has left the map: look up the range and try again.
    pub(crate) async fn session(
        &self,
        keyspace: &str,
        range: &Range,
        limit: Limit,
    ) -> Result<Arc<RangeSession>, Error> {
        // Changes the identity if a range was dropped while a write to it had no response.
        // `departures` counts such drops.
        self.sessions.renew_after(range.departures);
        let session = self.sessions.of(range);
        // The earlier sessions whose abandoned writes may still run.
        let unfenced = range.state.session.unfenced();
        if session.is_open_in(range) && unfenced.is_empty() {
            return Ok(session);
        }
        // Rarely needed, so it is kept out of the future of every write.
        let opening = Box::pin(self.prepare(keyspace, range, &session, &unfenced, limit));
        // Another call may be opening it, with a later deadline than this one's.
        let opened = limit.deadline.limit(opening).await;
        let late = |Elapsed| Err(Error::Unknown("no response in time".to_owned()));
        match opened.unwrap_or_else(late) {
            Ok(()) => Ok(session),
            Err(error) => Err(self.unopened(error, range.id(), limit)),
        }
    }

    /// Fences the earlier sessions of `range`, and opens `session`.
    async fn prepare(
        &self,
        keyspace: &str,
        range: &Range,
        session: &RangeSession,
        unfenced: &[(Arc<RangeSession>, u64)],
        limit: Limit,
    ) -> Result<(), Error> {
        let mut epoch = range.descriptor.epoch;
        for (earlier, watermark) in unfenced {
            epoch = epoch.max(self.fence(keyspace, range.id(), earlier, *watermark, limit).await?);
        }
        let opened = session.opened.get_or_try_init(|| self.open(keyspace, session, limit)).await?;
        epoch = epoch.max(*opened);
        if epoch > range.descriptor.epoch {
            // The range has split, and its child lacks the session or the fences.
            let caught_up = self.catch_up(range.id(), epoch, limit).await;
            // A recovery may have undone the split, so the next operation asks the range again.
            caught_up.inspect_err(|_| self.sessions.expire(session.identity.generation))?;
            return Err(Error::FailedPrecondition(has_split(range.id())));
        }
        // The open has succeeded, so the user may write. If a fence was denied, the earlier session
        // belongs to another user, and repeating the fence would not help.
        for (earlier, watermark) in unfenced {
            range.state.session.set_fenced(range.id(), earlier, *watermark);
        }
        Ok(())
    }

    /// Returns the error of an operation whose session in `range` was not opened due to `error`.
    pub(crate) fn unopened(&self, error: Error, range: RangeId, limit: Limit) -> Error {
        match error {
            Error::Unknown(_) if self.cache.routes().range(range).is_none() => {
                Error::FailedPrecondition(has_left(range))
            }
            // The keyspace may exist again, with other ranges.
            Error::UnknownKeyspace(text) => Error::FailedPrecondition(text),
            Error::Unknown(last) => {
                let last = format!("opening a session: {last}");
                Error::Deadline { deadline: limit.total, last }
            }
            error => error,
        }
    }

    /// Raises the watermark of an earlier session in `range`, unless the range refuses that
    /// permanently. Returns the epoch at which it did, or 0.
    async fn fence(
        &self,
        keyspace: &str,
        range: RangeId,
        session: &RangeSession,
        watermark: u64,
        limit: Limit,
    ) -> Result<RangeEpoch, Error> {
        let request = v1::SessionKeepAliveRequest {
            keyspace: keyspace.to_owned(),
            range_id: range.0,
            client_id: session.identity.bytes.clone(),
            watermark,
        };
        match self.call(&method::SESSION_KEEP_ALIVE, &request, plan_of(range, limit)).await {
            Ok(response) => Ok(epoch_of(response.header.as_ref())),
            // The session has ended, or belongs to another user.
            Err(
                CallError { session_expired: true, .. }
                | CallError {
                    error: Error::FailedPrecondition(_) | Error::PermissionDenied(_), ..
                },
            ) => Ok(RangeEpoch(0)),
            Err(ended) => Err(ended.error),
        }
    }

    /// Opens `session` in its range, and returns the epoch of that range.
    async fn open(
        &self,
        keyspace: &str,
        session: &RangeSession,
        limit: Limit,
    ) -> Result<RangeEpoch, Error> {
        match self.open_in(keyspace, session.range, session, limit).await {
            Ok(epoch) => Ok(epoch),
            Err(CallError { error, session_expired: true }) => {
                self.sessions.expire(session.identity.generation);
                // The keyspace may have been replaced. If this fails, the caller tries again.
                let _ = self.cache.refresh(self.cache.version(), limit.deadline).await;
                Err(match error {
                    // The id is abandoned, so the outcome of an earlier attempt does not matter.
                    Error::Unknown(text) => Error::FailedPrecondition(text),
                    error => error,
                })
            }
            Err(ended) => Err(ended.error),
        }
    }

    /// Asks `range` to open the id of `session`, and returns the epoch at which it did.
    pub(crate) async fn open_in(
        &self,
        keyspace: &str,
        range: RangeId,
        session: &RangeSession,
        limit: Limit,
    ) -> Result<RangeEpoch, CallError> {
        let request = v1::SessionOpenRequest {
            keyspace: keyspace.to_owned(),
            range_id: range.0,
            client_id: session.identity.bytes.clone(),
            ..v1::SessionOpenRequest::default()
        };
        let response = self.call(&method::SESSION_OPEN, &request, plan_of(range, limit)).await?;
        // `defect!` is true only if a test enables the seeded bug: here, missing a split.
        Ok(epoch_of(response.header.as_ref().filter(|_| !defect!(SDK_IGNORES_EPOCH))))
    }

    /// Renews every session of the present identity that was not used since the last round.
    async fn keep_sessions_alive(&self) {
        let generation = self.sessions.generation();
        let mut idle = self.open_sessions();
        idle.retain(|(_, one)| one.identity.generation == generation && !one.take_used());
        if idle.len() > IDLE_SESSIONS_MAX {
            return self.sessions.expire(generation);
        }
        let renewals: Vec<_> =
            idle.into_iter().map(|(keyspace, one)| self.keep_alive(keyspace, one)).collect();
        stream::iter(renewals).buffer_unordered(RENEWALS_AT_ONCE).collect::<()>().await;
    }

    async fn keep_alive(&self, keyspace: String, session: Arc<RangeSession>) {
        let request = v1::SessionKeepAliveRequest {
            keyspace,
            range_id: session.range.0,
            client_id: session.identity.bytes.clone(),
            watermark: session.watermark().unwrap_or_default(),
        };
        let plan = plan_of(session.range, Limit::after(REQUEST_DEADLINE_DEFAULT));
        // Records that a simulation has reached this case.
        holdfast_env::sometimes!(SESSION_KEPT_ALIVE);
        if let Err(ended) = self.call(&method::SESSION_KEEP_ALIVE, &request, plan).await {
            tracing::debug!(range = %session.range, error = %ended.error, "session keep-alive");
            if ended.session_expired {
                self.sessions.expire(session.identity.generation);
            }
        }
    }

    pub(super) async fn close_sessions(&self, limit: Limit) {
        let open = self.open_sessions();
        // From here on no operation may begin under these identities.
        open.iter().for_each(|(_, session)| self.sessions.expire(session.identity.generation));
        let closing: Vec<_> =
            open.into_iter().map(|(keyspace, one)| self.close(keyspace, one, limit)).collect();
        stream::iter(closing).buffer_unordered(OPENS_AT_ONCE).collect::<()>().await;
    }

    /// Closes a session. After an error, or if no time is left, it expires by its idle timeout.
    async fn close(&self, keyspace: String, session: Arc<RangeSession>, limit: Limit) {
        let request = v1::SessionCloseRequest {
            keyspace,
            range_id: session.range.0,
            client_id: session.identity.bytes.clone(),
        };
        if !limit.deadline.has_passed() {
            let plan = plan_of(session.range, limit);
            let _ = self.call(&method::SESSION_CLOSE, &request, plan).await;
        }
    }

    /// Returns every open session with the name of its keyspace.
    fn open_sessions(&self) -> Vec<(String, Arc<RangeSession>)> {
        let routes = self.cache.routes();
        let named = |range: &Range| {
            let space = routes.map.keyspace_with_id(range.descriptor.keyspace);
            space.map(|space| space.name.clone())
        };
        routes
            .all_ranges()
            .filter_map(|range| Some((named(range)?, range.state.session.opened()?)))
            .collect()
    }
}

/// Returns the error of an operation that got no sequence number in time.
pub(crate) fn too_many_in_flight(limit: Limit) -> Error {
    let last = "this client has too many requests in flight".to_owned();
    Error::Deadline { deadline: limit.total, last }
}

fn epoch_of(header: Option<&v1::Header>) -> RangeEpoch {
    RangeEpoch(header.map_or(0, |header| header.range_epoch))
}

fn plan_of(range: RangeId, limit: Limit) -> Plan<'static> {
    Plan {
        target: Target::Cached(range),
        prefer: Prefer::Leader,
        kind: Kind::Deduplicated,
        limit,
        waits: false,
    }
}
