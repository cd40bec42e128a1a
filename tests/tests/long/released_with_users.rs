//! Data of versions 0.1.0 to 0.3.0 is still served, before and after the upgrade is finalized, and
//! their backups can be restored; see `tests/data/README.md`.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use holdfast_tests::torture::back_up_as_documented;
use holdfast_tests::{Cli, Cluster, Options, files, scenario, until};
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use holdfast_wire::etcd::etcdserverpb::lease_client::LeaseClient;
use holdfast_wire::etcd::etcdserverpb::{LeaseLeasesRequest, LeaseTimeToLiveRequest};
use serde_json::json;
use tonic::Request;

use crate::fixtures::documents;
use crate::released::{OLD_REVISION, all_at, counts_at, expected, range_of};

const V0_1: Release = Release {
    archive: concat!(env!("CARGO_MANIFEST_DIR"), "/data/released-fcd813d4.tar.gz"),
    version: 4,
    keyspaces: &["default", "latest", "limited", "team", "tiered"],
};
const V0_2: Release = Release {
    archive: concat!(env!("CARGO_MANIFEST_DIR"), "/data/released-7ea52f5a.tar.gz"),
    version: 5,
    keyspaces: &["default", "grown", "latest", "limited", "team", "tiered"],
};
const V0_3: Release = Release {
    archive: concat!(env!("CARGO_MANIFEST_DIR"), "/data/released-426d5f07.tar.gz"),
    version: 6,
    ..V0_2
};
/// The recorded revisions of the keyspace `etcd`. A backup has only the first, which is the newest.
const ETCD_STATES: [(i64, &str); 2] = [(0, "etcd.json"), (OLD_REVISION, "etcd-rev5.json")];
/// The password of both users.
const PASSWORD: &str = "fixture";
/// The format in which tables are rewritten after the upgrade.
const FORMAT_WITH_SUMS: u64 = 3;

/// The data that a release has written.
#[derive(Clone, Copy)]
struct Release {
    archive: &'static str,
    /// Its cluster version.
    version: u32,
    /// The keyspaces whose keys are listed in the archive.
    keyspaces: &'static [&'static str],
}

/// The callers of the test. Their tokens are from before the upgrade.
struct Callers {
    release: Release,
    root: Cli,
    root_token: String,
    reader_token: String,
    /// The last fencing token of the lock `held`.
    fencing_token: u64,
}

impl Callers {
    async fn login(cluster: &Cluster, release: Release) -> Result<Self> {
        let cli = cluster.cli();
        let root_token = until(async || cli.login("root", PASSWORD)).await?;
        let reader_token = until(async || cli.login("reader", PASSWORD)).await?;
        let fencing_token = fs::read_to_string(cluster.folder().join("fencing-token"))?;
        let fencing_token = fencing_token.trim().parse()?;
        Ok(Self {
            release,
            root: cli.with_token(&root_token),
            root_token,
            reader_token,
            fencing_token,
        })
    }

    /// Returns a request of `root` to the etcd API.
    fn request<T>(&self, message: T) -> Result<Request<T>> {
        let mut request = Request::new(message);
        request.metadata_mut().insert("token", self.root_token.parse()?);
        Ok(request)
    }

    /// Checks everything that the archive describes.
    async fn find_everything(&mut self, cluster: &Cluster) -> Result<()> {
        until(async || self.root.ok("cluster wait --healthy")).await?;
        self.keys_are_equal(cluster)?;
        self.etcd_is_equal(cluster, &ETCD_STATES).await?;
        self.users_are_equal(cluster)?;
        self.settings_are_equal().await?;
        let removed = &self.root.json("cluster moves")?["nodes"][3];
        ensure!(removed["node"] == 4 && removed["state"] == "removed", "{removed}");
        self.fencing_token_rises()
    }

    fn fencing_token_rises(&mut self) -> Result<()> {
        let locked = self.root.run("lock held -- printenv HOLDFAST_FENCING_TOKEN")?;
        let next: u64 = locked.expect_code(0)?.text().trim().parse()?;
        ensure!(next > self.fencing_token, "fencing token {next} after {}", self.fencing_token);
        self.fencing_token = next;
        Ok(())
    }

