//! Three mock nodes in a simulated network, which give the answers that a test defines.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, stream};
use holdfast_client::{Client, ClientBuilder};
use holdfast_mock::Answer::{self, Many, One, Refusal, Silence};
use holdfast_mock::{Node, cluster_map};
use holdfast_model::{ClusterId, ClusterMap, LeaseId, position};
use holdfast_runtime::net::{BoxFuture, Listener, Net, Stream};
use holdfast_runtime::sleep;
use holdfast_wire::v1::{self, ErrorCode, ErrorInfo};
use holdfast_wire::{cluster_id, status_of};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::simulated::{MemoryNet, environment};

pub const RANGES: u32 = 4;

/// A call that a node received.
#[derive(Clone, Debug, PartialEq)]
pub enum Call {
    Get(v1::GetRequest),
    Put(v1::PutRequest),
    BatchGet(v1::BatchGetRequest),
    Delete(v1::DeleteRequest),
    Increment(v1::IncrementRequest),
    BatchWrite(v1::BatchWriteRequest),
    Open(v1::SessionOpenRequest),
    SessionAlive(v1::SessionKeepAliveRequest),
    Close(v1::SessionCloseRequest),
    Acquire(v1::LockAcquireRequest),
    LockAlive(v1::LockKeepAliveRequest),
    Release(v1::LockReleaseRequest),
    LeaseAlive(v1::LeaseKeepAliveRequest),
    Grant(v1::LeaseGrantRequest),
    Revoke(v1::LeaseRevokeRequest),
    Txn(v1::TxnRequest),
    Scan(v1::ScanRequest),
    Watch(v1::WatchCreate),
    Create(v1::CreateKeyspaceRequest),
    Alter(v1::AlterKeyspaceRequest),
}

/// The answer of a node.
pub enum Reply {
    Get(v1::GetResponse),
    Put(v1::PutResponse),
    BatchGet(v1::BatchGetResponse),
    Delete(v1::DeleteResponse),
    Txn(v1::TxnResponse),
    BatchWrite(v1::BatchWriteResponse),
    Acquire(v1::LockAcquireResponse),
    Release(v1::LockReleaseResponse),
    LeaseAlive(v1::LeaseKeepAliveResponse),
    Pages(Vec<Result<v1::ScanResponse, Status>>),
    /// As `Pages`, after a delay.
    PagesAfter(Duration, Vec<Result<v1::ScanResponse, Status>>),
    Watched(Vec<Result<v1::WatchResponse, Status>>),
    /// As `Watched`, with messages that the test sends later.
    Watching(BoxStream<'static, Result<v1::WatchResponse, Status>>),
    /// The success of a request that opens or renews a session.
    Session(Option<v1::Header>),
    /// The keyspace that was created or altered.
    Keyspace(v1::Keyspace),
    Refuse(Status),
    /// The usual answer of this kind of call.
    Usual,
    /// No answer at all.
    Silence,
    /// A stream of renewals that is accepted, and never has a message.
    SilentStream,
}

type Handler = dyn Fn(u64, &Call, usize) -> Reply + Send + Sync;

/// The streams of the map, at all nodes.
#[derive(Default)]
pub struct MapStreams {
    pub opened: AtomicUsize,
    /// Whether they end after their first map.
    pub are_short: AtomicBool,
    /// The messages that follow the first map, for clients that allow differences.
    pub differences: Mutex<Vec<v1::MapResponse>>,
}

/// One of the nodes.
struct Member {
    id: u64,
    shared: Cluster,
    handler: Arc<Handler>,
}

/// The three nodes, which run until the end of the test.
#[derive(Clone, Default)]
pub struct Cluster {
    /// All calls in order, each with the node that received it.
    pub log: Arc<Mutex<Vec<(u64, Call)>>>,
    /// The token of every request, in order, except for anonymous requests for the cluster id.
    shown: Arc<Mutex<Vec<Option<String>>>>,
    /// The cluster that every request names, in order.
    pub named: Arc<Mutex<Vec<Option<ClusterId>>>>,
    pub map: Arc<Mutex<ClusterMap>>,
    /// Outdated maps, by the nodes that still return them.
    pub late: Arc<Mutex<BTreeMap<u64, ClusterMap>>>,
    /// The answer of all nodes to requests for the map, if they refuse them.
    pub map_refusal: Arc<Mutex<Option<Status>>>,
    pub endpoints: Vec<String>,
    is_silent: Arc<AtomicBool>,
    /// Notified when a node drops the stream of a watch.
    pub watch_ended: Arc<Notify>,
    pub map_streams: Arc<MapStreams>,
}

impl Cluster {
    /// Starts nodes 1, 2 and 3; node 1 leads all ranges. `handler` gets the node's id, the call,
    /// and the number of earlier calls of that kind.
    pub async fn start(
        handler: impl Fn(u64, &Call, usize) -> Reply + Send + Sync + 'static,
    ) -> Self {
        let handler: Arc<Handler> = Arc::new(handler);
        let mut cluster = Self::default();
        for id in 1..=3 {
            let member = Member { id, shared: cluster.clone(), handler: handler.clone() };
            let mut node = Node::new(Arc::new(member), Member::note);
            serve_keys(&mut node);
            serve_sessions_and_locks(&mut node);
            serve_cluster(&mut node);
            let listener = MemoryNet.bind(([127, 0, 0, 1], 0).into()).await.unwrap();
            cluster.endpoints.push(listener.local_address().to_string());
            node.start(listener);
        }
        *cluster.map.lock() = cluster_map(ClusterId(7), &cluster.endpoints, RANGES);
        cluster
    }

