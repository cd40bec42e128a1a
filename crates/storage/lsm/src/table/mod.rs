//! Tables (SSTables): sorted, immutable files of records.
//!
//! A *family* is a separate key space, like a column family.
//!
//! Owns: the table file: blocks, index, filter, properties, footer; reading and writing it.
//! Must never know: levels, the manifest, what keys mean.
//! Invariants:
//! * Records are sorted by family, key, then sequence number descending; a block holds one family.
//! * Every byte of the file is covered by a checksum seeded with the file's random unique id and
//!   the offset.
//! * A length read from the file is checked against a bound before memory is allocated for it.
//! Source: LevelDB's table format; Putze et al., Cache-, Hash- and Space-Efficient Bloom Filters.
//!
//! ```text
//! offset 0   data blocks            all of a family before the next family
//!            outline blocks         optional: newest keys without their values (`outline.rs`)
//!            partition blocks       index and filter of a run of data blocks   (`partition.rs`)
//!            top-level index block  one entry per partition                    (`top_index.rs`)
//!            tombstones block       range tombstones, if there are any         (`tombstones.rs`)
//!            properties block       ranges and counts                          (`properties.rs`)
//! end − 84   footer                                                            (`format.rs`)
//! ```
//! Every block is followed by a trailer with its checksum (`format.rs`).
//!
//! A single index and filter for the whole file are simplest, and best for small files. For a large
//! file they would take memory for data that is never read, and opening the file would mean reading
//! them whole. So both are cut into partitions, which are read when they are needed and evicted
//! from the cache when they are not; the partitions of a small file are always pinned in memory.

mod backoff;
mod block;
mod block_lookup;
mod builder;
mod cached_blocks;
mod cursor;
mod expiry;
mod fence;
mod file;
mod filter;
mod format;
#[cfg(test)]
pub(crate) mod fuzz;
mod gaps;
mod history;
mod index;
mod inspect;
mod inspect_summary;
mod level;
mod level_cursor;
mod lz4;
mod outline;
mod partition;
mod parts;
mod properties;
mod reader;
mod samples;
mod sum;
mod tombstones;
mod top_index;
mod verify;
mod walk;
mod writer;

pub(crate) use block::StoredValue;
pub(crate) use cached_blocks::CachedBlocks;
pub(crate) use cursor::{SeqRange, TableSource};
pub(crate) use file::{FileContext, TableFile};
pub(crate) use filter::key_hash;
pub(crate) use format::{BlockHandle, FOOTER_BYTES, Footer, store_block};
pub(crate) use gaps::{Gap, Gaps};
pub(crate) use inspect::inspect;
pub(crate) use level::LevelMap;
pub(crate) use level_cursor::LevelSource;
pub(crate) use partition::Partition;
pub(crate) use parts::{missing_is_corrupt, read_block};
pub(crate) use properties::{FamilyKey, FamilyProperties};
pub(crate) use reader::{IndexLoading, KeyPosition, Lookup, ReadMode, Table, UncachedBlock};
pub(crate) use samples::Sample;
pub(crate) use sum::{KeyCounter, count_delta};
pub(crate) use tombstones::FRAGMENTS_MAX;
pub(crate) use verify::{Verifier, verify_file};
pub(crate) use walk::BlockCursor;
pub(crate) use writer::{FileDescriptor, TableWriter, WriteSettings, WriterOptions};
