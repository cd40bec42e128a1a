//! The log commands of backups and restores.
//!
//! A backup reads a *cut*: one revision of each range (shard), which together form a consistent
//! state. [`Mark`] returns a range's revision for a cut. It can also store a *kept mark*, which
//! protects the history from that revision on against compaction.
//!
//! A restore sends [`Suspend`] to make the range reject clients, [`Import`] to load the data,
//! [`Advance`] to raise the revision above all that clients may have seen, and [`Resume`] to admit
//! clients again. Each import stores a *cursor*, an opaque progress marker from which an
//! interrupted restore continues.
//!
//! `Suspend`, `Resume` and `Advance` carry an *order*, which is a fencing number. The range stores
//! the highest one and ignores a command with a lower one, so a delayed command from an earlier
//! step of the restore has no effect. A command with an equal order is applied, so a step that
//! undoes another one needs a higher order. Order 0 is unconditional.
//!
//! These commands must not be proposed before the *cluster version*, which enables features once
//! all nodes support them, has reached 5. None of them is subject to the users or alarms of an etcd
//! keyspace, or is deduplicated like the retried writes of clients. *Range time* is the replicated
//! clock that log entries carry.

use std::fmt;

use bytes::Bytes;
use prost::Message;

use super::AuthSet;

/// Time for which a mark is kept by default, milliseconds: one day. Before cluster version 6, no
/// longer time may be proposed, because older replicas would shorten it.
pub const MARK_KEEP_MS: u64 = 24 * 3_600 * 1_000;
/// Longest time for which a mark is kept, milliseconds: enough for monthly backups.
pub const MARK_KEEP_MS_MAX: u64 = 35 * MARK_KEEP_MS;
/// Longest name of the holder of a mark, bytes.
pub const MARK_HOLDER_BYTES_MAX: usize = 255;
/// Maximum number of kept marks of a range. A further one evicts the one that expires first.
pub const KEPT_MARKS_MAX: usize = 128;
/// Maximum number of leases, versions, auth records and removed leases of one [`Import`] together.
pub const IMPORT_RECORDS_MAX: usize = 10_000;
/// Longest cursor of an [`Import`], bytes.
pub const IMPORT_CURSOR_BYTES_MAX: usize = 8 << 10;
/// Highest revision that can be imported or advanced to. Later ones still fit etcd's signed 64
/// bits.
pub const REVISION_MAX: u64 = 1 << 62;

/// Returns the range's revision and time as [`Outcome::Marked`](crate::Outcome::Marked), and can
/// keep the history from there on for a backup. It makes no revision, and also works in a suspended
/// range.
#[derive(Clone, PartialEq, Message)]
pub struct Mark {
    /// The backup schedule that keeps the mark. If it is empty, nothing is stored or dropped.
    #[prost(bytes = "bytes", tag = "1")]
    pub holder: Bytes,
    /// The ID of the cut. If the holder already has a mark of this cut, that mark keeps its
    /// revision.
    #[prost(uint64, tag = "2")]
    pub cut: u64,
    /// Range time for which the mark is kept, up to [`MARK_KEEP_MS_MAX`].
    #[prost(uint64, tag = "3")]
    pub keep_ms: u64,
    /// The only other cut whose mark the holder keeps; 0 for none.
    #[prost(uint64, tag = "4")]
    pub retain_cut: u64,
}

/// Drops kept marks. Its outcome is [`Outcome::Marked`](crate::Outcome::Marked).
#[derive(Clone, PartialEq, Message)]
pub struct ReleaseMarks {
    /// The holder whose marks are dropped; empty for all holders.
    #[prost(bytes = "bytes", tag = "1")]
    pub holder: Bytes,
    /// The cut whose marks stay; 0 for none.
    #[prost(uint64, tag = "2")]
    pub retain_cut: u64,
}

/// Makes the range refuse clients, and stops expiry and the compaction of history. It also works in
/// a new range that has no settings yet. Suspending a suspended range changes only its order.
#[derive(Clone, PartialEq, Message)]
pub struct Suspend {
    /// The command is ignored if this is neither 0 nor at least the range's order.
    #[prost(uint64, tag = "1")]
    pub order: u64,
}

/// Makes a suspended range serve clients again. The TTLs of its leases restart, and its import
/// cursor is cleared. Resuming a range that is not suspended changes only its order.
#[derive(Clone, PartialEq, Message)]
pub struct Resume {
    /// As in [`Suspend`].
    #[prost(uint64, tag = "1")]
    pub order: u64,
}

/// Raises the revision and the compacted revision to a floor, and drops the kept marks. Later
/// revisions and fencing tokens are above the floor. The range need not be suspended. Repeating it
/// changes nothing.
#[derive(Clone, PartialEq, Message)]
pub struct Advance {
    /// The floor, up to [`REVISION_MAX`]. It lowers nothing.
    #[prost(uint64, tag = "1")]
    pub floor: u64,
    /// As in [`Suspend`].
    #[prost(uint64, tag = "2")]
    pub order: u64,
    /// Whether all leases and locks become *stale*, as do leases that are imported later: they can
    /// no longer be renewed, and writes that are conditional on them fail. Requires cluster version
    /// 6.
    #[prost(bool, tag = "3")]
    pub outdates_leases: bool,
}

/// Returns a page of leases, each with a hash of its keys and locks, as
/// [`Outcome::LeaseDigests`](crate::Outcome::LeaseDigests), and changes nothing. A restore compares
/// these hashes to choose the leases for `ConfirmLeases`. Requires cluster version 6.
#[derive(Clone, PartialEq, Message)]
pub struct DigestLeases {
    /// The page begins after this ID. It is empty if no lease follows.
    #[prost(uint64, tag = "1")]
    pub after: u64,
}

