//! Items of a batch of writes, each of which runs exactly once.
//!
//! Items are numbered in the session of their range. If that has split since the batch was planned,
//! items without a number are sorted again. Items with a number keep it, and nodes route them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_model::{RangeId, position};
use holdfast_wire::v1;
use prost::Message;

use crate::attempts::{Attempts, Verdict, as_unknown};
use crate::batch::{BatchAnswer, refusal};
use crate::call::{Answered, Ended, Kind, Limit, Plan, Prefer, Target};
use crate::chunks::{Chunk, Request, unanswered};
use crate::client::Client;
use crate::error::{Error, error_of_info};
use crate::map::Range;
use crate::method;
use crate::mutate::SESSIONS_MAX;
use crate::operation::Operation;
use crate::session::Ticket;
use crate::transport::{Connection, Failure};

type Written = (usize, Result<BatchAnswer, Error>);

/// One item that has no final answer yet.
pub(crate) struct Open {
    index: usize,
    item: v1::BatchWriteItem,
    /// Whether an attempt may have been executed.
    is_unknown: bool,
    /// The error of its last refusal.
    last: Option<Error>,
}

/// Items of one range that have no final answer yet.
pub(crate) enum Unwritten {
    /// They have not been sent.
    New(Option<Arc<Range>>, Vec<Open>),
    /// They have their numbers, and usually one attempt that they shared with other ranges.
    Tried(Box<Trial>),
}

impl Unwritten {
    /// Takes the items of `chunk` out of those of the batch.
    pub(crate) fn new(chunk: Chunk, items: &mut [Option<v1::BatchWriteItem>]) -> Self {
        let open = chunk.items.into_iter().filter_map(|index| {
            let item = items.get_mut(index)?.take()?;
            Some(Open { index, item, is_unknown: false, last: None })
        });
        Self::New(chunk.range, open.collect())
    }
}

/// Items of one range under the numbers that they keep through all attempts.
pub(crate) struct Trial {
    open: Vec<Open>,
    /// `None` if the client has no sessions.
    ticket: Option<Ticket>,
    attempts: Attempts,
    /// The pause before the next attempt; `None` if it may follow at once.
    pause: Option<Duration>,
    expired: Expired,
}

/// Items that were provably not executed, and have no number.
enum Left {
    /// Their session has expired.
    Expired(Vec<Open>),
    /// Their range has split.
    Divided(Vec<Open>),
}

