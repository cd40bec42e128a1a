//! Tracks range time across changes of leader, and starts the clock of a new leader.
//!
//! *Range time* is the replicated clock by which the data of a range (shard) expires. The leader
//! *stamps* each entry with it, and sends it in every message. A new leader must not start ahead of
//! the old one's clock, or keys would expire early. So it does not use its own wall clock:
//!
//! * It normally continues from the last time that it received. If its process was stalled, its
//!   estimate may be ahead of the old clock, so it accepts an earlier time that a voter reports.
//! * If it knows no time, as after a restart of all nodes, it adds the downtime to the stamp of its
//!   last entry. It measures that by the *agreed wall time*, the median of the nodes' wall clocks.
//!   Each entry records its *lag*: how far range time was behind the agreed wall time.
//!
//! For example, the last entry has the stamp 100 s and a lag of 2 s, so it was written at wall time
//! 102 s. If the wall time is now 162 s, the downtime was 60 s. The clock starts at 159 s, because
//! twice the maximum clock offset (500 ms by default) is subtracted as a margin.
//!
//! Any lag that has built up since that entry would be mistaken for downtime. So while the range
//! holds anything that can expire, an idle leader writes an entry within five seconds if the lag
//! has grown.

use std::sync::atomic::Ordering;
use std::time::Duration;

use holdfast_env::defect;
use holdfast_model::{ReplicaId, Term};

use super::Leadership;
use crate::range_time::{ClockOrigin, LeaderTime, RangeTime};

/// Number of times that a leader whose clock has not started polls for the agreed wall time.
const AGREEMENT_POLLS: u32 = 50;
/// Longest time that a request waits for the agreed wall time; the clock then starts without it.
pub(crate) const REQUEST_WAIT_MAX: Duration = Duration::from_secs(2);
/// The same while no request needs the clock. It is longer because a single voter becomes the
/// leader as soon as it is opened, long before its node has reached the others.
pub(crate) const IDLE_WAIT_MAX: Duration = Duration::from_secs(30);

/// Returns the wall time on which the nodes of the cluster agree, if they do.
pub(crate) type AgreedWall = dyn Fn() -> Option<Duration> + Send + Sync;

/// Range time, as far as this replica knows.
#[derive(Default)]
pub(super) struct ClockState {
    /// The running clock of this leadership.
    running: Option<RangeTime>,
    /// The starting point of this leadership's clock, while it waits for the agreed wall time.
    starting: Option<ClockOrigin>,
    /// Milliseconds by which the applied range clock was behind wall time, if that is known.
    applied_lag_ms: Option<i64>,
    /// Range time received from a leader since this process began, or known when this replica last
    /// led.
    received: Option<LeaderTime>,
    /// Range time that the voters knew when this replica last asked for their votes.
    reported: Option<LeaderTime>,
    /// The newest leader that is known. In openraft, a term may have several, of which the highest
    /// id wins.
    newest: (Term, ReplicaId),
    /// Whether another leader of the same term has replaced this leadership.
    is_replaced: bool,
}

/// Range time as the newest entries of a replica's log show it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct LastStamp {
    /// The term of the entry with that stamp or, if there is none, of the last purged entry.
    pub(crate) term: Term,
    /// The latest stamp, milliseconds; 0 if there is none.
    pub(crate) clock_ms: u64,
    /// Milliseconds by which it was behind wall time then, if that is known.
    pub(crate) lag_ms: Option<i64>,
}

/// Looks up the last stamp of this replica's log.
pub(crate) type LookUpStamp = dyn Fn() -> LastStamp + Send + Sync;

// `Leadership` is the replica's view of the leader and of its own role.
impl Leadership {
    /// Waits until the clock of this leadership runs, or the leadership is over. The clock starts
    /// at once unless it needs the agreed wall time, for which it waits at most for `wait_max`.
    pub(crate) async fn start_clock(&self, wait_max: Duration) {
        for poll in 0..=AGREEMENT_POLLS {
            let started = self.started.notified();
            if self.try_start(&mut self.times.lock(), poll == AGREEMENT_POLLS) {
                return;
            }
            let _ = holdfast_runtime::timeout(wait_max / AGREEMENT_POLLS, started).await;
        }
    }

