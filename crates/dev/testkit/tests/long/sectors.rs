//! Bad sectors in replicas that their ranges may need.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_client::Error;
use holdfast_node::versions::NEWEST;
use holdfast_replica::HostedReplica;
use holdfast_testkit::sim::{Cluster, Options, Violation};
use xxhash_rust::xxh3::xxh3_64;

use crate::names::{ask, bootstrap, expect};
use crate::runs::assert_holds;

const ALL: [usize; 3] = [0, 1, 2];
/// Longest wait for any condition.
const PATIENCE: Duration = Duration::from_secs(60);

fn play(script: impl FnOnce(&mut Cluster) -> Result<(), Violation> + Send + 'static) {
    play_on(3, script);
}

fn play_on(
    nodes: usize,
    script: impl FnOnce(&mut Cluster) -> Result<(), Violation> + Send + 'static,
) {
    let tick = Duration::from_millis(4);
    assert_holds(1, Options { nodes, ranges: 1, tick, ..Options::calm(1) }, |cluster| {
        bootstrap(cluster, NEWEST)?;
        script(cluster)
    });
}

/// Creates a keyspace of one range, with the long value `cold` and the short value `warm`.
fn create(cluster: &mut Cluster, name: &'static str, replicas: u32) -> Result<(), Violation> {
    let filled = ask(cluster, &ALL, async move |client| {
        client.cluster().create_keyspace(name, 1, replicas, None).await?;
        let noise = (0..4_000_u64).flat_map(|n| xxh3_64(&n.to_le_bytes()).to_le_bytes());
        client.keyspace(name).put("cold", noise.collect::<Vec<u8>>()).await?;
        client.keyspace(name).put("warm", "v").await.map(drop)
    })?;
    expect(filled.is_ok(), filled)?;
    cluster.run_for(Duration::from_secs(2))
}

fn flush(cluster: &Cluster, machine: usize, keyspace: &str) -> Arc<HostedReplica> {
    let hosted = cluster.replica(machine, keyspace).expect("the machine has a replica");
    hosted.engine.seal();
    while let Some(job) = hosted.engine.next_job() {
        job.run().expect("the disk works");
    }
    hosted
}

/// Flushes a replica, and makes a sector in the middle of the value `cold` unreadable.
fn spoil(cluster: &Cluster, machine: usize, keyspace: &str) -> Arc<HostedReplica> {
    let hosted = flush(cluster, machine, keyspace);
    let disk = cluster.disk(machine);
    let files = disk.files(&hosted.replica.options().dir).expect("the disk works").into_iter();
    let data =
        files.filter(|(path, _)| path.extension().is_some_and(|e| e == "tbl" || e == "blob"));
    let (path, content) = data.max_by_key(|(_, content)| content.len()).expect("it has files");
    disk.mark_bad(&path, content.len() as u64 / 2, 1).expect("the file exists");
    hosted
}

/// Whether `hosted` is no longer the replica of its keyspace on `machine`, but another one is.
fn is_replaced(cluster: &Cluster, machine: usize, hosted: &HostedReplica) -> bool {
    let now = cluster.replica(machine, &hosted.descriptor.keyspace);
    now.is_some_and(|now| now.group != hosted.group && now.replica.is_led())
}

/// Runs until the background check has read all files of `hosted` twice, or it has failed.
fn scrub(cluster: &mut Cluster, hosted: &HostedReplica) -> Result<(), Violation> {
    let before = hosted.engine.stats().scrub_rounds;
    cluster.run_until("its files are checked", PATIENCE, |_| {
        hosted.engine.stats().scrub_rounds > before + 2 || hosted.replica.failure().is_some()
    })?;
    cluster.run_for(Duration::from_secs(1))
}

fn expect_service(cluster: &mut Cluster, keyspace: &'static str) -> Result<(), Violation> {
    let found = ask(cluster, &ALL, async move |client| {
        let client = client.keyspace(keyspace);
        client.put("written", "v").await?;
        Ok::<_, Error>(client.get("warm").await?.is_some())
    })?;
    expect(found == Ok(true), found)
}

#[test]
fn the_only_replica_of_a_range_survives_a_bad_sector() {
    play(|cluster| {
        create(cluster, "single", 1)?;
        let machine = ALL.into_iter().find(|m| cluster.replica(*m, "single").is_some());
        let hosted = spoil(cluster, machine.expect("a machine has the replica"), "single");
        scrub(cluster, &hosted)?;
        expect_service(cluster, "single")?;
        let read = hosted.replica.reader().state_hash();
        expect(read.is_err(), read)?;
        cluster.run_for(Duration::from_secs(1))?;
        expect(hosted.replica.failure().is_none(), hosted.replica.failure())?;
        expect_service(cluster, "single")
    });
}

