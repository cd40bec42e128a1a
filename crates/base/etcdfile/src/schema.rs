//! The buckets (named B+ trees) in etcd's bbolt database, and their records. Numbers are
//! big-endian.
//!
//! ```text
//! bucket      key                                      value
//! alarm       protobuf `AlarmMember`                   empty
//! auth        "authEnabled", "authRevision"            one byte, u64
//! authRoles   name                                     protobuf `Role`
//! authUsers   name                                     protobuf `User`
//! cluster     "clusterVersion"                         text
//! key         revision u64 | '_' | sub revision u64,   protobuf `KeyValue`, which has only the key
//!             and then 't' for a deletion              for a deletion
//! lease       ID i64                                   protobuf `Lease`
//! members, members_removed                             replaced by a restore
//! meta        "scheduledCompactRev",                   revision u64 | '_' | 0 u64
//!             "finishedCompactRev"
//!             "storageVersion" (since 3.6)             text
//! ```
//! A snapshot is such a file, followed by its SHA-256. The size of the file is a multiple of 512,
//! by which etcd recognizes whether the hash is there.

use bytes::Bytes;
use holdfast_wire::etcd::authpb::permission::Type;
use holdfast_wire::etcd::authpb::{Permission, UserAddOptions};
use holdfast_wire::etcd::mvccpb::KeyValue;
use holdfast_wire::v1::{EtcdPermission, EtcdRole, EtcdUser, KeyVersion, SavedLease};
use prost::Message;

use crate::Error;

pub(crate) const ALARM: &str = "alarm";
pub(crate) const AUTH: &str = "auth";
pub(crate) const ROLES: &str = "authRoles";
pub(crate) const USERS: &str = "authUsers";
pub(crate) const CLUSTER: &str = "cluster";
pub(crate) const KEY: &str = "key";
pub(crate) const LEASE: &str = "lease";
pub(crate) const MEMBERS: &str = "members";
pub(crate) const MEMBERS_REMOVED: &str = "members_removed";
pub(crate) const META: &str = "meta";

pub(crate) const AUTH_ENABLED: &str = "authEnabled";
pub(crate) const AUTH_REVISION: &str = "authRevision";
pub(crate) const CLUSTER_VERSION: &str = "clusterVersion";
pub(crate) const FINISHED_COMPACTION: &str = "finishedCompactRev";
pub(crate) const SCHEDULED_COMPACTION: &str = "scheduledCompactRev";
pub(crate) const STORAGE_VERSION: &str = "storageVersion";

/// Size of the SHA-256 at the end of a snapshot.
pub(crate) const HASH_BYTES: u64 = 32;
/// Size of a key of the bucket `key`, unless it is that of a deletion.
pub(crate) const POSITION_BYTES: usize = 17;

/// The position of a change in the history: a key of the bucket `key`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Position {
    pub revision: u64,
    pub ordinal: u32,
    pub is_deletion: bool,
}

impl Position {
    /// Returns the first position of `revision`.
    pub(crate) fn first_of(revision: u64) -> Self {
        Self { revision, ..Self::default() }
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, Error> {
        let decode = || {
            let (revision, rest) = bytes.split_first_chunk()?;
            let (ordinal, mark) = rest.strip_prefix(b"_")?.split_first_chunk()?;
            let revision = u64::try_from(i64::from_be_bytes(*revision)).ok()?;
            let ordinal = u32::try_from(u64::from_be_bytes(*ordinal)).ok()?;
            let is_deletion = mark == b"t";
            (is_deletion || mark.is_empty()).then_some(Self { revision, ordinal, is_deletion })
        };
        decode().ok_or_else(|| Error::Corrupt("a revision is malformed".into()))
    }

    pub(crate) fn encode(self) -> Vec<u8> {
        let mark: &[u8] = if self.is_deletion { b"t" } else { b"" };
        let ordinal = u64::from(self.ordinal).to_be_bytes();
        [&self.revision.to_be_bytes()[..], b"_", &ordinal, mark].concat()
    }
}

/// Decodes a record of the bucket `key`. One without a key only raises the revision, and yields
/// `None`. `etcdutl snapshot restore --bump-revision` writes such a record, and so does this crate.
pub(crate) fn version(position: &[u8], value: Vec<u8>) -> Result<Option<KeyVersion>, Error> {
    let Position { revision, ordinal, is_deletion } = Position::decode(position)?;
    if value.is_empty() {
        return Ok(None);
    }
    let decoded = KeyValue::decode(Bytes::from(value)).ok().and_then(|stored| {
        if is_deletion {
            Some(KeyVersion { key: stored.key, revision, ..KeyVersion::default() })
        } else {
            live_version(stored).filter(|version| version.revision == revision)
        }
    });
    match decoded.filter(|version| !version.key.is_empty() && revision > 0) {
        Some(version) => Ok(Some(KeyVersion { ordinal, ..version })),
        None => Err(Error::Corrupt(format!("a change of revision {revision} is malformed"))),
    }
}

/// Converts a key that exists; `None` if its numbers are impossible.
pub(crate) fn live_version(stored: KeyValue) -> Option<KeyVersion> {
    let KeyValue { key, value, create_revision, mod_revision, version, lease } = stored;
    let is_valid = !key.is_empty() && version > 0 && (1..=mod_revision).contains(&create_revision);
    is_valid.then(|| KeyVersion {
        key,
        value,
        revision: mod_revision.cast_unsigned(),
        create_revision: create_revision.cast_unsigned(),
        version: version.cast_unsigned(),
        lease_id: lease.cast_unsigned(),
        ..KeyVersion::default()
    })
}

/// A record of the bucket `lease`. Field 3, the remaining TTL at a checkpoint, is not used.
#[derive(Clone, Copy, PartialEq, Message)]
pub(crate) struct Lease {
    #[prost(int64, tag = "1")]
    pub id: i64,
    #[prost(int64, tag = "2")]
    pub ttl_seconds: i64,
}

impl Lease {
    /// Rounds the TTL up to whole seconds, and to at least one.
    pub(crate) fn new(id: u64, ttl_ms: u64) -> Self {
        Self { id: id.cast_signed(), ttl_seconds: ttl_ms.div_ceil(1_000).max(1).cast_signed() }
    }

