//! Decides which ranges (shards) split, and which step the leader of a splitting range takes next.
//!
//! In a split, the *parent* gives the upper half of its *span* of key hashes to a new range, the
//! *child*, on the same nodes. Both get the next *epoch*, a counter of the changes of a span. To
//! split range 7:
//!
//! 1. The leader of range 0, which stores the cluster's metadata, plans the split
//!    ([`plan_splits`]), and allocates the child's IDs, such as range 12.
//! 2. The leader of range 7 has an empty replica of range 12 created on each node, and then
//!    proposes the split ([`parent_step`]).
//! 3. The leader of range 12 publishes both halves in the cluster map ([`may_publish`]).
//!
//! If the membership of range 7 changes first, the split is *void*, that is, cancelled. No progress
//! is stored, so any leader can continue. After a split, each half has *foreign* tables, which
//! still contain keys of the other half, until it has *rewritten* them.
//!
//! Invariants:
//! * A split is proposed only when the node of every voter has an empty child.
//! * A split is void only once a newer membership is applied: then it can never be applied.
//! * No keyspace gets more than [`RANGES_AFTER_SPLITS_MAX`] ranges.
//! * Every prefix of a plan is valid: the caller may execute only its first splits.
//!
//! [`RANGES_AFTER_SPLITS_MAX`]: holdfast_model::limits::RANGES_AFTER_SPLITS_MAX

mod automatic;
mod plan;
mod step;
mod wait;

use std::collections::BTreeMap;
use std::time::Duration;

use holdfast_model::{NodeId, RangeId, Span, Splits};

pub use automatic::{is_overloaded, size_to_sample};
pub use plan::{SPLITS_AT_ONCE_MAX, SplitPlan, plan_splits};
pub use step::{FENCE_AFTER, Parent, ParentStep, may_publish, parent_step};
pub use wait::SplitWait;

/// The shortest time between two rounds of automatic splits in one keyspace.
pub const ROUND_PAUSE: Duration = Duration::from_secs(60);

/// The size of foreign tables up to which nothing waits for their rewrite. Each range that descends
/// from the replica may read and send that much in vain.
pub const FOREIGN_BYTES_IGNORED: u64 = 1 << 20;

/// Reasons to split a range, most urgent first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SplitCause {
    /// An operator has requested it.
    Manual,
    /// Its keyspace has fewer ranges than were requested.
    Ranges,
    /// Its files exceed the range size of its keyspace.
    Size,
    /// It is too large to spread evenly over the nodes.
    Nodes,
    /// It keeps a reactor (a thread of a node) busy while another one is idle.
    Load,
}

impl SplitCause {
    /// Whether the split happens without a request.
    pub fn is_automatic(self) -> bool {
        self >= Self::Size
    }
}

/// A keyspace whose ranges may split.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Keyspace {
    /// Its setting that says when its ranges may split.
    pub splits: Splits,
    /// The size above which a range splits automatically; 0 = the default.
    pub range_bytes: u64,
    /// The number of ranges that was requested; 0 = none.
    pub ranges_requested: u32,
    /// Whether it is being created, rejects clients (is suspended), or takes part in a replacement,
    /// in which one keyspace takes the name of another.
    pub is_unsettled: bool,
    /// Whether it had a round of automatic splits within [`ROUND_PAUSE`].
    pub had_recent_round: bool,
    /// All of its published ranges.
    pub ranges: BTreeMap<RangeId, Candidate>,
}

/// The facts about a range that only splits depend on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Its published span.
    pub span: Span,
    /// Whether an operator has requested its split.
    pub is_requested: bool,
    /// Whether a disaster recovery has created it again, empty, and its data is not restored yet.
    pub is_unfilled: bool,
    /// Whether a check has found that its replicas differ.
    pub is_divergent: bool,
    /// The report of its leader, if that is about the published epoch.
    pub report: Option<Report>,
    /// Its recent planned splits that did not happen.
    pub failures: Failures,
}

/// The planned splits of a range that have ended without a new epoch, or take too long.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Failures {
    /// The number of those that have ended.
    pub count: u32,
    /// Whether the pause after the latest one still lasts.
    pub is_paused: bool,
    /// Whether the current one has taken so long that others no longer wait for it.
    pub is_overdue: bool,
}

/// The report of a range's leader. Shares are in thousandths.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// The size of its files.
    pub stored_bytes: u64,
    /// The nodes of members that are disconnected or behind.
    pub behind: Vec<NodeId>,
    /// The number of keys and locks that the split could put into another range than their leases.
    pub loose_attachments: u64,
    /// A node whose replica has yet to count the size of each half, which keeps the quota of the
    /// keyspace exact after the split.
    pub counting: Option<NodeId>,
    /// Whether transactions have used keys that the split could separate.
    pub has_loose_transactions: bool,
    /// The share of a sample of keys that the smaller half would get. The larger half could be
    /// split again a few times, and the most even of all these splits is reported.
    pub parted_keys_milli: Option<u32>,
    /// The same for a sample of requests.
    pub parted_requests_milli: Option<u32>,
    /// The utilization of the leader's reactor in the last minute.
    pub reactor_busy_milli: u32,
    /// The share of the range in the requests to that reactor.
    pub reactor_share_milli: u32,
}
