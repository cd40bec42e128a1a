//! `transact` and `update` under contention, transactions on intervals, and `follow`.

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use serde_json::{Value, json};

use super::case::Case;
use super::program::{increment, put, update, with};
use crate::sdk::grant::LONG_TTL;

/// Number of callers of one client that compete for a key, and the number of calls of each.
const CALLERS: usize = 32;
const CALLS: usize = 3;
/// Number of keys of a prefix, enough to be in several ranges.
const KEYS: usize = 12;

fn transact(steps: impl IntoIterator<Item = Value>) -> Value {
    json!({"op": "transact", "steps": steps.into_iter().collect::<Vec<_>>()})
}

/// Returns a prefix without a tag.
fn prefix(case: &Case<'_>) -> String {
    format!("{}/", case.far_key("prefix"))
}

/// Returns the steps that replace the keys of `prefix` by `count` with `value`.
fn replace(prefix: &str, count: usize, value: &str) -> impl Iterator<Item = Value> {
    let puts = (0..count).map(move |number| put(&format!("{prefix}{number:02}"), value));
    [json!({"op": "delete_prefix", "prefix": prefix})].into_iter().chain(puts)
}

pub(super) async fn callers_of_one_client_take_turns(case: &Case<'_>) -> Result<()> {
    let program = case.own().await?;
    let (counter, text) = (&case.key("counter"), &case.key("text"));
    for request in [transact([increment(counter)]), update(text, "x")] {
        let caller = async |_| -> Result<usize> {
            let mut runs = 0;
            for _ in 0..CALLS {
                runs += program.ok(request.clone()).await?.runs;
            }
            Ok(runs)
        };
        let runs: usize = try_join_all((0..CALLERS).map(caller)).await?.into_iter().sum();
        // Callers that fight each other need about ten runs for each call.
        ensure!(runs <= 3 * CALLERS * CALLS, "{request} ran {runs} times");
    }
    ensure!(case.value(counter).await? == (CALLERS * CALLS).to_string(), "an increment was lost");
    ensure!(case.value(text).await?.len() == CALLERS * CALLS, "an update was lost");
    Ok(())
}

pub(super) async fn scan_in_a_transaction_sees_no_phantom(case: &Case<'_>) -> Result<()> {
    let program = case.shared().await?;
    let prefix = &prefix(case);
    // In any serial order, each transaction sees another number of keys.
    let insert = |number: usize| {
        let scan = json!({"op": "scan", "prefix": prefix});
        program.ok(transact([scan, put(&format!("{prefix}{number}"), "1")]))
    };
    let results = try_join_all((0..KEYS / 2).map(insert)).await?;
    let scans = results.iter().filter_map(|result| result.results.first());
    let mut seen: Vec<usize> = scans.map(|scan| scan.pairs.len()).collect();
    seen.sort_unstable();
    ensure!(seen.iter().copied().eq(0..KEYS / 2), "the transactions have seen {seen:?} keys");
    Ok(())
}

pub(super) async fn follower_sees_only_whole_replacements(case: &Case<'_>) -> Result<()> {
    let program = case.own().await?;
    let prefix = &prefix(case);
    let mut follower = program.watch(json!({"op": "follow", "prefix": prefix})).await?;
    let mut state =
        async || Ok::<_, anyhow::Error>(follower.next().await?.event.context("no state")?.value);
    ensure!(state().await?.is_empty(), "the first state has keys");
    for (count, value) in [(KEYS, "a"), (KEYS / 2, "b"), (KEYS, "c")] {
        program.ok(transact(replace(prefix, count, value))).await?;
        let pairs: Vec<_> =
            (0..count).map(|number| format!("{prefix}{number:02}={value}")).collect();
        let found = state().await?;
        ensure!(found == pairs.join(","), "expected {count} keys with {value}, got {found}");
    }
    Ok(())
}

pub(super) async fn initial_ttl_applies_only_on_creation(case: &Case<'_>) -> Result<()> {
    let program = case.shared().await?;
    let ttl_ms = LONG_TTL.as_secs() * 1_000;
    let forms: [fn(&str, u64) -> Value; 7] = [
        |key, ms| with(put(key, "1"), "initial_ttl_ms", ms),
        |key, ms| with(increment(key), "initial_ttl_ms", ms),
        |key, ms| with(update(key, "1"), "initial_ttl_ms", ms),
        |key, ms| json!({"op": "txn", "then": [with(put(key, "1"), "initial_ttl_ms", ms)]}),
        |key, ms| json!({"op": "txn", "then": [with(increment(key), "initial_ttl_ms", ms)]}),
        |key, ms| transact([with(put(key, "1"), "initial_ttl_ms", ms)]),
        |key, ms| transact([with(increment(key), "initial_ttl_ms", ms)]),
    ];
    for (number, form) in forms.into_iter().enumerate() {
        let key = &case.key(number);
        let mut expiries = Vec::new();
        for ttl_ms in [ttl_ms, 2 * ttl_ms] {
            program.ok(form(key, ttl_ms)).await?;
            expiries.push(case.entry(key).await?.context("the key is missing")?.expires_at_ms);
        }
        let is_kept = expiries[0].is_some() && expiries[0] == expiries[1];
        ensure!(is_kept, "{} has left the expiry times {expiries:?}", form(key, ttl_ms));
    }
    Ok(())
}

pub(super) async fn lease_takes_keys_of_any_range_with_it(case: &Case<'_>) -> Result<()> {
    let program = case.shared().await?;
    let ttl_ms = LONG_TTL.as_secs() * 1_000;
    let (handle, lease) =
        program.open(json!({"op": "lease", "key": case.key(""), "ttl_ms": ttl_ms})).await?;
    let keys = ["put", "transact", "left"].map(|name| case.far_key(name));
    let leased = |key: &str| with(put(key, "1"), "lease", lease.lease);
    for request in [leased(&keys[0]), transact([leased(&keys[1])]), leased(&keys[2])] {
        program.ok(request).await?;
    }
    program.ok(put(&keys[2], "2")).await?;
    program.release(handle).await?;
    for (key, expected) in keys.iter().zip(["", "", "2"]) {
        ensure!(case.value(key).await? == expected, "{key} is not {expected:?} after the revoke");
    }
    Ok(())
}
