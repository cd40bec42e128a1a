//! The durable engine of one replica: a log-structured merge tree without a log of its own.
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
//! * In a table with sums, the `existed` bit of a data record says whether the next older record
//!   of its key has a value, unless the key is foreign or under a range tombstone.
//! * A file with a second link is unlinked, never shortened or overwritten.
//! * No reader waits for a flush, a compaction or a manifest write: all of them end in one
//!   pointer swap.
//!
//! Source: O'Neil et al., The Log-Structured Merge-Tree; formats drawn in `table` and `manifest`.

mod blob;
mod blob_map;
mod budget;
mod checksum;
mod codec;
mod early;
mod engine;
mod error;
mod formats;
#[cfg(test)]
mod fuzz;
mod generation;
mod graveyard;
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
mod verdict;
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
    Batch, Cached, Change, Changes, Family, RangeDeletion, ReadPoint, Record, StandIn,
};
pub use view::StateView;
