//! Clients whose cluster is replaced by another one at the same address.

use std::time::Duration;

use anyhow::{Result, ensure};
use futures_util::future::try_join_all;
use holdfast_client::Client;
use serde_json::json;

use super::case::{Case, soon};
use super::program::{Lines, failure, get, increment, put, update, watch_prefix, with};
use super::scene::Phase;
use crate::sdk::grant::Grant;
use crate::wait::PATIENCE;

/// Timeout of the requests that must fail.
const TIMEOUT_MS: u64 = 3_000;
const TTL: Duration = Duration::from_secs(5);
/// Number of writes in the second cluster, which take it beyond the revisions of the first.
const WRITES: usize = 60;

/// Waits for the second cluster, and returns a client of it.
async fn replaced(case: &Case<'_>) -> Result<Client> {
    case.reach(Phase::During).await;
    Ok(Client::builder(case.stage().endpoints.clone()).deadline(PATIENCE).connect().await?)
}

async fn write_beyond(client: &Client, key: &str) -> Result<()> {
    for value in 0..WRITES {
        client.put(key.to_owned(), value.to_string()).await?;
    }
    Ok(())
}

pub(super) async fn requests_fail_in_another_cluster(case: &Case<'_>) -> Result<()> {
    let program = case.shared().await?;
    let key = &case.key("key");
    program.ok(increment(key)).await?;
    let second = replaced(case).await?;
    let requests = [
        get(key),
        put(key, "1"),
        increment(key),
        update(key, "1"),
        json!({"op": "txn", "then": [put(key, "1")]}),
        json!({"op": "scan", "prefix": key}),
        json!({"op": "lease", "key": key, "ttl_ms": TTL.as_millis()}),
        Grant::Leadership.request(key, TTL),
        watch_prefix(key),
    ];
    // An SDK might give up the first cluster after a failure.
    for _ in 0..2 {
        let limited = requests.iter().map(|it| with(it.clone(), "timeout_ms", TIMEOUT_MS));
        try_join_all(limited.map(|request| program.fails(request))).await?;
    }
    ensure!(second.get(key.clone()).await?.is_none(), "a write has reached the other cluster");
    Ok(())
}

pub(super) async fn lock_is_not_granted_again_by_another_cluster(case: &Case<'_>) -> Result<()> {
    let program = case.shared().await?;
    let name = &case.name(Grant::Lock);
    let request = Grant::Lock.request(name, TTL);
    case.reach(Phase::Before).await;
    let (handle, _) = program.open(request.clone()).await?;
    let waiter = program.send(request.clone());
    case.parties_become(Grant::Lock, 2).await?;
    let second = replaced(case).await?;
    program.fails(with(request, "timeout_ms", TIMEOUT_MS)).await?;
    failure(waiter).await?;
    soon(async || {
        ensure!(!program.on(handle, "held").await?, "the lock is still reported as held");
        Ok(())
    })
    .await?;
    ensure!(Grant::Lock.parties(&second, name).await? == 0, "the other cluster has the lock");
    Ok(())
}

pub(super) async fn watch_and_observer_fail_in_another_cluster(case: &Case<'_>) -> Result<()> {
    let program = case.own().await?;
    let (key, name) = (&case.key("key"), &case.name(Grant::Leadership));
    let mut watch = program.watch(watch_prefix(key)).await?;
    case.client().put(key.clone(), "1").await?;
    watch.expect([1]).await?;
    let mut observer = program.watch(json!({"op": "observe", "name": name})).await?;
    observer.next().await?;
    let second = replaced(case).await?;
    write_beyond(&second, key).await?;
    let _leader = Grant::Leadership.take(&second, name).await?;
    watch.ends().await?;
    observer.ends().await
}

pub(super) async fn resume_token_is_refused_by_another_cluster(case: &Case<'_>) -> Result<()> {
    let program = case.shared().await?;
    let key = &case.key("key");
    let request = with(watch_prefix(key), "grouped", true);
    let mut watch = program.watch(request.clone()).await?;
    program.ok(put(key, "1")).await?;
    let request = with(request, "resume_token", watch.next().await?.resume_token);
    // The first cluster accepts it.
    program.ok(put(key, "2")).await?;
    program.watch(request.clone()).await?.next().await?;
    write_beyond(&replaced(case).await?, key).await?;
    let newcomer = case.own().await?;
    let (pending, lines) = newcomer.driver.watch(request);
    let handle = pending.id;
    match pending.response().await {
        Ok(_) => Lines { handle, lines }.ends().await,
        Err(failure) if failure.is_of_sdk() => Ok(()),
        Err(failure) => Err(failure.into()),
    }
}