/// Makes stale leases renewable again. It is ignored unless the range is suspended. Requires
/// cluster version 6.
#[derive(Clone, PartialEq, Message)]
pub struct ConfirmLeases {
    /// Unknown IDs are ignored.
    #[prost(fixed64, repeated, tag = "1")]
    pub leases: Vec<u64>,
    /// As in [`Suspend`].
    #[prost(uint64, tag = "2")]
    pub order: u64,
}

/// Stores leases, key versions and auth records (etcd's users and roles) in a suspended range: all
/// of them or none.
///
/// The range's revision rises to the highest imported one. No watch events are emitted. A version
/// below the compacted revision is accepted only if the range was never written by a client and
/// has no deletions, because a newer deletion of its key may have been forgotten otherwise.
#[derive(Clone, PartialEq, Message)]
#[prost(skip_debug)]
pub struct Import {
    /// The command is ignored unless this equals the range's cursor, which is empty at first.
    #[prost(bytes = "bytes", tag = "2")]
    pub after: Bytes,
    /// The range's new cursor. It must sort after `after`.
    #[prost(bytes = "bytes", tag = "3")]
    pub cursor: Bytes,
    /// Stored first. One that has the ID of an existing lease replaces its TTL and owner.
    #[prost(message, repeated, tag = "4")]
    pub leases: Vec<SavedLease>,
    /// In any order of keys. Each is newer than all versions of its key, and its lease exists.
    #[prost(message, repeated, tag = "5")]
    pub versions: Vec<KeyVersion>,
    /// Accepted only while the keyspace's authentication is disabled. In the order of their names,
    /// the record that enables it comes last.
    #[prost(message, repeated, tag = "6")]
    pub auth: Vec<SavedAuthRecord>,
    /// [`AUTH_TOKEN_KEY_BYTES`](super::AUTH_TOKEN_KEY_BYTES) random bytes if the import has users.
    /// They become the key that signs tokens if it enables authentication.
    #[prost(bytes = "bytes", tag = "7")]
    pub token_key: Bytes,
    /// Replaces all users, roles and authentication settings, even while authentication is enabled.
    /// `auth` must be empty then.
    #[prost(message, optional, tag = "8")]
    pub auth_set: Option<AuthSet>,
    /// Leases that are removed after the versions are stored. Nothing may be attached to them by
    /// then. Unknown IDs are ignored.
    #[prost(uint64, repeated, tag = "9")]
    pub removed_leases: Vec<u64>,
    /// The range's revision rises to at least this one.
    #[prost(uint64, tag = "10")]
    pub revision: u64,
    /// Finally, the compacted revision rises to at least this one. It must not exceed the range's
    /// revision after the import.
    #[prost(uint64, tag = "11")]
    pub compact_revision: u64,
}

impl Import {
    /// Returns the number of records that count toward [`IMPORT_RECORDS_MAX`].
    pub fn records(&self) -> usize {
        self.leases.len() + self.versions.len() + self.auth.len() + self.removed_leases.len()
    }

    /// Whether it changes users, roles or authentication settings.
    pub fn has_users(&self) -> bool {
        !self.auth.is_empty() || self.auth_set.is_some()
    }

    /// Whether it can change nothing but the cursor.
    pub fn is_blank(&self) -> bool {
        self.records() == 0 && !self.has_users() && self.revision == 0 && self.compact_revision == 0
    }
}

/// One version of a key.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct KeyVersion {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The value; empty for a deletion.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    /// The revision that wrote or deleted the key.
    #[prost(uint64, tag = "3")]
    pub revision: u64,
    /// Revision at which the key was created; 0 for a deletion.
    #[prost(uint64, tag = "4")]
    pub create_revision: u64,
    /// Number of writes since the key was created. 0 means that this revision deleted the key.
    #[prost(uint64, tag = "5")]
    pub version: u64,
    /// The lease that the key is attached to; 0 for none.
    #[prost(uint64, tag = "6")]
    pub lease_id: u64,
    /// Range time at which the key expires, milliseconds; 0 for never.
    #[prost(uint64, tag = "7")]
    pub expires_at_ms: u64,
    /// The index of the change within its revision, which orders events. A backup has 0 here.
    #[prost(uint32, tag = "8")]
    pub ordinal: u32,
}

impl KeyVersion {
    /// Whether this revision deleted the key.
    pub fn is_deletion(&self) -> bool {
        self.version == 0
    }
}

/// A lease, without its keys.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SavedLease {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// Its time to live, milliseconds.
    #[prost(uint64, tag = "2")]
    pub ttl_ms: u64,
    /// The user who granted it; empty if there is none.
    #[prost(bytes = "bytes", tag = "3")]
    pub owner: Bytes,
}

/// A user, a role or the authentication settings of an etcd keyspace. It can contain a password
/// hash, but never the key that signs tokens.
#[derive(Clone, PartialEq, Eq, Message)]
#[prost(skip_debug)]
pub struct SavedAuthRecord {
    /// Identifies the record, and orders it among the others.
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    /// Opaque to other crates.
    #[prost(bytes = "bytes", tag = "2")]
    pub content: Bytes,
}

// Debug output, since it may be logged, leaves out keys and hashes.

impl fmt::Debug for Import {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Import")
            .field("leases", &self.leases.len())
            .field("versions", &self.versions.len())
            .field("auth", &self.auth.len())
            .field("auth_set", &self.auth_set)
            .field("removed_leases", &self.removed_leases.len())
            .field("revision", &self.revision)
            .field("compact_revision", &self.compact_revision)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for SavedAuthRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SavedAuthRecord").field("name", &self.name).finish_non_exhaustive()
    }
}
