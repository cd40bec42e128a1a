//! The scheduler's state on one thread: the account that it works for now, and its run queues.
//!
//! A *step* is the time from one change of account to the next, usually one poll of a task.

use std::cell::RefCell;
use std::future::poll_fn;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

use super::Account;
use super::queues::{RunQueues, TaskClass, Ticket};
use crate::yield_now;

/// Time for which a step may run before a [`checkpoint`] ends it, even without credit.
const STEP_MIN: Duration = Duration::from_micros(200);
/// Shortest interval between two readings of the thread's CPU clock, which take a system call.
const CPU_CLOCK_INTERVAL: Duration = Duration::from_micros(250);

thread_local! {
    static THREAD: RefCell<ThreadState> =
        const { RefCell::new(ThreadState { current: None, scheduler: None }) };
}

struct ThreadState {
    /// The account of the step in progress.
    current: Option<Account>,
    /// `None` on a thread that is not a reactor.
    scheduler: Option<Scheduler>,
}

struct Scheduler {
    queues: RunQueues,
    step_began: Instant,
    /// The last reading of the thread's CPU clock, and when it was taken.
    cpu_clock: (Duration, Instant),
    /// Wakes [`schedule`]; set while no task waits.
    idle: Option<Waker>,
}

/// Makes the calling thread schedule its tasks by account. Must run as a task on that thread.
pub(crate) async fn schedule() {
    let now = Instant::now();
    let cpu_clock = (thread_cpu_time(), now);
    let queues = RunQueues::default();
    let scheduler = Scheduler { queues, step_began: now, cpu_clock, idle: None };
    THREAD.with_borrow_mut(|thread| thread.scheduler = Some(scheduler));
    loop {
        // The tasks that need no credit run first, and the reactor polls its sockets and timers.
        yield_now().await;
        let tasks = with_scheduler(|scheduler| scheduler.queues.next_tasks()).unwrap_or_default();
        if tasks.is_empty() {
            until_a_task_waits().await;
        }
        tasks.into_iter().for_each(Waker::wake);
    }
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

/// Polls a [`checkpoint`]. If it is pending, the task has been woken already.
pub fn poll_checkpoint(context: &mut Context<'_>) -> Poll<()> {
    let is_due = THREAD.with_borrow_mut(|thread| {
        let (Some(account), Some(scheduler)) = (&thread.current, &mut thread.scheduler) else {
            return false;
        };
        let step = scheduler.step_began.elapsed();
        step >= STEP_MIN && step >= scheduler.queues.credit(account)
    });
    if is_due {
        context.waker().wake_by_ref();
        return Poll::Pending;
    }
    Poll::Ready(())
}

/// Returns whether a task of `account` may run now; otherwise `waker` is woken when it may.
pub(super) fn admit(
    account: &Account,
    class: TaskClass,
    ticket: &mut Option<Ticket>,
    waker: &Waker,
) -> bool {
    let admit = |scheduler: &mut Scheduler| {
        let is_admitted = scheduler.queues.admit(account, class, ticket, waker);
        if !is_admitted && let Some(idle) = scheduler.idle.take() {
            idle.wake();
        }
        is_admitted
    };
    with_scheduler(admit).unwrap_or(true)
}

/// Ends the step in progress, and begins one for `next`. Returns the account of the ended step.
pub(super) fn switch(next: Option<Account>) -> Option<Account> {
    THREAD.with_borrow_mut(|thread| {
        if let Some(scheduler) = &mut thread.scheduler {
            scheduler.end_step(thread.current.as_ref());
        }
        std::mem::replace(&mut thread.current, next)
    })
}

/// Moves the step in progress to `account`, if it has another one.
pub(super) fn enter(account: Account) {
    if THREAD.with_borrow(|thread| thread.current.as_ref().is_some_and(|it| *it != account)) {
        switch(Some(account));
    }
}

/// Returns the account of the step in progress, if `is_wanted` accepts it.
pub(super) fn current_if(is_wanted: impl FnOnce(&Account) -> bool) -> Option<Account> {
    THREAD.with_borrow(|thread| thread.current.as_ref().filter(|it| is_wanted(it)).cloned())
}

/// Whether the step in progress has an account, and it is not that of `keyspace`.
pub(super) fn works_for_other_than(keyspace: &str) -> bool {
    THREAD.with_borrow(|thread| thread.current.as_ref().is_some_and(|it| it.keyspace() != keyspace))
}

fn with_scheduler<T>(work: impl FnOnce(&mut Scheduler) -> T) -> Option<T> {
    THREAD.with_borrow_mut(|thread| thread.scheduler.as_mut().map(work))
}

impl Scheduler {
    /// Charges the step in progress to `account`. The CPU clock caps a long step, so that an
    /// account does not pay for the time in which the kernel ran another thread.
    fn end_step(&mut self, account: Option<&Account>) {
        let now = Instant::now();
        let mut step = now - std::mem::replace(&mut self.step_began, now);
        let Some(account) = account else { return };
        let (cpu_before, read_at) = self.cpu_clock;
        if now - read_at >= CPU_CLOCK_INTERVAL {
            self.cpu_clock = (thread_cpu_time(), now);
            step = step.min(self.cpu_clock.0.saturating_sub(cpu_before));
        }
        account.add_cpu(step);
        self.queues.charge(account, step);
    }
}

fn thread_cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default()
}
