//! The leader's side of a replication *session*: a pipelined stream of appends to one follower.
//!
//! The session polls openraft for a request only if there are entries to send, or a commit that the
//! follower must learn of now. A commit alone is otherwise held back for 50 to 100 ms, in the hope
//! that the next entry carries it. The session also gives up on a follower that does not respond,
//! because openraft purges no log that a session has yet to send.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use holdfast_runtime::Alarm;
use holdfast_wire::peer::v1 as peer;
use openraft::RPCTypes;
use openraft::errors::Unreachable;
use tokio::sync::mpsc;
use tokio_util::sync::PollSender;

use crate::peers::{PeerAddress, PeerError, Session};
use crate::raft::convert;
use crate::raft::network::{LeaderClock, rpc_error};
use crate::raft::tail::{LogTail, Subscription};
use crate::raft::types::{AppendEntries, AppendResult, RpcError};
use crate::traffic::Traffic;

/// Longest time until a follower learns of a commit, even if nothing there waits for it, or if
/// entries are in flight that cannot be committed. It may apply the commit a little later.
const COMMIT_HELD_MAX: Duration = Duration::from_millis(100);
/// Interval of the ticks at which held-back commits are sent, once they have waited for half of
/// [`COMMIT_HELD_MAX`].
const COMMITS_EVERY_MS: u64 = 50;
/// Interval at which a session that waits for responses checks whether it should continue.
const CHECK_EVERY: Duration = Duration::from_secs(1);
/// Checks without a response after which a follower counts as unresponsive.
const CHECKS_UNRESPONSIVE: u32 = 3;

/// Decides whether the log after an index may be kept for a follower that has matched that index;
/// the flag is `true` if the follower does not respond.
pub(crate) type RetentionCheck = Arc<dyn Fn(u64, bool) -> bool + Send + Sync>;

/// A pipelined session: sends openraft's requests and returns the responses in order.
///
/// Both directions are driven from the one task that waits for responses, so that a session costs
/// no task of its own.
pub(crate) struct SessionStream<S> {
    address: PeerAddress,
    /// The request taken from the input before the session was opened.
    first: Option<AppendEntries>,
    /// A summary of the leader's log, as *runs*: consecutive entries of one leader in one term. The
    /// follower uses it to check that their committed histories agree. The first request takes it.
    runs: Vec<peer::LogRun>,
    /// `None` once openraft has nothing more to send; the session then ends by itself.
    input: Option<S>,
    requests: PollSender<Box<peer::AppendRequest>>,
    responses: mpsc::Receiver<Result<peer::AppendResponse, PeerError>>,
    /// Last index of every request that waits for its response, oldest first.
    in_flight: VecDeque<u64>,
    /// Index of the last entry sent.
    sent: u64,
    /// Follows the end and the commit index of the leader's log.
    subscription: Subscription,
    /// The replicated clock by which keys, leases and locks expire. Every request carries its time.
    time: LeaderClock,
    /// The replica's traffic counters.
    traffic: Arc<Traffic>,
    /// The timer of a held-back commit. It runs while openraft is not polled for requests.
    held: Alarm,
    /// A commit index that has been held back long enough, and is sent without entries.
    due: u64,
    /// openraft purges no log that a session has yet to send, so the session is closed once that
    /// log may no longer be kept.
    may_retain: RetentionCheck,
    /// Index that the follower is known to have matched.
    matched: u64,
    /// Time without a response after which the session is given up.
    idle_max: Duration,
    /// Runs while responses are outstanding.
    check_timer: Alarm,
    /// Checks since the last response.
    checks: u32,
    ended: bool,
}

