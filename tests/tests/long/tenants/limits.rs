//! A tenant at each of its limits, beside one that must not notice.

use std::thread::available_parallelism;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use holdfast_runtime::net::Net;
use holdfast_tests::trials::writing_during;
use holdfast_tests::{Dialer, Fleet, Options, PATIENCE, RawCodec, Rpc, scenario, until};
use holdfast_wire::etcd::etcdserverpb as pb;
use pb::RangeRequest;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request as Step;
use prost::Message;
use tokio::io::AsyncWriteExt;
use tokio::task::JoinSet;

use super::watch;
use crate::support::etcd::{one, put};

/// Puts new keys until the error contains `text`.
async fn put_until(rpc: &Rpc, text: &str) -> Result<()> {
    let mut keys = 0..;
    until(async || {
        for key in keys.by_ref().take(8) {
            let request = put(&format!("{key}"), &"x".repeat(10_000));
            if let Err(status) = KvClient::new(rpc.channel()).put(request).await {
                ensure!(status.message().contains(text), "{status}");
                return Ok(());
            }
        }
        bail!("all puts were accepted")
    })
    .await
}

#[test]
fn a_tenant_at_its_limits_gets_clear_errors_and_its_neighbour_none() {
    scenario(Options::nodes(3).left_empty().slow_elections(), async |cluster| {
        let optional = |_| vec!["tls.client_certificates=optional".to_owned()];
        let fleet = Fleet::bootstrap(cluster, optional).await?;
        let modest = fleet.add("modest", "").await?;
        let greedy = fleet.add("greedy", "--quota 100KiB --connections 2 --watches 2").await?;
        let address = &cluster.node(1).client;
        let excesses = async {
            // Anyone can dial the name, and must not use up the tenant's connections.
            let trusted = std::fs::read_to_string(fleet.directory.join("tenants/greedy/ca.crt"))?;
            let stranger = Dialer::new(&trusted, None)?.naming(Some("greedy.test"));
            let strangers = [stranger.rpc(address)?, stranger.rpc(address)?];
            for rpc in &strangers {
                ensure!(KvClient::new(rpc.channel()).range(one("k")).await.is_err());
            }
            let [first, second] = [greedy.rpc(address)?, greedy.rpc(address)?];
            KvClient::new(second.channel()).range(one("k")).await?;
            let open = [watch(&first).await?, watch(&first).await?];
            ensure!(open.iter().all(|(created, _)| !created.canceled));
            let (third, _) = watch(&first).await?;
            ensure!(third.canceled && third.cancel_reason.contains("--watches"), "{third:?}");
            let excess = greedy.rpc(address)?;
            put_until(&excess, "its limit of 2 connections").await?;
            until(async || {
                let page = greedy.https(address, "GET /health", "", "").await?;
                ensure!(page.status == 429 && page.body.contains("--connections"), "{page:?}");
                Ok(())
            })
            .await?;
            ensure!(!watch(&modest.rpc(address)?).await?.0.canceled);
            drop(second);
            until(async || Ok(KvClient::new(excess.channel()).range(one("k")).await?))
                .await
                .context("a closed connection frees its place")?;
            put_until(&first, "database space exceeded").await?;
            // After one put, the next would have to wait beyond its deadline.
            fleet.cli.json_async("tenant alter greedy --quota 1GiB --rate-bytes 1").await?;
            put_until(&first, "too many requests").await
        };
        writing_during(cluster, &modest, excesses).await.map(drop)
    });
}

#[test]
fn retained_quota_that_differs_from_the_quota_is_reported() {
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let fleet = Fleet::bootstrap(cluster, |_| Vec::new()).await?;
        fleet.add("blue", "--quota 8MiB").await?;
        fleet.cli.ok("tenant alter blue --quota 0")?;
        let altered = fleet.cli.ok("tenant alter blue --quota 4MiB")?;
        ensure!(altered.stderr.contains("does not limit history"), "{}", altered.stderr);
        fleet.cli.ok("tenant alter blue --quota-retained 2MiB")?;
        let list = fleet.cli.ok("tenant list")?.text();
        ensure!(list.contains("4MiB (2MiB retained)"), "{list}");
        Ok(())
    });
}

