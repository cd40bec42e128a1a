//! `holdfast undelete` puts back exactly the deletions of a period, or refuses.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, Error};
use holdfast_tests::{Cli, Cluster, Finished, Options, scenario, until};
use holdfast_wire::v1::{BackupReadRequest, ForgetScheduleRequest};
use serde_json::Value;
use tokio::time::sleep;

use crate::support::put_batch;

/// More than the precision of the time of a deletion.
const PRECISION: Duration = Duration::from_millis(600);

/// One keyspace, whose keys under test have the prefix `k/`.
struct Keyspace {
    cli: Cli,
    client: Client,
}

impl Keyspace {
    async fn open(cluster: &Cluster, name: &str) -> Result<Self> {
        let client = cluster.client().await?.keyspace(name);
        Ok(Self { cli: cluster.cli(), client })
    }

    /// Creates the keyspace `shop` with one range and a history of two revisions.
    async fn brief(cluster: &Cluster) -> Result<Self> {
        let line = "keyspace create shop --ranges 1 --splits manual --history 2";
        cluster.cli().ok(line)?;
        Self::open(cluster, "shop").await
    }

    fn run(&self, line: &str, code: i32) -> Result<Finished> {
        self.cli.exits(&format!("-o json {line}"), code)
    }

    fn undelete(&self, options: &str, code: i32) -> Result<Value> {
        let name = self.client.keyspace_name();
        let done =
            self.run(&format!("--keyspace {name} undelete --prefix k/ --yes {options}"), code)?;
        Ok(serde_json::from_slice(if code == 0 { &done.stdout } else { done.stderr.as_bytes() })?)
    }

    /// Undoes the deletions since `start`. A slow start of the process shortens the period, so
    /// this is repeated until `count` keys exist.
    async fn undelete_since(&self, start: Instant, options: &str, count: usize) -> Result<()> {
        until(async || {
            self.undelete(format!("{} {options}", since(start)).trim_end(), 0)?;
            let found = self.client.scan("k/").collect().await?.len();
            ensure!(found >= count, "{found} of {count} keys");
            Ok(())
        })
        .await
    }

    async fn put(&self, numbers: std::ops::Range<u32>, value: &'static str) -> Result<()> {
        put_batch(&self.client, numbers.map(|at| (format!("k/{at}"), value))).await
    }

    async fn put_and_delete(
        &self,
        numbers: std::ops::Range<u32>,
        value: &'static str,
    ) -> Result<()> {
        self.put(numbers, value).await?;
        Ok(self.client.delete_prefix("k/").send().await.map(drop)?)
    }

    /// Checks how many keys have each value.
    async fn expect(&self, expected: &[(&str, usize)]) -> Result<()> {
        let entries = self.client.scan("k/").collect().await?;
        let mut found = BTreeMap::new();
        for entry in &entries {
            *found.entry(str::from_utf8(&entry.value)?).or_insert(0) += 1;
        }
        ensure!(found == expected.iter().copied().collect(), "{found:?}");
        Ok(())
    }

    /// Returns the ID of each range, with a request for its keys.
    async fn ranges(&self) -> Result<Vec<(u64, BackupReadRequest)>> {
        let map = self.client.backups().map().await?;
        let found = map.keyspaces.iter().find(|one| one.name == self.client.keyspace_name());
        let keyspace_id = found.context("the keyspace exists")?.id;
        let ranges = map.ranges.iter().filter(|range| range.keyspace_id == keyspace_id);
        let request = |start| BackupReadRequest { keyspace_id, start, ..<_>::default() };
        Ok(ranges.map(|range| (range.id, request(range.start))).collect())
    }

    /// Writes other keys until only the marks of backups can retain the history so far.
    async fn compact(&self) -> Result<()> {
        let mut written = BTreeMap::new();
        until(async || {
            for key in (0..16).map(|number| format!("busy/{number}")) {
                let revision = self.client.put(key.clone(), "x").await?.revision;
                written.entry(key).or_insert(revision);
            }
            for (key, revision) in &written {
                let read = self.client.get(key.clone()).at_revision(*revision).await;
                ensure!(matches!(read, Err(Error::Compacted { .. })), "{read:?}");
            }
            Ok(())
        })
        .await
    }
}

fn since(start: Instant) -> String {
    format!("--since {}ms", start.elapsed().as_millis())
}

/// Returns an instant that clearly separates earlier deletions from later ones.
async fn pause() -> Instant {
    sleep(PRECISION).await;
    let start = Instant::now();
    sleep(2 * PRECISION).await;
    start
}

