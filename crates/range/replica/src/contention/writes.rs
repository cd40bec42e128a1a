//! Proposes commands that may conflict with *claims*, the key locks of transactions across ranges.
//!
//! The state machine cannot wait for a lock, because it must apply the following entries. It only
//! refuses a write to a claimed key. So the leader makes such a write wait outside the log.
//!
//! For example, attempt A has claimed the key `k`, and so is its *holder*. Then `put k` waits for
//! A's `Finish`. In a command of several *items* (single operations), only those without a final
//! outcome are proposed again. The commands of two-phase commit itself are in [`super::attempts`].

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::{defect, sometimes};
use holdfast_kv::{Claims, Command, Operation, Outcome, Refusal};
use holdfast_runtime::{BoxFuture, Deadline};

use super::waiter::{RECHECK_INTERVAL, WaitError, Waiter};
use crate::error::ProposeError;
use crate::proposer::{Committed, operations, overloaded};
use crate::replica::ReplicaState;

type Result<T> = std::result::Result<T, ProposeError>;

/// Checks whether the caller still has permission for a command that has waited for a claim.
pub type AuthRecheck<'a> = dyn Fn(&Command) -> BoxFuture<'a, bool> + Sync + 'a;

/// The effects of claims on a command.
#[derive(Debug, Default)]
pub struct ClaimWaitResult {
    /// The time for which it waited.
    pub time: Duration,
    /// The error of the items (single operations) whose outcome is still [`Refusal::Claimed`].
    pub error: Option<Box<ProposeError>>,
}

/// A command of which some items have no final outcome yet.
struct PendingWrite<'a> {
    /// Those items.
    rest: Cow<'a, Command>,
    /// The outcomes of all items, once one of them is final.
    committed: Option<Committed>,
}

impl ReplicaState {
    /// See [`Replica::propose_items`](crate::Replica::propose_items).
    pub(crate) async fn propose(
        &self,
        command: &Command,
        deadline: Deadline,
        waited: &mut ClaimWaitResult,
        recheck: &AuthRecheck<'_>,
    ) -> Result<Committed> {
        use Operation::{Decide, Finish, Prepare};
        if !self.health.is_healthy() {
            return Err(ProposeError::Stopped);
        }
        self.sleep.note_request();
        // The paths that may wait are boxed, so that the state of a put stays small.
        if self.proposer.must_slow_down(command) {
            // This comes first, so that the command blocks nothing in this range while it waits.
            Box::pin(self.proposer.slow_down(command, deadline, &*self.entropy)).await?;
            if !recheck(command).await {
                return Err(ProposeError::Outdated);
            }
        }
        if let Some(step @ (Prepare(_) | Decide(_) | Finish(_))) = operations(command).next() {
            return Box::pin(self.propose_step(command, step, deadline, waited, recheck)).await;
        }
        let mut refused = None;
        // The fast path: an ordinary write that no stored claim blocks.
        if !self.is_blocked(command) {
            let committed = self.proposer.submit(command, deadline).await?;
            if !committed.outcomes.iter().any(is_claimed) {
                return Ok(committed);
            }
            refused = Some(Box::new(committed));
        }
        Box::pin(self.contend(command, refused, deadline, waited, recheck)).await
    }

    /// The slow path of `propose`. `refused` is the result of a first proposal that hit a claim.
    async fn contend(
        &self,
        command: &Command,
        refused: Option<Box<Committed>>,
        deadline: Deadline,
        waited: &mut ClaimWaitResult,
        recheck: &AuthRecheck<'_>,
    ) -> Result<Committed> {
        let mut write = PendingWrite { rest: Cow::Borrowed(command), committed: None };
        let holder = refused.and_then(|committed| write.add(*committed));
        let mut waiter = Waiter::new(self, None, write.claims(), write.rest.weight(), deadline);
        let error = self.propose_write(&mut write, holder, &mut waiter, recheck).await.err();
        waited.time += waiter.waited;
        waited.error = error.clone().map(Box::new);
        write.committed.ok_or(error.unwrap_or(ProposeError::Claimed))
    }

