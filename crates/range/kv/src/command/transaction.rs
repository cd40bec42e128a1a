//! The log command for a transaction of Holdfast's native API (not etcd's): a list of compares, and
//! two branches of steps.
//!
//! For example, `if version(a) = 0 then put a 1 else get a` creates `a` or returns its value. The
//! first compare can be a *guard*, which requires the client to still hold a lock. It names a
//! *grant*: one acquisition of that lock, identified by its fencing token and its holder.

use bytes::Bytes;
use holdfast_model::{KeysDigest, hashed_part, position};
use prost::Message;

use super::{Delete, DeleteRange, Increment, LeaseStep, Put};

/// Runs `success` if all compares hold, else `failure`; all in one revision.
///
/// Steps run in order and see what earlier steps wrote. A key is written at most once, so the
/// deletion of an interval skips the keys that [later steps put](replaced_keys). If one step is
/// refused, the whole transaction is, and nothing changes.
#[derive(Clone, PartialEq, Message)]
pub struct Txn {
    /// The compares; an empty list holds.
    #[prost(message, repeated, tag = "1")]
    pub compares: Vec<Compare>,
    /// Steps to run if all compares hold.
    #[prost(message, repeated, tag = "2")]
    pub success: Vec<TxnStep>,
    /// Steps to run if one does not.
    #[prost(message, repeated, tag = "3")]
    pub failure: Vec<TxnStep>,
}

impl Txn {
    /// Returns the steps that run if the compares have this result.
    pub fn branch(&self, succeeded: bool) -> &[TxnStep] {
        if succeeded { &self.success } else { &self.failure }
    }

    /// Returns the name and the grant of its guard, if it has one.
    pub fn guard(&self) -> Option<(&Bytes, Grant)> {
        let first = self.compares.first()?;
        Some((&first.key, first.grant()?))
    }

    /// Returns the operations of both branches.
    pub fn operations(&self) -> impl Iterator<Item = &TxnOperation> {
        self.success.iter().chain(&self.failure).filter_map(|step| step.operation.as_ref())
    }

    /// Returns the number of all compares and steps, including those of nested transactions.
    pub(crate) fn size(&self) -> usize {
        let size = |operation: &TxnOperation| match operation {
            TxnOperation::Txn(nested) => nested.size(),
            _ => 1,
        };
        self.compares.len() + self.operations().map(size).sum::<usize>()
    }

    /// Whether a read of either branch must cover all ranges (shards); see
    /// [`RangeRead::covers_all`].
    pub fn covers_all(&self) -> bool {
        self.operations().any(|step| matches!(step, TxnOperation::Range(read) if read.covers_all))
    }

    /// Whether it serves a snapshot scan; see [`RangeRead::is_snapshot`].
    pub fn is_snapshot(&self) -> bool {
        self.operations().any(|step| matches!(step, TxnOperation::Range(read) if read.is_snapshot))
    }

    /// Whether a branch deletes an interval, and then puts a key of it.
    pub fn replaces_interval(&self) -> bool {
        let replaces = |steps: &[TxnStep]| {
            steps.iter().enumerate().any(|(index, step)| match &step.operation {
                Some(TxnOperation::DeleteRange(DeleteRange { start, end, .. })) => {
                    replaced_keys(&steps[index + 1..])
                        .any(|key| start <= key && (end.is_empty() || key < end))
                }
                _ => false,
            })
        };
        replaces(&self.success) || replaces(&self.failure)
    }

    /// Returns the puts of both branches that have a lease.
    pub fn leased_puts(&self) -> impl Iterator<Item = &Put> {
        self.operations().filter_map(|step| match step {
            TxnOperation::Put(put) if put.lease != 0 => Some(put),
            _ => None,
        })
    }

    /// Whether it compares the digest of an interval.
    pub fn compares_digest(&self) -> bool {
        self.compares.iter().any(|compare| compare.digest().is_some())
    }

    /// Whether a step of either branch may store something.
    pub fn stores(&self) -> bool {
        self.success.iter().chain(&self.failure).any(|step| match &step.operation {
            Some(TxnOperation::Put(_) | TxnOperation::Increment(_)) => true,
            Some(TxnOperation::Txn(nested)) => nested.stores(),
            _ => false,
        })
    }
}

/// A comparison for one key, or for every key of an interval.
///
/// A missing key has revision, create revision, version and lease 0; it never satisfies a
/// comparison of values.
#[derive(Clone, PartialEq, Message)]
pub struct Compare {
    /// The key, or the first key of the interval.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    /// First key after the interval. Empty means the one key alone, or for a digest, that there is
    /// no upper bound.
    #[prost(bytes = "bytes", tag = "2")]
    pub end: Bytes,
    /// The relation that must hold between the entry's field and the given value.
    #[prost(enumeration = "Comparison", tag = "3")]
    pub comparison: i32,
    /// The field to compare, and the value to compare it with.
    #[prost(oneof = "CompareTarget", tags = "10, 11, 12, 13, 14, 15, 16, 17")]
    pub target: Option<CompareTarget>,
}

