//! Transactions that keep giving way to an older one, which holds the key C.

use super::point;
use super::requests::{A, ALL, B, C, increment, sums};
use super::scene::{MOMENT, SECOND, Scene, play, replica};

#[test]
fn retries_write_nothing_to_uncontested_ranges() {
    play(|scene| {
        let applied = |scene: &Scene<'_>| {
            let hosted = replica(scene.cluster, 1, scene.range(B)).unwrap();
            hosted.replica.reader().point().index.0
        };
        let votes = scene.hold_on(0, point::HAS_VOTES);
        let _older = scene.send(0, increment(&[A, C]));
        scene.reach(&votes);
        scene.wait(MOMENT);
        let younger = scene.send(0, increment(&ALL));
        scene.wait(SECOND);
        let before = applied(scene);
        scene.wait(2 * SECOND);
        assert!(applied(scene) - before <= 2, "parts are stored and aborted again and again");
        drop(votes);
        assert_eq!(sums(scene.finish(younger)), [3, 2, 3]);
    });
}

#[test]
fn blocked_request_delays_those_behind_it_only_once() {
    play(|scene| {
        let votes = scene.hold_on(1, point::HAS_VOTES);
        let older = scene.send(1, increment(&[B, C]));
        scene.reach(&votes);
        scene.wait(MOMENT);
        let blocked = scene.send(0, increment(&[A, C]));
        scene.wait(MOMENT);
        let behind = [(); 10].map(|()| {
            scene.wait(SECOND / 10);
            scene.send(0, increment(&[A, B]))
        });
        scene.wait(2 * SECOND);
        assert!(behind.iter().all(|sent| sent.is_finished()), "they pass one by one");
        drop(votes);
        assert!(scene.finish(older).is_ok() && scene.finish(blocked).is_ok());
        assert_eq!(scene.values(), [12, 12, 3]);
    });
}
