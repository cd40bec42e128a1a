//! The time that a request spends in each of its stages, for the log of slow requests.
//!
//! A request has a [`Timeline`], which is the thread's current one while the request is polled or
//! dropped. Code that makes a request wait holds a [`Wait`], which adds its time to the current
//! timeline when it is dropped. So a request that is cancelled still accounts for its last wait.
//!
//! For example, a put waits 1 ms in a queue and 300 ms for the disk. Its timeline then has 1 ms in
//! [`Stage::Admission`] and 300 ms in [`Stage::Sync`], which shows the operator where to look.
//!
//! Invariants:
//! * No time is counted twice. Of waits that overlap, the one that ends first gets the overlap.
//! * A timeline and its waits allocate nothing, unless work is [delegated](delegate).
//! * Without a current timeline, a wait does not even read the clock.

use std::cell::RefCell;
use std::mem;
use std::num::NonZeroU128;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use holdfast_env::lock::Mutex;
use tokio::time::Instant;

thread_local! {
    static CURRENT: RefCell<Option<Timeline>> = const { RefCell::new(None) };
}

/// Something that a request waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Stage {
    /// Permission checks, limits and queues.
    #[default]
    Admission,
    /// The search for a leader, and the network to and from another node.
    Forwarding,
    /// The responses of a quorum.
    Replication,
    /// The sync of the node's write-ahead log.
    Sync,
    /// The application of committed entries.
    Apply,
    /// The end of a transaction that has locked a key.
    Claim,
    /// Reads from the storage engine that may need the disk.
    Read,
}

/// The number of stages.
const STAGES: usize = Stage::Read as usize + 1;

/// Microseconds by [`Stage`]. Times saturate after 71 minutes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StageTimes(pub [u32; STAGES]);

impl StageTimes {
    /// Returns the time in `stage`.
    pub fn of(&self, stage: Stage) -> Duration {
        Duration::from_micros(self.0[stage as usize].into())
    }

    /// Returns the time in all stages.
    pub fn total(&self) -> Duration {
        Duration::from_micros(self.0.iter().map(|micros| u64::from(*micros)).sum())
    }

    fn total_micros(&self) -> u32 {
        self.0.iter().fold(0, |sum, micros| sum.saturating_add(*micros))
    }
}

/// The range (shard) at which a request waited, and the other node that served it there, if any.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Location {
    /// The ID of the range.
    pub range: u64,
    /// The ID of the node; 0 for this one.
    pub node: u64,
}

/// The record of one request.
#[derive(Clone, Debug)]
pub struct Timeline {
    /// The ID of the client's trace.
    pub trace_id: Option<NonZeroU128>,
    /// The time of the waits that have ended.
    pub times: StageTimes,
    /// The location at which the request waited longest, if it tried several.
    pub location: Option<Location>,
    /// Whether the client has asked the request to wait, as for a lock.
    pub waits_by_design: bool,
    began: Instant,
    /// The end of the last wait, in microseconds since `began`.
    counted_until: u32,
    /// The microseconds that were counted at `location`.
    longest: u32,
    /// The waits in progress. They are listed only for work that another task does for the request,
    /// since the request may be cancelled while they are open.
    open: Option<Vec<OpenWait>>,
}

impl Timeline {
    /// Begins the timeline of a request that arrives now.
    pub fn begin(trace_id: Option<NonZeroU128>) -> Self {
        Self {
            trace_id,
            times: StageTimes::default(),
            location: None,
            waits_by_design: false,
            began: Instant::now(),
            counted_until: 0,
            longest: 0,
            open: None,
        }
    }

