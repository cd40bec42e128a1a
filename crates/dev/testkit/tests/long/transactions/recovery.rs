//! Forced recoveries that lose one step of a transaction in one range, while the others are intact.
//!
//! Intact ranges keep every acknowledged write, nothing commits that was never decided, and nothing
//! stays claimed. The transaction may survive in part.

use holdfast_client::{RecoveryOutcome, Unrecoverable};
use holdfast_runtime::sleep;
use holdfast_testkit::sim::LinkState;
use holdfast_wire::v1::ErrorCode;

use super::point;
use super::requests::{A, ALL, B, C, code, in_session, increment, sums};
use super::scene::{DEAD_AFTER, MOMENT, Scene, play_apart};

/// The machines with a majority of the range that is apart, and with all of it.
const MAJORITY: &[usize] = &[3, 4];
const WHOLE: &[usize] = &[2, 3, 4];

/// Keeps all further entries of the range that is apart from its future survivor.
fn detach_survivor(scene: &mut Scene<'_>) {
    scene.wait(MOMENT / 4);
    scene.cluster.set_links(&[2], MAJORITY, LinkState::Cut);
}

/// Loses `machines` permanently, and recovers the cluster.
fn lose(scene: &mut Scene<'_>, machines: &[usize], without_survivor: Unrecoverable) {
    let lost: Vec<_> = machines.iter().map(|machine| scene.id(*machine)).collect();
    scene.cluster.allow_lost_entries();
    machines.iter().for_each(|machine| scene.cluster.dismiss(*machine));
    scene.wait(DEAD_AFTER);
    scene.ask(async move |client| {
        let recovery = client.recovery();
        let recover =
            async || recovery.recover(&recovery.plan(&lost).await?, without_survivor).await;
        while !matches!(recover().await, Ok(RecoveryOutcome::Done { .. })) {
            sleep(MOMENT).await;
        }
    });
}

#[test]
fn lost_decision_aborts_the_remaining_parts_and_a_retry_runs_again() {
    play_apart(A, |scene| {
        scene.lead(C, 1);
        scene.open_session(A).unwrap();
        detach_survivor(scene);
        let finish = scene.hold_on(1, point::PROPOSES_FINISH);
        let _lost = scene.send(3, in_session(increment(&ALL)));
        scene.reach(&finish);
        assert_eq!(scene.value(B), 2);
        lose(scene, MAJORITY, Unrecoverable::Refuse);
        scene.lead(C, 0);
        assert_eq!(scene.values(), [1, 2, 1]);
        drop(finish);
        assert_eq!(sums(scene.execute(0, in_session(increment(&ALL)))), [2, 3, 2]);
    });
}

#[test]
fn decision_whose_deletion_is_lost_is_finished_again_without_effect() {
    play_apart(A, |scene| {
        let forget = scene.hold(point::FORGETS);
        assert_eq!(sums(scene.execute(3, increment(&ALL))), [2, 2, 2]);
        detach_survivor(scene);
        drop(forget);
        scene.wait(MOMENT);
        let finish = scene.hold(point::PROPOSES_FINISH);
        lose(scene, MAJORITY, Unrecoverable::Refuse);
        scene.reach(&finish);
        drop(finish);
        scene.wait(MOMENT);
        assert_eq!(scene.values(), [2, 2, 2]);
    });
}

#[test]
fn share_whose_prepare_is_lost_is_neither_acknowledged_nor_awaited() {
    play_apart(B, |scene| {
        detach_survivor(scene);
        let finish = scene.hold_on(3, point::PROPOSES_FINISH);
        let sent = scene.send(0, increment(&ALL));
        scene.reach(&finish);
        lose(scene, MAJORITY, Unrecoverable::Refuse);
        assert_eq!(scene.values(), [2, 1, 2]);
        let outcome = code(&scene.finish(sent));
        assert_eq!(outcome, Some(ErrorCode::OutcomeUnknown), "a share is lost");
    });
}

