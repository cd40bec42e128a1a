//! Executes the items of a batch write, each exactly once.
//!
//! Each item gets a sequence number in the client's *session* with its range (shard), and keeps it
//! through all retries, so that the range can deduplicate it. A [`Ticket`] holds the numbers of one
//! range's items, which form a *chunk*. A `Request::Alone` carries one chunk. The first attempt may
//! instead be a `Request::Shared`, which carries the chunks of several ranges that one node leads.
//!
//! If a range has split since the batch was planned, items without a number are regrouped by range.
//! Items with a number keep it, and the nodes route them.
//!
//! A *batch write* is a list of independent writes, its *items*. An item's outcome is *unknown* if
//! an attempt may have been executed without a response. `Limit` is the time limit of the whole
//! batch.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_model::{RangeId, position};
use holdfast_wire::v1;
use prost::Message;

use crate::attempts::{Attempts, Verdict, as_unknown};
use crate::batch::{BatchAnswer, refusal};
use crate::call::{CallError, Kind, Limit, Plan, Prefer, Reply, Target};
use crate::chunks::{Chunk, Request, unanswered};
use crate::client::Client;
use crate::error::{Error, error_of_info};
use crate::map::Range;
use crate::method;
use crate::mutate::SESSIONS_MAX;
use crate::operation::Operation;
use crate::session::Ticket;
use crate::transport::{Connection, Failure};

/// The index of an item in the batch, and its final result.
type Written = (usize, Result<BatchAnswer, Error>);

/// One item that has no final result yet.
pub(crate) struct PendingItem {
    index: usize,
    item: v1::BatchWriteItem,
    /// Whether an attempt may have been executed.
    is_unknown: bool,
    /// The error of its last attempt.
    last: Option<Error>,
}

/// Items of one range that have no final result yet.
pub(crate) enum Unwritten {
    /// They have not been sent.
    New(Option<Arc<Range>>, Vec<PendingItem>),
    /// They have sequence numbers, and usually were sent once in a shared request.
    Numbered(Box<NumberedItems>),
}

impl Unwritten {
    /// Takes the items of `chunk` out of those of the batch.
    pub(crate) fn new(chunk: Chunk, items: &mut [Option<v1::BatchWriteItem>]) -> Self {
        let pending = chunk.items.into_iter().filter_map(|index| {
            let item = items.get_mut(index)?.take()?;
            Some(PendingItem { index, item, is_unknown: false, last: None })
        });
        Self::New(chunk.range, pending.collect())
    }
}

/// Items of one range, with the sequence numbers that they keep through all attempts.
pub(crate) struct NumberedItems {
    pending: Vec<PendingItem>,
    /// `None` if the client has no sessions.
    ticket: Option<Ticket>,
    attempts: Attempts,
    /// The pause before the next attempt; `None` if it may follow at once.
    pause: Option<Duration>,
    /// The items that were rejected because the range does not know their session.
    expired: Expired,
}

/// Items that were provably not executed, and need new sequence numbers.
enum Unexecuted {
    /// Their session has expired.
    Expired(Vec<PendingItem>),
    /// Their range has split.
    Split(Vec<PendingItem>),
}

impl Client {
    /// Whether the items of a chunk may share a request with other ranges. The range must already
    /// have a session for this client, and its results must be small and prompt.
    pub(crate) fn may_share(&self, chunk: &Chunk, items: &[v1::BatchWriteItem]) -> bool {
        let mut chosen = chunk.items.iter().filter_map(|index| items.get(*index));
        let Some(range) = &chunk.range else { return false };
        // Leave out a range that missed the deadline of the last batch. All items keep their
        // numbers until the slowest range has responded, and a session has only a limited number in
        // flight, so other writes to these ranges would have to wait.
        let is_late = range.state.is_late.load(Ordering::Relaxed);
        // Without a session, a lost response would leave the outcome of the items unknown.
        let is_known = self.inner.config.sessions && range.state.has_session();
        is_known && !is_late && chosen.all(has_small_result)
    }

    /// Sends a request of a batch. Returns the results, and the requests that have to follow.
    pub(crate) async fn write_items(
        &self,
        request: Request<Unwritten>,
        limit: Limit,
    ) -> (Vec<Written>, Vec<Request<Unwritten>>) {
        match request {
            Request::Alone(unwritten) => self.write_range(unwritten, limit).await,
            Request::Shared(node, all) => self.write_shared(&node, all, limit).await,
        }
    }

