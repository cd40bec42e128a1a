//! Reading many records: sources in key order, their merge, scans, counts, changes and versions.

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
pub(crate) use list::List;
pub(crate) use merge::Merge;
pub(crate) use multi::get_many;
pub(crate) use sample::sample_keys;
pub use scan::{IsWanted, Scan};
pub(crate) use scan::{KeyRange, ReadProgress};
pub(crate) use source::{Direction, MemorySource, STEPS_BEFORE_SEEK, Source};
pub use version_cursor::{VersionCursor, VersionPosition, VersionQuery};
pub(crate) use versions::collect_versions;
