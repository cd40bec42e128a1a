//! Compares the commands in a range's committed log with those that clients sent. The `Ledger` has
//! both, and the `Replay` has the result of running that log in the reference model.
//!
//! * Every acknowledged command is in the log, with the outcomes that the model gives.
//! * No command is in the log more often than it was sent without being refused.
//! * The range does not compact history that it has to keep.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use holdfast_kv::{Command, Operation};

use super::{Fate, Ledger, Replay};
use crate::check::{Finding, Verdict};

pub(super) fn judge(ledger: &Ledger, replay: &Replay) -> Verdict {
    let mut sent: BTreeMap<Bytes, usize> = BTreeMap::new();
    let mut acknowledged = Vec::new();
    for proposal in &ledger.proposals {
        let encoded = proposal.command.to_bytes();
        *sent.entry(encoded.clone()).or_default() +=
            usize::from(!matches!(proposal.fate, Fate::Failed));
        if let Fate::Applied { index, outcomes, .. } = &proposal.fate {
            acknowledged.push((*index, encoded, outcomes, &proposal.command));
        }
    }
    // Equal commands are matched with their executions in the order of the log.
    acknowledged.sort_by_key(|(index, ..)| *index);
    let mut matched = BTreeSet::new();
    for (index, encoded, outcomes, command) in &acknowledged {
        let executions = replay.executions.get(encoded).map_or(&[][..], |(_, all)| all);
        let mut candidates = executions.iter().enumerate().filter(|(_, e)| e.index <= *index);
        if !candidates.any(|(n, e)| e.outcomes == **outcomes && matched.insert((encoded, n))) {
            let last = executions.iter().rfind(|execution| execution.index <= *index);
            return Err(Finding::Violation(format!(
                "the outcome at index {index} is {outcomes:?}, but the log gives {:?}: {command:?}",
                last.map(|execution| &execution.outcomes)
            )));
        }
    }
    for (encoded, (command, executions)) in &replay.executions {
        match (compaction(command), sent.get(encoded)) {
            (None, Some(sent)) if executions.len() > *sent => {
                let count = executions.len();
                let text = format!("accepted {sent} times, but {count} in the log: {command:?}");
                return Err(Finding::Violation(text));
            }
            (Some(revision), None) => {
                check_retention(ledger, replay, revision, executions[0].clock_ms)?
            }
            _ => {}
        }
    }
    Ok(acknowledged.len())
}

/// Returns the revision of a command that compacts history.
pub(super) fn compaction(command: &Command) -> Option<u64> {
    match command.items.first()?.operation.as_ref()? {
        Operation::Compact(compact) => Some(compact.revision),
        _ => None,
    }
}

/// Checks that a compaction at range time `clock_ms` leaves the range's history readable.
fn check_retention(
    ledger: &Ledger,
    replay: &Replay,
    revision: u64,
    clock_ms: u64,
) -> Result<(), Finding> {
    let horizon_ms = clock_ms.saturating_sub(ledger.history.as_millis() as u64);
    let then = replay.ticks.iter().rfind(|tick| tick.clock_ms <= horizon_ms);
    let oldest = then.map_or(0, |tick| tick.revision);
    if revision <= oldest {
        return Ok(());
    }
    let history = ledger.history;
    Err(Finding::Violation(format!(
        "history was compacted to revision {revision}, but {history:?} reach back to {oldest}"
    )))
}
