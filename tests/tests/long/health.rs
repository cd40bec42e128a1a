//! The reported health agrees with actual reads and writes: in `cluster status`, `cluster wait`,
//! the console, `/readyz`, `/health` and the metrics behind the alert rules.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use futures_util::future::join_all;
use holdfast_model::{ClusterMap, ETCD_KEYSPACE, position};
use holdfast_tests::{
    Cli, Cluster, Options, ensure_eventually, http_get, in_some_round, scenario, until,
};
use holdfast_wire::v1;
use serde_json::Value;
use tokio::time::timeout;

use crate::encryption::{Certificates, found};
use crate::fixtures::FULL_DISK;

/// Time after which a request counts as failed.
const ATTEMPT: Duration = Duration::from_secs(2);

/// The requests that a range served through one node.
#[derive(Clone, Copy, Debug)]
struct Served {
    node: usize,
    range: u64,
    is_etcd: bool,
    reads: bool,
    writes: bool,
}

/// The requests that all ranges but the system range served through some nodes.
struct Reality(Vec<Served>);

impl Reality {
    async fn through(cluster: &Cluster, nodes: &[usize]) -> Result<Self> {
        let map = cluster.rpc(nodes[0]).await?.cluster().map(v1::MapRequest::default()).await?;
        let map = ClusterMap::try_from(map.into_inner())?;
        let mut keys = BTreeMap::new();
        for keyspace in map.keyspaces.keys().filter(|name| *name != "sys") {
            for key in (0..200).map(|number| format!("health/{number}")) {
                keys.insert(map.lookup(keyspace, position(key.as_bytes()))?.id.0, (keyspace, key));
            }
        }
        let mut probes = Vec::new();
        for &node in nodes {
            let kv = cluster.rpc(node).await?.kv();
            probes.extend(keys.iter().map(|(&range, (keyspace, key))| {
                let (mut writer, mut reader) = (kv.clone(), kv.clone());
                let is_etcd = *keyspace == ETCD_KEYSPACE;
                let (keyspace, key) = ((*keyspace).clone(), key.clone().into());
                let get = v1::GetRequest { keyspace, key, ..Default::default() };
                let (keyspace, key) = (get.keyspace.clone(), get.key.clone());
                let put = v1::PutRequest { keyspace, key, ..Default::default() };
                async move {
                    let (put, get) = (writer.put(put), reader.get(get));
                    let (put, get) = tokio::join!(timeout(ATTEMPT, put), timeout(ATTEMPT, get));
                    let writes = put.is_ok_and(|put| put.is_ok());
                    Served { node, range, is_etcd, reads: get.is_ok_and(|get| get.is_ok()), writes }
                }
            }));
        }
        Ok(Self(join_all(probes).await))
    }

    /// Returns the ranges for which `is_served` holds through no node.
    fn without(&self, is_served: fn(&Served) -> bool) -> BTreeSet<u64> {
        let all: BTreeSet<u64> = self.0.iter().map(|one| one.range).collect();
        &all - &self.0.iter().filter(|one| is_served(one)).map(|one| one.range).collect()
    }
}

/// The output of `cluster status`, after it was found to be true.
#[derive(Debug)]
struct Status {
    code: i32,
    nodes: Vec<Value>,
    /// Standard error.
    said: String,
    /// The ranges that accept no puts, apart from the system range.
    unwritable: BTreeSet<u64>,
}

impl Status {
    fn of(cli: &Cli) -> Result<Self> {
        let finished = cli.run("-o json cluster status")?;
        let nodes: Vec<Value> = serde_json::from_str(&finished.text())?;
        let mut unwritable: BTreeSet<u64> =
            serde_json::from_value(nodes[0]["unwritable_ranges"].clone())?;
        unwritable.remove(&0);
        Ok(Self { code: finished.code, nodes, said: finished.stderr, unwritable })
    }

    fn says(&self, text: &str) -> Result<()> {
        ensure!(self.said.contains(text), "no {text:?} in {:?}", self.said);
        Ok(())
    }

    fn leaders(&self) -> u64 {
        self.nodes.iter().filter_map(|node| node["leads"].as_u64()).sum()
    }
}

/// Waits until every report about the running `nodes` agrees with what they serve, and `expected`
/// holds of the status that `cli` shows.
async fn agree(
    cluster: &Cluster,
    cli: &Cli,
    nodes: &[usize],
    expected: impl Fn(&Status) -> Result<()>,
) -> Result<()> {
    until(async || {
        let status = Status::of(cli)?;
        expected(&status)?;
        let reality = Reality::through(cluster, nodes).await?;
        let unwritable = reality.without(|one| one.writes);
        ensure!(status.unwritable == unwritable, "{unwritable:?} reject puts, but: {status:?}");
        if !unwritable.is_empty() {
            ensure!(status.code == 3 && !status.said.contains("all ranges available"));
        }

        let limit = if status.code == 0 { "5s" } else { "200ms" };
        cli.exits(&format!("--timeout {limit} cluster wait"), status.code)?;
        let unavailable = unavailable_by_metrics(cluster, nodes)?;
        let unreadable = reality.without(|one| one.reads);
        ensure!(unavailable == unreadable, "alert for {unavailable:?}, but {unreadable:?} fail");
        nodes.iter().try_for_each(|node| check_pages(cluster, *node, &reality))
    })
    .await
}

