//! The storage format of everything in a range (one shard) other than its keys: sessions, the
//! expiry index, leases, locks and metadata.
//!
//! A *session* stores the results of a client's recent writes, so that a retry is not executed
//! twice.
//!
//! Each of these has its own column *family* in the engine. Times are in *range time*, the
//! replicated clock that log entries carry. In the keys below, numbers are sizes in bytes, and `‖`
//! is concatenation. Integers are big-endian, so that their bytes sort like numbers.
//! ```text
//! family   key                                    value
//! session  client 16                              SessionRecord
//! session  client 16 ‖ log index 8                ChunkRecord: the results of that entry
//! expiry   class 1 ‖ due ms 8 ‖ kind 1 ‖ subject  empty; a key with a lease: lease 8
//! lease    lease 8                                LeaseRecord
//! lease    lease 8 ‖ 1 ‖ key                      empty: the key is attached
//! lease    lease 8 ‖ 2 ‖ lock name                empty: a holder or waiter has this lease
//! lock     lock name                              LockRecord
//! meta     "applied"                              AppliedRecord
//! meta     "membership"                           MembershipRecord
//! meta     "truth"                                `command::Configure`
//! meta     "compacted"                            CompactedRecord
//! meta     "marks"                                RevisionSamplesRecord
//! meta     "deletions"                            `DeletionTimesRecord`: absent before the first
//! meta     "backup"                               `BackupState`: absent before the first change
//! meta     "split"                                SplitRecord: absent before the first split
//! meta     "loose"                                SplitHazardsRecord: absent while there are none
//! meta     "runs"                                 `LeaderRuns`: absent before a change of leader
//! meta     "part/" ‖ attempt 8                    `PreparedPart`
//! meta     "decision/" ‖ attempt 8                `Decision`
//! meta     "sweep/" ‖ lease 8                     the ID of a lease that needs a sweep
//! meta     "etcd/alarms"                          AlarmsRecord
//! meta     "etcd/auth"                            AuthRecord: absent before the first change
//! meta     "etcd/auth/role/" ‖ name               AuthRoleRecord
//! meta     "etcd/auth/user/" ‖ name               AuthUserRecord
//! ```
//! Every value that is not empty is one byte of record format (1) and the protobuf of the struct.
//! The constants below explain the `meta` keys. In an expiry key, the *subject* is the key, lease,
//! lock or session that expires, and the *class* separates keys from the others. An *attempt* is
//! the ID of one run of two-phase commit. Records of the `data` family are drawn in `entry.rs`. The
//! engine keeps checksums.

use bytes::{BufMut, Bytes, BytesMut};
use holdfast_lsm::Family;
use holdfast_model::{ClientId, LeaseId, position};
use prost::Message;
use prost::encoding::message;

use crate::arena::Arena;
use crate::auth::{AuthRecordId, AuthRole, AuthStore, AuthUser};
use crate::command::{AuthPermission, EtcdAlarmKind, RangeReadPoint};
use crate::{Alarm, Error, LiveData, Result};

const FORMAT: u8 = 1;

