//! Checks the expiry of TTLs, leases and locks against the guarantees of
//! `docs/concepts/guarantees.md` and `docs/internals/raft.md`.
//!
//! Everything expires by *range time*, the replicated clock of a range, and the reference model
//! already checks that. This module compares range time with *true time*, the test's own clock.
//!
//! * **Near wall time.** Range time starts at the wall time of some node.
//! * **Never early.** From any write on, range time runs no faster than the fastest clock. Any
//!   write could have had a TTL, so this covers TTLs of every length.
//! * **Not late.** A linearizable or lease read that begins more than 100 ms and one commit after
//!   an expiry does not show the key or lock. Range time may fall behind only for these reasons:
//!
//! | reason | by at most |
//! |---|---|
//! | a slow clock | the time that it loses |
//! | a new term | half a second |
//! | a new term after a restart | twice the greatest offset between wall clocks that agree |
//! | the same without an agreed wall time, then or at the last entry | any time |

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;

use super::{Freshness, Ledger, Read, Replay, Shown, Tick};
use crate::check::{Finding, Verdict};

/// The shortest TTL, in milliseconds.
const TTL_MIN_MS: u64 = 1_000;
/// The promised lateness of an expiry, besides one commit.
const SHOWN_LATE_MAX: Duration = Duration::from_millis(100);
/// The range time that a new term may lose.
const TERM_LOSS_MAX: Duration = Duration::from_millis(500);
/// The range time that is lost if a leader has only wall clocks to continue from.
const RESTART_LOSS_MAX: Duration = Duration::from_secs(1);
/// The rate at which range time is slewed towards wall time, in thousandths.
const SLEW_PERMILLE: u32 = 1;

/// The behaviour of the clocks of a run.
#[derive(Clone, Debug, Default)]
pub struct Clocks {
    /// Whether a clock may stop; nothing that depends on clocks is promised then.
    pub may_stop: bool,
    /// The greatest error of a clock's rate, in thousandths.
    pub drift_permille: u32,
    /// The precision of recorded times.
    pub precision: Duration,
    /// The longest time of a commit without faults.
    pub commit: Duration,
    /// The earliest time that any wall clock showed while the ranges were created.
    pub first_wall: Duration,
    /// The times at which a node started.
    pub starts: Vec<Duration>,
    /// Whether a majority of a range may lack an agreed wall time, or range time may be ahead of
    /// it.
    pub may_disagree: bool,
    /// Whether the wall clocks of a majority of a range's voters may have been wrong.
    pub are_most_walls_wrong: bool,
}

impl Clocks {
    /// Returns the most range time that can pass in `true_time`.
    fn fastest(&self, true_time: Duration) -> Duration {
        (true_time + self.precision) * (1_000 + self.drift_permille + SLEW_PERMILLE) / 1_000
    }

    /// Returns the longest true time in which `range_time` passes under one leader.
    fn slowest(&self, range_time: Duration) -> Duration {
        range_time * 1_000 / (1_000 - self.drift_permille - SLEW_PERMILLE) + self.precision
    }

    fn has_start(&self, from: Duration, to: Duration) -> bool {
        self.starts.iter().any(|start| (from..=to).contains(start))
    }

    /// Whether range time may have jumped: a restart looks like a long outage if most wall clocks
    /// have stepped ahead.
    fn may_jump(&self, from: Duration, to: Duration) -> bool {
        self.are_most_walls_wrong && self.has_start(from, to)
    }
}

pub(super) fn judge(ledger: &Ledger, replay: &Replay, clocks: &Clocks) -> Verdict {
    if clocks.may_stop {
        return Ok(0);
    }
    let mut judged = writes_are_not_early(ledger, replay, clocks)?;
    for renewal in &ledger.renewals {
        let Some((_, ended_ms)) = replay.model.expired_leases.get(&renewal.lease) else { continue };
        let Some(end) = first_at(&replay.ticks, *ended_ms) else { continue };
        let lived = end.seen.saturating_sub(renewal.call);
        if clocks.fastest(lived) < renewal.left && !clocks.may_jump(renewal.call, end.seen) {
            return Err(Finding::Violation(format!("a lease expired {lived:?} after {renewal:?}")));
        }
        judged += 1;
    }
    for read in &ledger.reads {
        let is_current = !matches!(read.freshness, Freshness::Follower { .. });
        let Some(expiry_ms) = expiry_ms(read, replay).filter(|_| is_current) else { continue };
        let late = late_by_range_time(read, expiry_ms, clocks).max(late_by_true_time(
            read,
            expiry_ms,
            &replay.ticks,
            clocks,
        ));
        if late > SHOWN_LATE_MAX + clocks.commit {
            return Err(Finding::Violation(format!("shown {late:?} after its expiry: {read:?}")));
        }
        judged += 1;
    }
    Ok(judged)
}

