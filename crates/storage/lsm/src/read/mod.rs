//! The reads that visit many records: scans, counts, samples, multi-gets, the changes between two
//! revisions, and the versions of keys.
//!
//! A `Source` is a sorted iterator over a memtable, a table or a level, and `Merge` combines
//! several. A `ListScan` skips old versions by reading each table's summary of its newest records.

mod changes;
mod count;
mod list;
mod merge;
mod multi;
mod sample;
mod scan;
mod source;
mod version_cursor;
mod versions;

pub(crate) use changes::collect_changes;
pub(crate) use count::count_keys;
pub(crate) use list::ListScan;
pub(crate) use merge::Merge;
pub(crate) use multi::get_many;
pub(crate) use sample::sample_keys;
pub use scan::{IsWanted, Scan};
pub(crate) use scan::{KeyRange, ReadProgress};
pub(crate) use source::{Direction, MemorySource, STEPS_BEFORE_SEEK, Source};
pub use version_cursor::{VersionCursor, VersionPosition, VersionQuery};
pub(crate) use versions::collect_versions;
