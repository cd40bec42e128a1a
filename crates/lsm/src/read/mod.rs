//! Reading many records: sources in key order, their merge, scans, changes and versions.

mod changes;
mod merge;
mod multi;
mod scan;
mod source;
mod version_cursor;
mod versions;

pub(crate) use changes::collect_changes;
pub(crate) use merge::Merge;
pub(crate) use multi::get_many;
pub(crate) use scan::KeyRange;
pub use scan::{IsWanted, Scan};
pub(crate) use source::{Direction, MemorySource, Source};
pub use version_cursor::{VersionCursor, VersionPosition, VersionQuery};
pub(crate) use versions::collect_versions;
