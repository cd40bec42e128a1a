//! The commands in the Raft log of a range (one shard), and their encoding.
//!
//! The payload of a log entry is an [`Envelope`]. It holds one [`Command`] per request, and a
//! command holds one [`Item`] per [`Operation`]. The envelope also carries *range time*, the
//! replicated clock by which TTLs expire.
//!
//! A command can belong to a client *session*, which deduplicates retries by the sequence numbers
//! of their items. It can also be restricted to one *epoch*, a number that increases when the range
//! splits.
//!
//! Owns: the payload of a Raft entry ([`Envelope`]), its commands, items and operations.
//! Must never know: how an operation is applied, which client request caused it.
//! Invariants:
//! * The encoding of an envelope is protobuf of the structs below; tags are never reused. Golden
//!   files under `tests/golden` fix it.
//! * Byte fields decode without copying, as slices of the entry.
//! * A replica that meets an operation it does not know stops before applying. An added field or a
//!   changed meaning comes with a higher [`APPLY_VERSION`], which has the same effect, or is
//!   written only at a cluster version at which no older replica runs.

mod alarm;
mod auth;
mod auth_set;
mod backup;
mod commit;
mod data;
mod etcd;
mod lease;
mod lock;
mod range;
mod session;
mod split;
mod transaction;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use holdfast_model::{ClientId, RangeEpoch};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64;

use crate::arena::Arena;

pub use alarm::{EtcdAlarm, EtcdAlarmAction, EtcdAlarmKind};
pub use auth::{
    AUTH_TOKEN_KEY_BYTES, AuthEnable, AuthName, AuthPermission, AuthRoleGrant, AuthRoleRevoke,
    AuthUserAdd, AuthUserChangePassword, AuthUserRole, AuthVerb, EtcdAuth, EtcdAuthChange,
};
pub use auth_set::{AuthSet, AuthSetRole, AuthSetUser};
pub use backup::{
    Advance, ConfirmLeases, DigestLeases, IMPORT_CURSOR_BYTES_MAX, IMPORT_RECORDS_MAX, Import,
    KEPT_MARKS_MAX, KeyVersion, MARK_HOLDER_BYTES_MAX, MARK_KEEP_MS, MARK_KEEP_MS_MAX, Mark,
    REVISION_MAX, ReleaseMarks, Resume, SavedAuthRecord, SavedLease, Suspend,
};
pub use commit::{
    Attempt, Decide, DryRun, DryRunStep, Finish, Forget, PARTS_BYTES_MAX, PARTS_MAX, Prepare,
    RangeReadPoint, Replay, Resolve, TxnShare, Vote,
};
pub use data::{Condition, Delete, DeleteRange, Increment, Put};
pub use etcd::{
    ETCD_DEPTH_MAX, EtcdCompare, EtcdDelete, EtcdKeys, EtcdOperation, EtcdOrder, EtcdPut,
    EtcdRange, EtcdSort, EtcdStep, EtcdTarget, EtcdTxn,
};
pub use lease::{EndSweep, LeaseAction, LeaseGrant, LeaseRevoke, LeaseStep, Renew, Repair};
pub use lock::{
    LOCK_OWNER_BYTES_MAX, LOCK_SECRET_BYTES, LOCK_VALUE_BYTES_MAX, LOCK_WAITERS_MAX, LockAcquire,
    LockKeepAlive, LockRelease, lock_secret, owner_hash,
};
pub use range::{Compact, Configure, Expire, HistorySetting};
pub use session::{SessionClose, SessionKeepAlive, SessionOpen};
pub use split::{Split, SplitReplica};
pub use transaction::{
    Compare, CompareTarget, Comparison, Get, Grant, IntervalDigest, RangeRead, Txn, TxnOperation,
    TxnStep, replaced_keys, tag_position,
};

