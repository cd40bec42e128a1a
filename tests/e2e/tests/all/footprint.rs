//! The disk space of a node without data.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Result, ensure};
use holdfast_e2e::{Options, scenario};

/// The disk space that an empty node may take.
const EMPTY_BYTES_MAX: u64 = 150 << 20;
/// The part of it that the ballast takes on a copy-on-write file system.
const BALLAST_BYTES: u64 = 64 << 20;
/// The default, which other tests lower.
const SEGMENT_BYTES: u64 = 128 << 20;

/// Returns the space of everything below `path` except the ballast. A file counts with at least its
/// length, and not at all if it has vanished.
fn disk_bytes(path: &Path) -> Result<u64> {
    let Ok(metadata) = fs::metadata(path) else { return Ok(0) };
    let mut bytes = metadata.len().max(metadata.blocks() * 512);
    if metadata.is_dir() {
        for entry in fs::read_dir(path)? {
            bytes += disk_bytes(&entry?.path())?;
        }
    }
    Ok(if path.ends_with("BALLAST") { 0 } else { bytes })
}

#[test]
fn an_empty_node_takes_at_most_150_mebibytes_even_with_a_ballast() {
    let options = Options::single().on_disk().set(format!("journal.segment_bytes={SEGMENT_BYTES}"));
    scenario(options, async |cluster| {
        cluster.cli().ok("put k v")?;
        let bytes = disk_bytes(&cluster.node(1).data())?;
        ensure!(bytes > 0 && bytes + BALLAST_BYTES <= EMPTY_BYTES_MAX, "it takes {bytes} bytes");
        Ok(())
    });
}
