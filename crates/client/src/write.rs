//! Writing single keys: put, delete, increment, compare and swap.

use std::time::Duration;

use bytes::Bytes;
use holdfast_model::{LeaseId, Revision, millis, position};
use holdfast_wire::v1;

use crate::client::{Client, check_deadline};
use crate::error::Error;
use crate::expiry::{KEPT_TTL_MS, both_ttls, check_put, check_ttl, nonzero_millis};
use crate::guard::{Guard, home_and_condition};
use crate::method;
use crate::older_servers;
use crate::operation::Operation;
use crate::options::{awaitable, with_condition, with_deadline, with_guard};
use crate::types::{Condition, Entry, Origin};

impl Client {
    /// Sets `key` to `value`.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// use std::time::Duration;
    ///
    /// let written = client.put("session/7", "new").ttl(Duration::from_secs(60)).await?;
    /// let again = client.put("session/7", "active").if_revision(written.revision).await?;
    /// if !again.applied {
    ///     println!("another client was faster: {:?}", again.current);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Put {
        Put {
            client: self.clone(),
            key: key.into(),
            value: value.into(),
            ttl: None,
            initial_ttl: None,
            lease: LeaseId(0),
            keep_expiry: false,
            condition: None,
            guard: None,
            return_previous: false,
        }
    }

    /// Sets `key` to `new` if its current value is `expected` (compare-and-swap).
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let answer = client.cas("config/color", "blue", "green").await?;
    /// match (answer.applied, answer.current) {
    ///     (true, _) => println!("swapped at revision {}", answer.revision),
    ///     (false, Some(entry)) => println!("the current value is {:?}", entry.value),
    ///     (false, None) => println!("there is no such key"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn cas(
        &self,
        key: impl Into<Bytes>,
        expected: impl Into<Bytes>,
        new: impl Into<Bytes>,
    ) -> Put {
        self.put(key, new).if_value(expected)
    }

    /// Deletes `key`. If the key does not exist, the request succeeds and `deleted` is 0.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let answer = client.delete("session/7").return_previous().await?;
    /// println!("deleted {}, previous entry: {:?}", answer.deleted, answer.previous);
    /// # Ok(())
    /// # }
    /// ```
    pub fn delete(&self, key: impl Into<Bytes>) -> Delete {
        let key = key.into();
        let client = self.clone();
        Delete { client, key, condition: None, guard: None, return_previous: false }
    }

    /// Atomically adds `delta` to the decimal integer stored at `key`. A missing key counts as 0.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let answer = client.increment("visits", 1).await?;
    /// println!("visitor number {}", answer.value);
    /// # Ok(())
    /// # }
    /// ```
    pub fn increment(&self, key: impl Into<Bytes>, delta: i64) -> Increment {
        let (client, key) = (self.clone(), key.into());
        Increment { client, key, delta, ttl: None, initial_ttl: None, guard: None }
    }
}

/// A put request. Created by [`Client::put`] and [`Client::cas`].
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Put {
    client: Client,
    key: Bytes,
    value: Bytes,
    ttl: Option<Duration>,
    initial_ttl: Option<Duration>,
    lease: LeaseId,
    keep_expiry: bool,
    /// A condition on the current state of the key.
    condition: Option<Condition>,
    /// A grant of a lock that must still hold when the write is applied.
    guard: Option<Guard>,
    return_previous: bool,
}

/// The response to a put or a compare-and-swap.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PutAnswer {
    /// Whether the value was written. If `false`, the condition failed and nothing changed.
    pub applied: bool,
    /// The current entry if the condition failed, or `None` if the key does not exist.
    pub current: Option<Entry>,
    /// The replaced entry, if it was requested and the write was applied. It is missing if a retry
    /// found the write already applied.
    pub previous: Option<Entry>,
    /// The revision of the write, if it was applied.
    pub revision: Revision,
    /// The revision at which the key was created, if the write was applied.
    pub create_revision: Revision,
    /// The number of writes to the key since it was created, if the write was applied.
    pub version: u64,
    /// The node that responded, and the point in history at which the write happened.
    pub origin: Origin,
}

impl Put {
    with_deadline!();
    with_condition!();
    with_guard!();

