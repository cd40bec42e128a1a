//! Validates and applies the split settings of a keyspace, when it is created or altered.
//!
//! A split divides a range (shard) in two. The setting `splits` allows that never, on request
//! (`manual`) or automatically (`auto`), for example above the size `range_bytes`. An operator can
//! also request a number of `ranges`, which the keyspace then reaches by splitting.
//!
//! `Records` is a copy of the cluster's metadata. A keyspace *was replaced* if another has taken
//! its name, as in a restore. It then stays *suspended*: it rejects all clients. A *native*
//! keyspace offers Holdfast's own API, and an *etcd* keyspace that of etcd. The *cluster version*
//! determines which features the nodes use.

use holdfast_gateway::api::ApiError;
use holdfast_model::limits::RANGES_AFTER_SPLITS_MAX;
use holdfast_model::{SYSTEM_KEYSPACE, Splits};
use holdfast_wire::v1;

use crate::shared::splits::was_replaced;
use crate::system_range::layout::Records;
use crate::versions::{OLD_VERSION, SPLITS};

/// Returns the stored value of `splits`. `never` is stored as 0, as in records of earlier releases.
pub(super) fn stored_splits(splits: Splits) -> i32 {
    if splits.may_split() { v1::Splits::from(splits).into() } else { 0 }
}

/// Returns the number of ranges of a keyspace in the cluster's metadata, or the planned number
/// while it is being created.
pub(super) fn range_count(records: &Records, keyspace: &v1::Keyspace) -> u32 {
    if records.keyspaces.get(&keyspace.name).is_some_and(|known| known.value.creating) {
        return keyspace.ranges;
    }
    let ranges = records.ranges.values().filter_map(|record| record.value.range.as_ref());
    match ranges.filter(|range| range.keyspace_id == keyspace.id).count() {
        0 => keyspace.ranges,
        count => u32::try_from(count).unwrap_or(u32::MAX),
    }
}

/// Returns the setting and the range size of a new keyspace in a cluster at `version`.
pub(super) fn at_creation(
    request: &v1::CreateKeyspaceRequest,
    version: u32,
) -> Result<(Splits, u64), ApiError> {
    let splits = Splits::from(request.splits());
    // With `splits_optional`, the setting is a preference, and is dropped where it is not allowed.
    let is_optional = request.splits_optional && request.range_bytes == 0;
    match check_splittable(&request.name, request.kind(), version) {
        Ok(()) => Ok((splits, request.range_bytes)),
        Err(_) if is_optional || (!splits.may_split() && request.range_bytes == 0) => {
            Ok((Splits::Never, 0))
        }
        Err(error) => Err(error),
    }
}

/// Whether a request gives a setting that only ranges which can split may have.
pub(super) fn needs_splits(request: &v1::AlterKeyspaceRequest) -> bool {
    Splits::from(request.splits()).may_split()
        || request.range_bytes.is_some_and(|bytes| bytes > 0)
        || request.ranges.is_some()
}

/// Applies the settings of `request` that concern splits.
pub(super) fn alter(
    keyspace: &mut v1::Keyspace,
    request: &v1::AlterKeyspaceRequest,
    records: &Records,
) -> Result<(), ApiError> {
    if needs_splits(request) {
        check_splittable(&keyspace.name, keyspace.kind(), records.cluster_version())?;
    }
    if request.splits.is_some() {
        keyspace.splits = stored_splits(request.splits().into());
    }
    keyspace.range_bytes = request.range_bytes.unwrap_or(keyspace.range_bytes);
    if let Some(wanted) = request.ranges {
        let current = range_count(records, keyspace);
        check_ranges(keyspace, current, wanted)?;
        let name = &keyspace.name;
        if wanted > current && records.keyspaces.get(name).is_some_and(|r| was_replaced(&r.value)) {
            return Err(ApiError::FailedPrecondition(format!(
                "keyspace {name:?} cannot split: it has been replaced and is suspended"
            )));
        }
        keyspace.ranges_requested = if wanted > current { wanted } else { 0 };
    }
    if !Splits::from(keyspace.splits()).may_split() {
        keyspace.ranges_requested = 0;
    }
    Ok(())
}

