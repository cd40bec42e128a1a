//! Recoveries with a store that is newer than the survivors, and ones that stop halfway.

use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, Error, Guard, LockGuard, NodeId, Unrecoverable};
use holdfast_tests::{
    Cli, Cluster, Finished, Options, PATIENCE, copy_directory, files, http_get, scenario,
    split_into, until,
};
use holdfast_wire::v1::{CreateKeyspaceRequest, ImportRequest};
use serde_json::json;

use crate::fixtures::invert;

/// The shortest time after which nodes can be declared lost.
const QUICK: &str = "cluster.dead_after_ms=10000";
const KEYS: usize = 24;
const RECOVER: &str = "cluster recover --lost 2,3";

async fn fill(client: &Client, keyspace: &str, value: &'static str) -> Result<()> {
    for key in 0..KEYS {
        client.keyspace(keyspace).put(format!("k{key}"), value).await?;
    }
    Ok(())
}

async fn expect(client: &Client, keyspace: &str, value: &str) -> Result<()> {
    let entries =
        client.keyspace(keyspace).scan("k").collect().await.context(keyspace.to_owned())?;
    let found = entries.iter().filter(|entry| entry.value == value).count();
    ensure!(found == KEYS, "{keyspace} has {found} of {KEYS} keys with the value {value:?}");
    Ok(())
}

/// Returns the plan without a store, once the lost nodes have been unreachable for long enough.
async fn first_plan(cli: &Cli) -> Result<Finished> {
    until(async || cli.ok(&format!("{RECOVER} --dry-run"))).await
}

/// Splits the keyspace of `client`, and leaves node 1 stopped with its data from before that. A
/// split waits for all replicas, so the node has to take part.
async fn miss_a_split(cluster: &mut Cluster, client: &Client) -> Result<()> {
    let data = cluster.node(1).data();
    let copy = cluster.node(1).folder().join("copy");
    cluster.node_mut(1).stop().await?;
    copy_directory(&data, &copy)?;
    cluster.node_mut(1).start()?;
    split_into(client, 2, PATIENCE).await?;
    cluster.node_mut(1).stop().await?;
    fs::remove_dir_all(&data)?;
    Ok(fs::rename(copy, data)?)
}

/// Inverts the data of all backups below `directory`. A second call repairs them.
fn invert_objects(directory: &Path) -> Result<()> {
    for path in files(directory)? {
        if path.with_file_name("MANIFEST").exists() && !path.ends_with("MANIFEST") {
            invert(&path)?;
        }
    }
    Ok(())
}

/// Runs a recovery whose store is away from the moment at which it has printed its plan. That stops
/// it after it has deleted the survivors, unless it is faster than this function.
fn lose_store_after_plan(cli: &Cli, line: &str, store: &Path) -> Result<()> {
    let away = store.with_extension("away");
    let mut command = cli.command(line.split(' '));
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn()?;
    for line in BufReader::new(child.stderr.take().context("a pipe")?).lines() {
        if line?.contains("must stay switched off") && !away.exists() {
            fs::rename(store, &away)?;
        }
    }
    child.wait()?;
    fs::rename(away, store).context("the command has printed no plan")
}

