//! Locks with fencing tokens.
//!
//! A lock expires if its holder stops renewing it, so a holder that was paused may believe that it
//! has a lock which another one holds by now. The fencing token protects against that: it grows
//! with every grant, and the protected resource refuses a token below the highest it has seen.
//! For writes to Holdfast itself, a [`Guard`] does that.

use std::time::Duration;

use bytes::Bytes;
use holdfast_model::limits::TTL_MAX;
use holdfast_model::{millis, position};
use holdfast_runtime::sleep;
use holdfast_wire::v1;

use crate::call::{Kind, Limit, Plan, Prefer, Target};
use crate::client::{Client, check_deadline};
use crate::error::{Error, LOCK_HELD};
use crate::guard::Guard;
use crate::method;
use crate::options::{with_deadline, with_read_options};
use crate::read::{linearize_if_too_many_points, prefer};
use crate::tenure::{RENEWALS_PER_TTL, Renewed, Tenure, not_renewed, release_timeout};

/// TTL of a lock that does not set one.
const TTL_DEFAULT: Duration = Duration::from_secs(10);
/// Pause after a failed renewal.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Delay before a release is repeated, in case a cancelled acquire request arrives after it.
const OVERTAKEN_PAUSE: Duration = Duration::from_millis(500);

impl Client {
    /// Returns a handle for the lock `name`, which must be 1 to 255 bytes long.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let guard = client.lock("reports/nightly").acquire().await?;
    /// println!("acquired with token {}", guard.fencing_token());
    /// guard.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn lock(&self, name: impl Into<Bytes>) -> Lock {
        let read = self.read_options();
        let name = name.into();
        let value = Bytes::new();
        Lock { client: self.clone(), name, ttl: TTL_DEFAULT, patience: None, value, read }
    }
}

/// A handle for a distributed lock. Created by [`Client::lock`].
#[derive(Clone, Debug)]
#[must_use = "a lock does nothing until it is acquired"]
pub struct Lock {
    client: Client,
    name: Bytes,
    ttl: Duration,
    /// The time for which `acquire` waits; `None` means the client's deadline.
    patience: Option<Duration>,
    value: Bytes,
    read: v1::ReadOptions,
}

/// The state of a lock.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LockState {
    /// Whether the lock is held.
    pub held: bool,
    /// The fencing token of the latest grant.
    pub fencing_token: u64,
    /// The time until the lock expires, unless its holder renews it.
    pub remaining: Duration,
    /// The value that the holder set.
    pub value: Bytes,
    /// The number of waiting clients.
    pub waiters: u64,
}

impl From<v1::LockState> for LockState {
    fn from(state: v1::LockState) -> Self {
        Self {
            held: state.held,
            fencing_token: state.fencing_token,
            remaining: Duration::from_millis(state.remaining_ttl_ms),
            value: state.value,
            waiters: state.waiters,
        }
    }
}

impl Lock {
    with_deadline!();
    with_read_options!();

    /// Sets how long the lock lasts after its last renewal. The default is 10 s, and the minimum is
    /// 1 s.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets a value of at most 1,024 bytes that [`Lock::inspect`] returns while the lock is held.
    pub fn value(mut self, value: impl Into<Bytes>) -> Self {
        self.value = value.into();
        self
    }

    /// Sets how long [`Lock::acquire`] waits, which may exceed 60 s. The default is the deadline.
    /// The wait fails earlier if the cluster is unavailable for minutes.
    pub fn patience(mut self, patience: Duration) -> Self {
        self.patience = Some(patience);
        self
    }

