//! Builders of transactions, and a keyspace to run them in through the gateway of a node.

use bytes::Bytes;
use holdfast_gateway::api::{
    ApiError, CallContext, Get, Session as _, SessionByKey, SessionSubject, SessionTag, Write,
};
use holdfast_gateway::auth::Identity;
use holdfast_kv::command::{self, Txn, TxnOperation, TxnStep};
use holdfast_kv::{Entry, Outcome, TxnOutcome};
use holdfast_model::{ClientId, position};
use holdfast_runtime::Deadline;
use holdfast_testnode::{PATIENCE, eventually};
use holdfast_wire::v1::{self, cluster_client::ClusterClient};

use super::harness::Running;

/// A keyspace as one node serves it.
#[derive(Clone, Copy)]
pub struct Keyspace<'a> {
    pub node: &'a Running,
    pub name: &'static str,
}

impl<'a> Keyspace<'a> {
    /// Creates a keyspace whose ranges split on request.
    pub async fn create(node: &'a Running, name: &'static str, ranges: u32) -> Self {
        let splits = v1::Splits::Manual.into();
        let create =
            v1::CreateKeyspaceRequest { name: name.into(), ranges, splits, ..<_>::default() };
        let cluster = ClusterClient::new(node.channel().await);
        eventually("the keyspace is created", || async {
            let created = cluster.clone().create_keyspace(create.clone()).await;
            created.err().is_none_or(|status| status.code() == tonic::Code::AlreadyExists)
        })
        .await;
        Self { node, name }
    }

    pub async fn alter(self, request: v1::AlterKeyspaceRequest) {
        let request = v1::AlterKeyspaceRequest { name: self.name.into(), ..request };
        ClusterClient::new(self.node.channel().await).alter_keyspace(request).await.unwrap();
    }

    pub async fn split_into(self, ranges: u32) {
        self.alter(v1::AlterKeyspaceRequest { ranges: Some(ranges), ..<_>::default() }).await;
        eventually("the ranges have split", || async {
            let map = self.node.node.gateway().known_map();
            map.ranges_of(self.name).unwrap().len() == ranges as usize
        })
        .await;
    }

    /// Opens a session in the range of `key`, and returns the tag of its first operation.
    pub async fn open(self, client: u8, key: &str) -> Result<SessionTag, ApiError> {
        let client = ClientId::from_bytes(&[client; 16]).unwrap();
        let subject = SessionSubject::Key(bytes(key));
        let session = SessionByKey { keyspace: self.name.into(), subject, client };
        self.node.node.gateway().open_for(&call(), session).await?;
        Ok(SessionTag { client, seq: 1, watermark: 1 })
    }

    pub async fn send(
        self,
        call: &CallContext,
        txn: &Txn,
        session: Option<SessionTag>,
    ) -> Result<TxnOutcome, ApiError> {
        let write = Write { keyspace: self.name.into(), operation: txn.clone().into(), session };
        match self.node.node.gateway().write(call, write).await?.value {
            Outcome::Txn(outcome) => Ok(outcome),
            other => panic!("{other:?}"),
        }
    }

    pub async fn run(
        self,
        steps: impl IntoIterator<Item = TxnStep>,
    ) -> Result<TxnOutcome, ApiError> {
        self.send(&call(), &txn(steps), None).await
    }

    pub async fn entry(self, key: &str) -> Option<Entry> {
        let get = Get { keyspace: self.name.into(), key: bytes(key), ..Get::default() };
        let call = CallContext { identity: Identity::system(), ..call() };
        self.node.node.gateway().get(&call, get).await.unwrap().value.entry
    }

    /// Returns the value of a key; empty if it does not exist.
    pub async fn value(self, key: &str) -> Bytes {
        self.entry(key).await.unwrap_or_default().value
    }
}

pub fn call() -> CallContext {
    CallContext {
        identity: Identity::ANONYMOUS,
        deadline: Deadline::after(PATIENCE),
        direct: false,
    }
}

/// Returns a key with `prefix` in each quarter of the ring.
pub fn quarters(prefix: &str) -> [String; 4] {
    [0, 1, 2, 3].map(|quarter| {
        let mut keys = (0..1_000).map(|number| format!("{prefix}{number}"));
        keys.find(|key| position(key.as_bytes()) >> 62 == quarter).unwrap()
    })
}

pub fn bytes(text: &str) -> Bytes {
    text.to_owned().into()
}

pub fn txn(steps: impl IntoIterator<Item = TxnStep>) -> Txn {
    Txn { success: steps.into_iter().collect(), ..Txn::default() }
}

pub fn get(key: &str) -> TxnStep {
    TxnOperation::Get(command::Get { key: bytes(key) }).into()
}

pub fn put(key: &str, value: impl Into<Bytes>) -> TxnStep {
    TxnOperation::Put(command::Put { key: bytes(key), value: value.into(), ..<_>::default() })
        .into()
}

pub fn add(key: &str, delta: i64) -> TxnStep {
    TxnOperation::Increment(command::Increment { key: bytes(key), delta, ..<_>::default() }).into()
}

pub fn delete(key: &str) -> TxnStep {
    TxnOperation::Delete(command::Delete { key: bytes(key), ..<_>::default() }).into()
}

pub fn read_range(start: &str, end: &str, limit: u32) -> TxnStep {
    let (start, end) = (bytes(start), bytes(end));
    TxnOperation::Range(command::RangeRead { start, end, limit, ..<_>::default() }).into()
}

pub fn delete_range(start: &str, end: &str) -> TxnStep {
    let (start, end) = (bytes(start), bytes(end));
    TxnOperation::DeleteRange(command::DeleteRange { start, end, return_previous: true }).into()
}