/// Checks the console and the health endpoints of a node.
fn check_pages(cluster: &Cluster, node: usize, reality: &Reality) -> Result<()> {
    let http = &cluster.node(node).http;
    let own: Vec<&Served> = reality.0.iter().filter(|one| one.node == node).collect();
    let overview: Value = serde_json::from_str(&http_get(http, "/console/api/overview")?.body)?;
    let is_critical = overview["health"]["level"] == "bad";
    let is_down = !reality.without(|one| one.writes).is_empty();
    ensure!(is_critical == is_down, "the console of node {node}: {}", overview["health"]);
    let ready = http_get(http, "/readyz")?;
    let is_true = match ready.status {
        200 => own.iter().any(|one| one.reads),
        _ => !own.iter().all(|one| one.reads),
    };
    let is_complete = ready.body != "ok\n" || own.iter().all(|one| one.writes);
    ensure!(is_true && is_complete, "/readyz of node {node}: {ready:?}, but {own:?}");
    let health = http_get(http, "/health")?;
    let works = own.iter().any(|one| one.is_etcd && one.writes);
    let expected = if works && ready.status == 200 { 200 } else { 503 };
    ensure!(health.status == expected, "/health of node {node}: {health:?}, but {own:?}");
    Ok(())
}

/// Returns the ranges, but for the system range, that the alert rule counts as unavailable.
fn unavailable_by_metrics(cluster: &Cluster, nodes: &[usize]) -> Result<BTreeSet<u64>> {
    let mut ranges: BTreeMap<u64, (bool, bool)> = BTreeMap::new();
    for node in nodes {
        let page = http_get(&cluster.node(*node).http, "/metrics")?.body;
        let series = page.lines().filter_map(|l| l.strip_prefix("holdfast_range_available{range="));
        for series in series {
            let range = series.split('"').nth(1).context("a range")?.parse()?;
            let found = (series.contains("role=\"leader\""), series.ends_with(" 1"));
            ranges.entry(range).and_modify(|known| *known = found.max(*known)).or_insert(found);
        }
    }
    ranges.retain(|range, (_, is_available)| *range != 0 && !*is_available);
    Ok(ranges.into_keys().collect())
}

fn is_healthy(status: &Status) -> Result<()> {
    ensure!(status.code == 0, "{status:?}");
    Ok(())
}

async fn restart(cluster: &mut Cluster, node: usize, settings: &[&str]) -> Result<()> {
    cluster.node_mut(node).stop().await?;
    cluster.node_mut(node).configure(settings);
    cluster.start_node(node).await
}

#[test]
fn five_nodes_report_a_zone_that_is_cut_off_and_two_lost_nodes() {
    scenario(Options::nodes(5).linked().set("limits.deadline_default_ms=5000"), async |cluster| {
        let all = [1, 2, 3, 4, 5];
        let cut = |is_cut| {
            for (inside, outside) in [1, 2].into_iter().flat_map(|i| (3..=5).map(move |o| (i, o))) {
                cluster.links().change(inside, outside, |rule| rule.cut = is_cut);
                cluster.links().change(outside, inside, |rule| rule.cut = is_cut);
            }
        };
        // The majority must hold range 0 to create a keyspace that the zone does not know.
        agree(cluster, &cluster.cli(), &all, is_healthy).await?;
        cut(true);
        let create = "keyspace create late --ranges 8";
        until(async || cluster.cli_at(3).ok(create)).await?;
        let ranges = |cli: Cli| -> Result<usize> {
            let listed = cli.ok("-o json cluster ranges")?.text();
            Ok(serde_json::from_str::<Vec<Value>>(&listed)?.len())
        };
        let current = ranges(cluster.cli_at(3))?;
        agree(cluster, &cluster.cli_at(1), &[3, 4, 5, 1, 2], |status| {
            status.says("and nodes")?;
            status.says("cannot reach each other")?;
            let unready = status.nodes.iter().filter(|node| node["ready"] == false).count();
            ensure!(unready == 2 && status.leaders() == current as u64, "{status:?}");
            Ok(())
        })
        .await?;
        let stale = cluster.cli_at(1).run("cluster ranges")?;
        let warns = stale.stderr.contains("out of date");
        ensure!(warns || ranges(cluster.cli_at(1))? == current, "{stale:?}");
        cut(false);
        cluster.healthy().await?;

        cluster.kill([2, 3])?;
        agree(cluster, &cluster.cli(), &[1, 4, 5], |status| {
            ensure!(!status.unwritable.is_empty(), "{status:?}");
            status.says("unavailable: no leader has a quorum")
        })
        .await
    });
}