    /// Acquires the lock, waiting for it until the deadline or for its [`Lock::patience`].
    ///
    /// The lock is renewed in the background until the guard is released or dropped. A client that
    /// stops waiting leaves the queue.
    ///
    /// # Errors
    /// * [`Error::Deadline`] if other clients held the lock for the whole time.
    /// * [`Error::Unknown`] if the lock may have been granted. It is then released in the
    ///   background, or expires after its TTL.
    pub async fn acquire(self) -> Result<LockGuard, Error> {
        let limit = self.limit()?;
        let limit = self.patience.map_or(limit, |patience| Limit::after(patience.min(TTL_MAX)));
        let mut acquisition = Acquisition::new(&self);
        // An `Acquisition` releases the lock or its queue entry if it is dropped. Its `confirm`
        // returns the time until which the grant certainly lasts.
        loop {
            if let Ok(grant) = acquisition.acquire(&self, true, limit).await? {
                match acquisition.confirm(grant, limit).await {
                    Ok(ends) => return Ok(LockGuard::new(acquisition, grant.token, ends)),
                    // The lock expired before the response arrived, so queue again.
                    Err(Error::LockNotHeld(_)) => {}
                    Err(error) => return Err(error),
                }
            }
            if limit.deadline.remaining() <= RETRY_DELAY {
                let last = LOCK_HELD.to_owned();
                return Err(Error::Deadline { deadline: limit.total, last });
            }
            sleep(self.client.inner.jitter(RETRY_DELAY)).await;
        }
    }

    /// Acquires the lock if it is free. Otherwise, returns its state without waiting.
    ///
    /// # Errors
    /// Returns the same errors as any request. After [`Error::Unknown`], the lock may have been
    /// granted. It is then released in the background, or expires after its TTL.
    pub async fn try_acquire(self) -> Result<Result<LockGuard, LockState>, Error> {
        let limit = self.limit()?;
        let mut acquisition = Acquisition::new(&self);
        match acquisition.acquire(&self, false, limit).await? {
            Ok(grant) => {
                let ends = acquisition.confirm(grant, limit).await?;
                Ok(Ok(LockGuard::new(acquisition, grant.token, ends)))
            }
            Err(state) => {
                acquisition.needs_release = false;
                Ok(Err(state))
            }
        }
    }

    /// Returns the state of the lock.
    ///
    /// # Errors
    /// Returns the same errors as any read.
    pub async fn inspect(self) -> Result<LockState, Error> {
        let limit = self.limit()?;
        let Self { client, name, mut read, .. } = self;
        linearize_if_too_many_points(&mut read);
        let plan = Plan {
            target: Target::Position(&client.keyspace, position(&name)),
            prefer: prefer(&read),
            kind: Kind::Read,
            limit,
            waits: false,
        };
        let keyspace = client.wire_keyspace();
        let request = v1::LockInspectRequest { keyspace, name, read: Some(read) };
        let response = client.inner.call(&method::LOCK_INSPECT, &request, plan).await;
        let response = response.map_err(|ended| ended.error)?;
        Ok(response.state.map(LockState::from).unwrap_or_default())
    }

    fn limit(&self) -> Result<Limit, Error> {
        check_deadline(self.client.deadline)?;
        Ok(self.client.limit())
    }
}

/// One contender for a lock. Each has its own random owner id, even if two tasks of one client
/// compete. The id makes retries idempotent.
#[derive(Clone, Debug)]
struct Contender {
    client: Client,
    name: Bytes,
    owner: Bytes,
    ttl: Duration,
}

/// A grant as the server reported it.
#[derive(Clone, Copy, Debug)]
struct Grant {
    token: u64,
    /// Monotonic time just before the request was sent.
    sent_at: Duration,
}

