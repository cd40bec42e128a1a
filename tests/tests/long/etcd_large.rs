//! etcd responses that are larger than a single read, and than a node's memory for responses.

use std::cmp::Reverse;
use std::future::poll_fn;
use std::pin::Pin;

use anyhow::{Context, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Bytes;
use holdfast_tests::{Cluster, Options, PATIENCE, scenario};
use holdfast_wire::etcd::etcdserverpb as pb;
use holdfast_wire::etcd::mvccpb::KeyValue;
use http_body::Body as _;
use pb::range_request::{SortOrder, SortTarget};
use pb::request_op::Request as Step;
use pb::response_op::Response as StepResult;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use prost::Message;
use serde_json::{Value, json};
use tonic::body::Body;
use tonic::{Code, Status};
use tower_service::Service as _;

use crate::support::etcd::{self, kv};

const KEYS: usize = 200;
/// Keys below this number have long values, 22 MB in total.
const LONG_KEYS: usize = 55;
const LONG_BYTES: usize = 400_000;

/// Returns a cluster whose nodes have the least possible memory for responses.
fn nodes(count: usize) -> Options {
    Options::nodes(count)
        .set("admission.range_bytes_max=17MiB")
        .set("admission.node_bytes_max=17MiB")
}

/// Writes the keys in a shuffled order, and returns their entries in key order.
async fn fill(cluster: &Cluster) -> Result<Vec<KeyValue>> {
    let mut kv = kv(&cluster.node(1).client).await?;
    let mut stored = Vec::new();
    for number in (0..KEYS).map(|index| index * 77 % KEYS) {
        let key = Bytes::from(format!("k{number:03}"));
        let length = if number < LONG_KEYS { LONG_BYTES } else { number };
        let value = Bytes::from(vec![(number * 31) as u8; length]);
        let put = pb::PutRequest { key: key.clone(), value: value.clone(), ..<_>::default() };
        let revision = kv.put(put).await?.into_inner().header.context("no header")?.revision;
        let (create_revision, mod_revision) = (revision, revision);
        stored.push(KeyValue { key, value, create_revision, mod_revision, version: 1, lease: 0 });
    }
    stored.sort_by_key(|kv| kv.key.clone());
    Ok(stored)
}

fn all() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..<_>::default() }
}

fn sorted(target: SortTarget, order: SortOrder, limit: i64) -> pb::RangeRequest {
    pb::RangeRequest { sort_target: target.into(), sort_order: order.into(), limit, ..all() }
}

fn delete_all(prev_kv: bool) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: "k".into(), range_end: "l".into(), prev_kv }
}

fn txn(steps: impl IntoIterator<Item = Step>) -> pb::TxnRequest {
    let success = steps.into_iter().map(|step| pb::RequestOp { request: Some(step) }).collect();
    pb::TxnRequest { success, ..<_>::default() }
}

/// Returns the entries in the result of each step, with nested transactions flattened.
fn entries_of(response: pb::TxnResponse) -> Vec<Vec<KeyValue>> {
    let results = response.responses.into_iter().filter_map(|op| op.response);
    let entries = results.flat_map(|result| match result {
        StepResult::ResponseRange(range) => vec![range.kvs],
        StepResult::ResponsePut(put) => vec![put.prev_kv.into_iter().collect()],
        StepResult::ResponseDeleteRange(delete) => vec![delete.prev_kvs],
        StepResult::ResponseTxn(nested) => entries_of(nested),
    });
    entries.collect()
}

fn by<K: Ord>(entries: &[KeyValue], field: impl Fn(&KeyValue) -> K) -> Vec<KeyValue> {
    let mut entries = entries.to_vec();
    entries.sort_by_key(field);
    entries
}

/// Sends a request on a connection of its own, and returns the body of the response unread.
async fn open(address: &str, path: &str, content_type: &str, body: String) -> Result<Body> {
    let mut channel = etcd::channel(address).await?;
    poll_fn(|context| channel.poll_ready(context)).await?;
    let request = http::Request::post(path).header("content-type", content_type);
    let response = channel.call(request.body(Body::new(body))?).await?;
    let is_refused = response.headers().contains_key("grpc-status");
    ensure!(response.status().is_success() && !is_refused, "{response:?}");
    Ok(response.into_body())
}

async fn open_range(address: &str) -> Result<Body> {
    let request = all().encode_to_vec();
    let framed = String::from_utf8([vec![0, 0, 0, 0, request.len() as u8], request].concat())?;
    open(address, "/etcdserverpb.KV/Range", "application/grpc", framed).await
}

async fn open_json(address: &str, path: &str, request: Value) -> Result<Body> {
    open(address, path, "application/json", request.to_string()).await
}

fn all_in_json() -> Value {
    json!({ "key": BASE64_STANDARD.encode("k"), "range_end": BASE64_STANDARD.encode("l") })
}

