//! Legacy rules for transactions, from before they could cross ranges (shards).
//!
//! Until an upgrade is finalized, a replica must apply entries exactly as the previous release
//! does. A range's *apply version* selects the rules. Below version 4, a transaction runs in a
//! single range, and a split must not change its result. So a keyspace that may split always
//! behaves as if it had eight fixed ranges, each with an *eighth* of all key hashes.
//!
//! Example: a transaction writes `a`, whose hash is in eighth 7. It also scans the prefix `{b}/`.
//! Of a key with a `{tag}` only the tag is hashed, so all those keys are in one eighth, say 2. With
//! eight ranges, the scan runs in the range of `a` and finds nothing. So it must also find nothing
//! while a single range still has both eighths.
//!
//! A key's hash is its *position*, and the positions that a range owns are its *span*.
//!
//! This module can be deleted once every supported release has apply version 4.

use holdfast_model::{Span, position};

use super::Applier;
use super::span_overlap::PositionVisitor;
use crate::command::{Item, RangeRead, SessionTag, Txn, TxnOperation, User, tag_position};
use crate::sessions::DedupResult;
use crate::split_hazards::eighth;
use crate::{Outcome, Result};

/// The eighths that contain the keys that a transaction names individually, not by an interval. Bit
/// `i` is set if a key is in eighth `i`. A scan within a `{tag}` of any other eighth returns no
/// keys.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyEighths(u8);

impl KeyEighths {
    /// Returns the eighths of the keys in all branches of `txn`. Cost: one hash per key.
    pub fn of(txn: &Txn) -> Self {
        let compared = txn.compares.iter().filter(|compare| !compare.is_of_interval());
        let mut bits = compared.fold(0, |bits, compare| bits | eighth_bit(&compare.key));
        for step in txn.success.iter().chain(&txn.failure) {
            bits |= match &step.operation {
                Some(TxnOperation::Get(get)) => eighth_bit(&get.key),
                Some(TxnOperation::Put(put)) => eighth_bit(&put.key),
                Some(TxnOperation::Delete(delete)) => eighth_bit(&delete.key),
                Some(TxnOperation::Increment(increment)) => eighth_bit(&increment.key),
                Some(TxnOperation::Txn(nested)) => Self::of(nested).0,
                Some(
                    TxnOperation::Range(_) | TxnOperation::DeleteRange(_) | TxnOperation::Lease(_),
                )
                | None => 0,
            };
        }
        Self(bits)
    }

    /// Whether the transaction has keys, and `read` lies within a `{tag}` of another eighth.
    pub fn excludes(self, read: &RangeRead) -> bool {
        self.0 != 0
            && !read.covers_all
            && tag_position(&read.start, &read.end).is_some()
            && self.0 & eighth_bit(&read.start) == 0
    }
}

fn eighth_bit(key: &[u8]) -> u8 {
    1 << eighth(position(key))
}

// `Applier` is the state of a range (one shard) while a batch of log entries is applied.
impl Applier<'_> {
    /// Returns the eighths to which the range limits the reads of a legacy transaction.
    pub(super) fn eighths_of(&self, txn: &Txn) -> KeyEighths {
        if self.may_split() { KeyEighths::of(txn) } else { KeyEighths::default() }
    }

    /// Flags the eighth of `txn` if a split could put its keys into different ranges, after which
    /// it could no longer run. The flag blocks automatic splits of that eighth.
    pub(super) fn flag_if_separable(&mut self, txn: &Txn, eighths: KeyEighths) {
        // The visitor finds the `first` position of the transaction, and whether a split could
        // separate another from it. Without single keys, it uses the starts of the intervals.
        let mut visitor = PositionVisitor {
            has_only_intervals: eighths.0 == 0,
            ..PositionVisitor::new(Span::ALL)
        };
        visitor.txn(txn, eighths);
        if visitor.is_separable
            && let Some(position) = visitor.first
        {
            self.buffer.split_hazards.flag_transaction(position);
        }
    }

    /// Refuses an item (one operation of a request) with a key outside the span, and changes
    /// nothing. `tag` identifies the client's session, which stores the results of its writes for
    /// retries. It is unrelated to a `{tag}`.
    ///
    /// The exception is the retry of a transaction that ran before a split divided its keys. No
    /// range can run it again, and a refusal would make its client believe that it never ran. It
    /// gets its stored outcome without the results of its steps, for which no key has to be read.
    pub(super) fn foreign_item(
        &mut self,
        tag: &SessionTag,
        item: &Item,
        user: Option<&User>,
    ) -> Result<Outcome> {
        if !self.allows_cross_range()
            // Some key is still in this range, and the client's session has a result for this item.
            && let (Some(client), Some(operation)) = (tag.client_id(), &item.operation)
            && self.span_overlap(operation).has_own
            && self.sessions.belongs_to(client, user.map(|user| &user.name))
            && let payload = operation.payload_hash_in(&mut self.buffer.arena)
            && let Ok(DedupResult::Duplicate(cached)) =
                self.sessions.deduplicate(client, item.seq, payload)
        {
            return self.replay_result(&cached, operation);
        }
        Ok(Outcome::Refused(self.wrong_span()))
    }
}