    /// The stamp for an entry proposed now; `None` unless this replica leads and its clock runs.
    pub(crate) fn stamp_ms(&self) -> Option<u64> {
        self.stamp().map(|(stamp_ms, _)| stamp_ms)
    }

    /// The stamp for an entry proposed now, and how far it is behind wall time, milliseconds, while
    /// the nodes agree about that. `None` unless this replica leads and its clock runs.
    pub(crate) fn stamp(&self) -> Option<(u64, Option<i64>)> {
        let monotonic = self.clock.monotonic();
        let wall = self.agreed_wall();
        let applied = self.applied_clock_ms.load(Ordering::Acquire);
        let mut times = self.times.lock();
        // `defect!` is true only if a test enables a seeded bug, in which entries are stamped with
        // the local wall clock.
        if defect!(TTL_BY_LOCAL_CLOCK) && times.running.is_some() {
            return u64::try_from(self.clock.wall().as_millis()).ok().map(|ms| (ms, None));
        }
        let stamp_ms = times.running.as_mut()?.now_ms(monotonic, wall).max(applied);
        let millis = |ms: u128| i64::try_from(ms).unwrap_or(i64::MAX);
        let lag_ms = wall.map(|wall| millis(wall.as_millis()) - millis(stamp_ms.into()));
        Some((stamp_ms, lag_ms))
    }

    /// Whether this leader's clock is further behind wall time than the applied entries record. A
    /// leader that started from them would take the difference for downtime.
    pub(crate) fn has_unrecorded_lag(&self) -> bool {
        let Some((_, Some(lag_ms))) = self.stamp() else { return false };
        let tolerated = self.timings.clock_offset_max / 2;
        self.times.lock().applied_lag_ms.is_none_or(|recorded_ms| {
            let more_ms = lag_ms.saturating_sub(recorded_ms.max(0));
            u64::try_from(more_ms).is_ok_and(|more_ms| Duration::from_millis(more_ms) > tolerated)
        })
    }

    /// Estimates the age of the applied state from wall clocks, for when no quorum has confirmed a
    /// bound.
    pub(crate) fn estimated_age(&self) -> Duration {
        let wall = self.wall();
        // Seeded bug: a staleness bound relies on the local wall clock.
        let lag_ms = self.times.lock().applied_lag_ms.filter(|_| !defect!(BOUND_FROM_WALL_CLOCK));
        let stamped_ms = self.applied_ms().saturating_add_signed(lag_ms.unwrap_or(0));
        let stamped = Duration::from_millis(stamped_ms);
        if defect!(BOUND_FROM_WALL_CLOCK) {
            return self.clock.wall().saturating_sub(stamped);
        }
        // An entry from the future shows that the clocks cannot determine its age.
        let by_wall = (wall + self.timings.clock_offset_max).checked_sub(stamped);
        let by_wall = by_wall.map_or(wall, |_| wall.saturating_sub(stamped));
        // `time_since_last_write` is the time since the last command that was applied here.
        by_wall.max(self.time_since_last_write().min(wall))
    }

    /// Returns the range time that this leader sends to its followers; 0 while it does not
    /// lead. Costs less than a stamp.
    pub(crate) fn leader_time_ms(&self) -> u64 {
        let applied = self.applied_clock_ms.load(Ordering::Acquire);
        let now = self.clock.monotonic();
        self.times.lock().running.as_ref().map_or(0, |time| time.at_ms(now).max(applied))
    }

    /// Notes that `leader` has sent a message in `term`; returns whether no newer one is known.
    /// The time of an earlier leader of the same term is forgotten: this one may be behind it.
    pub(crate) fn note_leader(&self, term: Term, leader: ReplicaId) -> bool {
        let mut times = self.times.lock();
        if term == times.newest.0 && leader > times.newest.1 {
            (times.received, times.is_replaced) = (None, true);
        }
        times.newest = times.newest.max((term, leader));
        times.newest == (term, leader)
    }

