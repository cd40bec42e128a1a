//! `/metrics`: every metric is documented, and the value of every metric changes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use holdfast_client::{Client, Operation, ReadLevel, Splits};
use holdfast_tests::{
    Cluster, Options, PATIENCE, WAIT_MAX, files, http_get_as, refusal, scenario, until,
};
use holdfast_wire::v1;
use tokio::task::JoinSet;

use crate::fixtures::{FULL_DISK, incompressible, invert};
use crate::support::put_batch;

const DOCUMENT: &str = include_str!("../../../docs/reference/metrics.md");
/// Metrics that describe the setup; they must not be 0, and need not change.
const CONSTANT: [&str; 9] = [
    "holdfast_build",
    "holdfast_cluster_version",
    "holdfast_disk_total_bytes",
    "holdfast_disk_total_inodes",
    "holdfast_journal_limit_bytes",
    "holdfast_newest_version",
    "process_max_fds",
    "process_start_time_seconds",
    "process_threads",
];
/// Metrics that change only if a fault meets a change of members halfway, if a replica has other
/// data than it should, if connections are encrypted, if a clock is wrong, if a sector is bad, if
/// a recovery or a transaction stops, or if the disk holds up the audit log, and those of
/// tenants. Tests of their own cover them.
const RARE: [&str; 16] = [
    "holdfast_audit_lost_records",
    "holdfast_blocked_transaction_seconds",
    "holdfast_certificate_left_seconds",
    "holdfast_certificate_reload_failures",
    "holdfast_clock_offset_seconds",
    "holdfast_divergent_ranges",
    "holdfast_joint_membership_seconds",
    "holdfast_refused_handshakes",
    "holdfast_suspended_ranges",
    "holdfast_tenant_certificate_left_seconds",
    "holdfast_tenant_connections",
    "holdfast_tenant_connections_limit",
    "holdfast_tenant_refused_connections",
    "holdfast_tenants_hidden",
    "holdfast_unfinished",
    "holdfast_unreadable_replicas",
];
/// Number of keys of a lease that ends.
const LEASED_KEYS: usize = 100;
/// Number of keys that are constantly overwritten, and the size of their values in bytes.
const HEAVY_KEYS: usize = 6;
const HEAVY_BYTES: usize = 4 << 20;
/// TTL of the keys that expire together. They are so many that their due times are removed as an
/// interval.
const BRIEF: Duration = Duration::from_secs(1);

/// One page of metrics: the type of every family, and the value of every series with its family.
#[derive(Debug, Default)]
struct Page {
    types: BTreeMap<String, String>,
    series: BTreeMap<String, (String, f64)>,
}

impl Page {
    fn parse(text: &str) -> Result<Self> {
        let mut page = Self::default();
        let mut family = String::new();
        for line in text.lines().filter(|line| !line.is_empty()) {
            if let Some(declared) = line.strip_prefix("# TYPE ") {
                let (name, kind) = declared.split_once(' ').context("a type without a name")?;
                name.clone_into(&mut family);
                page.types.insert(name.to_owned(), kind.to_owned());
            } else if !line.starts_with('#') {
                let (series, value) = line.rsplit_once(' ').context("a sample without a value")?;
                ensure!(series.starts_with(&family), "{series} stands under {family}");
                page.series.insert(series.to_owned(), (family.clone(), value.parse()?));
            }
        }
        Ok(page)
    }

    fn of(address: &str) -> Result<Self> {
        let answer = http_get_as(address, "/metrics", "application/openmetrics-text")?;
        ensure!(answer.status == 200, "{answer:?}");
        ensure!(answer.body.trim_end().ends_with("# EOF"), "not a whole page");
        Self::parse(&answer.body)
    }
}

/// Returns the documented metrics with their types.
fn documented() -> Result<BTreeMap<String, String>> {
    let mut rows = BTreeMap::new();
    for line in DOCUMENT
        .lines()
        .filter(|line| line.starts_with("| `holdfast_") || line.starts_with("| `process_"))
    {
        let cells: Vec<&str> = line.split('|').map(str::trim).collect();
        let [_, name, kind, meaning, _] = cells.as_slice() else {
            anyhow::bail!("a row of other columns: {line}");
        };
        ensure!(!meaning.is_empty(), "{line}");
        rows.insert(name.trim_matches('`').to_owned(), (*kind).to_owned());
    }
    Ok(rows)
}

