//! The retry rules: whether a failed attempt may be followed by another.
//!
//! A *call* is one operation of the application, and an *attempt* is one request that is sent to a
//! node for it. This module alone decides what may be retried:
//! * A read is always retried.
//! * A write is retried if its attempt was provably not proposed to Raft.
//! * A write that may have been proposed is retried only if the range can deduplicate it. The retry
//!   then has the same session and sequence number, or the same lock owner.
//! * Any other write fails with an unknown outcome. The rejection of a later attempt does not prove
//!   that an earlier one had no effect.
//!
//! A *range* is a shard, and the *map* is the client's cached list of ranges and nodes. A *session*
//! is the state with which a range recognizes a retried write.
//!
//! For example, a put times out on node 1. It has a session, so it is sent to node 2, which denies
//! the permission. The caller gets [`Error::Unknown`], because the first attempt may have run.
//!
//! An error arrives as a gRPC status, inside a response (for a batch item or a renewal), or at the
//! end of a stream. All three are classified here, because the same two decisions follow from them:
//! whether the request was executed, and which node to try next.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_env::defect;
use holdfast_model::{NodeId, Revision, millis};
use holdfast_runtime::Backoff;
use holdfast_wire::v1::{ErrorCode, ErrorInfo};
use tonic::Code;

use crate::call::{CallError, Kind, Limit, Plan, Prefer};
use crate::error::{Error, error_of_failure, error_of_info, error_of_status};
use crate::map::Range;
use crate::transport::{Connection, Dial, Failure, Traffic};

/// The backoff between attempts.
pub(crate) const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(4), Duration::from_millis(200));
/// No attempt starts with less time left than this. Its response would probably be late, which
/// would turn a known outcome into an unknown one.
pub(crate) const ATTEMPT_MIN: Duration = Duration::from_millis(20);
/// Timeout of the first attempt if a retry may follow. It doubles after each timeout, including
/// those that the server reports: a timeout that is too short for one attempt is too short for all.
const FIRST_TIMEOUT: Duration = Duration::from_secs(1);
/// Upper bound of the first timeout of a write to a range whose previous write was slow.
const SLOW_TIMEOUT_MAX: Duration = Duration::from_secs(4);
/// First timeout of a follower read, which a replica serves without contacting the others.
const FOLLOWER_TIMEOUT: Duration = Duration::from_millis(250);
/// Added to the timeout for each MiB of the request.
const TIMEOUT_PER_MIB: Duration = Duration::from_millis(500);
/// Used instead while the timeout stays within half of the remaining time. On a link of 8 Mbit/s
/// between nodes, a MiB takes more than a second, and twice that if the value is sent again.
const TIMEOUT_PER_MIB_MAX: Duration = Duration::from_millis(1_500);
/// Delay after a node has waited in vain for a suspended range (one that rejects all clients, as
/// during a restore). It also keeps the last attempt from starting so late that it times out, which
/// would make the outcome unknown.
const SUSPENDED_PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of attempts of a call. Even the shortest delays do not reach it in a minute.
pub(crate) const ATTEMPTS_MAX: u32 = 1_000;

/// The decision after a failed attempt: retry after a delay, or fail the call.
pub(crate) enum Next {
    Again(Duration),
    End(CallError),
}

/// The outcome of an attempt, according to the error that ended it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It was not executed and may be repeated.
    Again,
    /// It may have been executed.
    Unknown,
    /// It is rejected permanently. `by_outcome` is set if the error is the result of executing the
    /// operation, so that it also settles any earlier attempt.
    Refused { by_outcome: bool },
    /// It was not executed, because the range does not know the session, or no longer does.
    Expired,
}

