//! The *pump*, a task that reads the events of one range (shard) once for many equal watches.
//!
//! If 1,000 clients watch the prefix `a/` with the same options, the node should not read the same
//! events 1,000 times. So the pump reads them once and appends them to an in-memory log, from which
//! each watch reads at its own pace. It is a separate task, because the stream of a client that
//! does not read is never polled.
//!
//! ```text
//! replica ("source") -> subscription (`Arm`) -> pump -> log (`Feed`) -> watches (`Reader`)
//! ```
//!
//! A `Topic` holds the feeds of these watches for all ranges. The pump follows these rules:
//! * New events wake all readers.
//! * A *progress report* says that all events up to a revision were delivered. It wakes the readers
//!   that have requested one (`progress_owed`). Every five seconds at most it wakes all readers,
//!   unless there are too many of them (`is_crowded`).
//! * While even the fastest reader is too far behind (`is_paused`), the pump stops reading. The
//!   channel `resumes` signals that a reader has advanced.
//! * A feed `is_current` once a progress report has shown that its source has no backlog.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_kv::RevisionEvents;
use holdfast_model::Revision;
use holdfast_runtime::request::contain;
use holdfast_runtime::{Deadline, interval, sleep, spawn, timeout};
use tokio::sync::watch::Receiver;

use super::feed::{End, Feed, Logged, Reader};
use super::topic::{FeedId, Topic};
use crate::types::{ApiError, Header};
use crate::watch::arm::{Arm, ArmItem, PROGRESS_EVERY};

/// Memory of a feed and its task, without the arm and the log.
const FEED_BYTES: usize = 2_560;
/// Shortest time between progress reports to readers that have not requested one.
const REPORT_GAP_MIN: Duration = Duration::from_secs(5);
/// Pause before progress is requested again from a replica that has yet to publish a revision.
const PROGRESS_RETRY_DELAY: Duration = Duration::from_millis(2);
/// Time limit for this node to receive a change of users and roles that the source already has.
const USERS_WAIT_MAX: Duration = Duration::from_secs(10);

/// The writing end of a feed. Dropping it closes the feed, so that no reader waits forever.
struct Pump {
    topic: Arc<Topic>,
    id: FeedId,
    next_report: Deadline,
}

/// Adds `feed` to `topic` with its first reader, and fills it until it has no readers.
pub(super) fn start(topic: &Arc<Topic>, arm: Arm, mut feed: Feed, watch: u64, reader: Reader) {
    let (progress_requests, resumes) =
        (feed.progress_requests.subscribe(), feed.resumes.subscribe());
    // The first progress report will show that the arm has caught up. Revision 0 accepts a report
    // at any revision.
    feed.request_progress(Revision(0));
    let id = topic.with(|state| state.add_feed(feed, watch, reader));
    let mut pump = Pump { topic: topic.clone(), id, next_report: Deadline::after(REPORT_GAP_MIN) };
    // The feed holds the sender of `resumes`, so the channel closes when the feed is removed.
    let (mut arm, mut dropped) = (Box::new(arm), resumes.clone());
    // `contain` catches a panic of the task.
    spawn(contain(Box::pin(async move {
        // Counts the feed in the node's memory budget for watches, even above its limit.
        let _charge = pump.topic.service.budget.charge_anyway(FEED_BYTES);
        tokio::select! {
            biased;
            () = async { while dropped.changed().await.is_ok() {} } => {}
            () = pump.run(&mut arm, progress_requests, resumes) => {}
        }
    })));
}

impl Pump {
    async fn run(
        &mut self,
        arm: &mut Arm,
        progress_requests: Receiver<u64>,
        mut resumes: Receiver<()>,
    ) {
        let (mut progress_requests, mut progress_timer) =
            (Some(progress_requests), interval(PROGRESS_EVERY));
        loop {
            let item = arm.next(&mut progress_requests, &mut progress_timer).await;
            if let Err(error) = self.await_users(arm.users_revision()).await {
                return self.end(End::Failed(error));
            }
            match item {
                ArmItem::Events { header, revisions } => self.append(header, revisions),
                // Both say that all events up to `header.revision` were delivered. They differ only
                // for watches that share no feed.
                ArmItem::Progress { header } | ArmItem::Passed { header } => {
                    self.append(header, Vec::new());
                    // `wanted` is the highest revision for which a report was requested.
                    if self.feed(|feed| feed.header.revision < feed.wanted) == Some(true) {
                        sleep(PROGRESS_RETRY_DELAY).await;
                    }
                }
                ArmItem::Leaderless { error, .. } => {
                    self.note_leaderless(error);
                    continue;
                }
                // The range has split into `halves`.
                ArmItem::Divided { halves, .. } => {
                    self.feed(|feed| feed.header.revision = arm.delivered());
                    return self.end(End::Divided(halves));
                }
                ArmItem::Failed(error) => return self.end(End::Failed(error)),
            }
            while self.feed(|feed| feed.is_paused) != Some(false) {
                if resumes.changed().await.is_err() {
                    return;
                }
            }
            self.feed(|feed| {
                if !feed.is_current {
                    // The source may have built up a backlog while it was not read.
                    arm.note_pause();
                }
                // An arm that reads from another node has to reconnect to get a report, so it does
                // that only if a reader is waiting for one.
                if !arm.is_remote()
                    || feed.readers.values().any(|reader| reader.progress_owed.is_some())
                {
                    feed.request_progress(Revision(0));
                }
            });
        }
    }

