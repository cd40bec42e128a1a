//! The queue that etcd's locks and elections (its "recipes") are built on.
//!
//! Each waiter puts a key under the name, attached to its lease. The keys are ordered by their
//! creation revision, and the first one holds the lock or leads. Every other waiter watches the key
//! just before its own, until no earlier key is left.
//!
//! Example: `job/1f` was created at revision 5, and `job/a3` at revision 8. The owner of `job/a3`
//! gets the lock when `job/1f` is deleted or its lease expires.
//!
//! Clients that implement these recipes themselves compete on the same keys with callers of the
//! services: names, compares and orders are those of etcd's package `concurrency`.

use std::collections::VecDeque;

use bytes::Bytes;
use futures_util::StreamExt;
use holdfast_gateway::api::{ApiError, ApiStream, Header, Watch, WatchItem};
use holdfast_kv::command::{
    Comparison, EtcdCompare, EtcdDelete, EtcdOperation, EtcdOrder, EtcdPut, EtcdRange, EtcdSort,
    EtcdStep, EtcdTarget, EtcdTxn,
};
use holdfast_kv::{Entry, EtcdOutcome, EtcdResult, Event};
use holdfast_model::Revision;
use holdfast_runtime::account::RequestMemory;
use holdfast_runtime::request::contain;
use holdfast_runtime::spawn;
use holdfast_runtime::stages;

use crate::call::{RequestContext, RequestError, Service, read_options, unexpected};

/// Time to live of the lease that is granted to a caller without one, seconds.
const SESSION_TTL_S: i64 = 60;

/// The keys under a name.
#[derive(Clone, Debug)]
pub(crate) struct WaitQueue {
    service: Service,
    context: RequestContext,
    prefix: Bytes,
}

/// One key of a queue.
#[derive(Clone, Debug)]
pub(crate) struct QueueEntry {
    pub key: Bytes,
    /// The revision that created it.
    pub revision: Revision,
    /// The value it had before, if the key existed.
    pub value: Option<Bytes>,
    /// Header of the transaction that created or found it.
    pub header: Header,
    /// Whether it was the first key of the queue at that moment.
    pub is_first: bool,
}

impl WaitQueue {
    /// Returns the queue called `name`.
    pub fn of(service: &Service, context: &RequestContext, name: &[u8]) -> Self {
        let prefix = [name, b"/"].concat().into();
        Self { service: service.clone(), context: context.clone(), prefix }
    }

    /// Returns the lease of a caller: the one it specifies, or else a new one.
    pub async fn session(&self, lease: i64) -> Result<i64, RequestError> {
        match lease {
            0 => Ok(self.service.grant_lease(&self.step_context(), 0, SESSION_TTL_S).await?.id),
            lease => Ok(lease),
        }
    }

    /// Returns the key that belongs to a lease.
    pub fn key_of(&self, lease: i64) -> Bytes {
        let sign = if lease < 0 { "-" } else { "" };
        let number = format!("{sign}{:x}", lease.unsigned_abs());
        [self.prefix.as_ref(), number.as_bytes()].concat().into()
    }

    /// Joins the queue with `value`, or finds the entry that the lease already has.
    pub async fn join(&self, lease: i64, value: Bytes) -> Result<QueueEntry, RequestError> {
        let key = self.key_of(lease);
        let put = put(&key, value, lease);
        let found = EtcdOperation::Range(EtcdRange { key: key.clone(), ..EtcdRange::default() });
        // Reads the oldest key of the queue.
        let first = || EtcdOperation::Range(self.first_by_creation(EtcdOrder::Ascend)).into();
        let txn = EtcdTxn {
            compares: vec![created_at(&key, 0)],
            success: vec![put, first()],
            failure: vec![found.into(), first()],
            bulk_keys_max: 0,
        };
        let (header, outcome) = self.service.run(&self.step_context(), txn, None).await?;
        let EtcdOutcome { succeeded, revision, mut results, .. } = outcome;
        let first = entry_of(results.pop())?;
        let is_first = |own| first.as_ref().is_none_or(|first| first.create_revision == own);
        if succeeded {
            return Ok(QueueEntry {
                key,
                revision,
                value: None,
                header,
                is_first: is_first(revision),
            });
        }
        let found = entry_of(results.pop())?.ok_or_else(|| unexpected("place", &"no key"))?;
        let revision = found.create_revision;
        let value = Some(found.value);
        Ok(QueueEntry { key, revision, value, header, is_first: is_first(revision) })
    }

