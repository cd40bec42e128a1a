//! Applies the split of a range (one shard) into two.
//!
//! A range owns a *span* of the hash ring. In a split, the *parent* keeps the lower half of its
//! span, and a new range, the *child*, gets the upper half. Both get the next *epoch*, by which
//! outdated routes are recognized.
//!
//! Suppose that entry 500 splits range 7, at epoch 1, and creates range 12. Each replica runs this
//! code twice on the state after entry 499. With [`SplitHalf::Child`], it computes the initial
//! state of range 12. With [`SplitHalf::Parent`], it applies the entry to range 7. Both are then at
//! epoch 2, and continue from the same revision and range time (the replicated clock).
//!
//! Only metadata records change, and no key is copied. Both halves still store all keys, and each
//! skips those of the other.
//!
//! A split is refused while the range has a prepared two-phase commit, or if it could separate a
//! lock, or before apply version 5 a key, from its lease. `SplitHazards` counts such attachments
//! for each eighth of the ring. One within its lease's eighth blocks only a split of that eighth
//! itself, not a split between two eighths. One in another eighth than its lease blocks every
//! split.

use bytes::Bytes;
use holdfast_env::defect;
use holdfast_lsm::Family;
use holdfast_model::{LeaseId, LogIndex, RangeEpoch, RangeId, Span, position};

use super::{Applier, OpResult, into_outcome};
use crate::command::Split;
use crate::decode::SplitEntry;
use crate::records::{
    Attachment, SPLIT, attachment_from_key, attachments_of, encode_record, lease_from_key,
    lease_key,
};
use crate::runs::LeaderRuns;
use crate::split_hazards::{SplitHazards, crosses_eighths};
use crate::write_buffer::Visit;
use crate::{Lineage, Outcome, RangeConfig, Refusal, Result, SplitObstacle, SplitOrigin, validate};

/// The range for which a split is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SplitHalf {
    /// It keeps its id and the lower half.
    Parent,
    /// It gets the upper half.
    Child,
}

