//! The storage engine of one replica: a log-structured merge tree (LSM tree). It has no write-ahead
//! log of its own, because the node's Raft log (the *journal*) serves as one.
//!
//! Keys are versioned by revision. Suppose that `a` is written at revisions 10, 20 and 30, and that
//! the oldest revision that must stay readable, the *watermark*, is 25. A compaction may then drop
//! version 10, but keeps version 20, which a read at 25 returns.
//!
//! Owns: memtable, tables, manifest, caches, compaction, snapshots.
//! Must never know: Raft, transactions, network, tokio.
//! Invariants:
//! * Readers see the state after a whole batch of writes (a `ReadPoint`), never a part of a batch.
//! * A memtable is flushed only once the journal is durable up to its last batch. So the tables
//!   never get ahead of the log.
//! * A version of a data key is dropped only if a newer one, or a range tombstone, at or below the
//!   watermark shadows it. A tombstone is dropped only below the watermark, and only if nothing
//!   older is left under it.
//! * A watermark applies only to tables that include the log entry which set it. Earlier entries
//!   may be applied again after a crash, and must read what they read before.
//! * In a table that supports counting keys (`table/sum.rs`), each data record has a bit,
//!   `existed`, which says whether the next older record of its key has a value. Keys that are
//!   foreign or under a range tombstone are exempt.
//! * A file with a second hard link, which another replica uses after a split, is only unlinked,
//!   never shortened or overwritten.
//! * No reader waits for a flush, a compaction or a manifest write: all of them end in one pointer
//!   swap.
//!
//! Source: O'Neil et al., The Log-Structured Merge-Tree; formats drawn in `table` and `manifest`.
//!
//! # Terms
//!
//! * A *family* is a separate key space, like a column family of RocksDB. The *data* family holds
//!   the keys of clients with their versions; the others keep only the latest record of a key.
//! * A *read point* identifies the state after one applied batch: a revision and a log index.
//! * A memtable is *sealed* when it becomes immutable.
//! * The *floor* is the highest watermark with which history has actually been dropped.
//! * A *version* of the tree is its set of tables at one moment. A *generation* is a directory of
//!   tables with their manifest; installing a Raft snapshot replaces it. `Staging` collects the
//!   files of that snapshot.
//! * After a shard splits, both halves share the old files. Keys of the other half are *foreign*.
//! * A `HeldState` is a long-lived consistent view of the tree, like a snapshot in RocksDB.

mod blob;
mod blob_map;
mod budget;
mod cache_admission;
mod checksum;
mod codec;
mod deletion_queue;
mod early;
mod engine;
mod error;
mod file_writer;
mod formats;
#[cfg(test)]
mod fuzz;
mod generation;
mod gradual_deletion;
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
mod replace;
mod replay;
mod row_table;
mod rows;
#[cfg(all(test, shuttle))]
mod schedules;
mod scrub;
mod sector;
mod shared;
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
pub use gradual_deletion::GradualDeletion;
pub use held::HeldState;
pub use jobs::{DefragmentState, Defragmentation, Job, JobKind};
pub use options::{CompactionStyle, Compression, EngineOptions, ExpiresAt, HeadBytes};
pub use read::{IsWanted, Scan, VersionCursor, VersionPosition, VersionQuery};
pub use replace::{
    Staging, StagingOutcome, VerifiedFiles, abandon_dir, is_abandoned_dir, remove_abandoned,
    staged_for, staging_dir,
};
pub use scrub::{Scrubbed, Scrubber};
pub use shared::{Shared, SharedOptions, SharedStats};
pub use snapshot::{FileCheck, Snapshot, SnapshotFile};
pub use span::OwnsKeyFn;
pub use stats::Stats;
pub use tree::DurablePositionFn;
pub use types::{
    Batch, Cached, Change, Changes, Family, Placeholder, RangeDeletion, ReadPoint, Record,
};
pub use view::StateView;