#[test]
fn three_nodes_report_a_quota_a_full_disk_and_a_lost_majority() {
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        cli.ok("keyspace create app --ranges 2 --quota 10KiB")?;
        cli.run_with("--keyspace app put big -", &[b'x'; 20_000])?.expect_code(0)?;
        agree(cluster, &cli, &[1, 2, 3], |status| {
            ensure!(status.unwritable.len() == 2, "{status:?}");
            status.says("keyspace \"app\" rejects writes: its quota is reached")
        })
        .await?;
        cli.ok("cluster wait --ignore-quotas")?;
        cli.ok("keyspace drop app --yes")?;

        restart(cluster, 3, &FULL_DISK).await?;
        cluster.node_mut(2).kill()?;
        agree(cluster, &cli, &[1, 3], |status| status.says("reject writes: free disk space"))
            .await?;

        cluster.node_mut(3).kill()?;
        agree(cluster, &cli, &[1], |status| {
            ensure!(status.leaders() == 0, "{status:?}");
            status.says("10 of 10 ranges unavailable")
        })
        .await?;

        for lost in [2, 3] {
            std::fs::remove_dir_all(cluster.node(lost).data())?;
            cluster.node_mut(lost).set_arguments(Vec::new());
            cluster.start_node(lost).await?;
        }
        agree(cluster, &cli, &[1], |status| {
            ensure!(!status.said.contains("upgrade"), "{status:?}");
            status.says("its address is now used by a node without data")
        })
        .await
    });
}

#[test]
fn a_node_that_only_clients_cannot_reach_is_not_reported_down() {
    scenario(Options::nodes(3), async |cluster| {
        // The system accepts connections to this port, but nothing responds to them.
        let deaf = std::net::TcpListener::bind("127.0.0.1:0")?;
        let advertised = format!("advertise.client={}", deaf.local_addr()?);
        restart(cluster, 3, &[&advertised]).await?;
        agree(cluster, &cluster.cli_at(1), &[1, 2, 3], |status| {
            is_healthy(status)?;
            status.says("is unreachable from here")?;
            ensure!(!status.said.contains("down") && status.leaders() == 10, "{status:?}");
            let leads = |node: &Value| node["leads"].as_u64().is_some_and(|leads| leads > 0);
            ensure!(status.nodes.iter().all(leads), "{status:?}");
            Ok(())
        })
        .await
    });
}

#[test]
fn a_cluster_that_grows_from_one_node_is_not_healthy_while_it_depends_on_it() {
    scenario(Options::nodes(1), async |cluster| {
        cluster.add_node().await?;
        cluster.add_node().await?;
        let cli = cluster.cli();
        // The new replicas vote after a minute. Until then, no moment may look healthy.
        until(async || {
            let wait = cli.run("--timeout 200ms cluster wait")?;
            assert_eq!(wait.code, 3, "{wait:?}");
            let status = Status::of(&cli)?;
            ensure!(status.nodes.len() == 3, "{status:?}");
            status.says("still depend on one node")
        })
        .await?;
        let overview = || http_get(&cluster.node(1).http, "/console/api/overview");
        ensure_eventually!(overview()?.body.contains("\"level\":\"warn\""));
        let waited = cli.ok("cluster wait")?;
        let mut warnings = waited.stderr.lines().filter(|line| line.contains("warning"));
        ensure!(!warnings.any(|line| line.contains("on one node")), "{waited:?}");
        cluster.node_mut(1).kill()?;
        agree(cluster, &cli, &[2, 3], |status| status.says("all ranges available")).await
    });
}

