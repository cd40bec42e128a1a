//! The queue of encoded records that wait for the journal's writer thread.
//!
//! Appends fill one [`WriteBuffer`] while the writer writes and syncs the other. A *group* is the
//! Raft log of one replica.
//!
//! The *journal* is the write-ahead log that all replicas of a node share, and a *segment* is one
//! of its files. To free the oldest segment, the journal *moves* the records that are still needed:
//! it queues copies of them.
//!
//! Owns: encoded records, their callbacks, the numbering of records.
//! Must never know: where records will be stored.
//! Invariants:
//! * Records are written in the order they were queued; sequence numbers have no gaps.
//! * Of the callbacks for appended entries only the newest of each group is kept.

use std::io;

use bytes::Bytes;

use crate::group::{GroupId, LogPosition};
use crate::record::{RECORD_HEADER_BYTES, RecordHeader, RecordKind, record_bytes};
use crate::segment_table::RecordAddress;

/// Callback that is called once, without locks held, when the records it was queued with are
/// durable or can never become durable.
pub type DurableCallback = Box<dyn FnOnce(io::Result<()>) + Send>;

/// Payloads of at least this size are written from their own buffer instead of being copied.
const EXTERNAL_BYTES_MIN: usize = 16 * 1024;
/// A buffer that grew beyond this size is shrunk after use.
const BUFFER_BYTES_KEPT_MAX: usize = 8 * 1024 * 1024;
/// Buffers are shrunk if their capacity exceeds this multiple of what was recently needed.
const SHRINK_FACTOR: usize = 4;

/// The moment at which an append wakes the writer.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WakePolicy {
    /// Immediately.
    Now,
    /// At [`Queue::release`], which the caller calls after its last append, so that one sync covers
    /// all of them.
    AtRelease,
}

/// A record that waits, or is being written.
#[derive(Debug)]
pub(crate) struct QueuedRecord {
    pub(crate) group: GroupId,
    pub(crate) kind: RecordKind,
    pub(crate) sequence: u64,
    /// The sequence number under which the group's index has the record until it is written. For a
    /// moved record, this is the number of the original.
    pub(crate) replaced: u64,
    /// Its Raft log index, if its kind has one.
    pub(crate) index: u64,
    /// Start of header (and payload, if it was copied) in the buffer.
    pub(crate) start: usize,
    /// Bytes of header and payload; what follows up to `bytes` is padding.
    pub(crate) checked_bytes: usize,
    /// A large payload, which is not copied into the buffer.
    pub(crate) external: Option<Bytes>,
    /// Size in the segment, bytes.
    pub(crate) bytes: u64,
    /// Its segment and offset. Segment 0 means that it is still queued.
    pub(crate) address: RecordAddress,
}

/// The buffer capacity that the largest recent batch needed.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BufferCapacity {
    bytes: usize,
    records: usize,
}

/// The records that the writer takes at once, with their callbacks.
#[derive(Default)]
pub(crate) struct WriteBuffer {
    pub(crate) buffer: Vec<u8>,
    pub(crate) records: Vec<QueuedRecord>,
    pub(crate) bytes: u64,
    /// Size of the longest record, bytes.
    pub(crate) largest: u64,
    callbacks: Vec<DurableCallback>,
    /// Ordered by group, with one callback for each. Unlike a map, it keeps its capacity.
    appended: Vec<(GroupId, DurableCallback)>,
}

impl WriteBuffer {
    /// Takes the callbacks out, in the order they are to be called.
    pub(crate) fn take_callbacks(&mut self) -> impl Iterator<Item = DurableCallback> {
        std::mem::take(&mut self.callbacks)
            .into_iter()
            .chain(self.appended.drain(..).map(|(_, done)| done))
    }

    /// Clears it for reuse.
    pub(crate) fn clear(&mut self) {
        self.buffer.clear();
        self.buffer.shrink_to(BUFFER_BYTES_KEPT_MAX);
        self.records.clear();
        self.bytes = 0;
        self.largest = 0;
    }

    /// Shrinks the buffers that have much more capacity than `needed`. They must be empty.
    pub(crate) fn shrink(&mut self, needed: BufferCapacity) {
        assert!(self.records.is_empty(), "nothing that is queued gets lost");
        if self.buffer.capacity() / SHRINK_FACTOR > needed.bytes {
            self.buffer = Vec::with_capacity(needed.bytes);
        }
        if self.records.capacity() / SHRINK_FACTOR > needed.records {
            self.records = Vec::with_capacity(needed.records);
        }
    }
}

/// The parts of a record to be queued.
pub(crate) struct NewRecord {
    pub(crate) kind: RecordKind,
    pub(crate) group: GroupId,
    pub(crate) position: LogPosition,
    pub(crate) payload: Bytes,
    /// Sequence number of the original, if this record is a copy that *moves* it out of the oldest
    /// segment (file).
    pub(crate) moves: Option<u64>,
}

/// The queue. It has no bound of its own: the journal admits entries only if it has space for them,
/// and the number of other records is bounded by the number of groups.
#[derive(Default)]
pub(crate) struct Queue {
    work: WriteBuffer,
    /// Sequence number of the next record.
    pub(crate) next_sequence: u64,
    /// Whether a caller waits for the queued records.
    pub(crate) urgent: bool,
    /// Whether the wake-up of the writer is deferred, because all these callers are about to append
    /// more.
    is_wake_deferred: bool,
    /// The capacity that was needed since [`Queue::shrink`] was last called.
    needed: BufferCapacity,
}

