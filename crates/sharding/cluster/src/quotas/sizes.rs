//! Adds up the size of a keyspace for its quota, counting every key once even during splits.
//!
//! A *keyspace* is a named set of keys. It is sharded into *ranges*, each of which owns a *span* of
//! key hashes, and a split halves a range. This node learns of a split at different times from its
//! own replicas, the reports of other leaders, and the cluster's list of ranges. A sum by range
//! could therefore miss a half, or count it twice. So sizes are kept by the span that was measured.
//!
//! For example, a span was measured with 100 keys, and splits. Its lower half then reports 48 keys,
//! but the total stays 100. Once the upper half reports 53, the total is 101, and the size of the
//! whole span is forgotten.
//!
//! A span that has no current measurement, as during an election, keeps its last size. A size
//! (`RetainedData`) has the number and bytes of keys, and the bytes of leases and history.

use std::collections::BTreeMap;

use holdfast_kv::{LiveData, RetainedData};
use holdfast_model::{RangeDescriptor, RangeId, Span};
use holdfast_replica::{HostedReplica, ReplicationState};
use holdfast_wire::peer::v1::RangeSize;

/// The size of a replica on this node.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocalSize {
    span: Span,
    size: RetainedData,
    /// Whether it leads, or is a voter whose content is not known to differ from the others.
    /// Otherwise it may still lack most of the data, or its range may have continued without it.
    is_whole: bool,
}

/// The sources of one measurement.
pub(super) struct SizeSources<'a> {
    /// Returns this node's replica of a range, unless it is empty.
    pub(super) local: &'a dyn Fn(RangeId) -> Option<LocalSize>,
    /// Returns the size that the leader of a range has reported.
    pub(super) reported: &'a dyn Fn(RangeId) -> Option<RangeSize>,
}

/// The last known sizes of the spans of one keyspace.
#[derive(Clone, Debug, Default)]
pub(super) struct SpanSizes(BTreeMap<Span, RetainedData>);

impl LocalSize {
    pub(super) fn of(hosted: &HostedReplica) -> Option<Self> {
        // `HostedReplica` is a running replica. `counted` returns `None` if it is empty.
        let (span, size) = hosted.counted()?;
        let is_whole =
            hosted.leads() || hosted.replica.replication_state() != ReplicationState::Ineligible;
        Some(Self { span, size, is_whole })
    }

    /// Returns the report for other nodes.
    pub(super) fn report(self, range: RangeId) -> RangeSize {
        let RetainedData { live: LiveData { keys, bytes }, lease_bytes, history_bytes } = self.size;
        let span_end = Some(self.span.end);
        RangeSize { range_id: range.0, bytes, keys, span_end, lease_bytes, history_bytes }
    }
}

impl SpanSizes {
    /// Measures all `ranges` (shards) of the keyspace, and the new ranges (children) of their
    /// planned splits. Returns the total.
    pub(super) fn measure(
        &mut self,
        ranges: &[&RangeDescriptor],
        sources: &SizeSources<'_>,
    ) -> RetainedData {
        for range in ranges {
            self.note(range, sources);
            if let Some(child) = &range.child {
                self.note(child, sources);
            }
        }
        let spans: Vec<Span> = self.0.keys().copied().collect();
        self.sum(Span::ALL, &spans).0
    }

    /// Returns the size of the history of each span; `None` until all are counted. Until then, a
    /// span has the size of its files as live data, but no keys.
    pub(super) fn histories(&self) -> Option<Vec<u64>> {
        let is_counted = |size: &RetainedData| size.live.keys > 0 || size.live.bytes == 0;
        self.0.values().map(|size| is_counted(size).then_some(size.history_bytes)).collect()
    }

    /// Records the size of `range`: that of a current local voter, or else its leader's report.
    fn note(&mut self, range: &RangeDescriptor, sources: &SizeSources<'_>) {
        let local = (sources.local)(range.id);
        let is_current = local.is_some_and(|local| local.is_whole && range.span.covers(local.span));
        let reported = if is_current { None } else { (sources.reported)(range.id) };
        let reported = reported.and_then(|size| {
            let RangeSize { keys, bytes, span_end, lease_bytes, history_bytes, .. } = size;
            let span = Span::new(range.span.start, span_end.unwrap_or(range.span.end))?;
            Some((
                span,
                RetainedData { live: LiveData { keys, bytes }, lease_bytes, history_bytes },
            ))
        });
        let local = local.filter(|local| local.is_whole || reported.is_none());
        let sizes = reported.into_iter().chain(local.map(|local| (local.span, local.size)));
        if range.child.is_none() && sizes.clone().any(|(span, _)| span == range.span) {
            // A recovery from a lost majority can undo a split whose halves were measured.
            self.forget_within(range.span);
        }
        self.0.extend(sizes);
    }

    fn forget_within(&mut self, span: Span) {
        let later = self.0.range(Span { end: 0, ..span }..).map(|(part, _)| *part);
        let parts: Vec<_> = later.take_while(|part| span.contains(part.start)).collect();
        for part in parts.iter().filter(|part| span.covers(**part)) {
            self.0.remove(part);
        }
    }

