//! Nodes that are started from copies of data directories, and the way back from a refusal.

use std::fs;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use holdfast_tests::{
    Cluster, Finished, Node, Options, PATIENCE, copy_directory, ensure_eventually, scenario, until,
};
use holdfast_wire::peer::v1::HandshakeRequest;
use holdfast_wire::peer::v1::peer_client::PeerClient;
use holdfast_wire::v1::MapRequest;

use crate::support::etcd::channel;
use crate::support::server;

/// Starts `node`, which must exit with code 1, and returns its reason.
async fn refusal(node: &mut Node) -> Result<String> {
    node.start()?;
    let status = node.ended(PATIENCE).await?;
    ensure!(status.code() == Some(1), "it exited with {status}");
    Ok(node.log().rsplit("holdfastd: ").next().unwrap_or_default().to_owned())
}

fn clear_refusal(node: &Node, flags: &[&str]) -> Result<Finished> {
    server(&[&["--config", &node.config().to_string_lossy(), "--clear-refusal"], flags].concat())
}

fn put(cluster: &Cluster, value: &str) -> Result<()> {
    cluster.cli().ok(&format!("put k {value}")).map(drop)
}

pub fn has(cluster: &Cluster, value: &str) -> Result<()> {
    let found = cluster.cli().ok("-o raw get k")?;
    ensure!(found.stdout == value.as_bytes(), "{found:?}");
    Ok(())
}

/// Returns the number of the latest start of node `of` that node `by` has accepted.
async fn accepted_start(cluster: &Cluster, of: u64, by: usize) -> Result<Option<u64>> {
    let mut peer = PeerClient::new(channel(&cluster.node(by).peer).await?);
    let probe = HandshakeRequest { oldest_version: 1, newest_version: u32::MAX, ..<_>::default() };
    let known = peer.handshake(probe).await?.into_inner().known;
    Ok(known.iter().find(|known| known.node_id == of).map(|known| known.boot_counter))
}

/// Waits until the cluster is healthy, and its map has the addresses of its own processes.
async fn is_by_itself(cluster: &mut Cluster) -> Result<()> {
    for i in 1..=3 {
        cluster.answers(i).await?;
    }
    until(async || {
        for i in 1..=3 {
            let map =
                cluster.rpc(i).await?.cluster().map(MapRequest::default()).await?.into_inner();
            let is_mapped = |j| map.nodes.iter().any(|n| n.peer_address == cluster.node(j).peer);
            ensure!((1..=3).all(is_mapped), "{:?}", map.nodes);
        }
        Ok(())
    })
    .await?;
    cluster.healthy().await
}

#[test]
fn copies_of_a_stopped_cluster_and_their_originals_run_side_by_side() {
    scenario(Options::nodes(3), async |cluster| {
        put(cluster, "before")?;
        let mut copies = cluster.neighbor().await?;
        cluster.kill(1..=3)?;
        (1..=3)
            .try_for_each(|i| copy_directory(&cluster.node(i).data(), &copies.node(i).data()))?;
        (1..=3).try_for_each(|i| copies.node_mut(i).start())?;
        // The copies have met each other, and their maps still have the original addresses.
        until(async || {
            for (i, j) in [(1, 2), (1, 3), (2, 1), (2, 3), (3, 1), (3, 2)] {
                let known = fs::read(copies.node(i).data().join("IDENTITY"))?;
                ensure!(String::from_utf8_lossy(&known).contains(&copies.node(j).peer));
            }
            Ok(())
        })
        .await?;
        (1..=3).try_for_each(|i| cluster.node_mut(i).start())?;
        is_by_itself(cluster).await?;
        is_by_itself(&mut copies).await?;
        has(&copies, "before")?;
        put(&copies, "staging")?;
        has(cluster, "before")?;
        put(cluster, "production")?;
        has(&copies, "staging")
    });
}