    /// Proposes the items of `write` until all have an outcome. If the state machine has already
    /// refused them because of a claim, `holder` is the attempt that has it.
    async fn propose_write(
        &self,
        write: &mut PendingWrite<'_>,
        mut holder: Option<u64>,
        waiter: &mut Waiter<'_>,
        recheck: &AuthRecheck<'_>,
    ) -> Result<()> {
        // Only apply can recognize a retry, which gets its stored result despite the claim.
        let mut may_be_retry = holder.is_none() && write.rest.session.is_some();
        loop {
            self.check_leads()?;
            // A batch is proposed as soon as any of its items can run.
            let is_blocked = self.is_blocked(&write.rest);
            let obstacle = waiter
                .queue_behind_claims(&mut self.progress.contention.state.lock(), |own, it| {
                    Some(it.attempt.id) == holder || is_blocked && own.conflicts(it.claims)
                })?;
            if obstacle.is_some() {
                // `sometimes!` records for the simulation that a rare state was reached.
                sometimes!(WRITE_WAITED_FOR_CLAIM);
                let is_gone = waiter.wait().await?;
                let is_worth_trying = waiter.deadline.remaining() > RECHECK_INTERVAL
                    && (may_be_retry
                        || write.rest.items.len() > 1 && !self.is_blocked(&write.rest));
                if is_gone || !is_worth_trying {
                    continue;
                }
            }
            may_be_retry = false;
            if !recheck(&write.rest).await {
                return Err(ProposeError::Outdated);
            }
            let submitted = self.proposer.submit(&write.rest, waiter.deadline);
            holder = write.add(waiter.keeping_order(submitted).await?);
            let Some(holder) = holder else { return Ok(()) };
            waiter.claims = Arc::new(write.claims());
            waiter.enter_after_refusal(holder)?;
        }
    }

    /// Whether stored parts block all items of `command`.
    fn is_blocked(&self, command: &Command) -> bool {
        // `defect!` is true only if a test enables a seeded bug, in which writes ignore claims.
        if !self.reader.has_parts() || command.items.is_empty() || defect!(WRITE_IGNORES_CLAIM) {
            return false;
        }
        let parts = self.reader.parts();
        operations(command).all(|operation| parts.refusal(&Claims::of(operation)).is_some())
    }

    pub(super) fn check_leads(&self) -> Result<()> {
        if self.leadership.is_leader() {
            Ok(())
        } else {
            Err(ProposeError::NotLeader { leader: self.leadership.leader() })
        }
    }
}

impl PendingWrite<'_> {
    /// Returns the claims of the remaining items.
    fn claims(&self) -> Claims {
        let mut claims = Claims::default();
        operations(&self.rest).for_each(|operation| claims.add(operation));
        claims
    }

    /// Adds the outcomes of the remaining items. Returns the attempt that blocks the next one.
    fn add(&mut self, mut latest: Committed) -> Option<u64> {
        let holder = latest.outcomes.iter().find_map(claimed_by);
        if latest.outcomes.iter().all(is_claimed) {
            return holder;
        }
        let mut remains = latest.outcomes.iter().map(is_claimed);
        self.rest.to_mut().items.retain(|_| remains.next() == Some(true));
        if let Some(Committed { mut outcomes, .. }) = self.committed.take() {
            let open = outcomes.iter_mut().filter(|outcome| is_claimed(outcome));
            open.zip(latest.outcomes).for_each(|(slot, outcome)| *slot = outcome);
            latest.outcomes = outcomes;
        }
        self.committed = Some(latest);
        holder
    }
}

fn is_claimed(outcome: &Outcome) -> bool {
    claimed_by(outcome).is_some()
}

fn claimed_by(outcome: &Outcome) -> Option<u64> {
    if let Outcome::Refused(Refusal::Claimed { by, .. }) = outcome { Some(*by) } else { None }
}

impl From<WaitError> for ProposeError {
    fn from(interruption: WaitError) -> Self {
        match interruption {
            WaitError::Full => overloaded("too many requests are waiting for transactions"),
            WaitError::Deadline => Self::Claimed,
            WaitError::CutOff => Self::NotLeader { leader: None },
            WaitError::Stopped => Self::Stopped,
        }
    }
}
