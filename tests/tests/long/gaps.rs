//! Commands that would lose data or access rights refuse, until the operator accepts that.

use std::time::{Duration, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Cli, Cluster, Options, copy_directory, ensure_eventually, scenario, until};
use serde_json::json;

const QUICK: &str = "cluster.dead_after_ms=10000";

fn has_value(cli: &Cli, keyspace: &str, value: &str) -> Result<()> {
    let found = cli.ok(&format!("--keyspace {keyspace} get k"))?.text();
    ensure!(found.trim() == value, "{keyspace} has {found:?}, not {value:?}");
    Ok(())
}

/// Waits until the gauge behind the alert for failing backups has `value`.
async fn alerts(cluster: &Cluster, value: f64) -> Result<()> {
    until(async || {
        let found = cluster.node(1).metric("holdfast_backup_failing{schedule=\"main\"}")?;
        ensure!(found == value, "the gauge is {found}");
        Ok(())
    })
    .await
}

/// Stops the only node, and copies its data directory to `copy` or back.
async fn copy_disk(cluster: &mut Cluster, is_back: bool) -> Result<()> {
    cluster.node_mut(1).stop().await?;
    let (data, copy) = (cluster.node(1).data(), cluster.folder().join("copy"));
    if is_back {
        copy_directory(&copy, &data)?
    } else {
        copy_directory(&data, &copy)?
    }
    cluster.start_node(1).await?;
    cluster.healthy().await
}

/// Corrupts a replica of a stopped node, and runs the node until it has noticed that.
async fn corrupt(cluster: &mut Cluster, node: usize, range: u64) -> Result<()> {
    ensure!(cluster.node(node).damage_tables(range)? > 0, "there are tables");
    cluster.start_node(node).await?;
    ensure_eventually!(cluster.replica(node, range).await?.failure.contains("corrupt"));
    cluster.node_mut(node).stop().await.map(drop)
}

#[test]
fn cluster_that_was_set_back_supersedes_no_backup_even_after_it_has_caught_up() {
    for knows_schedule in [true, false] {
        scenario(Options::single(), async |cluster| {
            let (cli, create) = (cluster.cli(), "backup create store --name main");
            if knows_schedule {
                cli.ok(create)?;
            }
            copy_disk(cluster, false).await?;
            cli.ok("put k saved")?;
            cli.ok(create)?;
            copy_disk(cluster, true).await?;
            for round in 0..20 {
                cli.ok("put k other")?;
                cli.ok(&format!("auth user add user-{round}"))?;
            }
            for line in [create, "backup run store --name main --every 1s", create] {
                cli.reports(line, 2, "the cluster has lost changes that backup")?;
            }
            alerts(cluster, 1.0).await?;
            cli.ok("backup prune store --keep 1ms --yes")?;
            cli.ok("restore store --keyspace default --as copy --yes")?;
            has_value(&cli, "copy", "saved")?;

            cli.ok(&format!("{create} --allow-partial"))?;
            alerts(cluster, 0.0).await?;
            cli.ok("backup forget main --yes")?;
            cli.ok(create)?;
            cli.ok("restore store --keyspace default --as copy --replace --yes")?;
            has_value(&cli, "copy", "other")
        });
    }
}

#[test]
fn other_schedules_neither_hide_a_setback_nor_accept_it() {
    scenario(Options::single(), async |cluster| {
        let (cli, create) = (cluster.cli(), "backup create store --name main");
        copy_disk(cluster, false).await?;
        cli.ok(create)?;
        copy_disk(cluster, true).await?;
        for _ in 0..5 {
            cli.ok("backup create elsewhere --name other")?;
        }
        cli.reports(create, 2, "the cluster has lost changes that backup")?;
        let partial = "--keyspace default backup create store --name part --allow-partial";
        cli.reports(partial, 2, "once for the whole cluster")?;
        cli.reports(&format!("{create} --allow-partial"), 0, "accepted that the cluster has lost")
    });
}

