//! A real Prometheus scrapes three nodes, and alerts on etcd's names fire only in their faults.
//!
//! Each job uses another route: `busy` the client port with that tenant's certificate, `idle` the
//! plain port of an unused tenant, and `fleet` the page of all keyspaces.
#![allow(clippy::print_stderr)]

use std::collections::BTreeSet;
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Cluster, Fleet, Options, Running, ensure_eventually, scenario, until};
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use serde_json::{Value, json};
use tonic::transport::Channel;

use super::spare_address;
use crate::support::etcd::put;

/// Time for which a state is observed: longer than any rule needs to fire.
const OBSERVED: Duration = Duration::from_secs(15);
const FIRING: &str = r#"ALERTS{alertstate="firing"}"#;
/// The job and the keyspace of the series of the tenant with a load.
const BUSY: [&str; 2] = ["busy", "fleet busy"];

#[test]
fn alerts_on_etcd_names_fire_in_their_faults_and_not_otherwise() {
    for tool in ["prometheus", "promtool", "strace"] {
        if Command::new(tool).arg("--version").output().is_err() {
            eprintln!("SKIPPED: this test needs {tool}, which is not installed");
            return;
        }
    }
    scenario(Options::nodes(3).left_empty(), async |cluster| {
        let plain = (1..=3).map(|i| spare_address(cluster, i)).collect::<Result<Vec<_>>>()?;
        let settings = |i: usize| vec![format!("etcd.listen_metrics={}=idle", plain[i - 1])];
        let fleet = Fleet::bootstrap(cluster, settings).await?;
        let busy = fleet.add("busy", "--quota 1MiB").await?;
        fleet.add("idle", "--quota 0").await?;
        let mut kv = KvClient::new(busy.rpc(&cluster.node(1).client)?.channel());
        tokio::spawn(load(kv.clone()));
        let mut prometheus = Prometheus::start(cluster, &fleet, &plain)?;
        ensure_eventually!(prometheus.query("etcd_server_has_leader == 1")?.len() == 15);
        prometheus.stays_quiet().await.context("a healthy cluster")?;
        let measured = "etcd_network_peer_round_trip_time_seconds_count > 0";
        ensure_eventually!(prometheus.query(measured)?.len() == 9);

        kv.put(put("large", &"v".repeat(1_010_000))).await?;
        let expected = alerts("FullQuota", &BUSY, &[1, 2, 3]);
        prometheus.fires(&expected).await?;
        kv.put(put("large", "")).await?;
        prometheus.resolves(&expected).await?;

        fleet.cli.ok("tenant alter busy --rate-bytes 1")?;
        let failing = alerts("FailedRequests", &BUSY, &[1]);
        prometheus.fires(&failing).await?;
        fleet.cli.ok("tenant alter busy --rate-bytes 0")?;
        prometheus.resolves(&failing).await?;

        let leaders = prometheus.query(r#"etcd_server_is_leader{job="busy"} == 1"#)?;
        let follower = if leaders.contains("busy 3") { 2 } else { 3 };
        slow_syncs(cluster, follower, &mut prometheus).await?;

        cluster.kill([3])?;
        prometheus.stays_quiet().await.context("a lost minority")?;
        cluster.kill([2])?;
        let all = ["busy", "idle", "fleet busy", "fleet idle", "fleet etcd"];
        let expected = &alerts("LostLeader", &all, &[1]) | &failing;
        prometheus.fires(&expected).await?;
        cluster.start_node(2).await?;
        prometheus.resolves(&expected).await
    });
}

/// Writes until the test ends. Every other request is invalid, which must raise no alert.
async fn load(mut kv: KvClient<Channel>) {
    for key in ["k", ""].into_iter().cycle() {
        let mut request = tonic::Request::new(put(key, "v"));
        request.set_timeout(Duration::from_secs(2));
        let _ = kv.put(request).await;
        tokio::time::sleep(Duration::from_millis(25)).await;
    }
}

/// Delays each `fdatasync` of a node by 0.6 s for a while.
async fn slow_syncs(cluster: &Cluster, node: usize, prometheus: &mut Prometheus) -> Result<()> {
    let pid = cluster.node(node).pid().context("the node is running")?.to_string();
    let mut strace = Command::new("strace");
    strace.args(["-f", "-p", &pid, "--trace=fdatasync", "--inject=fdatasync:delay_exit=600000"]);
    let mut strace = Running::start(strace, b"")?;
    let expected = alerts("SlowSyncs", &["busy", "idle", "fleet"], &[node]);
    ensure_eventually!(!strace.is_running() || prometheus.query(FIRING)?.is_superset(&expected));
    if !strace.is_running() {
        eprintln!("SKIPPED: slow syncs need permission to trace: {}", strace.finish()?.stderr);
        return Ok(());
    }
    drop(strace);
    prometheus.resolves(&expected).await
}

/// Returns the alert `name` for each of the sources on each of the nodes.
fn alerts(name: &str, sources: &[&str], nodes: &[usize]) -> BTreeSet<String> {
    let on = |node| sources.iter().map(move |source| format!("{name} {source} {node}"));
    nodes.iter().flat_map(on).collect()
}

struct Prometheus {
    _process: Running,
    address: String,
    /// The time up to which the history of the alerts has been checked.
    checked: Instant,
}

impl Prometheus {
    fn start(cluster: &Cluster, fleet: &Fleet, plain: &[String]) -> Result<Self> {
        fleet.cli.ok("auth user add prometheus")?;
        let key = fleet.cli.ok("auth key add prometheus")?.text();
        let targets = |address: &dyn Fn(usize) -> String| {
            [1, 2, 3].map(|i| json!({"targets": [address(i)], "labels": {"node": i.to_string()}}))
        };
        let config = json!({
            "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
            "rule_files": ["rules.yml"],
            "scrape_configs": [{
                "job_name": "busy",
                "scheme": "https",
                "tls_config": {
                    "server_name": "busy.test",
                    "ca_file": "tenants/busy/ca.crt",
                    "cert_file": "tenants/busy/client.crt",
                    "key_file": "tenants/busy/client.key",
                },
                "static_configs": targets(&|i| cluster.node(i).client.clone()),
            }, {
                "job_name": "idle",
                "static_configs": targets(&|i| plain[i - 1].clone()),
            }, {
                "job_name": "fleet",
                "scheme": "https",
                "metrics_path": "/metrics/etcd",
                "tls_config": {"ca_file": "certs/ca.crt"},
                "authorization": {"credentials": key.trim()},
                "static_configs": targets(&|i| cluster.node(i).http.clone()),
            }],
        });
        std::fs::write(fleet.directory.join("prometheus.yml"), config.to_string())?;
        std::fs::write(fleet.directory.join("rules.yml"), include_str!("rules.yml"))?;
        let address = spare_address(cluster, 4)?;
        let mut command = Command::new("prometheus");
        command.current_dir(&fleet.directory).arg(format!("--web.listen-address={address}"));
        command.args(["--config.file=prometheus.yml", "--storage.tsdb.path=samples"]);
        Ok(Self { _process: Running::start(command, b"")?, address, checked: Instant::now() })
    }

    /// Returns the alert, job, keyspace and node of each series in the result.
    fn query(&self, expression: &str) -> Result<BTreeSet<String>> {
        let mut command = Command::new("promtool");
        let server = format!("http://{}", self.address);
        command.args(["query", "instant", "-o", "json", &server, expression]);
        let result = Running::start(command, b"")?.finish()?.expect_code(0)?.json()?;
        let describe = |series: &Value| {
            let labels = ["alertname", "job", "keyspace", "node"].iter();
            labels.filter_map(|name| series["metric"][name].as_str()).collect::<Vec<_>>().join(" ")
        };
        Ok(result.as_array().context("a vector")?.iter().map(describe).collect())
    }

    /// Waits until exactly these alerts fire.
    async fn fires(&self, expected: &BTreeSet<String>) -> Result<()> {
        until(async || {
            let firing = self.query(FIRING)?;
            ensure!(firing == *expected, "{firing:?} fire instead of {expected:?}");
            Ok(())
        })
        .await
    }

    /// Waits until no alert fires, and checks that exactly these have fired since the last call.
    async fn resolves(&mut self, expected: &BTreeSet<String>) -> Result<()> {
        self.fires(&BTreeSet::new()).await?;
        let window_ms = std::mem::replace(&mut self.checked, Instant::now()).elapsed().as_millis();
        let fired = self.query(&format!("max_over_time({FIRING}[{window_ms}ms])"))?;
        ensure!(fired == *expected, "{fired:?} have fired instead of {expected:?}");
        Ok(())
    }

    async fn stays_quiet(&mut self) -> Result<()> {
        tokio::time::sleep(OBSERVED).await;
        self.resolves(&BTreeSet::new()).await
    }
}
