//! The time that a coordinator waits for the votes of an attempt.
//!
//! A timeout releases the claims of an attempt whose other ranges may have no leader. But a vote is
//! a commit, so with slow syncs a fixed limit would abort the first attempts of every request.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use holdfast_kv::command::{Txn, TxnOperation};
use holdfast_model::millis;
use prost::Message;

/// Time for the votes of the first attempt. It doubles after each timeout.
const VOTE_WAIT: Duration = Duration::from_secs(1);
/// Added to that time for each MiB of the request.
const VOTE_WAIT_PER_MIB: Duration = Duration::from_millis(500);
/// Added if the request deletes an interval, since a part tries that on up to 100,000 keys.
const VOTE_WAIT_DELETION: Duration = Duration::from_secs(4);
/// Most that is added because recent votes were slow.
const VOTE_WAIT_SLOW_MAX: Duration = Duration::from_secs(4);

/// The latency of the slowest recent vote that a node has received, milliseconds.
#[derive(Default)]
pub(crate) struct VoteLatency(AtomicU64);

impl VoteLatency {
    /// Notes the latency of a vote. A slow one counts an eighth less with each later one.
    pub(super) fn note(&self, latency: Duration) {
        let earlier_ms = self.0.load(Ordering::Relaxed) * 7 / 8;
        self.0.store(earlier_ms.max(millis(latency.min(VOTE_WAIT_SLOW_MAX))), Ordering::Relaxed);
    }

    /// Returns the time for the votes of the first attempt of `txn`.
    pub(super) fn first_wait(&self, txn: &Txn) -> Duration {
        let mib = u32::try_from(txn.encoded_len() >> 20).unwrap_or(u32::MAX);
        let deletes = txn.operations().any(|step| matches!(step, TxnOperation::DeleteRange(_)));
        let recent = Duration::from_millis(self.0.load(Ordering::Relaxed));
        VOTE_WAIT
            + VOTE_WAIT_PER_MIB * mib
            + VOTE_WAIT_DELETION * u32::from(deletes)
            + (2 * recent).min(VOTE_WAIT_SLOW_MAX)
    }
}
