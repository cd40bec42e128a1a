//! Clients of the etcd API: keys and watches through every node, health, and the list of members.

use std::collections::BTreeSet;

use anyhow::{Context, Result, bail, ensure};
use holdfast_e2e::{Cluster, Options, http_get, scenario, until};
use holdfast_wire::etcd::etcdserverpb::cluster_client::ClusterClient;
use holdfast_wire::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use holdfast_wire::etcd::etcdserverpb::request_op::Request as Step;
use holdfast_wire::etcd::etcdserverpb::watch_client::WatchClient;
use holdfast_wire::etcd::etcdserverpb::watch_request::RequestUnion;
use holdfast_wire::etcd::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, MemberListRequest, RangeRequest, RequestOp,
    TxnRequest, WatchCreateRequest,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::transport::Channel;

use crate::support::etcd::{channel, kv, next, one, put, request};

/// Number of clients that read their own writes through the same node, and of rounds for each.
const OWN_WRITERS: usize = 12;
const OWN_WRITES: usize = 20;

async fn watches(address: &str) -> Result<WatchClient<Channel>> {
    Ok(WatchClient::new(channel(address).await?))
}

#[test]
fn a_client_of_etcd_is_served_by_every_node() {
    scenario(Options::nodes(3).slow_elections(), async |cluster| {
        let mut clients = Vec::new();
        for i in 1..=3 {
            clients.push(kv(&cluster.node(i).client).await?);
        }
        let [first, second, third] = clients.as_mut_slice() else { bail!("three nodes") };
        let written = first.put(put("etcd/a", "1")).await?.into_inner();
        let revision = written.header.context("no header")?.revision;
        for client in [&mut *second, &mut *third] {
            let found = client.range(one("etcd/a")).await?.into_inner();
            ensure!(found.kvs.len() == 1 && found.kvs[0].mod_revision == revision, "{found:?}");
        }
        let compare = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: "etcd/a".into(),
            target_union: Some(TargetUnion::ModRevision(revision)),
            ..Default::default()
        };
        let step = |step| RequestOp { request: Some(step) };
        let swap = TxnRequest {
            compare: vec![compare],
            success: vec![step(Step::RequestPut(put("etcd/a", "2")))],
            failure: vec![step(Step::RequestRange(one("etcd/a")))],
        };
        ensure!(second.txn(swap.clone()).await?.into_inner().succeeded, "nobody came between");
        ensure!(!third.txn(swap).await?.into_inner().succeeded, "it has changed");
        let compact = CompactionRequest { revision: revision + 1, physical: false };
        third.compact(compact).await?;
        let old = first.range(RangeRequest { revision, ..one("etcd/a") }).await;
        let old = old.err().context("it was compacted")?;
        ensure!(old.code() == Code::OutOfRange, "{old:?}");
        let delete = DeleteRangeRequest { key: "etcd/a".into(), ..Default::default() };
        ensure!(third.delete_range(delete).await?.into_inner().deleted == 1, "it was there");
        ensure!(first.range(one("etcd/a")).await?.into_inner().kvs.is_empty(), "it is gone");
        Ok(())
    });
}

/// Repeatedly writes a value, reads it from the same node, and starts a watch there. The read must
/// return the value, and the watch must begin after it.
async fn read_own_writes(endpoint: String, key: String) -> Result<()> {
    let (mut client, mut watches) = (kv(&endpoint).await?, watches(&endpoint).await?);
    for round in 0..OWN_WRITES {
        let (old, new) = (format!("{round} old"), format!("{round} new"));
        let written = client.put(put(&key, &old)).await?.into_inner();
        let revision = written.header.context("no header")?.revision;
        let here = RangeRequest { serializable: true, ..one(&key) };
        let found = client.range(here).await?.into_inner();
        ensure!(found.kvs.len() == 1 && found.kvs[0].value == old, "{round}: {found:?}");
        let (requests, wishes) = mpsc::channel(1);
        let create = WatchCreateRequest { key: key.clone().into(), ..Default::default() };
        requests.send(request(RequestUnion::CreateRequest(create))).await?;
        let mut answers = watches.watch(ReceiverStream::new(wishes)).await?.into_inner();
        let created = next(&mut answers).await?.header.context("no header")?.revision;
        ensure!(created >= revision, "a watch of {revision} begins at {created}");
        client.put(put(&key, &new)).await?;
        let events = next(&mut answers).await?.events;
        let value = events.first().and_then(|event| event.kv.as_ref()).map(|kv| &kv.value);
        ensure!(value.is_some_and(|value| *value == new), "{round}: {events:?}");
    }
    Ok(())
}

