//! Writes that require a grant.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use rustix::process::Signal;
use serde_json::{Value, json};

use super::case::Case;
use super::program::{Program, failure, increment, put, update, with};
use crate::sdk::grant::{Grant, LONG_TTL};

/// TTL of the grants of a holder that is paused.
const SHORT_TTL: Duration = Duration::from_secs(2);

/// Returns every kind of write to `key`, each with the value that it leaves after those before it.
fn writes(key: &str, guard: &str) -> [(Value, &'static str); 5] {
    let exists = json!([{"key": key, "if": {"absent": true}}]);
    let (then, otherwise) = ([put(key, "then")], [increment(key)]);
    [
        (json!({"op": "delete", "key": key}), ""),
        (put(key, "1"), "1"),
        (update(key, "2"), "12"),
        (json!({"op": "txn", "then": [increment(key)]}), "13"),
        (json!({"op": "txn", "compares": exists, "then": then, "else": otherwise}), "14"),
    ]
    .map(|(request, value)| (with(request, "guard", guard), value))
}

/// Requires that every kind of write with `guard` is applied to `key`.
async fn are_applied(case: &Case<'_>, program: &Program, key: &str, guard: &str) -> Result<()> {
    case.client().put(key.to_owned(), "0").await?;
    for (request, value) in writes(key, guard) {
        program.ok(request.clone()).await?;
        let found = case.value(key).await?;
        ensure!(found == value, "{request} left {found:?}, not {value:?}");
    }
    Ok(())
}

/// Requires that every kind of write with `guard` is refused, and leaves `key` as it is.
async fn are_refused(case: &Case<'_>, program: &Program, key: &str, guard: &str) -> Result<()> {
    let before = case.entry(key).await?;
    for (request, _) in writes(key, guard) {
        let failure = program.fails(request.clone()).await?;
        ensure!(failure.is_refusal(), "{request}: not a definite LOCK_NOT_HELD: {failure:?}");
    }
    let after = case.entry(key).await?;
    ensure!(after == before, "refused writes have changed {before:?} to {after:?}");
    Ok(())
}

pub(super) async fn guarded_writes_are_applied_until_the_release(case: &Case<'_>) -> Result<()> {
    let program = case.shared().await?;
    let keys = [case.key("near"), case.far_key("far")];
    for grant in Grant::ALL {
        let request = grant.request(&case.name(grant), LONG_TTL);
        let (handle, first) = program.open(request.clone()).await?;
        for key in &keys {
            are_applied(case, &program, key, &first.guard).await?;
        }
        program.release(handle).await?;
        are_refused(case, &program, &keys[0], &first.guard).await.context("after the release")?;
        let (handle, _) = program.open(request).await?;
        for key in &keys {
            are_refused(case, &program, key, &first.guard).await.context("after the next grant")?;
        }
        program.release(handle).await?;
    }
    Ok(())
}

pub(super) async fn guard_leaves_conditions_and_branches_as_they_are(
    case: &Case<'_>,
) -> Result<()> {
    let program = case.shared().await?;
    let (handle, lock) = program.open(Grant::Lock.request(&case.key("lock"), LONG_TTL)).await?;
    let guarded = async |request| program.ok(with(request, "guard", lock.guard.as_str())).await;
    for key in &[case.key("near"), case.far_key("far")] {
        let created = guarded(with(put(key, "1"), "if", json!({"absent": true}))).await?;
        let entry = case.entry(key).await?.context("the key was not created")?;
        ensure!(created.revision == entry.revision.0, "{created:?} does not report {entry:?}");
        let delete = json!({"op": "delete", "key": key});
        for request in [put(key, "2"), delete.clone()] {
            let failed = guarded(with(request, "if", json!({"value": "0"}))).await?;
            let current = failed.entry.as_ref().map(|entry| entry.value.as_str());
            ensure!(failed.condition_failed && current == Some("1"), "{failed:?}");
        }
        let compares = json!([{"key": key, "if": {"value": "0"}}]);
        let branches = json!({"op": "txn", "then": [put(key, "2")], "else": [increment(key)]});
        let txn = guarded(with(branches, "compares", compares)).await?;
        ensure!(!txn.succeeded && txn.results.len() == 1 && txn.results[0].value == 2, "{txn:?}");
        let deleted = guarded(with(delete.clone(), "if", json!({"value": "2"}))).await?;
        ensure!(deleted.deleted == 1, "{deleted:?}");
        ensure!(guarded(delete).await?.deleted == 0, "a missing key was deleted");
    }
    let malformed = program.fails(with(put(&case.key("near"), "3"), "guard", "lock.1.2")).await?;
    ensure!(!malformed.outcome_unknown, "{malformed}");
    program.release(handle).await
}

pub(super) async fn guard_of_another_sdk_is_accepted(case: &Case<'_>) -> Result<()> {
    let all = case.all().await?;
    let key = &case.far_key("far");
    for grant in Grant::ALL {
        let (handle, held) = all[0].open(grant.request(&case.name(grant), LONG_TTL)).await?;
        let write = with(put(key, "1"), "guard", held.guard);
        try_join_all(all.iter().map(|other| other.ok(write.clone()))).await?;
        all[0].release(handle).await?;
        for other in &all {
            let failure = other.fails(write.clone()).await?;
            ensure!(failure.is_refusal(), "{} after the release: {failure:?}", other.language);
        }
    }
    Ok(())
}

pub(super) async fn guard_of_a_paused_holder_is_refused_after_expiry(
    case: &Case<'_>,
) -> Result<()> {
    let program = case.own().await?;
    let keys = [case.key("near"), case.far_key("far")];
    let mut held = Vec::new();
    case.unless_stalled(async {
        for grant in Grant::ALL {
            held.push(program.open(grant.request(&case.name(grant), SHORT_TTL)).await?);
        }
        Ok(())
    })
    .await?;
    program.driver.signal(Signal::STOP)?;
    let take = async |grant: Grant| grant.take(case.client(), &case.name(grant)).await;
    let _successors = try_join_all(Grant::ALL.map(take)).await?;
    for key in &keys {
        case.client().put(key.clone(), "successor").await?;
    }
    // These are the first things that the driver reads when it continues.
    let (mut stale, mut verdicts) = (Vec::new(), Vec::new());
    for (handle, fields) in &held {
        verdicts.push(program.driver.send_on(*handle, "held"));
        let requests = keys.iter().flat_map(|key| writes(key, &fields.guard));
        stale.extend(requests.map(|(request, _)| (program.send(request.clone()), request)));
    }
    program.driver.signal(Signal::CONT)?;
    for (pending, request) in stale {
        let failure = failure(pending).await.with_context(|| request.to_string())?;
        ensure!(failure.is_refusal(), "{request}: {failure:?}");
    }
    for (verdict, grant) in verdicts.into_iter().zip(Grant::ALL) {
        ensure!(!verdict.response().await?.held, "{grant:?}: reported as held after the pause");
    }
    for key in &keys {
        ensure!(case.value(key).await? == "successor", "{key} was overwritten");
    }
    Ok(())
}
