//! Implements [`Kv`], the workloads' interface to a store, with the etcd API.
//!
//! Requests that this API lacks, such as increments, go through the Rust SDK. One history then
//! holds the responses of both APIs about the same keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use holdfast_client::Client;
use holdfast_runtime::net::{self, Net};
use holdfast_runtime::timeout;
use holdfast_wire::etcd::etcdserverpb as pb;
use holdfast_wire::etcd::mvccpb::event::EventType;
use holdfast_wire::etcd::mvccpb::{self, KeyValue};
use pb::compare::{CompareTarget, TargetUnion};
use pb::kv_client::KvClient;
use pb::request_op::Request as OpRequest;
use pb::response_op::Response as OpResponse;
use pb::watch_client::WatchClient;
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;
use tokio::sync::oneshot;
use tonic::metadata::MetadataValue;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status, Streaming};

use super::{ClientKv, Delivered, Kv, WatchEnd, WatchStart, Watching};
use crate::history::{
    Answer, Change, Compare, Event, Item, Level, Outcome, Output, Placed, Point, Request, Step,
    StepOutput, When,
};

/// Timeout of a request, and of the creation of a watch.
const CALL_MAX: Duration = Duration::from_secs(4);
/// Longest time for an attempt to connect.
const CONNECT_MAX: Duration = Duration::from_secs(1);
/// Idle time after which a ping checks whether a connection is alive, and the ping's timeout.
const PING: Duration = Duration::from_secs(2);
/// Asks a node to end a watch if it knows no leader, as etcd's clients do.
const LEADER_HEADER: &str = "hasleader";

/// A client of the etcd API of several nodes. After a failure it switches to the next node.
#[derive(Debug)]
pub struct EtcdKv {
    native: ClientKv,
    /// The only range of the keyspace.
    range: u64,
    channels: Vec<Channel>,
    failures: AtomicUsize,
}

impl EtcdKv {
    /// Returns the store behind the keyspace of `client`, which must be the one that the nodes
    /// serve to clients of etcd at `addresses`. `None` if the client does not know it yet.
    ///
    /// # Panics
    /// If an address is invalid, or outside of a runtime.
    pub fn new(client: &Client, net: &Arc<dyn Net>, addresses: &[String]) -> Option<Self> {
        let map = client.map();
        let range = map.ranges_of(client.keyspace_name()).ok()?.first()?.id.0;
        let channel = |address: &String| {
            let endpoint = Endpoint::from_shared(format!("http://{address}"));
            let endpoint = endpoint.expect("an address is a part of a URI");
            let endpoint = endpoint.http2_keep_alive_interval(PING).keep_alive_timeout(PING);
            net::channel(net.clone(), &endpoint.keep_alive_while_idle(true), CONNECT_MAX)
        };
        let native = ClientKv::new(client.clone());
        let channels = addresses.iter().map(channel);
        Some(Self { native, range, channels: channels.collect(), failures: AtomicUsize::new(0) })
    }

    /// Reads the first page of all keys, and then all keys at its revision. Returns the count of
    /// the page and the number of those keys; `None` if a request failed.
    pub async fn counted_and_listed(&self) -> Option<(i64, usize)> {
        let all = pb::RangeRequest { range_end: bytes("\0"), keys_only: true, ..range("\0") };
        let page = pb::RangeRequest { limit: 1, ..all.clone() };
        let page = with_timeout(self.kv().range(page)).await.ok()?;
        let all = pb::RangeRequest { revision: page.header?.revision, ..all };
        Some((page.count, with_timeout(self.kv().range(all)).await.ok()?.kvs.len()))
    }

    /// Returns the channel to the current node.
    fn channel(&self) -> Channel {
        self.channels[self.failures.load(Ordering::Relaxed) % self.channels.len()].clone()
    }

    /// Switches to the next node.
    fn next_node(&self) {
        self.failures.fetch_add(1, Ordering::Relaxed);
    }

    fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel())
    }

    /// Returns the point of a response.
    fn point(&self, header: Option<pb::ResponseHeader>) -> Point {
        let revision = header.map_or(0, |header| unsigned(header.revision));
        Point { range: self.range, revision, clock_ms: 0 }
    }

    async fn get(&self, key: &str, level: Level) -> Result<Answer, Status> {
        let mut request = range(key);
        request.serializable = !level.is_current();
        let response = with_timeout(self.kv().range(request)).await?;
        let output = Output::Read(response.kvs.first().map(item));
        Ok(plain(self.point(response.header), output))
    }

    async fn put(&self, key: &str, value: &str, when: Option<&When>) -> Result<Answer, Status> {
        let written = Output::Written { create: 0, version: 0 };
        let Some(when) = when else {
            let request = put(key, value);
            let response = with_timeout(self.kv().put(request)).await?;
            return Ok(plain(self.point(response.header), written));
        };
        let change = OpRequest::RequestPut(put(key, value));
        let (point, op_response) = self.change_if(key, when, change).await?;
        let output = match op_response {
            Some(OpResponse::ResponseRange(found)) => Output::Refused(found.kvs.first().map(item)),
            _ => written,
        };
        Ok(plain(point, output))
    }

    async fn delete(&self, key: &str, when: Option<&When>) -> Result<Answer, Status> {
        let Some(when) = when else {
            let response = with_timeout(self.kv().delete_range(delete(key))).await?;
            let output = Output::Deleted(unsigned(response.deleted));
            return Ok(plain(self.point(response.header), output));
        };
        let change = OpRequest::RequestDeleteRange(delete(key));
        let (point, op_response) = self.change_if(key, when, change).await?;
        let output = match op_response {
            Some(OpResponse::ResponseRange(found)) => Output::Refused(found.kvs.first().map(item)),
            Some(OpResponse::ResponseDeleteRange(deleted)) => {
                Output::Deleted(unsigned(deleted.deleted))
            }
            _ => Output::Deleted(0),
        };
        Ok(plain(point, output))
    }

    /// Changes `key` if the condition holds, and otherwise reads it.
    async fn change_if(
        &self,
        key: &str,
        when: &When,
        change: OpRequest,
    ) -> Result<(Point, Option<OpResponse>), Status> {
        let request = pb::TxnRequest {
            compare: vec![compare(key, when)],
            success: vec![pb::RequestOp { request: Some(change) }],
            failure: vec![pb::RequestOp { request: Some(OpRequest::RequestRange(range(key))) }],
        };
        let mut response = with_timeout(self.kv().txn(request)).await?;
        let op_response = response.responses.pop().and_then(|part| part.response);
        Ok((self.point(response.header), op_response))
    }

    async fn txn(
        &self,
        compares: &[Compare],
        then: &[Step],
        otherwise: &[Step],
    ) -> Result<Answer, Status> {
        let steps = |steps: &[Step]| steps.iter().map(step).collect();
        let request = pb::TxnRequest {
            compare: compares.iter().map(|one| compare(&one.key, &one.when)).collect(),
            success: steps(then),
            failure: steps(otherwise),
        };
        let response = with_timeout(self.kv().txn(request)).await?;
        let results: Vec<StepOutput> = response.responses.iter().map(output_of).collect();
        let is_change = |result: &StepOutput| {
            matches!(result, StepOutput::Written | StepOutput::Deleted(1..) | StepOutput::Number(_))
        };
        let succeeded = response.succeeded;
        let changed = results.iter().any(is_change);
        let output = Output::Txn { succeeded, changed, results };
        Ok(plain(self.point(response.header), output))
    }

    async fn scan(&self, prefix: &str, level: Level) -> Result<Answer, Status> {
        let mut request = range(prefix);
        (request.range_end, request.serializable) = (end_of(prefix), !level.is_current());
        let response = with_timeout(self.kv().range(request)).await?;
        let place =
            |kv: &KeyValue| Placed { range: self.range, key: text(&kv.key), item: item(kv) };
        let entries = response.kvs.iter().map(place).collect();
        let points = vec![self.point(response.header)];
        Ok(plain(Point::default(), Output::Scanned { points, entries }))
    }
}

