//! Measures the data of a range (one shard), which the quotas of its keyspace limit.
//!
//! *Live data* is the newest version of each key, expired or not. A key counts with its length and
//! that of its record. Older versions and files do not count, so that a deletion frees quota at
//! once. *Retained data* is the live data, the leases, and the history (`history_size.rs`).
//!
//! A replica counts only on request. It scans all keys once, in a snapshot of the engine, while the
//! state machine adds up the changes of later entries. The sum is stored with the applied log
//! position, so it survives a restart and is part of Raft snapshots. An earlier release drops it,
//! and the range is then counted again. `tally.rs` maintains the sum, and divides it in a split.
//!
//! A *record* is a key's stored value with its metadata. A range owns a *span* of the ring of key
//! hashes. Its size is kept for equal parts of the span, called *arcs*, so that a split can divide
//! the size without another scan.
//!
//! Invariants:
//! * No change and no outcome of apply depends on the count, which some replicas may lack.
//! * If nothing is counted, apply reads nothing for the count.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_lsm::{Engine, Family, HeldState, ReadPoint, Record, Scan};
use holdfast_model::{Revision, Span, position};
use prost::Message;

use crate::Result;
use crate::reader::SharedState;
use crate::records::lease_from_key;
use crate::tally::{ArcSizes, SignedSize};

/// The size of the live data of a range.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct LiveData {
    /// Number of keys.
    #[prost(uint64, tag = "1")]
    pub keys: u64,
    /// Length of the keys and their records: the values, and up to 33 bytes each.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
}

impl LiveData {
    /// Adds a key with a record of `record_bytes`.
    pub(crate) fn add(&mut self, key: &[u8], record_bytes: usize) {
        self.keys += 1;
        self.bytes += (key.len() + record_bytes) as u64;
    }
}

/// Bytes with which a lease counts: about its record and its entry in the expiry index.
pub(crate) const LEASE_BYTES: u64 = 128;

/// The size of the retained data of a range.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetainedData {
    pub live: LiveData,
    pub lease_bytes: u64,
    /// The versions that a compaction to the newest revision would remove. Those from before the
    /// count or a split are estimated.
    pub history_bytes: u64,
}

impl RetainedData {
    /// Returns the total.
    pub fn bytes(&self) -> u64 {
        self.live.bytes + self.lease_bytes + self.history_bytes
    }
}

/// A scan that counts all live data and leases of a range, in the state at which it began.
/// Until it is dropped, the engine retains that state in memory and on disk.
pub struct LiveCount {
    /// The storage engine's snapshot.
    snapshot: HeldState,
    /// The column family that is being read: first the keys, then the leases.
    family: Family,
    scan: Option<Scan>,
    /// The key hashes that the range owns. Other keys are not counted.
    span: Span,
    shared: Arc<SharedState>,
    /// Identifies this scan among those that the state machine has started.
    pub(crate) number: u64,
    /// The sizes so far, one for each equal arc of the span.
    pub(crate) found: ArcSizes,
}

impl LiveCount {
    pub(crate) fn new(
        snapshot: HeldState,
        span: Span,
        shared: Arc<SharedState>,
        number: u64,
        arcs: usize,
    ) -> Self {
        let found = ArcSizes::new(arcs);
        Self { snapshot, family: Family::Data, scan: None, span, shared, number, found }
    }

    /// The revision whose state is counted.
    pub(crate) fn revision(&self) -> Revision {
        self.snapshot.point().revision
    }

    /// Releases the memtables of the state if all of it has been flushed, and returns whether it
    /// has. Has no effect once keys were read.
    pub fn release_memtables(&mut self) -> bool {
        self.snapshot.release_memtables()
    }

    /// Continues the count until about `bytes_max` bytes were read, not including long values.
    /// Returns whether all keys are counted. Blocks on disk reads.
    ///
    /// # Errors
    /// Those of the storage engine, as for [`Reader::lease`](crate::Reader::lease).
    pub fn read_more(&mut self, bytes_max: usize) -> Result<bool> {
        let read = self.read_keys(bytes_max);
        self.shared.report_damage(read)
    }

    fn read_keys(&mut self, bytes_max: usize) -> Result<bool> {
        let mut read = 0;
        loop {
            let Self { snapshot, family, scan, span, found, .. } = self;
            let scan = match scan {
                Some(scan) => scan,
                None => scan.insert(snapshot.scan(*family)?),
            };
            let more = scan.visit_lengths(|key, record_bytes| {
                if *family == Family::Data {
                    found.add(*span, || position(key), SignedSize::added(key, record_bytes));
                } else if let Ok((lease, false)) = lease_from_key(key) {
                    found.add(*span, || lease.position(), SignedSize::leases(1));
                }
                read += read_bytes(key, record_bytes);
                read < bytes_max
            })?;
            if more || self.family == Family::Lease {
                return Ok(!more);
            }
            (self.family, self.scan) = (Family::Lease, None);
        }
    }
}

/// Longest record that is read together with its key; others are in files of their own.
const LONG_BYTES: usize = 32 << 10;

/// Returns the bytes that are read to count a key with a record of `record_bytes`.
pub(crate) fn read_bytes(key: &[u8], record_bytes: usize) -> usize {
    key.len() + if record_bytes > LONG_BYTES { 0 } else { record_bytes }
}

/// The first byte of a placeholder for a record; no record begins with it.
const PLACEHOLDER: u8 = 0;

/// Returns a placeholder for a long record of which only the length is needed.
fn length_of_long(_expires_at_ms: Option<u64>, record_bytes: usize) -> Bytes {
    let mut placeholder = vec![PLACEHOLDER];
    placeholder.extend((record_bytes as u64).to_le_bytes());
    placeholder.into()
}

/// Returns the length of a record, which may be a placeholder.
fn length_of(record: &[u8]) -> usize {
    match record.split_first() {
        Some((&PLACEHOLDER, length)) => {
            let length = length.try_into().map_or(0, u64::from_le_bytes);
            usize::try_from(length).unwrap_or(usize::MAX)
        }
        _ => record.len(),
    }
}

/// Returns the lengths of the newest records of `keys`, `None` for missing ones. Reads no long
/// record.
pub(crate) fn record_lengths(
    engine: &Engine,
    keys: &[Bytes],
    at: ReadPoint,
) -> Result<Vec<Option<usize>>> {
    let slices: Vec<&[u8]> = keys.iter().map(Bytes::as_ref).collect();
    let length = |record: Record| length_of(&record.value);
    Ok(engine.multi_get_with(Family::Data, &slices, at, Some(length_of_long), length)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stand_in_tells_the_length_of_its_record() {
        for bytes in [0, 1, LONG_BYTES, 10 << 20] {
            assert_eq!(length_of(&length_of_long(Some(7), bytes)), bytes);
        }
        assert_eq!(length_of(b"\x01 a record"), 10);
    }
}
