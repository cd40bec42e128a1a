//! Explains why a key cannot be attached to a live lease: the two are too far apart on the ring.
//!
//! This applies only before cluster version 7, and can be deleted once no older one is supported.
//! Keys and leases both have positions on the hash ring, which is divided among *ranges* (shards).
//! A key can only use a lease of its own range. If ranges may split, the ring is also cut into
//! eight equal arcs, and both must be in the same one, so that the first splits cannot separate
//! them. If a key has a `{tag}` (a part in braces), only that is hashed. The upper bits of a
//! lease's ID are its position.
//!
//! The key's range cannot distinguish a distant lease from an expired one. So this node looks the
//! lease up after the write was rejected, and improves the error.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use holdfast_access::excerpt::excerpt;
use holdfast_kv as kv;
use holdfast_kv::command::{Put, TxnOperation};
use holdfast_model::{LeaseId, position};
use holdfast_runtime::Deadline;

use super::KvService;
use crate::auth::Identity;
use crate::query::{Query, QueryResult, ReadSpec};
use crate::router::fan_out;
use crate::topology::Locator;
use crate::types::{ApiError, ApiResponse, BatchWrite, CallContext, ItemWritten};

/// Time limit of the lookup. Without a result, the original error is returned.
const LOOKUP_MAX: Duration = Duration::from_secs(1);

/// The leases of an operation that attaches a key to a lease at another position of the ring.
pub(crate) struct DistantLease {
    keyspace: String,
    /// The key that is farthest from its lease. If any is too far, this one is.
    key: Bytes,
    lease: LeaseId,
    /// All leases of the operation, any of which may be the one that was not found.
    all: Vec<LeaseId>,
}

impl DistantLease {
    /// Returns `None` unless `operation` has such a key. Cost: no hash and no allocation for an
    /// operation without a lease.
    pub(crate) fn of(keyspace: &str, operation: &kv::Operation) -> Option<Self> {
        let puts: Vec<&Put> = match operation {
            kv::Operation::Put(put) if put.lease != 0 => vec![put],
            kv::Operation::Txn(txn) => {
                let steps = txn.success.iter().chain(&txn.failure);
                let leased = steps.filter_map(|step| match &step.operation {
                    Some(TxnOperation::Put(put)) if put.lease != 0 => Some(put),
                    _ => None,
                });
                leased.collect()
            }
            _ => return None,
        };
        // The highest differing bit of the two positions determines the distance.
        let distance = |put: &Put| LeaseId(put.lease ^ position(&put.key)).position();
        let farthest = puts.iter().max_by_key(|put| distance(put))?;
        (distance(farthest) != 0).then(|| Self {
            keyspace: keyspace.to_owned(),
            key: farthest.key.clone(),
            lease: LeaseId(farthest.lease),
            all: puts.iter().map(|put| LeaseId(put.lease)).collect(),
        })
    }
}

impl KvService {
    /// Runs `write`. If it fails with `LeaseNotFound` although the lease is live, replaces the
    /// error.
    pub(crate) async fn write_explained(
        &self,
        call: &CallContext,
        distant: DistantLease,
        write: impl Future<Output = ItemWritten>,
    ) -> ItemWritten {
        let mut results = [write.await];
        self.explain(call, vec![(0, distant)], &mut results).await;
        let [result] = results;
        result
    }

    /// Does the same for the items of a batch.
    pub(crate) async fn batch_write_explained(
        &self,
        call: &CallContext,
        request: BatchWrite,
    ) -> Result<ApiResponse<Vec<ItemWritten>>, ApiError> {
        let mut distant = Vec::new();
        for (index, item) in request.items.iter().enumerate() {
            let found = DistantLease::of(&request.keyspace, &item.operation);
            distant.extend(found.map(|found| (index, found)));
        }
        let mut written = self.batch_write(call, request).await?;
        if !distant.is_empty() {
            Box::pin(self.explain(call, distant, &mut written.value)).await;
        }
        Ok(written)
    }

    /// Replaces the refusals at the indexes in `distant` whose leases are all live.
    async fn explain(
        &self,
        call: &CallContext,
        mut distant: Vec<(usize, DistantLease)>,
        results: &mut [ItemWritten],
    ) {
        distant.retain(|(index, _)| matches!(results[*index], Err(ApiError::LeaseNotFound)));
        let Some((_, DistantLease { keyspace, .. })) = distant.first() else { return };
        // The lookup runs as the cluster itself, since the caller may lack the permission to read.
        // It leaves time to return the error.
        let deadline = Deadline::after(LOOKUP_MAX.min(call.deadline.remaining() / 2));
        // `direct: false` allows forwarding to other nodes.
        let own = &CallContext { identity: Identity::system(), deadline, direct: false };
        let if_live = |id: LeaseId| async move {
            let locator = Locator::Position { keyspace, position: id.position() };
            let query = Query::Lease { id, keys: false };
            let served = self.router.read(own, locator, &ReadSpec::default(), &query).await.ok()?;
            let QueryResult::Lease(Some(lease)) = served.reply else { return None };
            (lease.expires_at_ms > served.header.clock_ms).then_some(id)
        };
        let ids: BTreeSet<_> = distant.iter().flat_map(|(_, one)| &one.all).copied().collect();
        let lookups: Vec<_> = ids.into_iter().map(if_live).collect();
        let live: BTreeSet<_> = fan_out(lookups).await.into_iter().flatten().collect();
        for (index, DistantLease { key, lease, all, .. }) in distant {
            if all.iter().all(|id| live.contains(id)) {
                let key = excerpt(&key.escape_ascii().to_string()).into_owned();
                results[index] = Err(ApiError::LeaseOfOtherTag { key, lease: lease.0 });
            }
        }
    }
}