/// The newest apply version that this build knows. The apply version selects the semantics of
/// commands. Replicas of other builds apply the same entries, so a range uses the version of its
/// last [`Configure`]. That follows the *cluster version*, which is raised once all nodes are
/// upgraded.
///
/// | version | difference from the previous one |
/// |---|---|
/// | 1 | |
/// | 2 | the end of a session also discards a result with the sequence number 2^64 - 1 |
/// | 3 | a range may split; a session records its range and does not store `WrongSpan` |
/// | 4 | cross-range and bulk transactions; larger sessions; live data by arc; times of deletions |
/// | 5 | stale locks; records of leaders; replacing an interval; leases on keys of other ranges |
///
/// Terms of the table:
/// * `WrongSpan` is the refusal of a key that belongs to another range.
/// * A *bulk* transaction may delete more than the default limit of 100,000 keys.
/// * *Live data by arc* is the size of the newest versions of the range's keys, counted separately
///   for equal intervals of key hashes.
/// * A *stale* lock or lease was granted before a restore from a backup or a recovery from a lost
///   majority, and cannot be renewed.
pub const APPLY_VERSION: u32 = 5;

/// The first apply version in which a range may split.
pub const SPLITS_APPLY_VERSION: u32 = 3;

/// The first apply version in which the limits of sessions and quotas allow for splits.
pub const SPLIT_LIMITS_APPLY_VERSION: u32 = 4;

/// The first apply version with transactions across ranges.
pub const TRANSACTIONS_APPLY_VERSION: u32 = 4;

/// The first apply version with [bulk transactions](EtcdTxn::bulk_keys_max).
pub const BULK_APPLY_VERSION: u32 = 4;

/// The first apply version in which a range records the times of its deletions.
pub(crate) const DELETION_TIMES_APPLY_VERSION: u32 = 4;

/// The first apply version in which a restore or a recovery invalidates locks, as it does leases.
pub const STALE_LOCKS_APPLY_VERSION: u32 = 5;

/// The first apply version that records the most recent *runs*, each the consecutive log entries of
/// one leader in one term. They serve to detect diverged replicas.
pub(crate) const RUNS_APPLY_VERSION: u32 = 5;

/// The first apply version in which a range stores the size of its leases and its history.
pub(crate) const RETAINED_APPLY_VERSION: u32 = 5;

/// The first apply version in which the deletion of an interval skips the keys that its transaction
/// puts. All nodes then also honor [wounds](Resolve::is_wound).
pub const REPLACING_APPLY_VERSION: u32 = 5;

/// The first apply version in which a key can be attached to a lease of another range.
pub const REMOTE_LEASES_APPLY_VERSION: u32 = 5;

/// The bit of [`Command::epoch`] that marks a [recall](Command::recall_at): a retry that is never
/// executed, and only returns the results that its session has stored. No range reaches such an
/// epoch, so code that does not look for the bit refuses the command instead of executing it.
pub(crate) const RECALL_BIT: u64 = 1 << 63;

/// The oldest apply version that knows every field of an envelope. Replicas with an older one would
/// stop.
const ENVELOPE_VERSION: u32 = 1;

/// Bytes per item that admission control adds to a command's encoded length: the memory that apply
/// needs besides the payload (outcome, event, stored result).
const ITEM_OVERHEAD_BYTES: usize = 256;

/// Field 3 of [`Envelope`], length-delimited: the tag byte [`Envelope::pack`] writes.
const COMMANDS_TAG: u8 = (3 << 3) | 2;

/// The payload of one Raft entry: all commands that waited at the leader when it was proposed.
#[derive(Clone, PartialEq, Message)]
pub struct Envelope {
    /// The apply version that a replica must know to apply it; see [`APPLY_VERSION`].
    #[prost(uint32, tag = "1")]
    pub apply_version: u32,
    /// Range time at the leader when it proposed the entry, milliseconds.
    #[prost(uint64, tag = "2")]
    pub stamp_ms: u64,
    /// The commands, in the order in which they are applied.
    #[prost(message, repeated, tag = "3")]
    pub commands: Vec<Command>,
    /// The lag of range time behind wall time then, milliseconds; negative if it was ahead, and
    /// absent if the nodes did not agree about wall time.
    #[prost(sint64, optional, tag = "4")]
    pub lag_ms: Option<i64>,
}

