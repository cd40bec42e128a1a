//! Proposes the *steps* of an *attempt*, one run of two-phase commit, in their turn.
//!
//! `Prepare` stores a *part* (the transaction's work in this range, or shard), *claims* its keys,
//! and returns a *vote*. `Decide` commits the attempt at its *home*, the range of its first key.
//! `Finish` applies or discards a part, and releases the claims.
//!
//! The home takes no claims, so an attempt holds a [`Reservation`] there instead. It keeps younger
//! attempts from claiming the keys that `Decide` will need.
//!
//! A split waits for all parts of its range, and a `Prepare` waits for the split. So all parts are
//! then obstacles of that `Prepare`, whatever their keys, and it wounds the younger ones.
//!
//! An attempt *gives way*, and is aborted, if it was wounded. It also does if its compares seem to
//! fail, which its coordinator then checks without any claim. And it does not wait for a part whose
//! home is unreachable: its claims would spread that outage.

use holdfast_env::defect;
use holdfast_kv::command::{Attempt, Compare, CompareTarget, Finish, REPLACING_APPLY_VERSION, Txn};
use holdfast_kv::{At, Cached, Claims, Command, Operation, Outcome, Refusal};
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::{Deadline, stall_point};

use super::waiter::{RECHECK_INTERVAL, Waiter};
use super::{Activity, ActivityGuard, AuthRecheck, ClaimWaitResult, State, WoundSender};
use crate::error::ProposeError;
use crate::proposer::Committed;
use crate::replica::{Replica, ReplicaState};

type Result<T> = std::result::Result<T, ProposeError>;

/// The place of an attempt in the queue of its home. Dropping it leaves the queue.
pub struct Reservation<'a>(Waiter<'a>);

/// The next action of a `Prepare` or a `Decide`.
enum Action {
    /// Propose it. The guard registers it as in flight.
    Propose(ActivityGuard),
    /// Wait for its obstacle.
    Wait,
    /// Wait, at most until then, while a backup picks its consistent point (a *cut*).
    AwaitCut(Deadline),
    /// Wait while the range splits.
    AwaitSplit,
}

impl Replica {
    /// Sets the function that sends this replica's wounds, unless it has one.
    pub fn send_wounds_with(&self, sender: impl FnOnce() -> WoundSender) {
        self.inner.progress.contention.send_wound.get_or_init(sender);
    }

    /// Makes an attempt that this replica coordinates give way, unless it has proposed `Decide`.
    pub fn wound(&self, attempt: u64) {
        self.inner.progress.contention.state.lock().queue.abort(attempt);
    }

    /// Notes that the part of `attempt` cannot learn its decision, and may remain for long.
    pub fn note_stuck(&self, attempt: u64) {
        let mut state = self.inner.progress.contention.state.lock();
        if self.reader().parts().contains(attempt) {
            state.queue.stuck.insert(attempt);
        }
    }

    /// Queues `attempt` at its home for the keys of `share`. If it `may_be_refuted` and compares
    /// keys here, it also waits for the older requests, which are likely to change those keys.
    ///
    /// # Errors
    /// [`ProposeError::GaveWay`] if these compares seem to fail; [`ProposeError::Claimed`] at the
    /// deadline, [`ProposeError::Overloaded`] and [`ProposeError::NotLeader`].
    pub async fn reserve(
        &self,
        attempt: Attempt,
        share: &Txn,
        may_be_refuted: bool,
        deadline: Deadline,
    ) -> Result<Reservation<'_>> {
        let (inner, state) = (&*self.inner, &self.inner.progress.contention.state);
        let mut waiter = Waiter::new(inner, Some(attempt), Claims::of_txn(share), 0, deadline);
        waiter.enter(&mut state.lock())?;
        if may_be_refuted && share.compares.iter().any(|compare| compare.grant().is_none()) {
            waiter.check_revisions(share)?;
            while waiter.queue_attempt(&mut state.lock(), true, |_| false)? {
                inner.check_leads()?;
                waiter.wait().await?;
                waiter.check_revisions(share)?;
            }
            waiter.check_compares(share)?;
            waiter.keeping_order(async {}).await;
        }
        Ok(Reservation(waiter))
    }
}

