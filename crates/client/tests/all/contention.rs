//! Tests of many calls of `update` and `transact` on the same keys.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::future::{join, join_all};
use holdfast_client::{Client, Error};
use holdfast_runtime::{sleep, timeout};

use crate::mock::{Call, Cluster, Reply};
use crate::store::Store;

const TASKS: usize = 64;
const ROUNDS: usize = 30;
const SECOND: Duration = Duration::from_secs(1);

/// Appends a byte to the key `a`.
async fn update(client: &Client, runs: &AtomicUsize) -> Result<(), Error> {
    let update = client.update("a", |old| {
        runs.fetch_add(1, Ordering::Relaxed);
        Ok([&old.unwrap_or_default()[..], b"+"].concat())
    });
    update.await.map(drop)
}

/// Appends a byte to each of `keys`, and runs `meanwhile` before the commit.
async fn transact<F: Future<Output = ()>>(
    client: &Client,
    keys: &[&'static str],
    meanwhile: impl Fn() -> F,
) -> Result<(), Error> {
    let meanwhile = &meanwhile;
    let body = async |mut tx: holdfast_client::Transaction| {
        for key in keys {
            let old = tx.get(*key).await?;
            tx.put(*key, [&old.unwrap_or_default()[..], b"+"].concat());
        }
        meanwhile().await;
        Ok(())
    };
    client.transact(body).await
}

/// Runs `call` repeatedly in each of the tasks, and passes it the number of its task.
async fn in_tasks(rounds: usize, call: impl AsyncFn(usize) -> Result<(), Error>) {
    let task = async |task| {
        for _ in 0..rounds {
            call(task).await.unwrap();
        }
    };
    join_all((0..TASKS).map(task)).await;
}

/// Starts nodes at which the first transaction has a conflict, so that its call gets the turn.
async fn start_with_conflict() -> (Cluster, Client) {
    let (_, cluster) = Store::start_with(|_, call, before| {
        (matches!(call, Call::Txn(_)) && before == 0).then(|| Reply::Txn(<_>::default()))
    })
    .await;
    let client = cluster.client().await;
    (cluster, client)
}

#[tokio::test(start_paused = true)]
async fn updates_of_one_client_take_turns() {
    let (store, cluster) = Store::start().await;
    let (client, runs) = (cluster.client().await, AtomicUsize::new(0));
    in_tasks(ROUNDS, async |_| update(&client.keyspace("default"), &runs).await).await;
    assert_eq!(store.value("a").unwrap().len(), TASKS * ROUNDS);
    assert!(runs.into_inner() <= TASKS * (ROUNDS + 2));
}

#[tokio::test(start_paused = true)]
async fn transactions_take_turns_although_they_read_in_different_orders() {
    let (store, cluster) = Store::start().await;
    let (client, runs) = (cluster.client().await, AtomicUsize::new(0));
    let count = async || _ = runs.fetch_add(1, Ordering::Relaxed);
    let orders = [["a", "b"], ["b", "a"]];
    in_tasks(ROUNDS, async |task| transact(&client, &orders[task % 2], count).await).await;
    assert_eq!(store.value("b").unwrap().len(), TASKS * ROUNDS);
    assert!(runs.into_inner() <= TASKS * (ROUNDS + 2));
}

#[tokio::test(start_paused = true)]
async fn updates_of_several_clients_all_succeed() {
    let (store, cluster) = Store::start().await;
    let (clients, runs) = (join_all((0..8).map(|_| cluster.client())).await, AtomicUsize::new(0));
    in_tasks(5, async |task| update(&clients[task % 8], &runs).await).await;
    assert_eq!(store.value("a").unwrap().len(), TASKS * 5);
}

#[tokio::test(start_paused = true)]
async fn stalled_call_is_overtaken_by_one_waiter_at_a_time() {
    for deadline in [5 * SECOND, SECOND] {
        let (_cluster, client) = start_with_conflict().await;
        let (slow_runs, runs) = (AtomicUsize::new(0), AtomicUsize::new(0));
        let stall =
            || sleep(60 * SECOND * u32::from(slow_runs.fetch_add(1, Ordering::Relaxed) > 0));
        let others = async {
            sleep(SECOND / 10).await;
            let client = client.with_deadline(deadline).unwrap();
            in_tasks(1, async |_| update(&client, &runs).await).await;
        };
        let (stalled, ()) = join(transact(&client, &["a"], stall), others).await;
        assert!(stalled.unwrap_err().is_contention());
        assert_eq!(runs.into_inner(), TASKS);
    }
}

#[tokio::test(start_paused = true)]
async fn cancelled_call_passes_its_turn_on() {
    let (_cluster, client) = start_with_conflict().await;
    let runs = AtomicUsize::new(0);
    let stall = || sleep(60 * SECOND * u32::from(runs.fetch_add(1, Ordering::Relaxed) > 0));
    let holder = timeout(SECOND / 5, transact(&client, &["a"], stall));
    let waiters = async {
        sleep(SECOND / 10).await;
        assert!(timeout(SECOND / 20, update(&client, &runs)).await.is_err());
        timeout(SECOND / 5, update(&client, &runs)).await
    };
    let (holder, waiter) = join(holder, waiters).await;
    assert!(holder.is_err());
    assert_eq!(waiter, Ok(Ok(())));
}

#[tokio::test(start_paused = true)]
async fn nested_calls_do_not_wait_for_the_turn_of_the_enclosing_one() {
    let (store, cluster) = Store::start().await;
    let client = cluster.client().await;
    let read = async || _ = client.transact(async |mut tx| tx.get("a").await).await.unwrap();
    in_tasks(2, async |_| transact(&client, &["a"], read).await).await;
    assert_eq!(store.value("a").unwrap().len(), TASKS * 2);
}

#[tokio::test(start_paused = true)]
async fn run_that_outlasts_the_deadline_is_committed() {
    let (_cluster, client) = start_with_conflict().await;
    assert_eq!(transact(&client, &["a"], || sleep(3 * SECOND / 2)).await, Ok(()));
    let client = client.with_deadline(SECOND / 20).unwrap();
    assert_eq!(transact(&client, &["a"], || sleep(SECOND)).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn outage_is_not_contention() {
    let client = Cluster::start(|_, _, _| Reply::Silence).await.client().await;
    let error = update(&client, &AtomicUsize::new(0)).await.unwrap_err();
    assert!(matches!(error, Error::Deadline { .. }) && !error.is_contention(), "{error}");
}

#[tokio::test(start_paused = true)]
async fn one_change_of_a_key_that_all_read_does_not_serialize_them() {
    let (store, cluster) = Store::start().await;
    let client = cluster.client().await;
    let work = async |task: usize| {
        let body = async |mut tx: holdfast_client::Transaction| {
            tx.get("config").await?;
            sleep(SECOND / 5).await;
            tx.put(format!("user/{task}"), "1");
            Ok(())
        };
        client.transact(body).await
    };
    let change = async {
        sleep(SECOND / 10).await;
        store.put("config", "1");
    };
    timeout(5 * SECOND, join(in_tasks(10, work), change)).await.unwrap();
}
