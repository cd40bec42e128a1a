//! Checks that the cuts of backups respect real time across ranges.
//!
//! A *cut* is one revision per range; together these must form a consistent state. Its content is
//! recorded as a scan by the process [`CUT_PROCESS`], so the witness checker compares it with the
//! log of each range, like any other scan. This checker adds one rule: if a cut contains a write,
//! it also contains every write that was acknowledged or read before that write was sent.

use super::lineage::flatten;
use super::log::{Log, changes};
use super::{Checker, Finding, Verdict};
use crate::history::{History, Operation, Output, Point};

/// The process number under which cuts are recorded as scans.
pub const CUT_PROCESS: u32 = u32::MAX - 1;

/// Checks that each cut is consistent with real time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Cuts;

impl Checker for Cuts {
    fn name(&self) -> &'static str {
        "cuts"
    }

    fn check(&self, history: &History) -> Verdict {
        let history = &*flatten(history);
        let log = Log::of(history)?;
        let acknowledged = log.operations.iter().filter_map(|operation| {
            changes(operation).map(|(point, _)| (point.range, point.revision, *operation))
        });
        let seen = log.resolved.iter();
        let seen = seen.map(|(index, (range, at))| (*range, *at, log.operations[*index]));
        let writes: Vec<(u64, u64, &Operation)> = acknowledged.chain(seen).collect();
        let mut judged = 0;
        for points in log.operations.iter().filter_map(|operation| cut(operation)) {
            let has = |range, at| points.iter().any(|p| p.range == range && at <= p.revision);
            let inside = writes.iter().filter(|(range, at, _)| has(*range, *at));
            let Some((.., last)) = inside.max_by_key(|(.., write)| write.call) else { continue };
            for point in points {
                let known = log.ranges.get(&point.range).map_or(0, |r| r.known.before(last.call));
                if known > point.revision {
                    return Err(Finding::Violation(format!(
                        "the cut {points:?} lacks revision {known} of range {}, but has a write \
                         that began after that was known: {last:?}",
                        point.range
                    )));
                }
            }
            judged += 1;
        }
        Ok(judged)
    }
}

fn cut(operation: &Operation) -> Option<&[Point]> {
    match &operation.answer()?.output {
        Output::Scanned { points, .. } if operation.process == CUT_PROCESS => Some(points),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Answer, Level, Outcome, Record, Request};

    fn done(process: u32, times: (u64, u64), request: Request, told: (Point, Output)) -> Record {
        let outcome = Outcome::Done(Answer { point: told.0, age_ms: None, output: told.1 });
        Record::Operation(Operation { process, call: times.0, back: times.1, request, outcome })
    }

    /// Judges a cut that has the write to range 2, but not the one to range 1 that ends at 20.
    fn judge(second_call: u64) -> Verdict {
        let point = |range, revision| Point { range, revision, clock_ms: 0 };
        let put = |range, times| {
            let written = Output::Written { create: 2, version: 1 };
            done(1, times, Request::put(format!("k{range}"), "v"), (point(range, 2), written))
        };
        let scan = Request::Scan { prefix: String::new(), level: Level::Linearizable };
        let cut = Output::Scanned { points: vec![point(1, 1), point(2, 2)], entries: Vec::new() };
        let cut = done(CUT_PROCESS, (0, 50), scan, (Point::default(), cut));
        Cuts.check(&History::of([put(1, (10, 20)), put(2, (second_call, 40)), cut]))
    }

    #[test]
    fn a_cut_may_choose_only_among_concurrent_writes() {
        assert_eq!(judge(19), Ok(1));
        assert!(matches!(judge(21), Err(Finding::Violation(_))));
    }
}