#[test]
fn a_copy_of_a_quiet_node_stops_and_its_original_continues() {
    scenario(Options::nodes(3).set("cluster.balance_leaders=false"), async |cluster| {
        let mut copies = cluster.neighbor().await?;
        let address = cluster.node(3).peer.clone();
        // The second copy advertises the address of the original, so only the peers can notice it.
        let advertised = vec!["--set".to_owned(), format!("advertise.peer={address}")];
        copies.node_mut(2).set_arguments(advertised);
        for i in [1, 2] {
            // If the node was not quiet, its copy is refused as outdated instead.
            until(async || {
                cluster.node(3).pause()?;
                copy_directory(&cluster.node(3).data(), &copies.node(i).data())?;
                cluster.node(3).resume()?;
                let reason = refusal(copies.node_mut(i)).await;
                ensure!(cluster.node_mut(3).is_running(), "the original has exited");
                let reason = reason?;
                ensure!(reason.contains("from a copy") && reason.contains(&address), "{reason}");
                Ok(())
            })
            .await?;
        }
        // A supervisor keeps restarting the copy, also while the original is down.
        cluster.node_mut(3).stop().await?;
        refusal(copies.node_mut(1)).await?;
        cluster.node_mut(3).start()?;
        is_by_itself(cluster).await
    });
}

#[test]
fn a_peer_that_is_cut_off_from_an_original_does_not_accept_its_copy() {
    // On a busy machine, short heartbeats would break the other connections too.
    let options = Options::nodes(3).linked().slow_elections();
    scenario(options.set("cluster.balance_leaders=false"), async |cluster| {
        let mut copies = cluster.neighbor().await?;
        let advertised = format!("--set=advertise.peer={}", cluster.node(3).peer);
        copies.node_mut(2).set_arguments(vec![advertised]);
        // For the links, the copies are node 0.
        let pairs = [(2, 3), (3, 2), (0, 3)];
        let cut = |is_cut| {
            for (from, to) in pairs {
                cluster.links().change(from, to, |rule| rule.cut = is_cut);
            }
        };
        cut(true);
        ensure_eventually!(
            !cluster.status(2).await?.connected_node_ids.contains(&3),
            "still connected"
        );
        for i in [1, 2] {
            cluster.node(3).pause()?;
            copy_directory(&cluster.node(3).data(), &copies.node(i).data())?;
            cluster.node(3).resume()?;
            // After a long pause, node 1 has to connect to the original again.
            ensure_eventually!(
                cluster.status(1).await?.connected_node_ids.contains(&3),
                "not connected"
            );
            refusal(copies.node_mut(i)).await?;
            ensure!(accepted_start(cluster, 3, 2).await? == Some(1), "copy {i} was accepted");
        }
        cut(false);
        is_by_itself(cluster).await
    });
}

#[test]
fn an_outdated_node_in_a_majority_at_new_addresses_stops_when_a_witness_arrives() {
    scenario(Options::nodes(3), async |cluster| {
        let mut moved = cluster.neighbor().await?;
        cluster.kill(1..=3)?;
        (1..=2).try_for_each(|i| copy_directory(&cluster.node(i).data(), &moved.node(i).data()))?;
        // Nodes 1 and 3 meet, but commit nothing: conflicting logs could stop the witness first.
        for i in [1, 3] {
            cluster.node_mut(i).set_arguments(vec!["--set=raft.election_max_ms=60000".into()]);
            cluster.node_mut(i).start()?;
        }
        ensure_eventually!(accepted_start(cluster, 1, 3).await? == Some(2), "they have not met");
        cluster.kill([1, 3])?;
        copy_directory(&cluster.node(3).data(), &moved.node(3).data())?;
        (1..=2).try_for_each(|i| moved.node_mut(i).start())?;
        until(async || put(&moved, "v")).await?;
        moved.node_mut(3).start()?;
        ensure!(moved.node_mut(1).ended(PATIENCE).await?.code() == Some(1));
        ensure!(moved.node(1).log().contains("its disk was rolled back"));
        has(&moved, "v")
    });
}

