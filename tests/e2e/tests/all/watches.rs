//! Watches: every change is reported once, in order.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use holdfast_client::{Client, Error, Event, EventKind, RangeId, Revision, Watch};
use holdfast_e2e::{Options, WAIT_MAX, http_get, scenario};

use crate::support::{key_in_each_range, put_batch};

/// Collects events until `count` have keys with the prefix `last`; checks that batches are
/// complete and in order.
async fn collect(watch: &mut Watch, last: &str, count: usize) -> Result<Vec<(RangeId, Event)>> {
    let mut events = Vec::new();
    let mut newest: BTreeMap<RangeId, Revision> = BTreeMap::new();
    loop {
        let next = tokio::time::timeout(WAIT_MAX, watch.next()).await;
        let Ok(batch) = next else {
            bail!("no event {last} after {} events", events.len());
        };
        let batch = batch?;
        let newest = newest.entry(batch.range).or_default();
        for event in &batch.events {
            let revision = event.entry.revision;
            ensure!(revision > *newest, "range {}: {revision} after {newest}", batch.range);
            ensure!(revision <= batch.revision, "{revision} in a batch up to {}", batch.revision);
        }
        let last_of_batch = batch.events.last().map(|event| event.entry.revision);
        *newest = last_of_batch.unwrap_or_default().max(*newest);
        let is_last = |one: &&(RangeId, Event)| one.1.entry.key.starts_with(last.as_bytes());
        events.extend(batch.events.into_iter().map(|event| (batch.range, event)));
        if events.iter().filter(is_last).count() >= count {
            return Ok(events);
        }
    }
}

/// Writes `count` numbered values to a few keys; returns key, value and revision of each.
async fn write(client: Client, prefix: &str, count: u64) -> Result<Vec<(String, String, u64)>> {
    let mut written = Vec::new();
    for n in 0..count {
        let key = format!("{prefix}{}", n % 7);
        let put = client.put(key.clone(), n.to_string()).await?;
        written.push((key, n.to_string(), put.revision.0));
    }
    Ok(written)
}

fn told(events: &[(RangeId, Event)]) -> Vec<(String, String, u64)> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let put =
        |event: &Event| (text(&event.entry.key), text(&event.entry.value), event.entry.revision.0);
    events.iter().map(|(_, event)| put(event)).collect()
}

#[test]
fn a_watch_over_all_ranges_tells_each_change_once_and_each_range_in_order() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let mut watch = client.watch_prefix("watches/all/").start().await?;
        let written = write(client.clone(), "watches/all/", 100).await?;
        client.put("watches/elsewhere", "x").await?;
        // Ranges report independently, so the test waits for as many events as there were writes.
        let mut events = Vec::new();
        while events.len() < written.len() {
            let batch = watch.next().await?;
            events.extend(batch.events.into_iter().map(|event| (batch.range, event)));
        }
        let mut told = told(&events);
        let mut expected = written.clone();
        for list in [&mut told, &mut expected] {
            list.sort();
        }
        ensure!(told == expected, "told {told:?}\nwritten {expected:?}");
        let mut newest = BTreeMap::new();
        for (range, event) in &events {
            let before = newest.insert(range, event.entry.revision).unwrap_or_default();
            ensure!(before < event.entry.revision, "{range}: {before}, then {event:?}");
        }
        Ok(())
    });
}

#[test]
fn a_watch_tells_deletes_and_previous_entries_and_filters_what_is_not_wanted() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let mut all = client.watch("watches/kinds").previous().start().await?;
        let mut deletes = client.watch("watches/kinds").no_puts().start().await?;
        client.put("watches/kinds", "a").await?;
        client.put("watches/kinds", "b").await?;
        client.delete("watches/kinds").await?;
        let mut events = Vec::new();
        while events.len() < 3 {
            events.extend(all.next().await?.events);
        }
        let previous: Vec<_> =
            events.iter().map(|e| e.previous.as_ref().map(|p| p.value.clone())).collect();
        ensure!(previous == [None, Some("a".into()), Some("b".into())], "{events:?}");
        ensure!(events[2].kind == EventKind::Delete, "{events:?}");
        let only = deletes.next().await?.events;
        ensure!(only.len() == 1 && only[0].kind == EventKind::Delete, "{only:?}");
        Ok(())
    });
}

