//! The resource usage of tenants in `holdfast tenant list`, the console and the metrics.

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Dialer, Fleet, Options, scenario, until};
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use holdfast_wire::v1::HotKeysRequest;
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::support::etcd::put;

#[test]
fn busy_tenant_stands_out_until_it_is_removed() {
    scenario(Options::nodes(3).left_empty().slow_elections(), async |cluster| {
        let fleet = Fleet::bootstrap(cluster, |_| Vec::new()).await?;
        let node = cluster.node(1);
        let busy = fleet.add("busy", "").await?.rpc(&node.client)?;
        let quiet = fleet.add("quiet", "").await?.rpc(&node.client)?;
        let refusal = quiet.cluster().hot_keys(HotKeysRequest::default()).await.err();
        ensure!(refusal.is_some_and(|status| status.code() == tonic::Code::PermissionDenied));
        let mut writer = JoinSet::<Result<()>>::new();
        let mut kv = KvClient::new(busy.channel());
        writer.spawn(async move {
            loop {
                kv.put(put("k", "v")).await?;
            }
        });
        let root = Dialer::of_directory(&fleet.directory.join("certs"))?;
        let http = node.http.clone();
        let get = async |path| anyhow::Ok(root.https(&http, path, "", "").await?.body);
        let loads = async || {
            let overview: Value = serde_json::from_str(&get("GET /console/api/overview").await?)?;
            anyhow::Ok(overview["loads"].clone())
        };
        let cpu = |load: &Value| load["cpu_millicores"].as_u64().unwrap_or(0);
        until(async || {
            let list = fleet.cli.json("tenant list")?;
            ensure!(cpu(&list[0]["usage"]) > 2 * cpu(&list[1]["usage"]), "{list}");
            ensure!(list[0]["usage"]["missing_nodes"] == json!([]), "{list}");
            ensure!(list[0]["usage"]["retained_bytes"].as_u64() > Some(0), "{list}");
            let shown = &loads().await?["keyspaces"];
            ensure!(cpu(&shown["busy"]) > 2 * cpu(&shown["quiet"]), "{shown}");
            Ok(())
        })
        .await?;
        let series = r#"holdfast_keyspace_cpu_seconds_total{keyspace="busy"} "#;
        let page = get("GET /metrics").await?;
        let seconds = page.lines().find_map(|line| line.strip_prefix(series));
        ensure!(seconds.context("no CPU time")?.parse::<f64>()? > 0.0);
        writer.shutdown().await;

        fleet.cli.ok("tenant remove busy --yes")?;
        cluster.node_mut(3).kill()?;
        until(async || {
            ensure!(!get("GET /metrics").await?.contains(series));
            let shown = loads().await?;
            ensure!(shown["keyspaces"]["busy"].is_null(), "{shown}");
            ensure!(shown["missing_nodes"] == json!([3]), "{shown}");
            ensure!(fleet.cli.json("tenant list")?[0]["usage"]["missing_nodes"] == json!([3]));
            let listed = fleet.cli.ok("tenant list")?;
            ensure!(listed.stderr.contains("usage on node 3 is not included"), "{listed:?}");
            Ok(())
        })
        .await
    });
}
