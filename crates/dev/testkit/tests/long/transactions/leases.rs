//! Leases whose keys are in other ranges.
//!
//! The leader of the lease's range *sweeps* it. That deletes the keys of a lease that has ended,
//! and *prunes* a live one: it drops the attachments of keys that have left. After a restore or a
//! forced recovery, each range *repairs* its keys: it attaches them again, or deletes them.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_backup::Archive;
use holdfast_backup::catalog::Catalog;
use holdfast_backup::create::Job;
use holdfast_backup::format::Scope;
use holdfast_backup::restore::{self, Selection};
use holdfast_backup::store::MemoryStore;
use holdfast_client::{
    Client, Condition, Error, LeaseId, Operation, RecoveryOutcome, Unrecoverable,
};
use holdfast_model::position;
use holdfast_runtime::sleep;
use holdfast_testkit::sim::LinkState;
use holdfast_wire::v1::LeaseRevokeRequest;
use holdfast_wire::v1::lease_client::LeaseClient;

use super::requests::{A, B, C, Key};
use super::scene::{
    BANK, DEAD_AFTER, MOMENT, SECOND, Scene, map, play, play_apart, play_at, replica,
};

/// The stall points before a page of keys is swept, and before stale attachments are dropped.
const SWEEPS: &str = "leader sweeps a lease";
const PRUNES: &str = "leader prunes a lease";
/// A TTL that no scene outlasts, and one that is left to expire.
const HOUR: Duration = Duration::from_secs(3_600);
const SHORT: Duration = Duration::from_secs(3);
/// The number of attachments at which a lease is pruned.
const PRUNED_FROM: u64 = 64;
/// The lease of a key that has none.
const NONE: LeaseId = LeaseId(0);
/// The machines with a majority of the range that is apart.
const MAJORITY: [usize; 2] = [3, 4];

/// Grants a lease in the range of A, and attaches `keys` to it.
fn grant(scene: &mut Scene<'_>, ttl: Duration, keys: &[Key]) -> LeaseId {
    let lease = scene.ask(async move |client| client.grant_lease(A, ttl).await.unwrap().id());
    keys.iter().for_each(|key| attach(scene, *key, lease));
    lease
}

fn attach(scene: &mut Scene<'_>, key: Key, lease: LeaseId) {
    scene.ask(async move |client| client.put(key, "1").lease(lease).await.unwrap());
}

/// Returns the number of keys that the revocation has deleted.
fn revoke(scene: &mut Scene<'_>, lease: LeaseId) -> u64 {
    scene.ask(async move |client| client.lease(lease).revoke().await.unwrap())
}

/// Returns the keys of a lease, as a client sees them.
fn keys_of(scene: &mut Scene<'_>, lease: LeaseId) -> Vec<Bytes> {
    scene.ask(async move |client| client.lease(lease).state(true).await.unwrap().unwrap().keys)
}

/// Returns the number of attachments that machine 0 stores for a lease, stale ones included.
fn attachments(scene: &Scene<'_>, lease: LeaseId) -> Option<u64> {
    let hosted = replica(scene.cluster, 0, scene.range(A)).unwrap();
    hosted.replica.reader().lease(lease).unwrap().map(|lease| lease.attached)
}

/// Attaches enough keys of the range of C to have a lease pruned.
fn crowd(scene: &mut Scene<'_>, lease: LeaseId) {
    scene.ask(async move |client| {
        let put = |number| Operation::put(format!("{}{number}", C.name()), "1").lease(lease);
        (0..PRUNED_FROM).map(put).fold(client.txn(), |txn, put| txn.then(put)).await.unwrap();
    });
}

#[test]
fn every_form_of_put_attaches_a_key_that_the_revocation_deletes() {
    play(|scene| {
        let lease = grant(scene, HOUR, &[A, B]);
        scene.ask(async move |client| {
            let put = |key: Key| Operation::put(key, "1").lease(lease);
            client.txn().then(put(B.sibling())).await.unwrap();
            // An undeletion writes its keys in this way.
            let batch = client.batch().push_if(Condition::IfAbsent, put(C));
            let batch = batch.push_if(Condition::IfAbsent, put(C.sibling()));
            let results = batch.send().await.unwrap().into_iter();
            assert_eq!(Vec::from_iter(results.map(|it| it.unwrap().applied)), [false, true]);
        });
        assert_eq!(keys_of(scene, lease).len(), 4);
        assert_eq!(revoke(scene, lease), 4);
        assert_eq!(scene.values(), [0, 0, 1]);
        assert_eq!([B, C].map(|key| scene.value(key.sibling())), [0, 0]);
    });
}

#[test]
fn keys_of_other_ranges_last_while_their_lease_is_renewed_and_expire_with_it() {
    play(|scene| {
        let lease = grant(scene, SHORT, &[B, C]);
        for _ in 0..3 {
            scene.ask(async move |client| client.lease(lease).renew().await.unwrap());
            scene.wait(SHORT / 2);
        }
        assert_eq!(scene.values(), [1, 1, 1]);
        scene.wait(SHORT / 2 + MOMENT);
        assert_eq!((scene.values(), attachments(scene, lease)), ([1, 0, 0], None));
    });
}

