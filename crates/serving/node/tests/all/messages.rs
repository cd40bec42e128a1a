//! Builders of the gRPC messages of transactions, and clients that send them to one keyspace.

use bytes::Bytes;
use holdfast_wire::v1::compare::{Operator, Target};
use holdfast_wire::v1::lease_client::LeaseClient;
use holdfast_wire::v1::txn_operation::Operation;
use holdfast_wire::v1::{self, batch_write_item};
use tonic::transport::Channel;
use tonic::{Request, Status};

use super::harness::{Kv, Running};
use super::transacting::bytes;

/// The gRPC clients of one caller for one keyspace.
pub struct Caller {
    pub kv: Kv,
    pub leases: LeaseClient<Channel>,
    pub keyspace: String,
    /// Its API key, if the cluster has users.
    pub token: Option<String>,
}

impl Caller {
    pub async fn new(node: &Running, keyspace: &str) -> Self {
        let (kv, leases) = (node.kv().await, LeaseClient::new(node.channel().await));
        Self { kv, leases, keyspace: keyspace.to_owned(), token: None }
    }

    pub fn request<M>(&self, message: M) -> Request<M> {
        let mut request = Request::new(message);
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.parse().unwrap());
        }
        request
    }

    pub async fn get(&self, key: &str) -> Option<v1::Entry> {
        let get =
            v1::GetRequest { keyspace: self.keyspace.clone(), ..super::harness::get(bytes(key)) };
        self.kv.clone().get(self.request(get)).await.unwrap().into_inner().entry
    }

    pub async fn put(&self, put: v1::PutRequest) -> Result<v1::PutResponse, Status> {
        let put = v1::PutRequest { keyspace: self.keyspace.clone(), ..put };
        Ok(self.kv.clone().put(self.request(put)).await?.into_inner())
    }

    /// Puts `key` with a lease, or without one if that is 0.
    pub async fn attach(&self, key: &str, lease_id: u64) -> Result<v1::PutResponse, Status> {
        self.put(v1::PutRequest { lease_id, ..super::harness::put(bytes(key), "1") }).await
    }

    pub async fn increment(&self, add: v1::IncrementRequest) -> Result<i64, Status> {
        let add = v1::IncrementRequest { keyspace: self.keyspace.clone(), ..add };
        Ok(self.kv.clone().increment(self.request(add)).await?.into_inner().value)
    }

    pub async fn send(&self, txn: v1::TxnRequest) -> Result<v1::TxnResponse, Status> {
        let txn = v1::TxnRequest { keyspace: self.keyspace.clone(), ..txn };
        Ok(self.kv.clone().txn(self.request(txn)).await?.into_inner())
    }

    pub async fn txn(
        &self,
        compares: impl IntoIterator<Item = v1::Compare>,
        steps: impl IntoIterator<Item = Operation>,
    ) -> Result<v1::TxnResponse, Status> {
        self.send(txn(compares, steps)).await
    }

    pub async fn batch(
        &self,
        items: impl IntoIterator<Item = batch_write_item::Operation>,
    ) -> Result<Vec<v1::BatchWriteResult>, Status> {
        let item = |operation| v1::BatchWriteItem { operation: Some(operation), ..<_>::default() };
        let (keyspace, items) = (self.keyspace.clone(), items.into_iter().map(item).collect());
        let batch = v1::BatchWriteRequest { keyspace, items, ..<_>::default() };
        Ok(self.kv.clone().batch_write(self.request(batch)).await?.into_inner().results)
    }

    /// Reads an interval in a transaction.
    pub async fn read(&self, start: &str, end: &str) -> v1::TxnResult {
        let read = v1::TxnGetRange { start: bytes(start), end: bytes(end), limit: 0 };
        self.txn([], [Operation::GetRange(read)]).await.unwrap().results.remove(0)
    }

    /// Grants a lease in the range of `key`.
    pub async fn grant(&self, key: &str, ttl_ms: u64) -> u64 {
        let (keyspace, key) = (self.keyspace.clone(), bytes(key));
        let grant = v1::LeaseGrantRequest { keyspace, key, ttl_ms, ..<_>::default() };
        self.leases.clone().grant(self.request(grant)).await.unwrap().into_inner().lease_id
    }

    /// Revokes a lease, and returns the number of deleted keys.
    pub async fn revoke(&self, lease_id: u64) -> Result<u64, Status> {
        let keyspace = self.keyspace.clone();
        let revoke = v1::LeaseRevokeRequest { keyspace, lease_id, session: None };
        Ok(self.leases.clone().revoke(self.request(revoke)).await?.into_inner().deleted)
    }

    /// Returns the keys of a lease, unless it does not exist.
    pub async fn keys_of(&self, lease_id: u64) -> Result<Option<Vec<Bytes>>, Status> {
        let keyspace = self.keyspace.clone();
        let request = v1::LeaseTimeToLiveRequest { keyspace, lease_id, keys: true };
        let lease = self.leases.clone().time_to_live(self.request(request)).await?.into_inner();
        Ok(lease.found.then_some(lease.keys))
    }
}

pub fn txn(
    compares: impl IntoIterator<Item = v1::Compare>,
    steps: impl IntoIterator<Item = Operation>,
) -> v1::TxnRequest {
    let step = |operation| v1::TxnOperation { operation: Some(operation) };
    let (compares, success) =
        (compares.into_iter().collect(), steps.into_iter().map(step).collect());
    v1::TxnRequest { compares, success, ..<_>::default() }
}

/// Returns the compare that an interval has the keys of `digest`, or no keys without one.
pub fn unchanged(start: &str, end: &str, digest: Option<v1::KeysDigest>) -> v1::Compare {
    let target = Some(Target::Interval(v1::CompareInterval { end: bytes(end), digest }));
    v1::Compare { key: bytes(start), operator: Operator::Equal.into(), target }
}

pub fn leased(key: &str, lease_id: u64) -> v1::TxnPut {
    v1::TxnPut { key: bytes(key), value: "1".into(), lease_id, ..<_>::default() }
}

pub fn store(key: &str) -> Operation {
    Operation::Put(leased(key, 0))
}

pub fn clear(start: &str, end: &str) -> Operation {
    Operation::DeleteRange(v1::TxnDeleteRange { start: bytes(start), end: bytes(end) })
}
