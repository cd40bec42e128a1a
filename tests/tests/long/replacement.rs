//! A disk is replaced as `docs/how-to/replace-a-node.md` says, and no advice on the way loses data.

use std::fs;

use anyhow::ensure;
use holdfast_tests::{Cli, Options, scenario};

#[test]
fn a_disk_is_replaced_without_a_pause_and_without_destructive_advice() {
    scenario(Options::nodes(3), async |cluster| {
        let old = cluster.status(3).await?.node_id;
        let cli = Cli::new(&cluster.endpoints()[..2]);
        cli.run("put kept value")?.expect_code(0)?;
        cluster.node_mut(3).stop().await?;
        let data = cluster.node(3).data();
        fs::remove_dir_all(&data)?;
        fs::create_dir_all(data.join("lost+found"))?;
        cluster.node_mut(3).start()?;
        // The node responds seconds before it asks to join.
        cluster.answers(3).await?;
        let drained = cli.run(&format!("cluster drain {old} --wait"))?.expect_code(0)?;
        let new = cluster.status(3).await?.node_id;
        ensure!(new > old && drained.text().contains("is drained"), "{drained:?}");

        let said = cli.run(&format!("cluster remove {old}"))?.expect_code(0)?.text();
        ensure!(said.contains(&format!("Node {new} now uses its address")), "{said}");
        ensure!(!said.contains("delete") && !said.contains("disable"), "{said}");
        let healthy = cli.run("cluster wait")?.expect_code(0)?.text();
        ensure!(healthy.contains("3 nodes"), "{healthy}");
        ensure!(cli.run("get kept")?.expect_code(0)?.text().trim() == "value");
        Ok(())
    });
}
