//! Keeps client sessions working when their range splits.
//!
//! A *session* is the state with which a range (shard) recognizes a retried write. In a split, the
//! *parent* keeps the lower half of its keys, and the new *child* gets the upper half and a copy of
//! the sessions. Some clients open sessions by range ID, and learn of a split only from their own
//! copy of the *map*, the list of all ranges. Earlier SDKs cannot retry every request under a new
//! session ID, so two cases must work. Suppose that range 7 has split, with range 9 as its child:
//!
//! * A client with the old map opens session S at range 7, and writes a key of range 9, which has
//!   never had S. This node finds S open at range 7, opens it at range 9, and repeats the write.
//! * A client opened S before the split. It gets the new map, and opens S at range 9, which already
//!   has a copy. That *takeover* succeeds only once the copy has been unused for 200 ms, the
//!   longest pause between two attempts of a write.
//!
//! A range's *epoch* is 1 at first, and increases with each split. The `routes` know the recent
//! splits, and call a child *new* until the map has listed it for 2 s. A command has one *item* for
//! each operation. A session's `watermark` is the lowest sequence number that its client may still
//! retry.
//!
//! Invariants:
//! * A child gets a session only if it is open at the child's parent.
//! * A command is repeated only if none of its items was executed.

use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use holdfast_env::defect;
use holdfast_kv as kv;
use holdfast_kv::command::{SessionKeepAlive, SessionOpen};
use holdfast_model::RangeId;
use holdfast_runtime::{Deadline, sleep};
use holdfast_wire::v1::ErrorInfo;

use super::Router;
use crate::query::{CommandResult, ItemResult};
use crate::topology::Locator;
use crate::types::{ApiError, CallContext, Header};

/// Longest time that a write waits to get its session from the ranges that its range was split
/// from, which may have no leader.
const INHERIT_WAIT_MAX: Duration = Duration::from_secs(1);
/// Time that such a write keeps for its response. A late refusal would leave the outcome unknown.
const RESPONSE_MARGIN: Duration = Duration::from_millis(50);

impl Router {
    /// Opens a session in `range`, or takes over the one that it has inherited. A takeover requires
    /// that the session has been unused for `SessionOpen::QUIET`, the longest pause of an SDK
    /// between two attempts.
    pub(crate) async fn open_session(
        &self,
        call: &CallContext,
        keyspace: &str,
        range: RangeId,
        open: SessionOpen,
    ) -> Result<(Header, kv::Outcome), ApiError> {
        let routes = &self.topology.map.routes;
        let epoch = routes.newest_epoch(range);
        let attempt = |takes_over| {
            let open = SessionOpen { takes_over, ..open.clone() };
            self.execute_operation(call, Locator::Range { keyspace, range }, None, open)
        };
        let Some(wait) =
            routes.child_age(range).and_then(|age| SessionOpen::QUIET.checked_sub(age))
        else {
            return attempt(epoch.0 > 1).await;
        };
        // In a new child, the session may have been unused only because there was no leader yet. So
        // the takeover waits until the child is old enough.
        let takeover_at = Deadline::after(wait);
        match attempt(false).await {
            Err(ApiError::SessionExpired)
                if takeover_at.remaining() < call.deadline.remaining() =>
            {
                sleep(takeover_at.remaining()).await;
                attempt(true).await
            }
            opened => opened,
        }
    }

    /// Provides the session for a command that `range` has refused for lack of it. Returns whether
    /// to repeat the command.
    pub(crate) async fn provide_session(
        &self,
        call: &CallContext,
        range: RangeId,
        client: &Bytes,
    ) -> bool {
        let wait = INHERIT_WAIT_MAX.min(call.deadline.remaining().saturating_sub(RESPONSE_MARGIN));
        let recent = self.topology.map.routes.recent_parent(range).filter(|_| !wait.is_zero());
        let Some((keyspace, _)) = recent else { return false };
        let soon = CallContext { deadline: Deadline::after(wait), ..call.clone() };
        self.inherit_session(&soon, &keyspace, range, client).await.is_ok()
    }

    /// Passes the session of `client` down to `range` from the nearest ancestor in which it is
    /// open, unless `range` has it already.
    fn inherit_session<'a>(
        &'a self,
        call: &'a CallContext,
        keyspace: &'a str,
        range: RangeId,
        client: &'a Bytes,
    ) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(async move {
            let at = Locator::Range { keyspace, range };
            let keep = SessionKeepAlive { client: client.clone(), watermark: 0 };
            match self.execute_operation(call, at, None, keep).await {
                Err(ApiError::SessionExpired) => {}
                kept => return kept.map(drop),
            }
            let parent = self.topology.map.routes.recent_parent(range);
            let (_, parent) = parent.ok_or(ApiError::SessionExpired)?;
            // The recursion ends, because a parent has a lower ID than its child.
            self.inherit_session(call, keyspace, parent, client).await?;
            let open = SessionOpen { parent: parent.0, ..SessionOpen::new(client.clone()) };
            self.execute_operation(call, at, None, open).await.map(drop)
        })
    }

    /// Replaces `SessionExpired` from a new child with `Split`, which makes the client refresh its
    /// map. With an older map, it has opened the session at the parent, and would do so with every
    /// new session ID.
    pub(super) fn defer_expiry(&self, range: RangeId, proposed: &mut CommandResult) {
        if proposed.items.iter().any(is_expired) && self.defers_expiry(range) {
            for item in proposed.items.iter_mut().filter(|item| is_expired(item)) {
                *item = Err(ApiError::Split { epoch: proposed.header.epoch });
            }
        }
    }

    /// Whether [`Self::defer_expiry`] applies to `range`.
    pub(super) fn defers_expiry(&self, range: RangeId) -> bool {
        // Seeded bug, enabled only by tests: the expiry is reported at once.
        self.topology.map.routes.is_new_child(range) && !defect!(EXPIRED_AT_ONCE)
    }

    /// Marks the items of a batch as retryable if they failed with `SessionExpired` after a split.
    /// SDKs before 0.1.0 would treat the items as invalid, and their `holdfast load` would skip
    /// them. Later SDKs go by the error code, which stays the same.
    pub(crate) fn mark_expired_items_retryable(
        &self,
        CommandResult { header, items }: &mut CommandResult,
    ) {
        let routes = &self.topology.map.routes;
        // `expects_retries`: clients may still retry writes from before they learned of a split.
        let follows_split = || routes.expects_retries() || routes.is_new_child(header.range);
        if header.epoch.0 > 1 && items.iter().any(is_expired) && follows_split() {
            let info = ErrorInfo { retryable: true, ..ApiError::SessionExpired.info() };
            for item in items.iter_mut().filter(|item| is_expired(item)) {
                *item = Err(ApiError::Forwarded(info.clone().into()));
            }
        }
    }
}

/// Whether nothing was executed because the session is not open in the range.
pub(super) fn lacks_session(CommandResult { items, .. }: &CommandResult) -> bool {
    // An item whose key a split has given to another range.
    let is_foreign = |item: &ItemResult| item.as_ref().is_err_and(ApiError::is_split);
    items.iter().all(|item| is_expired(item) || is_foreign(item)) && items.iter().any(is_expired)
}

fn is_expired(item: &ItemResult) -> bool {
    matches!(item, Err(ApiError::SessionExpired))
}
