//! The vocabulary of the engine: families, read points, records and batches.
//!
//! An engine stores one replica of a *range*, a shard with its own Raft log. A *revision* counts
//! the changes of the range's client data.

use bytes::Bytes;
use holdfast_model::{LogIndex, Revision};

use crate::limits::KEY_BYTES_MAX;
use crate::tombstone::RangeTombstone;

/// A column family: a separate key space whose records share rules of retention and numbering.
///
/// Families follow each other in a table, never share a block and are read separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum Family {
    /// The data of clients. Keeps versions; the sequence number is the revision.
    Data = 0,
    /// Outcomes remembered for clients' sessions. Latest only, numbered by log index.
    Session = 1,
    /// Expiry times of keys. Latest only, numbered by log index.
    Expiry = 2,
    /// Leases and their attachments. Latest only, numbered by log index.
    Lease = 3,
    /// Locks and their waiters. Latest only, numbered by log index.
    Lock = 4,
    /// The range's own state: applied position, membership, share of the keys, clock. Latest only.
    Meta = 5,
}

impl Family {
    /// Number of families.
    pub const COUNT: usize = 6;
    /// Every family in its order.
    pub const ALL: [Self; Self::COUNT] =
        [Self::Data, Self::Session, Self::Expiry, Self::Lease, Self::Lock, Self::Meta];

    /// Returns the family that this byte encodes, if there is one.
    pub fn from_byte(byte: u8) -> Option<Self> {
        Self::ALL.get(usize::from(byte)).copied()
    }

    /// Returns the byte that encodes the family; also its index in [`Family::ALL`].
    pub fn byte(self) -> u8 {
        self as u8
    }

    /// Returns its name for display.
    pub fn name(self) -> &'static str {
        match self {
            Self::Data => "data",
            Self::Session => "session",
            Self::Expiry => "expiry",
            Self::Lease => "lease",
            Self::Lock => "lock",
            Self::Meta => "meta",
        }
    }

    /// Whether older versions of a key stay readable until history is compacted past them.
    pub fn keeps_versions(self) -> bool {
        self == Self::Data
    }

    pub(crate) fn index(self) -> usize {
        usize::from(self.byte())
    }
}

/// A state that a reader can see: everything up to one applied batch, nothing after it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadPoint {
    /// Newest revision of the range.
    pub revision: Revision,
    /// Index of the last applied log entry.
    pub index: LogIndex,
    /// The replicated clock of the range, by which keys expire, milliseconds.
    pub clock_ms: u64,
}

impl ReadPoint {
    /// Returns the largest sequence number of `family` that this point covers.
    pub fn seq_max(&self, family: Family) -> u64 {
        if family.keeps_versions() { self.revision.0 } else { self.index.0 }
    }

    /// Returns the same point with an older (or newer) revision of the data.
    pub fn at_revision(self, revision: Revision) -> Self {
        Self { revision, ..self }
    }
}

/// One live record as a read returns it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Record {
    /// Sequence number: the revision in [`Family::Data`], the log index elsewhere.
    pub seq: u64,
    /// Position of the operation within its revision.
    pub ordinal: u32,
    /// The value; shares memory with the block or batch it comes from.
    pub value: Bytes,
}

/// A function that returns a placeholder for a blob value that a read leaves on the disk. It is
/// called with the time at which the value expires ([`ExpiresAt`](crate::ExpiresAt)), and with its
/// length in bytes.
pub type Placeholder = fn(Option<u64>, usize) -> Bytes;

/// The result of a read that must not wait for a disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Cached<T> {
    /// The result; it was all in memory.
    Hit(T),
    /// A block would have to be read: read again on a thread that may wait for the disk.
    NeedsIo,
}

/// One operation of a batch.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) family: Family,
    pub(crate) key: Bytes,
    pub(crate) seq: u64,
    pub(crate) ordinal: u32,
    /// `None` is a tombstone.
    pub(crate) value: Option<Bytes>,
    /// Whether the key had a value before, if the writer specified it.
    pub(crate) existed: Option<bool>,
}

/// Changes that become visible together.
///
/// In [`Family::Data`] a key is written at most once per revision. In the other families the last
/// write of a key wins, also within one log index.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    operations: Vec<Operation>,
    range_tombstones: Vec<(Family, RangeTombstone)>,
    bytes: usize,
}

impl Batch {
    /// An empty batch.
    pub fn new() -> Self {
        Self::default()
    }

