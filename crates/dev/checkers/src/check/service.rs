//! Checks availability: requests succeed in time, watch events arrive in time, and no request is
//! rejected for a full disk unless a disk was full.
//!
//! The other checkers look for wrong responses. A store that rejects everything, or whose watches
//! stall, returns none. The limits here apply to runs in which one fault at a time affects a
//! minority of the nodes, so that clients can still reach a majority. The latency limit for puts
//! applies to runs without faults.
//!
//! A *silence* is a period in which a client keeps sending requests about a key and none succeeds.

use std::collections::BTreeMap;

use super::lineage::flatten;
use super::log::Log;
use super::{Checker, Finding, Verdict};
use crate::history::{History, Operation, Outcome, Request};

const NANOS_PER_MS: u64 = 1_000_000;
/// A pause between two requests about a key that is longer than this starts a new silence, in
/// milliseconds.
const GAP_MAX_MS: u64 = 5_000;

/// The availability limits of a run.
#[derive(Clone, Copy, Debug)]
pub struct Service {
    /// Longest time that a process may go without a response about a key, in milliseconds.
    pub silence_max_ms: u64,
    /// Highest latency of a put, in milliseconds.
    pub put_max_ms: u64,
    /// Longest time between the response to a change and its delivery by a watch, in milliseconds.
    pub event_late_max_ms: u64,
    /// Whether a disk may have been full during the run.
    pub had_full_disk: bool,
}

impl Checker for Service {
    fn name(&self) -> &'static str {
        "service"
    }

    fn check(&self, history: &History) -> Verdict {
        self.check_refusals(history)?;
        self.check_puts(history)?;
        Ok(self.check_silence(history)? + self.check_events(history)?)
    }
}

impl Service {
    fn check_refusals(&self, history: &History) -> Result<(), Finding> {
        if self.had_full_disk {
            return Ok(());
        }
        let is_wrong = |operation: &&Operation| match &operation.outcome {
            Outcome::Failed(why) => why.contains("disk") && why.contains("full"),
            _ => false,
        };
        match history.operations().find(is_wrong) {
            Some(operation) => {
                Err(Finding::violation(format!("no disk was full, but: {operation:?}")))
            }
            None => Ok(()),
        }
    }

    fn check_puts(&self, history: &History) -> Result<(), Finding> {
        let took_ms =
            |operation: &Operation| operation.back.saturating_sub(operation.call) / NANOS_PER_MS;
        let is_slow = |operation: &&Operation| {
            matches!(operation.request, Request::Put { .. }) && took_ms(operation) > self.put_max_ms
        };
        match history.operations().find(is_slow) {
            Some(put) => Err(Finding::violation(format!("{} ms for {put:?}", took_ms(put)))),
            None => Ok(()),
        }
    }

    /// Checks that a process that keeps sending requests about a key gets a response in time.
    fn check_silence(&self, history: &History) -> Verdict {
        // Start and end of the time without a response, by process and key.
        let mut silences: BTreeMap<(u32, &str), (u64, u64)> = BTreeMap::new();
        let mut judged = 0;
        for operation in history.operations() {
            // A client that waits for a lock depends on its holder.
            if matches!(operation.request, Request::Lock { .. }) {
                continue;
            }
            let Some(key) = operation.request.key() else { continue };
            let process_and_key = (operation.process, key);
            if operation.answer().is_some() {
                silences.remove(&process_and_key);
                judged += 1;
                continue;
            }
            let silence =
                silences.entry(process_and_key).or_insert((operation.call, operation.call));
            if operation.call.saturating_sub(silence.1) > GAP_MAX_MS * NANOS_PER_MS {
                silence.0 = operation.call;
            }
            silence.1 = operation.back;
            let silence_ms = silence.1.saturating_sub(silence.0) / NANOS_PER_MS;
            if silence_ms > self.silence_max_ms {
                return Err(Finding::violation(format!(
                    "for {silence_ms} ms process {} had no answer about {key}, at last {:?}",
                    operation.process, operation.outcome
                )));
            }
        }
        Ok(judged)
    }

    /// Checks that an event arrives in time after its change was acknowledged, or after its watch
    /// started.
    fn check_events(&self, history: &History) -> Verdict {
        let history = &*flatten(history);
        let log = Log::of(history)?;
        let begun: BTreeMap<u64, u64> = history.watches().map(|w| (w.id, w.at)).collect();
        let mut judged = 0;
        for batch in history.batches() {
            let Some(range) = log.ranges.get(&batch.range) else { continue };
            let begun = begun.get(&batch.watch).copied().unwrap_or(batch.at);
            for event in &batch.events {
                let Some(maker) = range.made.get(&event.revision()) else { continue };
                let answered = log.operations[*maker].back.max(begun);
                let late_ms = batch.at.saturating_sub(answered) / NANOS_PER_MS;
                if late_ms > self.event_late_max_ms {
                    return Err(Finding::violation(format!(
                        "watch {} told of {event:?} {late_ms} ms after it was answered",
                        batch.watch
                    )));
                }
                judged += 1;
            }
        }
        Ok(judged)
    }
}
