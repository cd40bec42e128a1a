//! Takes a wait for a lock to the leader of its range, and to the next one if that changes.

use futures_util::FutureExt;
use holdfast_kv as kv;
use holdfast_kv::command::LockAcquire;
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::forward_request::Work;

use super::backoff::Backoff;
use super::{Destination, Router, messages, unsent};
use crate::api::{ApiError, Call, Header};
use crate::local::{Leadership, leader_lost};
use crate::query::{Proposed, lock_outcome};
use crate::topology::Locator;

impl Router {
    /// Takes a lock, waiting for it at the node that leads its range.
    ///
    /// # Errors
    /// [`ApiError::OutcomeUnknown`] if the wait has failed and its place in the queue may stay.
    pub(crate) async fn acquire_waiting(
        &self,
        call: &Call,
        place: Locator<'_>,
        acquire: LockAcquire,
    ) -> Result<(Header, kv::LockOutcome), ApiError> {
        let ttl_ms = acquire.ttl_ms;
        let mut is_queued = false;
        let ended = self.acquire_at_leaders(call, place, acquire, &mut is_queued).await;
        ended.map_err(|error| match is_queued.then(|| self.topology.resolve(place)) {
            None => error,
            // The queue has gone with its keyspace.
            Some(Err(gone @ ApiError::UnknownKeyspace(_))) => gone,
            Some(_) => left_in_queue(&error, ttl_ms, call.deadline),
        })
    }

    /// Does the same at one leader after the other. Sets `is_queued` if a place in the queue may
    /// stay after an error.
    async fn acquire_at_leaders(
        &self,
        call: &Call,
        place: Locator<'_>,
        acquire: LockAcquire,
        is_queued: &mut bool,
    ) -> Result<(Header, kv::LockOutcome), ApiError> {
        let items = vec![kv::Item { seq: 0, operation: Some(acquire.into()) }];
        let mut command = self.validator.command(call, None, items)?;
        let mut backoff = Backoff::new(call.deadline);
        let (mut hint, mut leadership) = (None, None);
        loop {
            let error = match self.topology.resolve(place) {
                Ok(target) => match self.route_to_leader(call, &target, hint) {
                    Ok(Destination::Local(replica)) => {
                        let who = &call.identity;
                        let deadline = call.deadline;
                        self.executor
                            .acquire_here(&replica, who, &mut command, deadline, is_queued)
                            .await
                    }
                    Ok(Destination::Remote(node)) => {
                        let work = Work::LockWait(command.to_bytes());
                        let answer = self.send(call, target.range, node, work).await;
                        *is_queued |= answer.as_ref().is_ok_and(messages::stays_queued);
                        answer.map_err(|error| unsent(error, call)).and_then(messages::proposed)
                    }
                    Err(error) => Err(error),
                }
                .and_then(Proposed::single),
                Err(error) => Err(error),
            };
            match error {
                Ok(answer) => return lock_outcome(answer),
                Err(error) => {
                    if error.is_elsewhere() {
                        self.still_led(place, &mut leadership)?;
                    }
                    hint = self.again(call, &mut backoff, error).await?;
                }
            }
        }
    }

    /// Ends the wait if this node's replica has been without a leader for a while. The caller keeps
    /// `leadership` from one check to the next.
    fn still_led(
        &self,
        place: Locator<'_>,
        leadership: &mut Option<Leadership>,
    ) -> Result<(), ApiError> {
        let Ok(range) = self.topology.resolve(place).map(|target| target.range) else {
            return Ok(());
        };
        let Some(replica) = self.topology.voter(range) else { return Ok(()) };
        let leadership = leadership.get_or_insert_with(|| Leadership::of(&replica));
        match leadership.lost().now_or_never() {
            Some(()) => Err(leader_lost(range)),
            None => Ok(()),
        }
    }
}

/// The error of a wait that ended with `error` and may have left its place in the queue.
fn left_in_queue(error: &ApiError, ttl_ms: u64, deadline: Deadline) -> ApiError {
    let text = error.to_string();
    let cause = text.strip_prefix("outcome unknown: ").unwrap_or(&text);
    let cause = cause.strip_suffix("; nothing was proposed").unwrap_or(cause);
    ApiError::OutcomeUnknown {
        reason: format!(
            "{cause}; the request may remain in the lock's queue until its TTL of {ttl_ms} ms \
             expires, and may still be granted the lock"
        ),
        deadline: error.is_late() || deadline.has_passed(),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};
    use std::time::Duration;

    use futures_util::stream::BoxStream;
    use holdfast_model::NodeId;
    use holdfast_wire::peer::v1 as peer;
    use holdfast_wire::v1::ErrorCode;

    use super::*;
    use crate::forward::{ForwardError, ForwardSender};
    use crate::testing::{Forwarded, call, gateway_beside};

    /// A node that has lost its leadership, and the place of the first wait with it if `is_queued`.
    #[derive(Debug)]
    struct Deposed {
        is_queued: AtomicBool,
    }

    impl ForwardSender for Deposed {
        fn forward(
            &self,
            _: NodeId,
            _: peer::ForwardRequest,
            _: Duration,
        ) -> Forwarded<peer::ForwardResponse> {
            let is_queued = self.is_queued.swap(false, Ordering::Relaxed);
            let error = ApiError::NoQuorum("no leader".into());
            let answer = messages::failed_wait_message(&error, is_queued);
            Box::pin(async move { Ok(answer) })
        }

        fn watch(
            &self,
            to: NodeId,
            _: peer::ForwardWatchRequest,
        ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
            Box::pin(async move { Err(ForwardError::NotSent(to, "not part of the test".into())) })
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_may_still_be_in_a_queue_is_not_told_that_nothing_happened() {
        let no_leader = "no leader; nothing was proposed";
        let left = "outcome unknown: no leader; the request may remain in the lock's queue until \
                    its TTL of 7000 ms expires, and may still be granted the lock";
        let expected =
            [(false, ErrorCode::NoQuorum, no_leader), (true, ErrorCode::OutcomeUnknown, left)];
        for (is_queued, code, text) in expected {
            let node = Deposed { is_queued: AtomicBool::new(is_queued) };
            let gateway = gateway_beside(Arc::new(node), 1);
            let acquire = LockAcquire {
                name: "lock".into(),
                owner: "owner".into(),
                ttl_ms: 7_000,
                wait: true,
                ..LockAcquire::default()
            };
            let place = Locator::Position { keyspace: "", position: 0 };
            let error =
                gateway.services.router.acquire_waiting(&call(), place, acquire).await.unwrap_err();
            assert_eq!((error.info().code(), error.to_string().as_str()), (code, text));
        }
    }
}
