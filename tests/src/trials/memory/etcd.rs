//! Requests of the etcd API.

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use holdfast_model::limits::{REQUEST_DEADLINE_MAX, RESPONSE_MEMORY_BYTES_MAX};
use holdfast_wire::etcd::etcdserverpb as pb;
use holdfast_wire::etcd::mvccpb::KeyValue;
use pb::compare::{CompareResult, CompareTarget, TargetUnion};
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request as TxnOp;
use pb::response_op::Response as Told;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;

use super::{Clients, Kind};
use crate::trials::patient;

/// Length of a value; a write request of this API has at most 1.5 MiB.
pub(super) const VALUE_BYTES: usize = 1 << 20;
/// Number of values that reads encounter: nearly as many as an answer may keep in memory.
pub(super) const VALUES: usize = 120;
/// Number of values in the answer of a transaction or a removal that fits into one result.
const FEW: usize = 15;
/// Number of changes that a watch reports.
const CHANGES: usize = 30;
/// Largest message accepted: an answer with everything around its values.
const MESSAGE_BYTES_MAX: usize = 2 * RESPONSE_MEMORY_BYTES_MAX;

pub(super) const KINDS: [Kind; 8] = [
    ("ranges of etcd", VALUES * VALUE_BYTES, |clients, at| Box::pin(range(clients, at))),
    ("streamed ranges of etcd", VALUES * VALUE_BYTES, |clients, at| {
        Box::pin(range_stream(clients, at))
    }),
    ("transactions of etcd", FEW * VALUE_BYTES, |clients, at| Box::pin(transact(clients, at))),
    // The values that these two read are not part of their answers.
    ("compares over intervals of etcd", VALUES * VALUE_BYTES, |clients, at| {
        Box::pin(compare(clients, at))
    }),
    ("hashes of etcd", VALUES * VALUE_BYTES, |clients, at| Box::pin(hash(clients, at))),
    ("removals of etcd", FEW * VALUE_BYTES, |clients, at| Box::pin(remove(clients, at))),
    ("snapshots of etcd", VALUES * VALUE_BYTES, |clients, at| Box::pin(snapshot(clients, at))),
    // Each event contains the values before and after the change.
    ("watches of etcd", 2 * CHANGES * VALUE_BYTES, |clients, at| Box::pin(watch(clients, at))),
];

/// Returns a connection for client `at`; the clients are spread over the nodes.
fn node(clients: &Clients, at: usize) -> Result<Channel> {
    clients.nodes.iter().cycle().nth(at).cloned().context("there is no node")
}

/// Returns a client of the service `KV` at that node.
fn kv(clients: &Clients, at: usize) -> Result<KvClient<Channel>> {
    Ok(KvClient::new(node(clients, at)?).max_decoding_message_size(MESSAGE_BYTES_MAX))
}

/// Returns the interval of all keys below `folder`: `0` follows the slash in ASCII.
fn below(folder: &str) -> (Bytes, Bytes) {
    (format!("{folder}/").into(), format!("{folder}0").into())
}

/// Returns a request for all values that [`fill`] has stored.
fn all() -> pb::RangeRequest {
    let (key, range_end) = below("long");
    pb::RangeRequest { key, range_end, ..Default::default() }
}

fn bytes_of(kvs: &[KeyValue]) -> usize {
    kvs.iter().map(|kv| kv.value.len()).sum()
}

/// Stores the values for reads.
pub(super) async fn fill(clients: &Clients) -> Result<()> {
    store(clients, 0, "long", VALUES).await
}

/// Stores `count` values below `folder`.
async fn store(clients: &Clients, at: usize, folder: &str, count: usize) -> Result<()> {
    let mut kv = kv(clients, at)?;
    for item in 0..count {
        let key = format!("{folder}/{item:03}").into();
        let value = clients.value.slice(..VALUE_BYTES);
        kv.put(patient(pb::PutRequest { key, value, ..Default::default() })).await?;
    }
    Ok(())
}

async fn range(clients: Clients, at: usize) -> Result<usize> {
    let answer = kv(&clients, at)?.range(patient(all())).await?.into_inner();
    Ok(bytes_of(&answer.kvs))
}

async fn range_stream(clients: Clients, at: usize) -> Result<usize> {
    let mut parts = kv(&clients, at)?.range_stream(patient(all())).await?.into_inner();
    let mut moved = 0;
    while let Some(part) = parts.message().await? {
        moved += part.range_response.map_or(0, |range| bytes_of(&range.kvs));
    }
    Ok(moved)
}

