//! Proposes commands that may conflict with *claims*, the key locks of transactions across ranges.
//!
//! The state machine cannot wait for a lock, because it must apply the following entries. It only
//! refuses a write to a claimed key. So the leader makes such a write wait outside the log.
//!
//! An *attempt* is one run of two-phase commit, and has three *steps*. `Prepare` stores a *part*
//! (the transaction's work in this range, or shard), claims its keys, and returns a *vote*.
//! `Decide` commits the attempt. `Finish` applies or discards the part, and releases the claims.
//!
//! For example, attempt A has claimed the key `k`, and so is its *holder*:
//! * `put k` waits for A's `Finish`. In a command of several *items* (single operations), only
//!   those without a final outcome are proposed again.
//! * A `Prepare` or `Decide` on `k` follows wait-die, which prevents deadlocks. It waits if its
//!   attempt is older than A. Otherwise it *gives way*, which aborts its attempt.
//!
//! A `Waiter` is one request's place in the FIFO queue of a claim.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::{defect, sometimes};
use holdfast_kv::command::{Attempt, Finish};
use holdfast_kv::{Claims, Command, Operation, Outcome, Refusal};
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::{BoxFuture, Deadline, stall_point};

use super::waiter::{RECHECK_INTERVAL, WaitError, Waiter};
use super::{Activity, ActivityGuard, PriorityWaiter, State};
use crate::error::ProposeError;
use crate::proposer::{Committed, operations, overloaded};
use crate::replica::ReplicaState;

/// Number of aborted attempts that are remembered, so that a late `Prepare` is rejected. A
/// `Prepare` of a forgotten one stores a part, which blocks its keys until the range has asked the
/// coordinator for the outcome.
const ABORTED_MAX: usize = 256;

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

/// The next step of an attempt.
enum AttemptStep {
    /// Propose the step. The guard registers it as in flight.
    Propose(ActivityGuard),
    /// Wait for the attempt with this ID.
    AwaitAttempt(u64),
    /// Wait, at most until then, while a backup picks its consistent point (a *cut*).
    AwaitCut(Deadline),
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
        // Whether the command belongs to two-phase commit.
        let is_step =
            matches!(operations(command).next(), Some(Prepare(_) | Decide(_) | Finish(_)));
        let mut refused = None;
        // The fast path: an ordinary write that no stored claim blocks.
        if !is_step && self.blocker(command).is_none() {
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
        let mut waiter = Waiter::new(self, deadline);
        let result = match operations(command).next() {
            Some(Operation::Finish(_)) => {
                // At a `stall_point`, a simulation may pause the task. In production it does
                // nothing.
                stall_point("leader proposes a finish").await;
                self.note_aborts(command);
                self.proposer.submit(command, deadline).await
            }
            Some(operation @ Operation::Prepare(prepare)) => {
                stall_point("leader proposes a prepare").await;
                let step = (operation, prepare.attempt);
                let voted = self.propose_step(command, step, &mut waiter, deadline, recheck).await;
                waiter.keeping_order(stall_point("leader returns a vote")).await;
                voted
            }
            Some(operation @ Operation::Decide(decide)) => {
                self.propose_step(
                    command,
                    (operation, decide.attempt),
                    &mut waiter,
                    deadline,
                    recheck,
                )
                .await
            }
            _ => {
                let mut write = PendingWrite { rest: Cow::Borrowed(command), committed: None };
                let holder = refused.and_then(|committed| write.add(*committed));
                let error = self
                    .propose_write(&mut write, holder, &mut waiter, deadline, recheck)
                    .await
                    .err();
                waited.error = error.clone().map(Box::new);
                write.committed.ok_or(error.unwrap_or(ProposeError::Claimed))
            }
        };
        waited.time += waiter.waited;
        result
    }

    /// Proposes the items of `write` until all have an outcome. If the state machine has already
    /// refused them because of a claim, `holder` is the attempt that has it.
    async fn propose_write(
        &self,
        write: &mut PendingWrite<'_>,
        mut holder: Option<u64>,
        waiter: &mut Waiter<'_>,
        deadline: Deadline,
        recheck: &AuthRecheck<'_>,
    ) -> Result<()> {
        // Only apply can recognize a retry, which gets its stored result despite the claim.
        let mut may_be_retry = holder.is_none() && write.rest.session.is_some();
        loop {
            if let Some(holder) = holder.take().or_else(|| self.blocker(&write.rest)) {
                let mut claims = Claims::default();
                operations(&write.rest).for_each(|operation| claims.add(operation));
                waiter.join(holder, write.rest.weight(), Some((claims.into(), None)))?;
                // `sometimes!` records for the simulation that a rare state was reached.
                sometimes!(WRITE_WAITED_FOR_CLAIM);
                let is_worth_trying = || {
                    deadline.remaining() > RECHECK_INTERVAL
                        && (may_be_retry || self.blocker(&write.rest).is_none())
                };
                if self.await_head(waiter, is_worth_trying).await? {
                    continue;
                }
            }
            may_be_retry = false;
            if !recheck(&write.rest).await {
                return Err(ProposeError::Outdated);
            }
            let committed =
                waiter.keeping_order(self.proposer.submit(&write.rest, deadline)).await?;
            holder = write.add(committed);
            if holder.is_none() {
                return Ok(());
            }
        }
    }

