//! Clusters that follow handwritten schedules.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use holdfast_client::{Client, Error, Splits};
use holdfast_env::Disk;
use holdfast_env::sim::{Effect, Fault, FaultId, Operation};
use holdfast_model::{NodeId, RangeId, ReplicaId};
use holdfast_replica::MembershipInfo;
use holdfast_testkit::sim::{Cluster, LinkState, MachineState, Options, Violation};
use holdfast_wire::peer::v1::Room;

use crate::runs::assert_holds;

/// Deadline of a client's calls.
const CALL_MAX: Duration = Duration::from_secs(10);
/// Longest time until everything works again.
const HEALING_MAX: Duration = Duration::from_secs(60);

#[track_caller]
fn play(schedule: impl FnOnce(&mut Cluster) -> Result<(), Violation> + Send + 'static) {
    assert_holds(1, Options::coarse(1), schedule);
}

/// Returns the number of replicas that a machine's node hosts.
fn hosted(cluster: &Cluster, machine: usize) -> usize {
    cluster.node(machine).map_or(0, |node| node.registry().hosted().len())
}

/// Returns the problems that a machine's node reports.
fn problems(cluster: &Cluster, machine: usize) -> String {
    cluster.node(machine).map_or_else(Vec::new, |node| node.problems()).join("; ")
}

/// Creates the cluster, and waits until every node leads some ranges and knows the leader of all.
fn found(cluster: &mut Cluster) -> Result<(), Violation> {
    cluster.run_until_up()?;
    let peers = cluster.peer_addresses();
    cluster.run_client("founder", CALL_MAX, move |client| async move {
        while client.cluster().splits(Splits::Never).init(&peers, 0).await.is_err() {
            holdfast_runtime::sleep(Duration::from_secs(1)).await;
        }
    });
    cluster.run_until("all lead", HEALING_MAX, |c| {
        (0..3).all(|machine| c.led_by(machine) > 1 && problems(c, machine).is_empty())
    })
}

/// Writes to all ranges, one key after the other. Counts successful writes, and those refused for
/// lack of disk space; other failures are not counted.
fn write(cluster: &mut Cluster) -> Arc<[AtomicU64; 2]> {
    let counts = Arc::new([AtomicU64::new(0), AtomicU64::new(0)]);
    let [done, refused] = [0, 1].map(|i| (counts.clone(), i));
    cluster.run_client("writer", CALL_MAX, move |client| async move {
        for n in 0.. {
            holdfast_runtime::sleep(Duration::from_millis(20)).await;
            let (counts, i) = match client.put(format!("full/{}", n % 100), "x").await {
                Ok(_) => &done,
                Err(Error::DiskFull(_)) => &refused,
                Err(_) => continue,
            };
            counts[*i].fetch_add(1, Ordering::Relaxed);
        }
    });
    counts
}

#[test]
fn a_node_with_a_full_disk_leads_nothing_and_everything_is_served() {
    play(|cluster| {
        found(cluster)?;
        let writes = write(cluster);
        // This is below the comfortable level but above the required one: the node gives up its
        // ranges before it refuses anything.
        cluster.leave_space(2, 600 << 20);
        cluster.run_until("n3 leads nothing", HEALING_MAX, |c| c.led_by(2) == 0)?;
        cluster.leave_space(2, 20 << 20);
        cluster.run_until("n3 says it", HEALING_MAX, |c| problems(c, 2).contains("disk full"))?;
        let before = writes[0].load(Ordering::Relaxed);
        for _ in 0..20 {
            cluster.run_for(Duration::from_secs(1))?;
            if cluster.led_by(2) > 0 {
                return Err(Violation("n3 was given a range".into()));
            }
        }
        let [done, refused] = [0, 1].map(|i| writes[i].load(Ordering::Relaxed));
        if done < before + 200 || refused > 0 {
            return Err(Violation(format!("{before}, then {done} writes done, {refused} refused")));
        }
        cluster.disk(2).set_capacity(None);
        cluster.run_until("n3 leads again", HEALING_MAX, |c| c.led_by(2) > 1)?;
        cluster.run_until("n3 is well", HEALING_MAX, |c| problems(c, 2).is_empty())
    });
}

