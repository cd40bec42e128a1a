//! Checks etcd's data against the limits of Holdfast before a migration imports it, and collects
//! all violations into one error.

use holdfast_model::limits::{
    KEY_BYTES_MAX, LEASE_TTL_MAX, NAME_BYTES_MAX, RANGE_DELETE_KEYS_MAX, VALUE_BYTES_MAX,
};
use holdfast_wire::v1::{EtcdAuth, EtcdUser, KeyVersion, Keyspace, SavedLease};

use crate::error::quoted;
use crate::{Error, Result};

/// Maximum number of violations that an error lists.
const LISTED_MAX: usize = 100;
/// The limits of an etcd keyspace's users, as its state machine enforces them.
const USERS_MAX: usize = 10_000;
const ROLES_MAX: usize = 1_000;
const ROLE_PERMISSIONS_MAX: usize = 1_000;
const HASH_BYTES_MAX: usize = 256;
/// All users and roles must fit into one request.
const AUTH_BYTES_MAX: usize = 15 << 20;
/// An upper bound on the encoding of a record, apart from its byte strings.
pub const RECORD_OVERHEAD_BYTES: usize = 64;
/// The highest revision that `Backup.Import` accepts.
const REVISION_MAX: u64 = (1 << 53) - 2;

/// The items that exceed a limit.
#[derive(Debug, Default)]
pub struct Violations {
    listed: Vec<String>,
    count: usize,
}

/// The number and the size of live keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub keys: u64,
    pub bytes: u64,
}

impl Usage {
    pub fn add(&mut self, version: &KeyVersion) {
        self.keys += 1;
        self.bytes += size(version) as u64;
    }
}

/// Returns the size of the key and the value.
pub fn size(version: &KeyVersion) -> usize {
    version.key.len() + version.value.len()
}

/// Returns the lower of the quotas on live and on retained bytes, both of which limit live data.
pub fn lowest_byte_quota(settings: &Keyspace) -> Option<u64> {
    let retained_bytes = settings.request_limits().retained_bytes.unwrap_or(0);
    [settings.quota_bytes, retained_bytes].into_iter().filter(|quota| *quota > 0).min()
}

impl Violations {
    pub fn version(&mut self, version: &KeyVersion) {
        let what = |part| {
            format!("size of {part} {} at revision {}", quoted(&version.key), version.revision)
        };
        self.at_most(version.key.len(), KEY_BYTES_MAX, || what("key"));
        self.at_most(version.value.len(), VALUE_BYTES_MAX, || what("the value of"));
        let is_consistent = !version.key.is_empty()
            && (1..=REVISION_MAX).contains(&version.revision)
            && (version.version == 0 || (1..=version.revision).contains(&version.create_revision));
        if !is_consistent {
            self.add(|| format!("key {} is empty or has invalid revisions", quoted(&version.key)));
        }
    }

    pub fn revision(&mut self, revision: u64) {
        self.at_most(revision, REVISION_MAX, || "revision".into());
    }

    pub fn lease(&mut self, lease: &SavedLease) {
        let what = || format!("TTL of lease {:x} in seconds", lease.id);
        self.at_most(lease.ttl_ms.div_ceil(1_000), LEASE_TTL_MAX.as_secs(), what);
    }

    /// Checks the number of keys of a lease.
    pub fn attachments(&mut self, lease_id: u64, keys: usize) {
        self.at_most(keys, RANGE_DELETE_KEYS_MAX, || {
            format!("number of keys of lease {lease_id:x}")
        });
    }

    pub fn auth(&mut self, auth: &EtcdAuth) {
        self.at_most(auth.users.len(), USERS_MAX, || "number of users".into());
        self.at_most(auth.roles.len(), ROLES_MAX, || "number of roles".into());
        let mut bytes = 0;
        for user in &auth.users {
            let what = |part| format!("size of {part} of user {}", quoted(user.name.as_bytes()));
            self.at_most(user.name.len(), NAME_BYTES_MAX, || what("the name"));
            self.at_most(user.password_hash.len(), HASH_BYTES_MAX, || what("the password hash"));
            bytes += RECORD_OVERHEAD_BYTES + user.name.len() + user.password_hash.len();
            bytes += user.roles.iter().map(|role| role.len() + 3).sum::<usize>();
        }
        for role in &auth.roles {
            let what = |part| format!("{part} of role {}", quoted(role.name.as_bytes()));
            self.at_most(role.name.len(), NAME_BYTES_MAX, || what("size of the name"));
            let permissions = role.permissions.len();
            self.at_most(permissions, ROLE_PERMISSIONS_MAX, || what("number of permissions"));
            bytes += RECORD_OVERHEAD_BYTES + role.name.len();
            for permission in &role.permissions {
                let (key, end) = (permission.key.len(), permission.range_end.len());
                self.at_most(key.max(end), KEY_BYTES_MAX, || what("size of a key in a permission"));
                bytes += key + end + 16;
            }
        }
        let is_root = |user: &EtcdUser| user.name == "root" && user.roles.contains(&user.name);
        if auth.enabled && !auth.users.iter().any(is_root) {
            self.add(|| "authentication is enabled without a user root with the role root".into());
        }
        self.at_most(bytes, AUTH_BYTES_MAX, || "size of all users and roles".into());
    }

    pub fn quota(&mut self, usage: Usage, settings: &Keyspace) {
        if let Some(quota_bytes) = lowest_byte_quota(settings) {
            let what = || "size of all keys and values (the quota of the keyspace)".into();
            self.at_most(usage.bytes, quota_bytes, what);
        }
        if let Some(keys_max) = settings.limits.and_then(|limits| limits.keys).filter(|n| *n > 0) {
            self.at_most(usage.keys, keys_max, || "number of keys in the keyspace".into());
        }
    }

    /// Returns an error that lists the violations, if there are any.
    pub fn into_result(self, remedy: &str) -> Result<()> {
        if self.count == 0 {
            return Ok(());
        }
        let mut lines = self.listed;
        if self.count > lines.len() {
            lines.push(format!("and {} more", self.count - lines.len()));
        }
        let list = lines.join("\n  ");
        Err(Error::Invalid(format!("the data exceeds Holdfast's limits; {remedy}:\n  {list}")))
    }

    fn at_most<N>(&mut self, given: N, limit: N, what: impl FnOnce() -> String)
    where
        N: PartialOrd + std::fmt::Display,
    {
        if given > limit {
            self.add(|| format!("{} is {given}, above the limit of {limit}", what()));
        }
    }

    fn add(&mut self, describe: impl FnOnce() -> String) {
        self.count += 1;
        if self.listed.len() < LISTED_MAX {
            self.listed.push(describe());
        }
    }
}

/// Refuses `bytes` of keys and values if too few nodes have the disk space for a replica.
pub fn check_disks(bytes: u64, settings: &Keyspace, free_bytes: &[Option<u64>]) -> Result<()> {
    // The engine compresses, so only a large shortfall is certain.
    const COMPRESSION_MAX: u64 = 4;
    let needed = bytes / COMPRESSION_MAX;
    let replicas = (settings.replication_factor as usize).max(1).min(free_bytes.len());
    let fitting = free_bytes.iter().filter(|free| free.is_none_or(|free| free >= needed)).count();
    if fitting >= replicas {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "each of {replicas} replicas needs at least {} MiB of disk space, but {fitting} nodes have \
         that much; add disk space or nodes",
        needed.div_ceil(1 << 20)
    )))
}