// `Applier` is the state of a range (one shard) while a batch of log entries is applied. An
// `OpResult` fails with a `Refusal` for the client, or with a storage error.
impl Applier<'_> {
    /// Applies the entry at `index` for one half. `membership` is the index of the last membership
    /// entry before it.
    pub fn split_entry(
        &mut self,
        entry: &SplitEntry,
        index: LogIndex,
        membership: Option<LogIndex>,
        half: SplitHalf,
    ) -> Result<Outcome> {
        // The entry carries the leader's range time, and its lag behind wall time.
        self.begin_entry(index.0, entry.stamp_ms, entry.lag_ms);
        into_outcome(self.split(&entry.split, membership, half))
    }

    fn split(
        &mut self,
        split: &Split,
        membership: Option<LogIndex>,
        half: SplitHalf,
    ) -> OpResult<Outcome> {
        let parent = self.require_config()?;
        let (lower, upper) = self.halves(parent, split, membership)?;
        let epoch = RangeEpoch(parent.epoch.0.saturating_add(1));
        let (child, index) = (RangeId(split.child_range), LogIndex(self.index));
        let (range, span, lineage) = match half {
            SplitHalf::Parent => {
                let (child, split_index) = (Some(child), Some(index));
                (parent.range, lower, Lineage { child, split_index, ..self.lineage })
            }
            SplitHalf::Child => {
                let birth =
                    SplitOrigin { parent: parent.range, index, clock_ms: self.buffer.clock_ms };
                (child, upper, Lineage { birth: Some(birth), ..Lineage::default() })
            }
        };
        // The child has a log of its own, so it drops the list of the leaders that wrote the
        // parent's log.
        if half == SplitHalf::Child && !self.runs.runs.is_empty() {
            self.set_runs(LeaderRuns::default());
        }
        // The size of this half's live data. `set_config` resets the count.
        let tally = self.tally.of_half(half);
        self.set_config(RangeConfig { range, span, epoch, ..parent });
        self.tally = tally;
        self.buffer.split_hazards = self.buffer.split_hazards.of_half(parent.span, span);
        self.lineage = lineage;
        self.buffer.set(Family::Meta, SPLIT, Some(encode_record(&lineage.to_record())));
        self.has_split = true;
        Ok(Outcome::Split { epoch })
    }

    /// Returns the halves of the span, or refuses the split.
    fn halves(
        &self,
        config: RangeConfig,
        split: &Split,
        membership: Option<LogIndex>,
    ) -> OpResult<(Span, Span)> {
        let refused = |obstacle| Err(Refusal::Unsplittable(obstacle).into());
        if split.epoch != config.epoch.0 {
            return refused(SplitObstacle::Epoch);
        }
        if validate::split(split).is_err() || split.child_range == config.range.0 {
            return Err(Refusal::Malformed { what: "the child of the split is invalid" }.into());
        }
        // The split is valid only for the membership entry on which it was planned.
        let members_since = membership.map_or(0, |index| index.0);
        // `defect!` is true only if a test enables a seeded bug, in which a split ignores a change
        // of the members.
        if split.planned_on != members_since && !defect!(SPLIT_IGNORES_MEMBERS) {
            return refused(SplitObstacle::Members);
        }
        if !config.may_split {
            return refused(SplitObstacle::NotAllowed);
        }
        let Some((lower, upper)) = config.span.halves() else {
            return refused(SplitObstacle::TooNarrow);
        };
        // Before transactions could cross ranges, one has used keys that this split could separate.
        // Its client may still rely on a single range, so only a manual split may proceed.
        if split.is_automatic && self.buffer.split_hazards.has_transactions_at_risk(config.span) {
            return refused(SplitObstacle::LooseTransactions);
        }
        // Seeded bug: a split does not wait for prepared transactions.
        if !self.transactions.parts.is_empty() && !defect!(SPLIT_WHILE_PREPARED) {
            return refused(SplitObstacle::PreparedParts);
        }
        match self.buffer.split_hazards.at_risk(config.span) {
            0 => Ok((lower, upper)),
            count => refused(SplitObstacle::LooseAttachments { count }),
        }
    }

    /// Counts all attachments that are separable from their leases. Cost: reads every lease and
    /// attachment of the range.
    pub(super) fn scan_split_hazards(&self) -> Result<SplitHazards> {
        let mut split_hazards = SplitHazards::default();
        let all = (lease_key(LeaseId(0)), attachments_of(LeaseId(u64::MAX)).1);
        self.buffer.visit_records(Family::Lease, all, |key, _| {
            if let (id, true) = lease_from_key(&key)?
                && let attachment = attachment_from_key(&key)?
                && self.must_stay_with_lease(&attachment)
            {
                split_hazards.count(id, position(attachment.name()), 1);
            }
            Ok(Visit::Continue)
        })?;
        Ok(split_hazards)
    }

    /// Adds `change` to the count of separable attachments, if `attachment` is one and the range
    /// may split.
    pub(super) fn count_if_separable(&mut self, id: LeaseId, attachment: &Attachment, change: i64) {
        if self.may_split() && self.must_stay_with_lease(attachment) {
            self.buffer.split_hazards.count(id, position(attachment.name()), change);
        }
    }

    fn must_stay_with_lease(&self, attachment: &Attachment) -> bool {
        matches!(attachment, Attachment::Lock(_)) || !self.allows_remote_leases()
    }

    /// Refuses to attach a key or lock to a lease of another eighth of the ring, if the range may
    /// split. A keyspace of eight ranges does not find such a lease either.
    pub(super) fn check_eighth(&self, id: LeaseId, name: &Bytes) -> OpResult<()> {
        if id.0 != 0 && self.may_split() && crosses_eighths(id, position(name)) {
            return Err(Refusal::LeaseNotFound.into());
        }
        Ok(())
    }

    pub(super) fn may_split(&self) -> bool {
        self.config.is_some_and(|config| config.may_split)
    }
}
