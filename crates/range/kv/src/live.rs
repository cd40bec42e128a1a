//! The size of a range's live data, which the quota of its keyspace limits.
//!
//! Live data is the newest version of each key, expired or not. A key counts with its length and
//! that of its record. Older versions and files do not count, so that a deletion makes room at
//! once.
//!
//! A range is counted only while its replica is asked to. All keys are counted once, in a held
//! state, while the state machine sums up what entries change. The sum is stored beside the applied
//! position: it survives a restart and comes with snapshots. An earlier release leaves it out, and
//! then the range is counted again. `tally.rs` keeps the sum, and divides it in a split.
//!
//! Invariants:
//! * Nothing that apply changes or answers depends on the count, which replicas may lack.
//! * If nothing is counted, apply reads nothing for it.

use std::sync::Arc;

use bytes::Bytes;
use holdfast_lsm::{Engine, Family, HeldState, ReadPoint, Record, Scan};
use holdfast_model::Span;
use prost::Message;

use crate::Result;
use crate::reader::SharedState;
use crate::tally::{Arcs, Sum};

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

/// A count of all live data of a range, in the state at which it began. Until it is dropped, the
/// engine keeps that state in memory and on the disk.
pub struct LiveCount {
    held: HeldState,
    scan: Option<Scan>,
    span: Span,
    shared: Arc<SharedState>,
    pub(crate) number: u64,
    pub(crate) found: Arcs,
}

impl LiveCount {
    pub(crate) fn new(
        held: HeldState,
        span: Span,
        shared: Arc<SharedState>,
        number: u64,
        arcs: usize,
    ) -> Self {
        Self { held, scan: None, span, shared, number, found: Arcs::new(arcs) }
    }

    /// Lets go of the memory that the state takes, if all of it is in tables by now; returns
    /// whether it is. Has no effect once keys were read.
    pub fn leave_memory(&mut self) -> bool {
        self.held.leave_memory()
    }

    /// Counts on until about `bytes_max` bytes were read, long values not included; returns whether
    /// all keys are counted. Waits for the disk.
    ///
    /// # Errors
    /// As [`Reader::lease`](crate::Reader::lease).
    pub fn read_on(&mut self, bytes_max: usize) -> Result<bool> {
        let read = self.read_keys(bytes_max);
        self.shared.noted(read)
    }

    fn read_keys(&mut self, bytes_max: usize) -> Result<bool> {
        let Self { held, scan, span, found, .. } = self;
        let scan = match scan {
            Some(scan) => scan,
            None => scan.insert(held.scan(Family::Data)?),
        };
        let mut read = 0;
        let more = scan.visit_lengths(|key, record_bytes| {
            found.add(*span, key, Sum::added(key, record_bytes));
            read += read_bytes(key, record_bytes);
            read < bytes_max
        })?;
        Ok(!more)
    }
}

/// Longest record that is read together with its key; others are in files of their own.
const LONG_BYTES: usize = 32 << 10;

/// Returns the bytes that are read to count a key with a record of `record_bytes`.
pub(crate) fn read_bytes(key: &[u8], record_bytes: usize) -> usize {
    key.len() + if record_bytes > LONG_BYTES { 0 } else { record_bytes }
}

/// The first byte of a stand-in for a record; no record begins with it.
const STAND_IN: u8 = 0;

/// Returns what stands for a long record of which only the length is wanted.
fn length_of_long(_expires_at_ms: Option<u64>, record_bytes: usize) -> Bytes {
    let mut stand_in = vec![STAND_IN];
    stand_in.extend((record_bytes as u64).to_le_bytes());
    stand_in.into()
}

/// Returns the length of a record, which may be a stand-in.
fn length_of(record: &[u8]) -> usize {
    match record.split_first() {
        Some((&STAND_IN, length)) => {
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
