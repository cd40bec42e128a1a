//! Decides which ranges (shards) split automatically.
//!
//! There are three causes. A *reactor* is one of the threads on which a node runs its replicas. A
//! split must also be even enough, as judged from a sample:
//!
//! | cause | condition | each half gets a quarter of |
//! |---|---|---|
//! | size | its files exceed the range size | the keys |
//! | nodes | a node lacks it, and it exceeds a quarter of a node's share of all bytes | the keys |
//! | load | it keeps a reactor busy while another one is idle | the requests |
//!
//! The *range size* is a setting of the keyspace. The cause *nodes* spreads data: it applies if the
//! cluster has more nodes than the range has voters, and the range is large relative to a node's
//! *share*, the bytes of all replicas divided by the number of nodes.
//!
//! A split halves the range's interval of key hashes, so the keys can be uneven. It is enough if
//! this split, or one of the next few of the larger half, is that even. A `Report` has the
//! measurements of a range's leader. Its `parted_keys_milli` and `parted_requests_milli` are the
//! share of the smaller half at the most even of those splits, in thousandths.

use std::ops::RangeInclusive;

use holdfast_model::limits::RANGE_BYTES_DEFAULT;

use super::{Report, SplitCause, SplitWait};
use crate::{ClusterView, Range};

/// The size up to which no range splits for other nodes, unless the range size is very small.
const FOR_NODES_BYTES_MIN: u64 = 256 << 20;
/// The minimum number of ranges that a node's share of all bytes should consist of.
const RANGES_PER_SHARE: u64 = 4;
/// The share of one half at which a split is worth its cost, in thousandths.
const EVEN_MILLI: RangeInclusive<u32> = 250..=750;
/// The utilization from which a reactor is overloaded, in thousandths.
const BUSY_MILLI: u32 = 800;
/// The share of that reactor's requests from which a range is a main reason. Up to four equal
/// ranges reach it. Each split lowers the shares, which bounds those that bring no relief.
const DOMINANT_MILLI: u32 = 200;
/// The utilization below which a reactor can take a half.
const IDLE_MILLI: u32 = 400;

/// The facts about the whole cluster on which automatic splits depend.
#[derive(Clone, Copy, Debug)]
pub(super) struct ClusterStats {
    /// The nodes that take replicas.
    nodes: usize,
    /// The bytes of all replicas, per node.
    share_bytes: u64,
    has_idle_reactor: bool,
}

impl ClusterStats {
    pub fn new(view: &ClusterView, idlest_busy_milli: Option<u32>) -> Self {
        let nodes = view.nodes.values().filter(|node| node.takes_replicas(view.dead_after)).count();
        let stored = |range: &Range| {
            range.bytes.unwrap_or_default().saturating_mul(range.membership.members.len() as u64)
        };
        let total = view.ranges.values().map(stored).fold(0, u64::saturating_add);
        Self {
            nodes,
            share_bytes: total / nodes.max(1) as u64,
            has_idle_reactor: idlest_busy_milli.is_some_and(|busy| busy < IDLE_MILLI),
        }
    }

    /// Returns why a range splits automatically, if it does.
    ///
    /// # Errors
    /// It exceeds the range size, but a split would not help.
    pub fn cause(
        &self,
        range_bytes: u64,
        range: &Range,
        report: &Report,
    ) -> Result<Option<SplitCause>, SplitWait> {
        let is_even = |half: Option<u32>| half.is_some_and(|milli| EVEN_MILLI.contains(&milli));
        let is_large = report.stored_bytes > size_to_sample(range_bytes, false);
        let is_coarse = self.nodes > range.voters().len()
            && report.stored_bytes > size_to_sample(range_bytes, true)
            && report.stored_bytes > self.share_bytes / RANGES_PER_SHARE;
        let is_hot = self.has_idle_reactor
            && is_overloaded(report.reactor_busy_milli, report.reactor_share_milli);
        if is_large && is_even(report.parted_keys_milli) {
            Ok(Some(SplitCause::Size))
        } else if is_coarse && is_even(report.parted_keys_milli) {
            Ok(Some(SplitCause::Nodes))
        } else if is_hot && is_even(report.parted_requests_milli) {
            Ok(Some(SplitCause::Load))
        } else if is_large && report.parted_keys_milli.is_some() {
            Err(SplitWait::Uneven)
        } else {
            Ok(None)
        }
    }
}

/// Returns the size above which a range may split for its size or for other nodes, so that its keys
/// have to be sampled. `range_bytes` is the setting of its keyspace.
pub fn size_to_sample(range_bytes: u64, has_other_nodes: bool) -> u64 {
    let range_bytes = if range_bytes == 0 { RANGE_BYTES_DEFAULT } else { range_bytes };
    if has_other_nodes { FOR_NODES_BYTES_MIN.min(range_bytes / 4) } else { range_bytes }
}

/// Whether a range is a main reason why its reactor is too busy. Shares are in thousandths.
pub fn is_overloaded(reactor_busy_milli: u32, reactor_share_milli: u32) -> bool {
    reactor_busy_milli >= BUSY_MILLI && reactor_share_milli >= DOMINANT_MILLI
}
