//! Looks for files of a newer program before the first byte is written.
//!
//! A program that writes a newer format raises `VERSION` first. This check is for a directory whose
//! `VERSION` is nevertheless older than its files: an older program must not mistake them for
//! damage, which would cost the node its replicas for good.

use std::path::Path;

use holdfast_env::Disk;

use super::StartError;
use crate::registry::RegistryError;
use crate::sealed::{self, Kind};

/// Checks the formats and writes nothing. Unreadable files are left to the code that needs them.
///
/// # Errors
/// Names a file that a newer program wrote.
pub(super) fn check(disk: &dyn Disk, dir: &Path) -> Result<(), StartError> {
    for kind in [Kind::Identity, Kind::Map, Kind::Founding, Kind::Removed, Kind::Recovery] {
        sealed::check_format(disk, dir, kind)?;
    }
    holdfast_journal::check_formats(disk, &dir.join("journal")).map_err(RegistryError::from)?;
    let mut replicas = disk.list(&dir.join("ranges")).unwrap_or_default();
    // Files of removed replicas may have been shortened, and any bytes be at their end.
    replicas.retain(|path| !holdfast_lsm::is_remains(path) && !holdfast_env::is_volume_entry(path));
    for replica in replicas {
        holdfast_lsm::check_formats(disk, &replica).map_err(RegistryError::from)?;
    }
    Ok(())
}
