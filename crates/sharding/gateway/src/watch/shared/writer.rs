//! The task that reads the events of one range (shard) once for many equal watches.
//!
//! If 1,000 clients watch the prefix `a/` with the same options, the node should not read the same
//! events 1,000 times. So a [`BufferWriter`] reads them once and appends them to an in-memory log,
//! from which each watch reads at its own pace. It is a separate task, because the stream of a
//! client that does not read is never polled.
//!
//! ```text
//! replica (the source) -> RangeWatcher -> BufferWriter -> EventBuffer -> one Reader per watch
//! ```
//!
//! A `Topic` holds the buffers of these watches for all ranges. The writer follows these rules:
//! * New events wake all readers.
//! * A *progress report* says that all events up to a revision were delivered. It wakes the readers
//!   that have requested one. Every five seconds at most it wakes all readers, unless there are too
//!   many of them.
//! * While even the fastest reader is too far behind, the writer pauses. The channel `resumes`
//!   signals that a reader has advanced.
//! * A buffer has *caught up* once a progress report has shown that its source has no backlog.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use holdfast_kv::RevisionEvents;
use holdfast_model::Revision;
use holdfast_runtime::request::contain;
use holdfast_runtime::{Deadline, interval, sleep, spawn, timeout};
use tokio::sync::watch::Receiver;

use super::event_buffer::{BufferedRevision, EventBuffer, LeaveReason, Reader};
use super::topic::{BufferId, Topic};
use crate::types::{ApiError, Header};
use crate::watch::range_watcher::{PROGRESS_EVERY, RangeItem, RangeWatcher};
use crate::watch_budget::WatchCharge;

/// Memory of a buffer and its task, without the watcher and the log.
const BUFFER_BYTES: usize = 2_560;
/// Shortest time between progress reports to readers that have not requested one.
const REPORT_GAP_MIN: Duration = Duration::from_secs(5);
/// Pause before progress is requested again from a replica that has yet to publish a revision.
const PROGRESS_RETRY_DELAY: Duration = Duration::from_millis(2);
/// Time limit for this node to receive a change of users and roles that the source already has.
const USERS_WAIT_MAX: Duration = Duration::from_secs(10);

/// The writing end of a buffer. Dropping it closes the buffer, so that no reader waits forever.
struct BufferWriter {
    topic: Arc<Topic>,
    id: BufferId,
    next_report: Deadline,
}

/// Adds `buffer` to `topic` with its first reader, and fills it until it has no readers.
pub(super) fn start(
    topic: &Arc<Topic>,
    watcher: RangeWatcher,
    mut buffer: EventBuffer,
    watch: u64,
    reader: Reader,
) {
    let (progress_requests, resumes) =
        (buffer.progress_requests.subscribe(), buffer.resumes.subscribe());
    // The first progress report will show that the watcher has caught up. Revision 0 accepts a
    // report at any revision.
    buffer.request_progress(Revision(0));
    let id = topic.with(|state| state.add_buffer(buffer, watch, reader));
    let mut writer =
        BufferWriter { topic: topic.clone(), id, next_report: Deadline::after(REPORT_GAP_MIN) };
    // The buffer holds the sender of `resumes`, so the channel closes when the buffer is removed.
    let (mut watcher, mut dropped) = (Box::new(watcher), resumes.clone());
    // `contain` catches a panic of the task.
    spawn(contain(Box::pin(async move {
        // Counts the buffer in the node's memory budget for watches, even above its limit.
        let account = writer.topic.service.account(&writer.topic.keyspace);
        let _charge = WatchCharge::forced(account, BUFFER_BYTES);
        tokio::select! {
            biased;
            () = async { while dropped.changed().await.is_ok() {} } => {}
            () = writer.run(&mut watcher, progress_requests, resumes) => {}
        }
    })));
}

