//! `holdfast restore` with real processes: into a new cluster, next to and over live keyspaces,
//! and after a crash of the command.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use futures_util::future::{try_join, try_join_all};
use holdfast_client::{Client, Entry, LeaseId};
use holdfast_tests::{
    Cli, Cluster, Options, PATIENCE, WAIT_MAX, directory, files, scenario, until,
};
use holdfast_wire::etcd::etcdserverpb::AuthenticateRequest;
use holdfast_wire::etcd::etcdserverpb::auth_client::AuthClient;
use holdfast_wire::v1;
use serde_json::Value;

use crate::support::etcd;

const HOUR: Duration = Duration::from_secs(3_600);

/// Returns the entries by key, with only the fact that they expire: clocks of ranges differ.
async fn entries(client: &Client, prefix: &'static str) -> Result<BTreeMap<Bytes, Entry>> {
    let entries = client.scan(prefix).collect().await?.into_iter();
    let timeless = |entry: Entry| Entry { expires_at_ms: entry.expires_at_ms.map(|_| 1), ..entry };
    Ok(entries.map(|entry| (entry.key.clone(), timeless(entry))).collect())
}

async fn put_all(client: &Client, prefix: &str, count: usize, value: Bytes) -> Result<()> {
    let puts = (0..count).map(|i| client.put(format!("{prefix}{i:04}"), value.clone()).send());
    try_join_all(puts).await?;
    Ok(())
}

async fn keyspaces(client: &Client) -> Result<BTreeMap<String, v1::Keyspace>> {
    let keyspaces = client.backups().current_map().await?.keyspaces.into_iter();
    Ok(keyspaces.map(|keyspace| (keyspace.name.clone(), keyspace)).collect())
}

async fn fencing_token(client: &Client) -> Result<u64> {
    let guard = client.lock("deploy").acquire().await?;
    let token = guard.fencing_token();
    guard.release().await?;
    Ok(token)
}

/// Counts up in `count/a` and then `count/b` while `work` runs. Returns the last count that was
/// acknowledged before it began.
async fn under_load<T>(client: &Client, work: impl Future<Output = Result<T>>) -> Result<(T, u64)> {
    let (count, is_done) = (AtomicU64::new(0), AtomicBool::new(false));
    let writer = async {
        while !is_done.load(Ordering::Relaxed) {
            client.increment("count/a", 1).await?;
            count.store(client.increment("count/b", 1).await?.value as u64, Ordering::Relaxed);
        }
        anyhow::Ok(())
    };
    let work = async {
        let has_begun =
            async || Some(count.load(Ordering::Relaxed)).filter(|n| *n > 0).context("0");
        let before = until(has_begun).await?;
        let result = work.await?;
        is_done.store(true, Ordering::Relaxed);
        Ok((result, before))
    };
    Ok(try_join(work, writer).await?.0)
}

/// The state of a cluster that is lost.
#[derive(Default)]
struct Lost {
    api_key: String,
    shop: v1::Keyspace,
    entries: BTreeMap<Bytes, Entry>,
    lease: LeaseId,
    ttl_end: Option<SystemTime>,
    count: u64,
    etcd_revision: i64,
    /// The highest revision or fencing token that any cluster has issued.
    highest: u64,
}

async fn client_with(cluster: &Cluster, token: &str) -> Result<Client> {
    let builder = Client::builder(cluster.endpoints()).keyspace("shop").token(token);
    Ok(builder.deadline(PATIENCE).connect().await?)
}

async fn fill_and_back_up(cluster: &Cluster, store: &Path) -> Result<Lost> {
    let cli = cluster.cli().within(store);
    let settings = "--ranges 4 --quota 64MiB --quota-keys 9000 --history 1h --compaction tiered";
    cli.ok(&format!("keyspace create shop {settings}"))?;
    let written = etcd::kv(&cluster.node(1).client).await?.put(etcd::put("pod", "1")).await?;
    let etcd_revision = written.into_inner().header.context("no header")?.revision;
    crate::borders::with_users(&cluster.rpc(1).await?, "etcd").await?;
    cli.run_with("auth user add ann --role root --password", b"ann's secret")?.expect_code(0)?;
    let api_key = cli.ok("auth key add ann")?.text().trim().to_owned();
    cli.ok("auth enable")?;
    let (cli, shop) = (cli.with_token(&api_key), client_with(cluster, &api_key).await?);
    put_all(&shop, "item/", 300, "first".into()).await?;
    shop.put("item/large", vec![7; 1 << 20]).await?;
    let (full, _) = under_load(&shop, cli.json_async("backup create store")).await?;
    put_all(&shop, "item/", 100, "second".into()).await?;
    shop.delete("item/0200").await?;
    let ttl_end = Some(SystemTime::now() + HOUR);
    shop.put("item/login", "ann").ttl(HOUR).await?;
    let lease = shop.grant_lease("item/{worker}", HOUR).await?.id();
    shop.put("item/{worker}", "alive").lease(lease).await?;
    let entries = entries(&shop, "item/").await?;
    let (increment, count) = under_load(&shop, cli.json_async("backup create store")).await?;
    ensure!(full["kind"] == "full" && increment["kind"] == "incremental", "{full} {increment}");
    // The backups know nothing of these.
    put_all(&shop, "item/", 50, "lost".into()).await?;
    let highest = fencing_token(&shop).await?.max(shop.put("item/0000", "lost").await?.revision.0);
    let shop = keyspaces(&shop).await?.remove("shop").context("no shop")?;
    Ok(Lost { api_key, shop, entries, lease, ttl_end, count, etcd_revision, highest })
}