/// Reduces the free inodes on a machine's disk to `count`.
fn leave_inodes(cluster: &Cluster, machine: usize, count: u64) {
    let disk = cluster.disk(machine);
    disk.set_inodes(Some(1 << 30));
    let inodes = disk.space(Path::new("/")).unwrap().inodes.unwrap();
    disk.set_inodes(Some(inodes.total - inodes.available + count));
}

#[test]
fn scarce_inodes_cost_leaderships_and_then_writes_but_not_deletes() {
    play(|cluster| {
        found(cluster)?;
        let writes = write(cluster);
        leave_inodes(cluster, 2, 1_400);
        cluster.run_until("n3 leads nothing", HEALING_MAX, |c| c.led_by(2) == 0)?;
        leave_inodes(cluster, 2, 0);
        let says = |c: &Cluster| problems(c, 2).contains("disk full (0 inodes free) until 2048");
        cluster.run_until("n3 says it", HEALING_MAX, says)?;
        assert_eq!(writes[1].load(Ordering::Relaxed), 0, "a majority has room");
        // The leaders have inodes themselves, so they must have heard of the cause.
        cluster.leave_space(1, 20 << 20);
        let is_refused = |_: &Cluster| writes[1].load(Ordering::Relaxed) > 20;
        cluster.run_until("writes are rejected", HEALING_MAX, is_refused)?;
        let is_done = Arc::new(AtomicBool::new(false));
        let done = is_done.clone();
        cluster.run_client("deleter", CALL_MAX, move |client| async move {
            let error = client.put("full/0", "y").await.unwrap_err().to_string();
            let causes = "node 2 is almost full, and the disk of node 3 is almost out of inodes";
            assert!(error.contains(causes), "{error}");
            assert_eq!(client.delete("full/0").await.unwrap().deleted, 1);
            done.store(true, Ordering::Relaxed);
        });
        cluster.run_until("a key is deleted", CALL_MAX, |_| is_done.load(Ordering::Relaxed))?;
        cluster.disk(2).set_inodes(None);
        let before = writes[0].load(Ordering::Relaxed);
        let resume = |_: &Cluster| writes[0].load(Ordering::Relaxed) > before + 20;
        cluster.run_until("writes resume", HEALING_MAX, resume)?;
        cluster.run_until("n3 leads again", HEALING_MAX, |c| c.led_by(2) > 1)
    });
}

#[test]
fn a_disk_that_is_full_all_at_once_refuses_nothing_that_others_have_room_for() {
    play(|cluster| {
        found(cluster)?;
        let writes = write(cluster);
        cluster.leave_space(2, 20 << 20);
        cluster.run_until("n3 says it", HEALING_MAX, |c| problems(c, 2).contains("disk full"))?;
        cluster.run_until("n3 leads nothing", HEALING_MAX, |c| c.led_by(2) == 0)?;
        let before = writes[0].load(Ordering::Relaxed);
        cluster.run_for(Duration::from_secs(10))?;
        let [done, refused] = [0, 1].map(|i| writes[i].load(Ordering::Relaxed));
        if done < before + 100 || refused > 0 {
            return Err(Violation(format!("{before}, then {done} writes done, {refused} refused")));
        }
        Ok(())
    });
}

#[test]
fn a_node_goes_on_when_others_fill_its_disk_to_the_end_although_it_copies_on_write() {
    let options = Options { copies_on_write: true, ..Options::coarse(1) };
    assert_holds(1, options, |cluster| {
        found(cluster)?;
        let writes = write(cluster);
        // The nodes put a part of their ballast in place each second.
        cluster.run_for(Duration::from_secs(20))?;
        cluster.leave_space(2, 0);
        cluster.run_until("n3 says it", HEALING_MAX, |c| problems(c, 2).contains("disk full"))?;
        cluster.run_until("n3 leads nothing", HEALING_MAX, |c| c.led_by(2) == 0)?;
        let before = writes[0].load(Ordering::Relaxed);
        cluster.run_for(Duration::from_secs(20))?;
        let done = writes[0].load(Ordering::Relaxed);
        if done < before + 200 || cluster.state(2) != MachineState::Up {
            let state = cluster.state(2);
            return Err(Violation(format!("{before}, then {done} writes, n3 is {state:?}")));
        }
        cluster.disk(2).set_capacity(None);
        cluster.run_until("n3 is well", HEALING_MAX, |c| problems(c, 2).is_empty())
    });
}

