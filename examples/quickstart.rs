//! Shows the basic operations: put, get, compare-and-swap, increment, transaction, scan and delete.
//!
//! Start a cluster with `make cluster`, and then run
//! `cargo run --release -p holdfast-examples --example quickstart`.
#![allow(clippy::print_stdout)]

use anyhow::{Result, ensure};
use holdfast_client::{Client, Compare, Operation, ReadLevel, Relation};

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

    // Keys with the same {tag} are in the same range, so one transaction can change them.
    let (a, b) = (format!("{place}/{{bank}}/a"), format!("{place}/{{bank}}/b"));
    client.put(a.clone(), "100").await?;
    let paid = client
        .txn()
        .when(Compare::value(a.clone(), Relation::Equal, "100"))
        .then(Operation::put(a, "70"))
        .then(Operation::put(b, "30"))
        .await?;
    ensure!(paid.succeeded);
    println!("transferred 30 from a to b at revision {}", paid.revision);

    let entries = client.scan(format!("{place}/")).collect().await?;
    for entry in &entries {
        println!("{} = {}", text(&entry.key), text(&entry.value));
    }
    ensure!(entries.len() == 6);
    Ok(())
}

fn text(bytes: &[u8]) -> std::borrow::Cow<'_, str> {
    String::from_utf8_lossy(bytes)
}
