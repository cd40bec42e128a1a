//! *Reactors*: a fixed set of single-threaded tokio runtimes, each on an OS thread of its own.
//!
//! A Raft group stays on one reactor permanently, so its tasks wake each other without crossing
//! cores. A work-stealing runtime would pay for that at every step of a commit.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use holdfast_env::lock::Mutex;
use tokio::runtime::{Builder, Handle};
use tokio::sync::watch;
use tokio::time::Instant;

use crate::balance::{Assignment, Balance};
use crate::{Priority, StillRunning, Thread, sleep, spawn_on, thread, timeout};

/// Interval at which a stopping caller checks whether the threads have exited.
const STOP_POLL: Duration = Duration::from_millis(2);
/// Interval at which the loads of the reactors are compared.
const LOAD_INTERVAL: Duration = Duration::from_secs(1);

/// The reactors of a process. Clones share the set; it stops on request, or when its last clone is
/// dropped.
#[derive(Clone, Debug)]
pub struct Reactors {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    handles: Vec<Handle>,
    next_index: AtomicUsize,
    balance: Arc<Balance>,
    threads: Mutex<Vec<Thread<()>>>,
    stop: watch::Sender<bool>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.stop.send_replace(true);
    }
}

impl Reactors {
    /// Starts `count` runtimes on threads called `name-0`, `name-1`, ….
    ///
    /// # Errors
    /// The system cannot create a thread or an event queue.
    ///
    /// # Panics
    /// If `count` is 0.
    pub fn start(name: &str, count: usize) -> io::Result<Self> {
        Self::start_with_priority(name, Priority::Normal, count)
    }

    fn start_with_priority(name: &str, priority: Priority, count: usize) -> io::Result<Self> {
        assert!(count > 0, "at least one reactor is required");
        let (stop, _) = watch::channel(false);
        let (mut handles, mut threads) = (Vec::new(), Vec::new());
        for i in 0..count {
            let mut builder = Builder::new_current_thread();
            let runtime =
                builder.enable_all().on_thread_park(crate::account::before_idle).build()?;
            runtime.spawn(crate::account::schedule());
            handles.push(runtime.handle().clone());
            let mut stopped = stop.subscribe();
            threads.push(thread(&format!("{name}-{i}"), move || {
                priority.apply();
                // An error means that the set is gone, which is a reason to exit as well.
                let _ = runtime.block_on(stopped.wait_for(|is_stopped| *is_stopped));
            })?);
        }
        Ok(Self::of(handles, threads, stop))
    }

    /// Starts the default number of runtimes at [`Priority::Low`], for work that must not delay
    /// the node's reactors. Uses the current runtime if no thread can be started.
    pub fn start_or_current(name: &str) -> Self {
        let started = Self::start_with_priority(name, Priority::Low, Self::default_count());
        started.unwrap_or_else(|_| Self::current(1))
    }

    /// Returns half of the cores that the process may use, rounded up.
    pub fn default_count() -> usize {
        std::thread::available_parallelism().map_or(1, usize::from).div_ceil(2)
    }

    fn of(handles: Vec<Handle>, threads: Vec<Thread<()>>, stop: watch::Sender<bool>) -> Self {
        let threads = Mutex::new(threads);
        let balance = Arc::new(Balance::new(handles.len()));
        let next_index = AtomicUsize::new(0);
        Self { inner: Arc::new(Inner { handles, next_index, balance, threads, stop }) }
    }

    /// Returns `count` handles of the current runtime, for simulation: there are no threads.
    ///
    /// # Panics
    /// If `count` is 0, or outside of a runtime.
    pub fn current(count: usize) -> Self {
        assert!(count > 0, "at least one reactor is required");
        let handles = vec![Handle::current(); count];
        let (stop, _) = watch::channel(false);
        Self::of(handles, Vec::new(), stop)
    }

    /// Returns the number of reactors; never 0.
    #[allow(clippy::len_without_is_empty)]
    pub fn len(&self) -> usize {
        self.inner.handles.len()
    }

    /// Returns the handle of reactor `index` modulo their number, so that any counter
    /// can select one.
    pub fn handle(&self, index: usize) -> &Handle {
        &self.inner.handles[index % self.inner.handles.len()]
    }

    /// Returns the handles in round-robin order.
    pub fn next_handle(&self) -> &Handle {
        self.handle(self.inner.next_index.fetch_add(1, Ordering::Relaxed))
    }

    /// Chooses the reactor for a connection: of those that are not
    /// [overloaded](Self::is_overloaded), the one that has the fewest.
    pub fn assign(&self) -> Assignment {
        self.inner.balance.assign()
    }

    /// Whether reactor `index`, modulo their number, is busy and much busier than the others. Work
    /// that any reactor can do should then run elsewhere. Requires [`Self::monitor_load`].
    pub fn is_overloaded(&self, index: usize) -> bool {
        self.inner.balance.is_overloaded(index % self.len())
    }

    /// Finds the overloaded reactors, until it is dropped. A simulation must not call it, because
    /// the result depends on real time.
    pub async fn monitor_load(self) {
        loop {
            let (began, before) = (Instant::now(), self.busy_times());
            sleep(LOAD_INTERVAL).await;
            let percent = |(after, before): (Duration, Duration)| {
                (100.0 * after.saturating_sub(before).div_duration_f32(began.elapsed())) as u32
            };
            let busy: Vec<u32> = self.busy_times().into_iter().zip(before).map(percent).collect();
            self.inner.balance.update(&busy);
        }
    }

    /// Returns the total time in which each reactor has not been waiting for events.
    pub fn busy_times(&self) -> Vec<Duration> {
        let busy = |handle: &Handle| handle.metrics().worker_total_busy_duration(0);
        self.inner.handles.iter().map(busy).collect()
    }

    /// Runs a task on each reactor; it ends with the reactor at the latest.
    pub fn spawn_on_each<T, F>(&self, task: impl Fn() -> F)
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        for handle in &self.inner.handles {
            drop(spawn_on(handle, task()));
        }
    }

    /// Stops the runtimes: tasks still on them are dropped at their last await, so stop them first
    /// ([`crate::Tasks::stop`]). Must not be called from a task of the set.
    ///
    /// # Errors
    /// [`StillRunning`]: the number of threads that have not exited within `wait_max`, because one
    /// of their tasks blocks.
    pub async fn stop(&self, wait_max: Duration) -> Result<(), StillRunning> {
        self.inner.stop.send_replace(true);
        let running = || self.inner.threads.lock().iter().filter(|t| !t.is_finished()).count();
        let ended = timeout(wait_max, async {
            while running() > 0 {
                sleep(STOP_POLL).await;
            }
        });
        ended.await.map_err(|_| StillRunning(running()))?;
        let threads = std::mem::take(&mut *self.inner.threads.lock());
        threads.into_iter().for_each(Thread::join);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use tokio::sync::mpsc;

    use super::*;

    #[tokio::test]
    async fn a_task_of_each_reactor_runs_on_its_thread() {
        let reactors = Reactors::start("test", 3).unwrap();
        let (tell, mut told) = mpsc::channel(3);
        reactors.spawn_on_each(|| {
            let tell = tell.clone();
            async move { tell.send(std::thread::current().id()).await }
        });
        let mut threads = HashSet::new();
        for _ in 0..3 {
            threads.insert(told.recv().await.unwrap());
        }
        assert_eq!(threads.len(), 3);
        reactors.stop(Duration::from_secs(5)).await.unwrap();
    }
}