async fn check_restored(cluster: &Cluster, lost: &mut Lost) -> Result<()> {
    let shop = client_with(cluster, &lost.api_key).await?;
    ensure!(entries(&shop, "item/").await? == lost.entries, "the keys differ");
    let a = shop.increment("count/a", 0).await?.value as u64;
    let b = shop.increment("count/b", 0).await?.value as u64;
    ensure!(b >= lost.count && (a == b || a == b + 1), "{a} and {b} after {}", lost.count);
    let mut scan = shop.scan("item/login").start()?;
    let login = scan.next().await?.context("no login")?;
    let end_ms = scan.expires_at_wall_ms(&login).context("no TTL")?;
    let expected = lost.ttl_end.context("no time")?.duration_since(SystemTime::UNIX_EPOCH)?;
    ensure!(end_ms.abs_diff(expected.as_millis() as u64) < 10_000, "{end_ms}, not {expected:?}");
    let found = keyspaces(&shop).await?.remove("shop").context("no shop")?;
    let replication_factor = lost.shop.replication_factor_requested.min(cluster.size() as u32);
    let (id, original_name) = (found.id, found.original_name.clone());
    let expected = v1::Keyspace { id, original_name, replication_factor, ..lost.shop.clone() };
    ensure!(found == expected, "{found:?}, not {expected:?}");
    let token = fencing_token(&shop).await?;
    let revision = shop.put("item/0000", "new").await?.revision.0;
    ensure!(token.min(revision) > lost.highest, "{token} and {revision} after {}", lost.highest);
    lost.highest = token.max(revision);
    let left = shop.lease(lost.lease).state(false).await?.context("no lease")?.remaining;
    ensure!(left <= HOUR && left > HOUR - 2 * WAIT_MAX, "the lease has a TTL of {left:?}");
    ensure!(shop.lease(lost.lease).revoke().await? == 1, "the lease has lost its key");
    Ok(())
}

async fn check_users(cluster: &Cluster, lost: &Lost) -> Result<()> {
    cluster.cli().exits("--keyspace shop get item/0001", 2)?;
    cluster.cli().login("ann", "ann's secret")?;
    let address = &cluster.node(1).client;
    let mut kv = etcd::kv(address).await?;
    ensure!(kv.range(etcd::one("pod")).await.is_err(), "the etcd keyspace is open");
    let login = AuthenticateRequest { name: "root".into(), password: "secret".into() };
    let token = AuthClient::new(etcd::channel(address).await?).authenticate(login).await?;
    let mut request = tonic::Request::new(etcd::one("pod"));
    request.metadata_mut().insert("token", token.into_inner().token.parse()?);
    let found = kv.range(request).await?.into_inner();
    ensure!(found.kvs.len() == 1 && found.kvs[0].mod_revision == lost.etcd_revision, "{found:?}");
    Ok(())
}

#[test]
fn cluster_that_lost_all_nodes_is_restored_into_one_of_another_size() {
    let store = directory();
    let mut lost = Lost::default();
    scenario(Options::nodes(3), async |cluster| {
        lost = fill_and_back_up(cluster, &store).await?;
        Ok(())
    });
    scenario(Options::nodes(1), async |cluster| {
        let mut command = cluster.cli().within(&store).command("restore store --yes".split(' '));
        // The variable does not narrow a restore.
        command.env("HOLDFAST_KEYSPACE", "default");
        holdfast_tests::Running::start(command, b"")?.finish()?.expect_code(0)?;
        check_restored(cluster, &mut lost).await?;
        check_users(cluster, &lost).await?;
        let cli = cluster.cli().within(&store).with_token(&lost.api_key);
        cli.reports("restore store --yes", 2, "add --replace")?;
        for _ in 0..2 {
            let again = cli.json("restore store --keyspace shop --replace --yes")?;
            ensure!(again["continued"] == false, "{again}");
            check_restored(cluster, &mut lost).await?;
        }
        Ok(())
    });
}