impl Client {
    /// Whether the items of a chunk may be sent together with those of other ranges: the range must
    /// know this client already, and its answers must be short and come soon.
    pub(crate) fn may_share(&self, chunk: &Chunk, items: &[v1::BatchWriteItem]) -> bool {
        let mut chosen = chunk.items.iter().filter_map(|index| items.get(*index));
        let Some(range) = &chunk.range else { return false };
        // All items keep their numbers until the last range has answered. If that took long again
        // and again, other writes to these ranges would have to wait for numbers.
        let is_late = range.state.is_late.load(Ordering::Relaxed);
        // An answer that is lost leaves its items unknown if the ranges do not recognise them.
        let is_known = self.inner.config.sessions && range.state.has_session();
        is_known && !is_late && chosen.all(has_short_answer)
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
            Unwritten::New(Some(range), open) if !range.is_current() => Left::Divided(open),
            Unwritten::New(_, open) => self.write_in_session(open, limit, &mut done).await,
            Unwritten::Tried(trial) => Left::Expired(self.complete(*trial, limit, &mut done).await),
        };
        let mut sessions = 1;
        let open = loop {
            match left {
                Left::Divided(open) => return (done, self.by_range(open)),
                Left::Expired(open) if open.is_empty() || sessions == SESSIONS_MAX => break open,
                Left::Expired(open) => left = self.write_in_session(open, limit, &mut done).await,
            }
            sessions += 1;
        };
        done.extend(open.into_iter().map(|mut item| {
            let error = item.last.take().unwrap_or_else(unanswered);
            item.end(error, false)
        }));
        (done, Vec::new())
    }

    /// Returns a request for each range that has some of the items by now. They keep their order.
    fn by_range(&self, open: Vec<Open>) -> Vec<Request<Unwritten>> {
        self.inner.cache.finish_installing();
        let routes = self.inner.cache.routes();
        let mut parts: BTreeMap<Option<RangeId>, (_, Vec<Open>)> = BTreeMap::new();
        for one in open {
            let range = routes.range_at(&self.keyspace, place_of(&one.item)).ok();
            let part = parts.entry(range.map(|range| range.id()));
            part.or_insert_with(|| (range.cloned(), Vec::new())).1.push(one);
        }
        let request = |(range, open)| Request::Alone(Unwritten::New(range, open));
        parts.into_values().map(request).collect()
    }

    /// Writes the items of one range, each under one number through all attempts.
    async fn write_in_session(
        &self,
        open: Vec<Open>,
        limit: Limit,
        done: &mut Vec<Written>,
    ) -> Left {
        let target = self.target_of(&open);
        let numbered = match self.inner.config.sessions {
            true => self.inner.number_at(&self.keyspace, target, open.len(), limit).await,
            false => Ok(None),
        };
        match numbered {
            Ok(Some((range, ticket))) if !has_all(&range, &open) => {
                ticket.withdraw();
                Left::Divided(open)
            }
            Ok(numbered) => {
                let trial = Trial::new(open, numbered.map(|(_, ticket)| ticket), target, limit);
                Left::Expired(self.complete(trial, limit, done).await)
            }
            Err(error) => {
                done.extend(open.into_iter().map(|item| item.end(error.clone(), false)));
                Left::Expired(Vec::new())
            }
        }
    }

    /// Makes attempts until every item has its answer or the time is up. Returns the items that
    /// were provably not executed because their session has expired.
    async fn complete(&self, mut trial: Trial, limit: Limit, done: &mut Vec<Written>) -> Vec<Open> {
        let target = self.target_of(&trial.open);
        let tag = trial.ticket.as_ref().map(Ticket::tag);
        while !trial.open.is_empty() {
            if let Some(pause) = trial.pause
                && !self.inner.rest(&trial.attempts, pause).await
            {
                trial.give_up(limit, done);
                break;
            }
            let request = self.request_of(trial.items().collect(), tag.clone());
            let method = &method::BATCH_WRITE;
            let answered = self.inner.attempt(method, &request, target, &mut trial.attempts).await;
            trial.keep_doubt();
            match answered {
                Ok(Answered { answer, asked, range }) => {
                    trial.take(answer.results.into_iter(), range.as_deref(), &asked, done);
                    if self.inner.config.direct {
                        trial.give_up(limit, done);
                    }
                }
                Err(ended) => trial.end(&ended, done),
            }
        }
        if let (true, Some(ticket)) = (trial.expired.is_any, &trial.ticket) {
            self.inner.sessions.expire(ticket.generation());
        }
        trial.expired.undone
    }

    /// Sends the items of several ranges to the node that leads them. Items without a final answer
    /// are then sent in requests for one range each, under the same numbers.
    async fn write_shared(
        &self,
        node: &Arc<Connection>,
        all: Vec<Unwritten>,
        limit: Limit,
    ) -> (Vec<Written>, Vec<Request<Unwritten>>) {
        let (mut trials, mut left, mut done) = (Vec::new(), Vec::new(), Vec::new());
        for unwritten in all {
            match self.try_now(unwritten, limit) {
                Ok(trial) => trials.push(trial),
                Err(unwritten) => left.push(Request::Alone(unwritten)),
            }
        }
        let tickets = trials.iter().filter_map(|(_, trial)| trial.ticket.as_ref());
        if let Some(tag) = Ticket::shared_tag(tickets) {
            let items = trials.iter().flat_map(|(_, trial)| trial.items()).collect();
            let request = self.request_of(items, Some(tag));
            let attempts = trials.first().map(|(_, trial)| &trial.attempts);
            let patience = attempts.map(|a| a.patience(request.encoded_len(), false));
            let answer: Result<v1::BatchWriteResponse, Failure> =
                node.unary(method::BATCH_WRITE.path, &request, patience.unwrap_or_default()).await;
            let mut answer = answer.map(|answer| answer.results.into_iter());
            for (range, trial) in &mut trials {
                let range: &Range = range;
                match &mut answer {
                    Ok(results) => {
                        let own = results.take(trial.open.len());
                        trial.take(own, Some(range), node, &mut done);
                    }
                    Err(failure) => {
                        trial.pause = trial.attempts.judge_shared(failure, Some(range), node);
                        trial.keep_doubt();
                    }
                }
            }
        }
        let trials = trials.into_iter().map(|(_, trial)| trial).filter(|trial| !trial.is_over());
        left.extend(trials.map(|trial| Request::Alone(Unwritten::Tried(Box::new(trial)))));
        (done, left)
    }

    /// Numbers new items of a range that knows this client, if that takes no waiting.
    fn try_now(
        &self,
        unwritten: Unwritten,
        limit: Limit,
    ) -> Result<(Arc<Range>, Trial), Unwritten> {
        let (range, open) = match unwritten {
            Unwritten::New(Some(range), open) => (range, open),
            other => return Err(other),
        };
        let sessions = &self.inner.sessions;
        let session = sessions.of(&range);
        let is_open = session.is_open_in(&range) && range.state.session.unfenced().is_empty();
        let ticket = is_open.then(|| sessions.begin_now(&session, open.len())).flatten();
        if ticket.is_none() || !range.is_current() {
            ticket.into_iter().for_each(Ticket::withdraw);
            return Err(Unwritten::New(Some(range), open));
        }
        let target = self.target_of(&open);
        Ok((range, Trial::new(open, ticket, target, limit)))
    }

    fn target_of(&self, open: &[Open]) -> Target<'_> {
        Target::Position(&self.keyspace, open.first().map_or(0, |open| place_of(&open.item)))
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

