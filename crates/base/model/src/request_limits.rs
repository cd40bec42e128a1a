//! The limits that a keyspace sets for the requests of its clients.

/// The limits that a keyspace sets for requests. They require cluster version 6.
///
/// In the settings of a keyspace, `None` means the default. In a change, `None` leaves a limit as
/// it is, and 0 restores its default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RequestLimits {
    /// The maximum number of operations in a transaction of the etcd API, up to 10,240. The default
    /// is 128, or less if the node is configured so. Only an etcd keyspace can set it.
    pub transaction_operations: Option<u64>,
    /// The maximum number of keys that one request of the etcd API deletes, from the default of
    /// 100,000 to 4,000,000. Only an etcd keyspace can set it.
    pub deleted_keys: Option<u64>,
    /// The maximum number of open watches on each node. By default, only memory limits them.
    pub watches: Option<u64>,
    /// The maximum total size of the live data, the history and the leases. An automatic history is
    /// shortened to stay below it; otherwise writes that add data are rejected. While it equals the
    /// keyspace's byte quota, it changes together with that. It requires cluster version 7.
    pub retained_bytes: Option<u64>,
}

impl RequestLimits {
    /// Returns these settings after `change`.
    #[must_use]
    pub fn changed_by(self, change: Self) -> Self {
        let limit = |old, new: Option<u64>| new.or(old).filter(|limit| *limit > 0);
        Self {
            transaction_operations: limit(
                self.transaction_operations,
                change.transaction_operations,
            ),
            deleted_keys: limit(self.deleted_keys, change.deleted_keys),
            watches: limit(self.watches, change.watches),
            retained_bytes: limit(self.retained_bytes, change.retained_bytes),
        }
    }
}
