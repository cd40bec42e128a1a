//! openraft's asynchronous runtime: tokio's tasks and timers, the node's own clock, and channels of
//! our own ([`super::queue`], [`super::values`]).
//!
//! openraft calls its runtime through static functions only. So the clock and the randomness of the
//! node travel with each task, as a task-local that [`Runtime::spawn`] passes on; many nodes with
//! different clocks can then run in one process.
//!
//! [`Instant`] is `env::Clock::monotonic` (CLOCK_BOOTTIME), so that leases count the time for which
//! a process is paused. Timers only decide when to wake up, and are tokio's.
#![allow(clippy::disallowed_methods)] // Other code reaches tokio through adapters like this one.

use std::convert::Infallible;
use std::future::{Future, Ready, ready};
use std::ops::{Add, AddAssign, Sub, SubAssign};
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::Either;
use holdfast_env::real::{RealClock, RealEntropy};
use holdfast_env::{Clock, Entropy};
use holdfast_runtime::BoxFuture;
use holdfast_runtime::account::{SharedAccount, TaskClass};
use openraft::AsyncRuntime;
use openraft_rt_tokio::{TokioMutex, TokioOneshot, TokioRuntime};

use crate::raft::queue::MpscChannels;
use crate::raft::values::WatchChannels;

/// Longest sleep that is skipped. openraft sleeps for a microsecond between two completed writes to
/// the log, and tokio would round that up to a millisecond of commit latency.
const SKIPPED_SLEEP_MAX: Duration = Duration::from_micros(5);

/// The clock and the randomness of the node that a task belongs to, and the account of its replica.
#[derive(Debug)]
pub(crate) struct Context {
    pub(crate) clock: Arc<dyn Clock>,
    pub(crate) entropy: Arc<dyn Entropy>,
    pub(crate) account: SharedAccount,
}

tokio::task_local! {
    static CONTEXT: Arc<Context>;
}

/// Runs `future` with the clock and randomness of `context`; tasks spawned through
/// openraft inherit them.
pub(crate) fn scope<F: Future>(
    context: Arc<Context>,
    future: F,
) -> impl Future<Output = F::Output> {
    CONTEXT.scope(context, future)
}

/// Returns the account of the replica that the calling task belongs to.
pub(crate) fn account() -> SharedAccount {
    CONTEXT.try_with(|context| context.account.clone()).unwrap_or_default()
}

/// A moment of the node's monotonic clock, in nanoseconds.
///
/// Signed, because openraft subtracts leases from a clock that may have just started.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(i64);

impl Instant {
    /// Returns the time since this moment by `clock`, for callers outside a replica's tasks, where
    /// [`openraft::Instant::now`] reads another clock.
    pub(crate) fn elapsed_by(self, clock: &dyn Clock) -> Duration {
        Self(nanos(clock.monotonic())) - self
    }
}

fn nanos(duration: Duration) -> i64 {
    i64::try_from(duration.as_nanos()).unwrap_or(i64::MAX)
}

impl openraft::Instant for Instant {
    fn now() -> Self {
        // Only a replica's tasks can have a simulated clock.
        let now = CONTEXT.try_with(|context| context.clock.monotonic());
        Self(nanos(now.unwrap_or_else(|_| RealClock.monotonic())))
    }

    fn checked_add(&self, duration: Duration) -> Option<Self> {
        self.0.checked_add(i64::try_from(duration.as_nanos()).ok()?).map(Self)
    }

    fn checked_sub(&self, duration: Duration) -> Option<Self> {
        self.0.checked_sub(i64::try_from(duration.as_nanos()).ok()?).map(Self)
    }
}

impl Add<Duration> for Instant {
    type Output = Self;

    fn add(self, duration: Duration) -> Self {
        Self(self.0.saturating_add(nanos(duration)))
    }
}

impl AddAssign<Duration> for Instant {
    fn add_assign(&mut self, duration: Duration) {
        *self = *self + duration;
    }
}

impl Sub<Duration> for Instant {
    type Output = Self;

    fn sub(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(nanos(duration)))
    }
}

impl SubAssign<Duration> for Instant {
    fn sub_assign(&mut self, duration: Duration) {
        *self = *self - duration;
    }
}

