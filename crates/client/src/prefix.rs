//! Deleting all keys with a prefix.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_wire::v1;

use crate::attempts::as_unknown;
use crate::call::{Ended, Kind, Limit, Plan, Prefer, Target};
use crate::client::{Client, check_deadline};
use crate::error::Error;
use crate::map::Range;
use crate::method;
use crate::mutate::SESSIONS_MAX;
use crate::options::awaitable;
use crate::session::Ticket;
use crate::streams::shared_position;
use crate::types::ReadPoint;

/// Maximum number of deadlines that one step of a removal may use up while it is in progress.
const LATE_MAX: u32 = 3;

impl Client {
    /// Deletes every key that starts with `prefix`.
    ///
    /// The delete proceeds in steps of at most 100,000 keys per range, and each step is one
    /// revision of its range. It is therefore atomic only if all keys have the same `{tag}` and fit
    /// in one step.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let deleted = client.delete_prefix("{cart:7}/").await?;
    /// println!("deleted {deleted} keys");
    /// # Ok(())
    /// # }
    /// ```
    pub fn delete_prefix(&self, prefix: impl Into<Bytes>) -> DeletePrefix {
        DeletePrefix {
            client: self.clone(),
            prefix: prefix.into(),
            progress: Callback(None),
            points: Callback(None),
        }
    }
}

/// A request that deletes all keys with a prefix. Created by [`Client::delete_prefix`].
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct DeletePrefix {
    client: Client,
    prefix: Bytes,
    /// Called with the number of keys deleted so far.
    progress: Callback<u64>,
    /// Called with each revision that deleted keys.
    points: Callback<ReadPoint>,
}

/// A function of the caller, if it has set one.
#[derive(Clone)]
struct Callback<T>(Option<Arc<dyn Fn(T) + Send + Sync>>);

impl<T> fmt::Debug for Callback<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_some() { "Callback(set)" } else { "Callback(none)" })
    }
}

