//! Ranges that split under every workload: the short version of `make trials ONLY=splits`.

use std::time::Duration;

use anyhow::ensure;
use holdfast_tests::torture::Growth;
use holdfast_tests::{Options, exclusive_scenario};

#[test]
fn one_range_becomes_sixteen_without_a_failed_request_although_a_node_is_killed() {
    exclusive_scenario(Options::nodes(3), async |cluster| {
        let deadline = Duration::from_secs(30);
        let grown = Growth { seed: 1, ranges: 16, deadline, has_kill: true }.run(cluster).await?;
        ensure!(grown.failed.is_empty(), "requests failed: {:#?}", grown.failed);
        Ok(())
    });
}
