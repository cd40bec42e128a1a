//! A range that an operator splits while clients list and watch its keys.

use std::collections::BTreeSet;

use anyhow::{Context, Result, ensure};
use holdfast_client::Client;
use holdfast_e2e::{Cluster, Options, PATIENCE, http_get, scenario, until};
use serde_json::Value;

use crate::support::put_batch;

const KEYSPACE: &str = "splits";
const KEYS: usize = 60;
/// Number of keys on a page.
const PAGE: usize = 25;

/// Returns the response of node `i` to `GET /v1/QUERY` in the keyspace.
fn get(cluster: &Cluster, i: usize, query: &str) -> Result<Value> {
    let response = http_get(&cluster.node(i).http, &format!("/v1/{query}&keyspace={KEYSPACE}"))?;
    ensure!(response.status == 200, "{query}: {response:?}");
    Ok(serde_json::from_str(&response.body)?)
}

/// Returns the keys in the list `name` of a response.
fn keys_in(response: &Value, name: &str) -> Vec<String> {
    let list = response[name].as_array().into_iter().flatten();
    list.map(|entry| entry["key"].as_str().unwrap_or_default().to_owned()).collect()
}

async fn put_all(client: &Client, keys: &[String], value: &'static str) -> Result<()> {
    put_batch(client, keys.iter().map(|key| (key.clone(), value))).await
}

/// Returns the keys of `page` and of all later pages, each of which comes from another node.
fn listed_from(cluster: &Cluster, mut page: Value) -> Result<Vec<String>> {
    let mut keys = keys_in(&page, "entries");
    for i in (1..=3).cycle().skip(1).take(KEYS) {
        let Some(next) = page["next"].as_str() else { break };
        page = get(cluster, i, &format!("keys?prefix=k&limit={PAGE}&page={next}"))?;
        keys.extend(keys_in(&page, "entries"));
    }
    Ok(keys)
}

/// Returns the sorted keys of at least `count` events that follow the poll `last`.
async fn polled_after(cluster: &Cluster, mut last: Value, count: usize) -> Result<Vec<String>> {
    let mut keys = Vec::new();
    let polled = until(async || {
        let id = last["id"].as_str().context("no id")?;
        last = get(cluster, 2, &format!("watch?prefix=k&wait=1s&after={id}"))?;
        keys.extend(keys_in(&last, "events"));
        ensure!(keys.len() >= count, "{} of {count} events", keys.len());
        Ok(())
    });
    polled.await?;
    keys.sort_unstable();
    Ok(keys)
}

#[test]
fn page_tokens_and_watches_continue_across_a_split_on_the_command_line() {
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        let created = cli.json(&format!("keyspace create {KEYSPACE}"))?;
        ensure!(created["ranges"] == 1 && created["splits"] == "auto", "{created}");
        let client = cluster.client().await?.keyspace(KEYSPACE);
        let keys: Vec<String> = (0..KEYS).map(|n| format!("k{n:02}")).collect();
        let mut watch = client.watch_prefix("k").start().await?;
        let poll = get(cluster, 1, "watch?prefix=k&wait=0")?;
        put_all(&client, &keys, "before").await?;
        let page = get(cluster, 1, &format!("keys?prefix=k&limit={PAGE}"))?;
        ensure!(page["next"].is_string(), "{page}");

        let parent = client.map().lookup(KEYSPACE, 0)?.id.0;
        let split = cli.json(&format!("cluster split {parent} --wait"))?;
        let child = split["child"].as_u64().with_context(|| format!("no child: {split}"))?;
        put_all(&client, &keys, "after").await?;

        let listed = listed_from(cluster, page)?;
        ensure!(listed == keys, "the pages have {listed:?}");
        let twice: Vec<String> = keys.iter().flat_map(|key| [key.clone(), key.clone()]).collect();
        let polled = polled_after(cluster, poll, twice.len()).await?;
        ensure!(polled == twice, "the polls have {polled:?}");
        let (mut events, mut ranges) = (Vec::new(), BTreeSet::new());
        while events.len() < twice.len() {
            let batch = tokio::time::timeout(PATIENCE, watch.next()).await??;
            ranges.extend(batch.events.first().map(|_| batch.range.0));
            events.extend(batch.events.into_iter().map(|event| event.entry));
        }
        ensure!(ranges == BTreeSet::from([parent, child]), "the events are from {ranges:?}");
        for key in &keys {
            let values = events.iter().filter(|entry| entry.key == *key).map(|entry| &entry.value);
            let values: Vec<_> = values.collect();
            ensure!(values == ["before", "after"], "{key} had the values {values:?}");
        }
        ensure!(cluster.splits_finished(&client, None, PATIENCE).await? == 2);
        cli.json(&format!("keyspace drop {KEYSPACE} --yes")).map(drop)
    });
}

#[test]
fn range_of_a_keyspace_that_never_splits_is_refused_with_the_remedy() {
    scenario(Options::nodes(1), async |cluster| {
        cluster.cli().reports(
            "--timeout 60s cluster split 1",
            2,
            "alter default --splits manual",
        )?;
        Ok(())
    });
}