impl Trial {
    fn new(mut open: Vec<Open>, ticket: Option<Ticket>, target: Target<'_>, limit: Limit) -> Self {
        let first = ticket.as_ref().map_or(0, |ticket| ticket.tag().seq);
        open.iter_mut().zip(first..).for_each(|(open, seq)| open.item.seq = seq);
        let kind = if ticket.is_some() { Kind::Recognised } else { Kind::Once };
        let plan = Plan { target, prefer: Prefer::Leader, kind, limit, waits: false };
        let attempts = Attempts::new(&plan);
        let expired = Expired::default();
        Self { open, ticket, attempts, pause: None, expired }
    }

    fn items(&self) -> impl Iterator<Item = v1::BatchWriteItem> {
        self.open.iter().map(|open| open.item.clone())
    }

    /// Whether nothing is left to do, neither for an item nor for the session.
    fn is_over(&self) -> bool {
        self.open.is_empty() && !self.expired.is_any
    }

    /// Moves the doubt that attempts without an answer have left to the items: these attempts may
    /// have been executed, so a refusal from now on leaves the items unknown.
    fn keep_doubt(&mut self) {
        let is_doubtful = self.attempts.take_doubt();
        self.open.iter_mut().for_each(|item| item.is_unknown |= is_doubtful);
    }

    /// Moves the items with a final answer to `done`; the others are to be sent again.
    fn take(
        &mut self,
        mut results: impl Iterator<Item = v1::BatchWriteResult>,
        range: Option<&Range>,
        asked: &Arc<Connection>,
        done: &mut Vec<Written>,
    ) {
        let mut errors = Vec::new();
        for mut item in std::mem::take(&mut self.open) {
            let Some(result) = results.next() else {
                item.is_unknown = true;
                done.push(item.end(unanswered(), false));
                continue;
            };
            let Some(info) = refusal(result.status.as_ref()) else {
                self.ticket.iter_mut().for_each(Ticket::answer);
                done.push((item.index, Ok(result.into())));
                continue;
            };
            let error = error_of_info(&info);
            match Verdict::of(&info, range.is_some()) {
                Verdict::Unknown if self.ticket.is_none() => done.push((item.index, Err(error))),
                verdict @ (Verdict::Again | Verdict::Unknown) => {
                    item.is_unknown |= verdict == Verdict::Unknown;
                    item.last = Some(error);
                    self.open.push(item);
                    errors.push(info);
                }
                Verdict::Expired => done.extend(self.expired.take(item, error)),
                Verdict::Refused { by_outcome } => done.push(item.end(error, by_outcome)),
            }
        }
        self.pause = Some(self.attempts.judge_items(errors.iter(), range, asked));
    }

    /// Ends all items with the error of a call that is not repeated.
    fn end(&mut self, ended: &Ended, done: &mut Vec<Written>) {
        for item in std::mem::take(&mut self.open) {
            match ended.session_expired {
                true => done.extend(self.expired.take(item, ended.error.clone())),
                false => done.push(item.end(ended.error.clone(), false)),
            }
        }
    }

    /// Ends all items because there is no time for another attempt.
    fn give_up(&mut self, limit: Limit, done: &mut Vec<Written>) {
        let late = self.attempts.end_of_time();
        done.extend(self.open.drain(..).map(|item| item.end_of_time(&late, limit)));
    }
}

impl Open {
    fn end(self, error: Error, by_outcome: bool) -> Written {
        let is_undone = by_outcome || !self.is_unknown;
        (self.index, Err(if is_undone { error } else { as_unknown(&error) }))
    }

    /// Ends an item for which there is no time left; `late`: the error if it never had one itself.
    fn end_of_time(mut self, late: &Error, limit: Limit) -> Written {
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
    undone: Vec<Open>,
}

impl Expired {
    /// Keeps an item that may be sent again in another session; ends any other with its error.
    fn take(&mut self, mut item: Open, error: Error) -> Option<Written> {
        self.is_any = true;
        if item.is_unknown {
            return Some(item.end(error, false));
        }
        item.last = Some(error);
        self.undone.push(item);
        None
    }
}

/// Whether all items are in the span of `range`.
fn has_all(range: &Range, open: &[Open]) -> bool {
    open.iter().all(|one| range.descriptor.span.contains(place_of(&one.item)))
}

/// Whether the answer to an item never contains an entry.
fn has_short_answer(item: &v1::BatchWriteItem) -> bool {
    use v1::batch_write_item::Operation as Item;
    let returns_previous = match &item.operation {
        Some(Item::Put(put)) => put.return_previous,
        Some(Item::Delete(delete)) => delete.return_previous,
        Some(Item::Increment(_)) | None => false,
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
        Kind::Get(_) | Kind::GetRange(_) | Kind::DeleteRange(_) => None,
    };
    v1::BatchWriteItem { operation, condition, seq: 0 }
}

pub(crate) fn place_of(item: &v1::BatchWriteItem) -> u64 {
    use v1::batch_write_item::Operation as Item;
    let key = match &item.operation {
        Some(Item::Put(put)) => &put.key,
        Some(Item::Delete(delete)) => &delete.key,
        Some(Item::Increment(increment)) => &increment.key,
        None => return 0,
    };
    position(key)
}
