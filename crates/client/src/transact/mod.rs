//! Optimistic transactions, which run a closure again after a conflict.
//!
//! Writes are buffered until the commit. Every request checks that all earlier reads are unchanged:
//! a key by its revision, and a scanned prefix by its *digest*, a hash of its keys and revisions.
//! All reads are therefore valid at the moment of the last request, and the closure never sees a
//! state that did not exist.

mod reads;
mod writes;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use holdfast_model::LeaseId;
use parking_lot::Mutex;

use crate::client::Client;
use crate::contention::Contender;
use crate::error::{Error, READS_CHANGED};
use crate::guard::Guard;
use crate::txn::Txn;
use crate::types::ReadLevel;
use reads::Reads;
use writes::{Expiry, Writes};

impl Client {
    /// Runs `body` as a strictly serializable transaction on any keys, and returns its result.
    ///
    /// The writes are applied atomically after `body` has returned `Ok`. If a key that it has read
    /// changes before that, `body` runs again, so it should have no other effects. Its reads and
    /// writes are limited to 128 together, where a scanned or deleted prefix counts as one.
    ///
    /// After a conflict, the calls of this client and its clones take turns for the key, in the
    /// order of their arrival. A call that keeps its turn for a second no longer blocks the others.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let transfer = client.transact(|mut tx| async move {
    ///     if tx.increment("accounts/ann", -30).await? < 0 {
    ///         return Err("insufficient funds".into());
    ///     }
    ///     tx.increment("accounts/bob", 30).await?;
    ///     Ok(())
    /// });
    /// transfer.await
    /// # }
    /// ```
    ///
    /// # Errors
    /// * [`Error::Unknown`] if the writes may have been applied; `body` does not run again. After
    ///   any other error, nothing was written.
    /// * [`Error::Deadline`] with [`Error::is_contention`] if conflicts last until the client's
    ///   deadline. A run that has begun by then is completed, and each of its requests has the full
    ///   time limit.
    /// * The error of `body`, or of [`Txn::send`].
    pub async fn transact<T, E, F>(&self, mut body: impl FnMut(Transaction) -> F) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        let contender = Arc::new(Contender::new(self, READS_CHANGED));
        loop {
            let shared = Arc::<Mutex<State>>::default();
            let run = body(Transaction {
                client: self.clone(),
                state: shared.clone(),
                contender: Arc::downgrade(&contender),
            });
            let result = contender.enclose(run).await;
            let state = std::mem::take(&mut *shared.lock());
            let changed = state.reads.changed_by(&state.writes);
            let contended = changed.first().or(state.smallest_key.as_ref()).cloned();
            // The closure may have replaced or ignored the error of a conflict.
            if !state.has_conflict {
                let value = result?;
                if state.commit(self).await? {
                    contender.after_success(|key| changed.contains(key));
                    return Ok(value);
                }
            }
            tracing::debug!("repeating a transaction after a conflict");
            contender.after_conflict(&contended.unwrap_or_default()).await?;
        }
    }
}

/// The reads and writes of one run of the closure of [`Client::transact`]. Reads see its earlier
/// writes. Do not keep it after the closure has returned.
///
/// A TTL must be between 1 s and ten years, or the transaction fails at its commit.
#[derive(Debug)]
pub struct Transaction {
    client: Client,
    /// Shared with [`Client::transact`], because the closure owns the transaction.
    state: Arc<Mutex<State>>,
    /// Weak, so that a transaction that outlives its call does not keep the turn.
    contender: Weak<Contender>,
}

impl Transaction {
    /// Returns the value of `key`, or `None` if it does not exist.
    ///
    /// # Errors
    /// See [`Transaction::get_many`].
    pub async fn get(&mut self, key: impl Into<Bytes>) -> Result<Option<Bytes>, Error> {
        Ok(self.values(vec![key.into()]).await?.pop().flatten())
    }

    /// Returns the values of `keys` in their order, with at most one request.
    ///
    /// # Errors
    /// Those of [`GetTogether::send`](crate::GetTogether::send), and [`Error::Unavailable`] after a
    /// conflict. Return the error from the closure.
    pub fn get_many<K: Into<Bytes>>(
        &mut self,
        keys: impl IntoIterator<Item = K>,
    ) -> impl Future<Output = Result<Vec<Option<Bytes>>, Error>> + Send {
        self.values(keys.into_iter().map(Into::into).collect())
    }