#[async_trait]
impl Kv for EtcdKv {
    async fn execute(&self, request: &Request) -> Outcome {
        let response = match request {
            Request::Get { key, level } => self.get(key, *level).await,
            Request::Put { key, value, when, ttl_ms: None, lease: None } => {
                self.put(key, value, when.as_ref()).await
            }
            Request::Delete { key, when } => self.delete(key, when.as_ref()).await,
            Request::Txn { compares, then, otherwise }
                if !has_increment(then) && !has_increment(otherwise) =>
            {
                self.txn(compares, then, otherwise).await
            }
            Request::Scan { prefix, level } => self.scan(prefix, *level).await,
            _ => return self.native.execute(request).await,
        };
        response.map_or_else(
            |status| {
                self.next_node();
                failure(request, &status)
            },
            Outcome::Done,
        )
    }

    async fn batch(&self, requests: &[Request]) -> Vec<Outcome> {
        self.native.batch(requests).await
    }

    async fn watch(&self, start: &WatchStart) -> Result<Box<dyn Watching>, WatchEnd> {
        let create = RequestUnion::CreateRequest(create_request(start));
        let create = pb::WatchRequest { request_union: Some(create) };
        // The requests end with the watch, since a client may ask for more watches until then.
        let (_requests, dropped) = oneshot::channel();
        let more = stream::once(dropped).filter_map(|more| std::future::ready(more.ok()));
        let requests = stream::iter([create]).chain(more);
        let mut request = tonic::Request::new(requests);
        request.metadata_mut().insert(LEADER_HEADER, MetadataValue::from_static("true"));
        let mut client = WatchClient::new(self.channel());
        let opening = async {
            let mut responses = client.watch(request).await?.into_inner();
            let created = responses.message().await?;
            Ok::<_, Status>((responses, created))
        };
        let problem = match timeout(CALL_MAX, opening).await {
            Ok(Ok((responses, Some(created)))) => match end(&created) {
                Some(end) => return Err(end),
                None => {
                    return Ok(Box::new(EtcdWatch { responses, range: self.range, _requests }));
                }
            },
            Ok(Ok((_, None))) => "the stream ended before the watch was created".to_owned(),
            Ok(Err(status)) => status.to_string(),
            Err(_) => format!("not created within {CALL_MAX:?}"),
        };
        self.next_node();
        Err(WatchEnd::Broken(problem))
    }
}

#[derive(Debug)]
struct EtcdWatch {
    responses: Streaming<pb::WatchResponse>,
    range: u64,
    /// Ends the stream of requests, and the watch at its node, when it is dropped.
    _requests: oneshot::Sender<pb::WatchRequest>,
}

#[async_trait]
impl Watching for EtcdWatch {
    async fn next(&mut self) -> Result<Delivered, WatchEnd> {
        loop {
            let response = self.responses.message().await;
            let response = response.map_err(|status| WatchEnd::Broken(status.to_string()))?;
            let response =
                response.ok_or_else(|| WatchEnd::Broken("the stream ended".to_owned()))?;
            if let Some(end) = end(&response) {
                return Err(end);
            }
            let events: Vec<Event> = response.events.iter().filter_map(event).collect();
            if let Some(last) = events.last() {
                // The header may have a later revision, of which more events follow.
                let revision = last.revision();
                let token = revision.to_string().into_bytes();
                return Ok(Delivered { range: self.range, revision, events, token });
            }
        }
    }
}

/// Awaits a response for at most [`CALL_MAX`].
async fn with_timeout<T>(
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    match timeout(CALL_MAX, call).await {
        Ok(response) => response.map(Response::into_inner),
        Err(_) => Err(Status::deadline_exceeded(format!("no answer within {CALL_MAX:?}"))),
    }
}

/// Returns the outcome of a failed request. Most errors of etcd leave open whether a change was
/// made.
fn failure(request: &Request, status: &Status) -> Outcome {
    let is_refusal = matches!(status.code(), Code::InvalidArgument | Code::FailedPrecondition);
    match request.is_read() || is_refusal {
        true => Outcome::Failed(status.to_string()),
        false => Outcome::Unknown(status.to_string()),
    }
}

/// Returns the reason why a watch has ended, if the response says that it has.
fn end(response: &pb::WatchResponse) -> Option<WatchEnd> {
    let reason = || response.cancel_reason.clone();
    match response.compact_revision {
        _ if !response.canceled => None,
        1.. => Some(WatchEnd::Compacted(reason())),
        _ => Some(WatchEnd::Broken(reason())),
    }
}