    /// Returns the time since the request arrived.
    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// Ends `wait` at `now`, and counts the time that no overlapping wait has counted. That time is
    /// divided among the stages in the proportions of `parts`, and the rest goes to `wait.stage`.
    fn close(&mut self, wait: &OpenWait, now: Instant, mut parts: StageTimes) {
        // A *stage clock* adds up the time that something shared, such as a log, spends in each
        // stage. A wait that has one takes `parts` from it: the times since the wait began.
        if let Some((clock, before)) = &wait.clock {
            let after = clock.state.lock().advance(now);
            parts.0 = std::array::from_fn(|i| after.0[i].wrapping_sub(before.0[i]));
        }
        let end = micros(now.saturating_duration_since(self.began));
        let length = end.saturating_sub(wait.start);
        let counted_since = self.times.total_micros().saturating_sub(wait.counted);
        let overlap = counted_since.min(self.counted_until.saturating_sub(wait.start));
        let share = length.saturating_sub(overlap);
        let whole = u64::from(length.max(parts.total_micros()).max(1));
        let mut rest = share;
        for (time, part) in self.times.0.iter_mut().zip(parts.0).filter(|(_, part)| *part > 0) {
            let scaled = u64::from(part) * u64::from(share) / whole;
            let scaled = u32::try_from(scaled).unwrap_or(rest).min(rest);
            *time = time.saturating_add(scaled);
            rest -= scaled;
        }
        let own = &mut self.times.0[wait.stage as usize];
        *own = own.saturating_add(rest);
        self.counted_until = self.counted_until.max(end);
    }
}

fn micros(time: Duration) -> u32 {
    u32::try_from(time.as_micros()).unwrap_or(u32::MAX)
}

/// Calls `work` with the current timeline, if there is one.
fn current<T>(work: impl FnOnce(&mut Timeline) -> T) -> Option<T> {
    CURRENT.try_with(|current| current.borrow_mut().as_mut().map(work)).ok().flatten()
}

/// Whether the calling thread works for a request that has a timeline.
pub fn is_timed() -> bool {
    current(|_| ()).is_some()
}

/// Returns the trace ID of the current request.
pub fn trace_id() -> Option<NonZeroU128> {
    current(|timeline| timeline.trace_id).flatten()
}

/// Notes that the client has asked the current request to wait, so that it is never slow.
pub fn waits_by_design() {
    current(|timeline| timeline.waits_by_design = true);
}

/// A future with a timeline of its own.
#[derive(Debug)]
pub struct Timed<F> {
    /// `None` once it has been dropped.
    future: Option<F>,
    /// `None` only while it is the current one.
    timeline: Option<Timeline>,
}

/// Makes a timeline the current one until it is dropped, also by a panic.
struct Scope<'a>(&'a mut Option<Timeline>);

impl<'a> Scope<'a> {
    fn enter(timeline: &'a mut Option<Timeline>) -> Self {
        let mut scope = Self(timeline);
        scope.swap();
        scope
    }

    fn swap(&mut self) {
        // It fails only while the thread exits.
        let _ = CURRENT.try_with(|current| mem::swap(&mut *current.borrow_mut(), self.0));
    }
}

impl Drop for Scope<'_> {
    fn drop(&mut self) {
        self.swap();
    }
}

impl<F> Timed<F> {
    /// Records the waits of `future` in `timeline`.
    pub fn new(timeline: Timeline, future: F) -> Self {
        Self { future: Some(future), timeline: Some(timeline) }
    }

    /// Returns the timeline, with the waits that have ended.
    pub fn timeline(&self) -> &Timeline {
        self.timeline.as_ref().expect("it is lent only during a poll")
    }

    /// Drops the future, which ends its waits.
    pub fn cancel(&mut self) {
        let _scope = Scope::enter(&mut self.timeline);
        self.future = None;
    }
}

impl<F: Future + Unpin> Future for Timed<F> {
    type Output = F::Output;

    /// # Panics
    /// If it has been cancelled.
    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let Self { future, timeline } = &mut *self;
        let future = future.as_mut().expect("a cancelled future is not polled");
        let _scope = Scope::enter(timeline);
        Pin::new(future).poll(context)
    }
}

/// A wait of the current request, which lasts until it is dropped.
#[derive(Debug)]
#[must_use = "the wait ends when this is dropped"]
pub struct Wait(Option<OpenWait>);

#[derive(Clone, Debug)]
struct OpenWait {
    stage: Stage,
    /// Microseconds since the timeline began.
    start: u32,
    /// The total of the timeline at that time.
    counted: u32,
    /// The clock that divides the wait among stages, and its reading at that time.
    clock: Option<(Arc<StageClock>, StageTimes)>,
}

