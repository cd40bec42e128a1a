//! A *subscription*: the stream of one watch that shares its events with equal watches.
//!
//! If a thousand clients watch the same keys with the same options, the node fetches the events
//! only once, into one *feed* (a log of recent revisions) for each range (shard). Together these
//! feeds are a *topic*. Each subscription has a *reader*, its position, in each feed. It copies the
//! events from there as [`ArmItem`]s, and checks its own caller's permission for every item.
//!
//! A *progress report* is a response without events. Its `Header` has the revision that the watch
//! has reached, which advances the *token* with which the client can resume. With 1,000 watches of
//! 100 quiet ranges, one report from each range would make 100,000 responses. So the reports of
//! *crowded* feeds, those with many readers, are combined into one for each watch every 30 s. A
//! report that the client requests is not delayed.
//!
//! A `Part` is one range with the keys that the watch covers in it. When the range splits, the
//! watch continues in its two *halves*. A *memory slot* is a permit to copy a large batch of
//! events.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream, SelectAll};
use futures_util::{FutureExt, Stream, StreamExt};
use holdfast_kv::RevisionEvents;
use holdfast_model::{RangeId, Revision};
use holdfast_runtime::sleep;
use tokio::sync::watch::Receiver;
use tokio_stream::wrappers::WatchStream;

use super::feed::{End, Read};
use super::joining::Member;
use crate::topology::Part;
use crate::types::{Call, Header, Point};
use crate::watch::arm::{ArmItem, BATCH_BYTES, permit};
use crate::watch::forwarded::broken;

/// Interval at which a watch combines the progress of its crowded feeds into one report. Otherwise
/// thousands of quiet watches would each get a response for each of hundreds of ranges.
const COLLECT_EVERY: Duration = Duration::from_secs(30);
/// Watches are spread over this many offsets in that interval, so that Raft can run between them.
const COLLECT_PHASES: u32 = 256;
/// Bytes of events that a watch copies without a memory slot, of which a node has only a few.
const COPY_BYTES_MAX: usize = 2 * BATCH_BYTES;

enum Signal {
    RolesChanged,
    ProgressRequested,
    ProgressDue,
}

/// The items of all ranges of a watch.
pub(super) struct Subscription {
    /// The watch's membership in its topic.
    member: Member,
    call: Call,
    ranges: Vec<RangeId>,
    /// The other reasons to wake the watch: a change of permissions, a progress request, or the
    /// progress timer. They are polled only once they have fired.
    signals: SelectAll<BoxStream<'static, Signal>>,
    /// Whether the caller has ever requested progress. The halves of a range then report too.
    has_requested_progress: bool,
    /// The latest progress that has not been sent to the caller in a token yet.
    unreported: Option<Header>,
    /// The next item, while it waits for a memory slot.
    copying: Option<BoxFuture<'static, ArmItem>>,
}

impl Subscription {
    pub fn new(
        member: Member,
        call: Call,
        ranges: Vec<RangeId>,
        progress: Option<Receiver<u64>>,
    ) -> Self {
        let mut signals = SelectAll::new();
        let roles = WatchStream::from_changes(member.topic.service.authorizer.roles.changes());
        signals.push(roles.map(|_| Signal::RolesChanged).boxed());
        let phase = (member.id % u64::from(COLLECT_PHASES)) as u32;
        let first = COLLECT_EVERY + COLLECT_EVERY / COLLECT_PHASES * phase;
        let tick = |pause| sleep(pause).map(|()| Some((Signal::ProgressDue, COLLECT_EVERY)));
        signals.push(stream::unfold(first, tick).boxed());
        let mut has_requested_progress = false;
        if let Some(mut progress) = progress {
            has_requested_progress = progress.borrow_and_update().has_changed();
            let requests = WatchStream::from_changes(progress);
            signals.push(requests.map(|_| Signal::ProgressRequested).boxed());
        }
        let (unreported, copying) = (None, None);
        let this =
            Self { member, call, ranges, signals, has_requested_progress, unreported, copying };
        if has_requested_progress {
            this.ranges.iter().for_each(|range| this.request_progress(*range, Revision(0)));
        }
        this
    }

