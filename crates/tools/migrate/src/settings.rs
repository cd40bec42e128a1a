//! Compares etcd's limits and compaction with the settings of the keyspace that will replace it, so
//! that the plan of a migration can warn of differences.

use holdfast_model::History;
use holdfast_model::limits::{
    RANGE_DELETE_KEYS_MAX, RANGE_DELETE_KEYS_RAISED_MAX, TRANSACTION_OPERATIONS_MAX,
    TRANSACTION_OPERATIONS_RAISED_MAX, VALUE_BYTES_MAX,
};
use holdfast_wire::v1::Keyspace;

use crate::limits::lowest_byte_quota;

/// The default of both etcd's `--max-request-bytes` and Holdfast's `etcd.request_bytes_max`.
pub const REQUEST_BYTES_DEFAULT: u64 = 1_536 << 10;
/// The key with which the API servers of Kubernetes coordinate their compactions.
pub const COMPACTOR_KEY: &str = "compact_rev_key";
/// The share of a quota from which a plan warns, in percent.
const NEARLY_FULL_PERCENT: u64 = 80;

/// The settings and the usage of an etcd. A number that is not known is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SourceSettings {
    /// The number of operations that a transaction can have, at least.
    pub transaction_operations: u64,
    /// The size that a request can have, at least.
    pub request_bytes: u64,
    /// The quota, which etcd reports from version 3.6 on.
    pub quota_bytes: u64,
    /// The size of the data, which may include history.
    pub used_bytes: u64,
    /// The number of live keys.
    pub keys: u64,
    /// Whether history has been compacted.
    pub is_compacted: bool,
    /// Whether Kubernetes compacts it, and will do the same to the keyspace.
    pub has_compactor: bool,
}

/// A way in which the keyspace falls short of etcd, and the flag that changes it.
type Difference = Option<(String, String)>;

impl SourceSettings {
    /// Returns the warnings for the keyspace `name`. `keyspace.id` is 0 if it does not exist yet.
    pub(crate) fn warnings(&self, name: &str, keyspace: &Keyspace) -> Vec<String> {
        let when = if keyspace.id == 0 { " once the keyspace exists" } else { "" };
        let checks =
            [Self::operations, Self::deletions, Self::quota, Self::key_quota, Self::history];
        let differences = checks.into_iter().filter_map(|check| check(self, keyspace));
        let warning = |(problem, flag)| {
            format!("{problem} run `holdfast keyspace alter {name} {flag}`{when}")
        };
        differences.map(warning).chain(self.request_size()).collect()
    }

    fn operations(&self, keyspace: &Keyspace) -> Difference {
        let limit = keyspace.request_limits().transaction_operations;
        let limit = limit.unwrap_or(TRANSACTION_OPERATIONS_MAX as u64);
        let wanted = self.transaction_operations.min(TRANSACTION_OPERATIONS_RAISED_MAX as u64);
        let more = if wanted < self.transaction_operations { "more than " } else { "" };
        let problem = format!(
            "etcd accepts {more}{wanted} operations in a transaction, and the keyspace {limit};"
        );
        (wanted > limit).then(|| (problem, format!("--transaction-operations {wanted}")))
    }

    fn deletions(&self, keyspace: &Keyspace) -> Difference {
        let limit = keyspace.request_limits().deleted_keys.unwrap_or(RANGE_DELETE_KEYS_MAX as u64);
        let keys = self.keys;
        let wanted = keys.saturating_mul(2).min(RANGE_DELETE_KEYS_RAISED_MAX as u64);
        let problem = format!(
            "etcd has {keys} keys, and the keyspace deletes at most {limit} in one request; if \
             clients delete more at once,"
        );
        (keys.min(wanted) > limit).then(|| (problem, format!("--deleted-keys {wanted}")))
    }

    fn quota(&self, keyspace: &Keyspace) -> Difference {
        let Self { quota_bytes, used_bytes, .. } = *self;
        let limit = lowest_byte_quota(keyspace)?;
        let (fact, wanted) = if is_nearly_full(used_bytes, limit) {
            (format!("uses {used_bytes}"), quota_bytes.max(used_bytes.saturating_mul(2)))
        } else {
            (format!("has a quota of {quota_bytes}"), quota_bytes)
        };
        let problem = format!("etcd {fact} bytes, and the quota of the keyspace is {limit};");
        // Equal quotas change together.
        let retained = keyspace.request_limits().retained_bytes;
        let retained = retained.filter(|bytes| *bytes != keyspace.quota_bytes).unwrap_or(0);
        let flags: Vec<_> = [("--quota", keyspace.quota_bytes), ("--quota-retained", retained)]
            .into_iter()
            .filter(|(_, quota)| (1..wanted).contains(quota))
            .map(|(flag, _)| format!("{flag} {}MiB", wanted.div_ceil(1 << 20)))
            .collect();
        (wanted > limit).then(|| (problem, flags.join(" ")))
    }

    fn key_quota(&self, keyspace: &Keyspace) -> Difference {
        let keys = self.keys;
        let limit = keyspace.limits?.keys.filter(|limit| is_nearly_full(keys, *limit))?;
        let problem = format!("etcd has {keys} keys, and the quota of the keyspace is {limit};");
        Some((problem, format!("--quota-keys {}", keys.saturating_mul(2))))
    }

    fn history(&self, keyspace: &Keyspace) -> Difference {
        let keeps_all = keyspace.history.is_none_or(|history| history == History::Manual.into());
        let (problem, flag) = match (keeps_all, self.is_compacted) {
            (true, true) => (
                "etcd's history has been compacted, but the keyspace keeps all history until a \
                 client compacts it; if etcd has --auto-compaction-retention, take its value \
                 instead of 1h, and",
                "--history 1h",
            ),
            (false, false) => (
                "etcd's history has never been compacted, but the keyspace discards old history; \
                 if clients read or watch from old revisions,",
                "--history manual",
            ),
            _ => return None,
        };
        (!self.has_compactor).then(|| (problem.into(), flag.into()))
    }

    fn request_size(&self) -> Option<String> {
        let bytes = Some(self.request_bytes).filter(|bytes| *bytes > REQUEST_BYTES_DEFAULT)?;
        Some(format!(
            "etcd accepts requests of {bytes} bytes, and Holdfast by default \
             {REQUEST_BYTES_DEFAULT}; unless they have that setting, restart the nodes with \
             `holdfastd --set etcd.request_bytes_max={}`",
            bytes.min(VALUE_BYTES_MAX as u64)
        ))
    }
}

fn is_nearly_full(used: u64, quota: u64) -> bool {
    quota > 0 && used.saturating_mul(100) > quota.saturating_mul(NEARLY_FULL_PERCENT)
}
