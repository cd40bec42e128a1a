//! The log command for a transaction with the semantics of etcd's protocol.
//!
//! It differs from the native [`Txn`](super::Txn) in when compares are evaluated: every compare,
//! including those of nested transactions, sees the state before the first step. Keys are given as
//! in etcd, by `key` and `range_end`; see [`EtcdKeys`]. Numbers are signed, since etcd's clients
//! send negative ones.

use bytes::Bytes;
use holdfast_model::limits::TRANSACTION_OPERATIONS_MAX;
use prost::Message;

use super::Comparison;

/// Deepest nesting of an etcd transaction; limits the recursion of all code that walks one.
pub const ETCD_DEPTH_MAX: usize = 32;

/// The range end that means all keys from the first one on.
const TO_THE_END: &[u8] = &[0];

/// Runs `success` if all compares hold, else `failure`; all in one revision.
///
/// The branches of nested transactions are also chosen before the first step. Steps run in order
/// and see what earlier ones wrote. If one is refused, nothing changes.
#[derive(Clone, PartialEq, Message)]
pub struct EtcdTxn {
    /// The compares; an empty list holds.
    #[prost(message, repeated, tag = "1")]
    pub compares: Vec<EtcdCompare>,
    /// Steps to run if all compares hold.
    #[prost(message, repeated, tag = "2")]
    pub success: Vec<EtcdStep>,
    /// Steps to run if one does not.
    #[prost(message, repeated, tag = "3")]
    pub failure: Vec<EtcdStep>,
    /// If not 0, this is a *bulk* transaction, which may examine and delete this many keys instead
    /// of the usual limit, which is low because other writes wait meanwhile. Only the leader sets
    /// it, for the outermost transaction, and only once all replicas support it
    /// ([`BULK_APPLY_VERSION`](super::BULK_APPLY_VERSION)).
    #[prost(uint64, tag = "4")]
    pub bulk_keys_max: u64,
}

/// A comparison for one key, or for every key of an interval.
///
/// If there is no key, it is evaluated for an entry of zeros; a comparison of values is then false.
#[derive(Clone, PartialEq, Message)]
pub struct EtcdCompare {
    /// The key, or the first key of the interval.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// See [`EtcdKeys`].
    #[prost(bytes = "bytes", tag = "2")]
    pub range_end: Bytes,
    /// The relation that must hold between the entry's field and the given value.
    #[prost(enumeration = "Comparison", tag = "3")]
    pub comparison: i32,
    /// The field to compare, and the value to compare it with.
    #[prost(oneof = "EtcdTarget", tags = "10, 11, 12, 13, 14")]
    pub target: Option<EtcdTarget>,
}

/// The field of an entry to compare, and the value to compare it with.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum EtcdTarget {
    /// Number of versions since the key was created.
    #[prost(int64, tag = "10")]
    Version(i64),
    /// Revision of the first version.
    #[prost(int64, tag = "11")]
    CreateRevision(i64),
    /// Revision of the newest version.
    #[prost(int64, tag = "12")]
    ModRevision(i64),
    /// The value, bytewise.
    #[prost(bytes = "bytes", tag = "13")]
    Value(Bytes),
    /// The lease the key is attached to, as a signed number.
    #[prost(int64, tag = "14")]
    Lease(i64),
}

/// One step of a transaction.
#[derive(Clone, PartialEq, Message)]
pub struct EtcdStep {
    /// The operation. Decodes to `None` if this build does not know it.
    #[prost(oneof = "EtcdOperation", tags = "1, 2, 3, 4")]
    pub operation: Option<EtcdOperation>,
}

/// The operation of a step.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum EtcdOperation {
    /// Reads keys.
    #[prost(message, tag = "1")]
    Range(EtcdRange),
    /// Stores a value.
    #[prost(message, tag = "2")]
    Put(EtcdPut),
    /// Removes keys.
    #[prost(message, tag = "3")]
    DeleteRange(EtcdDelete),
    /// Runs a nested transaction, in the same revision.
    #[prost(message, tag = "4")]
    Txn(EtcdTxn),
}