/// `meta`: the last applied position, revision and range time.
pub(crate) const APPLIED: Bytes = Bytes::from_static(b"applied");
/// `meta`: the last membership.
pub(crate) const MEMBERSHIP: Bytes = Bytes::from_static(b"membership");
/// `meta`: the range's configuration.
pub(crate) const RANGE_CONFIG: Bytes = Bytes::from_static(b"truth");
/// `meta`: the compacted revision.
pub(crate) const COMPACTED: Bytes = Bytes::from_static(b"compacted");
/// `meta`: samples of the revision at past times, for the compaction of history.
pub(crate) const REVISION_SAMPLES: Bytes = Bytes::from_static(b"marks");
/// `meta`: the approximate wall times of the revisions that deleted keys.
pub(crate) const DELETIONS: Bytes = Bytes::from_static(b"deletions");
/// `meta`: the revisions that are retained for backups, and the state of a restore.
pub(crate) const BACKUP: Bytes = Bytes::from_static(b"backup");
/// `meta`: the split that created the range, and its own latest split.
pub(crate) const SPLIT: Bytes = Bytes::from_static(b"split");
/// `meta`: a summary of what a split could break: keys and locks whose hash differs from that of
/// their lease, and transactions on keys with different hashes.
pub(crate) const SPLIT_HAZARDS: Bytes = Bytes::from_static(b"loose");
/// `meta`: the latest *runs*, each the consecutive log entries of one leader in one term. They
/// expose a replica whose committed history has diverged.
pub(crate) const RUNS: Bytes = Bytes::from_static(b"runs");
/// `meta`: the prefix of *parts*, this range's prepared steps of transactions across ranges.
pub(crate) const PART: &[u8] = b"part/";
/// `meta`: the prefix of the commit decisions of transactions.
pub(crate) const DECISION: &[u8] = b"decision/";
/// The prefix of the keys that list the leases which need a sweep. The value is the lease's ID.
pub(crate) const SWEEP: &[u8] = b"sweep/";
/// `meta`: alarms of an etcd keyspace.
pub(crate) const ALARMS: Bytes = Bytes::from_static(b"etcd/alarms");
/// `meta`: the authentication state of an etcd keyspace, without its users and roles.
pub(crate) const AUTH: Bytes = Bytes::from_static(b"etcd/auth");
const AUTH_USER: &[u8] = b"etcd/auth/user/";
const AUTH_ROLE: &[u8] = b"etcd/auth/role/";

/// Encodes a record.
pub(crate) fn encode_record(record: &impl Message) -> Bytes {
    let mut buffer = BytesMut::with_capacity(1 + record.encoded_len());
    buffer.put_u8(FORMAT);
    record.encode_raw(&mut buffer);
    buffer.freeze()
}

/// Encodes a record like [`encode_record`], into `arena`.
pub(crate) fn encode_record_in(arena: &mut Arena, record: &impl Message) -> Bytes {
    arena.alloc(1 + record.encoded_len(), |buffer| {
        buffer.put_u8(FORMAT);
        record.encode_raw(buffer);
    })
}

/// Encodes the [`ChunkRecord`] of `results` into `arena`, without collecting them.
pub(crate) fn encode_chunk<'a>(
    arena: &mut Arena,
    results: impl Iterator<Item = &'a ResultRecord> + Clone,
) -> Bytes {
    const RESULTS_TAG: u32 = 1;
    let lengths = results.clone().map(|result| message::encoded_len(RESULTS_TAG, result));
    arena.alloc(1 + lengths.sum::<usize>(), |buffer| {
        buffer.put_u8(FORMAT);
        results.for_each(|result| message::encode(RESULTS_TAG, result, buffer));
    })
}

/// Decodes a record of `family`.
pub(crate) fn decode_record<M: Message + Default>(
    family: &'static str,
    mut value: Bytes,
) -> Result<M> {
    if value.first() != Some(&FORMAT) {
        return Err(Error::MalformedRecord { family, what: "unknown format" });
    }
    let body = value.split_off(1);
    M::decode(body).map_err(|_| Error::MalformedRecord { family, what: "cannot be decoded" })
}

/// Returns the name of a family, for messages.
pub(crate) fn family_name(family: Family) -> &'static str {
    match family {
        Family::Data => "data",
        Family::Session => "session",
        Family::Expiry => "expiry",
        Family::Lease => "lease",
        Family::Lock => "lock",
        Family::Meta => "meta",
    }
}