impl Queue {
    /// Creates an empty queue that numbers records from `next_sequence` on.
    pub(crate) fn starting_at(next_sequence: u64) -> Self {
        Self { next_sequence, ..Self::default() }
    }

    /// Notes that a caller waits for the queued records.
    pub(crate) fn set_urgent(&mut self) {
        (self.urgent, self.is_wake_deferred) = (true, false);
    }

    /// Like [`Queue::set_urgent`], but the writer is not woken before [`Queue::release`].
    pub(crate) fn set_urgent_deferred(&mut self) {
        self.is_wake_deferred |= !self.urgent;
        self.urgent = true;
    }

    /// Lets the records that [`Queue::set_urgent_deferred`] has deferred wake the writer.
    pub(crate) fn release(&mut self) {
        self.is_wake_deferred = false;
    }

    /// Whether a writer that sleeps has to be woken for the queued records.
    pub(crate) fn wants_writer(&self) -> bool {
        self.urgent && !self.is_wake_deferred
    }

    /// Queues a record and returns its sequence number. `previous` is the number of the group's
    /// last record, and is set to that of this one.
    pub(crate) fn push(&mut self, draft: NewRecord, previous: &mut u64) -> u64 {
        let payload_bytes = draft.payload.len();
        let header = RecordHeader {
            kind: draft.kind,
            rewritten: draft.moves.is_some(),
            group: draft.group,
            previous: *previous,
            position: draft.position,
            payload_bytes: u32::try_from(payload_bytes).expect("payload sizes are checked before"),
        };
        let sequence = self.next_sequence;
        self.next_sequence += 1;
        *previous = sequence;
        let external = payload_bytes >= EXTERNAL_BYTES_MIN;
        let bytes = record_bytes(payload_bytes);
        let work = &mut self.work;
        let start = work.buffer.len();
        work.buffer.extend_from_slice(&header.encode());
        if !external {
            work.buffer.extend_from_slice(&draft.payload);
        }
        let inline = bytes - if external { payload_bytes } else { 0 };
        work.buffer.resize(start + inline, 0);
        work.bytes += bytes as u64;
        work.largest = work.largest.max(bytes as u64);
        work.records.push(QueuedRecord {
            group: draft.group,
            kind: draft.kind,
            sequence,
            replaced: draft.moves.unwrap_or(sequence),
            index: draft.position.index,
            start,
            checked_bytes: RECORD_HEADER_BYTES + payload_bytes,
            external: external.then_some(draft.payload),
            bytes: bytes as u64,
            address: RecordAddress::default(),
        });
        sequence
    }

    /// Adds the callback of appended entries. Returns the one it supersedes, which the caller must
    /// drop without locks held.
    pub(crate) fn appended(
        &mut self,
        group: GroupId,
        done: DurableCallback,
    ) -> Option<DurableCallback> {
        let appended = &mut self.work.appended;
        match appended.binary_search_by_key(&group, |(group, _)| *group) {
            Ok(at) => appended.get_mut(at).map(|(_, known)| std::mem::replace(known, done)),
            Err(at) => {
                appended.insert(at, (group, done));
                None
            }
        }
    }

    /// Adds a callback that no later one supersedes.
    pub(crate) fn done(&mut self, done: DurableCallback) {
        self.work.callbacks.push(done);
    }

    /// Bytes queued.
    pub(crate) fn bytes(&self) -> u64 {
        self.work.bytes
    }

    /// The longest record queued.
    pub(crate) fn largest(&self) -> u64 {
        self.work.largest
    }

    /// Whether nothing is queued.
    pub(crate) fn is_empty(&self) -> bool {
        self.work.records.is_empty()
    }

    /// Returns everything queued and leaves `empty` in its place.
    pub(crate) fn take(&mut self, empty: WriteBuffer) -> WriteBuffer {
        let has_callbacks = !empty.callbacks.is_empty() || !empty.appended.is_empty();
        assert!(empty.records.is_empty() && !has_callbacks, "no record is queued twice");
        (self.urgent, self.is_wake_deferred) = (false, false);
        self.needed.bytes = self.needed.bytes.max(self.work.buffer.len());
        self.needed.records = self.needed.records.max(self.work.records.len());
        std::mem::replace(&mut self.work, empty)
    }

    /// Releases capacity that no batch has needed since the last call; returns what was needed.
    pub(crate) fn shrink(&mut self) -> BufferCapacity {
        let needed = std::mem::take(&mut self.needed);
        if self.is_empty() {
            self.work.shrink(needed);
        }
        needed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffers_of_a_large_batch_are_given_back_once_batches_are_small() {
        let mut queue = Queue::default();
        for _ in 0..1_000 {
            let (group, position) = (GroupId::default(), LogPosition::default());
            let payload = Bytes::from(vec![7; 1_000]);
            let draft =
                NewRecord { kind: RecordKind::Entry, group, position, payload, moves: None };
            queue.push(draft, &mut 0);
        }
        let mut work = queue.take(WriteBuffer::default());
        work.clear();
        queue.take(work);
        queue.shrink();
        assert!(queue.work.buffer.capacity() > 1_000_000 && queue.work.records.capacity() >= 1_000);
        queue.shrink();
        assert_eq!((queue.work.buffer.capacity(), queue.work.records.capacity()), (0, 0));
    }
}
