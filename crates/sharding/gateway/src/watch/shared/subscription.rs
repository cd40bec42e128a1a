//! A *subscription*: the stream of one watch that shares its events with equal watches.
//!
//! If a thousand clients watch the same keys with the same options, the node fetches the events
//! only once, into one *buffer* (a log of recent revisions) for each range (shard). Together these
//! buffers are a *topic*. Each subscription has a *reader*, its position, in each buffer. It copies
//! the events from there as [`RangeItem`]s, and checks its own caller's permission for every item.
//!
//! A *progress report* is a response without events. Its `Header` has the revision that the watch
//! has reached, which advances the *token* with which the client can resume. With 1,000 watches of
//! 100 quiet ranges, one report from each range would make 100,000 responses. So the reports of
//! buffers with many readers are combined into one for each watch every 30 s. A report that the
//! client requests is not delayed.
//!
//! When a range splits, the watch continues in its two *halves*. A *memory slot* is a permit to
//! copy a large batch of events.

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

use super::event_buffer::{LeaveReason, ReadResult};
use super::joining::TopicMember;
use crate::topology::RangeSpan;
use crate::types::{CallContext, Header, HistoryPoint};
use crate::watch::forwarded::broken;
use crate::watch::range_watcher::{BATCH_BYTES, RangeItem, authorize_watch};

/// Interval at which a watch combines the progress of buffers with many readers into one report.
/// Otherwise thousands of quiet watches would each get a response for each of hundreds of ranges.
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
    member: TopicMember,
    call: CallContext,
    ranges: Vec<RangeId>,
    /// The other reasons to wake the watch: a change of permissions, a progress request, or the
    /// progress timer. They are polled only once they have fired.
    signals: SelectAll<BoxStream<'static, Signal>>,
    /// Whether the caller has ever requested progress. The halves of a range then report too.
    has_requested_progress: bool,
    /// The latest progress that has not been sent to the caller in a token yet.
    unreported: Option<Header>,
    /// The next item, while it waits for a memory slot.
    copying: Option<BoxFuture<'static, RangeItem>>,
}

impl Subscription {
    pub fn new(
        member: TopicMember,
        call: CallContext,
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
        let TopicMember { topic, id, .. } = &self.member;
        let here =
            topic.service.topology.local_voter(range).map(|replica| replica.reader().point());
        let (revision, clock_ms) = here.map_or((elsewhere, 0), |at| (at.revision, at.clock_ms));
        topic.with(|state| state.request_progress(*id, range, HistoryPoint { revision, clock_ms }));
    }

    fn poll_item(&mut self, context: &mut Context<'_>) -> Poll<RangeItem> {
        loop {
            if let Some(copying) = &mut self.copying {
                let item = ready!(copying.poll_unpin(context));
                self.copying = None;
                return Poll::Ready(item);
            }
            let TopicMember { topic, id, .. } = &self.member;
            let Some((range_span, read)) = topic.with(|state| state.read(*id, context.waker()))
            else {
                let Some(header) = self.unreported else { return Poll::Pending };
                return Poll::Ready(RangeItem::Progress { header });
            };
            if let Some(item) = self.item_of(range_span, read) {
                return Poll::Ready(item);
            }
        }
    }

    fn item_of(&mut self, range_span: RangeSpan, read: ReadResult) -> Option<RangeItem> {
        let range = range_span.range;
        Some(match read {
            ReadResult::Events { header, revisions, bytes } if bytes <= COPY_BYTES_MAX => {
                copied(header, &revisions)
            }
            ReadResult::Events { header, revisions, .. } => {
                let sharing = self.member.topic.service.sharing.clone();
                let copy = move || std::future::ready(copied(header, &revisions));
                self.copying = Some(Box::pin(async move {
                    sharing
                        .slots
                        .run(copy)
                        .await
                        .unwrap_or_else(|| RangeItem::Failed(broken(range)))
                }));
                return None;
            }
            ReadResult::Progress { header, may_wait: true } => {
                self.unreported = Some(header);
                // Not sent to the client: it only advances the token of the next response.
                RangeItem::SilentProgress { header }
            }
            ReadResult::Progress { header, .. } => RangeItem::Progress { header },
            ReadResult::Leaderless(error) => RangeItem::Leaderless { range, error },
            // The buffer has evicted the reader's position, so the reader moves to another buffer.
            ReadResult::Left(reader, LeaveReason::Evicted) => {
                self.member.rejoin(range_span, reader, false);
                return None;
            }
            ReadResult::Left(mut reader, LeaveReason::Split(halves)) => {
                // Each half counts its own revisions, so drop the revision that a requested report
                // had to reach: the upper half may never get there.
                let reports =
                    reader.requested_progress.take().is_some() || self.has_requested_progress;
                self.ranges.retain(|other| *other != range);
                for half in &halves {
                    self.ranges.push(half.range);
                    self.member.rejoin(*half, reader, half.range != range);
                    if reports {
                        self.request_progress(half.range, Revision(0));
                    }
                }
                RangeItem::Split { range, halves }
            }
            ReadResult::Left(_, LeaveReason::Failed(error)) => RangeItem::Failed(error),
        })
    }
}

impl Stream for Subscription {
    type Item = RangeItem;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<RangeItem>> {
        let this = self.get_mut();
        while let Poll::Ready(Some(signal)) = this.signals.poll_next_unpin(context) {
            let TopicMember { topic, id, .. } = &this.member;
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
        if let Err(error) =
            authorize_watch(&topic.service, &this.call, &topic.keyspace, &topic.filter)
        {
            return Poll::Ready(Some(RangeItem::Failed(error)));
        }
        if let Poll::Ready(RangeItem::Events { .. } | RangeItem::Progress { .. }) = item {
            this.unreported = None;
        }
        item.map(Some)
    }
}

/// Returns an item of its own for one watch. Keys and values stay shared.
fn copied(header: Header, revisions: &[Arc<RevisionEvents>]) -> RangeItem {
    let revisions = revisions.iter().map(|events| RevisionEvents::clone(events)).collect();
    RangeItem::Events { header, revisions }
}