#[test]
fn longer_history_setting_does_not_hide_compacted_deletions() {
    scenario(Options::single(), async |cluster| {
        let shop = Keyspace::brief(cluster).await?;
        shop.put_and_delete(0..90, "lost").await?;
        shop.compact().await?;
        // Its mark retains the next deletion, whenever the range learns of the setting.
        shop.run("backup create store", 0)?;
        shop.run("keyspace alter shop --history 24h", 0)?;
        let start = pause().await;
        shop.put_and_delete(90..100, "kept").await?;
        let refusal = shop.undelete("--since 1h", 2)?.to_string();
        ensure!(refusal.contains("--allow-partial"), "{refusal}");
        shop.undelete("--since 1h --from store", 2)?;
        // This is the request of the command of version 0.2.0.
        let aged =
            BackupReadRequest { since_age_ms: 3_600_000, ..shop.ranges().await?.remove(0).1 };
        until(async || {
            let page = shop.client.backups().read(aged.clone()).await;
            ensure!(matches!(page, Err(Error::Compacted { .. })), "{page:?}");
            Ok(())
        })
        .await?;
        shop.expect(&[]).await?;
        shop.undelete_since(start, "", 10).await?;
        let partial = shop.undelete("--since 1h --allow-partial", 0)?;
        ensure!(partial["complete"] == false && partial["gaps"][0].is_object(), "{partial}");
        shop.expect(&[("kept", 10)]).await
    });
}

#[test]
fn deletion_before_the_period_stays_and_an_uncertain_one_needs_a_choice() {
    scenario(Options::single(), async |cluster| {
        let etcd = Keyspace::open(cluster, "etcd").await?;
        let both = [&Keyspace::open(cluster, "default").await?, &etcd];
        for keyspace in both {
            keyspace.put_and_delete(0..20, "revoked").await?;
        }
        let start = pause().await;
        for keyspace in both {
            keyspace.put_and_delete(20..40, "mistake").await?;
            keyspace.undelete_since(start, "", 20).await?;
            keyspace.expect(&[("mistake", 20)]).await?;
        }
        sleep(PRECISION).await;
        etcd.client.delete("k/20").await?;
        let start = Instant::now() + Duration::from_millis(20);
        sleep(PRECISION).await;
        etcd.put(21..22, "mistake").await?;
        let refusal = until(async || etcd.undelete(&since(start), 2)).await?;
        ensure!(refusal.to_string().contains("k/20"), "{refusal}");
        etcd.undelete(&format!("{} --allow-partial", since(start)), 1)?;
        etcd.undelete_since(start, "--include-uncertain", 20).await?;
        etcd.expect(&[("mistake", 20)]).await
    });
}

#[test]
fn increments_and_history_give_the_last_values_across_a_split() {
    scenario(Options::single(), async |cluster| {
        let shop = Keyspace::brief(cluster).await?;
        shop.put(0..10, "outdated").await?;
        shop.put(200..205, "base").await?;
        shop.put(300..301, "revoked").await?;
        shop.run("backup create store", 0)?;
        shop.client.delete("k/300").await?;
        let start = pause().await;
        shop.put_and_delete(0..100, "first").await?;
        shop.run("backup create store", 0)?;
        shop.run(&format!("cluster split {} --wait", shop.ranges().await?[0].0), 0)?;
        shop.put_and_delete(50..100, "second").await?;
        shop.run("backup create store", 0)?;
        shop.put_and_delete(90..110, "history").await?;
        shop.put(7..8, "newer").await?;
        shop.compact().await?;
        shop.undelete("--since 1h", 2)?;
        shop.undelete_since(start, "--from store", 115).await?;
        let values = [("base", 5), ("first", 49), ("second", 40), ("history", 20), ("newer", 1)];
        shop.expect(&values).await?;
        ensure!(shop.undelete("--since 1h --from store --dry-run", 0)?["keys"] == 116);

        // The restored keyspace has none of these deletions, but the store has.
        shop.run("restore store --keyspace shop --replace --yes", 0)?;
        let start = pause().await;
        shop.run("backup create store", 0)?;
        shop.put_and_delete(0..3, "restored").await?;
        shop.undelete("--since 1h --from store", 2)?;
        shop.undelete_since(start, "", 3).await?;
        shop.expect(&[("restored", 3)]).await?;
        shop.undelete("--since 1h --from store --allow-partial", 0)?;
        shop.expect(&[("base", 5), ("first", 47), ("second", 50), ("restored", 3), ("revoked", 1)])
            .await
    });
}

#[test]
fn values_from_before_a_gap_are_used_only_on_request() {
    scenario(Options::single(), async |cluster| {
        let shop = Keyspace::brief(cluster).await?;
        shop.put(0..10, "outdated").await?;
        shop.run("backup create store", 0)?;
        let start = pause().await;
        for schedule in shop.client.backups().list_schedules().await?.schedules {
            let request = ForgetScheduleRequest { name: schedule.name };
            shop.client.backups().forget_schedule(request).await?;
        }
        shop.put_and_delete(0..100, "lost").await?;
        shop.compact().await?;
        until(async || shop.undelete(&format!("{} --from store", since(start)), 2)).await?;
        shop.expect(&[]).await?;
        let partial = shop.undelete("--since 1h --from store --allow-partial", 0)?;
        ensure!(partial["complete"] == false, "{partial}");
        shop.expect(&[("outdated", 10)]).await
    });
}