    /// Returns all keys that start with `prefix` and their values, in key order.
    ///
    /// The closure runs again if a key with the prefix is created, changed or deleted before the
    /// commit. Later reads under the prefix need no request. Requires cluster version 7.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let booking = client.transact(|mut tx| async move {
    ///     let has_seat = tx.scan("seats/").await?.len() < 20;
    ///     if has_seat {
    ///         tx.put("seats/ann", "booked");
    ///     }
    ///     Ok::<_, holdfast_client::Error>(has_seat)
    /// });
    /// println!("booked: {}", booking.await?);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    /// [`Error::TooLarge`] if the scans of the transaction cover more than 100,000 keys together,
    /// and those of [`Transaction::get_many`].
    pub async fn scan(&mut self, prefix: impl Into<Bytes>) -> Result<Vec<(Bytes, Bytes)>, Error> {
        let prefix = prefix.into();
        if !self.state.lock().knows_prefix(&prefix) {
            self.before_read(std::slice::from_ref(&prefix)).await?;
            let scan = self.state.lock().reads.plan_scan(prefix.clone());
            let entries = scan.run(&self.client).await?;
            let mut state = self.state.lock();
            if !entries.is_some_and(|entries| state.reads.add_prefix(prefix.clone(), entries)) {
                return Err(state.conflict());
            }
        }
        Ok(self.state.lock().pairs(&prefix))
    }

    /// Sets `key` to `value`, without a TTL or lease.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.put_with(key.into(), value.into(), Expiry::Never);
    }

    /// Sets `key` to `value`, and makes it expire after `ttl`.
    pub fn put_with_ttl(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>, ttl: Duration) {
        self.put_with(key.into(), value.into(), Expiry::Ttl(ttl));
    }

    /// Sets `key` to `value`. If that creates the key, it expires after `ttl`; otherwise it keeps
    /// its TTL or lease. Requires cluster version 7.
    pub fn put_with_initial_ttl(
        &mut self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        ttl: Duration,
    ) {
        self.put_with(key.into(), value.into(), Expiry::InitialTtl(ttl));
    }

    /// Sets `key` to `value`, and attaches it to `lease`.
    pub fn put_with_lease(
        &mut self,
        key: impl Into<Bytes>,
        value: impl Into<Bytes>,
        lease: LeaseId,
    ) {
        self.put_with(key.into(), value.into(), Expiry::Lease(lease));
    }

    /// Sets `key` to `value`, and keeps its TTL or lease. If the key does not exist, the
    /// transaction fails with [`Error::FailedPrecondition`]. Requires cluster version 6.
    pub fn put_keeping_expiry(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.put_with(key.into(), value.into(), Expiry::Keep);
    }

    /// Requires that a grant of a lock, a leadership or a permit still holds at the commit.
    /// Otherwise the transaction fails with [`Error::LockNotHeld`], and the closure does not run
    /// again. A transaction has one [`Guard`], so this replaces an earlier one.
    pub fn guard(&mut self, guard: impl Into<Guard>) {
        self.state.lock().guard = Some(guard.into());
    }

    /// Deletes `key`.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.state.lock().writes.delete(key.into());
    }

    /// Deletes every key that starts with `prefix`, including those that this transaction has
    /// written so far.
    ///
    /// Later puts replace the contents of the prefix, which requires cluster version 7. With an
    /// empty prefix or more than 100,000 keys, the transaction fails with [`Error::Invalid`].
    pub fn delete_prefix(&mut self, prefix: impl Into<Bytes>) {
        self.state.lock().writes.delete_prefix(prefix.into());
    }

    /// Reads the decimal integer at `key`, adds `delta`, and returns the sum. A missing key counts
    /// as 0. The key keeps its TTL or lease.
    ///
    /// # Errors
    /// [`Error::NotANumber`] if the value is not an integer or a sum would overflow 64 bits, and
    /// those of [`Transaction::get_many`].
    pub async fn increment(&mut self, key: impl Into<Bytes>, delta: i64) -> Result<i64, Error> {
        self.increment_with(key.into(), delta, Expiry::Keep).await
    }

    /// Like [`Transaction::increment`], and makes the key expire after `ttl`. It keeps its lease,
    /// so the transaction fails with [`Error::Invalid`] if it also puts a key that has one.
    ///
    /// # Errors
    /// See [`Transaction::increment`].
    pub async fn increment_with_ttl(
        &mut self,
        key: impl Into<Bytes>,
        delta: i64,
        ttl: Duration,
    ) -> Result<i64, Error> {
        self.increment_with(key.into(), delta, Expiry::Ttl(ttl)).await
    }

    /// Like [`Transaction::increment`]. If that creates the key, it expires after `ttl`.
    ///
    /// # Errors
    /// See [`Transaction::increment`].
    pub async fn increment_with_initial_ttl(
        &mut self,
        key: impl Into<Bytes>,
        delta: i64,
        ttl: Duration,
    ) -> Result<i64, Error> {
        self.increment_with(key.into(), delta, Expiry::InitialTtl(ttl)).await
    }

    fn put_with(&mut self, key: Bytes, value: Bytes, expiry: Expiry) {
        self.state.lock().writes.put(key, value, expiry);
    }

    async fn increment_with(
        &mut self,
        key: Bytes,
        delta: i64,
        expiry: Expiry,
    ) -> Result<i64, Error> {
        let old = self.get(key.clone()).await?;
        let needs_lease = matches!(expiry, Expiry::Ttl(_)) && self.state.lock().hides_lease(&key);
        if needs_lease {
            self.read(vec![key.clone()]).await?;
        }
        let mut state = self.state.lock();
        let is_leased = state.reads.is_leased(&key);
        state.writes.increment(key, old.as_deref(), is_leased, delta, expiry)
    }

    async fn values(&mut self, keys: Vec<Bytes>) -> Result<Vec<Option<Bytes>>, Error> {
        let unread = self.state.lock().unread(&keys);
        if !unread.is_empty() {
            self.read(unread).await?;
        }
        let state = self.state.lock();
        Ok(keys.iter().map(|key| state.value(key).flatten()).collect())
    }

    /// Reads the stored entries of `keys`, which are in order.
    async fn read(&mut self, keys: Vec<Bytes>) -> Result<(), Error> {
        self.before_read(&keys).await?;
        let compares = self.state.lock().reads.compares();
        let entries = match keys.as_slice() {
            [key] if compares.is_empty() => {
                Some(vec![self.client.get(key.clone()).level(ReadLevel::Linearizable).await?])
            }
            _ => self.client.get_if(compares, &keys).await?,
        };
        let mut state = self.state.lock();
        let entries = entries.ok_or_else(|| state.conflict())?;
        state.reads.add_keys(keys.into_iter().zip(entries));
        Ok(())
    }

    /// Waits for a turn if one of `keys`, which are in order, is contended.
    async fn before_read(&mut self, keys: &[Bytes]) -> Result<(), Error> {
        let is_first = {
            let smallest = &mut self.state.lock().smallest_key;
            let is_first = smallest.is_none();
            *smallest = smallest.iter().chain(keys.first()).min().cloned();
            is_first
        };
        let Some(contender) = self.contender.upgrade() else { return Ok(()) };
        contender.before_read(keys, is_first).await.map_err(|_| self.state.lock().conflict())
    }
}

