//! Batches the confirmation of reads that arrive together on a thread without replicas.
//!
//! A read waits until its replica has *confirmed* that it is up to date. If the caller is on
//! another thread than the replica, the request and the response each cost a system call, and
//! usually a context switch. An idle replica also starts a confirmation round at once for the first
//! read, while the next ones are still being decoded. So a server whose connections have their own
//! thread batches its reads here, and requests one confirmation for all of them. A *range* is a
//! shard, and a read's *level* is its consistency, such as linearizable.
//!
//! Invariants:
//! * The confirmation is requested after the last read has arrived. Later reads form a new batch.
//! * If the batch fails, each read that has time left retries alone, and fails like any other.
//! * The confirmation is canceled once all callers have disconnected.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use holdfast_env::lock::Mutex;
use holdfast_model::RangeId;
use holdfast_replica::{ReadError, ReadRequest, ReadView, Replica};
use holdfast_runtime::account::only_others_wait;
use holdfast_runtime::request::contain;
use holdfast_runtime::stages::{self, Stage, StageTimes, Timed, Timeline};
use holdfast_runtime::{Deadline, spawn, yield_now};
use tokio::sync::oneshot;

use super::Executor;
use crate::types::ReadLevel;

/// Maximum number of reads in a batch. Further ones are confirmed alone.
const READS_MAX: usize = 4_096;
/// Maximum number of times that a batch yields the thread to wait for more reads.
const YIELDS_MAX: usize = 3;
/// Time that a read must have left to join a batch, since the earliest deadline applies to all.
const TIME_MIN: Duration = Duration::from_secs(1);
/// Time that a read must have left to retry alone. With less, the batch's error is more useful.
const ALONE_MIN: Duration = Duration::from_millis(100);

/// A replica's confirmation that a read may proceed, or its error.
pub(super) type Confirmation = Result<ReadView, ReadError>;

/// The result for a batch of reads, with the time spent in each kind of wait (*stage*), such as
/// replication or apply.
pub(super) type BatchResult = (Confirmation, StageTimes);

/// Identifies the reads that can share a confirmation: those of one range at one level.
type BatchKey = (RangeId, ReadLevel);

/// The open batches of reads, by range and level. The reads wait for a `T`.
pub(super) struct ReadBatcher<T>(Mutex<BTreeMap<BatchKey, ReadBatch<T>>>);

/// Reads that wait for the same confirmation.
struct ReadBatch<T> {
    waiting: Vec<oneshot::Sender<T>>,
    /// The earliest of their deadlines.
    deadline: Deadline,
}

/// The obligation to request the confirmation of a batch. If it is dropped, each read retries
/// alone.
struct BatchLeader<T> {
    all: Arc<ReadBatcher<T>>,
    key: BatchKey,
    /// Whether further reads may join.
    is_open: bool,
}

impl<T> ReadBatcher<T> {
    pub(super) fn new() -> Self {
        Self(Mutex::default())
    }

    /// Adds a read, and returns the receiver of its result. The first read also gets the obligation
    /// to request the confirmation. Returns `None` if the batch is full.
    fn join(
        self: &Arc<Self>,
        key: BatchKey,
        deadline: Deadline,
    ) -> Option<(oneshot::Receiver<T>, Option<BatchLeader<T>>)> {
        let (sender, receiver) = oneshot::channel();
        let mut open = self.0.lock();
        let Some(batch) = open.get_mut(&key) else {
            open.insert(key, ReadBatch { waiting: vec![sender], deadline });
            return Some((receiver, Some(BatchLeader { all: self.clone(), key, is_open: true })));
        };
        if batch.waiting.len() >= READS_MAX {
            return None;
        }
        batch.waiting.push(sender);
        batch.deadline = batch.deadline.min(deadline);
        Some((receiver, None))
    }
}