#[test]
fn status_opens_with_the_failures_that_the_cluster_survives() {
    scenario(Options::nodes(3), async |cluster| {
        let cli = cluster.cli();
        let opens_with = async |start: &str| {
            until(async || {
                let status = cli.run("cluster status")?;
                ensure!(status.text().starts_with(start), "{status:?}");
                ensure!((status.code == 0) == start.starts_with("healthy"), "{status:?}");
                Ok(())
            })
            .await
        };
        opens_with("healthy: survives the loss of any one node\n").await?;
        for (node, zone) in [(1, "a"), (2, "a"), (3, "b")] {
            restart(cluster, node, &[&format!("node.zone={zone}")]).await?;
        }
        opens_with("healthy: survives the loss of any one node, but not of zone \"a\"").await?;
        restart(cluster, 2, &["node.zone=c"]).await?;
        opens_with("healthy: survives the loss of any one node or zone\n").await?;

        cluster.node_mut(3).kill()?;
        opens_with("degraded: node 3 is unreachable; does not survive the loss of any one").await?;
        let nodes = Status::of(&cli)?.nodes;
        let may_fail: Vec<&Value> = nodes.iter().map(|node| &node["may_fail"]).collect();
        ensure!(may_fail == [false, false, true], "{nodes:?}");
        let margin = serde_json::json!({"spare_nodes": 0, "critical_zones": ["a", "c"]});
        ensure!(nodes[0]["margin"] == margin, "{nodes:?}");
        let overview = || http_get(&cluster.node(1).http, "/console/api/overview");
        ensure_eventually!(overview()?.body.contains(nodes[0]["verdict"].as_str().unwrap_or("?")));
        Ok(())
    });
}

#[test]
fn cluster_that_is_healthy_after_one_zone_has_grown_survives_the_loss_of_that_zone() {
    scenario(Options::nodes(3), async |cluster| {
        cluster.add_node().await?;
        cluster.add_node().await?;
        // Until the last node has a zone, the system range wants a voter on each of the five.
        let cli = cluster.cli();
        for (node, zone) in [(1, "a"), (2, "b"), (3, "c"), (4, "a"), (5, "a")] {
            cli.ok("cluster wait")?;
            restart(cluster, node, &[&format!("node.zone={zone}")]).await?;
        }
        ensure_eventually!(!cli.ok("cluster nodes -o json")?.text().contains("\"zone\":\"\""));
        until(async || {
            let waited = cli.ok("cluster wait")?.text();
            ensure!(waited.contains("survives the loss of any one node or zone"), "{waited}");
            Ok(())
        })
        .await?;
        cluster.kill([1, 4, 5])?;
        agree(cluster, &cluster.cli_at(2), &[2, 3], |status| status.says("all ranges available"))
            .await
    });
}

#[test]
fn a_certificate_is_reported_before_and_after_it_expires() {
    scenario(Options::nodes(3).left_empty(), async |cluster| {
        let certificates = Certificates::of(cluster)?;
        found(cluster, &certificates).await?;
        let status = async |cluster: &Cluster| {
            let folder = certificates.folder(0).display().to_string();
            let tls =
                format!("--ca {folder}/ca.crt --cert {folder}/node.crt --key {folder}/node.key");
            cluster.cli_at(1).run(&format!("{tls} cluster status"))
        };
        let now_s = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs();
        certificates.expire(3, now_s + 3_000);
        until(async || {
            let said = status(cluster).await?.expect_code(0)?.stderr;
            ensure!(
                said.contains("the certificate in [tls] expires in less than an hour"),
                "{said}"
            );
            Ok(())
        })
        .await?;
        // Nodes load no certificate that has expired already.
        let mut opened = cluster.rpc(3).await?.cluster();
        let reloads = || cluster.node(3).log().matches("reloaded the certificates").count();
        in_some_round("the certificate is loaded before it expires", async |_| {
            let before = reloads();
            certificates.expire(3, SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() + 6);
            tokio::time::sleep(Duration::from_secs(6)).await;
            Ok(reloads() > before)
        })
        .await?;
        until(async || {
            let unready = opened.status(v1::StatusRequest::default()).await?.into_inner().unready;
            ensure!(unready.contains("has expired"), "{unready:?}");
            ensure!(cluster.status(3).await.is_err(), "clients can still connect");
            let said = status(cluster).await?.expect_code(3)?.stderr;
            ensure!(!said.contains("is down") && !said.contains("unavailable"), "{said}");
            ensure!(said.contains("expired"), "{said}");
            Ok(())
        })
        .await?;
        ensure_eventually!(
            Reality::through(cluster, &[1, 2]).await?.0.iter().all(|one| one.writes)
        );
        Ok(())
    });
}

#[test]
fn nodes_without_a_replica_report_that_a_range_has_no_disk_space() {
    scenario(Options::nodes(4), async |cluster| {
        let map = cluster.rpc(1).await?.cluster().map(v1::MapRequest::default()).await?;
        let map = ClusterMap::try_from(map.into_inner())?;
        let range = map.lookup(ETCD_KEYSPACE, 0)?;
        for replica in range.replicas.iter().take(2) {
            let address = &map.nodes[&replica.node].client_address;
            let node = (1..=4).find(|i| cluster.node(*i).client == *address).context("a node")?;
            restart(cluster, node, &FULL_DISK).await?;
        }
        agree(cluster, &cluster.cli(), &[1, 2, 3, 4], |status| {
            ensure!(status.unwritable.contains(&range.id.0), "{status:?}");
            Ok(())
        })
        .await
    });
}