    /// Notes that the leader of `term` sent `clock_ms` as its range time; 0 if the
    /// message carried none.
    pub(crate) fn note_leader_time(&self, term: Term, clock_ms: u64) {
        if clock_ms == 0 {
            return;
        }
        let new = LeaderTime::new(term, clock_ms, self.clock.monotonic());
        let silence = self.timings.election_min;
        let received = &mut self.times.lock().received;
        *received = Some(received.map_or(new, |before| before.and_then(new, silence)));
    }

    /// Returns the range time that this replica reports to a candidate: the term of the leader it
    /// is from, and the time as it has advanced since, milliseconds. `None` if it has received
    /// none.
    pub(crate) fn known(&self) -> Option<(Term, u64)> {
        self.known_with(self.info().term)
    }

    /// Does the same, and reports `own_term` if this replica leads.
    fn known_with(&self, own_term: Term) -> Option<(Term, u64)> {
        let now = self.clock.monotonic();
        let times = self.times.lock();
        match &times.running {
            Some(time) => Some((own_term, time.at_ms(now))),
            None => times.received.map(|received| received.at_ms(now)),
        }
    }

    /// Returns the range time from which the child of a split in `term` continues. `None` if this
    /// replica knows only that of an earlier leader: later ones may have started far behind it.
    pub(crate) fn time_for_child(&self, term: Term) -> Option<LeaderTime> {
        let (own, now) = (self.info().term, self.clock.monotonic());
        let times = self.times.lock();
        let led = times.running.as_ref().map(|time| LeaderTime::new(own, time.at_ms(now), now));
        led.or(times.received).filter(|time| time.term() >= term).map(LeaderTime::for_child)
    }

    /// Adopts the result of [`Leadership::time_for_child`], as if a leader had sent it.
    pub(crate) fn inherit(&self, time: Option<LeaderTime>) {
        self.times.lock().received = time;
    }

    /// Returns the agreed wall time, or else this node's own.
    pub(crate) fn wall(&self) -> Duration {
        (self.wall)().unwrap_or_else(|| self.clock.wall())
    }

    /// Returns the current range time, milliseconds, as far as this replica knows: its own
    /// clock while it leads, otherwise the time received last plus the time since. Never
    /// before the clock it has applied.
    pub(crate) fn now_ms(&self) -> u64 {
        let known = self.known_with(Term::default()).map_or(0, |(_, now_ms)| now_ms);
        known.max(self.applied_ms())
    }

    /// Notes that, according to a voter, the leader of `term` would now send `clock_ms` as its
    /// range time; 0 if the voter has received none.
    pub(crate) fn note_reported_time(&self, term: Term, clock_ms: u64) {
        if clock_ms == 0 {
            return;
        }
        let new = LeaderTime::new(term, clock_ms, self.clock.monotonic());
        let reported = &mut self.times.lock().reported;
        *reported = Some(reported.map_or(new, |other| other.or_safer(new)));
    }

    /// The range clock after the last apply.
    pub(crate) fn applied_ms(&self) -> u64 {
        self.applied_clock_ms.load(Ordering::Acquire)
    }

    /// Returns the time since the last command that is applied here, as far as this replica knows;
    /// [`Duration::MAX`] if there is none. Changes of members are not commands, and a snapshot is
    /// as old as the last command in it.
    pub(crate) fn time_since_last_write(&self) -> Duration {
        let applied_ms = self.applied_ms();
        if applied_ms == 0 {
            return Duration::MAX;
        }
        let age = Duration::from_millis(self.now_ms().saturating_sub(applied_ms));
        // Range time stands still if no leader has sent it since the start of the process.
        let applied_at = Duration::from_nanos(self.applied_at_nanos.load(Ordering::Acquire));
        age.max(self.clock.monotonic().saturating_sub(applied_at))
    }

    /// Notes how far the range clock after an apply was behind wall time, if its entry records it.
    pub(crate) fn applied_lag(&self, lag_ms: Option<i64>) {
        self.times.lock().applied_lag_ms = lag_ms;
    }

    /// Notes the range clock after an apply.
    pub(crate) fn applied(&self, clock_ms: u64) {
        let now = u64::try_from(self.clock.monotonic().as_nanos()).unwrap_or(u64::MAX);
        self.applied_clock_ms.store(clock_ms, Ordering::Release);
        self.applied_at_nanos.store(now, Ordering::Release);
    }

