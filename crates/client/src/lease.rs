//! Leases: keys that exist as long as their lease is renewed.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::select;
use holdfast_model::{LeaseId, millis, position};
use holdfast_runtime::BoxFuture;
use holdfast_wire::v1;

use crate::call::{Kind, Limit, Plan, Prefer, Target};
use crate::client::{Client, check_deadline};
use crate::error::Error;
use crate::method;
use crate::options::{awaitable, with_deadline};
use crate::tenure::{RENEWALS_PER_TTL, Renewed, Tenure, not_renewed, release_timeout};

/// Pause after a failed renewal.
const RETRY_DELAY: Duration = Duration::from_millis(200);

impl Client {
    /// Requests a lease that expires `ttl` after its last renewal. The TTL must be between 1 s and
    /// ten years.
    ///
    /// Keys that are attached to a lease are deleted when it expires. `key` determines the range
    /// (shard) of the lease. You can attach any key, and those with the same `{tag}` (the part in
    /// braces) are the fastest. Before cluster version 7, you can attach only those.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// use std::time::Duration;
    ///
    /// let lease = client.grant_lease("{worker-7}", Duration::from_secs(10)).await?;
    /// client.put("{worker-7}/address", "10.0.0.7").lease(lease.id()).await?;
    /// let alive = lease.keep_alive();
    /// // The lease is renewed for as long as `alive` exists.
    /// drop(alive);
    /// # Ok(())
    /// # }
    /// ```
    pub fn grant_lease(&self, key: impl Into<Bytes>, ttl: Duration) -> GrantLease {
        GrantLease { client: self.clone(), key: key.into(), ttl, id: LeaseId(0) }
    }

    /// Returns a handle for an existing lease, such as one that was granted to another client or
    /// before a restart.
    pub fn lease(&self, id: LeaseId) -> Lease {
        // The time until which the lease is certain to live is not known yet.
        let ends = KnownExpiry::default();
        Lease { client: self.clone(), id, ttl: Duration::ZERO, ends }
    }
}

/// A request for a new lease. Created by [`Client::grant_lease`].
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct GrantLease {
    client: Client,
    key: Bytes,
    ttl: Duration,
    id: LeaseId,
}

impl GrantLease {
    with_deadline!();

    /// Sets the id of the lease. By default, the server chooses it.
    ///
    /// The upper 32 bits of the id must equal those of the key's hash, because the id determines
    /// the range of the lease (see [`LeaseId::new`]).
    pub fn id(mut self, id: LeaseId) -> Self {
        self.id = id;
        self
    }

    /// Sends the request. If the future is dropped, a lease whose id the server chooses is revoked
    /// in the background.
    ///
    /// # Errors
    /// * [`Error::AlreadyExists`] if the id is in use.
    /// * [`Error::Unknown`] if the lease may have been granted. It then expires after its TTL.
    ///   After any other error, it was not granted.
    pub async fn send(self) -> Result<Lease, Error> {
        check_deadline(self.client.deadline)?;
        if self.id != LeaseId(0) {
            return Box::pin(self.grant()).await;
        }
        let mut pending = PendingGrant { client: self.client.clone(), request: None };
        let granted = pending.request.insert(Box::pin(self.grant())).await;
        pending.request = None;
        granted
    }

    async fn grant(self) -> Result<Lease, Error> {
        let Self { client, key, ttl, id } = self;
        let place = position(&key);
        let request = v1::LeaseGrantRequest {
            keyspace: client.wire_keyspace(),
            ttl_ms: millis(ttl),
            key,
            lease_id: id.0,
            session: None,
        };
        let limit = client.limit();
        let sent_at = client.inner.environment.clock.monotonic();
        // `mutate` routes by the key's hash, `place`, and deduplicates retries.
        let response = client.mutate(&method::LEASE_GRANT, request, place, limit).await?;
        let id = LeaseId(response.lease_id);
        let ttl = Duration::from_millis(response.ttl_ms);
        let ends = KnownExpiry::default();
        // The TTL is counted from when the request was sent, so the lease certainly lives until
        // then.
        ends.move_to(sent_at + ttl);
        Ok(Lease { client, id, ttl, ends })
    }
}

awaitable!(GrantLease => Lease, send);

/// A request for a lease that is in flight. Only its response has the id, so if the caller stops
/// waiting, the request is completed in order to revoke the lease.
struct PendingGrant {
    client: Client,
    request: Option<BoxFuture<'static, Result<Lease, Error>>>,
}

