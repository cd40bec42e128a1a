//! Checks that a run did enough work for a pass to mean something.
//!
//! A run in which hardly any request was sent, every request failed, or the fault never took effect
//! passes every other checker. It proves nothing, and fails here.

use std::collections::BTreeMap;

use super::{CUT_PROCESS, Checker, Finding, Verdict};
use crate::history::{History, Record};

/// The minimum evidence that a run must provide.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    /// Operations that got a response.
    pub answered_min: usize,
    /// Percentage of operations that got a response.
    pub answered_percent_min: usize,
    /// Operations that got a response during each fault.
    pub answered_per_fault_min: usize,
    /// Faults that took effect.
    pub faults_min: usize,
    /// Events that watches delivered.
    pub events_min: usize,
}

impl Default for Quota {
    fn default() -> Self {
        Self {
            answered_min: 100,
            answered_percent_min: 50,
            answered_per_fault_min: 0,
            faults_min: 0,
            events_min: 0,
        }
    }
}

/// Checks that a history meets a [`Quota`].
#[derive(Clone, Copy, Debug, Default)]
pub struct Evidence(pub Quota);

impl Checker for Evidence {
    fn name(&self) -> &'static str {
        "evidence"
    }

    fn check(&self, history: &History) -> Verdict {
        let quota = self.0;
        let all = history.operations().count();
        let answered = history.operations().filter(|o| o.answer().is_some()).count();
        require_at_least("answered operations", answered, quota.answered_min)?;
        require_at_least(
            "answered operations of a hundred",
            answered * 100 / all.max(1),
            quota.answered_percent_min,
        )?;
        let events = history.batches().map(|batch| batch.events.len()).sum();
        require_at_least("events", events, quota.events_min)?;
        let mut faults = 0;
        for record in &history.records {
            let Record::Fault(fault) = record else { continue };
            if !fault.installed {
                return Err(Finding::Undecided(format!("never took place: {fault:?}")));
            }
            let during = history.operations().filter(|operation| {
                operation.answer().is_some()
                    && operation.call >= fault.from
                    && operation.back <= fault.to
            });
            require_at_least(&fault.name, during.count(), quota.answered_per_fault_min)?;
            faults += 1;
        }
        require_at_least("faults", faults, quota.faults_min)?;
        processes_are_sequential(history)?;
        Ok(answered)
    }
}

fn require_at_least(what: &str, found: usize, needed: usize) -> Result<(), Finding> {
    if found >= needed {
        return Ok(());
    }
    Err(Finding::Undecided(format!("{what}: {found} where {needed} are needed")))
}

/// Checks that each process has one request at a time, except for the items of a batch, which are
/// sent together. A history that shows otherwise was recorded wrongly and proves nothing.
fn processes_are_sequential(history: &History) -> Result<(), Finding> {
    let mut last: BTreeMap<u32, (u64, u64)> = BTreeMap::new();
    for operation in history.operations() {
        let span = (operation.call, operation.back);
        if span.0 > span.1 {
            return Err(Finding::Undecided(format!("ended before it began: {operation:?}")));
        }
        // Scheduled backups take several cuts concurrently, all under one process number.
        if operation.process != CUT_PROCESS
            && let Some(known) = last.insert(operation.process, span)
            && known != span
            && known.1 > span.0
        {
            return Err(Finding::Undecided(format!("asked two things at once: {operation:?}")));
        }
    }
    Ok(())
}
