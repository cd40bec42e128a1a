//! Optimistic transactions, which run a closure again after a conflict.
//!
//! Writes are buffered until the commit. Every request checks that the revisions of all earlier
//! reads are unchanged. All reads are therefore valid at the moment of the last request, and the
//! closure never sees a state that did not exist.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use holdfast_model::Revision;
use holdfast_runtime::Backoff;
use parking_lot::Mutex;

use crate::client::Client;
use crate::error::Error;
use crate::guard::Guard;
use crate::operation::{Compare, Operation, Relation};
use crate::txn::Txn;
use crate::types::{Entry, ReadLevel};

/// The backoff after conflicts.
pub(crate) const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(2), Duration::from_millis(250));
const CONFLICT: &str = "a key that the transaction read was changed concurrently";

impl Client {
    /// Runs `body` as a strictly serializable transaction on any keys, and returns its result.
    ///
    /// The writes are applied atomically after `body` has returned `Ok`. If a key that it has read
    /// changes before that, `body` runs again, so it should have no other effects. The keys that it
    /// reads and those that it writes are limited to 128 together.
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
    /// * [`Error::Deadline`] if conflicts last until the client's deadline. A run that has begun by
    ///   then is completed, and each of its requests has the full time limit.
    /// * The error of `body`, or of [`Txn::send`].
    pub async fn transact<T, E, F>(&self, mut body: impl FnMut(Transaction) -> F) -> Result<T, E>
    where
        E: From<Error>,
        F: Future<Output = Result<T, E>>,
    {
        let limit = self.limit();
        let mut backoff = BACKOFF;
        loop {
            let shared = Arc::<Mutex<State>>::default();
            let result = body(Transaction { client: self.clone(), state: shared.clone() }).await;
            let state = std::mem::take(&mut *shared.lock());
            // The closure may have replaced or ignored the error of a conflict.
            if !state.has_conflict {
                let value = result?;
                if state.commit(self).await? {
                    return Ok(value);
                }
            }
            tracing::debug!("repeating a transaction after a conflict");
            if !backoff.sleep_within(limit.deadline, &*self.inner.environment.entropy).await {
                let last = CONFLICT.to_owned();
                return Err(Error::Deadline { deadline: limit.total, last }.into());
            }
        }
    }
}

/// The reads and writes of one run of the closure of [`Client::transact`]. Reads see its earlier
/// writes. Do not keep it after the closure has returned.
#[derive(Debug)]
pub struct Transaction {
    client: Client,
    /// Shared with [`Client::transact`], because the closure owns the transaction.
    state: Arc<Mutex<State>>,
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

    /// Sets `key` to `value`, without a TTL or lease.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.state.lock().writes.insert(key.into(), Write::Put(value.into()));
    }

    /// Sets `key` to `value`, and keeps its TTL or lease. If the key does not exist, the
    /// transaction fails with [`Error::FailedPrecondition`]. Requires cluster version 6.
    pub fn put_keeping_expiry(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        let (key, value) = (key.into(), value.into());
        let mut state = self.state.lock();
        // `Keep` preserves the stored expiry. If this transaction has already replaced or created
        // the key, there is none to preserve.
        let write = match state.writes.get(&key) {
            Some(Write::Put(_)) => Write::Put(value),
            // The increment has created the key.
            Some(Write::Increment { .. }) if state.reads.get(&key) == Some(&None) => {
                Write::Put(value)
            }
            Some(Write::Delete) => {
                // The key will not exist, so the commit fails.
                state.missing = Some(key);
                return;
            }
            None | Some(Write::Keep(_) | Write::Increment { .. }) => Write::Keep(value),
        };
        state.writes.insert(key, write);
    }

    /// Requires that a grant of a lock, a leadership or a permit still holds at the commit.
    /// Otherwise the transaction fails with [`Error::LockNotHeld`], and the closure does not run
    /// again. A transaction has one [`Guard`], so this replaces an earlier one.
    pub fn guard(&mut self, guard: impl Into<Guard>) {
        self.state.lock().guard = Some(guard.into());
    }

    /// Deletes `key`.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.state.lock().writes.insert(key.into(), Write::Delete);
    }

    /// Reads the decimal integer at `key`, adds `delta`, and returns the sum. A missing key counts
    /// as 0. The key keeps its TTL or lease.
    ///
    /// # Errors
    /// [`Error::NotANumber`] if the value is not an integer or a sum would overflow 64 bits, and
    /// those of [`Transaction::get_many`].
    pub async fn increment(&mut self, key: impl Into<Bytes>, delta: i64) -> Result<i64, Error> {
        let key = key.into();
        let add = |number: Option<i64>| {
            number.and_then(|number| number.checked_add(delta)).ok_or_else(|| {
                let key = key.escape_ascii();
                Error::NotANumber(format!("adding {delta} to \"{key}\" gives no 64-bit integer"))
            })
        };
        let sum = add(self.get(key.clone()).await?.as_deref().map_or(Some(0), number))?;
        let writes = &mut self.state.lock().writes;
        let write = match writes.get(&key) {
            None => Write::Increment { delta, sum },
            Some(Write::Increment { delta, .. }) => {
                Write::Increment { delta: add(Some(*delta))?, sum }
            }
            Some(Write::Keep(_)) => Write::Keep(sum.to_string().into()),
            Some(Write::Put(_) | Write::Delete) => Write::Put(sum.to_string().into()),
        };
        writes.insert(key, write);
        Ok(sum)
    }

    async fn values(&mut self, keys: Vec<Bytes>) -> Result<Vec<Option<Bytes>>, Error> {
        let unread = self.state.lock().unread(&keys);
        let compares = self.state.lock().compares();
        let entries = match unread.as_slice() {
            [] => Some(Vec::new()),
            [key] if compares.is_empty() => {
                Some(vec![self.client.get(key.clone()).level(ReadLevel::Linearizable).await?])
            }
            _ => self.client.get_if(compares, &unread).await?,
        };
        let mut state = self.state.lock();
        state.has_conflict |= entries.is_none();
        let entries = entries.ok_or_else(|| Error::Unavailable(CONFLICT.to_owned()))?;
        state.reads.extend(unread.into_iter().zip(entries));
        Ok(keys.iter().map(|key| state.value(key)).collect())
    }
}

