//! The retry rules: whether a failed attempt may be followed by another.
//!
//! This module alone decides what may be retried:
//! * a read, always;
//! * a mutation whose attempt was provably not proposed, always;
//! * a mutation whose attempt may have been proposed, only if the range recognises it (session,
//!   lock owner), and then under the same name;
//! * anything else ends as unknown. A later refusal does not undo an earlier attempt.
//!
//! Errors reach a client as the status of a call, inside an answer (an item of a batch, a renewal)
//! and as the end of a stream. All of them are judged here, because all of them answer the same two
//! questions: whether the request was executed, and which node to ask next.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_env::defect;
use holdfast_model::{NodeId, Revision, millis};
use holdfast_wire::v1::{ErrorCode, ErrorInfo};
use tonic::Code;

use crate::call::{Ended, Kind, Limit, Plan, Prefer};
use crate::error::{Error, error_of_failure, error_of_info, error_of_status};
use crate::map::Range;
use crate::pauses::Pauses;
use crate::transport::{Connection, Dial, Failure, Traffic};

/// Pauses between attempts.
pub(crate) const PAUSES: Pauses = Pauses::new(Duration::from_millis(4), Duration::from_millis(200));
/// No attempt begins with less time left than this. It would hardly be answered in time, and a
/// known outcome would become unknown.
pub(crate) const ATTEMPT_MIN: Duration = Duration::from_millis(20);
/// Time limit of the first attempt if another may follow. It doubles with each time-out, including
/// those the server reports: a limit that is too short for one attempt would be too short for all.
const PATIENCE: Duration = Duration::from_secs(1);
/// Longest such limit of a mutation in a range whose last mutation was slow.
const PATIENCE_SLOW_MAX: Duration = Duration::from_secs(4);
/// The first limit of a read that any replica answers by itself, without a round among them.
const PATIENCE_NEAREST: Duration = Duration::from_millis(250);
/// Added to an attempt's time per MiB sent.
const PATIENCE_PER_MIB: Duration = Duration::from_millis(500);
/// The same if half of the call's time is left for further attempts. A link of 8 Mbit/s between
/// nodes takes more than a second for a MiB, and as long again for a value that is sent again.
const PATIENCE_PER_MIB_MAX: Duration = Duration::from_millis(1_500);
/// Pause after a node has waited in vain for a suspended range. It also keeps the last attempt from
/// beginning so late that it times out, which would make the outcome unknown.
const SUSPENDED_PAUSE: Duration = Duration::from_millis(200);
/// Bound on the attempts of a call. Even with the shortest pauses, a minute does not reach it.
pub(crate) const ATTEMPTS_MAX: u32 = 1_000;

/// The step after a failed attempt.
pub(crate) enum Next {
    Again(Duration),
    End(Ended),
}

/// The outcome of an attempt, according to the error that ended it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// It was not executed and may be repeated.
    Again,
    /// It may have been executed.
    Unknown,
    /// It is refused permanently; `by_outcome`: the refusal is the operation's own result.
    Refused { by_outcome: bool },
    /// It was not executed, because the range does not know the session, or no longer does.
    Expired,
}