impl Contender {
    fn plan(&self, limit: Limit, waits: bool) -> Plan<'_> {
        Plan {
            target: Target::Position(&self.client.keyspace, position(&self.name)),
            prefer: Prefer::Leader,
            kind: Kind::Deduplicated,
            limit,
            waits,
        }
    }

    fn now(&self) -> Duration {
        self.client.inner.environment.clock.monotonic()
    }

    /// Renews the grant and returns the monotonic time at which it expires. That is counted from
    /// before the request, because the response guarantees no more.
    async fn renew(&self, token: u64, limit: Limit) -> Result<Duration, Error> {
        let request = v1::LockKeepAliveRequest {
            keyspace: self.client.wire_keyspace(),
            name: self.name.clone(),
            owner: self.owner.clone(),
            fencing_token: token,
        };
        let sent_at = self.now();
        let plan = self.plan(limit, false);
        let response = self.client.inner.call(&method::LOCK_KEEP_ALIVE, &request, plan).await;
        let response = response.map_err(|ended| ended.error)?;
        Ok(sent_at + Duration::from_millis(response.ttl_ms))
    }

    /// Returns whether the contender held the lock or was queued for it.
    async fn release(&self, token: u64, limit: Limit) -> Result<bool, Error> {
        let request = v1::LockReleaseRequest {
            keyspace: self.client.wire_keyspace(),
            name: self.name.clone(),
            owner: self.owner.clone(),
            fencing_token: token,
        };
        let plan = self.plan(limit, false);
        let response = self.client.inner.call(&method::LOCK_RELEASE, &request, plan).await;
        response.map(|response| response.released).map_err(|ended| ended.error)
    }

    /// Releases the lock or leaves its queue. Returns whether there was anything to release.
    async fn withdraw(&self) -> bool {
        let released = self.release(0, Limit::after(release_timeout(self.ttl))).await;
        released.inspect_err(|error| tracing::debug!(%error, "a lock was left to its TTL"))
            == Ok(true)
    }

    /// Renews the lock until it is lost or must be assumed lost, and returns the reason.
    async fn run_renewals(&self, token: u64, renewed: Renewed) -> Error {
        let mut pause = renewed.left() / RENEWALS_PER_TTL;
        loop {
            renewed.wait(pause).await;
            let left = renewed.left();
            if left.is_zero() {
                return not_renewed();
            }
            pause = match self.renew(token, Limit::after(left)).await {
                Ok(later) => {
                    renewed.until(later);
                    // Based on the remaining time, so that a slow renewal leaves time for the next.
                    renewed.left() / RENEWALS_PER_TTL
                }
                Err(error) => match renewed.pause_after(error, RETRY_DELAY) {
                    Ok(pause) => pause,
                    Err(error) => return error,
                },
            };
        }
    }
}

/// A contender that may hold the lock or be queued. Dropping it undoes both in the background.
#[derive(Debug)]
struct Acquisition {
    contender: Contender,
    /// Whether the server may have a grant or a queue entry that must be released.
    needs_release: bool,
    /// Whether its last request for the lock has no response, and so may still arrive.
    is_in_flight: bool,
}

impl Acquisition {
    fn new(lock: &Lock) -> Self {
        let owner = lock.client.inner.environment.entropy.u128().to_be_bytes();
        let contender = Contender {
            client: lock.client.clone(),
            name: lock.name.clone(),
            owner: Bytes::copy_from_slice(&owner),
            ttl: lock.ttl,
        };
        Self { contender, needs_release: false, is_in_flight: false }
    }

    async fn acquire(
        &mut self,
        lock: &Lock,
        wait: bool,
        limit: Limit,
    ) -> Result<Result<Grant, LockState>, Error> {
        let contender = &self.contender;
        let request = v1::LockAcquireRequest {
            keyspace: contender.client.wire_keyspace(),
            name: contender.name.clone(),
            owner: contender.owner.clone(),
            ttl_ms: millis(lock.ttl),
            wait,
            value: lock.value.clone(),
        };
        let sent_at = contender.now();
        (self.needs_release, self.is_in_flight) = (true, true);
        let plan = contender.plan(limit, wait);
        let response = contender.client.inner.call(&method::LOCK_ACQUIRE, &request, plan).await;
        self.is_in_flight = response.is_err();
        match response {
            Ok(response) if response.acquired => {
                Ok(Ok(Grant { token: response.fencing_token, sent_at }))
            }
            Ok(response) => Ok(Err(response.state.map(LockState::from).unwrap_or_default())),
            Err(ended) => {
                // A refused request leaves neither a grant nor a place in the queue.
                self.needs_release = !ended.error.is_callers();
                Err(ended.error)
            }
        }
    }

