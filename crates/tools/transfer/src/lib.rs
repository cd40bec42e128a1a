//! The bulk import and export commands, `holdfast load` and `holdfast dump`.
//!
//! In a load, `source` reads records from a file, `queues` groups them into batches by range
//! (shard), `send` writes each batch, and `progress` records how far the load has come.
//!
//! Owns: the formats of files, the order of writes, the progress of a load.
//! Must never know: other commands, how a server works inside.
//! Invariants:
//! * Of all lines with the same key, the last one wins.
#![allow(clippy::disallowed_methods, clippy::disallowed_types)]

pub mod args;
mod cells;
mod columns;
mod csv;
mod detect;
mod document;
mod dump;
mod format;
mod lines;
mod load;
mod progress;
mod queues;
mod quotes;
mod scanner;
mod send;
mod source;
mod split;
mod table;
#[cfg(test)]
mod testing;
mod text;
mod unsupported;
mod utf16;

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use holdfast_client::Error;
use holdfast_model::millis;

pub use dump::run as dump;
pub use format::Format;
pub use load::run as load;

/// Pause before the next attempt.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of retries of a throttled batch or page. They add up to more than an hour.
const THROTTLED_RETRIES_MAX: u32 = 10_000;

/// Returns the delay before a retry if `error` means that the cluster throttled the request. A
/// transfer slows down to the rate limit of its keyspace instead of failing.
fn throttle_delay(error: &Error) -> Option<Duration> {
    match error {
        Error::Overloaded { retry_after, .. } => Some(RETRY_DELAY.max(*retry_after)),
        _ => None,
    }
}

/// Returns the wall time in milliseconds since the Unix epoch.
fn wall_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    millis(since)
}
