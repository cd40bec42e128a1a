//! Schedules as a service: recorded cuts, new chains, standbys and outages.

use std::sync::Arc;
use std::time::Duration;

use holdfast_backup::create::{Event, Job, Timetable};
use holdfast_backup::format::{MANIFEST, backup_id};
use holdfast_backup::store::Store;
use holdfast_env::Clock;
use tokio::time::sleep;

use crate::world::{HOUR, World, failed};

const TIMETABLE: Timetable = Timetable {
    every: Duration::from_secs(60),
    full_every: Duration::from_secs(86_400),
    keep: None,
    points: Some(Duration::from_secs(10)),
};

/// Changes keys every five seconds, for `seconds`.
async fn work(world: &World, seconds: u64) {
    for _ in 0..seconds / 5 {
        sleep(Duration::from_secs(5)).await;
        world.change(world.job.clock.monotonic().as_secs() / 5);
    }
}

#[tokio::test(start_paused = true)]
async fn each_chain_is_compared_with_the_next_one_and_pruned_when_it_has_expired() {
    let world = World::new();
    let minutes = |count: u64| Duration::from_secs(60 * count);
    let timetable = Timetable { full_every: minutes(3), keep: Some(minutes(2)), ..TIMETABLE };
    world.job.run(timetable, work(&world, 570)).await.unwrap();
    let catalog = world.catalog().await;
    let chains: Vec<_> = catalog.chains().into_values().collect();
    assert_eq!(chains.iter().map(Vec::len).collect::<Vec<_>>(), [4, 1]);
    let (last, full) = (chains[0][3], chains[1][0]);
    assert!(last.summary.cut_id == full.summary.cut_id && last.is_verified && full.is_verified);
    assert!(world.reported(&format!("equals: Some({:?})", last.summary.id)));
    assert!(catalog.incomplete().is_empty() && !world.reported("Failed"));
    assert!(world.check_cuts().await >= 20);
    assert!(world.with(|state| state.schedules.values().all(|one| one.runner.is_none())));
}

#[tokio::test(start_paused = true)]
async fn outages_of_store_and_cluster_lose_no_recorded_cut() {
    let world = World::new();
    let faults = async {
        work(&world, 30).await;
        *world.store.on_put.lock() = Some(Box::new(|name| Some((failed(name), false))));
        work(&world, 200).await;
        *world.store.on_put.lock() = None;
        work(&world, 70).await;
        world.with(|state| state.is_down = true);
        sleep(HOUR).await;
        world.with(|state| state.is_down = false);
        work(&world, 130).await;
    };
    world.job.run(TIMETABLE, faults).await.unwrap();
    let catalog = world.catalog().await;
    assert_eq!(catalog.chains().len(), 1);
    let mut later = catalog.backups().iter().skip(1).flat_map(|one| &one.summary.keyspaces);
    assert!(later.all(|keyspace| !keyspace.is_base));
    assert!(catalog.backups()[1].summary.cuts.len() >= 22);
    assert!(
        catalog.backups().last().unwrap().summary.wall_ms()
            > catalog.backup_cuts()[0].cut.wall_ms + 3_900_000
    );
    world.check_cuts().await;
    let events = world.events.0.lock();
    let failures = events.iter().filter(|event| matches!(event, Event::Failed { .. })).count();
    assert!((10..100).contains(&failures), "{failures}");
}

#[tokio::test(start_paused = true)]
async fn cuts_between_backups_name_the_keyspaces_that_they_lack() {
    let world = World::new();
    let changes = async {
        work(&world, 15).await;
        world.with(|state| state.create("carts", 2));
        work(&world, 20).await;
        world.with(|state| state.keyspaces.remove("jobs"));
        work(&world, 30).await;
    };
    world.job.run(TIMETABLE, changes).await.unwrap();
    let catalog = world.catalog().await;
    let cuts = &catalog.backups()[1].summary.cuts;
    let mut lacking: Vec<String> = cuts.iter().map(|cut| cut.lacking.join(",")).collect();
    lacking.dedup();
    assert_eq!(lacking, ["jobs", "carts,jobs", "carts", ""]);
    world.check_cuts().await;
}

#[tokio::test(start_paused = true)]
async fn standby_continues_the_chain_of_a_runner_that_was_killed() {
    let world = World::new();
    let first = Job { runner: "first".into(), ..world.job.clone() };
    let killed = tokio::spawn(async move { first.run(TIMETABLE, std::future::pending()).await });
    sleep(Duration::from_secs(1)).await;
    let faults = async {
        work(&world, 70).await;
        assert!(world.reported("Standby { runner: \"first\" }"));
        assert_eq!(world.catalog().await.backups().len(), 2);
        killed.abort();
        work(&world, 60).await;
    };
    world.job.run(TIMETABLE, faults).await.unwrap();
    assert_eq!(world.catalog().await.backups().last().unwrap().summary.depth, 2);
    world.check_cuts().await;
}