#[test]
fn with_two_full_disks_of_three_growth_is_refused_before_the_disks_are_at_their_end() {
    play(|cluster| {
        found(cluster)?;
        let writes = write(cluster);
        (1..3).for_each(|machine| cluster.leave_space(machine, 100 << 20));
        cluster.run_until("n1 leads all", HEALING_MAX, |c| c.led_by(1) + c.led_by(2) == 0)?;
        cluster.run_until("n1 says it", HEALING_MAX, |c| {
            problems(c, 0).contains(": a majority of the replicas are on full disks")
        })?;
        // The ranges learn of it one after another.
        cluster.run_for(Duration::from_secs(1))?;
        let before = [0, 1].map(|i| writes[i].load(Ordering::Relaxed));
        cluster.run_for(Duration::from_secs(5))?;
        let after = [0, 1].map(|i| writes[i].load(Ordering::Relaxed));
        if after[0] > before[0] + 1 || after[1] <= before[1] {
            return Err(Violation(format!("done and refused: {before:?}, then {after:?}")));
        }
        cluster.disk(1).set_capacity(None);
        cluster.run_until("writes go on", HEALING_MAX, |_| {
            writes[0].load(Ordering::Relaxed) > after[0] + 10
        })
    });
}

#[test]
fn growth_is_refused_where_the_quorum_needs_a_full_disk() {
    play(|cluster| {
        found(cluster)?;
        let writes = write(cluster);
        cluster.leave_space(1, 100 << 20);
        cluster.set_links(&[2], &[0, 1], LinkState::Cut);
        let [done, refused] = [0, 1].map(|i| (writes.clone(), i));
        let count = |(writes, i): &(Arc<[AtomicU64; 2]>, usize)| writes[*i].load(Ordering::Relaxed);
        cluster.run_until("growth is refused", HEALING_MAX, |_| count(&refused) > 20)?;
        // The ranges learn of it one after another.
        cluster.run_for(Duration::from_secs(1))?;
        let before = count(&done);
        cluster.run_for(Duration::from_secs(5))?;
        if count(&done) > before + 1 {
            return Err(Violation(format!("{before}, then {} writes done", count(&done))));
        }
        cluster.repair_links();
        let before = count(&done);
        cluster.run_until("writes go on", HEALING_MAX, |_| count(&done) > before + 10)
    });
}

/// Runs `work` with a client; the returned flag becomes true once it has succeeded.
fn done<F>(
    cluster: &mut Cluster,
    name: &str,
    work: impl FnOnce(Client) -> F + Send + 'static,
) -> Arc<AtomicBool>
where
    F: Future<Output = Result<(), Error>> + Send + 'static,
{
    let done = Arc::new(AtomicBool::new(false));
    let is_done = done.clone();
    cluster.run_client(name, CALL_MAX, move |client| async move {
        is_done.store(work(client).await.is_ok(), Ordering::Relaxed);
    });
    done
}

#[test]
fn a_node_that_was_cut_off_is_level_with_the_others_once_it_has_caught_up() {
    play(|cluster| {
        found(cluster)?;
        cluster.set_links(&[2], &[0, 1], LinkState::Cut);
        let written = done(cluster, "writer", |client| async move {
            for n in 0..300 {
                client.put("k", n.to_string()).await?;
            }
            Ok(())
        });
        cluster.run_until("all is written", HEALING_MAX, |_| written.load(Ordering::Relaxed))?;
        if cluster.replicas_are_level() {
            return Err(Violation("n3 was cut off, and lacks nothing".into()));
        }
        cluster.repair_links();
        cluster.run_until("n3 has caught up", HEALING_MAX, Cluster::replicas_are_level)
    });
}

