//! Waits for a lock at the leader of its range, for as long as the request is open.
//!
//! The lock's queue is part of the state machine, where a waiter's entry expires after its TTL.
//! While the request is open, the leader's node renews the entry. When the request is canceled, the
//! node removes the entry. It never releases a lock that was granted: the same owner may have
//! retried on another connection and hold it by now. A grant without a waiting caller expires after
//! its TTL.
//!
//! A node that is cut off from the others fails the wait, however much time is left. Another leader
//! may have the queue by now, and the caller may be able to reach it when this node cannot.
//!
//! A *range* is a shard, and the `Executor` runs operations on this node's replicas. A grant's
//! `token` is its fencing token, the revision at which it was granted. Expiry times refer to the
//! range's replicated clock, `clock_ms`.

use std::time::Duration;

use bytes::Bytes;
use holdfast_kv as kv;
use holdfast_kv::command::{LockAcquire, LockKeepAlive, LockRelease, lock_secret};
use holdfast_model::limits::REQUEST_DEADLINE_MAX;
use holdfast_replica::{LockWaiter, Replica, WatchError};
use holdfast_runtime::request::contain;
use holdfast_runtime::{Deadline, spawn, timeout};

use super::leadership::{Leadership, leader_lost};
use super::{Executor, stopped};
use crate::auth::Identity;
use crate::query::{CommandResult, lock_outcome};
use crate::types::{ApiError, Header};

/// Time at the end of a wait that is reserved for leaving the queue: a fifth, at most this.
const LEAVE_MAX: Duration = Duration::from_millis(250);
/// Time limit for removing an abandoned queue entry. After that, it is left to expire.
const CLEANUP_WAIT_MAX: Duration = Duration::from_secs(2);
/// Number of keep-alives for a queue entry within its TTL.
const KEEP_ALIVES_PER_TTL: u32 = 3;

/// Returns the deadline of one step of a wait that lasts until `deadline`. The wait may have no
/// end, but a step takes no longer than any other request.
pub(crate) fn step_deadline(deadline: Deadline) -> Deadline {
    deadline.min(Deadline::after(REQUEST_DEADLINE_MAX))
}

impl Executor {
    /// Acquires a lock on a local replica, waiting for the grant. `who` is the caller. Sets
    /// `is_queued` if a queue entry may remain after an error.
    pub(crate) async fn acquire_locally(
        &self,
        replica: &Replica,
        who: &Identity,
        command: &mut kv::Command,
        deadline: Deadline,
        is_queued: &mut bool,
    ) -> Result<CommandResult, ApiError> {
        let acquire = match command.items.as_slice() {
            [kv::Item { operation: Some(kv::Operation::LockAcquire(acquire)), .. }] => {
                acquire.clone()
            }
            _ => return Err(ApiError::Malformed("a wait must specify exactly one lock".into())),
        };
        let left = deadline.remaining();
        let until = Deadline::after(left - (left / 5).min(LEAVE_MAX));
        // Subscribed before the lock is requested, so that no change of the access rules is missed.
        let mut roles = self.authorizer.roles.changes();
        loop {
            let name = acquire.name.clone();
            // The lock's owner ID is the client's secret followed by a hash of the user's name. A
            // grant is matched to this waiter by the secret alone.
            let secret = acquire.owner.slice_ref(lock_secret(&acquire.owner));
            let grant = replica.wait_for_grant(name, secret).map_err(|error| match error {
                WatchError::TooMany { .. } => ApiError::Overloaded {
                    what: "too many clients are waiting for locks in this range".into(),
                    retry_after: LEAVE_MAX,
                },
                _ => stopped(replica.options().range),
            })?;
            let proposed = self.propose(replica, who, command, step_deadline(deadline)).await?;
            if !is_waiting(&proposed) {
                return Ok(proposed);
            }
            let mut entry = QueueEntry::new(replica, who, &acquire);
            let mut leadership = Leadership::of(replica);
            let (authorizer, name) = (&self.authorizer, &acquire.name);
            let outcome = tokio::select! {
                outcome = entry.wait(self, grant, until) => outcome,
                () = leadership.lost() => Err(leader_lost(replica.options().range)),
                // Dropping the entry removes it from the queue.
                refused = authorizer.wait_until_lock_denied(replica, who, name, &mut roles) => {
                    return Err(refused);
                }
            };
            // No cleanup on drop: the entry is granted, removed below, lost, or retried elsewhere.
            entry.kept = true;
            *is_queued = true;
            match outcome? {
                // A consistency check has found that this replica's data differs from the others',
                // so the lock is requested again to find out whether it was really granted.
                WaitOutcome::Granted(_) if replica.is_distrusted() => {}
                WaitOutcome::Granted(grant) => {
                    let clock_ms = replica.reader().point().clock_ms;
                    return Ok(granted(proposed, &acquire, &grant, clock_ms));
                }
                WaitOutcome::Held(response) => return Ok(response),
                WaitOutcome::TimedOut => {
                    let mut release = entry.release();
                    return self.propose(replica, who, &mut release, step_deadline(deadline)).await;
                }
                WaitOutcome::Lost => {}
            }
        }
    }
}