#[test]
fn a_replica_with_a_bad_sector_is_reported_and_replaced_once_the_other_nodes_are_up() {
    play(|cluster| {
        create(cluster, "triple", 3)?;
        cluster.kill(2);
        cluster.run_for(Duration::from_secs(5))?;
        let hosted = spoil(cluster, 0, "triple");
        scrub(cluster, &hosted)?;
        expect_service(cluster, "triple")?;
        let problems = cluster.node(0).expect("it is up").problems();
        expect(problems.iter().any(|text| text.contains("cannot read a part")), problems)?;
        let page = cluster.node(0).expect("it is up").metrics().render().expect("it renders");
        expect(
            page.contains("\nholdfast_unreadable_replicas 1\n"),
            "the metric does not count it",
        )?;
        cluster.start(2);
        cluster.run_until("it is replaced", PATIENCE, |cluster| is_replaced(cluster, 0, &hosted))
    });
}

#[test]
fn bad_sectors_in_two_of_three_replicas_lose_no_write() {
    play(|cluster| {
        create(cluster, "triple", 3)?;
        cluster.kill(2);
        cluster.run_for(Duration::from_secs(5))?;
        let spoiled = [0, 1].map(|machine| spoil(cluster, machine, "triple"));
        spoiled.iter().try_for_each(|hosted| scrub(cluster, hosted))?;
        expect_service(cluster, "triple")?;
        cluster.start(2);
        cluster.run_until("both are replaced", 4 * PATIENCE, |cluster| {
            [0, 1].into_iter().all(|machine| is_replaced(cluster, machine, &spoiled[machine]))
        })?;
        let found = ask(cluster, &ALL, async |client| {
            let client = client.keyspace("triple");
            Ok::<_, Error>(client.get("written").await?.and(client.get("cold").await?).is_some())
        })?;
        expect(found == Ok(true), found)
    });
}

#[test]
fn bad_sectors_in_three_replicas_of_a_node_cost_no_restart() {
    play(|cluster| {
        let names = ["a", "b", "c"];
        names.into_iter().try_for_each(|name| create(cluster, name, 3))?;
        let spoiled = names.map(|name| spoil(cluster, 0, name));
        for hosted in &spoiled {
            let read = hosted.replica.reader().state_hash();
            expect(read.is_err(), read)?;
        }
        cluster.run_until("all are replaced", 4 * PATIENCE, |cluster| {
            spoiled.iter().all(|hosted| is_replaced(cluster, 0, hosted))
        })?;
        expect(cluster.boots(0) == 1, cluster.boots(0))
    });
}

#[test]
fn a_snapshot_comes_from_the_only_voter_without_a_bad_sector() {
    play_on(4, |cluster| {
        create(cluster, "triple", 3)?;
        let filled = ask(cluster, &ALL, async |client| {
            // More log than is kept for followers.
            for _ in 0..40 {
                client.keyspace("triple").put("filler", vec![7; 32 << 10]).await?;
            }
            Ok::<_, Error>(())
        })?;
        expect(filled.is_ok(), filled)?;
        let id = |machine| Some((cluster.replica(machine, "triple")?.group.replica, machine));
        let voters: BTreeMap<_, _> = (0..4).filter_map(id).collect();
        let voters: Vec<usize> = voters.into_values().collect();
        voters.iter().for_each(|machine| drop(flush(cluster, *machine, "triple")));
        cluster.run_for(Duration::from_secs(5))?;
        let first = cluster.replica(voters[0], "triple").expect("it has a replica");
        let (range, node) = (first.group.range, Some(first.replica.options().node));
        ask(cluster, &ALL, async move |client| {
            client.cluster().transfer_leader(range, node).await
        })?
        .map_err(|error| Violation(error.to_string()))?;
        let spoiled = [0, 1].map(|at| spoil(cluster, voters[at], "triple"));
        spoiled.iter().for_each(|hosted| drop(hosted.replica.reader().state_hash()));
        cluster.run_until("both are replaced", 2 * PATIENCE, |_| {
            spoiled.iter().all(|hosted| hosted.replica.has_ended())
        })?;
        let term = cluster.replica(voters[2], "triple").map(|hosted| hosted.replica.leader().term);
        expect(term.is_some_and(|term| term.0 < 12), term)?;
        expect_service(cluster, "triple")
    });
}