/// Reads a body to its end, or until a frame `is_last`.
async fn read(body: &mut Body, is_last: fn(&[u8]) -> bool) -> Result<Vec<u8>, Status> {
    let mut bytes = Vec::new();
    while let Some(frame) = poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await {
        let frame = frame?;
        let status = frame.trailers_ref().and_then(Status::from_header_map);
        if let Some(status) = status.filter(|status| status.code() != Code::Ok) {
            return Err(status);
        }
        bytes.extend_from_slice(&frame.into_data().unwrap_or_default());
        if is_last(&bytes) {
            break;
        }
    }
    Ok(bytes)
}

/// Checks the values at `pointer` in the items of a JSON list.
fn check_values(items: &Value, pointer: &str, expected: &[KeyValue]) -> Result<()> {
    let items = items.as_array().context("no list")?;
    ensure!(items.len() == expected.len(), "{} items", items.len());
    for (item, kv) in items.iter().zip(expected) {
        let value = item.pointer(pointer).and_then(Value::as_str);
        ensure!(value == Some(&BASE64_STANDARD.encode(&kv.value)), "value of {:?}", kv.key);
    }
    Ok(())
}

#[test]
fn large_range_is_filtered_sorted_and_limited_like_a_small_one() {
    scenario(nodes(1), async |cluster| {
        use SortOrder::{Ascend, Descend};
        let stored = fill(cluster).await?;
        let mut kv = kv(&cluster.node(1).client).await?;
        let by_age = by(&stored, |kv| kv.mod_revision);
        let recent = pb::RangeRequest { min_mod_revision: by_age[9].mod_revision, ..all() };
        let past = pb::RangeRequest { revision: by_age[189].mod_revision, ..all() };
        let by_key = |entries| by(entries, |kv| kv.key.clone());
        for (request, mut expected) in [
            (all(), stored.clone()),
            (pb::RangeRequest { limit: 10_000, ..all() }, stored.clone()),
            (pb::RangeRequest { limit: 200, ..all() }, stored.clone()),
            (pb::RangeRequest { limit: 50, ..all() }, stored.clone()),
            (recent.clone(), by_key(&by_age[9..])),
            (pb::RangeRequest { limit: 100, ..recent }, by_key(&by_age[9..])),
            (past, by_key(&by_age[..190])),
            (sorted(SortTarget::Key, Descend, 0), by(&stored, |kv| Reverse(kv.key.clone()))),
            (sorted(SortTarget::Mod, Ascend, 190), by_age.clone()),
            (sorted(SortTarget::Version, Descend, 0), stored.clone()),
            (sorted(SortTarget::Mod, SortOrder::None, 60), by(&stored[..61], |kv| kv.mod_revision)),
            (sorted(SortTarget::Value, Ascend, 35), by(&stored, |kv| kv.value.clone())),
        ] {
            let limit = if request.limit > 0 { request.limit as usize } else { KEYS };
            let more = expected.len() > limit;
            let count = if request.revision > 0 { expected.len() } else { KEYS } as i64;
            expected.truncate(limit);
            let found = kv.range(request.clone()).await.context(format!("{request:?}"))?;
            let found = found.into_inner();
            ensure!((found.kvs, found.more, found.count) == (expected, more, count), "{request:?}");
            ensure!(found.header.context("no header")?.revision == by_age[KEYS - 1].mod_revision);
        }
        let refused = kv.range(sorted(SortTarget::Value, Ascend, 0)).await.err();
        ensure!(refused.context("it was sorted")?.message().contains("sorting the response"));

        let request = sorted(SortTarget::Mod, SortOrder::None, 0);
        let chunk = kv.range_stream(request).await?.into_inner().message().await?;
        ensure!(chunk.and_then(|chunk| chunk.range_response).is_some_and(|all| all.kvs == by_age));

        let mut body = open_json(&cluster.node(1).client, "/v3/kv/range", all_in_json()).await?;
        let found: Value = serde_json::from_slice(&read(&mut body, |_| false).await?)?;
        ensure!(found["count"] == "200");
        check_values(&found["kvs"], "/value", &stored)
    });
}

#[test]
fn large_transaction_returns_what_each_step_saw_and_writes_once() {
    scenario(nodes(1), async |cluster| {
        let stored = fill(cluster).await?;
        let mut kv = kv(&cluster.node(1).client).await?;
        let failure = txn([all(), etcd::one("k007")].map(Step::RequestRange)).success;
        let is_missing = vec![pb::Compare { key: "k000".into(), ..<_>::default() }];
        let reads = pb::TxnRequest { compare: is_missing, failure, ..<_>::default() };
        let read = kv.txn(reads).await?.into_inner();
        let before = read.header.context("no header")?.revision;
        ensure!(!read.succeeded && entries_of(read) == [&stored[..], &stored[7..8]]);

        let put = pb::PutRequest { prev_kv: true, ..etcd::put("k000", "new") };
        let delete = pb::DeleteRangeRequest { key: "k001".into(), ..delete_all(true) };
        let writes = txn([
            Step::RequestRange(all()),
            Step::RequestPut(put),
            Step::RequestTxn(txn([Step::RequestDeleteRange(delete.clone())])),
            Step::RequestDeleteRange(delete),
            Step::RequestRange(all()),
        ]);
        let written = kv.txn(writes).await?.into_inner();
        let left = kv.range(all()).await?.into_inner().kvs;
        ensure!(matches!(&left[..], [kv] if kv.version == 2 && kv.mod_revision == before + 1));
        ensure!(entries_of(written) == [&stored[..], &stored[..1], &stored[1..], &[], &left]);

        kv.delete_range(delete_all(false)).await?;
        let stored = fill(cluster).await?;
        let deleted = kv.delete_range(delete_all(true)).await?.into_inner();
        ensure!(deleted.deleted == KEYS as i64 && deleted.prev_kvs == stored);
        Ok(())
    });
}