#[test]
fn whoever_stays_with_a_node_finds_what_it_wrote_there() {
    scenario(Options::nodes(3).slow_elections(), async |cluster| {
        let mut clients = Vec::new();
        for (n, endpoint) in cluster.endpoints().iter().cycle().take(OWN_WRITERS).enumerate() {
            clients.push(tokio::spawn(read_own_writes(endpoint.clone(), format!("own/{n}"))));
        }
        for client in clients {
            client.await??;
        }
        Ok(())
    });
}

#[test]
fn health_and_version_are_told_as_etcd_tells_them() {
    scenario(Options::nodes(3), async |cluster| {
        for i in 1..=3 {
            for path in ["/health", "/health?serializable=true"] {
                let health = until(async || {
                    let health = http_get(&cluster.node(i).http, path)?;
                    ensure!(health.status == 200, "{health:?}");
                    Ok(health)
                })
                .await?;
                ensure!(health.body.trim() == r#"{"health":"true","reason":""}"#, "{health:?}");
            }
            let version = http_get(&cluster.node(i).http, "/version")?;
            let version: serde_json::Value = serde_json::from_str(version.body.trim())?;
            ensure!(version["etcdserver"] == "3.7.1", "{version}");
            ensure!(version["etcdcluster"] == "3.7.0", "{version}");
        }
        Ok(())
    });
}

#[test]
fn an_empty_node_is_not_healthy() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        cluster.start_node(1).await?;
        let health = http_get(&cluster.node(1).http, "/health")?;
        ensure!(health.status == 503, "{health:?}");
        let health: serde_json::Value = serde_json::from_str(health.body.trim())?;
        ensure!(health["health"] == "false" && health["reason"] != "", "{health}");
        Ok(())
    });
}

/// Starts the nodes with a further client port each, for the keyspace `vault`; returns these ports.
async fn start_with_ports_for_vault(cluster: &mut Cluster) -> Result<Vec<String>> {
    let mut ports = Vec::new();
    for i in 1..=3 {
        let node = cluster.node_mut(i);
        // The client ports of the three nodes are next to each other.
        let (host, port) = node.client.rsplit_once(':').context("an address has a port")?;
        let port = format!("{host}:{}", port.parse::<u16>()? + 3);
        let listen = format!("etcd.listen=[{{ address = '{port}', keyspace = 'vault' }}]");
        node.configure(&[&listen]);
        ports.push(port);
    }
    cluster.bootstrap().await?;
    cluster.cli().ok("keyspace create vault --kind etcd")?;
    Ok(ports)
}

/// Vault asks one address for the members, and then uses theirs instead.
#[test]
fn a_client_that_follows_the_list_of_members_stays_in_the_keyspace_of_its_port() {
    scenario(Options::nodes(3).left_empty(), async |cluster| {
        let ports = start_with_ports_for_vault(cluster).await?;
        // At first, a node may not know the ports of the others. What it lists then has to lead to
        // the keyspace, too.
        let followed = until(async || {
            let mut members = ClusterClient::new(channel(&ports[0]).await?);
            let listed = members.member_list(MemberListRequest { linearizable: true }).await?;
            let urls =
                listed.into_inner().members.into_iter().flat_map(|member| member.client_ur_ls);
            let urls: BTreeSet<String> = urls.collect();
            for url in &urls {
                let address = url.strip_prefix("http://").context("the scheme")?;
                kv(address).await?.put(put(&format!("sync/{url}"), "1")).await?;
            }
            ensure!(urls.len() == ports.len(), "only {urls:?}");
            Ok(urls)
        });
        let followed = followed.await?;
        let all = RangeRequest { range_end: "sync0".into(), ..one("sync/") };
        for (i, port) in (1..).zip(&ports) {
            ensure!(followed.contains(&format!("http://{port}")), "{port} is not in {followed:?}");
            let found = kv(port).await?.range(all.clone()).await?.into_inner();
            ensure!(found.count == 3, "through {port}: {found:?}");
            let found = kv(&cluster.node(i).client).await?.range(all.clone()).await?.into_inner();
            ensure!(found.count == 0, "in the keyspace of the main port: {found:?}");
        }
        Ok(())
    });
}
