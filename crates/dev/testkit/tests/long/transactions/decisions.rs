//! Coordinators and parts that are slow, deposed, cut off or killed.

use std::time::Duration;

use holdfast_testkit::sim::{Cluster, LinkState};
use holdfast_wire::v1::ErrorCode;

use super::point;
use super::requests::{A, ALL, B, C, code, in_session, increment, sums};
use super::scene::{MOMENT, SECOND, Scene, play, play_apart, replica};

/// Longest time for which the claims of a lost coordinator may block keys.
const BLOCKED_MAX: Duration = Duration::from_secs(3);

/// The steps of a transaction, each with the value that the keys get if its coordinator is lost.
const STEPS: [(&str, i64); 6] = [
    (point::PROPOSES_PREPARE, 1),
    (point::RETURNS_VOTE, 1),
    (point::HAS_VOTES, 1),
    (point::SENDS_FINISH, 2),
    (point::PROPOSES_FINISH, 2),
    (point::FORGETS, 2),
];

#[test]
fn claims_end_within_three_seconds_if_the_coordinator_is_killed_at_any_step() {
    lose_coordinator(|scene| scene.cluster.kill(0), |scene| scene.cluster.start(0));
}

fn lose_coordinator(lose: fn(&mut Scene<'_>), repair: fn(&mut Scene<'_>)) {
    for (step, value) in STEPS {
        play(move |scene| {
            scene.open_session(A).unwrap();
            let barrier = scene.hold(step);
            let _lost = scene.send(0, in_session(increment(&ALL)));
            scene.reach(&barrier);
            lose(scene);
            drop(barrier);
            scene.wait(MOMENT);
            let writes = [B, C].map(|key| scene.send(1, increment(&[key])));
            scene.wait(BLOCKED_MAX - MOMENT);
            for write in writes {
                assert!(write.is_finished(), "a key stays claimed after a loss at {step:?}");
                assert_eq!(sums(scene.finish(write)), [value + 1], "{step}");
            }
            let retry = sums(scene.execute(1, in_session(increment(&ALL))));
            assert_eq!(retry, if value == 2 { [2, 2, 2] } else { [2, 3, 3] }, "{step}");
            repair(scene);
            scene.wait(SECOND);
            assert_eq!(scene.values(), [2, 3, 3], "{step}");
        });
    }
}

#[test]
fn parts_wait_for_a_slow_coordinator_whatever_the_clocks_say() {
    play(|scene| {
        let votes = scene.hold(point::HAS_VOTES);
        let sent = scene.send(0, increment(&ALL));
        scene.reach(&votes);
        let clocks = [0, 1, 2].map(|machine| scene.cluster.clock(machine));
        clocks.iter().for_each(|clock| clock.jump_wall_ahead(60 * SECOND));
        scene.wait(4 * SECOND);
        clocks.iter().for_each(|clock| clock.jump_wall_back(60 * SECOND));
        drop(votes);
        assert_eq!(sums(scene.finish(sent)), [2, 2, 2]);
        assert_eq!(scene.values(), [2, 2, 2]);
    });
}

#[test]
fn decision_that_the_next_leader_commits_reaches_all_parts() {
    play_apart(A, |scene| {
        let votes = scene.hold(point::HAS_VOTES);
        let held = [point::SENDS_FINISH, point::RESOLVES].map(|point| scene.hold(point));
        // A sleeping leader would propose nothing without a response of its followers.
        scene.execute(3, increment(&[A.sibling()])).unwrap();
        let sent = scene.send_within(SECOND, 3, increment(&ALL));
        scene.reach(&votes);
        // The followers get the decision. The coordinator never learns that, but reaches the parts.
        scene.cluster.set_links(&[3], &[2, 4], LinkState::OneWay { to: 3 });
        drop(votes);
        scene.wait(MOMENT / 4);
        scene.cluster.set_links(&[3], &[2, 4], LinkState::Cut);
        scene.reach(&held[0]);
        assert_eq!(code(&scene.finish(sent)), Some(ErrorCode::OutcomeUnknown));
        scene.cluster.repair_links();
        let home = scene.range(A);
        scene.until("the coordinator knows the decision", |cluster| {
            !replica(cluster, 3, home).unwrap().replica.reader().decisions().is_empty()
        });
        scene.wait(MOMENT);
        drop(held);
        assert_eq!(scene.values(), [2, 2, 2]);
    });
}