#[test]
fn watch_has_every_previous_value_of_a_large_deletion() {
    scenario(nodes(1), async |cluster| {
        let stored = fill(cluster).await?;
        let address = &cluster.node(1).client;
        let mut watches = Vec::new();
        for (fragment, bytes_max) in [(false, usize::MAX), (true, 2 << 20)] {
            let (key, range_end, prev_kv) = (all().key, all().range_end, true);
            let create =
                pb::WatchCreateRequest { key, range_end, prev_kv, fragment, ..<_>::default() };
            let requests = tokio_stream::once(etcd::request(RequestUnion::CreateRequest(create)));
            let client = WatchClient::new(etcd::channel(address).await?);
            let mut client = client.max_decoding_message_size(bytes_max);
            let mut watch = client.watch(requests).await?.into_inner();
            ensure!(etcd::next(&mut watch).await?.created);
            watches.push(watch);
        }
        let mut kv = kv(address).await?;
        let deleted = kv.delete_range(delete_all(false)).await?.into_inner();

        let mut create = all_in_json();
        create["prev_kv"] = true.into();
        create["start_revision"] = deleted.header.context("no header")?.revision.into();
        let mut body = open_json(address, "/v3/watch", json!({ "create_request": create })).await?;
        let lines = read(&mut body, |text| text.len() > LONG_BYTES && text.ends_with(b"\n"));
        let lines = String::from_utf8(tokio::time::timeout(PATIENCE, lines).await??)?;
        let line: Value = serde_json::from_str(lines.lines().nth(1).context("no events")?)?;
        check_values(&line["result"]["events"], "/prev_kv/value", &stored)?;

        kv.put(etcd::put("k", "next")).await?;
        for mut watch in watches {
            let mut events = Vec::new();
            while events.len() <= KEYS {
                let response = etcd::next(&mut watch).await?;
                events.extend(response.events);
                ensure!(response.fragment || events.len() >= KEYS, "a revision was split");
            }
            ensure!(events.pop().and_then(|event| event.kv).is_some_and(|kv| kv.value == "next"));
            ensure!(events.iter().flat_map(|event| &event.prev_kv).eq(&stored));
        }
        Ok(())
    });
}

#[test]
fn slow_client_of_any_node_gets_its_revision_or_an_error() {
    // One of four nodes has no replica.
    scenario(nodes(4), async |cluster| {
        let stored = fill(cluster).await?;
        let range = cluster.client().await?.map().lookup("etcd", 0)?.id;
        let leader = cluster.leader(range.0).await?;
        let mut others = cluster.endpoints();
        let mut at_leader = open_range(&others.remove(leader - 1)).await?;
        // More clients than fit into the memory vanish.
        for _ in 0..6 {
            drop(open_range(&others[0]).await?);
        }
        let (mut slow, mut too_slow) = (Vec::new(), Vec::new());
        for address in &others {
            slow.push(open_range(address).await?);
            too_slow.push(open_range(address).await?);
        }
        let mut in_json = open_json(&others[0], "/v3/kv/range", all_in_json()).await?;

        let mut writer = kv(&others[0]).await?;
        let deleted = writer.delete_range(delete_all(false)).await?.into_inner();
        cluster.node_mut(leader).kill()?;
        ensure!(read(&mut at_leader, |_| false).await.is_err());
        for body in &mut slow {
            ensure!(pb::RangeResponse::decode(&read(body, |_| false).await?[5..])?.kvs == stored);
        }

        // A linearizable read waits for the next leader, and then for the node's own replica.
        writer.range(all()).await?;
        let revision = deleted.header.context("no header")?.revision;
        writer.compact(pb::CompactionRequest { revision, physical: true }).await?;
        for address in &others {
            kv(address).await?.range(all()).await?;
        }
        for body in &mut too_slow {
            let Err(status) = read(body, |_| false).await else { bail!("it was not compacted") };
            ensure!(status.code() == Code::OutOfRange, "{status:?}");
        }
        ensure!(read(&mut in_json, |_| false).await.is_err());
        Ok(())
    });
}
