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
use holdfast_tests::{Cli, Cluster, Options, eventually, scenario};
use holdfast_wire::etcd::etcdserverpb::auth_client::AuthClient;
use holdfast_wire::etcd::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthUserAddRequest, AuthUserGrantRoleRequest,
    AuthenticateRequest,
};
use holdfast_wire::v1;
use serde_json::Value;

use crate::support::etcd::{self, PATIENCE};

const HOUR: Duration = Duration::from_secs(3_600);

/// The directory of a test's backups, which outlives its clusters.
struct Store(PathBuf);

impl Store {
    fn new(name: &str) -> Self {
        let name = format!("restores-{name}-{}", std::process::id());
        Self(Path::new(env!("CARGO_TARGET_TMPDIR")).join(name))
    }

    /// Returns the words of `line`, with this store in place of `STORE`.
    fn words(&self, line: &str) -> Vec<String> {
        let word = |word: &str| word.replace("STORE", &self.0.to_string_lossy());
        // The machine may be busy.
        line.split(' ').chain(["--timeout", "30s"]).map(word).collect()
    }

    /// Runs a command that must succeed, and returns its JSON. Other futures continue meanwhile.
    async fn run(&self, cli: &Cli, line: &str) -> Result<Value> {
        let running = cli.start(self.words(&format!("-o json {line}")))?;
        let finished = tokio::task::spawn_blocking(move || running.finish()).await??;
        Ok(serde_json::from_slice(&finished.expect_code(0).context(line.to_owned())?.stdout)?)
    }

    /// Runs a command that must fail with `code` and print `reason`.
    fn refuses(&self, cli: &Cli, line: &str, code: i32, reason: &str) -> Result<()> {
        let finished = cli.start(self.words(line))?.finish()?.expect_code(code)?;
        ensure!(finished.stderr.contains(reason), "{line}: {finished:?}");
        Ok(())
    }
}

impl Drop for Store {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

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
        let before = eventually(PATIENCE, has_begun).await?;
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
    Ok(builder.deadline(Duration::from_secs(30)).connect().await?)
}

async fn secure_etcd(address: &str) -> Result<()> {
    let mut auth = AuthClient::new(etcd::channel(address).await?);
    let (name, password) = ("root".to_owned(), "etcd secret".to_owned());
    auth.user_add(AuthUserAddRequest { name: name.clone(), password, ..<_>::default() }).await?;
    auth.role_add(AuthRoleAddRequest { name: name.clone() }).await?;
    auth.user_grant_role(AuthUserGrantRoleRequest { user: name.clone(), role: name }).await?;
    auth.auth_enable(AuthEnableRequest {}).await?;
    Ok(())
}

async fn fill_and_back_up(cluster: &Cluster, store: &Store) -> Result<Lost> {
    let cli = cluster.cli();
    let settings = "--ranges 4 --quota 64MiB --quota-keys 9000 --history 1h --compaction tiered";
    cli.run(&format!("keyspace create shop {settings}"))?.expect_code(0)?;
    let written = etcd::kv(&cluster.node(1).client).await?.put(etcd::put("pod", "1")).await?;
    let etcd_revision = written.into_inner().header.context("no header")?.revision;
    secure_etcd(&cluster.node(1).client).await?;
    cli.run_with("auth user add ann --role root --password", b"ann's secret")?.expect_code(0)?;
    let api_key = cli.run("auth key add ann")?.expect_code(0)?.text().trim().to_owned();
    cli.run("auth enable")?.expect_code(0)?;
    let (cli, shop) = (cli.with_token(&api_key), client_with(cluster, &api_key).await?);
    put_all(&shop, "item/", 300, "first".into()).await?;
    shop.put("item/large", vec![7; 1 << 20]).await?;
    let (full, _) = under_load(&shop, store.run(&cli, "backup create STORE")).await?;
    put_all(&shop, "item/", 100, "second".into()).await?;
    shop.delete("item/0200").await?;
    let ttl_end = Some(SystemTime::now() + HOUR);
    shop.put("item/login", "ann").ttl(HOUR).await?;
    let lease = shop.grant_lease("item/{worker}", HOUR).await?.id();
    shop.put("item/{worker}", "alive").lease(lease).await?;
    let entries = entries(&shop, "item/").await?;
    let (increment, count) = under_load(&shop, store.run(&cli, "backup create STORE")).await?;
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
    ensure!(left <= HOUR && left > HOUR - PATIENCE, "the lease has a TTL of {left:?}");
    ensure!(shop.lease(lost.lease).revoke().await? == 1, "the lease has lost its key");
    Ok(())
}