#[test]
fn a_keyspace_is_dropped_where_every_disk_is_full() {
    play(|cluster| {
        found(cluster)?;
        let created = done(cluster, "creator", |client| async move {
            client.cluster().create_keyspace("big", 4, 0, None).await.map(drop)
        });
        cluster.run_until("it is there", HEALING_MAX, |_| created.load(Ordering::Relaxed))?;
        let before = hosted(cluster, 0);
        (0..3).for_each(|machine| cluster.leave_space(machine, 20 << 20));
        cluster.run_until("all disks are full", HEALING_MAX, |c| {
            (0..3).all(|machine| problems(c, machine).contains("disk full"))
        })?;
        let dropped = done(cluster, "dropper", |client| async move {
            client.cluster().drop_keyspace("big").await
        });
        cluster.run_until("it is gone", HEALING_MAX, |c| {
            dropped.load(Ordering::Relaxed) && hosted(c, 0) + 4 == before
        })
    });
}

#[test]
fn keyspaces_come_and_go_while_the_disk_of_a_node_hangs() {
    for machine in 0..3 {
        play(move |cluster| {
            found(cluster)?;
            let created = done(cluster, "creator", |client| async move {
                client.cluster().create_keyspace("old", 2, 0, None).await.map(drop)
            });
            cluster.run_until("it is there", HEALING_MAX, |_| created.load(Ordering::Relaxed))?;
            cluster.hang(machine, 3 * HEALING_MAX);
            cluster.run_until("the node says it", HEALING_MAX, |c| {
                problems(c, machine).contains("disk is not responding")
            })?;
            // The other nodes learn of it, and do not let it create any range.
            cluster.run_for(Duration::from_secs(2))?;
            let changed = done(cluster, "changer", |client| async move {
                client.cluster().create_keyspace("new", 2, 0, None).await?;
                client.cluster().drop_keyspace("old").await
            });
            cluster.run_until("both are done", 2 * CALL_MAX, |_| changed.load(Ordering::Relaxed))
        });
    }
}

#[test]
fn a_node_whose_disk_hangs_gives_up_all_of_its_ranges_soon() {
    /// Time to notice it, and to hand over three times as many ranges as a node does at once.
    const SOON: Duration = Duration::from_secs(20);
    play(|cluster| {
        found(cluster)?;
        let created = done(cluster, "creator", |client| async move {
            client.cluster().create_keyspace("many", 64, 0, None).await.map(drop)
        });
        cluster.run_until("it is there", HEALING_MAX, |_| created.load(Ordering::Relaxed))?;
        cluster.run_until("n3 leads many", HEALING_MAX, |c| c.led_by(2) >= 16)?;
        let all = hosted(cluster, 0);
        let _writes = write(cluster);
        cluster.hang(2, 3 * HEALING_MAX);
        cluster.run_until("the others lead all", SOON, |c| c.led_by(0) + c.led_by(1) == all)
    });
}

#[test]
fn a_node_whose_disk_hangs_gives_up_its_ranges_although_the_other_disks_are_almost_full() {
    play(|cluster| {
        found(cluster)?;
        let _writes = write(cluster);
        (0..3).for_each(|machine| cluster.leave_space(machine, 600 << 20));
        let is_scarce = |c: &Cluster, machine| {
            c.node(machine).is_some_and(|node| node.registry().space_level() == Room::Scarce)
        };
        cluster.run_until("all notice it", HEALING_MAX, |c| (0..3).all(|m| is_scarce(c, m)))?;
        // Until the nodes have told each other.
        cluster.run_for(Duration::from_secs(5))?;
        cluster.run_until("n3 leads some", HEALING_MAX, |c| c.led_by(2) > 1)?;
        let all = hosted(cluster, 0);
        cluster.hang(2, 3 * HEALING_MAX);
        cluster.run_until("the others lead all", HEALING_MAX, |c| c.led_by(0) + c.led_by(1) == all)
    });
}

/// Returns the number of replicas on a machine that wait for its disk, mostly to save a vote.
fn waiting(cluster: &Cluster, machine: usize) -> usize {
    let Some(node) = cluster.node(machine) else { return 0 };
    node.registry().hosted().values().filter(|hosted| hosted.replica.waits_for_disk()).count()
}