/// The last applied position, with the revision and range time as of it.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct AppliedRecord {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(uint64, tag = "2")]
    pub leader: u64,
    #[prost(uint64, tag = "3")]
    pub index: u64,
    #[prost(uint64, tag = "4")]
    pub revision: u64,
    #[prost(uint64, tag = "5")]
    pub clock_ms: u64,
    /// The lag of range time behind wall time; see [`AppliedRecord::current_lag_ms`].
    #[prost(sint64, optional, tag = "6")]
    pub lag_ms: Option<i64>,
    /// The size of the live data, if it is counted. An earlier release drops it with the next
    /// entry.
    #[prost(message, optional, tag = "7")]
    pub live: Option<LiveData>,
    /// Whether `lag_ms` is from the last entry with commands. An earlier release does not set it,
    /// and keeps the lag of an older entry.
    #[prost(bool, tag = "8")]
    pub is_lag_current: bool,
    /// The live data of each of the equal arcs of the span. Without `live`, it is an estimate.
    #[prost(message, repeated, tag = "9")]
    pub live_arcs: Vec<LiveData>,
    /// The number of leases in each arc; empty if they are not counted.
    #[prost(uint64, repeated, tag = "10")]
    pub lease_arcs: Vec<u64>,
    /// The size of the history, if `lease_arcs` is not empty.
    #[prost(uint64, tag = "11")]
    pub history_bytes: u64,
}

impl AppliedRecord {
    /// Returns the lag of range time at the last entry with commands, if it is known.
    pub fn current_lag_ms(&self) -> Option<i64> {
        if self.is_lag_current { self.lag_ms } else { None }
    }
}

/// The last membership and its log position.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct MembershipRecord {
    #[prost(uint64, tag = "1")]
    pub term: u64,
    #[prost(uint64, tag = "2")]
    pub leader: u64,
    #[prost(uint64, tag = "3")]
    pub index: u64,
    #[prost(bytes = "bytes", tag = "4")]
    pub membership: Bytes,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct CompactedRecord {
    #[prost(uint64, tag = "1")]
    pub revision: u64,
}

/// The revisions that were current at certain range times, ascending.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct RevisionSamplesRecord {
    #[prost(message, repeated, tag = "1")]
    pub revision_samples: Vec<RevisionSample>,
}

/// At range time `clock_ms` the revision was `revision`; every later revision was made
/// after that time.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct RevisionSample {
    #[prost(uint64, tag = "1")]
    pub clock_ms: u64,
    #[prost(uint64, tag = "2")]
    pub revision: u64,
}

/// The splits that a range has taken part in.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct SplitRecord {
    /// Its latest child; 0 if it has none.
    #[prost(uint64, tag = "1")]
    pub child: u64,
    /// Log index of the split that created that child.
    #[prost(uint64, tag = "2")]
    pub index: u64,
    /// Present if it is a child itself.
    #[prost(message, optional, tag = "3")]
    pub birth: Option<SplitOriginRecord>,
}

/// The split that created a range.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct SplitOriginRecord {
    #[prost(uint64, tag = "1")]
    pub parent: u64,
    #[prost(uint64, tag = "2")]
    pub index: u64,
    #[prost(uint64, tag = "3")]
    pub clock_ms: u64,
}

/// The attachments and transactions that a split could break; see `split_hazards.rs`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct SplitHazardsRecord {
    /// One for each eighth of the ring.
    #[prost(uint64, repeated, tag = "1")]
    pub within: Vec<u64>,
    #[prost(uint64, tag = "2")]
    pub crossing: u64,
    /// One bit for each eighth of the ring.
    #[prost(uint32, tag = "3")]
    pub transactions: u32,
}

/// The raised alarms, by kind and member.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct AlarmsRecord {
    #[prost(message, repeated, tag = "1")]
    pub alarms: Vec<AlarmRecord>,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct AlarmRecord {
    #[prost(enumeration = "EtcdAlarmKind", tag = "1")]
    pub kind: i32,
    #[prost(uint64, tag = "2")]
    pub member: u64,
}

impl AlarmsRecord {
    /// The record of alarms.
    pub fn of(alarms: &[Alarm]) -> Self {
        let record = |alarm: &Alarm| AlarmRecord { kind: alarm.kind.into(), member: alarm.member };
        Self { alarms: alarms.iter().map(record).collect() }
    }

    /// The alarms of a record.
    pub fn alarms(&self) -> Result<Vec<Alarm>> {
        let bad = |_| Error::MalformedRecord { family: "meta", what: "unknown alarm type" };
        let alarm = |record: &AlarmRecord| {
            let kind = EtcdAlarmKind::try_from(record.kind).map_err(bad)?;
            Ok(Alarm { kind, member: record.member })
        };
        self.alarms.iter().map(alarm).collect()
    }
}

