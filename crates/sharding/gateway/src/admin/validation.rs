//! Validates the fields of administrative requests.
//!
//! Terms:
//! * A keyspace is sharded into *ranges*, each of which owns a *span* of key hashes.
//! * Its `history` is the retention of old versions. `splits` says whether its ranges split never,
//!   on request or automatically, and `range_bytes` is the size at which they do so automatically.
//! * Its *owner* identifies the tenant (a group of clients with their own CA) whose data it holds.
//!   `disown` clears that.
//! * A *recovery* rebuilds the ranges that have lost their majority. `without_survivor` says what
//!   to do with those that have no replica left.

use holdfast_model::{DEFAULT_KEYSPACE, ETCD_KEYSPACE, SYSTEM_KEYSPACE, Span, limits};
use holdfast_wire::v1;

use crate::limits::at_most;
use crate::roles::ExportedUsers;
use crate::types::ApiError;
use crate::validation::keyspace_name;

/// Maximum number of nodes that a cluster is bootstrapped with.
const BOOTSTRAP_NODES_MAX: usize = 64;
/// Maximum number of nodes in one change of the leader preferences.
pub(crate) const PREFERENCE_NODES_MAX: usize = 256;
/// Maximum number of nodes that one recovery declares lost.
pub(crate) const LOST_NODES_MAX: usize = 256;
/// Maximum number of ranges that one recovery creates for keyspaces that only a backup has.
const BACKED_UP_RANGES_MAX: usize = 65_536;
/// Maximum number of replicas of a range.
const REPLICATION_FACTOR_MAX: u32 = 9;
/// Maximum of a request's `above`: the highest revision used so far, which the new revisions of a
/// keyspace must exceed. Revisions must stay below 2^53, so that they are exact as JSON numbers.
const ABOVE_MAX: u64 = 1 << 52;

/// Checks a request to bootstrap a cluster.
pub(crate) fn init(request: &v1::InitRequest) -> Result<(), ApiError> {
    at_most("number of initial nodes", BOOTSTRAP_NODES_MAX, request.peer_addresses.len())?;
    parse_may_split(request.splits)?;
    replication_factor(request.replication_factor)
}

/// Checks the settings of a new keyspace.
pub(crate) fn create_keyspace(request: &v1::CreateKeyspaceRequest) -> Result<(), ApiError> {
    ranges(request.ranges)?;
    replication_factor(request.replication_factor)?;
    request.history.map_or(Ok(()), check_history)?;
    check_compaction(request.compaction)?;
    range_bytes(request.range_bytes)?;
    request_limits(request.limits)?;
    at_most(
        "size of the owner in bytes",
        2 * holdfast_model::limits::NAME_BYTES_MAX,
        request.owner.len(),
    )?;
    let may_split = parse_may_split(request.splits)?;
    // With `splits_optional`, a keyspace that cannot split ignores the setting.
    if may_split && !request.splits_optional && request.kind() == v1::KeyspaceKind::Etcd {
        let text = "an etcd keyspace always has exactly 1 range; set splits to never";
        return Err(ApiError::Invalid(text.into()));
    }
    check_kind(request.kind, request.ranges)
}

/// Checks a change of a keyspace's settings, which must name at least one.
pub(crate) fn alter_keyspace(request: &v1::AlterKeyspaceRequest) -> Result<(), ApiError> {
    match request.history {
        Some(history) => check_history(history)?,
        None if request.quota_bytes.is_some()
            || request.replication_factor.is_some()
            || request.limits.is_some()
            || request.splits.is_some()
            || request.range_bytes.is_some()
            || request.ranges.is_some()
            || request.disown => {}
        None => {
            let text = "at least one of history, quota_bytes, limits, splits, range_bytes, ranges \
                        and replication_factor must be set";
            return Err(ApiError::Invalid(text.into()));
        }
    }
    request_limits(request.limits)?;
    request.splits.map(parse_may_split).transpose()?;
    request.range_bytes.map_or(Ok(()), range_bytes)?;
    request.ranges.map_or(Ok(()), check_ranges_after_splits)?;
    request.replication_factor.map_or(Ok(()), check_changed_replication_factor)
}

