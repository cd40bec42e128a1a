//! Routes a blocking lock request to the leader of the lock's range, and to each later leader.
//!
//! The request waits in the lock's queue, and may have no deadline. The search for a leader does
//! have one. The number of waits is limited here, by each replica, and by the queue of each lock.
//!
//! A *range* is a shard. A `Locator` addresses the lock, and `topology` resolves it to its current
//! range. A *wait* is one blocking request, and its *owner* is the ID that the client has chosen
//! for it. `LockOwnerStatus::Absent` means that the owner neither holds the lock nor is queued.

use std::time::Duration;

use futures_util::FutureExt;
use holdfast_kv as kv;
use holdfast_kv::command::LockAcquire;
use holdfast_model::NodeId;
use holdfast_runtime::Deadline;
use holdfast_wire::peer::v1::forward_request::Work;
use holdfast_wire::v1::ErrorCode;

use super::retries::RetryBackoff;
use super::{Destination, Router, forward_error, messages};
use crate::local::{Leadership, leader_lost, step_deadline};
use crate::query::{CommandResult, lock_outcome};
use crate::topology::Locator;
use crate::types::{ApiError, CallContext, Header};

/// Maximum number of waits that a node forwards at a time. Each takes a stream of a connection
/// between nodes, and at least half of those must stay free for reads.
pub(super) const FORWARDED_WAITS_MAX: usize = 2_048;
/// Time after which a wait that was refused for that limit may be repeated.
const FULL_RETRY: Duration = Duration::from_millis(250);
/// An attempt that lasts this long has waited in the queue.
const WAITED_MIN: Duration = Duration::from_secs(1);
/// A wait that returns without the lock and with more time left than this has ended early, and is
/// repeated. The leader reserves less time than this for its response.
const REST_MIN: Duration = Duration::from_secs(1);

impl Router {
    /// Takes a lock, waiting for it at the node that leads its range.
    ///
    /// # Errors
    /// [`ApiError::OutcomeUnknown`] if the wait has failed and its queue entry may remain.
    pub(crate) async fn acquire_waiting(
        &self,
        call: &CallContext,
        locator: Locator<'_>,
        acquire: LockAcquire,
    ) -> Result<(Header, kv::LockOutcome), ApiError> {
        let ttl_ms = acquire.ttl_ms;
        let mut is_queued = false;
        let ended = self.acquire_at_leaders(call, locator, acquire, &mut is_queued).await;
        ended.map_err(|error| match is_queued.then(|| self.topology.resolve(locator)) {
            None => error,
            // The queue has gone with its keyspace.
            Some(Err(gone @ ApiError::UnknownKeyspace(_))) => gone,
            Some(_) => left_in_queue(&error, ttl_ms, call.deadline),
        })
    }

    /// Waits for the lock at one leader after another. Sets `is_queued` if a queue entry may remain
    /// after an error.
    async fn acquire_at_leaders(
        &self,
        call: &CallContext,
        locator: Locator<'_>,
        acquire: LockAcquire,
        is_queued: &mut bool,
    ) -> Result<(Header, kv::LockOutcome), ApiError> {
        let items = vec![kv::Item { seq: 0, operation: Some(acquire.into()) }];
        let mut command = self.validator.command(call, None, items)?;
        let mut retries = RetryBackoff::new(step_deadline(call.deadline));
        // `hint` is the leader that the last rejection named.
        let (mut hint, mut leadership) = (None, None);
        loop {
            let waited = Deadline::after(WAITED_MIN);
            let response = self.acquire_once(call, locator, hint, &mut command, is_queued).await;
            if waited.has_passed() {
                // The time to find a leader counts from the loss of the last one.
                (retries, leadership) = (RetryBackoff::new(step_deadline(call.deadline)), None);
            }
            let error = match response.and_then(CommandResult::single).and_then(lock_outcome) {
                // Nodes of version 0.1.0 end a wait at their maximum deadline.
                Ok((_, lock))
                    if lock.standing == kv::LockOwnerStatus::Absent
                        && call.deadline.remaining() > REST_MIN =>
                {
                    continue;
                }
                Ok(response) => return Ok(response),
                // A retry by the same owner finds the queue entry or grant that this attempt may
                // have left.
                Err(error) if is_interrupted(&error) => {
                    *is_queued = true;
                    ApiError::NoQuorum(error.to_string())
                }
                Err(error) => error,
            };
            // `may_retry_elsewhere`: the replica did nothing, and another one may serve the
            // request. Give up if the range has been without a leader for too long.
            if error.may_retry_elsewhere() {
                self.check_has_leader(locator, &mut leadership)?;
            }
            hint = self.back_off_or_fail(call, &mut retries, error).await?;
        }
    }

