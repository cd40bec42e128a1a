//! Puts whose lease may be in another range (shard) than their key.
//!
//! Such a put runs as a transaction, which also attaches the key in the range of the lease. A split
//! can separate a key from its lease unless their positions on the hash ring agree in the upper 32
//! bits, as they do with a common `{tag}`. Whether a put is a transaction depends only on that, and
//! not on the current ranges, so that a retry after a split has the same form.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::join;
use holdfast_kv as kv;
use holdfast_kv::command::Put;
use holdfast_model::{LeaseId, position};
use holdfast_runtime::join_limited;

use super::KvService;
use super::guarded::{plain_response, transaction};
use super::write::fit_into_response;
use crate::memory::ResponseBudget;
use crate::permissions::key_of;
use crate::topology::Locator;
use crate::types::{ApiError, ApiResponse, CallContext, ItemWritten, SessionTag};

/// Maximum number of keys of a batch whose transactions run concurrently.
const KEYS_IN_FLIGHT: usize = 32;

impl KvService {
    /// Returns the put of `operation` if it has to run as a transaction. Cost: no hash for an
    /// operation without a lease.
    pub(super) fn remote_put<'a>(
        &self,
        keyspace: &str,
        operation: &'a kv::Operation,
    ) -> Option<&'a Put> {
        let kv::Operation::Put(put @ Put { lease: 1.., .. }) = operation else { return None };
        let is_separable = LeaseId(put.lease ^ position(&put.key)).position() != 0;
        let is_divided = || {
            let map = self.topology.map.peek();
            map.keyspace(keyspace).is_ok_and(|it| it.ranges > 1 || it.splits.may_split())
        };
        (is_separable && self.transactions.allows_remote_leases() && is_divided()).then_some(put)
    }

    /// Runs an authorized put as a transaction.
    pub(super) async fn put_remote(
        &self,
        call: &CallContext,
        keyspace: &str,
        put: &Put,
        session: Option<SessionTag>,
    ) -> ItemWritten {
        // The errors of validation are those of a put.
        self.validator.single(call, session, put.clone().into())?;
        let txn = transaction(None, &put.key, put.clone().into());
        match (self.transact(call, keyspace, &txn, session).await, session) {
            // The first attempt was a plain put if it preceded the upgrade, or a change of the
            // keyspace's settings.
            (Err(error @ ApiError::SequenceNumberReused), Some(session)) => {
                let at = Locator::Position { keyspace, position: position(&put.key) };
                let stored = self.router.stored_result(call, at, session, put.clone().into());
                let (header, value) = Box::pin(stored).await?.ok_or(error)?;
                Ok(ApiResponse { header, value })
            }
            (response, _) => plain_response(response?, &put.key, put.return_previous),
        }
    }

    /// Runs a batch that has such puts. The items of their keys run one by one, in their order.
    pub(super) async fn write_with_remote_puts(
        &self,
        call: &CallContext,
        keyspace: &str,
        mut whole: kv::Command,
        session: Option<SessionTag>,
    ) -> Result<Vec<ItemWritten>, ApiError> {
        let operations = whole.items.iter().filter_map(|item| item.operation.as_ref());
        let remote = operations.filter_map(|operation| self.remote_put(keyspace, operation));
        let mut by_key: BTreeMap<Bytes, Vec<_>> =
            remote.map(|put| (put.key.clone(), Vec::new())).collect();
        let (mut indexes, mut positions) = (Vec::new(), Vec::new());
        for (index, item) in std::mem::take(&mut whole.items).into_iter().enumerate() {
            let Some(operation) = &item.operation else { continue };
            let key = key_of(operation)?;
            if let Some(items) = by_key.get_mut(key) {
                items.push((index, item.seq, operation.clone()));
            } else {
                indexes.push(index);
                positions.push(position(key));
                whole.items.push(item);
            }
        }
        let size_budget = &ResponseBudget::default();
        let of_key = |(key, items): (Bytes, Vec<(usize, u64, kv::Operation)>)| async move {
            let mut results = Vec::new();
            for (index, seq, operation) in items {
                let session = session.map(|tag| SessionTag { seq, ..tag });
                let written = match self.remote_put(keyspace, &operation) {
                    Some(put) => self.put_remote(call, keyspace, put, session).await,
                    None => {
                        let at = Locator::Position { keyspace, position: position(&key) };
                        let ran = self.router.execute_operation(call, at, session, operation).await;
                        ran.map(|(header, value)| ApiResponse { header, value })
                    }
                };
                let fitted = written.and_then(|ApiResponse { header, value }| {
                    Ok(ApiResponse { header, value: fit_into_response(size_budget, Ok(value))? })
                });
                results.push((index, fitted));
            }
            results
        };
        let singly: Vec<_> = by_key.into_iter().map(of_key).collect();
        let singly = join_limited(singly.into_iter(), KEYS_IN_FLIGHT, |most| most);
        let grouped = self.write_groups(call, keyspace, whole, &positions, size_budget);
        let (singly, grouped) = join(singly, grouped).await;
        let results = singly.into_iter().flatten().chain(indexes.into_iter().zip(grouped));
        Ok(results.collect::<BTreeMap<_, _>>().into_values().collect())
    }
}
