//! Checks that a replica serves a request only at the epoch that it was planned for.
//!
//! A range (shard) starts at *epoch* 1. Each split raises that, and gives the upper half of its key
//! hashes to a new *child* range. A request for an interval, such as a scan, is *planned* with this
//! node's cached list of ranges: it goes to each of them, with the epoch in that list.
//!
//! For example, range 7 splits, and reaches epoch 2. A scan that was planned for epoch 1 does not
//! ask the child, so a replica at epoch 2 would leave out the upper half. One that was planned for
//! epoch 2 does ask the child, so a replica still at epoch 1 would return those keys a second time.

use std::time::Duration;

use holdfast_env::defect;
use holdfast_kv::command::SPLITS_APPLY_VERSION;
use holdfast_model::{RangeEpoch, RangeId};
use holdfast_replica::Replica;
use holdfast_runtime::Deadline;

use crate::topology::epoch_of;
use crate::types::ApiError;

/// Time that a read waits for the local replica to apply a split, before another one is tried.
const SPLIT_WAIT: Duration = Duration::from_millis(200);

/// Waits a moment for `replica` to reach `expected_epoch`. [`check_epoch`] finds out whether it
/// has.
pub(super) async fn await_epoch(replica: &Replica, expected_epoch: RangeEpoch, deadline: Deadline) {
    // `defect!` is true only if a test enables that seeded bug, here and below: serving at the
    // wrong epoch.
    if epoch_of(replica) < expected_epoch && !defect!(OLDER_EPOCH_SERVED) {
        let until = Deadline::after(SPLIT_WAIT.min(deadline.remaining() / 2));
        let _ = replica.await_epoch(expected_epoch, until).await;
    }
}

/// Returns the epoch of `replica`, if it may serve a request that was planned for `expected_epoch`;
/// 0 stands for a request that names single keys.
pub(super) fn check_epoch(
    replica: &Replica,
    expected_epoch: RangeEpoch,
) -> Result<RangeEpoch, ApiError> {
    let epoch = epoch_of(replica);
    compare_epochs(replica.options().range, epoch, expected_epoch).map(|()| epoch)
}

/// Checks that a replica of `range` at `epoch` may serve a request that was planned for
/// `expected_epoch`.
pub(crate) fn compare_epochs(
    range: RangeId,
    epoch: RangeEpoch,
    expected_epoch: RangeEpoch,
) -> Result<(), ApiError> {
    let lacks = |what| format!("this node's replica of range {} has not {what} yet", range.0);
    if epoch.0 == 0 {
        return Err(ApiError::NotHere(lacks("received its data")));
    }
    if epoch < expected_epoch && !defect!(OLDER_EPOCH_SERVED) {
        return Err(ApiError::NotHere(lacks("applied its last split")));
    }
    if expected_epoch.0 != 0 && epoch > expected_epoch && !defect!(NEWER_EPOCH_SERVED) {
        return Err(ApiError::Split { epoch });
    }
    Ok(())
}

/// Returns the epoch that a command carries into the Raft log, where replicas compare it with their
/// own; 0 for no comparison. This function is only needed while this node's cluster version (the
/// feature level of the cluster) does not allow splits.
pub(super) fn logged_epoch(
    replica: &Replica,
    expected_epoch: RangeEpoch,
) -> Result<RangeEpoch, ApiError> {
    let config = replica.reader().range_config();
    let applied = config.map(|config| (config.epoch, config.apply_version));
    epoch_for_log(replica.options().range, applied, expected_epoch)
}

/// Does the same from the replica's `applied` epoch and apply version, which selects the behavior
/// of the state machine.
///
/// Nodes of earlier releases would apply a command without comparing its epoch. So the command gets
/// an epoch only if the range's apply version shows that no such node is left. That can happen
/// before this node learns of the new cluster version.
fn epoch_for_log(
    range: RangeId,
    applied: Option<(RangeEpoch, u32)>,
    expected_epoch: RangeEpoch,
) -> Result<RangeEpoch, ApiError> {
    let (epoch, apply_version) = applied.unwrap_or_default();
    if apply_version >= SPLITS_APPLY_VERSION {
        return Ok(expected_epoch);
    }
    compare_epochs(range, epoch, expected_epoch).map(|()| RangeEpoch(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn command_has_an_epoch_in_the_log_exactly_if_the_range_can_split() {
        let (first, none) = (RangeEpoch(1), RangeEpoch(0));
        let logged = |applied| epoch_for_log(RangeId(1), applied, first);
        assert_eq!(logged(Some((first, SPLITS_APPLY_VERSION))), Ok(first));
        assert_eq!(logged(Some((first, SPLITS_APPLY_VERSION - 1))), Ok(none));
        assert!(matches!(logged(None), Err(ApiError::NotHere(_))));
    }

    #[test]
    fn planned_request_is_served_only_at_its_epoch_and_none_by_an_empty_replica() {
        let at = |epoch, expected_epoch| {
            compare_epochs(RangeId(1), RangeEpoch(epoch), RangeEpoch(expected_epoch))
        };
        assert_eq!((at(2, 2), at(2, 0)), (Ok(()), Ok(())));
        assert_eq!(at(3, 2), Err(ApiError::Split { epoch: RangeEpoch(3) }));
        for (epoch, expected_epoch) in [(1, 2), (0, 2), (0, 0)] {
            assert!(
                matches!(at(epoch, expected_epoch), Err(ApiError::NotHere(_))),
                "{epoch} {expected_epoch}"
            );
        }
    }
}
