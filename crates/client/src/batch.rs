//! Batches: independent reads or writes of many keys in any ranges, with one result per key.
//!
//! This module has the public API and executes batch reads. [`crate::chunks`] groups the keys by
//! range (shard) into *chunks*, and [`crate::items`] executes batch writes. A *shared* request
//! carries the chunks of several ranges that have the same leader.
//!
//! A `Limit` is the deadline of a request. A `Plan` has its routing and retry options, where
//! `waits` means that the server blocks on purpose. `Attempts` tracks its retries. The *position*
//! of a key is its hash, which selects its range.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use holdfast_model::{RangeId, Revision, position};
use holdfast_runtime::join_limited;
use holdfast_wire::v1::{self, ErrorCode};
use prost::Message;

use crate::attempts::{Attempts, Verdict};
use crate::call::{CallError, Kind, Limit, Plan, Prefer, Reply, Target};
use crate::chunks::{Chunk, Request, send_all, share, unanswered};
use crate::client::{Client, check_deadline};
use crate::error::{Error, error_of_info};
use crate::items::{Unwritten, item_of, position_of};
use crate::map::Range;
use crate::method;
use crate::older_servers;
use crate::operation::{Operation, check_expiry, requires_version_7};
use crate::options::{awaitable, with_deadline, with_read_options};
use crate::read::{linearize_if_too_many_points, prefer};
use crate::transport::{Connection, Failure};
use crate::types::{Condition, Entry, Staleness};

/// Minimum concurrency for rereading the ranges whose values did not fit into a shared response.
const LONG_AT_ONCE_MIN: usize = 2;

impl Client {
    /// Reads many keys in parallel. The keys may be in different ranges.
    ///
    /// The response has one result per key, in the order of the keys. A key that cannot be read
    /// does not delay the others.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// for answer in client.batch_get(["config/port", "config/rate"]).await? {
    ///     match answer?.entry {
    ///         Some(entry) => println!("{:?} = {:?}", entry.key, entry.value),
    ///         None => println!("no such key"),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn batch_get<K: Into<Bytes>>(&self, keys: impl IntoIterator<Item = K>) -> BatchGet {
        let keys = keys.into_iter().map(Into::into).collect();
        BatchGet { client: self.clone(), keys, read: self.read_options() }
    }

    /// Starts building a batch of independent writes, which run in parallel.
    ///
    /// The keys may be in different ranges. Unlike a transaction, a batch is not atomic.
    ///
    /// ```no_run
    /// # async fn f(client: holdfast_client::Client) -> Result<(), holdfast_client::Error> {
    /// let results = client.batch().put("a", "1").put("b", "2").delete("c").await?;
    /// for result in results {
    ///     result?;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn batch(&self) -> Batch {
        Batch { client: self.clone(), items: Vec::new(), failure: None, requires_version_7: false }
    }
}

/// A request that reads many keys. Created by [`Client::batch_get`].
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct BatchGet {
    client: Client,
    keys: Vec<Bytes>,
    read: v1::ReadOptions,
}

/// The result for one key of a batch get.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BatchGetAnswer {
    /// The entry, or `None` if the key does not exist.
    pub entry: Option<Entry>,
    /// For a follower read, the bound on its staleness.
    pub staleness: Option<Staleness>,
}

impl BatchGet {
    with_deadline!();
    with_read_options!();

    /// Sends the reads.
    ///
    /// # Errors
    /// Fails only if the request as a whole is invalid. Any other error is returned as the result
    /// of the affected key.
    pub async fn send(mut self) -> Result<Vec<Result<BatchGetAnswer, Error>>, Error> {
        check_deadline(self.client.deadline)?;
        // The options may list a minimum revision for each range. If that list is too long, a
        // linearizable read replaces it.
        linearize_if_too_many_points(&mut self.read);
        let limit = self.client.limit();
        let key_hash = |index: usize| self.keys.get(index).map_or(0, |key| position(key));
        let cost = |index: usize| self.keys.get(index).map_or(0, Bytes::len);
        let chunks = self.client.chunks(self.keys.len(), key_hash, cost, limit).await?;
        // Only reads from leaders share requests. Follower reads are spread over all replicas, and
        // a client in direct mode sends everything to its first endpoint, without routing.
        let is_direct = self.client.inner.config.direct;
        let is_for_leaders = prefer(&self.read) == Prefer::Leader && !is_direct;
        let requests = share(chunks, limit, |_| is_for_leaders).into_iter();
        let requests = requests.map(|request| request.map(|chunk| self.unread(chunk, limit)));
        Ok(send_all(self.keys.len(), requests.collect(), |request| self.send_request(request))
            .await)
    }