impl Verdict {
    /// Classifies a typed error. `is_known` is set if the cached map has a range for the request.
    pub(crate) fn of(info: &ErrorInfo, is_known: bool) -> Self {
        if info.outcome_unknown && info.bound > 0 {
            // Here `bound` is the revision at which the operation ran. But its results are lost, so
            // no retry will return them.
            return Self::Refused { by_outcome: true };
        }
        if info.outcome_unknown {
            return Self::Unknown;
        }
        match info.code() {
            ErrorCode::OutcomeUnknown => Self::Unknown,
            ErrorCode::SessionExpired => Self::Expired,
            // The node's map is older than ours, as after a restart. If the keyspace is gone, the
            // refreshed map will show it.
            ErrorCode::UnknownKeyspace if is_known => Self::Again,
            ErrorCode::NotLeader
            | ErrorCode::NoQuorum
            | ErrorCode::NotHere
            | ErrorCode::NotReady
            | ErrorCode::Overloaded
            | ErrorCode::TooStale
            | ErrorCode::Behind
            | ErrorCode::Deadline => Self::Again,
            _ if info.retryable => Self::Again,
            // The state machine returns these errors, with or without a session, so they are the
            // operation's outcome.
            ErrorCode::NotANumber
            | ErrorCode::LeaseNotFound
            | ErrorCode::LockNotHeld
            | ErrorCode::AlreadyExists => Self::Refused { by_outcome: true },
            _ => Self::Refused { by_outcome: false },
        }
    }
}

/// The state of one call, or of one stream, over its attempts.
#[derive(Clone, Debug)]
pub(crate) struct Attempts {
    /// The kind of node to contact, such as the leader or the nearest replica.
    pub(crate) prefer: Prefer,
    /// The deadline of the whole call.
    pub(crate) limit: Limit,
    /// The kind of operation, which decides whether an attempt with an unknown outcome may be
    /// retried.
    kind: Kind,
    /// Whether the server blocks on purpose, as for a lock, so that a slow response is normal.
    pub(crate) waits: bool,
    /// Timeout of the first attempt, if a retry may follow.
    first: Duration,
    pub(crate) count: u32,
    /// Grows with each attempt, including one that is followed by the next at once.
    backoff: Backoff,
    timeouts: u32,
    /// Whether the call has already been retried without a delay at the leader that an error named.
    hinted: bool,
    /// The node that the next attempt avoids if there is another one.
    avoided: Option<Arc<Connection>>,
    /// The HTTP/2 connection of the last attempt; `None` if the attempt was a batch request for
    /// several ranges.
    pub(crate) dial: Option<Dial>,
    /// Whether the last failure suggests that this client's map is out of date.
    wants_map: bool,
    /// The revision of the map that routed the last attempt, if its node did not have the range.
    pub(crate) misrouted_by: Option<Revision>,
    /// Whether an earlier attempt may have been executed.
    is_unknown: bool,
    /// The error to report if the deadline passes.
    last: Option<Error>,
    /// The node that returned `last`, if its error suggests that it is partitioned from its peers.
    reported_by: Option<Arc<Connection>>,
}

impl Attempts {
    pub(crate) fn new(plan: &Plan<'_>) -> Self {
        Self {
            prefer: plan.prefer,
            limit: plan.limit,
            kind: plan.kind,
            waits: plan.waits,
            first: if plan.prefer == Prefer::Nearest { FOLLOWER_TIMEOUT } else { FIRST_TIMEOUT },
            count: 0,
            backoff: BACKOFF.immediate_first(),
            timeouts: 0,
            hinted: false,
            avoided: None,
            dial: None,
            wants_map: false,
            misrouted_by: None,
            is_unknown: false,
            last: None,
            reported_by: None,
        }
    }

    /// Sets the time limit of the first attempt, for a request that is expected to be slow.
    pub(crate) fn beginning_with(self, first: Duration) -> Self {
        Self { first, ..self }
    }

    /// Allows a mutation twice the latency of the last one in `range`. With slow syncs, every call
    /// would otherwise abandon its first attempts, and the later ones would queue behind them.
    pub(crate) fn adapt_to(&mut self, range: &Range) {
        if self.kind == Kind::Deduplicated && self.count == 0 {
            let last = Duration::from_millis(range.state.mutation_ms.load(Ordering::Relaxed));
            self.first = self.first.max(last.saturating_mul(2).min(SLOW_TIMEOUT_MAX));
        }
    }

