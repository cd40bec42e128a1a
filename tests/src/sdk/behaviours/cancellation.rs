//! Waits that are canceled or expire. Afterwards nothing is held or queued, and no task is left.
//!
//! All TTLs are long, so only the SDK can have cleaned up.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::{join, try_join_all};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::case::{Case, soon};
use super::program::{Program, failure, get, increment, put, update, watch_prefix, with};
use super::scene::Phase;
use crate::link::Rule;
use crate::sdk::Language;
use crate::sdk::grant::{Grant, LONG_TTL};

/// Number of waits that are canceled together, so that a leak of one task for each is clear.
const WAITS: usize = 3;
/// Number of tasks that may remain: a replaced connection stays open for its last stream.
const RETIRED_TASKS_MAX: usize = WAITS - 1;
/// Number of races for each kind of grant.
const RACES: u32 = 12;
/// Timeout of a request that is meant to expire.
const TIMEOUT_MS: u64 = 1_500;
/// Time for a driver to begin a request that has no visible effect, or to finish its tasks.
const SETTLE: Duration = Duration::from_millis(300);

/// Runs `work` twice, and requires that the second time leaves no more tasks than the first, which
/// starts those that last as long as the client.
async fn leaves_no_task(program: &Program, work: impl AsyncFn() -> Result<()>) -> Result<()> {
    work().await?;
    let baseline = baseline(program).await?;
    work().await?;
    tasks_return_to(program, baseline).await
}

async fn tasks_return_to(program: &Program, baseline: usize) -> Result<()> {
    soon(async || {
        let tasks = program.tasks().await?;
        ensure!(tasks <= baseline + RETIRED_TASKS_MAX, "{tasks} tasks are left, not {baseline}");
        Ok(())
    })
    .await
}

async fn baseline(program: &Program) -> Result<usize> {
    sleep(SETTLE).await;
    program.tasks().await
}

/// Runs `work` for all kinds of grants at once, and then requires that each is free.
async fn for_all_grants(
    case: &Case<'_>,
    work: impl AsyncFn(&Program, Grant, Value) -> Result<()>,
) -> Result<()> {
    let program = case.own().await?;
    let one = async |grant: Grant| {
        let request = grant.request(&case.name(grant), LONG_TTL);
        work(&program, grant, request.clone()).await.with_context(|| format!("{grant:?}"))?;
        case.parties_become(grant, 0).await?;
        program.release(program.open(request).await?.0).await
    };
    let all = async || try_join_all(Grant::ALL.map(&one)).await.map(drop);
    case.unless_stalled(leaves_no_task(&program, all)).await
}

pub(super) async fn canceled_wait_leaves_nothing(case: &Case<'_>) -> Result<()> {
    for_all_grants(case, async |program, grant, request| {
        let release = grant.take(case.client(), &case.name(grant)).await?;
        let waits: Vec<_> = (0..WAITS).map(|_| program.send(request.clone())).collect();
        case.parties_become(grant, 1 + WAITS).await?;
        for wait in waits {
            program.abort(&wait).await?;
            failure(wait).await?;
        }
        // An abandoned thread waits until it gets the grant.
        if case.language() != Language::Python {
            case.parties_become(grant, 1).await?;
        }
        Ok(release.await?)
    })
    .await
}

pub(super) async fn expired_wait_leaves_nothing(case: &Case<'_>) -> Result<()> {
    for_all_grants(case, async |program, grant, request| {
        let release = grant.take(case.client(), &case.name(grant)).await?;
        let request = with(request, "timeout_ms", TIMEOUT_MS);
        try_join_all((0..WAITS).map(|_| program.fails(request.clone()))).await?;
        case.parties_become(grant, 1).await?;
        Ok(release.await?)
    })
    .await
}