fn request_limits(given: Option<v1::KeyspaceLimits>) -> Result<(), ApiError> {
    let check = |what: &str, given: Option<u64>, min: usize, max: usize| match given {
        Some(given) if given > 0 && !(min as u64..=max as u64).contains(&given) => {
            Err(ApiError::Invalid(format!(
                "the limit of {what} must be from {min} to {max}, or 0 for the default, got {given}"
            )))
        }
        _ => Ok(()),
    };
    let given = given.unwrap_or_default();
    let operations_max = limits::TRANSACTION_OPERATIONS_RAISED_MAX;
    check("transaction operations", given.transaction_operations, 1, operations_max)?;
    let keys_max = limits::RANGE_DELETE_KEYS_RAISED_MAX;
    check("deleted keys", given.deleted_keys, limits::RANGE_DELETE_KEYS_MAX, keys_max)
}

/// Checks a request in which the keyspace `with` takes over the name of the keyspace `name`. A
/// built-in keyspace can be replaced, but cannot be the replacement. `with_id` is the ID of `with`,
/// so that a retry does not swap the two back. A nonzero `discard_id` is the ID of `name`, which is
/// then dropped with its data.
pub(crate) fn replace_keyspace(request: &v1::ReplaceKeyspaceRequest) -> Result<(), ApiError> {
    let v1::ReplaceKeyspaceRequest { name, with, with_id, above, .. } = request;
    let text = if name == with {
        format!("keyspace {name:?} cannot be replaced with itself")
    } else if with == DEFAULT_KEYSPACE || with == ETCD_KEYSPACE {
        format!("keyspace {with:?} is built in and cannot take the place of another keyspace")
    } else if *with_id == 0 {
        "with_id is required".to_owned()
    } else if request.discard_id != 0 && (request.only_if_empty || *above != 0) {
        "cannot combine discard_id with only_if_empty or above".to_owned()
    } else if *above > ABOVE_MAX {
        format!("above must be at most {ABOVE_MAX}, got {above}")
    } else {
        return Ok(());
    };
    Err(ApiError::Invalid(text))
}

/// Refuses to drop a keyspace that always exists.
pub(crate) fn drop_keyspace(request: &v1::DropKeyspaceRequest) -> Result<(), ApiError> {
    if request.name == DEFAULT_KEYSPACE || request.name == ETCD_KEYSPACE {
        let text = format!("keyspace {:?} is built in and cannot be dropped", request.name);
        return Err(ApiError::FailedPrecondition(text));
    }
    Ok(())
}

/// Checks a request to plan the recovery from a permanent loss of nodes.
pub(crate) fn plan_recovery(request: &v1::PlanRecoveryRequest) -> Result<(), ApiError> {
    check_lost_nodes(&request.lost_node_ids)?;
    request.backups.iter().try_for_each(backups)
}

/// Checks that a request for a recovery has a plan.
pub(crate) fn recover(request: &v1::RecoverRequest) -> Result<(), ApiError> {
    let missing = || ApiError::Invalid("plan must be set to the response of GetPlan".into());
    let plan = request.plan.as_ref().ok_or_else(missing)?;
    check_lost_nodes(&plan.lost_node_ids)?;
    plan.backups.iter().try_for_each(backups)?;
    let given = request.without_survivor;
    let unknown = |_| ApiError::Invalid(format!("without_survivor has the unknown value {given}"));
    v1::WithoutSurvivor::try_from(given).map(drop).map_err(unknown)
}

fn backups(backups: &v1::RecoveryBackups) -> Result<(), ApiError> {
    if backups.spans.iter().any(|span| Span::new(span.start, span.end).is_none()) {
        return Err(ApiError::Invalid("a backed-up span must start before its end".into()));
    }
    backups.users.iter().try_for_each(|users| ExportedUsers::parse(&users.content).map(drop))?;
    let total = backups.keyspaces.iter().flat_map(|saved| &saved.keyspace);
    let total = total.map(|keyspace| keyspace.ranges as usize).sum();
    at_most("number of ranges in backed-up keyspaces", BACKED_UP_RANGES_MAX, total)?;
    for saved in &backups.keyspaces {
        let keyspace = saved.keyspace.clone().unwrap_or_default();
        validate_user_keyspace(&keyspace.name)?;
        if !(1..=ABOVE_MAX).contains(&keyspace.id) || keyspace.ranges == 0 || keyspace.suspended {
            return Err(ApiError::Invalid(format!(
                "backed-up keyspace {:?} must have an ID from 1 to {ABOVE_MAX} and at least one \
                 range, and must not be suspended",
                keyspace.name
            )));
        }
        ranges(keyspace.ranges)?;
        check_history(keyspace.history.unwrap_or_default())?;
        request_limits(keyspace.limits)?;
        check_kind(keyspace.kind, keyspace.ranges)?;
        let replicas = keyspace.replication_factor.max(keyspace.replication_factor_requested);
        at_most("replication factor", REPLICATION_FACTOR_MAX as usize, replicas as usize)?;
    }
    Ok(())
}