/// Reads values in a transaction that also writes: every replica reads them.
async fn transact(clients: Clients, at: usize) -> Result<usize> {
    let range = pb::RangeRequest { range_end: format!("long/{FEW:03}").into(), ..all() };
    let (key, value) = (format!("txn/{at}").into(), "x".into());
    let put = pb::PutRequest { key, value, ..Default::default() };
    let steps = [TxnOp::RequestRange(range), TxnOp::RequestPut(put)];
    let success = steps.map(|step| pb::RequestOp { request: Some(step) }).into();
    let txn = pb::TxnRequest { success, ..Default::default() };
    let answer = kv(&clients, at)?.txn(patient(txn)).await?.into_inner();
    let moved = answer.responses.iter().map(|told| match &told.response {
        Some(Told::ResponseRange(range)) => bytes_of(&range.kvs),
        _ => 0,
    });
    Ok(moved.sum())
}

/// Compares all values in a transaction that also writes: every replica reads them.
async fn compare(clients: Clients, at: usize) -> Result<usize> {
    let pb::RangeRequest { key, range_end, .. } = all();
    let compare = pb::Compare {
        result: CompareResult::NotEqual.into(),
        target: CompareTarget::Value.into(),
        key,
        range_end,
        target_union: Some(TargetUnion::Value("x".into())),
    };
    let (key, value) = (format!("compared/{at}").into(), "x".into());
    let put = TxnOp::RequestPut(pb::PutRequest { key, value, ..Default::default() });
    let success = vec![pb::RequestOp { request: Some(put) }];
    let txn = pb::TxnRequest { compare: vec![compare], success, ..Default::default() };
    let answer = kv(&clients, at)?.txn(patient(txn)).await?.into_inner();
    // The first value that is equal would have ended the comparison.
    ensure!(answer.succeeded, "not all values were compared");
    Ok(VALUES * VALUE_BYTES)
}

async fn hash(clients: Clients, at: usize) -> Result<usize> {
    let mut maintenance = MaintenanceClient::new(node(&clients, at)?);
    let answer = maintenance.hash_kv(patient(pb::HashKvRequest::default())).await?.into_inner();
    ensure!(answer.hash != 0, "nothing was hashed");
    Ok(VALUES * VALUE_BYTES)
}

async fn remove(clients: Clients, at: usize) -> Result<usize> {
    let folder = format!("removed{at}");
    store(&clients, at, &folder, FEW).await?;
    let (key, range_end) = below(&folder);
    let removal = pb::DeleteRangeRequest { key, range_end, prev_kv: true };
    let answer = kv(&clients, at)?.delete_range(patient(removal)).await?.into_inner();
    Ok(bytes_of(&answer.prev_kvs))
}

async fn snapshot(clients: Clients, at: usize) -> Result<usize> {
    let mut maintenance = MaintenanceClient::new(node(&clients, at)?);
    let mut parts = maintenance.snapshot(patient(pb::SnapshotRequest {})).await?.into_inner();
    let mut moved = 0;
    while let Some(part) = parts.message().await? {
        moved += part.blob.len();
    }
    Ok(moved)
}

/// Reads the events only after all changes, so that they wait at the nodes.
async fn watch(clients: Clients, at: usize) -> Result<usize> {
    let folder = format!("watched{at}");
    store(&clients, at, &folder, CHANGES).await?;
    let (key, range_end) = below(&folder);
    let create = pb::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let client = WatchClient::new(node(&clients, at)?);
    let mut client = client.max_decoding_message_size(MESSAGE_BYTES_MAX);
    // The watch lasts as long as its stream of requests, which ends with `wishes`.
    let (wishes, requests) = mpsc::channel(1);
    wishes.send(create).await?;
    let mut answers = client.watch(ReceiverStream::new(requests)).await?.into_inner();
    let created = answers.message().await?.context("the watch has ended")?;
    ensure!(created.created && !created.canceled, "no watch: {}", created.cancel_reason);
    store(&clients, at, &folder, CHANGES).await?;
    let (mut events, mut moved) = (0, 0);
    while events < CHANGES {
        let answer = timeout(REQUEST_DEADLINE_MAX, answers.message()).await;
        let answer = answer.context("no event")??.context("the watch has ended")?;
        for event in answer.events {
            events += 1;
            moved += event.kv.map_or(0, |kv| kv.value.len());
            moved += event.prev_kv.map_or(0, |kv| kv.value.len());
        }
    }
    Ok(moved)
}