/// The authentication state of an etcd keyspace, without its users and roles.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct AuthRecord {
    #[prost(uint64, tag = "1")]
    pub revision: u64,
    /// Present only while authentication is enabled.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub token_key: Option<Bytes>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct AuthUserRecord {
    #[prost(bytes = "bytes", tag = "1")]
    pub password_hash: Bytes,
    #[prost(bool, tag = "2")]
    pub no_password: bool,
    #[prost(string, repeated, tag = "3")]
    pub roles: Vec<String>,
    #[prost(uint64, tag = "4")]
    pub tokens_from: u64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct AuthRoleRecord {
    /// By key and range end.
    #[prost(message, repeated, tag = "1")]
    pub permissions: Vec<AuthPermission>,
}

impl AuthRecord {
    /// Returns the record of a store, without its users and roles.
    pub fn of(auth: &AuthStore) -> Self {
        let token_key = auth.token_key().map(|key| Bytes::copy_from_slice(key));
        Self { revision: auth.revision(), token_key }
    }

    /// Returns a store without users and roles.
    pub fn store(self) -> Result<AuthStore> {
        const BAD: Error = Error::MalformedRecord { family: "meta", what: "invalid token key" };
        let key = self.token_key.map(|key| key.as_ref().try_into().map_err(|_| BAD));
        let token_key = key.transpose()?;
        Ok(AuthStore::new(self.revision, token_key))
    }
}

impl AuthUserRecord {
    /// The record of a user.
    pub fn of(user: &AuthUser) -> Self {
        let AuthUser { password_hash, no_password, roles, tokens_from } = user.clone();
        Self { password_hash, no_password, roles, tokens_from }
    }

    /// The user of a record.
    pub fn user(self) -> AuthUser {
        let Self { password_hash, no_password, roles, tokens_from } = self;
        AuthUser { password_hash, no_password, roles, tokens_from }
    }
}

impl AuthRoleRecord {
    /// The record of a role.
    pub fn of(role: &AuthRole) -> Self {
        Self { permissions: role.permissions.clone() }
    }
}

/// The key of a [`PART`] or a [`DECISION`], or with the ID of a lease, of a [`SWEEP`].
pub(crate) fn attempt_key(prefix: &[u8], attempt: u64) -> Bytes {
    [prefix, &attempt.to_be_bytes()].concat().into()
}

/// The key of a user's record.
pub(crate) fn auth_user_key(name: &str) -> Bytes {
    [AUTH_USER, name.as_bytes()].concat().into()
}

/// The key of a role's record.
pub(crate) fn auth_role_key(name: &str) -> Bytes {
    [AUTH_ROLE, name.as_bytes()].concat().into()
}

/// The interval of the records of users and roles.
pub(crate) fn auth_record_bounds() -> (Bytes, Bytes) {
    (Bytes::from_static(b"etcd/auth/"), Bytes::from_static(b"etcd/auth0"))
}

