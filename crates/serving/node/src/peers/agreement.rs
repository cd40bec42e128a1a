//! The wall time on which the nodes of a cluster agree.
//!
//! One wrong wall clock must not expire data, tokens or maintenance windows. So a node takes the
//! median of its own clock and those of the connected nodes, if enough of them are close to it.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use holdfast_cluster::ClockSkew;
use holdfast_env::Clock;
use holdfast_env::lock::Mutex;
use holdfast_model::NodeId;

/// Agreeing clocks that suffice in a cluster of any size, if they are a majority of the known ones.
/// A range can then have a leader, and wall time, while most nodes of a large cluster are down.
const AGREEING_ENOUGH: usize = 3;
/// The value of `ahead_ms` while too few clocks agree.
const DISAGREED: i64 = i64::MIN;
/// The value of `ahead_ms` while the cluster has no other node.
const ALONE: i64 = i64::MAX;

/// The offset of a peer's wall clock from this node's monotonic clock, in milliseconds; `None`
/// while the peer is not connected or its clock is not known.
pub(super) type OtherClock = (NodeId, Option<i64>);

/// This node's clock, whose wall time is replaced by the agreed one while it is wrong.
#[derive(Debug)]
pub struct ClusterClock {
    own: Arc<dyn Clock>,
    offset_max_ms: u64,
    /// The offset of the agreed time from the monotonic clock, in milliseconds. A jump of this
    /// node's wall clock does not change it. Read for every log entry.
    ahead_ms: AtomicI64,
    /// The lock also keeps an older comparison from replacing a newer one.
    others: Mutex<Vec<OtherClock>>,
}

impl ClusterClock {
    /// Creates the clock of a node that knows no other. Wall clocks agree if they differ by at most
    /// `offset_max`.
    pub(super) fn new(own: Arc<dyn Clock>, offset_max: Duration) -> Self {
        let offset_max_ms = u64::try_from(offset_max.as_millis()).unwrap_or(u64::MAX);
        Self { own, offset_max_ms, ahead_ms: AtomicI64::new(ALONE), others: Mutex::default() }
    }

    /// Notes that the cluster has these other nodes, none of which is connected yet.
    pub fn expect(&self, others: impl Iterator<Item = NodeId>) {
        self.compare(|| others.map(|node| (node, None)).collect());
    }

    /// Recomputes the agreed time from this node's wall clock and the result of `read_others`.
    pub(super) fn compare(&self, read_others: impl FnOnce() -> Vec<OtherClock>) {
        let mut others = self.others.lock();
        *others = read_others();
        let known = others.iter().filter_map(|(_, ahead_ms)| *ahead_ms);
        let known = known.chain([own_ahead_ms(&*self.own)]).collect();
        let ahead_ms = match others.len() {
            0 => ALONE,
            others => agreed(known, others + 1, self.offset_max_ms).unwrap_or(DISAGREED),
        };
        self.ahead_ms.store(ahead_ms, Ordering::Release);
    }

    /// Returns the agreed wall time; `None` while too few clocks are known or agree.
    pub fn agreed(&self) -> Option<Duration> {
        match self.ahead_ms.load(Ordering::Acquire) {
            DISAGREED => None,
            ALONE => Some(self.own.wall()),
            ahead_ms => {
                let wall_ms = millis(self.own.monotonic()).saturating_add(ahead_ms);
                u64::try_from(wall_ms).ok().map(Duration::from_millis)
            }
        }
    }

    /// Returns how far this node's wall clock is from the agreed time or, if there is none, from
    /// the known clock that differs most. `None` if no other clock is known.
    pub fn skew(&self) -> Option<ClockSkew> {
        let (from, ahead_ms) = match self.ahead_ms.load(Ordering::Acquire) {
            ALONE => return None,
            DISAGREED => {
                let own_ms = own_ahead_ms(&*self.own);
                let others = self.others.lock();
                let known = others.iter().filter_map(|(node, ms)| Some((Some(*node), (*ms)?)));
                known.max_by_key(|(_, ahead_ms)| ahead_ms.abs_diff(own_ms))?
            }
            ahead_ms => (None, ahead_ms),
        };
        let offset_ms = own_ahead_ms(&*self.own).saturating_sub(ahead_ms);
        Some(ClockSkew { offset_ms, limit_ms: self.offset_max_ms, from })
    }
}