impl Reservation<'_> {
    /// Waits until the attempt is wounded.
    pub fn wounded(&self) -> impl Future<Output = ()> + Send + '_ {
        self.0.abort.notified()
    }
}

impl ReplicaState {
    /// Proposes `command`, whose operation is the `step` of an attempt.
    pub(super) async fn propose_step(
        &self,
        command: &Command,
        step: &Operation,
        deadline: Deadline,
        waited: &mut ClaimWaitResult,
        recheck: &AuthRecheck<'_>,
    ) -> Result<Committed> {
        if let &Operation::Finish(Finish { attempt, branch, .. }) = step {
            // At a `stall_point`, a simulation may pause the task. In production it does nothing.
            stall_point("leader proposes a finish").await;
            if branch.is_none() && !self.reader.parts().contains(attempt) {
                self.progress.contention.state.lock().queue.abort(attempt);
            }
            return self.proposer.submit(command, deadline).await;
        }
        let is_prepare = matches!(step, Operation::Prepare(_));
        if is_prepare {
            stall_point("leader proposes a prepare").await;
        }
        let mut waiter =
            Waiter::new(self, step.attempt(), Claims::of(step), command.weight(), deadline);
        let result = waiter.propose(command, step, recheck).await;
        waited.time += waiter.waited;
        drop(waiter);
        if is_prepare {
            stall_point("leader returns a vote").await;
        }
        result
    }
}

