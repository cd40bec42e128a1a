//! The types of backup and restore requests.
//!
//! A backup reads each *range* (shard) in pages. A restore *fills* a range with the steps of
//! [`Fill`], in order: it suspends the range, imports the records, advances its revision, and
//! resumes it. For example, clients have seen revision 900, and the backup has only 700. The range
//! then continues above 900, so that no revision number gets a second meaning.

use holdfast_kv as kv;
use holdfast_model::RangeId;
use holdfast_wire::v1;

/// A step in filling a range; see the service `Backup`.
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "there is one for each request")]
pub enum Fill {
    /// Makes the range reject clients.
    Suspend,
    /// Stores records in the suspended range.
    Import(v1::ImportRequest),
    /// Raises the revision of the suspended range above every revision that clients may have seen.
    Advance {
        /// The highest revision that is known to have been used.
        above: u64,
    },
    /// Makes the range serve clients again.
    Resume,
}

/// An operation on one range that the cluster's own control plane requests, not a client.
#[derive(Clone, Debug)]
pub struct RangeRequest {
    /// The range. Its keyspace need not be in the cluster map yet.
    pub range: RangeId,
    /// The operation: a step of a restore, or `ReleaseMarks`, which lets the range discard the old
    /// versions of keys that it has retained for backups.
    pub operation: kv::Operation,
}
