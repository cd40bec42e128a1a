//! Clients whose certificate or token is renewed, while the previous one becomes invalid.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tokio::time::sleep;

use super::case::{Case, Late};
use super::program::{increment, put, watch_prefix, with};
use super::scene::Phase;
use crate::sdk::grant::{Grant, LONG_TTL};

/// TTL of a lease, which outlasts the interruption …
const TTL: Duration = Duration::from_secs(8);
/// … and the time after which only a renewal can have kept it.
const BEYOND_TTL: Duration = Duration::from_secs(9);

pub(super) async fn requests_use_renewed_credentials(case: &Case<'_>) -> Result<()> {
    let program = case.own().await?;
    for (count, phase) in (1..).zip([Phase::Before, Phase::During, Phase::After]) {
        case.reach(phase).await;
        let result = program.ok(increment(&case.key("count"))).await;
        let value = result.with_context(|| format!("{phase:?}"))?.value;
        ensure!(value == count, "increment {count} returned {value}");
    }
    let log = program.driver.log().concat();
    ensure!(!case.stage().tokens.borrow().iter().any(|it| log.contains(it)), "a token is logged");
    Ok(())
}

pub(super) async fn watch_survives_renewed_credentials(case: &Case<'_>) -> Result<()> {
    let program = case.own().await?;
    let key = &case.key("key");
    let mut watch = program.watch(watch_prefix(key)).await?;
    for (value, phase) in [Phase::Before, Phase::During, Phase::After].into_iter().enumerate() {
        case.reach(phase).await;
        case.client().put(key.clone(), value.to_string()).await?;
        watch.expect([value]).await.with_context(|| format!("{phase:?}"))?;
    }
    // A node may take seconds to end a stream, which the other cases have waited for.
    ensure!(watch.lines.is_empty(), "the watch has ended: {:?}", watch.lines.try_recv());
    Ok(())
}

pub(super) async fn lease_and_lock_wait_survive_renewed_credentials(case: &Case<'_>) -> Result<()> {
    let program = case.own().await?;
    let (key, name) = (&case.key("key"), &case.name(Grant::Lock));
    let release = Grant::Lock.take(case.client(), name).await?;
    case.reach(Phase::Before).await;
    let request = json!({"op": "lease", "key": key, "ttl_ms": TTL.as_millis()});
    let (handle, lease) = program.open(request).await?;
    program.ok(with(put(key, "1"), "lease", lease.lease)).await?;
    let wait = program.send(Grant::Lock.request(name, LONG_TTL));
    case.parties_become(Grant::Lock, 2).await?;
    case.reach(Phase::During).await;
    sleep(BEYOND_TTL).await;
    release.await?;
    wait.response().await.context("the wait for the lock")?;
    let is_held = program.on(handle, "held").await? && case.entry(key).await?.is_some();
    ensure!(is_held, Late("the lease is lost"));
    Ok(())
}
