//! Creates the threads of a node, or tasks that replace them in a simulation.
//!
//! A node gets every reactor (a single-threaded async runtime), thread pool and background loop
//! from its [`Workers`]. In production they are threads. In a simulation they are tasks of the one
//! runtime that owns the simulated time: then nothing of the node runs anywhere else, and every
//! interleaving follows from the seed.

use std::fmt;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use holdfast_env::lock::Mutex;
use tokio::runtime::Handle;
use tokio::sync::Notify;

use crate::{Pool, Priority, Reactors, Thread, sleep, spawn, thread, timeout};

/// The function that [`before_waiting`] has set.
static BEFORE_WAITING: OnceLock<fn()> = OnceLock::new();

/// Makes the threads of all workers call `tidy_up` each time before they wait for work. Only the
/// first call in a process counts. It must be cheap: some threads wait thousands of times a second.
pub fn before_waiting(tidy_up: fn()) {
    BEFORE_WAITING.get_or_init(|| tidy_up);
}

/// Returns the duration of the next piece of simulated work.
pub type StepDelay = Arc<dyn Fn() -> Duration + Send + Sync>;

/// The source of a node's workers; see the module.
#[derive(Clone, Default)]
pub enum Workers {
    /// OS threads.
    #[default]
    Threads,
    /// Tasks of the current runtime; each piece of work begins after the delay that the
    /// function returns.
    Tasks(StepDelay),
}

impl fmt::Debug for Workers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Threads => "Threads",
            Self::Tasks(_) => "Tasks",
        })
    }
}

/// The way in which a worker continues after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NextStep {
    /// Another step, at once.
    Again,
    /// A step once it is woken, or after this time.
    Wait(Duration),
    /// A step after this time, even if it is woken before.
    Rest(Duration),
    /// No further step.
    End,
}

/// A background loop, divided into steps so that a simulation can interleave it with other work.
pub trait Work: Send + 'static {
    /// Does the next piece of work; does not wait for more.
    fn step(&mut self) -> NextStep;

    /// Blocks as the last step requested: for [`NextStep::Wait`] or [`NextStep::Rest`]. Only
    /// threads call it.
    fn wait(&mut self, next: NextStep);
}

/// Wakes a worker that is a task. Clones wake the same one.
#[derive(Clone, Debug, Default)]
pub struct WorkerWaker(Arc<Notify>);

impl WorkerWaker {
    /// Ends the worker's next wait at once.
    pub fn wake(&self) {
        self.0.notify_one();
    }
}

type Shared = Arc<Mutex<Option<Box<dyn Work>>>>;

/// A handle of running work. Dropping it does not stop the work.
pub struct Worker(Kind);

enum Kind {
    Thread(Thread<()>),
    // A lock, because a caller that joins does the remaining steps, and the task must
    // find none then.
    Task(Shared),
}

impl fmt::Debug for Worker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.0 {
            Kind::Thread(_) => "Worker(thread)",
            Kind::Task(_) => "Worker(task)",
        })
    }
}

impl Workers {
    /// `count` reactors: [`Reactors::start`] or [`Reactors::current`].
    ///
    /// # Errors
    /// As [`Reactors::start`].
    pub fn reactors(&self, name: &str, count: usize) -> io::Result<Reactors> {
        match self {
            Self::Threads => Reactors::start(name, count),
            Self::Tasks(_) => Ok(Reactors::current(count)),
        }
    }

    /// A pool of `threads` with a queue of `queue_max` jobs.
    ///
    /// # Errors
    /// As [`Pool::start`].
    pub fn pool(&self, name: &str, threads: usize, queue_max: usize) -> io::Result<Pool> {
        self.pool_with_priority(name, Priority::Normal, threads, queue_max)
    }

    /// Does the same as [`Workers::pool`], with threads of this priority.
    ///
    /// # Errors
    /// As [`Pool::start`].
    pub fn pool_with_priority(
        &self,
        name: &str,
        priority: Priority,
        threads: usize,
        queue_max: usize,
    ) -> io::Result<Pool> {
        match self {
            Self::Threads => Pool::start_with_priority(name, priority, threads, queue_max),
            Self::Tasks(delay) => {
                Ok(Pool::of_tasks(Handle::current(), delay.clone(), threads, queue_max))
            }
        }
    }

    /// Runs `work` until it ends. If it is a task, `hook` gets its waker; a thread sleeps in
    /// [`Work::wait`] and is woken by its own means.
    ///
    /// # Errors
    /// The system cannot start a thread.
    pub fn start(
        &self,
        name: &str,
        priority: Priority,
        mut work: impl Work,
        hook: impl FnOnce(WorkerWaker),
    ) -> io::Result<Worker> {
        let delay = match self {
            Self::Threads => {
                let body = move || {
                    priority.apply();
                    run(&mut work);
                };
                return Ok(Worker(Kind::Thread(thread(name, body)?)));
            }
            Self::Tasks(delay) => delay.clone(),
        };
        let (waker, shared) = (WorkerWaker::default(), Shared::default());
        *shared.lock() = Some(Box::new(work));
        hook(waker.clone());
        spawn(drive(shared.clone(), waker, delay));
        Ok(Worker(Kind::Task(shared)))
    }
}

fn run(work: &mut impl Work) {
    loop {
        match work.step() {
            NextStep::Again => {}
            NextStep::End => return,
            next => {
                if let Some(tidy_up) = BEFORE_WAITING.get() {
                    tidy_up();
                }
                work.wait(next);
            }
        }
    }
}

