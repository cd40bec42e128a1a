//! Updates of one key, which run a function again after a conflict.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use holdfast_runtime::BoxFuture;

use crate::client::{Client, check_deadline};
use crate::contention::Contender;
use crate::error::{Error, KEY_CHANGED};
use crate::expiry::check_ttl;
use crate::guard::Guard;
use crate::options::{with_deadline, with_guard};
use crate::types::{Entry, ReadLevel};
use crate::write::Put;

impl Client {
    /// Atomically replaces the value of `key` with the result of `function`, and returns that.
    ///
    /// The function gets the current value, or `None` if the key does not exist. If the key changes
    /// before the write, the function runs again, so it should have no other effects. The key keeps
    /// its TTL or lease, which requires cluster version 6 (the feature level that all nodes have
    /// enabled) if it has one.
    ///
    /// After a conflict, the calls of this client and its clones take turns for the key, in the
    /// order of their arrival.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// use holdfast_client::Error;
    ///
    /// let members = client.update("members", |old| {
    ///     Ok::<_, Error>([&old.unwrap_or_default()[..], b"ann\n"].concat())
    /// });
    /// println!("{:?}", members.await?);
    /// # Ok(())
    /// # }
    /// ```
    pub fn update<'a, V: Into<Bytes>, E: From<Error>>(
        &self,
        key: impl Into<Bytes>,
        mut function: impl FnMut(Option<Bytes>) -> Result<V, E> + Send + 'a,
    ) -> Update<'a, E> {
        let function = Box::new(move |old| function(old).map(Into::into));
        Update { client: self.clone(), key: key.into(), guard: None, initial_ttl: None, function }
    }
}

type Function<'a, E> = Box<dyn FnMut(Option<Bytes>) -> Result<Bytes, E> + Send + 'a>;

/// An update of one key, whose function can fail with `E`. Created by [`Client::update`].
#[must_use = "a request does nothing until it is awaited"]
pub struct Update<'a, E> {
    client: Client,
    key: Bytes,
    /// A grant of a lock that must still hold when the value is written.
    guard: Option<Guard>,
    initial_ttl: Option<Duration>,
    function: Function<'a, E>,
}

impl<E: From<Error>> Update<'_, E> {
    // These add the builder methods `deadline` and `guard`.
    with_deadline!();
    with_guard!();

    /// Makes the key expire after `ttl` if the update creates it. The TTL must be between 1 s and
    /// ten years.
    pub fn initial_ttl(mut self, ttl: Duration) -> Self {
        self.initial_ttl = Some(ttl);
        self
    }

    /// Runs the update, and returns the value that it wrote.
    ///
    /// # Errors
    /// * [`Error::Unknown`] if the value may have been written; the function does not run again.
    ///   After any other error, nothing was written.
    /// * [`Error::Deadline`] with [`Error::is_contention`] if conflicts last until the deadline. A
    ///   run that has begun by then is completed, and each of its requests has the full time limit.
    /// * The error of the function.
    pub async fn send(self) -> Result<Bytes, E> {
        let Self { client, key, guard, initial_ttl, mut function } = self;
        check_deadline(client.deadline)?;
        initial_ttl.map(check_ttl).transpose()?;
        let contender = Contender::new(&client, KEY_CHANGED);
        contender.before_read(std::slice::from_ref(&key), true).await?;
        loop {
            let old = client.get(key.clone()).level(ReadLevel::Linearizable).await?;
            let new = function(old.as_ref().map(|entry| entry.value.clone()))?;
            let mut put = client.put(key.clone(), new.clone());
            put = match old {
                None => initial_ttl.into_iter().fold(put.if_absent(), Put::ttl),
                // Earlier servers cannot keep an expiry, and there is none to keep.
                Some(Entry { revision, lease: None, expires_at_ms: None, .. }) => {
                    put.if_revision(revision)
                }
                Some(Entry { revision, .. }) => put.if_revision(revision).keep_expiry(),
            };
            if let Some(guard) = &guard {
                put = put.guard(guard);
            }
            if put.await?.applied {
                contender.after_success(|_| true);
                return Ok(new);
            }
            tracing::debug!("repeating an update after a conflict");
            contender.after_conflict(&key).await?;
        }
    }
}

impl<'a, E: From<Error> + 'a> IntoFuture for Update<'a, E> {
    type Output = Result<Bytes, E>;
    type IntoFuture = BoxFuture<'a, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

impl<E> fmt::Debug for Update<'_, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Update");
        fields.field("key", &self.key).field("guard", &self.guard).finish_non_exhaustive()
    }
}