/// Begins a wait in `stage`. Cost: one clock reading now, and one at its end.
pub fn wait(stage: Stage) -> Wait {
    begin(stage, None)
}

/// Awaits `future` in `stage`.
pub async fn during<T>(stage: Stage, future: impl Future<Output = T>) -> T {
    let _wait = wait(stage);
    future.await
}

fn begin(stage: Stage, clock: Option<&Arc<StageClock>>) -> Wait {
    Wait(current(|timeline| {
        let now = Instant::now();
        let start = micros(now.saturating_duration_since(timeline.began));
        let clock = clock.map(|clock| (clock.clone(), clock.join(now, stage)));
        let wait = OpenWait { stage, start, counted: timeline.times.total_micros(), clock };
        if let Some(open) = &mut timeline.open {
            open.push(wait.clone());
        }
        wait
    }))
}

impl Wait {
    /// Ends a wait for another node or task, which has spent `parts` of it in other stages.
    pub fn end_with(mut self, parts: StageTimes) {
        self.end(parts);
    }

    fn end(&mut self, parts: StageTimes) {
        let Some(wait) = self.0.take() else { return };
        current(|timeline| {
            let is_same = |other: &OpenWait| (other.stage, other.start) == (wait.stage, wait.start);
            if let Some(open) = &mut timeline.open
                && let Some(index) = open.iter().position(is_same)
            {
                open.remove(index);
            }
            timeline.close(&wait, Instant::now(), parts);
        });
        if let Some((clock, _)) = wait.clock {
            clock.waits.fetch_sub(1, Ordering::AcqRel);
        }
    }
}

impl Drop for Wait {
    fn drop(&mut self) {
        self.end(StageTimes::default());
    }
}

/// An attempt of the current request at one location, which lasts until it is dropped.
#[derive(Debug)]
#[must_use = "the attempt ends when this is dropped"]
pub struct Attempt {
    location: Location,
    /// The total of the timeline when it began.
    counted: u32,
}

/// Begins an attempt at `range` on `node`, or on this node if that is 0. It reads no clock.
pub fn attempt(range: u64, node: u64) -> Attempt {
    let counted = current(|timeline| timeline.times.total_micros()).unwrap_or_default();
    Attempt { location: Location { range, node }, counted }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        current(|timeline| {
            let counted = timeline.times.total_micros().saturating_sub(self.counted);
            if counted > timeline.longest {
                (timeline.longest, timeline.location) = (counted, Some(self.location));
            }
        });
    }
}

/// The time that something which serves many requests, such as a log, spends in each stage. It runs
/// only while requests wait for it.
#[derive(Debug, Default)]
pub struct StageClock {
    waits: AtomicUsize,
    /// A lock, because stages end on several threads.
    state: Mutex<ClockState>,
}

#[derive(Debug, Default)]
struct ClockState {
    stage: Stage,
    since: Option<Instant>,
    /// They wrap around; only differences have a meaning.
    times: StageTimes,
}

impl ClockState {
    fn advance(&mut self, now: Instant) -> StageTimes {
        let since = self.since.unwrap_or(now);
        let time = &mut self.times.0[self.stage as usize];
        *time = time.wrapping_add(micros(now.saturating_duration_since(since)));
        self.since = Some(since.max(now));
        self.times
    }
}

impl StageClock {
    /// Begins a wait whose stage is that of this clock. `stage` is the present one.
    pub fn wait(self: &Arc<Self>, stage: Stage) -> Wait {
        begin(stage, Some(self))
    }

    /// Notes that the stage may have changed. Cost: one atomic load if no request waits; otherwise
    /// a short lock, and a clock reading if it has changed.
    pub fn update(&self, stage: impl FnOnce() -> Stage) {
        if self.waits.load(Ordering::Acquire) == 0 {
            return;
        }
        let mut state = self.state.lock();
        let stage = stage();
        if stage != state.stage {
            state.advance(Instant::now());
            state.stage = stage;
        }
    }

