//! Schedules the periodic consistency checks of the ranges (shards) that this node leads.
//!
//! Each range is checked once per interval, at its own offset. The *child* of a split (the new
//! range) is also checked as soon as the replicas of its *parent*, the range that split, are found
//! to differ. It may have inherited the difference, which no later check of the parent would see.
//!
//! A check compares the data of a range's replicas. If they differ, it records a *verdict* in the
//! cluster's metadata (`system_range`). A child is *published*, and can be checked, once that
//! metadata lists it. `divergences` has the verdicts by range. An *obstacle* is the reason why a
//! range could not be compared.
//!
//! A `ControlLoop` is a background task whose `step` returns the `Trigger` for its next run. In the
//! `Context`, `registry.hosted()` has this node's replicas, and `checks` the settings.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use holdfast_model::RangeId;

use super::check::{ConsistencyChecker, Progress, is_unpublished, should_retry};
use crate::control::{ControlLoop, Trigger};
use crate::own_node::NodePhase;
use crate::shared::Context;

/// Interval between two polls for ranges that are due.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Pause after a range that is due could not be compared.
const RETRY: Duration = Duration::from_secs(600);

/// The loop that starts the periodic checks.
pub(crate) struct CheckScheduler {
    context: Arc<Context>,
    checker: Arc<ConsistencyChecker>,
    schedule: Schedule,
    /// For each child range, the revision of its parent's verdict that last caused a check.
    suspects: BTreeMap<RangeId, u64>,
}

impl CheckScheduler {
    pub(crate) fn new(context: &Arc<Context>, checker: &Arc<ConsistencyChecker>) -> Self {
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
            // `birth` is the split that created the range.
            let (range, birth) = (child.group.range, child.replica.reader().lineage().birth?);
            let verdict = records.divergences.get(&birth.parent)?.revision;
            (self.suspects.insert(range, verdict) != Some(verdict)).then_some(range)
        });
        new.collect()
    }
}

impl ControlLoop for CheckScheduler {
    fn first_trigger(&self) -> Trigger {
        if self.context.checks.interval.is_zero() {
            Trigger::Exit
        } else {
            Trigger::Tick(POLL_INTERVAL)
        }
    }

    /// Checks the ranges that this node leads and that are due, one after another.
    async fn step(&mut self) -> Trigger {
        if self.context.own.phase() != NodePhase::Serving {
            return Trigger::Tick(POLL_INTERVAL);
        }
        let interval = self.context.checks.interval;
        let leading = self.leading_ranges();
        let mut due = self.schedule.due(&leading, interval, self.context.clock.wall());
        due.extend(self.new_suspects());
        due.sort_unstable();
        due.dedup();
        for range in due {
            let progress = Progress::default();
            // `false`: no operator has requested this check.
            let obstacle = match self.checker.check_range(range, false, &progress).await {
                Ok(result) => result.obstacle,
                Err(error) => error.to_string(),
            };
            // Retry only if the check failed before any replica began to read its data.
            if should_retry(&obstacle, &progress) {
                tracing::debug!(%range, obstacle, "replicas are compared later");
                self.schedule.postpone(range, self.context.clock.wall() + RETRY.min(interval));
            }
        }
        Trigger::Tick(POLL_INTERVAL)
    }
}

/// The next check of each range. Each range has its own offset in the interval, to spread the load.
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
    /// Returns the ranges in `leading` that are due, and marks them as checked. A range that this
    /// node has just begun to lead waits for its next interval.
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
            let slot = self.0.entry(*range).or_insert(first);
            if slot.number < number && slot.not_before <= now {
                *slot = first;
                due.push(*range);
            }
        }
        due
    }

    /// Makes a range that was due become due again, not before `time`.
    fn postpone(&mut self, range: RangeId, time: Duration) {
        if let Some(slot) = self.0.get_mut(&range) {
            *slot = Slot { number: slot.number.saturating_sub(1), not_before: time };
        }
    }
}

/// Returns the number of the interval that a range is in. It changes at the range's own offset.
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
