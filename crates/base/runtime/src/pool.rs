//! A bounded pool of named threads for work that blocks: disk reads, flushes, compactions.
//!
//! tokio's own blocking pool serves all purposes, with up to 512 threads and an unbounded queue: a
//! slow disk then shows as memory growth far from its cause. A pool here has one purpose, a size,
//! and a queue that refuses jobs when it is full. The queue is a [`FairQueue`]: each keyspace has
//! its own limit, and its jobs alternate with those of the others.

use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use holdfast_env::lock::{Condvar, Mutex};
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, oneshot};

use crate::account::{Account, FairQueue};
use crate::request::{RequestId, contained};
use crate::workers::StepDelay;
use crate::{Priority, Thread, sleep, thread};

type Job = Box<dyn FnOnce() + Send>;

/// A pool did not do the work.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PoolError {
    /// The queue is full; nothing was queued. Slow down, then retry.
    #[error("the thread pool's queue is full")]
    Full,
    /// The pool is stopping; the job was not and will not be run.
    #[error("the thread pool is stopping")]
    Stopped,
    /// The job panicked; the pool continues.
    #[error("the job panicked")]
    Panicked,
}

/// Whether the caller of [`Pool::answer`] still waits for the job's result. Clones share the flag.
#[derive(Clone, Debug)]
pub struct CallerInterest(Arc<AtomicBool>);

impl CallerInterest {
    /// Whether the result is still wanted. Long jobs check this now and then, and
    /// return early if it is not.
    pub fn is_wanted(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Clears the caller's interest when the caller's future is dropped.
struct InterestGuard(CallerInterest);

impl Drop for InterestGuard {
    fn drop(&mut self) {
        self.0.0.store(false, Ordering::Relaxed);
    }
}

#[derive(Default)]
struct Queue {
    jobs: FairQueue<(Job, Option<Account>)>,
    /// Wakes the threads that wait for a job. The last one goes first, because its stack and heap
    /// are still in the CPU's caches.
    idle: Vec<Arc<Condvar>>,
    is_stopping: bool,
}

struct Shared {
    queue: Mutex<Queue>,
    queue_max: usize,
}

/// A pool of threads; clones are the same pool. Once the last clone is dropped, its threads finish
/// the queued jobs and exit.
#[derive(Clone)]
pub struct Pool {
    /// `None` if jobs run inline, on the caller's thread.
    inner: Option<Arc<Inner>>,
}

struct Inner {
    shared: Arc<Shared>,
    threads: Mutex<Vec<Thread<()>>>,
    /// Runs jobs as tasks; `None` if the pool has threads.
    tasks: Option<Tasks>,
}

/// The settings for jobs that run as tasks of a simulation.
struct Tasks {
    handle: Handle,
    /// The time that a job takes.
    delay: StepDelay,
    /// Allows as many jobs at once as there would be threads.
    permits: Arc<Semaphore>,
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.inner {
            Some(inner) if inner.tasks.is_some() => f.write_str("Pool(tasks)"),
            Some(inner) => write!(f, "Pool({} threads)", inner.threads.lock().len()),
            None => f.write_str("Pool(inline)"),
        }
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.shared.stop();
    }
}

impl Pool {
    /// Starts `threads` threads called `name-0`, `name-1`, …; at most `queue_max` jobs of
    /// each account wait.
    ///
    /// # Errors
    /// The system cannot start a thread.
    ///
    /// # Panics
    /// If `threads` or `queue_max` is 0.
    pub fn start(name: &str, threads: usize, queue_max: usize) -> io::Result<Self> {
        Self::start_with_priority(name, Priority::Normal, threads, queue_max)
    }

    /// Does the same as [`Pool::start`], with threads of this priority.
    ///
    /// # Errors
    /// As [`Pool::start`].
    ///
    /// # Panics
    /// As [`Pool::start`].
    pub fn start_with_priority(
        name: &str,
        priority: Priority,
        threads: usize,
        queue_max: usize,
    ) -> io::Result<Self> {
        assert!(
            threads > 0 && queue_max > 0,
            "a pool needs at least one thread and one queue slot"
        );
        let shared = Shared::new(queue_max);
        let mut started = Vec::with_capacity(threads);
        for i in 0..threads {
            let worker = shared.clone();
            let body = move || {
                priority.apply();
                worker.run();
            };
            started.push(thread(&format!("{name}-{i}"), body)?);
        }
        Ok(Self::of(Inner { shared, threads: Mutex::new(started), tasks: None }))
    }