/// Reads the key of the record of a user or role.
pub(crate) fn auth_record_id_from_key(key: &Bytes) -> Result<AuthRecordId> {
    const BAD: Error = Error::MalformedRecord { family: "meta", what: "not a user or role" };
    let name = |name: &[u8]| std::str::from_utf8(name).map(str::to_owned).map_err(|_| BAD);
    match (key.strip_prefix(AUTH_USER), key.strip_prefix(AUTH_ROLE)) {
        (Some(user), _) => Ok(AuthRecordId::User(name(user)?)),
        (None, Some(role)) => Ok(AuthRecordId::Role(name(role)?)),
        (None, None) => Err(BAD),
    }
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct LeaseRecord {
    #[prost(uint64, tag = "1")]
    pub ttl_ms: u64,
    #[prost(uint64, tag = "2")]
    pub expires_at_ms: u64,
    /// Its time in the expiry index: at or before `expires_at_ms`, so that a renewal need not move
    /// the index entry. It is later while the lease is overdue and claimed.
    #[prost(uint64, tag = "3")]
    pub indexed_ms: u64,
    /// Number of attached keys and locks.
    #[prost(uint64, tag = "4")]
    pub attached: u64,
    /// The user of the cluster who granted it; empty if there is none.
    #[prost(bytes = "bytes", tag = "5")]
    pub owner: Bytes,
    /// The range's generation of leases when it was granted or confirmed; 0 if it was imported.
    #[prost(uint64, tag = "6")]
    pub generation: u64,
    /// Whether it has expired or was revoked, and remains until its keys in other ranges are
    /// deleted. It is not in the expiry index then.
    #[prost(bool, tag = "7")]
    pub has_ended: bool,
    /// The number of attachments that remained after its last sweep.
    #[prost(uint64, tag = "8")]
    pub swept: u64,
}

/// A lock with its queue. Exists only while the lock is held.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct LockRecord {
    #[prost(message, optional, tag = "1")]
    pub holder: Option<Contender>,
    /// In order of arrival.
    #[prost(message, repeated, tag = "2")]
    pub waiters: Vec<Contender>,
    /// Its time in the expiry index; 0 if it is not in the index.
    #[prost(uint64, tag = "3")]
    pub indexed_ms: u64,
}

/// The holder of a lock or a waiter.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Contender {
    #[prost(bytes = "bytes", tag = "1")]
    pub owner: Bytes,
    /// Revision of the grant; 0 while waiting.
    #[prost(uint64, tag = "2")]
    pub token: u64,
    /// 0 if it depends on a lease.
    #[prost(uint64, tag = "3")]
    pub ttl_ms: u64,
    /// 0 if it depends on a lease.
    #[prost(uint64, tag = "4")]
    pub expires_at_ms: u64,
    /// 0 if it has a TTL.
    #[prost(fixed64, tag = "5")]
    pub lease: u64,
    #[prost(bytes = "bytes", tag = "6")]
    pub value: Bytes,
}

/// A session without its stored results.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct SessionRecord {
    /// The user it is bound to; none if the cluster has no users.
    #[prost(bytes = "bytes", optional, tag = "1")]
    pub user: Option<Bytes>,
    #[prost(uint64, tag = "2")]
    pub watermark: u64,
    #[prost(uint64, tag = "3")]
    pub active_at_ms: u64,
    /// Its time in the expiry index.
    #[prost(uint64, tag = "4")]
    pub indexed_ms: u64,
    /// Whether it has ended; the record prevents its id from being opened again.
    #[prost(bool, tag = "5")]
    pub ended: bool,
    /// The range that opened it; 0 before apply version 3. A child has inherited the session if
    /// this is not its own id.
    #[prost(uint64, tag = "6")]
    pub range: u64,
}

/// The results that one log entry stored in one session.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ChunkRecord {
    #[prost(message, repeated, tag = "1")]
    pub results: Vec<ResultRecord>,
}

/// The stored result of one operation of a session.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ResultRecord {
    #[prost(uint64, tag = "1")]
    pub seq: u64,
    /// xxh3 of the operation's bytes.
    #[prost(fixed64, tag = "2")]
    pub payload: u64,
    #[prost(message, required, tag = "3")]
    pub result: StoredResult,
    /// Present if the operation was a `Decide`.
    #[prost(message, optional, boxed, tag = "4")]
    pub votes: Option<Box<VotesRecord>>,
}

/// The states on which the parts of a transaction were prepared; empty if it had too many parts.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct VotesRecord {
    #[prost(message, repeated, tag = "1")]
    pub bases: Vec<RangeReadPoint>,
}

