//! Writes that keep a key's expiry, and `update`.

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use super::case::Case;
use super::program::{get, put, update, with};
use crate::sdk::grant::LONG_TTL;

/// Number of updates that compete.
const RIVALS: usize = 8;

fn keeping(key: &str, value: &str) -> Value {
    with(put(key, value), "keep_expiry", true)
}

pub(super) async fn keep_expiry_keeps_a_ttl_or_lease(case: &Case<'_>) -> Result<()> {
    let program = case.shared().await?;
    let key = &case.key("key");
    let ttl_ms = LONG_TTL.as_secs() * 1_000;
    let (handle, lease) =
        program.open(json!({"op": "lease", "key": key, "ttl_ms": ttl_ms})).await?;
    let read = async || -> Result<_> {
        let entry = program.ok(get(key)).await?.entry.context("the key is missing")?;
        Ok((entry.value, (entry.lease, entry.expires_at_ms)))
    };
    for (field, number) in [("ttl_ms", ttl_ms), ("lease", lease.lease)] {
        program.ok(with(put(key, "0"), field, number)).await?;
        let (_, expiry) = read().await?;
        ensure!(expiry != (0, 0), "the entry does not show its {field}");
        for (request, value) in [
            (keeping(key, "1"), "1"),
            (with(keeping(key, "2"), "if", json!({"value": "1"})), "2"),
            (json!({"op": "txn", "then": [keeping(key, "3")]}), "3"),
            (json!({"op": "batch_write", "items": [keeping(key, "4")]}), "4"),
            (update(key, "5"), "45"),
        ] {
            program.ok(request.clone()).await?;
            let found = read().await?;
            ensure!(
                found == (value.to_owned(), expiry),
                "{request} left {found:?}, not {expiry:?}"
            );
        }
        program.ok(put(key, "6")).await?;
        ensure!(read().await?.1 == (0, 0), "a plain put has kept the {field}");
    }
    program.release(handle).await
}

pub(super) async fn keep_expiry_requires_the_key_and_no_other_expiry(
    case: &Case<'_>,
) -> Result<()> {
    let program = case.shared().await?;
    let (key, other) = (&case.key("missing"), &case.key("other"));
    let single = program.ok(keeping(key, "1")).await?;
    let batch = program.ok(json!({"op": "batch_write", "items": [keeping(key, "1")]})).await?;
    let item = batch.items.into_iter().next().context("the batch has no result")?.result()?;
    for result in [single, item] {
        ensure!(result.condition_failed && result.entry.is_none(), "{result:?}");
    }
    let txn = program.fails(json!({"op": "txn", "then": [put(other, "1"), keeping(key, "1")]}));
    let txn = txn.await?;
    ensure!(!txn.outcome_unknown, "the outcome of the transaction is known: {txn}");
    ensure!(case.entry(key).await?.or(case.entry(other).await?).is_none(), "a key was created");
    program.ok(put(key, "1")).await?;
    program.fails(with(keeping(key, "2"), "ttl_ms", 60_000)).await?;
    ensure!(case.value(key).await? == "1", "a put with two expiries was applied");
    Ok(())
}

pub(super) async fn update_loses_nothing_under_contention(case: &Case<'_>) -> Result<()> {
    let program = case.shared().await?;
    let key = &case.key("key");
    let marks: Vec<String> = (0..RIVALS).map(|rival| rival.to_string()).collect();
    let results = try_join_all(marks.iter().map(|mark| program.ok(update(key, mark)))).await?;
    let last = case.value(key).await?;
    ensure!(last.len() == RIVALS, "{RIVALS} updates have left {last:?}");
    for (mark, result) in marks.iter().zip(results) {
        let value = result.value.as_str().unwrap_or_default();
        let fits = value.ends_with(mark) && last.starts_with(value);
        ensure!(fits, "the update that appends {mark} returned {value:?}, but {last:?} is left");
    }
    Ok(())
}