/// The relation between an entry's field (left) and the given value (right).
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
#[repr(i32)]
pub enum Comparison {
    /// The two are equal.
    Equal = 0,
    /// The two differ.
    NotEqual = 1,
    /// The entry's field is greater.
    Greater = 2,
    /// The entry's field is less.
    Less = 3,
}

/// The field of an entry to compare, and the value to compare it with.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum CompareTarget {
    /// Revision of the newest version.
    #[prost(uint64, tag = "10")]
    Revision(u64),
    /// Revision of the first version.
    #[prost(uint64, tag = "11")]
    CreateRevision(u64),
    /// Number of versions since the key was created.
    #[prost(uint64, tag = "12")]
    Version(u64),
    /// The lease the key is attached to.
    #[prost(fixed64, tag = "13")]
    Lease(u64),
    /// The value, bytewise.
    #[prost(bytes = "bytes", tag = "14")]
    Value(Bytes),
    /// Whether the key exists (only `Equal` and `NotEqual`).
    #[prost(bool, tag = "15")]
    Exists(bool),
    /// Not a field, but a grant of a lock that must still hold, or else the transaction is refused.
    /// Only the first compare can be a guard. In a transaction across ranges, it is thus checked by
    /// the log entry that commits. Requires cluster version 6.
    #[prost(message, tag = "16")]
    Guard(Grant),
    /// Not a field, but the keys and revisions of the whole interval, in all ranges (only `Equal`).
    /// Requires cluster version 7.
    #[prost(message, tag = "17")]
    Digest(IntervalDigest),
}

/// The encoding of a [`KeysDigest`].
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct IntervalDigest {
    #[prost(uint64, tag = "1")]
    count: u64,
    #[prost(fixed64, tag = "2")]
    sum: u64,
}

impl From<KeysDigest> for IntervalDigest {
    fn from(KeysDigest { count, sum }: KeysDigest) -> Self {
        Self { count, sum }
    }
}

impl From<IntervalDigest> for KeysDigest {
    fn from(IntervalDigest { count, sum }: IntervalDigest) -> Self {
        Self { count, sum }
    }
}

/// One grant of the lock that the key of its compare names, or of a *slot*: a key with a lease that
/// stands for a member of an election or semaphore.
#[derive(Clone, Copy, PartialEq, Message)]
pub struct Grant {
    /// The fencing token.
    #[prost(uint64, tag = "1")]
    pub token: u64,
    /// Whether the key is a slot, and `holder` is its lease. Otherwise `holder` is the
    /// [`owner_hash`](super::owner_hash) of a lock.
    #[prost(bool, tag = "2")]
    pub is_slot: bool,
    /// Identifies the holder, because tokens start over in a keyspace that is created again.
    #[prost(fixed64, tag = "3")]
    pub holder: u64,
}

impl Compare {
    /// Returns the compare that requires `grant` of the lock or slot `name`.
    pub fn guard(name: Bytes, grant: Grant) -> Self {
        Self { key: name, target: Some(CompareTarget::Guard(grant)), ..Self::default() }
    }

    /// Returns the compare that requires `[start, end)` to have the keys of `digest`.
    pub fn of_interval(start: Bytes, end: Bytes, digest: KeysDigest) -> Self {
        let target = Some(CompareTarget::Digest(digest.into()));
        Self { key: start, end, target, ..Self::default() }
    }

    /// Whether it refers to an interval instead of one key.
    pub fn is_of_interval(&self) -> bool {
        !self.end.is_empty() || self.digest().is_some()
    }

    /// Returns the digest that it requires of its interval, if any.
    pub fn digest(&self) -> Option<KeysDigest> {
        match self.target {
            Some(CompareTarget::Digest(digest)) => Some(digest.into()),
            _ => None,
        }
    }

    /// Returns its digest if the interval is *wide*, so that every range has a portion of the keys.
    pub fn wide_digest(&self) -> Option<KeysDigest> {
        self.digest().filter(|_| tag_position(&self.key, &self.end).is_none())
    }

    /// Returns the grant that it requires, if it is a guard.
    pub fn grant(&self) -> Option<Grant> {
        match self.target {
            Some(CompareTarget::Guard(grant)) => Some(grant),
            _ => None,
        }
    }

    /// Whether its key is the name of a lock.
    pub fn is_lock_guard(&self) -> bool {
        self.grant().is_some_and(|grant| !grant.is_slot)
    }
}

