//! Nodes with an outdated copy of the cluster map: they must not deny the existence of keyspaces
//! that they do not know, and commands must not show their map as current.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_tests::{Cli, Cluster, Options, PATIENCE, refusal, scenario, until};
use holdfast_wire::v1;
use tonic::Request;

/// The node that is cut off.
const ALONE: usize = 3;
/// A keyspace that is created while the node is cut off.
const YOUNG: &str = "young";

fn put(keyspace: &str) -> Request<v1::PutRequest> {
    let request = v1::PutRequest {
        keyspace: keyspace.to_owned(),
        key: "k".into(),
        value: "v".into(),
        ..Default::default()
    };
    let mut request = Request::new(request);
    request.set_timeout(PATIENCE);
    request
}

/// Returns the entries of `keyspace` as scanned through the isolated node.
async fn scan(cluster: &Cluster, keyspace: &str) -> Result<Vec<v1::Entry>, tonic::Status> {
    let request = v1::ScanRequest { keyspace: keyspace.to_owned(), ..Default::default() };
    let mut request = Request::new(request);
    request.set_timeout(PATIENCE);
    let rpc = cluster.rpc(ALONE).await.map_err(|why| tonic::Status::unknown(why.to_string()))?;
    let mut pages = rpc.kv().scan(request).await?.into_inner();
    let mut entries = Vec::new();
    while let Some(page) = pages.message().await? {
        entries.extend(page.entries);
    }
    Ok(entries)
}

fn commands_prefer_a_current_map_or_warn(cluster: &Cluster) -> Result<()> {
    let alone_first = Cli::new(&[ALONE, 1, 2].map(|i| cluster.node(i).client.clone()));
    for line in ["cluster ranges", "cluster map", "--timeout 5s keyspace list"] {
        let old = cluster.cli_at(ALONE).ok(line)?;
        let is_warned = old.stderr.contains("may be out of date");
        ensure!(is_warned && !old.text().contains(YOUNG), "{line}: {old:?}");
        let current = alone_first.run(line)?.expect_code(0)?;
        ensure!(current.text().contains(YOUNG), "{line}: {current:?}");
    }
    let whole = cluster.cli_at(1).ok("cluster map")?;
    ensure!(whole.stderr.is_empty(), "{}", whole.stderr);
    Ok(())
}

#[test]
fn a_node_that_is_cut_off_does_not_deny_a_keyspace_that_was_created_meanwhile() {
    scenario(Options::nodes(3).linked(), async |cluster| {
        cluster.cut_off(ALONE, true);
        let client = cluster.client_at(1).connect().await?;
        client.cluster().create_keyspace(YOUNG, 2, 0, None).await?;
        let map =
            cluster.rpc(ALONE).await?.cluster().map(v1::MapRequest::default()).await?.into_inner();
        let is_late = map.keyspaces.iter().all(|keyspace| keyspace.name != YOUNG);
        ensure!(is_late, "node {ALONE} has heard of it: this shows nothing");
        until(async || commands_prefer_a_current_map_or_warn(cluster)).await?;
        let (_, info) = refusal(cluster.rpc(ALONE).await?.kv().put(put(YOUNG)).await)?;
        ensure!(info.code() != v1::ErrorCode::UnknownKeyspace, "a put was denied: {info:?}");
        let (_, info) = refusal(scan(cluster, YOUNG).await)?;
        ensure!(info.code() != v1::ErrorCode::UnknownKeyspace, "a scan was denied: {info:?}");
        // The network is repaired while a call waits: it learns of the keyspace and succeeds.
        let kv = cluster.rpc(ALONE).await?.kv();
        let waits = tokio::spawn(async move { kv.clone().put(put(YOUNG)).await });
        tokio::time::sleep(Duration::from_millis(100)).await;
        cluster.cut_off(ALONE, false);
        if let Err(status) = waits.await? {
            let (_, info) = refusal::<()>(Err(status))?;
            ensure!(info.code() == v1::ErrorCode::NotReady, "{info:?}");
        }
        cluster.healthy().await?;
        until(async || Ok(cluster.rpc(ALONE).await?.kv().put(put(YOUNG)).await?)).await?;
        let entries = scan(cluster, YOUNG).await.context("the cluster is whole")?;
        ensure!(entries.len() == 1, "{entries:?}");
        // A keyspace that was never created is still an error of the caller.
        let (_, info) = refusal(cluster.rpc(ALONE).await?.kv().put(put("none")).await)?;
        ensure!(info.code() == v1::ErrorCode::UnknownKeyspace, "{info:?}");
        Ok(())
    });
}
