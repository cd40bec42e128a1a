//! `holdfast backup` against real nodes: increments, a full target, schedules and a salvage.

use std::fs;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_e2e::{Cli, Cluster, Options, Running, SmallDisk, ensure_eventually, scenario, until};
use serde_json::{Value, json};

/// Runs `holdfast backup LINE`, and returns its result.
fn backup(cli: &Cli, line: &str, code: i32) -> Result<Value> {
    let finished = cli.run(&format!("-o json backup {line}"))?;
    let finished = finished.expect_code(code).context(line.to_owned())?;
    let text = if finished.stdout.is_empty() { finished.stderr } else { finished.text() };
    Ok(serde_json::from_str(text.lines().last().unwrap_or_default())?)
}

/// Returns the number of keys in the newest backup of a store, which must be sound.
fn keys(cli: &Cli, store: &str) -> Result<Value> {
    let report = backup(cli, &format!("verify {store} --backup latest"), 0)?;
    let last = report["backups"].as_array().and_then(|all| all.last()).context("no backup")?;
    Ok(last["keys"].clone())
}

#[test]
fn backups_are_created_on_demand_on_a_schedule_and_without_a_quorum() {
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        cli.ok("keyspace create shop --ranges 2 --history latest")?;
        let client = cluster.client().await?.keyspace("shop");
        for number in 0..40 {
            client.put(format!("item/{number}"), "old").await?;
        }
        client.put("large", vec![7; 3 << 20]).await?;
        let directory = cluster.folder();
        increments_follow_even_a_failed_backup(cluster, &directory.join("small")).await?;
        encrypted_backup_needs_its_key_and_shows_damage(&cli, &directory)?;
        standby_continues_a_schedule(&cli, &directory.join("scheduled")).await?;

        cluster.healthy().await?;
        cluster.kill([2, 3])?;
        let store = directory.join("salvage").display().to_string();
        // It waits for the lost nodes until its time limit, so that remains the default.
        let salvage = cluster.cli_at(1).run(&format!("-o json backup create {store} --salvage"))?;
        let salvage: Value = serde_json::from_slice(&salvage.expect_code(0)?.stdout)?;
        ensure!(salvage["kind"] == "salvage" && salvage["missing_ranges"] == 0, "{salvage}");
        ensure!(keys(&cli, &store)? == 40);
        Ok(())
    });
}

async fn increments_follow_even_a_failed_backup(cluster: &Cluster, path: &Path) -> Result<()> {
    fs::create_dir_all(path)?;
    let (cli, store) = (cluster.cli(), path.display().to_string());
    let disk = SmallDisk::mount(path, 8 << 20);
    let create = format!("create {store}");
    let full = backup(&cli, &create, 0)?;
    ensure!(full["kind"] == "full" && full["versions"] == 41, "{full}");
    ensure!(full["keyspaces"] == json!(["default", "etcd", "shop"]), "{full}");

    let client = cluster.client().await?.keyspace("shop");
    client.put("item/0", "newer").await?;
    client.put("item/0", "newest").await?;
    client.delete("item/1").await?;
    if let Some(disk) = &disk {
        disk.fill(0)?;
        let failed = backup(&cli, &create, 3)?;
        ensure!(failed["error"]["code"] == "DiskFull", "{failed}");
        disk.empty()?;
        ensure!(keys(&cli, &store)? == 41);
    }
    let next = backup(&cli, &create, 0)?;
    ensure!(next["previous"] == full["id"] && next["versions"] == 3, "{next}");
    ensure!(keys(&cli, &store)? == 40);

    backup(&cli, &format!("{create} --full"), 0)?;
    ensure!(keys(&cli, &store)? == 40);
    backup(&cli, &format!("prune {store} --keep 0"), 2)?;
    backup(&cli, &format!("prune {store} --keep 0 --dry-run"), 0)?;
    let count = || -> Result<Option<usize>> {
        Ok(backup(&cli, &format!("list {store}"), 0)?["backups"].as_array().map(Vec::len))
    };
    ensure!(count()? == Some(3));
    backup(&cli, &format!("prune {store} --keep 0 --yes"), 0)?;
    ensure!(count()? == Some(1));
    let forget = format!("forget {} --yes", full["schedule"].as_str().context("no schedule")?);
    backup(&cli, &forget, 0)?;
    backup(&cli, &forget, 1)?;
    Ok(())
}

fn encrypted_backup_needs_its_key_and_shows_damage(cli: &Cli, directory: &Path) -> Result<()> {
    let (path, key) = (directory.join("encrypted"), directory.join("backup.key"));
    fs::write(&key, "5a".repeat(32) + "\n")?;
    let store = format!("{} --backup-key {}", path.display(), key.display());
    backup(cli, &format!("create {store} --prefix item/2"), 2)?;
    let created = backup(cli, &format!("create {store} --keyspace shop --prefix item/2"), 0)?;
    ensure!(created["keyspaces"] == json!(["shop"]) && keys(cli, &store)? == 11, "{created}");
    let text = |name: &str| created[name].as_str().unwrap_or("missing");
    let rejected = backup(cli, &format!("list {}", path.display()), 2)?;
    ensure!(rejected.to_string().contains(text("key_id")), "{rejected}");

    let object = path.join(text("cluster_id")).join(text("id")).join("000001.data");
    let mut content = fs::read(&object)?;
    content[100] ^= 1;
    fs::write(&object, content)?;
    backup(cli, &format!("verify {store} --quick"), 0)?;
    let report = backup(cli, &format!("verify {store}"), 1)?;
    ensure!(report["faults"].to_string().contains("000001.data is corrupt"), "{report}");
    ensure!(backup(cli, &format!("list {store}"), 1)?["backups"][0]["verified"] == false);
    Ok(())
}

async fn standby_continues_a_schedule(cli: &Cli, path: &Path) -> Result<()> {
    let store = path.display().to_string();
    let line = format!("backup run {store} --every 2s --full-every 2s --points 1s");
    let verified = || -> Result<usize> {
        let listed = backup(cli, &format!("list {store}"), 0)?;
        let all = listed["backups"].as_array().context("no list")?;
        Ok(all.iter().filter(|one| one["kind"] == "incremental" && one["verified"] == true).count())
    };
    let stop = |running: Running| -> Result<String> {
        // `timeout` sends its signal twice.
        running.terminate()?;
        std::thread::sleep(Duration::from_millis(5));
        running.terminate()?;
        Ok(running.finish()?.expect_code(0)?.text())
    };
    let first = cli.start(line.split(' '))?;
    until(async || verified().map(drop)).await?;
    let second = cli.start(line.split(' '))?;
    ensure_eventually!(verified()? > 0);
    ensure_eventually!(first.has_printed("the same as") && second.has_printed("standing by"));
    let log = stop(first)?;
    ensure!(log.ends_with("stopped\n"), "{log}");
    let before = verified()?;
    ensure_eventually!(verified()? > before);
    let log = stop(second)?;
    ensure!(log.contains("standing by") && log.contains("running schedule"), "{log}");
    Ok(())
}
