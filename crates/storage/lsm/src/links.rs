//! Prepares the files for the new half when a range (shard) splits: a staging directory with hard
//! links to all files of this LSM tree, like a checkpoint in RocksDB.
//!
//! Tables and blob files never change, so both trees can have a hard link to each. Each tree caches
//! a file under its own id, and removes only its own link.
//!
//! A `Version` is the tree's set of tables and blob files at one moment, and a *pinned* file cannot
//! be deleted. *Internal* records are those of all column families but `Data`.
//!
//! Invariants:
//! * The files are pinned while they are linked.
//! * No link is returned that was made after the tree was destroyed. So [`GradualDeletion`], which
//!   deletes a destroyed tree gradually, may truncate a file that has only one link.
//! * Nothing refers to the staged directory: after a failure or a crash it is simply deleted.
//!
//! [`GradualDeletion`]: crate::GradualDeletion

use std::io;
use std::path::Path;
use std::sync::Arc;

use holdfast_env::{Disk, OpenMode, open_with_retries};

use crate::blob_map::BlobMap;
use crate::checksum::FileChecksum;
use crate::error::{Error, Result};
use crate::jobs::{JobOutput, write_unlisted};
use crate::manifest::{LeveledTable, encode_manifest};
use crate::memtable::{Memtable, MemtableEnd};
use crate::replace::{VerifiedFiles, create_empty};
use crate::snapshot::PinnedFile;
use crate::table::{IndexLoading, missing_is_corrupt, verify_file};
use crate::tree::Tree;
use crate::types::{Batch, Family, ReadPoint};
use crate::version::Version;

/// Bytes that are copied at a time on a file system without hard links.
const COPY_BYTES: u64 = 1 << 20;

/// Reads the files' metadata into the page cache, so that the new half opens them quickly.
pub(crate) fn prepare(tree: &Tree) -> Result<()> {
    let files = PinnedFile::all(&tree.state.load().version);
    files.iter().try_for_each(|file| match file {
        PinnedFile::Table(table) => table.read_metadata(),
        // The rest of the header is in the same page.
        PinnedFile::Blob(blob) => blob.read_raw(0, &mut [0]),
    })
}

/// Creates `dir` with links to all files, a new table for `batch` (internal records of the new
/// half), and a manifest that ends at `point`, a revision and log index.
pub(crate) fn stage(
    tree: &Tree,
    dir: &Path,
    batch: &Batch,
    point: ReadPoint,
) -> Result<VerifiedFiles> {
    let state = tree.state.load_full();
    let version = &state.version;
    // Fails if the tree was destroyed, or replaced by a Raft snapshot.
    version.generation.check()?;
    if state.memtables().any(|memtable| !memtable.is_empty()) {
        return Err(Error::Unflushed);
    }
    assert_follows(version.point, batch, point);
    let staged = populate(tree, version, dir, batch, point);
    // Checked after the last link. It also explains any error: the files may have been moved.
    let staged = version.generation.check().and(staged);
    if staged.is_err() {
        // The links would keep the space of tables that the tree no longer needs. If they cannot be
        // removed now, the next attempt removes them.
        let _ = tree.context.disk.remove_dir_all(dir);
    }
    staged
}

/// Checks that `batch` and `point` can follow the tables, which end at `durable`.
fn assert_follows(durable: ReadPoint, batch: &Batch, point: ReadPoint) {
    let is_later = point.index >= durable.index && point.revision >= durable.revision;
    assert!(is_later, "read points never go back");
    let records = batch.operations().iter().map(|o| (o.family, o.seq));
    let range_tombstones =
        batch.range_tombstones().iter().map(|(family, range)| (*family, range.seq));
    for (family, seq) in records.chain(range_tombstones) {
        assert!(family != Family::Data, "a staged batch has only internal records");
        let is_newest = (durable.index.0..=point.index.0).contains(&seq);
        assert!(is_newest, "a staged batch is newer than the tables, and its read point covers it");
    }
}