impl Envelope {
    /// Builds the encoding of an envelope from encoded commands.
    ///
    /// Equal, byte for byte, to encoding an [`Envelope`] of the decoded commands. Cost: one
    /// allocation and one copy.
    pub fn pack(stamp_ms: u64, commands: &[Bytes]) -> Bytes {
        Self::pack_with_lag(stamp_ms, None, commands)
    }

    /// Like [`Envelope::pack`], with the lag of range time.
    pub fn pack_with_lag(stamp_ms: u64, lag_ms: Option<i64>, commands: &[Bytes]) -> Bytes {
        let empty = Self { apply_version: ENVELOPE_VERSION, stamp_ms, lag_ms, ..Self::default() };
        let payload: usize = commands.iter().map(|c| c.len() + 11).sum();
        let mut buffer = BytesMut::with_capacity(empty.encoded_len() + payload);
        Self::pack_into(stamp_ms, lag_ms, commands.iter().map(|c| &c[..]), &mut buffer);
        buffer.freeze()
    }

    /// Like [`Envelope::pack_with_lag`], into a buffer of the caller.
    pub fn pack_into(
        stamp_ms: u64,
        lag_ms: Option<i64>,
        commands: impl Iterator<Item = impl Buf>,
        buffer: &mut impl BufMut,
    ) {
        Self { apply_version: ENVELOPE_VERSION, stamp_ms, ..Self::default() }.encode_raw(buffer);
        for command in commands {
            buffer.put_u8(COMMANDS_TAG);
            prost::encoding::encode_varint(command.remaining() as u64, buffer);
            buffer.put(command);
        }
        Self { lag_ms, ..Self::default() }.encode_raw(buffer);
    }
}

/// The request of one caller: independent items under one session and one user.
#[derive(Clone, PartialEq, Message)]
pub struct Command {
    /// The session in which the items are exactly-once; without one they are at-most-once.
    #[prost(message, optional, tag = "1")]
    pub session: Option<SessionTag>,
    /// The operations, one revision and one outcome each.
    #[prost(message, repeated, tag = "2")]
    pub items: Vec<Item>,
    /// The user that sent it; none if the cluster has no users, or if the range itself proposed it.
    #[prost(message, optional, tag = "3")]
    pub user: Option<User>,
    /// The epoch of the range for which it was planned; 0 means any. At another epoch every item
    /// is refused with `WrongSpan`. It is not part of the payload that a session compares.
    /// The highest bit marks a [recall](Command::recall_at).
    #[prost(uint64, tag = "4")]
    pub epoch: u64,
}

impl Command {
    /// Returns a command of one operation, outside any session.
    pub fn single(operation: impl Into<Operation>) -> Self {
        Self {
            session: None,
            items: vec![Item { seq: 0, operation: Some(operation.into()) }],
            user: None,
            epoch: 0,
        }
    }

    /// Returns a command of independent operations, outside any session.
    pub fn batch(operations: impl IntoIterator<Item = Operation>) -> Self {
        let items =
            operations.into_iter().map(|o| Item { seq: 0, operation: Some(o) }).collect::<Vec<_>>();
        Self { session: None, items, user: None, epoch: 0 }
    }

    /// Returns the same command for a range at `epoch` only. A command about more than single keys
    /// needs this: after a split it would silently cover half of them.
    #[must_use]
    pub fn planned_for(self, epoch: RangeEpoch) -> Self {
        Self { epoch: epoch.0, ..self }
    }