#[test]
fn no_range_without_writes_changes_its_leader_while_the_disks_of_all_nodes_hang() {
    play(|cluster| {
        found(cluster)?;
        let all = hosted(cluster, 0);
        cluster.run_for(Duration::from_secs(10))?;
        (0..3).for_each(|machine| cluster.hang(machine, 3 * HEALING_MAX));
        // The nodes notice it by what cannot be written. The range of the key loses its leader.
        done(cluster, "writer", |client| async move { client.put("k", "v").await.map(drop) });
        cluster.run_until("all nodes say it", HEALING_MAX, |c| {
            (0..3).all(|machine| problems(c, machine).contains("disk is not responding"))
        })?;
        // Long enough for several attempts to hand over.
        cluster.run_for(Duration::from_secs(10))?;
        // No successor can save its vote, and until then its range has no leader.
        let asked: usize = (0..3).map(|machine| waiting(cluster, machine)).sum();
        match asked < all {
            true => Ok(()),
            false => Err(Violation(format!("{asked} replicas of {all} ranges wait"))),
        }
    });
}

#[test]
fn files_of_a_dropped_keyspace_that_could_not_be_removed_go_later_though_nothing_else_changes() {
    play(|cluster| {
        found(cluster)?;
        let few = hosted(cluster, 0);
        let created = done(cluster, "creator", |client| async move {
            client.cluster().create_keyspace("old", 2, 0, None).await.map(drop)
        });
        cluster.run_until("it is there", HEALING_MAX, |c| {
            created.load(Ordering::Relaxed) && (0..3).all(|machine| hosted(c, machine) == few + 2)
        })?;
        let disk = cluster.disk(2);
        let directories = || disk.list(Path::new("/data/ranges")).map_or(0, |all| all.len());
        let before = directories();
        let fault = Fault::new(Operation::Remove, Effect::Eio).on(holdfast_lsm::is_abandoned_dir);
        let fault = disk.inject(fault.forever());
        done(
            cluster,
            "dropper",
            |client| async move { client.cluster().drop_keyspace("old").await },
        );
        cluster.run_until("others drop it", HEALING_MAX, |c| hosted(c, 0) == few)?;
        // Until everything has ended that follows from this.
        cluster.run_for(Duration::from_secs(10))?;
        if disk.fault_struck(fault) == 0 || directories() != before {
            return Err(Violation("no evidence: its files could be removed".into()));
        }
        disk.remove_fault(fault);
        cluster.run_until("its files are gone", HEALING_MAX, |_| directories() + 2 == before)
    });
}

/// Starts n3 again while there is no file descriptor for its replicas, and waits until it says so.
fn start_without_descriptors(cluster: &mut Cluster) -> Result<FaultId, Violation> {
    cluster.kill(2);
    // Every replica begins with this file.
    let fault = Fault::new(Operation::Metadata, Effect::Emfile).forever();
    let fault = cluster.disk(2).inject(fault.on(|path| path.ends_with("CURRENT")));
    cluster.start(2);
    let shortage = "not enough disk space, inodes or file descriptors";
    cluster.run_until("n3 says it", HEALING_MAX, |c| problems(c, 2).contains(shortage))?;
    Ok(fault)
}

#[test]
fn replicas_without_a_file_descriptor_at_the_start_are_opened_later_and_not_replaced() {
    play(|cluster| {
        found(cluster)?;
        cluster.run_for(Duration::from_secs(10))?;
        cluster.run_until("all ranges are led", HEALING_MAX, are_led)?;
        let (all, before) = (hosted(cluster, 2), members(cluster));
        let fault = start_without_descriptors(cluster)?;
        // Long enough to replace damaged ones.
        cluster.run_for(Duration::from_secs(30))?;
        cluster.disk(2).remove_fault(fault);
        cluster.run_until("n3 has all of them again", HEALING_MAX, |c| {
            hosted(c, 2) == all && members(c) == before
        })
    });
}

