//! Compares each range that is led here once per interval, each at its own time.
//!
//! A child is also compared as soon as the replicas of its parent are found to differ. It may have
//! inherited the difference, which no later check of the parent would see.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use holdfast_model::RangeId;

use super::check::{Checker, Progress, is_repeated, is_unpublished};
use crate::control::{ControlLoop, Trigger};
use crate::own_node::Phase;
use crate::shared::Context;

/// Pause between two looks for ranges that are due.
const ROUND: Duration = Duration::from_secs(1);
/// Pause after a range that is due could not be compared.
const RETRY: Duration = Duration::from_secs(600);

/// The loop that starts the periodic checks.
pub(crate) struct CheckScheduler {
    context: Arc<Context>,
    checker: Arc<Checker>,
    schedule: Schedule,
    /// For each child range, the revision of its parent's verdict that last caused a check.
    suspects: BTreeMap<RangeId, u64>,
}

impl CheckScheduler {
    pub(crate) fn new(context: &Arc<Context>, checker: &Arc<Checker>) -> Self {
        Self {
            context: context.clone(),
            checker: checker.clone(),
            schedule: Schedule::default(),
            suspects: BTreeMap::new(),
        }
    }

    fn leading_ranges(&self) -> BTreeSet<RangeId> {
        let hosted = self.context.registry.hosted();
        let records = self.context.system_range.peek();
        let led = hosted.values().filter(|one| one.leads() && !is_unpublished(one, &records));
        led.map(|hosted| hosted.group.range).collect()
    }

    /// Returns the published children led here whose parents have a new verdict.
    fn new_suspects(&mut self) -> Vec<RangeId> {
        let (hosted, records) = (self.context.registry.hosted(), self.context.system_range.peek());
        if records.divergences.is_empty() {
            self.suspects.clear();
            return Vec::new();
        }
        let led = hosted.values().filter(|one| one.leads() && !is_unpublished(one, &records));
        let new = led.filter_map(|child| {
            let (range, birth) = (child.group.range, child.replica.reader().lineage().birth?);
            let verdict = records.divergences.get(&birth.parent)?.revision;
            (self.suspects.insert(range, verdict) != Some(verdict)).then_some(range)
        });
        new.collect()
    }
}

impl ControlLoop for CheckScheduler {
    fn first_trigger(&self) -> Trigger {
        if self.context.checks.interval.is_zero() { Trigger::Exit } else { Trigger::Tick(ROUND) }
    }

    /// Checks the ranges that this node leads and that are due, one after another.
    async fn step(&mut self) -> Trigger {
        if self.context.own.phase() != Phase::Serving {
            return Trigger::Tick(ROUND);
        }
        let interval = self.context.checks.interval;
        let leading = self.leading_ranges();
        let mut due = self.schedule.due(&leading, interval, self.context.clock.wall());
        due.extend(self.new_suspects());
        due.sort_unstable();
        due.dedup();
        for range in due {
            let progress = Progress::default();
            let obstacle = match self.checker.check_range(range, false, &progress).await {
                Ok(result) => result.obstacle,
                Err(error) => error.to_string(),
            };
            if is_repeated(&obstacle, &progress) {
                tracing::debug!(%range, obstacle, "replicas are compared later");
                self.schedule.postpone(range, self.context.clock.wall() + RETRY.min(interval));
            }
        }
        Trigger::Tick(ROUND)
    }
}

/// The next comparison of each range: each has its own moment in every interval, so that they are
/// spread.
#[derive(Debug, Default)]
struct Schedule(BTreeMap<RangeId, Slot>);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Slot {
    /// The number of the interval for which the range was compared.
    number: u128,
    /// The earliest time of the next attempt.
    not_before: Duration,
}

impl Schedule {
    /// Returns those of the ranges led here whose turn has come, and takes them for done. A range
    /// that is new here waits for its next turn.
    fn due(
        &mut self,
        leading: &BTreeSet<RangeId>,
        interval: Duration,
        now: Duration,
    ) -> Vec<RangeId> {
        self.0.retain(|range, _| leading.contains(range));
        let mut due = Vec::new();
        for range in leading {
            let number = number(*range, interval, now);
            let first = Slot { number, not_before: Duration::ZERO };
            let turn = self.0.entry(*range).or_insert(first);
            if turn.number < number && turn.not_before <= now {
                *turn = first;
                due.push(*range);
            }
        }
        due
    }

    /// Has a range that was due come again, not before `time`.
    fn postpone(&mut self, range: RangeId, time: Duration) {
        if let Some(turn) = self.0.get_mut(&range) {
            *turn = Slot { number: turn.number.saturating_sub(1), not_before: time };
        }
    }
}

/// Returns the number of the interval that a range is in; it changes at the range's own moment.
fn number(range: RangeId, interval: Duration, now: Duration) -> u128 {
    let interval = interval.as_millis().max(1);
    let position = u128::from(holdfast_model::position(&range.0.to_le_bytes()));
    (now.as_millis() + ((interval * position) >> 64)) / interval
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    #[test]
    fn each_range_is_due_once_a_day_and_they_are_spread_over_it() {
        let leading: BTreeSet<RangeId> = (0..96).map(RangeId).collect();
        let (mut schedule, begin) = (Schedule::default(), DAY * 20_000);
        assert_eq!(schedule.due(&leading, DAY, begin), [], "nothing right after a start");
        let mut due: BTreeMap<RangeId, usize> = BTreeMap::new();
        for hour in 1..=48u32 {
            let now = schedule.due(&leading, DAY, begin + DAY / 24 * hour);
            assert!(now.len() < 16, "{} at once", now.len());
            now.into_iter().for_each(|range| *due.entry(range).or_default() += 1);
        }
        assert!(due.len() == 96 && due.values().all(|times| *times == 2), "{due:?}");
    }

    #[test]
    fn a_range_that_could_not_be_compared_comes_again_on_the_same_day() {
        let (range, mut now) = (RangeId(7), DAY * 20_000);
        let (mut schedule, leading) = (Schedule::default(), BTreeSet::from([range]));
        while schedule.due(&leading, DAY, now).is_empty() {
            now += DAY / 48;
        }
        schedule.postpone(range, now + RETRY);
        assert_eq!(schedule.due(&leading, DAY, now), []);
        assert_eq!(schedule.due(&leading, DAY, now + RETRY), [range]);
        assert_eq!(schedule.due(&leading, DAY, now + 2 * RETRY), []);
    }
}
