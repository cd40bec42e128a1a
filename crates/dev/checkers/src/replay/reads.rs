//! Checks the content and the freshness of reads, and the events of watches. The `Ledger` has what
//! clients observed, and the `Replay` has the result of running the range's committed log in the
//! reference model.

use std::time::Duration;

use super::model::is_alive;
use super::{Clocks, Fate, Freshness, Ledger, Read, Replay, Shown, Watch, same};
use crate::check::{Finding, Verdict};

pub(super) fn judge(ledger: &Ledger, replay: &Replay, clocks: &Clocks) -> Verdict {
    let floors = floors(ledger);
    for read in &ledger.reads {
        check_content(read, replay)?;
        freshness(read, &floors, clocks)?;
    }
    for watch in &ledger.watches {
        check_events(watch, replay)?;
    }
    Ok(ledger.reads.len() + ledger.watches.len())
}

/// Returns the times of acknowledgements, each with the highest revision acknowledged by then.
fn floors(ledger: &Ledger) -> Vec<(Duration, u64)> {
    let acknowledged = ledger.proposals.iter().filter_map(|proposal| match proposal.fate {
        Fate::Applied { back, revision, .. } => Some((back, revision)),
        _ => None,
    });
    let mut floors: Vec<_> = acknowledged.collect();
    floors.sort_unstable();
    let mut highest = 0;
    for (_, revision) in &mut floors {
        highest = highest.max(*revision);
        *revision = highest;
    }
    floors
}

fn check_content(read: &Read, replay: &Replay) -> Result<(), Finding> {
    let model = &replay.model;
    if read.revision > model.revision {
        return Err(Finding::Violation(format!("the log ends before {read:?}")));
    }
    if !replay.clocks_ms.contains(&read.clock_ms) {
        return Err(Finding::Violation(format!("no entry has the range time of {read:?}")));
    }
    let (shown, expected) = match &read.shown {
        Shown::Key(key, shown) => {
            (shown, model.at(key, read.revision).filter(|entry| is_alive(entry, read.clock_ms)))
        }
        Shown::Past(key, revision, shown) => (shown, model.at(key, *revision)),
        Shown::Lock(name, state) => {
            let mut known =
                replay.holders.get(&(read.revision, read.clock_ms)).into_iter().flatten();
            let shown = (state.owner.clone(), state.token.0);
            if known.any(|holders| holders.get(name).cloned().unwrap_or_default() == shown) {
                return Ok(());
            }
            return Err(Finding::Violation(format!("the log gives another holder than {read:?}")));
        }
    };
    same(format_args!("the result of {read:?}"), &shown.as_ref(), &expected)
}

fn freshness(read: &Read, floors: &[(Duration, u64)], clocks: &Clocks) -> Result<(), Finding> {
    let age = match read.freshness {
        _ if matches!(read.shown, Shown::Past(..)) => return Ok(()),
        Freshness::Follower { max: Some(max), bound, .. } if bound > max => {
            return Err(Finding::Violation(format!("the bound exceeds the requested: {read:?}")));
        }
        Freshness::Linearizable => Some(Duration::ZERO),
        _ if clocks.may_stop => None,
        Freshness::Lease => Some(Duration::ZERO),
        // Only a bound that no read relied on may depend on wall clocks.
        Freshness::Follower { max: None, is_clock_based: true, .. } => None,
        Freshness::Follower { bound, .. } => Some(bound),
    };
    let since = age.map_or(Duration::ZERO, |age| read.call.saturating_sub(age));
    let before = &floors[..floors.partition_point(|(back, _)| *back < since)];
    let due = before.last().map_or(0, |(_, revision)| *revision).max(read.at_least);
    if read.revision < due {
        return Err(Finding::Violation(format!("stale read, revision {due} is due: {read:?}")));
    }
    Ok(())
}

fn check_events(watch: &Watch, replay: &Replay) -> Result<(), Finding> {
    let covered = watch.from..=watch.upto;
    let mut due = replay.model.changes.iter().filter(|(revision, ..)| covered.contains(revision));
    let what = format!("the next event of a watch from revision {}", watch.from);
    for delivered in &watch.changes {
        same(format_args!("{what}"), &Some(delivered), &due.next())?;
    }
    same(format_args!("{what}"), &None, &due.next())
}