    /// Returns the same command as a *recall* for a range at `epoch`, which is never executed. An
    /// item gets the result that the session has for it. If it has none, the item is refused with
    /// `WrongSpan` at `epoch`, and an earlier attempt that arrives later is refused as well.
    #[must_use]
    pub fn recall_at(self, epoch: RangeEpoch) -> Self {
        Self { epoch: epoch.0 | RECALL_BIT, ..self }
    }

    /// Returns the same command inside a session; items are numbered from `first_seq` up. Only
    /// tests call it: clients number their items themselves.
    #[must_use]
    pub fn in_session(mut self, client: ClientId, watermark: u64, first_seq: u64) -> Self {
        self.session = Some(SessionTag::new(client, watermark));
        for (seq, item) in (first_seq..=u64::MAX).zip(&mut self.items) {
            item.seq = seq;
        }
        self
    }

    /// Returns the encoding of the command, for [`Envelope::pack`].
    pub fn to_bytes(&self) -> Bytes {
        Bytes::from(self.encode_to_vec())
    }

    /// Returns the size of the command in byte-based admission: its encoding and the
    /// overhead of apply.
    pub fn weight(&self) -> usize {
        self.encoded_len() + self.items.len() * ITEM_OVERHEAD_BYTES
    }

    /// Returns the number of its operations. A transaction counts as many as it has.
    pub fn operations(&self) -> usize {
        let count = |operation: &Operation| match operation {
            Operation::Txn(txn) => txn.size(),
            Operation::Etcd(txn) => txn.size().0,
            other => other.share().map_or(1, |share| share.txn.size()),
        };
        self.items.iter().filter_map(|item| item.operation.as_ref()).map(count).sum()
    }
}

/// The session that a command belongs to.
#[derive(Clone, PartialEq, Message)]
pub struct SessionTag {
    /// The client's id, exactly 16 bytes.
    #[prost(bytes = "bytes", tag = "1")]
    pub client: Bytes,
    /// The lowest sequence number that the client may still retry in this range.
    #[prost(uint64, tag = "2")]
    pub watermark: u64,
}

impl SessionTag {
    /// Returns the tag of `client` with its watermark.
    pub fn new(client: ClientId, watermark: u64) -> Self {
        // Encoding clones it, for which a copy would allocate once more.
        Self { client: Bytes::from_owner(client.to_bytes()), watermark }
    }

    /// Returns the client's id; `None` if the bytes are not an id.
    pub fn client_id(&self) -> Option<ClientId> {
        ClientId::from_bytes(&self.client)
    }
}

/// The user that sent a command.
#[derive(Clone, PartialEq, Message)]
pub struct User {
    /// The user's name; sessions are bound to it. An empty one means anonymous.
    #[prost(bytes = "bytes", tag = "1")]
    pub name: Bytes,
    /// Revision of the authorization rules by which the command was authorized.
    #[prost(uint64, tag = "2")]
    pub auth_revision: u64,
}

/// One operation of a command.
#[derive(Clone, PartialEq, Message)]
pub struct Item {
    /// Number of the operation, unique per client; 0 outside sessions.
    #[prost(uint64, tag = "1")]
    pub seq: u64,
    /// The operation. Decodes to `None` if this build does not know it.
    #[prost(
        oneof = "Operation",
        tags = "2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20, 21, 22, \
                23, 24, 25, 26, 27, 28, 29, 30, 31, 32, 33, 34, 35, 36, 37, 38, 39"
    )]
    pub operation: Option<Operation>,
}