    /// Writes the items of one range. Items that the range refused because it does not know their
    /// session, or no longer does, are sent again in another session.
    async fn write_range(
        &self,
        unwritten: Unwritten,
        limit: Limit,
    ) -> (Vec<Written>, Vec<Request<Unwritten>>) {
        let mut done = Vec::new();
        let mut left = match unwritten {
            // `is_current` is false if the range has split since the batch was planned.
            Unwritten::New(Some(range), pending) if !range.is_current() => {
                Unexecuted::Split(pending)
            }
            Unwritten::New(_, pending) => self.write_in_session(pending, limit, &mut done).await,
            Unwritten::Numbered(group) => {
                Unexecuted::Expired(self.complete(*group, limit, &mut done).await)
            }
        };
        let mut sessions = 1;
        let pending = loop {
            match left {
                Unexecuted::Split(pending) => return (done, self.by_range(pending)),
                Unexecuted::Expired(pending) if pending.is_empty() || sessions == SESSIONS_MAX => {
                    break pending;
                }
                Unexecuted::Expired(pending) => {
                    left = self.write_in_session(pending, limit, &mut done).await
                }
            }
            sessions += 1;
        };
        done.extend(pending.into_iter().map(|mut item| {
            let error = item.last.take().unwrap_or_else(unanswered);
            // `false`: the error does not settle the item's outcome, so it stays unknown if it was.
            item.end(error, false)
        }));
        (done, Vec::new())
    }

    /// Regroups the items by their current ranges, in order, and returns one request per range.
    fn by_range(&self, pending: Vec<PendingItem>) -> Vec<Request<Unwritten>> {
        self.inner.cache.finish_installing();
        let routes = self.inner.cache.routes();
        let mut parts: BTreeMap<Option<RangeId>, (_, Vec<PendingItem>)> = BTreeMap::new();
        for one in pending {
            let range = routes.range_at(&self.keyspace, position_of(&one.item)).ok();
            let part = parts.entry(range.map(|range| range.id()));
            part.or_insert_with(|| (range.cloned(), Vec::new())).1.push(one);
        }
        let request = |(range, pending)| Request::Alone(Unwritten::New(range, pending));
        parts.into_values().map(request).collect()
    }

    /// Writes the items of one range, each under one number through all attempts.
    async fn write_in_session(
        &self,
        pending: Vec<PendingItem>,
        limit: Limit,
        done: &mut Vec<Written>,
    ) -> Unexecuted {
        let target = self.target_of(&pending);
        let numbered = if self.inner.config.sessions {
            self.inner.number_at(&self.keyspace, target, pending.len(), limit).await
        } else {
            Ok(None)
        };
        match numbered {
            Ok(Some((range, ticket))) if !has_all(&range, &pending) => {
                ticket.withdraw();
                Unexecuted::Split(pending)
            }
            Ok(numbered) => {
                let group =
                    NumberedItems::new(pending, numbered.map(|(_, ticket)| ticket), target, limit);
                Unexecuted::Expired(self.complete(group, limit, done).await)
            }
            Err(error) => {
                done.extend(pending.into_iter().map(|item| item.end(error.clone(), false)));
                Unexecuted::Expired(Vec::new())
            }
        }
    }

    /// Retries until every item has a result or the deadline passes. Returns the items that were
    /// provably not executed because their session has expired.
    async fn complete(
        &self,
        mut group: NumberedItems,
        limit: Limit,
        done: &mut Vec<Written>,
    ) -> Vec<PendingItem> {
        let target = self.target_of(&group.pending);
        let tag = group.ticket.as_ref().map(Ticket::tag);
        while !group.pending.is_empty() {
            if let Some(pause) = group.pause
                && !self.inner.wait_before_retry(&group.attempts, pause).await
            {
                group.give_up(limit, done);
                break;
            }
            let request = self.request_of(group.items().collect(), tag.clone());
            let method = &method::BATCH_WRITE;
            let reply = self.inner.attempt(method, &request, target, &mut group.attempts).await;
            group.mark_unknown();
            match reply {
                Ok(Reply { response, contacted, range }) => {
                    group.take(response.results.into_iter(), range.as_deref(), &contacted, done);
                    if self.inner.config.direct {
                        group.give_up(limit, done);
                    }
                }
                Err(ended) => group.end(&ended, done),
            }
        }
        if let (true, Some(ticket)) = (group.expired.is_any, &group.ticket) {
            self.inner.sessions.expire(ticket.generation());
        }
        group.expired.unexecuted
    }