#[test]
fn the_document_lists_every_metric_with_its_type_and_no_other() {
    scenario(Options::nodes(3), async |cluster| {
        let page = Page::of(&cluster.node(1).http)?;
        let documented = documented()?;
        for (name, kind) in &page.types {
            let row = documented.get(name);
            ensure!(row == Some(kind), "{name} is a {kind}; the document has {row:?}");
        }
        let unknown: Vec<_> =
            documented.keys().filter(|name| !page.types.contains_key(*name)).collect();
        ensure!(unknown.is_empty(), "documented and not there: {unknown:?}");
        Ok(())
    });
}

/// The metrics that have changed, over all pages of all nodes.
#[derive(Debug, Default)]
struct Moved {
    /// The first value of every series, by node.
    first: BTreeMap<String, BTreeMap<String, f64>>,
    families: BTreeSet<String>,
    moved: BTreeSet<String>,
}

impl Moved {
    fn see(&mut self, node: &str, page: Page) {
        self.families.extend(page.types.into_keys());
        let is_first = !self.first.contains_key(node);
        let seen = self.first.entry(node.to_owned()).or_default();
        for (series, (family, value)) in page.series {
            // A series that appears later started at 0.
            let first = *seen.entry(series).or_insert(if is_first { value } else { 0.0 });
            let is_set_up = CONSTANT.contains(&family.as_str()) && value > 0.0;
            if is_set_up || value.to_bits() != first.to_bits() {
                self.moved.insert(family);
            }
        }
    }

    /// Reads the metrics of all nodes that answer.
    fn look(&mut self, cluster: &Cluster, nodes: usize) {
        for i in 1..=nodes {
            let address = &cluster.node(i).http;
            if let Ok(page) = Page::of(address) {
                self.see(address, page);
            }
        }
    }

    fn missing(&self) -> Vec<&String> {
        let missing = self.families.difference(&self.moved);
        missing.filter(|family| !RARE.contains(&family.as_str())).collect()
    }

    fn has(&self, families: &[&str]) -> bool {
        families.iter().all(|family| self.moved.contains(*family))
    }
}

/// Overwrites large values and reads small ones from tables, in many concurrent tasks, until `stop`
/// is set. So memtables fill up and are flushed, tables are compacted, and the journal reuses its
/// segments.
fn load(client: &Client, stop: &Arc<AtomicBool>) -> JoinSet<Result<()>> {
    let mut tasks = JoinSet::new();
    for n in 0..HEAVY_KEYS {
        let (client, stop) = (client.clone(), stop.clone());
        tasks.spawn(async move {
            let value = bytes::Bytes::from(vec![b'v'; HEAVY_BYTES]);
            while !stop.load(Ordering::Relaxed) {
                client.put(format!("heavy/{n}"), value.clone()).await?;
            }
            Ok(())
        });
    }
    for n in 0..64 {
        let (client, stop) = (client.clone(), stop.clone());
        tasks.spawn(async move {
            let mut i = n;
            while !stop.load(Ordering::Relaxed) {
                client.put(format!("light/{}", i % 2_000), "x".repeat(500)).await?;
                client.get(format!("light/{}", (i * 7) % 2_000)).await?;
                client.get(format!("light/{i}/missing")).level(ReadLevel::Follower).await?;
                client.put(format!("brief/{i}"), "x").ttl(BRIEF).await?;
                i += 64;
            }
            Ok(())
        });
    }
    let (client, stop) = (client.clone(), stop.clone());
    tasks.spawn(async move {
        while !stop.load(Ordering::Relaxed) {
            end_lease(&client).await?;
        }
        Ok(())
    });
    tasks
}

/// Ends a lease with enough keys that their records are removed with a range tombstone.
async fn end_lease(client: &Client) -> Result<()> {
    let lease = client.grant_lease("leased", PATIENCE).send().await?;
    let put = |n| Operation::put(format!("leased/{n}"), "x").lease(lease.id());
    let batch = (0..LEASED_KEYS).fold(client.batch(), |batch, n| batch.push(put(n)));
    batch.send().await?.into_iter().collect::<Result<Vec<_>, _>>()?;
    lease.revoke().await?;
    Ok(())
}