#[test]
fn newer_backup_replaces_survivors_and_restores_forgotten_keyspaces() {
    scenario(Options::nodes(3).set(QUICK), async |cluster| {
        let store = cluster.folder().join("store");
        let recover = format!("{RECOVER} --from {}", store.display());
        let others = cluster.cli_at(2);
        let client = cluster.client().await?;
        for name in ["shop", "quiet", "reborn", "gone"] {
            others.ok(&format!("keyspace create {name} --ranges 1 --splits manual"))?;
            fill(&client, name, "old").await?;
        }
        until(async || others.ok("check")).await?;
        miss_a_split(cluster, &client.keyspace("shop")).await?;
        others.ok("keyspace drop gone --yes")?;
        others.ok("keyspace drop reborn --yes")?;
        others.ok("keyspace create reborn --ranges 1")?;
        others.ok("keyspace create young --ranges 2 --history 3h")?;
        for name in ["shop", "reborn", "young"] {
            fill(&client, name, "new").await?;
        }
        others.ok(&format!("backup create {}", store.display()))?;
        others.ok("keyspace create unsaved --ranges 1")?;
        let guard = client.keyspace("unsaved").lock("deploy").acquire().await?;
        let token = guard.fencing_token();
        guard.release().await?;
        cluster.kill([2, 3])?;
        cluster.node_mut(1).start()?;

        let cli = cluster.cli_at(1);
        let blind = first_plan(&cli).await?.text();
        invert_objects(&store)?;
        cli.reports(&format!("{recover} --yes"), 2, "--allow-partial")?;
        let partial = cli.json(&format!("{recover} --allow-partial --dry-run"))?;
        invert_objects(&store)?;
        let line = format!("{recover} --allow-partial --keep-survivors --dry-run");
        for plan in [partial, cli.json(&line)?] {
            let missing = plan["missing"].to_string();
            ensure!(missing.contains("shop") && missing.contains("young"), "{plan}");
            ensure!(!missing.contains("quiet"), "its backup is not newer: {plan}");
            ensure!(plan["unfinished"] == false && !plan.to_string().contains("recreate"));
        }
        ensure!(blind.contains("is unknown") && blind.contains("--from"), "{blind}");

        cli.ok(&format!("backup create {} --salvage", store.display()))?;
        let plan = cli.json(&format!("{recover} --dry-run"))?;
        ensure!(plan["restored_keyspaces"] == json!(["reborn", "young"]), "{plan}");
        let shown = cli.ok(&format!("{recover} --dry-run"))?.text();
        ensure!(shown.contains("drop them again: gone."), "{shown}");
        lose_store_after_plan(&cli, &format!("{recover} --allow-partial --empty --yes"), &store)?;
        let write = cli.run("--keyspace reborn --timeout 2s put k vanishes")?;
        ensure!(write.expect_code(0).is_err(), "the dropped keyspace serves under the name");
        let done = cli.json(&format!("{recover} --yes"))?;
        ensure!(done["missing"] == json!([]), "{done}");
        let client = cluster.client_at(1).connect().await?;
        for name in ["shop", "reborn", "young"] {
            expect(&client, name, "new").await?;
        }
        expect(&client, "quiet", "old").await?;
        ensure!(cli.json("keyspace show young")?["history"] == "3h");
        ensure!(cli.ok(&recover)?.text().contains("nothing to do"));
        ensure!(client.backups().current_map().await?.recoveries == 1);
        cli.ok("keyspace create unsaved --ranges 1")?;
        let guard = client.keyspace("unsaved").lock("deploy").acquire().await?;
        ensure!(guard.fencing_token() > token, "the fencing token {token} repeats");
        Ok(())
    });
}

#[test]
fn interrupted_recovery_is_unhealthy_until_it_is_repeated() {
    scenario(Options::nodes(3).set(QUICK), async |cluster| {
        let store = cluster.folder().join("store").display().to_string();
        let cli = cluster.cli_at(1);
        let client = cluster.client_at(1).connect().await?;
        cli.ok("keyspace create shop --ranges 8 --replication-factor 1")?;
        fill(&client, "shop", "saved").await?;
        cli.ok(&format!("backup create {store}"))?;
        cluster.kill([2, 3])?;
        first_plan(&cli).await?;
        // The command does this before it fills any range.
        let plan = client.recovery().plan(&[NodeId(2), NodeId(3)]).await?;
        client.recovery().recover(&plan, Unrecoverable::Suspended).await?;

        for (line, code) in
            [("cluster wait --timeout 1s", 3), ("cluster status", 3), ("keyspace list", 0)]
        {
            until(async || {
                let told = cli.exits(line, code)?.stderr;
                ensure!(told.contains("cluster recover --from STORE"), "{line}: {told}");
                Ok(())
            })
            .await?;
        }
        ensure!(cli.ok("keyspace list")?.text().contains("unavailable"));
        let metrics = http_get(&cluster.node(1).http, "/metrics")?.body;
        ensure!(metrics.contains("holdfast_unfinished{operation=\"recovery\"} 1"));
        ensure!(!metrics.contains("holdfast_suspended_ranges 0"));

        // An operator may start over with the runbook. Its salvage must not hide the backup.
        cli.run(&format!("backup create {store} --salvage"))?;
        cli.exits(&format!("{RECOVER} --yes"), 2)?;
        cli.ok(&format!("cluster recover --from {store} --yes"))?;
        expect(&client, "shop", "saved").await?;
        ensure!(!cli.ok("cluster wait")?.stderr.contains("recover"));
        ensure!(client.backups().current_map().await?.recoveries == 1);
        Ok(())
    });
}

