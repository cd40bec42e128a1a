//! Validates the command that splits a range (one shard). The *child* is the new range that it
//! creates. The *epoch* is the version of the old range's boundaries, and starts at 1.

use super::{ValidationResult, violation};
use crate::command::Split;

/// Checks that a split describes a child that can exist.
pub(crate) fn split(split: &Split) -> ValidationResult {
    if split.epoch == 0 || split.child_range == 0 {
        return violation("a split needs an epoch and the id of its child");
    }
    if split.replicas.is_empty() || split.membership.is_empty() {
        return violation("the child of a split needs replicas and a membership");
    }
    for (at, replica) in split.replicas.iter().enumerate() {
        let mut earlier = split.replicas.iter().take(at);
        if earlier.any(|other| other.id == replica.id || other.node == replica.node) {
            return violation("the replicas of a child must have different ids and nodes");
        }
    }
    Ok(())
}
