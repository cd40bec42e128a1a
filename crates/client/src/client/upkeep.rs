//! The upkeep of sessions: the requests that open, renew, fence and close them.
//!
//! [`crate::session`] holds their state.

use std::sync::{Arc, Weak};
use std::time::Duration;

use holdfast_model::limits::REQUEST_DEADLINE_DEFAULT;
use holdfast_runtime::{Elapsed, Stop, sleep};
use holdfast_wire::v1;

use super::Inner;
use crate::call::{Ended, Kind, Limit, Plan, Prefer, Target, has_left};
use crate::error::Error;
use crate::map::Range;
use crate::method;
use crate::mutate::SESSIONS_MAX;
use crate::session::RangeSession;

/// Interval at which idle sessions are renewed; they expire after 15 minutes of range time.
const SESSION_BEAT: Duration = Duration::from_secs(240);
/// The interval in use. Simulations may shorten it, independently of the ranges' session timeout.
fn session_beat() -> Duration {
    holdfast_env::squeezed!("session beat", SESSION_BEAT, Duration::from_secs(1))
}

/// Renews idle sessions until the client is dropped.
pub(super) async fn renew_sessions(client: Weak<Inner>, stop: Stop) {
    while stop.or(sleep(session_beat())).await.is_some() {
        let Some(inner) = client.upgrade() else { return };
        inner.keep_sessions_alive().await;
    }
}

impl Inner {
    /// Returns this client's session in the range of `target`, opening it if needed; `None` if the
    /// client does not route.
    ///
    /// # Errors
    /// As [`Inner::session`].
    pub(crate) async fn session_at(
        &self,
        keyspace: &str,
        target: Target<'_>,
        limit: Limit,
    ) -> Result<Option<Arc<RangeSession>>, Error> {
        let mut tried = 1;
        loop {
            let Some(range) = self.resolve(target, limit).await? else { return Ok(None) };
            match self.session(keyspace, &range, limit).await {
                Err(Error::FailedPrecondition(_)) if tried < SESSIONS_MAX => tried += 1,
                opened => return opened.map(Some),
            }
        }
    }

    /// Returns this client's session in `range`, opening it if needed.
    ///
    /// # Errors
    /// As for any call, but never [`Error::Unknown`]: the operation that needs the
    /// session has not been sent. [`Error::FailedPrecondition`] if the range has forgotten this
    /// client's identity, or has left the map: look up the range and try again.
    pub(crate) async fn session(
        &self,
        keyspace: &str,
        range: &Range,
        limit: Limit,
    ) -> Result<Arc<RangeSession>, Error> {
        self.sessions.renew_after(range.departures);
        let session = self.sessions.of(range);
        let unfenced = range.state.session.unfenced();
        if session.opened.initialized() && unfenced.is_empty() {
            return Ok(session);
        }
        let opening = async {
            for (replaced, watermark) in &unfenced {
                self.fence(keyspace, replaced, *watermark, limit).await?;
            }
            session.opened.get_or_try_init(|| self.open(keyspace, &session, limit)).await?;
            // Only now is it known that a denied fence was not for lack of the permission to write.
            unfenced.iter().for_each(|(replaced, watermark)| replaced.set_fenced(*watermark));
            Ok(())
        };
        // Rarely needed, so it is kept out of the future of every write.
        let opening = Box::pin(opening);
        let late = |last: &str| {
            let last = format!("opening a session: {last}");
            Err(Error::Deadline { deadline: limit.total, last })
        };
        // Another call may be opening it, with a later deadline than this one's.
        let opened = limit.deadline.limit(opening).await;
        match opened {
            Ok(Ok(())) => Ok(session),
            Ok(Err(Error::Unknown(_))) if self.cache.routes().range(range.id()).is_none() => {
                Err(Error::FailedPrecondition(has_left(range.id())))
            }
            // The keyspace may exist again, with other ranges.
            Ok(Err(Error::UnknownKeyspace(text))) => Err(Error::FailedPrecondition(text)),
            Ok(Err(Error::Unknown(last))) => late(&last),
            Ok(Err(error)) => Err(error),
            Err(Elapsed) => late("no response in time"),
        }
    }

    /// Raises the watermark of a replaced session, unless the range refuses that for good.
    async fn fence(
        &self,
        keyspace: &str,
        session: &RangeSession,
        watermark: u64,
        limit: Limit,
    ) -> Result<(), Error> {
        let request = v1::SessionKeepAliveRequest {
            keyspace: keyspace.to_owned(),
            range_id: session.range.0,
            client_id: session.identity.bytes.clone(),
            watermark,
        };
        match self.call(&method::SESSION_KEEP_ALIVE, &request, plan_of(session, limit)).await {
            // The session has ended, or belongs to another user.
            Err(
                Ended { session_expired: true, .. }
                | Ended { error: Error::FailedPrecondition(_) | Error::PermissionDenied(_), .. },
            )
            | Ok(_) => Ok(()),
            Err(ended) => Err(ended.error),
        }
    }

    async fn open(
        &self,
        keyspace: &str,
        session: &RangeSession,
        limit: Limit,
    ) -> Result<Duration, Error> {
        let request = v1::SessionOpenRequest {
            keyspace: keyspace.to_owned(),
            range_id: session.range.0,
            client_id: session.identity.bytes.clone(),
            ..v1::SessionOpenRequest::default()
        };
        let answer = self.call(&method::SESSION_OPEN, &request, plan_of(session, limit)).await;
        match answer {
            Ok(answer) => Ok(Duration::from_millis(answer.idle_max_ms)),
            Err(ended) => {
                if ended.session_expired {
                    self.sessions.expire(session.identity.generation);
                    // The keyspace may have been replaced. If this fails, the caller tries again.
                    let _ = self.cache.refresh(self.cache.version(), limit.deadline).await;
                }
                Err(ended.error)
            }
        }
    }

    /// Renews every session that was not used since the last round.
    async fn keep_sessions_alive(&self) {
        for (keyspace, session) in self.open_sessions() {
            if session.take_used() {
                continue;
            }
            let request = v1::SessionKeepAliveRequest {
                keyspace,
                range_id: session.range.0,
                client_id: session.identity.bytes.clone(),
                watermark: session.watermark().unwrap_or_default(),
            };
            let limit = Limit::after(REQUEST_DEADLINE_DEFAULT);
            let plan = plan_of(&session, limit);
            holdfast_env::sometimes!(SESSION_KEPT_ALIVE);
            if let Err(ended) = self.call(&method::SESSION_KEEP_ALIVE, &request, plan).await {
                tracing::debug!(range = %session.range, error = %ended.error, "session keep-alive");
                if ended.session_expired {
                    self.sessions.expire(session.identity.generation);
                }
            }
        }
    }

    pub(super) async fn close_sessions(&self, limit: Limit) {
        let open = self.open_sessions();
        let closing = open.iter().map(|(keyspace, session)| async move {
            // From here on no operation may begin under this identity.
            self.sessions.expire(session.identity.generation);
            let request = v1::SessionCloseRequest {
                keyspace: keyspace.clone(),
                range_id: session.range.0,
                client_id: session.identity.bytes.clone(),
            };
            let plan = plan_of(session, limit);
            // After an error the session ends by its idle timeout.
            let _ = self.call(&method::SESSION_CLOSE, &request, plan).await;
        });
        futures_util::future::join_all(closing).await;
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

fn plan_of(session: &RangeSession, limit: Limit) -> Plan<'static> {
    Plan {
        target: Target::Cached(session.range),
        prefer: Prefer::Leader,
        kind: Kind::Recognised,
        limit,
        waits: false,
    }
}
