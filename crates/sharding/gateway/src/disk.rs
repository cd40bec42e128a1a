//! The thread pools for reads that may block on the disk.
//!
//! Each kind of read has its own threads, so that no kind blocks the others. The reads of
//! different keyspaces alternate. A read stops when its request completes, is canceled or times
//! out.
//!
//! Pools are sized by the number of *reactors*, the threads that run replicas and connections.

use std::sync::Arc;
use std::time::Duration;
use std::{io, iter};

use futures_util::stream::{FuturesUnordered, StreamExt};
use holdfast_env::lock::Mutex;
use holdfast_kv as kv;
use holdfast_runtime::account::{Account, RequestMemory};
use holdfast_runtime::request::RequestId;
use holdfast_runtime::stages::{self, Stage};
use holdfast_runtime::{
    BoxFuture, CallerInterest, Deadline, Pool, PoolError, Priority, Workers, timeout,
};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task;

use crate::errors::ApiError;
use crate::keyed_semaphore::KeyedSemaphore;

/// Threads for lookups, per reactor: they wait for the disk most of the time, and a disk serves
/// many reads at once.
const LOOKUP_THREADS_PER_REACTOR: usize = 8;
/// Concurrent lookups of one keyspace for one stream from another node. Their results wait for the
/// link, outside of any memory pool.
const FORWARDED_LOOKUPS_MAX: usize = 32;
/// Concurrent scans of one keyspace, per reactor. They mostly need CPU time, so this is one per
/// core by default.
const SCAN_THREADS_PER_REACTOR: usize = 2;
/// Time for which the scans of one request share a thread. Waking more costs more than short scans.
const ONE_THREAD_MAX: Duration = Duration::from_millis(2);
/// Keyspaces that can run all their scans at the same time. A scan can take a minute and cannot be
/// preempted, so one keyspace must not occupy all threads.
const SCANNING_KEYSPACES: usize = 4;
/// Minimum number of threads for each kind of read, so that a few long ones delay no others.
const THREADS_MIN: usize = 4;
/// Maximum number of threads for one kind of read.
const THREADS_MAX: usize = 128;
/// Threads for the pages of backups, and other work in the background.
pub(crate) const BACKUP_THREADS: usize = 2;
/// Reads of one kind and keyspace that may wait for a thread.
pub const READS_MAX: usize = 4_096;
/// Time that a caller should wait after it was refused because of [`READS_MAX`].
const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The kind of a read, which selects its thread pool.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ReadKind {
    /// Looks up single records.
    Lookup,
    /// Iterates over keys until its response is full.
    Scan,
    /// Reads everything a range holds.
    FullScan,
    /// Reads a page of a backup, with the CPU time that clients leave.
    Backup,
}

/// Runs reads on the threads that may wait for the disk.
#[derive(Debug)]
pub struct DiskReader {
    lookups: Pool,
    scans: Pool,
    full_scans: Pool,
    /// Limits the concurrent scans, full scans and forwarded lookups of each keyspace. Lookups are
    /// limited by task, since the task of a stalled stream keeps the permits that it is granted.
    permits: KeyedSemaphore<(ReadKind, Option<String>, Option<task::Id>)>,
    scans_max: usize,
    backups: Pool,
}

impl DiskReader {
    /// Starts the threads for a node with this number of `reactors`.
    ///
    /// # Errors
    /// If the operating system cannot start a thread.
    pub fn start(workers: &Workers, reactors: usize) -> io::Result<Self> {
        let threads = |each: usize| (each * reactors).clamp(THREADS_MIN, THREADS_MAX);
        // One keyspace can keep every core busy with scans or with lookups of large values, and
        // must not delay the reactors.
        let pool = |name, priority, threads| {
            workers.pool_with_priority(name, priority, threads, READS_MAX)
        };
        let scans_max = threads(SCAN_THREADS_PER_REACTOR);
        Ok(Self {
            lookups: pool("reads", Priority::Low, threads(LOOKUP_THREADS_PER_REACTOR))?,
            scans: pool("scans", Priority::Low, SCANNING_KEYSPACES * scans_max)?,
            full_scans: pool("counts", Priority::Low, SCANNING_KEYSPACES)?,
            permits: KeyedSemaphore::default(),
            scans_max,
            backups: pool("backups", Priority::Background, BACKUP_THREADS)?,
        })
    }

