//! Parts that take long to try their share, or to commit their vote.

use holdfast_client::Operation;
use holdfast_testkit::sim::Slowness;

use super::point;
use super::requests::{A, ALL, B, increment, sums};
use super::scene::{SECOND, Scene, play};

#[test]
fn deletion_of_an_interval_is_not_restarted_while_a_part_tries_it() {
    play(|scene| {
        let vote = scene.hold(point::RETURNS_VOTE);
        let sent = scene.begin(async |client| {
            let txn = client.txn().then(Operation::increment(A, 1));
            txn.then(Operation::delete_prefix(B)).await
        });
        scene.reach(&vote);
        scene.wait(4 * SECOND);
        assert_eq!(vote.arrivals(), 1, "the part has tried the deletion again");
        drop(vote);
        assert_eq!(scene.finish(sent).unwrap().results[1].count, 1);
        assert_eq!(scene.values(), [2, 0, 1]);
    });
}

/// Returns the number of attempts that machine 0 has aborted without a conflict.
fn aborted_attempts(scene: &Scene<'_>) -> u64 {
    let metrics = scene.cluster.node(0).unwrap().metrics().render().unwrap();
    let series = metrics.lines().find(|line| line.contains("=\"aborted\"")).unwrap();
    series.rsplit(' ').next().unwrap().parse().unwrap()
}

#[test]
fn transactions_on_slow_disks_need_one_attempt() {
    play(|scene| {
        let slow = Slowness { sync: SECOND * 11 / 10, ..Slowness::NONE };
        (0..3).for_each(|machine| scene.cluster.set_slowness(machine, slow));
        for sum in [2, 3, 4] {
            assert_eq!(sums(scene.execute(0, increment(&ALL))), [sum; 3]);
        }
        assert_eq!(aborted_attempts(scene), 0);
        (0..3).for_each(|machine| scene.cluster.set_slowness(machine, Slowness::NONE));
    });
}