    /// Returns the time at which a fresh grant expires. If the server made the caller wait, the
    /// grant may be older than the response, so it is renewed first.
    ///
    /// # Errors
    /// [`Error::LockNotHeld`]: it has expired. [`Error::Unknown`]: it may last for its TTL.
    async fn confirm(&self, grant: Grant, limit: Limit) -> Result<Duration, Error> {
        let ends = grant.sent_at + self.contender.ttl;
        if self.contender.now() < grant.sent_at + self.contender.ttl / RENEWALS_PER_TTL {
            return Ok(ends);
        }
        self.contender.renew(grant.token, limit).await.map_err(|error| match error {
            Error::LockNotHeld(_) | Error::Unknown(_) => error,
            error => Error::Unknown(format!("the lock was granted but not confirmed: {error}")),
        })
    }
}

impl Drop for Acquisition {
    fn drop(&mut self) {
        if !self.needs_release {
            return;
        }
        let (contender, is_in_flight) = (self.contender.clone(), self.is_in_flight);
        self.contender.client.inner.clean_up(async move {
            if !contender.withdraw().await && is_in_flight {
                // Usually the request was just canceled, so `Client::close` does not wait for this.
                contender.client.inner.clone().spawn(async move {
                    sleep(OVERTAKEN_PAUSE).await;
                    contender.withdraw().await;
                });
            }
        });
    }
}

/// An acquired lock. It is renewed in the background, and dropping the guard releases it.
#[derive(Debug)]
#[must_use = "the lock is released when the guard is dropped"]
pub struct LockGuard {
    acquisition: Acquisition,
    token: u64,
    tenure: Tenure,
}

impl LockGuard {
    fn new(acquisition: Acquisition, token: u64, ends: Duration) -> Self {
        let contender = acquisition.contender.clone();
        let renewals = |renewed| async move {
            let reason = contender.run_renewals(token, renewed).await;
            tracing::warn!(name = %contender.name.escape_ascii(), %reason, "lost a lock");
        };
        let tenure = Tenure::begin(&acquisition.contender.client, ends, renewals);
        Self { acquisition, token, tenure }
    }

    /// Returns the fencing token, which is greater than that of every previous grant of this lock.
    ///
    /// Send it with every request to the protected resource. The resource should reject tokens
    /// lower than the highest it has seen.
    pub fn fencing_token(&self) -> u64 {
        self.token
    }

    /// Returns the guard with which a write requires that this grant still holds.
    pub fn guard(&self) -> Guard {
        Guard::of_lock(
            self.acquisition.contender.name.clone(),
            self.token,
            &self.acquisition.contender.owner,
        )
    }

    /// Returns whether the lock is known to be lost, in which case another client may hold it.
    ///
    /// `false` does not prove that the lock is still held, because this process can be paused at
    /// any time.
    pub fn is_lost(&self) -> bool {
        self.tenure.is_over()
    }

    /// Returns how long the lock is guaranteed to be held without another renewal. While renewals
    /// succeed, this is at least about two thirds of the TTL.
    pub fn remaining(&self) -> Duration {
        self.tenure.left()
    }

    /// Waits until the lock is lost, because a renewal was rejected or did not succeed in time.
    pub async fn lost(&self) {
        self.tenure.over().await;
    }

    /// Releases the lock, which passes to the first waiting client.
    ///
    /// # Errors
    /// Fails if the lock could not be released in time. It then expires after its TTL.
    pub async fn release(mut self) -> Result<(), Error> {
        let limit = self.acquisition.contender.client.limit();
        self.acquisition.contender.release(self.token, limit).await?;
        self.acquisition.needs_release = false;
        Ok(())
    }
}

impl From<&LockGuard> for Guard {
    fn from(lock: &LockGuard) -> Self {
        lock.guard()
    }
}
