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
use holdfast_kv::command::{Compare, CompareTarget, Txn};
use holdfast_model::{ClientId, KeyspaceId};
use prost::Message;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum number of losses that are remembered.
const LOSSES_MAX: usize = 1_024;
/// Time after which a loss is forgotten. The SDKs pause for up to 4 s before they try again.
const LOSS_AGE_MS_MAX: u64 = 5_000;
/// Milliseconds of losing for each millisecond of head start. Competitors arrive close together, so
/// a short one orders them. A long one would also delay all other requests by as much.
const HEAD_START_DIVISOR: u64 = 8;
/// Maximum head start.
const HEAD_START_MS_MAX: u64 = 1_000;

/// The latest losses with their wall times, newest first. A lock, because every thread coordinates
/// requests.
#[derive(Default)]
pub(super) struct Losses(Mutex<VecDeque<(Contender, u64)>>);

/// A transaction that compares revisions.
#[derive(Clone, Copy)]
pub(super) struct Contender {
    client: ClientId,
    /// A hash of the keyspace and the compared keys.
    keys: u64,
    /// A hash of the compares.
    compares: u64,
    /// Wall time of the first of the client's consecutive losses on these keys.
    since_ms: u64,
    /// The time by which this request counts as older.
    pub head_start_ms: u64,
}

impl Losses {
    /// Returns the contender for `txn`, or `None` unless it compares revisions.
    ///
    /// A transaction that compares a digest is none either. It gives way after any wait, so it
    /// would gain nothing from wounding a rival.
    pub(super) fn contender(
        &self,
        client: ClientId,
        keyspace: KeyspaceId,
        txn: &Txn,
        now_ms: u64,
    ) -> Option<Contender> {
        let is_of_revision = |it: &&Compare| matches!(it.target, Some(CompareTarget::Revision(_)));
        let mut revisions = txn.compares.iter().filter(is_of_revision).peekable();
        revisions.peek().filter(|_| !txn.compares_digest())?;
        let mut new =
            Contender { client, keys: keyspace.0, compares: 0, since_ms: now_ms, head_start_ms: 0 };
        for compare in revisions {
            new.keys = xxh3_64_with_seed(&compare.key, new.keys);
            new.compares = xxh3_64_with_seed(&compare.encode_to_vec(), new.compares);
        }
        let mut losses = self.0.lock();
        while losses.back().is_some_and(|(_, at_ms)| now_ms.abs_diff(*at_ms) > LOSS_AGE_MS_MAX) {
            losses.pop_back();
        }
        if let Some((lost, _)) = losses.iter().find(|(lost, _)| lost.has_keys_of(&new)) {
            new.since_ms = lost.since_ms;
            // A client that repeats its compares has not read again, and will probably lose again.
            if lost.compares != new.compares {
                let losing_ms = now_ms.saturating_sub(lost.since_ms);
                new.head_start_ms = (losing_ms / HEAD_START_DIVISOR).min(HEAD_START_MS_MAX);
            }
        }
        Some(new)
    }

    /// Records whether the compares of `contender` have held.
    pub(super) fn record(&self, contender: Contender, has_won: bool, now_ms: u64) {
        let mut losses = self.0.lock();
        losses.retain(|(lost, _)| !lost.has_keys_of(&contender));
        if !has_won {
            losses.truncate(LOSSES_MAX - 1);
            losses.push_front((contender, now_ms));
        }
    }
}

impl Contender {
    fn has_keys_of(&self, other: &Self) -> bool {
        (self.client, self.keys) == (other.client, other.keys)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the head start of a request that compares a key with `revision`, and loses.
    fn lose(losses: &Losses, keyspace: u64, revision: u64, now_ms: u64) -> u64 {
        let target = Some(CompareTarget::Revision(revision));
        let compares = vec![Compare { key: "k".into(), target, ..Compare::default() }];
        let txn = Txn { compares, ..Txn::default() };
        let contender = losses.contender(ClientId(7), KeyspaceId(keyspace), &txn, now_ms).unwrap();
        losses.record(contender, false, now_ms);
        contender.head_start_ms
    }

    #[test]
    fn head_start_grows_up_to_its_limit_while_a_client_reads_again_and_loses() {
        let losses = Losses::default();
        assert_eq!(lose(&losses, 1, 1, 0), 0);
        assert_eq!(lose(&losses, 1, 2, 800), 100);
        assert_eq!(lose(&losses, 1, 2, 1_600), 0, "the same compares");
        assert_eq!(lose(&losses, 2, 3, 2_400), 0, "another keyspace");
        assert_eq!(lose(&losses, 1, 3, 4_800), 600);
        assert_eq!(lose(&losses, 1, 4, 9_600), HEAD_START_MS_MAX);
        assert_eq!(lose(&losses, 1, 5, 9_601 + LOSS_AGE_MS_MAX), 0, "the client had given up");
    }
}