/// The result of a wait in the queue.
enum WaitOutcome {
    /// The lock was granted.
    Granted(kv::LockGrant),
    /// The lock turned out to be held by the waiter.
    Held(CommandResult),
    /// The deadline passed.
    TimedOut,
    /// The queue entry is gone, or may be: the lock has to be requested again.
    Lost,
}

fn is_waiting(proposed: &CommandResult) -> bool {
    let waiting =
        |lock: &kv::LockOutcome| matches!(lock.standing, kv::LockOwnerStatus::Waiting { .. });
    matches!(proposed.items.first(), Some(Ok(kv::Outcome::Lock(lock))) if waiting(lock))
}

/// Returns the response for a waiter that was granted the lock, with the range's clock at that
/// time. The clock at which it joined the queue would add its wait to the remaining time.
fn granted(
    proposed: CommandResult,
    acquire: &LockAcquire,
    grant: &kv::LockGrant,
    clock_ms: u64,
) -> CommandResult {
    let state = kv::LockState {
        owner: acquire.owner.clone(),
        token: grant.token,
        value: acquire.value.clone(),
        expires_at_ms: grant.expires_at_ms,
        ..kv::LockState::default()
    };
    let lock = kv::LockOutcome {
        standing: kv::LockOwnerStatus::Held { token: grant.token },
        expires_at_ms: grant.expires_at_ms,
        changed: true,
        state,
    };
    let clock_ms = clock_ms.max(proposed.header.clock_ms);
    let header = Header { revision: grant.token, clock_ms, ..proposed.header };
    CommandResult { header, items: vec![Ok(kv::Outcome::Lock(lock))] }
}

/// A waiter's entry in a lock's queue. It is removed on drop unless `kept` is set.
struct QueueEntry {
    replica: Replica,
    who: Identity,
    name: Bytes,
    owner: Bytes,
    /// The time between two keep-alives.
    keep_alive_interval: Duration,
    kept: bool,
}

impl QueueEntry {
    fn new(replica: &Replica, who: &Identity, acquire: &LockAcquire) -> Self {
        let name = acquire.name.clone();
        let owner = acquire.owner.clone();
        let keep_alive_interval =
            Duration::from_millis(acquire.ttl_ms.max(1)) / KEEP_ALIVES_PER_TTL;
        let replica = replica.clone();
        let who = who.clone();
        Self { replica, who, name, owner, keep_alive_interval, kept: false }
    }

    /// Waits for the grant, and keeps the entry alive meanwhile.
    async fn wait(
        &self,
        executor: &Executor,
        mut grant: LockWaiter,
        until: Deadline,
    ) -> Result<WaitOutcome, ApiError> {
        loop {
            match timeout(self.keep_alive_interval.min(until.remaining()), grant.granted()).await {
                Ok(Some(grant)) => return Ok(WaitOutcome::Granted(grant)),
                Ok(None) => return Ok(WaitOutcome::Lost),
                Err(_) if until.has_passed() => return Ok(WaitOutcome::TimedOut),
                Err(_) => {}
            }
            let replica = &self.replica;
            let mut keep_alive = self.keep_alive();
            let kept =
                executor.propose(replica, &self.who, &mut keep_alive, step_deadline(until)).await;
            match kept.and_then(CommandResult::single).and_then(lock_outcome) {
                Ok((header, lock)) => match lock.standing {
                    kv::LockOwnerStatus::Waiting { .. } => {}
                    kv::LockOwnerStatus::Held { .. } => {
                        let items = vec![Ok(kv::Outcome::Lock(lock))];
                        return Ok(WaitOutcome::Held(CommandResult { header, items }));
                    }
                    kv::LockOwnerStatus::Absent => return Ok(WaitOutcome::Lost),
                },
                // The entry expired while this node was paused.
                Err(ApiError::LockNotHeld) => return Ok(WaitOutcome::Lost),
                // Another leader has the queue now. The first node retries there, and finds the
                // same entry.
                Err(error) if error.may_retry_elsewhere() => return Err(error),
                // The range is busy. The next keep-alive tries again.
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

impl Drop for QueueEntry {
    fn drop(&mut self) {
        if self.kept {
            return;
        }
        let replica = self.replica.clone();
        let release = self.release();
        spawn(contain(Box::pin(async move {
            if let Err(error) = replica.propose(&release, Deadline::after(CLEANUP_WAIT_MAX)).await {
                // Log levels in configurations select this line by its target.
                tracing::debug!(
                    target: "holdfast_gateway::router::lock_wait",
                    %error,
                    "a place in a lock's queue is left to its TTL"
                );
            }
        })));
    }
}
