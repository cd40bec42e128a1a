//! A suspended range as the clients of every API see it, and its revisions after an advance.

use std::sync::mpsc;

use anyhow::{Context, Result, ensure};
use holdfast_client::{Client, Error, KeyspaceKind, KeyspaceOptions};
use holdfast_e2e::{Options, Rpc, http_get, refusal, scenario};
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use holdfast_wire::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use holdfast_wire::v1;
use serde_json::Value;
use tonic::{Code, Request, Status};

const KEYSPACE: &str = "suspension";

async fn etcd_get(rpc: &Rpc) -> Result<Result<RangeResponse, Status>> {
    let mut request = Request::new(RangeRequest { key: "k".into(), ..Default::default() });
    request.metadata_mut().insert("holdfast-keyspace", KEYSPACE.parse()?);
    Ok(KvClient::new(rpc.channel()).range(request).await.map(tonic::Response::into_inner))
}

/// Deletes `k` by its prefix, and checks that its value is in the history before that revision.
async fn delete_and_find(client: &Client, keyspace_id: u64) -> Result<()> {
    let (sender, points) = mpsc::channel();
    client.delete_prefix("k").on_revision(move |point| _ = sender.send(point)).await?;
    let deleted = points.try_recv()?.revision.0;
    let request = v1::BackupReadRequest {
        keyspace_id,
        since: Some(deleted - 1),
        upto: Some(deleted),
        with_base: true,
        ..Default::default()
    };
    let versions = client.backups().read(request).await?.versions;
    let found: Vec<_> = versions.iter().map(|one| (one.revision, &one.value[..])).collect();
    ensure!(found == [(deleted - 1, &b"new"[..]), (deleted, b"")], "{found:?}");
    Ok(())
}

#[test]
fn every_api_reports_a_suspension_and_works_at_the_floor_afterwards() {
    // The refusals come at the deadline.
    scenario(Options::nodes(3).set("limits.deadline_default_ms=5000"), async |cluster| {
        let client = cluster.client().await?.keyspace(KEYSPACE);
        let options = KeyspaceOptions { kind: KeyspaceKind::Etcd, ..KeyspaceOptions::default() };
        let id = client.cluster().create_keyspace_with(KEYSPACE, options).await?.id;
        let old = client.put("k", "old").await?.revision.0;
        let mut watch = client.watch("k").start().await?;
        let range_id = client.map().lookup(KEYSPACE, 0)?.id.0;
        let (backups, rpc, http) = (client.backups(), cluster.rpc(2).await?, &cluster.node(3).http);
        backups.suspend(v1::FillRequest { range_id }).await?;

        let put = v1::PutRequest { keyspace: KEYSPACE.into(), key: "k".into(), ..<_>::default() };
        let mut kv = rpc.kv();
        let (put, etcd) = tokio::join!(kv.put(put), etcd_get(&rpc));
        let (code, info) = refusal(put)?;
        ensure!(code == Code::Unavailable && info.suspended && info.retryable, "{info:?}");
        let status = etcd?.err().context("the range was read")?;
        ensure!(status.code() == Code::Unavailable && status.message().contains("suspended"));
        let path = format!("/v1/keys/k?keyspace={KEYSPACE}&timeout=2s");
        let rest = http_get(http, &path)?;
        ensure!(rest.status == 503 && rest.body.contains("suspended"), "{rest:?}");

        backups.advance(v1::AdvanceRequest { range_id, above: old }).await?;
        backups.resume(v1::FillRequest { range_id }).await?;
        let ended = watch.next().await;
        ensure!(matches!(ended, Err(Error::Compacted { .. })), "{ended:?}");
        let revision = client.put("k", "new").await?.revision.0;
        ensure!(revision > 1 << 40 && revision < 10_u64.pow(14), "{revision}");
        let entry = etcd_get(&rpc).await??.kvs.pop().context("no key")?;
        ensure!(entry.mod_revision.cast_unsigned() == revision, "{entry:?}");
        let listed = http_get(http, &format!("/v1/keys?keyspace={KEYSPACE}"))?;
        let listed: Value = serde_json::from_str(&listed.body)?;
        ensure!(listed["entries"][0]["revision"] == revision, "{listed}");
        delete_and_find(&client, id.0).await
    });
}