#[test]
fn keyspace_is_restored_next_to_and_over_the_live_one() {
    let store = directory();
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli().within(&store);
        cli.ok("keyspace create shop --ranges 2")?;
        let shop = client_with(cluster, "").await?;
        put_all(&shop, "item/", 100, "first".into()).await?;
        put_all(&shop, "other/", 10, "first".into()).await?;
        let first = entries(&shop, "item/").await?;
        let backup = cli.json("backup create store")?;
        put_all(&shop, "item/", 120, "second".into()).await?;
        let second = entries(&shop, "item/").await?;
        cli.json("backup create store")?;
        put_all(&shop, "item/", 130, "third".into()).await?;
        let third = entries(&shop, "item/").await?;

        let before = keyspaces(&shop).await?;
        let restore = "restore store --keyspace shop";
        cli.reports(&format!("{restore} --as copy"), 2, "--yes")?;
        cli.reports(&format!("{restore} --yes"), 2, "is not empty")?;
        cli.reports(&format!("{restore} --at 2026-05-04T12:30"), 2, "no time zone")?;
        cli.reports(&format!("{restore} --revision 5"), 2, "has 2 ranges")?;
        cli.reports(&format!("{restore} --prefix a --replace"), 2, "ALL OTHER KEYS")?;
        cli.reports("restore store --as copy", 2, "requires --keyspace")?;
        cli.json(&format!("{restore} --as copy --dry-run"))?;
        ensure!(keyspaces(&shop).await? == before, "a refusal or a plan has changed something");

        let at = backup["cut_time"].as_str().context("no time")?;
        let line = format!("{restore} --prefix item/ --at {at} --as old --ranges 4 --yes");
        ensure!(cli.json(&line)?["keyspaces"][0]["keys"] == 100, "another count");
        ensure!(entries(&shop.keyspace("old"), "").await? == first, "the copy differs");
        ensure!(keyspaces(&shop).await?["old"].ranges == 4, "the copy has other ranges");
        ensure!(entries(&shop, "item/").await? == third, "the live keyspace has changed");

        let line = format!("{restore} --replace --yes");
        let writer = async {
            let mut last = 0;
            // Revisions jump to the wall time in microseconds when the keyspace is replaced.
            while last < 1 << 50 {
                match shop.put("tick", "x").await {
                    Ok(written) => last = written.revision.0,
                    // A write in flight belongs to a session of the replaced keyspace.
                    Err(error) => ensure!(error.is_unknown(), "{error}"),
                }
            }
            Ok(())
        };
        let (replaced, ()) = try_join(cli.json_async(&line), writer).await?;
        ensure!(entries(&shop, "item/").await? == second, "the keyspace was not replaced");
        ensure!(shop.get("tick").await?.is_some(), "a write after the replacement is lost");
        let previous = replaced["keyspaces"][0]["replaced"].as_str().context("no name")?;
        cli.json(&format!("keyspace replace shop --with {previous} --yes"))?;
        ensure!(entries(&shop, "item/").await? == third, "the previous data was not kept");
        Ok(())
    });
}

/// Starts a restore, and kills it once it has imported something into the keyspace that is to be
/// named `name`. Returns the ID of that keyspace.
async fn kill_restore(cluster: &Cluster, cli: &Cli, line: &str, name: &str) -> Result<u64> {
    let backups = cluster.client().await?.backups();
    let mut running = cli.start(line.split(' '))?;
    let look = async || {
        let map = backups.current_map().await?;
        let id = map
            .keyspaces
            .iter()
            .find(|keyspace| keyspace.name.starts_with(name))
            .context("none")?
            .id;
        let request = v1::BackupReadRequest {
            keyspace_id: id,
            with_base: true,
            bytes_max: 1,
            ..<_>::default()
        };
        ensure!(!backups.read(request).await?.versions.is_empty(), "nothing is imported");
        Ok(id)
    };
    let id = until(look).await?;
    running.kill()?;
    running.finish()?;
    Ok(id)
}