impl<T: Clone> ReadBatch<T> {
    /// Sends all reads the result of `confirming`, which is canceled if none is waiting any more.
    async fn respond_with(mut self, confirming: impl Future<Output = T>) {
        tokio::select! {
            biased;
            result = confirming => self.respond(&result),
            () = self.abandoned() => {}
        }
    }

    /// Returns once all callers have gone.
    async fn abandoned(&mut self) {
        for sender in &mut self.waiting {
            sender.closed().await;
        }
    }

    fn respond(self, result: &T) {
        for sender in self.waiting {
            // The send fails only if the caller has disconnected.
            let _ = sender.send(result.clone());
        }
    }
}

impl<T> BatchLeader<T> {
    /// Lets other tasks run while that brings further reads. Returns all of them; none can join
    /// any more.
    async fn complete(mut self) -> Option<ReadBatch<T>> {
        let mut count = self.count();
        let yields_max = if only_others_wait() { 0 } else { YIELDS_MAX };
        for _ in 0..yields_max {
            yield_now().await;
            let before = mem::replace(&mut count, self.count());
            if count == before {
                break;
            }
        }
        self.end()
    }

    fn count(&self) -> usize {
        self.all.0.lock().get(&self.key).map_or(0, |batch| batch.waiting.len())
    }

    fn end(&mut self) -> Option<ReadBatch<T>> {
        // Once it has ended, the entry is that of the next reads.
        if !mem::take(&mut self.is_open) {
            return None;
        }
        let batch = self.all.0.lock().remove(&self.key);
        assert!(batch.is_some(), "the reads of an open gathering were taken by another one");
        batch
    }
}

impl<T> Drop for BatchLeader<T> {
    fn drop(&mut self) {
        self.end();
    }
}

impl Executor {
    /// Waits until `replica` has confirmed a read, in a batch if this executor batches reads.
    pub(super) async fn await_confirmation(
        &self,
        replica: &Replica,
        request: &ReadRequest,
    ) -> Confirmation {
        if let Some(batcher) = self.batcher.as_ref().filter(|_| can_batch(request))
            && let Some(confirmation) = confirm_in_batch(batcher, replica, request).await
        {
            return confirmation;
        }
        replica.read(request).await
    }
}

/// Whether a read has to wait, for nothing but the confirmation, and has enough time.
fn can_batch(request: &ReadRequest) -> bool {
    request.level != ReadLevel::Follower
        && request.min_point.is_none()
        && request.deadline.remaining() >= TIME_MIN
}

/// Returns the result of the read's batch; `None` if the read has to be confirmed alone.
async fn confirm_in_batch(
    batcher: &Arc<ReadBatcher<BatchResult>>,
    replica: &Replica,
    request: &ReadRequest,
) -> Option<Confirmation> {
    let key = (replica.options().range, request.level);
    let (receiver, leader) = batcher.join(key, request.deadline)?;
    if let Some(leader) = leader {
        // A separate task, because this caller may disconnect while the others wait.
        spawn(contain(Box::pin(confirm_batch(leader, replica.clone()))));
    }
    let wait = stages::wait(Stage::Replication);
    let (confirmation, times) = receiver.await.ok()?;
    wait.end_with(times);
    let is_over = confirmation.is_ok() || request.deadline.remaining() < ALONE_MIN;
    is_over.then_some(confirmation)
}

