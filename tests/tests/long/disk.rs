//! The disk fills up, and space is freed again.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, Error};
use holdfast_tests::{Options, SmallDisk, ensure_eventually, http_get, scenario, until};

use crate::fixtures::FULL_DISK;

async fn put(client: &Client) -> Result<(), Error> {
    client.put("disk/growing", "x".repeat(100)).await.map(|_| ())
}

#[test]
fn a_full_disk_refuses_growth_allows_deletes_and_recovers_by_itself() {
    scenario(Options::nodes(3).left_empty(), async |cluster| {
        let Some(disk) = SmallDisk::mount(&cluster.folder(), 2 << 30) else {
            println!("SKIPPED: no disk can be mounted here");
            return Ok(());
        };
        for i in 1..=3 {
            let data = format!("node.data_dir={}/n{i}", cluster.folder().display());
            cluster.node_mut(i).configure(&[&data, "disk.check_interval_ms=50"]);
        }
        cluster.bootstrap().await?;
        let begun = Instant::now();
        let client = cluster.client().await?;
        client.put("disk/kept", "x").await?;
        put(&client).await?;
        until(async || disk.fill(256 << 20)).await?;
        let error = until(async || put(&client).await.err().context("a full disk is written to"));
        let error = error.await?;
        ensure!(matches!(error, Error::DiskFull(_)), "{error:?}");
        for i in 1..=3 {
            ensure_eventually!(cluster.status(i).await?.disk_full, "node {i}");
        }
        cluster.cli().reports("put disk/growing y", 3, "disk")?;
        let kept = client.get("disk/kept").await?;
        ensure!(kept.is_some_and(|e| e.value == "x"), "reads end with the space");
        ensure!(client.delete("disk/kept").await?.deleted == 1, "deletes end with the space");
        disk.empty()?;
        until(async || Ok(put(&client).await?)).await?;
        for i in 1..=3 {
            ensure_eventually!(!cluster.status(i).await?.disk_full, "node {i}");
            let elapsed = begun.elapsed();
            let uptime = Duration::from_millis(cluster.status(i).await?.uptime_ms);
            ensure!(uptime >= elapsed, "node {i} was restarted");
        }
        Ok(())
    });
}

#[test]
fn restore_leaves_the_last_disk_space_to_the_keyspaces_in_service() {
    let options = Options::nodes(1).small_disk(1, 2 << 30).set("disk.check_interval_ms=50");
    scenario(options, async |cluster| {
        let Some(disk) = cluster.node(1).small_disk() else {
            println!("SKIPPED: no disk can be mounted here");
            return Ok(());
        };
        let (cli, client) = (cluster.cli(), cluster.client().await?);
        put(&client).await?;
        cli.ok("backup create store")?;
        let restore = "restore store --keyspace default --as copy --yes";
        let mut free_bytes = 1_u64 << 30;
        while cli.run(restore)?.code == 0 {
            cli.ok("keyspace drop copy --yes")?;
            free_bytes -= free_bytes / 10;
            until(async || disk.fill(free_bytes)).await?;
        }
        cli.reports(restore, 3, "disk")?;
        put(&client).await?;
        disk.empty()?;
        until(async || cli.ok(restore)).await?;
        ensure!(client.keyspace("copy").get("disk/growing").await?.is_some());
        Ok(())
    });
}

