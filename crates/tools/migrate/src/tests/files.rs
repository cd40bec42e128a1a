//! Imports and exports of files.

use std::future::pending;
use std::io::Cursor;

use holdfast_wire::v1::Keyspace;

use super::fake_keyspace::FLOOR;
use super::{Fault, World, assert_says, live};
use crate::{Destination, ExportOptions, Result, Snapshot, export, import, plan_import, resume};

pub async fn import_file(world: &World, file: &[u8], is_exact: bool) -> Result<u64> {
    let plan =
        plan_import(&world.keyspace, Snapshot::open(file.to_vec())?, is_exact, world).await?;
    import(&world.keyspace, &plan, 1, world).await
}

#[tokio::test(start_paused = true)]
async fn import_continues_after_an_outage_at_any_request() {
    for (at, is_exact) in (0..34).flat_map(|at| [(at, true), (at, false)]) {
        let world = World::new();
        let file = world.etcd.state.borrow().file();
        world.keyspace.wire.fail_after(at, Fault::Outage);
        if import_file(&world, &file, is_exact).await.is_err() {
            assert!(at < 33 && !world.keyspace.is_serving(), "{at}");
            world.keyspace.wire.fault.set(None);
            import_file(&world, &file, is_exact).await.unwrap();
        }
        assert!(world.keyspace.is_serving());
        if !is_exact {
            world
                .keyspace
                .change(|range| assert_eq!(std::mem::replace(&mut range.revision, 5), FLOOR));
        }
        world.assert_equal();
    }
}

#[tokio::test(start_paused = true)]
async fn offenders_are_listed_before_anything_is_suspended() {
    let world = World::new();
    world.keyspace.create(&Keyspace { quota_bytes: 100, ..<_>::default() }, false).await.unwrap();
    let before = world.keyspace.range();
    world.etcd.write(&[(&"k".repeat(5_000), Some("")), (&"\x1b".repeat(4_097), Some(""))], 0);
    let file = world.etcd.state.borrow().file();
    let error = import_file(&world, &file, false).await.unwrap_err().to_string();
    for part in ["is 5000, above the limit of 4096", "is 4097", "quota"] {
        assert!(error.contains(part) && !error.contains('\x1b'), "{error}");
    }
    assert_eq!(world.keyspace.range(), before);
}

#[tokio::test(start_paused = true)]
async fn keyspace_with_data_is_refused_and_a_used_empty_one_is_recreated() {
    let world = World::new();
    let file = world.etcd.state.borrow().file();
    import_file(&world, &file, true).await.unwrap();
    let before = world.keyspace.range();
    assert_says(import_file(&world, &file, true).await, "is not empty");
    assert_eq!(world.keyspace.range(), before);
    world.keyspace.change(|range| {
        (range.versions, range.leases, range.revision) = (<_>::default(), <_>::default(), 99);
        range.settings.quota_bytes = 1 << 20;
    });
    assert_eq!(import_file(&world, &file, true).await.unwrap(), 5);
    assert_eq!(world.keyspace.range().settings.quota_bytes, 1 << 20);
    world.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn unfinished_import_rejects_another_file_and_is_verified() {
    let world = World::new();
    let file = world.etcd.state.borrow().file();
    world.keyspace.wire.fail_after(11, Fault::Outage);
    import_file(&world, &file, true).await.unwrap_err();
    world.keyspace.wire.fault.set(None);
    world.etcd.write(&[("d", Some("new"))], 0);
    let other = world.etcd.state.borrow().file();
    assert_says(import_file(&world, &other, true).await, "another file");
    assert_says(resume(&world.keyspace).await, "unfinished migration");
    world.keyspace.change(|range| range.versions[0].value = "damaged".into());
    assert_says(import_file(&world, &file, true).await, "differ");
    assert!(!world.keyspace.is_serving());
}

#[tokio::test(start_paused = true)]
async fn export_round_trips_and_a_failed_one_resumes_the_keyspace() {
    let world = World::new();
    let file = world.etcd.state.borrow().file();
    import_file(&world, &file, true).await.unwrap();
    let run = async |suspend, is_committed: bool| {
        let (mut file, options) = (Vec::new(), ExportOptions { suspend, runner: 1 });
        let commit = |_| is_committed.then_some(()).ok_or(std::io::Error::other("disk full"));
        let files = (&mut file, Cursor::new(Vec::new()));
        export(&world.keyspace, options, files, commit, pending(), &world).await.map(|_| file)
    };
    assert_says(run(true, false).await, "disk full");
    let exported = run(false, true).await.unwrap();
    assert!(world.keyspace.is_serving() && world.keyspace.range().marks == 0);
    let other = World::new();
    import_file(&other, &exported, true).await.unwrap();
    other.assert_equal();
    assert_eq!(live(&other.keyspace.range().versions, u64::MAX).len(), 4);
    run(true, true).await.unwrap();
    assert!(!world.keyspace.is_serving());
    assert!(resume(&world.keyspace).await.unwrap() && world.keyspace.is_serving());
}
