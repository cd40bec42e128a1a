//! Pruning: expired chains, objects that must stay, and interruptions.

use std::time::Duration;

use bytes::Bytes;
use holdfast_backup::format::{Summary, backup_id};
use holdfast_backup::prune::{self, Plan};
use holdfast_backup::store::{Store, StoreError};
use holdfast_backup::verify::{Depth, verify};
use tokio::time::sleep;

use crate::world::{HOUR, World, failed};

/// Creates four chains of three backups, at 30, 20, 10 and 0 hours before now.
async fn chains(world: &World) -> Vec<Summary> {
    let mut chains = Vec::new();
    for round in 0..4 {
        sleep(10 * HOUR).await;
        chains.push(world.try_create(true).await.unwrap());
        for _ in 0..2 {
            world.change(round);
            world.create().await;
        }
    }
    chains
}

async fn plan(world: &World, keep: Duration) -> Plan {
    let now_ms = world.job.clock.wall().as_millis() as u64;
    prune::plan(&world.catalog().await, keep, now_ms, None).await.unwrap()
}

async fn kept(world: &World, keep: Duration) -> Vec<bool> {
    plan(world, keep).await.chains.iter().map(|chain| chain.kept_because.is_some()).collect()
}

#[tokio::test(start_paused = true)]
async fn chain_is_kept_while_a_time_needs_it_or_nothing_better_exists() {
    let mut world = World::new();
    let chains = chains(&world).await;
    assert_eq!(kept(&world, Duration::MAX).await, [true; 4]);
    assert_eq!(kept(&world, 15 * HOUR).await, [false, true, true, true]);
    assert_eq!(kept(&world, Duration::ZERO).await, [false, false, false, true]);

    world.store.delete(&format!("{}/000001.data", chains[3].directory())).await.unwrap();
    assert_eq!(kept(&world, Duration::ZERO).await, [false, false, true, true]);

    world.job.schedule = "other".into();
    world.create().await;
    assert_eq!(kept(&world, Duration::ZERO).await, [false, false, true, true, true]);
}

#[tokio::test(start_paused = true)]
async fn chain_is_kept_while_later_ones_lack_one_of_its_keyspaces() {
    let world = World::new();
    world.create().await;
    world.with(|state| state.unavailable = vec!["jobs".into()]);
    for _ in 0..2 {
        world.try_create(true).await.unwrap();
    }
    assert_eq!(kept(&world, Duration::ZERO).await, [true, false, true]);
    world.with(|state| state.unavailable.clear());
    world.try_create(true).await.unwrap();
    assert_eq!(kept(&world, Duration::ZERO).await, [false, false, false, true]);
}

#[tokio::test(start_paused = true)]
async fn clock_that_is_ahead_does_not_shorten_the_retention_period() {
    let world = World::new();
    chains(&world).await;
    sleep(1_000 * HOUR).await;
    assert_eq!(kept(&world, 15 * HOUR).await, [false, true, true, true]);
}

#[tokio::test(start_paused = true)]
async fn backup_that_was_deleted_by_hand_is_reported_during_the_retention_period() {
    let world = World::new();
    let deleted = world.create().await;
    world.job.archive.record_verified(&deleted, 0).await.unwrap();
    world.try_create(true).await.unwrap();
    let inside = format!("{}/", deleted.directory());
    for name in world.store.inner.objects().keys().filter(|name| name.starts_with(&inside)) {
        world.store.delete(name).await.unwrap();
    }
    for (wait, faults) in [(47 * HOUR, 1), (2 * HOUR, 0)] {
        sleep(wait).await;
        let plan = plan(&world, 48 * HOUR).await;
        prune::execute_plan(&world.catalog().await, &plan).await.unwrap();
        let report = verify(&world.catalog().await, &[], Depth::Quick, &()).await.unwrap();
        assert_eq!(report.faults.len(), faults);
    }
}

#[tokio::test(start_paused = true)]
async fn interrupted_pruning_leaves_only_backups_that_restore() {
    let world = World::new();
    let chains = chains(&world).await;
    world.job.archive.record_verified(&chains[0], 0).await.unwrap();
    world.job.archive.record_verified(&chains[3], 0).await.unwrap();
    sleep(24 * HOUR).await;
    world.try_create(true).await.unwrap();
    loop {
        let mut left = 2;
        *world.store.on_delete.lock() = Some(Box::new(move |name| {
            left -= 1;
            (left < 0).then(|| (failed(name), false))
        }));
        let done = prune::execute_plan(&world.catalog().await, &plan(&world, HOUR).await).await;
        world.check_cuts().await;
        if done.is_ok() {
            break;
        }
    }
    assert_eq!(world.catalog().await.backups().len(), 4);
    assert!(
        world
            .store
            .inner
            .objects()
            .keys()
            .all(|name| *name >= chains[3].directory() || name.ends_with(".store"))
    );
}

#[tokio::test(start_paused = true)]
async fn only_old_leftovers_with_known_names_are_deleted() {
    let mut world = World::new();
    world.use_keys(&[1]);
    let cluster = world.create().await.cluster;
    world.use_keys(&[2]);
    world.create().await;
    let old = backup_id(world.job.clock.wall().as_millis() as u64, 1);
    sleep(25 * HOUR).await;
    let young = backup_id((world.job.clock.wall() - 23 * HOUR).as_millis() as u64, 1);
    for name in [
        format!("{cluster}/{young}/000001.data"),
        format!("{cluster}/{old}/notes.txt"),
        format!("{cluster}/{old}.copy/000001.data"),
        format!("{}/{old}/000001.data", "0".repeat(32)),
    ] {
        world.store.put(&name, Bytes::new()).await.unwrap();
    }
    let before = world.store.inner.objects();
    for name in ["000001.data", "000002.data.77-1.partial", "MANIFEST.77-2.partial"] {
        world.store.put(&format!("{cluster}/{old}/{name}"), "x".into()).await.unwrap();
    }
    let plan = plan(&world, Duration::ZERO).await;
    assert_eq!(plan.leftovers, [(old, 3)]);
    prune::execute_plan(&world.catalog().await, &plan).await.unwrap();
    assert!(world.store.inner.objects() == before);
}

#[tokio::test(start_paused = true)]
async fn successor_that_cannot_be_read_counts_only_if_it_is_archived() {
    let world = World::new();
    let chains = chains(&world).await;
    for (is_archived, expired) in [(false, None), (true, Some(1))] {
        let object = format!("{}/000001.data", chains[1].directory());
        *world.store.on_get.lock() = Some(Box::new(move |name| {
            let (action, reason) = ("read", "injected".to_owned());
            let error = if is_archived {
                StoreError::Archived { action, object: name.into(), reason }
            } else {
                StoreError::Failed { action, object: name.into(), reason }
            };
            (name == object).then_some((error, false))
        }));
        let plan = prune::plan(&world.catalog().await, 15 * HOUR, u64::MAX, None).await;
        assert_eq!(plan.ok().map(|plan| plan.expired().count()), expired);
    }
}
