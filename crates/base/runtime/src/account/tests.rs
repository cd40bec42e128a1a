//! Tests of the scheduler and the queues, with real threads.

use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::Waker;

use futures_util::FutureExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::queues::RunQueues;
use super::*;
use crate::net::{Ends, Stream};
use crate::{Pool, PoolError, Reactors, spawn, spawn_on, yield_now};

/// Uses CPU time on the calling thread.
fn burn(micros: u64) {
    let until = thread_cpu_time() + Duration::from_micros(micros);
    while thread_cpu_time() < until {}
}

/// Runs `work` for `account` on the calling thread.
async fn on_behalf_of<T>(account: &Account, work: impl FnOnce() -> T) -> T {
    account.clone().schedule(Box::pin(async { work() })).await
}

/// Starts `tasks` tasks of `account` that are always runnable, and counts their steps.
fn keep_busy(reactors: &Reactors, account: &Account, tasks: usize) -> Arc<AtomicUsize> {
    let steps = Arc::new(AtomicUsize::new(0));
    for steps in std::iter::repeat_n(steps.clone(), tasks) {
        let busy = async move {
            loop {
                burn(50);
                steps.fetch_add(1, Ordering::Relaxed);
                checkpoint().await;
            }
        };
        spawn_on(reactors.handle(0), account.clone().schedule(Box::pin(busy)));
    }
    steps
}

#[tokio::test]
async fn accounts_get_equal_shares_however_many_tasks_they_have() {
    let (reactors, accounts) = (Reactors::start("test", 1).unwrap(), Accounts::default());
    let many = keep_busy(&reactors, &accounts.of("many"), 500);
    let few = accounts.of("few").schedule(Box::pin(async move {
        let before = many.load(Ordering::Relaxed);
        for _ in 0..2_000 {
            burn(50);
            checkpoint().await;
        }
        many.load(Ordering::Relaxed) - before
    }));
    let steps = spawn_on(reactors.handle(0), few).await.unwrap();
    assert!((1_000..4_000).contains(&steps), "{steps} steps of 500 tasks beside 2,000 of one");
    let usage = accounts.of("few").usage();
    assert!(usage.cpu >= Duration::from_millis(90) && !usage.cpu_wait.is_zero(), "{usage:?}");
    reactors.stop(Duration::from_secs(60)).await.unwrap();
}

#[tokio::test]
async fn consensus_waits_for_one_quantum_beside_many_tasks_of_its_own_account() {
    let (reactors, accounts) = (Reactors::start("test", 1).unwrap(), Accounts::default());
    let steps = keep_busy(&reactors, &accounts.of("a"), 2_000);
    let consensus = Box::pin(async move {
        let before = steps.load(Ordering::Relaxed);
        for _ in 0..10 {
            yield_now().await;
        }
        steps.load(Ordering::Relaxed) - before
    });
    let consensus = SharedAccount::new(accounts.of("a")).schedule(TaskClass::Consensus, consensus);
    let steps = spawn_on(reactors.handle(0), consensus).await.unwrap();
    assert!(steps < 2_000, "{steps} steps ran during 10 yields");
    reactors.stop(Duration::from_secs(60)).await.unwrap();
}

#[tokio::test]
async fn long_polls_of_an_account_that_is_alone_do_not_add_up_to_one_step() {
    let (reactors, account) = (Reactors::start("test", 1).unwrap(), Accounts::default().of("a"));
    let polls = spawn_on(reactors.handle(0), async move {
        let polls = Arc::new(AtomicUsize::new(0));
        for polls in std::iter::repeat_n(polls.clone(), 16) {
            let long = async move { (burn(5_000), polls.fetch_add(1, Ordering::Relaxed)) };
            spawn(account.clone().schedule(Box::pin(long)));
        }
        spawn(async move { polls.load(Ordering::Relaxed) }).await.unwrap()
    });
    let polls = polls.await.unwrap();
    assert!(polls <= 3, "{polls} polls of 5 ms ran before a task without an account");
}