    /// Returns the retry state for the keys of `chunk`, none of which has been read yet.
    fn unread(&self, chunk: Chunk, limit: Limit) -> PendingReads {
        let first = chunk.items.first().and_then(|index| self.keys.get(*index));
        let key_hash = first.map_or(0, |key| position(key));
        let target = Target::Position(&self.client.keyspace, key_hash);
        let plan =
            Plan { target, prefer: prefer(&self.read), kind: Kind::Read, limit, waits: false };
        let keys = chunk.items.into_iter().map(|index| (index, None)).collect();
        PendingReads {
            range: chunk.range,
            key_hash,
            keys,
            attempts: Attempts::new(&plan),
            pause: None,
        }
    }

    /// Sends one request. Returns the results, and the follow-up requests, of which reads have
    /// none.
    async fn send_request(
        &self,
        request: Request<PendingReads>,
    ) -> (Vec<Read>, Vec<Request<PendingReads>>) {
        match request {
            Request::Alone(unread) => (self.read_range(unread).await, Vec::new()),
            Request::Shared(node, all) => (self.read_shared(&node, all).await, Vec::new()),
        }
    }

    /// Reads the keys of one range; retries temporary refusals until the deadline.
    async fn read_range(&self, mut unread: PendingReads) -> Vec<Read> {
        let inner = &self.client.inner;
        let target = Target::Position(&self.client.keyspace, unread.key_hash);
        let mut done = Vec::with_capacity(unread.keys.len());
        while !unread.keys.is_empty() {
            if let Some(pause) = unread.pause
                && !inner.wait_before_retry(&unread.attempts, pause).await
            {
                unread.give_up(&mut done);
                break;
            }
            let request = self.request(std::slice::from_ref(&unread));
            let method = &method::BATCH_GET;
            match inner.attempt(method, &request, target, &mut unread.attempts).await {
                Ok(Reply { response, contacted, range }) => {
                    let items = response.items.into_iter();
                    let range = range.as_deref();
                    unread.take(items, range, &contacted, false, &mut done);
                    if inner.config.direct {
                        unread.give_up(&mut done);
                    }
                }
                Err(CallError { error, .. }) => {
                    let keys = unread.keys.drain(..);
                    done.extend(keys.map(|(index, _)| (index, Err(error.clone()))));
                }
            }
        }
        done
    }

    /// Reads the keys of several ranges from the node that leads them. Keys without a result are
    /// then retried range by range.
    async fn read_shared(&self, node: &Arc<Connection>, mut all: Vec<PendingReads>) -> Vec<Read> {
        let request = self.request(&all);
        let attempts = all.first().map(|unread| &unread.attempts);
        let time_limit = attempts.map(|a| a.time_limit(request.encoded_len(), false));
        let response: Result<v1::BatchGetResponse, Failure> =
            node.unary(method::BATCH_GET.path, &request, time_limit.unwrap_or_default()).await;
        let mut response = response.map(|response| response.items.into_iter());
        let mut done = Vec::new();
        for unread in &mut all {
            let range = unread.range.clone();
            match &mut response {
                Ok(items) => {
                    let own = items.take(unread.keys.len());
                    unread.take(own, range.as_deref(), node, true, &mut done);
                }
                Err(failure) => {
                    let pause = unread.attempts.judge_shared(failure, range.as_deref(), node);
                    unread.pause = pause;
                }
            }
        }
        let before = all.len();
        all.retain(|unread| !unread.keys.is_empty());
        // Reread only as many ranges at a time as fitted into the response. Otherwise the node
        // would hold the values of all of them in memory at once.
        let at_once = (before - all.len()).max(LONG_AT_ONCE_MIN);
        let (long, others): (Vec<_>, Vec<_>) = all.into_iter().partition(PendingReads::is_too_long);
        let long = long.into_iter().map(|unread| self.read_range(unread));
        let long = join_limited(long, at_once, |at_once| at_once + 1);
        let others = join_all(others.into_iter().map(|unread| self.read_range(unread)));
        let (long, others) = join(long, others).await;
        done.extend(long.into_iter().chain(others).flatten());
        done
    }

