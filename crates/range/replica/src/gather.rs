//! Batching without a timer.
//!
//! A log entry or a read round costs a sync, or messages to every replica, however little it
//! carries. So on a busy node, as many commands or reads as possible should share one.
//!
//! The caller yields to the other tasks of its reactor (the thread that runs the replica). The
//! duration of a yield shows how busy the node is, because all other runnable tasks run meanwhile.
//! If it is close to zero, no other command is about to arrive, and the caller continues at once.

use std::time::Duration;

use holdfast_env::Clock;
use holdfast_runtime::account::only_others_wait;
use holdfast_runtime::yield_now;

/// Number of unconditional yields. In two yields, everything that has arrived, or arrives while
/// other tasks run, is read, decoded and queued. On a busy node that is a third more commands per
/// entry (CPU per put -10 to -20 %); on an idle one it costs two empty yields.
const YIELDS_MIN: usize = 2;
/// A yield shorter than this shows that the other tasks had almost no work.
const IDLE_YIELD: Duration = Duration::from_micros(20);
/// Longest time yielded to other tasks while they are busy; of the order of a sync, which a command
/// that comes too late has to wait for.
const YIELD_TIME_MAX: Duration = Duration::from_micros(1_500);

/// Yields to other tasks until they have nothing to do, for at most [`YIELD_TIME_MAX`] and the
/// yield that exceeds it. The work of other keyspaces is not worth waiting for.
pub(crate) async fn yield_until_idle(clock: &dyn Clock) {
    if only_others_wait() {
        return;
    }
    for _ in 0..YIELDS_MIN {
        yield_now().await;
    }
    let began = clock.monotonic();
    let mut last = began;
    while last.saturating_sub(began) < YIELD_TIME_MAX {
        yield_now().await;
        let now = clock.monotonic();
        if now.saturating_sub(last) < IDLE_YIELD {
            return;
        }
        last = now;
    }
}