#[test]
fn killed_restore_continues_and_damaged_one_leaves_nothing() {
    let store = directory();
    // In memory, the restore would often finish before it is killed.
    scenario(Options::nodes(1).on_disk(), async |cluster| {
        let cli = cluster.cli().within(&store);
        cli.ok("keyspace create shop --ranges 2")?;
        let shop = client_with(cluster, "").await?;
        put_all(&shop, "item/", 200, vec![7; 100_000].into()).await?;
        let saved = entries(&shop, "").await?;
        let backup = cli.json("backup create store")?;

        let line = "restore store --keyspace shop --as copy --ranges 1 --yes";
        let id = kill_restore(cluster, &cli, line, "copy").await?;
        if !keyspaces(&shop).await?.contains_key("copy") {
            shop.put("item/later", "x").await?;
            cli.json("backup create store")?;
            cli.reports(line, 2, "has newer data of keyspace \"shop\". An interrupted restore")?;
            let line = format!("{line} --allow-partial");
            // Either of two processes may find that the other has completed the restore.
            let mut results = [cli.start(line.split(' '))?, cli.start(line.split(' '))?]
                .map(|running| running.finish().map(|finished| (finished.code, finished.stderr)));
            results.sort_by_key(|result| result.as_ref().map_or(-1, |(code, _)| *code));
            let [first, second] = results;
            let (first, second) = (first?, second?);
            ensure!(first.0 == 0 && first.1.contains("Continue the interrupted"), "{first:?}");
            ensure!(second.0 == 0 || second.1.contains("has completed there"), "{second:?}");
        }
        ensure!(keyspaces(&shop).await?["copy"].id == id, "the restore has started over");
        ensure!(entries(&shop.keyspace("copy"), "").await? == saved, "the copy differs");

        let before = keyspaces(&shop).await?;
        let size = |path: &PathBuf| path.metadata().map_or(0, |file| file.len());
        let object = files(&store)?.into_iter().max_by_key(size).context("no objects")?;
        let mut content = fs::read(&object)?;
        content[size(&object) as usize * 3 / 4] ^= 1;
        fs::write(&object, content)?;
        let at = backup["id"].as_str().context("no ID")?;
        let line = format!("restore store --keyspace shop --at {at} --replace --yes");
        cli.reports(&line, 3, "000001.data is corrupt")?;
        ensure!(keyspaces(&shop).await? == before, "a damaged backup has left a keyspace");
        fs::remove_file(&object)?;
        cli.reports(&line, 3, "000001.data is missing")?;
        shop.put("item/0000", "still in service").await?;
        Ok(())
    });
}

#[test]
fn restore_that_continues_leaves_keyspaces_in_service_alone() {
    let store = directory();
    let (mut saved, mut earlier, mut manifest) = (BTreeMap::new(), Value::Null, PathBuf::new());
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli().within(&store);
        for line in ["keyspace create shop --ranges 1", "auth user add ann", "put key old"] {
            cli.ok(line)?;
        }
        earlier = cli.json("backup create store")?;
        let shop = client_with(cluster, "").await?;
        put_all(&shop, "item/", 200, vec![7; 100_000].into()).await?;
        saved = entries(&shop, "").await?;
        cli.json("backup create store")?;
        // This backup appears only after the restore.
        let later = cli.json("backup create store")?;
        let cluster_directory =
            fs::read_dir(store.join("store"))?.next().context("no backups")??.path();
        manifest = cluster_directory.join(later["id"].as_str().context("no ID")?).join("MANIFEST");
        Ok(fs::rename(&manifest, manifest.with_extension("later"))?)
    });
    scenario(Options::nodes(1).on_disk(), async |cluster| {
        let (cli, client) = (cluster.cli().within(&store), cluster.client().await?);
        let line = "restore store --yes";
        kill_restore(cluster, &cli, line, "shop").await?;
        // Keyspaces are filled by name, so this one is verified. The restore would do this next.
        let mut names = keyspaces(&client).await?.into_keys();
        if let Some(temporary) = names.find(|name| name.starts_with("default.")) {
            cli.json(&format!("keyspace replace default --with {temporary} --yes"))?;
            ensure!(client.get("key").await?.is_some(), "the key was not restored");
            client.put("key", "new").await?;
            let result = cli.json(line)?;
            ensure!(result["keyspaces"][0]["existing"] == "restored", "{result}");
            ensure!(result["users"] == "imported", "{result}");
            ensure!(client.get("key").await?.is_some_and(|key| key.value == "new"), "a lost write");
            ensure!(entries(&client.keyspace("shop"), "").await? == saved, "the keys differ");
            cli.reports(line, 2, "an earlier restore has completed there")?;
            // This is the state of a restore that was killed before it imported the users.
            cli.ok("auth user delete ann")?;
            let other = format!("{line} --at {}", earlier["id"].as_str().context("no ID")?);
            cli.reports(&other, 2, "not empty")?;
            fs::rename(manifest.with_extension("later"), &manifest)?;
            let result = cli.json(line)?;
            ensure!(result["continued"] == true && result["users"] == "imported", "{result}");
        }
        Ok(())
    });
}

#[test]
fn restore_warns_of_a_replication_factor_of_2() {
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        cli.ok("keyspace create two --replication-factor 2")?;
        cli.ok("backup create store")?;
        cli.reports("restore store --keyspace two --as copy --yes", 0, "less available than 1")
    });
}