#[test]
fn stalled_uploads_and_downloads_of_a_tenant_leave_memory_to_its_neighbour() {
    let options = Options::nodes(1).left_empty().set("admission.node_bytes_max=64MiB");
    scenario(options, async |cluster| {
        let fleet = Fleet::bootstrap(cluster, |_| Vec::new()).await?;
        let address = &cluster.node(1).client;
        let [slow, other] = [fleet.add("slow", "").await?, fleet.add("other", "").await?];
        let connect = |dialer: &Dialer| {
            let kv = KvClient::new(dialer.rpc(address)?.channel());
            anyhow::Ok(kv.max_decoding_message_size(usize::MAX))
        };
        let (mut own, mut neighbour) = (connect(&slow)?, connect(&other)?);
        let value = "x".repeat(1_400_000);
        for key in 0..7 {
            own.put(put(&format!("k{key}"), &value)).await?;
            neighbour.put(put(&format!("k{key}"), &value)).await?;
        }
        let mut uploads = Vec::new();
        let head =
            format!("POST /v3/kv/put HTTP/1.1\r\nhost: {address}\r\ncontent-length: 2000000");
        until(async || {
            for _ in 0..10 {
                let mut stream = slow.connect(address).await?;
                stream.write_all(format!("{head}\r\n\r\n{value}").as_bytes()).await?;
                stream.flush().await?;
                uploads.push(stream);
            }
            own.put(put("k0", &value)).await.err().context("the tenant has memory left")
        })
        .await?;
        neighbour.put(put("k0", &value)).await.context("beside uploads")?;

        let all = RangeRequest { range_end: "l".into(), ..one("k") };
        // Each download holds at least 4 MiB, or its value. The last one waits for the others.
        for (range, keys, downloads_max) in [(one("k0"), 1, 100), (all, 7, 40)] {
            // They share a connection, whose window takes only a few values.
            let (channel, mut downloads) = (slow.rpc(address)?.channel(), Vec::new());
            while downloads.len() < downloads_max {
                let mut client = tonic::client::Grpc::new(channel.clone());
                client.ready().await?;
                let mut request = tonic::Request::new(range.encode_to_vec().into());
                request.set_timeout(if downloads.is_empty() { PATIENCE } else { PATIENCE / 15 });
                let path = "/etcdserverpb.KV/Range".parse()?;
                let sent = client.server_streaming(request, path, RawCodec).await;
                let Ok(unread) = sent else { break };
                downloads.push((client, unread));
            }
            ensure!((1..downloads_max).contains(&downloads.len()), "{}", downloads.len());
            ensure!(neighbour.range(patient(range)).await?.into_inner().kvs.len() == keys);
        }
        Ok(())
    });
}

fn patient<T>(message: T) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(PATIENCE / 2);
    request
}

#[test]
fn scans_hashes_and_bulk_transactions_of_a_tenant_leave_threads_to_its_neighbour() {
    const OPERATIONS: usize = 4_096;
    scenario(Options::nodes(1).left_empty(), async |cluster| {
        let fleet = Fleet::bootstrap(cluster, |_| Vec::new()).await?;
        let connect = async |name| {
            let tenant = fleet.add(name, &format!("--transaction-operations {OPERATIONS}")).await?;
            anyhow::Ok(tenant.rpc(&cluster.node(1).client)?.channel())
        };
        let busy = connect("busy").await?;
        let mut own = KvClient::new(busy.clone());
        let other = connect("other").await?;
        let mut neighbour = KvClient::new(other.clone());
        let step = |request| pb::RequestOp { request: Some(request) };
        let steps = |success| pb::TxnRequest { success, ..<_>::default() };
        for batch in 0..20 {
            let each = |key| step(Step::RequestPut(put(&format!("k{batch}/{key}"), "")));
            own.txn(steps((0..OPERATIONS).map(each).collect())).await?;
        }
        let hash =
            async |channel| MaintenanceClient::new(channel).hash(patient(pb::HashRequest {})).await;
        // The neighbour's hash is sent after the first of these, and finishes before the last.
        let mut hashes: FuturesUnordered<_> = (0..200).map(|_| hash(busy.clone())).collect();
        hashes.next().await.transpose()?;
        tokio::select! {
            hashed = hash(other) => hashed.context("beside hashes")?,
            _ = hashes.count() => bail!("the neighbour has waited for all hashes"),
        };

        // Each of these transactions reads 300 million records, and does not finish in this test.
        let beside = async |txn: pb::TxnRequest, copies| {
            let mut running = JoinSet::new();
            for _ in 0..copies {
                let (mut own, mut request) = (own.clone(), tonic::Request::new(txn.clone()));
                request.set_timeout(PATIENCE);
                running.spawn(async move { own.txn(request).await });
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
            running
        };
        let all = RangeRequest { range_end: "l".into(), ..one("k") };
        let exist = pb::Compare {
            key: all.key.clone(),
            range_end: all.range_end.clone(),
            result: pb::compare::CompareResult::Greater.into(),
            target_union: Some(pb::compare::TargetUnion::Version(0)),
            ..<_>::default()
        };
        let compares = pb::TxnRequest { compare: vec![exist; OPERATIONS], ..<_>::default() };
        let scans = beside(compares, 2 * available_parallelism()?.get().max(4)).await;
        neighbour.range(patient(all.clone())).await.context("beside scans")?;
        drop(scans);

        let (key, range_end) = (all.key.clone(), all.range_end.clone());
        own.clone().delete_range(pb::DeleteRangeRequest { key, range_end, prev_kv: false }).await?;
        own.clone().put(put("k", "")).await?;
        let mut counts = vec![step(Step::RequestRange(all)); OPERATIONS];
        counts[0] = step(Step::RequestPut(put("other", "")));
        let _bulk = beside(steps(counts.clone()), 1).await;
        neighbour.txn(patient(steps(counts))).await.context("beside a bulk transaction").map(drop)
    });
}