    /// Ends the clock of a leadership in term `before`, if there was one, and begins that of `led`.
    pub(super) fn change_clock(&self, before: Term, led: Option<(Term, ReplicaId)>) {
        let now = self.clock.monotonic();
        let clock_ms = self.applied_clock_ms.load(Ordering::Acquire);
        let mut times = self.times.lock();
        times.starting = None;
        let is_replaced = std::mem::take(&mut times.is_replaced);
        if let Some(ended) = times.running.take()
            && !is_replaced
        {
            // The next leader may have sent its time already, which takes precedence.
            let known = LeaderTime::new(before, ended.at_ms(now).max(clock_ms), now);
            times.received.get_or_insert(known);
        }
        if let Some((led, own)) = led {
            times.newest = times.newest.max((led, own));
            let reported = times.reported.take();
            let received = times.received.take();
            let known = received.map(|received| received.or_newer(reported)).or(reported);
            // A node that was cut off knows the time of an old leader. A later one may have started
            // far behind that, and made promises.
            let is_current = |known: &LeaderTime| {
                known.term().0 + 1 >= led.0 || known.term() >= (self.last_stamp)().term
            };
            match known.filter(is_current) {
                Some(known) => times.running = Some(RangeTime::resume(clock_ms, known, now)),
                None => times.starting = Some(self.origin(clock_ms, times.applied_lag_ms, now)),
            }
            self.try_start(&mut times, defect!(RANGE_TIME_STARTS_AT_ZERO));
        }
    }

    /// Returns the last range time in the log, which holds everything that was promised.
    fn origin(&self, applied_ms: u64, applied_lag_ms: Option<i64>, now: Duration) -> ClockOrigin {
        let applied_at = Duration::from_nanos(self.applied_at_nanos.load(Ordering::Acquire));
        // The log may hold entries that are not applied yet, since this process does not know that
        // they are committed. They may have arrived just now, so no time is added to theirs.
        let last = (self.last_stamp)();
        let ahead = Duration::from_millis(last.clock_ms.saturating_sub(applied_ms));
        ClockOrigin {
            clock_ms: applied_ms.max(last.clock_ms),
            reached_at: applied_at.saturating_add(ahead).min(now),
            lag_ms: if last.clock_ms >= applied_ms { last.lag_ms } else { applied_lag_ms },
        }
    }

    /// Starts a clock that waits for the agreed wall time, if that is known or the wait is over.
    /// Returns whether no clock waits any more.
    fn try_start(&self, times: &mut ClockState, is_wait_over: bool) -> bool {
        let Some(origin) = times.starting else { return true };
        let agreed = self.agreed_wall();
        if agreed.is_none() && origin.needs_wall() && !is_wait_over {
            return false;
        }
        let own = self.clock.wall();
        let wall = match origin.clock_ms {
            // A new range has promised nothing, so it can start anywhere.
            0 if !defect!(RANGE_TIME_STARTS_AT_ZERO) => agreed.or(Some(own)),
            // An only voter of an earlier release measured the lag against its own clock.
            1.. if self.is_only_voter() => agreed.map(|agreed| agreed.min(own)),
            _ => agreed,
        };
        let now = self.clock.monotonic();
        times.running = Some(RangeTime::start(origin, now, wall, self.timings.clock_offset_max));
        times.starting = None;
        self.started.notify_waiters();
        true
    }

