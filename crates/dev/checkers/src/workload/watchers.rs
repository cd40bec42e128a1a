//! The watch workload. Each watcher follows all keys, or only the *quiet key*, which rarely
//! changes. It cancels its watch now and then and resumes where it stopped. If that history is
//! compacted, it restarts at the current revision.

use std::time::Duration;

use holdfast_env::sim::Random;
use holdfast_runtime::{sleep, timeout};

use super::{Actor, Workload};
use crate::history::{Batch, Record, Request, Watch};
use crate::kv::{WatchEnd, WatchStart, Watching};

/// After the run, a watch ends once it has delivered no events for this long.
const QUIET: Duration = Duration::from_secs(2);
/// Interval at which a watcher checks whether the run is over.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Pause after a failure.
const PAUSE: Duration = Duration::from_millis(100);
/// Maximum number of watches of one watcher.
const STARTS_MAX: usize = 10_000;
/// Maximum number of batches of one watch.
const BATCHES_MAX: usize = 1_000_000;

/// Percentage of watches that are preceded by a burst of other watches.
const BURST_PERCENT: u8 = 5;
/// Number of watches in a burst: more than a simulated range accepts if its limits are lowered.
const BURST_WATCHES: usize = 8;
/// Time after which the next watch of a burst counts as rejected.
const BURST_TIMEOUT: Duration = Duration::from_secs(2);

/// The key that rarely changes, and that some watchers follow alone.
pub(super) const QUIET_KEY: &str = "quiet/";
/// Longest pause between two changes of the quiet key, in milliseconds.
const QUIET_PAUSE_MAX_MS: u64 = 8_000;
/// Number of times per pause that the writer of the quiet key checks whether the run is over.
const QUIET_POLLS: u32 = 20;

/// Writes the quiet key. Between two of its versions many other keys change, and history is
/// compacted.
pub(super) async fn write_quiet_key(workload: &Workload, mut actor: Actor) {
    for _ in workload.rounds(workload.plan.operations) {
        let value = actor.value();
        actor.ask(Request::put(workload.quiet_key(), value)).await;
        let pause = Duration::from_millis(actor.below(QUIET_PAUSE_MAX_MS));
        for _ in workload.rounds(QUIET_POLLS) {
            sleep(pause / QUIET_POLLS).await;
        }
    }
}

/// The position from which a watcher continues.
enum Cursor {
    /// The beginning of history.
    Beginning,
    /// After the last batch of an earlier watch, by its id and token.
    After(u64, Vec<u8>),
    /// The present, because earlier history is compacted.
    Now,
}

/// Runs one watcher. Watcher 0 sees everything, 1 leaves out deletes, 2 leaves out puts, and so on
/// in turn. Some follow only the quiet key.
pub(super) async fn watch(workload: &Workload, mut random: Random, number: u32) {
    let follows_quiet_key = random.chance(30);
    let mut cursor = Cursor::Beginning;
    for _ in 0..STARTS_MAX {
        let start = start_at(workload, &cursor, number, follows_quiet_key);
        if random.chance(BURST_PERCENT) {
            open_burst(workload, &start).await;
        }
        let mut watching = match workload.kv.watch(&start).await {
            Ok(watching) => watching,
            Err(_) if workload.is_over() => return,
            Err(end) => {
                if matches!(end, WatchEnd::Compacted(_)) {
                    cursor = Cursor::Now;
                }
                sleep(PAUSE).await;
                continue;
            }
        };
        let id = workload.recorder.unique();
        workload.recorder.push(Record::Watch(Watch {
            id,
            at: workload.recorder.now(),
            key: start.key,
            is_prefix: start.is_prefix,
            from: start.from,
            resumes: if let Cursor::After(id, _) = &cursor { Some(*id) } else { None },
            no_puts: start.no_puts,
            no_deletes: start.no_deletes,
            previous: true,
        }));
        let followed = follow(workload, &mut random, (number, id), watching.as_mut()).await;
        cursor = match followed.end {
            End::RunOver => return,
            End::Compacted => Cursor::Now,
            End::Broken => match (followed.token, cursor) {
                (Some(token), _) => Cursor::After(id, token),
                // No batch arrived: the next watch resumes this one at the position where this one
                // began.
                (None, Cursor::After(_, token)) => Cursor::After(id, token),
                (None, cursor) => cursor,
            },
        };
    }
}