impl From<EtcdOperation> for EtcdStep {
    fn from(operation: EtcdOperation) -> Self {
        Self { operation: Some(operation) }
    }
}

/// Reads keys, then filters, sorts and limits the entries, in that order.
#[derive(Clone, PartialEq, Message)]
pub struct EtcdRange {
    /// The key, or the first key of the interval.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// See [`EtcdKeys`].
    #[prost(bytes = "bytes", tag = "2")]
    pub range_end: Bytes,
    /// Maximum number of entries to return; 0 or less means all.
    #[prost(int64, tag = "3")]
    pub limit: i64,
    /// The revision to read at; 0 or less means the newest, including the transaction's
    /// own changes.
    #[prost(int64, tag = "4")]
    pub revision: i64,
    /// The sort direction.
    #[prost(enumeration = "EtcdOrder", tag = "5")]
    pub order: i32,
    /// The sort field.
    #[prost(enumeration = "EtcdSort", tag = "6")]
    pub sort: i32,
    /// Whether values are left out; leases too, unless entries are sorted by value.
    #[prost(bool, tag = "7")]
    pub keys_only: bool,
    /// Whether entries are left out; only their number is returned.
    #[prost(bool, tag = "8")]
    pub count_only: bool,
    /// Leaves out entries whose newest version is older; 0 leaves out none.
    #[prost(int64, tag = "9")]
    pub min_mod_revision: i64,
    /// Leaves out entries whose newest version is younger; 0 leaves out none.
    #[prost(int64, tag = "10")]
    pub max_mod_revision: i64,
    /// Leaves out entries that were created earlier; 0 leaves out none.
    #[prost(int64, tag = "11")]
    pub min_create_revision: i64,
    /// Leaves out entries that were created later; 0 leaves out none.
    #[prost(int64, tag = "12")]
    pub max_create_revision: i64,
    /// If not 0, only one page is returned. Keys are not counted, and the response ends once it has
    /// this many bytes. `more` then reports whether keys follow; if they do, the page is not empty.
    #[prost(uint64, tag = "13")]
    pub part_bytes: u64,
}

/// The direction in which entries are sorted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum EtcdOrder {
    /// Key order. With a sort field other than the key, the first `limit` keys and the one after
    /// them are sorted in ascending order.
    None = 0,
    Ascend = 1,
    Descend = 2,
}

/// The field by which entries are sorted; entries with equal fields stay in key order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum EtcdSort {
    Key = 0,
    /// The number of versions.
    Version = 1,
    /// The revision of the first version.
    Create = 2,
    /// The revision of the newest version.
    Mod = 3,
    Value = 4,
}

/// Stores a value, or moves a key to another lease.
#[derive(Clone, PartialEq, Message)]
pub struct EtcdPut {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// The value; must be empty with `ignore_value`.
    #[prost(bytes = "bytes", tag = "2")]
    pub value: Bytes,
    /// The lease; 0 detaches the key, and is required with `ignore_lease`.
    #[prost(fixed64, tag = "3")]
    pub lease: u64,
    /// Whether the result carries the entry that was replaced.
    #[prost(bool, tag = "4")]
    pub return_previous: bool,
    /// Keeps the value; refused if the key is missing.
    #[prost(bool, tag = "5")]
    pub ignore_value: bool,
    /// Keeps the lease; refused if the key is missing.
    #[prost(bool, tag = "6")]
    pub ignore_lease: bool,
}

/// Removes a key or the keys of an interval.
#[derive(Clone, PartialEq, Message)]
pub struct EtcdDelete {
    /// The key, or the first key of the interval.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// See [`EtcdKeys`].
    #[prost(bytes = "bytes", tag = "2")]
    pub range_end: Bytes,
    /// Whether the result carries the removed entries.
    #[prost(bool, tag = "3")]
    pub return_previous: bool,
}

