//! Atomic reads of several keys.

use bytes::Bytes;

use crate::client::Client;
use crate::error::Error;
use crate::operation::{Compare, Operation};
use crate::options::{awaitable, with_deadline};
use crate::txn::Txn;
use crate::types::Entry;

impl Client {
    /// Reads up to 128 keys as they were at one moment, so that every transaction appears whole or
    /// not at all. The read is always linearizable.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let accounts = client.get_together(["accounts/ann", "accounts/bob"]).await?;
    /// println!("ann: {:?}, bob: {:?}", accounts[0], accounts[1]);
    /// # Ok(())
    /// # }
    /// ```
    pub fn get_together<K: Into<Bytes>>(&self, keys: impl IntoIterator<Item = K>) -> GetTogether {
        GetTogether { client: self.clone(), keys: keys.into_iter().map(Into::into).collect() }
    }

    /// Reads `keys` at one moment; `None` if one of `compares` does not hold at that moment.
    pub(crate) async fn get_if(
        &self,
        compares: Vec<Compare>,
        keys: &[Bytes],
    ) -> Result<Option<Vec<Option<Entry>>>, Error> {
        let txn = compares.into_iter().fold(self.txn(), Txn::when);
        let answer = keys.iter().cloned().map(Operation::get).fold(txn, Txn::then).await?;
        if answer.succeeded && answer.results.len() != keys.len() {
            let text = format!("{} results for {} keys", answer.results.len(), keys.len());
            return Err(Error::Malformed(text));
        }
        let entries = answer.results.into_iter().map(|mut result| result.entries.pop());
        Ok(answer.succeeded.then(|| entries.collect()))
    }
}

/// An atomic read of several keys. Created by [`Client::get_together`].
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct GetTogether {
    client: Client,
    keys: Vec<Bytes>,
}

impl GetTogether {
    with_deadline!();

    /// Returns the entries in the order of the keys, with `None` for a key that does not exist.
    ///
    /// # Errors
    /// * [`Error::TooLarge`] if there are too many keys.
    /// * [`Error::Invalid`] if their entries exceed 16 MiB together.
    /// * [`Error::Deadline`] if no node served the read in time.
    /// * Other errors if the request is rejected.
    pub async fn send(self) -> Result<Vec<Option<Entry>>, Error> {
        if self.keys.is_empty() {
            return Ok(Vec::new());
        }
        let entries = self.client.get_if(Vec::new(), &self.keys).await?;
        entries.ok_or_else(|| Error::Malformed("a read without conditions failed".to_owned()))
    }
}

awaitable!(GetTogether => Vec<Option<Entry>>, send);
