//! Writes, reads, expiry and other transactions beside the claims of a transaction.

use holdfast_client::{Client, ReadLevel};
use holdfast_wire::v1::kv_client::KvClient;
use holdfast_wire::v1::{ErrorCode, ScanRequest};

use super::point;
use super::requests::{A, ALL, B, C, code, increment, increment_if, number, read, sums};
use super::scene::{BANK, MOMENT, SECOND, Scene, play};

#[test]
fn only_one_of_two_transactions_that_check_each_others_key_succeeds() {
    play(|scene| {
        let votes = scene.hold(point::HAS_VOTES);
        let both = [[A, B], [B, A]].map(|keys| scene.send(2, increment_if(&keys, &keys[..1])));
        scene.wait(MOMENT);
        drop(votes);
        let [first, second] = both.map(|sent| scene.finish(sent).unwrap().succeeded);
        assert!(first != second, "write skew: the transactions returned {first} and {second}");
        assert_eq!(scene.values(), if first { [2, 1, 1] } else { [1, 2, 1] });
    });
}

#[test]
fn ring_of_transactions_that_need_each_others_home_key_does_not_deadlock() {
    play(|scene| {
        let votes = scene.hold(point::HAS_VOTES);
        let ring = [[A, B], [B, C], [C, A]].map(|keys| scene.send(0, increment(&keys)));
        scene.wait(MOMENT);
        drop(votes);
        scene.wait(SECOND);
        assert!(ring.iter().all(|sent| sent.is_finished()), "the transactions are deadlocked");
        assert_eq!(scene.values(), [3, 3, 3]);
    });
}

#[test]
fn write_waits_for_a_claim_and_changes_nothing_if_its_deadline_passes() {
    play(|scene| {
        let votes = scene.hold(point::HAS_VOTES);
        let sent = scene.send(0, increment_if(&ALL, &ALL));
        scene.reach(&votes);
        let put = scene.put(B, "5");
        let impatient = scene.send_within(MOMENT, 0, increment(&[C]));
        scene.wait(MOMENT);
        let impatient = scene.finish(impatient);
        assert!(!put.is_finished(), "a put has changed a key between its compare and the decision");
        assert_eq!(code(&impatient), Some(ErrorCode::Deadline), "{impatient:?}");
        drop(votes);
        assert_eq!(sums(scene.finish(sent)), [2, 2, 2]);
        scene.finish(put);
        assert_eq!(scene.values(), [2, 5, 2]);
    });
}

#[test]
fn only_a_follower_read_shows_the_old_value_of_a_part_after_the_new_one_of_the_home() {
    play(|scene| {
        let finish = scene.hold(point::PROPOSES_FINISH);
        let _sent = scene.send(0, increment(&ALL));
        scene.reach(&finish);
        assert_eq!(scene.value(A), 2);
        let reads = [ReadLevel::Linearizable, ReadLevel::Lease, ReadLevel::Follower].map(|level| {
            scene.begin(async move |client| read(&client.with_read_level(level), B).await)
        });
        scene.wait(MOMENT);
        drop(finish);
        assert_eq!(reads.map(|got| scene.finish(got)), [2, 2, 1], "the part at each read level");
    });
}

#[test]
fn scan_of_all_ranges_waits_for_a_claim_and_reports_its_range_at_the_deadline() {
    play(|scene| {
        let finish = scene.hold(point::PROPOSES_FINISH);
        let _sent = scene.send(0, increment(&[A, B]));
        scene.reach(&finish);
        let patient = scene.begin(async |client| client.scan("").collect().await.unwrap());
        let impatient = scene.connect(2, async |channel| {
            let request = ScanRequest { keyspace: BANK.into(), ..ScanRequest::default() };
            let mut request = tonic::Request::new(request);
            request.set_timeout(MOMENT);
            KvClient::new(channel).scan(request).await?.into_inner().message().await
        });
        let error = scene.finish(impatient).unwrap_err();
        let reason = format!("the same keys in range {}", scene.range(B).0);
        assert!(error.message().contains(&reason), "{error}");
        drop(finish);
        let total: i64 = scene.finish(patient).into_iter().map(Some).map(number).sum();
        assert_eq!(total, 2 + 2 + 1);
    });
}

#[test]
fn scan_that_shows_a_put_also_shows_the_transaction_before_it() {
    play(|scene| {
        let finish = scene.hold(point::PROPOSES_FINISH);
        let waited = scene.hold(point::READ_HAS_WAITED);
        let first = scene.send(0, increment(&[A, B]));
        scene.reach(&finish);
        // Only a transaction that is older than the scan can claim its keys first.
        let prepare = scene.hold(point::PROPOSES_PREPARE);
        let _second = scene.send(0, increment(&[A, B]));
        scene.reach(&prepare);
        let scan = scene.begin(async |client| client.scan(B).collect().await.unwrap());
        scene.wait(MOMENT / 4);
        drop(finish);
        scene.reach(&waited);
        scene.finish(first).unwrap();

        let finish = scene.hold(point::PROPOSES_FINISH);
        drop(prepare);
        scene.reach(&finish);
        scene.ask(async |client| {
            let seen = read(&client, A).await.to_string();
            client.put(B.name() + "seen", seen).await.unwrap();
        });
        // The scan may be on a follower, which has to apply the put.
        scene.wait(MOMENT / 2);
        drop(waited);
        scene.wait(MOMENT / 4);
        drop(finish);
        let found: Vec<i64> = scene.finish(scan).into_iter().map(Some).map(number).collect();
        assert!(found == [3, 3], "the scan shows a state that never was: {found:?}");
    });
}

#[test]
fn key_with_a_ttl_outlasts_the_transaction_that_requires_it() {
    play(|scene| {
        scene.ask(async |client| client.put(B, "1").ttl(SECOND).await.unwrap());
        expire_before_the_decision(scene);
    });
}

#[test]
fn key_with_a_lease_outlasts_the_transaction_that_requires_it() {
    play(|scene| {
        scene.ask(async |client| {
            let lease = client.grant_lease(B, SECOND).await.unwrap();
            client.put(B, "1").lease(lease.id()).await.unwrap();
        });
        expire_before_the_decision(scene);
    });
}

/// Lets the time of B run out while a transaction that compares it is prepared. A client that finds
/// B missing must then find the transaction's write.
fn expire_before_the_decision(scene: &mut Scene<'_>) {
    let watcher = scene.begin(async |client: Client| {
        client.watch_prefix(B).start().await.unwrap().next().await.unwrap();
        read(&client, A).await
    });
    let votes = scene.hold(point::HAS_VOTES);
    let sent = scene.send(0, increment_if(&[A, B], &[A]));
    scene.reach(&votes);
    scene.wait(3 * SECOND);
    let reader = scene.begin(async |client| [read(&client, B).await, read(&client, A).await]);
    scene.wait(MOMENT);
    assert!(!watcher.is_finished(), "a watcher saw the key expire before the decision");
    drop(votes);
    assert_eq!(sums(scene.finish(sent)), [2]);
    assert!(scene.finish(reader) != [0, 1], "a reader saw the key expire before the decision");
    assert_eq!(scene.finish(watcher), 2);
    assert_eq!(scene.values(), [2, 0, 1]);
}