fn populate(
    tree: &Tree,
    version: &Version,
    dir: &Path,
    batch: &Batch,
    point: ReadPoint,
) -> Result<VerifiedFiles> {
    create_empty(tree.context.disk.as_ref(), dir)?;
    // The table is written among the tree's own and linked like them. Its number is then above
    // theirs, which makes it the newest of level 0. Its first link is removed with `produced`.
    let produced = write_batch(tree, version, batch, point)?;
    let blobs = BlobMap::of(produced.tables.iter());
    let mut files = PinnedFile::all(version);
    files.extend(produced.tables.iter().cloned().map(PinnedFile::Table));
    files.extend(blobs.iter().map(|used| PinnedFile::Blob(used.file.clone())));
    for file in &files {
        link_or_copy(tree.context.disk.as_ref(), file, &dir.join(file.name()))?;
    }
    // The first record of a manifest, which lists all files.
    let mut base = version.to_base();
    base.point = point;
    base.added
        .extend(produced.tables.iter().map(|t| LeveledTable { level: 0, table: *t.descriptor() }));
    base.added_blobs.extend(blobs.iter().map(|used| *used.file.descriptor()));
    let manifest = encode_manifest(&base, tree.entropy.u128());
    // The writes of both trees wait until the second one has opened the files.
    VerifiedFiles::finish(tree.context.disk.as_ref(), dir, &manifest, IndexLoading::Lazy)
}

fn write_batch(
    tree: &Tree,
    version: &Version,
    batch: &Batch,
    point: ReadPoint,
) -> Result<JobOutput> {
    // The batch is not in the write-ahead log, so there is no position to wait for.
    let end = MemtableEnd { point, journal_position: 0 };
    let memtable = Arc::new(Memtable::new(tree.context.shared.clone(), end, None));
    memtable.insert(batch, end);
    // Writes the table without adding it to this tree.
    write_unlisted(tree, version, memtable)
}

/// Links `file` as `to`, or copies it there if the file system has no hard links.
fn link_or_copy(disk: &dyn Disk, file: &PinnedFile, to: &Path) -> Result<()> {
    let from = file.path();
    match disk.hard_link(from, to) {
        Ok(()) => {}
        Err(error) if holdfast_env::refuses_links(&error) => return copy(disk, file, to),
        Err(error) if disk.exists(from).is_ok_and(|exists| !exists) => {
            return Err(missing_is_corrupt(error, from, "link"));
        }
        Err(error) => return Err(Error::io("link", to, error)),
    }
    let links = open_with_retries(|| disk.open(to, OpenMode::Read)).and_then(|file| file.links());
    if links.map_err(|e| Error::io("count the links of", to, e))? > 1 {
        return Ok(());
    }
    // A file system that does not report the second link would let either tree truncate the file.
    disk.remove_file(to).map_err(|e| Error::io("delete", to, e))?;
    copy(disk, file, to)
}

/// Copies `file` durably, and verifies both the original and the copy.
fn copy(disk: &dyn Disk, file: &PinnedFile, to: &Path) -> Result<()> {
    let failed = |action| move |e| Error::io(action, to, e);
    let descriptor = file.descriptor();
    let target =
        open_with_retries(|| disk.open(to, OpenMode::CreateNew)).map_err(failed("create"))?;
    target.allocate(descriptor.bytes).map_err(failed("reserve"))?;
    let mut hasher = FileChecksum::new(descriptor.unique_id);
    let mut buffer = Vec::new();
    let mut offset = 0;
    while offset < descriptor.bytes {
        let bytes = COPY_BYTES.min(descriptor.bytes - offset);
        buffer.resize(bytes as usize, 0);
        file.read_raw(offset, &mut buffer)?;
        hasher.update(&buffer);
        target.write_all_at(&buffer, offset).map_err(failed("write"))?;
        target.start_writeback(offset, bytes);
        offset += bytes;
    }
    if hasher.digest() != descriptor.checksum {
        return Err(Error::corrupt(file.path(), 0, "file checksum mismatch"));
    }
    target.sync_all().map_err(failed("sync"))?;
    // A damaged copy is no reason to retire the original.
    verify_file(disk, to, descriptor).map_err(|error| {
        if error.is_corruption() { failed("verify")(io::Error::other(error)) } else { error }
    })
}
