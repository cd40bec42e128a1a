//! The recorder to which the clients of a run write their history.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::Clock;
use holdfast_model::{ClusterMap, RangeDescriptor, RangeId};
use holdfast_runtime::Deadline;
use parking_lot::Mutex;

use super::{History, Operation, Outcome, Range, Record, Request};

/// Longest run a [`RunClock`] can measure.
const RUN_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);

/// The clock of the runtime that created it: virtual in a simulation, and real otherwise. It shows
/// *true time*, which no injected clock fault affects.
#[derive(Clone, Copy, Debug)]
pub struct RunClock {
    end: Deadline,
}

impl RunClock {
    /// Returns a clock that starts now.
    pub fn begin() -> Self {
        Self { end: Deadline::after(RUN_MAX) }
    }
}

impl Clock for RunClock {
    fn monotonic(&self) -> Duration {
        RUN_MAX.saturating_sub(self.end.remaining())
    }

    fn wall(&self) -> Duration {
        self.monotonic()
    }
}

#[derive(Debug)]
struct State {
    history: History,
    records_max: usize,
    dropped: usize,
    next_id: u64,
}

/// Records what clients do. Clones write to the same history.
#[derive(Clone, Debug)]
pub struct Recorder {
    clock: Arc<dyn Clock>,
    state: Arc<Mutex<State>>,
}

impl Recorder {
    /// Returns a recorder for at most `records_max` records, timed by `clock`, which must run on
    /// true time.
    pub fn new(seed: u64, clock: Arc<dyn Clock>, records_max: usize) -> Self {
        let history = History { seed, is_exclusive: true, records: Vec::new() };
        let state = State { history, records_max, dropped: 0, next_id: 0 };
        Self { clock, state: Arc::new(Mutex::new(state)) }
    }

    /// Returns the time in nanoseconds since the run began.
    pub fn now(&self) -> u64 {
        u64::try_from(self.clock.monotonic().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Returns a number that is unique within the run.
    pub fn unique(&self) -> u64 {
        let mut state = self.state.lock();
        state.next_id += 1;
        state.next_id
    }

    /// Adds a record; if the history is full, only counts it as dropped.
    pub fn push(&self, record: Record) {
        let mut state = self.state.lock();
        if state.history.records.len() < state.records_max {
            state.history.records.push(record);
        } else {
            state.dropped += 1;
        }
    }

    /// Records an operation that was sent at `call` and has finished now.
    pub fn ended(&self, process: u32, call: u64, request: Request, outcome: Outcome) {
        self.ended_at(process, (call, self.now()), request, outcome);
    }

    /// Records an operation with the given request and response times.
    pub fn ended_at(
        &self,
        process: u32,
        (call, back): (u64, u64),
        request: Request,
        outcome: Outcome,
    ) {
        self.push(Record::Operation(Operation { process, call, back, request, outcome }));
    }

    /// Records the ranges of `keyspace` if any has split; a history with splits needs that.
    ///
    /// `map` must have every range that has responded. `born_at` returns the revision of the parent
    /// at the split that created a range, if that is known, which makes the checks stricter.
    pub fn note_ranges(
        &self,
        map: &ClusterMap,
        keyspace: &str,
        born_at: impl Fn(RangeId) -> Option<u64>,
    ) {
        let ranges = map.ranges_of(keyspace).unwrap_or_default();
        let starts: BTreeMap<u64, u64> = ranges.iter().map(|r| (r.span.start, r.id.0)).collect();
        let parent = |range: &RangeDescriptor| {
            let start = range.span.start;
            // Every split halves a span and raises its epoch, which begins at 1.
            let first_width = range.span.width() << range.epoch.0.saturating_sub(1).min(32);
            let is_child = !u128::from(start).is_multiple_of(first_width);
            // The lowest set bit of the start is the width that the range had when it was created.
            is_child.then(|| starts.get(&(start & (start - 1))).copied())?
        };
        if ranges.iter().all(|range| parent(range).is_none()) {
            return;
        }
        for range in &ranges {
            let (start, parent) = (range.span.start, parent(range));
            let revision = parent.and_then(|_| born_at(range.id));
            self.push(Record::Range(Range { range: range.id.0, start, parent, revision }));
        }
    }

    /// Notes that other clients write to the same ranges, and so use some of their revisions.
    pub fn note_other_writers(&self) {
        self.state.lock().history.is_exclusive = false;
    }

    /// Returns the number of records.
    pub fn len(&self) -> usize {
        self.state.lock().history.records.len()
    }

    /// Whether there are no records.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns the history recorded so far.
    ///
    /// # Errors
    /// Returns the number of records that did not fit; an incomplete history cannot be judged.
    pub fn history(&self) -> Result<History, usize> {
        let state = self.state.lock();
        if state.dropped > 0 { Err(state.dropped) } else { Ok(state.history.clone()) }
    }
}