impl<S: Stream<Item = AppendEntries> + Unpin> SessionStream<S> {
    /// Creates a session that begins with `first`, taken from `input` before it was opened.
    pub(crate) fn new(
        address: PeerAddress,
        first: AppendEntries,
        input: S,
        session: Session,
        idle_max: Duration,
        (tail, time, may_retain, traffic): (
            Arc<LogTail>,
            LeaderClock,
            RetentionCheck,
            Arc<Traffic>,
        ),
    ) -> Self {
        let matched = first.prev_log_id.map_or(0, |id| id.index);
        Self {
            address,
            first: Some(first),
            runs: Vec::new(),
            input: Some(input),
            requests: PollSender::new(session.requests),
            responses: session.responses,
            in_flight: VecDeque::new(),
            sent: 0,
            subscription: Subscription::new(tail),
            time,
            traffic,
            held: Alarm::default(),
            due: 0,
            may_retain,
            matched,
            idle_max,
            check_timer: Alarm::default(),
            checks: 0,
            ended: false,
        }
    }

    /// Returns a session whose first request lets the follower compare its log with `runs`.
    pub(crate) fn with_runs(self, runs: Vec<peer::LogRun>) -> Self {
        Self { runs, ..self }
    }

    /// Whether openraft may have a request that is worth sending.
    fn has_request(&mut self, context: &mut Context<'_>) -> bool {
        if self.first.is_some() || self.subscription.has_entries(self.sent, context.waker()) {
            return true;
        }
        // The commit of the whole log is sent at once, unless the follower has reported that
        // nothing there waits for commits (`can_wait`).
        let committed = self.subscription.commit_of_whole_log();
        if committed.is_some_and(|committed| !self.subscription.can_wait() || committed <= self.due)
        {
            return true;
        }
        let is_due = self.held.poll(context, || held_for((self.time)())).is_ready();
        if is_due {
            self.due = committed.unwrap_or(self.due);
        }
        is_due
    }

    /// Sends the requests that openraft has ready, as far as the channel has capacity.
    fn send_requests(&mut self, context: &mut Context<'_>) {
        while self.input.is_some() && self.has_request(context) {
            let Some(input) = &mut self.input else { return };
            match self.requests.poll_reserve(context) {
                Poll::Pending => return,
                Poll::Ready(Err(_)) => return self.end_input(),
                Poll::Ready(Ok(())) => {}
            }
            let next = match self.first.take() {
                Some(first) => Poll::Ready(Some(first)),
                None => input.poll_next_unpin(context),
            };
            match next {
                Poll::Pending => return,
                Poll::Ready(None) => return self.end_input(),
                Poll::Ready(Some(request)) => {
                    let last = last_index(&request);
                    let mut request = convert::append_to_wire(&request, (self.time)());
                    request.runs = std::mem::take(&mut self.runs);
                    self.traffic.count_sent(self.address.to, &request);
                    if self.requests.send_item(Box::new(request)).is_err() {
                        return self.end_input();
                    }
                    self.in_flight.push_back(last);
                    self.sent = last;
                    // The request carries every commit so far.
                    self.held.cancel();
                }
            }
        }
    }

    fn end_input(&mut self) {
        self.input = None;
        // A slot that is reserved and not used would keep the channel, and so the session, open.
        self.requests.abort_send();
        self.requests.close();
    }

    fn fail(&mut self, error: RpcError) -> Poll<Option<Result<AppendResult, RpcError>>> {
        self.ended = true;
        self.end_input();
        Poll::Ready(Some(Err(error)))
    }

    /// Converts a response for openraft.
    fn on_response(
        &mut self,
        response: Result<peer::AppendResponse, PeerError>,
    ) -> Poll<Option<Result<AppendResult, RpcError>>> {
        let last = self.in_flight.pop_front();
        self.checks = 0;
        let response = match response {
            Ok(response) => response,
            Err(error) => {
                let action = RPCTypes::AppendEntries;
                return self.fail(rpc_error(&self.address, &error, action, self.idle_max));
            }
        };
        self.subscription.set_can_wait(response.commit_can_wait);
        let result = match convert::append_result_from_wire(&response) {
            Ok(result) => result,
            Err(error) => return self.fail(Unreachable::new(&error).into()),
        };
        if result.is_ok() {
            self.matched = self.matched.max(last.unwrap_or(0));
            self.subscription.set_matched(self.matched);
        }
        self.ended = result.is_err();
        Poll::Ready(Some(Ok(result)))
    }

