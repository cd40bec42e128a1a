//! The usage of a quota on every node, while ranges split, nodes restart and disks fill up.

use std::time::Duration;

use holdfast_client::{
    Error, History, KeyspaceChanges, KeyspaceLimits, LimitChanges, RequestLimits, SplitChanges,
};
use holdfast_testkit::sim::{FaultKind, Options, Stage};

use crate::splits::{Played, SECOND, SIDE, create_side, fill, light, play};

/// Interval at which nodes measure their keyspaces.
const CHECK: Duration = Duration::from_millis(250);
/// The quota of keys.
const QUOTA: u64 = 100;

/// Returns the number of keys that each node has measured last.
fn usages(stage: &Stage<'_>) -> Vec<Option<u64>> {
    gauges(stage, "live_keys")
}

/// Returns a gauge of the keyspace on each node.
fn gauges(stage: &Stage<'_>, name: &str) -> Vec<Option<u64>> {
    let name = format!("holdfast_keyspace_{name}{{keyspace=\"{SIDE}\"}} ");
    let usage = |machine| {
        let page = stage.cluster.node(machine)?.metrics().render().unwrap();
        page.lines().find_map(|line| line.strip_prefix(&name)?.parse().ok())
    };
    (0..stage.cluster.nodes()).map(usage).collect()
}

/// Waits for the next check, and asserts that every node has found `keys`.
#[track_caller]
fn expect_usage(stage: &mut Stage<'_>, keys: u64) -> Played {
    stage.wait(CHECK)?;
    assert_eq!(usages(stage), vec![Some(keys); stage.cluster.nodes()]);
    Ok(())
}

/// Splits the keyspace into `ranges`, and asserts that every check meanwhile finds `keys`.
fn split_into(stage: &mut Stage<'_>, ranges: u32, keys: u64) -> Played {
    stage.ask(async move |client| {
        let more = SplitChanges { ranges: Some(ranges), ..SplitChanges::default() };
        let admin = client.cluster();
        admin.alter_keyspace_with_splits(SIDE, KeyspaceChanges::default(), more).await.unwrap();
    })?;
    stage.wait(CHECK)?;
    for _ in 0..400 {
        expect_usage(stage, keys)?;
        if stage.map().keyspace(SIDE).unwrap().ranges == ranges {
            return Ok(());
        }
    }
    panic!("the keyspace does not get {ranges} ranges");
}

#[test]
fn usage_stays_exact_through_splits_restarts_and_deletions() {
    play(light(), |stage| {
        create_side(stage, 1, |admin| {
            admin.limits(KeyspaceLimits { keys: QUOTA, ..KeyspaceLimits::default() })
        })?;
        stage.ask(async |client| {
            fill(&client, 0..50, 8).await;
            for number in 0..41 {
                client.keyspace(SIDE).put(format!("{{tag}}{number}"), "v").await.unwrap();
            }
        })?;
        stage.wait(2 * SECOND)?;
        split_into(stage, 2, 91)?;
        for machine in 0..stage.cluster.nodes() {
            stage.cluster.kill(machine);
            stage.cluster.start(machine);
        }
        stage.wait(4 * SECOND)?;
        stage.ask(async |client| drop(client.keyspace(SIDE).delete("{tag}0").await.unwrap()))?;
        // One count does not last for so many splits.
        split_into(stage, 16, 90)?;
        stage.ask(async |client| fill(&client, 50..60, 8).await)?;
        stage.wait(CHECK)?;
        expect_usage(stage, QUOTA)?;
        stage.ask(async |client| {
            let client = client.keyspace(SIDE);
            let refused = client.put("{tag}0", "v").await;
            assert!(matches!(refused, Err(Error::QuotaUsedUp(_))), "{refused:?}");
            client.delete("{tag}1").await.unwrap();
            client.put("{tag}0", "v").await.unwrap();
        })
    });
}

#[test]
fn keys_are_counted_while_disk_space_is_low() {
    play(Options { faults: vec![FaultKind::DiskFull], ..light() }, |stage| {
        create_side(stage, 1, |admin| admin)?;
        stage.ask(async |client| fill(&client, 0..50, 8).await)?;
        let limits = stage.cluster.node(2).unwrap().config().disk.clone();
        let scarce = (3 * limits.read_only_below_bytes + limits.recover_above_bytes) / 4;
        stage.cluster.leave_space(2, scarce);
        stage.wait(4 * SECOND)?;
        stage.ask(async |client| {
            let limits = LimitChanges { keys: Some(QUOTA), ..LimitChanges::default() };
            let changes = KeyspaceChanges { limits, ..KeyspaceChanges::default() };
            client.cluster().alter_keyspace_with(SIDE, changes).await.unwrap();
        })?;
        stage.wait(3 * SECOND)?;
        expect_usage(stage, 50)?;
        stage.cluster.disk(2).set_capacity(None);
        Ok(())
    });
}

