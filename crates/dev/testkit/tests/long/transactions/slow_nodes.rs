//! Work across ranges finishes on nodes with slow disks or links, while clients keep writing.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use holdfast_model::limits::REQUEST_DEADLINE_MAX;
use holdfast_runtime::sleep;
use holdfast_testkit::sim::{Cluster, Slowness};
use holdfast_wire::v1::cluster_client::ClusterClient;
use holdfast_wire::v1::kv_client::KvClient;
use holdfast_wire::v1::txn_operation::Operation;
use holdfast_wire::v1::{
    CutRequest, MoveReplicaRequest, ReplaceKeyspaceRequest, SplitRangeRequest, TxnIncrement,
    TxnOperation, TxnRequest,
};
use tonic::Request;

use super::keyspaces::{OTHER, create_other};
use super::point;
use super::requests::{A, ALL, B, C, Key, increment, sums};
use super::scene::{BANK, PAUSE, Pending, SECOND, Scene, map, play, play_apart};

const SLOW_DISK: Slowness = Slowness { sync: SECOND, ..Slowness::NONE };
const DISTANT: Slowness = Slowness { round_trip: Duration::from_millis(400), ..Slowness::NONE };
/// Clients that write at once, and the time between their starts.
const WRITERS: u32 = 6;
const WRITER_GAP: Duration = Duration::from_millis(700);

/// Writes to three ranges: separately, and in one transaction.
const SEPARATE: &[&[Key]] = &[&[A], &[B], &[C]];
const TOGETHER: &[&[Key]] = &[&ALL];

/// Clients that keep writing.
struct Load {
    is_over: Rc<Cell<bool>>,
    clients: Pending<()>,
}

impl Load {
    /// Starts clients that each repeat the transactions on `groups`, all at once, with counters of
    /// their own. These may fail, as while a keyspace is replaced.
    fn start(scene: &mut Scene<'_>, groups: &'static [&'static [Key]]) -> Self {
        let is_over = Rc::new(Cell::new(false));
        let has_ended = is_over.clone();
        let clients = scene.connect(0, async move |channel| {
            let write = async |keys: &[Key], number: u32| {
                let names = keys.iter().map(|key| format!("{}{number}", key.name()));
                KvClient::new(channel.clone()).txn(patient(increment_named(names))).await
            };
            let writer = async |number: u32| {
                sleep(number * WRITER_GAP).await;
                while !has_ended.get() {
                    join_all(groups.iter().map(|keys| write(keys, number))).await;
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

fn increment_named(names: impl Iterator<Item = String>) -> TxnRequest {
    let step = |name: String| TxnOperation {
        operation: Some(Operation::Increment(TxnIncrement { key: name.into(), delta: 1 })),
    };
    TxnRequest { keyspace: BANK.into(), success: names.map(step).collect(), ..<_>::default() }
}

/// Returns a request with the longest deadline. The SDK would give up its attempts much sooner.
fn patient<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(REQUEST_DEADLINE_MAX);
    request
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
        let load = Load::start(scene, SEPARATE);
        let sent = scene.send_within(12 * SECOND, 0, increment(&ALL));
        assert_eq!(sums(scene.finish(sent)), [2, 2, 2]);
        load.stop(scene);
    });
}

/// Takes a cut while transactions never pause.
fn cut_succeeds(slowness: Slowness) {
    play(move |scene| {
        slow_down(scene, slowness);
        let load = Load::start(scene, TOGETHER);
        let request = CutRequest { keyspaces: vec![BANK.into()], ..CutRequest::default() };
        let taken = scene.connect(0, async |to| ClusterClient::new(to).cut(patient(request)).await);
        scene.finish(taken).expect("the cut succeeds");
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
        let load = Load::start(scene, TOGETHER);
        let parent = scene.range(B);
        let request = SplitRangeRequest { range_id: parent.0, ..SplitRangeRequest::default() };
        let requested = scene
            .connect(0, async move |to| ClusterClient::new(to).split_range(patient(request)).await);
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
        let load = Load::start(scene, SEPARATE);
        let with_id = map(scene.cluster).keyspace(OTHER).unwrap().id.0;
        let (name, with) = (BANK.into(), OTHER.into());
        let request = patient(ReplaceKeyspaceRequest { name, with, with_id, ..<_>::default() });
        let replaced =
            scene.connect(0, async |to| ClusterClient::new(to).replace_keyspace(request).await);
        scene.finish(replaced).expect("the replacement finishes");
        load.stop(scene);
    });
}

/// Moves a replica of the range of A from machine 2 to machine 3, while the machines `slow` are.
fn move_finishes(slow: &'static [usize], slowness: Slowness) {
    play_apart(C, move |scene| {
        slow.iter().for_each(|machine| scene.cluster.set_slowness(*machine, slowness));
        let load = Load::start(scene, &[&[A]]);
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