#[test]
fn an_original_whose_copy_took_its_place_resumes_once_all_nodes_agree() {
    scenario(Options::nodes(3), async |cluster| {
        let mut copies = cluster.neighbor().await?;
        cluster.node_mut(3).kill()?;
        copy_directory(&cluster.node(3).data(), &copies.node(3).data())?;
        // This is also how a node moves to another machine.
        copies.node_mut(3).start()?;
        ensure_eventually!(copies.status(3).await?.connected_node_ids.len() == 2);
        put(cluster, "kept")?;
        let reason = refusal(cluster.node_mut(3)).await?;
        ensure!(reason.contains(&format!("last ran at {}", copies.node(3).peer)), "{reason}");
        ensure!(reason.contains("holdfastd --clear-refusal"), "{reason}");
        drop(copies);

        let in_use = clear_refusal(cluster.node(1), &[])?.expect_code(1)?;
        ensure!(in_use.stderr.contains("in use"), "{in_use:?}");
        let mistyped = cluster.node(3).folder().join("mistyped");
        let flags = ["--data-dir", &mistyped.to_string_lossy()];
        clear_refusal(cluster.node(3), &flags)?.expect_code(1)?;
        ensure!(!mistyped.exists(), "the command created a directory");
        let cleared = clear_refusal(cluster.node(3), &["--forget-starts"])?.expect_code(0)?;
        ensure!(cleared.text().contains("cleared the refusal"), "{cleared:?}");
        refusal(cluster.node_mut(3)).await?;

        cluster.kill(1..=2)?;
        for i in 1..=3 {
            clear_refusal(cluster.node(i), &["--forget-starts"])?.expect_code(0)?;
        }
        (1..=2).try_for_each(|i| cluster.node_mut(i).start())?;
        cluster.healthy_but_for(Some(3)).await?;
        cluster.node_mut(3).start()?;
        is_by_itself(cluster).await?;
        has(cluster, "kept")
    });
}

#[test]
fn originals_resume_with_their_data_after_one_of_them_has_joined_the_copies() {
    scenario(Options::nodes(3), async |cluster| {
        put(cluster, "production")?;
        let mut copies = cluster.neighbor().await?;
        cluster.kill(1..=3)?;
        (1..=2)
            .try_for_each(|i| copy_directory(&cluster.node(i).data(), &copies.node(i).data()))?;
        (1..=2).try_for_each(|i| copies.node_mut(i).start())?;
        until(async || put(&copies, "staging")).await?;
        cluster.node_mut(3).start()?;
        ensure_eventually!(
            cluster.status(3).await?.connected_node_ids.len() == 2,
            "it has not joined"
        );
        for i in 1..=2 {
            let reason = refusal(cluster.node_mut(i)).await?;
            ensure!(reason.contains("choose the one whose data is to continue"), "{reason}");
        }

        drop(copies);
        cluster.node_mut(3).kill()?;
        fs::remove_dir_all(cluster.node(3).data())?;
        for i in 1..=2 {
            clear_refusal(cluster.node(i), &[])?.expect_code(0)?;
        }
        (1..=3).try_for_each(|i| cluster.node_mut(i).start())?;
        is_by_itself(cluster).await?;
        has(cluster, "production")
    });
}

/// Returns the directories that node 1 reports as having lost writes.
async fn forked_directories(cluster: &Cluster) -> Result<Vec<PathBuf>> {
    let problems = cluster.status(1).await?.problems;
    let lost =
        problems.iter().filter_map(|text| text.split_once("were lost; save what you need from "));
    Ok(lost.filter_map(|(_, rest)| Some(rest.split_once(" with ")?.0.into())).collect())
}