    /// Returns the wall time on which the nodes agree.
    fn agreed_wall(&self) -> Option<Duration> {
        let agreed = (self.wall)()?;
        let is_off = || agreed.abs_diff(self.clock.wall()) > self.timings.clock_offset_max;
        (!(defect!(RANGE_TIME_STARTS_AT_ZERO) && is_off())).then_some(agreed)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::sync::Arc;

    use holdfast_env::Clock;
    use holdfast_env::sim::{SimClock, SimTime};
    use holdfast_model::NodeId;

    use super::*;
    use crate::leadership::{LeaderInfo, Role};
    use crate::options::Timings;
    use crate::raft::types::{Membership, RaftNode};

    const SECOND_MS: u64 = 1_000;

    /// Whether the nodes agree about wall time.
    enum Walls {
        Agree,
        Disagree,
    }

    struct Rig {
        clock: Arc<SimClock>,
        leadership: Leadership,
        membership: Membership,
    }

    impl Rig {
        fn new() -> Self {
            Self::of(Walls::Agree, LastStamp::default())
        }

        fn of(walls: Walls, last: LastStamp) -> Self {
            let clock = Arc::new(SimClock::new(SimTime::new()));
            let nodes: BTreeMap<_, _> =
                (1..=3).map(|n| (ReplicaId(n), RaftNode(NodeId(n)))).collect();
            let voters: BTreeSet<_> = nodes.keys().copied().collect();
            let membership = Membership::new(vec![voters], nodes).unwrap();
            let timings = Timings::default();
            let agreed = matches!(walls, Walls::Agree).then(|| clock.clone());
            let walls = Box::new(move || agreed.as_ref().map(|clock| clock.wall()));
            let last = Box::new(move || last);
            let leadership = Leadership::new(clock.clone(), NodeId(1), timings, walls, last);
            Self { clock, leadership, membership }
        }

        fn is(&self, role: Role, term: u64) {
            let info = LeaderInfo { role, leader: None, term: Term(term) };
            self.leadership.update(info, &self.membership);
        }

        fn wall_ms(&self) -> u64 {
            u64::try_from(self.clock.wall().as_millis()).unwrap()
        }

        fn stamp_ms(&self) -> u64 {
            self.leadership.stamp_ms().expect("this replica leads")
        }
    }

    #[test]
    fn of_two_leaders_of_one_term_only_the_time_of_the_later_one_counts() {
        let hear = |rig: &Rig, leader, seconds| {
            if rig.leadership.note_leader(Term(3), ReplicaId(leader)) {
                rig.leadership.note_leader_time(Term(3), seconds * SECOND_MS);
            }
        };
        let lead = |rig: &Rig| {
            rig.leadership.note_leader_time(Term(2), 20 * SECOND_MS);
            let leader = Some((ReplicaId(2), NodeId(2)));
            let info = LeaderInfo { role: Role::Leader, leader, term: Term(3) };
            rig.leadership.update(info, &rig.membership);
        };
        let follower = Rig::new();
        for (leader, seconds) in [(1, 30), (3, 10), (1, 30)] {
            hear(&follower, leader, seconds);
        }
        assert_eq!(follower.leadership.now_ms(), 10 * SECOND_MS);
        let winner = Rig::new();
        lead(&winner);
        hear(&winner, 1, 30);
        winner.is(Role::Follower, 4);
        assert_eq!(winner.leadership.now_ms(), 20 * SECOND_MS);
        let loser = Rig::new();
        lead(&loser);
        hear(&loser, 3, 0);
        loser.is(Role::Follower, 3);
        hear(&loser, 3, 10);
        assert_eq!(loser.leadership.now_ms(), 10 * SECOND_MS);
    }

    #[test]
    fn range_time_goes_on_between_entries_on_leaders_and_on_followers() {
        let rig = Rig::new();
        rig.leadership.applied(7 * SECOND_MS);
        assert_eq!(rig.leadership.now_ms(), 7 * SECOND_MS, "no leader has sent its time yet");
        rig.is(Role::Follower, 1);
        rig.leadership.note_leader_time(Term(1), 9 * SECOND_MS);
        rig.clock.advance(Duration::from_secs(25));
        assert_eq!(rig.leadership.now_ms(), 34 * SECOND_MS);
        rig.is(Role::Leader, 2);
        rig.clock.advance(Duration::from_secs(25));
        assert_eq!(rig.leadership.now_ms(), 59 * SECOND_MS);
        rig.leadership.applied(60 * SECOND_MS);
        assert_eq!(rig.leadership.now_ms(), 60 * SECOND_MS, "never before what is applied");
    }

    #[test]
    fn a_snapshot_that_arrives_now_is_as_old_as_its_last_command() {
        let rig = Rig::new();
        assert_eq!(rig.leadership.time_since_last_write(), Duration::MAX, "nothing is applied");
        rig.leadership.note_leader_time(Term(1), 90 * SECOND_MS);
        rig.clock.advance(Duration::from_secs(5));
        rig.leadership.applied(60 * SECOND_MS);
        assert_eq!(rig.leadership.time_since_last_write(), Duration::from_secs(35));
        rig.leadership.applied(94 * SECOND_MS);
        assert_eq!(rig.leadership.time_since_last_write(), Duration::from_secs(1));
    }

    #[test]
    fn the_last_command_gets_older_even_if_no_leader_sends_its_time() {
        let rig = Rig::new();
        rig.leadership.applied(60 * SECOND_MS);
        rig.clock.advance(Duration::from_secs(7));
        assert_eq!(rig.leadership.time_since_last_write(), Duration::from_secs(7));
    }

    #[test]
    fn a_new_range_starts_near_the_wall_clock() {
        let rig = Rig::new();
        rig.is(Role::Leader, 1);
        assert_eq!(rig.stamp_ms(), rig.wall_ms() - 500);
        assert_eq!(rig.leadership.leader_time_ms(), rig.stamp_ms());
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_range_waits_for_the_agreed_time_and_then_starts_at_its_own() {
        let rig = Rig::of(Walls::Disagree, LastStamp::default());
        rig.is(Role::Leader, 1);
        assert_eq!((rig.leadership.stamp(), rig.leadership.leader_time_ms()), (None, 0));
        rig.leadership.start_clock(REQUEST_WAIT_MAX).await;
        assert_eq!(rig.leadership.stamp(), Some((rig.wall_ms() - 500, None)));
    }

    #[test]
    fn the_time_of_a_leader_before_the_last_stamp_is_ignored() {
        let last = LastStamp { term: Term(3), clock_ms: 9 * SECOND_MS, lag_ms: None };
        for (term, expected_ms) in [(2, 9 * SECOND_MS), (3, 3_600 * SECOND_MS)] {
            let rig = Rig::of(Walls::Agree, last);
            rig.leadership.note_reported_time(Term(term), 3_600 * SECOND_MS);
            rig.is(Role::Leader, 5);
            assert_eq!(rig.stamp_ms(), expected_ms);
        }
    }

    #[test]
    fn an_only_voter_does_not_take_the_error_of_its_clock_for_downtime() {
        let mut rig = Rig::new();
        let (clock, written_ms) = (rig.clock.clone(), rig.wall_ms());
        let agreed = Box::new(move || Some(clock.wall() + Duration::from_secs(3_600)));
        let last = LastStamp { term: Term(1), clock_ms: written_ms, lag_ms: Some(0) };
        let (timings, last) = (Timings::default(), Box::new(move || last));
        rig.leadership = Leadership::new(rig.clock.clone(), NodeId(1), timings, agreed, last);
        let nodes = BTreeMap::from([(ReplicaId(1), RaftNode(NodeId(1)))]);
        rig.membership = Membership::new(vec![[ReplicaId(1)].into()], nodes).unwrap();
        rig.is(Role::Leader, 2);
        assert_eq!(rig.stamp_ms(), written_ms);
    }

    #[test]
    fn the_lag_of_an_older_entry_does_not_count_for_a_newer_one() {
        let rig = Rig::of(Walls::Agree, LastStamp { clock_ms: 9 * SECOND_MS, ..<_>::default() });
        rig.leadership.applied(7 * SECOND_MS);
        rig.leadership.applied_lag(Some(0));
        rig.is(Role::Leader, 2);
        assert_eq!(rig.stamp_ms(), 9 * SECOND_MS);
        assert!(rig.leadership.has_unrecorded_lag());
    }

    #[test]
    fn range_time_does_not_stand_still_while_a_leader_applies_what_its_log_held_before() {
        let last = LastStamp { clock_ms: 40 * SECOND_MS, ..LastStamp::default() };
        let rig = Rig::of(Walls::Disagree, last);
        rig.leadership.applied(7 * SECOND_MS);
        rig.clock.advance(Duration::from_secs(1));
        rig.is(Role::Leader, 2);
        rig.leadership.applied(40 * SECOND_MS);
        assert_eq!(rig.stamp_ms(), 40 * SECOND_MS);
        rig.clock.advance(Duration::from_secs(5));
        assert_eq!(rig.stamp_ms(), 45 * SECOND_MS);
    }

    #[test]
    fn the_time_before_an_entry_arrived_is_not_added_to_its_own() {
        let last = LastStamp { clock_ms: 650 * SECOND_MS, ..LastStamp::default() };
        let rig = Rig::of(Walls::Disagree, last);
        rig.leadership.applied(7 * SECOND_MS);
        rig.clock.advance(Duration::from_secs(600));
        rig.is(Role::Leader, 2);
        assert_eq!(rig.stamp_ms(), 650 * SECOND_MS);
    }

    #[test]
    fn a_leader_that_knows_the_time_of_another_goes_on_from_there_whatever_the_wall_clock_says() {
        let rig = Rig::new();
        rig.leadership.note_leader_time(Term(1), 9 * SECOND_MS);
        rig.leadership.applied(7 * SECOND_MS);
        rig.clock.advance(Duration::from_secs(2));
        rig.leadership.note_leader_time(Term(1), 0);
        rig.is(Role::Leader, 2);
        assert_eq!(rig.stamp_ms(), 11 * SECOND_MS);
    }

    #[test]
    fn a_leader_that_knows_no_range_time_takes_that_of_its_voters() {
        let rig = Rig::new();
        rig.leadership.applied(7 * SECOND_MS);
        rig.leadership.note_reported_time(Term(0), 0);
        rig.leadership.note_reported_time(Term(3), 10 * SECOND_MS);
        rig.leadership.note_reported_time(Term(3), 9 * SECOND_MS);
        rig.leadership.note_reported_time(Term(2), 8 * SECOND_MS);
        rig.clock.advance(Duration::from_secs(2));
        rig.is(Role::Leader, 4);
        assert_eq!(rig.stamp_ms(), 11 * SECOND_MS);
        assert_eq!(rig.leadership.known(), Some((Term(4), 11 * SECOND_MS)));
    }

    #[test]
    fn a_leader_takes_the_word_of_its_voters_where_they_know_a_newer_one_than_it_does() {
        for (term, starts) in [(1, 9 * SECOND_MS), (2, 5 * SECOND_MS)] {
            let rig = Rig::new();
            rig.leadership.note_leader_time(Term(1), 9 * SECOND_MS);
            rig.leadership.note_reported_time(Term(term), 5 * SECOND_MS);
            rig.is(Role::Leader, 3);
            assert_eq!(rig.stamp_ms(), starts);
        }
    }

    #[test]
    fn a_leader_that_led_before_goes_on_from_its_own_time() {
        let rig = Rig::new();
        rig.leadership.note_leader_time(Term(1), 9 * SECOND_MS);
        rig.is(Role::Leader, 2);
        rig.clock.advance(Duration::from_secs(1));
        rig.is(Role::Follower, 2);
        assert_eq!((rig.leadership.stamp_ms(), rig.leadership.leader_time_ms()), (None, 0));
        rig.clock.advance(Duration::from_secs(1));
        rig.is(Role::Leader, 3);
        rig.clock.advance(Duration::from_secs(1));
        rig.is(Role::Leader, 5);
        assert_eq!(rig.stamp_ms(), 12 * SECOND_MS);
    }

    #[test]
    fn a_deposed_leader_takes_the_word_of_the_next() {
        let rig = Rig::new();
        rig.leadership.note_leader_time(Term(1), 9 * SECOND_MS);
        rig.is(Role::Leader, 2);
        rig.clock.advance(Duration::from_secs(5));
        // It hears from the next leader before it learns that it is deposed.
        rig.leadership.note_leader_time(Term(3), 11 * SECOND_MS);
        rig.is(Role::Follower, 3);
        rig.clock.advance(Duration::from_secs(1));
        rig.is(Role::Leader, 4);
        assert_eq!(rig.stamp_ms(), 12 * SECOND_MS);
    }
}
