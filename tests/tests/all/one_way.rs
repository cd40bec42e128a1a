//! A node that is unreachable in one direction. The simulation checks how soon the others serve.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use holdfast_client::Client;
use holdfast_model::ETCD_KEYSPACE;
use holdfast_tests::{Cluster, Options, eventually, http_get, http_status, scenario};
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use holdfast_wire::etcd::etcdserverpb::{PutRequest, RangeRequest};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

const PATIENCE: Duration = Duration::from_secs(30);
/// Longest wait for a response of the etcd API before the request is repeated.
const ATTEMPT: Duration = Duration::from_secs(2);
/// Enough keys to have some in every range.
const KEYS: usize = 40;

/// Writes and reads through the etcd API of node `i`.
async fn use_etcd(cluster: &Cluster, i: usize) -> Result<()> {
    let mut kv = KvClient::new(cluster.rpc(i).await?.channel());
    let value = format!("through {i}");
    let put = PutRequest { key: "k".into(), value: value.clone().into(), ..Default::default() };
    timeout(ATTEMPT, kv.put(put)).await??;
    let range = RangeRequest { key: "k".into(), ..Default::default() };
    let found = timeout(ATTEMPT, kv.range(range)).await??.into_inner().kvs;
    ensure!(found.first().is_some_and(|kv| kv.value == value), "{found:?}");
    Ok(())
}

/// Writes to all ranges and lists them through the REST API at `address`, and checks its health.
fn use_rest(address: &str) -> Result<()> {
    for key in 0..KEYS {
        let status = http_status(address, "PUT", &format!("/v1/keys/rest-{key}"), "v")?;
        ensure!((200..300).contains(&status), "key {key}: status {status}");
    }
    for path in ["/v1/keys?prefix=rest-", "/health", "/readyz"] {
        let answer = http_get(address, path)?;
        ensure!(answer.status == 200, "{path}: {}", answer.body);
    }
    Ok(())
}

async fn use_sdk(client: &Client) -> Result<()> {
    for key in 0..KEYS {
        client.put(format!("sdk-{key}"), "v").await?;
    }
    let found = client.scan("sdk-").collect().await?.len();
    ensure!(found == KEYS, "the scan has found {found} keys");
    Ok(())
}

#[test]
fn the_others_serve_all_apis_while_the_peer_port_of_a_leader_is_blocked() {
    scenario(Options::nodes(3).linked(), async |cluster| {
        let client = cluster.client().await?;
        let (blocked, _) = cluster.leader_of(&client.keyspace(ETCD_KEYSPACE), "k").await?;
        let others: Vec<usize> = (1..=3).filter(|i| *i != blocked).collect();
        others.iter().for_each(|i| cluster.links().block_dialing(*i, blocked, true));
        for &i in &others {
            eventually(PATIENCE, async || use_etcd(cluster, i).await).await.context("etcd")?;
            let rest = async || {
                let address = cluster.node(i).http.clone();
                spawn_blocking(move || use_rest(&address)).await?
            };
            eventually(PATIENCE, rest).await.context("REST")?;
        }
        eventually(PATIENCE, async || use_sdk(&client).await).await.context("SDK")?;
        let has_left = async || {
            let led = cluster.led_by(blocked).await?;
            ensure!(led.is_empty(), "it still leads {led:?}");
            let problems = cluster.status(blocked).await?.problems.join("; ");
            ensure!(problems.contains("cannot connect to this node"), "it reports {problems:?}");
            Ok(())
        };
        eventually(PATIENCE, has_left).await?;
        others.iter().for_each(|i| cluster.links().block_dialing(*i, blocked, false));
        cluster.healthy().await
    });
}