/// An operation of a range.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum Operation {
    /// Stores a value.
    #[prost(message, tag = "2")]
    Put(Put),
    /// Removes a key.
    #[prost(message, tag = "3")]
    Delete(Delete),
    /// Removes all keys of an interval in one revision.
    #[prost(message, tag = "4")]
    DeleteRange(DeleteRange),
    /// Adds to a decimal number.
    #[prost(message, tag = "5")]
    Increment(Increment),
    /// Evaluates compares, then runs one of two lists of steps, in one revision.
    #[prost(message, tag = "6")]
    Txn(Txn),
    /// Creates a lease.
    #[prost(message, tag = "7")]
    LeaseGrant(LeaseGrant),
    /// Extends leases.
    #[prost(message, tag = "8")]
    Renew(Renew),
    /// Ends a lease and removes its keys in one revision.
    #[prost(message, tag = "9")]
    LeaseRevoke(LeaseRevoke),
    /// Takes a lock or queues for it.
    #[prost(message, tag = "10")]
    LockAcquire(LockAcquire),
    /// Extends the TTL of a lock's holder or waiter.
    #[prost(message, tag = "11")]
    LockKeepAlive(LockKeepAlive),
    /// Releases a lock, or leaves its queue.
    #[prost(message, tag = "12")]
    LockRelease(LockRelease),
    /// Opens a session.
    #[prost(message, tag = "13")]
    SessionOpen(SessionOpen),
    /// Keeps an idle session from ending.
    #[prost(message, tag = "14")]
    SessionKeepAlive(SessionKeepAlive),
    /// Ends a session.
    #[prost(message, tag = "15")]
    SessionClose(SessionClose),
    /// Removes everything that is due.
    #[prost(message, tag = "16")]
    Expire(Expire),
    /// Moves the compacted revision.
    #[prost(message, tag = "17")]
    Compact(Compact),
    /// Sets the range's own configuration: span, epoch, keyspace, history.
    #[prost(message, tag = "18")]
    Configure(Configure),
    /// Changes nothing but range time, by its entry's stamp.
    #[prost(message, tag = "19")]
    Noop(()),
    /// Runs a transaction with etcd's semantics.
    #[prost(message, tag = "20")]
    Etcd(EtcdTxn),
    /// Changes or returns users, roles and permissions of an etcd keyspace.
    #[prost(message, tag = "21")]
    EtcdAuth(EtcdAuth),
    /// Lists, raises or clears alarms of an etcd keyspace.
    #[prost(message, tag = "22")]
    EtcdAlarm(EtcdAlarm),
    /// Returns the read point, and can keep the history from there on.
    #[prost(message, tag = "23")]
    Mark(Mark),
    /// Drops kept marks.
    #[prost(message, tag = "24")]
    ReleaseMarks(ReleaseMarks),
    /// Makes the range refuse clients.
    #[prost(message, tag = "25")]
    Suspend(Suspend),
    /// Makes the range serve clients again.
    #[prost(message, tag = "26")]
    Resume(Resume),
    /// Stores versions under their own revisions. It is boxed to keep other operations small.
    #[prost(message, tag = "27")]
    Import(Box<Import>),
    /// Raises the revision and the compacted revision.
    #[prost(message, tag = "28")]
    Advance(Advance),
    /// Gives the upper half of the span to a new range.
    #[prost(message, tag = "29")]
    Split(Box<Split>),
    /// Lists leases with a hash of their keys.
    #[prost(message, tag = "30")]
    DigestLeases(DigestLeases),
    /// Makes stale leases renewable again.
    #[prost(message, tag = "31")]
    ConfirmLeases(ConfirmLeases),
    /// Stores a part of a transaction, and votes.
    #[prost(message, tag = "32")]
    Prepare(Box<Prepare>),
    /// Commits a transaction at its home.
    #[prost(message, tag = "33")]
    Decide(Box<Decide>),
    /// Commits or aborts a part.
    #[prost(message, tag = "34")]
    Finish(Finish),
    /// Returns the decision of an attempt.
    #[prost(message, tag = "35")]
    Resolve(Resolve),
    /// Deletes decisions.
    #[prost(message, tag = "36")]
    Forget(Forget),
    /// Rebuilds the results of a part.
    #[prost(message, tag = "37")]
    Replay(Box<Replay>),
    /// Completes the sweep of a lease that has keys in other ranges.
    #[prost(message, tag = "38")]
    EndSweep(EndSweep),
    /// Requests or completes a check of keys against their leases in other ranges.
    #[prost(message, tag = "39")]
    Repair(Repair),
}

