//! A node that is unreachable in one direction. The simulation checks how soon the others serve;
//! these tests print it for each API (`--nocapture`).

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use futures_util::future::try_join_all;
use holdfast_client::Client;
use holdfast_model::ETCD_KEYSPACE;
use holdfast_tests::{Cluster, Options, http_get, http_status, scenario, until};
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use holdfast_wire::etcd::etcdserverpb::{PutRequest, RangeRequest};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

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

/// Uses all APIs at once through the nodes `others`, and prints when each has served every range.
#[allow(clippy::print_stdout)] // A measurement, which no test may assert.
async fn use_all(cluster: &Cluster, client: &Client, others: &[usize]) -> Result<()> {
    let began = Instant::now();
    let served = |api: &'static str, result: Result<()>| {
        println!("{api} has served every range after {:.1?}", began.elapsed());
        result.context(api)
    };
    let etcd =
        try_join_all(others.iter().map(|&i| async move {
            served("etcd", until(async || use_etcd(cluster, i).await).await)
        }));
    let rest = try_join_all(others.iter().map(|&i| async move {
        let rest = async || {
            let address = cluster.node(i).http.clone();
            spawn_blocking(move || use_rest(&address)).await?
        };
        served("REST", until(rest).await)
    }));
    let sdk = async { served("SDK", until(async || use_sdk(client).await).await) };
    tokio::try_join!(etcd, rest, sdk).map(drop)
}

#[test]
fn the_others_serve_all_apis_while_a_leader_is_unreachable_in_either_direction() {
    // A request that was forwarded to the blocked node waits until its deadline.
    scenario(Options::nodes(3).linked().set("limits.deadline_default_ms=5000"), async |cluster| {
        let client = cluster.client().await?;
        for is_inbound in [true, false] {
            let (blocked, _) = cluster.leader_of(&client.keyspace(ETCD_KEYSPACE), "k").await?;
            let others: Vec<usize> = (1..=3).filter(|i| *i != blocked).collect();
            let block = |is_blocked| {
                for &other in &others {
                    let (from, to) = if is_inbound { (other, blocked) } else { (blocked, other) };
                    cluster.links().block_dialing(from, to, is_blocked);
                }
            };
            block(true);
            use_all(cluster, &client, &others).await?;
            let has_left = async || {
                let led = cluster.led_by(blocked).await?;
                ensure!(led.is_empty(), "it still leads {led:?}");
                let problems = cluster.status(blocked).await?.problems.join("; ");
                let is_reported = problems.contains("cannot connect to this node");
                ensure!(is_reported || !is_inbound, "it reports {problems:?}");
                Ok(())
            };
            until(has_left).await?;
            block(false);
            cluster.healthy().await?;
        }
        Ok(())
    });
}