#[test]
fn a_node_is_not_ready_before_the_replicas_that_lacked_a_file_descriptor_are_open() {
    play(|cluster| {
        found(cluster)?;
        let all = hosted(cluster, 2);
        let fault = start_without_descriptors(cluster)?;
        let readiness =
            |c: &Cluster| c.node(2).map_or(Err("down".to_owned()), |node| node.readiness());
        cluster.run_until("n3 waits for them", HEALING_MAX, |c| {
            readiness(c).is_err_and(|why| why.contains("is not open yet"))
        })?;
        cluster.disk(2).remove_fault(fault);
        cluster.run_until("n3 is ready", HEALING_MAX, |c| readiness(c).is_ok())?;
        match hosted(cluster, 2) {
            open if open == all => Ok(()),
            open => Err(Violation(format!("n3 is ready with {open} of {all} replicas"))),
        }
    });
}

#[test]
fn a_keyspace_is_dropped_also_where_its_replicas_wait_to_be_opened() {
    play(|cluster| {
        found(cluster)?;
        let few = hosted(cluster, 0);
        let created = done(cluster, "creator", |client| async move {
            client.cluster().create_keyspace("old", 2, 0, None).await.map(drop)
        });
        cluster.run_until("it is there", HEALING_MAX, |c| {
            created.load(Ordering::Relaxed) && (0..3).all(|machine| hosted(c, machine) == few + 2)
        })?;
        let fault = start_without_descriptors(cluster)?;
        done(
            cluster,
            "dropper",
            |client| async move { client.cluster().drop_keyspace("old").await },
        );
        let closed = |c: &Cluster| c.node(2).map_or(0, |node| node.registry().not_running().len());
        cluster.run_until("only the others wait", HEALING_MAX, |c| closed(c) == few)?;
        cluster.disk(2).remove_fault(fault);
        cluster.run_until("n3 has the others", HEALING_MAX, |c| hosted(c, 2) == few)
    });
}

#[test]
fn a_node_cut_off_while_the_cluster_is_founded_keeps_its_replicas() {
    assert_holds(1, Options::calm(1), |cluster| {
        cluster.run_until_up()?;
        let peers = cluster.peer_addresses();
        cluster.run_client("founder", CALL_MAX, move |client| async move {
            while client.cluster().splits(Splits::Never).init(&peers, 0).await.is_err() {
                holdfast_runtime::sleep(Duration::from_secs(1)).await;
            }
        });
        cluster.run_until("it has replicas", HEALING_MAX, |cluster| hosted(cluster, 2) > 0)?;
        cluster.set_links(&[2], &[0, 1], LinkState::Cut);
        // Its copy of range 0 is empty and names no replica, and no other node can send it more.
        let mut most = 0;
        for _ in 0..30 {
            cluster.run_for(Duration::from_secs(1))?;
            let now = hosted(cluster, 2);
            if now < most {
                return Err(Violation(format!("of {most} replicas {now} are left")));
            }
            most = now;
        }
        cluster.repair_links();
        cluster.run_until("everybody has all and serves", HEALING_MAX, |cluster| {
            let is_ready = |m| cluster.node(m).is_some_and(|node| node.readiness().is_ok());
            (0..3).all(|m| is_ready(m) && hosted(cluster, m) == hosted(cluster, 0))
        })
    });
}

/// Returns the members of each range, as its leader knows them.
fn members(cluster: &Cluster) -> BTreeMap<RangeId, MembershipInfo> {
    let nodes = (0..cluster.nodes()).filter_map(|machine| cluster.node(machine));
    let mut members = BTreeMap::new();
    for node in nodes {
        for (range, hosted) in node.registry().hosted().iter().filter(|(_, h)| h.leads()) {
            members.insert(*range, hosted.replica.membership());
        }
    }
    members
}

/// Whether every range has a leader.
fn are_led(cluster: &Cluster) -> bool {
    let ranges = cluster.node(0).map(|node| node.map().load().ranges.len());
    ranges == Some(members(cluster).len())
}