#[test]
fn deposed_coordinator_does_not_decide_at_its_successor() {
    play(|scene| depose_before_the_decision(scene, 2));
}

#[test]
fn coordinator_that_is_elected_again_does_not_decide_its_earlier_attempt() {
    play(|scene| depose_before_the_decision(scene, 0));
}

/// Has another leader abort the parts, and lets the coordinator continue once `leader` leads.
fn depose_before_the_decision(scene: &mut Scene<'_>, leader: usize) {
    let votes = scene.hold(point::HAS_VOTES);
    let sent = scene.send(0, increment(&ALL));
    scene.reach(&votes);
    scene.lead(A, 2);
    assert_eq!(scene.values(), [1, 1, 1]);
    scene.lead(A, leader);
    drop(votes);
    assert_eq!(sums(scene.finish(sent)), [2, 2, 2]);
    assert_eq!(scene.values(), [2, 2, 2]);
}

#[test]
fn decision_is_kept_for_a_part_that_misses_its_finish() {
    play(|scene| {
        let _finish = scene.hold_on(2, point::PROPOSES_FINISH);
        let _lost = scene.send(0, increment(&ALL));
        scene.wait(2 * SECOND);
        assert_eq!(scene.value(B), 2);
        scene.cluster.kill(0);
        scene.lead(C, 1);
        assert_eq!(scene.values(), [2, 2, 2]);
    });
}

#[test]
fn delayed_prepare_does_not_write_again_after_the_transaction() {
    play(|scene| {
        // Opens the stream that the prepare takes.
        assert_eq!(sums(scene.execute(0, increment(&[B]))), [2]);
        let forget = scene.hold(point::FORGETS);
        // The first prepare stays in the network while the next leader of its range votes.
        scene.cluster.set_link(0, 1, LinkState::Held);
        let sent = scene.send(0, increment(&[A, B]));
        scene.wait(MOMENT / 4);
        scene.lead(B, 2);
        assert_eq!(sums(scene.finish(sent)), [2, 3]);
        scene.lead(B, 1);
        let vote = scene.hold(point::RETURNS_VOTE);
        scene.cluster.repair_links();
        scene.reach(&vote);
        drop(vote);
        assert_eq!(scene.values(), [2, 3, 1]);
        drop(forget);
    });
}

#[test]
fn neither_a_request_nor_its_retry_is_acknowledged_before_all_parts_have_finished() {
    play(|scene| {
        scene.open_session(A).unwrap();
        let finish = scene.hold_on(2, point::PROPOSES_FINISH);
        let first = scene.send(0, in_session(increment(&ALL)));
        scene.reach(&finish);
        let retry = scene.send(1, in_session(increment(&ALL)));
        scene.wait(MOMENT);
        let is_acknowledged = first.is_finished() || retry.is_finished();
        assert!(!is_acknowledged, "a follower read would miss an acknowledged write");
        drop(finish);
        assert_eq!([first, retry].map(|sent| sums(scene.finish(sent))), [[2, 2, 2]; 2]);
        assert_eq!(scene.values(), [2, 2, 2]);
    });
}

#[test]
fn results_of_parts_that_have_finished_by_themselves_are_replayed() {
    play(|scene| {
        let finish = scene.hold(point::SENDS_FINISH);
        let sent = scene.send(0, increment(&ALL));
        scene.reach(&finish);
        let written = scene.ask(async |client| client.get(B).send().await.unwrap().entry.unwrap());
        assert_eq!(sums(scene.execute(1, increment(&[B]))), [3]);
        drop(finish);
        let outcome = scene.finish(sent);
        assert_eq!(outcome.as_ref().unwrap().results[1].revision, written.revision.0);
        assert_eq!(sums(outcome), [2, 2, 2]);
    });
}

#[test]
fn replayed_results_are_not_trusted_after_the_term_of_the_attempt() {
    play(|scene| {
        scene.open_session(A).unwrap();
        let (finish, replay) = (scene.hold(point::SENDS_FINISH), scene.hold(point::REPLAYS));
        let sent = scene.send(0, in_session(increment(&ALL)));
        scene.reach(&finish);
        assert_eq!(scene.values(), [2, 2, 2]);
        drop(finish);
        scene.reach(&replay);
        scene.lead(A, 2);
        drop(replay);
        assert_eq!(code(&scene.finish(sent)), Some(ErrorCode::OutcomeUnknown));
        assert_eq!(sums(scene.execute(0, in_session(increment(&ALL)))), [2, 2, 2]);
    });
}

