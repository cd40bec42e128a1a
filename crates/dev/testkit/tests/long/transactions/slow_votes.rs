//! Parts that take long to try their share.

use holdfast_client::Operation;

use super::point;
use super::requests::{A, B};
use super::scene::{SECOND, play};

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