#[test]
fn disk_without_inodes_rejects_writes_names_the_cause_and_recovers() {
    let options = Options::single().small_disk(1, 2 << 30).set("disk.check_interval_ms=50");
    scenario(options, async |cluster| {
        let Some(disk) = cluster.node(1).small_disk() else {
            println!("SKIPPED: no disk can be mounted here");
            return Ok(());
        };
        let (client, node) = (cluster.client().await?, cluster.node(1));
        client.put("disk/kept", "x").await?;
        disk.leave_inodes(1_400)?;
        node.logs("the disk is low on inodes").await?;
        put(&client).await?;
        until(async || disk.leave_inodes(0)).await?;
        node.logs("the disk is almost out of inodes").await?;
        let error = until(async || put(&client).await.err().context("a write is accepted")).await?;
        ensure!(matches!(&error, Error::DiskFull(_)), "{error:?}");
        ensure!(error.to_string().contains("node 1 is almost out of inodes"), "{error}");
        cluster.cli().reports("cluster status", 3, "inodes free) until 2048 inodes are free")?;
        ensure!(node.metric("holdfast_disk_full")? > 0.0);
        ensure!(node.metric("holdfast_disk_available_inodes")? < 1_024.0);
        ensure!(client.delete("disk/kept").await?.deleted == 1, "deletes end with the inodes");
        disk.leave_inodes(10_000)?;
        until(async || Ok(put(&client).await?)).await
    });
}

/// Longer than the minimum time between two redistributions of leaderships.
const SPREAD_AGAIN: Duration = Duration::from_secs(9);

#[test]
fn a_disk_that_fills_up_loses_its_leaderships_and_gets_them_back() {
    let options = Options::nodes(3)
        .small_disk(3, 768 << 20)
        .set("disk.read_only_below_bytes=33554432")
        .set("disk.recover_above_bytes=67108864")
        .set("disk.check_interval_ms=50");
    scenario(options, async |cluster| {
        let Some(disk) = cluster.node(3).small_disk() else {
            println!("SKIPPED: no disk can be mounted here");
            return Ok(());
        };
        let client = cluster.client().await?;
        let led = async |wanted: bool| {
            until(async || {
                let led = cluster.led_by(3).await?;
                ensure!(led.is_empty() != wanted, "node 3 leads {led:?}");
                Ok(())
            })
            .await
        };
        led(true).await?;
        // While space is only scarce, no write may be refused.
        until(async || disk.fill(45 << 20)).await?;
        for key in 0..200 {
            client.put(format!("disk/scarce/{key}"), "x").await?;
        }
        led(false).await?;
        until(async || disk.fill(0)).await?;
        until(async || {
            cluster.cli().reports("cluster status", 3, "node 3: disk full (0 MB free)")?;
            Ok(())
        })
        .await?;
        for key in 0..200 {
            client.put(format!("disk/full/{key}"), "x").await?;
        }
        disk.empty()?;
        led(true).await?;
        cluster.cli().ok("--timeout 60s cluster wait --healthy")?;
        Ok(())
    });
}

#[test]
fn with_one_full_disk_of_three_everything_is_served_and_said() {
    scenario(Options::nodes(3), async |cluster| {
        cluster.node_mut(3).stop().await?;
        cluster.node_mut(3).configure(&FULL_DISK);
        cluster.start_node(3).await?;
        let client = cluster.client().await?;
        let begun = Instant::now();
        let mut key = 0;
        while begun.elapsed() < SPREAD_AGAIN {
            client.put(format!("disk/one/{key}"), "x").await.with_context(|| format!("{key}"))?;
            key += 1;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        ensure!(cluster.led_by(3).await?.is_empty(), "a node without room leads");
        cluster.cli().ok("keyspace create roomy --ranges 4")?;
        ensure!(cluster.led_by(3).await?.is_empty(), "a node without room leads a new range");
        until(async || {
            cluster.cli().reports("cluster transfer 1 --to 3", 2, "is low on disk space")?;

            let status = cluster.cli().exits("cluster status", 3)?;
            ensure!(status.stderr.contains("node 3: disk full ("), "{status:?}");
            cluster.cli().reports(
                "--timeout 1s cluster wait --healthy",
                3,
                "node 3: disk full (",
            )?;
            let ready = http_get(&cluster.node(3).http, "/readyz")?;
            ensure!(ready.status == 200 && ready.body.contains("disk full ("), "{ready:?}");
            let health = http_get(&cluster.node(3).http, "/health")?;
            ensure!(health.status == 503 && health.body.contains("ALARM NOSPACE"), "{health:?}");
            Ok(())
        })
        .await
    });
}