/// The keys that a key and a range end denote in etcd's protocol.
///
/// Without a range end it is the key alone; with a range end of one zero byte, all keys from
/// the key on; with any other, all keys from the key to before the end. An end at or before the
/// key denotes none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EtcdKeys {
    /// One key.
    One(Bytes),
    /// From the first key to before the second; an empty second one means no upper bound.
    Interval(Bytes, Bytes),
}

impl EtcdKeys {
    /// Returns the keys that a key and a range end denote.
    pub fn of(key: &Bytes, range_end: &Bytes) -> Self {
        match range_end.as_ref() {
            [] => Self::One(key.clone()),
            TO_THE_END => Self::Interval(key.clone(), Bytes::new()),
            _ => Self::Interval(key.clone(), range_end.clone()),
        }
    }
}

impl EtcdTxn {
    /// Returns its number of operations, as counted against the limit: the length of its longest
    /// list, plus the most operations of a nested transaction.
    pub fn operations(&self) -> usize {
        let nested = self.success.iter().chain(&self.failure).map(|step| match &step.operation {
            Some(EtcdOperation::Txn(nested)) => nested.operations(),
            _ => 0,
        });
        let longest = self.compares.len().max(self.success.len()).max(self.failure.len());
        longest + nested.max().unwrap_or(0)
    }

    /// Whether it has a raised limit of keys, or uses a raised limit of operations for many
    /// intervals. Never true within the default limits. Results of apply depend on it.
    pub fn is_bulk(&self) -> bool {
        // The limit is for each of the compares and the two branches.
        self.bulk_keys_max > 0
            || self.operations() > TRANSACTION_OPERATIONS_MAX
                && self.size().1 > 3 * TRANSACTION_OPERATIONS_MAX
    }

    /// Returns the number of all compares and steps, and of those with an interval.
    pub(crate) fn size(&self) -> (usize, usize) {
        let one = |range_end: &Bytes| (1, usize::from(!range_end.is_empty()));
        let steps = self.success.iter().chain(&self.failure).map(|step| match &step.operation {
            Some(EtcdOperation::Range(range)) => one(&range.range_end),
            Some(EtcdOperation::DeleteRange(delete)) => one(&delete.range_end),
            Some(EtcdOperation::Txn(nested)) => nested.size(),
            Some(EtcdOperation::Put(_)) | None => (1, 0),
        });
        let compares = self.compares.iter().map(|compare| one(&compare.range_end));
        steps.chain(compares).fold((0, 0), |sum, size| (sum.0 + size.0, sum.1 + size.1))
    }

    /// Whether a step of either branch stores something.
    pub fn stores(&self) -> bool {
        self.success.iter().chain(&self.failure).any(|step| match &step.operation {
            Some(EtcdOperation::Put(_)) => true,
            Some(EtcdOperation::Txn(txn)) => txn.stores(),
            Some(EtcdOperation::Range(_) | EtcdOperation::DeleteRange(_)) | None => false,
        })
    }
}

impl EtcdCompare {
    /// Returns the keys to compare.
    pub fn keys(&self) -> EtcdKeys {
        EtcdKeys::of(&self.key, &self.range_end)
    }
}

impl EtcdRange {
    /// Whether entries are filtered by their revisions.
    pub fn is_filtered(&self) -> bool {
        let bounds = [self.min_mod_revision, self.max_mod_revision];
        let created = [self.min_create_revision, self.max_create_revision];
        bounds.into_iter().chain(created).any(|bound| bound != 0)
    }

    /// Whether the requested order is the one in which keys are read.
    pub fn is_in_scan_order(&self) -> bool {
        let by_key = self.sort == EtcdSort::Key as i32;
        self.order == EtcdOrder::None as i32 || by_key && self.order == EtcdOrder::Ascend as i32
    }

    /// Returns the keys to read.
    pub fn keys(&self) -> EtcdKeys {
        EtcdKeys::of(&self.key, &self.range_end)
    }
}

impl EtcdDelete {
    /// Returns the keys to remove.
    pub fn keys(&self) -> EtcdKeys {
        EtcdKeys::of(&self.key, &self.range_end)
    }
}
