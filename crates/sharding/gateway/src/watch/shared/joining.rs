//! Subscribes a watch to the event streams that it shares with *equal* watches, those with the same
//! keyspace, keys and options.
//!
//! A thousand equal watches on one node should read each range (shard) only once. So they form a
//! *topic*, which has *feeds*: short in-memory logs of one range's recent revisions. A watch has a
//! *reader*, its own position, in one feed of each range.
//!
//! For example, a feed has the revisions 40 to 50. A watch that starts at 45 joins it. A watch that
//! starts at 10 opens a second feed: an `Arm` streams the events from a replica, and a `pump` task
//! appends them to the log. Only one watch of a topic opens feeds at a time, so that the others can
//! wait and join them.
//!
//! A `Part` is a range with its interval of key hashes. A `Begin` adds the start revision `from`,
//! where `None` means now. A `Header` has a range's revision and its *epoch*, which each split
//! increases. A replica is *stalled* if it has stopped applying entries or waits for its disk. A
//! *progress report* tells a watch the revision up to which it has received all events.

use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use holdfast_model::Revision;
use holdfast_runtime::request::contain;
use holdfast_runtime::{Deadline, sleep, spawn, timeout, yield_now};
use tokio::sync::oneshot;

use super::feed::{Feed, Reader};
use super::pump;
use super::subscription::Subscription;
use super::topic::Topic;
use crate::auth::Identity;
use crate::topology::{Locator, Part};
use crate::types::{ApiError, Call, Header, Watch};
use crate::watch::arm::{Arm, is_stalled, open_here};
use crate::watch::{Begin, CheckedWatch, Opened, WatchService, open_arms};
use crate::watch_budget::WatchCharge;

/// Memory of a subscription without its readers.
const SUBSCRIPTION_BYTES: usize = 1_024;
/// Memory of a watch for each range: its reader, its queue entry and its span in the resume token.
const READER_BYTES: usize = 192;
/// The fraction of its remaining time for which a watch waits for feeds that others are opening. It
/// then fails, since the node would only get slower if all waiting watches opened their own.
const WAITING_SHARE: f32 = 0.75;
/// Time for which feeds stay open although the client that needed them has stopped waiting. On a
/// busy node, each of its retries would otherwise start from scratch.
const ABANDONED_STAY: Duration = Duration::from_secs(5);

/// A watch in a topic. It leaves all feeds when this is dropped.
pub(super) struct Member {
    pub topic: Arc<Topic>,
    pub id: u64,
    /// Its reservation in the node's memory budget for watches.
    _charge: WatchCharge,
}

/// A watch that is being opened.
struct Joining {
    member: Member,
    /// The identity and deadline with which feeds are opened.
    call: Call,
    /// The ranges for which it has no feed yet, with their start revisions.
    missing: Vec<Begin>,
    /// The ranges that it has joined, each with the header of the revision after which it begins.
    begun: Vec<(Part, Header)>,
}

/// Opens a watch that shares its sources with equal ones.
pub(in crate::watch) async fn subscribe(
    service: &Arc<WatchService>,
    call: &Call,
    request: &Watch,
    checked: CheckedWatch,
) -> Result<Opened, ApiError> {
    // `checked` is the validated request, with its start in each range.
    let missing = checked.begins;
    let _charge = service.budget.charge(SUBSCRIPTION_BYTES + missing.len() * READER_BYTES)?;
    let topic = Topic::of(service, &request.keyspace, &checked.filter);
    let member = Member { id: topic.with(|state| state.add_watch()), topic, _charge };
    let mut joining =
        Joining { member, call: system_call(call.deadline), missing, begun: Vec::new() };
    joining.join_existing();
    if !joining.missing.is_empty() {
        let (done, opened) = oneshot::channel();
        spawn(contain(Box::pin(joining.finish(done))));
        let stopped = |_| ApiError::NotHere("the watch could not be started".into());
        joining = opened.await.map_err(stopped)??;
    }
    let Joining { member, begun, .. } = joining;
    let ranges = begun.iter().map(|(part, _)| part.range).collect();
    let items = Subscription::new(member, call.clone(), ranges, request.progress.clone());
    Ok(Opened { begun, items: items.boxed() })
}

fn system_call(deadline: Deadline) -> Call {
    // `direct: false` allows forwarding to other nodes.
    Call { identity: Identity::system(), deadline, direct: false }
}

impl Joining {
    fn join_existing(&mut self) {
        for begin in std::mem::take(&mut self.missing) {
            match self.join(begin) {
                Some(header) => self.begun.push((begin.part, header)),
                None => self.missing.push(begin),
            }
        }
    }

