//! Checks a data directory for files in a newer format, before the node writes to it.
//!
//! A binary that writes a newer format raises the version in the file `VERSION` first. This check
//! covers a directory whose `VERSION` is nevertheless older than its files. An older binary must
//! not mistake those files for corrupt ones, because the node would permanently lose its replicas.

use std::path::Path;

use holdfast_env::Disk;

use super::StartError;
use crate::registry::RegistryError;
use crate::sealed::{self, Kind};

/// Checks the formats and writes nothing. Unreadable files are left to the code that needs them.
///
/// # Errors
/// Names a file that a newer binary wrote.
pub(super) fn check(disk: &dyn Disk, dir: &Path) -> Result<(), StartError> {
    // The small checksummed (`sealed`) files: the node's IDs, the cached cluster map, the bootstrap
    // plan, the removed replicas and the state of a disaster recovery. Then the write-ahead log,
    // then the LSM tree of each replica.
    for kind in [Kind::Identity, Kind::Map, Kind::Founding, Kind::Removed, Kind::Recovery] {
        sealed::check_format(disk, dir, kind)?;
    }
    holdfast_journal::check_formats(disk, &dir.join("journal")).map_err(RegistryError::from)?;
    let mut replicas = disk.list(&dir.join("ranges")).unwrap_or_default();
    // Files of removed replicas may be truncated, so their last bytes are arbitrary. Skip their
    // directories, and entries such as `lost+found`.
    replicas.retain(|path| {
        !holdfast_lsm::is_abandoned_dir(path) && !holdfast_env::is_volume_entry(path)
    });
    for replica in replicas {
        holdfast_lsm::check_formats(disk, &replica).map_err(RegistryError::from)?;
    }
    Ok(())
}