    fn keys_are_equal(&self, cluster: &Cluster) -> Result<()> {
        for keyspace in self.release.keyspaces {
            let old = documents(&expected(cluster, &format!("{keyspace}.jsonl"))?)?;
            let scanned = self.root.run(&format!("-o json --keyspace {keyspace} scan"))?;
            let found = documents(&scanned.expect_code(0)?.text())?;
            ensure!(found.len() == old.len(), "{keyspace} has {} keys", found.len());
            for (mut found, old) in found.into_iter().zip(old) {
                // The archive leaves out the time at which a key expires.
                let expiry = found.as_object_mut().and_then(|entry| entry.remove("expires_at_ms"));
                ensure!(expiry.is_some() == (old["key"] == "ten-years"), "{expiry:?}: {old}");
                ensure!(found == old, "{keyspace} has {found}, not {old}");
            }
        }
        Ok(())
    }

    async fn etcd_is_equal(&self, cluster: &Cluster, states: &[(i64, &str)]) -> Result<()> {
        let channel = cluster.rpc(cluster.size().min(2)).await?.channel();
        let id = i64::from_str_radix(expected(cluster, "leases.txt")?.trim(), 16)?;
        for &(revision, name) in states {
            let mut old = range_of(&expected(cluster, name)?)?;
            // The archive has the id of the lease rounded to a floating-point number here.
            old.kvs.iter_mut().filter(|kv| kv.lease != 0).for_each(|kv| kv.lease = id);
            let request = self.request(all_at(revision))?;
            let found = KvClient::new(channel.clone()).range(request).await?.into_inner();
            ensure!(found.kvs == old.kvs && found.count == old.count, "{name}: {found:?}");
            for request in counts_at(revision) {
                let found = KvClient::new(channel.clone()).range(self.request(request)?).await?;
                ensure!(found.get_ref().count == old.count, "{name}: {found:?}");
            }
        }
        let mut leases = LeaseClient::new(channel);
        let listed = leases.lease_leases(self.request(LeaseLeasesRequest {})?).await?.into_inner();
        ensure!(listed.leases.iter().map(|lease| lease.id).eq([id]), "{listed:?}");
        let request = self.request(LeaseTimeToLiveRequest { id, keys: true })?;
        let lease = leases.lease_time_to_live(request).await?.into_inner();
        ensure!(lease.ttl > 0 && lease.keys == ["leased"], "{lease:?}");
        Ok(())
    }

    /// Checks that all tables with keys below `directory` have the format that stores sums.
    fn tables_have_sums(&self, directory: &Path) -> Result<()> {
        for path in files(directory)? {
            if path.extension().is_some_and(|extension| extension == "tbl") {
                let inspected =
                    self.root.json(&format!("inspect table --live {}", path.display()))?;
                let parts = inspected["parts"].as_array();
                let table = parts.and_then(|parts| parts.last()).context("no part")?;
                let families = table["families"].as_array().context("no families")?;
                let has_keys = families.iter().any(|family| family["family"] == "data");
                ensure!(!has_keys || table["format"] == FORMAT_WITH_SUMS, "{table}");
            }
        }
        Ok(())
    }

    fn users_are_equal(&self, cluster: &Cluster) -> Result<()> {
        for i in 1..=cluster.size() {
            let cli = cluster.cli_at(i);
            cli.login("reader", PASSWORD)?;
            ensure!(cli.login("reader", "wrong").is_err(), "node {i} takes any password");
            let reader = cli.with_token(&self.reader_token);
            let rights = format!(
                "reader, inside its prefix: exit code {}\n\
                 reader, outside its prefix: exit code {}\n\
                 no token: exit code {}\n",
                reader.run("--direct get user/001")?.code,
                reader.run("--direct get counter")?.code,
                cli.run("--direct get user/001")?.code,
            );
            ensure!(rights == expected(cluster, "rights.txt")?, "node {i}: {rights}");
        }
        let listed = self.root.json("auth list")?;
        let user =
            |name, role| json!({"name": name, "roles": [role], "password": true, "keys": []});
        ensure!(listed["users"] == json!([user("reader", "readers"), user("root", "root")]));
        let read = json!([{"allows": ["read", "watch"], "keyspace": "default", "prefix": "user/"}]);
        ensure!(listed["roles"][1] == json!({"name": "readers", "permissions": read}), "{listed}");
        Ok(())
    }

