//! The rate limit of a keyspace holds for the whole cluster, however its requests are spread.

use std::cell::Cell;

use futures_util::future::join_all;
use holdfast_client::{Client, KeyspaceLimits, ReadLevel};
use holdfast_runtime::{Deadline, sleep};
use holdfast_testkit::sim::{FaultKind, LinkState, Options};

use crate::splits::{SECOND, SIDE, create_side, light, play};

const RATE: u64 = 60;

/// Returns the requests per second that 12 clients get, after the nodes have divided the limit.
async fn throughput(request: impl AsyncFn()) -> u64 {
    let served = Cell::new(0);
    let end = Deadline::after(8 * SECOND);
    let clients = (0..12).map(async |_| {
        while end.limit(request()).await.is_ok() {
            served.set(served.get() + u64::from(end.remaining() < 4 * SECOND));
        }
    });
    join_all(clients).await;
    served.get() / 4
}

#[test]
fn keyspace_gets_its_rate_once_at_all_replicas_and_at_one_range() {
    play(light(), |stage| {
        create_side(stage, 4, |admin| {
            admin.limits(KeyspaceLimits { operations_per_second: RATE, ..<_>::default() })
        })?;
        let rates = stage.ask(async |client: Client| {
            let client = client.keyspace(SIDE);
            client.put("k", "v").await.unwrap();
            sleep(SECOND).await;
            // These reads go to each replica in turn.
            let anywhere = client.with_read_level(ReadLevel::Follower);
            let reads = throughput(async || drop(anywhere.get("k").await.unwrap())).await;
            [reads, throughput(async || drop(client.put("k", "v").await.unwrap())).await]
        })?;
        assert!(rates.iter().all(|rate| rate.abs_diff(RATE) <= RATE / 10), "{rates:?}");
        Ok(())
    });
}

#[test]
fn follower_read_keeps_its_maximum_staleness_while_it_waits_for_the_rate() {
    /// Returns whether each of many simultaneous reads that succeed does so within three seconds.
    async fn read(client: Client, count: usize) -> Vec<bool> {
        let client = client.keyspace(SIDE).with_read_level(ReadLevel::Follower);
        let limit = Deadline::after(3 * SECOND);
        let reads = (0..count).map(async |_| {
            client.get("k").max_staleness(3 * SECOND).await.ok().map(|_| !limit.has_passed())
        });
        join_all(reads).await.into_iter().flatten().collect()
    }
    play(Options { faults: vec![FaultKind::Isolate], ..light() }, |stage| {
        create_side(stage, 1, |admin| {
            admin.limits(KeyspaceLimits { operations_per_second: 6, ..<_>::default() })
        })?;
        stage.wait(2 * SECOND)?;
        stage.ask(async |client| read(client, 3).await)?;
        // From here on, no replica can prove that its data is recent.
        stage.cluster.set_links(&[0], &[1, 2], LinkState::Cut);
        stage.cluster.set_links(&[1], &[2], LinkState::Cut);
        let in_time = stage.ask(async |client| read(client, 60).await)?;
        assert!(!in_time.is_empty() && !in_time.contains(&false), "{in_time:?}");
        stage.cluster.repair_links();
        Ok(())
    });
}

#[test]
fn scans_of_many_ranges_succeed_at_the_rate() {
    const RANGES: u32 = 16;
    play(Options { nodes: 5, ..light() }, |stage| {
        create_side(stage, RANGES, |admin| {
            admin.limits(KeyspaceLimits { operations_per_second: 4, ..<_>::default() })
        })?;
        stage.wait(2 * SECOND)?;
        let scans = stage.ask(async |client: Client| {
            let client = client.keyspace(SIDE).with_deadline(SECOND).unwrap();
            let (end, mut scans) = (Deadline::after(20 * SECOND), Vec::new());
            while !end.has_passed() {
                scans.push(client.scan("").collect().await.map(drop).map_err(|it| it.to_string()));
                sleep(SECOND / 4).await;
            }
            scans
        })?;
        // Each of the five nodes serves its first scan whole.
        assert!((3..=10).contains(&scans.iter().flatten().count()), "{scans:?}");
        Ok(())
    });
}
