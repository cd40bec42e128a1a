//! The storage engine of one replica: a log-structured merge tree (LSM tree). It has no write-ahead
//! log of its own, because the node's Raft log (the *journal*) serves as one.
//!
//! Owns: memtable, tables, manifest, caches, compaction, snapshots.
//! Must never know: Raft, transactions, network, tokio.
//! Invariants:
//! * Readers see exactly the state of some published read point, never a part of a batch.
//! * Nothing becomes durable here before the journal is durable up to its gate.
//! * A version of a data key is dropped only if a newer one, or a range tombstone, at or below the
//!   watermark shadows it; a tombstone only below the watermark, and only if nothing older is left
//!   under it.
//! * The watermark applies only to tables that cover the log entry which set it.
//! * In a table that supports counting (`table/sum.rs`), the `existed` bit of a data record says
//!   whether the next older record of its key has a value, unless the key is foreign or under a
//!   range tombstone.
//! * A file with a second link is unlinked, never shortened or overwritten.
//! * No reader waits for a flush, a compaction or a manifest write: all of them end in one
//!   pointer swap.
//!
//! Source: O'Neil et al., The Log-Structured Merge-Tree; formats drawn in `table` and `manifest`.
//!
//! # Terms
//!
//! * A *family* is a separate key space, like a column family of RocksDB. The *data* family holds
//!   the keys of clients with their versions; the others keep only the latest record of a key.
//! * A *read point* identifies the state after one applied batch: a revision and a log index.
//! * A memtable is *sealed* when it becomes immutable. Its *gate* is the position up to which the
//!   journal must be durable before the memtable may be flushed.
//! * The *watermark* is the oldest revision that must stay readable. The *floor* is the highest
//!   watermark with which history has actually been dropped.
//! * A *version* of the tree is its set of tables at one moment. A *generation* is a directory of
//!   tables with their manifest; installing a Raft snapshot replaces it.
//! * After a range splits, both halves share the old files. Keys of the other half are *foreign*.

mod blob;
mod blob_map;
mod budget;
mod checksum;
mod codec;
mod deletion_queue;
mod early;
mod engine;
mod error;
mod formats;
#[cfg(test)]
mod fuzz;
mod generation;
mod held;
pub mod inspect;
mod jobs;
pub mod limits;
mod links;
mod manifest;
mod memtable;
mod open;
mod options;
mod point;
mod prefetch;
mod read;
mod remains;
mod replace;
mod replay;
mod row_table;
mod rows;
#[cfg(all(test, shuttle))]
mod schedules;
mod scrub;
mod sector;
mod shared;
mod sink;
mod snapshot;
mod span;
mod stats;
mod swap;
mod table;
mod tombstone;
mod tree;
mod types;
mod verification;
mod version;
mod view;
mod watermark;

pub use engine::Engine;
pub use error::{Error, Result};
pub use formats::check_formats;
pub use held::HeldState;
pub use jobs::{DefragmentState, Defragmentation, Job, JobKind};
pub use options::{CompactionStyle, Compression, EngineOptions, ExpiresAt, HeadBytes};
pub use read::{IsWanted, Scan, VersionCursor, VersionPosition, VersionQuery};
pub use remains::Remains;
pub use replace::{
    Completed, Staging, Verified, abandon_dir, is_remains, remove_remains, staged_for, staging_dir,
};
pub use scrub::{Scrubbed, Scrubber};
pub use shared::{Shared, SharedOptions, SharedStats};
pub use snapshot::{FileCheck, Snapshot, SnapshotFile};
pub use span::Owns;
pub use stats::Stats;
pub use tree::Durable;
pub use types::{
    Batch, Cached, Change, Changes, Family, Placeholder, RangeDeletion, ReadPoint, Record,
};
pub use view::StateView;
