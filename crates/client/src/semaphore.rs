//! Semaphores: a limited number of holders at a time, each with a slot and a fencing token.

use std::time::Duration;

use bytes::Bytes;

use crate::client::{Client, check_deadline};
use crate::error::Error;
use crate::fair_queue::{FairQueue, HeldSlot, QueueKeys, View};
use crate::options::with_deadline;

/// TTL of a permit that does not set one.
const TTL_DEFAULT: Duration = Duration::from_secs(10);

impl Client {
    /// Returns a handle for the semaphore called `name` (1 … 200 bytes of UTF-8) with this
    /// number of permits (1 … 1,000).
    ///
    /// All its users must set the same number; another number is refused while there are holders or
    /// waiters. Its keys begin with `semaphore/{name}/` and are deleted when there are none. A
    /// `{tag}` in the name is kept, and so is its position on the ring.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let permit = client.semaphore("imports", 3).acquire().await?;
    /// println!("slot {} under token {}", permit.slot(), permit.fencing_token());
    /// tokio::select! {
    ///     () = permit.lost() => println!("another client may have it by now: stop"),
    ///     () = work(permit.slot(), permit.fencing_token()) => permit.release().await?,
    /// }
    /// # Ok(())
    /// # }
    /// # async fn work(_: u32, _: u64) {}
    /// ```
    pub fn semaphore(&self, name: impl Into<Bytes>, permits: u32) -> Semaphore {
        Semaphore {
            client: self.clone(),
            name: name.into(),
            permits,
            ttl: TTL_DEFAULT,
            value: Bytes::new(),
            patience: None,
        }
    }
}

/// A semaphore, by name. Made by [`Client::semaphore`].
///
/// Permits are granted in the order of the requests. An uncontended acquisition costs three commits
/// and one read of the semaphore's range, a release one commit.
#[derive(Clone, Debug)]
#[must_use = "a semaphore does nothing until a permit is asked for"]
pub struct Semaphore {
    client: Client,
    name: Bytes,
    permits: u32,
    ttl: Duration,
    value: Bytes,
    patience: Option<Duration>,
}

/// The holder of a permit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The number of its slot, from 0.
    pub slot: u32,
    /// The token of the grant.
    pub fencing_token: u64,
    /// The value that the holder set.
    pub value: Bytes,
}

/// The state of a semaphore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SemaphoreState {
    /// Number of permits, as declared by the first client in the queue; 0 if it is empty.
    pub permits: u32,
    /// The holders, by slot.
    pub holders: Vec<Holder>,
    /// Number of waiting clients.
    pub waiters: u64,
}

impl From<View> for SemaphoreState {
    fn from(view: View) -> Self {
        let permits = view.slots_max();
        let waiters = view.waiting() as u64;
        let holder = |(slot, entry): (u32, crate::types::Entry)| Holder {
            slot,
            fencing_token: entry.revision.0,
            value: entry.value,
        };
        Self { permits, holders: view.slots.into_iter().map(holder).collect(), waiters }
    }
}

impl Semaphore {
    with_deadline!();

    /// Sets the TTL: a permit expires this long after its last renewal; ≥ 1 s. Default: 10 s.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// A text that [`Semaphore::inspect`] returns while the permit is held; at most 1,024 bytes.
    pub fn value(mut self, value: impl Into<Bytes>) -> Self {
        self.value = value.into();
        self
    }

    /// Maximum waiting time of [`Semaphore::acquire`]; not limited to 60 s. Default: the deadline.
    pub fn patience(mut self, patience: Duration) -> Self {
        self.patience = Some(patience);
        self
    }

    /// Acquires a permit, waiting for one if necessary. It is renewed in the background
    /// until it is released or dropped. A client that stops waiting, or whose future is
    /// dropped, leaves the queue.
    ///
    /// # Errors
    /// [`Error::Deadline`]: others held all permits all the time, or the cluster did not answer.
    /// [`Error::FailedPrecondition`]: others use another number of permits. [`Error::Overloaded`]:
    /// 2,000 clients hold or wait. [`Error::Unknown`]: a permit may have been granted; it is
    /// released in the background, or expires after its TTL.
    pub async fn acquire(self) -> Result<Permit, Error> {
        let patience = self.patience.unwrap_or(self.client.deadline);
        self.queue()?.take(patience).await.map(Permit)
    }

    /// Acquires a permit if one is free and no other client waits; otherwise returns the state.
    ///
    /// # Errors
    /// As [`Semaphore::acquire`], except those of waiting.
    pub async fn try_acquire(self) -> Result<Result<Permit, SemaphoreState>, Error> {
        Ok(self.queue()?.try_take().await?.map(Permit).map_err(SemaphoreState::from))
    }

    /// Returns the holders and the number of waiting clients; always linearizable.
    ///
    /// # Errors
    /// As for any read.
    pub async fn inspect(self) -> Result<SemaphoreState, Error> {
        Ok(self.queue()?.look().await?.into())
    }

    fn queue(self) -> Result<FairQueue, Error> {
        check_deadline(self.client.deadline)?;
        let keys = QueueKeys::new("semaphore", &self.name)?;
        let Self { client, permits, ttl, value, .. } = self;
        let client = client.with_read_level(crate::types::ReadLevel::Linearizable);
        Ok(FairQueue { client, keys, slots: permits, ttl, value })
    }
}

/// A permit of a semaphore. It is renewed in the background; dropping it releases it.
#[derive(Debug)]
#[must_use = "the permit is given back when it is dropped"]
pub struct Permit(HeldSlot);

impl Permit {
    /// Its slot, from 0 to the number of permits − 1. No two permits of a semaphore have the
    /// same slot at the same time.
    pub fn slot(&self) -> u32 {
        self.0.slot
    }

    /// The token of this grant, greater than that of every earlier grant of this semaphore.
    /// The protected resource should remember the highest token *per slot* and refuse
    /// smaller ones; then the number of active holders never exceeds the number of permits,
    /// even if a holder was paused.
    pub fn fencing_token(&self) -> u64 {
        self.0.token
    }

    /// Whether the permit is known to be lost; another client may have its slot.
    ///
    /// `false` is no proof: this process may have been paused since the last renewal.
    pub fn is_lost(&self) -> bool {
        self.0.is_lost()
    }

    /// Time for which the permit is certainly held, even if it is never renewed again. While
    /// renewals succeed, this is about two thirds of its TTL or more.
    pub fn remaining(&self) -> Duration {
        self.0.remaining()
    }

    /// Waits until the permit is lost: its lease has ended or was not renewed in time.
    pub async fn lost(&self) {
        self.0.lost().await;
    }

    /// Releases the permit; the first waiter gets it.
    ///
    /// # Errors
    /// If the permit could not be released in time; it expires after its TTL.
    pub async fn release(self) -> Result<(), Error> {
        self.0.release().await
    }
}
