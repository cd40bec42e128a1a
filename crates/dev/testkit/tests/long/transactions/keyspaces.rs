//! Keyspaces that are replaced, dropped or upgraded during transactions.

use holdfast_client::{Client, Error, Operation};
use holdfast_node::versions::NEWEST;
use holdfast_runtime::sleep;
use holdfast_testkit::sim::MachineState;
use holdfast_wire::v1::cluster_client::ClusterClient;
use holdfast_wire::v1::{ErrorCode, FinalizeUpgradeRequest, ReplaceKeyspaceRequest};

use super::point;
use super::requests::{A, ALL, B, code, in_session, increment, sums};
use super::scene::{BANK, PAUSE, SECOND, play, play_at};

/// The last cluster version without transactions across ranges.
const VERSION_BEFORE: u32 = 5;
/// The keyspace that takes the place of [`BANK`].
pub const OTHER: &str = "other";

/// Swaps the names of the two keyspaces.
async fn swap(client: Client) {
    let with_id = client.cluster().map().await.unwrap().keyspace(OTHER).unwrap().id.0;
    let (name, with) = (BANK.into(), OTHER.into());
    let request = ReplaceKeyspaceRequest { name, with, with_id, ..Default::default() };
    client.backups().replace_keyspace(request).await.expect("the replacement finishes");
}

pub async fn create_other(client: Client) {
    client.cluster().create_keyspace(OTHER, 2, 0, None).await.unwrap();
}

#[test]
fn replacement_waits_until_the_suspended_parts_have_finished() {
    play(|scene| {
        scene.ask(create_other);
        let held = [point::SENDS_FINISH, point::RESOLVES].map(|point| scene.hold(point));
        let _sent = scene.send(0, increment(&ALL));
        scene.reach(&held[0]);
        let replacement = scene.begin(swap);
        scene.wait(3 * SECOND);
        assert!(!replacement.is_finished(), "a keyspace was replaced before its last change");
        drop(held);
        scene.finish(replacement);
        assert_eq!(scene.values(), [0, 0, 0]);
        scene.ask(swap);
        assert_eq!(scene.values(), [2, 2, 2]);
    });
}

#[test]
fn undecided_transaction_leaves_nothing_in_a_replaced_keyspace() {
    play(|scene| {
        scene.ask(create_other);
        let votes = scene.hold(point::HAS_VOTES);
        let sent = scene.send(0, increment(&ALL));
        scene.reach(&votes);
        let replacement = scene.begin(swap);
        scene.wait(2 * SECOND);
        drop(votes);
        scene.finish(replacement);
        let outcome = scene.finish(sent);
        assert!(matches!(code(&outcome), None | Some(ErrorCode::NotReady)), "{outcome:?}");
        assert_eq!(scene.values(), [i64::from(outcome.is_ok()); 3], "the successor");
        scene.ask(swap);
        assert_eq!(scene.values(), [1, 1, 1]);
    });
}

#[test]
fn transaction_of_a_dropped_keyspace_does_not_reach_the_next_one_with_its_name() {
    play(|scene| {
        let held = [point::SENDS_FINISH, point::RESOLVES].map(|point| scene.hold(point));
        let sent = scene.send_within(10 * SECOND, 0, increment(&ALL));
        scene.reach(&held[0]);
        scene.ask(async |client| {
            client.cluster().drop_keyspace(BANK).await.unwrap();
            client.cluster().create_keyspace(BANK, 4, 0, None).await.unwrap();
        });
        drop(held);
        assert_eq!(code(&scene.finish(sent)), Some(ErrorCode::OutcomeUnknown));
        assert_eq!(scene.values(), [0, 0, 0]);
    });
}

#[test]
fn transactions_cross_ranges_once_a_rolling_upgrade_is_finalized() {
    play_at(VERSION_BEFORE, |scene| {
        scene.open_session(A).unwrap();
        for machine in 0..3 {
            scene.cluster.ask_to_stop(machine);
            scene.until("it has stopped", |cluster| cluster.state(machine) == MachineState::Down);
            scene.cluster.set_newest_version(machine, NEWEST);
            scene.cluster.start(machine);
            scene.wait(3 * SECOND);
            let refused = scene.execute(machine, in_session(increment(&ALL)));
            assert_eq!(code(&refused), Some(ErrorCode::Invalid), "{refused:?}");
        }
        // While nodes and ranges switch, a transaction is either refused as before, or runs once.
        let writer = scene.begin(async |client| {
            let step = |key| Operation::increment(key, 1);
            while let Err(error) = client.txn().then(step(A)).then(step(B)).await {
                assert!(matches!(error, Error::Invalid(_)), "{error}");
            }
        });
        let finalized = scene.connect(0, async |channel| {
            let mut admin = ClusterClient::new(channel);
            while admin.finalize_upgrade(FinalizeUpgradeRequest::default()).await.is_err() {
                sleep(PAUSE).await;
            }
        });
        scene.finish(finalized);
        scene.finish(writer);
        scene.wait(SECOND);
        assert_eq!(sums(scene.execute(2, increment(&ALL))), [3, 3, 2]);
    });
}
