//! Leader election for applications, built on a [`FairQueue`] with a single slot.
//!
//! The queue is stored in ordinary keys, and grants its *slot*, a key with a lease, to the waiting
//! candidates in order of arrival. The candidate that holds the slot is the leader, and stores its
//! value in the slot's key. The revision of that write is its *fencing token*, a number that grows
//! with every new leader. Observers read the key and then watch it.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, stream};
use holdfast_model::Revision;
use holdfast_runtime::Backoff;

use crate::client::{Client, check_deadline};
use crate::error::Error;
use crate::fair_queue::{BACKOFF, FairQueue, HeldSlot, QueueKeys};
use crate::guard::Guard;
use crate::options::with_deadline;
use crate::spawned::SpawnedAttempt;
use crate::types::{Entry, ReadLevel};
use crate::watch::{EventKind, Watch};

/// TTL of a leadership that does not set one.
const TTL_DEFAULT: Duration = Duration::from_secs(10);

impl Client {
    /// Returns a handle for the election `name`, which must be 1 to 200 bytes of UTF-8.
    ///
    /// The election is stored in keys that begin with `election/{name}/`. If the name contains a
    /// `{tag}` (a part in braces), only that tag is hashed to choose their range (shard).
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let leadership = client.election("scheduler").campaign("host-7").await?;
    /// println!("elected with token {}", leadership.fencing_token());
    /// leadership.lost().await;
    /// # Ok(())
    /// # }
    /// ```
    pub fn election(&self, name: impl Into<Bytes>) -> Election {
        Election { client: self.clone(), name: name.into(), ttl: TTL_DEFAULT, patience: None }
    }
}

/// A handle for a leader election. Created by [`Client::election`].
#[derive(Clone, Debug)]
#[must_use = "an election does nothing until one of its methods is called"]
pub struct Election {
    client: Client,
    name: Bytes,
    ttl: Duration,
    /// The time for which `campaign` waits; `None` means the client's deadline.
    patience: Option<Duration>,
}

/// The leader of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Leader {
    /// The value that the leader passed to [`Election::campaign`].
    pub value: Bytes,
    /// The leader's fencing token, which is greater than that of every previous leader.
    pub fencing_token: u64,
}

impl From<Entry> for Leader {
    fn from(entry: Entry) -> Self {
        Self { value: entry.value, fencing_token: entry.revision.0 }
    }
}

impl Election {
    // Adds the builder method `deadline`, the time limit of each request.
    with_deadline!();

    /// Sets how long a leadership lasts after its last renewal. The default is 10 s, and the
    /// minimum is 1 s.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets how long [`Election::campaign`] waits, which may exceed 60 s. The default is the
    /// deadline.
    pub fn patience(mut self, patience: Duration) -> Self {
        self.patience = Some(patience);
        self
    }

    /// Waits to become the leader, and publishes `value` (at most 1,024 bytes).
    ///
    /// Candidates are elected in the order in which they arrive. The leadership lasts until it is
    /// released, dropped or lost. A candidate is withdrawn if it times out or its future is
    /// dropped.
    ///
    /// # Errors
    /// * [`Error::Deadline`] if other candidates led for the whole time, or the cluster did not
    ///   respond.
    /// * [`Error::Unknown`] if the leadership may have been granted. It is then released in the
    ///   background, or expires after its TTL.
    pub async fn campaign(&self, value: impl Into<Bytes>) -> Result<Leadership, Error> {
        check_deadline(self.client.deadline)?;
        // A client whose reads are linearizable.
        let client = self.reader();
        let keys = self.keys()?;
        let ttl = self.ttl;
        let value = value.into();
        let patience = self.patience.unwrap_or(self.client.deadline);
        FairQueue { client, keys, slots: 1, ttl, value }.take(patience).await.map(Leadership)
    }

    /// Returns the current leader, if there is one. The read is always linearizable.
    ///
    /// # Errors
    /// Returns the same errors as any read.
    pub async fn leader(&self) -> Result<Option<Leader>, Error> {
        Ok(self.read_leader().await?.0)
    }

    /// Waits without a time limit for a leader whose fencing token differs from `seen`. Pass 0 to
    /// wait for any leader.
    ///
    /// # Errors
    /// Returns the same errors as any read, except that temporary errors are retried.
    pub async fn changed(&self, seen: u64) -> Result<Leader, Error> {
        let mut leaders = self.observe();
        loop {
            if let Some(leader) = leaders.next().await?.filter(|l| l.fencing_token != seen) {
                return Ok(leader);
            }
        }
    }

    /// Returns an observer that yields the current leader and then every change of leader.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let mut leaders = client.election("scheduler").observe();
    /// loop {
    ///     match leaders.next().await? {
    ///         Some(leader) => println!("{:?} leads", leader.value),
    ///         None => println!("there is no leader"),
    ///     }
    /// }
    /// # }
    /// ```
    pub fn observe(&self) -> Leaders {
        let election = self.clone();
        let pending = VecDeque::new();
        let (starting, watch) = (None, None);
        Leaders { election, starting, watch, pending, last_token: None, backoff: BACKOFF }
    }

    fn keys(&self) -> Result<QueueKeys, Error> {
        QueueKeys::new("election", &self.name)
    }

    fn reader(&self) -> Client {
        self.client.with_read_level(ReadLevel::Linearizable)
    }

