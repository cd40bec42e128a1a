//! Deletes all keys with a prefix, in one transaction or in steps of bounded size.
//!
//! Keys are hashed to ranges (shards), so a step reaches every range of the keyspace, unless the
//! prefix contains a `{tag}` (a part in braces, which alone is hashed). A range deduplicates
//! retries by the sequence numbers of a client's *session*. To run exactly once, a step therefore
//! needs the same sequence number in a session of each range.

mod dedicated;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_model::Splits;
use holdfast_runtime::Elapsed;
use holdfast_wire::v1;

use crate::attempts::as_unknown;
use crate::call::{CallError, Kind, Limit, Plan, Prefer, Target};
use crate::client::{Client, OPENS_AT_ONCE, check_deadline, too_many_in_flight};
use crate::error::Error;
use crate::guard::Guard;
use crate::map::Range;
use crate::method;
use crate::mutate::SESSIONS_MAX;
use crate::operation::Operation;
use crate::options::awaitable;
use crate::session::{RangeSession, Ticket};
use crate::streams::shared_position;
use crate::types::ReadPoint;

/// Longest wait for a step that is in progress, as a multiple of its time limit.
const PERIODS_MAX: u32 = 3;

impl Client {
    /// Deletes every key that starts with `prefix`.
    ///
    /// The delete proceeds in steps of at most 100,000 keys per range, and each step is one
    /// revision of its range. It is therefore atomic only if all keys have the same `{tag}` and fit
    /// in one step, or with [`DeletePrefix::atomic`].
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
            is_atomic: false,
            guard: None,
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
    is_atomic: bool,
    guard: Option<Guard>,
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

    /// Deletes all keys in one transaction. With more than 100,000 keys, the request fails with
    /// [`Error::Invalid`] and deletes nothing.
    pub fn atomic(mut self) -> Self {
        self.is_atomic = true;
        self
    }