async fn confirm_batch(leader: BatchLeader<BatchResult>, replica: Replica) {
    let (_, level) = leader.key;
    if let Some(batch) = leader.complete().await {
        let request = ReadRequest::new(level, batch.deadline);
        let mut read = Timed::new(Timeline::begin(None), replica.read(&request));
        batch.respond_with(async { ((&mut read).await, read.timeline().times) }).await;
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use futures_util::FutureExt;
    use futures_util::future::join_all;

    use super::*;

    const KIND: BatchKey = (RangeId(1), ReadLevel::Linearizable);

    /// Reads at `key`. The answer is the number of reads that were asked for together.
    async fn read(all: &Arc<ReadBatcher<usize>>, key: BatchKey) -> usize {
        let (receiver, leader) = all.join(key, Deadline::after(TIME_MIN)).unwrap();
        if let Some(leader) = leader {
            spawn(async move {
                let batch = leader.complete().await.unwrap();
                let count = batch.waiting.len();
                batch.respond(&count);
            });
        }
        receiver.await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn reads_of_a_range_that_arrive_together_are_asked_for_once() {
        let all = Arc::new(ReadBatcher::new());
        let late = async {
            yield_now().await;
            read(&all, KIND).await
        };
        let others = join_all((0..5).map(|_| read(&all, KIND)));
        let elsewhere = read(&all, (RangeId(2), KIND.1));
        let answers = tokio::join!(others, late, elsewhere);
        assert_eq!(answers, (vec![6; 5], 6, 1));
        assert_eq!(read(&all, KIND).await, 1);
        assert!(all.0.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn a_read_that_arrives_after_the_question_does_not_get_its_answer() {
        let all = Arc::new(ReadBatcher::new());
        let (mut first, leader) = all.join(KIND, Deadline::after(TIME_MIN)).unwrap();
        let asked = leader.unwrap().complete().await.unwrap();
        let (mut second, leader) = all.join(KIND, Deadline::after(TIME_MIN)).unwrap();
        asked.respond(&1);
        assert_eq!(first.try_recv(), Ok(1));
        assert!(second.try_recv().is_err());
        leader.unwrap().complete().await.unwrap().respond(&2);
        assert_eq!(second.try_recv(), Ok(2));
    }

    #[tokio::test(start_paused = true)]
    async fn the_earliest_deadline_holds_for_all() {
        let all = Arc::new(ReadBatcher::<()>::new());
        let [long, short] = [3 * TIME_MIN, 2 * TIME_MIN].map(Deadline::after);
        let (_, leader) = all.join(KIND, long).unwrap();
        assert!(all.join(KIND, short).unwrap().1.is_none());
        assert!(all.join(KIND, long).unwrap().1.is_none());
        assert_eq!(leader.unwrap().complete().await.unwrap().deadline, short);
    }

    #[tokio::test(start_paused = true)]
    async fn who_waits_for_a_question_that_is_never_asked_learns_it() {
        let all = Arc::new(ReadBatcher::<()>::new());
        let (first, leader) = all.join(KIND, Deadline::after(TIME_MIN)).unwrap();
        let (second, none) = all.join(KIND, Deadline::after(TIME_MIN)).unwrap();
        assert!(none.is_none());
        drop(leader);
        assert!(first.await.is_err() && second.await.is_err());
        assert!(all.join(KIND, Deadline::after(TIME_MIN)).unwrap().1.is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_question_ends_once_all_callers_have_gone() {
        let all = Arc::new(ReadBatcher::<()>::new());
        let (first, leader) = all.join(KIND, Deadline::after(TIME_MIN)).unwrap();
        let (second, _) = all.join(KIND, Deadline::after(TIME_MIN)).unwrap();
        let batch = leader.unwrap().complete().await.unwrap();
        let mut asking = pin!(batch.respond_with(pending()));
        drop(first);
        assert!(asking.as_mut().now_or_never().is_none());
        drop(second);
        assert!(asking.now_or_never().is_some());
    }

    #[test]
    fn reads_with_little_time_or_a_point_to_reach_ask_alone() {
        let request = |level, time| ReadRequest::new(level, Deadline::after(time));
        let long = 10 * TIME_MIN;
        assert!(can_batch(&request(ReadLevel::Linearizable, long)));
        assert!(can_batch(&request(ReadLevel::Lease, long)));
        assert!(!can_batch(&request(ReadLevel::Follower, long)));
        assert!(!can_batch(&request(ReadLevel::Linearizable, TIME_MIN / 2)));
        let point = Some((holdfast_model::Revision(7), 0));
        let continues = ReadRequest { min_point: point, ..request(ReadLevel::Lease, long) };
        assert!(!can_batch(&continues));
    }
}
