//! Homes and parts that split during a transaction.

use super::point;
use super::requests::{A, ALL, B, in_session, increment, increment_if, sums};
use super::scene::{MOMENT, SECOND, play, play_apart};

#[test]
fn split_waits_for_a_prepared_part() {
    play(|scene| {
        let (votes, split) = (scene.hold(point::HAS_VOTES), scene.hold(point::PROPOSES_SPLIT));
        let parent = scene.request_split(B);
        scene.reach(&split);
        let sent = scene.send(0, increment_if(&ALL, &ALL));
        scene.reach(&votes);
        drop(split);
        scene.wait(2 * SECOND);
        assert_eq!(scene.range(B), parent, "the child has a claimed key");
        let put = scene.put(B, "5");
        drop(votes);
        assert_eq!(sums(scene.finish(sent)), [2, 2, 2]);
        scene.finish(put);
        scene.await_split(B, parent);
        assert_eq!(scene.values(), [2, 5, 2]);
    });
}

#[test]
fn transaction_starts_again_if_a_part_splits_before_its_prepare() {
    play(|scene| {
        let split = scene.hold(point::PROPOSES_SPLIT);
        let parent = scene.request_split(B);
        scene.reach(&split);
        let prepare = scene.hold_on(1, point::PROPOSES_PREPARE);
        let sent = scene.send(0, increment(&ALL));
        scene.reach(&prepare);
        drop(split);
        scene.await_split(B, parent);
        drop(prepare);
        assert_eq!(sums(scene.finish(sent)), [2, 2, 2]);
        assert_eq!(scene.values(), [2, 2, 2]);
    });
}

#[test]
fn attempt_of_a_parent_is_not_decided_at_its_child() {
    play(|scene| {
        let votes = scene.hold(point::HAS_VOTES);
        let sent = scene.send(0, increment(&ALL));
        scene.reach(&votes);
        scene.split(A);
        scene.lead(A, 2);
        assert_eq!(scene.values(), [1, 1, 1]);
        drop(votes);
        assert_eq!(sums(scene.finish(sent)), [2, 2, 2]);
        assert_eq!(scene.values(), [2, 2, 2]);
    });
}

/// The leader of the parts has no replica of the home, and its map does not show the split.
#[test]
fn attempt_of_a_child_is_not_resolved_by_its_parent() {
    play_apart(A, |scene| {
        let publication = scene.hold(point::PUBLISHES_SPLIT);
        scene.request_split(A);
        scene.reach(&publication);
        let finish = scene.hold(point::SENDS_FINISH);
        let resolver = scene.hold(point::RESOLVES);
        let sent = scene.send(3, increment(&ALL));
        scene.reach(&finish);
        scene.reach(&resolver);
        drop(resolver);
        scene.wait(MOMENT);
        drop((finish, publication));
        assert_eq!(sums(scene.finish(sent)), [2, 2, 2]);
        assert_eq!(scene.values(), [2, 2, 2]);
    });
}

#[test]
fn decision_and_results_outlast_splits_of_the_home_and_a_part() {
    play(|scene| {
        scene.open_session(A).unwrap();
        let (finish, resolver) = (scene.hold(point::SENDS_FINISH), scene.hold(point::RESOLVES));
        let sent = scene.send(0, in_session(increment(&ALL)));
        scene.reach(&finish);
        scene.split(A);
        drop(resolver);
        assert_eq!(scene.values(), [2, 2, 2], "the child knows the decision");
        drop(finish);
        drop(scene.finish(sent));
        scene.split(B);
        assert_eq!(sums(scene.execute(1, in_session(increment(&ALL)))), [2, 2, 2]);
        assert_eq!(scene.values(), [2, 2, 2]);
    });
}

#[test]
fn retry_keeps_its_results_after_a_split_has_divided_its_keys() {
    play(|scene| {
        scene.open_session(A).unwrap();
        let request = in_session(increment(&[A, A.sibling()]));
        let first = scene.execute(0, request.clone()).unwrap();
        scene.split(A);
        assert_eq!(sums(scene.execute(0, increment(&[A.sibling(), A]))), [2, 3]);
        let retry = scene.execute(1, request).unwrap();
        assert_eq!((retry.results, retry.revision), (first.results, first.revision));
        assert_eq!([A.sibling(), A].map(|key| scene.value(key)), [2, 3]);
    });
}