    fn join(&self, now: Instant, stage: Stage) -> StageTimes {
        let mut state = self.state.lock();
        let times = state.advance(now);
        if self.waits.fetch_add(1, Ordering::AcqRel) == 0 {
            state.stage = stage;
        }
        times
    }
}

/// A wait of the current request for work in another task; see [`delegate`].
#[derive(Debug)]
#[must_use = "the wait ends when this is dropped"]
pub struct Delegation {
    wait: Wait,
    /// The timeline of the work after its last poll. A lock, because the task may be anywhere.
    progress: Arc<Mutex<Timeline>>,
}

/// Prepares `work` to run in a task of its own. When the [`Delegation`] is dropped, the waits of
/// the work so far count as those of the current request, and the rest of its time as `stage`.
pub fn delegate<F: Future + Unpin>(
    stage: Stage,
    work: F,
) -> (Delegation, impl Future<Output = F::Output>) {
    let timeline = Timeline { open: Some(Vec::new()), ..Timeline::begin(trace_id()) };
    let progress = Arc::new(Mutex::new(timeline.clone()));
    let delegation = Delegation { wait: wait(stage), progress: progress.clone() };
    let mut work = Timed::new(timeline, work);
    let work = std::future::poll_fn(move |context| {
        let polled = Pin::new(&mut work).poll(context);
        progress.lock().clone_from(work.timeline());
        polled
    });
    (delegation, work)
}

impl Drop for Delegation {
    fn drop(&mut self) {
        let mut work = self.progress.lock().clone();
        let now = Instant::now();
        for wait in work.open.take().unwrap_or_default().iter().rev() {
            work.close(wait, now, StageTimes::default());
        }
        let _attempt = work.location.map(|at| attempt(at.range, at.node));
        self.wait.end(work.times);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join;

    use super::*;
    use crate::{sleep, spawn, timeout};

    fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    async fn spend(stage: Stage, time_ms: u64) {
        during(stage, sleep(ms(time_ms))).await;
    }

    /// Runs `request` for at most a second, and returns its milliseconds by stage.
    async fn times_of(request: impl Future) -> [u32; STAGES] {
        let mut timed = Timed::new(Timeline::begin(None), Box::pin(request));
        let _ = timeout(ms(1_000), &mut timed).await;
        timed.cancel();
        assert!(!is_timed());
        timed.timeline().times.0.map(|micros| micros / 1_000)
    }

    #[tokio::test(start_paused = true)]
    async fn nested_and_concurrent_waits_count_no_time_twice() {
        let nested = during(Stage::Replication, async {
            sleep(ms(10)).await;
            spend(Stage::Apply, 30).await;
        });
        assert_eq!(times_of(nested).await, [0, 0, 10, 0, 30, 0, 0]);
        let late = async {
            sleep(ms(50)).await;
            spend(Stage::Claim, 150).await;
        };
        assert_eq!(times_of(join(spend(Stage::Sync, 100), late)).await, [0, 0, 0, 100, 0, 100, 0]);
    }

    #[tokio::test(start_paused = true)]
    async fn times_of_another_node_never_exceed_the_wait_for_it() {
        for (claimed, expected) in [(60_000, [0, 40, 0, 60]), (u32::MAX, [0, 0, 0, 100])] {
            let forwarded = async {
                let wait = wait(Stage::Forwarding);
                sleep(ms(100)).await;
                wait.end_with(StageTimes([0, 0, 0, claimed, 0, 0, 0]));
            };
            assert_eq!(times_of(forwarded).await[..4], expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn cancelled_request_accounts_for_the_open_wait_of_its_task() {
        let clock = Arc::new(StageClock::default());
        let work = async move {
            spend(Stage::Claim, 100).await;
            let _wait = clock.wait(Stage::Sync);
            sleep(ms(200)).await;
            clock.update(|| Stage::Replication);
            sleep(ms(5_000)).await;
        };
        let request = async {
            let (_delegation, work) = delegate(Stage::Admission, Box::pin(work));
            spawn(work).await
        };
        assert_eq!(times_of(request).await, [0, 0, 700, 200, 0, 100, 0]);
    }
}
