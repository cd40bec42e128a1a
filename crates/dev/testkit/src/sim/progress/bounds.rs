//! Computes the time that a request may take, given the *handicaps* of the machines: their injected
//! slow syncs, packet loss, long round trips and limited bandwidth.
//!
//! A *commit* takes a leader one round trip and [`SYNCS`] syncs at the slowest voter of its fastest
//! majority, and at least its own syncs. A *round* adds the round trip from the node that has
//! received the request. A round trip includes the queue of a narrow link, and the retransmissions
//! of a lossy one: their mean in the usual case, and the most for one packet in the worst case.
//!
//! * After a change of the faults, every request succeeds within [`STALL_MAX`] plus [`ROUNDS`]
//!   worst rounds between the slowest machines.
//! * Once leaders have [settled](settling), only the rounds of good leaders count. Half of all
//!   writes then succeed within [`WRITE`] plus two usual rounds.
//!
//! A leader is *good* if its usual commit of a single sync takes at most [`TOLERANCE`] more than
//! three times the worst such commit of the best leader. Without handicaps a round counts as zero,
//! because the constants cover it.

use std::time::Duration;

use holdfast_checkers::liveness::STALL_MAX;

use crate::sim::links::{LOSSES_MAX, TIMEOUT_MIN, backoff};
use crate::sim::slowness::Slowness;

/// Syncs for which an entry waits at a voter: the one in progress, that of the journal's witness,
/// and its own.
const SYNCS: u32 = 3;
/// Rounds from a failure to the response: two elections of two rounds each, the first entry of the
/// leader, an attempt that was in progress, the write, and the read.
const ROUNDS: u32 = 8;
/// The time for a write without handicaps, with the usual latencies of a run that has slowness.
const WRITE: Duration = Duration::from_millis(100);
/// The difference between commits for which no leader has to move.
const TOLERANCE: Duration = Duration::from_millis(100);
/// The time in which leaders must move off slow nodes, besides the rounds that this takes.
const SETTLING: Duration = Duration::from_secs(30);
/// Bytes that a round trip may find ahead of it on a narrow link.
const QUEUED_BYTES: u64 = 16 << 10;
/// Packets whose loss delays a round trip: its own, and those ahead of them.
const QUEUED_PACKETS: u32 = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Case {
    Usual,
    Worst,
}

/// A range that can commit, seen from the machine that receives a request.
pub(super) struct Path<'a> {
    /// The handicaps of each machine.
    pub(super) slowness: &'a [Slowness],
    pub(super) entry: usize,
    /// Each set of voters: the machines of those that work, and how many are a majority.
    pub(super) quorums: Vec<(Vec<usize>, usize)>,
}

/// Returns the limit for every request while any machine with these handicaps may be involved.
pub(super) fn limit(slowest: Slowness) -> Duration {
    STALL_MAX + ROUNDS * (2 * round_trip(slowest, Case::Worst) + SYNCS * slowest.sync)
}

/// Returns the time after a change from which leaders must be good.
pub(super) fn settling(slowest: Slowness) -> Duration {
    SETTLING + ROUNDS * (round_trip(slowest, Case::Usual) + SYNCS * slowest.sync)
}

impl Path<'_> {
    /// Returns the limit for every request, once leaders have settled.
    pub(super) fn limit(&self) -> Duration {
        STALL_MAX + ROUNDS * self.round(Case::Worst)
    }

    /// Returns the limit for half of all writes, once leaders have settled. A write waits for the
    /// previous entry of its range, and then for its own.
    pub(super) fn usual_limit(&self) -> Duration {
        WRITE + 2 * self.round(Case::Usual)
    }

    /// Returns the longest round of a good leader.
    fn round(&self, case: Case) -> Duration {
        let leaders = || self.quorums.iter().flat_map(|(voters, _)| voters).copied();
        let best = leaders().map(|leader| self.commit(leader, Case::Worst, 1)).min();
        let tolerated = 3 * best.unwrap_or_default() + TOLERANCE;
        let good = leaders().filter(|leader| self.commit(*leader, Case::Usual, 1) <= tolerated);
        let round =
            |leader| self.round_trip(self.entry, leader, case) + self.commit(leader, case, SYNCS);
        good.map(round).max().unwrap_or_default()
    }

    fn commit(&self, leader: usize, case: Case, syncs: u32) -> Duration {
        let acknowledgement = |voter: &usize| {
            self.round_trip(leader, *voter, case) + syncs * self.slowness[*voter].sync
        };
        let of_majority = |(voters, majority): &(Vec<usize>, usize)| {
            let mut times: Vec<Duration> = voters.iter().map(acknowledgement).collect();
            *times.select_nth_unstable(majority - 1).1
        };
        self.quorums.iter().map(of_majority).fold(acknowledgement(&leader), Duration::max)
    }

    fn round_trip(&self, a: usize, b: usize, case: Case) -> Duration {
        if a == b {
            Duration::ZERO
        } else {
            round_trip(self.slowness[a].and(self.slowness[b]), case)
        }
    }
}

fn round_trip(link: Slowness, case: Case) -> Duration {
    let queue_us = link.bytes_per_second.map_or(0, |rate| QUEUED_BYTES * 1_000_000 / rate);
    let timeout = TIMEOUT_MIN + link.round_trip;
    let retransmissions = match case {
        Case::Worst if link.loss_percent > 0 => backoff(timeout, LOSSES_MAX),
        _ => timeout * QUEUED_PACKETS * u32::from(link.loss_percent) / 100,
    };
    link.round_trip + Duration::from_micros(queue_us) + retransmissions
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);
    const FAST: Slowness = Slowness::NONE;
    const FAR: Slowness = Slowness { round_trip: Duration::from_millis(160), ..FAST };
    const SLOW: Slowness = Slowness { sync: Duration::from_secs(1), ..FAST };

    /// Returns the usual limit in milliseconds, through machine 0 of three voters.
    fn usual_ms(slowness: [Slowness; 3], working: &[usize]) -> u128 {
        let quorums = vec![(working.to_vec(), 2)];
        Path { slowness: &slowness, entry: 0, quorums }.usual_limit().as_millis()
    }

    #[test]
    fn slow_minority_does_not_raise_the_settled_limit() {
        assert_eq!(usual_ms([FAST, FAST, FAST], &[0, 1, 2]), 100);
        assert_eq!(usual_ms([FAST, FAST, FAR], &[0, 1, 2]), 100);
        assert_eq!(usual_ms([FAST, SLOW, FAST], &[0, 1, 2]), 100);
    }

    #[test]
    fn slowness_counts_where_a_request_cannot_avoid_it() {
        assert_eq!(usual_ms([FAR, FAST, FAST], &[0, 1, 2]), 100 + 2 * 160);
        assert_eq!(usual_ms([FAST, FAST, FAR], &[0, 2]), 100 + 2 * (160 + 160));
        assert_eq!(usual_ms([SLOW, SLOW, SLOW], &[0, 1, 2]), 100 + 2 * 3_000);
    }

    #[test]
    fn limit_after_a_change_grows_with_the_handicaps() {
        assert_eq!(limit(FAST), STALL_MAX);
        assert_eq!(limit(SLOW), 29_000 * MS);
        assert_eq!(limit(FAR), 7_560 * MS);
    }
}