    pub fn builder(&self) -> ClientBuilder {
        Client::builder(self.endpoints.clone()).environment(environment(MemoryNet))
    }

    /// Returns a builder of clients whose only endpoint is node `id`.
    pub fn builder_at(&self, id: usize) -> ClientBuilder {
        Client::builder([self.endpoints[id - 1].clone()]).environment(environment(MemoryNet))
    }

    pub async fn client(&self) -> Client {
        self.builder().connect().await.unwrap()
    }

    /// Stops node `id` for good; its connections break.
    pub fn kill(&self, id: usize) {
        MemoryNet::close(&self.endpoints[id - 1]);
    }

    /// Adds a keyspace that has the ranges of `default` to the map.
    pub fn add_keyspace(&self, name: &str) {
        let mut map = self.map.lock();
        let mut keyspace = map.keyspaces["default"].clone();
        keyspace.name = name.to_owned();
        map.keyspaces.insert(name.to_owned(), keyspace);
        map.revision.0 += 1;
    }

    /// Makes all nodes leave requests for the map unanswered.
    pub fn silence(&self) {
        self.is_silent.store(true, Ordering::SeqCst);
    }

    /// Returns what `pick` selects from the calls, each with the node that received it.
    pub fn asked<T>(&self, pick: impl Fn(&Call) -> Option<T>) -> Vec<(u64, T)> {
        let log = self.log.lock();
        log.iter().filter_map(|(node, call)| Some((*node, pick(call)?))).collect()
    }

    /// Returns the tokens of all requests since the last call of this method.
    pub fn take_shown(&self) -> BTreeSet<Option<String>> {
        self.shown.lock().drain(..).collect()
    }

    pub fn puts(&self) -> Vec<(u64, v1::PutRequest)> {
        self.asked(|call| match call {
            Call::Put(put) => Some(put.clone()),
            _ => None,
        })
    }

    pub fn gets(&self) -> Vec<(u64, v1::GetRequest)> {
        self.asked(|call| match call {
            Call::Get(get) => Some(get.clone()),
            _ => None,
        })
    }
}

/// Notifies when it is dropped, with the stream that it is part of.
struct End(Arc<Notify>);

impl Drop for End {
    fn drop(&mut self) {
        self.0.notify_one();
    }
}

/// A network that refuses connections while it is shut.
#[derive(Clone, Debug, Default)]
pub struct Gate {
    is_open: Arc<AtomicBool>,
}

impl Gate {
    pub fn shut() -> Self {
        Self::default()
    }