impl Drop for PendingGrant {
    fn drop(&mut self) {
        let Some(request) = self.request.take() else { return };
        self.client.inner.clean_up(async move {
            if let Ok(lease) = request.await {
                lease.give_up().await;
            }
        });
    }
}

/// The state of a lease.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeaseState {
    /// The TTL with which the lease was granted.
    pub granted: Duration,
    /// The time until the lease expires, unless it is renewed.
    pub remaining: Duration,
    /// The keys attached to the lease, if they were requested.
    pub keys: Vec<Bytes>,
}

/// A handle for a lease. Dropping the handle has no effect: the lease lasts until it expires or is
/// revoked.
#[derive(Clone, Debug)]
pub struct Lease {
    client: Client,
    id: LeaseId,
    ttl: Duration,
    /// Shared by all clones, so that each learns of the renewals of the others.
    ends: KnownExpiry,
}

/// Monotonic time in milliseconds until which the lease certainly lives; 0 = unknown.
#[derive(Clone, Debug, Default)]
struct KnownExpiry(Arc<AtomicU64>);

impl KnownExpiry {
    fn get(&self) -> Duration {
        Duration::from_millis(self.0.load(Ordering::Relaxed))
    }

    /// Extends the known end to `ends`; never shortens it.
    fn move_to(&self, ends: Duration) {
        self.0.fetch_max(millis(ends), Ordering::Relaxed);
    }

