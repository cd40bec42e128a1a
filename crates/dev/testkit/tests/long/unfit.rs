//! Scripted scenarios with a replica that runs but is unfit: its log stands still, it has a bad
//! sector, or its content differs.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use holdfast_client::Error;
use holdfast_env::sim::{Effect, Fault, Operation};
use holdfast_gateway::api::{CallContext, Watch, WatchItem};
use holdfast_gateway::auth::Identity;
use holdfast_model::NodeId;
use holdfast_runtime::{Deadline, sleep};
use holdfast_testkit::sim::{Cluster, Companion, KEYSPACE, Options, Process, Violation};
use holdfast_wire::peer::v1::Room;
use parking_lot::Mutex;

use crate::runs::assert_holds;
use crate::scenes::{hosted, play};

/// Longest wait for any condition.
const PATIENCE: Duration = Duration::from_secs(60);
/// The default of `cluster.dead_after_ms`.
const DEAD_AFTER: Duration = Duration::from_secs(300);

/// Waits until leaders are balanced; returns the machines that follow in the keyspace's range.
fn followers(cluster: &mut Cluster) -> Result<Vec<usize>, Violation> {
    cluster.run_for(Duration::from_secs(10))?;
    let follows = |machine: &usize| cluster.replica(*machine, KEYSPACE).is_some_and(|h| !h.leads());
    Ok((0..cluster.nodes()).filter(follows).collect())
}

/// Writes values of `bytes` one after the other, as long as `is_on` says so. Returns the outcomes.
fn write(
    cluster: &mut Cluster,
    bytes: usize,
    is_on: Arc<Mutex<bool>>,
) -> Arc<Mutex<Vec<Result<(), Error>>>> {
    let outcomes = Arc::<Mutex<Vec<_>>>::default();
    let noted = outcomes.clone();
    cluster.run_client("writer", PATIENCE, move |client| async move {
        let client = client.keyspace(KEYSPACE);
        while *is_on.lock() {
            let outcome = client.put("k", vec![7; bytes]).await;
            noted.lock().push(outcome.map(drop));
            sleep(Duration::from_millis(50)).await;
        }
    });
    outcomes
}

/// Leaves so little space on a disk that its node counts it as full.
pub fn fill_disk(cluster: &Cluster, machine: usize) {
    cluster.leave_space(machine, 256 << 10);
}

fn node_id(cluster: &Cluster, machine: usize) -> NodeId {
    NodeId(cluster.node(machine).map_or(0, |node| node.status().node_id))
}

#[test]
fn a_write_that_needs_the_full_disk_of_a_follower_names_that_node() {
    play(|cluster| {
        let followers = followers(cluster)?;
        let full = node_id(cluster, followers[0]).0;
        fill_disk(cluster, followers[0]);
        cluster.kill(followers[1]);
        let outcomes = write(cluster, 1, Arc::new(Mutex::new(true)));
        let refusal = || outcomes.lock().iter().find_map(|outcome| outcome.clone().err());
        cluster.run_until("a write is refused", PATIENCE, |_| refusal().is_some())?;
        let text = format!("the disk of node {full} is almost full; only deletes are accepted");
        assert_eq!(refusal(), Some(Error::DiskFull(text)));
        Ok(())
    });
}

#[test]
fn a_replica_whose_log_stands_still_on_a_full_disk_is_replaced() {
    let options = Options { nodes: 4, tick: Duration::from_millis(10), ..Options::calm(1) };
    assert_holds(1, options, |cluster| {
        cluster.bootstrap(1)?;
        let followers = followers(cluster)?;
        let (full, other) = (followers[0], followers[1]);
        fill_disk(cluster, full);
        let is_writing = Arc::new(Mutex::new(true));
        write(cluster, 60_000, is_writing.clone());
        cluster.run_until("its log stands still", PATIENCE, |cluster| {
            cluster.node(full).is_some_and(|node| node.registry().do_logs_stand_still())
        })?;
        *is_writing.lock() = false;
        let id = node_id(cluster, full);
        let is_member = |cluster: &Cluster| {
            let members = cluster.replica(other, KEYSPACE).map(|h| h.replica.membership().members);
            members.is_none_or(|members| members.values().any(|node| *node == id))
        };
        cluster.run_for(DEAD_AFTER - PATIENCE / 2)?;
        if !is_member(cluster) {
            return Err(Violation("it was replaced early".into()));
        }
        cluster.run_until("it is replaced", 2 * PATIENCE, |cluster| !is_member(cluster))
    });
}

/// Makes the flushes of a leader fail with `fault` for a while, on disks that all have
/// `space_level`.
fn fail_flushes(cluster: &mut Cluster, fault: Fault, space_level: Room) -> Result<(), Violation> {
    let followers = followers(cluster)?;
    let leader = (0..cluster.nodes()).find(|one| !followers.contains(one)).expect("one leads");
    let is_on = Arc::new(Mutex::new(true));
    let outcomes = write(cluster, 100, is_on.clone());
    cluster.run_until("keys are written", PATIENCE, |_| outcomes.lock().len() > 5)?;
    *is_on.lock() = false;
    let is_table = |path: &Path| path.extension().is_some_and(|e| e == "tbl");
    let fault = cluster.disk(leader).inject(fault.on(is_table).forever());
    cluster.replica(leader, KEYSPACE).expect("it has a replica").engine.seal();
    let node = cluster.node(leader).expect("it is up");
    let leads = || node.registry().hosted().values().any(|hosted| hosted.leads());
    cluster.run_until("it leads no range", Duration::from_secs(10), |_| !leads())?;
    // Scarce room would release the history that incremental backups need.
    assert_eq!(node.registry().space_level(), space_level);
    assert!(node.status().warnings.iter().any(|warning| warning.starts_with("flushes")));
    cluster.disk(leader).remove_fault(fault);
    cluster.run_for(Duration::from_secs(25))?;
    assert!(!leads(), "one successful flush must not bring the leaderships back");
    cluster.run_until("it leads again", PATIENCE, |_| leads())
}

