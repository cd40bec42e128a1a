//! A node looks like an etcd member to monitoring, and reports only what it measures.

use anyhow::{Result, ensure};
use holdfast_tests::{Cluster, Options, ensure_eventually, http_get, http_post, scenario, until};
use holdfast_wire::etcd::etcdserverpb::WatchCreateRequest;
use holdfast_wire::etcd::etcdserverpb::watch_client::WatchClient;
use holdfast_wire::etcd::etcdserverpb::watch_request::RequestUnion;
use serde_json::Value;
use tokio_stream::StreamExt;

use super::Page;
use crate::support::etcd::{channel, kv, next, one, put, request};

const DOCUMENT: &str = include_str!("../../../../docs/reference/metrics.md");

#[test]
fn metrics_and_probes_follow_requests_and_faults() {
    scenario(Options::nodes(3).slow_elections(), async |cluster| {
        calls_are_counted(cluster).await?;
        watches_are_counted(cluster).await?;
        replication_is_reported(cluster).await?;
        only_replicas_report_data(cluster).await?;
        probes_follow_alarms(&cluster.node(1).client, &cluster.node(1).http).await?;
        cluster.kill([2, 3])?;
        let address = &cluster.node(1).client;
        until(async || {
            let page = scrape(address, "/metrics")?;
            ensure!(page.sum("etcd_network_peer_sent_failures_total") > Some(1));
            page.expect(&[
                ("etcd_server_has_leader", 0),
                ("etcd_server_is_leader", 0),
                ("etcd_network_active_peers", 0),
            ])
        })
        .await?;
        probe(
            address,
            "/readyz/linearizable_read",
            503,
            "[-]linearizable_read failed: RAFT NO LEADER\n",
        )?;
        probe(address, "/readyz?exclude=linearizable_read", 200, "ok\n")?;
        probe(address, "/livez", 200, "ok\n")?;
        let mut hopeless = tonic::Request::new(put("k", "v"));
        hopeless.set_timeout(std::time::Duration::from_secs(1));
        ensure!(kv(address).await?.put(hopeless).await.is_err());
        let failed =
            [("etcd_server_proposals_failed_total", 1), ("etcd_server_proposals_pending", 0)];
        until(async || scrape(address, "/metrics")?.expect(&failed)).await
    });
}

fn scrape(address: &str, path: &str) -> Result<Page> {
    Page::of(http_get(address, path)?)
}

fn probe(address: &str, path: &str, status: u16, text: &str) -> Result<()> {
    let answer = http_get(address, path)?;
    ensure!(answer.status == status && answer.body == text, "{path}: {answer:?}");
    Ok(())
}