#[test]
fn two_histories_without_a_majority_are_reported_and_a_recovery_keeps_one() {
    scenario(Options::nodes(3).set("cluster.dead_after_ms=10000"), async |cluster| {
        let (one, two) = (cluster.status(1).await?.node_id, cluster.status(2).await?.node_id);
        let copy = cluster.folder().join("copy");
        cluster.kill(2..=3)?;
        copy_directory(&cluster.node(2).data(), &copy)?;
        cluster.node_mut(2).start()?;
        until(async || put(cluster, "forgotten")).await?;
        until(async || cluster.cli().ok("auth user add lost").map(drop)).await?;
        until(async || cluster.cli_at(1).ok("get k").map(drop)).await?;
        cluster.node_mut(1).stop().await?;
        cluster.kill([2])?;
        fs::remove_dir_all(cluster.node(2).data())?;
        copy_directory(&copy, &cluster.node(2).data())?;
        (2..=3).try_for_each(|i| cluster.node_mut(i).start())?;
        cluster.healthy_but_for(Some(1)).await?;
        put(cluster, "kept")?;
        until(async || cluster.cli_at(3).ok("get k").map(drop)).await?;
        cluster.node_mut(3).stop().await?;
        cluster.kill([2])?;

        [1, 3].into_iter().try_for_each(|i| cluster.node_mut(i).start())?;
        until(async || {
            let status = cluster.cli_at(3).run("cluster status")?;
            ensure!(status.stderr.contains("have committed different histories"), "{status:?}");
            Ok(())
        })
        .await?;
        ensure!(cluster.cli_at(1).ok("get k --timeout 2s").is_err());

        cluster.kill([1])?;
        let recover = format!("cluster recover --lost {one},{two}");
        until(async || cluster.cli_at(3).ok(&format!("{recover} --dry-run"))).await?;
        cluster.cli_at(3).ok(&format!("{recover} --yes"))?;
        let found = until(async || cluster.cli_at(3).ok("-o raw get k")).await?;
        ensure!(found.stdout == b"kept", "{found:?}");
        Ok(())
    });
}

#[test]
fn forked_replicas_are_replaced_and_reported_until_their_files_are_deleted() {
    scenario(Options::nodes(3), async |cluster| {
        let copy = cluster.folder().join("copy");
        cluster.kill(2..=3)?;
        copy_directory(&cluster.node(2).data(), &copy)?;
        cluster.node_mut(2).start()?;
        until(async || put(cluster, "forgotten")).await?;
        until(async || cluster.cli().ok("auth user add lost").map(drop)).await?;
        until(async || cluster.cli_at(1).ok("get k").map(drop)).await?;
        cluster.node_mut(1).stop().await?;
        cluster.kill([2])?;
        fs::remove_dir_all(cluster.node(2).data())?;
        copy_directory(&copy, &cluster.node(2).data())?;
        for i in 1..=3 {
            clear_refusal(cluster.node(i), &["--forget-starts"])?.expect_code(0)?;
        }
        (2..=3).try_for_each(|i| cluster.node_mut(i).start())?;
        cluster.healthy_but_for(Some(1)).await?;
        put(cluster, "kept")?;

        cluster.node_mut(1).start()?;
        cluster.node_mut(1).ended(PATIENCE).await?;
        ensure!(cluster.node(1).log().contains("the replica of the system range is forked"));
        cluster.node_mut(1).start()?;
        let found = until(async || cluster.cli_at(1).ok("-o raw get k")).await?;
        ensure!(found.stdout == b"kept", "{found:?}");
        cluster.healthy().await?;
        let directories = forked_directories(cluster).await?;
        let has_lost_write = |directory: &PathBuf| {
            let dump = format!("inspect dir {} --live --dump", directory.display());
            cluster.cli().ok(&dump).is_ok_and(|dump| dump.text().contains("forgotten"))
        };
        ensure!(directories.iter().any(has_lost_write), "{directories:?}");
        let is_of_system = |it: &PathBuf| it.to_string_lossy().contains("/ranges/0-");
        ensure!(directories.iter().any(is_of_system), "{directories:?}");

        cluster.kill([1])?;
        cluster.node_mut(1).start()?;
        cluster.healthy().await?;
        ensure!(forked_directories(cluster).await? == directories);
        ensure!(cluster.cli().ok("cluster wait --timeout 2s").is_err(), "the loss is not reported");
        directories.iter().try_for_each(fs::remove_dir_all)?;
        until(async || cluster.cli().ok("cluster wait").map(drop)).await?;
        let listed = cluster.cli_at(1).ok("auth list")?.text();
        ensure!(!listed.contains("lost"), "{listed}");
        cluster.cli().ok("check").map(drop)
    });
}
