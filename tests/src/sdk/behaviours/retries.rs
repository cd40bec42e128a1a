//! Writes whose responses are lost.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;

use super::case::{Case, Late, soon};
use super::program::{Program, increment, put, update, with};
use crate::link::Rule;
use crate::sdk::driver::Pending;
use crate::sdk::grant::{Grant, LONG_TTL};
use crate::sdk::protocol::Fields;

/// Delay of responses: the time that a case has to notice a write and lose its response.
const DELAY: Duration = Duration::from_millis(600);

/// A request whose effect is visible, and whose response is held back.
struct Applied<'a> {
    program: &'a Program,
    pending: Pending,
}

impl<'a> Applied<'a> {
    /// Sends `request`, and waits until `is_visible` holds. Earlier responses pass, such as those
    /// that open a session.
    async fn send(
        program: &'a Program,
        request: serde_json::Value,
        is_visible: impl AsyncFn() -> Result<bool>,
    ) -> Result<Self> {
        program.balancer.set_responses(Rule { delay: DELAY, ..Rule::default() });
        let pending = program.send(request.clone());
        soon(async || {
            ensure!(is_visible().await?, "{request} has no effect");
            Ok(())
        })
        .await?;
        program.balancer.set_responses(Rule { cut: true, ..Rule::default() });
        Ok(Self { program, pending })
    }

    /// Loses the response, and returns the result of the SDK's retry.
    async fn retried(self) -> Result<(u64, Fields)> {
        let balancer = &self.program.balancer;
        // This also gives a response that has already passed the time to arrive.
        self.program.tasks().await?;
        ensure!(!self.pending.is_done(), Late("no evidence: the response was not lost"));
        let before = balancer.counted(|count| count.resets);
        balancer.reset();
        soon(async || {
            ensure!(balancer.counted(|count| count.resets) > before, "no connection was reset");
            Ok(())
        })
        .await?;
        balancer.set_responses(Rule::default());
        Ok((self.pending.id, self.pending.response().await?))
    }
}

pub(super) async fn write_is_applied_once_if_its_response_is_lost(case: &Case<'_>) -> Result<()> {
    let program = case.own().await?;
    let (key, far) = (&case.key("key"), &case.far_key("far"));
    let lose = async |request: serde_json::Value, value: &str| -> Result<Fields> {
        let is_visible = async || Ok(case.value(key).await? == value);
        let applied = Applied::send(&program, request.clone(), is_visible).await?;
        let (_, result) = applied.retried().await.with_context(|| request.to_string())?;
        let found = case.value(key).await?;
        ensure!(found == value && !result.condition_failed, "{request}: {found:?}, {result:?}");
        Ok(result)
    };
    lose(with(put(key, "1"), "if", json!({"absent": true})), "1").await?;
    ensure!(lose(increment(key), "2").await?.value == 2, "the increment has another result");
    ensure!(lose(update(key, "0"), "20").await?.value == "20", "the update has another result");
    let compares = json!([{"key": key, "if": {"value": "20"}}]);
    let txn = json!({"op": "txn", "compares": compares, "then": [increment(key), increment(far)]});
    ensure!(lose(txn, "21").await?.succeeded, "the compare was tested again");
    ensure!(case.value(far).await? == "1", "the transaction was applied twice in another range");
    let item = with(put(key, "22"), "if", json!({"value": "21"}));
    for item in lose(json!({"op": "batch_write", "items": [item]}), "22").await?.items {
        ensure!(!item.result()?.condition_failed, "the condition of an item was tested again");
    }
    ensure!(lose(json!({"op": "delete", "key": key}), "").await?.deleted == 1, "deleted twice");
    for grant in [Grant::Lock, Grant::Leadership] {
        let name = &case.name(grant);
        let is_visible = async || Ok(grant.parties(case.client(), name).await? > 0);
        let applied = Applied::send(&program, grant.request(name, LONG_TTL), is_visible).await?;
        let (handle, _) = applied.retried().await.with_context(|| format!("{grant:?}"))?;
        program.release(handle).await?;
        case.parties_become(grant, 0).await?;
    }
    Ok(())
}

pub(super) async fn retry_of_a_guarded_write_returns_the_first_result(
    case: &Case<'_>,
) -> Result<()> {
    let (holder, program) = (case.shared().await?, case.own().await?);
    for (grant, key, is_txn) in [
        (Grant::Lock, case.key("put"), false),
        (Grant::Lock, case.far_key("put"), false),
        (Grant::Leadership, case.far_key("txn"), true),
    ] {
        let (handle, held) = holder.open(grant.request(&case.name(grant), LONG_TTL)).await?;
        let write = put(&key, "1");
        let write = if is_txn { json!({"op": "txn", "then": [write]}) } else { write };
        let is_visible = async || Ok(case.entry(&key).await?.is_some());
        let applied = Applied::send(&program, with(write, "guard", held.guard), is_visible).await?;
        holder.release(handle).await?;
        let (_, result) =
            applied.retried().await.with_context(|| format!("the retry for {key}"))?;
        let entry = case.entry(&key).await?.context("the key is missing")?;
        let revision = result.results.first().unwrap_or(&result).revision;
        ensure!((entry.version, entry.revision.0) == (1, revision), "{result:?} for {entry:?}");
    }
    Ok(())
}