impl DeletePrefix {
    /// Sets the time limit of each step, including retries. It must be greater than zero and at
    /// most 60 s.
    ///
    /// The number of steps is not limited. If a step may still be in progress at its deadline, the
    /// client waits up to twice that time in addition.
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.client.deadline = deadline;
        self
    }

    /// Calls `progress` with the number of keys deleted so far, after every step except the last.
    pub fn on_progress(mut self, progress: impl Fn(u64) + Send + Sync + 'static) -> Self {
        self.progress = Callback(Some(Arc::new(progress)));
        self
    }

    /// Calls `deleted` with each revision at which a range has deleted keys, as soon as its step is
    /// acknowledged. The history before these revisions has the values that were deleted.
    ///
    /// A step whose outcome is unknown reports nothing, and neither do servers of version 0.1.0.
    pub fn on_revision(mut self, deleted: impl Fn(ReadPoint) + Send + Sync + 'static) -> Self {
        self.points = Callback(Some(Arc::new(deleted)));
        self
    }

    /// Deletes the keys and returns their number.
    ///
    /// # Errors
    /// After [`Error::Unknown`], some of the keys may have been deleted, and you can repeat the
    /// request. After any other error, nothing was deleted.
    pub async fn send(self) -> Result<u64, Error> {
        check_deadline(self.client.deadline)?;
        let mut deleted: u64 = 0;
        loop {
            let answer = match self.step().await {
                Ok(answer) => answer,
                Err(error) if deleted == 0 => return Err(error),
                Err(error) => {
                    return Err(Error::Unknown(format!(
                        "failed after deleting {deleted} keys: {error}"
                    )));
                }
            };
            deleted = deleted.saturating_add(answer.deleted);
            if let Callback(Some(report)) = &self.points {
                answer.points.iter().for_each(|point| report(point.into()));
            }
            if !answer.more {
                return Ok(deleted);
            }
            if let Callback(Some(progress)) = &self.progress {
                progress(deleted);
            }
        }
    }

    /// Deletes as many keys as the servers delete in one call.
    async fn step(&self) -> Result<v1::DeleteResponse, Error> {
        let mut sessions = 1;
        loop {
            match self.step_in_session().await {
                Ok(answer) => return Ok(answer),
                // No range has deleted anything: retry under another identity.
                Err(Ended { session_expired: true, .. }) if sessions < SESSIONS_MAX => {
                    sessions += 1;
                }
                Err(ended) => return Err(ended.error),
            }
        }
    }

    /// As [`DeletePrefix::step`]; `session_expired`: a range has forgotten this client's identity
    /// or has left the map, and nothing was deleted.
    async fn step_in_session(&self) -> Result<v1::DeleteResponse, Ended> {
        let client = &self.client;
        let mut limit = client.limit();
        let place = shared_position(&self.prefix);
        let target = Target::Position(&client.keyspace, place.unwrap_or_default());
        let range = client.inner.resolve(target, limit).await?;
        let mut tickets = if client.inner.config.sessions {
            self.number(place, limit).await.map_err(|error| {
                let session_expired = matches!(error, Error::FailedPrecondition(_));
                Ended { error, session_expired }
            })?
        } else {
            Vec::new()
        };
        let request = v1::DeleteRequest {
            keyspace: client.wire_keyspace(),
            key: self.prefix.clone(),
            session: tickets.first().map(Ticket::tag),
            direct: client.inner.config.direct,
            prefix: true,
            ..Default::default()
        };
        let kind = if tickets.is_empty() { Kind::Once } else { Kind::Recognised };
        let target = match (&range, place) {
            (Some(_), Some(_)) => target,
            _ => Target::Anyone,
        };
        let mut late = 1;
        loop {
            let plan = Plan { target, prefer: Prefer::Leader, kind, limit, waits: false };
            let ended = match client.inner.call(&method::DELETE, &request, plan).await {
                Ok(answer) => {
                    tickets.iter_mut().for_each(Ticket::answer);
                    return Ok(answer);
                }
                Err(ended) => ended,
            };
            let is_under_way = ended.error.is_unknown() && !ended.session_expired;
            if is_under_way && kind == Kind::Recognised && late < LATE_MAX {
                // Under the same numbers the ranges return the result of the step, or continue it.
                (late, limit) = (late + 1, client.limit());
                continue;
            }
            let expired = tickets.first().filter(|_| ended.session_expired);
            if let Some(ticket) = expired {
                client.inner.sessions.expire(ticket.generation());
            }
            // An earlier call may have deleted keys, whatever the reason for this refusal. If one
            // range refused a removal and another executed it, servers report an unknown outcome.
            let error = if late > 1 { as_unknown(&ended.error) } else { ended.error };
            let session_expired = ended.session_expired && !error.is_unknown();
            return Err(Ended { error, session_expired });
        }
    }

    /// Assigns one number in the session of every range that may store keys with the prefix.
    async fn number(&self, place: Option<u64>, limit: Limit) -> Result<Vec<Ticket>, Error> {
        let client = &self.client;
        let ranges: Vec<Arc<Range>> = {
            let routes = client.inner.cache.routes();
            match place {
                Some(place) => {
                    routes.range_at(&client.keyspace, place).ok().cloned().into_iter().collect()
                }
                None => routes.ranges(&client.keyspace).unwrap_or_default().to_vec(),
            }
        };
        let open = |range: Arc<Range>| async move {
            client.inner.session(&client.keyspace, &range, limit).await
        };
        let mut sessions =
            futures_util::future::try_join_all(ranges.iter().cloned().map(open)).await?;
        let is_mixed = |s: &[Arc<crate::session::RangeSession>]| {
            let first = s.first().map(|session| session.identity.generation);
            s.iter().any(|session| Some(session.identity.generation) != first)
        };
        if is_mixed(&sessions) {
            // The identity changed while the sessions were opened: open them again.
            sessions = futures_util::future::try_join_all(ranges.into_iter().map(open)).await?;
        }
        if is_mixed(&sessions) {
            return Err(Error::Unavailable("this client's sessions keep expiring".to_owned()));
        }
        let begin = client.inner.sessions.begin_everywhere(&sessions);
        limit.deadline.limit(begin).await.map_err(|_| Error::Deadline {
            deadline: limit.total,
            last: "this client has too many requests in flight".to_owned(),
        })
    }
}

awaitable!(DeletePrefix => u64, send);