    /// Makes the key expire after `ttl`, which must be between 1 s and ten years.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Makes the key expire after `ttl` if the put creates it. An existing key keeps its TTL or
    /// lease. Cannot be combined with another option for the expiry, and requires cluster
    /// version 7.
    pub fn initial_ttl(mut self, ttl: Duration) -> Self {
        self.initial_ttl = Some(ttl);
        self
    }

    /// Attaches the key to a lease, so that it is deleted when the lease expires or is revoked.
    /// Cannot be combined with a TTL.
    pub fn lease(mut self, lease: LeaseId) -> Self {
        self.lease = lease;
        self
    }

    /// Keeps the TTL or lease of the key, which a put otherwise removes. If the key does not exist,
    /// the put is not applied. Cannot be combined with a TTL or a lease, and requires cluster
    /// version 6.
    pub fn keep_expiry(mut self) -> Self {
        self.keep_expiry = true;
        self
    }

    /// Includes the replaced entry in the response.
    pub fn return_previous(mut self) -> Self {
        self.return_previous = true;
        self
    }

    /// Sends the request.
    ///
    /// # Errors
    /// After [`Error::Unknown`], the value may have been written. After any other error, it was not
    /// written and never will be.
    pub async fn send(self) -> Result<PutAnswer, Error> {
        check_deadline(self.client.deadline)?;
        let Self { client, key, value, ttl, lease, keep_expiry, return_previous, .. } = self;
        let initial_ttl_ms = self.initial_ttl.map_or(0, nonzero_millis);
        let ttl_ms = ttl.map(millis).or(KEPT_TTL_MS.filter(|_| keep_expiry || initial_ttl_ms != 0));
        let lease_id = lease.0;
        check_put(&v1::TxnPut { ttl_ms, lease_id, keep_expiry, initial_ttl_ms, ..<_>::default() })?;
        let (place, condition) = home_and_condition(&key, self.guard, self.condition);
        let request = v1::PutRequest {
            keyspace: client.wire_keyspace(),
            key,
            value,
            ttl_ms,
            lease_id,
            condition,
            return_previous,
            session: None,
            direct: client.inner.config.direct,
            keep_expiry,
            initial_ttl_ms,
        };
        let limit = client.limit();
        let response = client.mutate(&method::PUT, request, place, limit).await;
        let response = explained(response, self.initial_ttl)?;
        Ok(PutAnswer {
            applied: response.applied,
            current: response.current.map(Entry::from),
            previous: response.previous.map(Entry::from),
            revision: Revision(response.revision),
            create_revision: Revision(response.create_revision),
            version: response.version,
            origin: Origin::from(response.header.as_ref()),
        })
    }
}

awaitable!(Put => PutAnswer, send);

/// A delete request. Created by [`Client::delete`].
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Delete {
    client: Client,
    key: Bytes,
    condition: Option<Condition>,
    guard: Option<Guard>,
    return_previous: bool,
}

/// The response to a delete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteAnswer {
    /// Whether the delete was applied. If `false`, the condition failed and nothing changed.
    pub applied: bool,
    /// The current entry if the condition failed, or `None` if the key does not exist.
    pub current: Option<Entry>,
    /// The deleted entry, if it was requested and the delete was applied. It is missing if a retry
    /// found the delete already applied.
    pub previous: Option<Entry>,
    /// The number of keys deleted.
    pub deleted: u64,
    /// The node that responded, and the point in history at which the delete happened.
    pub origin: Origin,
}

impl Delete {
    with_deadline!();
    with_condition!();
    with_guard!();

    /// Includes the deleted entry in the response.
    pub fn return_previous(mut self) -> Self {
        self.return_previous = true;
        self
    }

    /// Sends the request.
    ///
    /// # Errors
    /// After [`Error::Unknown`], the key may have been deleted. After any other error, it was not
    /// deleted and never will be.
    pub async fn send(self) -> Result<DeleteAnswer, Error> {
        check_deadline(self.client.deadline)?;
        let Self { client, key, condition, guard, return_previous } = self;
        let (place, condition) = home_and_condition(&key, guard, condition);
        let request = v1::DeleteRequest {
            keyspace: client.wire_keyspace(),
            key,
            condition,
            return_previous,
            session: None,
            direct: client.inner.config.direct,
            prefix: false,
        };
        let limit = client.limit();
        let response = client.mutate(&method::DELETE, request, place, limit).await?;
        Ok(DeleteAnswer {
            applied: response.applied,
            current: response.current.map(Entry::from),
            previous: response.previous.map(Entry::from),
            deleted: response.deleted,
            origin: Origin::from(response.header.as_ref()),
        })
    }
}