    /// Whether responses have been overdue for too long, or the log that the follower needs next
    /// may no longer be kept for it.
    fn is_given_up(&mut self, context: &mut Context<'_>) -> bool {
        while !self.in_flight.is_empty() {
            if self.check_timer.poll(context, || CHECK_EVERY).is_pending() {
                return false;
            }
            self.checks += 1;
            let is_retained = (self.may_retain)(self.matched, self.checks >= CHECKS_UNRESPONSIVE);
            if !is_retained || CHECK_EVERY * self.checks >= self.idle_max {
                return true;
            }
        }
        self.check_timer.cancel();
        self.checks = 0;
        false
    }

    /// Handles the lack of a response; if `is_over`, no more will come.
    fn on_no_response(
        &mut self,
        is_over: bool,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<AppendResult, RpcError>>> {
        let error = match is_over {
            true if self.in_flight.is_empty() => {
                self.ended = true;
                self.end_input();
                return Poll::Ready(None);
            }
            true => PeerError::Broken(
                "the replication session closed with responses outstanding".into(),
            ),
            false if self.is_given_up(context) => PeerError::Timeout,
            false => return Poll::Pending,
        };
        self.fail(rpc_error(&self.address, &error, RPCTypes::AppendEntries, self.idle_max))
    }
}

/// Returns the time until a follower learns of a commit without entries, at range time `now_ms`.
///
/// A request that travels alone costs both nodes more than one that is sent with others. Range time
/// is the same for most ranges of a node, so their requests leave at the same moments, and
/// together.
fn held_for(now_ms: u64) -> Duration {
    COMMIT_HELD_MAX - Duration::from_millis(now_ms % COMMITS_EVERY_MS)
}

/// Returns the index of the last entry that a follower has in common with the leader
/// once it has accepted `request`.
fn last_index(request: &AppendEntries) -> u64 {
    let last = request.entries.last().map(|entry| entry.log_id);
    last.or(request.prev_log_id).map_or(0, |id| id.index)
}

impl<S: Stream<Item = AppendEntries> + Unpin> Stream for SessionStream<S> {
    type Item = Result<AppendResult, RpcError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = &mut *self;
        if this.ended {
            return Poll::Ready(None);
        }
        this.send_requests(context);
        match this.responses.poll_recv(context) {
            Poll::Ready(Some(response)) => this.on_response(response),
            end => this.on_no_response(end.is_ready(), context),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::poll_immediate;
    use futures_util::stream;
    use holdfast_model::{ClusterId, NodeId, RangeId, ReplicaId};

    use std::sync::atomic::{AtomicBool, Ordering};
    use std::task::Wake;

    use super::*;
    use crate::peers::SESSION_REQUESTS_MAX;
    use crate::raft::codec;
    use crate::raft::types::{Entry, Payload, Vote};

    #[derive(Default)]
    struct Woken(AtomicBool);

    impl Wake for Woken {
        fn wake(self: Arc<Self>) {
            self.0.store(true, Ordering::Relaxed);
        }
    }

    /// A session between openraft, played by `input`, and a follower, played by
    /// `requests` and `responses`.
    struct Rig {
        tail: Arc<LogTail>,
        input: mpsc::Sender<AppendEntries>,
        requests: mpsc::Receiver<Box<peer::AppendRequest>>,
        responses: mpsc::Sender<Result<peer::AppendResponse, PeerError>>,
        session: SessionStream<stream::BoxStream<'static, AppendEntries>>,
    }

    /// A follower that has matched this index has lost its claim.
    const LOST_AT: u64 = 7;

    /// Entries after index `from` up to `upto`; none if they are equal.
    fn request(from: u64, upto: u64) -> AppendEntries {
        let entry = |index| Entry { log_id: codec::log_id(1, 1, index), payload: Payload::Blank };
        AppendEntries {
            vote: Vote::new_committed(1, ReplicaId(1)),
            prev_log_id: Some(codec::log_id(1, 1, from)),
            entries: (from + 1..=upto).map(entry).collect(),
            leader_commit: None,
        }
    }

    fn rig() -> Rig {
        let (input, requests_in) = mpsc::channel(8);
        let (sender, requests) = mpsc::channel(SESSION_REQUESTS_MAX);
        let (responses, received) = mpsc::channel(8);
        let address = PeerAddress {
            cluster: ClusterId(7),
            range: RangeId(1),
            from: ReplicaId(1),
            to: ReplicaId(2),
            node: NodeId(2),
        };
        let stream = stream::unfold(requests_in, async |mut requests: mpsc::Receiver<_>| {
            requests.recv().await.map(|request| (request, requests))
        });
        let (tail, session) = (LogTail::new(0), Session { requests: sender, responses: received });
        let (first, hour) = (request(0, 0), Duration::from_secs(3_600));
        let (stream, ending) = (stream.boxed(), tail.clone());
        let time: LeaderClock = Arc::new(|| 0);
        let may_retain: RetentionCheck = Arc::new(|matched, _| matched != LOST_AT);
        let shared = (ending, time, may_retain, Arc::default());
        let session = SessionStream::new(address, first, stream, session, hour, shared);
        Rig { tail, input, requests, responses, session }
    }

    impl Rig {
        /// Returns the index that openraft now learns to be matched.
        async fn reported(&mut self) -> Option<u64> {
            let matched = poll_immediate(self.session.next()).await??;
            Some(matched.unwrap().unwrap().map_or(0, |id| id.index))
        }

        /// Returns the last index of each request that reaches the follower now.
        async fn sent(&mut self) -> Vec<u64> {
            assert_eq!(self.reported().await, None);
            let mut sent = Vec::new();
            while let Ok(request) = self.requests.try_recv() {
                let before = request.prev.map_or(0, |id| id.index);
                sent.push(before + request.entries.len() as u64);
            }
            sent
        }

        fn respond(&self, index: u64) {
            self.answer_of(index, false);
        }

        /// The follower responds, and reports whether commits can wait.
        fn answer_of(&self, index: u64, commit_can_wait: bool) {
            let response = convert::append_result_to_wire(&Ok(Some(codec::log_id(1, 1, index))));
            let response = peer::AppendResponse { commit_can_wait, ..response };
            self.responses.try_send(Ok(response)).unwrap();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_travels_with_the_next_entries_or_when_nothing_is_under_way() {
        let mut rig = rig();
        rig.tail.ends_at(2);
        rig.input.try_send(request(0, 2)).unwrap();
        assert_eq!(rig.sent().await, [0, 2]);
        rig.tail.committed(1);
        rig.input.try_send(request(2, 2)).unwrap();
        assert_eq!(rig.sent().await, [0; 0], "entry 2 is under way");
        rig.tail.committed(2);
        assert_eq!(rig.sent().await, [2]);
        rig.input.try_send(request(2, 4)).unwrap();
        assert_eq!(rig.sent().await, [4], "everything was settled");
        rig.tail.ends_at(6);
        rig.input.try_send(request(4, 6)).unwrap();
        assert_eq!(rig.sent().await, [6]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_is_held_back_for_a_short_time_only() {
        let mut rig = rig();
        rig.tail.ends_at(2);
        rig.input.try_send(request(0, 2)).unwrap();
        assert_eq!(rig.sent().await, [0, 2]);
        rig.input.try_send(request(2, 2)).unwrap();
        assert_eq!(rig.sent().await, [0; 0]);
        holdfast_runtime::sleep(COMMIT_HELD_MAX + Duration::from_millis(2)).await;
        assert_eq!(rig.sent().await, [2]);
    }

    #[test]
    fn commits_of_many_ranges_that_no_entry_takes_along_are_sent_at_the_same_moment() {
        let sent_at = |now_ms| Duration::from_millis(now_ms) + held_for(now_ms);
        assert_eq!([1_000, 1_017, 1_049].map(sent_at), [Duration::from_millis(1_100); 3]);
        assert_eq!(sent_at(1_050), Duration::from_millis(1_150));
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_waits_a_moment_for_entries_if_nothing_at_the_follower_waits_for_it() {
        let mut rig = rig();
        assert_eq!(rig.sent().await, [0]);
        rig.respond(0);
        assert_eq!(rig.reported().await, Some(0));
        for (index, can_wait) in [(1, true), (2, false), (3, true)] {
            rig.tail.ends_at(index);
            rig.input.try_send(request(index - 1, index)).unwrap();
            assert_eq!(rig.sent().await, [index]);
            rig.answer_of(index, can_wait);
            assert_eq!(rig.reported().await, Some(index));
            rig.tail.committed(index);
            rig.input.try_send(request(index, index)).unwrap();
            if can_wait {
                assert_eq!(rig.sent().await, [0; 0], "an entry may follow");
                holdfast_runtime::sleep(COMMIT_HELD_MAX + Duration::from_millis(2)).await;
            }
            assert_eq!(rig.sent().await, [index], "it has waited, or cannot wait: {can_wait}");
            rig.answer_of(index, can_wait);
            assert_eq!(rig.reported().await, Some(index));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_session_that_holds_back_is_woken_by_entries_and_by_the_last_commit() {
        for event in [|tail: &LogTail| tail.ends_at(3), |tail: &LogTail| tail.committed(2)] {
            let mut rig = rig();
            rig.tail.ends_at(2);
            rig.input.try_send(request(0, 2)).unwrap();
            assert_eq!(rig.sent().await, [0, 2]);
            let woken = Arc::new(Woken::default());
            let waker = woken.clone().into();
            assert!(rig.session.poll_next_unpin(&mut Context::from_waker(&waker)).is_pending());
            assert!(!woken.0.load(Ordering::Relaxed));
            event(&rig.tail);
            assert!(woken.0.load(Ordering::Relaxed));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_commit_that_can_wait_wakes_no_session() {
        let mut rig = rig();
        rig.tail.ends_at(1);
        rig.input.try_send(request(0, 1)).unwrap();
        assert_eq!(rig.sent().await, [0, 1]);
        rig.answer_of(0, true);
        assert_eq!(rig.reported().await, Some(0));
        let woken = Arc::new(Woken::default());
        let waker = woken.clone().into();
        assert!(rig.session.poll_next_unpin(&mut Context::from_waker(&waker)).is_pending());
        rig.tail.committed(1);
        assert!(!woken.0.load(Ordering::Relaxed));
    }

    #[tokio::test(start_paused = true)]
    async fn a_follower_may_take_long_to_answer_while_the_log_can_be_kept_for_it() {
        let mut rig = rig();
        rig.tail.ends_at(LOST_AT + 1);
        rig.input.try_send(request(0, LOST_AT)).unwrap();
        assert_eq!(rig.sent().await, [0, LOST_AT]);
        rig.respond(0);
        assert_eq!(rig.reported().await, Some(0));
        let quiet = holdfast_runtime::timeout(Duration::from_secs(600), rig.session.next()).await;
        assert!(quiet.is_err(), "{quiet:?}");
        rig.respond(LOST_AT);
        assert_eq!(rig.reported().await, Some(LOST_AT));
        rig.input.try_send(request(LOST_AT, LOST_AT + 1)).unwrap();
        assert_eq!(rig.sent().await, [LOST_AT + 1]);
        let ended = holdfast_runtime::timeout(2 * CHECK_EVERY, rig.session.next()).await;
        assert!(matches!(ended, Ok(Some(Err(_)))), "{ended:?}");
    }
}
