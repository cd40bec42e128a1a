//! Checks that a follower read is no staler than its response claims.
//!
//! A response with a staleness bound of 1 s must reflect every write that was acknowledged more
//! than 1 s before the request. The bound must not exceed the requested maximum. Responses without
//! a bound are skipped. The witness checker ensures that the data matches one revision of the log.

use super::lineage::flatten;
use super::log::Log;
use super::{Checker, Finding, Verdict};
use crate::history::{History, Level, Output, Request};

const MS: u64 = 1_000_000;

/// Checks the staleness bounds of follower reads.
#[derive(Clone, Copy, Debug, Default)]
pub struct Staleness;

impl Checker for Staleness {
    fn name(&self) -> &'static str {
        "staleness"
    }

    fn check(&self, history: &History) -> Verdict {
        let history = &*flatten(history);
        let log = Log::of(history)?;
        let mut judged = 0;
        for operation in history.operations() {
            let level = match &operation.request {
                Request::Get { level, .. } | Request::Scan { level, .. } => *level,
                _ => continue,
            };
            let Level::Follower { age_max_ms } = level else { continue };
            let Some(answer) = operation.answer() else { continue };
            let Some(age_ms) = answer.age_ms else { continue };
            if age_max_ms.is_some_and(|max| age_ms > max) {
                let text = format!("a bound above the one asked for: {operation:?}");
                return Err(Finding::Violation(text));
            }
            let single = [answer.point];
            let points = match &answer.output {
                Output::Scanned { points, .. } => points.as_slice(),
                _ => &single,
            };
            // A bound in whole milliseconds may have been rounded down by almost one.
            let since = operation.call.saturating_sub((age_ms + 1) * MS);
            for point in points {
                let floor = log.ranges.get(&point.range).map_or(0, |r| r.written.before(since));
                if point.revision < floor {
                    return Err(Finding::Violation(format!(
                        "older than {age_ms} ms: revision {floor} was acknowledged before; \
                         {operation:?}"
                    )));
                }
                judged += 1;
            }
        }
        Ok(judged)
    }
}