#[test]
fn schedule_that_a_newer_one_has_displaced_is_no_setback() {
    scenario(Options::single(), async |cluster| {
        let cli = cluster.cli();
        for store in (0..33).chain([0]) {
            cli.ok(&format!("--keyspace etcd backup create store-{store}"))?;
        }
        Ok(())
    });
}

#[test]
fn cluster_that_was_set_back_takes_only_newer_users_and_asks_before_it_deletes_one() {
    scenario(Options::single(), async |cluster| {
        let cli = cluster.cli();
        cli.ok("auth user add dismissed")?;
        let old = cli.json("backup create store")?["id"].as_str().context("no ID")?.to_owned();
        cli.ok("auth user delete dismissed")?;
        copy_disk(cluster, false).await?;
        cli.ok("auth user add saved")?;
        cli.ok("backup create store")?;
        copy_disk(cluster, true).await?;
        cli.ok("auth user add recent")?;
        ensure!(cli.json(&format!("restore store --at {old} --replace --yes"))?["users"] == "kept");
        cli.reports("restore store --replace --yes", 2, "user \"recent\"")?;
        cli.ok("restore store --replace --yes --allow-partial")?;
        let users = cli.json("auth list")?["users"].to_string();
        ensure!(users.contains("saved") && !users.contains("dismissed"), "{users}");
        Ok(())
    });
}

#[test]
fn schedule_of_another_keyspace_does_not_delay_a_restore() {
    scenario(Options::single(), async |cluster| {
        let cli = cluster.cli();
        cli.ok("keyspace create other --ranges 1")?;
        let schedule = cli.start("--keyspace other backup run store --every 1h".split(' '))?;
        until(async || cli.ok("backup verify store")).await?;
        cli.ok("put k saved")?;
        cli.ok("--keyspace default backup create store")?;
        cli.ok("restore store --keyspace default --as copy --at 1ms --yes")?;
        let time = UNIX_EPOCH.elapsed()?.as_secs() + 1;
        tokio::time::sleep(Duration::from_secs(1)).await;
        cli.ok("backup create store")?;
        let restore = format!("restore store --keyspace other --as late --at @{time} --yes");
        cli.reports(&restore, 2, "has not stored the times after")?;
        schedule.terminate()?;
        schedule.finish()?;
        has_value(&cli, "copy", "saved")
    });
}

#[test]
fn damaged_backup_cannot_have_a_keyspace_that_is_younger_than_the_next_one() {
    scenario(Options::nodes(3).set(QUICK), async |cluster| {
        let cli = cluster.cli();
        let old = cli.json("backup create store")?;
        cli.ok("backup create store --full")?;
        let directory = ["cluster_id", "id"].map(|field| old[field].as_str().unwrap_or_default());
        let manifest = cluster.folder().join(format!("store/{}/MANIFEST", directory.join("/")));
        std::fs::write(manifest, "damaged")?;
        cli.ok("keyspace create young --ranges 1")?;
        until(async || cli.ok("check")).await?;
        cluster.kill([2, 3])?;
        until(async || cli.ok("cluster recover --lost 2,3 --dry-run")).await?;
        cli.ok("cluster recover --lost 2,3 --from store --yes").map(drop)
    });
}

#[test]
fn recovery_gives_up_no_node_that_still_responds() {
    scenario(Options::nodes(3).linked().set(QUICK), async |cluster| {
        let cli = cluster.cli_at(1);
        cluster.cut_off(1, true);
        until(async || cli.ok("--direct cluster recover --lost 2,3 --dry-run")).await?;
        cli.reports("--direct cluster recover --allow-partial --yes", 2, "is running")?;
        cluster.cut_off(1, false);
        cluster.healthy().await
    });
}

