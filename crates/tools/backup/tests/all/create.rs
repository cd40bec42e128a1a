//! Single backups: increments, failures at each step, and changes of the cluster meanwhile.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use holdfast_backup::create::{Job, Options};
use holdfast_backup::format::Summary;
use holdfast_backup::store::{Store, StoreError};
use holdfast_backup::{Archive, Error};
use holdfast_client::Error as ClientError;
use holdfast_model::LeaseId;
use tokio::time::sleep;

use crate::world::{Flaky, HOUR, World, failed};

fn bases(summary: &Summary) -> Vec<&str> {
    summary.keyspaces.iter().filter(|one| one.is_base).map(|one| one.name.as_str()).collect()
}

#[tokio::test(start_paused = true)]
async fn increments_have_only_the_changes_and_restore_their_cuts() {
    let world = World::new();
    let full = world.create().await;
    assert_eq!((full.is_full(), full.versions), (true, 80));
    world.change(1);
    let increment = world.create().await;
    assert_eq!((&increment.previous, increment.versions), (&full.id, 6));
    let idle = world.create().await;
    assert_eq!((&idle.chain, idle.depth, idle.bytes), (&full.id, 2, 0));
    assert!(world.try_create(true).await.unwrap().is_full());
    assert_eq!(world.check_cuts().await, 4);
    assert_eq!(world.with(|state| state.marked_cuts()), [4]);
    assert!(world.with(|state| state.schedules.values().all(|one| one.runner.is_none())));
}

#[tokio::test(start_paused = true)]
async fn backup_that_fails_at_any_put_leaves_the_previous_one_and_its_marks() {
    let world = World::new();
    let full = world.create().await;
    (0..60).for_each(|round| world.change(round));
    let before = world.store.inner.objects();
    for allowed in 0.. {
        let mut left = allowed;
        *world.store.on_put.lock() = Some(Box::new(move |name| {
            left -= 1;
            (left < 0).then(|| (StoreError::Full { object: name.into() }, false))
        }));
        match world.try_create(false).await {
            Ok(increment) => {
                assert!(allowed > 3, "{allowed}");
                assert_eq!((bases(&increment), &increment.previous), (vec![], &full.id));
                break;
            }
            Err(error) => assert!(error.to_string().contains("no space"), "{error}"),
        }
        assert!(world.store.inner.objects() == before);
        assert_eq!(world.with(|state| state.marked_cuts()), [full.cut_id]);
    }
    assert_eq!(world.check_cuts().await, 2);
}

#[tokio::test(start_paused = true)]
async fn backup_whose_manifest_or_success_is_in_doubt_keeps_its_objects() {
    let world = World::new();
    let full = world.create().await;
    world.change(1);
    *world.store.on_put.lock() =
        Some(Box::new(|name| name.ends_with("MANIFEST").then(|| (failed(name), true))));
    assert!(matches!(world.try_create(false).await, Err(Error::Unknown(_))));
    *world.store.on_put.lock() = None;
    world.change(2);
    world.with(|state| state.rejects_success = true);
    let created = world.job.create(Options::default(), pending()).await.unwrap();
    assert!(!created.is_recorded && world.reported("may not have recorded"));
    assert_eq!(world.with(|state| state.marked_cuts()), [full.cut_id, created.summary.cut_id]);
    world.with(|state| state.rejects_success = false);
    world.change(3);
    let next = world.create().await;
    assert_eq!((bases(&next), &next.previous), (vec![], &full.id));
    assert_eq!(world.check_cuts().await, 4);
}

#[tokio::test(start_paused = true)]
async fn ranges_that_split_while_they_are_read_are_continued_in_both_parts() {
    let world = World::new();
    let leases = [LeaseId::new(1 << 40, 1).0, LeaseId::new(u64::MAX, 2).0];
    let mut positions = vec![3 << 62, 1 << 62, 1 << 63];
    world.with(|state| {
        state.keyspace("jobs").leases = leases.to_vec();
        state.before_read = Some(Box::new(move |state, request| {
            if request.keyspace_id == 2 && !request.cursor.is_empty() {
                positions.pop().into_iter().for_each(|at| state.keyspace("jobs").split(at));
            }
            Ok(())
        }));
    });
    let full = world.create().await;
    let manifest = world.catalog().await.manifest(&full.id).await.unwrap();
    let objects = world.job.archive.objects(&manifest).unwrap();
    let spans = &manifest.keyspace(2).unwrap().spans;
    assert!(spans.len() >= 3 && spans.iter().all(|span| span.versions.shared_records > 0));
    let mut found = Vec::new();
    for span in spans {
        found.extend(objects.leases(span, 0).next().await.unwrap().map(|lease| lease.id));
    }
    assert_eq!(found, leases);
    world.with(|state| state.keyspace("shop").split(1 << 61));
    (0..20).for_each(|round| world.change(round));
    assert!(bases(&world.create().await).is_empty());
    assert_eq!(world.check_cuts().await, 2);
}