/// The numbers from which an outcome is rebuilt for a retry. Values are read from history.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub(crate) struct StoredResult {
    /// The kind of outcome, which determines the meaning of the other fields; see
    /// `apply/session.rs`.
    #[prost(uint32, tag = "1")]
    pub code: u32,
    /// Revision after the operation.
    #[prost(uint64, tag = "2")]
    pub revision: u64,
    /// Range time at the operation.
    #[prost(uint64, tag = "3")]
    pub clock_ms: u64,
    #[prost(uint64, tag = "4")]
    pub create_revision: u64,
    #[prost(uint64, tag = "5")]
    pub version: u64,
    #[prost(uint64, tag = "6")]
    pub count: u64,
    #[prost(sint64, tag = "7")]
    pub number: i64,
    #[prost(bool, tag = "8")]
    pub flag: bool,
    /// Whether the operation created `revision`.
    #[prost(bool, tag = "9")]
    pub changed: bool,
    #[prost(uint64, tag = "10")]
    pub detail: u64,
}

/// The subject of an entry in the expiry index.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ExpirySubject {
    Key(Bytes),
    Lease(LeaseId),
    Lock(Bytes),
    Session(ClientId),
}

/// A class of the expiry index. The index is scanned class by class, so that many expired keys do
/// not delay a lock that a client waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ExpiryClass {
    /// Leases, locks and sessions: few, and clients wait for them.
    Urgent,
    /// Keys.
    Keys,
}

impl ExpiryClass {
    /// In scan order.
    pub const ALL: [Self; 2] = [Self::Urgent, Self::Keys];

    fn byte(self) -> u8 {
        match self {
            Self::Urgent => 0,
            Self::Keys => 1,
        }
    }

    /// Returns the interval of entries that are due in `[from_ms, to_ms)`.
    pub fn interval(self, from_ms: u64, to_ms: u64) -> (Bytes, Bytes) {
        (self.first_key(from_ms), self.first_key(to_ms))
    }

    /// Returns the smallest key of the class that is due at `at_ms`.
    pub fn first_key(self, at_ms: u64) -> Bytes {
        let mut buffer = BytesMut::with_capacity(9);
        buffer.put_u8(self.byte());
        buffer.put_u64(at_ms);
        buffer.freeze()
    }
}

/// Per class, a range time before which the index has no live entry; scans start there to skip the
/// many tombstones before it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExpiryFloors {
    urgent_ms: u64,
    keys_ms: u64,
}

impl ExpiryFloors {
    pub fn of(&self, class: ExpiryClass) -> u64 {
        match class {
            ExpiryClass::Urgent => self.urgent_ms,
            ExpiryClass::Keys => self.keys_ms,
        }
    }

    pub fn set(&mut self, class: ExpiryClass, at_ms: u64) {
        match class {
            ExpiryClass::Urgent => self.urgent_ms = at_ms,
            ExpiryClass::Keys => self.keys_ms = at_ms,
        }
    }
}

/// One entry of the expiry index. A key has one exactly while its newest version expires
/// at that time, unless it is overdue and a part of a transaction preserves it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ExpiryEntry {
    pub at_ms: u64,
    pub subject: ExpirySubject,
}

impl ExpiryEntry {
    pub fn new(at_ms: u64, subject: ExpirySubject) -> Self {
        Self { at_ms, subject }
    }

    /// The class it is scanned with.
    pub fn class(&self) -> ExpiryClass {
        if matches!(self.subject, ExpirySubject::Key(_)) {
            ExpiryClass::Keys
        } else {
            ExpiryClass::Urgent
        }
    }

    /// Returns the index value of a key that is attached to `lease`.
    pub fn value(lease: LeaseId) -> Bytes {
        if lease.0 == 0 { Bytes::new() } else { Bytes::copy_from_slice(&lease.0.to_be_bytes()) }
    }

    /// Reads a value made by [`ExpiryEntry::value`].
    pub fn lease(value: &[u8]) -> Result<LeaseId> {
        const BAD: Error = Error::MalformedRecord { family: "expiry", what: "not a lease" };
        match value {
            [] => Ok(LeaseId(0)),
            id => Ok(LeaseId(u64::from_be_bytes(id.try_into().map_err(|_| BAD)?))),
        }
    }

