//! Backups as cron and systemd run them: stores that change, fail or are damaged, and what the
//! cluster reports about them.

use std::fs;
use std::path::PathBuf;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Cluster, Options, WrongClock, copy_directory, scenario, until};
use serde_json::Value;

/// Writes a key, and creates a backup that must be of this kind.
fn create(cluster: &Cluster, arguments: &str, kind: &str) -> Result<Value> {
    cluster.cli().json("incr counter")?;
    let created = cluster.cli().json(&format!("backup create {arguments}"))?;
    ensure!(created["kind"] == kind, "{arguments}: {created}");
    Ok(created)
}

fn schedules(cluster: &Cluster) -> Result<Vec<Value>> {
    cluster.cli().json("cluster status")?[0]["backups"].as_array().cloned().context("no schedules")
}

/// Waits until the status has one schedule, of which `is_so` holds.
async fn shows(cluster: &Cluster, is_so: impl Fn(&Value) -> bool) -> Result<()> {
    until(async || {
        let all = schedules(cluster)?;
        ensure!(matches!(&all[..], [one] if is_so(one)), "{all:?}");
        Ok(())
    })
    .await
}

fn warnings(cluster: &Cluster) -> Result<String> {
    Ok(cluster.cli().json("cluster status")?[0]["cluster_warnings"].to_string())
}

/// Returns the path of an object of a backup in `store`.
fn object(cluster: &Cluster, backup: &Value, name: &str) -> PathBuf {
    let text = |field: &str| backup[field].as_str().unwrap_or("missing");
    cluster.folder().join("store").join(text("cluster_id")).join(text("id")).join(name)
}

fn rename(cluster: &Cluster, from: &str, to: &str) -> Result<()> {
    Ok(fs::rename(cluster.folder().join(from), cluster.folder().join(to))?)
}

#[test]
fn dated_directories_never_exhaust_the_schedules() {
    scenario(Options::single(), async |cluster| {
        create(cluster, "named/1 --name named --expect-every 1h", "full")?;
        create(cluster, "named/2 --name named --expect-every 1h", "full")?;
        for day in 0..40 {
            cluster.cli().json(&format!("backup create dated/{day}"))?;
        }
        for day in 40..73 {
            let created =
                cluster.cli().json(&format!("backup create dated/{day} --expect-every 1d"))?;
            ensure!(created["warnings"].to_string().contains("--name") == (day > 40), "{created}");
        }
        create(cluster, "named/2 --name named", "incremental")?;
        Ok(())
    });
}

#[test]
fn daily_job_that_is_late_stores_only_changes_and_begins_a_chain_each_week() {
    scenario(Options::single(), async |cluster| {
        let advance_to = async |cluster: &mut Cluster, hours: i64| {
            cluster.node_mut(1).stop().await?;
            let clock = WrongClock { rate_permille: 1_000, wall_ahead_ms: hours * 3_600_000 };
            cluster.node_mut(1).set_wrong_clock(Some(clock));
            cluster.node_mut(1).start()?;
            cluster.healthy().await?;
            cluster.cli().json("--keyspace shop incr changing")
        };
        let is_complete = |created: Value| created["warnings"] == Value::Array(Vec::new());
        cluster.cli().json("keyspace create shop --ranges 1 --history latest")?;
        for job in ["once", "rare", "daily", "weekly --expect-every 7d"] {
            create(cluster, job, "full")?;
        }
        // After a compaction, only marks retain this change.
        let revision = cluster.cli().json("--keyspace shop incr changing")?["revision"].take();
        cluster.cli().json("--keyspace shop incr changing")?;
        until(async || {
            let line = format!("--keyspace shop get changing --revision {revision}");
            let read = cluster.cli().run(&line)?;
            ensure!(read.stderr.to_lowercase().contains("compacted"), "{read:?}");
            Ok(())
        })
        .await?;
        advance_to(cluster, 26).await?;
        ensure!(is_complete(create(cluster, "daily", "incremental")?));
        advance_to(cluster, 7 * 24 + 2).await?;
        ensure!(is_complete(create(cluster, "weekly --full-every 30d", "incremental")?));
        ensure!(!is_complete(create(cluster, "rare --full-every 0", "incremental")?));
        create(cluster, "daily", "full")?;
        create(cluster, "other", "full")?;
        until(async || {
            let all = Value::from(schedules(cluster)?).to_string();
            ensure!(all.contains("daily-") && !all.contains("once-"), "{all}");
            Ok(())
        })
        .await
    });
}

#[test]
fn emptied_store_fails_until_it_returns_or_is_declared_new() {
    scenario(Options::single(), async |cluster| {
        // Without an interval, it is only a warning.
        create(cluster, "store", "full")?;
        rename(cluster, "store", "packed")?;
        ensure!(create(cluster, "store", "full")?["warnings"].to_string().contains("is mounted"));
        shows(cluster, |schedule| schedule["damage"].to_string().contains("is mounted")).await?;
        create(cluster, "store --expect-every 1d", "incremental")?;
        shows(cluster, |schedule| schedule["damage"].is_null()).await?;
        rename(cluster, "store", "unmounted")?;
        for line in ["backup create store", "backup create store --full", "backup run store"] {
            ensure!(cluster.cli().exits(line, 3)?.stderr.contains("--new-store"));
        }
        shows(cluster, |schedule| schedule["failure"].is_string()).await?;
        ensure!(warnings(cluster)?.contains("check that the store is mounted"));
        // This requires that nothing was written to the mount point.
        rename(cluster, "unmounted", "store")?;
        create(cluster, "store", "incremental")?;
        shows(cluster, |schedule| schedule["failure"].is_null()).await?;
        rename(cluster, "store", "lost")?;
        create(cluster, "store --new-store", "full")?;
        create(cluster, "store", "incremental").map(drop)
    });
}

