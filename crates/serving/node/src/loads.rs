//! Measures the load of the node's reactors and ranges over the last minute. The cluster uses it to
//! split ranges (shards) and to balance leaders. Names that end in `_milli` are in thousandths.
//!
//! A *reactor* is a thread that runs replicas, and each range is pinned to one. Its busy time comes
//! from its tokio runtime. The requests of a range come from a random sample of client requests.
//! Neither is deterministic, so a simulated node measures nothing and reports no load.

use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use holdfast_cluster::{LoadMonitor, RangeLoad};
use holdfast_env::Clock;
use holdfast_env::lock::Mutex;
use holdfast_model::{NodeId, RangeId, Span};
use holdfast_placement::{Traffic, reactor_of};
use holdfast_runtime::{Reactors, Stop};

use crate::registry::Registry;

/// Interval at which the busy times are read.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// Readings that span a minute.
const READINGS: usize = 13;

/// For each range that got requests: their number in the sample, and the thousandths of them that
/// the smaller half would get in a split.
type RequestCounts = BTreeMap<RangeId, (u64, Option<u32>)>;

/// Returns the requests of the last minute to the given ranges. A range's *span* is the interval of
/// key hashes that it owns.
type RequestSample = dyn Fn(&BTreeMap<RangeId, Span>) -> RequestCounts + Send + Sync;

/// Returns the requests per second of each range in the last minute.
type RateSample = dyn Fn() -> BTreeMap<RangeId, u32> + Send + Sync;

/// The [`LoadMonitor`] of a node.
pub(crate) struct NodeLoads {
    /// The local replicas.
    registry: Registry,
    /// Oldest first. The lock is held only briefly.
    readings: Mutex<VecDeque<BusyTimes>>,
    /// Set once, by [`NodeLoads::attach`], like `rates`.
    requests: OnceLock<Box<RequestSample>>,
    rates: OnceLock<Box<RateSample>>,
}

/// The time for which each reactor had been busy at one moment.
struct BusyTimes {
    at: Duration,
    busy: Vec<Duration>,
}

impl NodeLoads {
    pub(crate) fn new(registry: Registry) -> Arc<Self> {
        Arc::new(Self {
            registry,
            readings: Mutex::default(),
            requests: OnceLock::new(),
            rates: OnceLock::new(),
        })
    }

    /// Sets the sources of request counts. They come from the request router, which is created
    /// later.
    pub(crate) fn attach(
        &self,
        requests: impl Fn(&BTreeMap<RangeId, Span>) -> RequestCounts + Send + Sync + 'static,
        rates: impl Fn() -> BTreeMap<RangeId, u32> + Send + Sync + 'static,
    ) {
        self.rates.get_or_init(|| Box::new(rates));
        self.requests.get_or_init(|| Box::new(requests));
    }

    /// Reads the busy times of `reactors`, which must be threads, until the node stops.
    pub(crate) async fn measure(
        self: Arc<Self>,
        reactors: Reactors,
        clock: Arc<dyn Clock>,
        stop: Stop,
    ) {
        while stop.or(holdfast_runtime::sleep(SAMPLE_INTERVAL)).await.is_some() {
            let busy = reactors.busy_times();
            let mut readings = self.readings.lock();
            if readings.len() == READINGS {
                readings.pop_front();
            }
            readings.push_back(BusyTimes { at: clock.monotonic(), busy });
        }
    }
}

impl LoadMonitor for NodeLoads {
    fn idlest_busy_milli(&self) -> Option<u32> {
        busy_milli(&self.readings.lock())?.into_iter().min()
    }

    fn ranges(&self) -> BTreeMap<RangeId, RangeLoad> {
        let busy = busy_milli(&self.readings.lock());
        let (Some(busy), Some(requests)) = (busy, self.requests.get()) else {
            return BTreeMap::new();
        };
        let hosted = self.registry.hosted();
        let spans = hosted.iter().filter_map(|(id, one)| Some((*id, one.range_config()?.span)));
        range_loads(&busy, &requests(&spans.collect()))
    }

    fn traffic(&self, node: NodeId) -> Option<Traffic> {
        let reactors = u32::try_from(busy_milli(&self.readings.lock())?.len()).ok()?;
        Some(Traffic { rates: self.rates.get()?(), reactors: [(node, reactors)].into() })
    }
}

/// Returns the busy share of each reactor; `None` unless the readings span a minute.
fn busy_milli(readings: &VecDeque<BusyTimes>) -> Option<Vec<u32>> {
    let (first, last) = (readings.front()?, readings.get(READINGS - 1)?);
    let passed = last.at.saturating_sub(first.at).as_micros();
    let share = |(before, after): (&Duration, &Duration)| {
        milli(after.saturating_sub(*before).as_micros(), passed)
    };
    Some(first.busy.iter().zip(&last.busy).map(share).collect())
}

/// Returns the load of each range, given the busy share of each reactor.
fn range_loads(busy: &[u32], requests: &RequestCounts) -> BTreeMap<RangeId, RangeLoad> {
    let mut totals = vec![0; busy.len()];
    for (range, (count, _)) in requests {
        totals[reactor_of(*range, busy.len())] += u128::from(*count);
    }
    let load = |(range, (count, smaller_half_milli)): (&RangeId, &(u64, Option<u32>))| {
        let reactor = reactor_of(*range, busy.len());
        let load = RangeLoad {
            reactor_busy_milli: busy[reactor],
            reactor_share_milli: milli(u128::from(*count), totals[reactor]),
            parted_requests_milli: *smaller_half_milli,
        };
        (*range, load)
    };
    requests.iter().map(load).collect()
}

/// Returns the share of `part` in `whole`, in thousandths.
fn milli(part: u128, whole: u128) -> u32 {
    u32::try_from(part.min(whole) * 1_000 / whole.max(1)).unwrap_or(1_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_shares_are_known_only_after_a_whole_minute() {
        let reading = |number: usize| {
            let at = SAMPLE_INTERVAL * u32::try_from(number).unwrap();
            BusyTimes { at, busy: vec![at * 9 / 10, Duration::from_secs(500) + at / 4] }
        };
        assert_eq!(busy_milli(&(1..READINGS).map(reading).collect()), None);
        assert_eq!(busy_milli(&(0..READINGS).map(reading).collect()), Some(vec![900, 250]));
    }

    #[test]
    fn share_of_a_range_counts_only_the_requests_of_its_own_reactor() {
        let requests = [(2, (30, Some(400))), (3, (500, None)), (4, (10, None))];
        let loads = range_loads(&[900, 250], &requests.map(|(id, of)| (RangeId(id), of)).into());
        let figures = |id| {
            let load = loads[&RangeId(id)];
            (load.reactor_busy_milli, load.reactor_share_milli, load.parted_requests_milli)
        };
        assert_eq!([2, 3].map(figures), [(900, 750, Some(400)), (250, 1_000, None)]);
    }
}