    /// Checks the quotas and the keyspace that was dropped.
    async fn settings_are_equal(&self) -> Result<()> {
        let limits = ["quota_bytes", "quota_keys", "operations_per_second", "live_keys"];
        // Nodes count the keys in the background.
        until(async || {
            let shown = self.root.json("keyspace show limited")?;
            let found = limits.map(|name| shown[name].as_u64());
            ensure!(found == [64 << 20, 100_000, 50_000, 6_000].map(Some), "{shown}");
            Ok(())
        })
        .await?;
        self.root.reports("--keyspace dropped get key", 2, "unknown keyspace")?;
        Ok(())
    }
}

fn start_all(cluster: &mut Cluster) -> Result<()> {
    (1..=cluster.size()).try_for_each(|i| cluster.node_mut(i).start())
}

#[test]
fn data_of_fcd813d4_is_served_before_and_after_the_upgrade_is_finalized() {
    is_served(V0_1);
}

#[test]
fn data_of_7ea52f5a_is_served_before_and_after_the_upgrade_is_finalized() {
    is_served(V0_2);
}

#[test]
fn data_of_426d5f07_is_served_before_and_after_the_upgrade_is_finalized() {
    is_served(V0_3);
}

#[test]
fn backups_of_7ea52f5a_are_restored_into_a_new_cluster() {
    is_restored(V0_2);
}

#[test]
fn backups_of_426d5f07_are_restored_into_a_new_cluster() {
    is_restored(V0_3);
}

fn is_restored(release: Release) {
    scenario(Options::single(), async |cluster| {
        cluster.unpack(Path::new(release.archive))?;
        fs::write(cluster.folder().join("key"), "0".repeat(64))?;
        for line in ["backup verify backups", "restore backups --yes"] {
            cluster.cli().ok(&format!("{line} --backup-key key"))?;
        }
        // The users existed at the time of the backups, but authentication was enabled later.
        cluster.cli().ok("auth enable")?;
        let mut callers = Callers::login(cluster, release).await?;
        callers.keys_are_equal(cluster)?;
        callers.etcd_is_equal(cluster, &ETCD_STATES[..1]).await?;
        callers.users_are_equal(cluster)?;
        callers.settings_are_equal().await?;
        callers.fencing_token_rises()
    });
}

fn is_served(release: Release) {
    // The cluster answers only users, so the test itself waits for the nodes.
    scenario(Options::kept(3, release.archive).left_empty(), async |cluster| {
        start_all(cluster)?;
        let mut callers = Callers::login(cluster, release).await?;
        callers.find_everything(cluster).await.context("before finalizing")?;
        ensure!(callers.root.json("cluster upgrade")?["cluster_version"] == release.version);
        back_up_as_documented(&callers.root, release.version, &cluster.folder())?;

        let finalized = callers.root.json("cluster upgrade --finalize")?;
        ensure!(
            finalized["cluster_version"].as_u64() > Some(release.version.into()),
            "{finalized}"
        );
        if release.version == V0_1.version {
            cluster.users_migrated().await?;
        }
        until(async || callers.tables_have_sums(&cluster.node(2).data().join("ranges"))).await?;
        callers.find_everything(cluster).await.context("after finalizing")?;

        (1..=cluster.size()).try_for_each(|i| cluster.node_mut(i).kill())?;
        start_all(cluster)?;
        callers.find_everything(cluster).await.context("after a restart")?;

        callers.root.json("keyspace create dropped --ranges 1")?;
        callers.root.json("--keyspace dropped put new yes")?;
        ensure!(
            callers.root.json("--keyspace dropped scan")?["key"] == "new",
            "it has no other key"
        );
        callers.root.json("auth user delete reader")?;
        let reader = cluster.cli().with_token(&callers.reader_token);
        until(async || reader.run("get user/001")?.expect_code(2)).await.map(drop)
    });
}