    /// Requires that a grant of a lock, a leadership or a permit still holds; see [`Guard`]. This
    /// also makes the delete [atomic](DeletePrefix::atomic).
    pub fn guard(mut self, guard: impl Into<Guard>) -> Self {
        self.guard = Some(guard.into());
        self.atomic()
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
            let response = match self.step().await {
                Ok(response) => response,
                Err(error) if deleted == 0 => return Err(error),
                Err(error) => {
                    return Err(Error::Unknown(format!(
                        "failed after deleting {deleted} keys: {error}"
                    )));
                }
            };
            deleted = deleted.saturating_add(response.deleted);
            if let Callback(Some(report)) = &self.points {
                response.points.iter().for_each(|point| report(point.into()));
            }
            if !response.more {
                return Ok(deleted);
            }
            if let Callback(Some(progress)) = &self.progress {
                progress(deleted);
            }
        }
    }

    /// Deletes as many keys as the servers delete in one call.
    async fn step(&self) -> Result<v1::DeleteResponse, Error> {
        if self.is_atomic {
            return Box::pin(self.in_transaction()).await;
        }
        let mut sessions = 1;
        loop {
            match self.step_in_session(sessions > 1).await {
                Ok(response) => return Ok(response),
                // No range has deleted anything: retry under another identity.
                Err(CallError { session_expired: true, .. }) if sessions < SESSIONS_MAX => {
                    sessions += 1;
                }
                Err(ended) => return Err(ended.error),
            }
        }
    }

    /// Deletes all keys in one step.
    async fn in_transaction(&self) -> Result<v1::DeleteResponse, Error> {
        let mut txn = self.client.txn().then(Operation::delete_prefix(self.prefix.clone()));
        if let Some(guard) = &self.guard {
            txn = txn.guard(guard);
        }
        let v1::TxnResponse { results, mut points, unchanged_range_ids, .. } =
            txn.execute().await?;
        let deleted = results.first().map_or(0, |result| result.count);
        points.retain(|point| deleted > 0 && !unchanged_range_ids.contains(&point.range_id));
        Ok(v1::DeleteResponse { deleted, points, ..Default::default() })
    }

    /// Makes one step in the current sessions. `session_expired` in the error means that nothing
    /// was deleted, because a range has forgotten this client's id, has split or has left the map.
    /// `is_repeat` is set if the previous try failed in that way.
    async fn step_in_session(&self, is_repeat: bool) -> Result<v1::DeleteResponse, CallError> {
        let client = &self.client;
        let mut limit = client.limit();
        let place = shared_position(&self.prefix);
        let target = Target::Position(&client.keyspace, place.unwrap_or_default());
        let range = client.inner.resolve(target, limit).await?;
        let mut tickets = if client.inner.config.sessions {
            self.number(place, is_repeat, limit).await.map_err(|error| {
                let session_expired = matches!(error, Error::FailedPrecondition(_));
                CallError { error, session_expired }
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
        let kind = if tickets.is_empty() { Kind::Once } else { Kind::Deduplicated };
        let target = match (&range, place) {
            (Some(_), Some(_)) => target,
            _ => Target::Anyone,
        };
        let mut periods = 1;
        loop {
            let plan = Plan { target, prefer: Prefer::Leader, kind, limit, waits: false };
            let ended = match client.inner.call(&method::DELETE, &request, plan).await {
                Ok(response) => {
                    tickets.iter_mut().for_each(Ticket::record_response);
                    return Ok(response);
                }
                Err(ended) => ended,
            };
            let is_in_progress = ended.error.is_unknown() && !ended.session_expired;
            if is_in_progress && kind == Kind::Deduplicated && periods < PERIODS_MAX {
                // Under the same numbers the ranges return the result of the step, or continue it.
                (periods, limit) = (periods + 1, client.limit());
                continue;
            }
            let expired = tickets.first().filter(|_| ended.session_expired);
            if let Some(ticket) = expired {
                client.inner.sessions.expire(ticket.generation());
            }
            // An earlier call may have deleted keys, whatever the reason for this failure. If one
            // range refused a removal and another executed it, servers report an unknown outcome.
            let error = if periods > 1 { as_unknown(&ended.error) } else { ended.error };
            let session_expired = ended.session_expired && !error.is_unknown();
            return Err(CallError { error, session_expired });
        }
    }

    /// Assigns one number in the session of every range that may store keys with the prefix.
    async fn number(
        &self,
        place: Option<u64>,
        is_repeat: bool,
        limit: Limit,
    ) -> Result<Vec<Ticket>, Error> {
        let client = &self.client;
        if let Some(place) = place {
            let target = Target::Position(&client.keyspace, place);
            let numbered = client.inner.number_at(&client.keyspace, target, 1, limit).await?;
            return Ok(numbered.into_iter().map(|(_, ticket)| ticket).collect());
        }
        let ranges = client.ranges();
        let Some(keyspace) = ranges.first().map(|range| range.descriptor.keyspace) else {
            return Ok(Vec::new());
        };
        let splits = client.inner.cache.routes().map.keyspace_with_id(keyspace).map(|k| k.splits);
        let may_split = splits.is_some_and(Splits::may_split);
        if !(may_split && is_repeat)
            && let Some(tickets) = client.number_everywhere(&ranges, limit).await?
        {
            return Ok(tickets);
        }
        Ok(vec![client.number_in_dedicated_session(keyspace, limit).await?])
    }
}

impl Client {
    /// Assigns one number in this client's sessions in `ranges`; `None` if its identity has changed
    /// or one of the ranges has split meanwhile.
    async fn number_everywhere(
        &self,
        ranges: &[Arc<Range>],
        limit: Limit,
    ) -> Result<Option<Vec<Ticket>>, Error> {
        let opening: Vec<_> =
            ranges.iter().map(|range| self.inner.session(&self.keyspace, range, limit)).collect();
        let mut opening = stream::iter(opening).buffered(OPENS_AT_ONCE);
        let mut sessions: Vec<Arc<RangeSession>> = Vec::with_capacity(ranges.len());
        while let Some(session) = opening.try_next().await? {
            let generation = session.identity.generation;
            if sessions.first().is_some_and(|first| first.identity.generation != generation) {
                return Ok(None);
            }
            sessions.push(session);
        }
        let begin = limit.deadline.limit(self.inner.sessions.begin_everywhere(&sessions));
        let tickets = begin.await.map_err(|Elapsed| too_many_in_flight(limit))?;
        if ranges.iter().all(|range| range.is_current()) {
            return Ok(Some(tickets));
        }
        tickets.into_iter().for_each(Ticket::withdraw);
        Ok(None)
    }
}

awaitable!(DeletePrefix => u64, send);
