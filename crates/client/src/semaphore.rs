//! Semaphores: a limited number of holders at a time, each with a slot and a fencing token.
//!
//! A *slot* is the number of a permit, and the *fencing token* is a number that grows with every
//! grant. A [`FairQueue`] stores the holders and waiters in keys; a [`View`] is one read of it.

use std::time::Duration;

use bytes::Bytes;

use crate::client::{Client, check_deadline};
use crate::error::Error;
use crate::fair_queue::{FairQueue, HeldSlot, QueueKeys, View};
use crate::guard::Guard;
use crate::options::with_deadline;

/// TTL of a permit that does not set one.
const TTL_DEFAULT: Duration = Duration::from_secs(10);

impl Client {
    /// Returns a handle for the semaphore `name`, which has 1 to 1,000 `permits`. The name must be
    /// 1 to 200 bytes of UTF-8.
    ///
    /// All clients of a semaphore must use the same number of permits. A different number is
    /// rejected while any client holds or waits for a permit.
    ///
    /// The semaphore is stored in keys that begin with `semaphore/{name}/`, which exist only while
    /// it is in use. If the name contains a `{tag}` (a part in braces), only that tag is hashed to
    /// choose their range (shard).
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let permit = client.semaphore("imports", 3).acquire().await?;
    /// println!("slot {} with token {}", permit.slot(), permit.fencing_token());
    /// tokio::select! {
    ///     () = permit.lost() => println!("the permit was lost; stopping"),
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

/// A handle for a distributed semaphore. Created by [`Client::semaphore`].
///
/// Permits are granted in the order in which they are requested. Without contention, acquiring a
/// permit costs three commits and one read in the semaphore's range, and releasing it costs one
/// commit.
#[derive(Clone, Debug)]
#[must_use = "a semaphore does nothing until a permit is requested"]
pub struct Semaphore {
    client: Client,
    name: Bytes,
    permits: u32,
    ttl: Duration,
    value: Bytes,
    /// The time for which `acquire` waits; `None` means the client's deadline.
    patience: Option<Duration>,
}

/// The holder of a permit.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Holder {
    /// The slot of the permit, counted from 0.
    pub slot: u32,
    /// The fencing token of the permit.
    pub fencing_token: u64,
    /// The value that the holder set.
    pub value: Bytes,
}

/// The state of a semaphore.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SemaphoreState {
    /// The number of permits that the first client in the queue declared, or 0 if the queue is
    /// empty.
    pub permits: u32,
    /// The holders, sorted by slot.
    pub holders: Vec<Holder>,
    /// The number of waiting clients.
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

    /// Sets how long a permit lasts after its last renewal. The default is 10 s, and the minimum is
    /// 1 s.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets a value of at most 1,024 bytes that [`Semaphore::inspect`] returns while the permit is
    /// held.
    pub fn value(mut self, value: impl Into<Bytes>) -> Self {
        self.value = value.into();
        self
    }

    /// Sets how long [`Semaphore::acquire`] waits, which may exceed 60 s. The default is the
    /// deadline.
    pub fn patience(mut self, patience: Duration) -> Self {
        self.patience = Some(patience);
        self
    }

    /// Acquires a permit, waiting for one if necessary.
    ///
    /// The permit is renewed in the background until it is released or dropped. A client leaves the
    /// queue if it times out or its future is dropped.
    ///
    /// # Errors
    /// * [`Error::Deadline`] if other clients held all permits for the whole time, or the cluster
    ///   did not respond.
    /// * [`Error::FailedPrecondition`] if other clients use a different number of permits.
    /// * [`Error::Overloaded`] if 2,000 clients already hold or wait for a permit.
    /// * [`Error::Unknown`] if a permit may have been granted. It is then released in the
    ///   background, or expires after its TTL.
    pub async fn acquire(self) -> Result<Permit, Error> {
        let patience = self.patience.unwrap_or(self.client.deadline);
        self.queue()?.take(patience).await.map(Permit)
    }

    /// Acquires a permit if one is free and no other client is waiting. Otherwise, returns the
    /// state of the semaphore.
    ///
    /// # Errors
    /// Returns the errors of [`Semaphore::acquire`], except those caused by waiting.
    pub async fn try_acquire(self) -> Result<Result<Permit, SemaphoreState>, Error> {
        Ok(self.queue()?.try_take().await?.map(Permit).map_err(SemaphoreState::from))
    }

    /// Returns the holders and the number of waiting clients. The read is always linearizable.
    ///
    /// # Errors
    /// Returns the same errors as any read.
    pub async fn inspect(self) -> Result<SemaphoreState, Error> {
        Ok(self.queue()?.read_queue().await?.into())
    }

    fn queue(self) -> Result<FairQueue, Error> {
        check_deadline(self.client.deadline)?;
        let keys = QueueKeys::new("semaphore", &self.name)?;
        let Self { client, permits, ttl, value, .. } = self;
        let client = client.with_read_level(crate::types::ReadLevel::Linearizable);
        Ok(FairQueue { client, keys, slots: permits, ttl, value })
    }
}

/// A permit of a semaphore. It is renewed in the background, and dropping it releases it.
#[derive(Debug)]
#[must_use = "the permit is released when it is dropped"]
pub struct Permit(HeldSlot);

impl Permit {
    /// Returns the slot of this permit, which is less than the number of permits. No two permits of
    /// a semaphore have the same slot at the same time.
    pub fn slot(&self) -> u32 {
        self.0.slot
    }

    /// Returns the fencing token, which is greater than that of every previous grant of this
    /// semaphore.
    ///
    /// The protected resource should remember the highest token *per slot* and reject lower ones.
    /// The number of active holders then never exceeds the number of permits, even if a holder is
    /// paused.
    pub fn fencing_token(&self) -> u64 {
        self.0.guard.fencing_token()
    }

    /// Returns the guard with which a write requires that this permit still holds.
    pub fn guard(&self) -> Guard {
        self.0.guard.clone()
    }

    /// Returns whether the permit is known to be lost, in which case another client may have its
    /// slot.
    ///
    /// `false` does not prove that the permit is still held, because this process can be paused at
    /// any time.
    pub fn is_lost(&self) -> bool {
        self.0.is_lost()
    }

    /// Returns how long the permit is guaranteed to be held without another renewal. While renewals
    /// succeed, this is at least about two thirds of the TTL.
    pub fn remaining(&self) -> Duration {
        self.0.remaining()
    }

    /// Waits until the permit is lost, because its key is gone or a renewal failed.
    pub async fn lost(&self) {
        self.0.lost().await;
    }

    /// Releases the permit, which passes to the first waiting client.
    ///
    /// # Errors
    /// Fails if the permit could not be released in time. It then expires after its TTL.
    pub async fn release(self) -> Result<(), Error> {
        self.0.release().await
    }
}

impl From<&Permit> for Guard {
    fn from(permit: &Permit) -> Self {
        permit.guard()
    }
}