#[test]
fn a_node_whose_flushes_fail_leads_no_range_until_they_have_succeeded_for_a_while() {
    let fault = Fault::new(Operation::Write, Effect::Enospc);
    play(|cluster| fail_flushes(cluster, fault, Room::Unspecified));
}

#[test]
fn a_node_without_descriptors_for_flushes_leaves_its_ranges_to_nodes_that_are_low_on_space() {
    play(|cluster| {
        (0..cluster.nodes()).for_each(|machine| cluster.leave_space(machine, 600 << 20));
        fail_flushes(cluster, Fault::new(Operation::Create, Effect::Emfile), Room::Scarce)
    });
}

#[test]
fn a_bad_sector_costs_one_replica_and_the_node_keeps_running() {
    play(|cluster| {
        let machine = followers(cluster)?[0];
        let is_writing = Arc::new(Mutex::new(true));
        let outcomes = write(cluster, 100, is_writing.clone());
        cluster.run_until("keys are written", PATIENCE, |_| outcomes.lock().len() > 5)?;
        *is_writing.lock() = false;
        let (disk, node) = (cluster.disk(machine), cluster.node(machine).expect("it is up"));
        let tables = || {
            let files = disk.files(Path::new("/data")).expect("the disk works").into_keys();
            files.filter(|path| path.extension().is_some_and(|e| e == "tbl")).collect::<Vec<_>>()
        };
        let (before, damaged) = (tables(), hosted(&node).expect("it has a replica"));
        damaged.engine.seal();
        while let Some(job) = damaged.engine.next_job() {
            job.run().expect("the disk works");
        }
        for table in tables().iter().filter(|table| !before.contains(table)) {
            disk.mark_bad(table, 0, 1).expect("the table exists");
        }
        let group = damaged.group;
        let groups = || node.registry().hosted().values().map(|h| h.group).collect::<Vec<_>>();
        let others: Vec<_> = groups().into_iter().filter(|other| *other != group).collect();
        let read = damaged.replica.reader().state_hash();
        assert!(read.as_ref().is_err_and(holdfast_kv::Error::is_corruption), "{read:?}");
        drop(damaged);
        cluster.run_until("it is replaced", PATIENCE, |cluster| {
            cluster.replica(machine, KEYSPACE).is_some_and(|hosted| hosted.group != group)
        })?;
        assert!(others.iter().all(|other| groups().contains(other)), "another one was retired");
        assert_eq!(cluster.boots(machine), 1);
        Ok(())
    });
}

/// The revisions that a watch has delivered, each with the node whose replica computed it.
type Delivered = Arc<Mutex<Vec<(u64, NodeId)>>>;

/// Watches the keyspace through a node, once that has a replica of it.
async fn watch(Process { node, .. }: Process, delivered: Delivered) {
    while !hosted(&node).is_some_and(|hosted| hosted.replica.is_led()) {
        sleep(Duration::from_millis(100)).await;
    }
    let deadline = Deadline::after(PATIENCE);
    let call = CallContext { identity: Identity::system(), deadline, direct: false };
    let keyspace = KEYSPACE.into();
    let request = Watch { keyspace, prefix: true, needs_leader: true, ..Watch::default() };
    let mut items = node.gateway().watch(&call, request);
    while let Some(Ok(item)) = items.next().await {
        if let WatchItem::Events { header, revisions, .. } = item {
            delivered.lock().extend(revisions.iter().map(|one| (one.revision.0, header.node)));
        }
    }
}

#[test]
fn an_open_watch_leaves_a_distrusted_replica_without_losing_an_event() {
    play(|cluster| {
        let machine = followers(cluster)?[0];
        let delivered = Delivered::default();
        let noted = delivered.clone();
        let companion: Companion = Arc::new(move |process| -> BoxFuture<'static, ()> {
            Box::pin(watch(process, noted.clone()))
        });
        cluster.set_companion(&companion);
        cluster.kill(machine);
        cluster.start(machine);
        // Later, the node's rounds are rare; each of them would trust the replica again.
        cluster.run_for(Duration::from_secs(30))?;
        write(cluster, 1, Arc::new(Mutex::new(true)));
        cluster.run_until("events arrive", PATIENCE, |_| delivered.lock().len() >= 3)?;
        let (id, trusted) = (node_id(cluster, machine), delivered.lock().len());
        cluster.run_until("more events arrive", PATIENCE, |cluster| {
            cluster.replica(machine, KEYSPACE).inspect(|hosted| hosted.replica.distrust(true));
            delivered.lock().len() >= trusted + 5
        })?;
        let delivered = delivered.lock();
        assert!(delivered[..trusted].iter().all(|(_, node)| *node == id), "{delivered:?}");
        assert!(delivered[trusted..].iter().all(|(_, node)| *node != id), "{delivered:?}");
        assert!(delivered.windows(2).all(|pair| pair[1].0 == pair[0].0 + 1), "{delivered:?}");
        Ok(())
    });
}