    /// Waits at the presumed leader.
    async fn acquire_once(
        &self,
        call: &CallContext,
        locator: Locator<'_>,
        hint: Option<NodeId>,
        command: &mut kv::Command,
        is_queued: &mut bool,
    ) -> Result<CommandResult, ApiError> {
        let target = self.topology.resolve(locator)?;
        let proposed = match self.route_to_leader(call, &target, hint)? {
            Destination::Local(replica) => {
                let who = &call.identity;
                self.executor
                    .acquire_locally(&replica, who, command, call.deadline, is_queued)
                    .await
            }
            Destination::Remote(node) => {
                let _permit = self.forwarded_waits.try_acquire().ok_or_else(too_many_waits)?;
                let work = Work::LockWait(command.to_bytes());
                let response = self.send(call, target.range, node, work).await;
                *is_queued |= response.as_ref().is_ok_and(messages::stays_queued);
                response.map_err(|error| forward_error(error, call)).and_then(messages::proposed)
            }
        };
        // After a split, the queue entry is in the half that owns the lock's name.
        // So record any split that the response reveals, for routing the next attempt.
        let proposed = proposed.map_err(|error| self.learn_from_error(target.range, error))?;
        self.record_epochs(&target, &proposed);
        Ok(proposed)
    }

    /// Ends the wait if this node's replica has been without a leader for a while. The caller keeps
    /// `leadership` from one check to the next.
    fn check_has_leader(
        &self,
        locator: Locator<'_>,
        leadership: &mut Option<Leadership>,
    ) -> Result<(), ApiError> {
        let Ok(range) = self.topology.resolve(locator).map(|target| target.range) else {
            return Ok(());
        };
        let Some(replica) = self.topology.local_voter(range) else { return Ok(()) };
        let leadership = leadership.get_or_insert_with(|| Leadership::of(&replica));
        match leadership.lost().now_or_never() {
            Some(()) => Err(leader_lost(range)),
            None => Ok(()),
        }
    }
}

/// Whether an attempt ended with an unknown outcome because its leader or its connection was lost.
fn is_interrupted(error: &ApiError) -> bool {
    error.info().code() == ErrorCode::OutcomeUnknown && !error.is_late()
}

fn too_many_waits() -> ApiError {
    let what = format!("this node forwards at most {FORWARDED_WAITS_MAX} waits for locks");
    ApiError::Overloaded { what, retry_after: FULL_RETRY }
}