#[derive(Debug, Default)]
struct State {
    reads: BTreeMap<Bytes, Option<Entry>>,
    writes: BTreeMap<Bytes, Write>,
    guard: Option<Guard>,
    /// A key whose expiry was to be kept after the closure had deleted it.
    missing: Option<Bytes>,
    has_conflict: bool,
}

/// The combined effect of all writes to one key.
#[derive(Debug)]
enum Write {
    Put(Bytes),
    /// A put that keeps the expiry.
    Keep(Bytes),
    Delete,
    Increment {
        delta: i64,
        sum: i64,
    },
}

impl State {
    /// Returns those of `keys` whose value is not known, each once.
    fn unread(&self, keys: &[Bytes]) -> Vec<Bytes> {
        let mut keys: BTreeSet<&Bytes> = keys.iter().collect();
        keys.retain(|key| !self.reads.contains_key(*key) && !self.writes.contains_key(*key));
        keys.into_iter().cloned().collect()
    }

    fn value(&self, key: &Bytes) -> Option<Bytes> {
        match self.writes.get(key) {
            Some(Write::Put(value) | Write::Keep(value)) => Some(value.clone()),
            Some(Write::Delete) => None,
            Some(Write::Increment { sum, .. }) => Some(sum.to_string().into()),
            None => Some(self.reads.get(key)?.as_ref()?.value.clone()),
        }
    }

    /// Returns the conditions under which all reads are still current.
    fn compares(&self) -> Vec<Compare> {
        let compares = self.reads.iter().map(|(key, entry)| {
            let revision = entry.as_ref().map_or(Revision(0), |entry| entry.revision);
            Compare::revision(key.clone(), Relation::Equal, revision)
        });
        compares.collect()
    }

    /// Applies the writes; returns `false` after a conflict.
    async fn commit(self, client: &Client) -> Result<bool, Error> {
        if let Some(key) = &self.missing {
            let key = key.escape_ascii();
            let text = format!("cannot keep the expiry of \"{key}\" after deleting it");
            return Err(Error::FailedPrecondition(text));
        }
        if self.writes.is_empty() && self.guard.is_none() {
            return Ok(true);
        }
        let mut txn = self.compares().into_iter().fold(client.txn(), Txn::when);
        if let Some(guard) = self.guard {
            txn = txn.guard(guard);
        }
        for (key, write) in self.writes {
            txn = txn.then(match write {
                Write::Put(value) => Operation::put(key, value),
                Write::Keep(value) => Operation::put(key, value).keep_expiry(),
                Write::Delete => Operation::delete(key),
                Write::Increment { delta, .. } => Operation::increment(key, delta),
            });
        }
        Ok(txn.await?.succeeded)
    }
}

/// Parses a number as servers do, which accept no plus sign.
fn number(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok().filter(|text| !text.starts_with('+'))?.parse().ok()
}