/// Opens more watches at once than the range may accept, and closes them.
async fn open_burst(workload: &Workload, start: &WatchStart) {
    let mut open = Vec::new();
    while open.len() < BURST_WATCHES && !workload.is_over() {
        let Ok(Ok(mut watching)) = timeout(BURST_TIMEOUT, workload.kv.watch(start)).await else {
            return;
        };
        // Some clients report a rejected watch only on the first read from it.
        if let Ok(Err(_)) = timeout(POLL_INTERVAL, watching.next()).await {
            return;
        }
        open.push(watching);
    }
}

fn start_at(
    workload: &Workload,
    cursor: &Cursor,
    number: u32,
    follows_quiet_key: bool,
) -> WatchStart {
    let key = if follows_quiet_key { workload.quiet_key() } else { workload.plan.prefix.clone() };
    WatchStart {
        key,
        is_prefix: !follows_quiet_key,
        from: if matches!(cursor, Cursor::Beginning) { Some(1) } else { None },
        resume: if let Cursor::After(_, token) = cursor { Some(token.clone()) } else { None },
        no_puts: number % 3 == 2,
        no_deletes: number % 3 == 1,
    }
}

/// The reason why a watcher stopped following a watch.
enum End {
    /// The run is over and no more events are expected.
    RunOver,
    /// The changes that the watch needs next are compacted.
    Compacted,
    /// The watcher or the store interrupted it.
    Broken,
}

/// The result of following a watch.
struct Followed {
    /// The resume token of the last batch, if there was one.
    token: Option<Vec<u8>>,
    end: End,
}

/// Records the batches of a watch until it ends or is cancelled. `number` identifies the watcher.
async fn follow(
    workload: &Workload,
    random: &mut Random,
    (number, id): (u32, u64),
    watching: &mut dyn Watching,
) -> Followed {
    let mut token = None;
    let mut quiet = Duration::ZERO;
    // About half of the watches are cancelled after some batches.
    let batches = if random.chance(50) { 1 + random.below(20) } else { BATCHES_MAX as u64 };
    let mut taken = 0;
    while taken < batches || workload.is_over() {
        let mut next = watching.next();
        let delivered = loop {
            match timeout(POLL_INTERVAL, &mut next).await {
                Ok(delivered) => break delivered,
                Err(_) if workload.is_over() && quiet >= QUIET => {
                    return Followed { token, end: End::RunOver };
                }
                Err(_) => quiet += POLL_INTERVAL,
            }
        };
        let batch = match delivered {
            Ok(batch) => batch,
            Err(_) if workload.is_over() => return Followed { token, end: End::RunOver },
            Err(end) => {
                sleep(PAUSE).await;
                let is_compacted = matches!(end, WatchEnd::Compacted(_));
                let end = if is_compacted { End::Compacted } else { End::Broken };
                return Followed { token, end };
            }
        };
        // Progress notifications never stop arriving, so they count as quiet time.
        quiet = if batch.events.is_empty() { quiet + POLL_INTERVAL } else { Duration::ZERO };
        taken += 1;
        token = Some(batch.token);
        workload.farewell.note(number, &workload.quiet_key(), &batch.events);
        workload.recorder.push(Record::Batch(Batch {
            watch: id,
            at: workload.recorder.now(),
            range: batch.range,
            revision: batch.revision,
            events: batch.events,
        }));
        if workload.is_over() && quiet >= QUIET {
            return Followed { token, end: End::RunOver };
        }
    }
    Followed { token, end: End::Broken }
}