#[test]
fn keys_that_have_left_their_lease_survive_it() {
    play(|scene| {
        let lease = grant(scene, HOUR, &[B, B.sibling(), C]);
        attach(scene, B, NONE);
        let next = grant(scene, HOUR, &[C]);
        assert_eq!(keys_of(scene, lease), [Bytes::from(B.sibling())]);
        let deleted = revoke(scene, lease);
        assert_eq!((scene.values(), scene.value(B.sibling()), deleted), ([1, 1, 1], 0, 1));
        assert_eq!((revoke(scene, next), scene.values()), (1, [1, 1, 0]));
    });
}

#[test]
fn ended_lease_accepts_nothing_and_is_swept_by_the_next_leader() {
    play(|scene| {
        let sweep = scene.hold_on(0, SWEEPS);
        let lease = grant(scene, SHORT, &[B]);
        scene.reach(&sweep);
        scene.ask(async move |client| {
            let renewed = client.lease(lease).renew().await;
            assert!(matches!(renewed, Err(Error::LeaseNotFound(_))), "{renewed:?}");
            let put = client.put(C, "2").lease(lease).await;
            assert!(matches!(put, Err(Error::LeaseNotFound(_))), "{put:?}");
            let granted = client.grant_lease(A, HOUR).id(lease).await;
            assert!(matches!(granted, Err(Error::AlreadyExists(_))), "{granted:?}");
        });
        assert_eq!(scene.values(), [1, 1, 1]);
        scene.lead(A, 1);
        scene.wait(2 * MOMENT);
        assert_eq!((scene.values(), attachments(scene, lease)), ([1, 0, 1], None));
    });
}

#[test]
fn sweep_of_a_previous_leader_spares_a_lease_that_was_granted_again() {
    play(|scene| {
        let lease = grant(scene, HOUR, &[B]);
        let sweep = scene.hold_on(0, SWEEPS);
        let request =
            LeaseRevokeRequest { keyspace: BANK.into(), lease_id: lease.0, session: None };
        let revoked = scene.connect(0, async |node| LeaseClient::new(node).revoke(request).await);
        scene.reach(&sweep);
        scene.lead(A, 1);
        scene.wait(2 * MOMENT);
        scene.ask(async move |client| client.grant_lease(A, HOUR).id(lease).await.unwrap());
        attach(scene, B, lease);
        assert!(!revoked.is_finished(), "the sweep is no longer held");
        drop(sweep);
        scene.wait(2 * MOMENT);
        assert_eq!(scene.value(B), 1, "a key of a live lease was deleted");
        assert_eq!(keys_of(scene, lease), [Bytes::from(B)]);
    });
}

#[test]
fn lease_that_has_grown_drops_only_its_stale_attachments() {
    play(|scene| {
        let lease = grant(scene, HOUR, &[B, B.sibling()]);
        attach(scene, B, NONE);
        assert_eq!(attachments(scene, lease), Some(2));
        crowd(scene, lease);
        scene.wait(2 * MOMENT);
        assert_eq!(attachments(scene, lease), Some(1 + PRUNED_FROM));
        assert_eq!((revoke(scene, lease), scene.value(B)), (1 + PRUNED_FROM, 1));
    });
}

#[test]
fn key_that_returns_to_its_lease_during_the_pruning_stays_attached() {
    play(|scene| {
        let lease = grant(scene, HOUR, &[B]);
        attach(scene, B, NONE);
        let prune = scene.hold(PRUNES);
        crowd(scene, lease);
        scene.reach(&prune);
        attach(scene, B, lease);
        drop(prune);
        scene.wait(MOMENT);
        revoke(scene, lease);
        assert_eq!(scene.value(B), 0, "a key has survived its lease");
    });
}

#[test]
fn lease_deletes_the_keys_that_a_split_has_separated_from_it() {
    // The child gets the lease at A, and the parent keeps the one at its sibling.
    for (place, key) in [(A, A.sibling()), (A.sibling(), A)] {
        play(move |scene| {
            let lease = scene.ask(async move |it| it.grant_lease(place, HOUR).await.unwrap().id());
            [place, key].into_iter().for_each(|key| attach(scene, key, lease));
            scene.split(A);
            assert_eq!(keys_of(scene, lease).len(), 2);
            assert_eq!(revoke(scene, lease), 2);
            assert_eq!([place, key].map(|key| scene.value(key)), [0, 0]);
        });
    }
}

#[test]
fn split_during_a_sweep_leaves_no_key_of_the_lease() {
    play(|scene| {
        let sweep = scene.hold(SWEEPS);
        grant(scene, SHORT, &[A, A.sibling(), B]);
        scene.reach(&sweep);
        scene.split(A);
        drop(sweep);
        scene.wait(5 * SECOND);
        assert_eq!((scene.values(), scene.value(A.sibling())), ([0, 0, 1], 0));
    });
}

