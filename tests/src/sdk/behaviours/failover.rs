//! Clients whose only endpoint is a balancer, while the node behind their connection fails.
//!
//! Each claim has a driver of its own, so that no other request can find the way to another node.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use serde_json::json;
use tokio::time::sleep;

use super::case::{Case, Late};
use super::program::{get, increment, put, watch_prefix, with};
use super::scene::Phase;
use crate::link::Rule;
use crate::sdk::grant::Grant;

/// The TTL with which a lock or lease must survive.
const TTL: Duration = Duration::from_secs(10);
/// The time for which it must do so.
const BEYOND_TTL: Duration = Duration::from_secs(12);
/// The nodes of a balancer that has noticed the fault …
const HEALTHY: &[usize] = &[2, 3];
/// … and of one that has not.
const ALL: &[usize] = &[1, 2, 3];
/// Number of writes before the fault, and again during it.
const WRITES: usize = 5;
/// Timeout of a request that expires on a working connection, whose responses take longer.
const HASTY_MS: u64 = 100;
/// Number and timeout of requests that fail together.
const FAILING: usize = 16;
const FAILING_MS: u64 = 4_000;
/// Maximum number of connections that they may open at once, and again in each second.
const DIALS_MAX: u64 = 4;

pub(super) async fn writes_continue_through_a_balancer(case: &Case<'_>) -> Result<()> {
    let program = case.own().await?;
    for count in 1..=2 * WRITES {
        if count == WRITES + 1 {
            program.balancer.route(ALL);
            case.reach(Phase::During).await;
        }
        let result = program.ok(increment(&case.key("count"))).await?;
        ensure!(result.value == count, "increment {count} returned {}", result.value);
    }
    Ok(())
}

pub(super) async fn lock_survives_behind_a_balancer(case: &Case<'_>) -> Result<()> {
    let program = case.own().await?;
    case.reach(Phase::Before).await;
    let (handle, lock) = program.open(Grant::Lock.request(&case.key("lock"), TTL)).await?;
    program.balancer.route(HEALTHY);
    case.reach(Phase::During).await;
    sleep(BEYOND_TTL).await;
    ensure!(program.on(handle, "held").await?, Late("the lock is lost"));
    let state = case.client().lock(case.key("lock")).inspect().await?;
    ensure!(state.held && state.fencing_token == lock.token, Late("the lock has expired"));
    program.release(handle).await
}

pub(super) async fn lock_survives_if_only_new_connections_fail(case: &Case<'_>) -> Result<()> {
    let program = case.own().await?;
    let (handle, _) = program.open(Grant::Lock.request(&case.key("lock"), TTL)).await?;
    program.balancer.route(&[]);
    let delay = Duration::from_millis(3 * HASTY_MS);
    program.balancer.set_responses(Rule { delay, ..Rule::default() });
    for _ in 0..WRITES {
        program.fails(with(get(&case.key("key")), "timeout_ms", HASTY_MS)).await?;
    }
    program.balancer.set_responses(Rule::default());
    case.unless_stalled(async {
        sleep(BEYOND_TTL).await;
        ensure!(program.on(handle, "held").await?, "the lock is lost");
        Ok(())
    })
    .await
}

pub(super) async fn lease_survives_behind_a_balancer(case: &Case<'_>) -> Result<()> {
    let program = case.own().await?;
    let key = &case.key("key");
    case.reach(Phase::Before).await;
    let request = json!({"op": "lease", "key": key, "ttl_ms": TTL.as_millis()});
    let (handle, lease) = program.open(request).await?;
    program.ok(with(put(key, "1"), "lease", lease.lease)).await?;
    program.balancer.route(HEALTHY);
    case.reach(Phase::During).await;
    sleep(BEYOND_TTL).await;
    ensure!(program.on(handle, "held").await?, Late("the lease is lost"));
    ensure!(case.entry(key).await?.is_some(), Late("the lease has expired"));
    program.release(handle).await
}

pub(super) async fn lock_waiter_continues_through_a_balancer(case: &Case<'_>) -> Result<()> {
    wait_continues(case, Grant::Lock).await
}

pub(super) async fn candidate_continues_through_a_balancer(case: &Case<'_>) -> Result<()> {
    wait_continues(case, Grant::Leadership).await
}

async fn wait_continues(case: &Case<'_>, grant: Grant) -> Result<()> {
    let program = case.own().await?;
    let release = grant.take(case.client(), &case.name(grant)).await?;
    case.reach(Phase::Before).await;
    let wait = program.send(grant.request(&case.name(grant), TTL));
    case.parties_become(grant, 2).await?;
    program.balancer.route(ALL);
    case.reach(Phase::During).await;
    release.await?;
    let handle = wait.id;
    wait.response().await.context("the wait")?;
    program.on(handle, "release").await?;
    case.parties_become(grant, 0).await
}

pub(super) async fn idle_watch_misses_nothing_behind_a_balancer(case: &Case<'_>) -> Result<()> {
    let program = case.own().await?;
    // It has seen no event, and covers all ranges.
    let mut watch = program.watch(watch_prefix(&format!("{}/", case.id))).await?;
    program.balancer.route(ALL);
    case.reach(Phase::During).await;
    let key = case.far_key("key");
    for value in 0..WRITES {
        case.client().put(key.clone(), value.to_string()).await?;
    }
    watch.expect(0..WRITES).await?;
    case.reach(Phase::After).await;
    case.client().put(key, WRITES.to_string()).await?;
    watch.expect([WRITES]).await
}

pub(super) async fn failing_requests_cause_no_reconnect_storm(case: &Case<'_>) -> Result<()> {
    let program = case.own().await?;
    program.balancer.route(ALL);
    case.reach(Phase::During).await;
    let (before, began) = (program.balancer.connections(), Instant::now());
    let request = |number| with(get(&case.key(number)), "timeout_ms", FAILING_MS);
    try_join_all((0..FAILING).map(|number| program.fails(request(number)))).await?;
    let (dials, seconds) = (program.balancer.connections() - before, began.elapsed().as_secs());
    ensure!(dials as u64 <= DIALS_MAX * (1 + seconds), "{dials} connections in {seconds} s");
    Ok(())
}