fn check_lost_nodes(ids: &[u64]) -> Result<(), ApiError> {
    at_most("number of lost nodes", LOST_NODES_MAX, ids.len())?;
    ids.iter().copied().try_for_each(node_id)
}

/// Checks that a change of the leader preferences is neither empty nor contradictory.
pub(crate) fn prefer_leaders(request: &v1::PreferLeadersRequest) -> Result<(), ApiError> {
    let (avoided, allowed) = (&request.avoid_node_ids, &request.allow_node_ids);
    if *request == v1::PreferLeadersRequest::default() {
        return Err(ApiError::Invalid("specify a zone, nodes to avoid or allow, or clear".into()));
    }
    at_most("zone", limits::ZONE_BYTES_MAX, request.zone.as_ref().map_or(0, String::len))?;
    at_most("number of nodes", PREFERENCE_NODES_MAX, avoided.len() + allowed.len())?;
    if let Some(id) = avoided.iter().find(|id| allowed.contains(id)) {
        return Err(ApiError::Invalid(format!("node {id} cannot be both avoided and allowed")));
    }
    avoided.iter().chain(allowed).copied().try_for_each(node_id)
}

/// Checks that a move names the node that the replica leaves.
pub(crate) fn move_replica(request: &v1::MoveReplicaRequest) -> Result<(), ApiError> {
    node_id(request.from_node_id)
}

/// Rejects an invalid name, and the reserved system keyspace.
pub(super) fn validate_user_keyspace(name: &str) -> Result<(), ApiError> {
    if name == SYSTEM_KEYSPACE {
        return Err(ApiError::FailedPrecondition(format!("keyspace {name:?} is reserved")));
    }
    keyspace_name(name)
}

fn ranges(ranges: u32) -> Result<(), ApiError> {
    let most = limits::RANGES_PER_KEYSPACE_MAX;
    if ranges > most {
        return Err(ApiError::too_large("number of ranges", most as usize, ranges as usize));
    }
    if ranges != 0 && !ranges.is_power_of_two() {
        let text = format!("number of ranges must be a power of two up to {most}, got {ranges}");
        return Err(ApiError::Invalid(text));
    }
    Ok(())
}

fn check_ranges_after_splits(ranges: u32) -> Result<(), ApiError> {
    if ranges == 0 {
        return Err(ApiError::Invalid("number of ranges must be at least 1, got 0".into()));
    }
    at_most("number of ranges", limits::RANGES_AFTER_SPLITS_MAX as usize, ranges as usize)
}

/// Refuses a size at which ranges would split into tiny ones; 0 stands for the default.
fn range_bytes(bytes: u64) -> Result<(), ApiError> {
    let least = limits::RANGE_BYTES_MIN;
    match bytes == 0 || bytes >= least {
        true => Ok(()),
        false => Err(ApiError::Invalid(format!(
            "range size must be at least {least} bytes (1 MiB), or 0 for the default, got {bytes}"
        ))),
    }
}

/// Returns whether a setting lets ranges split, and refuses an unknown one.
fn parse_may_split(splits: i32) -> Result<bool, ApiError> {
    match v1::Splits::try_from(splits) {
        Ok(splits) => Ok(matches!(splits, v1::Splits::Manual | v1::Splits::Auto)),
        Err(_) => Err(ApiError::Invalid("splits must be never, manual or auto".into())),
    }
}

fn replication_factor(factor: u32) -> Result<(), ApiError> {
    at_most("replication factor", REPLICATION_FACTOR_MAX as usize, factor as usize)
}