    fn request(&self, unread: &[PendingReads]) -> v1::BatchGetRequest {
        let keys = unread.iter().flat_map(|unread| &unread.keys);
        v1::BatchGetRequest {
            keyspace: self.client.wire_keyspace(),
            keys: keys.filter_map(|(index, _)| self.keys.get(*index)).cloned().collect(),
            read: Some(self.read.clone()),
            direct: self.client.inner.config.direct,
        }
    }
}

awaitable!(BatchGet => Vec<Result<BatchGetAnswer, Error>>, send);

type Read = (usize, Result<BatchGetAnswer, Error>);

/// Keys of one range that have no result yet.
struct PendingReads {
    range: Option<Arc<Range>>,
    /// The position of the first key.
    key_hash: u64,
    /// The keys by their indexes, each with the error of its last attempt.
    keys: Vec<(usize, Option<Error>)>,
    attempts: Attempts,
    /// The pause before the next attempt; `None` if it may follow at once.
    pause: Option<Duration>,
}

impl PendingReads {
    /// Moves the keys with a final result to `done`. If the request was shared, only success is
    /// final, because the other ranges may have used up the size limit of the response.
    fn take(
        &mut self,
        mut items: impl Iterator<Item = v1::BatchGetItem>,
        range: Option<&Range>,
        contacted: &Arc<Connection>,
        is_shared: bool,
        done: &mut Vec<Read>,
    ) {
        let mut refused = Vec::new();
        for (index, _) in std::mem::take(&mut self.keys) {
            let info = match items.next().map(read_item) {
                Some(Ok(response)) => {
                    done.push((index, Ok(response)));
                    continue;
                }
                Some(Err(info)) => info,
                None => {
                    done.push((index, Err(unanswered())));
                    continue;
                }
            };
            let error = error_of_info(&info);
            match Verdict::of(&info, range.is_some()) {
                Verdict::Again | Verdict::Unknown => {
                    self.keys.push((index, Some(error)));
                    refused.push(info);
                }
                Verdict::Refused { .. } | Verdict::Expired if is_shared => {
                    self.keys.push((index, Some(error)));
                }
                Verdict::Refused { .. } | Verdict::Expired => done.push((index, Err(error))),
            }
        }
        self.pause = (!refused.is_empty())
            .then(|| self.attempts.judge_items(refused.iter(), range, contacted));
    }

    /// Whether the values did not fit into the last response.
    fn is_too_long(&self) -> bool {
        self.keys.iter().all(|(_, error)| matches!(error, Some(Error::TooLarge { .. })))
    }

    /// Gives each key the error of its last attempt.
    fn give_up(&mut self, done: &mut Vec<Read>) {
        let late = self.attempts.deadline_error();
        let keys = self.keys.drain(..);
        done.extend(keys.map(|(index, last)| (index, Err(last.unwrap_or_else(|| late.clone())))));
    }
}

fn read_item(item: v1::BatchGetItem) -> Result<BatchGetAnswer, v1::ErrorInfo> {
    if let Some(info) = refusal(item.status.as_ref()) {
        return Err(info);
    }
    let entry = if item.found { item.entry.map(Entry::from) } else { None };
    Ok(BatchGetAnswer { entry, staleness: item.staleness.map(Staleness::from) })
}

/// Returns the error of an item, if it has one.
pub(crate) fn refusal(status: Option<&v1::ItemStatus>) -> Option<v1::ErrorInfo> {
    let status = status.filter(|status| status.grpc_code != 0)?;
    Some(status.error.clone().unwrap_or_else(|| v1::ErrorInfo {
        code: ErrorCode::Internal.into(),
        message: format!("gRPC code {} without error details", status.grpc_code),
        ..Default::default()
    }))
}