    pub(crate) fn saved(self) -> SavedLease {
        let ttl_ms = self.ttl_seconds.max(1).cast_unsigned().saturating_mul(1_000);
        SavedLease { id: self.id.cast_unsigned(), ttl_ms, ..SavedLease::default() }
    }
}

/// A record of the bucket `authUsers`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct User {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(bytes = "bytes", tag = "2")]
    password_hash: Bytes,
    #[prost(bytes = "vec", repeated, tag = "3")]
    roles: Vec<Vec<u8>>,
    /// Missing if etcd 3.3 or an old client has created the user.
    #[prost(message, optional, tag = "4")]
    options: Option<UserAddOptions>,
}

impl User {
    pub(crate) fn new(user: &EtcdUser) -> Self {
        let mut roles: Vec<_> = user.roles.iter().map(|role| role.clone().into_bytes()).collect();
        // etcd finds the role `root` by binary search.
        roles.sort();
        Self {
            name: user.name.clone().into_bytes(),
            password_hash: user.password_hash.clone(),
            roles,
            options: Some(UserAddOptions { no_password: user.no_password }),
        }
    }

    pub(crate) fn saved(self) -> Result<EtcdUser, Error> {
        Ok(EtcdUser {
            name: name(self.name)?,
            password_hash: self.password_hash,
            no_password: self.options.is_some_and(|options| options.no_password),
            roles: self.roles.into_iter().map(name).collect::<Result<_, _>>()?,
        })
    }
}

/// A record of the bucket `authRoles`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Role {
    #[prost(bytes = "vec", tag = "1")]
    name: Vec<u8>,
    #[prost(message, repeated, tag = "2")]
    permissions: Vec<Permission>,
}

impl Role {
    pub(crate) fn new(role: &EtcdRole) -> Self {
        let stored = |EtcdPermission { key, range_end, read, write }| {
            let kind = match (read, write) {
                (true, true) => Type::Readwrite,
                (true, false) => Type::Read,
                (false, true) => Type::Write,
                (false, false) => return None,
            };
            Some(Permission { perm_type: kind.into(), key, range_end })
        };
        let mut permissions: Vec<_> = role.permissions.iter().cloned().filter_map(stored).collect();
        // etcd finds a permission by binary search.
        permissions.sort_by(|left, right| left.key.cmp(&right.key));
        Self { name: role.name.clone().into_bytes(), permissions }
    }

    pub(crate) fn saved(self) -> Result<EtcdRole, Error> {
        // etcd stores a permission of an unknown type, which then allows nothing.
        let saved = |Permission { perm_type, key, range_end }| {
            let kind = Type::try_from(perm_type).ok()?;
            let (read, write) = (kind != Type::Write, kind != Type::Read);
            Some(EtcdPermission { key, range_end, read, write })
        };
        let permissions = self.permissions.into_iter().filter_map(saved).collect();
        Ok(EtcdRole { name: name(self.name)?, permissions })
    }
}

fn name(bytes: Vec<u8>) -> Result<String, Error> {
    String::from_utf8(bytes).map_err(|error| {
        let name = error.as_bytes().escape_ascii();
        Error::Unsupported(format!("the user or role \"{name}\" is not UTF-8; delete it in etcd"))
    })
}