#[test]
fn unfinished_restore_is_reported_and_a_finished_one_raises_new_keyspaces() {
    scenario(Options::single(), async |cluster| {
        let store = cluster.folder().join("store").display().to_string();
        let cli = cluster.cli();
        let client = cluster.client().await?;
        let before = client.put("k", "v").await?.revision;
        cli.ok(&format!("backup create {store}"))?;
        cli.ok(&format!("restore {store} --keyspace default --as copy --yes"))?;
        cli.ok("keyspace create later --ranges 1")?;
        let after = client.keyspace("later").put("k", "v").await?.revision;
        ensure!(after > before, "revision {after} repeats");

        let keyspaces = client.backups().current_map().await?.keyspaces;
        let copy = keyspaces.into_iter().find(|one| one.name == "copy").context("the copy")?;
        let name = copy.original_name;
        let request = CreateKeyspaceRequest { name, ranges: 1, suspended: true, ..<_>::default() };
        client.backups().create_keyspace(request).await?;
        for line in ["cluster wait", "cluster status", "keyspace list"] {
            let told = cli.ok(line)?.stderr;
            ensure!(told.contains("restore of keyspace \"copy\" is not finished"), "{told}");
        }
        let metrics = http_get(&cluster.node(1).http, "/metrics")?.body;
        ensure!(metrics.contains("holdfast_unfinished{operation=\"restore\"} 1"));
        Ok(())
    });
}

#[test]
fn backups_that_cannot_fill_a_range_are_reported_and_leave_a_way_out() {
    scenario(Options::nodes(3).set(QUICK), async |cluster| {
        let path = cluster.folder().join("store");
        let (store, cli) = (path.display(), cluster.cli_at(1));
        let recover = format!("{RECOVER} --from {store} --yes");
        let client = cluster.client_at(1).connect().await?;
        cli.ok("keyspace create shop --ranges 8 --replication-factor 1")?;
        fill(&client, "shop", "old").await?;
        cli.ok(&format!("backup create {store}"))?;
        fill(&client, "shop", "new").await?;
        cli.ok(&format!("backup create {store} --keyspace shop --prefix k"))?;
        cluster.kill([2, 3])?;
        first_plan(&cli).await?;
        let refuses = |flags: &str, reason: &str| {
            let refused = cli.exits(&format!("{recover}{flags}"), 2)?;
            ensure!(refused.stderr.contains(reason), "{refused:?}");
            Ok(())
        };
        refuses("", "has newer data of keyspace \"shop\"")?;
        invert_objects(&path)?;
        let plan = cli.json(&format!("{RECOVER} --from {store} --allow-partial --dry-run"))?;
        ensure!(plan["missing"].to_string().contains("no source has the keys"), "{plan}");
        invert_objects(&path)?;

        // A fill has begun with a backup that the store no longer has.
        let lost = [NodeId(2), NodeId(3)];
        let plan = client.recovery().plan(&lost).await?;
        client.recovery().recover(&plan, Unrecoverable::Suspended).await?;
        let plan = client.recovery().plan(&lost).await?;
        let waiting = plan.ranges.iter().find(|range| range.keyspace == "shop");
        let range_id = waiting.context("a lost range")?.range.0;
        let cursor = vec![1; 61].into();
        client.backups().import(ImportRequest { range_id, cursor, ..<_>::default() }).await?;
        refuses(" --allow-partial", "with --allow-partial in place of --from")?;
        cli.ok(&format!("{RECOVER} --allow-partial --yes"))?;
        cli.ok(&format!("restore {store} --keyspace shop --prefix k --replace --yes"))?;
        expect(&client, "shop", "new").await
    });
}