    /// Waits until all keys that were created before `revision` are gone.
    pub async fn wait_for_earlier(&self, revision: Revision) -> Result<(), RequestError> {
        // Keeps this wait out of the log of slow requests.
        stages::waits_by_design();
        // Joining has reserved memory for a result, which other requests must not wait for.
        drop(RequestMemory::current().and_then(|request| request.take_held()));
        let before = i64::try_from(revision.0).unwrap_or(i64::MAX) - 1;
        loop {
            // Reads the newest of the earlier keys.
            let range = self.first_by_creation(EtcdOrder::Descend);
            let range = EtcdRange { max_create_revision: before, ..range };
            let (header, last) = self.read(range).await?;
            let Some(last) = last else { return Ok(()) };
            let mut follow = self.follow(Watched::Key(last.key), header.revision).await?;
            while let Some((_, event)) = follow.next().await? {
                if event.kind == holdfast_kv::EventKind::Delete {
                    break;
                }
            }
        }
    }

    /// Returns the first key, if there is any.
    pub async fn first(&self) -> Result<(Header, Option<Entry>), RequestError> {
        self.read(self.first_by_creation(EtcdOrder::Ascend)).await
    }

    /// Returns one key, if it exists.
    pub async fn get(&self, key: Bytes) -> Result<(Header, Option<Entry>), RequestError> {
        self.read(EtcdRange { key, ..EtcdRange::default() }).await
    }

    /// Follows the changes of a key or of the queue, from a revision on.
    pub async fn follow(
        &self,
        watched: Watched,
        from: Revision,
    ) -> Result<EventStream, RequestError> {
        let (key, prefix) = match watched {
            Watched::Key(key) => (key, false),
            Watched::All => (self.prefix.clone(), true),
        };
        let RequestContext { call, keyspace, .. } = self.step_context();
        let watch = Watch { keyspace, key, prefix, from, ..Watch::default() };
        let mut items = self.service.gateway.watch(&call, watch);
        match items.next().await {
            Some(Ok(WatchItem::Created { .. })) => {
                Ok(EventStream { items, waiting: VecDeque::new() })
            }
            Some(Err(error)) => Err(error.into()),
            other => Err(unexpected("watch", &other)),
        }
    }

    /// Executes `steps` if `key` is still the one created at `revision`; returns whether it is.
    pub async fn run_if_present(
        &self,
        key: &Bytes,
        revision: i64,
        steps: Vec<EtcdStep>,
    ) -> Result<(Header, bool), RequestError> {
        let compares = vec![created_at(key, revision)];
        let txn = EtcdTxn { compares, success: steps, ..EtcdTxn::default() };
        let (header, outcome) = self.service.run(&self.step_context(), txn, None).await?;
        Ok((header, outcome.succeeded))
    }

    /// Returns a guard that removes `entry` from the queue when it is dropped, unless it is kept.
    pub fn guard(&self, entry: &QueueEntry) -> DequeueGuard {
        let revision = i64::try_from(entry.revision.0).unwrap_or(i64::MAX);
        DequeueGuard(Some((self.clone(), entry.key.clone(), revision)))
    }

    async fn read(&self, range: EtcdRange) -> Result<(Header, Option<Entry>), RequestError> {
        let success = vec![EtcdOperation::Range(range).into()];
        let txn = EtcdTxn { success, ..EtcdTxn::default() };
        let reads = Some(read_options(false));
        let (header, mut outcome) = self.service.run(&self.step_context(), txn, reads).await?;
        Ok((header, entry_of(outcome.results.pop())?))
    }

