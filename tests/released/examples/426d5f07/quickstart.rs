//! Shows the basic operations: put, get, compare-and-swap, increment, transaction, scan and delete.
//!
//! Start a cluster with `make cluster`, and then run
//! `cargo run --release -p holdfast-examples --example quickstart`.
#![allow(clippy::print_stdout)]

use anyhow::{Result, ensure};
use holdfast_client::{Client, Compare, Operation, ReadLevel};

#[tokio::main]
async fn main() -> Result<()> {
    let client = holdfast_examples::connect().await?;
    let place = holdfast_examples::unique("quickstart");
    one_key(&client, &place).await?;
    several_keys(&client, &place).await?;
    let left = client.delete_prefix(place.clone()).await?;
    println!("deleted the remaining {left} keys");
    client.close().await;
    println!("quickstart: done");
    Ok(())
}

async fn one_key(client: &Client, place: &str) -> Result<()> {
    let key = format!("{place}/greeting");
    let written = client.put(key.clone(), "hello").await?;
    println!("put {key} at revision {}", written.revision);

    let entry = client.get(key.clone()).await?;
    ensure!(entry.is_some_and(|entry| entry.value == "hello"));

    // Any replica can serve a follower read. The response reports how stale it may be.
    let answer = client.get(key.clone()).level(ReadLevel::Follower).send().await?;
    println!("node {} responded, staleness: {:?}", answer.origin.node, answer.staleness);

    // If two writers expect the same value, only the first one succeeds.
    let first = client.cas(key.clone(), "hello", "hello, world").await?;
    let second = client.cas(key.clone(), "hello", "hello again").await?;
    ensure!(first.applied && !second.applied);
    println!("the second writer gets the current entry: {:?}", second.current);

    let visits = client.increment(format!("{place}/visits"), 1).await?;
    ensure!(visits.value == 1);
    let gone = client.delete(key).await?;
    ensure!(gone.deleted == 1);
    Ok(())
}

async fn several_keys(client: &Client, place: &str) -> Result<()> {
    // A batch makes independent writes to keys in any range, with one result per write.
    let mut batch = client.batch();
    for letter in ["a", "b", "c"] {
        batch = batch.put(format!("{place}/{letter}"), letter);
    }
    for result in batch.await? {
        ensure!(result?.applied);
    }

    // A transaction checks and changes any keys atomically.
    let (ann, bob) = (format!("{place}/accounts/ann"), format!("{place}/accounts/bob"));
    let opened = client
        .txn()
        .when(Compare::missing(ann.clone()))
        .then(Operation::put(ann.clone(), "100"))
        .then(Operation::put(bob.clone(), "0"))
        .await?;
    ensure!(opened.succeeded);
    transfer(client, &ann, &bob, 30).await?;
    ensure!(transfer(client, &ann, &bob, 71).await.is_err());
    let accounts = client.get_together([ann, bob]).await?;
    ensure!(accounts.into_iter().flatten().map(|entry| entry.value).eq(["70", "30"]));

    let entries = client.scan(format!("{place}/")).collect().await?;
    for entry in &entries {
        println!("{} = {}", text(&entry.key), text(&entry.value));
    }
    ensure!(entries.len() == 6);
    Ok(())
}

/// Moves `amount` between two accounts. The closure runs again if another client changes one of
/// them meanwhile, and writes nothing if it fails.
async fn transfer(client: &Client, from: &str, to: &str, amount: i64) -> Result<()> {
    client
        .transact(|mut tx| async move {
            let balance = tx.increment(from.to_owned(), -amount).await?;
            ensure!(balance >= 0, "insufficient funds");
            tx.increment(to.to_owned(), amount).await?;
            Ok(())
        })
        .await
}

fn text(bytes: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(bytes)
}