/// Returns the first entry whose range time is at least `clock_ms`.
fn first_at(ticks: &[Tick], clock_ms: u64) -> Option<&Tick> {
    ticks.get(ticks.partition_point(|tick| tick.clock_ms < clock_ms))
}

/// Checks that no TTL would have expired early, whichever write had set it.
fn writes_are_not_early(ledger: &Ledger, replay: &Replay, clocks: &Clocks) -> Verdict {
    let mut first_calls: BTreeMap<Bytes, Duration> = BTreeMap::new();
    for proposal in &ledger.proposals {
        first_calls.entry(proposal.command.to_bytes()).or_insert(proposal.call);
    }
    // The latest request of each range time proves the most.
    let mut writes: BTreeMap<u64, Duration> = BTreeMap::new();
    for (encoded, call) in first_calls {
        let Some((command, executions)) = replay.executions.get(&encoded) else { continue };
        // The range proposes compactions itself, so one may be older than the equal request.
        if super::outcomes::compaction(command).is_none() {
            let latest = writes.entry(executions[0].clock_ms).or_default();
            *latest = call.max(*latest);
        }
    }
    let first = writes.keys().next().map(|clock_ms| Duration::from_millis(*clock_ms));
    if let Some(first) = first.filter(|first| *first + RESTART_LOSS_MAX < clocks.first_wall) {
        let wall = clocks.first_wall;
        return Err(Finding::Violation(format!("range time starts at {first:?}, not {wall:?}")));
    }
    for (&clock_ms, &call) in &writes {
        let later = replay.ticks.iter().filter(|tick| tick.clock_ms >= clock_ms + TTL_MIN_MS);
        for tick in later {
            let ttl = Duration::from_millis(tick.clock_ms - clock_ms);
            let lived = tick.seen.saturating_sub(call);
            if clocks.fastest(lived) < ttl && !clocks.may_jump(call, tick.seen) {
                return Err(Finding::Violation(format!(
                    "a TTL of {ttl:?} that is set at {call:?} expires after {lived:?}: {tick:?}"
                )));
            }
        }
    }
    Ok(writes.len())
}

/// Returns the range time at which the key or lock that a read shows expires, if it does.
fn expiry_ms(read: &Read, replay: &Replay) -> Option<u64> {
    match &read.shown {
        Shown::Key(_, Some(entry)) => {
            let of_lease = replay.model.expired_leases.get(&entry.lease.0).map(|(at_ms, _)| *at_ms);
            of_lease.into_iter().chain(Some(entry.expires_at_ms).filter(|at_ms| *at_ms != 0)).min()
        }
        // The response has the remaining time, not the range time of the expiry.
        Shown::Lock(_, state) if state.is_held() => {
            replay.model.lock_expiries.get(&state.token.0).copied()
        }
        _ => None,
    }
}

/// Returns how long before the start of a read the expiry was, by the leader's own clock.
fn late_by_range_time(read: &Read, expiry_ms: u64, clocks: &Clocks) -> Duration {
    let now_ms = read.leader_now_ms.filter(|_| !clocks.may_jump(Duration::ZERO, read.back));
    let at_response = Duration::from_millis(now_ms.unwrap_or(0).saturating_sub(expiry_ms));
    at_response.saturating_sub(clocks.fastest(read.back - read.call))
}

/// Returns how long before the start of a read the expiry was, if range time has lost all it may.
fn late_by_true_time(read: &Read, expiry_ms: u64, ticks: &[Tick], clocks: &Clocks) -> Duration {
    // This entry is the write that set the expiry, or a later one.
    let known = &ticks[..ticks.partition_point(|tick| tick.clock_ms + TTL_MIN_MS <= expiry_ms)];
    let Some(set) = known.last() else { return Duration::ZERO };
    let terms = u32::try_from(read.term.saturating_sub(set.term)).unwrap_or(u32::MAX);
    let mut lost = TERM_LOSS_MAX * terms;
    if terms > 0 && clocks.has_start(set.seen, read.back) {
        let mut since = ticks[known.len() - 1..].iter().take_while(|tick| tick.seen <= read.back);
        if clocks.may_disagree || since.any(|tick| !tick.has_lag) {
            return Duration::ZERO;
        }
        lost += RESTART_LOSS_MAX;
    }
    let left = Duration::from_millis(expiry_ms - set.clock_ms);
    read.call.saturating_sub(set.seen + clocks.slowest(left + lost))
}
