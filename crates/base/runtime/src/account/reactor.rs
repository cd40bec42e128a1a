//! The scheduler's state on one thread: the account of the running task, and the run queues.
//!
//! A *step* is the time from one change of account to the next. While accounts compete, that is
//! usually one poll of a task. Reading the clock twice per poll would cost about 1 % of a request.
//! So the step of an account that is alone lasts until the kernel's next tick, or until the reactor
//! is idle. It includes the streams between nodes that run meanwhile.

use std::cell::RefCell;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use super::Account;
use super::preemption::Preemption;
use super::queues::{RunQueues, TaskClass, Ticket};
use super::scheduled::Payer;
use super::step_clock::{StepClock, thread_cpu_time};
use crate::yield_now;

/// Time for which a step may run before a [`checkpoint`] ends it, even without credit.
const STEP_MIN: Duration = Duration::from_micros(250);
/// The approximate CPU time for sending or receiving a byte, and writing it to the journal.
const TRANSFER_NANOS_PER_BYTE: u64 = 6;

thread_local! {
    static THREAD: RefCell<ThreadState> =
        const { RefCell::new(ThreadState { payer: Payer::NONE, scheduler: None }) };
}

struct ThreadState {
    /// The payer of the running task.
    payer: Payer,
    /// `None` on a thread that is not a reactor.
    scheduler: Option<Scheduler>,
}

struct Scheduler {
    queues: RunQueues,
    /// The account that pays for the step in progress.
    step: Option<(Account, TaskClass)>,
    clock: StepClock,
    /// Wakes [`schedule`]; set while no task waits.
    idle: Option<Waker>,
}

/// Makes the calling thread schedule its tasks by account. Must run as a task on that thread.
pub(crate) async fn schedule() {
    let (queues, clock) = (RunQueues::default(), StepClock::start());
    let scheduler = Scheduler { queues, step: None, clock, idle: None };
    THREAD.with_borrow_mut(|thread| thread.scheduler = Some(scheduler));
    let mut preemption = Preemption::default();
    loop {
        let began = is_reactor_shared().then(|| (Instant::now(), thread_cpu_time()));
        // The tasks that need no credit run first, and the reactor polls its sockets and timers.
        yield_now().await;
        let served_at = began.map(|(time, cpu_time)| {
            preemption.record_busy(time.elapsed(), thread_cpu_time() - cpu_time);
            Instant::now()
        });
        if let Some(pause) = served_at.and(preemption.pause())
            && with_scheduler(|scheduler| scheduler.queues.has_unused_share()) == Some(true)
        {
            crate::sleep(pause).await;
        }
        let tasks = with_scheduler(|scheduler| scheduler.queues.next_tasks()).unwrap_or_default();
        if tasks.is_empty() {
            until_a_task_waits().await;
        }
        served_at.into_iter().for_each(|time| preemption.record_idle(time.elapsed()));
        tasks.into_iter().for_each(Waker::wake);
    }
}

/// Ends the step in progress, because the reactor has no work left.
pub(crate) fn before_idle() {
    with_scheduler(|scheduler| {
        scheduler.begin_step(&Payer::NONE);
        scheduler.queues.restore_sole_credit();
    });
}

async fn until_a_task_waits() {
    let mut is_registered = false;
    poll_fn(|context| {
        if std::mem::replace(&mut is_registered, true) {
            return Poll::Ready(());
        }
        with_scheduler(|scheduler| scheduler.idle = Some(context.waker().clone()));
        Poll::Pending
    })
    .await;
}

/// Lets other accounts run if the calling task has used up the credit of its own. Call it in every
/// loop whose length a client controls. Cost: one reading of the monotonic clock.
pub async fn checkpoint() {
    poll_fn(poll_checkpoint).await;
}

/// Whether a yield would only give the reactor to other accounts. A task that yields in order to
/// batch the work of its own account should not do so then.
pub fn only_others_wait() -> bool {
    THREAD.with_borrow(|thread| match (&thread.payer.account, &thread.scheduler) {
        (Some(account), Some(scheduler)) => scheduler.queues.only_others_wait(account),
        _ => false,
    })
}

/// Whether several keyspaces have recently used the calling thread. Work for all of them should
/// then prefer short queues to throughput. Always false in a simulation.
pub fn is_reactor_shared() -> bool {
    with_scheduler(|scheduler| scheduler.queues.is_shared()).unwrap_or(false)
}

/// Deducts the estimated cost of `bytes` from the credit of the calling task's account. They pass
/// through a connection between nodes, which has no account because all keyspaces share it. Without
/// this, a keyspace with large values would take several shares.
pub fn charge_transfer(bytes: impl FnOnce() -> usize) {
    THREAD.with_borrow_mut(|thread| {
        if let (Some(account), Some(scheduler)) = (&thread.payer.account, &mut thread.scheduler)
            && scheduler.queues.is_shared()
        {
            let time = Duration::from_nanos(bytes() as u64 * TRANSFER_NANOS_PER_BYTE);
            scheduler.queues.charge(account, TaskClass::Client, time);
        }
    });
}