    /// Records the latency of a successful attempt in `range`.
    pub(crate) fn note_latency(&self, range: &Range, latency: Duration) {
        if self.kind != Kind::Read && !self.waits {
            range.state.mutation_ms.store(millis(latency), Ordering::Relaxed);
        }
    }

    /// Returns the timeout of the next attempt, whose request has `bytes` bytes. `is_only` is set
    /// if only one node may serve the request, so that no retry follows.
    pub(crate) fn time_limit(&self, bytes: usize, is_only: bool) -> Duration {
        let left = self.limit.deadline.remaining();
        // An attempt that must not be followed by another gets all the time that is left.
        if self.kind == Kind::Once || self.waits || is_only {
            return left;
        }
        let mib = u32::try_from(bytes >> 20).unwrap_or(u32::MAX);
        let with = |per_mib: Duration| self.first.saturating_add(per_mib.saturating_mul(mib));
        let longest = with(TIMEOUT_PER_MIB_MAX).min(left / 2);
        left.min(self.doubled(with(TIMEOUT_PER_MIB)).max(longest))
    }

    /// `first`, doubled with each time-out so far.
    pub(crate) fn doubled(&self, first: Duration) -> Duration {
        first.saturating_mul(2u32.saturating_pow(self.timeouts.min(8)))
    }

    /// Decides what follows an attempt that has failed at the node `contacted`.
    pub(crate) fn judge(
        &mut self,
        failure: &Failure,
        range: Option<&Range>,
        contacted: &Arc<Connection>,
    ) -> Next {
        self.begin_next();
        if may_be_partitioned(failure) {
            self.leave(contacted);
        }
        let error = error_of_failure(failure, contacted);
        self.note(&error, failure, contacted);
        match failure {
            Failure::NotSent(_) => self.retry(Duration::ZERO),
            Failure::Broken(_) => self.unknown(error),
            Failure::TimedOut => {
                self.timeouts += 1;
                self.unknown(error)
            }
            Failure::Status(status) => match holdfast_wire::error_info(status) {
                Some(info) => self.judge_info(&info, error, range, contacted),
                None => match error {
                    // Data that cannot be read now cannot be read in the next attempt either.
                    error if status.code() == Code::DataLoss && self.kind == Kind::Read => {
                        self.refused(error, false)
                    }
                    error if is_open(&error) => self.unknown(error),
                    error => self.refused(error, false),
                },
            },
        }
    }

    /// Handles the failure of a request that covered several ranges. Returns the delay after which
    /// this range is retried alone. After a permanent rejection there is no delay: nothing was
    /// executed, and the error may concern only another range.
    pub(crate) fn judge_shared(
        &mut self,
        failure: &Failure,
        range: Option<&Range>,
        contacted: &Arc<Connection>,
    ) -> Option<Duration> {
        match self.judge(failure, range, contacted) {
            Next::Again(pause) => Some(pause),
            Next::End(_) => None,
        }
    }

    fn judge_info(
        &mut self,
        info: &ErrorInfo,
        error: Error,
        range: Option<&Range>,
        contacted: &Connection,
    ) -> Next {
        let is_new_leader = self.apply_hints(info, range, contacted);
        self.count_late([info].into_iter());
        match Verdict::of(info, range.is_some()) {
            Verdict::Again if is_new_leader => Next::Again(Duration::ZERO),
            Verdict::Again if info.suspended => self.retry(SUSPENDED_PAUSE),
            Verdict::Again => self.retry(Duration::from_millis(info.retry_after_ms)),
            Verdict::Unknown => self.unknown(error),
            Verdict::Refused { by_outcome } => self.refused(error, by_outcome),
            Verdict::Expired => self.expired(error),
        }
    }