    /// Proposes a `Prepare` or a `Decide` until it meets no claim, or gives way.
    async fn propose_step(
        &self,
        command: &Command,
        (operation, attempt): (&Operation, Attempt),
        waiter: &mut Waiter<'_>,
        deadline: Deadline,
        recheck: &AuthRecheck<'_>,
    ) -> Result<Committed> {
        let contention = &self.progress.contention;
        let claims = Arc::new(Claims::of(operation));
        loop {
            self.check_leads()?;
            let holder = match self.next_step(operation, attempt, &claims)? {
                AttemptStep::Propose(_ticket) => {
                    let committed =
                        waiter.keeping_order(self.proposer.submit(command, deadline)).await?;
                    match committed.outcomes.first() {
                        Some(&Outcome::Refused(Refusal::Claimed { by, must_abort })) => {
                            (!must_abort).then_some(by).ok_or(ProposeError::GaveWay)?
                        }
                        _ => return Ok(committed),
                    }
                }
                AttemptStep::AwaitAttempt(holder) => holder,
                AttemptStep::AwaitCut(end) => {
                    let _wait = stages::wait(Stage::Admission);
                    let released =
                        end.limit(contention.until(|state| state.cut_hold_end() != Some(end)));
                    let released = waiter.keeping_order(deadline.limit(released)).await;
                    let _ = released.map_err(|_| ProposeError::Deadline)?;
                    continue;
                }
            };
            waiter.join(holder, command.weight(), Some((claims.clone(), Some(attempt))))?;
            let is_aborted = || contention.state.lock().aborted.contains(&attempt.id);
            if !self.await_head(waiter, is_aborted).await? {
                return Err(ProposeError::GaveWay);
            }
            if !recheck(command).await {
                return Err(ProposeError::Outdated);
            }
        }
    }

    /// Applies wait-die to the stored parts and to those in flight.
    fn next_step(
        &self,
        operation: &Operation,
        attempt: Attempt,
        claims: &Arc<Claims>,
    ) -> Result<AttemptStep> {
        let contention = &self.progress.contention;
        let mut state = contention.state.lock();
        let is_prepare = matches!(operation, Operation::Prepare(_));
        if is_prepare && state.rejects(attempt, claims) {
            return Err(ProposeError::GaveWay);
        }
        let in_flight = state.preparing().filter(|(_, other)| other.conflicts(claims));
        let in_flight = in_flight.map(|(other, _)| other).min();
        // `defect!` is true only if a test enables a seeded bug, in which a younger attempt waits
        // for an older one.
        let is_younger = in_flight.is_some_and(|other| other < attempt) && !defect!(YOUNGER_WAITS);
        let holder = match self.reader.parts().refusal(operation) {
            _ if is_younger => return Err(ProposeError::GaveWay),
            Some(Refusal::Claimed { must_abort: true, .. }) => return Err(ProposeError::GaveWay),
            Some(Refusal::Claimed { by, .. }) => Some(by),
            _ => in_flight.map(|other| other.id),
        };
        let activity = match (holder, state.cut_hold_end()) {
            (Some(holder), _) => return Ok(AttemptStep::AwaitAttempt(holder)),
            _ if is_prepare => Activity::Prepare(attempt, claims.clone()),
            (None, Some(end)) => return Ok(AttemptStep::AwaitCut(end)),
            (None, None) => Activity::Decide,
        };
        Ok(AttemptStep::Propose(contention.begin(&mut state, &self.reader, activity)))
    }

    /// Waits for `waiter` to reach the head of its queue while this replica leads. Returns false if
    /// `ends_early` holds first.
    async fn await_head(
        &self,
        waiter: &mut Waiter<'_>,
        ends_early: impl Fn() -> bool,
    ) -> Result<bool> {
        loop {
            self.check_leads()?;
            let is_at_head = waiter.wait().await?;
            if is_at_head || ends_early() {
                return Ok(is_at_head);
            }
        }
    }

    /// Returns the attempt that blocks the first item, if stored parts block all of them.
    fn blocker(&self, command: &Command) -> Option<u64> {
        let parts = self.reader.has_parts().then(|| self.reader.parts())?;
        let mut holders = operations(command).map(|operation| holder(parts.refusal(operation)?));
        let first = holders.next()??;
        holders.all(|holder| holder.is_some()).then_some(first)
    }

    fn note_aborts(&self, command: &Command) {
        for operation in operations(command) {
            if let &Operation::Finish(Finish { attempt: id, branch: None, .. }) = operation
                && !self.reader.parts().contains(id)
            {
                let mut state = self.progress.contention.state.lock();
                state.queued.retain(|_, queued| queued.attempt.is_none_or(|one| one.id != id));
                state.aborted.truncate(ABORTED_MAX - 1);
                state.aborted.push_front(id);
            }
        }
    }

    fn check_leads(&self) -> Result<()> {
        if self.leadership.is_leader() {
            Ok(())
        } else {
            Err(ProposeError::NotLeader { leader: self.leadership.leader() })
        }
    }
}

impl State {
    /// Whether a `Prepare` gives way to a split or to a queued request, or comes after its abort.
    fn rejects(&self, attempt: Attempt, claims: &Claims) -> bool {
        let precedes = |queued: &PriorityWaiter| {
            queued.starving_until.is_some_and(|until| !until.has_passed())
                || queued.attempt < Some(attempt) && claims.conflicts(&queued.claims)
        };
        self.aborted.contains(&attempt.id)
            || self.is_splitting()
            || self.queued.values().any(precedes)
    }
}

impl PendingWrite<'_> {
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
    if let Outcome::Refused(refusal) = outcome { holder(*refusal) } else { None }
}

fn holder(refusal: Refusal) -> Option<u64> {
    if let Refusal::Claimed { by, .. } = refusal { Some(by) } else { None }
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
