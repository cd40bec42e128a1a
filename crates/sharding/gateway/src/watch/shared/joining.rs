//! Subscribes a watch to the event streams that it shares with *equal* watches, those with the same
//! keyspace, keys and options.
//!
//! A thousand equal watches on one node should read each range (shard) only once. So they form a
//! *topic*, which has *buffers*: short in-memory logs of one range's recent revisions. A watch has
//! a *reader*, its own position, in one buffer of each range.
//!
//! For example, a buffer has the revisions 40 to 50. A watch that starts at 45 joins it. A watch
//! that starts at 10 opens a second buffer: a `RangeWatcher` streams the events from a replica, and
//! a writer task appends them. Only one watch of a topic opens buffers at a time, so that the
//! others can wait and join them.
//!
//! A `Header` has a range's revision and its *epoch*, which each split increases. A replica is
//! *stalled* if it has stopped applying entries or waits for its disk. A *progress report* tells a
//! watch the revision up to which it has received all events.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use holdfast_model::Revision;
use holdfast_runtime::request::contain;
use holdfast_runtime::{Deadline, sleep, spawn, timeout, yield_now};
use tokio::sync::oneshot;

use super::event_buffer::{EventBuffer, Reader};
use super::subscription::Subscription;
use super::topic::Topic;
use super::writer;
use crate::auth::Identity;
use crate::topology::{Locator, RangeSpan};
use crate::types::{ApiError, CallContext, Header, Watch};
use crate::watch::range_watcher::{RangeWatcher, is_stalled, open_local};
use crate::watch::{CheckedWatch, OpenedSources, RangeStart, WatchService, open_watchers};
use crate::watch_budget::WatchCharge;

/// Memory of a subscription without its readers.
const SUBSCRIPTION_BYTES: usize = 1_024;
/// Memory of a watch for each range: its reader, its queue entry and its span in the resume token.
const READER_BYTES: usize = 192;
/// The fraction of its remaining time for which a watch waits for buffers that others are opening.
/// It then fails, since the node would only get slower if all waiting watches opened their own.
const WAIT_FRACTION: f32 = 0.75;
/// Time for which buffers stay open although the client that needed them has stopped waiting. On a
/// busy node, each of its retries would otherwise start from scratch.
const ABANDONED_KEEP_OPEN: Duration = Duration::from_secs(5);

/// A watch in a topic. It leaves all buffers when this is dropped.
pub(super) struct TopicMember {
    pub topic: Arc<Topic>,
    pub id: u64,
    /// Its reservation in the node's memory budget for watches.
    _charge: WatchCharge,
}

/// A watch that is being opened.
struct PendingSubscription {
    member: TopicMember,
    /// The identity and deadline with which buffers are opened.
    call: CallContext,
    /// The ranges for which it has no buffer yet, with their start revisions.
    missing: Vec<RangeStart>,
    /// The ranges that it has joined, each with the header of the revision after which it begins.
    started: Vec<(RangeSpan, Header)>,
}

/// Opens a watch that shares its sources with equal ones.
pub(in crate::watch) async fn subscribe(
    service: &Arc<WatchService>,
    call: &CallContext,
    request: &Watch,
    checked: CheckedWatch,
) -> Result<OpenedSources, ApiError> {
    // `checked` is the validated request, with its start in each range.
    let missing = checked.starts;
    let _charge = WatchCharge::new(
        service.account(&request.keyspace),
        SUBSCRIPTION_BYTES + missing.len() * READER_BYTES,
    )?;
    let topic = Topic::of(service, &request.keyspace, &checked.filter);
    let member = TopicMember { id: topic.with(|state| state.add_watch()), topic, _charge };
    let mut pending = PendingSubscription {
        member,
        call: system_call(call.deadline),
        missing,
        started: Vec::new(),
    };
    pending.join_existing();
    if !pending.missing.is_empty() {
        let (done, opened) = oneshot::channel();
        spawn(contain(Box::pin(pending.finish(done))));
        let stopped = |_| ApiError::NotHere("the watch could not be started".into());
        pending = opened.await.map_err(stopped)??;
    }
    let PendingSubscription { member, started, .. } = pending;
    let ranges = started.iter().map(|(range_span, _)| range_span.range).collect();
    let items = Subscription::new(member, call.clone(), ranges, request.progress.clone());
    Ok(OpenedSources { started, items: items.boxed() })
}

fn system_call(deadline: Deadline) -> CallContext {
    // `direct: false` allows forwarding to other nodes.
    CallContext { identity: Identity::system(), deadline, direct: false }
}

impl PendingSubscription {
    fn join_existing(&mut self) {
        for range_start in std::mem::take(&mut self.missing) {
            match self.join(range_start) {
                Some(header) => self.started.push((range_start.range_span, header)),
                None => self.missing.push(range_start),
            }
        }
    }