#[tokio::test(start_paused = true)]
async fn chain_that_fails_its_verification_is_not_continued() {
    let world = World::new();
    let full = world.create().await;
    let name = format!("{}/000001.data", full.directory());
    let mut content = world.store.inner.objects()[&name].to_vec();
    content[100] ^= 1;
    world.store.put(&name, content.into()).await.unwrap();
    world.job.run(TIMETABLE, work(&world, 70)).await.unwrap();
    let catalog = world.catalog().await;
    let states = catalog.backups().iter().map(|one| (one.summary.is_full(), one.is_verified));
    assert_eq!(states.collect::<Vec<_>>(), [(true, false), (true, true)]);
}

/// A clock whose wall time is a year ahead.
#[derive(Debug)]
struct Ahead(Arc<dyn Clock>);

impl Clock for Ahead {
    fn monotonic(&self) -> Duration {
        self.0.monotonic()
    }

    fn wall(&self) -> Duration {
        self.0.wall() + 365 * 24 * HOUR
    }
}

#[tokio::test(start_paused = true)]
async fn runner_whose_clock_is_ahead_keeps_the_retention_period() {
    let world = World::new();
    for _ in 0..3 {
        world.try_create(true).await.unwrap();
        sleep(HOUR).await;
    }
    let job = Job { clock: Arc::new(Ahead(world.job.clock.clone())), ..world.job.clone() };
    let timetable = Timetable { keep: Some(24 * HOUR), ..TIMETABLE };
    job.run(timetable, work(&world, 70)).await.unwrap();
    assert_eq!(world.catalog().await.chains().len(), 3);
    // A schedule that was forgotten has no last success, from which the cluster's time is known.
    world.with(|state| state.schedules.clear());
    job.run(timetable, work(&world, 70)).await.unwrap();
    assert_eq!(world.catalog().await.chains().len(), 4);
}

#[tokio::test(start_paused = true)]
async fn backup_with_a_date_in_the_future_does_not_end_verification() {
    let world = World::new();
    let first = world.create().await;
    let mut manifest = world.job.archive.manifest(&first.cluster, &first.id).await.unwrap();
    let id = backup_id(first.wall_ms() + 86_400_000, 1);
    (manifest.summary.id, manifest.summary.chain) = (id.clone(), id);
    let name = format!("{}/{MANIFEST}", manifest.summary.directory());
    world.store.put(&name, manifest.encode(None, &*world.job.entropy).unwrap()).await.unwrap();
    world.job.archive.record_verified(&manifest.summary, 0).await.unwrap();
    world.job.run(TIMETABLE, work(&world, 10)).await.unwrap();
    assert!(world.catalog().await.backup(&first.id).unwrap().is_verified);
}

#[tokio::test(start_paused = true)]
async fn chain_whose_full_backup_has_lost_an_object_is_not_continued() {
    let world = World::new();
    let full = world.create().await;
    world.change(1);
    assert!(!world.create().await.is_full());
    world.store.delete(&format!("{}/000001.data", full.directory())).await.unwrap();
    assert!(world.create().await.is_full());
}

#[tokio::test(start_paused = true)]
async fn store_that_rejects_deletions_and_overwrites_delays_no_backup() {
    let world = World::new();
    let mut written = std::collections::BTreeSet::new();
    *world.store.on_put.lock() = Some(Box::new(move |name| {
        (!written.insert(name.to_owned())).then(|| (failed(name), false))
    }));
    *world.store.on_delete.lock() = Some(Box::new(|name| Some((failed(name), false))));
    let every = TIMETABLE.every;
    let timetable = Timetable { full_every: 3 * every, keep: Some(every), ..TIMETABLE };
    world.job.run(timetable, work(&world, 570)).await.unwrap();
    let catalog = world.catalog().await;
    assert_eq!(catalog.chains().values().map(Vec::len).collect::<Vec<_>>(), [4, 4, 4, 1]);
    assert!(catalog.chains().values().all(|chain| chain[0].is_verified));
    let events = world.events.0.lock();
    let failures = events.iter().filter(|event| matches!(event, Event::Failed { .. })).count();
    assert!((1..=3).contains(&failures), "{failures}");
}

#[tokio::test(start_paused = true)]
async fn last_backup_is_abandoned_at_its_time_limit() {
    let world = World::new();
    let job = Job { last_backup_limit: Duration::from_millis(200), ..world.job.clone() };
    let writes = async {
        work(&world, 10).await;
        (0..300).for_each(|round| world.change(round));
    };
    job.run(TIMETABLE, writes).await.unwrap();
    assert!(job.clock.monotonic() < Duration::from_secs(11) && world.reported("took more than"));
    let catalog = world.catalog().await;
    assert!(catalog.backups().len() == 1 && catalog.incomplete().is_empty());
}