#[test]
fn a_node_that_is_away_for_four_minutes_costs_no_copy_and_one_that_is_lost_is_replaced() {
    /// Time after which a node counts as lost, and more than it takes to copy some empty ranges.
    const REPLACED_MAX: Duration = Duration::from_secs(300 + 120);
    let options = Options { nodes: 4, ..Options::coarse(1) };
    assert_holds(1, options, |cluster| {
        found(cluster)?;
        cluster.run_until("n4 has replicas", HEALING_MAX, |c| hosted(c, 3) > 0)?;
        // Replicas may still move to where they belong.
        cluster.run_for(Duration::from_secs(30))?;
        cluster.run_until("all ranges are led", HEALING_MAX, are_led)?;
        let before = members(cluster);
        let away = cluster.node(3).map(|node| NodeId(node.status().node_id));
        let has_some = |members: &BTreeMap<RangeId, MembershipInfo>| {
            let mut hosts = members.values().flat_map(|known| known.members.values());
            hosts.any(|host| Some(*host) == away)
        };
        if !has_some(&before) {
            return Err(Violation(format!("{away:?} has nothing to lose: {before:?}")));
        }
        cluster.kill(3);
        cluster.run_for(Duration::from_secs(240))?;
        cluster.start(3);
        cluster.run_for(Duration::from_secs(60))?;
        cluster.run_until("all ranges are led", HEALING_MAX, are_led)?;
        let after = members(cluster);
        if after != before {
            return Err(Violation(format!("members changed: {before:?}, then {after:?}")));
        }
        cluster.kill(3);
        cluster.run_until("others have its replicas", REPLACED_MAX, |c| {
            let now = members(c);
            now.len() == before.len() && !has_some(&now)
        })
    });
}

/// Returns the members of each range once they have stayed the same for a minute.
fn settled_members(cluster: &mut Cluster) -> Result<BTreeMap<RangeId, MembershipInfo>, Violation> {
    for _ in 0..10 {
        cluster.run_until("all ranges are led", HEALING_MAX, are_led)?;
        let before = members(cluster);
        cluster.run_for(Duration::from_secs(60))?;
        if members(cluster) == before {
            return Ok(before);
        }
    }
    Err(Violation("members change again and again".into()))
}

#[test]
fn a_node_that_joins_takes_its_share_and_nothing_moves_in_the_next_ten_minutes() {
    let options = Options { spares: 1, ..Options::coarse(1) };
    assert_holds(1, options, |cluster| {
        found(cluster)?;
        cluster.take_in(3);
        cluster.run_until("n4 has replicas", 2 * HEALING_MAX, |c| hosted(c, 3) > 0)?;
        let before = settled_members(cluster)?;
        let all: usize = before.values().map(|known| known.members.len()).sum();
        let taken = hosted(cluster, 3);
        // At most 1.3 times a quarter.
        if taken * 40 > all * 13 {
            return Err(Violation(format!("n4 has {taken} of {all} replicas")));
        }
        cluster.run_for(Duration::from_secs(600))?;
        cluster.run_until("all ranges are led", HEALING_MAX, are_led)?;
        let after = members(cluster);
        if after != before {
            return Err(Violation(format!("members changed: {before:?}, then {after:?}")));
        }
        Ok(())
    });
}

/// Returns the replica of range 1 that a machine's node hosts.
fn replica(cluster: &Cluster, machine: usize) -> Option<ReplicaId> {
    let hosted = cluster.node(machine)?.registry().hosted();
    hosted.get(&RangeId(1)).map(|hosted| hosted.group.replica)
}

#[test]
fn a_damaged_replica_is_replaced_without_a_command_although_no_other_node_is_free() {
    play(|cluster| {
        found(cluster)?;
        let written = done(cluster, "writer", |client| async move {
            for n in 0..100 {
                client.put(n.to_string(), "v").await?;
            }
            Ok(())
        });
        cluster.run_until("all is written", HEALING_MAX, |_| written.load(Ordering::Relaxed))?;
        let damaged = replica(cluster, 2);
        let running = cluster.node(2).and_then(|node| node.registry().replica(RangeId(1)));
        running.expect("three nodes host every range").report_damage("a test says so");
        // A silent node would be replaced later than that.
        cluster.run_until("another one votes in its place", 4 * HEALING_MAX, |c| {
            let Some(id) = replica(c, 2).filter(|id| Some(*id) != damaged) else { return false };
            let votes = |known: &MembershipInfo| {
                known.voters.iter().all(|voters| voters.len() == 3 && voters.contains(&id))
            };
            members(c).get(&RangeId(1)).is_some_and(votes) && c.replicas_agree(|_| false)
        })
    });
}