    /// Returns its key in the `expiry` family.
    pub fn key(&self) -> Bytes {
        let number;
        let id;
        let (kind, subject): (u8, &[u8]) = match &self.subject {
            ExpirySubject::Key(key) => (1, key),
            ExpirySubject::Lease(lease) => {
                number = lease.0.to_be_bytes();
                (2, &number)
            }
            ExpirySubject::Lock(name) => (3, name),
            ExpirySubject::Session(client) => {
                id = client.to_bytes();
                (4, &id)
            }
        };
        let mut buffer = BytesMut::with_capacity(10 + subject.len());
        buffer.put_u8(self.class().byte());
        buffer.put_u64(self.at_ms);
        buffer.put_u8(kind);
        buffer.put_slice(subject);
        buffer.freeze()
    }

    /// Returns the position of the subject of an index key; `None` for a session, which has none,
    /// and for a malformed key.
    pub fn position_of(key: &[u8]) -> Option<u64> {
        match key.get(9..)?.split_first()? {
            (1 | 3, name) => Some(position(name)),
            (2, id) => Some(LeaseId(u64::from_be_bytes(id.try_into().ok()?)).position()),
            _ => None,
        }
    }

    /// Reads a key of the `expiry` family.
    pub fn from_key(key: &Bytes) -> Result<Self> {
        const BAD: Error = Error::MalformedRecord { family: "expiry", what: "not an index key" };
        let class = *key.first().ok_or(BAD)?;
        let at_ms = key.get(1..9).and_then(|b| b.try_into().ok()).map(u64::from_be_bytes);
        let at_ms = at_ms.ok_or(BAD)?;
        let kind = *key.get(9).ok_or(BAD)?;
        let rest = key.slice(10..);
        let subject = match kind {
            1 => ExpirySubject::Key(rest),
            2 => ExpirySubject::Lease(LeaseId(u64::from_be_bytes(
                rest.as_ref().try_into().map_err(|_| BAD)?,
            ))),
            3 => ExpirySubject::Lock(rest),
            4 => ExpirySubject::Session(ClientId::from_bytes(&rest).ok_or(BAD)?),
            _ => return Err(BAD),
        };
        let due = Self { at_ms, subject };
        if due.class().byte() == class { Ok(due) } else { Err(BAD) }
    }
}

/// A key or lock that is attached to a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Attachment {
    Key(Bytes),
    Lock(Bytes),
}

impl Attachment {
    /// Returns the key, or the name of the lock.
    pub fn name(&self) -> &Bytes {
        let (Self::Key(name) | Self::Lock(name)) = self;
        name
    }
}

/// Reads a key of the `lease` family: the lease, and whether it is the key of an attachment.
pub(crate) fn lease_from_key(key: &[u8]) -> Result<(LeaseId, bool)> {
    const BAD: Error = Error::MalformedRecord { family: "lease", what: "not a lease key" };
    let (id, rest) = key.split_first_chunk().ok_or(BAD)?;
    Ok((LeaseId(u64::from_be_bytes(*id)), !rest.is_empty()))
}

/// The key of a lease's record.
pub(crate) fn lease_key(lease: LeaseId) -> Bytes {
    Bytes::copy_from_slice(&lease.0.to_be_bytes())
}

/// The key of an attachment.
pub(crate) fn attachment_key(lease: LeaseId, attachment: &Attachment) -> Bytes {
    let (kind, subject) = match attachment {
        Attachment::Key(key) => (1, key),
        Attachment::Lock(name) => (2, name),
    };
    let mut buffer = BytesMut::with_capacity(9 + subject.len());
    buffer.put_u64(lease.0);
    buffer.put_u8(kind);
    buffer.put_slice(subject);
    buffer.freeze()
}

/// Returns the interval of a lease's attachments: from the first, to the first key after the last.
pub(crate) fn attachments_of(lease: LeaseId) -> (Bytes, Bytes) {
    let with = |byte: u8| {
        let mut buffer = BytesMut::with_capacity(9);
        buffer.put_u64(lease.0);
        buffer.put_u8(byte);
        buffer.freeze()
    };
    (with(0), with(u8::MAX))
}

