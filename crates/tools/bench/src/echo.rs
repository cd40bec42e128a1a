//! The baseline of the benchmarks: a gRPC server that does no work, and returns responses of the
//! same sizes as a real node.
//!
//! It runs as a separate process, so that its CPU time can be measured apart from the clients'.

use std::net::SocketAddr;
use std::pin::Pin;
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use futures_util::Stream;
use holdfast_wire::v1;
use holdfast_wire::v1::kv_client::KvClient;
use holdfast_wire::v1::kv_server::{Kv, KvServer};
use tonic::{Request, Response, Status, Streaming};

use crate::args::BenchArgs;
use crate::driver::{self, Outcome};
use crate::workload::Values;

type RpcResult<T> = Result<Response<T>, Status>;
type ResponseStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// Responds to puts and gets. A get returns the key of the request and a constant value.
#[derive(Debug)]
struct Echo {
    value: Bytes,
}

fn header() -> Option<v1::Header> {
    Some(v1::Header {
        cluster_id: Bytes::from_static(&[7; 16]),
        node_id: 1,
        range_id: 12,
        range_epoch: 1,
        revision: 1_000_000,
        clock_ms: 1_760_000_000_000,
        term: 3,
        leader_node_id: 1,
    })
}

#[tonic::async_trait]
impl Kv for Echo {
    type ScanStream = ResponseStream<v1::ScanResponse>;
    type WatchStream = ResponseStream<v1::WatchResponse>;

    async fn get(&self, request: Request<v1::GetRequest>) -> RpcResult<v1::GetResponse> {
        let entry = v1::Entry {
            key: request.into_inner().key,
            value: self.value.clone(),
            revision: 1_000_000,
            create_revision: 1_000_000,
            version: 1,
            ..Default::default()
        };
        let response =
            v1::GetResponse { header: header(), found: true, entry: Some(entry), staleness: None };
        Ok(Response::new(response))
    }

    async fn put(&self, _: Request<v1::PutRequest>) -> RpcResult<v1::PutResponse> {
        Ok(Response::new(v1::PutResponse {
            header: header(),
            applied: true,
            revision: 1_000_000,
            create_revision: 1_000_000,
            version: 1,
            ..Default::default()
        }))
    }

    async fn delete(&self, _: Request<v1::DeleteRequest>) -> RpcResult<v1::DeleteResponse> {
        Err(Status::unimplemented("echo"))
    }

    async fn increment(
        &self,
        _: Request<v1::IncrementRequest>,
    ) -> RpcResult<v1::IncrementResponse> {
        Err(Status::unimplemented("echo"))
    }

    async fn txn(&self, _: Request<v1::TxnRequest>) -> RpcResult<v1::TxnResponse> {
        Err(Status::unimplemented("echo"))
    }

    async fn batch_get(&self, _: Request<v1::BatchGetRequest>) -> RpcResult<v1::BatchGetResponse> {
        Err(Status::unimplemented("echo"))
    }

    async fn batch_write(
        &self,
        _: Request<v1::BatchWriteRequest>,
    ) -> RpcResult<v1::BatchWriteResponse> {
        Err(Status::unimplemented("echo"))
    }

    async fn scan(&self, _: Request<v1::ScanRequest>) -> RpcResult<Self::ScanStream> {
        Err(Status::unimplemented("echo"))
    }

    async fn watch(&self, _: Request<Streaming<v1::WatchRequest>>) -> RpcResult<Self::WatchStream> {
        Err(Status::unimplemented("echo"))
    }
}

/// Sends puts or gets to the echo server for `duration`, with one request in flight per client.
///
/// # Errors
/// The echo server cannot be reached.
pub async fn load(
    address: &str,
    arguments: &BenchArgs,
    put: bool,
    duration: Duration,
) -> Result<Outcome> {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"))?;
    let client = KvClient::new(endpoint.connect().await?);
    let key = Bytes::from(vec![b'k'; arguments.key_bytes as usize]);
    let value = Values::new(arguments.value_bytes).of(0);
    let label = if put { "echo put" } else { "echo get" };
    driver::run(label, arguments.clients, duration, |i| {
        let client = client.clone();
        let key = key.clone();
        let value = value.clone();
        let mut seq = 0;
        move || {
            let mut client = client.clone();
            let key = key.clone();
            let value = value.clone();
            seq += 1;
            // Real puts carry this tag to deduplicate retries. Here it only adds to their size.
            let session = v1::SessionTag {
                client_id: Bytes::from_static(&[3; 16]),
                seq: seq * 4096 + u64::from(i),
                watermark: seq,
            };
            async move {
                if put {
                    let session = Some(session);
                    let request = v1::PutRequest { key, value, session, ..Default::default() };
                    client.put(request).await?;
                } else {
                    let request = v1::GetRequest { key, ..Default::default() };
                    client.get(request).await?;
                }
                Ok(())
            }
        }
    })
    .await
}

/// Serves the echo until the process is killed.
pub async fn serve(address: &str, value_bytes: u32) -> Result<()> {
    let address: SocketAddr = address.parse().context("echo address")?;
    let echo = Echo { value: Values::new(value_bytes).of(0) };
    tonic::transport::Server::builder().add_service(KvServer::new(echo)).serve(address).await?;
    Ok(())
}
