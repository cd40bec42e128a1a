//! Transactions of etcd keyspaces that exceed the default limit of keys.
//!
//! Every transaction is first proposed with that limit. If apply refuses it, which changes nothing,
//! the leader proposes it again with the limit of the keyspace. So replicas take the limit from the
//! log and not from their maps, and only transactions that need it wait for the bulk thread.

use holdfast_kv as kv;
use holdfast_kv::command::BULK_APPLY_VERSION;
use holdfast_model::limits::RANGE_DELETE_KEYS_RAISED_MAX;
use holdfast_replica::Replica;

use super::Executor;
use crate::api::ApiError;

impl Executor {
    /// Returns `command` as a bulk transaction, if its `outcomes` show that it needs a higher limit
    /// of keys, and its keyspace has one.
    pub(super) fn as_bulk(
        &self,
        replica: &Replica,
        command: &kv::Command,
        outcomes: &[kv::Outcome],
    ) -> Option<Box<kv::Command>> {
        let [kv::Outcome::Refused(kv::Refusal::TooManyKeys { limit })] = outcomes else {
            return None;
        };
        let config = replica.reader().range_config()?;
        let raised = self.topology.map.peek().request_limits(config.keyspace).deleted_keys?;
        if raised <= *limit || config.apply_version < BULK_APPLY_VERSION || !is_etcd(command) {
            return None;
        }
        let mut bulk = Box::new(command.clone());
        if let Some(kv::Operation::Etcd(txn)) = &mut bulk.items.first_mut()?.operation {
            txn.bulk_keys_max = raised;
        }
        Some(bulk)
    }

    /// Returns the error for an etcd transaction that exceeds the limit of keys.
    pub(super) fn too_many_keys(&self, replica: &Replica, limit: u64) -> ApiError {
        let mut text = format!("{}; delete them in parts", kv::Refusal::TooManyKeys { limit });
        if limit < RANGE_DELETE_KEYS_RAISED_MAX as u64
            && let Some(name) = self.topology.keyspace_of_range(replica.options().range)
        {
            text = format!("{text}, or run `holdfast keyspace alter {name} --deleted-keys N`");
        }
        ApiError::Invalid(text)
    }
}

/// Whether `command` is a request of the etcd API.
pub(super) fn is_etcd(command: &kv::Command) -> bool {
    matches!(*command.items, [kv::Item { operation: Some(kv::Operation::Etcd(_)), .. }])
}
