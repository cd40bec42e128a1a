//! The witness checker: takes the revisions in the responses as a witness of the order of all
//! operations, and verifies that order instead of searching for one.
//!
//! It checks three things for every operation:
//! * The order fits real time. A write has a revision above all that clients knew when it was sent
//!   (its *floor*), and a linearizable or lease read shows no revision below that floor.
//! * The response follows from the changes before its revision.
//! * The condition of a write was true just before that write.
//!
//! For the last two, each response is turned into observations. For example, an increment by 2 that
//! returns 7 at revision 10 observes that the key was 5 at revision 9. Each observation is compared
//! with the reconstructed log. Cost: O(n log n); a pass is a proof for this history.
//!
//! A mismatch is tolerated if an operation of unknown outcome, or the end of a TTL or lease, may
//! have changed the key unseen. But a version that was seen to be gone must not come back.

use std::collections::{BTreeMap, BTreeSet};

use super::lineage::flatten;
use super::log::{Log, RangeLog, Version, changes};
use super::ownership::Ownership;
use super::{Checker, Finding, Verdict};
use crate::history::{
    Answer, Compare, History, Item, Operation, Outcome, Output, Request, Step, StepOutput, When,
};

/// Verifies every response against the order of revisions.
#[derive(Clone, Copy, Debug, Default)]
pub struct Witness;

/// The state of a key that a response implies.
#[derive(Clone, Debug)]
enum Shown<'a> {
    Entry(&'a Item),
    Absent,
    Value(&'a str),
    Revision(u64),
    /// The number that an increment must have found to give its response.
    Number(i64),
    /// The entry that a write must have replaced to get its `create` and `version`.
    Written {
        create: u64,
        version: u64,
    },
}

/// The claim that `key` was in state `shown` at some revision from `lo` to `hi`.
#[derive(Clone, Debug)]
struct Observation<'a> {
    range: u64,
    key: &'a str,
    lo: u64,
    hi: u64,
    /// Range time of the response; 0 if that may be later than the moment which the response shows.
    clock_ms: u64,
    shown: Shown<'a>,
    operation: usize,
}

impl Checker for Witness {
    fn name(&self) -> &'static str {
        "witness"
    }

    fn check(&self, history: &History) -> Verdict {
        Ownership.check(history)?;
        let history = &*flatten(history);
        let log = Log::of(history)?;
        let mut judge = Verifier {
            log: &log,
            gone: BTreeMap::new(),
            there: BTreeMap::new(),
            implied: BTreeMap::new(),
        };
        for (index, operation) in log.operations.iter().enumerate() {
            let judged = judge.real_time(index, operation);
            let judged = judged.and_then(|()| judge.answer(index, operation));
            judged.map_err(|what| Finding::Violation(format!("{what}: {operation:?}")))?;
        }
        judge.nothing_came_back()?;
        judge.implied_versions_were_written()?;
        Ok(log.operations.len())
    }
}

/// For each version (range, key, revision), the position at which it was first or last seen:
/// revision, range time, operation.
type Positions<'a> = BTreeMap<(u64, &'a str, u64), (u64, u64, usize)>;

struct Verifier<'a> {
    log: &'a Log<'a>,
    /// The first position at which a version was seen to be gone, although no operation was seen to
    /// remove it.
    gone: Positions<'a>,
    /// The last position at which a version was seen to exist.
    there: Positions<'a>,
    /// The versions that only a condition has shown, by range and key: revision and operation.
    implied: BTreeMap<(u64, &'a str), BTreeMap<u64, usize>>,
}

