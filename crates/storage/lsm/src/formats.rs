//! Distinguishes files that a newer binary wrote from damaged ones, before anything is changed.
//!
//! Every format keeps its magic, its version and the checksum of both at the same offsets, so that
//! older binaries recognise it.

use std::path::Path;

use holdfast_env::{Disk, OpenMode};

use crate::blob;
use crate::error::{Error, Result};
use crate::generation::{CURRENT_NAME, MANIFEST_NAME, blob_number, generation_name, table_number};
use crate::manifest::{newer_manifest, read_current};
use crate::table::{FOOTER_BYTES, Footer};

/// Checks whether a newer binary has written the engine in `dir`; writes nothing. A missing or
/// damaged directory is not an error here: opening the engine reports it.
///
/// Cost: one small read of every file.
///
/// # Errors
/// Only [`Error::Newer`].
pub fn check_formats(disk: &dyn Disk, dir: &Path) -> Result<()> {
    let generation = match read_current(disk, &dir.join(CURRENT_NAME)) {
        Ok(Some(number)) => dir.join(generation_name(number)),
        Err(error @ Error::Newer { .. }) => return Err(error),
        Ok(None) | Err(_) => return Ok(()),
    };
    let files = disk.list(&generation).unwrap_or_default();
    files.iter().find_map(|path| newer_format_error(disk, path)).map_or(Ok(()), Err)
}

/// Returns an error if a newer binary wrote this table, blob file or manifest.
fn newer_format_error(disk: &dyn Disk, path: &Path) -> Option<Error> {
    let name = path.file_name()?.to_str()?;
    let is_table = table_number(name).is_some();
    let is_blob = blob_number(name).is_some();
    if !is_table && !is_blob && name != MANIFEST_NAME {
        return None;
    }
    let file = disk.open(path, OpenMode::Read).ok()?;
    if is_table {
        let offset = file.len().ok()?.checked_sub(FOOTER_BYTES as u64)?;
        let mut footer = [0; FOOTER_BYTES];
        file.read_exact_at(&mut footer, offset).ok()?;
        return Footer::newer_format_error(path, &footer, offset);
    }
    let mut head = [0; blob::HEADER_BYTES];
    file.read_exact_at(&mut head, 0).ok()?;
    if is_blob { blob::newer_format_error(path, &head) } else { newer_manifest(path, &head) }
}