    /// Returns the read of the key that was created first (`Ascend`) or last (`Descend`).
    fn first_by_creation(&self, order: EtcdOrder) -> EtcdRange {
        EtcdRange {
            key: self.prefix.clone(),
            range_end: prefix_end(&self.prefix),
            limit: 1,
            order: order.into(),
            sort: EtcdSort::Create.into(),
            ..EtcdRange::default()
        }
    }

    /// Returns the context with a deadline for one step, since the whole wait has no bound.
    fn step_context(&self) -> RequestContext {
        let mut context = self.context.clone();
        context.call.deadline = self.service.default_deadline();
        context
    }
}

/// Removes an entry from its queue when it is dropped.
#[derive(Debug)]
pub(crate) struct DequeueGuard(Option<(WaitQueue, Bytes, i64)>);

impl DequeueGuard {
    /// Leaves the entry in the queue.
    pub fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for DequeueGuard {
    fn drop(&mut self) {
        let Some((queue, key, revision)) = self.0.take() else { return };
        // The caller has stopped waiting. If this fails too, the entry expires with its lease.
        spawn(contain(Box::pin(async move {
            let _ = queue.run_if_present(&key, revision, vec![delete(&key)]).await;
        })));
    }
}

/// The keys to follow.
#[derive(Clone, Debug)]
pub(crate) enum Watched {
    Key(Bytes),
    /// Every key of the queue.
    All,
}

/// A stream of single changes.
pub(crate) struct EventStream {
    items: ApiStream<WatchItem>,
    waiting: VecDeque<(Header, Event)>,
}

impl EventStream {
    /// Returns the next change; `None` if it was compacted before it was read: start again.
    pub async fn next(&mut self) -> Result<Option<(Header, Event)>, RequestError> {
        loop {
            if let Some((header, event)) = self.waiting.pop_front() {
                if let Some(rest) = event.slice(1..usize::MAX) {
                    self.waiting.push_front((header, rest));
                    tokio::task::coop::consume_budget().await;
                }
                return Ok(event.unpack().next().map(|first| (header, first)));
            }
            match self.items.next().await {
                Some(Ok(WatchItem::Events { header, revisions, .. })) => {
                    let events = revisions.into_iter().flat_map(|revision| revision.events);
                    self.waiting.extend(events.map(|event| (header, event)));
                }
                Some(Ok(WatchItem::Created { .. } | WatchItem::Progress { .. })) => {}
                Some(Ok(WatchItem::Canceled { error: ApiError::Compacted { .. }, .. })) => {
                    return Ok(None);
                }
                Some(Ok(WatchItem::Canceled { error, .. }) | Err(error)) => {
                    return Err(error.into());
                }
                None => return Err(unexpected("watch", &"its end")),
            }
        }
    }
}

/// Puts a key of a queue.
pub(crate) fn put(key: &Bytes, value: Bytes, lease: i64) -> EtcdStep {
    let key = key.clone();
    let lease = lease.cast_unsigned();
    EtcdOperation::Put(EtcdPut { key, value, lease, ..EtcdPut::default() }).into()
}

/// Removes a key of a queue.
pub(crate) fn delete(key: &Bytes) -> EtcdStep {
    EtcdOperation::DeleteRange(EtcdDelete { key: key.clone(), ..EtcdDelete::default() }).into()
}

fn created_at(key: &Bytes, revision: i64) -> EtcdCompare {
    EtcdCompare {
        key: key.clone(),
        comparison: Comparison::Equal.into(),
        target: Some(EtcdTarget::CreateRevision(revision)),
        ..EtcdCompare::default()
    }
}

/// The one entry of a range, if there is any.
fn entry_of(result: Option<EtcdResult>) -> Result<Option<Entry>, RequestError> {
    match result {
        Some(EtcdResult::Range { entries, .. }) => Ok(entries.into_iter().next()),
        other => Err(unexpected("range", &other)),
    }
}

/// The first key after those that start with `prefix`, which ends in `/`.
fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    if let Some(last) = end.last_mut() {
        *last += 1;
    }
    end.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_keys_of_a_name_are_those_with_its_slash_in_front() {
        assert_eq!(prefix_end(b"name/"), Bytes::from_static(b"name0"));
    }
}
