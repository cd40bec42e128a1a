//! Stores in which version 0.2.0 has recorded a salvage and a recovery can be restored, and their
//! schedules continue; see `tests/data/README.md`.

use std::fs;
use std::path::Path;
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Cluster, Options, WrongClock, scenario, until};
use serde_json::Value;

use crate::fixtures::documents;
use crate::released::expected;

const ARCHIVE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/data/recovered-7ea52f5a.tar.gz");
/// The parent of the stores. Version 0.2.0 named a schedule after the absolute path of its store,
/// and this path is the same on every machine.
const HERE: &str = "/proc/self/cwd";
/// The states in the store `cron`, in the order in which its backups were created.
const STATES: [&str; 5] = ["first", "lost", "salvaged", "recovered", "last"];
/// The time that the upgrade appears to take.
const DOWNTIME_MS: i64 = 60_000;

/// Returns the documents that a successful command prints.
fn run(cluster: &Cluster, line: &str) -> Result<Vec<Value>> {
    documents(&cluster.cli().ok(&format!("-o json {line}"))?.text())
}

/// Returns the backups of a store in the order in which they were created.
fn backups(cluster: &Cluster, store: &str) -> Result<Vec<Value>> {
    let listed = run(cluster, &format!("backup list {store}"))?;
    let mut backups = listed[0]["backups"].as_array().context("no backups")?.clone();
    backups.sort_by_key(|backup| backup["id"].to_string());
    Ok(backups)
}

/// Returns the keys that a restore with `arguments` gives the keyspace `shop`.
fn restored(cluster: &Cluster, arguments: &str) -> Result<Vec<Value>> {
    run(cluster, &format!("--keyspace shop restore {arguments} --as copy --yes"))?;
    let keys = run(cluster, "--keyspace copy scan")?;
    run(cluster, "keyspace drop copy --yes")?;
    Ok(keys)
}

/// Starts the node of an archive shortly after its stop, by its own clock. An increment needs the
/// marks of the previous backup, which expire after a day.
pub fn start_soon_after(cluster: &mut Cluster) -> Result<()> {
    let stopped_ms = fs::read_to_string(cluster.folder().join("stopped-at-ms"))?;
    let now_ms = i64::try_from(SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis())?;
    let wall_ahead_ms = stopped_ms.trim().parse::<i64>()? + DOWNTIME_MS - now_ms;
    let node = cluster.node_mut(1);
    node.set_wrong_clock(Some(WrongClock { rate_permille: 1_000, wall_ahead_ms }));
    node.start()
}

#[test]
fn stores_of_7ea52f5a_with_a_salvage_and_a_recovery_verify_and_restore() {
    scenario(Options::single(), async |cluster| {
        cluster.unpack(Path::new(ARCHIVE))?;
        let restores = |arguments: &str, state: &str| {
            let found = restored(cluster, arguments)?;
            let wanted = documents(&expected(cluster, &format!("{state}.jsonl"))?)?;
            ensure!(found == wanted, "{arguments} does not restore {state:?}: {found:?}");
            Ok(())
        };
        let listed = backups(cluster, "cron")?;
        ensure!(listed.len() == STATES.len(), "{listed:?}");
        for (backup, state) in listed.iter().zip(STATES) {
            restores(&format!("cron --at {}", backup["id"].as_str().context("no ID")?), state)?;
        }
        // The salvage was created after the backup of the lost writes, but its data is older.
        for (store, newest) in [("cron", "last"), ("before-recovery", "lost")] {
            run(cluster, &format!("backup verify {store}"))?;
            run(cluster, &format!("backup prune {store} --keep 1ms --yes"))?;
            restores(store, newest)?;
            restores(&format!("{store} --salvage"), newest)?;
        }
        Ok(())
    });
}

#[test]
fn schedules_of_7ea52f5a_continue_with_increments_before_and_after_finalizing() {
    scenario(Options::kept(1, ARCHIVE).left_empty(), async |cluster| {
        start_soon_after(cluster)?;
        until(async || run(cluster, "--keyspace shop put orders/1 upgraded")).await?;
        both_continue(cluster).await.context("before finalizing")?;
        run(cluster, "cluster upgrade --finalize")?;
        run(cluster, "--keyspace shop del orders/2")?;
        both_continue(cluster).await.context("after finalizing")
    });
}

/// Runs both schedules, whose next backups must hold only the changes since their previous ones.
async fn both_continue(cluster: &Cluster) -> Result<()> {
    let before = [("cron", backups(cluster, "cron")?), ("service", backups(cluster, "service")?)];
    run(cluster, &format!("backup create {HERE}/cron"))?;
    let service =
        cluster.cli().start(["backup", "run", &format!("{HERE}/service"), "--every=1s"])?;
    let waited = until(async || {
        ensure!(backups(cluster, "service")?.len() > before[1].1.len(), "there is no new backup");
        Ok(())
    });
    let waited = waited.await;
    service.terminate()?;
    waited.context(service.finish()?.expect_code(0)?.text())?;
    let live = run(cluster, "--keyspace shop scan")?;
    for (store, before) in before {
        let previous = before.last().context("the store is empty")?;
        let after = backups(cluster, store)?;
        let next = after.get(before.len()).context("there is no new backup")?;
        ensure!(next["previous"] == previous["id"], "{next} does not follow {previous}");
        ensure!(next["schedule"] == previous["schedule"], "{next} after {previous}");
        let versions = next["versions"].as_u64().context("no versions")?;
        ensure!(versions < live.len() as u64, "all keys were copied again: {next}");
        run(cluster, &format!("backup verify {store}"))?;
        ensure!(restored(cluster, store)? == live, "{store} does not restore the newest keys");
    }
    Ok(())
}