#[test]
fn backup_of_an_interim_name_does_not_keep_a_keyspace_from_its_own() {
    scenario(Options::nodes(3).set(QUICK), async |cluster| {
        let (store, cli) =
            (cluster.folder().join("store").display().to_string(), cluster.cli_at(1));
        let client = cluster.client_at(1).connect().await?;
        cli.ok("keyspace create older --ranges 1")?;
        cli.ok("keyspace create shop --ranges 1")?;
        fill(&client, "shop", "new").await?;
        cli.ok(&format!("backup create {store}"))?;
        // A recovery leaves these names if it stops before its last step.
        let id = cli.json("keyspace show shop")?["id"].clone();
        cli.ok(&format!("keyspace replace shop-{id} --with shop --yes"))?;
        cli.ok("keyspace replace shop --with older --yes")?;
        until(async || cli.ok("check")).await?;
        cluster.kill([2, 3])?;
        first_plan(&cli).await?;
        cli.reports(&format!("{RECOVER} --yes"), 2, "a backup may be newer than the survivors")?;
        cli.ok(&format!("{RECOVER} --yes --allow-partial"))?;
        cli.ok(&format!("backup create {store}"))?;
        cli.ok(&format!("{RECOVER} --from {store} --yes"))?;
        expect(&client, "shop", "new").await
    });
}

/// Acquires a lock that outlasts the test, and writes under its guard.
async fn hold(shop: &Client) -> Result<LockGuard> {
    let lock = shop.lock("deploy").ttl(Duration::from_secs(600)).acquire().await?;
    shop.put("k", "held").guard(&lock).await?;
    Ok(lock)
}

async fn is_refused(shop: &Client, guard: Guard) -> Result<()> {
    let written = shop.put("k", "stale").guard(guard).await;
    ensure!(matches!(written, Err(Error::LockNotHeld { .. })), "{written:?}");
    Ok(())
}

#[test]
fn a_recovery_does_not_revive_the_guard_of_an_earlier_holder() {
    scenario(Options::nodes(3).set(QUICK), async |cluster| {
        let client = cluster.client().await?;
        let first = hold(&client).await?;
        let guard = first.guard();
        // The survivor has the grant, but not its release.
        until(async || cluster.cli().ok("check")).await?;
        cluster.node_mut(1).stop().await?;
        first.release().await?;
        let _second = hold(&client).await?;
        cluster.kill([2, 3])?;
        cluster.node_mut(1).start()?;
        let cli = cluster.cli_at(1);
        first_plan(&cli).await?;
        cli.ok(&format!("{RECOVER} --yes"))?;
        let client = cluster.client_at(1).connect().await?;
        let state = client.lock("deploy").inspect().await?;
        ensure!(state.fencing_token == guard.fencing_token(), "{state:?}");
        is_refused(&client, guard).await
    });
}

#[test]
fn swapping_back_does_not_revive_the_guard_of_an_earlier_holder() {
    scenario(Options::single(), async |cluster| {
        let cli = cluster.cli();
        for name in ["shop", "other"] {
            cli.ok(&format!("keyspace create {name} --ranges 1"))?;
        }
        let shop = async || anyhow::Ok(cluster.client().await?.keyspace("shop"));
        let first = hold(&shop().await?).await?;
        cli.ok("keyspace replace shop --with other --yes")?;
        let _second = hold(&shop().await?).await?;
        cli.ok("keyspace replace shop --with other --yes")?;
        is_refused(&shop().await?, first.guard()).await
    });
}
