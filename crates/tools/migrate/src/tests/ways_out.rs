//! Aborts, exports and resumes in the states that a crash or another command leaves.

use std::future::pending;
use std::time::Duration;

use holdfast_runtime::sleep;
use holdfast_wire::v1::{EtcdUser, KeyVersion, Keyspace};

use super::fake_keyspace::FLOOR;
use super::files::import_file;
use super::{FakeEtcd, Fault, SECOND, World, assert_says};
use crate::copy::{Existing, KeyspaceState, existing};
use crate::cursor::{Cursor, Stage};
use crate::limits::Violations;
use crate::{Destination, ExportOptions, Exported, Result, abort, export, plan_follow, resume};

const NO_ETCD: Option<&FakeEtcd> = None;
/// More requests to the keyspace than any command takes.
const REQUESTS: usize = 100;

/// Returns the world in which an outage has stopped `command` at `stage`.
async fn stopped_at(stage: Stage, command: impl AsyncFn(&World)) -> World {
    for at in 0..REQUESTS {
        let world = World::new();
        world.keyspace.wire.fail_after(at, Fault::Outage);
        command(&world).await;
        world.keyspace.wire.fault.set(None);
        let cursor = world.keyspace.state.borrow().as_ref().map(|range| range.cursor.clone());
        if cursor.and_then(|bytes| Cursor::decode(&bytes)).is_some_and(|c| c.stage == stage) {
            return world;
        }
    }
    panic!("the command never reaches {stage:?}");
}

async fn switched() -> World {
    stopped_at(Stage::Switched, async |world| drop(world.cut_over(1, pending()).await)).await
}

async fn export_suspended(world: &World) -> Result<Exported> {
    let files = (Vec::new(), std::io::Cursor::new(Vec::new()));
    let options = ExportOptions { suspend: true, runner: 1 };
    export(&world.keyspace, options, files, |_| Ok(()), pending(), world).await
}

#[tokio::test(start_paused = true)]
async fn abort_completes_after_an_outage_at_any_request() {
    for at in 0..20 {
        let world = World::new();
        let settings = Keyspace { quota_bytes: 1 << 20, ..<_>::default() };
        world.keyspace.create(&settings, false).await.unwrap();
        world.follow(1, true).await.unwrap();
        world.keyspace.wire.fail_after(at, Fault::Outage);
        if abort(&world.keyspace, NO_ETCD).await.is_err() {
            world.keyspace.wire.fault.set(None);
            assert!(abort(&world.keyspace, NO_ETCD).await.unwrap().is_suspended);
        }
        let range = world.keyspace.range();
        assert!(range.is_suspended && range.versions.is_empty(), "{at}");
        assert_eq!(range.settings.quota_bytes, 1 << 20);
        world.keyspace.wire.fault.set(None);
        assert!(resume(&world.keyspace).await.unwrap() && world.keyspace.is_serving());
    }
}

#[tokio::test(start_paused = true)]
async fn resume_after_abort_never_resumes_the_copy_of_a_later_follow() {
    for at in 0..30 {
        let world = World::new();
        world.follow(1, true).await.unwrap();
        world.keyspace.wire.fail_after(at, Fault::Outage);
        let later = async {
            sleep(SECOND).await;
            world.keyspace.wire.fault.set(None);
            world.follow(2, true).await
        };
        let first = async {
            abort(&world.keyspace, NO_ETCD).await?;
            resume(&world.keyspace).await
        };
        let _ = tokio::join!(first, later);
        assert!(!world.keyspace.is_serving() || world.keyspace.range().versions.is_empty(), "{at}");
    }
}

