//! The first pass over a large read whose entries must be sorted by something other than their key.
//!
//! Only the keys and their metadata are sorted in memory, and the second pass looks up the values.
//! Sorting by value needs the values too.
//!
//! The first pass builds the [`ResponseLayout`]: the *parts* of the response, which are encoded and
//! sent one at a time. A *range* is etcd's read of a key interval. *Spare* memory is taken from the
//! node's budget for responses without waiting, and only while half of that stays free.

use std::borrow::Borrow;

use bytes::Bytes;
use holdfast_gateway::api::HeldReservation;
use holdfast_kv::Entry;
use holdfast_kv::command::{EtcdRange, EtcdSort};
use holdfast_model::limits::RESPONSE_MEMORY_BYTES_MAX;

use super::layout::{PART_BYTES, PartSource, ResponseLayout, SizeAndHash, split};
use super::plan::{PlanError, RANGE_KVS};
use super::reader::{PagedScan, PinnedReader, limit_of};
use crate::key_value;

/// Sorts the ranges of one response, and accounts for their memory.
pub(super) struct Sorter {
    /// The memory that the caller has reserved; `None` if spare memory is taken as needed.
    reserved_bytes: Option<usize>,
    /// The memory of the ranges that have been sorted.
    used_bytes: usize,
}

/// An entry, with its value only if that is the sort field, and its size and hash in the response.
struct Row {
    entry: Entry,
    measure: SizeAndHash,
}

impl Sorter {
    pub fn new(reserved_bytes: Option<usize>) -> Self {
        Self { reserved_bytes, used_bytes: 0 }
    }

    pub fn used_bytes(&self) -> usize {
        self.used_bytes
    }

    /// Appends the entries of `range`. Returns whether it exceeds its limit.
    pub async fn append(
        &mut self,
        layout: &mut ResponseLayout,
        reader: &PinnedReader,
        range: &EtcdRange,
    ) -> Result<bool, PlanError> {
        let (mut rows, held) = self.gather(reader, range).await?;
        // Sorts the rows, and truncates them to the limit.
        let more = range.arrange(&mut rows);
        self.used_bytes += weight(&rows);
        let parts = split(rows.iter().map(|row| row.measure), PART_BYTES);
        let mut entries = rows.into_iter().map(|row| row.entry);
        for (part, measure) in parts {
            let entries = entries.by_ref().take(part.len());
            // A part either keeps its complete entries, or only the keys that the second pass reads
            // again.
            let source = if range.keys_only || range.sort() == EtcdSort::Value {
                PartSource::Entries(entries.map(|entry| returned(range, entry)).collect())
            } else {
                let keys = entries.map(|entry| entry.key).collect();
                PartSource::Keys { keys, revision: range.revision }
            };
            // The part is encoded only when it is sent. `RANGE_KVS` is its protobuf field number.
            layout.defer(RANGE_KVS, source, measure);
        }
        // Keeps the memory reserved until these parts have been sent.
        layout.hold(held);
        Ok(more)
    }

    /// Returns the rows that may be within the limit, and the spare memory that they have taken.
    async fn gather(
        &self,
        reader: &PinnedReader,
        range: &EtcdRange,
    ) -> Result<(Vec<Row>, Vec<HeldReservation>), PlanError> {
        let bytes_max = self.reserved_bytes.unwrap_or(RESPONSE_MEMORY_BYTES_MAX);
        let bytes_left = bytes_max - self.used_bytes;
        let mut scan = PagedScan::of(range, None);
        let (mut rows, mut bytes) = (Vec::new(), 0);
        let (mut held, mut held_bytes) = (Vec::new(), 0);
        while let Some(entries) = scan.next(reader).await? {
            let known = rows.len();
            rows.extend(entries.into_iter().map(|entry| Row::of(range, entry)));
            bytes += weight(&rows[known..]);
            if limit_of(range).is_some_and(|limit| rows.len() / 2 > limit || bytes > bytes_left) {
                // One row beyond the limit shows that there are more.
                let limit = range.limit.saturating_add(1);
                // Sorts the rows so far, and drops the rest to free memory.
                EtcdRange { limit, ..range.clone() }.arrange(&mut rows);
                bytes = weight(&rows);
            }
            if bytes > bytes_left {
                return Err(PlanError::SortMemory { bytes_max });
            }
            if self.reserved_bytes.is_none() && bytes > held_bytes {
                let spare = reader.gateway().try_reserve_spare(bytes - held_bytes);
                held.push(spare.ok_or(PlanError::SortMemory { bytes_max })?);
                held_bytes = bytes;
            }
        }
        Ok((rows, held))
    }
}

impl Row {
    fn of(range: &EtcdRange, entry: Entry) -> Self {
        // Slices would keep the whole buffers that they were read into in memory.
        let key = Bytes::copy_from_slice(&entry.key);
        let value = match range.sort() {
            EtcdSort::Value => Bytes::copy_from_slice(&entry.value),
            _ => Bytes::new(),
        };
        Self {
            entry: Entry { key, value, ..entry },
            measure: SizeAndHash::of(RANGE_KVS, &key_value(returned(range, entry))),
        }
    }
}

impl Borrow<Entry> for Row {
    fn borrow(&self) -> &Entry {
        &self.entry
    }
}

/// Returns an entry as the response contains it.
fn returned(range: &EtcdRange, entry: Entry) -> Entry {
    if range.keys_only { Entry { value: Bytes::new(), ..entry } } else { entry }
}

/// Returns the memory that the rows count for, in bytes.
fn weight(rows: &[Row]) -> usize {
    rows.iter().map(|row| row.entry.weight()).sum()
}
