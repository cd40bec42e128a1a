//! Transactions that need the same keys. The younger one waits, or the older one aborts it.

use holdfast_env::marks;
use holdfast_testkit::sim::LinkState;
use holdfast_wire::v1::TxnRequest;
use holdfast_wire::v1::compare::Target;

use super::point;
use super::requests::{A, ALL, B, C, D, Key, in_session_at, increment, increment_if, sums};
use super::scene::{MOMENT, SECOND, Scene, play, play_at};

/// The last cluster version with nodes that ignore wounds.
const VERSION_WITHOUT_WOUNDS: u32 = 6;

#[test]
fn older_transaction_breaks_a_deadlock_by_wounding_the_younger_one() {
    play(|scene| {
        let _marks = marks::listen();
        resolve_deadlock(scene);
        assert!(marks::passed(marks::TXN_WOUNDED) > 0);
    });
}

#[test]
fn deadlock_is_broken_before_the_upgrade() {
    play_at(VERSION_WITHOUT_WOUNDS, resolve_deadlock);
}

/// Lets an older transaction claim B and a younger one C, before each needs the other's key.
fn resolve_deadlock(scene: &mut Scene<'_>) {
    // Opens the stream that the delayed prepare takes.
    assert_eq!(sums(scene.execute(0, increment(&[C]))), [2]);
    scene.cluster.set_link(0, 2, LinkState::Held);
    let older = scene.send(0, increment(&ALL));
    scene.wait(MOMENT / 6);
    let votes = scene.hold_on(1, point::HAS_VOTES);
    let younger = scene.send(1, increment(&[B, C]));
    scene.reach(&votes);
    drop(votes);
    scene.cluster.repair_links();
    scene.wait(SECOND);
    assert!(older.is_finished() && younger.is_finished(), "the transactions are deadlocked");
    assert_eq!(sums(scene.finish(older)), [2, 2, 3]);
    assert_eq!(sums(scene.finish(younger)), [3, 4]);
}

#[test]
fn waiting_transactions_commit_in_the_order_of_their_age() {
    play(|scene| {
        let votes = scene.hold_on(0, point::HAS_VOTES);
        let _first = scene.send(0, increment(&[A, C]));
        scene.reach(&votes);
        let waiting = [[B, C], [A, C]].repeat(4).into_iter().map(|keys| {
            scene.wait(MOMENT / 6);
            scene.send(2, increment(&keys))
        });
        let waiting: Vec<_> = waiting.collect();
        scene.wait(MOMENT);
        drop(votes);
        let order = waiting.into_iter().map(|sent| sums(scene.finish(sent))[1]);
        assert_eq!(order.collect::<Vec<_>>(), Vec::from_iter(3..=10));
    });
}

#[test]
fn retry_without_a_session_keeps_its_age() {
    play(|scene| {
        let votes = scene.hold_on(0, point::HAS_VOTES);
        let _first = scene.send(0, increment(&[A, C]));
        scene.reach(&votes);
        let timed_out = scene.send_within(MOMENT, 1, increment(&[B, C]));
        scene.finish(timed_out).unwrap_err();
        let younger = scene.send(1, increment(&[B.sibling(), C]));
        scene.wait(MOMENT);
        let retry = scene.send(1, increment(&[B, C]));
        scene.wait(MOMENT);
        drop(votes);
        assert_eq!([retry, younger].map(|sent| sums(scene.finish(sent))[1]), [3, 4]);
    });
}

/// Reads `keys`, and returns a transaction that increments them unless they have changed.
fn increment_if_unchanged(scene: &mut Scene<'_>, keys: [Key; 2]) -> TxnRequest {
    let mut request = increment_if(&keys, &keys);
    for (compare, key) in request.compares.iter_mut().zip(keys) {
        let entry = scene.ask(async move |client| client.get(key).await.unwrap().unwrap());
        compare.target = Some(Target::Revision(entry.revision.0));
    }
    request
}

