//! Checks that exactly one range owns a key at every revision, across splits.
//!
//! A response or an event about a key must come from the range that owns the key at the end of the
//! run, or from one of its ancestors. An ancestor must report no revision after the split that took
//! the key from it. A child may report earlier revisions, because it inherits its parent's history.

use super::lineage::{Lineage, routed_by};
use super::{Checker, Finding, Verdict};
use crate::history::{History, Request};

/// Checks which range reported each key. The witness checker runs it first.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Ownership;

impl Checker for Ownership {
    fn name(&self) -> &'static str {
        "ownership"
    }

    fn check(&self, history: &History) -> Verdict {
        let lineage = Lineage::of(history);
        if !lineage.has_splits() {
            return Ok(0);
        }
        let mut judged = 0;
        for operation in history.operations() {
            let Some(point) = operation.answer().map(|answer| answer.point) else { continue };
            // A client does not learn which range has granted a lock.
            let is_reported = !matches!(operation.request, Request::Lock { .. });
            if let Some(key) = routed_by(&operation.request).filter(|_| is_reported) {
                judged += judge(&lineage, key, (point.range, point.revision), operation)?;
            }
        }
        for batch in history.batches() {
            for event in &batch.events {
                judged += judge(&lineage, &event.key, (batch.range, batch.revision), batch)?;
            }
        }
        Ok(judged)
    }
}

/// Judges the claim of `source` that `range` had `key` at `revision`.
fn judge(
    lineage: &Lineage,
    key: &str,
    (range, revision): (u64, u64),
    source: &dyn std::fmt::Debug,
) -> Verdict {
    if range == 0 || revision == 0 {
        return Ok(0);
    }
    if !lineage.contains(range) {
        return Err(Finding::Undecided(format!("the history lacks range {range}: {source:?}")));
    }
    let owner = lineage.owner(key);
    match lineage.path(owner).find(|one| one.parent == Some(range)) {
        None if range == owner => Ok(1),
        None => Err(Finding::Violation(format!("range {range} never had {key}: {source:?}"))),
        Some(child) if child.revision.is_some_and(|split| revision > split) => {
            Err(Finding::Violation(format!("range {range} has {key} after {child:?}: {source:?}")))
        }
        Some(_) => Ok(1),
    }
}

#[cfg(test)]
mod tests {
    use holdfast_model::position;

    use super::*;
    use crate::check::{Revisions, Watches, Witness};
    use crate::history::{
        Answer, Batch, Change, Event, Item, Level, Operation, Outcome, Output, Placed, Point,
        Range, Record, Watch,
    };

    const PARENT: u64 = 1;
    const CHILD: u64 = 2;

    /// Returns a key in the half of the ring that `range` has after the split.
    fn key(range: u64) -> String {
        let mut keys = (0..100).map(|number| format!("k{number}"));
        keys.find(|key| position(key.as_bytes()) >> 63 == range - 1).unwrap()
    }

    fn point(range: u64, revision: u64) -> Point {
        Point { range, revision, clock_ms: 0 }
    }

    fn done(call: u64, request: Request, point: Point, output: Output) -> Record {
        let outcome = Outcome::Done(Answer { point, age_ms: None, output });
        Record::Operation(Operation { process: 1, call, back: call + 1, request, outcome })
    }

    /// Returns the entry of the key of `half`, which was created before the split.
    fn item(half: u64, revision: u64) -> Item {
        let (create, value) = (half + 1, format!("v{revision}"));
        let version = 1 + u64::from(revision > create);
        Item { value, revision, create, version, ..Item::default() }
    }

    fn put(call: u64, half: u64, by: Point) -> Record {
        let Item { value, create, version, .. } = item(half, by.revision);
        done(call, Request::put(key(half), value), by, Output::Written { create, version })
    }

    fn batch(range: u64, revision: u64, changes: &[(u64, u64)]) -> Record {
        let event = |&(half, revision): &(u64, u64)| Event {
            key: key(half),
            change: Change::Put(item(half, revision)),
            previous: None,
        };
        let events = changes.iter().map(event).collect();
        Record::Batch(Batch { watch: 1, at: 90, range, revision, events })
    }

