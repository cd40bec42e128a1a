//! The traces that a client leaves: sessions in the cluster, and lines in the log.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;

use super::case::{Case, soon};
use super::program::{increment, with};
use crate::link::Rule;
use crate::sdk::grant::Grant;
use crate::sdk::kv::Ranges;

const TTL: Duration = Duration::from_secs(2);
/// The value of a lock, which no log may show.
const SECRET: &str = "confidential";

pub(super) async fn close_releases_sessions(case: &Case<'_>) -> Result<()> {
    case.client().cluster().create_keyspace(&case.id, 2, 0, None).await?;
    let ranges = Ranges(case.client().keyspace(&case.id));
    ranges.0.get("map").await?;
    let other = (0..).map(|number| format!("{number}")).find(|key| !ranges.are_together(key, "a"));
    let program = case.own_in(&case.id).await?;
    for key in other.as_deref().into_iter().chain(["a"]) {
        program.ok(increment(key)).await?;
    }
    ensure!(closed_sessions(case)? == 0, "a session was closed early");
    let status = program.close().await?;
    ensure!(status.success(), "the driver has exited with {status}");
    soon(async || {
        let closed = closed_sessions(case)?;
        ensure!(closed == 2, "{closed} of 2 sessions were closed");
        Ok(())
    })
    .await
}

/// Counts the sessions that were closed in the keyspace of `case`, in the audit log of node 1.
fn closed_sessions(case: &Case<'_>) -> Result<usize> {
    let log = std::fs::read_to_string(case.stage().data[0].join("audit.log"))?;
    let lines = log.lines().filter(|line| line.contains("close_session"));
    let records = lines.filter_map(|line| serde_json::from_str::<Value>(line).ok());
    Ok(records.filter(|it| it["keyspace"] == case.id && it["outcome"] == "ok").count())
}

pub(super) async fn lost_lock_is_logged(case: &Case<'_>) -> Result<()> {
    let program = case.own().await?;
    let name = &case.name(Grant::Lock);
    program.ok(with(Grant::Lock.request(name, TTL), "value", SECRET)).await?;
    program.balancer.set_requests(Rule { cut: true, ..Rule::default() });
    // The program does not ask, so the SDK must notice the loss by itself.
    let tells = |line: &String| line.contains(name) && line.to_lowercase().contains("lost");
    soon(async || {
        ensure!(program.driver.log().iter().any(tells), "no line has \"lost\" and {name}");
        Ok(())
    })
    .await?;
    ensure!(!program.driver.log().concat().contains(SECRET), "the lock's value is logged");
    Ok(())
}