    /// Creates a pool without threads, for simulation: each job is a task on `handle` that
    /// begins after the delay that `delay` returns, so that everything else can happen before;
    /// at most `threads` run at once.
    pub(crate) fn of_tasks(
        handle: Handle,
        delay: StepDelay,
        threads: usize,
        queue_max: usize,
    ) -> Self {
        let tasks = Tasks { handle, delay, permits: Arc::new(Semaphore::new(threads)) };
        let shared = Shared::new(queue_max);
        Self::of(Inner { shared, threads: Mutex::default(), tasks: Some(tasks) })
    }

    fn of(inner: Inner) -> Self {
        Self { inner: Some(Arc::new(inner)) }
    }

    /// Creates a pool without threads, for simulation: jobs run on the caller, at once.
    pub fn inline() -> Self {
        Self { inner: None }
    }

    /// Queues `job` and returns at once. The caller does not learn of its end; see [`Pool::run`].
    ///
    /// # Errors
    /// [`PoolError::Full`], [`PoolError::Stopped`].
    pub fn execute(&self, job: impl FnOnce() + Send + 'static) -> Result<(), PoolError> {
        let queue_max = self.inner.as_ref().map_or(0, |inner| inner.shared.queue_max);
        self.queue(queue_max, job)
    }

    /// Queues `job` unless `limit` jobs wait already.
    fn queue(&self, limit: usize, job: impl FnOnce() + Send + 'static) -> Result<(), PoolError> {
        match &self.inner {
            Some(inner) => inner.queue(limit, Box::new(job)),
            None => {
                job();
                Ok(())
            }
        }
    }

    /// Runs `job` in the pool and waits for its result. It is queued however many jobs wait
    /// already: this is for the system's own work, of which there is little and which no client
    /// would retry. Dropping the future does not stop a job that has been queued.
    ///
    /// # Errors
    /// [`PoolError`], but never [`PoolError::Full`].
    pub async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PoolError> {
        let (sender, receiver) = oneshot::channel();
        // The caller may have given up.
        self.queue(usize::MAX, move || drop(sender.send(job())))?;
        receiver.await.map_err(|_| PoolError::Panicked)
    }

    /// Does the same as [`Pool::run`], but is refused if the queue is full.
    ///
    /// # Errors
    /// [`PoolError`].
    pub async fn try_run<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, PoolError> {
        // The type of the job distinguishes the callers.
        if holdfast_env::buggify::fails(std::any::type_name_of_val(&job)) {
            return Err(PoolError::Full);
        }
        let (sender, receiver) = oneshot::channel();
        self.execute(move || drop(sender.send(job())))?;
        receiver.await.map_err(|_| PoolError::Panicked)
    }

    /// Runs `job`, which only reads, for the current request and waits for its result. If the queue
    /// is full the request is refused, since its client can slow down.
    ///
    /// A panic of the job ends only the job ([`crate::request`]). Once the future is dropped, a
    /// waiting job is not started, and a running one learns it from [`CallerInterest`].
    ///
    /// # Errors
    /// [`PoolError`].
    pub async fn answer<T: Send + 'static>(
        &self,
        job: impl FnOnce(&CallerInterest) -> T + Send + 'static,
    ) -> Result<T, PoolError> {
        let request = RequestId::current_or_new();
        let (sender, receiver) = oneshot::channel();
        let guard = InterestGuard(CallerInterest(Arc::new(AtomicBool::new(true))));
        let interest = guard.0.clone();
        self.execute(move || {
            if interest.is_wanted()
                && let Ok(answer) = contained(request, || job(&interest))
            {
                drop(sender.send(answer));
            }
        })?;
        let answer = receiver.await.map_err(|_| PoolError::Panicked);
        drop(guard);
        answer
    }

    /// Returns the number of waiting jobs.
    pub fn queued(&self) -> usize {
        self.inner.as_ref().map_or(0, |inner| inner.shared.queue.lock().jobs.len())
    }

    /// Accepts no more jobs, finishes the queued ones and joins the threads. Blocks until then;
    /// must not be called from one of the pool's own jobs.
    pub fn stop(&self) {
        let Some(inner) = &self.inner else { return };
        inner.shared.stop();
        let threads = std::mem::take(&mut *inner.threads.lock());
        threads.into_iter().for_each(Thread::join);
        if inner.tasks.is_some() {
            while inner.shared.run_one() {}
        }
    }
}