#[tokio::test]
async fn idle_keyspace_does_not_pay_for_the_work_after_its_heartbeat() {
    let (reactors, account) = (Reactors::start("test", 1).unwrap(), Accounts::default().of("idle"));
    let replica = SharedAccount::new(account.clone());
    let work = spawn_on(reactors.handle(0), async move {
        for _ in 0..200 {
            replica.schedule(TaskClass::Consensus, std::future::ready(())).await;
            burn(500);
        }
    });
    work.await.unwrap();
    assert!(account.usage().cpu < Duration::from_millis(50), "{:?}", account.usage());
}

#[tokio::test]
async fn quiet_account_waits_for_one_busy_account_at_a_time() {
    let (reactors, accounts) = (Reactors::start("test", 1).unwrap(), Accounts::default());
    let busy = (0..20).map(|number| keep_busy(&reactors, &accounts.of(&format!("k{number}")), 4));
    let busy: Vec<_> = busy.collect();
    let quiet = accounts.of("quiet").schedule(Box::pin(async move {
        let steps = || busy.iter().map(|steps| steps.load(Ordering::Relaxed)).sum::<usize>();
        while steps() < 2_000 {
            yield_now().await;
        }
        assert!(is_reactor_shared() && only_others_wait());
        let before = steps();
        for _ in 0..100 {
            yield_now().await;
        }
        (steps() - before) / 100
    }));
    let steps = spawn_on(reactors.handle(0), quiet).await.unwrap();
    assert!(steps < 20, "{steps} steps of 50 µs in each yield");
    reactors.stop(Duration::from_secs(60)).await.unwrap();
}

#[tokio::test]
async fn time_in_which_the_reactor_does_not_run_is_not_charged() {
    let (reactors, accounts) = (Reactors::start("test", 1).unwrap(), Accounts::default());
    let (a, b) = (accounts.of("a"), accounts.of("b"));
    let steps = async move {
        let before = thread_cpu_time();
        for _ in 0..200 {
            on_behalf_of(&a, || burn(20)).await;
            on_behalf_of(&b, || std::thread::sleep(Duration::from_micros(100))).await;
        }
        (a.usage().cpu + b.usage().cpu, thread_cpu_time() - before)
    };
    let (charged, used) = spawn_on(reactors.handle(0), steps).await.unwrap();
    assert!(charged < used * 3 / 2, "{charged:?} charged for {used:?}");
}

#[tokio::test]
async fn account_that_is_alone_pays_for_its_cpu_time_but_not_for_idle_or_suspended_time() {
    let (reactors, account) = (Reactors::start("test", 1).unwrap(), Accounts::default().of("a"));
    let steps = account.clone().schedule(Box::pin(async {
        let before = thread_cpu_time();
        for _ in 0..200 {
            burn(500);
            std::thread::sleep(Duration::from_micros(500));
            crate::sleep(Duration::from_millis(1)).await;
        }
        thread_cpu_time() - before
    }));
    let used = spawn_on(reactors.handle(0), steps).await.unwrap();
    let charged = account.usage().cpu;
    assert!((used / 2..used * 3 / 2).contains(&charged), "{charged:?} charged for {used:?}");
}

#[test]
fn share_is_unused_only_if_a_keyspace_has_credit_and_no_waiting_account_has() {
    let (mut queues, accounts) = (RunQueues::default(), Accounts::default());
    let exhaust = |queues: &mut RunQueues, name| {
        queues.charge(&accounts.of(name), TaskClass::Client, Duration::from_millis(3));
        queues.admit(&accounts.of(name), TaskClass::Client, &mut None, Waker::noop());
    };
    queues.credit(accounts.unassigned());
    exhaust(&mut queues, "a");
    exhaust(&mut queues, "b");
    assert!(!queues.has_unused_share(), "all keyspaces are busy");
    queues.credit(&accounts.of("quiet"));
    assert!(queues.has_unused_share());
    queues.next_tasks();
    assert!(!queues.has_unused_share(), "one of them has not been served in this round");
}

