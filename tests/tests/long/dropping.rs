//! Keyspaces are dropped while clients write to them, and leave no files behind.

use std::fs;

use anyhow::ensure;
use holdfast_tests::trials::drops;
use holdfast_tests::{Options, scenario, until};

/// Number of rounds; `make trials ONLY=drops` runs two hundred.
const ROUNDS: u64 = 6;

#[test]
fn keyspaces_dropped_under_load_end_no_node_and_leave_no_directory() {
    let options = Options::nodes(3).set("engine.memtable_bytes=1048576");
    scenario(options, async |cluster| drops(cluster, ROUNDS).await.map(drop));
}

#[test]
fn what_a_power_cut_has_left_of_removals_and_snapshots_is_removed_at_the_next_start() {
    scenario(Options::single(), async |cluster| {
        cluster.node_mut(1).stop().await?;
        let ranges = cluster.node(1).data().join("ranges");
        let (remains, stray) = (ranges.join("99-1099.gone"), ranges.join("98-1098"));
        // A snapshot was arriving for a replica that the journal has forgotten since.
        let staged = ranges.join("97-1097.staging-0000000000000007");
        for dir in [&remains, &stray, &staged] {
            fs::create_dir(dir)?;
            fs::write(dir.join("0000000001.tbl"), "a table")?;
        }
        cluster.start_node(1).await?;
        until(async || {
            ensure!(!remains.exists(), "nobody needs what was being destroyed");
            let is_staged =
                |entry: fs::DirEntry| entry.file_name().to_string_lossy().starts_with("97-1097");
            let is_left = fs::read_dir(&ranges)?.flatten().any(is_staged);
            ensure!(!is_left, "no replica needs a part of a snapshot that arrived before");
            Ok(())
        })
        .await?;
        ensure!(stray.exists(), "what is merely unknown may be all that is left of a range");
        Ok(())
    });
}
