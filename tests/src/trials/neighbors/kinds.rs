//! The table of the kinds of requests that neighbors send.
//!
//! A *kind* is a sequence of requests that a client repeats, such as acquiring and releasing a
//! lock. The initial keys of a neighbor are `k/0`, `k/1`, …. Keys that a kind adds and deletes are
//! below `k/` too, so that lists and watches include them.

use std::fmt;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::{BufMut, Bytes};
use holdfast_testkit::Random;
use holdfast_wire::etcd::{etcdserverpb as pb, v3electionpb, v3lockpb};
use holdfast_wire::v1;
use http::Method;
use prost::Message;
use serde_json::Value;

use Api::{Etcd, Grpc, Json, Rest};

pub(super) const PASSWORD: &str = "greedy-password";
/// Maximum size of the values in a batch or transaction, which etcd's limit of 1.5 MiB allows.
const BATCH_BYTES_MAX: usize = 1 << 20;
/// Maximum number of operations in a transaction.
const STEPS_MAX: usize = 128;
/// Maximum number of operations in a native batch, and of watches on a native stream.
const ITEMS_MAX: usize = 1_000;
/// The first key of the interval with all keys, and its end, in JSON.
const ALL_JSON: &str = r#""key":"ay8=","range_end":"azA=""#;

/// Builds a message whose other fields have their defaults.
macro_rules! message {
    ($module:ident::$type:ident { $($field:ident $(: $value:expr)?),* $(,)? }) => {{
        #[allow(clippy::needless_update)]
        let message = $module::$type { $($field $(: $value)?,)* ..Default::default() };
        message
    }};
}

/// Builds a request of the etcd API over gRPC.
macro_rules! etcd {
    ($method:literal, $type:ident $fields:tt) => {
        grpc(concat!("/etcdserverpb.", $method), [message!(pb::$type $fields)])
    };
}

