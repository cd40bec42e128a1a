//! Connections and requests of the etcd API.

use anyhow::{Context, Result};
use holdfast_e2e::PATIENCE;
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use holdfast_wire::etcd::etcdserverpb::watch_request::RequestUnion;
use holdfast_wire::etcd::etcdserverpb::{PutRequest, RangeRequest, WatchRequest, WatchResponse};
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

pub async fn channel(address: &str) -> Result<Channel> {
    Ok(Endpoint::from_shared(format!("http://{address}"))?.connect().await?)
}

pub async fn kv(address: &str) -> Result<KvClient<Channel>> {
    Ok(KvClient::new(channel(address).await?).max_decoding_message_size(64 << 20))
}

pub fn put(key: &str, value: &str) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..Default::default() }
}

pub fn one(key: &str) -> RangeRequest {
    RangeRequest { key: key.to_owned().into(), ..Default::default() }
}

pub async fn next(answers: &mut Streaming<WatchResponse>) -> Result<WatchResponse> {
    let answer = tokio::time::timeout(PATIENCE, answers.message()).await;
    answer.context("nothing was told")??.context("the stream has ended")
}

pub fn request(union: RequestUnion) -> WatchRequest {
    WatchRequest { request_union: Some(union) }
}