#[test]
fn keys_stay_claimed_while_the_home_has_no_quorum_and_the_status_reports_it() {
    play_apart(A, |scene| {
        let finish = scene.hold(point::SENDS_FINISH);
        let _lost = scene.send(3, increment(&[A, B]));
        scene.reach(&finish);
        scene.cluster.kill(3);
        scene.cluster.kill(4);
        drop(finish);
        let blocked = scene.get(B);
        scene.wait(8 * SECOND);
        assert!(!blocked.is_finished(), "a part has ended without its home");
        scene.ask(async |client| client.put(B.name() + "unclaimed", "1").await.unwrap());
        let problem = blockage(scene.cluster).expect("the leader of the part reports it");
        for range in [A, B].map(|key| scene.range(key)) {
            assert!(problem.contains(&format!("range {}", range.0)), "{problem}");
        }
        let page = scene.cluster.node(0).unwrap().metrics().render().unwrap();
        for name in ["holdfast_blocked_transaction_seconds", "holdfast_prepared_transactions"] {
            let lines = page.lines().filter(|line| line.starts_with(name));
            let mut values = lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
            assert!(values.any(|value| value > 0.0), "{name}");
        }
        scene.cluster.start(4);
        assert_eq!(scene.finish(blocked), 2);
        scene.until("the problem has ended", |cluster| blockage(cluster).is_none());
    });
}

/// Returns what the node of machine 0 reports about a blocked transaction.
fn blockage(cluster: &Cluster) -> Option<String> {
    let mut problems = cluster.node(0)?.problems().into_iter();
    problems.find(|problem| problem.contains("is blocked by a transaction"))
}

#[test]
fn part_without_a_quorum_does_not_keep_the_keys_of_other_parts_claimed() {
    play_apart(C, |scene| {
        scene.isolate(3);
        scene.isolate(4);
        let sent = scene.send(0, increment(&ALL));
        scene.wait(2 * SECOND);
        for _ in 0..8 {
            let write = scene.send(0, increment(&[B]));
            scene.wait(MOMENT);
            assert!(write.is_finished(), "a key of a healthy range stays claimed");
        }
        scene.cluster.repair_links();
        assert_eq!(sums(scene.finish(sent)), [2, 10, 2]);
    });
}

mod extended {
    use super::*;

    #[test]
    fn claims_end_within_three_seconds_if_the_coordinator_is_cut_off_at_any_step() {
        lose_coordinator(|scene| scene.isolate(0), |scene| scene.cluster.repair_links());
    }

    #[test]
    fn transaction_runs_once_if_the_leader_of_a_part_is_killed_at_any_step() {
        for (step, _) in STEPS {
            play(move |scene| {
                let barrier = scene.hold(step);
                let sent = scene.send(0, increment(&ALL));
                scene.reach(&barrier);
                scene.cluster.kill(2);
                drop(barrier);
                assert_eq!(sums(scene.finish(sent)), [2, 2, 2], "{step}");
                assert_eq!(scene.values(), [2, 2, 2], "{step}");
            });
        }
    }

    #[test]
    fn part_and_decision_move_to_other_nodes_with_their_ranges() {
        play_apart(A, |scene| {
            let finish = scene.hold(point::PROPOSES_FINISH);
            let _sent = scene.send(3, increment(&[A, B]));
            scene.reach(&finish);
            scene.place(A, [0, 2, 4]);
            scene.place(B, [4, 1, 2]);
            let write = scene.send(4, increment(&[B]));
            scene.wait(MOMENT);
            drop(finish);
            assert_eq!(sums(scene.finish(write)), [3]);
            assert_eq!(scene.values(), [2, 3, 1]);
        });
    }

    #[test]
    fn decision_that_commits_after_the_deadline_reaches_all_parts() {
        play_apart(A, |scene| {
            let votes = scene.hold(point::HAS_VOTES);
            let sent = scene.send_within(MOMENT, 3, increment(&ALL));
            scene.reach(&votes);
            scene.cluster.hang(2, SECOND);
            scene.cluster.hang(4, SECOND);
            drop(votes);
            assert_eq!(code(&scene.finish(sent)), Some(ErrorCode::OutcomeUnknown));
            scene.wait(SECOND);
            assert_eq!(scene.values(), [2, 2, 2]);
        });
    }
}