pub(super) async fn cancellation_that_races_with_the_grant_leaves_nothing(
    case: &Case<'_>,
) -> Result<()> {
    for_all_grants(case, async |program, grant, request| {
        for race in 0..RACES {
            // Half of the requests find the grant free, and are canceled at any of their steps.
            let mut release = None;
            if race % 2 == 1 {
                release = Some(grant.take(case.client(), &case.name(grant)).await?);
            }
            let wait = program.send(request.clone());
            if release.is_some() {
                // The request of an abandoned thread may have arrived too.
                soon(async || {
                    let parties = grant.parties(case.client(), &case.name(grant)).await?;
                    ensure!(parties > 1, "race {race}: the request is not queued");
                    Ok(())
                })
                .await?;
            }
            let abort = async {
                sleep(Duration::from_millis(1 << (race / 2))).await;
                program.abort(&wait).await
            };
            let (aborted, released) = join(abort, try_join_all(release)).await;
            aborted?;
            released?;
            let handle = wait.id;
            if wait.response().await.is_ok() {
                program.release(handle).await?;
            }
            case.parties_become(grant, 0).await.with_context(|| format!("race {race}"))?;
        }
        Ok(())
    })
    .await
}

pub(super) async fn canceled_release_still_releases(case: &Case<'_>) -> Result<()> {
    let program = case.own().await?;
    let work = async || {
        let open = Grant::ALL.map(|it| program.open(it.request(&case.name(it), LONG_TTL)));
        let held = try_join_all(open).await?;
        program.balancer.set_requests(Rule { cut: true, ..Rule::default() });
        let release = |(handle, _): &(u64, _)| program.driver.send_on(*handle, "release");
        let releases: Vec<_> = held.iter().map(release).collect();
        program.tasks().await?;
        sleep(SETTLE).await;
        for release in releases {
            ensure!(!release.is_done(), "a release has finished without the cluster");
            program.abort(&release).await?;
        }
        program.balancer.set_requests(Rule::default());
        for grant in Grant::ALL {
            case.parties_become(grant, 0).await?;
        }
        Ok(())
    };
    case.unless_stalled(leaves_no_task(&program, work)).await
}

pub(super) async fn canceled_watch_or_observer_leaves_nothing(case: &Case<'_>) -> Result<()> {
    let program = case.own().await?;
    let observe = json!({"op": "observe", "name": case.name(Grant::Leadership)});
    let requests = [watch_prefix(&case.key("")), observe];
    let requests = || requests.iter().cycle().take(2 * WAITS).cloned();
    leaves_no_task(&program, async || {
        for watch in try_join_all(requests().map(|request| program.watch(request))).await? {
            program.on(watch.handle, "cancel").await?;
        }
        // These are canceled while they start.
        program.balancer.set_responses(Rule { cut: true, ..Rule::default() });
        let starting: Vec<_> = requests().map(|request| program.driver.watch(request)).collect();
        sleep(SETTLE).await;
        for (pending, _lines) in starting {
            program.abort(&pending).await?;
            let handle = pending.id;
            if pending.response().await.is_ok() {
                program.on(handle, "cancel").await?;
            }
        }
        program.balancer.set_responses(Rule::default());
        let mut watch = program.watch(watch_prefix(&case.key(""))).await?;
        program.ok(put(&case.key("key"), "1")).await?;
        watch.expect([1]).await?;
        program.on(watch.handle, "cancel").await.map(drop)
    })
    .await
}

pub(super) async fn request_without_quorum_can_be_canceled_or_expire(
    case: &Case<'_>,
) -> Result<()> {
    let program = case.own().await?;
    let key = &case.key("key");
    let requests = [get(key), increment(key), update(key, "0")];
    let requests = || requests.iter().cycle().take(requests.len() * WAITS).cloned();
    try_join_all(requests().map(|request| program.ok(request))).await?;
    let before = case.entry(key).await?.unwrap_or_default().version;
    let baseline = baseline(&program).await?;
    case.reach(Phase::During).await;
    let canceled: Vec<_> = requests().map(|request| program.send(request)).collect();
    let expiring = requests().map(|it| program.fails(with(it, "timeout_ms", TIMEOUT_MS)));
    let mut failures = try_join_all(expiring).await?;
    for pending in canceled {
        program.abort(&pending).await?;
        failures.push(failure(pending).await?);
    }
    case.reach(Phase::After).await;
    program.ok(put(&case.key("other"), "1")).await?;
    tasks_return_to(&program, baseline).await?;
    let applied = case.entry(key).await?.unwrap_or_default().version - before;
    let writes = failures.iter().zip(requests().cycle()).filter(|(_, it)| it["op"] != "get");
    let unknown = writes.filter(|(failure, _)| failure.outcome_unknown).count();
    ensure!(applied <= unknown as u64, "a write that failed definitely was applied: {failures:?}");
    Ok(())
}
