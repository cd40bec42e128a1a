//! Reads and writes bbolt files, the format of etcd's database.
//!
//! A file consists of fixed-size pages. It holds named *buckets*, each a B+ tree of keys and
//! values. Two *meta pages* at the start point to the tree that lists the buckets.
//!
//! Owns: pages, meta pages, the B+ trees of buckets.
//! Must never know: what the buckets mean, async.
//! Invariants:
//! * The reader trusts no offset, count or page ID. A cursor returns strictly ascending keys, reads
//!   no more pages than the file has, and holds about 1 MiB per level at most, besides one record.
//! * The writer emits a file from front to back, and holds one page per level.
//! Source: bbolt 1.3 to 1.5, data format 2; format drawn in `format.rs`.

mod cursor;
mod database;
mod error;
mod format;
#[cfg(test)]
mod fuzz;
mod page;
mod source;
#[cfg(test)]
mod tests;
mod tree;
mod writer;

pub use cursor::{Cursor, Record};
pub use database::{Bucket, Database};
pub use error::{Error, WriteError};
pub use format::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
pub use source::Source;
pub use writer::{Layout, Planner, Writer};