    /// Handles the errors of the batch items that will be resent, and returns the delay before the
    /// retry. The caller tracks the outcome of each item.
    pub(crate) fn judge_items<'e>(
        &mut self,
        errors: impl Iterator<Item = &'e ErrorInfo>,
        range: Option<&Range>,
        contacted: &Arc<Connection>,
    ) -> Duration {
        self.begin_next();
        let mut is_new_leader = false;
        let mut retry_after = Duration::ZERO;
        let errors: Vec<_> = errors.collect();
        let is_late = self.count_late(errors.iter().copied());
        range.into_iter().for_each(|range| range.state.is_late.store(is_late, Ordering::Relaxed));
        for info in errors {
            if suggests_partition(info) {
                self.leave(contacted);
            }
            is_new_leader |= self.apply_hints(info, range, contacted);
            retry_after = retry_after.max(Duration::from_millis(info.retry_after_ms));
        }
        if is_new_leader { Duration::ZERO } else { self.pause(retry_after) }
    }

    /// Counts the attempt as timed out if one of its errors reports an exceeded deadline, and
    /// returns whether one does. Nodes respond shortly before the client's own timeout.
    fn count_late<'e>(&mut self, mut errors: impl Iterator<Item = &'e ErrorInfo>) -> bool {
        let is_late = errors.any(|info| info.deadline_passed);
        self.timeouts += u32::from(is_late);
        is_late
    }

    fn begin_next(&mut self) {
        self.count += 1;
        self.backoff.advance();
        self.avoided = None;
        // The node may be permanently gone, so refresh the map after every eighth failure.
        self.wants_map = self.count.is_multiple_of(8);
        self.misrouted_by = None;
    }

    /// Updates the routing state from an error. Returns whether the error names a new leader, which
    /// can be tried without a delay.
    fn apply_hints(
        &mut self,
        info: &ErrorInfo,
        range: Option<&Range>,
        contacted: &Connection,
    ) -> bool {
        match info.code() {
            // The node is healthy, and another keyspace may have taken over the name.
            ErrorCode::NotReady if info.suspended => self.wants_map = true,
            ErrorCode::NotReady => contacted.suspect(),
            ErrorCode::NotLeader => {
                let Some(range) = range else { return false };
                let before = range.leader().map(|peer| peer.node);
                range.hint(info.leader_node_id);
                let is_new_leader =
                    info.leader_node_id != 0 && before != Some(NodeId(info.leader_node_id));
                // Only once per call: two nodes that each name the other as leader
                // would send us in circles.
                let is_first = is_new_leader && !self.hinted;
                self.hinted |= is_new_leader;
                return is_first;
            }
            ErrorCode::NotHere | ErrorCode::UnknownKeyspace => {
                self.wants_map = true;
                self.misrouted_by = range.map(|range| range.map_revision);
                range.into_iter().for_each(|range| range.hint(0));
            }
            // Another replica may know a leader. Other ranges of this node must not suffer.
            ErrorCode::NoQuorum => range.into_iter().for_each(|range| range.hint(0)),
            _ => {}
        }
        false
    }

    /// Records why the attempt failed, unless an earlier error is more informative.
    fn note(&mut self, error: &Error, failure: &Failure, contacted: &Arc<Connection>) {
        let is_unreachable = !matches!(failure, Failure::Status(_));
        let knew_more = match self.last {
            // A replica that cannot prove its freshness is more informative than an unreachable
            // one.
            Some(Error::TooStale { .. }) => matches!(error, Error::Unavailable(_)),
            // A node that reports having no leader is more informative than an unreachable one.
            _ => {
                is_unreachable
                    && self.reported_by.as_ref().is_some_and(|node| !Arc::ptr_eq(node, contacted))
            }
        };
        if !knew_more {
            self.last = Some(error.clone());
            self.reported_by = self.avoided.clone().filter(|_| !is_unreachable);
        }
    }

    /// Handles an attempt that was not executed and may be repeated.
    fn retry(&self, retry_after: Duration) -> Next {
        Next::Again(self.pause(retry_after))
    }

    fn pause(&self, retry_after: Duration) -> Duration {
        self.backoff.peek().max(retry_after)
    }

    /// Records that nothing was sent because no node is reachable. Returns the next delay.
    pub(crate) fn unsent(&mut self, error: Error) -> Duration {
        // An avoided node was not contacted, so its error still applies.
        if self.avoided.is_none() {
            (self.last, self.reported_by) = (Some(error), None);
        }
        self.begin_next();
        self.pause(Duration::ZERO)
    }

    /// Handles an attempt that may have been executed.
    fn unknown(&mut self, error: Error) -> Next {
        match self.kind {
            Kind::Read => self.retry(Duration::ZERO),
            Kind::Deduplicated => {
                self.is_unknown = true;
                self.retry(Duration::ZERO)
            }
            // `defect!` is true only if a test enables the seeded bug: here, an unsafe retry.
            Kind::Once if defect!(UNKNOWN_OUTCOME_REPEATED) => self.retry(Duration::ZERO),
            Kind::Once => Next::End(as_unknown(&error).into()),
        }
    }

    /// Handles a permanent rejection. For `by_outcome`, see [`Verdict::Refused`].
    fn refused(&mut self, error: Error, by_outcome: bool) -> Next {
        // The seeded bug reports this rejection although an earlier attempt may have run.
        let is_certain = by_outcome || !self.is_unknown || defect!(REFUSAL_DECIDES_UNKNOWN);
        Next::End(if is_certain { error } else { as_unknown(&error) }.into())
    }

    fn expired(&mut self, error: Error) -> Next {
        let error = if self.is_unknown { as_unknown(&error) } else { error };
        Next::End(CallError { error, session_expired: true })
    }

    /// Whether `connection` leads to the node that failed last and may fail again in the same way.
    pub(crate) fn avoids(&self, connection: &Arc<Connection>) -> bool {
        self.avoided.as_ref().is_some_and(|avoided| Arc::ptr_eq(avoided, connection))
    }

    /// Returns whether an attempt without a response may have been executed, and clears that flag.
    /// A batch calls this once per response, and then tracks the flag for each item.
    pub(crate) fn take_unknown(&mut self) -> bool {
        std::mem::take(&mut self.is_unknown)
    }

    /// Whether the call is a write, so that a missing response makes its outcome unknown.
    pub(crate) fn may_change(&self) -> bool {
        self.kind != Kind::Read
    }

    /// Whether fetching a newer map is worth a round trip before the next attempt.
    pub(crate) fn wants_newer_map(&self) -> bool {
        self.wants_map
    }

    /// Makes the next attempt avoid `connection` if there is another node.
    pub(crate) fn avoid(&mut self, connection: &Arc<Connection>) {
        self.avoided = Some(connection.clone());
    }

    /// Makes the next attempt avoid the node that has just failed. Its address may belong to a load
    /// balancer, so this also reconnects.
    pub(crate) fn leave(&mut self, contacted: &Arc<Connection>) {
        self.avoid(contacted);
        contacted.redial(*self.dial.get_or_insert_with(|| contacted.dial(Traffic::Calls)));
    }

    /// Waits briefly if the connection of the last attempt is being replaced.
    pub(crate) async fn wait_for_redial(&self) {
        if let Some((avoided, dial)) = self.avoided.as_ref().zip(self.dial) {
            Box::pin(avoided.wait_for_redial(dial, self.limit.deadline)).await;
        }
    }

    /// Forgets earlier failures, because the call or stream works again.
    pub(crate) fn recovered(&mut self) {
        (self.count, self.timeouts, self.hinted) = (0, 0, false);
        self.backoff = BACKOFF.immediate_first();
    }

    /// Returns the error to report when the deadline has passed.
    pub(crate) fn deadline_error(&mut self) -> Error {
        let deadline = self.limit.total;
        match self.last.take() {
            Some(error) if self.is_unknown => as_unknown(&error),
            Some(error @ (Error::TooStale { .. } | Error::Overloaded { .. })) => error,
            Some(error) => Error::Deadline { deadline, last: error.to_string() },
            None => Error::Deadline { deadline, last: "nothing was sent".to_owned() },
        }
    }

    /// Returns the error of a call whose range was not found. `error` gives the reason.
    pub(crate) fn end_without_range(&self, error: Error) -> Error {
        if self.is_unknown { as_unknown(&error) } else { error }
    }

    /// Returns the error of a call in direct mode, where the first failure is final.
    pub(crate) fn end_direct(&self, failure: &Failure) -> Error {
        let unknown_unless_read = |error: Error| match self.kind {
            Kind::Read => error,
            Kind::Deduplicated | Kind::Once => as_unknown(&error),
        };
        let deadline = self.limit.total;
        match failure {
            Failure::NotSent(why) => Error::Unavailable(why.clone()),
            Failure::Broken(why) => unknown_unless_read(Error::Unavailable(why.clone())),
            Failure::TimedOut => {
                let last = "no response in time".to_owned();
                unknown_unless_read(Error::Deadline { deadline, last })
            }
            Failure::Status(status) => match holdfast_wire::error_info(status) {
                Some(info) => error_of_info(&info),
                None => match error_of_status(status) {
                    error if is_open(&error) => unknown_unless_read(error),
                    error => error,
                },
            },
        }
    }
}

