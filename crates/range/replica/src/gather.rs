//! Batching without a timer.
//!
//! A log entry and a read round cost a sync, or messages to every replica, however much they carry,
//! so on a busy node the more commands or reads share one the better. The length of a reactor turn
//! shows how busy the node is: it is the time that all other runnable tasks need. If it is close to
//! zero, no other command is about to arrive, and the caller goes on at once.

use std::time::Duration;

use holdfast_env::Clock;
use holdfast_runtime::yield_now;

/// Turns that are always yielded. In two turns everything that has already arrived, or arrives
/// while other tasks run, is read, decoded and queued: on a busy node that is a third more commands
/// per entry (CPU per put -10 to -20 %), on an idle one it costs two empty turns.
const TURNS_MIN: usize = 2;
/// A turn shorter than this did next to no work.
const IDLE_TURN: Duration = Duration::from_micros(20);
/// Longest time yielded to other tasks while their turns are not idle; of the order of a sync,
/// which a command that comes too late has to wait for.
const GATHER_MAX: Duration = Duration::from_micros(1_500);

/// Yields to other tasks until they have nothing to do, for at most [`GATHER_MAX`] and
/// the turn in which it ends.
pub(crate) async fn gather(clock: &dyn Clock) {
    for _ in 0..TURNS_MIN {
        yield_now().await;
    }
    let began = clock.monotonic();
    let mut last = began;
    while last.saturating_sub(began) < GATHER_MAX {
        yield_now().await;
        let now = clock.monotonic();
        if now.saturating_sub(last) < IDLE_TURN {
            return;
        }
        last = now;
    }
}