#[test]
fn a_transaction_is_told_whole() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let mut watch = client.watch_prefix("{watches}/").start().await?;
        for _ in 0..20 {
            let mut txn = client.txn();
            for n in 0..5 {
                txn = txn.then(holdfast_client::Operation::put(format!("{{watches}}/{n}"), "x"));
            }
            txn.await?;
        }
        let mut seen = 0;
        while seen < 100 {
            let batch = watch.next().await?;
            let mut sizes: BTreeMap<Revision, usize> = BTreeMap::new();
            for event in &batch.events {
                *sizes.entry(event.entry.revision).or_default() += 1;
            }
            ensure!(sizes.values().all(|size| *size == 5), "a revision was split: {sizes:?}");
            seen += batch.events.len();
        }
        Ok(())
    });
}

#[test]
fn a_watch_from_an_old_revision_tells_what_was_and_goes_on_with_what_is() {
    scenario(Options::nodes(3), async |cluster| {
        let admin = cluster.client().await?;
        admin.cluster().create_keyspace("watches-old", 1, 0, None).await?;
        let client = admin.keyspace("watches-old");
        let before = write(client.clone(), "k", 50).await?;
        let from = Revision(before[10].2);
        let mut watch = client.watch_prefix("k").from_revision(from).start().await?;
        let after = write(client.clone(), "k", 20).await?;
        client.put("k-last", "x").await?;
        let events = collect(&mut watch, "k-last", 1).await?;
        let mut told = told(&events);
        told.pop();
        let expected: Vec<_> = before.into_iter().skip(10).chain(after).collect();
        ensure!(told == expected, "told {told:?}\nwritten {expected:?}");
        // Then the same history again, with the second part from a watch that resumes after the
        // first.
        let mut first = client.watch_prefix("k").from_revision(from).start().await?;
        let batch = first.next().await?;
        client.put("k-end", "x").await?;
        let rest = client.watch_prefix("k").resume(batch.resume_token.clone()).start();
        let rest = collect(&mut rest.await?, "k-end", 1).await?;
        let both = batch.events.len() + rest.len();
        ensure!(both == told.len() + 2, "{both} instead of {} events", told.len() + 2);
        Ok(())
    });
}

#[test]
fn a_watch_from_a_revision_of_the_future_is_silent_until_the_range_has_reached_it() {
    scenario(Options::nodes(3), async |cluster| {
        let admin = cluster.client().await?;
        // With only one replica, two of the three nodes follow the range through the third.
        for copies in [3, 1] {
            let name = format!("watches-ahead-{copies}");
            admin.cluster().create_keyspace(&name, 1, copies, None).await?;
            let before = write(admin.keyspace(&name), "k", 3).await?;
            let from = Revision(before[2].2 + 6);
            let mut watches = Vec::new();
            for i in 1..=3 {
                let client = cluster.client_at(i).connect().await?.keyspace(&name);
                watches.push(client.watch_prefix("k").from_revision(from).start().await?);
            }
            let mut after = write(admin.keyspace(&name), "k", 10).await?;
            after.retain(|(_, _, revision)| *revision >= from.0);
            ensure!(after.len() == 5, "{after:?}");
            admin.keyspace(&name).put("k-last", "x").await?;
            for (i, watch) in watches.iter_mut().enumerate() {
                let mut told = told(&collect(watch, "k-last", 1).await?);
                told.pop();
                ensure!(told == after, "node {}: told {told:?}\nwritten {after:?}", i + 1);
            }
        }
        Ok(())
    });
}