    pub fn open(&self) {
        self.is_open.store(true, Ordering::SeqCst);
    }
}

impl Net for Gate {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        MemoryNet.bind(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        match self.is_open.load(Ordering::SeqCst) {
            true => MemoryNet.connect(address),
            false => Box::pin(async { Err(io::ErrorKind::ConnectionRefused.into()) }),
        }
    }
}

/// A network that takes this long to connect.
#[derive(Debug)]
pub struct Slow(pub Duration);

impl Net for Slow {
    fn bind(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Listener>>> {
        MemoryNet.bind(address)
    }

    fn connect<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<Stream>> {
        Box::pin(async move {
            sleep(self.0).await;
            MemoryNet.connect(address).await
        })
    }
}

/// A refusal with a typed error.
pub fn refusal(code: ErrorCode, leader: u64) -> Reply {
    Reply::Refuse(status_of(ErrorInfo {
        code: code.into(),
        message: format!("{code:?} for the test"),
        leader_node_id: leader,
        ..Default::default()
    }))
}

/// A refusal that leaves the outcome unknown.
pub fn unknown() -> Reply {
    refusal(ErrorCode::OutcomeUnknown, 0)
}

/// A header of the range `range_id`, led by `leader`.
pub fn header(range_id: u64, leader: u64) -> Option<v1::Header> {
    Some(v1::Header { range_id, leader_node_id: leader, term: 5, ..Default::default() })
}

/// Defines a method that asks the handler, by its kind of [`Call`], its usual response, and the
/// other replies that fit it.
macro_rules! scripted {
    ($node:ident, $name:literal, $call:ident, $usual:expr $(, $reply:pat => $answer:expr)*) => {
        $node.on($name, |member, request| {
            let call = Call::$call(request);
            let Call::$call(request) = &call else { unreachable!() };
            match member.take(&call) {
                $($reply => $answer,)*
                Reply::Usual => usual(request, $usual),
                Reply::Refuse(status) => Refusal(status),
                Reply::Silence => Silence,
                _ => panic!("the reply does not fit {}", $name),
            }
        })
    };
}

/// Lets the compiler infer the type of the request in the closures of [`scripted`].
fn usual<Q, R>(request: &Q, response: impl FnOnce(&Q) -> R) -> Answer<R> {
    One(response(request))
}

fn serve_keys(node: &mut Node<Member>) {
    scripted!(node, "Kv/Get", Get, |_| <_>::default(), Reply::Get(got) => One(got));
    scripted!(node, "Kv/Put", Put,
        |_| v1::PutResponse { applied: true, revision: 2, ..<_>::default() },
        Reply::Put(put) => One(put));
    scripted!(node, "Kv/Delete", Delete,
        |_| v1::DeleteResponse { applied: true, ..<_>::default() },
        Reply::Delete(deleted) => One(deleted));
    scripted!(node, "Kv/Increment", Increment, |_| ());
    scripted!(node, "Kv/Txn", Txn, |_| {
        v1::TxnResponse { succeeded: true, revision: 9, ..<_>::default() }
    }, Reply::Txn(ran) => One(ran));
    scripted!(node, "Kv/BatchGet", BatchGet, |batch| {
        v1::BatchGetResponse { header: None, items: vec![<_>::default(); batch.keys.len()] }
    }, Reply::BatchGet(got) => One(got));
    scripted!(node, "Kv/BatchWrite", BatchWrite, |batch| {
        let one = v1::BatchWriteResult { applied: true, revision: 2, ..<_>::default() };
        v1::BatchWriteResponse { header: None, results: vec![one; batch.items.len()] }
    }, Reply::BatchWrite(written) => One(written));
    scripted!(node, "Kv/Scan", Scan, |_| <_>::default(),
        Reply::Pages(pages) => Many(stream::iter(pages).boxed()),
        Reply::PagesAfter(time, pages) => {
            Many(sleep(time).map(|()| stream::iter(pages)).flatten_stream().boxed())
        }
    );
    node.on("Kv/Watch", Member::watch);
}

fn serve_sessions_and_locks(node: &mut Node<Member>) {
    scripted!(node, "Session/Open", Open,
        |_| v1::SessionOpenResponse { header: None, idle_max_ms: 900_000 },
        Reply::Session(header) => One(v1::SessionOpenResponse { header, idle_max_ms: 900_000 }));
    scripted!(node, "Session/KeepAlive", SessionAlive, |_| <_>::default(),
        Reply::Session(header) => One(v1::SessionKeepAliveResponse { header }));
    scripted!(node, "Session/Close", Close, |_| ());
    scripted!(node, "Lock/Acquire", Acquire,
        |_| v1::LockAcquireResponse { acquired: true, fencing_token: 9, ..<_>::default() },
        Reply::Acquire(acquired) => One(acquired));
    scripted!(node, "Lock/KeepAlive", LockAlive, |_| {
        v1::LockKeepAliveResponse { header: None, ttl_ms: 60_000 }
    });
    scripted!(node, "Lock/Release", Release, |_| {
        v1::LockReleaseResponse { header: None, released: true }
    }, Reply::Release(released) => One(released));
    scripted!(node, "Lease/Grant", Grant, |grant| {
        let lease_id = LeaseId::new(position(&grant.key), 1).0;
        v1::LeaseGrantResponse { lease_id, ttl_ms: grant.ttl_ms, ..<_>::default() }
    });
    scripted!(node, "Lease/KeepAlive", LeaseAlive,
        |_| v1::LeaseKeepAliveResponse { ttl_ms: 60_000, ..<_>::default() },
        Reply::LeaseAlive(renewed) => One(renewed),
        Reply::SilentStream => Many(stream::pending().boxed()));
    scripted!(node, "Lease/Revoke", Revoke, |_| ());
}

fn serve_cluster(node: &mut Node<Member>) {
    node.on("Cluster/Map", |member, ()| match member.shared.map_refusal.lock().clone() {
        _ if member.shared.is_silent.load(Ordering::SeqCst) => Silence,
        Some(status) => Refusal(status),
        None => One(member.map()),
    });
    node.on("Cluster/WatchMap", |member, request: v1::MapRequest| {
        let streams = &member.shared.map_streams;
        streams.opened.fetch_add(1, Ordering::SeqCst);
        let later = streams.differences.lock().clone();
        let later = later.into_iter().filter(move |_| request.differences);
        let maps = [member.map()].into_iter().chain(later).map(Ok);
        match streams.are_short.load(Ordering::SeqCst) {
            true => One(member.map()),
            false => Many(stream::iter(maps).chain(stream::pending()).boxed()),
        }
    });
    node.on("Cluster/Status", |member, ()| {
        One(v1::StatusResponse { node_id: member.id, version: "test".into(), ..<_>::default() })
    });
    scripted!(node, "Cluster/CreateKeyspace", Create, |_| <_>::default(),
        Reply::Keyspace(new) => One(v1::CreateKeyspaceResponse { keyspace: Some(new) }));
    scripted!(node, "Cluster/AlterKeyspace", Alter, |_| <_>::default(),
        Reply::Keyspace(new) => One(v1::AlterKeyspaceResponse { keyspace: Some(new) }));
}

impl Member {
    /// Records the cluster and the token of a request.
    fn note(&self, _method: &str, metadata: &MetadataMap) -> Option<Status> {
        let cluster = metadata.get(cluster_id::KEY);
        let cluster = cluster.and_then(|value| cluster_id::parse(value.as_bytes()));
        self.shared.named.lock().push(cluster);
        let token = metadata.get("authorization");
        if token.is_some() || cluster != Some(cluster_id::NO_CLUSTER) {
            self.shared.shown.lock().push(token.map(|token| token.to_str().unwrap().to_owned()));
        }
        None
    }