impl<'a> Verifier<'a> {
    fn range(&self, range: u64) -> Option<&'a RangeLog> {
        self.log.ranges.get(&range)
    }

    /// Returns the highest revision of `range` known before `moment`.
    fn floor(&self, range: u64, moment: u64) -> u64 {
        self.range(range).map_or(0, |range| range.known.before(moment))
    }

    fn real_time(&self, index: usize, operation: &Operation) -> Result<(), String> {
        if let Some((range, revision)) = self.log.resolved.get(&index) {
            let floor = self.floor(*range, operation.call);
            return above(*revision, floor);
        }
        let Outcome::Done(answer) = &operation.outcome else { return Ok(()) };
        let floor = self.floor(answer.point.range, operation.call);
        if changes(operation).is_some() {
            return above(answer.point.revision, floor);
        }
        match (&operation.request, &answer.output) {
            (Request::Get { level, .. } | Request::Scan { level, .. }, _)
                if !level.is_current() =>
            {
                Ok(())
            }
            (_, Output::Scanned { points, .. }) => points
                .iter()
                .try_for_each(|p| at_least(p.revision, self.floor(p.range, operation.call))),
            _ if answer.point.revision == 0 => Ok(()),
            _ => at_least(answer.point.revision, floor),
        }
    }

    fn answer(&mut self, index: usize, operation: &'a Operation) -> Result<(), String> {
        let Outcome::Done(answer) = &operation.outcome else { return Ok(()) };
        let mut observations = Vec::new();
        refusal_is_justified(operation, answer)?;
        self.of_single(index, operation, answer, &mut observations);
        self.of_txn(index, operation, answer, &mut observations)?;
        self.of_scan(index, operation, answer, &mut observations);
        observations.iter().try_for_each(|observation| self.judge(observation))
    }

    /// Adds what an operation on one key implies about it.
    fn of_single(
        &self,
        index: usize,
        operation: &'a Operation,
        answer: &'a Answer,
        to: &mut Vec<Observation<'a>>,
    ) {
        let Some(key) = operation.request.key() else { return };
        let point = answer.point;
        let base = Observation {
            range: point.range,
            key,
            lo: point.revision,
            hi: point.revision,
            clock_ms: point.clock_ms,
            shown: Shown::Absent,
            operation: index,
        };
        let has_revision = point.revision > 0;
        let last = base.lo.saturating_sub(1);
        let before = Observation { lo: last, hi: last, clock_ms: 0, ..base.clone() };
        match &answer.output {
            Output::Read(item) if has_revision => {
                to.push(Observation { shown: entry(item.as_ref()), ..base });
            }
            // Reads in a batch carry no revision; stale ones among them may show any.
            Output::Read(item) => {
                let is_old = matches!(&operation.request,
                    Request::Get { level, .. } if !level.is_current());
                let lo = if is_old { 0 } else { self.floor(point.range, operation.call) };
                let shown = entry(item.as_ref());
                to.push(Observation { lo, hi: u64::MAX, clock_ms: 0, shown, ..base });
            }
            Output::Refused(item) => {
                let lo = self.floor(point.range, operation.call);
                let hi = if has_revision { point.revision } else { u64::MAX };
                let shown = entry(item.as_ref());
                to.push(Observation { lo: lo.min(hi), hi, clock_ms: 0, shown, ..base });
            }
            Output::Deleted(0) if has_revision => to.push(Observation { clock_ms: 0, ..base }),
            Output::Written { create, version } if has_revision && *version > 0 => {
                let create = *create;
                let version = *version - 1;
                let shown =
                    if version == 0 { Shown::Absent } else { Shown::Written { create, version } };
                to.push(Observation { shown, ..before.clone() });
            }
            Output::Number(number) if has_revision => {
                if let Request::Increment { delta, .. } = &operation.request {
                    let shown = Shown::Number(number.wrapping_sub(*delta));
                    to.push(Observation { shown, ..before.clone() });
                }
            }
            _ => {}
        }
        let is_applied = matches!(answer.output, Output::Written { .. } | Output::Deleted(1..));
        let when = match &operation.request {
            Request::Put { when, .. } | Request::Delete { when, .. } => when.as_ref(),
            _ => None,
        };
        if let (Some(when), true, true) = (when, is_applied, has_revision) {
            to.push(Observation { shown: allowed(when), ..before });
        }
    }

    /// Adds what a transaction implies about its keys.
    fn of_txn(
        &self,
        index: usize,
        operation: &'a Operation,
        answer: &'a Answer,
        to: &mut Vec<Observation<'a>>,
    ) -> Result<(), String> {
        let Request::Txn { compares, .. } = &operation.request else { return Ok(()) };
        let Output::Txn { succeeded, changed, .. } = &answer.output else { return Ok(()) };
        let at = answer.point.revision.saturating_sub(u64::from(*changed));
        let observation = |key: &'a str, shown| Observation {
            range: answer.point.range,
            key,
            lo: at,
            hi: at,
            clock_ms: 0,
            shown,
            operation: index,
        };
        if *succeeded {
            to.extend(compares.iter().map(|c| observation(&c.key, allowed(&c.when))));
        } else {
            let holds = |c: &Compare| self.certainly_holds(answer.point.range, at, c, operation);
            if compares.iter().all(holds) {
                return Err("all compares held, but the other side ran".to_owned());
            }
        }
        let (steps, results) = operation.steps().unwrap_or_default();
        let mut touched: Vec<&str> = Vec::new();
        for (step, output) in steps.iter().zip(results) {
            let shown = match (step, output) {
                (Step::Get(_), StepOutput::Read(item)) => Some(entry(item.as_ref())),
                (Step::Increment(_, delta), StepOutput::Number(number)) => {
                    Some(Shown::Number(number.wrapping_sub(*delta)))
                }
                (Step::Delete(_), StepOutput::Deleted(0)) => Some(Shown::Absent),
                _ => None,
            };
            // Later steps see what earlier ones wrote.
            if let (Some(shown), false) = (shown, touched.contains(&step.key())) {
                to.push(observation(step.key(), shown));
            }
            if !matches!(step, Step::Get(_)) {
                touched.push(step.key());
            }
        }
        Ok(())
    }

    /// Adds what a scan implies about every key it covers, including missing ones.
    fn of_scan(
        &self,
        index: usize,
        operation: &'a Operation,
        answer: &'a Answer,
        to: &mut Vec<Observation<'a>>,
    ) {
        let Request::Scan { prefix, .. } = &operation.request else { return };
        let Output::Scanned { points, entries } = &answer.output else { return };
        for point in points {
            let here = || entries.iter().filter(|placed| placed.range == point.range);
            let found: BTreeSet<&str> = here().map(|placed| placed.key.as_str()).collect();
            let observation = |key: &'a str, shown| Observation {
                range: point.range,
                key,
                lo: point.revision,
                hi: point.revision,
                clock_ms: point.clock_ms,
                shown,
                operation: index,
            };
            // Keys whose only writes were never seen are in no log; they may be missing too.
            let of_range = self.range(point.range);
            let keys = of_range.into_iter().flat_map(|range| range.keys.range(prefix.clone()..));
            let keys = keys.map(|(key, _)| key);
            let missing = keys.take_while(|key| key.starts_with(prefix.as_str()));
            let missing = missing.filter(|key| !found.contains(key.as_str()));
            to.extend(missing.map(|key| observation(key, Shown::Absent)));
            to.extend(here().map(|placed| observation(&placed.key, Shown::Entry(&placed.item))));
        }
    }

    fn versions(&self, range: u64, key: &str) -> Option<&'a BTreeMap<u64, Version>> {
        self.range(range)?.keys.get(key)
    }

    /// Whether `compare` held at revision `at`, regardless of operations of unknown outcome.
    fn certainly_holds(&self, range: u64, at: u64, compare: &Compare, by: &Operation) -> bool {
        if self.log.may_have_changed(&compare.key, by.back) {
            return false;
        }
        let versions = self.versions(range, &compare.key);
        let last = versions.and_then(|versions| versions.range(..=at).next_back());
        let item = last.and_then(|(_, version)| version.item.as_ref());
        if item.is_some_and(|item| self.may_expire(last.map(|(_, v)| v), item)) {
            return false;
        }
        match &compare.when {
            When::Absent => item.is_none(),
            When::Revision(revision) => item.is_some_and(|item| item.revision == *revision),
            When::Value(value) => item.is_some_and(|item| item.value == *value),
        }
    }

    /// Whether a version may disappear through a TTL or a lease.
    fn may_expire(&self, version: Option<&Version>, item: &Item) -> bool {
        let maker = version.and_then(|version| version.maker);
        let is_requested = maker.is_some_and(|maker| {
            matches!(
                &self.log.operations[maker].request,
                Request::Put { ttl_ms: Some(_), .. } | Request::Put { lease: Some(_), .. }
            )
        });
        is_requested || item.lease != 0 || item.expires_ms != 0
    }

    fn judge(&mut self, observation: &Observation<'a>) -> Result<(), String> {
        match &observation.shown {
            Shown::Entry(item) => self.judge_entry(observation, item),
            Shown::Absent => self.judge_absence(observation),
            _ => self.judge_before(observation),
        }
    }

    fn judge_entry(&mut self, observation: &Observation<'a>, item: &Item) -> Result<(), String> {
        let Observation { range, key, lo, hi, clock_ms, operation, .. } = *observation;
        if item.revision > hi {
            return Err(format!("{key} comes from revision {}, after {hi}", item.revision));
        }
        if item.expires_ms != 0 && clock_ms >= item.expires_ms {
            return Err(format!("{key} is shown though its time has come"));
        }
        let versions = self.versions(range, key);
        let next = versions.and_then(|v| v.range(item.revision + 1..).next());
        if let Some((next, version)) = next
            && *next <= lo
        {
            return Err(format!("stale: {key} at {lo}, changed by {version:?}"));
        }
        let position = (lo, clock_ms, operation);
        let last = self.there.entry((range, key, item.revision)).or_insert(position);
        *last = (*last).max(position);
        Ok(())
    }

    fn judge_absence(&mut self, observation: &Observation<'a>) -> Result<(), String> {
        let Observation { range, key, lo, hi, clock_ms, operation, .. } = *observation;
        let Some(versions) = self.versions(range, key) else { return Ok(()) };
        let before = versions.range(..=lo).next_back().map(|(_, version)| version);
        let within = versions.range(lo.saturating_add(1)..=hi.max(lo.saturating_add(1)));
        let within = within.map(|(_, version)| version).filter(|version| version.revision <= hi);
        let mut doubtful = None;
        if before.is_none() {
            return Ok(());
        }
        for version in before.into_iter().chain(within) {
            let Some(item) = &version.item else { return Ok(()) };
            let hidden = item.expires_ms != 0 && (clock_ms == 0 || item.expires_ms <= clock_ms);
            let expirable = item.expires_ms == 0 && self.may_expire(Some(version), item);
            let by = self.log.operations[operation];
            if hidden || expirable || self.log.may_have_changed(key, by.back) {
                doubtful = Some(version.revision);
            }
        }
        let Some(revision) = doubtful else {
            return Err(format!("{key} is missing at {hi}; it was {:?}", before.map(|v| &v.item)));
        };
        if lo == hi {
            let position = (lo, if clock_ms == 0 { u64::MAX } else { clock_ms }, operation);
            let first = self.gone.entry((range, key, revision)).or_insert(position);
            *first = (*first).min(position);
        }
        Ok(())
    }

    /// Checks the state that a key must have had just before a change for the change to get its
    /// response.
    fn judge_before(&mut self, observation: &Observation<'a>) -> Result<(), String> {
        let Observation { range, key, lo, operation, .. } = *observation;
        let versions = self.versions(range, key);
        let last = versions.and_then(|v| v.range(..=lo).next_back()).map(|(_, version)| version);
        let item = last.and_then(|version| version.item.as_ref());
        let holds = match &observation.shown {
            Shown::Value(value) => item.is_some_and(|item| item.value == **value),
            Shown::Revision(revision) => item.is_some_and(|item| item.revision == *revision),
            Shown::Number(number) => match item {
                Some(item) => {
                    item.value.parse::<i64>() == Ok(*number)
                        || (*number == 0 && self.may_expire(last, item))
                }
                None => *number == 0,
            },
            Shown::Written { create, version } => item.is_some_and(|item| {
                (item.version == 0 || item.version == *version)
                    && (item.create == 0 || item.create == *create)
            }),
            Shown::Entry(_) | Shown::Absent => true,
        };
        if holds {
            return Ok(());
        }
        match observation.shown {
            // A client may name the revision of another key, and hit a version that no response
            // shows. That is newer than the last known one, and no acknowledged change made it.
            Shown::Revision(revision) => {
                let is_newer = revision > last.map_or(0, |version| version.revision);
                let is_taken = self.range(range).is_some_and(|r| r.made.contains_key(&revision));
                if is_newer && revision <= lo && !is_taken {
                    self.implied.entry((range, key)).or_default().insert(revision, operation);
                    return Ok(());
                }
            }
            _ if self.log.may_have_changed(key, self.log.operations[operation].back) => {
                return Ok(());
            }
            _ => {}
        }
        Err(format!("{key} before it must have been {:?}, but was {last:?}", observation.shown))
    }

    /// Checks that each version that only a condition has shown has its own write of unknown
    /// outcome, which was sent early enough, and that no older version was seen instead of it.
    fn implied_versions_were_written(&self) -> Result<(), Finding> {
        for (&(range, key), revisions) in &self.implied {
            let writers = self.log.unseen_writers(key);
            let floors: Vec<u64> = writers.map(|writer| self.floor(range, writer.call)).collect();
            for (earlier, (&revision, &operation)) in revisions.iter().enumerate() {
                let in_time = floors.iter().filter(|floor| **floor < revision).count();
                let older = self.there.range((range, key, 0)..(range, key, revision)).next_back();
                if in_time <= earlier || older.is_some_and(|(_, seen)| seen.0 >= revision) {
                    return Err(Finding::Violation(format!(
                        "{key} must have been written at revision {revision}, but was not: {:?}",
                        self.log.operations[operation]
                    )));
                }
            }
        }
        Ok(())
    }

    /// Checks that a version that was gone at one position of the log does not exist at a later
    /// one.
    fn nothing_came_back(&self) -> Result<(), Finding> {
        for (version, gone) in &self.gone {
            let there = self.there.get(version);
            if let Some(there) = there
                && (there.0, there.1) > (gone.0, gone.1)
            {
                return Err(Finding::Violation(format!(
                    "{version:?} was gone for {:?} and came back for {:?}",
                    self.log.operations[gone.2], self.log.operations[there.2]
                )));
            }
        }
        Ok(())
    }
}

