//! The run queues of one reactor: one for each account, served by deficit round robin.
//!
//! An account has *credit*, the CPU time that it may still use. Its tasks run as soon as tokio
//! polls them while the credit is positive, and otherwise wait in its queue. When no waiting
//! account has credit left, a new *round* adds a quantum to each. An account that needs little
//! saves up credit. The reactor polls its sockets after each account that it has served, so such
//! tasks wait for one quantum, however many accounts are busy and however many tasks those have.
//!
//! Invariants:
//! * A round begins whenever all waiting accounts need one, so one alone may use the whole reactor.
//! * Waiting tasks of one account and class run in the order in which they began to wait.
//!
//! Source: Shreedhar and Varghese, "Efficient fair queuing using deficit round robin", 1995.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Waker;
use std::time::Duration;

use super::{Account, Resource, Waiting};

/// Credit per round while accounts compete.
const QUANTUM_NANOS: i64 = 250_000;
/// Credit per round of an account that is alone. Short rounds would split its batches.
const SOLE_QUANTUM_NANOS: i64 = 4_000_000;
/// Credit that an account without waiting tasks can save up.
const SAVED_NANOS_MAX: i64 = 2_000_000;
/// Debt above this is forgiven, so that no account waits for long.
const DEBT_NANOS_MAX: i64 = 50_000_000;
/// Time without work after which the queue of an account is removed.
const IDLE_MAX: Duration = Duration::from_millis(250);
/// Tasks that are woken together while accounts compete. Those that find no credit left wait again.
const WAKES_MAX: usize = 16;
/// The same for an account that is alone.
const SOLE_WAKES_MAX: usize = 64;

/// Shared by all reactors, because a waiting task may move to another one with its ticket.
static NEXT_TICKET: AtomicU64 = AtomicU64::new(0);

/// The kind of a task, which decides whether and where it waits in the queue of its account.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum TaskClass {
    /// Raft's votes, heartbeats and replication. Its time is reported, but it needs no credit.
    Consensus,
    /// Other work of a replica, for which all clients of the keyspace wait. It precedes them.
    Replica,
    /// Connections, requests and watches.
    Client,
}

/// The position of a waiting task in its queue.
pub(super) type Ticket = (TaskClass, u64);

/// The queues of the accounts that have recently used a reactor.
#[derive(Default)]
pub(super) struct RunQueues {
    queues: Vec<RunQueue>,
    /// The time of the last step, since the reactor started.
    now: Duration,
}

struct RunQueue {
    account: Account,
    credit_nanos: i64,
    used_at: Duration,
    tasks: BTreeMap<Ticket, Waker>,
    /// Set from the beginning of a round until its tasks are woken. New tasks wait meanwhile.
    is_due: bool,
    /// Whether the next batch begins with a client's task.
    clients_go_first: bool,
    /// Set while tasks wait, and other accounts use the reactor.
    waiting: Option<Waiting>,
}

impl RunQueues {
    /// Returns whether a task may run now. Otherwise it is queued, and `ticket` keeps its position.
    pub(super) fn admit(
        &mut self,
        account: &Account,
        class: TaskClass,
        ticket: &mut Option<Ticket>,
        waker: &Waker,
    ) -> bool {
        if class == TaskClass::Consensus {
            return true;
        }
        let index = self.index_of(account);
        let is_contended = self.is_contended();
        let queue = &mut self.queues[index];
        if queue.credit_nanos > 0 && !queue.is_due {
            if let Some(ticket) = ticket.take() {
                queue.tasks.remove(&ticket);
            }
            return true;
        }
        let new_ticket = || (class, NEXT_TICKET.fetch_add(1, Ordering::Relaxed));
        queue.tasks.insert(*ticket.get_or_insert_with(new_ticket), waker.clone());
        // An account that is alone waits only for its own tasks.
        if is_contended {
            queue.waiting.get_or_insert_with(|| account.waiting_for(Resource::Cpu));
        }
        false
    }

    /// Deducts CPU time from the credit of `account`. Consensus is free: it never waits, so it
    /// would use the credit of every round before the other tasks of its account.
    pub(super) fn charge(&mut self, account: &Account, class: TaskClass, time: Duration) {
        if class == TaskClass::Consensus {
            return;
        }
        let index = self.index_of(account);
        let queue = &mut self.queues[index];
        queue.credit_nanos = (queue.credit_nanos - time.as_nanos() as i64).max(-DEBT_NANOS_MAX);
        queue.used_at = self.now;
    }

    /// Sets the time, and removes the queues of idle accounts.
    pub(super) fn advance_to(&mut self, now: Duration) {
        // Each pass visits all queues, so there is one per millisecond at most.
        if std::mem::replace(&mut self.now, now).as_millis() != now.as_millis() {
            self.queues.retain(|queue| now <= queue.used_at + IDLE_MAX || !queue.tasks.is_empty());
        }
    }

