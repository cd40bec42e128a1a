//! Leaders follow the operator's commands, and leave a slow node.
#![allow(clippy::print_stdout)] // Measurements.

use anyhow::{Result, ensure};
use holdfast_tests::{Cluster, Options, ensure_eventually, scenario, until};
use serde_json::json;

/// Returns how many ranges each of three nodes leads.
async fn leads(cluster: &Cluster) -> Result<[usize; 3]> {
    let (one, two, three) =
        tokio::try_join!(cluster.led_by(1), cluster.led_by(2), cluster.led_by(3))?;
    Ok([one.len(), two.len(), three.len()])
}

#[test]
fn leaders_follow_the_preferences_and_wrong_ones_change_nothing() {
    scenario(Options::nodes(3).left_empty(), async |cluster| {
        for (i, zone) in [(1, "east"), (2, "east"), (3, "west")] {
            cluster.node_mut(i).configure(&[&format!("node.zone={zone}")]);
        }
        cluster.bootstrap().await?;
        let cli = cluster.cli();
        let (first, last) = (cluster.status(1).await?.node_id, cluster.status(3).await?.node_id);
        let expected = json!({"preferred_zone": "east", "avoided": [first]});
        let set = cli.json(&format!("cluster leaders --prefer-zone east --avoid {first}"))?;
        ensure!(set == expected, "{set}");
        for (options, text) in [
            ("--clear --prefer-zone north", "no node is in zone \"north\""),
            ("--clear --avoid 9", "the cluster has no node 9"),
            ("--allow 9", "the cluster has no node 9"),
            ("--avoid 2 --allow 2", "node 2 cannot be both avoided and allowed"),
        ] {
            cli.reports(&format!("cluster leaders {options}"), 2, text)?;
        }
        ensure_eventually!(matches!(leads(cluster).await?, [0, led, 0] if led > 0));
        let shown = cli.ok("cluster leaders")?.text();
        let summary = format!("preferred zone: \"east\"; avoided nodes: {first}");
        for text in ["is avoided by", "is outside the preferred zone", &summary] {
            ensure!(shown.contains(text), "{shown}");
        }

        let moved = until(async || cli.json(&format!("cluster transfer 1 --to {last}"))).await?;
        ensure!(moved["pinned"] == true, "{moved}");
        let pinned = cluster.status(3).await?.leadership.unwrap_or_default().pinned_range_ids;
        ensure!(pinned == [1], "{pinned:?}");
        let moved = until(async || cli.ok("cluster transfer 1")).await?;
        ensure!(moved.stderr.contains("may be moved again"), "{}", moved.stderr);

        // With the preferred node down, the next best one leads.
        cluster.kill([2])?;
        ensure_eventually!(cluster.led_by(1).await?.is_empty());
        ensure_eventually!(
            cluster.led_by(3).await?.len() == cluster.status(3).await?.replicas.len()
        );
        cluster.start_node(2).await?;
        let cleared = cli.json("cluster leaders --clear")?;
        ensure!(cleared == json!({"preferred_zone": null, "avoided": []}), "{cleared}");
        ensure_eventually!(!leads(cluster).await?.contains(&0));
        Ok(())
    });
}

/// The simulation checks the time limits; these tests print the times (`--nocapture`).
mod extended {
    use std::process::Command;
    use std::time::{Duration, Instant};

    use anyhow::Context;
    use holdfast_tests::{Rule, Running};
    use holdfast_wire::v1::PutRequest;

    use super::*;

    /// Time for which writes are observed once the slow node leads nothing.
    const OBSERVED: Duration = Duration::from_secs(30);

    #[test]
    fn a_lossy_node_gives_up_its_leaders() {
        with_links(Rule { lost_permille: 200, ..Rule::default() }, "suggests packet loss");
    }

    #[test]
    fn a_distant_node_gives_up_its_leaders() {
        with_links(
            Rule { delay: Duration::from_millis(80), ..Rule::default() },
            "suggests distance",
        );
    }

    #[test]
    fn a_node_with_a_slow_disk_gives_up_its_leaders() {
        if !Command::new("strace").arg("true").output().is_ok_and(|done| done.status.success()) {
            eprintln!("SKIPPED: this test needs strace, and permission to trace");
            return;
        }
        scenario(Options::nodes(3), async |cluster| {
            ensure_eventually!(!leads(cluster).await?.contains(&0));
            let pid = cluster.node(3).pid().context("node 3 does not run")?.to_string();
            let mut strace = Command::new("strace");
            strace.args(["-f", "-o", "/dev/null", "-p", &pid, "--trace=fsync,fdatasync"]);
            strace.arg("--inject=fsync,fdatasync:delay_exit=1000000");
            let strace = Running::start(strace, b"")?;
            observe(cluster, "slow disk: syncs take 1.0 s", || drop(strace)).await
        });
    }

    fn with_links(rule: Rule, cause: &'static str) {
        scenario(Options::nodes(3).linked(), async |cluster| {
            ensure_eventually!(!leads(cluster).await?.contains(&0));
            let set = |rule| {
                for (from, to) in [(1, 3), (2, 3), (3, 1), (3, 2)] {
                    cluster.links().set(from, to, rule);
                }
            };
            set(rule);
            observe(cluster, cause, || set(Rule::default())).await
        });
    }

    /// Requires that node 3 gives up its leaders for `cause`, and gets some after the `repair`.
    async fn observe(cluster: &Cluster, cause: &str, repair: impl FnOnce()) -> Result<()> {
        let began = Instant::now();
        until(async || {
            let status = cluster.status(3).await?;
            ensure!(status.leadership.is_some_and(|of| of.obstacle.contains("more slowly")));
            ensure!(matches!(leads(cluster).await?, [_, _, 0]));
            Ok(())
        })
        .await?;
        let left = began.elapsed();
        let rpcs = [cluster.rpc(1).await?, cluster.rpc(2).await?];
        let (mut writes, mut slowest) = (0, Duration::ZERO);
        while began.elapsed() < left + OBSERVED {
            let sent = Instant::now();
            let put = PutRequest { key: format!("k{writes}").into(), ..PutRequest::default() };
            rpcs[writes % 2].kv().put(put).await?;
            (writes, slowest) = (writes + 1, slowest.max(sent.elapsed()));
            ensure!(cluster.led_by(3).await?.is_empty(), "it leads again after {writes} writes");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let status = until(async || {
            let status = cluster.cli().run("cluster status")?;
            ensure!(status.stderr.contains(cause), "{}", status.stderr);
            Ok(status)
        })
        .await?;

        repair();
        let repaired = Instant::now();
        ensure_eventually!(!leads(cluster).await?.contains(&0));
        println!(
            "{}{}leads nothing after {left:.1?}; {writes} writes, the slowest in {slowest:.1?}; \
             leads again after {:.1?}",
            status.text(),
            status.stderr,
            repaired.elapsed()
        );
        Ok(())
    }
}