#[test]
fn recovery_heeds_the_backups_in_other_stores_and_writes_no_plain_text_into_an_encrypted_one() {
    scenario(Options::nodes(3).set(QUICK), async |cluster| {
        let cli = cluster.cli();
        std::fs::write(cluster.folder().join("key"), "0".repeat(64))?;
        cli.ok("keyspace create cache --ranges 8 --replication-factor 1")?;
        cli.ok("backup create old --name old")?;
        cli.ok("backup create new --name new --backup-key key")?;
        cluster.kill([3])?;
        until(async || cli.ok("cluster recover --lost 3 --dry-run")).await?;
        cli.reports("cluster recover --lost 3 --empty --yes", 2, "a backup may be newer")?;
        cli.exits("backup create old --name some", 1)?;
        cli.reports("cluster recover --from old --yes", 2, "which schedule new has recorded")?;
        cluster.kill([2])?;
        until(async || cli.ok("cluster recover --lost 2,3 --dry-run")).await?;
        let recover = "cluster recover --from new --allow-partial --yes";
        cli.reports(recover, 0, "there is no --backup-key")
    });
}

#[test]
fn new_keyspace_costs_the_others_no_recorded_point() {
    scenario(Options::single(), async |cluster| {
        let cli = cluster.cli();
        cli.ok("put k old")?;
        let schedule = cli.start("backup run store --every 1h --points 1s".split(' '))?;
        until(async || cli.ok("backup verify store")).await?;
        cli.ok("keyspace create young --ranges 1")?;
        cli.ok("put k new")?;
        let time = until(async || {
            tokio::time::sleep(Duration::from_secs(3)).await;
            cli.ok("keyspace drop young --yes")?;
            cli.ok("keyspace create young --ranges 1")?;
            cli.ok("backup create store")?;
            let listed = cli.json("backup list store")?;
            let backups = listed["backups"].as_array().context("no backups")?;
            let mut times = backups.iter().flat_map(|one| one["times"].as_array()).flatten();
            let last = times.rfind(|time| time["lacking"] == json!(["young"]));
            Ok(last.and_then(|it| it["time"].as_str()).context("no point")?.to_owned())
        })
        .await?;
        schedule.terminate()?;
        schedule.finish()?;
        cli.ok("put k bad")?;
        let restore = format!("restore store --at {time} --replace --yes");
        cli.reports(&restore, 2, "keyspace \"young\"")?;
        cli.ok(&format!("{restore} --allow-partial"))?;
        has_value(&cli, "default", "new")
    });
}

#[test]
fn unavailable_keyspace_raises_an_alert_and_is_restored_from_the_backup_before() {
    scenario(Options::nodes(3), async |cluster| {
        let (cli, create) = (cluster.cli(), "backup create store --name main");
        cli.ok("keyspace create cache --ranges 8 --replication-factor 1")?;
        cli.ok("--keyspace cache put k cached")?;
        cli.ok(create)?;
        cli.ok("put k new")?;
        cluster.kill([3])?;
        let printed = cli.exits(&format!("{create} --full"), 1)?.text();
        ensure!(printed.contains("keyspace \"cache\" is left out"), "{printed}");
        cli.exits(&format!("{create} --allow-partial"), 1)?;
        alerts(cluster, 1.0).await?;
        cli.ok("backup prune store --keep 1ms --yes")?;
        cluster.start_node(3).await?;
        cli.ok("put k bad")?;
        cli.ok("--keyspace cache put k bad")?;
        let restore = "restore store --replace --yes";
        cli.reports(restore, 2, "keyspace \"cache\" is taken from an earlier backup")?;
        cli.ok(&format!("{restore} --allow-partial"))?;
        has_value(&cli, "default", "new")?;
        has_value(&cli, "cache", "cached")?;
        cli.ok(create)?;
        alerts(cluster, 0.0).await
    });
}

#[test]
fn recovery_takes_users_and_settings_from_a_newer_backup() {
    scenario(Options::nodes(3).set(QUICK), async |cluster| {
        let cli = cluster.cli();
        cli.ok("auth user add dismissed")?;
        until(async || cli.ok("check")).await?;
        cluster.node_mut(1).stop().await?;
        for line in ["auth user delete dismissed", "auth user add hired", "backup create store"] {
            cli.ok("keyspace alter default --history 3h")?;
            cli.ok(line)?;
        }
        cluster.kill([2, 3])?;
        cluster.start_node(1).await?;
        until(async || cli.ok("cluster recover --lost 2,3 --dry-run")).await?;
        cli.reports("cluster recover --yes", 2, "Add --from STORE")?;
        ensure!(cli.json("cluster recover --from store --yes")?["salvage"].is_string());
        let users = cli.json("auth list")?["users"].to_string();
        ensure!(users.contains("hired") && !users.contains("dismissed"), "{users}");
        ensure!(cli.json("keyspace show default")?["history"] == "3h");
        cli.ok("backup create store").map(drop)
    });
}