    /// Joins a buffer, and returns the header of the position in it.
    fn join(&self, RangeStart { range_span, from }: RangeStart) -> Option<Header> {
        let TopicMember { topic, id: watch, .. } = &self.member;
        let (service, keyspace) = (&topic.service, &*topic.keyspace);
        topic.with(|state| state.buffers_of(range_span).next().map(drop))?;
        // The header at which the watch would begin on this node's own replica, if there is one.
        let here = match service.topology.local_voter(range_span.range) {
            Some(replica) if !is_stalled(&replica) => {
                // The local replica determines the current revision, and whether the watch can
                // begin at all.
                let target =
                    service.topology.resolve(Locator::RangeSpan { keyspace, range_span }).ok()?;
                let (call, filter) = (&self.call, &topic.filter);
                Some(
                    open_local(service, call, replica, target.expected_epoch, from, filter).ok()?.2,
                )
            }
            // A stalled replica does not know the current revision, and neither does a buffer that
            // reads it.
            Some(_) if from.is_none() => return None,
            _ => None,
        };
        // The watch must not begin before a revision that clients of this node have already seen.
        let seen = service.router.seen_revision(range_span.range);
        let epoch = service.topology.map.routes.newest_epoch(range_span.range);
        let start_in = |buffer: &EventBuffer| {
            let at = |revision| Header { revision, ..buffer.header };
            let header = match (here, from) {
                (Some(header), _) => header,
                (None, Some(from)) => at(Revision(from.0.saturating_sub(1))),
                // To begin "now", the buffer must have no backlog, and the range must have reached
                // the buffer's revision.
                _ if buffer.is_caught_up && buffer.is_revision_confirmed => {
                    at(buffer.header.revision.max(seen))
                }
                _ => return None,
            };
            // After a split, which raises the epoch, the buffer's revision may be one that only the
            // lower half has reached.
            let has_split = epoch > header.epoch && epoch.0 > 1;
            // `admits`: a reader at this revision misses nothing, and waits for no backlog.
            (!has_split && buffer.is_healthy() && buffer.admits(header.revision)).then_some(header)
        };
        topic.with(|state| {
            let (id, buffer, header) = state
                .buffers_of(range_span)
                .find_map(|(id, buffer)| Some((id, buffer, start_in(buffer)?)))?;
            // A resumed watch without a local replica gets a progress report once it has caught up,
            // unless the buffer has too many readers for that.
            let reports = here.is_none() && from.is_some() && !buffer.has_many_readers();
            state.join(id, *watch, reader_at(&header, reports));
            Some(header)
        })
    }

    /// Waits for the topic's permit to open buffers, and opens those that are still missing then.
    async fn finish(mut self, mut done: oneshot::Sender<Result<Self, ApiError>>) {
        let topic = self.member.topic.clone();
        let patience = self.call.deadline.remaining().mul_f32(WAIT_FRACTION);
        let open_permit = tokio::select! {
            biased;
            () = done.closed() => return,
            open_permit = timeout(patience, topic.opening.acquire()) => open_permit,
        };
        self.join_existing();
        let opened = match self.missing.first().map(|range_start| range_start.range_span.range.0) {
            None => Ok(self),
            Some(_) if open_permit.is_ok() => self.open_missing().await,
            Some(range) => {
                Err(ApiError::NotHere(format!("the watch on range {range} did not open in time")))
            }
        };
        drop(open_permit);
        if let Err(Ok(_abandoned)) = done.send(opened) {
            sleep(ABANDONED_KEEP_OPEN).await;
        }
    }

    async fn open_missing(mut self) -> Result<Self, ApiError> {
        let topic = self.member.topic.clone();
        let missing = std::mem::take(&mut self.missing);
        let is_now = missing.iter().all(|range_start| range_start.from.is_none());
        let Topic { service, keyspace, filter, .. } = &*topic;
        for (watcher, header) in
            open_watchers(service, &self.call, keyspace, missing, filter).await?
        {
            let mut buffer = EventBuffer::new(watcher.range_span(), header);
            (buffer.is_open, buffer.is_caught_up, buffer.is_revision_confirmed) =
                (true, is_now, is_now);
            let reader = reader_at(&header, !is_now && watcher.is_remote());
            self.started.push((watcher.range_span(), header));
            writer::start(&topic, watcher, buffer, self.member.id, reader);
        }
        // The buffers can catch up before the next watch looks at them.
        yield_now().await;
        Ok(self)
    }
}

/// Returns a reader at the revision of `header`. If `reports`, it gets a progress report once it
/// has caught up, as a resumed watch does from another node.
fn reader_at(header: &Header, reports: bool) -> Reader {
    Reader {
        position: header.revision,
        requested_progress: reports.then_some(Revision(0)),
        ..Reader::default()
    }
}

impl TopicMember {
    /// Continues with `reader` in a buffer of `range_span`, after it has left another one.
    pub fn rejoin(&self, range_span: RangeSpan, reader: Reader, is_child: bool) {
        let joined = self.topic.with(|state| {
            let (id, _) =
                state.buffers_of(range_span).find(|(_, buffer)| buffer.admits(reader.position))?;
            state.join(id, self.id, reader);
            Some(())
        });
        if joined.is_none() {
            let Topic { service, keyspace, filter, .. } = &*self.topic;
            // The watcher sets the deadline whenever it opens a source.
            let call = system_call(Deadline::after(Duration::ZERO));
            let next = Revision(reader.position.0 + 1);
            let watcher = RangeWatcher::unopened(
                service, &call, keyspace, range_span, next, filter, is_child,
            );
            let header =
                Header { range: range_span.range, revision: reader.position, ..<_>::default() };
            writer::start(
                &self.topic,
                watcher,
                EventBuffer::new(range_span, header),
                self.id,
                reader,
            );
        }
    }
}

impl Drop for TopicMember {
    fn drop(&mut self) {
        self.topic.with(|state| state.remove_watch(self.id));
    }
}
