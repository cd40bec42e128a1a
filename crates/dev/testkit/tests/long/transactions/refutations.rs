//! Transactions whose compares fail. They take no claims, but their session records the result.

use holdfast_env::marks;
use holdfast_testkit::sim::LinkState;
use holdfast_wire::v1::txn_operation::Operation;
use holdfast_wire::v1::{TxnGet, TxnOperation, TxnRequest};

use super::requests::{A, ALL, B, C, Key, in_session, increment, increment_if, sums};
use super::scene::{MOMENT, Scene, play};

/// Returns a transaction that increments all keys if A and B are 1, and reads them otherwise.
fn increment_or_read() -> TxnRequest {
    let get = |key: Key| TxnGet { key: key.into(), ..TxnGet::default() };
    let failure = ALL.map(|key| TxnOperation { operation: Some(Operation::Get(get(key))) });
    in_session(TxnRequest { failure: failure.into(), ..increment_if(&[A, B], &ALL) })
}

fn set(scene: &mut Scene<'_>, key: Key, value: &'static str) {
    let put = scene.put(key, value);
    scene.finish(put);
}

#[test]
fn failed_compare_at_the_home_adds_no_log_entry_to_other_ranges() {
    play(|scene| {
        set(scene, A, "5");
        let before = [B, C].map(|key| scene.applied(key));
        assert!(!scene.execute(0, increment_if(&ALL, &ALL)).unwrap().succeeded);
        assert_eq!([B, C].map(|key| scene.applied(key)), before);
    });
}

#[test]
fn retry_of_a_commit_succeeds_although_its_compares_fail_now() {
    play(|scene| {
        scene.open_session(A).unwrap();
        let first = scene.execute(0, increment_or_read()).unwrap();
        assert!(first.succeeded);
        for leader in [0, 2] {
            scene.lead(A, leader);
            let retry = scene.execute(1, increment_or_read()).unwrap();
            assert!(retry.succeeded, "a transaction that has committed is reported as failed");
            assert_eq!((&retry.results, retry.revision), (&first.results, first.revision));
        }
        assert_eq!(scene.values(), [2, 2, 2]);
    });
}

#[test]
fn delayed_copy_of_a_refuted_transaction_does_not_commit() {
    play(|scene| {
        let _marks = marks::listen();
        scene.open_session(A).unwrap();
        let sender = scene.cluster.ends();
        let delayed = scene.send(0, increment_or_read());
        scene.cluster.set_link(sender, 0, LinkState::Held);
        set(scene, B, "5");
        assert!(!scene.execute(0, increment_or_read()).unwrap().succeeded);
        assert_eq!(marks::passed(marks::TXN_REFUTED), 1);
        set(scene, B, "1");
        scene.wait(MOMENT);
        assert!(!delayed.is_finished());
        scene.cluster.repair_links();
        let succeeded = scene.finish(delayed).unwrap().succeeded;
        assert!(!succeeded, "a transaction that was reported as failed has committed");
        assert_eq!(scene.values(), [1, 1, 1]);
    });
}

#[test]
fn retry_of_a_refuted_transaction_returns_the_first_results_of_its_failure_branch() {
    play(|scene| {
        let _marks = marks::listen();
        scene.open_session(A).unwrap();
        set(scene, B, "5");
        let first = scene.execute(0, increment_or_read()).unwrap();
        assert_eq!(marks::passed(marks::TXN_REFUTED), 1);
        let values = first.results.iter().map(|result| result.entries[0].value.clone());
        assert_eq!(values.collect::<Vec<_>>(), ["1", "5", "1"]);
        let retry = |scene: &mut Scene<'_>, when: &str| {
            let retry = scene.execute(1, increment_or_read()).unwrap();
            assert_eq!((retry.succeeded, &retry.results), (false, &first.results), "{when}");
        };
        assert_eq!(sums(scene.execute(0, increment(&ALL))), [2, 6, 2]);
        retry(scene, "while the compares fail");
        [A, B].into_iter().for_each(|key| set(scene, key, "1"));
        retry(scene, "once the compares hold");
        scene.lead(A, 2);
        retry(scene, "at another leader");
        scene.split(C);
        retry(scene, "after a split");
        assert_eq!(scene.values(), [1, 1, 2]);
    });
}