    /// Uses `pool` for all kinds of reads.
    #[cfg(test)]
    pub(crate) fn sharing(pool: Pool) -> Self {
        Self {
            lookups: pool.clone(),
            scans: pool.clone(),
            full_scans: pool.clone(),
            permits: KeyedSemaphore::default(),
            scans_max: THREADS_MIN,
            backups: pool,
        }
    }

    /// Returns the number of reads that wait for a thread.
    pub fn queued(&self) -> usize {
        [&self.lookups, &self.scans, &self.full_scans, &self.backups].map(Pool::queued).iter().sum()
    }

    /// Serves [`crate::api::Gateway::in_background`].
    pub(crate) async fn in_background<T: Send + 'static>(
        &self,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        self.backups.answer(move |_| job()).await.map_err(|error| match error {
            PoolError::Panicked => ApiError::Defect(RequestId::current_or_new()),
            error => ApiError::NotReady(format!("cannot encode the response: {error}")),
        })
    }

    fn pool_for(&self, kind: ReadKind) -> &Pool {
        match kind {
            ReadKind::Lookup => &self.lookups,
            ReadKind::Scan => &self.scans,
            ReadKind::FullScan => &self.full_scans,
            ReadKind::Backup => &self.backups,
        }
    }

    /// Waits until the calling task's keyspace may start another read of this kind.
    async fn acquire_permit(&self, kind: ReadKind) -> Option<OwnedSemaphorePermit> {
        let (permits, task) = match kind {
            ReadKind::Scan => (self.scans_max, None),
            ReadKind::FullScan => (1, None),
            ReadKind::Lookup if RequestMemory::current().is_none() => {
                (FORWARDED_LOOKUPS_MAX, task::try_id())
            }
            ReadKind::Lookup | ReadKind::Backup => return None,
        };
        let keyspace = Account::current().map(|account| account.keyspace().to_owned());
        // The semaphore is never closed.
        self.permits.semaphore((kind, keyspace, task), permits).acquire_owned().await.ok()
    }

    /// Runs `job` on `reader` in a thread that may wait for the disk, until `deadline` at most.
    ///
    /// The future is boxed, because most reads are served from memory and would otherwise grow by
    /// it.
    ///
    /// # Errors
    /// [`ApiError::Deadline`], [`ApiError::Overloaded`], [`ApiError::Defect`] if `job` panicked,
    /// and the errors of `job`.
    pub(crate) fn read_disk<T: Send + 'static>(
        &self,
        kind: ReadKind,
        deadline: Deadline,
        reader: &kv::Reader,
        job: impl FnOnce(&kv::Reader) -> kv::Result<T> + Send + 'static,
    ) -> BoxFuture<'_, Result<T, ApiError>> {
        let reader = reader.clone();
        let job = move |wanted: &CallerInterest| job(&while_wanted(reader, wanted));
        Box::pin(async move { self.run(kind, deadline, job).await?.map_err(engine_error) })
    }

    /// Like [`Self::read_disk`] for many scans. Runs `scan` on each reader with its input, and
    /// returns the results in order.
    pub(crate) async fn scan_each<I: Send + 'static, T: Send + 'static>(
        &self,
        deadline: Deadline,
        scans: Vec<(kv::Reader, I)>,
        scan: fn(&kv::Reader, I) -> kv::Result<T>,
    ) -> impl Iterator<Item = Result<T, ApiError>> + use<I, T> {
        let scan = move |(reader, input): (kv::Reader, I), wanted: &CallerInterest| {
            scan(&while_wanted(reader, wanted), input)
        };
        let results = self.run_each(deadline, scans, scan).await;
        results.map(|result| result?.map_err(engine_error))
    }

    /// Runs `scan` on all `inputs`. It begins on one thread, and more join if that takes long.
    async fn run_each<I: Send + 'static, T: Send + 'static, F>(
        &self,
        deadline: Deadline,
        inputs: Vec<I>,
        scan: F,
    ) -> impl Iterator<Item = Result<T, ApiError>> + use<I, T, F>
    where
        F: Fn(I, &CallerInterest) -> T + Copy + Send + Sync + 'static,
    {
        let (count, waiting) = (inputs.len(), Arc::new(Mutex::new(inputs.into_iter().enumerate())));
        let run_job = || {
            let waiting = waiting.clone();
            self.run(ReadKind::Scan, deadline, move |wanted: &CallerInterest| {
                let mut results = Vec::with_capacity(waiting.lock().len());
                let inputs = iter::from_fn(|| waiting.lock().next());
                for (index, input) in inputs.take_while(|_| wanted.is_wanted()) {
                    results.push((index, scan(input, wanted)));
                }
                results
            })
        };
        let mut jobs: FuturesUnordered<_> = (count > 0).then(run_job).into_iter().collect();
        let mut ended = match timeout(ONE_THREAD_MAX, jobs.next()).await {
            Ok(ended) => ended,
            Err(_) => {
                let more = waiting.lock().len().min(self.scans_max - 1);
                jobs.extend(iter::repeat_with(run_job).take(more));
                jobs.next().await
            }
        };
        let (mut results, mut failure) = (Vec::new(), None);
        while let Some(job) = ended {
            match job {
                Ok(done) if results.is_empty() => results = done,
                Ok(done) => results.extend(done),
                Err(error) => failure = failure.or(Some(error)),
            }
            // The other jobs may wait for a thread for long, and would find nothing to do.
            ended = if results.len() < count { jobs.next().await } else { None };
        }
        results.sort_unstable_by_key(|(index, _)| *index);
        let mut results = results.into_iter().peekable();
        (0..count).map(move |index| match results.next_if(|(done, _)| *done == index) {
            Some((_, result)) => Ok(result),
            None => Err(failure.clone().expect("only a failed job leaves a scan without a result")),
        })
    }

    async fn run<T: Send + 'static>(
        &self,
        kind: ReadKind,
        deadline: Deadline,
        job: impl FnOnce(&CallerInterest) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let read = async move {
            let _wait = stages::wait(Stage::Read);
            let permit = self.acquire_permit(kind).await;
            let job = move |wanted: &CallerInterest| {
                let _held_until_the_end = permit;
                job(wanted)
            };
            self.pool_for(kind).answer(job).await.map_err(|error| match error {
                PoolError::Full => ApiError::Overloaded {
                    what: format!("{READS_MAX} reads are waiting for the disk"),
                    retry_after: RETRY_AFTER,
                },
                PoolError::Panicked => ApiError::Defect(RequestId::current_or_new()),
                error => ApiError::NotReady(format!("cannot read from disk: {error}")),
            })
        };
        let late = |_| ApiError::Deadline("the read from disk did not finish in time".into());
        deadline.limit(read).await.map_err(late)?
    }
}

