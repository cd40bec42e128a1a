//! Progress notifications for the watches of a stream, on request and at intervals.
//!
//! A progress notification tells the client that a watch has no more events up to a revision. A
//! client that requests progress gets one revision for all watches of its stream. For that, a
//! [`ProgressRound`] collects a report from every watch, and takes the lowest. A watch that reads
//! history reports when it has caught up.
//!
//! Clients resume after the last revision that they got. If the common revision would move a watch
//! backwards, or past events that it has yet to get, each watch therefore gets its own
//! notification.
//!
//! Example: watch 1 reports revision 9, and watch 2 reports 12. The client gets one notification
//! for 9. But if watch 2 has already sent an event of revision 11, watch 1 gets 9 and watch 2 gets
//! 11.

use std::collections::BTreeSet;

use holdfast_model::Revision;
use holdfast_wire::etcd::etcdserverpb::{ResponseHeader, WatchResponse};

use super::Multiplexer;
use super::response::BROADCAST_ID;

/// One request for the progress of all watches.
#[derive(Debug, Default)]
pub(super) struct ProgressRound {
    /// Watches that have not reported yet.
    awaited: BTreeSet<i64>,
    /// The lowest revision reported so far, in a whole header.
    lowest: Option<ResponseHeader>,
}

impl ProgressRound {
    fn of(awaited: BTreeSet<i64>) -> Self {
        Self { awaited, lowest: None }
    }

    /// Notes the progress of a watch. Returns whether all watches have reported.
    fn reached(&mut self, id: i64, header: ResponseHeader) -> bool {
        if self.awaited.remove(&id) {
            let is_lower = |lowest: &ResponseHeader| header.revision < lowest.revision;
            if self.lowest.as_ref().is_none_or(is_lower) {
                self.lowest = Some(header);
            }
        }
        self.awaited.is_empty()
    }

    /// Notes the end of a watch. Returns whether all others have reported.
    fn left(&mut self, id: i64) -> bool {
        self.awaited.remove(&id);
        self.awaited.is_empty()
    }
}

// A `Multiplexer` is one gRPC stream with its open watches, by ID.
impl Multiplexer {
    /// Requests a report from every watch, unless an earlier round is still in progress.
    pub(super) fn begin_round(&mut self) {
        if self.round.is_some() || self.watches.is_empty() {
            return;
        }
        self.round = Some(ProgressRound::of(self.watches.keys().copied().collect()));
        self.progress_requests.send_modify(|count| *count += 1);
        for watch in self.watches.values() {
            watch.request_progress();
        }
    }

    /// Requests a report from the idle watches that want periodic notifications.
    pub(super) fn notify_idle(&mut self) {
        for watch in self.watches.values_mut() {
            watch.tick();
        }
    }

    /// Notes that a watch has reached `header`. Returns the notifications if that completes the
    /// round.
    pub(super) fn reached(&mut self, id: i64, header: ResponseHeader) -> Vec<WatchResponse> {
        let revision = Revision(u64::try_from(header.revision).unwrap_or(0));
        let has_begun = self.watches.get(&id).is_some_and(|watch| watch.has_begun_by(revision));
        let Some(round) = &mut self.round else { return Vec::new() };
        if !has_begun && round.awaited.contains(&id) {
            // etcd does not respond while a watch waits for a future revision.
            self.round = None;
            return Vec::new();
        }
        let is_over = round.reached(id, header);
        self.end_round(is_over)
    }

    /// Notes that a watch has ended. Returns the others' notifications if that completes the round.
    pub(super) fn leave_round(&mut self, id: i64) -> Vec<WatchResponse> {
        let is_over = self.round.as_mut().is_some_and(|round| round.left(id));
        self.end_round(is_over)
    }

    fn end_round(&mut self, is_over: bool) -> Vec<WatchResponse> {
        let Some(ProgressRound { lowest: Some(lowest), .. }) = self.round.take_if(|_| is_over)
        else {
            return Vec::new();
        };
        let notification = |watch_id, revision| {
            let header = Some(ResponseHeader { revision, ..lowest });
            WatchResponse { header, watch_id, ..WatchResponse::default() }
        };
        let revision = lowest.revision;
        // `sent` is the last revision that a watch has sent, `reported` that of its last report.
        if self.watches.values().all(|watch| (watch.sent..=watch.reported).contains(&revision)) {
            return vec![notification(BROADCAST_ID, revision)];
        }
        let reported = self.watches.iter().filter(|(_, watch)| watch.reported >= revision);
        reported.map(|(id, watch)| notification(*id, revision.max(watch.sent))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(revision: i64) -> ResponseHeader {
        ResponseHeader { revision, ..ResponseHeader::default() }
    }

    #[test]
    fn all_watches_are_as_far_as_the_one_furthest_behind() {
        let mut round = ProgressRound::of([1, 2, 3].into());
        assert!(!round.reached(2, at(9)));
        assert!(!round.reached(1, at(7)));
        assert!(!round.reached(1, at(3)), "said before, and counted once");
        assert!(round.reached(3, at(8)));
        assert_eq!(round.lowest, Some(at(7)));
    }

    #[test]
    fn nobody_waits_for_a_watch_that_has_ended() {
        let mut round = ProgressRound::of([1, 2].into());
        assert!(!round.reached(1, at(7)));
        assert!(round.left(2));
        assert_eq!(round.lowest, Some(at(7)));
        assert!(ProgressRound::of([1].into()).left(1));
    }
}
