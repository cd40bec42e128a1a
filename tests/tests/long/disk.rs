//! The disk fills up, and space is freed again.

use std::fs::File;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, Error};
use holdfast_tests::{Options, eventually, exclusive_scenario, http_get, scenario};
use rustix::fs::{FallocateFlags, fallocate, statvfs};

/// Longest time until nodes notice the change.
const LIMIT: Duration = Duration::from_secs(20);
/// With less free space than this, the test is skipped.
const FREE_MIN: u64 = 4 << 30;

/// Returns the free space in bytes on the file system that the tests write to.
fn free() -> Result<u64> {
    let tests = std::env::current_exe()?;
    let stat = statvfs(&tests)?;
    Ok(stat.f_bavail * stat.f_frsize)
}

async fn put(client: &Client) -> Result<(), Error> {
    client.put("disk/growing", "x".repeat(100)).await.map(|_| ())
}

#[test]
fn a_full_disk_refuses_growth_allows_deletes_and_recovers_by_itself() -> Result<()> {
    let free = free()?;
    if free < FREE_MIN {
        println!("skipped: only {free} bytes are free here, this test needs {FREE_MIN}");
        return Ok(());
    }
    // The nodes consider the disk full below half of the current free space, and usable again above
    // six tenths. Both are far from what other programs write during the test.
    let options = Options::nodes(3)
        .set(format!("disk.read_only_below_bytes={}", free / 2))
        .set(format!("disk.recover_above_bytes={}", free / 10 * 6))
        .set("disk.check_interval_ms=50");
    exclusive_scenario(options, async |cluster| {
        let begun = Instant::now();
        let client = cluster.client().await?;
        client.put("disk/kept", "x").await?;
        put(&client).await?;
        let ballast = cluster.node(1).folder().join("ballast");
        let file = File::create(&ballast)?;
        fallocate(&file, FallocateFlags::empty(), 0, free / 10 * 7).context("filling the disk")?;
        let error = eventually(LIMIT, async || {
            put(&client).await.err().context("a full disk is written to")
        });
        let error = error.await?;
        ensure!(matches!(error, Error::DiskFull(_)), "{error:?}");
        for i in 1..=3 {
            let status = eventually(LIMIT, async || {
                let status = cluster.status(i).await?;
                ensure!(status.disk_full, "node {i} does not say that its disk is full");
                Ok(status)
            });
            status.await?;
        }
        let refused = cluster.cli().run("put disk/growing y")?.expect_code(3)?;
        ensure!(refused.stderr.contains("disk"), "{refused:?}");
        let kept = client.get("disk/kept").await?;
        ensure!(kept.is_some_and(|e| e.value == "x"), "reads end with the space");
        ensure!(client.delete("disk/kept").await?.deleted == 1, "deletes end with the space");
        drop(file);
        std::fs::remove_file(&ballast)?;
        eventually(LIMIT, async || Ok(put(&client).await?)).await?;
        for i in 1..=3 {
            let recovered = eventually(LIMIT, async || {
                let status = cluster.status(i).await?;
                ensure!(!status.disk_full, "node {i} still says that its disk is full");
                Ok(status.uptime_ms)
            });
            let uptime = Duration::from_millis(recovered.await?);
            ensure!(uptime >= begun.elapsed(), "node {i} was started anew");
        }
        Ok(())
    });
    Ok(())
}

/// Arguments with which a node considers its disk full, regardless of the free space.
const FULL: [&str; 6] = [
    "--set",
    "disk.read_only_below_bytes=1000000000000000",
    "--set",
    "disk.recover_above_bytes=2000000000000000",
    "--set",
    "disk.check_interval_ms=50",
];
/// Longer than the minimum time between two redistributions of leaderships.
const SPREAD_AGAIN: Duration = Duration::from_secs(9);

#[test]
fn a_disk_that_fills_up_loses_its_leaderships_and_gets_them_back() {
    let options = Options::nodes(3)
        .small_disk(3, 768 << 20)
        .set("disk.read_only_below_bytes=33554432")
        .set("disk.recover_above_bytes=67108864")
        .set("disk.check_interval_ms=50");
    exclusive_scenario(options, async |cluster| {
        let Some(disk) = cluster.node(3).small_disk() else {
            println!("skipped: no disk can be mounted here");
            return Ok(());
        };
        let client = cluster.client().await?;
        let led = async |wanted: bool| {
            eventually(3 * LIMIT, async || {
                let led = cluster.led_by(3).await?;
                ensure!(led.is_empty() != wanted, "node 3 leads {led:?}");
                Ok(())
            })
            .await
        };
        led(true).await?;
        // While space is only scarce, no write may be refused.
        disk.fill(45 << 20)?;
        for key in 0..200 {
            client.put(format!("disk/scarce/{key}"), "x").await?;
        }
        led(false).await?;
        disk.fill(0)?;
        eventually(LIMIT, async || {
            let status = cluster.cli().run("cluster status")?.expect_code(3)?;
            ensure!(status.stderr.contains("node 3: disk full (0 MB free)"), "{status:?}");
            Ok(())
        })
        .await?;
        for key in 0..200 {
            client.put(format!("disk/full/{key}"), "x").await?;
        }
        disk.empty()?;
        led(true).await?;
        cluster.cli().run("--timeout 60s cluster wait --healthy")?.expect_code(0)?;
        Ok(())
    });
}

#[test]
fn with_one_full_disk_of_three_everything_is_served_and_said() {
    scenario(Options::nodes(3), async |cluster| {
        cluster.node_mut(3).stop().await?;
        cluster.node_mut(3).set_arguments(FULL.map(str::to_owned).into());
        cluster.node_mut(3).start()?;
        cluster.answers(3).await?;
        let client = cluster.client().await?;
        let begun = Instant::now();
        let mut key = 0;
        while begun.elapsed() < SPREAD_AGAIN {
            client.put(format!("disk/one/{key}"), "x").await.with_context(|| format!("{key}"))?;
            key += 1;
        }
        ensure!(cluster.led_by(3).await?.is_empty(), "a node without room leads");
        cluster.cli().run("keyspace create roomy --ranges 4")?.expect_code(0)?;
        ensure!(cluster.led_by(3).await?.is_empty(), "a node without room leads a new range");
        let moved = cluster.cli().run("cluster transfer 1 --to 3")?.expect_code(2)?;
        ensure!(moved.stderr.contains("is low on disk space"), "{moved:?}");

        let status = cluster.cli().run("cluster status")?.expect_code(3)?;
        ensure!(status.stderr.contains("node 3: disk full ("), "{status:?}");
        let wait = cluster.cli().run("--timeout 1s cluster wait --healthy")?.expect_code(3)?;
        ensure!(wait.stderr.contains("node 3: disk full ("), "{wait:?}");
        let ready = http_get(&cluster.node(3).http, "/readyz")?;
        ensure!(ready.status == 200 && ready.body.contains("disk full ("), "{ready:?}");
        let health = http_get(&cluster.node(3).http, "/health")?;
        ensure!(health.status == 503 && health.body.contains("ALARM NOSPACE"), "{health:?}");
        Ok(())
    });
}