fn set_history(stage: &mut Stage<'_>, history: History) -> Played {
    stage.ask(async move |client| {
        let changes = KeyspaceChanges { history: Some(history), ..KeyspaceChanges::default() };
        client.cluster().alter_keyspace_with(SIDE, changes).await.unwrap();
    })?;
    stage.wait(SECOND)
}

/// Writes the same 8 keys of 1 kB `times` times.
fn rewrite(stage: &mut Stage<'_>, times: u32) -> Played {
    for _ in 0..times {
        stage.ask(async |client| fill(&client, 0..8, 1_000).await)?;
    }
    stage.wait(SECOND)
}

/// Asserts that a put is rejected with this reason, or accepted if there is none.
fn expect_put(stage: &mut Stage<'_>, reason: Option<&'static str>) -> Played {
    stage.ask(async move |client| match (client.keyspace(SIDE).put("k", "v").await, reason) {
        (Ok(_), None) => {}
        (Err(Error::QuotaUsedUp(text)), Some(reason)) if text.contains(reason) => {}
        (result, _) => panic!("expected {reason:?}, got {result:?}"),
    })
}

fn limit_retained(admin: holdfast_client::Cluster, bytes: u64) -> holdfast_client::Cluster {
    let mut limits = RequestLimits::default();
    limits.retained_bytes = Some(bytes);
    admin.request_limits(limits)
}

#[test]
fn retained_bytes_survive_splits_and_restarts_and_an_automatic_history_is_shortened() {
    play(light(), |stage| {
        create_side(stage, 1, |admin| limit_retained(admin, 1 << 20))?;
        set_history(stage, History::Manual)?;
        rewrite(stage, 10)?;
        let retained = |stage: &Stage<'_>| gauges(stage, "quota_retained_used_bytes");
        let before = retained(stage)[0].unwrap();
        assert!((80_000..84_000).contains(&before), "{before}");
        stage.request_split(SIDE, 0)?;
        stage.await_ranges(SIDE, 2)?;
        for machine in 0..stage.cluster.nodes() {
            stage.cluster.kill(machine);
            stage.cluster.start(machine);
        }
        stage.wait(6 * SECOND)?;
        let after = retained(stage);
        assert!(after.iter().all(|bytes| bytes.unwrap().abs_diff(before) < 100), "{after:?}");
        stage.ask(async |client| {
            let admin = limit_retained(client.cluster(), 40_000);
            admin.alter_keyspace_with(SIDE, KeyspaceChanges::default()).await.unwrap();
        })?;
        stage.wait(SECOND)?;
        expect_put(stage, Some("of 40000 bytes, with history"))?;
        set_history(stage, History::Revisions(1_000_000))?;
        rewrite(stage, 10)?;
        // Only now does the gauge include the history again.
        set_history(stage, History::Manual)?;
        let left = retained(stage)[0].unwrap();
        assert!((12_000..34_000).contains(&left), "{left}");
        expect_put(stage, None)
    });
}

#[test]
fn low_space_on_a_majority_of_disks_rejects_only_the_keyspace_above_its_quota() {
    play(Options { faults: vec![FaultKind::DiskFull], ..light() }, |stage| {
        create_side(stage, 1, |admin| admin.quota(20_000))?;
        set_history(stage, History::Manual)?;
        rewrite(stage, 10)?;
        expect_put(stage, None)?;
        let low = stage.cluster.node(0).unwrap().config().disk.recover_above_bytes / 8 * 9;
        for machine in 0..stage.cluster.nodes() {
            let next = (machine + 1) % stage.cluster.nodes();
            stage.cluster.leave_space(machine, low);
            stage.wait(3 * SECOND)?;
            expect_put(stage, None)?;
            stage.cluster.leave_space(next, low);
            stage.wait(3 * SECOND)?;
            expect_put(stage, Some("while disk space is low"))?;
            stage.ask(async |client| drop(client.put("quiet", "v").await.unwrap()))?;
            stage.cluster.disk(machine).set_capacity(None);
            stage.wait(3 * SECOND)?;
            expect_put(stage, None)?;
            stage.cluster.disk(next).set_capacity(None);
        }
        stage.cluster.leave_space(0, low);
        stage.cluster.leave_space(1, low);
        set_history(stage, History::Revisions(1_000_000))?;
        stage.wait(3 * SECOND)?;
        set_history(stage, History::Manual)?;
        expect_put(stage, None)?;
        stage.cluster.disk(0).set_capacity(None);
        stage.cluster.disk(1).set_capacity(None);
        Ok(())
    });
}