    /// Returns the size of `span`, and whether it includes all of it. `known` has the spans with a
    /// size that begin in it, in order. Forgets the sizes that those of halves have replaced.
    fn sum(&mut self, span: Span, known: &[Span]) -> (RetainedData, bool) {
        let whole = self.0.get(&span).copied();
        let is_divided = known.iter().any(|part| part.width() < span.width());
        let Some((lower, upper)) = span.halves().filter(|_| is_divided) else {
            return (whole.unwrap_or_default(), whole.is_some());
        };
        let (below, above) = known.split_at(known.partition_point(|part| part.start < upper.start));
        let (lower, has_lower) = self.sum(lower, below);
        let (upper, has_upper) = self.sum(upper, above);
        let total = combine(lower, upper, u64::saturating_add);
        let is_complete = has_lower && has_upper;
        if let Some(whole) = whole.filter(|_| !is_complete) {
            // One half may grow while the other stays unknown.
            return (combine(total, whole, u64::max), true);
        }
        self.0.remove(&span);
        (total, is_complete)
    }
}

/// Combines each figure of two sizes.
fn combine(a: RetainedData, b: RetainedData, by: fn(u64, u64) -> u64) -> RetainedData {
    RetainedData {
        live: LiveData {
            keys: by(a.live.keys, b.live.keys),
            bytes: by(a.live.bytes, b.live.bytes),
        },
        lease_bytes: by(a.lease_bytes, b.lease_bytes),
        history_bytes: by(a.history_bytes, b.history_bytes),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::{KeyspaceId, RangeEpoch};

    use super::*;

    const PARENT: RangeId = RangeId(1);
    const CHILD: RangeId = RangeId(2);

    fn range(id: RangeId, span: Span, child: Option<RangeDescriptor>) -> RangeDescriptor {
        RangeDescriptor {
            id,
            keyspace: KeyspaceId(1),
            span,
            epoch: RangeEpoch(1),
            membership_log: (0, 0),
            replicas: Vec::new(),
            leader: None,
            child: child.map(Box::new),
        }
    }

    fn voter(span: Span, keys: u64) -> LocalSize {
        let live = LiveData { keys, bytes: 10 * keys };
        let size = RetainedData { live, lease_bytes: 2 * keys, history_bytes: 3 * keys };
        LocalSize { span, is_whole: true, size }
    }

    /// Returns the number of keys, given the replicas of parent and child here and at the leaders.
    fn keys(
        sizes: &mut SpanSizes,
        map: &[RangeDescriptor],
        here: [Option<LocalSize>; 2],
        leaders: [Option<LocalSize>; 2],
    ) -> u64 {
        let at = |range: RangeId| usize::from(range == CHILD);
        let sources = SizeSources {
            local: &|range| here[at(range)],
            reported: &|range| Some(leaders[at(range)]?.report(range)),
        };
        let total = sizes.measure(&map.iter().collect::<Vec<_>>(), &sources);
        assert_eq!(total.bytes(), 15 * total.live.keys);
        total.live.keys
    }

    #[test]
    fn sum_has_every_key_once_at_each_step_of_a_split() {
        let (lower, upper) = Span::ALL.halves().unwrap();
        let before = [range(PARENT, Span::ALL, None)];
        let planned = [range(PARENT, Span::ALL, Some(range(CHILD, upper, None)))];
        let published = [range(PARENT, lower, None), range(CHILD, upper, None)];
        let whole = Some(voter(Span::ALL, 100));
        let parents = [None, whole, Some(voter(lower, 10))];
        let states =
            parents.map(|parent| [[parent, None], [parent, Some(voter(upper, 90))]]).concat();
        for map in [&before[..], &planned, &published] {
            for (here, leaders) in states.iter().flat_map(|a| states.iter().map(|b| (*a, *b))) {
                let mut sizes = SpanSizes::default();
                keys(&mut sizes, &before, [whole, None], [None; 2]);
                assert_eq!(keys(&mut sizes, map, here, leaders), 100, "{here:?} {leaders:?}");
                let emptied = [Some(voter(lower, 1)), Some(voter(upper, 2))];
                assert_eq!(keys(&mut sizes, &published, emptied, leaders), 3);
                assert_eq!(sizes.0.len(), 2);
                assert_eq!(keys(&mut sizes, &before, [whole, None], [None; 2]), 100, "undone");
            }
        }
    }

    #[test]
    fn histories_are_unknown_until_a_range_led_elsewhere_is_counted() {
        let (lower, upper) = Span::ALL.halves().unwrap();
        let map = [range(PARENT, lower, None), range(CHILD, upper, None)];
        let mut files = voter(upper, 0);
        files.size.live.bytes = 1 << 30;
        let mut sizes = SpanSizes::default();
        for (reported, histories) in [(files, None), (voter(upper, 0), Some(vec![30, 0]))] {
            let sources = SizeSources {
                local: &|range| (range == PARENT).then(|| voter(lower, 10)),
                reported: &|range| Some(reported.report(range)),
            };
            sizes.measure(&map.each_ref(), &sources);
            assert_eq!(sizes.histories(), histories);
        }
    }

    #[test]
    fn replica_that_may_lack_data_counts_only_until_its_leader_reports() {
        let map = [range(PARENT, Span::ALL, None)];
        let (own, leader) = (voter(Span::ALL, 1), Some(voter(Span::ALL, 9)));
        let learner = LocalSize { is_whole: false, ..own };
        let sum = |here, leader| {
            keys(&mut SpanSizes::default(), &map, [Some(here), None], [leader, None])
        };
        assert_eq!([sum(own, leader), sum(learner, leader), sum(learner, None)], [1, 9, 1]);
    }
}
