//! The final check that watches are still alive: after the run, one key is changed until every
//! watcher has reported a change.
//!
//! A watch that is rejected or stalls until the end delivers nothing wrong. Without this check, its
//! history would look like that of a watch that had nothing to report.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_runtime::sleep;
use parking_lot::Mutex;

use super::{Actor, Workload};
use crate::history::{Event, Request};

/// Pause between two changes.
const PAUSE: Duration = Duration::from_millis(200);
/// Maximum number of changes: those of a minute.
const CHANGES_MAX: u32 = 300;

/// The watchers that have reported one of the final changes.
#[derive(Debug, Default)]
pub(super) struct Farewell {
    /// Revision of the first change; 0 before it is known.
    from: AtomicU64,
    reported: Mutex<BTreeSet<u32>>,
}

impl Farewell {
    /// Records that `watcher` has received `events`; `key` is the one that is changed.
    pub(super) fn note(&self, watcher: u32, key: &str, events: &[Event]) {
        let from = self.from.load(Ordering::Relaxed);
        let is_final_change = |event: &Event| event.key == key && event.revision() >= from;
        if from != 0 && events.iter().any(is_final_change) {
            self.reported.lock().insert(watcher);
        }
    }
}

/// Changes the quiet key, which all watchers cover, until each has reported a change. A watcher may
/// miss some changes, because it restarts at the current revision after a compaction.
///
/// # Errors
/// Lists the watchers that reported none.
pub(super) async fn bid(workload: &Workload, mut actor: Actor) -> Result<(), String> {
    let key = workload.quiet_key();
    let farewell = &workload.farewell;
    let mut missing: BTreeSet<u32> = (0..workload.plan.watchers).collect();
    for _ in 0..CHANGES_MAX {
        let value = actor.value();
        let written = actor.answer(Request::put(key.clone(), value)).await;
        if let Some(answer) = written
            && farewell.from.load(Ordering::Relaxed) == 0
        {
            farewell.from.store(answer.point.revision, Ordering::Relaxed);
        }
        // Some watchers leave out puts.
        actor.ask(Request::delete(key.clone())).await;
        sleep(PAUSE).await;
        missing.retain(|watcher| !farewell.reported.lock().contains(watcher));
        if missing.is_empty() {
            return Ok(());
        }
    }
    Err(format!("watchers {missing:?} report no change"))
}