/// Returns `reader` for a read that stops when its caller no longer waits.
fn while_wanted(reader: kv::Reader, wanted: &CallerInterest) -> kv::Reader {
    let wanted = wanted.clone();
    reader.while_wanted(move || wanted.is_wanted())
}

/// Converts an error of the state machine into the error of a read.
pub(crate) fn engine_error(error: kv::Error) -> ApiError {
    match error {
        kv::Error::Compacted { oldest } => ApiError::Compacted { oldest: oldest.0 },
        kv::Error::Future { newest } => ApiError::FutureRevision { newest: newest.0 },
        kv::Error::WrongSpan { epoch } => ApiError::wrong_span(epoch, error.to_string()),
        kv::Error::Invalid { .. } => ApiError::Invalid(error.to_string()),
        kv::Error::ConcurrentChange => ApiError::NotReady(error.to_string()),
        kv::Error::Canceled => ApiError::Deadline(error.to_string()),
        // The replica retires itself; another one may serve what this one has lost.
        damaged if damaged.is_corruption() => ApiError::NotHere(damaged.to_string()),
        other => ApiError::Internal(other.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Barrier};

    use futures_util::FutureExt;
    use holdfast_runtime::account::Accounts;
    use tokio::task::coop::unconstrained;

    use super::*;

    #[tokio::test]
    async fn forwarded_lookups_are_limited_for_each_keyspace_and_stream() {
        let disk = Arc::new(DiskReader::start(&Workers::Threads, 1).unwrap());
        let accounts = Accounts::default();
        let stream = || {
            let (disk, accounts) = (disk.clone(), accounts.clone());
            holdfast_runtime::spawn(async move {
                let permit = |keyspace| {
                    let permit = Box::pin(unconstrained(disk.acquire_permit(ReadKind::Lookup)));
                    accounts.of(keyspace).schedule(permit).now_or_never()
                };
                ["a", "b"]
                    .map(|name| (0..READS_MAX).map_while(|_| permit(name)).collect::<Vec<_>>())
            })
        };
        let stalled = stream().await.unwrap();
        for permits in stream().await.unwrap().iter().chain(&stalled) {
            assert_eq!(permits.len(), FORWARDED_LOOKUPS_MAX);
        }
    }

    fn minute() -> Deadline {
        Deadline::after(Duration::from_secs(60))
    }

    #[tokio::test]
    async fn long_scans_spread_over_threads_and_a_panic_fails_only_those_of_its_thread() {
        let disk = DiskReader::start(&Workers::Threads, 1).unwrap();
        let together = Arc::new(Barrier::new(THREADS_MIN));
        let inputs = (0..THREADS_MIN).map(|number| (number, together.clone())).collect();
        let scan = |(number, together): (usize, Arc<Barrier>), _: &CallerInterest| {
            together.wait();
            assert_ne!(number, 1, "a seeded panic");
            number
        };
        let results: Vec<_> = disk.run_each(minute(), inputs, scan).await.collect();
        assert!(matches!(results[..], [Ok(0), Err(ApiError::Defect(_)), Ok(2), Ok(3)]));
    }

    #[tokio::test]
    async fn finished_scans_do_not_wait_for_threads_that_never_joined() {
        let disk = DiskReader::start(&Workers::Threads, 1).unwrap();
        let mut long_scans = Vec::new();
        for _ in 1..THREADS_MIN {
            long_scans.push(disk.acquire_permit(ReadKind::Scan).await);
        }
        let (resume, resumed) = std::sync::mpsc::sync_channel::<()>(1);
        let scan = |resumed: Option<std::sync::mpsc::Receiver<()>>, _: &CallerInterest| {
            resumed.is_some_and(|resumed| resumed.recv().is_ok())
        };
        let inputs = vec![Some(resumed), None, None];
        let mut list = Box::pin(disk.run_each(Deadline::after(Duration::MAX), inputs, scan));
        assert!((&mut list).now_or_never().is_none());
        // This one gets the permit of the list's first job, and keeps it.
        let mut long_scan = Box::pin(disk.acquire_permit(ReadKind::Scan));
        assert!((&mut long_scan).now_or_never().is_none());
        assert!(timeout(10 * ONE_THREAD_MAX, &mut list).await.is_err());
        resume.send(()).unwrap();
        let results: Vec<_> = minute().limit(list).await.unwrap().collect();
        assert_eq!(results, [Ok(true), Ok(false), Ok(false)]);
    }

    #[test]
    fn reads_of_all_kinds_run_at_once_and_more_of_them_with_more_reactors() {
        let pools = DiskReader::start(&Workers::Threads, 3).unwrap();
        let kinds = [
            (ReadKind::Lookup, 24),
            (ReadKind::Scan, 24),
            (ReadKind::FullScan, 4),
            (ReadKind::Backup, 2),
        ];
        let running = Arc::new(Barrier::new(1 + kinds.iter().map(|kind| kind.1).sum::<usize>()));
        for (kind, count) in kinds {
            for running in std::iter::repeat_n(running.clone(), count) {
                pools.pool_for(kind).execute(move || _ = running.wait()).unwrap();
            }
        }
        running.wait();
    }
}