#[derive(Debug, Default)]
struct State {
    reads: Reads,
    writes: Writes,
    guard: Option<Guard>,
    /// The smallest key or prefix that the run has requested. It queues for this one after a
    /// conflict, unless it has written any that it has read.
    smallest_key: Option<Bytes>,
    has_conflict: bool,
}

impl State {
    /// Returns those of `keys` whose value is not known, each once and in order.
    fn unread(&self, keys: &[Bytes]) -> Vec<Bytes> {
        let keys: BTreeSet<&Bytes> = keys.iter().filter(|key| self.value(key).is_none()).collect();
        keys.into_iter().cloned().collect()
    }

    /// Returns the value of `key` after the writes so far, if the run knows it.
    fn value(&self, key: &[u8]) -> Option<Option<Bytes>> {
        self.writes.value(key).or_else(|| self.reads.value(key))
    }

    /// Whether a write keeps the lease that `key` may have, and the run has not read that.
    fn hides_lease(&self, key: &[u8]) -> bool {
        self.writes.keeps_expiry(key) && self.reads.value(key).is_none()
    }

    fn knows_prefix(&self, prefix: &[u8]) -> bool {
        self.reads.has_scanned(prefix) || self.writes.has_deleted(prefix)
    }

    /// Returns the keys and values under a known prefix, after the writes so far.
    fn pairs(&self, prefix: &[u8]) -> Vec<(Bytes, Bytes)> {
        let keys: BTreeSet<&Bytes> =
            self.reads.keys_under(prefix).chain(self.writes.keys_under(prefix)).collect();
        keys.into_iter().filter_map(|key| Some((key.clone(), self.value(key)??))).collect()
    }

    /// Records a conflict, and returns the error that the closure gets.
    fn conflict(&mut self) -> Error {
        self.has_conflict = true;
        Error::Unavailable(READS_CHANGED.to_owned())
    }

    /// Applies the writes; returns `false` after a conflict.
    async fn commit(self, client: &Client) -> Result<bool, Error> {
        let steps = self.writes.into_steps()?;
        if steps.is_empty() && self.guard.is_none() {
            return Ok(true);
        }
        let txn = self.reads.compares().into_iter().fold(client.txn(), Txn::when);
        let txn = self.guard.into_iter().fold(txn, Txn::guard);
        Ok(steps.into_iter().fold(txn, Txn::then).await?.succeeded)
    }
}

/// Returns the items of `map` whose keys start with `prefix`.
fn under<'a, V>(
    map: &'a BTreeMap<Bytes, V>,
    prefix: &'a [u8],
) -> impl Iterator<Item = (&'a Bytes, &'a V)> {
    let from = map.range(Bytes::copy_from_slice(prefix)..);
    from.take_while(move |(key, _)| key.starts_with(prefix))
}
