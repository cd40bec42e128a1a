//! Describes *suspended* keyspaces and ranges (their shards), which reject all clients until a
//! restore, an import or a recovery has finished.
//!
//! A restore fills a keyspace with a temporary name, which then replaces the target. The replaced
//! keyspace stays suspended under another name, and remembers its `original_name`.

use std::collections::BTreeMap;

use holdfast_model::{ClusterMap, ETCD_KEYSPACE, KeyspaceDescriptor, KeyspaceKind};

use crate::assessment::Assessment;
use crate::words::of_ranges;

/// The part of a temporary name that follows the name of the keyspace that is being restored.
const RESTORE_INFIX: &str = ".restore-";

/// Whether a restore has created `keyspace`, and has not put it into service yet.
pub fn awaits_restore(keyspace: &KeyspaceDescriptor) -> bool {
    keyspace.suspended && keyspace.original_name.is_none() && keyspace.name.contains(RESTORE_INFIX)
}

/// Returns a sentence for each keyspace that awaits its restore or import. Keyspaces that were
/// replaced are left out, since they await nothing.
pub fn unfinished_keyspaces(map: &ClusterMap) -> Vec<String> {
    let sentence = |keyspace: &KeyspaceDescriptor| {
        let name = &keyspace.name;
        if awaits_restore(keyspace) {
            let (target, _) = name.rsplit_once(RESTORE_INFIX)?;
            return Some(format!(
                "the restore of keyspace {target:?} is not finished; if it was interrupted, repeat \
                 the `holdfast restore` command, or run `holdfast keyspace drop {name}`"
            ));
        }
        let is_awaited = keyspace.original_name.is_none() || name == ETCD_KEYSPACE;
        let state = "is suspended: it rejects clients until its import or restore is complete; \
                     after an aborted migration, run `holdfast etcd resume` for it, but only if no \
                     client of the old etcd can reach it";
        (keyspace.suspended && keyspace.kind == KeyspaceKind::Etcd && is_awaited)
            .then(|| format!("keyspace {name:?} {state}"))
    };
    map.keyspaces.values().filter_map(sentence).collect()
}

/// Returns a sentence for each keyspace in service that has suspended ranges. With `exported`, it
/// covers the ranges that were suspended on purpose for an export to etcd, and otherwise all
/// others. `assessment` has the state of each range, as the nodes report it.
pub(crate) fn suspended_ranges(
    map: &ClusterMap,
    assessment: &Assessment,
    exported: bool,
) -> Vec<String> {
    let mut groups: BTreeMap<_, Vec<u64>> = BTreeMap::new();
    for (id, range) in assessment.ranges.iter().filter(|one| one.1.is_exported == exported) {
        if let Some((reason, keyspace)) = range.suspension.as_ref().zip(map.keyspace_of_range(*id))
        {
            groups.entry((&keyspace.name, reason)).or_default().push(id.0);
        }
    }
    let sentences = groups.into_iter().filter_map(|((name, reason), ids)| {
        let ranges = of_ranges(&ids, ["is suspended", "are suspended"])?;
        Some(format!("keyspace {name:?} rejects clients because {ranges}: {reason}"))
    });
    sentences.collect()
}