#[tokio::test(start_paused = true)]
async fn switched_copy_is_not_resumed_while_etcd_runs_and_is_discarded_once_outdated() {
    let world = switched().await;
    // A resume that fails halfway clears the mark.
    world.keyspace.change(|range| range.settings.suspended = false);
    world.etcd.state.borrow_mut().down = None;
    assert_says(world.cut_over(2, pending()).await, "still responds");
    assert_says(abort(&world.keyspace, Some(&world.etcd)).await, "has not changed");
    world.etcd.state.borrow_mut().alarms.clear();
    world.etcd.write(&[("late", Some("x"))], 0);
    assert_says(world.cut_over(3, pending()).await, "outdated");
    assert!(!world.keyspace.is_serving());
    assert!(abort(&world.keyspace, Some(&world.etcd)).await.unwrap().has_discarded);
    world.cut_over(4, pending()).await.unwrap();
    world.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn abort_yields_to_a_resume_in_flight() {
    let world = switched().await;
    world.etcd.state.borrow_mut().down = None;
    world.etcd.state.borrow_mut().alarms.clear();
    let keyspace_ref = world.keyspace.find().await.unwrap().unwrap();
    let late = async {
        sleep(5 * SECOND).await;
        world.keyspace.resume(&keyspace_ref).await.unwrap();
    };
    assert_says(tokio::join!(abort(&world.keyspace, Some(&world.etcd)), late).0, "taken over");
    world.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn stalled_resume_is_given_up_before_abort_stops_waiting_for_it() {
    let world = switched().await;
    let Ok(KeyspaceState::Copy(copy)) = KeyspaceState::of(&world.keyspace).await else {
        panic!("a copy")
    };
    // The first request checks the cursor.
    world.keyspace.wire.fail_after(1, Fault::Stall);
    let take_over = async {
        sleep(SECOND).await;
        world.keyspace.change(|range| range.cursor = copy.cursor.at(Stage::Discarded).encode());
    };
    assert_says(tokio::join!(copy.resume("cut-over"), take_over).0, "taken over");
    assert!(!world.keyspace.is_serving());
}

#[tokio::test(start_paused = true)]
async fn abort_that_retries_never_suspends_a_keyspace_that_serves_again() {
    let mut served = 0;
    for at in 0..20 {
        let world = World::new();
        world.follow(1, true).await.unwrap();
        world.keyspace.wire.fail_after(at, Fault::Outage);
        let serve = async {
            sleep(SECOND).await;
            world.keyspace.wire.fault.set(None);
            let range = world.keyspace.range();
            let is_unused = range.is_suspended && range.cursor.is_empty();
            if is_unused {
                let key = KeyVersion { key: "k".into(), revision: 2, version: 1, ..<_>::default() };
                world.keyspace.change(|range| {
                    (range.is_suspended, range.revision, range.versions) = (false, 2, vec![key]);
                });
            }
            is_unused
        };
        if tokio::join!(abort(&world.keyspace, NO_ETCD), serve).1 {
            assert!(world.keyspace.is_serving(), "{at}");
            served += 1;
        }
    }
    assert!(served > 0);
}

#[tokio::test(start_paused = true)]
async fn stalled_abort_keeps_the_copy_of_a_cut_over_that_has_switched_meanwhile() {
    let (world, later) = (World::new(), switched().await);
    world.keyspace.wire.fail_after(1, Fault::Stall);
    let switch = async {
        sleep(SECOND).await;
        world.keyspace.state.swap(&later.keyspace.state);
        world.etcd.state.swap(&later.etcd.state);
    };
    assert!(tokio::join!(abort(&world.keyspace, Some(&world.etcd)), switch).0.is_err());
    world.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn copy_that_another_command_starts_meanwhile_is_not_taken_for_data() {
    for at in 0..6 {
        let world = World::new();
        world.keyspace.create(&Keyspace::default(), true).await.unwrap();
        world.keyspace.wire.fail_after(at, Fault::Stall);
        let other = async {
            sleep(SECOND).await;
            world.follow(1, true).await.unwrap();
        };
        assert_ne!(tokio::join!(existing(&world.keyspace), other).0.unwrap(), Existing::Data);
    }
}

#[tokio::test(start_paused = true)]
async fn state_is_read_again_if_another_command_exchanges_the_keyspace_meanwhile() {
    let world = World::new();
    world.follow(1, true).await.unwrap();
    world.keyspace.wire.fail_after(1, Fault::Stall);
    let other = async {
        sleep(SECOND).await;
        abort(&world.keyspace, NO_ETCD).await.unwrap();
    };
    assert_eq!(tokio::join!(existing(&world.keyspace), other).0.unwrap(), Existing::Empty);
}

#[tokio::test(start_paused = true)]
async fn alarm_of_another_migration_is_kept() {
    let alarms = switched().await.etcd.state.borrow().alarms.clone();
    let world = World::new();
    world.keyspace.cluster.borrow_mut().id = "other".into();
    world.etcd.state.borrow_mut().alarms = alarms.clone();
    assert_says(world.cut_over(2, pending()).await, "another keyspace or cluster");
    let aborted = abort(&world.keyspace, Some(&world.etcd)).await.unwrap();
    assert_eq!((aborted.alarms, aborted.foreign_alarms), (0, 1));
    assert_eq!(world.etcd.state.borrow().alarms, alarms);
    world.keyspace.cluster.take();
    assert_eq!(abort(&world.keyspace, Some(&world.etcd)).await.unwrap().alarms, 1);
}

#[tokio::test(start_paused = true)]
async fn verified_import_cannot_be_aborted_and_is_completed_by_the_next_run() {
    let file = World::new().etcd.state.borrow().file();
    let import = async |world: &World| drop(import_file(world, &file, false).await);
    let world = stopped_at(Stage::Verified, import).await;
    assert_says(abort(&world.keyspace, NO_ETCD).await, "is verified");
    assert_eq!(import_file(&world, &file, false).await.unwrap(), FLOOR);
    assert!(world.keyspace.is_serving());
}

#[tokio::test(start_paused = true)]
async fn export_fails_if_the_keyspace_is_resumed_meanwhile() {
    let world = World::new();
    world.cut_over(1, pending()).await.unwrap();
    let other = async {
        while world.keyspace.is_serving() {
            sleep(Duration::from_millis(1)).await;
        }
        world.keyspace.change(|range| range.is_suspended = false);
    };
    assert_says(tokio::join!(export_suspended(&world), other).0, "has resumed");
}

#[tokio::test(start_paused = true)]
async fn range_that_awaits_a_restore_is_neither_exported_nor_resumed() {
    let world = World::new();
    world.keyspace.create(&Keyspace::default(), false).await.unwrap();
    world.keyspace.change(|range| (range.revision, range.compacted) = (FLOOR, FLOOR));
    export_suspended(&world).await.unwrap();
    assert!(resume(&world.keyspace).await.unwrap());
    for (cursor, problem) in [("", "awaits its restore"), ("restore", "belongs to a restore")] {
        world.keyspace.change(|range| (range.is_suspended, range.cursor) = (true, cursor.into()));
        let before = world.keyspace.range();
        assert_says(export_suspended(&world).await, problem);
        assert_says(resume(&world.keyspace).await, problem);
        assert!(!abort(&world.keyspace, NO_ETCD).await.unwrap().has_discarded);
        assert_eq!(world.keyspace.range(), before);
    }
}

#[tokio::test(start_paused = true)]
async fn plan_warns_if_only_etcd_has_users() {
    let world = World::new();
    let warnings = async || plan_follow(world.migration(1)).await.unwrap().warnings;
    assert!(warnings().await.is_empty());
    world.etcd.state.borrow_mut().auth.users.push(EtcdUser::default());
    assert!(warnings().await.concat().contains("password hashes"));
    world.keyspace.cluster.borrow_mut().has_users = true;
    assert!(warnings().await.is_empty());
}

#[test]
fn revision_that_the_cluster_would_refuse_is_an_offender() {
    for (revision, is_accepted) in [((1 << 53) - 2, true), ((1 << 53) - 1, false)] {
        let mut violations = Violations::default();
        violations.version(&KeyVersion { key: "k".into(), revision, ..<_>::default() });
        assert_eq!(violations.into_result("").is_ok(), is_accepted);
    }
}
