//! The types of backup requests: a page of a range's data, and the steps that *fill* a range with
//! restored data.
//!
//! A *range* is one shard of a keyspace, and numbers its changes with *revisions*. A restore runs
//! the steps of [`Fill`] in order. A *mark* is a revision whose data a range retains for a backup.

use holdfast_kv as kv;
use holdfast_model::RangeId;
use holdfast_wire::v1;

use super::HeldReservation;

/// A page of a backup.
#[derive(Clone, Debug)]
pub struct BackupPage {
    /// The response.
    pub page: v1::BackupReadResponse,
    /// Its share of the node's memory, to be kept until it has been sent.
    pub held: HeldReservation,
}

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
    /// The operation, such as `Suspend`, `Advance`, `Resume` or `ReleaseMarks`.
    pub operation: kv::Operation,
}
