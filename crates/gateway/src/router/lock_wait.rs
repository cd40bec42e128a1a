//! Waiting for a lock at the node that leads its range, for as long as the call lasts.
//!
//! The queue is part of the state machine, where a waiter's place expires by its TTL. While the
//! call lasts, the leader's node keeps the place alive; when the call is dropped, it gives the
//! place up. It never gives up a lock that was granted: the same owner may have asked again on
//! another connection and hold it by now. A grant without a waiting caller expires by its TTL.
//!
//! A node that is cut off from the others ends the wait, however much time is left: another leader
//! may have the queue by now, and the caller may be able to reach it when this node cannot.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use holdfast_kv as kv;
use holdfast_kv::command::{LockAcquire, LockKeepAlive, LockRelease, lock_secret};
use holdfast_replica::{LockWaiter, Replica};
use holdfast_runtime::request::contain;
use holdfast_runtime::{Deadline, spawn, timeout};
use holdfast_wire::peer::v1::forward_request::Work;

use super::attempt::{Destination, unsent};
use super::backoff::Backoff;
use super::coordination::lock_outcome;
use super::serve::{self, Proposed};
use super::watch::{Leadership, no_leader};
use super::{Gateway, Place, forwarded};
use crate::api::{ApiError, Call, Header};
use crate::auth::Identity;

/// Time at the end of a wait that is reserved for leaving the queue: a fifth, at most this.
const LEAVE_MAX: Duration = Duration::from_millis(250);
/// Time limit for giving up an abandoned place in the queue; after that, its TTL ends it.
const GIVE_UP_MAX: Duration = Duration::from_secs(2);
/// Keep-alives of a place within its TTL.
const KEEP_ALIVES_PER_TTL: u32 = 3;