impl BufferWriter {
    async fn run(
        &mut self,
        watcher: &mut RangeWatcher,
        progress_requests: Receiver<u64>,
        mut resumes: Receiver<()>,
    ) {
        let (mut progress_requests, mut progress_timer) =
            (Some(progress_requests), interval(PROGRESS_EVERY));
        loop {
            let item = watcher.next(&mut progress_requests, &mut progress_timer).await;
            if let Err(error) = self.await_users(watcher.users_revision()).await {
                return self.end(LeaveReason::Failed(error));
            }
            match item {
                RangeItem::Events { header, revisions } => self.append(header, revisions),
                // Both say that all events up to `header.revision` were delivered. They differ only
                // for watches that share no buffer.
                RangeItem::Progress { header } | RangeItem::SilentProgress { header } => {
                    self.append(header, Vec::new());
                    if self.with_buffer(|buffer| buffer.header.revision < buffer.requested_revision)
                        == Some(true)
                    {
                        sleep(PROGRESS_RETRY_DELAY).await;
                    }
                }
                RangeItem::Leaderless { error, .. } => {
                    self.note_leaderless(error);
                    continue;
                }
                RangeItem::Split { halves, .. } => {
                    self.with_buffer(|buffer| buffer.header.revision = watcher.delivered());
                    return self.end(LeaveReason::Split(halves));
                }
                RangeItem::Failed(error) => return self.end(LeaveReason::Failed(error)),
            }
            while self.with_buffer(|buffer| buffer.is_paused) != Some(false) {
                if resumes.changed().await.is_err() {
                    return;
                }
            }
            self.with_buffer(|buffer| {
                if !buffer.is_caught_up {
                    // The source may have built up a backlog while it was not read.
                    watcher.note_pause();
                }
                // A watcher that reads from another node has to reconnect to get a report, so it
                // does that only if a reader is waiting for one.
                if !watcher.is_remote()
                    || buffer.readers.values().any(|reader| reader.requested_progress.is_some())
                {
                    buffer.request_progress(Revision(0));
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
        } else if self.with_buffer(|buffer| buffer.has_many_readers()) == Some(false)
            && self.take_report()
        {
            flag_report
        } else {
            |reader| reader.requested_progress.is_some()
        };
        let revisions = revisions.into_iter().map(|events| self.charge_revision(events)).collect();
        self.topic.with(|state| {
            let bytes_max = state.log_bytes_max();
            let Some(buffer) = state.buffers.get_mut(&self.id) else { return };
            buffer.is_caught_up |= is_report;
            buffer.append(header, revisions, bytes_max);
            state.notify(self.id, concerns);
            // Replaces this buffer with another one of the range, if their logs have met.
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

    /// Records that the range has no leader. If the buffer has many readers, they are woken only if
    /// that can cancel their watches, since the work would keep a busy node from hearing the
    /// leaders of further ranges.
    fn note_leaderless(&mut self, error: ApiError) {
        self.with_buffer(|buffer| buffer.leaderless = Some(error));
        let has_many_readers = self.with_buffer(|buffer| buffer.has_many_readers()) == Some(true);
        if !has_many_readers || (self.may_be_cut_off() && self.take_report()) {
            self.topic.with(|state| state.notify(self.id, flag_report));
        }
    }

    /// Whether every range of the topic that this node hosts has reported the lack of a leader.
    fn may_be_cut_off(&self) -> bool {
        let mut ranges = BTreeMap::new();
        self.topic.with(|state| {
            for buffer in state.buffers.values().filter(|buffer| buffer.end.is_none()) {
                *ranges.entry(buffer.range_span.range).or_insert(false) |=
                    buffer.leaderless.is_some();
            }
        });
        let topology = &self.topic.service.topology;
        ranges
            .into_iter()
            .all(|(range, is_leaderless)| is_leaderless || topology.local_voter(range).is_none())
    }

    fn charge_revision(&self, events: RevisionEvents) -> BufferedRevision {
        let service = &self.topic.service;
        let bytes = events.weight() + size_of::<BufferedRevision>() + size_of::<RevisionEvents>();
        let permits = u32::try_from(bytes).unwrap_or(u32::MAX);
        let account = service.account(&self.topic.keyspace);
        let (permit, _charge) = match WatchCharge::new(account.clone(), bytes) {
            Ok(charge) => {
                (service.sharing.log_bytes.clone().try_acquire_many_owned(permits).ok(), charge)
            }
            Err(_) => (None, WatchCharge::forced(account, bytes)),
        };
        BufferedRevision { events: Arc::new(events), bytes, permit, _charge }
    }

    fn end(&self, end: LeaveReason) {
        self.with_buffer(|buffer| buffer.end = buffer.end.take().or(Some(end)));
        self.topic.with(|state| state.notify(self.id, |_| true));
    }

    /// Applies `change` to the buffer; `None` if it no longer exists.
    fn with_buffer<T>(&self, change: impl FnOnce(&mut EventBuffer) -> T) -> Option<T> {
        self.topic.with(|state| state.buffers.get_mut(&self.id).map(|buffer| change(buffer)))
    }
}

impl Drop for BufferWriter {
    fn drop(&mut self) {
        self.end(LeaveReason::Failed(crate::watch::forwarded::broken(self.id.0)));
    }
}

fn flag_report(reader: &mut Reader) -> bool {
    reader.has_report = true;
    true
}