    /// An empty batch with capacity for `operations` operations.
    pub fn with_capacity(operations: usize) -> Self {
        Self { operations: Vec::with_capacity(operations), ..Self::default() }
    }

    /// Sets `key` to `value`.
    ///
    /// # Panics
    /// If the key is longer than [`KEY_BYTES_MAX`].
    pub fn put(&mut self, family: Family, key: Bytes, seq: u64, ordinal: u32, value: Bytes) {
        self.push(Operation { family, key, seq, ordinal, value: Some(value), existed: None });
    }

    /// Removes `key` and leaves a tombstone.
    ///
    /// # Panics
    /// If the key is longer than [`KEY_BYTES_MAX`].
    pub fn delete(&mut self, family: Family, key: Bytes, seq: u64, ordinal: u32) {
        self.push(Operation { family, key, seq, ordinal, value: None, existed: None });
    }

    /// Sets a key of [`Family::Data`] to `value`, or deletes it if that is `None`.
    ///
    /// `existed` must be whether the newest version of the key before this one has a value.
    /// [`Engine::count`](crate::Engine::count) relies on that, and is not available after
    /// [`Batch::put`] or [`Batch::delete`] of data until these records are compacted.
    ///
    /// # Panics
    /// If the key is longer than [`KEY_BYTES_MAX`].
    pub fn change(
        &mut self,
        key: Bytes,
        revision: u64,
        ordinal: u32,
        value: Option<Bytes>,
        existed: bool,
    ) {
        let (family, existed) = (Family::Data, Some(existed));
        self.push(Operation { family, key, seq: revision, ordinal, value, existed });
    }

    /// Removes every key from `start` up to, but not including, `end`; nothing if there are none.
    ///
    /// It hides older records: those with a smaller sequence number, and those with the same one
    /// and a smaller ordinal, whatever their order in the batch. A record with the same sequence
    /// number and the same ordinal stays. Cost: that of a few deletions, however many keys there
    /// are; [`Engine::changes`](crate::Engine::changes) returns the interval, not the keys.
    ///
    /// # Panics
    /// If `start` or `end` is longer than [`KEY_BYTES_MAX`].
    pub fn delete_range(
        &mut self,
        family: Family,
        start: Bytes,
        end: Bytes,
        seq: u64,
        ordinal: u32,
    ) {
        let is_short = start.len().max(end.len()) <= KEY_BYTES_MAX;
        assert!(is_short, "an engine key is at most 16 KiB");
        if start < end {
            self.bytes += start.len() + end.len();
            self.range_tombstones.push((family, RangeTombstone { start, end, seq, ordinal }));
        }
    }

    /// Number of operations.
    pub fn len(&self) -> usize {
        self.operations.len() + self.range_tombstones.len()
    }

    /// Whether the batch changes nothing.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Bytes of all keys and values.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn range_tombstones(&self) -> &[(Family, RangeTombstone)] {
        &self.range_tombstones
    }

    pub(crate) fn operations(&self) -> &[Operation] {
        &self.operations
    }

    fn push(&mut self, operation: Operation) {
        assert!(operation.key.len() <= KEY_BYTES_MAX, "an engine key is at most 16 KiB");
        self.bytes += operation.key.len() + operation.value.as_ref().map_or(0, Bytes::len);
        self.operations.push(operation);
    }
}

/// One change of [`Family::Data`], as returned by [`Engine::changes`](crate::Engine::changes).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The revision that made it.
    pub revision: Revision,
    /// Position of the operation within its revision.
    pub ordinal: u32,
    pub key: Bytes,
    /// The value written; `None` if the key was deleted.
    pub value: Option<Bytes>,
}

/// One deletion of an interval of [`Family::Data`], as returned by
/// [`Engine::changes`](crate::Engine::changes).
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RangeDeletion {
    /// The revision that made it.
    pub revision: Revision,
    /// Position of the operation within its revision.
    pub ordinal: u32,
    /// The first key of the interval.
    pub start: Bytes,
    /// The first key after it.
    pub end: Bytes,
}

/// Changes in the order they were made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Changes {
    /// Sorted by revision, then ordinal; a revision is never cut in the middle.
    pub changes: Vec<Change>,
    /// Intervals that were deleted as a whole, sorted by revision, then ordinal; the keys they hid
    /// are not listed.
    pub range_deletions: Vec<RangeDeletion>,
    /// Both lists are complete up to and including this revision; continue from here.
    pub complete_to: Revision,
}