impl Sub<Self> for Instant {
    type Output = Duration;

    fn sub(self, earlier: Self) -> Duration {
        let nanos = self.0.saturating_sub(earlier.0);
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(0))
    }
}

/// Random numbers of the node's own source.
#[derive(Debug)]
pub struct Random(Option<Arc<Context>>);

impl rand_core::TryRng for Random {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok((self.try_next_u64()? >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(match &self.0 {
            Some(context) => context.entropy.u64(),
            None => RealEntropy.u64(),
        })
    }

    fn try_fill_bytes(&mut self, buffer: &mut [u8]) -> Result<(), Infallible> {
        match &self.0 {
            Some(context) => context.entropy.fill(buffer),
            None => RealEntropy.fill(buffer),
        }
        Ok(())
    }
}

/// tokio with the node's clock and randomness.
#[derive(Debug)]
pub struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: Send + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = Either<Ready<()>, tokio::time::Sleep>;
    type Instant = Instant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + Send> = tokio::time::Timeout<T>;
    type ThreadLocalRng = Random;
    type Mpsc = MpscChannels;
    type Watch = WatchChannels;
    type Oneshot = TokioOneshot;
    type Mutex<T: Send + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + Send + 'static,
        T::Output: Send + 'static,
    {
        // One type of task for both cases, or all code for tasks would be compiled twice.
        let future: BoxFuture<'static, T::Output> = match CONTEXT.try_with(Arc::clone) {
            Ok(context) => Box::pin(CONTEXT.scope(context, future)),
            Err(_) => Box::pin(future),
        };
        tokio::spawn(account().schedule(TaskClass::Consensus, future))
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        if duration <= SKIPPED_SLEEP_MAX {
            Either::Left(ready(()))
        } else {
            Either::Right(tokio::time::sleep(duration))
        }
    }

    fn sleep_until(deadline: Instant) -> Self::Sleep {
        Self::sleep(deadline - <Instant as openraft::Instant>::now())
    }

    fn timeout<R, F: Future<Output = R> + Send>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        tokio::time::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + Send>(
        deadline: Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        tokio::time::timeout(deadline - <Instant as openraft::Instant>::now(), future)
    }

    fn is_panic(error: &Self::JoinError) -> bool {
        error.is_panic()
    }

    fn thread_rng() -> Random {
        Random(CONTEXT.try_with(Arc::clone).ok())
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F: Future<Output = T>, T>(&mut self, future: F) -> T {
        self.0.block_on(future)
    }
}

#[cfg(test)]
mod tests {
    use openraft::Instant as _;
    use rand_core::Rng;

    use super::*;

    #[test]
    fn a_young_clock_can_look_further_back_than_its_start() {
        let now = Instant(5);
        let earlier = now - Duration::from_secs(1);
        assert!(earlier < now);
        assert_eq!(now - earlier, Duration::from_secs(1));
        assert_eq!(earlier - now, Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn sleep_of_a_microsecond_does_not_wait_for_the_timer() {
        use futures_util::FutureExt;
        assert!(Runtime::sleep(Duration::from_micros(1)).now_or_never().is_some());
        assert!(Runtime::sleep(Duration::from_millis(1)).now_or_never().is_none());
    }

    #[test]
    fn tasks_inherit_the_clock_of_the_node_that_spawned_them() {
        let time = holdfast_env::sim::SimTime::new();
        let clock = Arc::new(holdfast_env::sim::SimClock::new(time));
        clock.advance(Duration::from_secs(1234));
        let entropy = Arc::new(holdfast_env::sim::SimEntropy::new(7));
        let context = Arc::new(Context { clock: clock.clone(), entropy, account: account() });
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        let (now, random) = runtime.block_on(scope(context, async {
            Runtime::spawn(async {
                Runtime::spawn(async { (Instant::now(), Runtime::thread_rng().next_u64()) })
                    .await
                    .unwrap()
            })
            .await
            .unwrap()
        }));
        assert_eq!(now, Instant(nanos(clock.monotonic())));
        assert_eq!(random, holdfast_env::sim::SimEntropy::new(7).u64());
    }
}
