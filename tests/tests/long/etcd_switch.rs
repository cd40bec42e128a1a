//! The server's part in moving etcd clients to a keyspace and away from it. `tests/conformance`
//! runs whole cut-overs with etcd itself.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use bytes::{BufMut, Bytes};
use holdfast_client::Backups;
use holdfast_runtime::timeout;
use holdfast_tests::{Cluster, Options, PATIENCE, scenario};
use holdfast_wire::etcd::etcdserverpb::auth_client::AuthClient;
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use holdfast_wire::etcd::etcdserverpb::lease_client::LeaseClient;
use holdfast_wire::etcd::etcdserverpb::{AuthenticateRequest, LeaseKeepAliveRequest};
use holdfast_wire::v1::{FillRequest, ImportRequest, SavedLease};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Request;
use tonic::transport::Channel;

use crate::support::etcd;

const SWITCHING: u8 = 2;
const SWITCHED: u8 = 3;

async fn suspend(cluster: &Cluster) -> Result<(Backups, u64)> {
    let client = cluster.client().await?;
    let range_id = client.map().lookup("etcd", 0)?.id.0;
    client.backups().suspend(FillRequest { range_id }).await?;
    Ok((client.backups(), range_id))
}

/// Returns the cursor of a cut-over.
fn cursor(stage: u8, renews_until_ms: u64) -> Bytes {
    let numbers = [0, 0, renews_until_ms, 0, 0].map(u64::to_be_bytes);
    [&b"etcd\x01"[..], &[1; 17], &[stage, 1], numbers.as_flattened()].concat().into()
}

async fn renew(channel: &Channel, id: i64) -> Result<i64> {
    let request = tokio_stream::once(LeaseKeepAliveRequest { id });
    let mut responses = LeaseClient::new(channel.clone()).lease_keep_alive(request).await?;
    Ok(responses.get_mut().message().await?.context("no response")?.ttl)
}

/// Sends a gRPC request, and waits until the server closes the connection.
async fn until_goaway(address: &str, method: &str, message: impl Message) -> Result<()> {
    let (mut sender, connection) =
        h2::client::handshake(TcpStream::connect(address).await?).await?;
    let request = http::Request::post(format!("http://{address}/etcdserverpb.{method}"));
    let request = request.header("content-type", "application/grpc").body(())?;
    let (_response, mut body) = sender.send_request(request, false)?;
    let mut frame = vec![0];
    frame.put_u32(message.encoded_len().try_into()?);
    message.encode(&mut frame)?;
    body.send_data(frame.into(), true)?;
    Ok(connection.await?)
}

/// Sends a JSON request with keep-alive, and waits until the server closes the connection.
async fn until_close(address: &str, path: &str, body: &str) -> Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    let head = format!("POST {path} HTTP/1.1\r\nHost: {address}\r\nContent-Length: {}", body.len());
    stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    ensure!(response.contains("suspended"), "{response}");
    Ok(())
}

#[test]
fn suspended_keyspace_closes_the_connections_of_etcd_clients() {
    // The refusals come at the deadline.
    scenario(Options::single().set("limits.deadline_default_ms=5000"), async |cluster| {
        suspend(cluster).await?;
        let address = &cluster.node(1).client;
        let closed = futures_util::future::try_join4(
            until_goaway(address, "KV/Put", etcd::put("k", "v")),
            until_goaway(address, "Lease/LeaseKeepAlive", LeaseKeepAliveRequest { id: 7 }),
            until_close(address, "/v3/kv/range", r#"{"key": "aw=="}"#),
            until_close(address, "/v3/watch", r#"{"create_request": {"key": "aw=="}}"#),
        );
        timeout(PATIENCE, closed).await.ok().context("a connection stays open")?.map(drop)
    });
}

#[test]
fn switch_serves_logins_delays_writes_and_confirms_renewals_only_when_it_is_final() {
    scenario(Options::single(), async |cluster| {
        let (backups, range_id) = suspend(cluster).await?;
        let channel = cluster.rpc(1).await?.channel();
        let import = async |after, cursor| {
            let leases = vec![SavedLease { id: 7, ttl_ms: 600_000, ..<_>::default() }];
            backups
                .import(ImportRequest { range_id, after, cursor, leases, ..<_>::default() })
                .await
        };
        import(Bytes::new(), cursor(SWITCHING, u64::MAX)).await?;
        let login = AuthenticateRequest { name: "a".into(), password: "b".into() };
        let login = AuthClient::new(channel.clone()).authenticate(login).await;
        ensure!(login.as_ref().is_err_and(|e| e.message().contains("not enabled")), "{login:?}");

        let mut kv = KvClient::new(channel.clone());
        let mut put = Request::new(etcd::put("k", "v"));
        put.set_timeout(PATIENCE);
        let switch = async {
            let is_held = async || {
                !matches!(
                    timeout(Duration::from_millis(1_500), renew(&channel, 7)).await,
                    Ok(Ok(_))
                )
            };
            ensure!(is_held().await, "renewed although a rollback is possible");
            import(cursor(SWITCHING, u64::MAX), cursor(SWITCHED, 1)).await?;
            ensure!(is_held().await, "renewed although the cut-over has stopped");
            import(cursor(SWITCHED, 1), cursor(SWITCHED, u64::MAX)).await?;
            ensure!((renew(&channel, 7).await?, renew(&channel, 8).await?) == (600, 0));
            Ok(backups.resume(FillRequest { range_id }).await?)
        };
        let (put, switched) = tokio::join!(kv.put(put), switch);
        switched?;
        Ok(put.map(drop)?)
    });
}