#[test]
fn a_watch_goes_on_across_the_death_of_leaders_without_a_gap_or_a_duplicate() {
    scenario(Options::nodes(3), async |cluster| {
        let client = cluster.client().await?;
        let mut watch = client.watch_prefix("w/").start().await?;
        // Ranges report independently, so each gets a last key.
        let last = key_in_each_range(&client, "w/last")?;
        let count = last.len();
        let telling = tokio::spawn(async move { collect(&mut watch, "w/last", count).await });
        let mut written = Vec::new();
        for _ in 0..2 {
            written.extend(write(client.clone(), "w/", 100).await?);
            let (leader, _) = cluster.leader_of(&client, "w/0").await?;
            let writing = tokio::spawn(write(client.clone(), "w/", 200));
            tokio::time::sleep(Duration::from_millis(100)).await;
            cluster.node_mut(leader).kill()?;
            written.extend(writing.await??);
            cluster.node_mut(leader).start()?;
            cluster.healthy().await?;
        }
        put_batch(&client, last.into_iter().map(|key| (key, "x"))).await?;
        let events = telling.await??;
        let told = told(&events);
        let unique: BTreeSet<_> = told.iter().collect();
        ensure!(unique.len() == told.len(), "something was told twice");
        let missing: Vec<_> = written.iter().filter(|change| !unique.contains(change)).collect();
        ensure!(missing.is_empty(), "{} changes were not told: {missing:?}", missing.len());
        ensure!(told.len() == written.len() + count, "{} of {}", told.len(), written.len());
        Ok(())
    });
}

/// Creates a keyspace with eight fixed ranges, and writes `key` ten times, so that its range is
/// ahead of the others. Returns the revision after the last write.
async fn one_range_ahead(admin: &Client, keyspace: &str, key: &'static str) -> Result<Revision> {
    let created = admin.cluster().create_keyspace(keyspace, 8, 0, None).await?;
    ensure!(!created.splits.may_split(), "{created:?}");
    let mut last = 0;
    for _ in 0..10 {
        last = admin.keyspace(keyspace).put(key, "before").await?.revision.0;
    }
    Ok(Revision(last + 1))
}

#[test]
fn watch_from_a_revision_that_would_skip_events_of_fixed_ranges_fails_in_every_api() {
    scenario(Options::nodes(1), async |cluster| {
        let admin = cluster.client().await?;
        // With `emptied`, the skipped events are deletions, so the other ranges have no key left.
        for (keyspace, key, is_emptied) in [
            ("listed", "cfg/a", false),
            ("emptied", "cfg/a", true),
            ("shadowed", "cfg/", false),
            ("shadowed-emptied", "cfg/", true),
        ] {
            let from = one_range_ahead(&admin, keyspace, key).await?;
            let client = admin.keyspace(keyspace);
            for key in key_in_each_range(&client, "cfg/")? {
                client.put(key.clone(), "after").await?;
                if is_emptied {
                    client.delete(key).await?;
                }
            }
            let first = async {
                client.watch_prefix("cfg/").from_revision(from).start().await?.next().await
            };
            let first = first.await;
            ensure!(matches!(first, Err(Error::FutureRevision { .. })), "{keyspace}: {first:?}");

            let line = format!("--keyspace {keyspace} watch cfg/ --from {from} --limit 1");
            cluster.cli().reports(&line, 2, "future revision")?;

            let path = format!("/v1/watch?keyspace={keyspace}&prefix=cfg/&from={from}&wait=30");
            let polled = http_get(&cluster.node(1).http, &path)?;
            ensure!(
                polled.status == 400 && polled.body.contains("would skip events"),
                "{polled:?}"
            );
        }
        Ok(())
    });
}

#[test]
fn key_that_is_watched_as_a_prefix_from_a_revision_misses_no_event() {
    scenario(Options::nodes(3), async |cluster| {
        let admin = cluster.client().await?;
        let from = one_range_ahead(&admin, "jobs", "job").await?;
        let client = admin.keyspace("jobs");
        client.delete("job").await?;
        let line = format!("--keyspace jobs watch job --from {from} --limit 1");
        ensure!(cluster.cli().ok(&line)?.text() == "delete\tjob\n");

        let mut watch = client.watch_prefix("job").from_revision(from).start().await?;
        let later = key_in_each_range(&client, "job/")?;
        for key in &later {
            client.put(key.clone(), "after").await?;
        }
        let events = collect(&mut watch, "job", 1 + later.len()).await?;
        ensure!(events.len() == 1 + later.len(), "{events:?}");
        Ok(())
    });
}