impl Waiter<'_> {
    /// Proposes a `Prepare` or a `Decide` until it meets no claim, or gives way.
    async fn propose(
        &mut self,
        command: &Command,
        step: &Operation,
        recheck: &AuthRecheck<'_>,
    ) -> Result<Committed> {
        let (inner, deadline) = (self.inner, self.deadline);
        // The attempt whose claims have made apply refuse the step.
        let mut holder = None;
        let refutable = match step {
            Operation::Prepare(prepare) if prepare.may_be_refuted => Some(&prepare.share.txn),
            _ => None,
        };
        loop {
            inner.check_leads()?;
            // An attempt that has lost in this range must neither wait nor wound another here.
            refutable.map_or(Ok(()), |share| self.check_revisions(share))?;
            match self.next_action(step, holder)? {
                Action::Propose(_in_flight) => {
                    refutable.map_or(Ok(()), |share| self.check_compares(share))?;
                    if self.has_waited && !recheck(command).await {
                        return Err(ProposeError::Outdated);
                    }
                    let committed =
                        self.keeping_order(inner.proposer.submit(command, deadline)).await?;
                    let Some(&Outcome::Refused(Refusal::Claimed { by, must_abort })) =
                        committed.outcomes.first()
                    else {
                        return Ok(committed);
                    };
                    holder = Some((!must_abort).then_some(by).ok_or(ProposeError::GaveWay)?);
                    self.enter_after_refusal(by)?;
                }
                Action::Wait => drop(self.wait().await?),
                Action::AwaitCut(end) => {
                    self.await_hold(end, |state| state.cut_hold_end() != Some(end)).await?;
                }
                Action::AwaitSplit => {
                    let recheck = Deadline::after(RECHECK_INTERVAL);
                    self.await_hold(recheck, |state| !state.is_splitting()).await?;
                }
            }
        }
    }

    /// Waits until a hold `is_over`, but at most until `end`.
    async fn await_hold(&mut self, end: Deadline, is_over: impl Fn(&State) -> bool) -> Result<()> {
        let _wait = stages::wait(Stage::Admission);
        let (contention, deadline) = (&self.inner.progress.contention, self.deadline);
        let over = self.keeping_order(deadline.limit(end.limit(contention.until(is_over)))).await;
        over.map(drop).map_err(|_| ProposeError::Deadline)
    }

    fn next_action(&mut self, step: &Operation, holder: Option<u64>) -> Result<Action> {
        let contention = &self.inner.progress.contention;
        let mut state = contention.state.lock();
        let prepare = if let Operation::Prepare(prepare) = step { Some(prepare) } else { None };
        // `defect!` is true only if a test enables the seeded bug of that name.
        let gives_way = defect!(PREPARE_GIVES_WAY) && state.queue.has_plain_request(&self.claims);
        if state.queue.is_aborted(self.rank.attempt) || prepare.is_some() && gives_way {
            return Err(ProposeError::GaveWay);
        }
        let awaits_split = prepare.is_some() && state.is_splitting();
        let is_obstacle = |attempt| awaits_split || Some(attempt) == holder;
        if self.queue_attempt(&mut state, prepare.is_some(), is_obstacle)? {
            return Ok(Action::Wait);
        }
        let activity = match (prepare, state.cut_hold_end()) {
            _ if awaits_split => {
                self.enter(&mut state)?;
                return Ok(Action::AwaitSplit);
            }
            (Some(it), _) => Activity::Prepare(it.attempt, it.home, self.claims.clone()),
            (None, Some(end)) => return Ok(Action::AwaitCut(end)),
            (None, None) => Activity::Decide,
        };
        Ok(Action::Propose(contention.begin(&mut state, &self.inner.reader, activity)))
    }

    /// Queues an attempt behind its next obstacle, and returns whether it has one. Older requests
    /// count only if it `takes_turn`, and attempts with other keys only if one `is_obstacle`.
    fn queue_attempt(
        &mut self,
        state: &mut State,
        takes_turn: bool,
        is_obstacle: impl Fn(u64) -> bool,
    ) -> Result<bool> {
        let own = self.rank;
        if !(takes_turn && self.queue_behind_older(state)?) {
            let obstacle = self.queue_behind_claims(state, |claims, it| {
                it.attempt.id != own.attempt
                    && (is_obstacle(it.attempt.id) || claims.conflicts(it.claims))
            })?;
            if self.is_stalled {
                return Err(ProposeError::GaveWay);
            }
            if obstacle.is_none_or(|attempt| own.precedes(attempt)) {
                return Ok(obstacle.is_some());
            }
        }
        // Nodes of the previous release ignore wounds, and let the older attempt wait. Until they
        // are gone, a younger one must not wait for long, or the two could deadlock.
        let config = self.inner.reader.range_config();
        let is_mixed = config.is_none_or(|config| config.apply_version < REPLACING_APPLY_VERSION);
        if is_mixed && self.waited >= RECHECK_INTERVAL {
            return Err(ProposeError::GaveWay);
        }
        Ok(true)
    }

    /// Gives way before its turn if a revision that `share` compares is outdated. Other compares
    /// may come to hold while it waits.
    fn check_revisions(&self, share: &Txn) -> Result<()> {
        let is_outdated = |compare: &Compare| {
            matches!(compare.target, Some(CompareTarget::Revision(_)))
                && !compare.is_of_interval()
                && self.seems_to_fail(compare)
        };
        if share.compares.iter().any(is_outdated) { Err(ProposeError::GaveWay) } else { Ok(()) }
    }

    /// Gives way in its turn if a compare of `share` seems to fail.
    fn check_compares(&self, share: &Txn) -> Result<()> {
        let mut compares = share.compares.iter().filter(|compare| compare.grant().is_none());
        let has_lost = compares.any(|compare| self.seems_to_fail(compare));
        if has_lost { Err(ProposeError::GaveWay) } else { Ok(()) }
    }

    /// Whether `compare` seems to fail. This is only a hint: it uses the entries that are in
    /// memory, and suspects every interval after a wait.
    fn seems_to_fail(&self, compare: &Compare) -> bool {
        if compare.is_of_interval() {
            return self.has_waited;
        }
        let found = self.inner.reader.get_cached(&compare.key, At::Current);
        matches!(found, Ok(Cached::Hit(entry)) if !compare.holds(entry.as_ref()))
    }
}
