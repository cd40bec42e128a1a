//! The write-ahead log of a node: one append-only log that holds the Raft logs of all its replicas.
//!
//! Owns: record format, segments, group commit, recovery, space reclaim.
//! Must never know: openraft types, what an entry means, tokio.
//! Invariants:
//! * Entry indexes of a group have no gaps.
//! * A callback gets `Ok` only after one `fdatasync` covered its records and everything
//!   queued before them.
//! * A segment is reused only when nothing in it is needed and that fact is durable itself.
//! * The loss of any segment that is needed is detected.
//! * A failed write or sync poisons the journal; nothing is retried.
//!
//! Source: Raft thesis §3.8 and §11; formats drawn in `record.rs`, `batch.rs`, `segment.rs`,
//! `witness.rs`.
//!
//! # Terms
//!
//! * A *group* is the Raft log of one replica. It is *retired* if it may have lost a durable
//!   record; it can then only be destroyed.
//! * A *record* is one entry, vote or other event of a group. A *batch* is the records of one
//!   write, and a *segment* is one preallocated file of batches.
//! * A *mark* is a batch without records, which proves that the batches before it were synced.
//! * The *witness* is a small file that records which segments must exist.
//!
//! # The life of an entry
//!
//! [`Journal::append`] encodes the entry into a shared buffer and adds it to the group's index,
//! under one short lock; from then on it can be read. The [`Writer`] takes everything that was
//! queued during its last sync, fills in checksums (they depend on the offset), and writes it as
//! one batch with one vectored write and one `fdatasync`. Then it records the addresses in the
//! index and calls the callbacks. No timer fills a batch: the records queued during one sync are
//! the next batch.
//!
//! # Threads
//!
//! The crate owns no thread. [`Writer::step`] does one round. Production calls it in a loop
//! on a dedicated thread and sleeps in [`Writer::wait`]; simulation calls it from a task
//! that [`Journal::set_wake`] wakes. The caller ensures that only one process at a time
//! opens a directory.

mod batch;
mod bytes_at;
mod entries;
mod error;
mod eviction;
#[cfg(test)]
mod fuzz;
mod group;
mod inspect;
mod journal;
mod options;
mod pauses;
mod queue;
mod read;
mod record;
mod recovery;
mod replay;
mod scan;
#[cfg(all(test, shuttle))]
mod schedules;
mod segment;
mod segment_table;
mod sizing;
mod space;
mod state;
mod stats;
mod walk;
mod witness;
mod writer;

pub use batch::{BatchKind, GroupTail};
pub use error::{Error, Result};
pub use group::{Entry, GroupId, LogPosition, LogState};
pub use inspect::{
    InspectedBatch, InspectedJournal, InspectedRecord, InspectedSegment, SegmentInspector,
    inspect_directory,
};
pub use journal::Journal;
pub use options::{
    CLIENT_USAGE_PERCENT_MAX, DESCRIPTOR_BYTES_MAX, JournalOptions, SEGMENT_BYTES_MAX,
    SEGMENT_BYTES_MIN, SEGMENTS_MIN, VOTE_BYTES_MAX,
};
pub use queue::DurableCallback;
pub use record::RecordKind;
pub use recovery::{RecoveredGroup, Recovery, check_formats};
pub use segment::SegmentHeader;
pub use stats::{SYNC_TIMES, Stats, SyncTimes};
pub use witness::WitnessState;
pub use writer::{Step, Writer};
