//! Gives an optimistic transaction priority in conflicts after it has lost.
//!
//! A client reads some keys, and sends a transaction that compares their revisions. If another
//! client has changed one meanwhile, the compares fail, and it reads them again. Its next request
//! would be the youngest in every queue, and could lose any number of times. So the coordinator
//! remembers since when a client has been losing on these keys. If its next request compares other
//! revisions of them, it gets a *head start*: it counts as older than it is. Among the clients that
//! have read the same state, the one that has lost for longest then usually commits.
//!
//! The state is in memory, and safety does not depend on it.

use std::collections::VecDeque;

use holdfast_env::lock::Mutex;
use holdfast_kv::command::{CompareTarget, Txn};
use holdfast_model::ClientId;
use prost::Message;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum number of losses that are remembered.
const LOSSES_MAX: usize = 1_024;
/// Milliseconds of losing for each millisecond of head start. Competitors arrive close together, so
/// a short one orders them. A long one would also delay reads and other transactions by as much.
const HEAD_START_DIVISOR: u64 = 8;
/// Maximum head start.
const HEAD_START_MS_MAX: u64 = 1_000;

/// The latest losses, newest first. A lock, because every thread coordinates requests.
#[derive(Default)]
pub(super) struct Losses(Mutex<VecDeque<Contender>>);

/// A transaction that compares revisions or digests.
#[derive(Clone, Copy)]
pub(super) struct Contender {
    client: ClientId,
    /// A hash of the compared keys and intervals.
    keys: u64,
    /// A hash of these with their revisions and digests.
    versions: u64,
    /// Wall time of the client's first request on these keys since its last success.
    since_ms: u64,
}

impl Losses {
    /// Returns the contender for `txn`, or `None` unless it compares revisions or digests.
    pub(super) fn contender(&self, client: ClientId, txn: &Txn, now_ms: u64) -> Option<Contender> {
        let mut compares = (txn.compares.iter())
            .filter(|it| {
                matches!(it.target, Some(CompareTarget::Revision(_) | CompareTarget::Digest(_)))
            })
            .peekable();
        compares.peek()?;
        let mut new = Contender { client, keys: 0, versions: 0, since_ms: now_ms };
        for compare in compares {
            new.keys = xxh3_64_with_seed(&compare.key, new.keys);
            new.versions = xxh3_64_with_seed(&compare.encode_to_vec(), new.versions);
        }
        // A client that repeats the same compares has not read again, and cannot win.
        let is_continued =
            |lost: &&Contender| lost.has_keys_of(&new) && lost.versions != new.versions;
        let since_ms = self.0.lock().iter().find(is_continued).map_or(now_ms, |lost| lost.since_ms);
        Some(Contender { since_ms, ..new })
    }

    /// Records whether the compares of `contender` have held.
    pub(super) fn record(&self, contender: Contender, has_won: bool) {
        let mut losses = self.0.lock();
        losses.retain(|lost| !lost.has_keys_of(&contender));
        if !has_won {
            losses.truncate(LOSSES_MAX - 1);
            losses.push_front(contender);
        }
    }
}

impl Contender {
    /// Returns the time by which its request counts as older.
    pub(super) fn head_start_ms(&self, now_ms: u64) -> u64 {
        (now_ms.saturating_sub(self.since_ms) / HEAD_START_DIVISOR).min(HEAD_START_MS_MAX)
    }

    fn has_keys_of(&self, other: &Self) -> bool {
        (self.client, self.keys) == (other.client, other.keys)
    }
}