#[test]
fn moved_store_keeps_its_schedule_and_an_outdated_copy_gets_another() {
    scenario(Options::single(), async |cluster| {
        let first = create(cluster, "store", "full")?;
        copy_directory(&cluster.folder().join("store"), &cluster.folder().join("copy"))?;
        rename(cluster, "store", "moved")?;
        ensure!(create(cluster, "moved", "incremental")?["schedule"] == first["schedule"]);
        for other in ["copy", "store"] {
            ensure!(create(cluster, other, "full")?["schedule"] != first["schedule"]);
            create(cluster, "moved", "incremental")?;
            create(cluster, other, "incremental")?;
        }
        rename(cluster, "moved", "unmounted")?;
        cluster.cli().exits("-o json backup create moved --expect-every 1d", 3).map(drop)
    });
}

#[test]
fn damage_ends_its_chain_and_is_in_the_status_until_it_is_pruned() {
    scenario(Options::single(), async |cluster| {
        let path = object(cluster, &create(cluster, "store", "full")?, "000001.data");
        let mut content = fs::read(&path)?;
        *content.last_mut().context("an empty object")? ^= 1;
        fs::write(&path, content)?;
        cluster.cli().exits("-o json backup verify store", 1)?;
        shows(cluster, |schedule| schedule["damage"].is_string()).await?;
        ensure!(warnings(cluster)?.contains("has damaged backups"));
        create(cluster, "store", "full")?;
        cluster.cli().json("backup verify store --backup latest")?;
        shows(cluster, |one| one["damage"].is_string() && one["verified_age_ms"].is_u64()).await?;
        cluster.cli().ok("-o json backup prune store --keep 0 --yes")?;
        shows(cluster, |schedule| schedule["damage"].is_null()).await?;

        cluster.node_mut(1).kill()?;
        ensure!(cluster.cli().ok("-o json backup verify store")?.stderr.is_empty());
        cluster.cli().ok("-o json backup verify store --ca missing.crt").map(drop)
    });
}

#[test]
fn object_that_is_lost_in_the_middle_of_a_chain_is_noticed_and_recorded() {
    scenario(Options::single(), async |cluster| {
        create(cluster, "store", "full")?;
        let middle = create(cluster, "store", "incremental")?;
        create(cluster, "store", "incremental")?;
        fs::remove_file(object(cluster, &middle, "000001.data"))?;
        let next = create(cluster, "store", "full")?;
        ensure!(next["warnings"].to_string().contains("000001.data is missing"), "{next}");
        create(cluster, "store", "incremental")?;
        cluster.cli().exits("-o json backup list store", 1)?;
        shows(cluster, |schedule| schedule["damage"].is_string()).await
    });
}

#[test]
fn unreadable_backups_block_no_further_one() {
    scenario(Options::single(), async |cluster| {
        // Unlike a file mode, this also stops root.
        let make_unreadable = |backup: Value| {
            let manifest = object(cluster, &backup, "MANIFEST");
            fs::remove_file(&manifest).and_then(|()| fs::create_dir(&manifest))
        };
        create(cluster, "store", "full")?;
        make_unreadable(create(cluster, "store --name extra", "full")?)?;
        make_unreadable(create(cluster, "store", "incremental")?)?;
        make_unreadable(create(cluster, "store --full", "full")?)?;
        create(cluster, "store", "full").map(drop)
    });
}

#[test]
fn running_schedule_backs_up_on_request() {
    scenario(Options::single(), async |cluster| {
        let mut runner = cluster.cli().start("backup run store --every 1h".split(' '))?;
        shows(cluster, |schedule| schedule["last"].is_object()).await?;
        ensure!(create(cluster, "store --full", "full")?["versions"] == 1);
        ensure!(create(cluster, "store", "incremental")?["versions"] == 1);
        shows(cluster, |schedule| schedule["verified_age_ms"].is_u64()).await?;
        ensure!(runner.is_running());
        runner.kill()
    });
}

#[test]
fn stopped_schedule_saves_the_last_writes() {
    scenario(Options::single(), async |cluster| {
        let runner = cluster.cli().start("backup run store --every 1h".split(' '))?;
        shows(cluster, |schedule| schedule["last"].is_object()).await?;
        cluster.cli().json("put last write")?;
        runner.terminate()?;
        runner.finish()?.expect_code(0)?;
        let listed = cluster.cli().json("backup list store")?;
        ensure!(listed["backups"][1]["versions"] == 1, "{listed}");
        Ok(())
    });
}

#[test]
fn restored_cluster_expects_the_backups_of_the_previous_one() {
    scenario(Options::single(), async |cluster| {
        create(cluster, "store --expect-every 1h", "full")?;
        let mut other = cluster.neighbor().await?;
        other.bootstrap().await?;
        ensure!(schedules(&other)?.is_empty());
        fs::rename(cluster.folder().join("store"), other.folder().join("moved"))?;
        other.cli().ok("-o json restore moved --yes")?;
        shows(&other, |one| one["interval_ms"] == 3_600_000 && one["last"].is_null()).await?;
        create(&other, "moved", "full")?;
        shows(&other, |schedule| schedule["last"].is_object()).await
    });
}