impl Clock for ClusterClock {
    fn monotonic(&self) -> Duration {
        self.own.monotonic()
    }

    fn wall(&self) -> Duration {
        let own = self.own.wall();
        let limit = Duration::from_millis(self.offset_max_ms);
        self.agreed().filter(|agreed| agreed.abs_diff(own) > limit).unwrap_or(own)
    }
}

/// Returns how far the wall clock of `clock` is ahead of its monotonic one, milliseconds.
pub(super) fn own_ahead_ms(clock: &dyn Clock) -> i64 {
    millis(clock.wall()).saturating_sub(millis(clock.monotonic()))
}

fn millis(time: Duration) -> i64 {
    i64::try_from(time.as_millis()).unwrap_or(i64::MAX)
}

/// Returns the median of the `known` clocks of a cluster of `nodes`, if most of them, and enough
/// for a cluster of that size, are within `offset_max_ms` of it.
fn agreed(mut known: Vec<i64>, nodes: usize, offset_max_ms: u64) -> Option<i64> {
    known.sort_unstable();
    let median = *known.get(known.len().saturating_sub(1) / 2)?;
    let agreeing = known.iter().filter(|clock| clock.abs_diff(median) <= offset_max_ms).count();
    let needed = (nodes / 2 + 1).min(AGREEING_ENOUGH);
    (agreeing >= needed && agreeing * 2 > known.len()).then_some(median)
}

#[cfg(test)]
mod tests {
    use holdfast_env::sim::{SimClock, SimTime};

    use super::*;

    const YEAR_MS: i64 = 365 * 24 * 3_600_000;
    const LIMIT: Duration = Duration::from_millis(500);

    #[test]
    fn one_wrong_clock_never_decides() {
        for wrong in [1_000, -1_000, YEAR_MS, -YEAR_MS] {
            assert_eq!(agreed(vec![wrong, 0, 0], 3, 500), Some(0));
            assert_eq!(agreed(vec![wrong, 0, 0, 0], 50, 500), Some(0));
            assert_eq!(agreed(vec![wrong, 0], 3, 500), None);
            assert_eq!(agreed(vec![wrong, 0], 2, 500), None);
            assert_eq!(agreed(vec![wrong], 3, 500), None);
        }
    }

    #[test]
    fn agreement_takes_enough_clocks_within_the_limit() {
        assert_eq!(agreed(vec![500, 0], 3, 500), Some(0));
        assert_eq!(agreed(vec![501, 0], 3, 500), None);
        assert_eq!(agreed(vec![0, 0], 5, 500), None);
        assert_eq!(agreed(vec![0, 0, 0, 9_000, 9_000, 9_000], 7, 500), None);
    }

    #[test]
    fn a_wrong_clock_shows_the_time_of_the_others_and_reports_its_skew() {
        let own = Arc::new(SimClock::new(SimTime::new()));
        let clock = ClusterClock::new(own.clone(), LIMIT);
        assert_eq!((clock.agreed(), clock.skew()), (Some(own.wall()), None));
        clock.expect([NodeId(2), NodeId(3)].into_iter());
        assert_eq!((clock.agreed(), clock.skew(), clock.wall()), (None, None, own.wall()));

        let right = Some(own_ahead_ms(&*own) - 3_600_000);
        clock.compare(|| vec![(NodeId(2), right), (NodeId(3), None)]);
        let skew = ClockSkew { offset_ms: 3_600_000, limit_ms: 500, from: Some(NodeId(2)) };
        assert_eq!((clock.agreed(), clock.skew()), (None, Some(skew)));

        clock.compare(|| vec![(NodeId(2), right), (NodeId(3), right)]);
        assert_eq!(clock.wall(), own.wall() - Duration::from_secs(3_600));
        assert_eq!(clock.skew(), Some(ClockSkew { from: None, ..skew }));
    }
}