fn check_splittable(name: &str, kind: v1::KeyspaceKind, version: u32) -> Result<(), ApiError> {
    let text = if name == SYSTEM_KEYSPACE {
        "the system range (range 0) cannot split".to_owned()
    } else if kind == v1::KeyspaceKind::Etcd {
        format!(
            "etcd keyspace {name:?} cannot split, because all its keys share one sequence of \
             revisions; use a native keyspace, or several etcd keyspaces"
        )
    } else if version < SPLITS {
        format!("splitting ranges requires cluster version {SPLITS}; {OLD_VERSION}")
    } else {
        return Ok(());
    };
    Err(ApiError::FailedPrecondition(text))
}

fn check_ranges(keyspace: &v1::Keyspace, current: u32, wanted: u32) -> Result<(), ApiError> {
    let name = &keyspace.name;
    if wanted > RANGES_AFTER_SPLITS_MAX {
        return Err(ApiError::Invalid(format!(
            "a keyspace can have at most {RANGES_AFTER_SPLITS_MAX} ranges, not {wanted}"
        )));
    }
    let text = if wanted < current {
        format!(
            "keyspace {name:?} has {current} ranges, which cannot be merged into {wanted}; copy \
             its keys into a keyspace with fewer ranges with `holdfast dump` and `holdfast load`"
        )
    } else if wanted > current && !Splits::from(keyspace.splits()).may_split() {
        format!(
            "the ranges of keyspace {name:?} never split; add `--splits manual` or `--splits auto` \
             to allow it"
        )
    } else {
        return Ok(());
    };
    Err(ApiError::FailedPrecondition(text))
}

#[cfg(test)]
mod tests {
    use holdfast_wire::system::v1::ClusterVersion;

    use super::*;
    use crate::system_range::layout::Versioned;

    #[test]
    fn optional_setting_is_dropped_where_a_required_one_is_refused() {
        let created = |kind: v1::KeyspaceKind, version, splits_optional| {
            let (kind, splits) = (kind.into(), v1::Splits::Auto.into());
            let request =
                v1::CreateKeyspaceRequest { kind, splits, splits_optional, ..<_>::default() };
            at_creation(&request, version).map(|(splits, _)| splits).ok()
        };
        let (native, etcd) = (v1::KeyspaceKind::Native, v1::KeyspaceKind::Etcd);
        assert_eq!(created(native, SPLITS, true), Some(Splits::Auto));
        for (kind, version) in [(native, SPLITS - 1), (etcd, SPLITS)] {
            assert_eq!(created(kind, version, true), Some(Splits::Never));
            assert_eq!(created(kind, version, false), None);
        }
        assert_eq!(at_creation(&v1::CreateKeyspaceRequest::default(), 1), Ok((Splits::Never, 0)));
    }

    #[test]
    fn number_of_ranges_only_grows_and_only_if_they_may_split() {
        let value = ClusterVersion { version: SPLITS, reached: SPLITS };
        let records = Records { version: Some(Versioned { value, revision: 1 }), ..<_>::default() };
        let mut keyspace = v1::Keyspace { name: "shop".into(), ranges: 8, ..<_>::default() };
        let mut altered = |splits: Option<v1::Splits>, ranges| {
            let splits = splits.map(Into::into);
            let request = v1::AlterKeyspaceRequest { splits, ranges, ..<_>::default() };
            let result = alter(&mut keyspace, &request, &records);
            result.map(|()| keyspace.ranges_requested).map_err(|error| error.to_string())
        };
        assert!(altered(None, Some(9)).unwrap_err().contains("--splits manual"));
        assert_eq!(altered(None, Some(8)), Ok(0));
        assert_eq!(altered(Some(v1::Splits::Manual), Some(4_096)), Ok(4_096));
        assert!(altered(None, Some(4_097)).unwrap_err().contains("at most 4096"));
        assert!(altered(None, Some(7)).unwrap_err().contains("holdfast dump"));
        assert_eq!(altered(Some(v1::Splits::Never), None), Ok(0));
    }
}
