//! Executes a single write exactly once.
//!
//! The request carries a *session tag*: the client id and a sequence number, by which the range
//! (shard) deduplicates retries. A *session* is the range's record of one client's recent writes.
//! If it has expired and the write provably did not run, the write is sent again in a new session.

use holdfast_wire::v1;

use crate::attempts::Attempts;
use crate::call::{CallError, Kind, Limit, Plan, Prefer, ResponseMessage, Target};
use crate::client::Client;
use crate::error::Error;
use crate::method::Method;

/// Maximum number of sessions in which an operation that was provably not executed is tried.
pub(crate) const SESSIONS_MAX: usize = 3;

/// A request that can carry a session tag.
pub(crate) trait Tagged: prost::Message {
    fn set_session(&mut self, tag: v1::SessionTag);

    /// Whether it can take seconds, and would begin from the start if it were sent again.
    fn is_slow(&self) -> bool {
        false
    }
}

macro_rules! tagged {
    ($($name:ident),*) => {
        $(impl Tagged for v1::$name {
            fn set_session(&mut self, tag: v1::SessionTag) {
                self.session = Some(tag);
            }
        })*
    };
}

tagged!(PutRequest, DeleteRequest, IncrementRequest);
tagged!(LeaseGrantRequest, LeaseRevokeRequest);

impl Client {
    /// Executes `request`, one operation on the key whose hash is `position`, exactly once, or at
    /// most once if the client has no sessions.
    ///
    /// # Errors
    /// As [`crate::call`].
    pub(crate) async fn mutate<Q: Tagged, S: ResponseMessage>(
        &self,
        method: &Method<Q, S>,
        mut request: Q,
        position: u64,
        limit: Limit,
    ) -> Result<S, Error> {
        let target = Target::Position(&self.keyspace, position);
        // The routing and retry options. `Kind::Once` never resends a request that may have run,
        // and `Deduplicated` does. `waits` is only for requests that block, such as for a lock.
        let mut plan =
            Plan { target, prefer: Prefer::Leader, kind: Kind::Once, limit, waits: false };
        if !self.inner.config.sessions {
            return self.inner.call(method, &request, plan).await.map_err(|ended| ended.error);
        }
        plan.kind = Kind::Deduplicated;
        let mut last = None;
        for _ in 0..SESSIONS_MAX {
            // The ticket reserves one sequence number until the write has its response.
            let numbered = self.inner.number_at(&self.keyspace, target, 1, limit).await?;
            // `None` means that the client does not route, and so cannot use a session.
            let Some((_, mut ticket)) = numbered else { break };
            request.set_session(ticket.tag());
            let mut attempts = Attempts::new(&plan);
            if request.is_slow() {
                // Gives the first attempt half of the whole time limit.
                attempts = attempts.beginning_with(limit.total / 2);
            }
            match self.inner.attempt(method, &request, target, &mut attempts).await {
                Ok(reply) => {
                    ticket.record_response();
                    return Ok(reply.response);
                }
                Err(CallError { error, session_expired: true }) => {
                    self.inner.sessions.expire(ticket.generation());
                    if error.is_unknown() {
                        return Err(error);
                    }
                    last = Some(error);
                }
                Err(CallError { error, .. }) => return Err(error),
            }
        }
        Err(last.unwrap_or(Error::Closed))
    }
}