#[test]
fn backup_that_one_recovery_has_ignored_is_not_forgotten_by_the_next() {
    scenario(Options::nodes(3).set(QUICK), async |cluster| {
        let cli = cluster.cli();
        until(async || cli.ok("check")).await?;
        cluster.node_mut(1).stop().await?;
        cli.ok("put k saved")?;
        cli.ok("backup create store")?;
        cluster.kill([2, 3])?;
        cluster.start_node(1).await?;
        until(async || cli.ok("cluster recover --lost 2,3 --yes")).await?;
        cli.ok("put k other")?;
        cli.ok("backup create store --salvage")?;
        let (_, range) = cluster.leader_of(&cluster.client_at(1).connect().await?, "k").await?;
        cluster.node_mut(1).stop().await?;
        corrupt(cluster, 1, range).await?;
        cluster.start_node(1).await?;
        until(async || {
            cli.ok("cluster recover --from store --allow-partial --yes")?;
            has_value(&cli, "default", "other")
        })
        .await?;
        cli.reports("backup create store", 2, "the cluster has lost changes that backup")
    });
}

#[test]
fn restore_adds_users_to_those_of_the_cluster_and_reports_namesakes() {
    let store = holdfast_tests::directory();
    scenario(Options::single(), async |cluster| {
        let cli = cluster.cli().within(&store);
        for line in ["auth role add team", "auth user add ann --role team", "auth user add bob"] {
            cli.ok(line)?;
        }
        cli.ok("backup create store").map(drop)
    });
    scenario(Options::single(), async |cluster| {
        let cli = cluster.cli().within(&store);
        cli.ok("auth user add monitor")?;
        cli.ok("auth user add bob --role root")?;
        cli.reports("restore store --yes", 2, "user \"bob\"")?;
        cli.ok("auth user delete bob")?;
        ensure!(cli.json("restore store --yes")?["users"] == "imported");
        let users = cli.json("auth list")?["users"].to_string();
        ensure!(["ann", "bob", "monitor"].iter().all(|name| users.contains(name)), "{users}");
        Ok(())
    });
}

#[test]
fn recovery_repairs_a_corrupt_range_on_running_nodes() {
    for (replicas, damaged) in [(1, 1), (3, 2)] {
        scenario(Options::nodes(3), async |cluster| {
            let cli = cluster.cli();
            cli.ok(&format!("keyspace create shop --ranges 1 --replication-factor {replicas}"))?;
            cli.ok("--keyspace shop put k saved")?;
            cli.ok("backup create store")?;
            cli.ok("--keyspace shop put k latest")?;
            cli.ok("put k untouched")?;
            until(async || cli.ok("check")).await?;
            let (leader, range) =
                cluster.leader_of(&cluster.client().await?.keyspace("shop"), "k").await?;
            for node in 1..=3 {
                cluster.node_mut(node).stop().await?;
            }
            // Each node notices the damage alone, so that no repair begins.
            for node in [leader, leader % 3 + 1].into_iter().take(damaged) {
                corrupt(cluster, node, range).await?;
            }
            cluster.start_all().await?;
            until(async || {
                let plan = cli.json("cluster recover --from store --dry-run")?;
                ensure!(plan["ranges"].as_array().map(Vec::len) == Some(1), "{plan}");
                Ok(())
            })
            .await?;
            cli.ok("cluster recover --from store --yes")?;
            has_value(&cli, "shop", if replicas == 1 { "saved" } else { "latest" })?;
            has_value(&cli, "default", "untouched")?;
            until(async || cli.ok("cluster wait")).await?;
            cli.ok("backup create store").map(drop)
        });
    }
}