#[tokio::test(start_paused = true)]
async fn keyspaces_that_cannot_be_continued_become_bases() {
    let world = World::new();
    world.create().await;
    world.change(1);
    world.with(|state| state.keyspace("jobs").ranges[0].marks.clear());
    assert_eq!(bases(&world.create().await), ["jobs"]);
    assert!(world.reported("no longer has its changes"));

    world.with(|state| state.create("shop", 2));
    world.change(2);
    assert_eq!(bases(&world.create().await), ["shop"]);

    // Revisions go backwards.
    world.with(|state| {
        let jobs = state.keyspace("jobs");
        jobs.versions.retain(|place, _| place.1 <= 20);
        jobs.ranges[0].revision = 20;
    });
    let refusal = world.try_create(false).await.unwrap_err().to_string();
    assert!(refusal.contains("has newer data of keyspace \"jobs\""), "{refusal}");
    let accepting = Options { allow_partial: true, ..Options::default() };
    assert!(
        bases(&world.job.create(accepting, pending()).await.unwrap().summary).contains(&"jobs")
    );
    assert_eq!(world.check_cuts().await, 4);
    assert!(bases(&world.create().await).is_empty());
}

#[tokio::test(start_paused = true)]
async fn unavailable_keyspace_is_a_gap_and_stops_no_other() {
    let world = World::new();
    world.create().await;
    world.change(1);
    world.with(|state| state.unavailable = vec!["jobs".into()]);
    let created = world.job.create(Options::default(), pending()).await.unwrap();
    assert_eq!(created.summary.cuts[0].lacking, ["jobs"]);
    assert!(created.verdict.texts().concat().contains("\"jobs\" is left out"));

    world.with(|state| state.unavailable.clear());
    let created = world.job.create(Options::default(), pending()).await.unwrap();
    assert!(created.verdict.gaps.is_empty());
    assert_eq!(world.check_cuts().await, 3);
}

#[tokio::test(start_paused = true)]
async fn backup_outlasts_failed_reads_and_a_keyspace_that_is_dropped_meanwhile() {
    let world = World::new();
    let mut reads = 0;
    world.with(|state| {
        state.before_read = Some(Box::new(move |state, _| {
            reads += 1;
            if reads == 9 {
                state.keyspaces.remove("jobs");
            }
            if reads % 7 == 3 { Err(ClientError::Unavailable("moved".into())) } else { Ok(()) }
        }));
    });
    assert_eq!(bases(&world.create().await), ["shop"]);
    assert!(world.reported("starting again") && world.catalog().await.incomplete().is_empty());
    assert_eq!(world.check_cuts().await, 1);
}

#[tokio::test(start_paused = true)]
async fn other_key_or_scope_or_a_broken_chain_begins_a_new_chain() {
    let mut world = World::new();
    world.with(|state| state.users = 1);
    world.create().await;
    assert!(world.reported("hashes of passwords"));
    world.events.0.lock().clear();
    world.create().await;
    for keys in [&[1][..], &[2]] {
        world.use_keys(keys);
        assert!(world.create().await.is_full());
    }
    assert!(!world.reported("hashes of passwords"));
    world.use_keys(&[]);
    assert!(world.try_create(false).await.unwrap_err().to_string().contains("no key was given"));
    world.use_keys(&[2, 1]);
    assert!(!world.create().await.is_full());

    world.job.scope.keyspaces = vec!["shop".into()];
    world.job.scope.prefix = "key/1".into();
    let narrow = world.create().await;
    assert_eq!((narrow.is_full(), narrow.versions), (true, 11));
    assert_eq!(world.check_cuts().await, 6);
    assert!(!world.create().await.is_full());
    world.store.delete(&format!("{}/MANIFEST", narrow.directory())).await.unwrap();
    assert!(world.create().await.is_full() && world.reported("cannot be continued"));
}