#[test]
fn client_that_has_lost_beats_an_earlier_request_until_it_has_won() {
    play(|scene| {
        scene.open_session(A).unwrap();
        let outdated = increment_if_unchanged(scene, [A, C]);
        scene.execute(0, increment(&[C])).unwrap();
        assert!(!scene.execute(0, in_session_at(1, outdated)).unwrap().succeeded);
        for (seq, has_head_start) in [(2, true), (3, false)] {
            scene.wait(3 * SECOND);
            let [own, rival] = [[A, C], [B, C]].map(|keys| increment_if_unchanged(scene, keys));
            // The rival has claimed C, but has not decided yet.
            let votes = scene.hold_on(1, point::HAS_VOTES);
            let rival = scene.send(1, rival);
            scene.reach(&votes);
            let own = scene.send(0, in_session_at(seq, own));
            scene.wait(MOMENT);
            drop(votes);
            let outcomes = [own, rival].map(|sent| scene.finish(sent).unwrap().succeeded);
            assert_eq!(outcomes, [has_head_start, !has_head_start], "request {seq}");
        }
    });
}

#[test]
fn loser_does_not_wait_for_the_older_requests_of_its_home() {
    play(|scene| {
        let outdated = increment_if_unchanged(scene, [A, B]);
        scene.execute(0, increment(&[A])).unwrap();
        let votes = scene.hold_on(0, point::HAS_VOTES);
        let _older = scene.send(0, increment(&[A, C]));
        scene.reach(&votes);
        scene.wait(MOMENT);
        let loser = scene.send(0, outdated);
        scene.wait(SECOND);
        assert!(loser.is_finished(), "it waits for a turn");
        assert!(!scene.finish(loser).unwrap().succeeded);
    });
}

#[test]
fn contention_makes_progress_before_the_upgrade() {
    play_at(VERSION_WITHOUT_WOUNDS, |scene| {
        let orders = [[A, B, C], [B, C, A], [C, A, B], [A, C, B], [B, A, C], [C, B, A]];
        let votes = scene.hold(point::HAS_VOTES);
        let ring = [[A, B], [B, C], [C, A]].map(|keys| scene.send(0, increment(&keys)));
        scene.wait(MOMENT);
        let mut sent = Vec::from(ring);
        for (number, keys) in orders.repeat(3).into_iter().enumerate() {
            sent.push(scene.send(number % 3, increment(&keys)));
            sent.push(scene.send(number % 3, increment(&keys[..1])));
            sent.push(scene.send(number % 3, increment_if(&keys, &[keys[0].sibling()])));
        }
        drop(votes);
        scene.wait(5 * SECOND);
        assert!(sent.iter().all(|sent| sent.is_finished()), "a transaction is still waiting");
        sent.into_iter().for_each(|sent| drop(scene.finish(sent).unwrap()));
        assert_eq!(scene.values(), [1 + 2 + 18 + 6; 3]);
    });
}

#[test]
fn waiting_transaction_writes_nothing_to_uncontested_ranges() {
    play(|scene| {
        let votes = scene.hold_on(0, point::HAS_VOTES);
        let _older = scene.send(0, increment(&[A, C]));
        scene.reach(&votes);
        scene.wait(MOMENT);
        let younger = scene.send(0, increment(&ALL));
        scene.wait(SECOND);
        let before = scene.applied(B);
        scene.wait(2 * SECOND);
        assert!(scene.applied(B) - before <= 2, "parts are stored and aborted again and again");
        drop(votes);
        assert_eq!(sums(scene.finish(younger)), [3, 2, 3]);
    });
}

#[test]
fn transaction_that_waits_for_a_part_does_not_block_its_home() {
    play(|scene| {
        let votes = scene.hold_on(1, point::HAS_VOTES);
        let older = scene.send(1, increment(&[B, C]));
        scene.reach(&votes);
        scene.wait(MOMENT);
        let blocked = scene.send(0, increment(&[A, C]));
        scene.wait(MOMENT);
        let behind = [(); 10].map(|()| {
            scene.wait(SECOND / 10);
            scene.send(0, increment(&[A, D]))
        });
        scene.wait(2 * SECOND);
        assert!(
            behind.iter().all(|sent| sent.is_finished()),
            "they wait for a key they do not need"
        );
        drop(votes);
        assert!(scene.finish(older).is_ok() && scene.finish(blocked).is_ok());
        assert_eq!(scene.values(), [12, 2, 3]);
    });
}