/// Builds a request of the native gRPC API, for the keyspace of an input.
macro_rules! native {
    ($input:ident, $method:literal, $type:ident { $($fields:tt)* }) => {{
        let message = message!(v1::$type { keyspace: $input.data.keyspace.clone(), $($fields)* });
        grpc(concat!("/holdfast.v1.", $method), [message])
    }};
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Api {
    Grpc,
    Rest,
    /// The etcd API over gRPC.
    Etcd,
    /// The etcd API over HTTP/1.1.
    Json,
}

pub(super) struct Kind {
    pub api: Api,
    pub name: &'static str,
    pub steps: &'static [fn(&Input) -> Request],
}

/// The keys and the value of a neighbor.
pub(super) struct Data {
    keyspace: String,
    keys: usize,
    /// Random letters, which hardly compress, and are valid as JSON text and as base64.
    value: Bytes,
    /// The same as text.
    text: String,
}

/// Everything that a request depends on.
#[derive(Clone)]
pub(super) struct Input {
    pub data: Arc<Data>,
    /// Number of keys in a batch, or of watches on a stream.
    pub items: usize,
    pub client: usize,
    /// Number of times that the client has begun the steps of its kind.
    pub round: usize,
    /// The beginning of the response to the first step.
    pub first_response: Bytes,
}

pub(super) struct Request {
    pub method: Method,
    pub path: String,
    pub body: Bytes,
    /// Whether the client keeps its side of the stream open after the body.
    pub is_open: bool,
}

#[rustfmt::skip]
pub(super) const KINDS: &[Kind] = &[
    kind(Grpc, "get", &[|i| native!(i, "Kv/Get", GetRequest { key: i.key().into() })]),
    kind(Grpc, "put", &[|i| native_put(i, i.key(), 0)]),
    kind(Grpc, "insert", &[|i| native_put(i, i.new_key(), 0)]),
    kind(Grpc, "scan", &[|i| native!(i, "Kv/Scan", ScanRequest { prefix: "k/".into() })]),
    kind(Grpc, "batch-get", &[|i| native!(i, "Kv/BatchGet", BatchGetRequest {
        keys: i.keys(i.items).map(Bytes::from).collect()
    })]),
    kind(Grpc, "batch-put", &[|i| native_batch(i, i.keys(i.batch(ITEMS_MAX)))]),
    kind(Grpc, "delete", &[
        |i| native_batch(i, i.new_keys(ITEMS_MAX)),
        |i| native!(i, "Kv/Delete", DeleteRequest { key: i.new_key().into(), prefix: true }),
    ]),
    kind(Grpc, "txn", &[|i| native_txn(i, i.keys(i.batch(STEPS_MAX)))]),
    kind(Grpc, "cas", &[
        |i| native!(i, "Kv/Get", GetRequest { key: "counter".into() }),
        native_cas,
        |i| native!(i, "Kv/Increment", IncrementRequest { key: "counter".into(), delta: 1 }),
    ]),
    kind(Grpc, "session", &[|i| native!(i, "Session/Open", SessionOpenRequest {
        client_id: i.uuid(), key: i.key().into()
    })]),
    kind(Grpc, "lease", &[
        |i| native!(i, "Lease/Grant", LeaseGrantRequest { key: i.new_key().into(), ttl_ms: 2_000 }),
        |i| native_put(i, i.new_key(), native_lease(i)),
        |i| native!(i, "Lease/KeepAlive", LeaseKeepAliveRequest { lease_id: native_lease(i) }),
        |i| native!(i, "Lease/Revoke", LeaseRevokeRequest { lease_id: native_lease(i) }),
    ]),
    kind(Grpc, "lock", &[
        |i| native!(i, "Lock/Acquire", LockAcquireRequest {
            name: i.key().into(), owner: i.uuid(), ttl_ms: 2_000, wait: true
        }),
        |i| native!(i, "Lock/Release", LockReleaseRequest {
            name: i.key().into(), owner: i.uuid(),
            fencing_token: i.first::<v1::LockAcquireResponse>().fencing_token
        }),
    ]),
    kind(Grpc, "watch", &[|i| native_watch(i, "k/".into(), 0)]),
    kind(Grpc, "watch-history", &[|i| native_watch(i, i.key(), 1)]),
    kind(Grpc, "login", &[|i| grpc("/holdfast.v1.Auth/Login", [
        v1::LoginRequest { name: i.data.keyspace.clone(), password: PASSWORD.into() },
    ])]),

    kind(Rest, "get", &[|i| rest(i, Method::GET, &format!("keys/{}?", i.key()), "")]),
    kind(Rest, "put", &[|i| rest(i, Method::PUT, &format!("keys/{}?", i.key()), i.value())]),
    kind(Rest, "list", &[|i| rest(i, Method::GET, "keys?prefix=k/&", "")]),
    kind(Rest, "history", &[|i| rest(i, Method::GET, &format!("history?key={}&", i.key()), "")]),
    kind(Rest, "batch-get", &[|i| {
        let keys = join(i.keys(i.items), |key| format!(r#""{key}""#));
        rest(i, Method::POST, "mget?", format!(r#"{{"keys":[{keys}]}}"#))
    }]),
    kind(Rest, "batch-put", &[|i| {
        let entries = join(i.keys(i.batch(ITEMS_MAX)), |key| i.rest_entry(&key));
        rest(i, Method::POST, "mset?", format!(r#"{{"entries":[{entries}]}}"#))
    }]),
    kind(Rest, "delete", &[
        |i| rest(i, Method::PUT, &format!("keys/{}?", i.new_key()), i.value()),
        |i| rest(i, Method::DELETE, &format!("keys/{}?", i.new_key()), ""),
    ]),
    kind(Rest, "txn", &[|i| {
        let put = |key: String| format!(r#"{{"put":{}}}"#, i.rest_entry(&key));
        let puts = join(i.keys(i.batch(STEPS_MAX)), put);
        rest(i, Method::POST, "txn?", format!(r#"{{"then":[{puts}]}}"#))
    }]),
    kind(Rest, "lock", &[
        |i| rest_lock(i, Method::POST, "ttl=2s&wait=5s&"),
        |i| rest_lock(i, Method::DELETE, ""),
    ]),
    kind(Rest, "watch", &[|i| rest(i, Method::GET, "watch?prefix=k/&", "")]),

    kind(Etcd, "get", &[|i| etcd!("KV/Range", RangeRequest { key: i.key().into() })]),
    kind(Etcd, "put", &[|i| etcd!("KV/Put", PutRequest { key: i.key().into(), value: i.value() })]),
    kind(Etcd, "list", &[|_| grpc("/etcdserverpb.KV/Range", [etcd_all()])]),
    kind(Etcd, "list-stream", &[|_| grpc("/etcdserverpb.KV/RangeStream", [etcd_all()])]),
    kind(Etcd, "sorted-list", &[|_| grpc("/etcdserverpb.KV/Range", [pb::RangeRequest {
        sort_order: pb::range_request::SortOrder::Descend.into(),
        sort_target: pb::range_request::SortTarget::Value.into(),
        ..etcd_all()
    }])]),
    kind(Etcd, "delete", &[
        |i| etcd_txn(i, Vec::new(), i.new_keys(STEPS_MAX)),
        |i| etcd!("KV/DeleteRange", DeleteRangeRequest {
            key: i.new_key().into(), range_end: (i.new_key() + "~").into(), prev_kv: true
        }),
    ]),
    kind(Etcd, "txn", &[|i| etcd_txn(i, Vec::new(), i.keys(i.batch(STEPS_MAX)))]),
    kind(Etcd, "cas", &[
        |i| etcd!("KV/Range", RangeRequest { key: i.key().into(), keys_only: true }),
        etcd_cas,
    ]),
    kind(Etcd, "grant", &[|_| etcd!("Lease/LeaseGrant", LeaseGrantRequest { ttl: 3_600 })]),
    kind(Etcd, "lease", &[
        etcd_grant,
        |i| etcd!("KV/Put", PutRequest {
            key: i.new_key().into(), value: i.value(), lease: etcd_lease(i)
        }),
        |i| etcd!("Lease/LeaseKeepAlive", LeaseKeepAliveRequest { id: etcd_lease(i) }),
        |_| etcd!("Lease/LeaseLeases", LeaseLeasesRequest {}),
    ]),
    kind(Etcd, "lock", &[
        etcd_grant,
        |i| grpc("/v3lockpb.Lock/Lock", [
            v3lockpb::LockRequest { name: i.key().into(), lease: etcd_lease(i) },
        ]),
        etcd_revoke,
    ]),
    kind(Etcd, "election", &[
        etcd_grant,
        |i| grpc("/v3electionpb.Election/Campaign", [v3electionpb::CampaignRequest {
            name: i.key().into(), lease: etcd_lease(i), value: i.value(),
        }]),
        etcd_revoke,
    ]),
    kind(Etcd, "watch", &[|i| etcd_watch(i, 0)]),
    kind(Etcd, "watch-history", &[|i| etcd_watch(i, 1)]),
    kind(Etcd, "compact", &[
        |i| etcd!("KV/Put", PutRequest { key: i.key().into(), value: i.value() }),
        |i| etcd!("KV/Compact", CompactionRequest {
            revision: i.first::<pb::PutResponse>().header.map_or(0, |header| header.revision)
        }),
        |_| etcd!("Maintenance/Defragment", DefragmentRequest {}),
    ]),
    kind(Etcd, "hash", &[
        |_| etcd!("Maintenance/Status", StatusRequest {}),
        |_| etcd!("Maintenance/HashKV", HashKvRequest {}),
    ]),
    kind(Etcd, "snapshot", &[|_| etcd!("Maintenance/Snapshot", SnapshotRequest {})]),
    kind(Etcd, "login", &[|_| etcd!("Auth/Authenticate", AuthenticateRequest {
        name: "root".into(), password: PASSWORD.into()
    })]),

    kind(Json, "get", &[|i| json("kv/range", format!(r#""key":"{}""#, STANDARD.encode(i.key())))]),
    kind(Json, "put", &[|i| json("kv/put", i.json_entry(&i.key()))]),
    kind(Json, "list", &[|_| json("kv/range", ALL_JSON)]),
    kind(Json, "txn", &[|i| {
        let put = |key: String| format!(r#"{{"request_put":{{{}}}}}"#, i.json_entry(&key));
        json("kv/txn", format!(r#""success":[{}]"#, join(i.keys(i.batch(STEPS_MAX)), put)))
    }]),
    kind(Json, "lease", &[
        |_| json("lease/grant", r#""TTL":2"#),
        |i| {
            let granted: Value = serde_json::from_slice(&i.first_response).unwrap_or_default();
            json("lease/keepalive", format!(r#""ID":{}"#, granted["ID"]))
        },
    ]),
    kind(Json, "watch", &[|i| {
        let create = format!(r#"{{"create_request":{{{ALL_JSON}}}}}"#);
        http(Method::POST, "/v3/watch".into(), create.repeat(i.items))
    }]),
    kind(Json, "snapshot", &[|_| json("maintenance/snapshot", "")]),
];

const fn kind(api: Api, name: &'static str, steps: &'static [fn(&Input) -> Request]) -> Kind {
    Kind { api, name, steps }
}

impl Api {
    pub fn is_grpc(self) -> bool {
        matches!(self, Grpc | Etcd)
    }
}

impl Kind {
    pub fn is_watch(&self) -> bool {
        self.name.starts_with("watch")
    }

    /// Whether a tenant, or else a native keyspace, can send this kind. A tenant has no native
    /// locks, is not a user of the cluster, and cannot connect to the HTTP port.
    pub fn suits(&self, is_tenant: bool) -> bool {
        match self.api {
            Etcd | Json => is_tenant,
            Rest => !is_tenant,
            Grpc => !is_tenant || !matches!(self.name, "lock" | "login"),
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", format!("{:?}", self.api).to_lowercase(), self.name)
    }
}

impl Data {
    pub fn new(keyspace: &str, keys: usize, value_bytes: usize) -> Self {
        let mut bytes = vec![0; value_bytes / 4 * 3];
        Random::new(0).fill(&mut bytes);
        let text = STANDARD.encode(bytes);
        Self { keyspace: keyspace.to_owned(), keys, value: text.clone().into(), text }
    }
}

impl Input {
    pub fn new(data: Arc<Data>, items: usize) -> Self {
        Self { data, items, client: 0, round: 0, first_response: Bytes::new() }
    }

    /// Returns a number that no other client or round of the load has.
    fn id(&self) -> u64 {
        (self.client as u64) << 32 | self.round as u64
    }

    /// Returns 16 bytes that no other client or round of the load has.
    fn uuid(&self) -> Bytes {
        format!("{:016x}", self.id()).into()
    }

    /// Returns up to `count` distinct initial keys, which vary with the client and the round.
    fn keys(&self, count: usize) -> impl Iterator<Item = String> + use<> {
        let keys = self.data.keys;
        let first = Random::new(self.id()).below(keys as u64) as usize;
        (first..first + count.min(keys)).map(move |number| format!("k/{}", number % keys))
    }

    fn key(&self) -> String {
        self.keys(1).collect()
    }

    /// Returns a key of this client and round, which is a prefix of no other round's key.
    fn new_key(&self) -> String {
        format!("k/new{:016x}", self.id())
    }

    /// Returns the keys of a batch below [`Input::new_key`].
    fn new_keys(&self, count_max: usize) -> impl Iterator<Item = String> + use<> {
        let prefix = self.new_key();
        (0..self.batch(count_max)).map(move |number| format!("{prefix}/{number}"))
    }

    /// Returns the number of puts in a batch.
    fn batch(&self, count_max: usize) -> usize {
        self.items.min(count_max).min(BATCH_BYTES_MAX / self.data.value.len()).max(1)
    }

    fn value(&self) -> Bytes {
        self.data.value.clone()
    }

    fn rest_entry(&self, key: &str) -> String {
        format!(r#"{{"key":"{key}","value":"{}"}}"#, self.data.text)
    }

    fn json_entry(&self, key: &str) -> String {
        format!(r#""key":"{}","value":"{}""#, STANDARD.encode(key), self.data.text)
    }

    /// Decodes the gRPC response to the first step, which must be short.
    fn first<M: Message + Default>(&self) -> M {
        M::decode(self.first_response.get(5..).unwrap_or_default()).unwrap_or_default()
    }
}

/// Returns the requests that store the initial keys.
pub(super) fn fill(data: &Arc<Data>) -> impl Iterator<Item = Request> + use<> {
    let input = Input::new(data.clone(), STEPS_MAX);
    let (keys, count) = (data.keys, input.batch(STEPS_MAX));
    (0..keys).step_by(count).map(move |first| {
        native_txn(&input, (first..keys.min(first + count)).map(|number| format!("k/{number}")))
    })
}

/// Returns the requests that enable a tenant's own users. Its certificate identifies `root`.
pub(super) fn enable_etcd_users() -> [Request; 3] {
    let root = || "root".to_owned();
    [
        etcd!("Auth/UserAdd", AuthUserAddRequest { name: root(), password: PASSWORD.into() }),
        etcd!("Auth/UserGrantRole", AuthUserGrantRoleRequest { user: root(), role: root() }),
        etcd!("Auth/AuthEnable", AuthEnableRequest {}),
    ]
}

fn native_put(input: &Input, key: String, lease_id: u64) -> Request {
    native!(input, "Kv/Put", PutRequest { key: key.into(), value: input.value(), lease_id })
}

fn native_cas(input: &Input) -> Request {
    let kind = match input.first::<v1::GetResponse>().entry {
        Some(entry) => v1::condition::Kind::IfRevision(entry.revision),
        None => v1::condition::Kind::IfAbsent(true),
    };
    let condition = Some(v1::Condition { kind: Some(kind) });
    native!(input, "Kv/Put", PutRequest { key: "counter".into(), value: "0".into(), condition })
}

fn native_batch(input: &Input, keys: impl Iterator<Item = String>) -> Request {
    let put = |key| Some(v1::batch_write_item::Operation::Put(txn_put(input, key)));
    let items = keys.map(|key| message!(v1::BatchWriteItem { operation: put(key) }));
    native!(input, "Kv/BatchWrite", BatchWriteRequest { items: items.collect() })
}

fn native_txn(input: &Input, keys: impl Iterator<Item = String>) -> Request {
    let put = |key| Some(v1::txn_operation::Operation::Put(txn_put(input, key)));
    let steps = keys.map(|key| v1::TxnOperation { operation: put(key) });
    native!(input, "Kv/Txn", TxnRequest { success: steps.collect() })
}

fn txn_put(input: &Input, key: String) -> v1::TxnPut {
    message!(v1::TxnPut { key: key.into(), value: input.value() })
}

fn native_lease(input: &Input) -> u64 {
    input.first::<v1::LeaseGrantResponse>().lease_id
}

/// Returns a stream of watches. Only those from now on cover a prefix, because each range has its
/// own revisions.
fn native_watch(input: &Input, key: String, from_revision: u64) -> Request {
    let creates = (1..=input.items.min(ITEMS_MAX) as u64).map(|watch_id| {
        let (keyspace, key) = (input.data.keyspace.clone(), key.clone().into());
        let prefix = from_revision == 0;
        let create =
            v1::WatchCreate { watch_id, keyspace, key, prefix, from_revision, ..<_>::default() };
        v1::WatchRequest { request: Some(v1::watch_request::Request::Create(create)) }
    });
    Request { is_open: true, ..grpc("/holdfast.v1.Kv/Watch", creates) }
}

fn rest_lock(input: &Input, method: Method, query: &str) -> Request {
    let path = format!("locks/{}?{query}", input.key().replace('/', "-"));
    rest(input, method, &path, format!(r#"{{"owner":"{}"}}"#, input.new_key()))
}

fn etcd_all() -> pb::RangeRequest {
    message!(pb::RangeRequest { key: "k/".into(), range_end: "k0".into() })
}

fn etcd_txn(
    input: &Input,
    compare: Vec<pb::Compare>,
    keys: impl Iterator<Item = String>,
) -> Request {
    let success = keys.map(|key| {
        let put = message!(pb::PutRequest { key: key.into(), value: input.value() });
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    });
    etcd!("KV/Txn", TxnRequest { compare, success: success.collect() })
}

fn etcd_cas(input: &Input) -> Request {
    let revision = input.first::<pb::RangeResponse>().kvs.first().map_or(0, |kv| kv.mod_revision);
    let compare = message!(pb::Compare {
        key: input.key().into(),
        target: pb::compare::CompareTarget::Mod.into(),
        target_union: Some(pb::compare::TargetUnion::ModRevision(revision))
    });
    etcd_txn(input, vec![compare], input.keys(1))
}

fn etcd_grant(_: &Input) -> Request {
    etcd!("Lease/LeaseGrant", LeaseGrantRequest { ttl: 2 })
}

fn etcd_revoke(input: &Input) -> Request {
    etcd!("Lease/LeaseRevoke", LeaseRevokeRequest { id: etcd_lease(input) })
}

fn etcd_lease(input: &Input) -> i64 {
    input.first::<pb::LeaseGrantResponse>().id
}

fn etcd_watch(input: &Input, start_revision: i64) -> Request {
    let pb::RangeRequest { key, range_end, .. } = etcd_all();
    let prev_kv = input.client % 2 == 1;
    let create =
        pb::WatchCreateRequest { key, range_end, start_revision, prev_kv, ..<_>::default() };
    let request_union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    let creates = std::iter::repeat_n(pb::WatchRequest { request_union }, input.items);
    Request { is_open: true, ..grpc("/etcdserverpb.Watch/Watch", creates) }
}

fn grpc(path: &str, messages: impl IntoIterator<Item = impl Message>) -> Request {
    let mut body = Vec::new();
    for message in messages {
        let length = message.encoded_len();
        body.reserve(5 + length);
        body.put_u8(0);
        body.put_u32(length as u32);
        message.encode(&mut body).expect("a vector grows");
    }
    http(Method::POST, path.to_owned(), body)
}

/// Returns a REST request. `path` ends where another query parameter can follow.
fn rest(input: &Input, method: Method, path: &str, body: impl Into<Bytes>) -> Request {
    http(method, format!("/v1/{path}keyspace={}", input.data.keyspace), body)
}

/// Returns a request of etcd's JSON gateway, whose body is an object with `fields`.
fn json(path: &str, fields: impl fmt::Display) -> Request {
    http(Method::POST, format!("/v3/{path}"), format!("{{{fields}}}"))
}

fn http(method: Method, path: String, body: impl Into<Bytes>) -> Request {
    Request { method, path, body: body.into(), is_open: false }
}

fn join(keys: impl Iterator<Item = String>, item: impl Fn(String) -> String) -> String {
    keys.map(item).collect::<Vec<_>>().join(",")
}
