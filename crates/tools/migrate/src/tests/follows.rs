//! Following an etcd that changes, compacts and fails.

use holdfast_runtime::{sleep, timeout};

use super::fake_etcd::FakeEtcd;
use super::{Fault, SECOND, World, assert_says};
use crate::abort;

async fn followed() -> World {
    let world = World::new();
    world.follow(1, true).await.unwrap();
    world
}

#[tokio::test(start_paused = true)]
async fn history_keeps_its_order_whichever_request_fails() {
    for (at, is_etcd) in (0..20).flat_map(|at| [(at, true), (at, false)]) {
        let world = followed().await;
        let etcd = &world.etcd;
        etcd.write(&[("z", Some("1")), ("b", None), ("y", Some("2")), ("x", Some("3"))], 0);
        etcd.grant(9, 5);
        etcd.write(&[("brief", Some("1"))], 9);
        etcd.revoke(9);
        etcd.write(&[("c", None), ("w", Some("4")), ("c", Some("again"))], 8);
        (if is_etcd { &etcd.wire } else { &world.keyspace.wire }).fail_after(at, Fault::Response);
        if world.follow(2, true).await.is_err() {
            world.follow(3, true).await.unwrap();
        }
        world.assert_equal();
        let versions = world.keyspace.range().versions;
        let order = versions[4..].iter().map(|v| format!("{}{}", v.key.escape_ascii(), v.ordinal));
        assert_eq!(order.collect::<Vec<_>>().join(" "), "z0 b1 y2 x3 brief0 brief0 w1 c2");
        assert!(!world.keyspace.is_serving() && etcd.state.borrow().snapshots == 1);
    }
}

#[tokio::test(start_paused = true)]
async fn revision_that_etcd_is_slow_to_fragment_is_requested_whole() {
    let world = followed().await;
    world.etcd.write(&[("a", None), ("b", None)], 0);
    world.etcd.state.borrow_mut().fragments_stall = true;
    world.follow(2, true).await.unwrap();
    world.assert_equal();
    assert_eq!(world.etcd.state.borrow().snapshots, 1);
}

#[tokio::test(start_paused = true)]
async fn huge_revision_is_continued_in_the_middle() {
    let world = followed().await;
    let keys: Vec<String> = (0..10_500).map(|number| format!("k{number}")).collect();
    world.etcd.write(&keys.iter().map(|key| (&key[..], Some(""))).collect::<Vec<_>>(), 0);
    let partial = async {
        while world.keyspace.state.borrow().as_ref().unwrap().versions.len() == 4 {
            sleep(SECOND / 1_000).await;
        }
    };
    tokio::select! {
        _ = world.follow(2, true) => panic!("it took one request"),
        () = partial => {}
    }
    assert!(world.keyspace.range().versions.len() < 10_504);
    world.follow(3, true).await.unwrap();
    world.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn missed_changes_start_the_copy_again() {
    for is_compacted in [true, false] {
        let world = followed().await;
        // A watch that started at this revision would see only its put.
        world.etcd.write(&[("a", None), ("d", Some("new"))], 0);
        match is_compacted {
            true => world.etcd.compact(),
            false => world.etcd.state.borrow_mut().hidden = 6,
        }
        world.etcd.write(&[("e", Some("new"))], 0);
        world.follow(2, true).await.unwrap();
        world.assert_equal();
        assert!(world.warnings.borrow()[0].contains("starting again"));
    }
}

#[tokio::test(start_paused = true)]
async fn compaction_is_followed_across_an_outage() {
    let world = followed().await;
    let changes = async {
        (0..9).for_each(|_| world.etcd.write(&[("a", Some("more"))], 0));
        world.etcd.wire.fail_after(8, Fault::Outage);
        sleep(100 * SECOND).await;
        world.etcd.wire.fault.set(None);
        world.etcd.state.borrow_mut().compacted = 11;
        sleep(40 * SECOND).await;
    };
    tokio::select! { result = world.follow(2, false) => panic!("{result:?}"), () = changes => {} }
    assert_eq!(world.keyspace.range().compacted, 11);
    world.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn restored_or_different_etcd_is_refused_until_the_copy_is_discarded() {
    let world = followed().await;
    world.etcd.write(&[("lost", Some("x"))], 0);
    world.follow(2, true).await.unwrap();
    world.etcd.state.borrow_mut().log.pop();
    assert_says(world.follow(3, true).await, "etcd is at revision 5 and the copy at 6");
    (0..2).for_each(|_| world.etcd.write(&[("other", Some("x"))], 0));
    assert_says(world.follow(4, true).await, "revision 6 of etcd differs");
    world.etcd.state.borrow_mut().cluster_id = 5;
    assert_says(world.follow(5, true).await, "another source");
    assert!(abort(&world.keyspace, None::<&FakeEtcd>).await.unwrap().has_discarded);
    assert!(!world.keyspace.is_serving() && world.keyspace.range().versions.is_empty());
    world.follow(6, true).await.unwrap();
    world.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn oversized_key_stops_the_follower_until_it_is_compacted_away() {
    let world = followed().await;
    let key = "k".repeat(5_000);
    world.etcd.write(&[(&key, Some(""))], 0);
    assert_says(world.follow(2, false).await, "at revision 6 is 5000");
    world.etcd.write(&[(&key, None)], 0);
    world.etcd.compact();
    world.follow(3, true).await.unwrap();
    world.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn standby_takes_over_from_a_dead_follower_and_exits_after_an_abort() {
    let world = followed().await;
    let others = async {
        sleep(SECOND).await;
        timeout(5 * SECOND, world.follow(3, false)).await.unwrap_err();
        world.etcd.write(&[("d", Some("new"))], 0);
        sleep(15 * SECOND).await;
        world.assert_equal();
        abort(&world.keyspace, Some(&world.etcd)).await.unwrap();
    };
    assert_says(tokio::join!(world.follow(2, false), others).0, "discarded");
    assert!(!world.keyspace.is_serving());
}
