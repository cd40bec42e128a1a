//! Changes after the run that every watcher must report.
//!
//! A watch that is refused or silent to the end delivers nothing wrong, and its history looks like
//! that of a watch for which there was nothing to report.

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

/// The watchers that have reported such a change.
#[derive(Debug, Default)]
pub(super) struct Farewell {
    /// Revision of the first change; 0 before it is known.
    from: AtomicU64,
    told: Mutex<BTreeSet<u32>>,
}

impl Farewell {
    /// Records that `watcher` has received `events`; `key` is the one that is changed.
    pub(super) fn note(&self, watcher: u32, key: &str, events: &[Event]) {
        let from = self.from.load(Ordering::Relaxed);
        let is_one = |event: &Event| event.key == key && event.revision() >= from;
        if from != 0 && events.iter().any(is_one) {
            self.told.lock().insert(watcher);
        }
    }
}

/// Changes the quiet key until every watcher has reported a change. A watcher may miss some of
/// them, because it begins at the present if it was away for too long.
///
/// # Errors
/// Names the watchers that reported none.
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
        missing.retain(|watcher| !farewell.told.lock().contains(watcher));
        if missing.is_empty() {
            return Ok(());
        }
    }
    Err(format!("watchers {missing:?} report no change"))
}
