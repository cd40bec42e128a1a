//! The size of each range of a keyspace, such that their sum has every key once during splits.
//!
//! The map, this node's replicas and the reports of leaders learn of a split at different times.
//! A child counts from the moment at which its parent no longer does, whether or not it is
//! published. A replica that lacks a split counts only for the span that the map gives its range.

use std::collections::BTreeMap;

use holdfast_env::defect;
use holdfast_kv::LiveData;
use holdfast_model::{RangeDescriptor, RangeId, Span};
use holdfast_replica::{Hosted, ReplicationState};

/// The last exact size of each range with a replica here, and its span then.
pub(super) type Counts = BTreeMap<RangeId, (Span, LiveData)>;

/// The state of a replica on this node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Local {
    /// Its span; `None` if it is empty.
    pub(super) span: Option<Span>,
    /// The range that it was split from.
    pub(super) parent: Option<RangeId>,
    /// Whether it votes. Otherwise it may still lack most of the data, or be left over.
    pub(super) is_whole: bool,
    /// Whether `size` is that of its live data, and not of its files.
    pub(super) is_counted: bool,
    pub(super) size: LiveData,
}

/// One measurement of ranges.
pub(super) struct Sizes<'a> {
    /// Returns this node's replica of a range.
    pub(super) local: &'a dyn Fn(RangeId) -> Option<Local>,
    /// Returns the size that the leader of a range has reported.
    pub(super) told: &'a dyn Fn(RangeId) -> Option<LiveData>,
    /// The counts of the previous measurement.
    pub(super) before: &'a Counts,
    /// The counts of this one.
    pub(super) counts: Counts,
    /// The size of each measured range that has a replica here.
    pub(super) own: Vec<(RangeId, LiveData)>,
}

impl Local {
    pub(super) fn of(hosted: &Hosted) -> Self {
        let (replica, reader) = (&hosted.replica, hosted.replica.reader());
        Self {
            span: hosted.range_config().map(|config| config.span),
            parent: reader.lineage().birth.map(|birth| birth.parent),
            is_whole: hosted.leads() || replica.replication_state() != ReplicationState::Outside,
            is_counted: reader.live().is_some(),
            size: hosted.counted(),
        }
    }
}

impl Sizes<'_> {
    /// Returns the size of the span that the map gives `range`.
    pub(super) fn of(&mut self, range: &RangeDescriptor) -> LiveData {
        let local = (self.local)(range.id);
        let size = self.of_one(range, local);
        let Some(child) = &range.child else { return size };
        let applied = local.filter(|local| local.is_whole).and_then(|local| local.span);
        let has_split = match applied {
            Some(span) => !span.covers(range.span),
            None => (self.told)(child.id).is_some(),
        };
        if !has_split {
            return size;
        }
        let upper = self.of_one(child, (self.local)(child.id));
        LiveData { keys: size.keys + upper.keys, bytes: size.bytes + upper.bytes }
    }

    fn of_one(&mut self, range: &RangeDescriptor, local: Option<Local>) -> LiveData {
        let applied = local.and_then(|local| Some((local, local.span?)));
        let Some((local, span)) = applied else { return (self.told)(range.id).unwrap_or_default() };
        let own = self.estimate(range.id, local, span);
        self.own.push((range.id, own));
        let is_current = local.is_whole && range.span.covers(span);
        let told = if is_current { None } else { (self.told)(range.id) };
        told.unwrap_or_else(|| {
            if span.covers(range.span) { share(own, span, range.span) } else { own }
        })
    }

    /// Returns the size of a replica. From a split until it is counted again, that is its share of
    /// the last count: files also hold history, and do not show the number of keys.
    fn estimate(&mut self, range: RangeId, local: Local, span: Span) -> LiveData {
        if local.is_counted {
            self.counts.insert(range, (span, local.size));
            return local.size;
        }
        let last = self.before.get(&range).or_else(|| self.before.get(&local.parent?));
        let Some(&(then, size)) = last.filter(|(then, _)| *then != span) else { return local.size };
        self.counts.insert(range, (then, size));
        share(size, then, span)
    }
}

/// Returns the size of `part` if `whole` has `size`. Hashing spreads keys evenly.
fn share(size: LiveData, whole: Span, part: Span) -> LiveData {
    if defect!(HALVES_COUNT_DOUBLE) {
        return size;
    }
    let halvings = whole.width().ilog2().saturating_sub(part.width().ilog2());
    let of = |amount: u64| amount.checked_shr(halvings).unwrap_or(0);
    LiveData { keys: of(size.keys), bytes: of(size.bytes) }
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

    fn data(keys: u64) -> LiveData {
        LiveData { keys, bytes: 10 * keys }
    }

    /// Returns a voter that has counted `keys`, or has only the size of its files.
    fn voter(span: Span, keys: Option<u64>) -> Local {
        let size = keys.map_or(LiveData { keys: 0, bytes: 7_777 }, data);
        let parent = (span.start != 0).then_some(PARENT);
        Local { span: Some(span), parent, is_whole: true, is_counted: keys.is_some(), size }
    }

    fn sum(map: &[RangeDescriptor], here: [Option<Local>; 2], told: [Option<u64>; 2]) -> LiveData {
        let at = |range: RangeId| usize::from(range == CHILD);
        let mut sizes = Sizes {
            local: &|range| here[at(range)],
            told: &|range| told[at(range)].map(data),
            before: &[(PARENT, (Span::ALL, data(100)))].into(),
            counts: Counts::new(),
            own: Vec::new(),
        };
        let all: Vec<_> = map.iter().map(|range| sizes.of(range)).collect();
        let (keys, bytes) = (all.iter().map(|one| one.keys), all.iter().map(|one| one.bytes));
        LiveData { keys: keys.sum(), bytes: bytes.sum() }
    }

    #[test]
    fn sum_has_every_key_once_at_each_step_of_a_split() {
        let (lower, upper) = Span::ALL.halves().unwrap();
        let planned = [range(PARENT, Span::ALL, Some(range(CHILD, upper, None)))];
        let published = [range(PARENT, lower, None), range(CHILD, upper, None)];
        let whole = Some(voter(Span::ALL, Some(100)));
        let empty = Some(Local { span: None, ..voter(upper, None) });
        let (seeded, applied) = (Some(voter(upper, None)), Some(voter(lower, None)));
        let counted = [Some(voter(lower, Some(45))), Some(voter(upper, Some(55)))];
        let (before, after) = ([Some(100), None], [Some(50), Some(50)]);
        for here in [[whole, empty], [whole, seeded], [applied, seeded], counted, [None, None]] {
            assert_eq!(sum(&planned, here, before), data(100), "{here:?}");
            assert_eq!(sum(&planned, here, after), data(100), "{here:?}");
            assert_eq!(sum(&published, here, after), data(100), "{here:?}");
        }
        assert_eq!(sum(&published, [whole, seeded], [None, None]), data(100));
    }

    #[test]
    fn replica_that_may_lack_data_counts_only_until_its_leader_reports() {
        let map = [range(PARENT, Span::ALL, None)];
        let voter = voter(Span::ALL, Some(1));
        let learner = Some(Local { is_whole: false, ..voter });
        assert_eq!(sum(&map, [Some(voter), None], [Some(9), None]), data(1));
        assert_eq!(sum(&map, [learner, None], [Some(9), None]), data(9));
        assert_eq!(sum(&map, [learner, None], [None, None]), data(1));
    }
}
