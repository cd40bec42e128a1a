//! Writing single keys: put, delete, increment, compare and swap.

use std::time::Duration;

use bytes::Bytes;
use holdfast_model::{LeaseId, Revision, millis, position};
use holdfast_wire::v1;

use crate::client::{Client, check_deadline};
use crate::error::Error;
use crate::guard::{Guard, home_and_condition};
use crate::method;
use crate::operation::{KEPT_TTL_MS, Operation, check_expiry};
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
        Increment { client: self.clone(), key: key.into(), delta, ttl: None, guard: None }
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
        let ttl_ms = ttl.map(millis).or(KEPT_TTL_MS.filter(|_| keep_expiry));
        check_expiry(keep_expiry, ttl_ms, lease.0)?;
        let (place, condition) = home_and_condition(&key, self.guard, self.condition);
        let request = v1::PutRequest {
            keyspace: client.wire_keyspace(),
            key,
            value,
            ttl_ms,
            lease_id: lease.0,
            condition,
            return_previous,
            session: None,
            direct: client.inner.config.direct,
            keep_expiry,
            initial_ttl_ms: 0,
        };
        let limit = client.limit();
        let response = client.mutate(&method::PUT, request, place, limit).await?;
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

    /// Makes the key expire after `ttl`, which must be between 1 s and ten years. Cannot be
    /// combined with a guard.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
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
        if let Some(guard) = self.guard.take() {
            return Box::pin(self.in_transaction(guard)).await;
        }
        let Self { client, key, delta, ttl, .. } = self;
        let place = position(&key);
        let request = v1::IncrementRequest {
            keyspace: client.wire_keyspace(),
            key,
            delta,
            ttl_ms: ttl.map(millis),
            session: None,
            direct: client.inner.config.direct,
            initial_ttl_ms: 0,
        };
        let limit = client.limit();
        let response = client.mutate(&method::INCREMENT, request, place, limit).await?;
        Ok(IncrementAnswer {
            value: response.value,
            revision: Revision(response.revision),
            origin: Origin::from(response.header.as_ref()),
        })
    }

    /// Sends the increment as a transaction, because its own request has no guard.
    async fn in_transaction(self, guard: Guard) -> Result<IncrementAnswer, Error> {
        if self.ttl.is_some() {
            let text = "a guarded increment cannot set a TTL; it keeps the expiry of the key";
            return Err(Error::Invalid(text.to_owned()));
        }
        let txn = self.client.txn().guard(guard).then(Operation::increment(self.key, self.delta));
        let ran = txn.execute().await?;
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