    fn map(&self) -> v1::MapResponse {
        let late = self.shared.late.lock();
        late.get(&self.id).map_or_else(|| (&*self.shared.map.lock()).into(), Into::into)
    }

    fn take(&self, call: &Call) -> Reply {
        let mut log = self.shared.log.lock();
        let kind = std::mem::discriminant(call);
        let before = log.iter().filter(|(_, c)| std::mem::discriminant(c) == kind).count();
        log.push((self.id, call.clone()));
        drop(log);
        (self.handler)(self.id, call, before)
    }

    fn watch(&self, first: v1::WatchRequest) -> Answer<v1::WatchResponse> {
        let Some(v1::watch_request::Request::Create(create)) = first.request else {
            return Refusal(Status::invalid_argument("no create"));
        };
        let messages = match self.take(&Call::Watch(create)) {
            Reply::Watched(messages) => stream::iter(messages).boxed(),
            Reply::Watching(messages) => messages,
            Reply::Refuse(status) => return Refusal(status),
            _ => panic!("the reply does not fit a watch"),
        };
        // The stream stays open after the last message, like that of a real watch.
        let end = End(self.shared.watch_ended.clone());
        let open = messages.chain(stream::pending()).inspect(move |_| {
            let _part_of_it = &end;
        });
        Many(open.boxed())
    }
}