async fn calls_are_counted(cluster: &Cluster) -> Result<()> {
    let node = cluster.node(1);
    let mut kv = kv(&node.client).await?;
    kv.put(put("k", &"v".repeat(10_000))).await?;
    kv.range(one("k")).await?;
    ensure!(http_post(&node.client, "/v3/kv/range", r#"{"key":"aw=="}"#)?.status == 200);
    ensure!(http_get(&node.http, "/v1/keys/k?keyspace=etcd")?.status == 200);
    cluster.cli_at(1).ok("--direct --keyspace etcd get k --read follower")?;
    let page = scrape(&node.client, "/metrics")?;
    let kilobytes =
        |way| Some(page.sum(&format!("etcd_network_client_grpc_{way}_bytes_total"))? / 1_000);
    ensure!((kilobytes("received"), kilobytes("sent")) == (Some(10), Some(20)), "{page:?}");
    ensure!(kv.put(put("", "v")).await.is_err());
    ensure!(kv.put(put("k", &"v".repeat(3 << 20))).await.is_err());
    let mut elsewhere = tonic::Request::new(put("k", "v"));
    elsewhere.metadata_mut().insert("holdfast-keyspace", "invented".parse()?);
    ensure!(kv.put(elsewhere).await.is_err());
    ensure!(cluster.rpc(1).await?.unary("/etcdserverpb.KV/invented", "".into()).await.is_err());
    let page = scrape(&node.http, "/metrics/etcd")?;
    page.expect(&[
        ("grpc_server_started_total", 5),
        ("grpc_server_handled_total etcd etcdserverpb.KV unary Range OK", 2),
        ("grpc_server_handled_total Put OK", 1),
        ("grpc_server_handled_total Put InvalidArgument", 1),
        ("grpc_server_handled_total Put ResourceExhausted", 1),
        ("grpc_server_handling_seconds_bucket Put +Inf", 3),
        ("etcd_server_proposals_failed_total", 0),
    ])?;
    let own = scrape(&node.http, "/metrics")?;
    ensure!(!page.0.contains("invented") && !own.0.contains("invented"));
    own.expect(&[
        ("holdfast_keyspace_request_duration_seconds_count etcd write", 1),
        ("holdfast_keyspace_request_duration_seconds_bucket etcd read +Inf", 4),
    ])
}

async fn watches_are_counted(cluster: &Cluster) -> Result<()> {
    let address = &cluster.node(1).client;
    let create = WatchCreateRequest { key: "k".into(), ..<_>::default() };
    let create = tokio_stream::once(request(RequestUnion::CreateRequest(create)));
    let mut client = WatchClient::new(channel(address).await?);
    let (sender, receiver) = tokio::sync::mpsc::channel(1);
    let requests = create.chain(tokio_stream::wrappers::ReceiverStream::new(receiver));
    let mut responses = client.watch(requests).await?.into_inner();
    next(&mut responses).await?;
    scrape(address, "/metrics")?.expect(&[
        ("grpc_server_started_total Watch bidi_stream", 1),
        ("grpc_server_handled_total Watch", 0),
        ("etcd_debugging_mvcc_watcher_total", 1),
    ])?;
    let mut kv = kv(address).await?;
    until(async || {
        kv.range(one("k")).await?;
        let overview = http_get(&cluster.node(2).http, "/console/api/overview")?;
        let row = &serde_json::from_str::<Value>(&overview.body)?["keyspaces"][1];
        ensure!(row["name"] == "etcd" && row["stored_bytes"].as_u64() > Some(0), "{row}");
        ensure!(row["traffic"]["watches"] == 1 && row["traffic"]["p99_us"].is_u64(), "{row}");
        Ok(())
    })
    .await?;
    drop((sender, responses));
    let closed =
        [("grpc_server_handled_total Watch Canceled", 1), ("etcd_debugging_mvcc_watcher_total", 0)];
    until(async || scrape(address, "/metrics")?.expect(&closed)).await
}

async fn replication_is_reported(cluster: &Cluster) -> Result<()> {
    until(async || {
        let all = (1..=3).map(|i| Ok(scrape(&cluster.node(i).client, "/metrics")?.0));
        let all = Page(all.collect::<Result<_>>()?);
        for (name, least) in [
            ("etcd_network_peer_sent_bytes_total", 20_000),
            ("etcd_network_peer_received_bytes_total", 20_000),
            ("etcd_mvcc_db_total_size_in_bytes", 30_000),
            ("etcd_server_leader_changes_seen_total", 3),
            ("etcd_server_proposals_applied_total", 3),
            ("etcd_disk_wal_fsync_duration_seconds_count", 3),
            ("process_resident_memory_bytes", 1),
        ] {
            ensure!(all.sum(name) >= Some(least), "{name} is {:?}", all.sum(name));
        }
        ensure!(all.sum("etcd_server_quota_backend_bytes").is_none(), "there is no quota");
        all.expect(&[
            ("etcd_server_has_leader", 3),
            ("etcd_server_is_leader", 1),
            ("etcd_network_active_peers", 6),
            ("etcd_debugging_mvcc_current_revision", 6),
        ])
    })
    .await
}

async fn only_replicas_report_data(cluster: &Cluster) -> Result<()> {
    let cli = cluster.cli();
    // The metric scales `--quota` by the history, which is estimated if a put precedes the count.
    let limits = "--quota 1MiB --quota-retained 1MiB --rate 1000";
    cli.ok(&format!("keyspace create lonely --kind etcd --replication-factor 1 {limits}"))?;
    cli.ok("--keyspace lonely put k v")?;
    let everywhere = |path| {
        let pages = (1..=3).map(|i| Ok(scrape(&cluster.node(i).http, path)?.0));
        pages.collect::<Result<_>>().map(Page)
    };
    let expected = [
        ("etcd_server_has_leader lonely", 3),
        ("etcd_server_is_leader lonely", 1),
        ("etcd_debugging_mvcc_keys_total lonely", 1),
        ("etcd_server_quota_backend_bytes lonely", 1 << 20),
    ];
    until(async || everywhere("/metrics/etcd")?.expect(&expected)).await?;
    let page = everywhere("/metrics/etcd")?;
    let names = page.0.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    for name in names.filter(|name| !name.starts_with("process_")) {
        ensure!(DOCUMENT.contains(&format!("`{name}`")), "{name} is not documented");
    }
    cli.ok("keyspace drop lonely --yes")?;
    for path in ["/metrics", "/metrics/etcd"] {
        ensure_eventually!(!everywhere(path)?.0.contains("lonely"));
    }
    Ok(())
}

async fn probes_follow_alarms(client: &str, http: &str) -> Result<()> {
    let checks = ["data_corruption", "serializable_read", "linearizable_read", "non_learner"];
    let lines = checks.map(|check| format!("[+]{check} ok\n")).concat();
    probe(client, "/readyz?verbose", 200, &format!("{lines}ok\n"))?;
    for address in [client, http] {
        checks
            .iter()
            .try_for_each(|check| probe(address, &format!("/readyz/{check}"), 200, "ok\n"))?;
        probe(address, "/livez/serializable_read", 200, "ok\n")?;
        probe(address, "/livez/linearizable_read", 404, "unknown check\n")?;
    }
    let corrupt = "[-]data_corruption failed: ALARM CORRUPT\n";
    for (action, status, text) in [("ACTIVATE", 503, corrupt), ("DEACTIVATE", 200, "ok\n")] {
        let alarm = format!(r#"{{"action":"{action}","memberID":1,"alarm":"CORRUPT"}}"#);
        ensure!(http_post(client, "/v3/maintenance/alarm", &alarm)?.status == 200);
        until(async || probe(client, "/readyz/data_corruption", status, text)).await?;
        probe(client, "/livez", 200, "ok\n")?;
    }
    Ok(())
}