impl Verdict {
    /// Judges a typed error; `is_known`: this client's map has a range for the request.
    pub(crate) fn of(info: &ErrorInfo, is_known: bool) -> Self {
        if info.outcome_unknown && info.bound > 0 {
            // It ran at that revision, and no retry will return its results.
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
            // The state machine gives these answers, with or without a session: they are
            // the operation's outcome.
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
    pub(crate) prefer: Prefer,
    pub(crate) limit: Limit,
    kind: Kind,
    pub(crate) waits: bool,
    /// Time limit of the first attempt, if another may follow.
    first: Duration,
    pub(crate) count: u32,
    /// Grows with each attempt, including one that is followed by the next at once.
    pauses: Pauses,
    timeouts: u32,
    hinted: bool,
    /// The node that the next attempt avoids if there is another one.
    avoided: Option<Arc<Connection>>,
    /// The connection of the last attempt; `None` if that was shared with other ranges.
    pub(crate) dial: Option<Dial>,
    /// Whether the last failure suggests that this client's map is out of date.
    wants_map: bool,
    /// The revision of the map that routed the last attempt, if its node did not have the range.
    pub(crate) misrouted_by: Option<Revision>,
    /// Whether an earlier attempt may have been executed.
    is_unknown: bool,
    /// The reason to give if time runs out.
    last: Option<Error>,
    /// The node that gave this reason, if it said that it may be cut off from its peers.
    told_by: Option<Arc<Connection>>,
}

impl Attempts {
    pub(crate) fn new(plan: &Plan<'_>) -> Self {
        Self {
            prefer: plan.prefer,
            limit: plan.limit,
            kind: plan.kind,
            waits: plan.waits,
            first: if plan.prefer == Prefer::Nearest { PATIENCE_NEAREST } else { PATIENCE },
            count: 0,
            pauses: PAUSES.at_once(),
            timeouts: 0,
            hinted: false,
            avoided: None,
            dial: None,
            wants_map: false,
            misrouted_by: None,
            is_unknown: false,
            last: None,
            told_by: None,
        }
    }

    /// Sets the time limit of the first attempt, for a request that is expected to be slow.
    pub(crate) fn beginning_with(self, first: Duration) -> Self {
        Self { first, ..self }
    }

    /// Allows a mutation twice the latency of the last one in `range`. With slow syncs, every call
    /// would otherwise abandon its first attempts, and the later ones would queue behind them.
    pub(crate) fn adapt_to(&mut self, range: &Range) {
        if self.kind == Kind::Recognised && self.count == 0 {
            let last = Duration::from_millis(range.state.mutation_ms.load(Ordering::Relaxed));
            self.first = self.first.max(last.saturating_mul(2).min(PATIENCE_SLOW_MAX));
        }
    }

    /// Notes that an attempt in `range` has succeeded after `latency`.
    pub(crate) fn note_latency(&self, range: &Range, latency: Duration) {
        if self.kind != Kind::Read && !self.waits {
            range.state.mutation_ms.store(millis(latency), Ordering::Relaxed);
        }
    }

    /// Time limit of the next attempt, whose request has `bytes`; `is_only`: no other follows,
    /// because only one node may answer.
    pub(crate) fn patience(&self, bytes: usize, is_only: bool) -> Duration {
        let left = self.limit.deadline.remaining();
        // An attempt that must not be followed by another gets all the time that is left.
        if self.kind == Kind::Once || self.waits || is_only {
            return left;
        }
        let mib = u32::try_from(bytes >> 20).unwrap_or(u32::MAX);
        let with = |per_mib: Duration| self.first.saturating_add(per_mib.saturating_mul(mib));
        let longest = with(PATIENCE_PER_MIB_MAX).min(left / 2);
        left.min(self.doubled(with(PATIENCE_PER_MIB)).max(longest))
    }

    /// `first`, doubled with each time-out so far.
    pub(crate) fn doubled(&self, first: Duration) -> Duration {
        first.saturating_mul(2u32.saturating_pow(self.timeouts.min(8)))
    }

    /// Judges an attempt at `asked` that gave no answer.
    pub(crate) fn judge(
        &mut self,
        failure: &Failure,
        range: Option<&Range>,
        asked: &Arc<Connection>,
    ) -> Next {
        self.begin_next();
        if is_cut_off(failure) {
            self.leave(asked);
        }
        let error = error_of_failure(failure, asked);
        self.note(&error, failure, asked);
        match failure {
            Failure::NotSent(_) => self.retry(Duration::ZERO),
            Failure::Broken(_) => self.unknown(error),
            Failure::TimedOut => {
                self.timeouts += 1;
                self.unknown(error)
            }
            Failure::Status(status) => match holdfast_wire::error_info(status) {
                Some(info) => self.judge_info(&info, error, range, asked),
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

    /// Judges a request for several ranges that got no answer from `asked`. Returns the pause after
    /// which this range is tried alone. If the request was refused, there is none: nothing was
    /// executed, and the reason may concern another range only.
    pub(crate) fn judge_shared(
        &mut self,
        failure: &Failure,
        range: Option<&Range>,
        asked: &Arc<Connection>,
    ) -> Option<Duration> {
        match self.judge(failure, range, asked) {
            Next::Again(pause) => Some(pause),
            Next::End(_) => None,
        }
    }

    fn judge_info(
        &mut self,
        info: &ErrorInfo,
        error: Error,
        range: Option<&Range>,
        asked: &Connection,
    ) -> Next {
        let news = self.heed(info, range, asked);
        self.count_late([info].into_iter());
        match Verdict::of(info, range.is_some()) {
            Verdict::Again if news => Next::Again(Duration::ZERO),
            Verdict::Again if info.suspended => self.retry(SUSPENDED_PAUSE),
            Verdict::Again => self.retry(Duration::from_millis(info.retry_after_ms)),
            Verdict::Unknown => self.unknown(error),
            Verdict::Refused { by_outcome } => self.refused(error, by_outcome),
            Verdict::Expired => self.expired(error),
        }
    }

    /// Judges the errors inside an answer some of whose items are to be sent again; returns the
    /// pause before that. The caller keeps the outcome of each item.
    pub(crate) fn judge_items<'e>(
        &mut self,
        errors: impl Iterator<Item = &'e ErrorInfo>,
        range: Option<&Range>,
        asked: &Arc<Connection>,
    ) -> Duration {
        self.begin_next();
        let mut news = false;
        let mut advice = Duration::ZERO;
        let errors: Vec<_> = errors.collect();
        let is_late = self.count_late(errors.iter().copied());
        range.into_iter().for_each(|range| range.state.is_late.store(is_late, Ordering::Relaxed));
        for info in errors {
            if is_cut_off_by(info) {
                self.leave(asked);
            }
            news |= self.heed(info, range, asked);
            advice = advice.max(Duration::from_millis(info.retry_after_ms));
        }
        if news { Duration::ZERO } else { self.pause(advice) }
    }

    /// Counts an attempt as timed out if one of its errors reports a passed deadline: nodes answer
    /// a moment before the client gives up. Returns whether one does.
    fn count_late<'e>(&mut self, mut errors: impl Iterator<Item = &'e ErrorInfo>) -> bool {
        let is_late = errors.any(|info| info.deadline_passed);
        self.timeouts += u32::from(is_late);
        is_late
    }

    fn begin_next(&mut self) {
        self.count += 1;
        self.pauses.grow();
        self.avoided = None;
        // The node may be gone for good; refresh the map after every eighth failure.
        self.wants_map = self.count.is_multiple_of(8);
        self.misrouted_by = None;
    }

    /// Records what an error says about the leader and the replicas. Returns whether it names a
    /// leader other than the one known so far, which can then be asked at once.
    fn heed(&mut self, info: &ErrorInfo, range: Option<&Range>, asked: &Connection) -> bool {
        match info.code() {
            // The node is healthy, and another keyspace may have taken over the name.
            ErrorCode::NotReady if info.suspended => self.wants_map = true,
            ErrorCode::NotReady => asked.suspect(),
            ErrorCode::NotLeader => {
                let Some(range) = range else { return false };
                let before = range.leader().map(|peer| peer.node);
                range.hint(info.leader_node_id);
                let news = info.leader_node_id != 0 && before != Some(NodeId(info.leader_node_id));
                // Only once per call: two nodes that each name the other as leader
                // would send us in circles.
                let is_first = news && !self.hinted;
                self.hinted |= news;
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

    /// Records why the attempt at `asked` failed, unless an earlier reason says more.
    fn note(&mut self, error: &Error, failure: &Failure, asked: &Arc<Connection>) {
        let is_silent = !matches!(failure, Failure::Status(_));
        let knew_more = match self.last {
            // A replica that cannot prove its freshness says more than an unreachable one.
            Some(Error::TooStale { .. }) => matches!(error, Error::Unavailable(_)),
            // A node that knows no leader says more than one that is silent.
            _ => is_silent && self.told_by.as_ref().is_some_and(|node| !Arc::ptr_eq(node, asked)),
        };
        if !knew_more {
            self.last = Some(error.clone());
            self.told_by = self.avoided.clone().filter(|_| !is_silent);
        }
    }

    /// Handles an attempt that was not executed and may be repeated.
    fn retry(&self, advice: Duration) -> Next {
        Next::Again(self.pause(advice))
    }

    fn pause(&self, advice: Duration) -> Duration {
        self.pauses.next().max(advice)
    }

    /// Records that no node answers, so nothing was sent; returns the pause before the next.
    pub(crate) fn unsent(&mut self, error: Error) -> Duration {
        // An avoided node was not asked, so the reason to avoid it still holds.
        if self.avoided.is_none() {
            (self.last, self.told_by) = (Some(error), None);
        }
        self.begin_next();
        self.pause(Duration::ZERO)
    }

    /// Handles an attempt that may have been executed.
    fn unknown(&mut self, error: Error) -> Next {
        match self.kind {
            Kind::Read => self.retry(Duration::ZERO),
            Kind::Recognised => {
                self.is_unknown = true;
                self.retry(Duration::ZERO)
            }
            Kind::Once if defect!(UNKNOWN_OUTCOME_REPEATED) => self.retry(Duration::ZERO),
            Kind::Once => Next::End(as_unknown(&error).into()),
        }
    }

    /// Handles an attempt that was refused for good; `by_outcome` as in [`Verdict::Refused`].
    fn refused(&mut self, error: Error, by_outcome: bool) -> Next {
        let is_undone = by_outcome || !self.is_unknown || defect!(REFUSAL_DECIDES_UNKNOWN);
        Next::End(if is_undone { error } else { as_unknown(&error) }.into())
    }

    fn expired(&mut self, error: Error) -> Next {
        let error = if self.is_unknown { as_unknown(&error) } else { error };
        Next::End(Ended { error, session_expired: true })
    }

    /// Whether `connection` leads to the node that failed last and may fail again in the same way.
    pub(crate) fn avoids(&self, connection: &Arc<Connection>) -> bool {
        self.avoided.as_ref().is_some_and(|avoided| Arc::ptr_eq(avoided, connection))
    }

    /// Returns and clears whether an unanswered attempt may have been executed. Asked once per
    /// answer; from then on the items of the answer keep it.
    pub(crate) fn take_doubt(&mut self) -> bool {
        std::mem::take(&mut self.is_unknown)
    }

    /// Whether an unanswered attempt leaves the outcome in doubt.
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

    /// Makes the next attempt avoid the node that has just failed at `asked`, even if a load
    /// balancer has that address.
    pub(crate) fn leave(&mut self, asked: &Arc<Connection>) {
        self.avoid(asked);
        asked.redial(*self.dial.get_or_insert_with(|| asked.dial(Traffic::Calls)));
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
        self.pauses = PAUSES.at_once();
    }

    pub(crate) fn end_of_time(&mut self) -> Error {
        let deadline = self.limit.total;
        match self.last.take() {
            Some(error) if self.is_unknown => as_unknown(&error),
            Some(error @ (Error::TooStale { .. } | Error::Overloaded { .. })) => error,
            Some(error) => Error::Deadline { deadline, last: error.to_string() },
            None => Error::Deadline { deadline, last: "nothing was sent".to_owned() },
        }
    }

    /// The error of a call for which there is no range, or no longer one; `error` says why.
    pub(crate) fn end_without_range(&self, error: Error) -> Error {
        if self.is_unknown { as_unknown(&error) } else { error }
    }

    /// The error of a call that only the asked node may answer, so that its failure is final.
    pub(crate) fn end_direct(&self, failure: &Failure) -> Error {
        let unknown_unless_read = |error: Error| match self.kind {
            Kind::Read => error,
            Kind::Recognised | Kind::Once => as_unknown(&error),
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

/// Whether the call may have been carried out although it ended with `error`, whose status has no
/// typed detail. It is then not that of a Holdfast server, but of a proxy, or of a task that died.
pub(crate) fn is_open(error: &Error) -> bool {
    matches!(error, Error::Unavailable(_) | Error::Overloaded { .. } | Error::Internal(_))
}

/// Whether the asked node may be cut off from its peers, which then elect a leader without it: it
/// did not answer, took all the time it was given, knows no leader, or lost one during the call.
pub(crate) fn is_cut_off(failure: &Failure) -> bool {
    let Failure::Status(status) = failure else { return true };
    holdfast_wire::error_info(status).is_some_and(|info| is_cut_off_by(&info))
}

fn is_cut_off_by(info: &ErrorInfo) -> bool {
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
        assert_eq!(read.patience(0, false), PATIENCE);
        read.timeouts = 2;
        assert_eq!(read.patience(0, false), PATIENCE * 4);
        assert_eq!(attempts(Prefer::Nearest, Kind::Read).patience(0, false), PATIENCE_NEAREST);
    }

    #[test]
    fn a_value_is_not_sent_again_while_a_slow_link_carries_it_unless_time_is_short() {
        let mut write = attempts(Prefer::Leader, Kind::Recognised);
        for mib in [1_u32, 10] {
            // 8 Mbit/s, and a quarter for everything else.
            let carried = Duration::from_secs_f64(1.25 * f64::from(mib << 20) / 1e6);
            assert!(write.patience((mib << 20) as usize, false) > carried, "{mib} MiB");
        }
        write.limit = Limit::after(Duration::from_secs(5));
        assert_eq!(write.patience(4 << 20, false), PATIENCE + 4 * PATIENCE_PER_MIB);
    }

    #[test]
    fn an_attempt_gets_longer_also_where_the_node_says_first_that_its_time_has_passed() {
        let late = ErrorInfo {
            code: ErrorCode::OutcomeUnknown.into(),
            outcome_unknown: true,
            deadline_passed: true,
            ..ErrorInfo::default()
        };
        let mut write = attempts(Prefer::Leader, Kind::Recognised);
        for n in 1..=3 {
            write.count_late([&late, &late].into_iter());
            assert_eq!(write.patience(0, false), PATIENCE * 2u32.pow(n));
        }
        write.count_late([&ErrorInfo::default()].into_iter());
        assert_eq!(write.patience(1 << 20, false), (PATIENCE + PATIENCE_PER_MIB) * 8);
    }

    #[test]
    fn an_attempt_that_must_not_be_repeated_gets_all_the_time() {
        let once = attempts(Prefer::Leader, Kind::Once).patience(0, false);
        assert!(once > Duration::from_secs(50), "{once:?}");
        let direct = attempts(Prefer::Nearest, Kind::Read).patience(0, true);
        assert!(direct > Duration::from_secs(50), "{direct:?}");
    }

    #[test]
    fn a_refusal_never_undoes_an_attempt_that_may_have_happened() {
        let mut write = attempts(Prefer::Leader, Kind::Recognised);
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
            PATIENCE,
            Token::default(),
            Home::default(),
        )
    }

    /// Returns the reason that the caller gets if time runs out now.
    fn reason(mut attempts: Attempts) -> String {
        match attempts.end_of_time() {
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
            for (failure, asked) in failures {
                assert!(matches!(write.judge(failure, None, asked), Next::Again(_)));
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