/// A builder for a batch of writes. Created by [`Client::batch`].
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Batch {
    client: Client,
    items: Vec<v1::BatchWriteItem>,
    /// The error of the first item with invalid options.
    failure: Option<Error>,
    requires_version_7: bool,
}

/// The result of one item of a batch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BatchAnswer {
    /// Whether the write was applied. If `false`, its condition failed.
    pub applied: bool,
    /// The current entry if the condition failed, or `None` if the key does not exist.
    pub current: Option<Entry>,
    /// The previous entry, if it was requested and the write was applied. It is missing if a retry
    /// found the write already applied.
    pub previous: Option<Entry>,
    /// The revision of the write, if it was applied.
    pub revision: Revision,
    /// The range that holds the key.
    pub range: RangeId,
    /// For a delete, the number of keys deleted. For a put, 1.
    pub count: u64,
    /// For an increment, the new value.
    pub value: i64,
}

impl From<v1::BatchWriteResult> for BatchAnswer {
    fn from(result: v1::BatchWriteResult) -> Self {
        Self {
            applied: result.applied,
            current: result.current.map(Entry::from),
            previous: result.previous.map(Entry::from),
            revision: Revision(result.revision),
            range: RangeId(result.range_id),
            count: result.count,
            value: result.value,
        }
    }
}

impl Batch {
    with_deadline!();

    /// Adds a put.
    pub fn put(self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        self.push(Operation::put(key, value))
    }

    /// Adds a delete.
    pub fn delete(self, key: impl Into<Bytes>) -> Self {
        self.push(Operation::delete(key))
    }

    /// Adds an increment.
    pub fn increment(self, key: impl Into<Bytes>, delta: i64) -> Self {
        self.push(Operation::increment(key, delta))
    }

    /// Adds a put, delete or increment.
    pub fn push(self, operation: Operation) -> Self {
        self.add(operation, None)
    }

    /// Adds a put or delete that is applied only if `condition` holds.
    pub fn push_if(self, condition: Condition, operation: Operation) -> Self {
        self.add(operation, Some(condition.into()))
    }

    /// Returns the number of items.
    pub fn len(&self) -> usize {
        self.items.len()
    }

    /// Returns whether the batch has no items.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Sends the writes, and returns one result per item in the order of the items.
    ///
    /// Each item is applied exactly once, or at most once if sessions are disabled.
    ///
    /// # Errors
    /// Fails, before anything is sent, only if the batch as a whole is invalid. Any other error is
    /// returned as the result of the affected item.
    pub async fn send(self) -> Result<Vec<Result<BatchAnswer, Error>>, Error> {
        check_deadline(self.client.deadline)?;
        if self.items.iter().any(|item| item.operation.is_none()) {
            let text = "a batch cannot contain reads or intervals; use batch_get or txn";
            return Err(Error::Invalid(text.to_owned()));
        }
        let Self { client, items, failure, requires_version_7 } = self;
        failure.map_or(Ok(()), Err)?;
        let count = items.len();
        let limit = client.limit();
        let key_hash = |index: usize| items.get(index).map_or(0, position_of);
        let cost = |index: usize| items.get(index).map_or(0, Message::encoded_len);
        let chunks = client.chunks(count, key_hash, cost, limit).await?;
        let requests = share(chunks, limit, |chunk| client.may_share(chunk, &items));
        let mut items: Vec<Option<v1::BatchWriteItem>> = items.into_iter().map(Some).collect();
        let mut unwritten = |chunk| Unwritten::new(chunk, &mut items);
        let requests: Vec<_> =
            requests.into_iter().map(|request| request.map(&mut unwritten)).collect();
        let results = send_all(count, requests, |request| client.write_items(request, limit)).await;
        if !requires_version_7 {
            return Ok(results);
        }
        Ok(results.into_iter().map(|result| result.map_err(older_servers::explain)).collect())
    }

    fn add(mut self, operation: Operation, condition: Option<v1::Condition>) -> Self {
        self.failure = self.failure.or_else(|| check_expiry(&operation.0).err());
        self.requires_version_7 |= requires_version_7(&operation.0);
        self.items.push(item_of(operation, condition));
        self
    }
}

awaitable!(Batch => Vec<Result<BatchAnswer, Error>>, send);