/// One step of a transaction.
#[derive(Clone, PartialEq, Message)]
pub struct TxnStep {
    /// The operation. Decodes to `None` if this build does not know it.
    #[prost(oneof = "TxnOperation", tags = "1, 2, 3, 4, 5, 6, 7, 8")]
    pub operation: Option<TxnOperation>,
}

/// The operation of a step. Its puts and deletes have no condition.
#[derive(Clone, PartialEq, prost::Oneof)]
pub enum TxnOperation {
    /// Reads a key.
    #[prost(message, tag = "1")]
    Get(Get),
    /// Reads an interval.
    #[prost(message, tag = "2")]
    Range(RangeRead),
    /// Stores a value.
    #[prost(message, tag = "3")]
    Put(Put),
    /// Removes a key.
    #[prost(message, tag = "4")]
    Delete(Delete),
    /// Removes an interval.
    #[prost(message, tag = "5")]
    DeleteRange(DeleteRange),
    /// Adds to a number.
    #[prost(message, tag = "6")]
    Increment(Increment),
    /// Runs a nested transaction, in the same revision.
    #[prost(message, tag = "7")]
    Txn(Txn),
    /// Connects a key with a lease, or separates them.
    #[prost(message, tag = "8")]
    Lease(LeaseStep),
}

impl From<TxnOperation> for TxnStep {
    fn from(operation: TxnOperation) -> Self {
        Self { operation: Some(operation) }
    }
}

/// Reads one key inside a transaction.
#[derive(Clone, PartialEq, Message)]
pub struct Get {
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
}

/// Reads the keys of `[start, end)` inside a transaction, in ascending order.
#[derive(Clone, PartialEq, Message)]
pub struct RangeRead {
    /// First key.
    #[prost(bytes = "bytes", tag = "1")]
    pub start: Bytes,
    /// First key after the interval; empty means to the end of the range.
    #[prost(bytes = "bytes", tag = "2")]
    pub end: Bytes,
    /// Maximum number of entries to return; 0 means the upper limit (see
    /// `limits::SCAN_PAGE_KEYS_MAX`).
    #[prost(uint32, tag = "3")]
    pub limit: u32,
    /// Whether values are left out.
    #[prost(bool, tag = "4")]
    pub keys_only: bool,
    /// Whether the transaction's wide reads cover all ranges, even in a keyspace that never splits.
    /// Requires cluster version 6.
    #[prost(bool, tag = "5")]
    pub covers_all: bool,
    /// Whether it returns no entries, and only makes the interval stand still for a snapshot. The
    /// points of the votes then show all keys of the interval at one moment. Requires cluster
    /// version 7.
    #[prost(bool, tag = "6")]
    pub is_snapshot: bool,
}

/// Returns the keys that the `later` steps of a branch put without reading or keeping anything of
/// their current entries. An earlier deletion of an interval skips them.
pub fn replaced_keys(later: &[TxnStep]) -> impl Iterator<Item = &Bytes> {
    later.iter().enumerate().filter_map(|(index, step)| {
        let Some(TxnOperation::Put(put)) = &step.operation else { return None };
        let key = &put.key;
        let reads_key = |step: &TxnStep| match &step.operation {
            Some(TxnOperation::Get(get)) => get.key == key,
            Some(TxnOperation::Range(RangeRead { start, end, .. })) => {
                start <= key && (end.is_empty() || key < end)
            }
            Some(TxnOperation::Txn(_)) => true,
            _ => false,
        };
        let is_blind = !put.keeps_expiry && !put.is_initial_ttl;
        (is_blind && !later[..index].iter().any(reads_key)).then_some(key)
    })
}

/// Returns the position of all keys of `[start, end)`, if they begin with the same text up to the
/// end of a `{tag}`. Any other interval is *wide*: its keys may be in any range.
pub fn tag_position(start: &[u8], end: &[u8]) -> Option<u64> {
    let tag = hashed_part(start);
    let open = start.iter().position(|byte| *byte == b'{').filter(|_| tag.len() < start.len());
    let before_close = start.get(..=open? + tag.len())?;
    // `~` follows `}`, so it ends the interval of all keys with the tag.
    matches!(end.strip_prefix(before_close), Some([b'}', ..] | [b'~'])).then(|| position(start))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn interval_has_one_position_only_within_a_complete_tag() {
        for (start, end) in [("{a}", "{a~"), ("x{a}/", "x{a}0"), ("{a}1", "{a}2{b}")] {
            assert!(tag_position(start.as_bytes(), end.as_bytes()).is_some(), "{start}..{end}");
        }
        for (start, end) in
            [("{a}", ""), ("{a}", "{a~0"), ("{a}", "{b}"), ("{a", "{b"), ("{}", "{~"), ("a", "b")]
        {
            assert!(tag_position(start.as_bytes(), end.as_bytes()).is_none(), "{start}..{end}");
        }
    }
}