impl Operation {
    /// Returns the share of a `Prepare`, `Decide` or `Replay`.
    pub fn share(&self) -> Option<&TxnShare> {
        match self {
            Self::Prepare(prepare) => Some(&prepare.share),
            Self::Decide(decide) => Some(&decide.share),
            Self::Replay(replay) => Some(&replay.share),
            _ => None,
        }
    }

    /// Returns the attempt of a `Prepare` or `Decide`.
    pub fn attempt(&self) -> Option<Attempt> {
        match self {
            Self::Prepare(prepare) => Some(prepare.attempt),
            Self::Decide(decide) => Some(decide.attempt),
            _ => None,
        }
    }

    /// Returns the hash by which a session recognises a retry. Cost: encodes the operation.
    pub fn payload_hash(&self) -> u64 {
        self.payload_hash_in(&mut Arena::default())
    }

    pub(crate) fn payload_hash_in(&self, arena: &mut Arena) -> u64 {
        match self {
            // Nodes add the owner, and not all do during an upgrade. The session has the user.
            Self::LeaseGrant(grant) if !grant.owner.is_empty() => {
                Self::from(LeaseGrant::new(grant.id, grant.ttl_ms)).payload_hash_in(arena)
            }
            Self::Decide(decide) => decide.payload,
            _ => arena.with_scratch(self.encoded_len(), |buffer| {
                self.encode(buffer);
                xxh3_64(buffer)
            }),
        }
    }
}

impl From<EtcdTxn> for Operation {
    fn from(txn: EtcdTxn) -> Self {
        Self::Etcd(txn)
    }
}

macro_rules! operation_from {
    ($($name:ident),* $(,)?) => {
        $(impl From<$name> for Operation {
            fn from(value: $name) -> Self {
                Self::$name(value.into())
            }
        })*
    };
}

operation_from!(
    Put,
    Delete,
    DeleteRange,
    Increment,
    Txn,
    LeaseGrant,
    Renew,
    LeaseRevoke,
    LockAcquire,
    LockKeepAlive,
    LockRelease,
    SessionOpen,
    SessionKeepAlive,
    SessionClose,
    Expire,
    Compact,
    Configure,
    EtcdAuth,
    EtcdAlarm,
    Mark,
    ReleaseMarks,
    Suspend,
    Resume,
    Advance,
    DigestLeases,
    ConfirmLeases,
    Import,
    Prepare,
    Decide,
    Finish,
    Resolve,
    Forget,
    Replay,
    EndSweep,
    Repair,
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packing_encoded_commands_equals_encoding_the_envelope() {
        let put = Put { key: "a".into(), value: vec![7; 300].into(), ..Put::default() };
        let commands = vec![
            Command::single(put).in_session(ClientId(9), 3, 4),
            Command::single(Operation::Noop(())),
            Command::default(),
        ];
        let encoded: Vec<Bytes> = commands.iter().map(Command::to_bytes).collect();
        for lag_ms in [None, Some(-3), Some(1 << 40)] {
            let commands = commands.clone();
            let whole = Envelope { apply_version: 1, stamp_ms: 1 << 40, commands, lag_ms };
            let packed = Envelope::pack_with_lag(1 << 40, lag_ms, &encoded);
            assert_eq!(packed, whole.encode_to_vec());
            assert_eq!(Envelope::decode(packed), Ok(whole));
        }
    }

    #[test]
    fn an_operation_of_a_later_version_decodes_to_none() {
        let bytes: &[u8] = &[0xfa, 0x07, 0x00]; // field 127, length-delimited, empty
        assert_eq!(Item::decode(bytes).map(|i| i.operation), Ok(None));
    }
}
