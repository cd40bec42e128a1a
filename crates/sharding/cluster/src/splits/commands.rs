//! Records an operator's request to split a range (shard). The record goes into the system range
//! (range 0), which stores the cluster's metadata.
//!
//! Any node can record it, and a background loop later *plans* the split by adding the new range to
//! the record. The request names the range's *epoch*, a number that increases with each split, so a
//! retry cannot split the range twice.
//!
//! The range that splits is the *parent*, and the new range its *child*. A range is *published*
//! once range 0 lists it. A planned split is *void*, and is cancelled, if the parent's members
//! change first.
//!
//! `Records` is a decoded copy of range 0. A `Transaction` on it applies its `steps` (writes) only
//! if its `compares` hold: `put` and `require` each demand that a record still has the given
//! revision.

use std::sync::Arc;

use holdfast_gateway::api::ApiError;
use holdfast_model::limits::RANGES_AFTER_SPLITS_MAX;
use holdfast_model::{RangeId, Span, Splits, millis};
use holdfast_placement::split::SplitWait;
use holdfast_runtime::Deadline;
use holdfast_wire::system::v1::SplitRecord;
use holdfast_wire::system::v1::split_record::Cause;
use holdfast_wire::v1;

use super::status::describe;
use super::writes::is_manual;
use crate::shared::Context;
use crate::shared::splits::was_replaced;
use crate::system_range::layout::{self, Records};
use crate::system_range::transaction::{Transaction, revision_of};
use crate::system_range::{ATTEMPTS_MAX, TOO_MANY_CONFLICTS};
use crate::versions::{OLD_VERSION, SPLITS};

/// Serves the command that splits a range.
pub(crate) struct SplitCommands {
    context: Arc<Context>,
}

impl SplitCommands {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        Self { context: context.clone() }
    }

    /// Records that a range is to split, unless it has done so since the epoch of the request.
    ///
    /// # Errors
    /// [`ApiError::UnknownRange`]; [`ApiError::FailedPrecondition`]: why it cannot split, with the
    /// remedy. If the outcome is unknown, a request with an epoch can be repeated.
    pub(crate) async fn split_range(
        &self,
        request: v1::SplitRangeRequest,
        deadline: Deadline,
    ) -> Result<v1::Split, ApiError> {
        if let Some(recovery) = self.context.own.unfinished_recovery() {
            return Err(ApiError::NotReady(recovery));
        }
        let (range, mut epoch) = (RangeId(request.range_id), request.epoch);
        let now_ms = millis(self.context.clock.wall());
        for _ in 0..ATTEMPTS_MAX {
            // `true`: the copy must include all acknowledged writes to range 0.
            let records = self.context.system_range.current_records(true, deadline).await?;
            let (transaction, split) = record_request(&records, range, epoch, now_ms)?;
            // If the range splits before the next attempt, the request is fulfilled.
            epoch = split.epoch;
            let Transaction { compares, steps, .. } = transaction;
            if steps.is_empty()
                || self.context.system_range.store()?.transact(compares, steps, deadline).await?
            {
                return Ok(split);
            }
        }
        Err(ApiError::FailedPrecondition(TOO_MANY_CONFLICTS.into()))
    }
}

/// Returns the writes that request the split of range `id` at `epoch` (0: the published one), and
/// that split. There are none if it is requested already or has happened.
pub(super) fn record_request(
    records: &Records,
    id: RangeId,
    epoch: u64,
    now_ms: u64,
) -> Result<(Transaction, v1::Split), ApiError> {
    let refused = |why: String| {
        ApiError::FailedPrecondition(format!("range {} cannot be split: {why}", id.0))
    };
    let unknown = || match records.parent_of(id) {
        Some(RangeId(parent)) => refused(format!(
            "wait until the split of range {parent}, which creates it, has finished"
        )),
        None => ApiError::UnknownRange(format!("range {} does not exist", id.0)),
    };
    if id == RangeId(0) {
        return Err(refused("it is the system range".into()));
    }
    if records.cluster_version() < SPLITS {
        return Err(refused(OLD_VERSION.into()));
    }
    let range = records.published(id).ok_or_else(unknown)?;
    // The keyspace of the range.
    let owner = records.keyspace_with_id(range.keyspace_id);
    let owner = owner.filter(|(record, _)| !record.value.creating && !record.value.dropping);
    let (record, keyspace) = owner.ok_or_else(unknown)?;
    let epoch = if epoch == 0 { range.epoch } else { epoch };
    // The other causes are automatic: size, load, unused nodes, or a requested number of ranges.
    let cause = Cause::Manual.into();
    let requested = SplitRecord { epoch, cause, since_ms: now_ms, ..SplitRecord::default() };
    let mut transaction = Transaction::new(records);
    if epoch < range.epoch {
        return Ok((transaction, describe(records, id, &requested)));
    }
    if epoch > range.epoch {
        return Err(refused(format!(
            "its epoch in the cluster map is {}, not {epoch}; wait until its previous split \
             has finished",
            range.epoch
        )));
    }
    // Another keyspace has taken this one's name, as in a restore, so it rejects all clients.
    if was_replaced(&record.value) {
        return Err(refused(format!(
            "keyspace {:?} has been replaced and is suspended",
            keyspace.name
        )));
    }
    let known = records.splits.get(&id);
    let current = known.map(|known| &known.value).filter(|r| r.epoch == epoch || r.child.is_some());
    if let Some(why) = obstacle(records, keyspace, range, current.is_some()) {
        return Err(refused(why));
    }
    // A split with another cause becomes a manual one, which is planned again if it turns out void.
    let next = current.map_or(requested, |current| SplitRecord { cause, ..current.clone() });
    if !current.is_some_and(is_manual) {
        transaction.put(layout::split_key(id), revision_of(known), &next);
        transaction.require(layout::range_key(id), revision_of(records.ranges.get(&id)));
        transaction.require(layout::keyspace_key(&keyspace.name), record.revision);
    }
    Ok((transaction, describe(records, id, &next)))
}

/// Returns a reason why `range` cannot split that waiting would not remove. `is_recorded` says
/// whether its split is already recorded, and so already counts towards the limit of ranges.
fn obstacle(
    records: &Records,
    keyspace: &v1::Keyspace,
    range: &v1::Range,
    is_recorded: bool,
) -> Option<String> {
    let name = &keyspace.name;
    let is_own =
        |id: &&RangeId| records.published(**id).is_some_and(|r| r.keyspace_id == keyspace.id);
    let ranges = records.ranges.keys().chain(records.splits.keys()).filter(is_own).count();
    if keyspace.kind() == v1::KeyspaceKind::Etcd {
        Some(format!("{name:?} is an etcd keyspace, which always has one range"))
    } else if !Splits::from(keyspace.splits()).may_split() {
        Some(format!(
            "keyspace {name:?} does not allow splits; run `holdfast keyspace alter {name} --splits \
             manual` first"
        ))
    } else if Span::new(range.start, range.end).and_then(Span::halves).is_none() {
        Some(SplitWait::TooNarrow.to_string())
    } else if !is_recorded && ranges >= RANGES_AFTER_SPLITS_MAX as usize {
        Some(format!("keyspace {name:?} has reached the limit of {RANGES_AFTER_SPLITS_MAX} ranges"))
    } else {
        None
    }
}