    /// Joins a feed, and returns the header of the position in it.
    fn join(&self, Begin { part, from }: Begin) -> Option<Header> {
        let Member { topic, id: watch, .. } = &self.member;
        let (service, keyspace) = (&topic.service, &*topic.keyspace);
        topic.with(|state| state.feeds_of(part).next().map(drop))?;
        // The header at which the watch would begin on this node's own replica, if there is one.
        let here = match service.topology.voter(part.range) {
            Some(replica) if !is_stalled(&replica) => {
                // The local replica determines the current revision, and whether the watch can
                // begin at all.
                let target = service.topology.resolve(Locator::Part { keyspace, part }).ok()?;
                let (call, filter) = (&self.call, &topic.filter);
                Some(open_here(service, call, replica, target.planned, from, filter).ok()?.2)
            }
            // A stalled replica does not know the current revision, and neither does a feed that
            // reads it.
            Some(_) if from.is_none() => return None,
            _ => None,
        };
        // The watch must not begin before a revision that clients of this node have already seen.
        let shown = service.router.seen_revision(part.range);
        let epoch = service.topology.map.routes.newest_epoch(part.range);
        let start_in = |feed: &Feed| {
            let at = |revision| Header { revision, ..feed.header };
            let header = match (here, from) {
                (Some(header), _) => header,
                (None, Some(from)) => at(Revision(from.0.saturating_sub(1))),
                // To begin "now", the feed must have no backlog (`is_current`), and the range must
                // have reached the feed's revision (`is_reached`).
                _ if feed.is_current && feed.is_reached => at(feed.header.revision.max(shown)),
                _ => return None,
            };
            // After a split, which raises the epoch, the feed's revision may be one that only the
            // lower half has reached.
            let has_split = epoch > header.epoch && epoch.0 > 1;
            // `admits`: a reader at this revision misses nothing, and waits for no backlog.
            (!has_split && feed.is_healthy() && feed.admits(header.revision)).then_some(header)
        };
        topic.with(|state| {
            let (id, feed, header) =
                state.feeds_of(part).find_map(|(id, feed)| Some((id, feed, start_in(feed)?)))?;
            // A resumed watch without a local replica gets a progress report once it has caught up,
            // unless the feed has too many readers for that (is *crowded*).
            let reports = here.is_none() && from.is_some() && !feed.is_crowded();
            state.join(id, *watch, reader_at(&header, reports));
            Some(header)
        })
    }

    /// Waits for the topic's permit to open feeds, and opens those that are still missing then.
    async fn finish(mut self, mut done: oneshot::Sender<Result<Self, ApiError>>) {
        let topic = self.member.topic.clone();
        let patience = self.call.deadline.remaining().mul_f32(WAITING_SHARE);
        let open_permit = tokio::select! {
            biased;
            () = done.closed() => return,
            open_permit = timeout(patience, topic.opening.acquire()) => open_permit,
        };
        self.join_existing();
        let opened = match self.missing.first().map(|begin| begin.part.range.0) {
            None => Ok(self),
            Some(_) if open_permit.is_ok() => self.open_missing().await,
            Some(range) => {
                Err(ApiError::NotHere(format!("the watch on range {range} did not open in time")))
            }
        };
        drop(open_permit);
        if let Err(Ok(_abandoned)) = done.send(opened) {
            sleep(ABANDONED_STAY).await;
        }
    }

    async fn open_missing(mut self) -> Result<Self, ApiError> {
        let topic = self.member.topic.clone();
        let missing = std::mem::take(&mut self.missing);
        let is_now = missing.iter().all(|begin| begin.from.is_none());
        let Topic { service, keyspace, filter, .. } = &*topic;
        for (arm, header) in open_arms(service, &self.call, keyspace, missing, filter).await? {
            let mut feed = Feed::new(arm.part(), header);
            (feed.is_open, feed.is_current, feed.is_reached) = (true, is_now, is_now);
            let reader = reader_at(&header, !is_now && arm.is_remote());
            self.begun.push((arm.part(), header));
            pump::start(&topic, arm, feed, self.member.id, reader);
        }
        // The feeds can catch up before the next watch looks at them.
        yield_now().await;
        Ok(self)
    }
}

/// Returns a reader at the revision of `header`. If `reports`, it gets a progress report once it
/// has caught up, as a resumed watch does from another node.
fn reader_at(header: &Header, reports: bool) -> Reader {
    Reader {
        position: header.revision,
        progress_owed: reports.then_some(Revision(0)),
        ..Reader::default()
    }
}

impl Member {
    /// Continues with `reader` in a feed of `part`, after it has left another one.
    pub fn rejoin(&self, part: Part, reader: Reader, is_child: bool) {
        let joined = self.topic.with(|state| {
            let (id, _) = state.feeds_of(part).find(|(_, feed)| feed.admits(reader.position))?;
            state.join(id, self.id, reader);
            Some(())
        });
        if joined.is_none() {
            let Topic { service, keyspace, filter, .. } = &*self.topic;
            // The arm sets the deadline whenever it opens a source.
            let call = system_call(Deadline::after(Duration::ZERO));
            let next = Revision(reader.position.0 + 1);
            let arm = Arm::unopened(service, &call, keyspace, part, next, filter, is_child);
            let header = Header { range: part.range, revision: reader.position, ..<_>::default() };
            pump::start(&self.topic, arm, Feed::new(part, header), self.id, reader);
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.topic.with(|state| state.remove_watch(self.id));
    }
}
