//! Many clients change the same few keys. The control is a keyspace with one range.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, Error, Operation};
use holdfast_model::position;
use holdfast_testkit::Random;

use super::{Calls, keyspace};
use crate::cluster::Cluster;
use crate::figure::Figure;
use crate::sdk::{Language, Sdk};

const TWO_KEY_CLIENTS: usize = 128;
/// Smallest throughput of two ranges, as a share of that of one range.
const TWO_KEY_SHARE_MIN: f64 = 0.25;
/// Number of times that one range and two ranges take turns, which evens out other load.
const TWO_KEY_ROUNDS: u32 = 2;

const WIDE_KEYS: usize = 64;
const WIDE_RANGES: u32 = 32;
const WIDE_INCREMENTERS: usize = 96;
const WIDE_TRANSFERRERS: usize = 32;
const WIDE_LATENCY_MAX: Duration = Duration::from_secs(2);

const UPDATE_CALLERS: usize = 64;
const UPDATES_PER_CALLER: usize = 30;

/// Reads two keys, and writes both if neither has changed.
async fn transfer(client: &Client, from: &str, to: &str) -> Result<(), Error> {
    let transfer = client.transact(|mut tx| async move {
        tx.get_many([from.to_owned(), to.to_owned()]).await?;
        tx.increment(from.to_owned(), -1).await?;
        tx.increment(to.to_owned(), 1).await.map(drop)
    });
    transfer.await
}

/// Compares the transfers between two keys in two ranges with those in one range.
pub(super) async fn two_keys(cluster: &Cluster, time: Duration) -> Result<Vec<Figure>> {
    let half = |key: &str| position(key.as_bytes()) >> (u64::BITS - 1);
    let from = "account/0";
    let to = (1..64).map(|number| format!("account/{number}")).find(|to| half(to) != half(from));
    let to = to.context("all keys are in one half of the ring")?;
    let mut sides = Vec::new();
    for (ranges, name) in [(1, "one range"), (2, "two ranges")] {
        let clients = keyspace(cluster, &format!("pair-{ranges}"), ranges, TWO_KEY_CLIENTS).await?;
        sides.push((name, clients, 0));
    }
    let mut figures = Vec::new();
    for round in 1..=TWO_KEY_ROUNDS {
        for (name, clients, transfers) in &mut sides {
            let call = async |client: &Client, _| transfer(client, from, &to).await;
            let calls = Calls::repeat(clients, time / TWO_KEY_ROUNDS, call).await;
            *transfers += calls.succeeded.get();
            // With so many separate clients, some lose until their deadline even in one range.
            let name = format!("two keys in {name}, round {round}");
            figures.push(Figure { limit: None, ..calls.failures(&name) });
        }
    }
    for (name, clients, _) in &sides {
        let sum = clients[0].increment(from, 0).await?.value
            + clients[0].increment(to.clone(), 0).await?.value;
        ensure!(sum == 0, "the sum of the accounts in {name} is {sum}");
    }
    let share = sides[1].2 as f64 / sides[0].2 as f64;
    figures.push(Figure::at_least("transfers of two ranges by one", share, TWO_KEY_SHARE_MIN));
    Ok(figures)
}

/// Runs atomic reads and transactions on a prefix whose keys all change constantly.
pub(super) async fn wide_requests(cluster: &Cluster, time: Duration) -> Result<Vec<Figure>> {
    let key = |number: usize| format!("counter/{:02}", number % WIDE_KEYS);
    let mut figures = Vec::new();
    for ranges in [1, WIDE_RANGES] {
        let count = WIDE_INCREMENTERS + WIDE_TRANSFERRERS + 2;
        let clients = keyspace(cluster, &format!("wide-{ranges}"), ranges, count).await?;
        let (incrementers, rest) = clients.split_at(WIDE_INCREMENTERS);
        let (transferrers, rest) = rest.split_at(WIDE_TRANSFERRERS);
        let (reader, summer) = rest.split_at(1);
        let increment = async |client: &Client, number| client.increment(key(number), 1).await;
        let transfer = async |client: &Client, number: usize| {
            let mut random = Random::new(number as u64);
            let from = random.below(WIDE_KEYS as u64) as usize;
            let to = from + 1 + random.below(WIDE_KEYS as u64 - 1) as usize;
            let txn = client.txn().then(Operation::increment(key(from), -1));
            txn.then(Operation::increment(key(to), 1)).await
        };
        let read = async |client: &Client, _| client.get_together((0..WIDE_KEYS).map(key)).await;
        let sum = async |client: &Client, number: usize| {
            let txn = client.txn().then(Operation::get_prefix("counter/", WIDE_KEYS as u32));
            txn.then(Operation::put("total", number.to_string())).await
        };
        let (increments, transfers, reads, sums) = tokio::join!(
            Calls::repeat(incrementers, time, increment),
            Calls::repeat(transferrers, time, transfer),
            Calls::repeat(reader, time, read),
            Calls::repeat(summer, time, sum),
        );
        let name = |kind: &str| format!("{kind} beside hot keys, {ranges} ranges");
        let slowest = reads.slowest.get().max(sums.slowest.get());
        figures.extend([
            increments.failures(&name("increments")),
            transfers.failures(&name("transfers")),
            reads.failures(&name("atomic reads")),
            sums.failures(&name("prefix transactions")),
            Figure::seconds(name("slowest wide request"), slowest, WIDE_LATENCY_MAX),
        ]);
    }
    Ok(figures)
}

/// Lets the callers of one client of each SDK update the same key.
pub(super) async fn updates(cluster: &Cluster) -> Result<Vec<Figure>> {
    let clients = keyspace(cluster, "updates", 1, 1).await?;
    let mut figures = Vec::new();
    for language in Language::ALL {
        let Some(sdk) = Sdk::prepare(language)? else {
            println!("  SKIPPED: {language} is not installed");
            continue;
        };
        let key = language.to_string();
        let calls =
            sdk.update_together(cluster, "updates", &key, UPDATE_CALLERS, UPDATES_PER_CALLER);
        let (failed, slowest) = calls.await?;
        let applied = clients[0].get(key).await?.map_or(0, |entry| entry.value.len());
        let all = UPDATE_CALLERS * UPDATES_PER_CALLER;
        ensure!((all - failed..=all).contains(&applied), "{language} applied {applied} updates");
        let figure =
            Figure::zero(&format!("updates of one key in {language}, failed calls"), failed);
        figures.push(figure.with_note(format!("the slowest call took {slowest:.2?}")));
    }
    Ok(figures)
}