/// Checks that a refused condition does not hold for the entry that the refusal shows.
fn refusal_is_justified(operation: &Operation, answer: &Answer) -> Result<(), String> {
    let Output::Refused(item) = &answer.output else { return Ok(()) };
    let when = match &operation.request {
        Request::Put { when, .. } | Request::Delete { when, .. } => when.as_ref(),
        _ => None,
    };
    let holds = match (when, item) {
        (None, _) | (Some(When::Absent), None) => true,
        (Some(When::Value(value)), Some(item)) => item.value == *value,
        (Some(When::Revision(revision)), Some(item)) => item.revision == *revision,
        _ => false,
    };
    if holds { Err("refused though the condition held".to_owned()) } else { Ok(()) }
}

fn above(revision: u64, floor: u64) -> Result<(), String> {
    if revision > floor {
        return Ok(());
    }
    Err(format!("made revision {revision} though {floor} was known before the call"))
}

fn at_least(revision: u64, floor: u64) -> Result<(), String> {
    if revision >= floor {
        return Ok(());
    }
    Err(format!("stale: shows revision {revision} though {floor} was known before the call"))
}

fn entry(item: Option<&Item>) -> Shown<'_> {
    item.map_or(Shown::Absent, Shown::Entry)
}

fn allowed(when: &When) -> Shown<'_> {
    match when {
        When::Absent => Shown::Absent,
        When::Revision(revision) => Shown::Revision(*revision),
        When::Value(value) => Shown::Value(value),
    }
}
