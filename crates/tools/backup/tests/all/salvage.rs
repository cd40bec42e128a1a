//! Backups without a quorum.

use std::collections::BTreeMap;
use std::future::pending;

use holdfast_client::Error;
use holdfast_model::position;

use crate::world::{World, restored};

#[tokio::test(start_paused = true)]
async fn salvage_reads_the_newest_replicas_and_reports_the_spans_that_no_node_has() {
    let world = World::new();
    let full = world.create().await;
    world.change(1);
    world.with(|state| {
        state.is_down = true;
        state.nodes.insert(1, BTreeMap::from([(100, 9), (101, 5), (102, 7), (103, 0), (200, 3)]));
        state.nodes.insert(3, BTreeMap::from([(100, 8), (101, 6), (102, 8)]));
        state.before_read = Some(Box::new(|_, request| {
            match (request.keyspace_id, request.start >> 62, request.salvage_node_id) {
                (1, 2, 3) => Err(Error::Internal("corrupt".into())),
                (1, 0 | 2, 1) | (1, 1, 3) | (2, 0, 1) => Ok(()),
                other => panic!("{other:?}"),
            }
        }));
    });
    let created = world.job.salvage(&[], pending()).await.unwrap();
    assert!(created.verdict.texts().concat().contains("no source has the keys of keyspace \"shop"));
    let salvage = created.summary;
    assert_eq!((salvage.is_salvage, salvage.missing_spans), (true, 1));
    for text in ["node 2 is left out", "node 3 cannot provide range 102"] {
        assert!(world.reported(text), "{text}");
    }
    let catalog = world.catalog().await;
    let found = restored(&catalog, catalog.backup(&salvage.id).unwrap().own_cut()).await;
    let [mut shop, jobs] =
        ["shop", "jobs"].map(|name| world.with(|state| state.keyspace(name).keys_at(|_| u64::MAX)));
    shop.retain(|key, _| position(key) >> 62 != 3);
    assert_eq!((&found["shop"], &found["jobs"]), (&shop, &jobs));

    world.with(|state| (state.is_down, state.before_read) = (false, None));
    assert_eq!(world.create().await.previous, full.id);
}

#[tokio::test(start_paused = true)]
async fn salvage_of_a_range_that_loses_its_history_continues_at_a_later_revision() {
    let mut world = World::new();
    world.job.scope.keyspaces = vec!["jobs".into()];
    world.with(|state| {
        state.nodes.insert(1, BTreeMap::from([(200, 3)]));
        state.before_read = Some(Box::new(|state, _| {
            state.keyspace("jobs").write("last", Some("busy"));
            Ok(())
        }));
    });
    let salvage = world.job.salvage(&[], pending()).await.unwrap().summary;
    let catalog = world.catalog().await;
    let found = restored(&catalog, catalog.backup(&salvage.id).unwrap().own_cut()).await;
    assert_eq!(found["jobs"].len(), 41);
}

#[tokio::test(start_paused = true)]
async fn salvage_reads_each_half_of_a_split_that_its_map_lacks_at_its_own_revision() {
    let mut world = World::new();
    world.job.scope.keyspaces = vec!["jobs".into()];
    world.with(|state| {
        state.nodes.insert(1, BTreeMap::from([(200, 3)]));
        state.before_read = Some(Box::new(|state, _| {
            let jobs = state.keyspace("jobs");
            if jobs.ranges.len() == 1 {
                jobs.split(1 << 63);
                // The old revision of the upper half can still be read.
                let revision = jobs.ranges[1].revision;
                jobs.ranges[1].marks.push(("other".into(), 1, revision));
                let keys = (0..).map(|number| format!("late/{number}"));
                let upper = keys.filter(|key| position(key.as_bytes()) >= 1 << 63);
                upper.take(3).for_each(|key| jobs.write(&key, Some("new")));
            }
            Ok(())
        }));
    });
    let salvage = world.job.salvage(&[], pending()).await.unwrap().summary;
    let catalog = world.catalog().await;
    let found = restored(&catalog, catalog.backup(&salvage.id).unwrap().own_cut()).await;
    assert_eq!(found["jobs"], world.with(|state| state.keyspace("jobs").keys_at(|_| u64::MAX)));
}