async fn drive(shared: Shared, waker: WorkerWaker, delay: StepDelay) {
    loop {
        sleep(delay()).await;
        let Some(next) = shared.lock().as_mut().map(|work| work.step()) else { return };
        match next {
            NextStep::Again => {}
            NextStep::Rest(time) => sleep(time).await,
            NextStep::Wait(time) => {
                // Woken or not, the next step is due.
                let _ = timeout(time, waker.0.notified()).await;
            }
            NextStep::End => return,
        }
    }
}

impl Worker {
    /// Returns once the work has ended; the caller must have asked it to stop. A task is not waited
    /// for: the steps it would take before its next wait are taken here, and it does nothing
    /// afterwards.
    ///
    /// # Panics
    /// With the panic of a thread that panicked.
    pub fn join(self) {
        match self.0 {
            Kind::Thread(thread) => thread.join(),
            Kind::Task(shared) => {
                let work = shared.lock().take();
                if let Some(mut work) = work {
                    while work.step() == NextStep::Again {}
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    struct Counter {
        steps: Arc<Mutex<u32>>,
        left: u32,
    }

    impl Work for Counter {
        fn step(&mut self) -> NextStep {
            *self.steps.lock() += 1;
            match self.left.checked_sub(1) {
                None => NextStep::Wait(Duration::from_secs(3_600)),
                Some(left) => {
                    self.left = left;
                    NextStep::Again
                }
            }
        }

        fn wait(&mut self, _next: NextStep) {
            panic!("a task does not block");
        }
    }

    fn tasks() -> Workers {
        Workers::Tasks(Arc::new(|| Duration::from_millis(10)))
    }

    #[test]
    fn threads_tidy_up_before_they_wait() {
        static TIDIED: AtomicU32 = AtomicU32::new(0);
        struct Waiter(u32);
        impl Work for Waiter {
            fn step(&mut self) -> NextStep {
                self.0 += 1;
                if self.0 < 3 { NextStep::Wait(Duration::ZERO) } else { NextStep::End }
            }
            fn wait(&mut self, _next: NextStep) {
                assert!(TIDIED.load(Ordering::Relaxed) >= self.0);
            }
        }
        before_waiting(|| {
            TIDIED.fetch_add(1, Ordering::Relaxed);
        });
        let worker = Workers::Threads.start("waiter", Priority::Normal, Waiter(0), drop);
        worker.unwrap().join();
        assert!(TIDIED.load(Ordering::Relaxed) >= 2);
    }

    #[tokio::test(start_paused = true)]
    async fn task_works_at_its_pace_until_it_waits_and_again_when_nudged() {
        let (steps, mut waker) = (Arc::new(Mutex::new(0)), None);
        let work = Counter { steps: steps.clone(), left: 2 };
        let worker = tasks().start("count", Priority::Normal, work, |n| waker = Some(n)).unwrap();
        sleep(Duration::from_millis(15)).await;
        assert_eq!(*steps.lock(), 1);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(*steps.lock(), 3);
        waker.unwrap().wake();
        sleep(Duration::from_millis(15)).await;
        assert_eq!(*steps.lock(), 4);
        worker.join();
        assert_eq!(*steps.lock(), 5, "what is left is done by who joins");
        sleep(Duration::from_secs(7_200)).await;
        assert_eq!(*steps.lock(), 5, "nothing is done afterwards");
    }

    #[tokio::test(start_paused = true)]
    async fn pool_of_tasks_takes_time_and_says_no_when_full() {
        let pool = tasks().pool("pool", 1, 2).unwrap();
        let before = tokio::time::Instant::now();
        assert_eq!(pool.run(|| 7).await, Ok(7));
        assert_eq!(before.elapsed(), Duration::from_millis(10));
        let done = Arc::new(Mutex::new(0));
        for _ in 0..2 {
            let done = done.clone();
            pool.execute(move || *done.lock() += 1).unwrap();
        }
        assert_eq!(pool.execute(|| ()), Err(crate::PoolError::Full));
        assert_eq!(pool.answer(|_| ()).await, Err(crate::PoolError::Full));
        assert_eq!(*done.lock(), 0);
        assert_eq!(pool.run(|| 8).await, Ok(8), "the system's own work is never refused");
        assert_eq!(*done.lock(), 2);
        for _ in 0..2 {
            let done = done.clone();
            pool.execute(move || *done.lock() += 1).unwrap();
        }
        pool.stop();
        assert_eq!(*done.lock(), 4, "what waits is finished");
        assert_eq!(pool.execute(|| ()), Err(crate::PoolError::Stopped));
    }

    #[tokio::test(start_paused = true)]
    async fn pool_of_tasks_does_as_many_jobs_at_once_as_it_has_threads() {
        let pool = tasks().pool("pool", 2, 8).unwrap();
        let before = tokio::time::Instant::now();
        let jobs = (0..6).map(|_| pool.run(tokio::time::Instant::now));
        let ended = futures_util::future::join_all(jobs).await;
        let ended: Vec<_> =
            ended.into_iter().map(|at| (at.unwrap() - before).as_millis()).collect();
        assert_eq!(ended, [10, 10, 20, 20, 30, 30]);
    }

    #[test]
    fn job_that_holds_its_pool_goes_with_the_runtime_it_waits_on() {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap();
        let held = Arc::new(());
        runtime.block_on(async {
            let pool = tasks().pool("pool", 1, 2).unwrap();
            let holds = (pool.clone(), held.clone());
            pool.execute(move || drop(holds)).unwrap();
        });
        drop(runtime);
        assert_eq!(Arc::strong_count(&held), 1);
    }
}