    /// Returns a put to each half, a split at revision 3, and revision 4 of each half.
    fn split(revision: Option<u64>) -> Vec<Record> {
        vec![
            put(10, PARENT, point(PARENT, 2)),
            put(20, CHILD, point(PARENT, 3)),
            put(30, PARENT, point(PARENT, 4)),
            put(40, CHILD, point(CHILD, 4)),
            Record::Range(Range { range: PARENT, start: 0, parent: None, revision: None }),
            Record::Range(Range { range: CHILD, start: 1 << 63, parent: Some(PARENT), revision }),
            Record::Watch(Watch { previous: false, ..Watch::all(1, "k") }),
        ]
    }

    /// Returns the first finding for a split and `more`; empty if there is none.
    fn finding(revision: Option<u64>, more: impl IntoIterator<Item = Record>) -> String {
        let history = History::of(split(revision).into_iter().chain(more));
        let checkers: [&dyn Checker; 3] = [&Watches, &Witness, &Revisions];
        let found = checkers.iter().find_map(|checker| checker.check(&history).err());
        found.map(|finding| finding.to_string()).unwrap_or_default()
    }

    fn read(call: u64, by: Point, revision: u64) -> Record {
        done(call, Request::get(key(CHILD)), by, Output::Read(Some(item(CHILD, revision))))
    }

    #[test]
    fn both_halves_continue_from_the_revision_of_the_split() {
        for revision in [None, Some(3)] {
            assert_eq!(finding(revision, [read(35, point(CHILD, 3), 3)]), "");
            assert!(finding(revision, [read(50, point(PARENT, 3), 3)]).contains("stale"));
            assert!(finding(revision, [read(50, point(CHILD, 4), 3)]).contains("stale"));
            let gap = Output::Written { create: 0, version: 0 };
            let gap = done(50, Request::put(key(CHILD), "late"), point(CHILD, 9), gap);
            assert!(finding(revision, [gap]).contains("without an operation"));
        }
    }

    #[test]
    fn range_reports_only_keys_that_it_has_at_that_revision() {
        assert!(finding(Some(3), [read(35, point(PARENT, 4), 3)]).contains("after Range"));
        let foreign = done(5, Request::get(key(PARENT)), point(CHILD, 1), Output::Read(None));
        assert!(finding(None, [foreign]).contains("never had"));
        assert!(finding(None, [read(35, point(7, 3), 3)]).starts_with("undecided"));
    }

    #[test]
    fn halves_are_one_log_up_to_the_split() {
        let stale = || done(15, Request::get(key(CHILD)), point(PARENT, 1), Output::Read(None));
        assert!(finding(Some(3), [stale()]).contains("stale"));
        let mut records = split(Some(3));
        records[0] = put(20, PARENT, point(PARENT, 3));
        let finding = Witness.check(&History::of(records)).unwrap_err();
        assert!(finding.to_string().contains("made twice"), "{finding}");
    }

    #[test]
    fn scan_of_the_parent_alone_must_have_the_upper_half() {
        let scan = |call, points: &[Point], found: &[(u64, u64)]| {
            let placed = |&(half, at)| Placed { range: 0, key: key(half), item: item(half, at) };
            let entries = found.iter().map(placed).collect();
            let request = Request::Scan { prefix: "k".into(), level: Level::Linearizable };
            let output = Output::Scanned { points: points.to_vec(), entries };
            finding(None, [done(call, request, Point::default(), output)])
        };
        assert_eq!(scan(25, &[point(PARENT, 3)], &[(PARENT, 2), (CHILD, 3)]), "");
        let both = [point(PARENT, 4), point(CHILD, 4)];
        assert_eq!(scan(50, &both, &[(PARENT, 4), (CHILD, 4)]), "");
        assert!(scan(50, &both[..1], &[(PARENT, 4)]).contains("is missing"));
    }

    #[test]
    fn slow_watch_gets_the_past_of_each_half_once() {
        let lower = || batch(PARENT, 4, &[(PARENT, 2), (PARENT, 4)]);
        let upper = || batch(CHILD, 4, &[(CHILD, 3), (CHILD, 4)]);
        assert_eq!(finding(Some(3), [lower(), upper()]), "");
        let from_split = batch(CHILD, 4, &[(CHILD, 4)]);
        assert!(finding(Some(3), [lower(), from_split]).contains("reliable"));
        let whole = batch(PARENT, 3, &[(PARENT, 2), (CHILD, 3)]);
        assert!(finding(Some(3), [whole, upper()]).contains("unique"));
    }
}