/// Reads the key of an attachment.
pub(crate) fn attachment_from_key(key: &Bytes) -> Result<Attachment> {
    match key.get(8) {
        Some(1) => Ok(Attachment::Key(key.slice(9..))),
        Some(2) => Ok(Attachment::Lock(key.slice(9..))),
        _ => Err(Error::MalformedRecord { family: "lease", what: "not an attachment key" }),
    }
}

/// The key of a session's record.
pub(crate) fn session_key(arena: &mut Arena, client: ClientId) -> Bytes {
    arena.alloc(16, |buffer| buffer.put_slice(&client.to_bytes()))
}

/// Returns the key of the results that entry `index` stored in a session.
pub(crate) fn chunk_key(arena: &mut Arena, client: ClientId, index: u64) -> Bytes {
    arena.alloc(24, |buffer| {
        buffer.put_slice(&client.to_bytes());
        buffer.put_u64(index);
    })
}

/// Reads a key of the `session` family: the client, and the log index if it is a chunk.
pub(crate) fn session_from_key(key: &Bytes) -> Result<(ClientId, Option<u64>)> {
    const BAD: Error = Error::MalformedRecord { family: "session", what: "not a session key" };
    let client = key.get(..16).and_then(ClientId::from_bytes).ok_or(BAD)?;
    match key.get(16..) {
        Some([]) => Ok((client, None)),
        Some(index) => {
            let index = index.try_into().map_err(|_| BAD)?;
            Ok((client, Some(u64::from_be_bytes(index))))
        }
        None => Err(BAD),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_keys_sort_by_class_and_time_and_come_back() {
        let urgent = [
            ExpirySubject::Lease(LeaseId(7)),
            ExpirySubject::Lock("l".into()),
            ExpirySubject::Session(ClientId(9)),
        ];
        let mut last = Bytes::new();
        for subjects in [urgent.as_slice(), &[ExpirySubject::Key("k".into())]] {
            for at_ms in [0, 1, 255, 256, u64::MAX] {
                for subject in subjects {
                    let due = ExpiryEntry::new(at_ms, subject.clone());
                    assert_eq!(ExpiryEntry::from_key(&due.key()).unwrap(), due);
                    assert!(last < due.key());
                    assert!(due.class().first_key(at_ms) <= due.key());
                    last = due.key();
                }
            }
        }
        let of_another_class = [&[0][..], &[0; 8], &[1], b"k"].concat();
        for bad in [&b"\x0012345678"[..], b"\x0012345678\x09x", &of_another_class] {
            assert!(ExpiryEntry::from_key(&Bytes::copy_from_slice(bad)).is_err());
        }
    }

    #[test]
    fn records_in_an_arena_have_the_same_bytes_as_others() {
        let mut arena = Arena::default();
        let result = |seq| StoredResult { revision: seq, ..StoredResult::default() };
        for count in [0, 1, 2, 1_000] {
            let results = (0..count).map(|seq| ResultRecord {
                seq,
                payload: !seq,
                result: result(seq),
                votes: None,
            });
            let chunk = ChunkRecord { results: results.collect() };
            assert_eq!(encode_record_in(&mut arena, &chunk), encode_record(&chunk));
            assert_eq!(encode_chunk(&mut arena, chunk.results.iter()), encode_record(&chunk));
        }
    }

    #[test]
    fn an_index_entry_tells_the_lease_of_its_key() {
        for lease in [LeaseId(0), LeaseId(1), LeaseId(u64::MAX)] {
            assert_eq!(ExpiryEntry::lease(&ExpiryEntry::value(lease)).unwrap(), lease);
        }
        assert!(ExpiryEntry::lease(b"1234567").is_err());
    }

    #[test]
    fn attachments_lie_between_a_lease_and_the_next() {
        let lease = LeaseId(0xff);
        let (first, last) = attachments_of(lease);
        for attachment in [Attachment::Key("".into()), Attachment::Lock(vec![255; 9].into())] {
            let key = attachment_key(lease, &attachment);
            assert!(lease_key(lease) < first && first <= key && key < last);
            assert!(last < lease_key(LeaseId(0x100)));
            assert_eq!(attachment_from_key(&key).unwrap(), attachment);
        }
    }
}