async fn check_users(cluster: &Cluster, lost: &Lost) -> Result<()> {
    cluster.cli().run("--keyspace shop get item/0001")?.expect_code(2)?;
    cluster.cli().login("ann", "ann's secret")?;
    let address = &cluster.node(1).client;
    let mut kv = etcd::kv(address).await?;
    ensure!(kv.range(etcd::one("pod")).await.is_err(), "the etcd keyspace is open");
    let login = AuthenticateRequest { name: "root".into(), password: "etcd secret".into() };
    let token = AuthClient::new(etcd::channel(address).await?).authenticate(login).await?;
    let mut request = tonic::Request::new(etcd::one("pod"));
    request.metadata_mut().insert("token", token.into_inner().token.parse()?);
    let found = kv.range(request).await?.into_inner();
    ensure!(found.kvs.len() == 1 && found.kvs[0].mod_revision == lost.etcd_revision, "{found:?}");
    Ok(())
}

#[test]
fn cluster_that_lost_all_nodes_is_restored_into_one_of_another_size() {
    let store = Store::new("cluster");
    let mut lost = Lost::default();
    scenario(Options::nodes(3), async |cluster| {
        lost = fill_and_back_up(cluster, &store).await?;
        Ok(())
    });
    scenario(Options::nodes(1), async |cluster| {
        let mut command = cluster.cli().command(store.words("restore STORE --yes"));
        // The variable does not narrow a restore.
        command.env("HOLDFAST_KEYSPACE", "default");
        holdfast_tests::Running::start(command, b"")?.finish()?.expect_code(0)?;
        check_restored(cluster, &mut lost).await?;
        check_users(cluster, &lost).await?;
        let cli = cluster.cli().with_token(&lost.api_key);
        store.refuses(&cli, "restore STORE --yes", 2, "add --replace")?;
        for _ in 0..2 {
            let again = store.run(&cli, "restore STORE --keyspace shop --replace --yes").await?;
            ensure!(again["continued"] == false, "{again}");
            check_restored(cluster, &mut lost).await?;
        }
        Ok(())
    });
}

#[test]
fn keyspace_is_restored_next_to_and_over_the_live_one() {
    let store = Store::new("keyspace");
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        cli.run("keyspace create shop --ranges 2")?.expect_code(0)?;
        let shop = client_with(cluster, "").await?;
        put_all(&shop, "item/", 100, "first".into()).await?;
        put_all(&shop, "other/", 10, "first".into()).await?;
        let first = entries(&shop, "item/").await?;
        let backup = store.run(&cli, "backup create STORE").await?;
        put_all(&shop, "item/", 120, "second".into()).await?;
        let second = entries(&shop, "item/").await?;
        store.run(&cli, "backup create STORE").await?;
        put_all(&shop, "item/", 130, "third".into()).await?;
        let third = entries(&shop, "item/").await?;

        let before = keyspaces(&shop).await?;
        let restore = "restore STORE --keyspace shop";
        store.refuses(&cli, &format!("{restore} --as copy"), 2, "--yes")?;
        store.refuses(&cli, &format!("{restore} --yes"), 2, "is not empty")?;
        store.refuses(&cli, &format!("{restore} --at 2026-05-04T12:30"), 2, "no time zone")?;
        store.refuses(&cli, &format!("{restore} --revision 5"), 2, "has 2 ranges")?;
        store.refuses(&cli, &format!("{restore} --prefix a --replace"), 2, "ALL OTHER KEYS")?;
        store.refuses(&cli, "restore STORE --as copy", 2, "requires --keyspace")?;
        store.run(&cli, &format!("{restore} --as copy --dry-run")).await?;
        ensure!(keyspaces(&shop).await? == before, "a refusal or a plan has changed something");

        let at = backup["cut_time"].as_str().context("no time")?;
        let line = format!("{restore} --prefix item/ --at {at} --as old --ranges 4 --yes");
        ensure!(store.run(&cli, &line).await?["keyspaces"][0]["keys"] == 100, "another count");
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
        let (replaced, ()) = try_join(store.run(&cli, &line), writer).await?;
        ensure!(entries(&shop, "item/").await? == second, "the keyspace was not replaced");
        ensure!(shop.get("tick").await?.is_some(), "a write after the replacement is lost");
        let previous = replaced["keyspaces"][0]["replaced"].as_str().context("no name")?;
        store.run(&cli, &format!("keyspace replace shop --with {previous} --yes")).await?;
        ensure!(entries(&shop, "item/").await? == third, "the previous data was not kept");
        Ok(())
    });
}

/// Returns the largest data object below `directory`.
fn largest_object(directory: &Path) -> Result<(u64, PathBuf)> {
    let mut largest = (0, PathBuf::new());
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let found =
            if path.is_dir() { largest_object(&path)? } else { (path.metadata()?.len(), path) };
        largest = largest.max(found);
    }
    Ok(largest)
}

