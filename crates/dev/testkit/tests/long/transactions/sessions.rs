//! Retries after a lost response, also with sessions as the SDKs of version 0.2.0 open them: Python
//! at the first written key, and Go at the last.

use holdfast_client::Operation;
use holdfast_testkit::sim::LinkState;
use holdfast_wire::v1::{ErrorCode, TxnRequest};

use super::point;
use super::requests::{A, ALL, B, C, code, in_session, increment, increment_if, sums};
use super::scene::{SECOND, play};

/// Returns a transaction that writes no key of its home.
fn guarded() -> TxnRequest {
    in_session(increment_if(&[A], &[B, C]))
}

#[test]
fn retry_returns_the_results_and_revisions_of_the_first_attempt() {
    play(|scene| {
        scene.open_session(A).unwrap();
        let first = scene.execute(0, in_session(increment(&ALL))).unwrap();
        scene.execute(0, increment(&[B, A])).unwrap();
        scene.lead(A, 2);
        let retry = scene.execute(1, in_session(increment(&ALL))).unwrap();
        assert_eq!(scene.values(), [3, 3, 2], "the transaction runs once");
        assert_eq!((retry.results, retry.revision), (first.results, first.revision));
    });
}

#[test]
fn sdk_gets_the_results_of_a_transaction_whose_response_is_lost() {
    play(|scene| {
        let (votes, end) = (scene.hold(point::HAS_VOTES), scene.cluster.ends());
        let sent = scene.begin(async |client| {
            let steps = ALL.map(|key| Operation::increment(key, 1));
            steps.into_iter().fold(client.txn(), |txn, step| txn.then(step)).await.unwrap()
        });
        scene.reach(&votes);
        scene.cluster.set_links(&[end], &[0, 1, 2], LinkState::OneWay { to: end });
        drop(votes);
        scene.wait(SECOND);
        scene.cluster.repair_links();
        let results = scene.finish(sent).results;
        assert_eq!(results.iter().map(|result| result.value).collect::<Vec<_>>(), [2, 2, 2]);
        assert_eq!(scene.values(), [2, 2, 2]);
    });
}

#[test]
fn retry_of_a_commit_succeeds_although_a_part_would_refuse_it_now() {
    play(|scene| {
        scene.open_session(A).unwrap();
        scene.execute(0, in_session(increment(&ALL))).unwrap();
        let put = scene.put(B, "text");
        scene.finish(put);
        assert_eq!(sums(scene.execute(0, in_session(increment(&ALL)))), [2, 2, 2]);
    });
}

#[test]
fn retry_of_a_refusal_is_refused_although_it_would_succeed_now() {
    play(|scene| {
        scene.open_session(A).unwrap();
        for value in ["text", "1"] {
            let put = scene.put(B, value);
            scene.finish(put);
            let outcome = scene.execute(0, in_session(increment(&ALL)));
            assert_eq!(code(&outcome), Some(ErrorCode::NotANumber), "{outcome:?}");
        }
        assert_eq!(scene.values(), [1, 1, 1]);
    });
}

#[test]
fn session_at_a_written_key_serves_a_transaction_once() {
    for written in [B, C] {
        play(move |scene| {
            assert_eq!(code(&scene.execute(1, guarded())), Some(ErrorCode::SessionExpired));
            scene.open_session(written).unwrap();
            assert_eq!(sums(scene.execute(1, guarded())), [2, 2]);
            // Another write of the client opens the session at the home before the retry.
            scene.open_session(A).unwrap();
            assert_eq!(sums(scene.execute(2, guarded())), [2, 2], "the transaction runs once");
            assert_eq!(scene.values(), [1, 2, 2]);
        });
    }
}

#[test]
fn session_that_has_ended_at_the_home_ends_at_the_written_key() {
    for written in [B, C] {
        play(move |scene| {
            scene.open_session(A).unwrap();
            scene.open_session(written).unwrap();
            scene.close_session(A);
            assert_eq!(code(&scene.execute(1, guarded())), Some(ErrorCode::SessionExpired));
            let opened = code(&scene.open_session(written));
            assert_eq!(opened, Some(ErrorCode::SessionExpired), "the SDK must draw a new ID");
            assert_eq!(scene.values(), [1, 1, 1]);
        });
    }
}