#[test]
fn keyspace_stops_sharing_a_reactor_after_an_idle_time_and_not_after_many_rounds() {
    let (mut queues, accounts) = (RunQueues::default(), Accounts::default());
    queues.credit(&accounts.of("quiet"));
    queues.advance_to(Duration::from_millis(250));
    for _ in 0..1_000 {
        queues.charge(&accounts.of("a"), TaskClass::Client, Duration::from_millis(50));
        assert!(!queues.admit(&accounts.of("a"), TaskClass::Client, &mut None, Waker::noop()));
        assert_eq!(queues.next_tasks().len(), 1);
    }
    assert!(queues.is_shared());
    queues.advance_to(Duration::from_millis(251));
    queues.charge(&accounts.of("quiet"), TaskClass::Consensus, Duration::from_millis(1));
    assert!(queues.is_sole(&accounts.of("a")), "heartbeats and timers do not count");
    queues.restore_sole_credit();
    assert_eq!(queues.credit(&accounts.of("a")), Duration::from_millis(4));
}

/// Returns whether reading or writing gigabytes yields, although the transport never waits.
fn transfer_yields(is_write: bool, account: Option<&Account>) -> bool {
    let ends = Ends::plain("[::1]:1".parse().unwrap(), "[::1]:2".parse().unwrap());
    let mut stream = Stream::other(tokio::io::join(tokio::io::repeat(0), tokio::io::sink()), ends);
    let transfer = Box::pin(tokio::task::unconstrained(async move {
        let mut bytes = vec![0; 32 << 10];
        for _ in 0..250_000 {
            match is_write {
                true => stream.write_all(&bytes).await.unwrap(),
                false => drop(stream.read_exact(&mut bytes).await.unwrap()),
            }
        }
    }));
    let account = account.cloned().map(SharedAccount::new).unwrap_or_default();
    account.schedule(TaskClass::Client, transfer).now_or_never().is_none()
}

#[tokio::test]
async fn large_transfers_yield_without_credit_or_on_a_shared_reactor() {
    for is_write in [false, true] {
        let (reactors, accounts) = (Reactors::start("test", 1).unwrap(), Accounts::default());
        let transfers = async move {
            let (a, b) = (accounts.of("a"), accounts.of("b"));
            [Some(&a), None, Some(&a), Some(&b), None]
                .map(|account| transfer_yields(is_write, account))
        };
        let yields = spawn_on(reactors.handle(0), transfers).await.unwrap();
        assert_eq!(yields, [true, false, true, true, true]);
    }
}

#[tokio::test]
async fn transfer_between_nodes_stays_paused_until_the_reactor_has_polled_its_sockets() {
    let (reactors, accounts) = (Reactors::start("test", 1).unwrap(), Accounts::default());
    let transfer = async move {
        for keyspace in ["a", "b"] {
            on_behalf_of(&accounts.of(keyspace), || ()).await;
        }
        let ends = Ends::plain("[::1]:1".parse().unwrap(), "[::1]:2".parse().unwrap());
        let mut stream =
            Stream::other(tokio::io::join(tokio::io::repeat(0), tokio::io::sink()), ends);
        let mut bytes = vec![0; 64 << 10];
        // A task is polled again at once if one of its streams wakes it.
        let mut reads = || (0..10).filter_map(|_| stream.read(&mut bytes).now_or_never()).count();
        let before = reads();
        yield_now().await;
        let after = reads();
        assert!(stream.write(b"response").now_or_never().is_some(), "the write is paused too");
        [before, after]
    };
    assert_eq!(spawn_on(reactors.handle(0), transfer).await.unwrap(), [1, 1]);
}