/// Returns the error for a wait that failed with `error` and may have left its queue entry behind.
fn left_in_queue(error: &ApiError, ttl_ms: u64, deadline: Deadline) -> ApiError {
    let cause = error.cause_text();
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
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures_util::future::{join_all, pending};
    use futures_util::stream::BoxStream;
    use holdfast_model::Revision;
    use holdfast_model::limits::REQUEST_DEADLINE_MAX;
    use holdfast_runtime::{sleep, timeout};
    use holdfast_wire::peer::v1 as peer;

    use super::*;
    use crate::forward::{ForwardError, ForwardSender};
    use crate::testing::{Forwarded, call, gateway_beside};

    /// The end of an attempt at the leader.
    #[derive(Clone, Copy, Debug)]
    enum Attempt {
        /// It has lost its leadership, and a place in the queue with it if `is_queued`.
        Deposed {
            is_queued: bool,
        },
        /// It gives the place up after its maximum deadline.
        CutShort,
        /// The connection breaks after an hour.
        Broken,
        Granted,
        Endless,
    }

    /// A leader that ends attempts in the given ways, and all further ones like the last.
    #[derive(Debug)]
    struct Leader {
        attempts: Vec<Attempt>,
        count: AtomicUsize,
    }

    impl ForwardSender for Leader {
        fn forward(
            &self,
            to: NodeId,
            _: peer::ForwardRequest,
            _: Duration,
        ) -> Forwarded<peer::ForwardResponse> {
            let count = self.count.fetch_add(1, Ordering::Relaxed);
            let attempt = self.attempts[count.min(self.attempts.len() - 1)];
            Box::pin(async move {
                match attempt {
                    Attempt::Deposed { is_queued } => {
                        let error = ApiError::NoQuorum("no leader".into());
                        Ok(messages::failed_wait_message(&error, is_queued))
                    }
                    Attempt::CutShort => {
                        sleep(REQUEST_DEADLINE_MAX).await;
                        Ok(response(kv::LockOwnerStatus::Absent))
                    }
                    Attempt::Broken => {
                        sleep(Duration::from_secs(3_600)).await;
                        Err(ForwardError::Unknown(to, "it stopped responding".into()))
                    }
                    Attempt::Granted => Ok(response(HELD)),
                    Attempt::Endless => pending().await,
                }
            })
        }

        fn watch(
            &self,
            to: NodeId,
            _: peer::ForwardWatchRequest,
        ) -> Forwarded<BoxStream<'static, peer::ForwardWatchResponse>> {
            Box::pin(async move { Err(ForwardError::NotSent(to, "not part of the test".into())) })
        }
    }

    const HELD: kv::LockOwnerStatus = kv::LockOwnerStatus::Held { token: Revision(7) };
    const NO_LEADER: Attempt = Attempt::Deposed { is_queued: false };

    fn response(standing: kv::LockOwnerStatus) -> peer::ForwardResponse {
        let state = kv::LockState::default();
        let lock = kv::LockOutcome { standing, expires_at_ms: 0, changed: true, state };
        let items = vec![Ok(kv::Outcome::Lock(lock))];
        messages::command_result_message(CommandResult { header: Header::default(), items })
    }

    fn router(attempts: &[Attempt]) -> Arc<Router> {
        let leader = Leader { attempts: attempts.to_vec(), count: AtomicUsize::new(0) };
        gateway_beside(Arc::new(leader), 1).services.router.clone()
    }

    async fn wait(router: &Router, time: Duration) -> Result<kv::LockOwnerStatus, ApiError> {
        let acquire = LockAcquire {
            name: "lock".into(),
            owner: "owner".into(),
            ttl_ms: 7_000,
            wait: true,
            ..LockAcquire::default()
        };
        let locator = Locator::Position { keyspace: "", position: 0 };
        let call = CallContext { deadline: Deadline::after(time), ..call() };
        Ok(router.acquire_waiting(&call, locator, acquire).await?.1.standing)
    }

    #[tokio::test(start_paused = true)]
    async fn who_may_still_be_in_a_queue_is_not_told_that_nothing_happened() {
        let no_leader = "no leader; nothing was proposed";
        let left = "outcome unknown: no leader; the request may remain in the lock's queue until \
                    its TTL of 7000 ms expires, and may still be granted the lock";
        let expected =
            [(false, ErrorCode::NoQuorum, no_leader), (true, ErrorCode::OutcomeUnknown, left)];
        for (is_queued, code, text) in expected {
            let router = router(&[Attempt::Deposed { is_queued }, NO_LEADER]);
            let error = wait(&router, Duration::from_secs(1)).await.unwrap_err();
            assert_eq!((error.info().code(), error.to_string().as_str()), (code, text));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn wait_outlasts_the_maximum_deadline_and_the_loss_of_a_leader() {
        use Attempt::{Broken, CutShort, Granted};
        let router = router(&[CutShort, CutShort, Broken, NO_LEADER, NO_LEADER, Granted]);
        assert_eq!(wait(&router, Duration::MAX).await, Ok(HELD));
    }

    #[tokio::test(start_paused = true)]
    async fn wait_without_deadline_fails_if_no_leader_is_found() {
        let router = router(&[Attempt::Broken, NO_LEADER]);
        let ended = timeout(Duration::from_secs(4_000), wait(&router, Duration::MAX)).await;
        assert!(ended.expect("the search has a deadline").unwrap_err().is_unknown());
    }

    #[tokio::test(start_paused = true)]
    async fn forwarded_waits_are_limited_until_their_callers_leave() {
        let router = router(&[Attempt::Endless]);
        let one = || timeout(REQUEST_DEADLINE_MAX, wait(&router, Duration::MAX));
        let all = join_all((0..=FORWARDED_WAITS_MAX).map(|_| one())).await;
        let refused: Vec<_> = all.into_iter().flatten().collect();
        assert_eq!(refused, [Err(too_many_waits())]);
        assert!(one().await.is_err(), "it waits");
    }
}
