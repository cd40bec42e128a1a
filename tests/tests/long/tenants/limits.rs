//! A tenant at each of its limits, beside one that must not notice.

use anyhow::{Context, Result, bail, ensure};
use holdfast_runtime::net::Net;
use holdfast_tests::trials::writing_during;
use holdfast_tests::{Dialer, Fleet, Options, PATIENCE, RawCodec, Rpc, scenario, until};
use holdfast_wire::etcd::etcdserverpb::RangeRequest;
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use prost::Message;
use tokio::io::AsyncWriteExt;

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
            fleet.cli.json_async("tenant alter greedy --quota 1GiB --rate 1").await?;
            put_until(&first, "too many requests").await
        };
        writing_during(cluster, &modest, excesses).await.map(drop)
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
        let mut downloads = Vec::new();
        // Each holds at least 4 MiB once it has begun. The last one waits for the others.
        while downloads.len() < 40 {
            let mut client = tonic::client::Grpc::new(slow.rpc(address)?.channel());
            client.ready().await?;
            let mut request = tonic::Request::new(all.encode_to_vec().into());
            request.set_timeout(if downloads.is_empty() { PATIENCE } else { PATIENCE / 15 });
            let path = "/etcdserverpb.KV/Range".parse()?;
            let Ok(unread) = client.server_streaming(request, path, RawCodec).await else { break };
            downloads.push((client, unread));
        }
        ensure!((1..40).contains(&downloads.len()), "{} downloads", downloads.len());
        let mut request = tonic::Request::new(all);
        request.set_timeout(PATIENCE / 2);
        ensure!(neighbour.range(request).await?.into_inner().kvs.len() == 7);
        Ok(())
    });
}