/// Whether one of the steps is an increment, which etcd does not have.
fn has_increment(steps: &[Step]) -> bool {
    steps.iter().any(|step| matches!(step, Step::Increment(..)))
}

fn range(key: &str) -> pb::RangeRequest {
    pb::RangeRequest { key: bytes(key), ..pb::RangeRequest::default() }
}

fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest { key: bytes(key), value: bytes(value), ..pb::PutRequest::default() }
}

fn delete(key: &str) -> pb::DeleteRangeRequest {
    pb::DeleteRangeRequest { key: bytes(key), ..pb::DeleteRangeRequest::default() }
}

fn compare(key: &str, when: &When) -> pb::Compare {
    let (target, operand) = match when {
        When::Absent => (CompareTarget::Create, TargetUnion::CreateRevision(0)),
        When::Revision(revision) => {
            (CompareTarget::Mod, TargetUnion::ModRevision(revision.cast_signed()))
        }
        When::Value(value) => (CompareTarget::Value, TargetUnion::Value(bytes(value))),
    };
    let target = target.into();
    let key = bytes(key);
    let target_union = Some(operand);
    pb::Compare { target, key, target_union, ..pb::Compare::default() }
}

/// Converts a step other than an increment.
fn step(step: &Step) -> pb::RequestOp {
    let request = match step {
        Step::Get(key) | Step::Increment(key, _) => OpRequest::RequestRange(range(key)),
        Step::Put(key, value) => OpRequest::RequestPut(put(key, value)),
        Step::Delete(key) => OpRequest::RequestDeleteRange(delete(key)),
    };
    pb::RequestOp { request: Some(request) }
}

fn output_of(part: &pb::ResponseOp) -> StepOutput {
    match &part.response {
        Some(OpResponse::ResponseRange(found)) => StepOutput::Read(found.kvs.first().map(item)),
        Some(OpResponse::ResponseDeleteRange(response)) => {
            StepOutput::Deleted(unsigned(response.deleted))
        }
        _ => StepOutput::Written,
    }
}

fn create_request(start: &WatchStart) -> pb::WatchCreateRequest {
    let token = start.resume.as_deref().and_then(|token| std::str::from_utf8(token).ok());
    let after = token.and_then(|token| token.parse::<u64>().ok());
    let from = after.map_or(start.from, |after| Some(after + 1));
    let filters = [(start.no_puts, FilterType::Noput), (start.no_deletes, FilterType::Nodelete)];
    let filters = filters.into_iter().filter(|(is_set, _)| *is_set);
    pb::WatchCreateRequest {
        key: bytes(&start.key),
        range_end: if start.is_prefix { end_of(&start.key) } else { Bytes::new() },
        start_revision: from.unwrap_or(0).cast_signed(),
        filters: filters.map(|(_, filter)| filter.into()).collect(),
        prev_kv: true,
        ..pb::WatchCreateRequest::default()
    }
}

fn event(event: &mvccpb::Event) -> Option<Event> {
    let kv = event.kv.as_ref()?;
    let change = match event.r#type() {
        EventType::Put => Change::Put(item(kv)),
        EventType::Delete => Change::Delete(unsigned(kv.mod_revision)),
    };
    Some(Event { key: text(&kv.key), change, previous: event.prev_kv.as_ref().map(item) })
}

fn item(kv: &KeyValue) -> Item {
    Item {
        value: text(&kv.value),
        revision: unsigned(kv.mod_revision),
        create: unsigned(kv.create_revision),
        version: unsigned(kv.version),
        lease: kv.lease.cast_unsigned(),
        expires_ms: 0,
    }
}

fn plain(point: Point, output: Output) -> Answer {
    Answer { point, age_ms: None, output }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

/// Converts a key or a value. One that is not UTF-8 becomes text that no client wrote, so that a
/// checker reports it.
fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Returns the first key after all keys with `prefix`, which ends in an ASCII character.
fn end_of(prefix: &str) -> Bytes {
    let mut end = prefix.as_bytes().to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.into()
}

/// Converts a revision or a count, of which the server sends none below 0.
fn unsigned(number: i64) -> u64 {
    u64::try_from(number).unwrap_or(0)
}