/// Whether the request may have been executed despite `error`, whose status has no typed detail.
/// Such a status comes from a proxy or from a task that died, not from a Holdfast handler.
pub(crate) fn is_open(error: &Error) -> bool {
    matches!(error, Error::Unavailable(_) | Error::Overloaded { .. } | Error::Internal(_))
}

/// Whether the contacted node may be partitioned from its peers, which then elect a leader without
/// it. The signs are: it did not respond, used its whole timeout, knows no leader, or lost the
/// leader during the request.
pub(crate) fn may_be_partitioned(failure: &Failure) -> bool {
    let Failure::Status(status) = failure else { return true };
    holdfast_wire::error_info(status).is_some_and(|info| suggests_partition(&info))
}

fn suggests_partition(info: &ErrorInfo) -> bool {
    match info.code() {
        ErrorCode::NotLeader => info.leader_node_id == 0,
        ErrorCode::NotReady if info.suspended => false,
        ErrorCode::NoQuorum
        | ErrorCode::NotHere
        | ErrorCode::NotReady
        | ErrorCode::OutcomeUnknown => true,
        _ => info.deadline_passed,
    }
}

pub(crate) fn as_unknown(error: &Error) -> Error {
    match error {
        Error::Unknown(_) => error.clone(),
        other => Error::Unknown(format!("an earlier attempt got no response: {other}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::call::Target;
    use crate::environment::Environment;
    use crate::home::Home;
    use crate::token::Token;

    fn attempts(prefer: Prefer, kind: Kind) -> Attempts {
        let limit = Limit::after(Duration::from_secs(60));
        Attempts::new(&Plan { target: Target::Anyone, prefer, kind, limit, waits: false })
    }

    #[test]
    fn an_attempt_that_may_be_repeated_is_cut_short_and_the_next_one_less() {
        let mut read = attempts(Prefer::Leader, Kind::Read);
        assert_eq!(read.time_limit(0, false), FIRST_TIMEOUT);
        read.timeouts = 2;
        assert_eq!(read.time_limit(0, false), FIRST_TIMEOUT * 4);
        assert_eq!(attempts(Prefer::Nearest, Kind::Read).time_limit(0, false), FOLLOWER_TIMEOUT);
    }

    #[test]
    fn a_value_is_not_sent_again_while_a_slow_link_carries_it_unless_time_is_short() {
        let mut write = attempts(Prefer::Leader, Kind::Deduplicated);
        for mib in [1_u32, 10] {
            // 8 Mbit/s, and a quarter for everything else.
            let carried = Duration::from_secs_f64(1.25 * f64::from(mib << 20) / 1e6);
            assert!(write.time_limit((mib << 20) as usize, false) > carried, "{mib} MiB");
        }
        write.limit = Limit::after(Duration::from_secs(5));
        assert_eq!(write.time_limit(4 << 20, false), FIRST_TIMEOUT + 4 * TIMEOUT_PER_MIB);
    }

    #[test]
    fn an_attempt_gets_longer_also_where_the_node_says_first_that_its_time_has_passed() {
        let late = ErrorInfo {
            code: ErrorCode::OutcomeUnknown.into(),
            outcome_unknown: true,
            deadline_passed: true,
            ..ErrorInfo::default()
        };
        let mut write = attempts(Prefer::Leader, Kind::Deduplicated);
        for n in 1..=3 {
            write.count_late([&late, &late].into_iter());
            assert_eq!(write.time_limit(0, false), FIRST_TIMEOUT * 2u32.pow(n));
        }
        write.count_late([&ErrorInfo::default()].into_iter());
        assert_eq!(write.time_limit(1 << 20, false), (FIRST_TIMEOUT + TIMEOUT_PER_MIB) * 8);
    }

    #[test]
    fn an_attempt_that_must_not_be_repeated_gets_all_the_time() {
        let once = attempts(Prefer::Leader, Kind::Once).time_limit(0, false);
        assert!(once > Duration::from_secs(50), "{once:?}");
        let direct = attempts(Prefer::Nearest, Kind::Read).time_limit(0, true);
        assert!(direct > Duration::from_secs(50), "{direct:?}");
    }

    #[test]
    fn a_refusal_never_undoes_an_attempt_that_may_have_happened() {
        let mut write = attempts(Prefer::Leader, Kind::Deduplicated);
        assert!(matches!(write.unknown(Error::Unavailable("x".into())), Next::Again(_)));
        let Next::End(ended) = write.refused(Error::DiskFull("x".into()), false) else {
            panic!("a refusal ends the call")
        };
        assert!(ended.error.is_unknown());
        let Next::End(ended) = write.refused(Error::NotANumber("x".into()), true) else {
            panic!("an outcome ends the call")
        };
        assert_eq!(ended.error, Error::NotANumber("x".into()));
    }

    fn node(address: &str) -> Arc<Connection> {
        Connection::new(
            address,
            Environment::default(),
            FIRST_TIMEOUT,
            Token::default(),
            Home::default(),
        )
    }

    /// Returns the reason that the caller gets if time runs out now.
    fn reason(mut attempts: Attempts) -> String {
        match attempts.deadline_error() {
            Error::Deadline { last, .. } => last,
            other => panic!("{other}"),
        }
    }

    #[test]
    fn the_last_node_is_quoted_when_it_knows_no_leader_and_all_others_are_silent() {
        let (left, gone) = (node("127.0.0.1:1"), node("127.0.0.2:1"));
        let no_leader = Failure::Status(holdfast_wire::status_of(ErrorInfo {
            code: ErrorCode::NoQuorum.into(),
            message: "no leader".to_owned(),
            ..ErrorInfo::default()
        }));
        let silent = Failure::NotSent("refused".to_owned());
        let nobody = || Error::Unavailable("no node is reachable".to_owned());
        let after = |failures: &[(&Failure, &Arc<Connection>)]| {
            let mut write = attempts(Prefer::Leader, Kind::Once);
            for (failure, contacted) in failures {
                assert!(matches!(write.judge(failure, None, contacted), Next::Again(_)));
            }
            write
        };
        let mut write = after(&[(&no_leader, &left)]);
        write.unsent(nobody());
        assert_eq!(reason(write), "unavailable: no leader");
        let write = after(&[(&no_leader, &left), (&silent, &gone), (&silent, &gone)]);
        assert_eq!(reason(write), "unavailable: no leader");

        let write = after(&[(&no_leader, &left), (&silent, &gone), (&silent, &left)]);
        assert_eq!(reason(write), "unavailable: refused", "it is silent now, too");
        let mut write = after(&[(&no_leader, &left)]);
        write.unsent(nobody());
        write.unsent(nobody());
        assert_eq!(reason(write), "unavailable: no node is reachable", "it was asked again");
    }
}