    /// Returns the current leader and the revision of this state.
    async fn read_leader(&self) -> Result<(Option<Leader>, Revision), Error> {
        let keys = self.keys()?;
        let answer = self.reader().get(keys.slot(0)).send().await;
        let answer = answer.map_err(|error| keys.explain(error))?;
        Ok((answer.entry.map(Leader::from), answer.origin.point.revision))
    }

    /// Returns the current leader, and a watch of those after it.
    async fn follow(&self) -> Result<Followed, Error> {
        let (leader, at) = self.read_leader().await?;
        let watch = self.client.watch(self.keys()?.slot(0)).from_revision(Revision(at.0 + 1));
        Ok((leader, watch.start().await?))
    }
}

/// The current leader, and a watch of those after it.
type Followed = (Option<Leader>, Watch);

/// An observer of the successive leaders of an election. Created by [`Election::observe`].
#[derive(Debug)]
pub struct Leaders {
    election: Election,
    /// The read of the current leader that is in flight. It also returns the advanced backoff.
    starting: Option<SpawnedAttempt<(Backoff, Result<Followed, Error>)>>,
    watch: Option<Watch>,
    pending: VecDeque<Option<Leader>>,
    /// Token of the last returned leader, 0 for a vacancy; `None` before the first.
    last_token: Option<u64>,
    backoff: Backoff,
}

impl Leaders {
    /// Waits without a time limit for the next change, and returns the new leader, or `None` if
    /// there is no leader.
    ///
    /// Leaders that have since been replaced are also returned, as far back as history is retained.
    /// This method is cancel safe.
    ///
    /// # Errors
    /// Returns the same errors as any read, except that temporary errors are retried.
    pub async fn next(&mut self) -> Result<Option<Leader>, Error> {
        loop {
            while let Some(leader) = self.pending.pop_front() {
                let token = leader.as_ref().map_or(0, |leader| leader.fencing_token);
                if self.last_token != Some(token) {
                    self.last_token = Some(token);
                    return Ok(leader);
                }
            }
            match self.receive().await {
                Ok(()) => {}
                // Skips leaders that history no longer contains, and reads the current state.
                Err(Error::Compacted { .. } | Error::FutureRevision { .. }) => self.watch = None,
                Err(error) if error.is_retryable() => {
                    self.watch = None;
                    self.election.client.inner.cache.check_not_replaced()?;
                }
                Err(error) => return Err(self.election.keys()?.explain(error)),
            }
        }
    }

    /// Converts the observer into a stream, which finishes after the first error.
    pub fn into_stream(
        self,
    ) -> impl Stream<Item = Result<Option<Leader>, Error>> + Send + Unpin + 'static {
        let step = |leaders: Option<Self>| async move {
            let mut leaders = leaders?;
            match leaders.next().await {
                Ok(leader) => Some((Ok(leader), Some(leaders))),
                Err(error) => Some((Err(error), None)),
            }
        };
        Box::pin(stream::unfold(Some(self), step))
    }

    async fn receive(&mut self) -> Result<(), Error> {
        let Some(watch) = &mut self.watch else {
            let starting = self.starting.get_or_insert_with(|| {
                let election = self.election.clone();
                let mut backoff = self.backoff;
                SpawnedAttempt::new(async move {
                    backoff.sleep_with_jitter(&*election.client.inner.environment.entropy).await;
                    (backoff, election.follow().await)
                })
            });
            let ended = starting.result().await;
            self.starting = None;
            let (backoff, followed) = ended?;
            self.backoff = backoff;
            let (leader, watch) = followed?;
            self.watch = Some(watch);
            self.pending.push_back(leader);
            return Ok(());
        };
        let batch = watch.next().await?;
        // Reset the backoff only after an event, because a watch may keep failing right after it
        // starts.
        self.backoff = BACKOFF;
        for event in batch.events {
            self.pending.push_back(match event.kind {
                EventKind::Put => Some(Leader::from(event.entry)),
                EventKind::Delete => None,
            });
        }
        Ok(())
    }
}

/// The leadership of an election. It is renewed in the background, and dropping it resigns.
#[derive(Debug)]
#[must_use = "the leader resigns when this is dropped"]
pub struct Leadership(HeldSlot);

impl Leadership {
    /// Returns the fencing token, which is greater than that of every previous leader.
    ///
    /// Send it with every request to the resource that the leader manages. The resource should
    /// reject tokens lower than the highest it has seen.
    pub fn fencing_token(&self) -> u64 {
        self.0.guard.fencing_token()
    }

    /// Returns the guard with which a write requires that this leadership still holds.
    pub fn guard(&self) -> Guard {
        self.0.guard.clone()
    }

    /// Returns whether the leadership is known to be lost, in which case another candidate may
    /// lead.
    ///
    /// `false` does not prove that this process still leads, because it can be paused at any time.
    pub fn is_lost(&self) -> bool {
        self.0.is_lost()
    }

    /// Waits until the leadership is lost, because its key is gone or a renewal failed.
    pub async fn lost(&self) {
        self.0.lost().await;
    }

    /// Resigns, so that the next candidate becomes the leader.
    ///
    /// # Errors
    /// Fails if the cluster did not confirm the resignation in time. The leadership then expires
    /// after its TTL.
    pub async fn release(self) -> Result<(), Error> {
        self.0.release().await
    }
}

impl From<&Leadership> for Guard {
    fn from(leadership: &Leadership) -> Self {
        leadership.guard()
    }
}
