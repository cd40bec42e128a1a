//! Discovers the limits of a running etcd, which its API does not report, by sending probe
//! requests.
//!
//! etcd checks the size of a request and its number of operations before it notices an empty key.
//! So it rejects every such request without executing it, and its error shows the limit.

use holdfast_model::limits::{
    REQUEST_BYTES_MAX, TRANSACTION_OPERATIONS_MAX, TRANSACTION_OPERATIONS_RAISED_MAX,
};
use holdfast_wire::etcd::etcdserverpb::kv_client::KvClient;
use holdfast_wire::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use holdfast_wire::etcd::etcdserverpb::{Compare, RangeRequest, StatusRequest, TxnRequest};
use tonic::{Code, Status};

use super::ALL_KEYS;
use super::link::MemberConnection;
use crate::settings::{COMPACTOR_KEY, REQUEST_BYTES_DEFAULT, SourceSettings};

/// The size by which etcd lets a gRPC message exceed `--max-request-bytes`.
const GRPC_OVERHEAD_BYTES: u64 = 512 << 10;
const EMPTY_KEY: &str = "key is not provided";

/// Returns the settings of one member. Changes nothing.
pub async fn settings(link: &MemberConnection) -> Result<SourceSettings, Status> {
    let count = RangeRequest { key: ALL_KEYS, count_only: true, ..RangeRequest::default() };
    let all = link.range(RangeRequest { range_end: ALL_KEYS, ..count.clone() }).await?;
    // Kubernetes writes this key when it compacts etcd.
    let compactor = link.range(RangeRequest { key: COMPACTOR_KEY.into(), ..count.clone() }).await?;
    let is_compacted = match link.range(RangeRequest { revision: 1, ..count }).await {
        Err(status) if status.message().contains("has been compacted") => true,
        read => read.map(|_| false)?,
    };
    let mut maintenance = MaintenanceClient::new(link.channel.clone());
    let status = maintenance.status(link.request(StatusRequest {})).await?.into_inner();
    Ok(SourceSettings {
        transaction_operations: operations_max(link).await?,
        request_bytes: request_bytes_max(link).await?,
        quota_bytes: status.db_size_quota.try_into().unwrap_or(0),
        used_bytes: status.db_size_in_use.try_into().unwrap_or(0),
        keys: all.count.try_into().unwrap_or(0),
        is_compacted,
        has_compactor: compactor.count > 0,
    })
}

/// Returns `--max-txn-ops` by bisection. The result is capped at one more than the highest limit
/// that a Holdfast keyspace can have.
async fn operations_max(link: &MemberConnection) -> Result<u64, Status> {
    let (mut allowed, mut refused) = (0, TRANSACTION_OPERATIONS_RAISED_MAX + 2);
    // The default takes two requests.
    let mut guesses = [TRANSACTION_OPERATIONS_MAX, TRANSACTION_OPERATIONS_MAX + 1].into_iter();
    while allowed + 1 < refused {
        let count =
            guesses.find(|guess| *guess < refused).unwrap_or(usize::midpoint(allowed, refused));
        let txn = TxnRequest { compare: vec![Compare::default(); count], ..TxnRequest::default() };
        match KvClient::new(link.channel.clone()).txn(link.request(txn)).await {
            Err(status) if status.message().contains("too many operations") => refused = count,
            Err(status) if !status.message().contains(EMPTY_KEY) => return Err(status),
            _ => allowed = count,
        }
    }
    Ok(allowed as u64)
}

/// Returns `--max-request-bytes`, or the size of Holdfast's largest request if that is less.
async fn request_bytes_max(link: &MemberConnection) -> Result<u64, Status> {
    for bytes in [REQUEST_BYTES_DEFAULT, REQUEST_BYTES_MAX as u64] {
        let range_end = vec![0; (bytes + GRPC_OVERHEAD_BYTES) as usize].into();
        match link.range(RangeRequest { range_end, ..RangeRequest::default() }).await {
            Err(status) if !status.message().contains(EMPTY_KEY) => {
                let limit = message_limit(&status).ok_or(status)?;
                return Ok(limit.saturating_sub(GRPC_OVERHEAD_BYTES));
            }
            _ => {}
        }
    }
    Ok(REQUEST_BYTES_MAX as u64)
}

/// Returns the limit in the error of a message that is too large: "… (SIZE vs. LIMIT)".
fn message_limit(status: &Status) -> Option<u64> {
    let (_, limit) = status.message().strip_suffix(')')?.rsplit_once(" vs. ")?;
    limit.parse().ok().filter(|_| status.code() == Code::ResourceExhausted)
}