/// Rejects a change to 0 replicas. When a keyspace is created, 0 means the cluster's default.
fn check_changed_replication_factor(factor: u32) -> Result<(), ApiError> {
    match factor {
        0 => Err(ApiError::Invalid("replication factor must be at least 1, got 0".into())),
        _ => replication_factor(factor),
    }
}

/// Refuses the id that stands for no node.
pub(super) fn node_id(id: u64) -> Result<(), ApiError> {
    match id {
        0 => Err(ApiError::Invalid("node id is required".into())),
        _ => Ok(()),
    }
}

/// Refuses an unknown compaction style.
fn check_compaction(compaction: i32) -> Result<(), ApiError> {
    match v1::Compaction::try_from(compaction) {
        Ok(_) => Ok(()),
        Err(_) => Err(ApiError::Invalid("compaction must be leveled or tiered".into())),
    }
}

/// Refuses an unknown kind, and more ranges than the kind allows.
fn check_kind(kind: i32, ranges: u32) -> Result<(), ApiError> {
    match v1::KeyspaceKind::try_from(kind) {
        Ok(v1::KeyspaceKind::Etcd) if ranges > 1 => Err(ApiError::Invalid(format!(
            "an etcd keyspace must have exactly 1 range, got {ranges}"
        ))),
        Ok(_) => Ok(()),
        Err(_) => Err(ApiError::Invalid("keyspace kind must be native or etcd".into())),
    }
}

fn check_history(history: v1::History) -> Result<(), ApiError> {
    let history = holdfast_model::History::try_from(history);
    let history = history.map_err(|error| ApiError::Invalid(error.to_string()))?;
    match history {
        holdfast_model::History::Duration(duration) if duration.is_zero() => {
            Err(ApiError::Invalid("history must be at least 1 ms, got 0".into()))
        }
        holdfast_model::History::Revisions(0) => {
            Err(ApiError::Invalid("history must be at least 1 revision, got 0".into()))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_keyspaces_are_held_to_their_alphabet() {
        for name in ["a", "users-2.eu_west", "0"] {
            assert_eq!(keyspace_name(name), Ok(()), "{name}");
        }
        for name in ["", ".hidden", "Users", "a b", "ä", "a/b", &"a".repeat(256)] {
            assert!(keyspace_name(name).is_err(), "{name}");
        }
        assert!(validate_user_keyspace("sys").is_err());
    }

    #[test]
    fn a_keyspace_of_etcds_kind_has_one_range() {
        let etcd = v1::KeyspaceKind::Etcd.into();
        assert!(
            check_kind(etcd, 0).is_ok() && check_kind(etcd, 1).is_ok() && check_kind(0, 8).is_ok()
        );
        assert!(check_kind(etcd, 2).is_err() && check_kind(99, 0).is_err());
    }

    #[test]
    fn settings_of_splits_are_checked() {
        let alter = |splits, range_bytes, ranges| {
            let request =
                v1::AlterKeyspaceRequest { splits, range_bytes, ranges, ..<_>::default() };
            alter_keyspace(&request).is_ok()
        };
        assert!(alter(Some(3), None, None) && !alter(Some(4), None, None));
        let sizes = [0, (1 << 20) - 1, 1 << 20].map(|bytes| alter(None, Some(bytes), None));
        assert_eq!(sizes, [true, false, true]);
        let counts = [0, 3, 4_096, 4_097].map(|ranges| alter(None, None, Some(ranges)));
        assert_eq!(counts, [false, true, true, false]);
        assert!(!alter(None, None, None));
        let (kind, splits) = (v1::KeyspaceKind::Etcd.into(), v1::Splits::Auto.into());
        for splits_optional in [false, true] {
            let etcd =
                v1::CreateKeyspaceRequest { kind, splits, splits_optional, ..<_>::default() };
            assert_eq!(create_keyspace(&etcd).is_ok(), splits_optional);
        }
    }

    #[test]
    fn ranges_are_a_power_of_two_up_to_256() {
        for count in [0, 1, 2, 64, 256] {
            assert_eq!(ranges(count), Ok(()), "{count}");
        }
        for count in [3, 100, 257, 512] {
            assert!(ranges(count).is_err(), "{count}");
        }
    }
}