/// Metrics that change only on a busy node.
const STORAGE: [&str; 35] = [
    "holdfast_blocking_queue",
    "holdfast_keyspace_memory_bytes",
    "holdfast_keyspace_wait_seconds",
    "holdfast_in_flight_bytes",
    "holdfast_disk_available_bytes",
    "holdfast_disk_available_inodes",
    "holdfast_range_purged_index",
    "holdfast_journal_usage_bytes",
    "holdfast_journal_segments",
    "holdfast_journal_spare_segments",
    "holdfast_journal_freed_segments",
    "holdfast_journal_queued_bytes",
    "holdfast_journal_rewritten_records",
    "holdfast_journal_rewritten_bytes",
    "holdfast_memtable_bytes",
    "holdfast_block_cache_bytes",
    "holdfast_open_table_files",
    "holdfast_blocks_read",
    "holdfast_table_bytes",
    "holdfast_tiered_replicas",
    "holdfast_table_records",
    "holdfast_table_garbage_records",
    "holdfast_flush_queue",
    "holdfast_compaction_debt_bytes",
    "holdfast_filter_bytes",
    "holdfast_index_bytes",
    "holdfast_filter_checks",
    "holdfast_filter_useful",
    "holdfast_flushes",
    "holdfast_flushed_bytes",
    "holdfast_compactions",
    "holdfast_compaction_parts",
    "holdfast_range_tombstones",
    "holdfast_compacted_in_bytes",
    "holdfast_dropped_records",
];

/// Creates a keyspace with all kinds of limits and writes to it until it refuses.
async fn reach_limits(cluster: &Cluster) -> Result<()> {
    let limits = "--quota 1GiB --quota-retained 2GiB --quota-keys 1000000 --rate 20 \
                  --rate-bytes 1MiB";
    cluster.cli().ok(&format!("keyspace create bounded --ranges 1 {limits}"))?;
    let kv = cluster.rpc(1).await?.kv();
    let put = |key: u32| v1::PutRequest {
        keyspace: "bounded".to_owned(),
        key: key.to_string().into(),
        ..Default::default()
    };
    until(async || {
        // More than the rate allows before their deadline.
        let puts = (0..1_300).map(async |key| kv.clone().put(put(key)).await);
        let refused = try_join_all(puts).await.err().context("nothing is refused")?;
        let text = "keyspace \"bounded\" is limited to 20 operations per second";
        ensure!(refused.message().contains(text), "{refused:?}");
        Ok(())
    })
    .await
}

/// Records a backup that is so old that the next one is late, and every other problem.
async fn record_old_backup(cluster: &Cluster) -> Result<()> {
    let channel = cluster.rpc(1).await?.channel();
    let claim = v1::ClaimScheduleRequest {
        name: "old".to_owned(),
        runner_id: vec![1; 16].into(),
        interval_ms: Some(60_000),
        success: Some(v1::BackupSuccess { cut_wall_ms: 1, ..Default::default() }),
        ..Default::default()
    };
    let update = v1::UpdateScheduleRequest {
        name: claim.name.clone(),
        failure: Some("no space is left".to_owned()),
        damage: Some("an object is missing".to_owned()),
        verified_cut_wall_ms: Some(1),
        ..Default::default()
    };
    let mut schedules = v1::backup_schedules_client::BackupSchedulesClient::new(channel);
    schedules.claim(claim).await?;
    schedules.update(update).await?;
    let status = until(async || {
        let status = cluster.cli().ok("cluster status")?;
        ensure!(status.stderr.contains("warning: backup schedule \"old\" is late"), "{status:?}");
        ensure!(status.stderr.contains("is failing: no space is left"), "{status:?}");
        cluster.cli().ok("-o json cluster status")
    });
    let status: serde_json::Value = serde_json::from_slice(&status.await?.stdout)?;
    let schedule = &status[0]["backups"][0];
    ensure!(schedule["late"] == true && schedule["last"]["cut_wall_ms"] == 1, "{status}");
    Ok(())
}