/// Polls a [`checkpoint`]. If it is pending, the task has been woken already.
pub fn poll_checkpoint(context: &mut Context<'_>) -> Poll<()> {
    let is_due = THREAD.with_borrow_mut(|thread| {
        let (Some(account), Some(scheduler)) = (&thread.payer.account, &mut thread.scheduler)
        else {
            return false;
        };
        let step = scheduler.clock.elapsed();
        let is_due = step >= STEP_MIN && step >= scheduler.queues.credit(account);
        if is_due {
            scheduler.begin_step(&thread.payer);
        }
        is_due
    });
    if is_due {
        context.waker().wake_by_ref();
        return Poll::Pending;
    }
    Poll::Ready(())
}

/// Begins a poll for `payer`, and swaps that with the payer of the calling task. Returns false if
/// it has to wait; `waker` is then woken when it may run.
pub(super) fn begin_poll(payer: &mut Payer, ticket: &mut Option<Ticket>, waker: &Waker) -> bool {
    THREAD.with_borrow_mut(|thread| {
        if let Some(scheduler) = &mut thread.scheduler {
            if let Some(account) = &payer.account
                && !scheduler.queues.admit(account, payer.class, ticket, waker)
            {
                scheduler.idle.take().into_iter().for_each(Waker::wake);
                return false;
            }
            if !scheduler.is_step_of(payer) {
                scheduler.begin_step(payer);
            }
        }
        std::mem::swap(&mut thread.payer, payer);
        true
    })
}

/// Ends a poll, and undoes the swap of [`begin_poll`].
pub(super) fn end_poll(outer: &mut Payer) {
    THREAD.with_borrow_mut(|thread| {
        std::mem::swap(&mut thread.payer, outer);
        let Some(scheduler) = &mut thread.scheduler else { return };
        let is_sole = |(account, _): &(Account, _)| scheduler.queues.is_sole(account);
        let may_continue = (thread.payer.account.is_none() || scheduler.is_step_of(&thread.payer))
            && scheduler.step.as_ref().is_some_and(is_sole)
            && !scheduler.clock.has_ticked();
        if !may_continue {
            scheduler.begin_step(&thread.payer);
        }
    });
}

/// Moves the calling task and its connection to `account`, if the task has another one.
pub(super) fn enter(account: Account) {
    THREAD.with_borrow_mut(|thread| {
        if thread.payer.account.as_ref().is_some_and(|current| *current != account) {
            thread.payer.owner.iter().for_each(|owner| owner.set(Some(account.clone())));
            thread.payer.account = Some(account);
            thread.scheduler.iter_mut().for_each(|scheduler| scheduler.begin_step(&thread.payer));
        }
    });
}

/// Returns the payer of the calling task.
pub(super) fn payer() -> Payer {
    THREAD.with_borrow(|thread| thread.payer.clone())
}

/// Returns the account of the calling task, if `is_wanted` accepts it.
pub(super) fn current_if(is_wanted: impl FnOnce(&Account) -> bool) -> Option<Account> {
    THREAD.with_borrow(|thread| thread.payer.account.as_ref().filter(|it| is_wanted(it)).cloned())
}

/// Whether the calling task has an account, and it is not that of `keyspace`.
pub(super) fn works_for_other_than(keyspace: &str) -> bool {
    let is_other = |account: &Account| account.keyspace() != keyspace;
    THREAD.with_borrow(|thread| thread.payer.account.as_ref().is_some_and(is_other))
}

fn with_scheduler<T>(work: impl FnOnce(&mut Scheduler) -> T) -> Option<T> {
    THREAD.with_borrow_mut(|thread| thread.scheduler.as_mut().map(work))
}

impl Scheduler {
    /// Whether the step in progress can include a poll for `payer`. The consensus of an account
    /// that is alone can use its credit, since it gets more at once.
    fn is_step_of(&self, payer: &Payer) -> bool {
        let Some((account, class)) = &self.step else { return payer.account.is_none() };
        let is_sole = || self.queues.is_sole(account);
        match &payer.account {
            Some(own) if own == account => {
                *class == payer.class || *class != TaskClass::Consensus && is_sole()
            }
            Some(_) => false,
            // Range 0 has an owner, unlike the streams between nodes.
            None => payer.owner.is_none() && is_sole(),
        }
    }

    /// Charges the step in progress, and begins one for `payer`.
    fn begin_step(&mut self, payer: &Payer) {
        let next = payer.account.clone().map(|account| (account, payer.class));
        if let Some((account, class)) = std::mem::replace(&mut self.step, next) {
            let time = if self.queues.is_shared() {
                self.clock.end_shared_step()
            } else if class == TaskClass::Consensus {
                self.clock.end_sole_step(Duration::MAX)
            } else {
                self.clock.end_sole_step(self.queues.credit(&account))
            };
            account.add_cpu(time);
            self.queues.advance_to(self.clock.uptime());
            self.queues.charge(&account, class, time);
        } else if self.step.is_some() {
            self.clock.skip_step(self.queues.is_shared());
        }
    }
}