#[test]
fn restored_keys_are_attached_to_their_lease_again_in_any_number_of_ranges() {
    play(|scene| {
        let lease = grant(scene, HOUR, &[A.sibling(), B, C]);
        attach(scene, C, NONE);
        let (environment, _) = scene.cluster.client_parts();
        scene.ask(async move |client| {
            let archive = Archive::new(Arc::new(MemoryStore::default()), Vec::new());
            let scope = Scope { keyspaces: vec![BANK.into()], ..Scope::default() };
            let source = Arc::new(client.backups());
            let job = Job::new(source, archive, scope, environment.clock, environment.entropy);
            let summary = job.create(Default::default(), pending()).await.unwrap().summary;
            let catalog = Catalog::load(&job.archive, &summary.cluster).await.unwrap();
            assert!(catalog.manifest(&summary.id).await.unwrap().has_remote_leases);
            for ranges in [1, 4, 8] {
                let restored = restore(&client, &job, &catalog, ranges).await;
                sleep(3 * SECOND).await;
                assert_eq!(restored.lease(lease).revoke().await.unwrap(), 2, "{ranges} ranges");
                let left = restored.scan("").collect().await.unwrap();
                assert!(left.len() == 2 && left.iter().all(|it| it.lease.is_none()), "{left:?}");
            }
        });
        assert_eq!(scene.values(), [1, 1, 1]);
    });
}

/// Restores the last backup into another keyspace with this many ranges.
async fn restore(client: &Client, job: &Job, catalog: &Catalog, ranges: u32) -> Client {
    let name = format!("restored-{ranges}");
    let selection = Selection { keyspace: BANK.into(), name: name.clone(), ..<_>::default() };
    let options =
        restore::Options { selection: Some(selection), ranges: Some(ranges), ..<_>::default() };
    let mut plan = restore::plan(client, catalog, &options, &*job.clock).await.unwrap();
    restore::run(client, catalog, &mut plan, &()).await.unwrap();
    client.keyspace(&name)
}

/// Runs `work`, and then recovers the range that is apart from a replica that has missed it.
/// Returns after the first pass of the repair.
fn roll_back(scene: &mut Scene<'_>, work: impl FnOnce(&mut Scene<'_>)) {
    scene.wait(MOMENT);
    scene.cluster.set_links(&[2], &MAJORITY, LinkState::Cut);
    work(scene);
    scene.wait(MOMENT);
    let lost = MAJORITY.map(|machine| scene.id(machine));
    scene.cluster.allow_lost_entries();
    MAJORITY.into_iter().for_each(|machine| scene.cluster.dismiss(machine));
    scene.wait(DEAD_AFTER);
    scene.ask(async move |client| {
        let recovery = client.recovery();
        let recover =
            async || recovery.recover(&recovery.plan(&lost).await?, Unrecoverable::Refuse).await;
        while !matches!(recover().await, Ok(RecoveryOutcome::Done { .. })) {
            sleep(MOMENT).await;
        }
    });
    scene.wait(10 * SECOND);
}

#[test]
fn recovery_of_a_lease_range_attaches_its_keys_again_and_deletes_those_of_lost_leases() {
    play_apart(A, |scene| {
        let kept = grant(scene, HOUR, &[]);
        roll_back(scene, |scene| {
            attach(scene, B, kept);
            grant(scene, HOUR, &[C]);
        });
        assert_eq!(scene.values(), [1, 1, 0], "the key of a lost lease must be deleted");
        assert_eq!((revoke(scene, kept), scene.value(B)), (1, 0));
    });
}

#[test]
fn recovery_of_a_key_range_does_not_revive_the_key_of_a_revoked_lease() {
    play_apart(B, |scene| {
        let (revoked, kept) = (grant(scene, HOUR, &[B]), grant(scene, HOUR, &[B.sibling()]));
        roll_back(scene, |scene| assert_eq!(revoke(scene, revoked), 1));
        assert_eq!([B, B.sibling()].map(|key| scene.value(key)), [0, 1]);
        assert_eq!((revoke(scene, kept), scene.value(B.sibling())), (1, 0));
    });
}

#[test]
fn split_in_cluster_version_6_waits_with_a_reason_until_a_lease_has_ended() {
    play_at(6, |scene| {
        scene.split(A);
        // The next split divides the eighth of A.
        let sixteenth = |key: &String| position(key.as_bytes()) >> 60;
        let mut keys = (0..1_000).map(|number| format!("k{number}"));
        let key = keys.find(|key| sixteenth(key) == sixteenth(&A.name()) ^ 1).unwrap();
        let lease = grant(scene, HOUR, &[]);
        scene.ask(async move |client| client.put(key, "1").lease(lease).await.unwrap());
        let parent = scene.request_split(A);
        scene.until("the split waits for the lease", |cluster| {
            let nodes = (0..cluster.nodes()).filter_map(|machine| cluster.node(machine));
            let mut waits = nodes.flat_map(|node| node.status().waits);
            waits.any(|wait| wait.range_id == parent.0 && wait.reason.contains("leases"))
        });
        assert_eq!(scene.range(A), parent);
        assert_eq!(revoke(scene, lease), 1);
        scene.until("the range has split", |cluster| {
            map(cluster).keyspace(BANK).unwrap().ranges == 6
        });
    });
}