#[tokio::test(start_paused = true)]
async fn backup_stops_when_it_loses_its_claim_or_is_interrupted() {
    let world = World::new();
    (0..300).for_each(|n| world.with(|s| s.keyspace("jobs").write(&format!("{n}"), Some("v"))));
    let stopped = world.job.create(Options::default(), sleep(Duration::from_millis(300))).await;
    assert_eq!(stopped, Err(Error::Interrupted));
    assert!(world.store.inner.objects().is_empty());
    assert!(world.with(|state| state.marked_cuts().is_empty()));

    let until = world.job.clock.wall() + HOUR;
    let mut reads = 0_u32;
    world.with(|state| {
        state.before_read = Some(Box::new(move |state, request| {
            let schedule = state.schedules.values_mut().next().unwrap();
            schedule.runner = Some(("other".into(), "another process".into(), until));
            reads += u32::from(request.keyspace_id == 2);
            match request.keyspace_id == 1 || reads.is_multiple_of(2) {
                true => Ok(()),
                false => Err(ClientError::Unavailable("slow".into())),
            }
        }));
    });
    for _ in 0..2 {
        let error = world.try_create(false).await.unwrap_err();
        assert!(error.to_string().contains("is run by another process"), "{error}");
        assert!(world.store.inner.objects().is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn bad_input_creates_no_schedule() {
    let mut world = World::new();
    for (keyspace, name, problem) in
        [("shpo", "a", "unknown keyspace"), ("sys", "a", "omit --keyspace"), ("shop", "A", "a-z")]
    {
        (world.job.scope.keyspaces, world.job.schedule) = (vec![keyspace.into()], name.into());
        let error = world.try_create(false).await.unwrap_err();
        assert!(error.to_string().contains(problem), "{error}");
    }
    assert!(world.with(|state| state.schedules.is_empty()));
}

#[tokio::test(start_paused = true)]
async fn nodes_that_a_recovery_has_left_behind_cannot_add_a_backup() {
    let mut world = World::new();
    world.create().await;
    let name = world.job.schedule.clone();
    let last = world.with(|state| state.schedules[&name].last.clone());
    world.with(|state| state.recoveries = 1);
    assert!(world.create().await.is_full());
    let before = world.store.inner.objects();
    world.with(|state| {
        state.recoveries = 0;
        state.schedules.get_mut(&name).unwrap().last = last;
    });
    for (name, is_full) in [(&*name, false), (&*name, true), ("other", true)] {
        world.job.schedule = name.into();
        let error = world.try_create(is_full).await.unwrap_err();
        assert!(error.to_string().contains("declared lost"), "{error}");
        assert!(world.store.inner.objects() == before);
    }
}

#[tokio::test(start_paused = true)]
async fn equal_locations_on_two_servers_have_their_own_schedules() {
    let world = World::new();
    // As in version 0.2.0, the name does not depend on the server, and the store has no ID.
    let first = world.create().await;
    let id = world.store.inner.objects().into_keys().find(|name| name.ends_with(".store"));
    world.store.delete(&id.unwrap()).await.unwrap();
    *world.store.server.lock() = Some("one".into());
    let other = Flaky { server: Some("two".to_owned()).into(), ..Flaky::default() };
    let other = Job { archive: Archive::new(Arc::new(other), Vec::new()), ..world.job.clone() };
    for depth in 0..2 {
        let there = other.create(Options::default(), pending()).await.unwrap().summary;
        assert!(there.schedule != first.schedule && there.depth == depth, "{there:?}");
        let here = world.create().await;
        assert_eq!((&here.schedule, &here.chain), (&first.schedule, &first.id));
    }
}

/// Creates a backup, and returns the version in the header of its manifest.
async fn format_version(world: &World, is_full: bool) -> u8 {
    let summary = world.try_create(is_full).await.unwrap();
    world.store.inner.objects()[&format!("{}/MANIFEST", summary.directory())][8]
}

#[tokio::test(start_paused = true)]
async fn manifest_has_version_2_only_if_a_key_may_have_a_lease_of_another_span() {
    let cases = [(7, 2, true, 2), (6, 2, true, 1), (7, 1, true, 1), (7, 2, false, 1)];
    for (cluster_version, ranges, has_lease, expected) in cases {
        let world = World::new();
        world.with(|state| {
            state.cluster_version = cluster_version;
            state.create("jobs", ranges);
            state.keyspace("jobs").leases.extend(has_lease.then_some(LeaseId::new(0, 1).0));
        });
        assert_eq!(format_version(&world, true).await, expected, "{cluster_version}, {ranges}");
        assert_eq!(world.check_cuts().await, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn chain_has_version_2_from_a_split_with_leases_until_the_next_full_backup() {
    let world = World::new();
    world.with(|state| {
        state.cluster_version = 7;
        state.create("jobs", 1);
        state.keyspace("jobs").leases.push(LeaseId::new(0, 1).0);
    });
    assert_eq!(format_version(&world, false).await, 1);
    // A cut before the next backup can have the lease, and one of its keys in the other half.
    world.with(|state| {
        state.keyspace("jobs").split(1 << 63);
        state.keyspace("jobs").leases.clear();
    });
    for (is_full, expected) in [(false, 2), (false, 2), (true, 1)] {
        assert_eq!(format_version(&world, is_full).await, expected);
    }
    assert_eq!(world.check_cuts().await, 4);
}