awaitable!(Delete => DeleteAnswer, send);

/// An increment request. Created by [`Client::increment`].
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Increment {
    client: Client,
    key: Bytes,
    delta: i64,
    ttl: Option<Duration>,
    initial_ttl: Option<Duration>,
    guard: Option<Guard>,
}

/// The response to an increment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct IncrementAnswer {
    /// The value after the increment.
    pub value: i64,
    /// The key's revision after the increment.
    pub revision: Revision,
    /// The node that responded, and the point in history at which the increment happened.
    pub origin: Origin,
}

impl Increment {
    with_deadline!();
    with_guard!();

    /// Makes the key expire after `ttl`, which must be between 1 s and ten years. Every increment
    /// restarts it. With a guard, this requires cluster version 7.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Makes the key expire after `ttl` if the increment creates it. An existing key keeps its TTL
    /// or lease. Cannot be combined with a TTL, and requires cluster version 7.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let window = std::time::Duration::from_secs(60);
    /// let requests = client.increment("rate/ann", 1).initial_ttl(window).await?.value;
    /// println!("allowed: {}", requests <= 100);
    /// # Ok(())
    /// # }
    /// ```
    pub fn initial_ttl(mut self, ttl: Duration) -> Self {
        self.initial_ttl = Some(ttl);
        self
    }

    /// Sends the request.
    ///
    /// # Errors
    /// * [`Error::NotANumber`] if the value is not an integer, or the sum would overflow 64 bits.
    /// * [`Error::Unknown`] if the increment may have been applied (at most once). After any other
    ///   error, it was not applied and never will be.
    pub async fn send(mut self) -> Result<IncrementAnswer, Error> {
        check_deadline(self.client.deadline)?;
        if self.ttl.is_some() && self.initial_ttl.is_some() {
            return Err(both_ttls());
        }
        self.initial_ttl.map(check_ttl).transpose()?;
        if let Some(guard) = self.guard.take() {
            return Box::pin(self.in_transaction(guard)).await;
        }
        let Self { client, key, delta, ttl, initial_ttl, .. } = self;
        let place = position(&key);
        let request = v1::IncrementRequest {
            keyspace: client.wire_keyspace(),
            key,
            delta,
            ttl_ms: ttl.map(millis).or(initial_ttl.and(KEPT_TTL_MS)),
            session: None,
            direct: client.inner.config.direct,
            initial_ttl_ms: initial_ttl.map_or(0, millis),
        };
        let limit = client.limit();
        let response = client.mutate(&method::INCREMENT, request, place, limit).await;
        let response = explained(response, initial_ttl)?;
        Ok(IncrementAnswer {
            value: response.value,
            revision: Revision(response.revision),
            origin: Origin::from(response.header.as_ref()),
        })
    }

    /// Sends the increment as a transaction, because its own request has no guard.
    async fn in_transaction(self, guard: Guard) -> Result<IncrementAnswer, Error> {
        let step = match self.ttl {
            Some(ttl) => Operation::increment_with_ttl(self.key, self.delta, ttl),
            None => Operation::increment(self.key, self.delta),
        };
        let step = self.initial_ttl.into_iter().fold(step, Operation::initial_ttl);
        let ran = self.client.txn().guard(guard).then(step).execute().await?;
        let [result] = ran.results.as_slice() else {
            return Err(Error::Malformed(format!("{} results for one key", ran.results.len())));
        };
        // The header is of the guard's range, but later reads need the point of the key's.
        let origin = Origin::from(ran.header.as_ref());
        let changed = ran.points.iter().find(|at| !ran.unchanged_range_ids.contains(&at.range_id));
        let origin = Origin { point: changed.map_or(origin.point, Into::into), ..origin };
        Ok(IncrementAnswer { value: result.value, revision: Revision(ran.revision), origin })
    }
}

awaitable!(Increment => IncrementAnswer, send);

/// Explains the error with which an older server rejects a write that has an `initial_ttl`.
fn explained<S>(response: Result<S, Error>, initial_ttl: Option<Duration>) -> Result<S, Error> {
    if initial_ttl.is_some() { response.map_err(older_servers::explain) } else { response }
}