#[test]
fn replica_tasks_precede_clients_in_every_second_round() {
    struct Flag(AtomicBool);
    impl std::task::Wake for Flag {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }
    let (mut queues, account) = (RunQueues::default(), Accounts::default().of("a"));
    let classes = [TaskClass::Client, TaskClass::Client, TaskClass::Replica];
    let mut tasks = classes.map(|class| (class, None, Arc::new(Flag(AtomicBool::new(false)))));
    for expected in [[2, 0, 1], [0, 2, 1]] {
        queues.charge(&account, TaskClass::Client, Duration::from_secs(1));
        // The first task is polled again while it waits.
        for index in [0, 1, 2, 0] {
            let (class, ticket, flag) = &mut tasks[index];
            assert!(!queues.admit(&account, *class, ticket, &Waker::from(flag.clone())));
        }
        let order = queues.next_tasks().into_iter().map(|waker| {
            waker.wake();
            tasks.iter().position(|(_, _, flag)| flag.0.swap(false, Ordering::Relaxed)).unwrap()
        });
        assert_eq!(order.collect::<Vec<_>>(), expected);
    }
    assert!(account.usage().cpu_wait.is_zero(), "it was alone");
    queues.charge(&account, TaskClass::Consensus, Duration::from_secs(1));
    assert!(queues.admit(&account, TaskClass::Client, &mut None, Waker::noop()), "no debt");
}

#[test]
fn new_task_does_not_use_the_credit_for_which_older_ones_wait() {
    let (mut queues, accounts) = (RunQueues::default(), Accounts::default());
    let [a, b] = ["a", "b"].map(|name| accounts.of(name));
    let admit = |queues: &mut RunQueues, account| {
        queues.admit(account, TaskClass::Client, &mut None, Waker::noop())
    };
    for (account, micros) in [(&a, 2_010), (&b, 2_100)] {
        queues.charge(account, TaskClass::Client, Duration::from_micros(micros));
        assert!(!admit(&mut queues, account));
    }
    assert_eq!(queues.next_tasks().len(), 1);
    assert!(admit(&mut queues, &a) && !admit(&mut queues, &b));
    assert_eq!(queues.next_tasks().len(), 2);
    assert!(admit(&mut queues, &b));
}

#[tokio::test]
async fn connection_follows_its_request_and_tasks_inherit_the_account() {
    let accounts = Accounts::default();
    let connection = SharedAccount::new(accounts.unassigned().clone());
    let (sender, receiver) = tokio::sync::oneshot::channel();
    let all = accounts.clone();
    connection.spawn_request(async move {
        all.enter("a");
        yield_now().await;
        sender.send(spawn(async { Account::current() }).await.unwrap()).unwrap();
    });
    assert_eq!(receiver.await.unwrap(), Some(accounts.of("a")));
    assert_eq!(connection.get(), Some(accounts.of("a")));
    accounts.enter("b");
    assert_eq!(Account::current(), None, "a task without an account gets none");
}

#[tokio::test]
async fn jobs_of_accounts_alternate_and_a_full_queue_refuses_only_its_own() {
    let (pool, accounts) = (Pool::start("test", 1, 3).unwrap(), Accounts::default());
    let (release, released) = std::sync::mpsc::sync_channel::<()>(1);
    let (began, has_begun) = tokio::sync::oneshot::channel();
    pool.execute(move || _ = (began.send(()), released.recv())).unwrap();
    has_begun.await.unwrap();
    let order = Arc::new(Mutex::new(String::new()));
    let mut results = Vec::new();
    for name in ["a", "a", "a", "a", "b", "b"] {
        let order = order.clone();
        let job = move || order.lock().push_str(name);
        results.push(on_behalf_of(&accounts.of(name), || pool.execute(job)).await);
    }
    assert_eq!(results, [Ok(()), Ok(()), Ok(()), Err(PoolError::Full), Ok(()), Ok(())]);
    drop(release);
    pool.stop();
    assert_eq!(*order.lock(), "ababa");
}

#[tokio::test]
async fn keyspace_may_reach_a_shared_limit_and_others_get_the_reserve() {
    let (limit, accounts) = (SharedLimit::new(64), Accounts::default());
    let all = || std::iter::from_fn(|| limit.try_acquire()).collect::<Vec<_>>();
    let mut permits = Vec::new();
    for name in ["a", "b", "c", "d", "e", "f"] {
        permits.push(on_behalf_of(&accounts.of(name), all).await);
    }
    assert_eq!(permits.iter().map(Vec::len).collect::<Vec<_>>(), [64, 2, 2, 2, 2, 0]);
    permits.clear();
    assert_eq!(all().len(), 64);
}