/// Runs a node under load, then one that considers its disk full.
async fn move_storage(cluster: &mut Cluster, moved: &mut Moved) -> Result<()> {
    let client = cluster.client().await?;
    let create = cluster.cli().run("keyspace create load --ranges 1 --history latest")?;
    create.expect_code(0)?;
    moved.look(cluster, 1);
    let create = cluster.cli().run("keyspace create runs --ranges 1 --compaction tiered")?;
    create.expect_code(0)?;
    reach_limits(cluster).await?;
    record_old_backup(cluster).await?;
    moved.look(cluster, 1);
    let stop = Arc::new(AtomicBool::new(false));
    let mut tasks = load(&client.keyspace("load"), &stop);
    let end = Instant::now() + WAIT_MAX;
    while !moved.has(&STORAGE) && Instant::now() < end {
        moved.look(cluster, 1);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    stop.store(true, Ordering::Relaxed);
    while let Some(task) = tasks.join_next().await {
        task??;
    }
    let still: Vec<_> = STORAGE.iter().filter(|name| !moved.moved.contains(**name)).collect();
    ensure!(still.is_empty(), "never moved under load: {still:?}");
    let node = cluster.node_mut(1);
    node.stop().await?;
    node.configure(&FULL_DISK);
    node.set_fragile();
    node.start()?;
    cluster.answers(1).await?;
    moved.look(cluster, 1);
    cluster.node(1).panic_in("request")?;
    let get = v1::GetRequest { key: "k".into(), ..Default::default() };
    refusal(cluster.rpc(1).await?.kv().get(get).await)?;
    until(async || {
        moved.look(cluster, 1);
        let full = ["holdfast_disk_full", "holdfast_ranges_without_room"];
        ensure!(moved.has(&full), "a full disk is not said");
        Ok(())
    })
    .await
}

/// Takes two of three replicas from the ranges of a keyspace and gives them back, until each metric
/// about it has moved. Some states last for milliseconds, so one round may pass unseen.
async fn move_replicas(cluster: &Cluster, moved: &mut Moved) -> Result<()> {
    const EXPECTED: [&str; 3] =
        ["holdfast_moves", "holdfast_unrecorded_replicas", "holdfast_underreplicated_ranges"];
    cluster.cli().ok("keyspace create moving --ranges 4")?;
    let end = Instant::now() + WAIT_MAX;
    for replicas in [1, 3].into_iter().cycle() {
        let alter = format!("keyspace alter moving --replication-factor {replicas} --yes");
        cluster.cli().ok(&alter)?;
        let next = Instant::now() + Duration::from_secs(3);
        while Instant::now() < next && !moved.has(&EXPECTED) {
            moved.look(cluster, 3);
            tokio::task::yield_now().await;
        }
        if replicas == 3 && moved.has(&EXPECTED) {
            break;
        }
        ensure!(Instant::now() < end, "not all of {EXPECTED:?} moved");
    }
    Ok(())
}

/// Splits all ranges of a keyspace, until each metric about splits has moved. The keyspace has
/// enough data that its rewrite takes a while.
async fn split_ranges(cluster: &Cluster, moved: &mut Moved) -> Result<()> {
    const EXPECTED: [&str; 3] =
        ["holdfast_splits", "holdfast_finished_splits", "holdfast_foreign_bytes"];
    cluster.cli().ok("keyspace create splitting --splits manual")?;
    let client = cluster.client().await?;
    let client = client.keyspace("splitting");
    for ranges in [2, 4, 8, 16, 32] {
        let pair = |n| (format!("{ranges}/{n}"), incompressible(n, 8_000));
        put_batch(&client, (0..1_000).map(pair)).await?;
        let alter = format!("keyspace alter splitting --ranges {ranges} --wait");
        let mut altering = cluster.cli().start(alter.split(' '))?;
        let end = Instant::now() + WAIT_MAX;
        while altering.is_running() && Instant::now() < end {
            moved.look(cluster, 3);
        }
        altering.finish()?.expect_code(0)?;
        moved.look(cluster, 3);
        if moved.has(&EXPECTED) {
            return Ok(());
        }
    }
    anyhow::bail!("not all of {EXPECTED:?} moved")
}

/// Runs conflicting transactions across ranges beside snapshot scans, until their metrics move.
async fn contend(cluster: &Cluster, moved: &mut Moved) -> Result<()> {
    const EXPECTED: [&str; 4] = [
        "holdfast_claim_wait_seconds",
        "holdfast_prepared_transactions",
        "holdfast_snapshot_read_retries",
        "holdfast_transaction_attempts",
    ];
    let client = cluster.client().await?.keyspace("splitting");
    let mut writers = JoinSet::<Result<()>>::new();
    for client in vec![client.clone(); 4] {
        writers.spawn(async move {
            loop {
                let puts = (0..8).map(|n| Operation::put(format!("contended/{n}"), "v"));
                puts.fold(client.txn(), |txn, put| txn.then(put)).await?;
            }
        });
    }
    until(async || {
        client.scan("contended/").snapshot().collect().await?;
        moved.look(cluster, 3);
        ensure!(moved.has(&EXPECTED), "not all of {EXPECTED:?} moved");
        Ok(())
    })
    .await
}

/// Runs three nodes, damages one of them and kills it.
async fn move_cluster(cluster: &mut Cluster, moved: &mut Moved) -> Result<()> {
    let client = cluster.client().await?;
    moved.look(cluster, 3);
    let watch = client.watch_prefix("metrics/").start().await?;
    cluster.cli_at(1).exits("--direct --keyspace missing get k", 2)?;
    moved.look(cluster, 3);
    drop(watch);
    move_replicas(cluster, moved).await?;
    split_ranges(cluster, moved).await?;
    contend(cluster, moved).await?;
    cluster.node_mut(3).stop().await?;
    // Unlike a single changed byte, this is noticed as soon as the replica opens.
    for path in files(&cluster.node(3).data())? {
        let name = path.to_string_lossy();
        if name.contains("/ranges/8-") && name.ends_with(".tbl") {
            invert(&path)?;
        }
    }
    cluster.start_node(3).await?;
    until(async || {
        moved.look(cluster, 3);
        ensure!(moved.has(&["holdfast_replica_failed"]), "a damaged replica is not said");
        // Users who may see only its keyspace learn of it by that name.
        let replicas = cluster.status(3).await?.replicas;
        ensure!(replicas.iter().all(|replica| !replica.keyspace.is_empty()), "{replicas:?}");
        Ok(())
    })
    .await?;
    cluster.node_mut(3).kill()?;
    until(async || {
        client.put("metrics/k", "v").await?;
        moved.look(cluster, 2);
        let lost = ["holdfast_connected_nodes", "holdfast_replication_lag_entries"];
        ensure!(moved.has(&lost), "a lost node is not said");
        Ok(())
    })
    .await
}

#[test]
fn every_metric_moves() {
    let mut moved = Moved::default();
    // Queues are seen only if the disk takes some time.
    let small = Options::single()
        .on_disk()
        .splits(Splits::Never)
        .set("engine.memtable_bytes=1048576")
        .set("engine.memtable_budget_bytes=8388608")
        .set("engine.cache_bytes=1048576")
        .set("journal.retention_range_bytes=1048576")
        .set("disk.check_interval_ms=50")
        .set("audit.level=admin");
    scenario(small, async |cluster| move_storage(cluster, &mut moved).await);
    scenario(Options::nodes(3), async |cluster| {
        move_cluster(cluster, &mut moved).await?;
        cluster.node_mut(2).kill()?;
        until(async || {
            moved.look(cluster, 1);
            let missing = moved.missing();
            ensure!(missing.is_empty(), "never moved: {missing:?}");
            Ok(())
        })
        .await
    });
}

/// Returns every metric that a text names, without the suffixes of samples.
fn named(text: &str) -> BTreeSet<&str> {
    let is_name = |c: char| c.is_ascii_lowercase() || c == '_';
    let names = text
        .split(|c| !is_name(c))
        .filter(|word| word.starts_with("holdfast_") || word.starts_with("process_"));
    let endings = ["_total", "_bucket", "_count", "_sum"];
    names
        .map(|name| endings.iter().find_map(|end| name.strip_suffix(end)).unwrap_or(name))
        .collect()
}

#[test]
fn alerts_and_dashboard_name_no_metric_that_does_not_exist() -> Result<()> {
    let documented = documented()?;
    let alerts = include_str!("../../../config/alerts.yml");
    let dashboard = include_str!("../../../config/grafana.json");
    let parsed: serde_json::Value = serde_json::from_str(dashboard)?;
    ensure!(parsed["panels"].as_array().is_some_and(|panels| !panels.is_empty()));
    for (file, text) in [("alerts.yml", alerts), ("grafana.json", dashboard)] {
        let named = named(text);
        ensure!(named.len() > 5, "{file} names only {named:?}");
        let unknown: Vec<_> =
            named.into_iter().filter(|name| !documented.contains_key(*name)).collect();
        ensure!(unknown.is_empty(), "{file} names {unknown:?}");
    }
    Ok(())
}
