//! A node whose wall clock is wrong.

use std::time::Duration;

use anyhow::{Context, ensure};
use holdfast_tests::{Options, WrongClock, eventually, http_get_as, scenario};

const PATIENCE: Duration = Duration::from_secs(30);

#[test]
fn status_and_metrics_report_the_node_whose_clock_is_off() {
    scenario(Options::nodes(3), async |cluster| {
        cluster.node_mut(2).kill()?;
        let clock = WrongClock { rate_permille: 1_000, wall_ahead_ms: -3_600_000 };
        cluster.node_mut(2).set_wrong_clock(Some(clock));
        cluster.node_mut(2).start()?;
        cluster.healthy().await?;
        let id = cluster.status(2).await?.node_id;
        let line = format!("node {id}: clock skew: the wall clock is 60.0 min behind the other");
        let reported = async || {
            let said = cluster.cli().run("cluster status")?.expect_code(3)?.stderr;
            ensure!(said.contains(&line) && said.matches("clock skew").count() == 1, "{said}");
            Ok(())
        };
        eventually(PATIENCE, reported).await?;
        let page = http_get_as(&cluster.node(2).http, "/metrics", "text/plain")?.body;
        let sample = page.lines().find_map(|l| l.strip_prefix("holdfast_clock_offset_seconds "));
        let offset_s: f64 = sample.context("the metric is missing")?.parse()?;
        ensure!((-3_601.0..-3_599.0).contains(&offset_s), "{offset_s}");
        Ok(())
    });
}