    /// Sends the items of several ranges to the node that leads them. Items without a final result
    /// are returned as one request per range, with the same sequence numbers.
    async fn write_shared(
        &self,
        node: &Arc<Connection>,
        all: Vec<Unwritten>,
        limit: Limit,
    ) -> (Vec<Written>, Vec<Request<Unwritten>>) {
        let (mut groups, mut left, mut done) = (Vec::new(), Vec::new(), Vec::new());
        for unwritten in all {
            match self.try_number(unwritten, limit) {
                Ok(group) => groups.push(group),
                Err(unwritten) => left.push(Request::Alone(unwritten)),
            }
        }
        let tickets = groups.iter().filter_map(|(_, group)| group.ticket.as_ref());
        if let Some(tag) = Ticket::shared_tag(tickets) {
            let items = groups.iter().flat_map(|(_, group)| group.items()).collect();
            let request = self.request_of(items, Some(tag));
            let attempts = groups.first().map(|(_, group)| &group.attempts);
            let time_limit = attempts.map(|a| a.time_limit(request.encoded_len(), false));
            let response: Result<v1::BatchWriteResponse, Failure> = node
                .unary(method::BATCH_WRITE.path, &request, time_limit.unwrap_or_default())
                .await;
            let mut response = response.map(|response| response.results.into_iter());
            for (range, group) in &mut groups {
                let range: &Range = range;
                match &mut response {
                    Ok(results) => {
                        let own = results.take(group.pending.len());
                        group.take(own, Some(range), node, &mut done);
                    }
                    Err(failure) => {
                        group.pause = group.attempts.judge_shared(failure, Some(range), node);
                        group.mark_unknown();
                    }
                }
            }
        }
        let groups = groups.into_iter().map(|(_, group)| group).filter(|group| !group.is_over());
        left.extend(groups.map(|group| Request::Alone(Unwritten::Numbered(Box::new(group)))));
        (done, left)
    }

    /// Assigns sequence numbers to new items, if their session is open and that needs no waiting.
    fn try_number(
        &self,
        unwritten: Unwritten,
        limit: Limit,
    ) -> Result<(Arc<Range>, NumberedItems), Unwritten> {
        let (range, pending) = match unwritten {
            Unwritten::New(Some(range), pending) => (range, pending),
            other => return Err(other),
        };
        let sessions = &self.inner.sessions;
        let session = sessions.of(&range);
        let is_open = session.is_open_in(&range) && range.state.session.unfenced().is_empty();
        let ticket = is_open.then(|| sessions.begin_now(&session, pending.len())).flatten();
        if ticket.is_none() || !range.is_current() {
            ticket.into_iter().for_each(Ticket::withdraw);
            return Err(Unwritten::New(Some(range), pending));
        }
        let target = self.target_of(&pending);
        Ok((range, NumberedItems::new(pending, ticket, target, limit)))
    }

    fn target_of(&self, pending: &[PendingItem]) -> Target<'_> {
        Target::Position(
            &self.keyspace,
            pending.first().map_or(0, |pending| position_of(&pending.item)),
        )
    }

    fn request_of(
        &self,
        items: Vec<v1::BatchWriteItem>,
        session: Option<v1::SessionTag>,
    ) -> v1::BatchWriteRequest {
        let direct = self.inner.config.direct;
        v1::BatchWriteRequest { keyspace: self.wire_keyspace(), items, session, direct }
    }
}

impl NumberedItems {
    fn new(
        mut pending: Vec<PendingItem>,
        ticket: Option<Ticket>,
        target: Target<'_>,
        limit: Limit,
    ) -> Self {
        let first = ticket.as_ref().map_or(0, |ticket| ticket.tag().seq);
        pending.iter_mut().zip(first..).for_each(|(pending, seq)| pending.item.seq = seq);
        let kind = if ticket.is_some() { Kind::Deduplicated } else { Kind::Once };
        let plan = Plan { target, prefer: Prefer::Leader, kind, limit, waits: false };
        let attempts = Attempts::new(&plan);
        let expired = Expired::default();
        Self { pending, ticket, attempts, pause: None, expired }
    }

    fn items(&self) -> impl Iterator<Item = v1::BatchWriteItem> {
        self.pending.iter().map(|pending| pending.item.clone())
    }

    /// Whether nothing is left to do, neither for an item nor for the session.
    fn is_over(&self) -> bool {
        self.pending.is_empty() && !self.expired.is_any
    }

    /// Marks all pending items as possibly executed if an attempt got no response. A later
    /// rejection then leaves their outcome unknown.
    fn mark_unknown(&mut self) {
        let is_doubtful = self.attempts.take_unknown();
        self.pending.iter_mut().for_each(|item| item.is_unknown |= is_doubtful);
    }