    /// Waits until this node's access rules are as recent as those of the source.
    async fn await_users(&self, revision: u64) -> Result<(), ApiError> {
        let roles = &self.topic.service.authorizer.roles;
        if roles.revision() >= revision {
            return Ok(());
        }
        let mut changes = roles.changes();
        let known = async { drop(changes.wait_for(|_| roles.revision() >= revision).await) };
        timeout(USERS_WAIT_MAX, known).await.map_err(|_| {
            let text = "this node has not received the latest changes to users and roles yet";
            ApiError::NotReady(text.into())
        })
    }

    /// Passes on events, or a progress report if there are none.
    fn append(&mut self, header: Header, revisions: Vec<RevisionEvents>) {
        let is_report = revisions.is_empty();
        // Selects the readers to notify: all for events or a periodic report, and otherwise those
        // that have requested a report.
        let concerns: fn(&mut Reader) -> bool = if !is_report {
            |_| true
        } else if self.feed(|feed| feed.is_crowded()) == Some(false) && self.take_report() {
            report
        } else {
            |reader| reader.progress_owed.is_some()
        };
        let revisions = revisions.into_iter().map(|events| self.logged(events)).collect();
        self.topic.with(|state| {
            let bytes_max = state.log_bytes_max();
            let Some(feed) = state.feeds.get_mut(&self.id) else { return };
            feed.is_current |= is_report;
            feed.append(header, revisions, bytes_max);
            state.notify(self.id, concerns);
            // Replaces this feed with another one of the range, if their logs have met.
            state.merge(self.id);
        });
    }

    /// Whether it is time for another report to all readers.
    fn take_report(&mut self) -> bool {
        let is_due = self.next_report.has_passed();
        if is_due {
            self.next_report = Deadline::after(REPORT_GAP_MIN);
        }
        is_due
    }

    /// Records that the range has no leader. The readers of a crowded feed are woken only if that
    /// can cancel their watches, since the work would keep a busy node from hearing the leaders of
    /// further ranges.
    fn note_leaderless(&mut self, error: ApiError) {
        self.feed(|feed| feed.leaderless = Some(error));
        let is_crowded = self.feed(|feed| feed.is_crowded()) == Some(true);
        if !is_crowded || (self.may_be_cut_off() && self.take_report()) {
            self.topic.with(|state| state.notify(self.id, report));
        }
    }

    /// Whether every range of the topic that this node hosts has reported the lack of a leader.
    fn may_be_cut_off(&self) -> bool {
        let mut ranges = BTreeMap::new();
        self.topic.with(|state| {
            for feed in state.feeds.values().filter(|feed| feed.end.is_none()) {
                *ranges.entry(feed.part.range).or_insert(false) |= feed.leaderless.is_some();
            }
        });
        let topology = &self.topic.service.topology;
        ranges
            .into_iter()
            .all(|(range, is_leaderless)| is_leaderless || topology.voter(range).is_none())
    }

    fn logged(&self, events: RevisionEvents) -> Logged {
        let service = &self.topic.service;
        let bytes = events.weight() + size_of::<Logged>() + size_of::<RevisionEvents>();
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX);
        let (permit, _charge) = match service.budget.charge(bytes) {
            Ok(charge) => {
                (service.sharing.log_bytes.clone().try_acquire_many_owned(permits).ok(), charge)
            }
            Err(_) => (None, service.budget.charge_anyway(bytes)),
        };
        Logged { events: Arc::new(events), bytes, permit, _charge }
    }

    fn end(&self, end: End) {
        self.feed(|feed| feed.end = feed.end.take().or(Some(end)));
        self.topic.with(|state| state.notify(self.id, |_| true));
    }

    /// Applies `change` to the feed; `None` if it no longer exists.
    fn feed<T>(&self, change: impl FnOnce(&mut Feed) -> T) -> Option<T> {
        self.topic.with(|state| state.feeds.get_mut(&self.id).map(|feed| change(feed)))
    }
}

impl Drop for Pump {
    fn drop(&mut self) {
        self.end(End::Failed(crate::watch::forwarded::broken(self.id.0)));
    }
}

fn report(reader: &mut Reader) -> bool {
    reader.has_report = true;
    true
}
