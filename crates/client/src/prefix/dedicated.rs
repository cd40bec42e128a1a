//! A dedicated session for one step of a prefix deletion, used while ranges are splitting.
//!
//! A *session* lets a range (shard) deduplicate writes by client id and sequence number. A range
//! owns a *span* of key hashes. A split gives half of it to a *child*, and raises the range's
//! *epoch*.
//!
//! A deletion usually reaches all ranges, so it needs one client id that has a session in all of
//! them. The client's regular id does not suit: the client replaces it when it first writes to the
//! child of a split. During a series of splits, it may never stay the same long enough to be opened
//! everywhere.
//!
//! A dedicated id is used for this one step only, so a child can safely inherit its session. Once
//! opened, the session is therefore valid in the whole span, however often that splits.
//!
//! A *step* is one request of the deletion. A `Ticket` holds its sequence number, and a `Limit` is
//! its time limit. The client's *routes* (`cache`) are its copy of the list of ranges.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::{StreamExt, TryStreamExt, stream};
use holdfast_model::{KeyspaceId, Span};

use crate::attempts::ATTEMPTS_MAX;
use crate::call::{CallError, Limit};
use crate::client::{Client, OPENS_AT_ONCE};
use crate::error::Error;
use crate::map::Range;
use crate::session::{RangeSession, Ticket};

/// The spans in which the session is open, by their starts.
type Covered = BTreeMap<u64, Span>;

impl Client {
    /// Opens a new session in all ranges of `keyspace`, and returns one sequence number in it.
    ///
    /// # Errors
    /// As [`crate::client::Inner::session`].
    pub(super) async fn number_in_dedicated_session(
        &self,
        keyspace: KeyspaceId,
        limit: Limit,
    ) -> Result<Ticket, Error> {
        let session = self.inner.sessions.dedicated(keyspace);
        let mut covered = Covered::new();
        // Each round handles the ranges that have split during the previous one.
        for _ in 0..ATTEMPTS_MAX {
            let ranges = self.ranges();
            if ranges.first().is_none_or(|range| range.descriptor.keyspace != keyspace) {
                let text = format!("keyspace {:?} was dropped or replaced", self.keyspace_name());
                return Err(Error::FailedPrecondition(text));
            }
            let missing = ranges.iter().filter(|range| !covers(&covered, range.descriptor.span));
            let opening: Vec<_> =
                missing.map(|range| self.open_dedicated(&session, range.clone(), limit)).collect();
            if !opening.is_empty() {
                let opened: Vec<Option<Span>> =
                    stream::iter(opening).buffer_unordered(OPENS_AT_ONCE).try_collect().await?;
                covered.extend(opened.into_iter().flatten().map(|span| (span.start, span)));
                continue;
            }
            let Some(ticket) = self.inner.sessions.begin_now(&session, 1) else { break };
            // Ties the session to each range. If the client gives up on the deletion, its next
            // write to a range then first makes that range reject this sequence number.
            ranges.iter().for_each(|range| range.state.session.adopt(&session));
            // If a range has split meanwhile, release the unused number and wait for the new
            // routes.
            if ranges.iter().all(|range| range.is_current()) {
                return Ok(ticket);
            }
            ticket.withdraw();
            self.inner.cache.finish_installing();
        }
        Err(Error::Unavailable("the ranges of the keyspace keep splitting".to_owned()))
    }

    /// Opens `session` in `range`, and returns its span; `None` if it has split.
    async fn open_dedicated(
        &self,
        session: &RangeSession,
        range: Arc<Range>,
        limit: Limit,
    ) -> Result<Option<Span>, Error> {
        match self.inner.open_in(&self.keyspace, range.id(), session, limit).await {
            Ok(epoch) if epoch > range.descriptor.epoch => {
                // Waits until the client's routes show the split.
                self.inner.catch_up(range.id(), epoch, limit).await.map(|()| None)
            }
            Ok(_) => Ok(Some(range.descriptor.span)),
            Err(CallError { session_expired: true, .. }) => {
                // The session is too new to have ended. So the range has inherited it, or the
                // keyspace was replaced, which the next round finds in a newer map.
                let _ = self.inner.cache.refresh(self.inner.cache.version(), limit.deadline).await;
                Ok(Some(range.descriptor.span))
            }
            Err(ended) => Err(self.inner.unopened(ended.error, range.id(), limit)),
        }
    }
}

fn covers(covered: &Covered, span: Span) -> bool {
    covered.range(..=span.start).next_back().is_some_and(|(_, open)| open.covers(span))
}
