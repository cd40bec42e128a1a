//! Reading single keys.
//!
//! A *read point* is a range (shard) and one of its revisions, taken from an earlier response. A
//! read that carries it sees no older state of that range.

use bytes::Bytes;
use holdfast_model::{Revision, position};
use holdfast_wire::v1;

use crate::call::{Kind, Plan, Prefer, Target};
use crate::client::{Client, check_deadline};
use crate::error::Error;
use crate::method;
use crate::options::{awaitable, with_deadline, with_read_options};
use crate::types::{Entry, Origin, ReadLevel, Staleness};

/// Maximum number of read points that nodes of all versions accept in one request.
const POINTS_MAX: usize = 1_024;

impl Client {
    /// Reads `key`.
    ///
    /// Awaiting the request yields an `Option<Entry>`. Use [`Get::send`] to get the full response.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// use holdfast_client::ReadLevel;
    ///
    /// let entry = client.get("config/port").await?;
    /// let answer = client.get("config/port").level(ReadLevel::Follower).send().await?;
    /// println!("{entry:?}, at most {:?} old", answer.staleness);
    /// # Ok(())
    /// # }
    /// ```
    pub fn get(&self, key: impl Into<Bytes>) -> Get {
        Get {
            client: self.clone(),
            key: key.into(),
            read: self.read_options(),
            revision: Revision::default(),
        }
    }

    pub(crate) fn read_options(&self) -> v1::ReadOptions {
        v1::ReadOptions { level: self.read_level.to_wire().into(), ..Default::default() }
    }
}

/// The replica that should serve a read with these options.
pub(crate) fn prefer(read: &v1::ReadOptions) -> Prefer {
    if read.level() == ReadLevel::Follower.to_wire() { Prefer::Nearest } else { Prefer::Leader }
}

/// Makes a read linearizable if it has more than [`POINTS_MAX`] read points, as after a scan of
/// many ranges. It then sees every state that an earlier response has shown.
pub(crate) fn linearize_if_too_many_points(read: &mut v1::ReadOptions) {
    if read.min_points.len() > POINTS_MAX {
        *read = v1::ReadOptions::default();
    }
}

/// A get request. Created by [`Client::get`].
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Get {
    client: Client,
    key: Bytes,
    read: v1::ReadOptions,
    revision: Revision,
}

/// The response to a get.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct GetAnswer {
    /// The entry, or `None` if the key does not exist.
    pub entry: Option<Entry>,
    /// The node that responded, and the point in history that the read saw.
    pub origin: Origin,
    /// For a follower read, the bound on its staleness.
    pub staleness: Option<Staleness>,
}

impl Get {
    with_deadline!();
    with_read_options!();

    /// Reads the key as of an earlier revision of its range, as far back as history is retained.
    ///
    /// The revision must come from a key in the same range, because each range counts its own. Keys
    /// with the same `{tag}` (the part in braces) share a range. To read any keys at one moment,
    /// use [`Client::get_together`].
    pub fn at_revision(mut self, revision: Revision) -> Self {
        self.revision = revision;
        self
    }

    /// Sends the request and returns the full response.
    ///
    /// # Errors
    /// * [`Error::Compacted`] or [`Error::FutureRevision`] if the requested revision is not
    ///   available.
    /// * [`Error::TooStale`] if no replica meets the maximum staleness.
    /// * [`Error::Deadline`] if no node served the read in time.
    /// * Other errors if the request is rejected.
    pub async fn send(self) -> Result<GetAnswer, Error> {
        check_deadline(self.client.deadline)?;
        let Self { client, key, mut read, revision } = self;
        linearize_if_too_many_points(&mut read);
        // The routing and retry options. `position` hashes the key, which selects its range.
        // `waits` is only for requests that block on the server, as for a lock.
        let plan = Plan {
            target: Target::Position(&client.keyspace, position(&key)),
            prefer: prefer(&read),
            kind: Kind::Read,
            limit: client.limit(),
            waits: false,
        };
        let request = v1::GetRequest {
            keyspace: client.wire_keyspace(),
            key,
            read: (read != v1::ReadOptions::default()).then_some(read),
            revision: revision.0,
            // A direct request is not forwarded to another node.
            direct: client.inner.config.direct,
        };
        let response = client.inner.call(&method::GET, &request, plan).await;
        let response = response.map_err(|ended| ended.error)?;
        Ok(GetAnswer {
            entry: if response.found { response.entry.map(Entry::from) } else { None },
            origin: Origin::from(response.header.as_ref()),
            staleness: response.staleness.map(Staleness::from),
        })
    }

    async fn entry(self) -> Result<Option<Entry>, Error> {
        Ok(self.send().await?.entry)
    }
}

awaitable!(Get => Option<Entry>, entry);