    /// Requests a report that reaches the revision of this node's replica, or `elsewhere` if the
    /// node has none.
    fn request_progress(&self, range: RangeId, elsewhere: Revision) {
        let Member { topic, id, .. } = &self.member;
        let here = topic.service.topology.voter(range).map(|replica| replica.reader().point());
        let (revision, clock_ms) = here.map_or((elsewhere, 0), |at| (at.revision, at.clock_ms));
        topic.with(|state| state.request_progress(*id, range, Point { revision, clock_ms }));
    }

    fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<ArmItem> {
        loop {
            if let Some(copying) = &mut self.copying {
                let item = ready!(copying.poll_unpin(context));
                self.copying = None;
                return Poll::Ready(item);
            }
            let Member { topic, id, .. } = &self.member;
            let Some((part, read)) = topic.with(|state| state.read(*id, context.waker())) else {
                let Some(header) = self.unreported else { return Poll::Pending };
                return Poll::Ready(ArmItem::Progress { header });
            };
            if let Some(item) = self.item_of(part, read) {
                return Poll::Ready(item);
            }
        }
    }

    fn item_of(&mut self, part: Part, read: Read) -> Option<ArmItem> {
        let range = part.range;
        Some(match read {
            Read::Events { header, revisions, bytes } if bytes <= COPY_BYTES_MAX => {
                copied(header, &revisions)
            }
            Read::Events { header, revisions, .. } => {
                let sharing = self.member.topic.service.sharing.clone();
                let copy = move || std::future::ready(copied(header, &revisions));
                self.copying = Some(Box::pin(async move {
                    sharing.slots.run(copy).await.unwrap_or_else(|| ArmItem::Failed(broken(range)))
                }));
                return None;
            }
            Read::Progress { header, may_wait: true } => {
                self.unreported = Some(header);
                // Not sent to the client: it only advances the token of the next response.
                ArmItem::Passed { header }
            }
            Read::Progress { header, .. } => ArmItem::Progress { header },
            Read::Leaderless(error) => ArmItem::Leaderless { range, error },
            // The feed has evicted the reader's position, so the reader moves to another feed.
            Read::Left(reader, End::Displaced) => {
                self.member.rejoin(part, reader, false);
                return None;
            }
            Read::Left(mut reader, End::Divided(halves)) => {
                // Each half counts its own revisions, so drop the revision that a requested report
                // had to reach: the upper half may never get there.
                let reports = reader.progress_owed.take().is_some() || self.has_requested_progress;
                self.ranges.retain(|other| *other != range);
                for half in &halves {
                    self.ranges.push(half.range);
                    self.member.rejoin(*half, reader, half.range != range);
                    if reports {
                        self.request_progress(half.range, Revision(0));
                    }
                }
                ArmItem::Divided { range, halves }
            }
            Read::Left(_, End::Failed(error)) => ArmItem::Failed(error),
        })
    }
}

impl Stream for Subscription {
    type Item = ArmItem;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<ArmItem>> {
        let this = self.get_mut();
        while let Poll::Ready(Some(signal)) = this.signals.poll_next_unpin(context) {
            let Member { topic, id, .. } = &this.member;
            match signal {
                Signal::RolesChanged => {}
                Signal::ProgressDue => topic.with(|state| state.collect_progress(*id)),
                Signal::ProgressRequested => {
                    (this.has_requested_progress, this.unreported) = (true, None);
                    for range in &this.ranges {
                        this.request_progress(*range, topic.service.router.seen_revision(*range));
                    }
                }
            }
        }
        let item = this.poll_item(context);
        // After the read, so that the rules are not older than the item.
        let topic = &this.member.topic;
        if let Err(error) = permit(&topic.service, &this.call, &topic.keyspace, &topic.filter) {
            return Poll::Ready(Some(ArmItem::Failed(error)));
        }
        if let Poll::Ready(ArmItem::Events { .. } | ArmItem::Progress { .. }) = item {
            this.unreported = None;
        }
        item.map(Some)
    }
}

/// Returns an item of its own for one watch. Keys and values stay shared.
fn copied(header: Header, revisions: &[Arc<RevisionEvents>]) -> ArmItem {
    let revisions = revisions.iter().map(|events| RevisionEvents::clone(events)).collect();
    ArmItem::Events { header, revisions }
}