impl Gateway {
    /// Takes a lock, waiting for it at the node that leads its range.
    ///
    /// # Errors
    /// [`ApiError::OutcomeUnknown`] if the wait has failed and its place in the queue may stay.
    pub(super) async fn acquire_waiting(
        &self,
        call: &Call,
        place: Place<'_>,
        acquire: LockAcquire,
    ) -> Result<(Header, kv::LockOutcome), ApiError> {
        let ttl_ms = acquire.ttl_ms;
        let mut is_queued = false;
        let ended = self.acquire_at_leaders(call, place, acquire, &mut is_queued).await;
        ended.map_err(|error| match is_queued.then(|| self.resolve(place)) {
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
        place: Place<'_>,
        acquire: LockAcquire,
        is_queued: &mut bool,
    ) -> Result<(Header, kv::LockOutcome), ApiError> {
        let items = vec![kv::Item { seq: 0, operation: Some(acquire.into()) }];
        let mut command = self.command(call, None, items)?;
        let mut backoff = Backoff::new(call.deadline);
        let (mut hint, mut leadership) = (None, None);
        loop {
            let error = match self.resolve(place) {
                Ok(target) => match self.route_to_leader(call, &target, hint) {
                    Ok(Destination::Local(replica)) => {
                        let who = &call.identity;
                        let deadline = call.deadline;
                        self.acquire_here(&replica, who, &mut command, deadline, is_queued).await
                    }
                    Ok(Destination::Remote(node)) => {
                        let work = Work::LockWait(command.to_bytes());
                        let answer = self.send(call, target.range, node, work).await;
                        *is_queued |= answer.as_ref().is_ok_and(forwarded::stays_queued);
                        answer.map_err(|error| unsent(error, call)).and_then(forwarded::proposed)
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
        place: Place<'_>,
        leadership: &mut Option<Leadership>,
    ) -> Result<(), ApiError> {
        let Ok(range) = self.resolve(place).map(|target| target.range) else { return Ok(()) };
        let Some(replica) = self.voter(range) else { return Ok(()) };
        let leadership = leadership.get_or_insert_with(|| Leadership::of(&replica));
        match leadership.lost().now_or_never() {
            Some(()) => Err(no_leader(range)),
            None => Ok(()),
        }
    }

    /// Takes a lock on a replica of this node, waiting for the grant. Sets `is_queued` like
    /// [`Gateway::acquire_at_leaders`].
    pub(super) async fn acquire_here(
        &self,
        replica: &Replica,
        who: &Identity,
        command: &mut kv::Command,
        deadline: Deadline,
        is_queued: &mut bool,
    ) -> Result<Proposed, ApiError> {
        let acquire = match command.items.as_slice() {
            [kv::Item { operation: Some(kv::Operation::LockAcquire(acquire)), .. }] => {
                acquire.clone()
            }
            _ => return Err(ApiError::Malformed("a lock to wait for: exactly one".into())),
        };
        let left = deadline.remaining();
        let until = Deadline::after(left - (left / 5).min(LEAVE_MAX));
        // Before the lock is asked for, so that no change of the rules is missed.
        let mut roles = self.parts.roles.changes();
        loop {
            let name = acquire.name.clone();
            let secret = acquire.owner.slice_ref(lock_secret(&acquire.owner));
            let Some(grant) = replica.wait_for_grant(name, secret) else {
                return Err(ApiError::Overloaded {
                    what: "waiters for locks of the range".into(),
                    retry_after: LEAVE_MAX,
                });
            };
            let proposed = serve::write(self, replica, who, command, deadline).await?;
            if !is_waiting(&proposed) {
                return Ok(proposed);
            }
            let mut place = QueuePlace::new(replica, who, &acquire);
            let mut leadership = Leadership::of(replica);
            let ended = tokio::select! {
                ended = place.wait(self, grant, until) => ended,
                () = leadership.lost() => Err(no_leader(replica.options().range)),
                // Dropping the place gives it up.
                refused = self.lock_refused(replica, who, &acquire.name, &mut roles) => {
                    return Err(refused);
                }
            };
            // Nothing to give up on drop: it is granted, left below, lost, or asked for elsewhere.
            place.kept = true;
            *is_queued = true;
            match ended? {
                // The leader knows whether the lock was really granted.
                Ended::Granted(_) if replica.is_distrusted() => {}
                Ended::Granted(grant) => {
                    let clock_ms = replica.reader().point().clock_ms;
                    return Ok(granted(proposed, &acquire, &grant, clock_ms));
                }
                Ended::Held(answer) => return Ok(answer),
                Ended::Late => {
                    let mut release = place.release();
                    return serve::write(self, replica, who, &mut release, deadline).await;
                }
                Ended::Lost => {}
            }
        }
    }
}

/// The end of a wait in the queue.
enum Ended {
    /// The lock was granted.
    Granted(kv::LockGrant),
    /// The lock turned out to be held by the waiter.
    Held(Proposed),
    /// The deadline passed.
    Late,
    /// The place is gone, or may be: the lock has to be asked for again.
    Lost,
}

/// The error of a wait that ended with `error` and may have left its place in the queue.
fn left_in_queue(error: &ApiError, ttl_ms: u64, deadline: Deadline) -> ApiError {
    let text = error.to_string();
    let cause = text.strip_prefix("outcome unknown: ").unwrap_or(&text);
    let cause = cause.strip_suffix("; nothing was proposed").unwrap_or(cause);
    ApiError::OutcomeUnknown {
        reason: format!(
            "{cause}; the place in the lock's queue may stay until its TTL of {ttl_ms} ms ends, \
             and be granted the lock"
        ),
        deadline: error.is_late() || deadline.has_passed(),
    }
}

fn is_waiting(proposed: &Proposed) -> bool {
    let waiting =
        |lock: &kv::LockOutcome| matches!(lock.standing, kv::LockStanding::Waiting { .. });
    matches!(proposed.items.first(), Some(Ok(kv::Outcome::Lock(lock))) if waiting(lock))
}

/// The answer for a waiter that was granted the lock, with the applied clock at that time. The
/// clock at which it joined the queue would add its wait to the remaining time.
fn granted(
    proposed: Proposed,
    acquire: &LockAcquire,
    grant: &kv::LockGrant,
    clock_ms: u64,
) -> Proposed {
    let state = kv::LockState {
        owner: acquire.owner.clone(),
        token: grant.token,
        value: acquire.value.clone(),
        expires_at_ms: grant.expires_at_ms,
        ..kv::LockState::default()
    };
    let lock = kv::LockOutcome {
        standing: kv::LockStanding::Held { token: grant.token },
        expires_at_ms: grant.expires_at_ms,
        changed: true,
        state,
    };
    let clock_ms = clock_ms.max(proposed.header.clock_ms);
    let header = Header { revision: grant.token, clock_ms, ..proposed.header };
    Proposed { header, items: vec![Ok(kv::Outcome::Lock(lock))] }
}

/// A place in a lock's queue, given up when dropped unless `kept` is set.
struct QueuePlace {
    replica: Replica,
    who: Identity,
    name: Bytes,
    owner: Bytes,
    /// The time between two keep-alives.
    beat: Duration,
    kept: bool,
}

impl QueuePlace {
    fn new(replica: &Replica, who: &Identity, acquire: &LockAcquire) -> Self {
        let name = acquire.name.clone();
        let owner = acquire.owner.clone();
        let beat = Duration::from_millis(acquire.ttl_ms.max(1)) / KEEP_ALIVES_PER_TTL;
        let replica = replica.clone();
        let who = who.clone();
        Self { replica, who, name, owner, beat, kept: false }
    }

    /// Waits for the grant and keeps the place alive meanwhile.
    async fn wait(
        &self,
        gateway: &Gateway,
        mut grant: LockWaiter,
        until: Deadline,
    ) -> Result<Ended, ApiError> {
        loop {
            match timeout(self.beat.min(until.remaining()), grant.granted()).await {
                Ok(Some(grant)) => return Ok(Ended::Granted(grant)),
                Ok(None) => return Ok(Ended::Lost),
                Err(_) if until.has_passed() => return Ok(Ended::Late),
                Err(_) => {}
            }
            let replica = &self.replica;
            let mut keep_alive = self.keep_alive();
            let kept = serve::write(gateway, replica, &self.who, &mut keep_alive, until).await;
            match kept.and_then(Proposed::single).and_then(lock_outcome) {
                Ok((header, lock)) => match lock.standing {
                    kv::LockStanding::Waiting { .. } => {}
                    kv::LockStanding::Held { .. } => {
                        let items = vec![Ok(kv::Outcome::Lock(lock))];
                        return Ok(Ended::Held(Proposed { header, items }));
                    }
                    kv::LockStanding::Absent => return Ok(Ended::Lost),
                },
                // The TTL of the place passed while this node was paused.
                Err(ApiError::LockNotHeld) => return Ok(Ended::Lost),
                // Another leader has the queue now: the origin asks there for the same place.
                Err(error) if error.is_elsewhere() => return Err(error),
                // Busy for the moment; the next beat tries again.
                Err(_) => {}
            }
        }
    }

    fn keep_alive(&self) -> kv::Command {
        let name = self.name.clone();
        let owner = self.owner.clone();
        kv::Command::single(LockKeepAlive { name, owner, token: 0 })
    }

    fn release(&self) -> kv::Command {
        let name = self.name.clone();
        let owner = self.owner.clone();
        kv::Command::single(LockRelease { name, owner, token: 0, queue_only: true })
    }
}

impl Drop for QueuePlace {
    fn drop(&mut self) {
        if self.kept {
            return;
        }
        let replica = self.replica.clone();
        let release = self.release();
        spawn(contain(Box::pin(async move {
            if let Err(error) = replica.propose(&release, Deadline::after(GIVE_UP_MAX)).await {
                tracing::debug!(%error, "a place in a lock's queue is left to its TTL");
            }
        })));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use futures_util::future::BoxFuture;
    use futures_util::stream::BoxStream;
    use holdfast_model::NodeId;
    use holdfast_wire::peer::v1 as peer;
    use holdfast_wire::v1::ErrorCode;

    use super::*;
    use crate::forward::{ForwardError, ForwardSender};
    use crate::router::tests::{call, gateway_beside};

    type Forwarded<T> = BoxFuture<'static, Result<T, ForwardError>>;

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
            let answer = forwarded::failed_wait_message(&error, is_queued);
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
        let left = "outcome unknown: no leader; the place in the lock's queue may stay until its \
                    TTL of 7000 ms ends, and be granted the lock";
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
            let place = Place::Position { keyspace: "", position: 0 };
            let error = gateway.acquire_waiting(&call(), place, acquire).await.unwrap_err();
            assert_eq!((error.info().code(), error.to_string().as_str()), (code, text));
        }
    }
}
