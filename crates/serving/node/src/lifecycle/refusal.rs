//! Implements `holdfastd --clear-refusal`.
//!
//! A node that its peers have refused, as rolled back or as a clone, stores the refusal and does
//! not start again. An operator who knows that the refusal is wrong can delete it.
//!
//! A node is *rolled back* if its disk was restored to an earlier state, and a *clone* if it runs
//! on a copy of a data directory. `sealed` reads and writes the checksummed files of a data
//! directory. The file `Identity` has the refusal, and in `known` the node's records of its peers.
//!
//! Invariant: no log and no replica changes. The other nodes check the next start like any other,
//! so a command on one node cannot bring a rolled-back disk back into the cluster.

use std::path::Path;

use holdfast_cluster::versions::NEWEST;
use holdfast_env::Disk;
use holdfast_wire::system::v1::{Identity, KnownNode};
use holdfast_wire::v1::MapResponse;

use super::prepare::saved_map;
use super::{DataDir, StartError};
use crate::sealed::{self, Kind};

/// Deletes the stored refusal of the stopped node in `dir`, durably, and returns it. With
/// `forget_starts`, the node also forgets what it could recognize a rollback of the other nodes by:
/// their starts (process runs) and the positions of their write-ahead logs.
///
/// # Errors
/// [`StartError`]: the directory is in use, is not that of a node, or cannot be written.
pub fn clear_refusal(
    disk: &dyn Disk,
    dir: &Path,
    forget_starts: bool,
) -> Result<Option<String>, StartError> {
    let load = || -> Result<Identity, StartError> {
        sealed::load(disk, dir, Kind::Identity)?.ok_or_else(|| StartError::NoNode(dir.to_owned()))
    };
    // Taking the lock would create a data directory at a mistyped path.
    load()?;
    // `NEWEST` is the newest version of the data formats that this binary supports.
    let _lock = DataDir::open(disk, dir, NEWEST)?;
    let mut record = load()?;
    // The node may have cached the *map* (the list of nodes and shards) of a cloned cluster, and
    // would spread it as the newer one. At revision 1, the lowest after the bootstrap, any other
    // map replaces it.
    if let Some(map) = saved_map(disk, dir)? {
        sealed::store(disk, dir, Kind::Map, &MapResponse { revision: map.revision.min(1), ..map })?;
    }
    let refusal = std::mem::take(&mut record.refusal);
    if forget_starts {
        for known in &mut record.known {
            let KnownNode { node_id, store_id, peer_address, .. } = std::mem::take(known);
            *known = KnownNode { node_id, store_id, peer_address, ..KnownNode::default() };
        }
    }
    sealed::store(disk, dir, Kind::Identity, &record)?;
    Ok((!refusal.is_empty()).then_some(refusal))
}

/// Appends the remedy to the reason for a refusal, which an older version may have stored.
pub(super) fn with_remedy(reason: &str) -> String {
    format!(
        "{reason}; no data was deleted: if this refusal is wrong, stop all copies of the cluster's \
         nodes and run `holdfastd --clear-refusal` with this node's configuration (see \
         docs/how-to/handle-failures.md)"
    )
}