    /// Returns the CPU time that `account` may still use in this round.
    pub(super) fn credit(&mut self, account: &Account) -> Duration {
        let index = self.index_of(account);
        Duration::from_nanos(self.queues[index].credit_nanos.max(0) as u64)
    }

    fn is_contended(&self) -> bool {
        self.queues.len() > 1
    }

    /// Whether `account` has recently used the reactor, and no other has.
    pub(super) fn is_sole(&self, account: &Account) -> bool {
        matches!(&self.queues[..], [queue] if queue.account == *account)
    }

    /// Begins a round for an account that is alone, after it has left the reactor idle. Its tasks
    /// then wait only when they are so many that they would delay consensus.
    pub(super) fn restore_sole_credit(&mut self) {
        if let [queue] = &mut self.queues[..] {
            queue.credit_nanos = SOLE_QUANTUM_NANOS;
        }
    }

    /// Whether several keyspaces have recently used the reactor.
    pub(super) fn is_shared(&self) -> bool {
        let mut keyspaces = self.queues.iter().filter(|queue| !queue.account.keyspace().is_empty());
        self.is_contended() && keyspaces.nth(1).is_some()
    }

    /// Whether the accounts that wait have used up their credit, and another keyspace has not.
    pub(super) fn has_unused_share(&self) -> bool {
        let waiting = self.queues.iter().filter(|queue| !queue.tasks.is_empty());
        let mut keyspaces = self.queues.iter().filter(|queue| !queue.account.keyspace().is_empty());
        waiting.map(|queue| queue.credit_nanos).max().is_some_and(|credit| credit <= 0)
            && keyspaces.any(|queue| queue.credit_nanos > 0)
    }

    /// Whether tasks wait, but none of `account`.
    pub(super) fn only_others_wait(&self, account: &Account) -> bool {
        let mut waiting = self.queues.iter().filter(|queue| !queue.tasks.is_empty()).peekable();
        waiting.peek().is_some() && waiting.all(|queue| queue.account != *account)
    }

    /// Removes the tasks that run next, which are those of the account with the most credit, and
    /// begins a round if necessary. Returns none only if no task waits.
    pub(super) fn next_tasks(&mut self) -> Vec<Waker> {
        let is_alone = !self.is_contended();
        for queue in self.queues.iter_mut().filter(|queue| is_alone || queue.tasks.is_empty()) {
            queue.waiting = None;
        }
        let waiting = self.queues.iter().filter(|queue| !queue.tasks.is_empty());
        let Some(credit_nanos) = waiting.map(|queue| queue.credit_nanos).max() else {
            return Vec::new();
        };
        if credit_nanos <= 0 {
            self.pay_off(-credit_nanos);
        }
        let waiting = self.queues.iter_mut().filter(|queue| !queue.tasks.is_empty());
        let next = waiting.max_by_key(|queue| queue.credit_nanos).expect("a task waits");
        next.take_batch(if is_alone { SOLE_WAKES_MAX } else { WAKES_MAX })
    }

    /// Begins as many rounds as it takes to turn a debt of `debt_nanos` into credit.
    fn pay_off(&mut self, debt_nanos: i64) {
        let quantum = if self.is_contended() { QUANTUM_NANOS } else { SOLE_QUANTUM_NANOS };
        let rounds = debt_nanos / quantum + 1;
        for queue in &mut self.queues {
            queue.credit_nanos += rounds * quantum;
            queue.is_due = !queue.tasks.is_empty();
            if queue.tasks.is_empty() {
                queue.credit_nanos = queue.credit_nanos.min(SAVED_NANOS_MAX);
            }
        }
    }

    /// Returns the index of the queue of `account`, which is created if necessary. A queue moves
    /// forward whenever it is used, so that the search for busy accounts is short.
    fn index_of(&mut self, account: &Account) -> usize {
        let found = self.queues.iter().position(|queue| queue.account == *account);
        let index = found.unwrap_or_else(|| {
            self.queues.push(RunQueue {
                account: account.clone(),
                credit_nanos: SAVED_NANOS_MAX,
                used_at: self.now,
                tasks: BTreeMap::new(),
                is_due: false,
                clients_go_first: false,
                waiting: None,
            });
            self.queues.len() - 1
        });
        if index > 1 {
            self.queues.swap(index, index / 2);
            return index / 2;
        }
        index
    }
}

impl RunQueue {
    /// Removes the tasks that run next. Every second batch begins with a client's, since a replica
    /// that catches up would otherwise use the credit of every round.
    fn take_batch(&mut self, tasks_max: usize) -> Vec<Waker> {
        let mut batch = Vec::new();
        self.is_due = false;
        if self.clients_go_first
            && let Some((&ticket, _)) = self.tasks.range((TaskClass::Client, 0)..).next()
        {
            batch.extend(self.tasks.remove(&ticket));
        }
        self.clients_go_first = !self.clients_go_first;
        let tasks = std::iter::from_fn(|| self.tasks.pop_first());
        batch.extend(tasks.take(tasks_max).map(|(_, waker)| waker));
        batch
    }
}