    /// Records that the lease has ended.
    fn forget(&self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

impl Lease {
    /// Returns the id of the lease, for use with [`crate::Put::lease`].
    pub fn id(&self) -> LeaseId {
        self.id
    }

    /// Returns the TTL with which the lease was granted, or zero for a handle from
    /// [`Client::lease`].
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    pub(crate) fn client(&self) -> &Client {
        &self.client
    }

    /// Renews the lease once, and returns the time until it expires.
    ///
    /// # Errors
    /// * [`Error::LeaseNotFound`] if the lease has expired or was revoked. Its keys have been
    ///   deleted. After a restore or a recovery that may have changed its keys, a lease cannot be
    ///   renewed either, and its keys remain until it expires.
    /// * [`Error::Deadline`] if the cluster did not respond in time. Retry before the lease
    ///   expires.
    pub async fn renew(&self) -> Result<Duration, Error> {
        self.renew_within(self.client.limit()).await
    }

    async fn renew_within(&self, limit: Limit) -> Result<Duration, Error> {
        // The server handles renewals on a stream, but a single renewal works as a unary request.
        let request = v1::LeaseKeepAliveRequest {
            keyspace: self.client.wire_keyspace(),
            lease_id: self.id.0,
        };
        let plan = Plan {
            target: Target::Position(&self.client.keyspace, self.id.position()),
            prefer: Prefer::Leader,
            // A second renewal has the same effect as one, so an unknown outcome can be retried.
            kind: Kind::Read,
            limit,
            waits: false,
        };
        // The expiry is counted from before the request, because the response guarantees no more.
        let sent_at = self.client.inner.environment.clock.monotonic();
        let response = self.client.inner.call(&method::LEASE_KEEP_ALIVE, &request, plan).await;
        match response.map_err(|ended| ended.error)?.ttl_ms {
            0 => {
                self.ends.forget();
                Err(Error::LeaseNotFound(self.id.to_string()))
            }
            ttl_ms => {
                let ttl = Duration::from_millis(ttl_ms);
                self.ends.move_to(sent_at + ttl);
                Ok(ttl)
            }
        }
    }

    /// Renews the lease in the background, three times per TTL, until the returned value is
    /// dropped.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn keep_alive(&self) -> KeepAlive {
        let now = self.client.inner.environment.clock.monotonic();
        let known = self.ends.get();
        if known > now {
            return self.keep_alive_until(known, true);
        }
        // The remaining time is unknown, or others have renewed the lease since. The first renewal
        // may take as long as the deadline.
        self.keep_alive_until(now + self.client.deadline, false)
    }

    /// As [`Lease::keep_alive`], but the lease counts as lost as soon as its known end has passed.
    /// For exclusive grants, which two clients must never believe to hold at the same time.
    pub(crate) fn keep_claim(&self) -> KeepAlive {
        self.keep_alive_until(self.ends.get(), true)
    }

    /// As [`Lease::keep_claim`], but the lease also counts as lost when `loss` completes.
    pub(crate) fn keep_claim_unless(
        &self,
        loss: impl Future<Output = ()> + Send + 'static,
    ) -> KeepAlive {
        let lease = self.clone();
        KeepAlive(Tenure::begin(&self.client, self.ends.get(), move |renewed| async move {
            select(pin!(lease.run_renewals(renewed, true)), pin!(loss)).await;
        }))
    }

    fn keep_alive_until(&self, ends: Duration, is_known: bool) -> KeepAlive {
        let lease = self.clone();
        let renewals = move |renewed| async move { lease.run_renewals(renewed, is_known).await };
        KeepAlive(Tenure::begin(&self.client, ends, renewals))
    }

    /// Renews the lease until it has ended or must be assumed to have ended. The first renewal
    /// follows at once if the remaining time is unknown.
    async fn run_renewals(&self, renewed: Renewed, is_known: bool) {
        let reason = self.renew_until_lost(renewed, is_known).await;
        tracing::warn!(lease = %self.id, %reason, "lost a lease");
    }

    async fn renew_until_lost(&self, renewed: Renewed, is_known: bool) -> Error {
        let clock = &self.client.inner.environment.clock;
        let mut pause = if is_known { renewed.left() / RENEWALS_PER_TTL } else { Duration::ZERO };
        loop {
            renewed.wait(pause).await;
            // Another clone may have renewed it.
            if self.ends.get() > clock.monotonic() {
                renewed.ends_at(self.ends.get());
            }
            let left = renewed.left();
            if left.is_zero() {
                return not_renewed();
            }
            match self.renew_within(Limit::after(left)).await {
                Ok(_) => {
                    // The end may become earlier: the first one may have been a guess.
                    renewed.ends_at(self.ends.get());
                    pause = renewed.left() / RENEWALS_PER_TTL;
                }
                Err(error) => match renewed.pause_after(error, RETRY_DELAY) {
                    Ok(next) => pause = next,
                    Err(error) => return error,
                },
            }
        }
    }

    /// Revokes the lease, deletes all keys attached to it, and returns their number.
    ///
    /// # Errors
    /// * [`Error::LeaseNotFound`] if the lease does not exist.
    /// * [`Error::Unknown`] if the lease may have been revoked.
    pub async fn revoke(self) -> Result<u64, Error> {
        let patience = self.client.deadline;
        self.revoke_within(patience).await
    }

    /// Revokes the lease of a holder that is gone.
    pub(crate) async fn give_up(self) {
        let patience = release_timeout(self.ttl);
        if let Err(error) = self.revoke_within(patience).await {
            tracing::debug!(%error, "a lease was left to its TTL");
        }
    }

    pub(crate) async fn revoke_within(self, patience: Duration) -> Result<u64, Error> {
        let request = v1::LeaseRevokeRequest {
            keyspace: self.client.wire_keyspace(),
            lease_id: self.id.0,
            session: None,
        };
        let place = self.id.position();
        let limit = Limit::after(patience);
        let response = self.client.mutate(&method::LEASE_REVOKE, request, place, limit).await?;
        Ok(response.deleted)
    }

    /// Returns the state of the lease, or `None` if it no longer exists. If `keys` is `true`, the
    /// state includes the attached keys.
    ///
    /// # Errors
    /// Returns the same errors as any read.
    pub async fn state(&self, keys: bool) -> Result<Option<LeaseState>, Error> {
        let keyspace = self.client.wire_keyspace();
        let request = v1::LeaseTimeToLiveRequest { keyspace, lease_id: self.id.0, keys };
        let plan = Plan {
            target: Target::Position(&self.client.keyspace, self.id.position()),
            prefer: Prefer::Leader,
            kind: Kind::Read,
            limit: self.client.limit(),
            waits: false,
        };
        let response = self.client.inner.call(&method::LEASE_TIME_TO_LIVE, &request, plan).await;
        let response = response.map_err(|ended| ended.error)?;
        Ok(response.found.then(|| LeaseState {
            granted: Duration::from_millis(response.granted_ttl_ms),
            remaining: Duration::from_millis(response.remaining_ttl_ms),
            keys: response.keys,
        }))
    }
}

/// A guard that renews a lease in the background until it is dropped. Created by
/// [`Lease::keep_alive`].
#[derive(Debug)]
pub struct KeepAlive(Tenure);

impl KeepAlive {
    /// Returns whether the lease has expired, was revoked, or could not be renewed in time.
    pub fn is_lost(&self) -> bool {
        self.0.is_over()
    }

    /// Returns how long the lease is guaranteed to last without another renewal.
    pub fn remaining(&self) -> Duration {
        self.0.left()
    }

    /// Waits until the lease has expired, was revoked, or could not be renewed in time.
    pub async fn lost(&self) {
        self.0.over().await;
    }
}