impl Inner {
    /// Queues `job` unless `limit` jobs wait already. This is not generic, or the code that runs
    /// tasks would be compiled again for each job.
    fn queue(&self, limit: usize, job: Job) -> Result<(), PoolError> {
        let mut queue = self.shared.queue.lock();
        if queue.is_stopping {
            return Err(PoolError::Stopped);
        }
        let queued = queue.jobs.push((job, Account::current()), 1, limit);
        let idle = if queued.is_ok() { queue.idle.pop() } else { None };
        drop(queue);
        queued.map_err(|_| PoolError::Full)?;
        match &self.tasks {
            None => idle.iter().for_each(|thread| thread.notify_one()),
            Some(Tasks { handle, delay, permits }) => {
                let (scheduled, delay, permits) =
                    (ScheduledJob(Some(self.shared.clone())), delay.clone(), permits.clone());
                handle.spawn(async move {
                    // The semaphore is never closed, so this always returns a permit.
                    let _permit = permits.acquire().await;
                    sleep(delay()).await;
                    scheduled.run();
                });
            }
        }
        Ok(())
    }
}

impl Shared {
    fn new(queue_max: usize) -> Arc<Self> {
        Arc::new(Self { queue: Mutex::default(), queue_max })
    }

    fn stop(&self) {
        let mut queue = self.queue.lock();
        queue.is_stopping = true;
        queue.idle.drain(..).for_each(|thread| thread.notify_one());
    }

    fn run(&self) {
        let woken = Arc::new(Condvar::new());
        while let Some((job, account)) = self.next(&woken) {
            match account {
                Some(account) => account.charge_blocking(|| run_job(job)),
                None => run_job(job),
            }
        }
    }

    /// Runs the next job; returns whether there was one.
    fn run_one(&self) -> bool {
        let job = self.queue.lock().jobs.pop();
        job.map(|(job, _)| run_job(job)).is_some()
    }

    fn next(&self, woken: &Arc<Condvar>) -> Option<(Job, Option<Account>)> {
        let mut queue = self.queue.lock();
        loop {
            if let Some(job) = queue.jobs.pop() {
                return Some(job);
            }
            if queue.is_stopping {
                return None;
            }
            // This condition variable has no spurious wake-ups, so the list has no thread twice.
            queue.idle.push(woken.clone());
            woken.wait(&mut queue);
        }
    }
}

/// A simulated job that waits for its delay. If this is dropped early, with its runtime, it removes
/// a job from the queue: jobs may hold the pool, and the reference cycle would leak both.
struct ScheduledJob(Option<Arc<Shared>>);

impl ScheduledJob {
    fn run(mut self) {
        if let Some(shared) = self.0.take() {
            shared.run_one();
        }
    }
}

impl Drop for ScheduledJob {
    fn drop(&mut self) {
        let job = self.0.take().and_then(|shared| shared.queue.lock().jobs.pop());
        // Dropped after the lock is released: what a job holds may give the pool more work.
        drop(job);
    }
}

fn run_job(job: Job) {
    // The panic hook has reported it; the waiting caller sees its sender dropped.
    let _ = std::panic::catch_unwind(std::panic::AssertUnwindSafe(job));
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_job_learns_that_nobody_waits_any_more_and_later_ones_are_not_begun() {
        let pool = Pool::start("test", 1, 8).unwrap();
        let (begun, begins) = mpsc::sync_channel(1);
        let (ended, ends) = mpsc::sync_channel(1);
        let mut long = Box::pin(pool.answer(move |interest| {
            begun.send(()).unwrap();
            while interest.is_wanted() {
                std::thread::yield_now();
            }
            ended.send(()).unwrap();
        }));
        assert!(crate::timeout(Duration::from_millis(1), &mut long).await.is_err());
        begins.recv().unwrap();
        let mut queued = Box::pin(pool.answer(|_| -> u8 { panic!("nobody waits for it") }));
        assert!(crate::timeout(Duration::from_millis(1), &mut queued).await.is_err());
        drop(queued);
        drop(long);
        ends.recv().unwrap();
        assert_eq!(pool.answer(|_| 7).await, Ok(7));
    }

    #[tokio::test]
    async fn a_panic_ends_the_job_alone() {
        let pool = Pool::start("test", 1, 8).unwrap();
        let panicked = pool.answer(|_| -> u8 { panic!("in a read") }).await;
        assert_eq!(panicked, Err(PoolError::Panicked));
        assert_eq!(pool.answer(|_| 7).await, Ok(7));
    }
}