#[test]
fn part_whose_finish_is_lost_commits_only_if_the_decision_is_still_there() {
    for is_kept in [true, false] {
        play_apart(B, move |scene| {
            let _forget = is_kept.then(|| scene.hold(point::FORGETS));
            finish_without_the_survivor(scene);
            lose(scene, MAJORITY, Unrecoverable::Refuse);
            assert_eq!(scene.values(), [2, 1 + i64::from(is_kept), 2]);
        });
    }
}

#[test]
fn survivor_from_before_a_finish_and_a_split_aborts_its_part() {
    play_apart(B, |scene| {
        let (_forget, split) = (scene.hold(point::FORGETS), scene.hold(point::PROPOSES_SPLIT));
        let parent = scene.request_split(B);
        scene.reach(&split);
        finish_without_the_survivor(scene);
        drop(split);
        scene.await_split(B, parent);
        // Without a survivor of the child, the parent would keep its whole span.
        scene.place(B, [0, 3, 4]);
        let resolver = scene.hold(point::RESOLVES);
        lose(scene, MAJORITY, Unrecoverable::Refuse);
        let lower = scene.get(B.sibling());
        scene.wait(5 * MOMENT);
        assert!(lower.is_finished(), "the survivor has kept a part with keys outside its span");
        drop(resolver);
        assert_eq!((scene.values(), scene.finish(lower)), ([2, 2, 2], 0));
    });
}

/// Runs a transaction with a key in each half of the range that is apart. The survivor gets only
/// the prepare.
fn finish_without_the_survivor(scene: &mut Scene<'_>) {
    let votes = scene.hold(point::HAS_VOTES);
    let sent = scene.send(0, increment(&[A, B, B.sibling(), C]));
    scene.reach(&votes);
    detach_survivor(scene);
    drop(votes);
    assert_eq!(sums(scene.finish(sent)), [2, 2, 1, 2]);
    scene.wait(MOMENT);
}

#[test]
fn home_that_is_created_again_aborts_the_parts_while_it_is_suspended() {
    play_apart(A, |scene| {
        let finish = scene.hold(point::SENDS_FINISH);
        let _lost = scene.send(3, increment(&ALL));
        scene.reach(&finish);
        lose(scene, WHOLE, Unrecoverable::Suspended);
        assert_eq!([B, C].map(|key| scene.value(key)), [1, 1]);
    });
}

#[test]
fn part_that_is_created_again_confirms_the_finish_while_it_is_suspended() {
    play_apart(B, |scene| {
        let finish = scene.hold_on(3, point::PROPOSES_FINISH);
        let sent = scene.send(0, increment(&ALL));
        scene.reach(&finish);
        lose(scene, WHOLE, Unrecoverable::Suspended);
        assert_eq!([A, C].map(|key| scene.value(key)), [2, 2]);
        assert_eq!(code(&scene.finish(sent)), Some(ErrorCode::OutcomeUnknown));
    });
}

#[test]
fn coordinator_that_outlives_its_decision_does_not_acknowledge_the_aborted_parts() {
    play_apart(A, |scene| {
        scene.place(A, [0, 3, 4]);
        let (finish, resolver) = (scene.hold(point::SENDS_FINISH), scene.hold(point::RESOLVES));
        let sent = scene.send(0, increment(&ALL));
        scene.reach(&finish);
        scene.place(A, [3, 2, 4]);
        lose(scene, WHOLE, Unrecoverable::Empty);
        drop(resolver);
        // A replay takes these versions for those of the transaction.
        assert_eq!([B, C].map(|key| sums(scene.execute(0, increment(&[key])))), [[2], [2]]);
        assert!(!sent.is_finished());
        drop(finish);
        let outcome = code(&scene.finish(sent));
        assert_eq!(outcome, Some(ErrorCode::OutcomeUnknown), "no write of it has survived");
    });
}
