//! Work across ranges finishes on nodes with slow disks or links, while clients keep writing.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_client::{Client, Operation};
use holdfast_runtime::sleep;
use holdfast_testkit::sim::{Cluster, Slowness};
use holdfast_wire::v1::cluster_client::ClusterClient;
use holdfast_wire::v1::{CutRequest, MoveReplicaRequest, SplitRangeRequest};

use super::keyspaces::{create_other, swap};
use super::point;
use super::requests::{A, ALL, B, C, increment, sums};
use super::scene::{BANK, PAUSE, Pending, SECOND, Scene, map, play, play_apart};

const SLOW_DISK: Slowness = Slowness { sync: SECOND, ..Slowness::NONE };
const DISTANT: Slowness = Slowness { round_trip: Duration::from_millis(400), ..Slowness::NONE };
/// Clients that write at once, and the time between their starts.
const WRITERS: u32 = 6;
const WRITER_GAP: Duration = Duration::from_millis(700);

/// Clients that keep writing.
struct Load {
    is_over: Rc<Cell<bool>>,
    clients: Pending<()>,
}

impl Load {
    /// Starts clients that repeat `write` with their number, and lets them get going.
    fn start(scene: &mut Scene<'_>, write: impl AsyncFn(&Client, u32) + 'static) -> Self {
        let is_over = Rc::new(Cell::new(false));
        let has_ended = is_over.clone();
        let clients = scene.begin(async move |client| {
            let writer = async |number: u32| {
                sleep(number * WRITER_GAP).await;
                while !has_ended.get() {
                    write(&client, number).await;
                    sleep(PAUSE).await;
                }
            };
            join_all((0..WRITERS).map(writer)).await;
        });
        scene.wait(WRITERS * WRITER_GAP + SECOND);
        Self { is_over, clients }
    }

    fn stop(self, scene: &mut Scene<'_>) {
        self.is_over.set(true);
        slow_down(scene, Slowness::NONE);
        scene.finish(self.clients);
    }
}

/// Writes a key in each of three ranges. It may fail, as while a keyspace is replaced.
async fn put(client: &Client, number: u32) {
    let puts = ALL.map(|key| client.put(format!("{}{number}", key.name()), "1").into_future());
    join_all(puts).await;
}

/// Does the same in one transaction.
async fn transact(client: &Client, number: u32) {
    let steps = ALL.map(|key| Operation::put(format!("{}{number}", key.name()), "1"));
    let _ = steps.into_iter().fold(client.txn(), |txn, step| txn.then(step)).await;
}

fn slow_down(scene: &mut Scene<'_>, slowness: Slowness) {
    (0..scene.cluster.nodes()).for_each(|machine| scene.cluster.set_slowness(machine, slowness));
}

#[test]
fn transaction_prepares_each_part_once_although_its_vote_takes_seconds() {
    play(|scene| {
        let vote = scene.hold(point::RETURNS_VOTE);
        let sent = scene.send(0, increment(&[A, B]));
        scene.reach(&vote);
        scene.wait(10 * SECOND);
        assert_eq!(vote.arrivals(), 1, "the part was prepared again");
        drop(vote);
        assert_eq!(sums(scene.finish(sent)), [2, 2]);
    });
}

#[test]
fn transaction_on_slow_disks_takes_only_the_time_of_its_commits() {
    play(|scene| {
        slow_down(scene, SLOW_DISK);
        let load = Load::start(scene, put);
        let sent = scene.send_within(12 * SECOND, 0, increment(&ALL));
        assert_eq!(sums(scene.finish(sent)), [2, 2, 2]);
        load.stop(scene);
    });
}

/// Takes a cut while transactions never pause. A client may have to ask twice.
fn cut_succeeds(slowness: Slowness) {
    play(move |scene| {
        slow_down(scene, slowness);
        let load = Load::start(scene, transact);
        scene.ask(async |client| {
            let request = CutRequest { keyspaces: vec![BANK.into()], ..CutRequest::default() };
            if client.backups().cut(request.clone()).await.is_err() {
                client.backups().cut(request).await.expect("the cut succeeds");
            }
        });
        load.stop(scene);
    });
}

#[test]
fn cut_succeeds_on_slow_disks() {
    cut_succeeds(SLOW_DISK);
}

#[test]
fn cut_succeeds_between_distant_nodes() {
    cut_succeeds(DISTANT);
}

/// Splits a range in which transactions never pause.
fn split_finishes(slowness: Slowness) {
    play(move |scene| {
        slow_down(scene, slowness);
        let load = Load::start(scene, transact);
        let parent = scene.range(B);
        let request = SplitRangeRequest { range_id: parent.0, ..SplitRangeRequest::default() };
        // The SDK would give up its attempts sooner than a commit takes.
        let requested =
            scene.connect(0, async move |to| ClusterClient::new(to).split_range(request).await);
        scene.finish(requested).expect("the split is accepted");
        scene.await_split(B, parent);
        load.stop(scene);
    });
}

#[test]
fn split_finishes_on_slow_disks() {
    split_finishes(SLOW_DISK);
}

#[test]
fn split_finishes_between_distant_nodes() {
    split_finishes(DISTANT);
}

#[test]
fn keyspace_is_replaced_on_slow_disks() {
    play(|scene| {
        scene.ask(create_other);
        slow_down(scene, SLOW_DISK);
        let load = Load::start(scene, put);
        scene.ask(swap);
        load.stop(scene);
    });
}

/// Moves a replica of the range of A from machine 2 to machine 3, while the machines `slow` are.
fn move_finishes(slow: &'static [usize], slowness: Slowness) {
    play_apart(C, move |scene| {
        slow.iter().for_each(|machine| scene.cluster.set_slowness(*machine, slowness));
        let load = Load::start(scene, async |client, _| drop(client.put(A, "1").await));
        let range = scene.range(A);
        let (from, to) = (scene.id(2), scene.id(3));
        let request =
            MoveReplicaRequest { range_id: range.0, from_node_id: from.0, to_node_id: to.0 };
        let requested = scene.connect(0, async move |channel| {
            while ClusterClient::new(channel.clone()).move_replica(request).await.is_err() {
                sleep(PAUSE).await;
            }
        });
        scene.finish(requested);
        scene.until("the replica has moved", |cluster: &Cluster| {
            let hosts = map(cluster).ranges[&range].replicas.clone();
            hosts.iter().all(|replica| replica.node != from)
        });
        load.stop(scene);
    });
}

#[test]
fn replica_moves_to_a_distant_node_with_a_slow_disk() {
    move_finishes(&[3], Slowness { sync: SECOND, ..DISTANT });
}

#[test]
fn replica_moves_to_a_node_with_a_lossy_link() {
    move_finishes(&[3], Slowness { loss_percent: 20, ..Slowness::NONE });
}

#[test]
fn replica_moves_while_all_disks_are_slow() {
    move_finishes(&[0, 1, 2, 3, 4], SLOW_DISK);
}