    /// Moves the items with a final result to `done`. The others will be resent.
    fn take(
        &mut self,
        mut results: impl Iterator<Item = v1::BatchWriteResult>,
        range: Option<&Range>,
        contacted: &Arc<Connection>,
        done: &mut Vec<Written>,
    ) {
        let mut errors = Vec::new();
        for mut item in std::mem::take(&mut self.pending) {
            let Some(result) = results.next() else {
                item.is_unknown = true;
                done.push(item.end(unanswered(), false));
                continue;
            };
            let Some(info) = refusal(result.status.as_ref()) else {
                self.ticket.iter_mut().for_each(Ticket::record_response);
                done.push((item.index, Ok(result.into())));
                continue;
            };
            let error = error_of_info(&info);
            match Verdict::of(&info, range.is_some()) {
                Verdict::Unknown if self.ticket.is_none() => done.push((item.index, Err(error))),
                verdict @ (Verdict::Again | Verdict::Unknown) => {
                    item.is_unknown |= verdict == Verdict::Unknown;
                    item.last = Some(error);
                    self.pending.push(item);
                    errors.push(info);
                }
                Verdict::Expired => done.extend(self.expired.take(item, error)),
                Verdict::Refused { by_outcome } => done.push(item.end(error, by_outcome)),
            }
        }
        self.pause = Some(self.attempts.judge_items(errors.iter(), range, contacted));
    }

    /// Ends all items with the error of a call that is not repeated.
    fn end(&mut self, ended: &CallError, done: &mut Vec<Written>) {
        for item in std::mem::take(&mut self.pending) {
            if ended.session_expired {
                done.extend(self.expired.take(item, ended.error.clone()));
            } else {
                done.push(item.end(ended.error.clone(), false));
            }
        }
    }

    /// Ends all items because there is no time for another attempt.
    fn give_up(&mut self, limit: Limit, done: &mut Vec<Written>) {
        let late = self.attempts.deadline_error();
        done.extend(self.pending.drain(..).map(|item| item.deadline_error(&late, limit)));
    }
}

impl PendingItem {
    fn end(self, error: Error, by_outcome: bool) -> Written {
        let is_certain = by_outcome || !self.is_unknown;
        (self.index, Err(if is_certain { error } else { as_unknown(&error) }))
    }

    /// Fails an item at the deadline. `late` is used if the item has no error of its own.
    fn deadline_error(mut self, late: &Error, limit: Limit) -> Written {
        let error = match self.last.take() {
            None => late.clone(),
            Some(error @ (Error::Overloaded { .. } | Error::Unknown(_))) => error,
            Some(error) => Error::Deadline { deadline: limit.total, last: error.to_string() },
        };
        self.end(error, false)
    }
}

/// The items whose session the range does not know, or no longer does.
#[derive(Default)]
struct Expired {
    is_any: bool,
    /// The items that were provably not executed.
    unexecuted: Vec<PendingItem>,
}

impl Expired {
    /// Keeps an item that may be sent again in another session; ends any other with its error.
    fn take(&mut self, mut item: PendingItem, error: Error) -> Option<Written> {
        self.is_any = true;
        if item.is_unknown {
            return Some(item.end(error, false));
        }
        item.last = Some(error);
        self.unexecuted.push(item);
        None
    }
}

/// Whether all items are in the span of `range`.
fn has_all(range: &Range, pending: &[PendingItem]) -> bool {
    pending.iter().all(|one| range.descriptor.span.contains(position_of(&one.item)))
}

/// Whether the result of an item never contains an entry.
fn has_small_result(item: &v1::BatchWriteItem) -> bool {
    use v1::batch_write_item::Operation as Item;
    let returns_previous = match &item.operation {
        Some(Item::Put(put)) => put.return_previous,
        Some(Item::Delete(delete)) => delete.return_previous,
        Some(Item::Increment(_) | Item::ExpiringIncrement(_)) | None => false,
    };
    item.condition.is_none() && !returns_previous
}

pub(crate) fn item_of(
    operation: Operation,
    condition: Option<v1::Condition>,
) -> v1::BatchWriteItem {
    use v1::batch_write_item::Operation as Item;
    use v1::txn_operation::Operation as Kind;
    let operation = match operation.0 {
        Kind::Put(put) => Some(Item::Put(put)),
        Kind::Delete(delete) => Some(Item::Delete(delete)),
        Kind::Increment(increment) => Some(Item::Increment(increment)),
        Kind::ExpiringIncrement(increment) => Some(Item::ExpiringIncrement(increment)),
        Kind::Get(_) | Kind::GetRange(_) | Kind::DeleteRange(_) => None,
    };
    v1::BatchWriteItem { operation, condition, seq: 0 }
}

pub(crate) fn position_of(item: &v1::BatchWriteItem) -> u64 {
    use v1::batch_write_item::Operation as Item;
    let key = match &item.operation {
        Some(Item::Put(put)) => &put.key,
        Some(Item::Delete(delete)) => &delete.key,
        Some(Item::Increment(increment)) => &increment.key,
        Some(Item::ExpiringIncrement(increment)) => &increment.key,
        None => return 0,
    };
    position(key)
}