/// Starts a restore, and kills it once it has imported something into the keyspace that is to be
/// named `name`. Returns the ID of that keyspace.
async fn kill_restore(cluster: &Cluster, words: Vec<String>, name: &str) -> Result<u64> {
    let backups = cluster.client().await?.backups();
    let mut running = cluster.cli().start(words)?;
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
    let id = eventually(PATIENCE, look).await?;
    running.kill()?;
    running.finish()?;
    Ok(id)
}

#[test]
fn killed_restore_continues_and_damaged_one_leaves_nothing() {
    let store = Store::new("failures");
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        cli.run("keyspace create shop --ranges 2")?.expect_code(0)?;
        let shop = client_with(cluster, "").await?;
        put_all(&shop, "item/", 200, vec![7; 100_000].into()).await?;
        let saved = entries(&shop, "").await?;
        let backup = store.run(&cli, "backup create STORE").await?;

        let line = "restore STORE --keyspace shop --as copy --ranges 1 --yes";
        let id = kill_restore(cluster, store.words(line), "copy").await?;
        if !keyspaces(&shop).await?.contains_key("copy") {
            shop.put("item/later", "x").await?;
            store.run(&cli, "backup create STORE").await?;
            // Either of two processes may find that the other has completed the restore.
            let mut results = [cli.start(store.words(line))?, cli.start(store.words(line))?]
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
        let (bytes, object) = largest_object(&store.0)?;
        let mut content = fs::read(&object)?;
        content[bytes as usize * 3 / 4] ^= 1;
        fs::write(&object, content)?;
        let at = backup["id"].as_str().context("no ID")?;
        let line = format!("restore STORE --keyspace shop --at {at} --replace --yes");
        store.refuses(&cli, &line, 3, "000001.data is corrupt")?;
        ensure!(keyspaces(&shop).await? == before, "a damaged backup has left a keyspace");
        fs::remove_file(&object)?;
        store.refuses(&cli, &line, 3, "000001.data is missing")?;
        shop.put("item/0000", "still in service").await?;
        Ok(())
    });
}

#[test]
fn restore_that_continues_leaves_keyspaces_in_service_alone() {
    let store = Store::new("partial");
    let (mut saved, mut earlier, mut manifest) = (BTreeMap::new(), Value::Null, PathBuf::new());
    scenario(Options::nodes(1), async |cluster| {
        let cli = cluster.cli();
        for line in ["keyspace create shop --ranges 1", "auth user add ann", "put key old"] {
            cli.run(line)?.expect_code(0)?;
        }
        earlier = store.run(&cli, "backup create STORE").await?;
        let shop = client_with(cluster, "").await?;
        put_all(&shop, "item/", 200, vec![7; 100_000].into()).await?;
        saved = entries(&shop, "").await?;
        store.run(&cli, "backup create STORE").await?;
        // This backup appears only after the restore.
        let later = store.run(&cli, "backup create STORE").await?;
        let cluster_directory = fs::read_dir(&store.0)?.next().context("no backups")??.path();
        manifest = cluster_directory.join(later["id"].as_str().context("no ID")?).join("MANIFEST");
        Ok(fs::rename(&manifest, manifest.with_extension("later"))?)
    });
    scenario(Options::nodes(1), async |cluster| {
        let (cli, client) = (cluster.cli(), cluster.client().await?);
        let line = "restore STORE --yes";
        kill_restore(cluster, store.words(line), "shop").await?;
        // Keyspaces are filled by name, so this one is verified. The restore would do this next.
        let mut names = keyspaces(&client).await?.into_keys();
        if let Some(temporary) = names.find(|name| name.starts_with("default.")) {
            store.run(&cli, &format!("keyspace replace default --with {temporary} --yes")).await?;
            ensure!(client.get("key").await?.is_some(), "the key was not restored");
            client.put("key", "new").await?;
            let result = store.run(&cli, line).await?;
            ensure!(result["keyspaces"][0]["existing"] == "restored", "{result}");
            ensure!(result["users"] == "imported", "{result}");
            ensure!(client.get("key").await?.is_some_and(|key| key.value == "new"), "a lost write");
            ensure!(entries(&client.keyspace("shop"), "").await? == saved, "the keys differ");
            store.refuses(&cli, line, 2, "an earlier restore has completed there")?;
            // This is the state of a restore that was killed before it imported the users.
            cli.run("auth user delete ann")?.expect_code(0)?;
            let other = format!("{line} --at {}", earlier["id"].as_str().context("no ID")?);
            store.refuses(&cli, &other, 2, "not empty")?;
            fs::rename(manifest.with_extension("later"), &manifest)?;
            let result = store.run(&cli, line).await?;
            ensure!(result["continued"] == true && result["users"] == "imported", "{result}");
        }
        Ok(())
    });
}
